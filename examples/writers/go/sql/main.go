// Saves an order and its event in one PostgreSQL transaction. For MySQL, change the driver and
// replace the placeholders with "?".
//
//	toa-outbox init --store postgres://localhost/shop --ordered
//	go run ./sql postgres://localhost/shop 7
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"regexp"
	"strconv"

	_ "github.com/jackc/pgx/v5/stdlib"
)

var validName = regexp.MustCompile(`^[^\p{Z}\p{Cc}*/]{1,128}$`)

// emit writes an event in tx, and fails with sql.ErrTxDone if that has ended. In an ordered outbox,
// a trigger numbers the events of each key. An empty key means none.
func emit(ctx context.Context, tx *sql.Tx, name, key string, payload any) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("emit: name %q must be 1 to 128 characters without whitespace, * or /", name)
	}
	body, err := json.Marshal(payload)
	if err != nil {
		return fmt.Errorf("emit: encode payload: %w", err)
	}
	const insert = "INSERT INTO outbox (name, msg_key, payload) VALUES ($1, $2, $3)"
	msgKey := sql.NullString{String: key, Valid: key != ""}
	if _, err := tx.ExecContext(ctx, insert, name, msgKey, string(body)); err != nil {
		return fmt.Errorf("emit: insert row: %w", err)
	}
	return nil
}

type Order struct {
	ID    int64       `json:"id"`
	Item  string      `json:"item"`
	Total json.Number `json:"total"`
}

func place(ctx context.Context, db *sql.DB, order Order) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	const insert = "INSERT INTO orders (id, item, total) VALUES ($1, $2, $3)"
	if _, err := tx.ExecContext(ctx, insert, order.ID, order.Item, order.Total); err != nil {
		return err
	}
	if err := emit(ctx, tx, "placed", strconv.FormatInt(order.ID, 10), order); err != nil {
		return err
	}
	return tx.Commit()
}

func run(ctx context.Context, url, orderID string) error {
	id, err := strconv.ParseInt(orderID, 10, 64)
	if err != nil {
		return err
	}
	db, err := sql.Open("pgx", url)
	if err != nil {
		return err
	}
	defer db.Close()
	const create = "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, item text, total decimal(12, 2))"
	if _, err := db.ExecContext(ctx, create); err != nil {
		return err
	}
	return place(ctx, db, Order{ID: id, Item: "Thé vert 🍵", Total: "19.90"})
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: sql URL ORDER_ID")
	}
	if err := run(context.Background(), os.Args[1], os.Args[2]); err != nil {
		log.Fatal(err)
	}
}
