// Saves an order and its event in one MongoDB transaction.
//
//	toa-outbox init --store 'mongodb://localhost/shop?replicaSet=rs0' --ordered orders_outbox
//	go run ./mongodb 'mongodb://localhost/?replicaSet=rs0' shop 7
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"time"

	"github.com/google/uuid"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

var validName = regexp.MustCompile(`^[^\p{Z}\p{Cc}*/]{1,128}$`)

// emit writes an event in the transaction of ctx. Events with the same key are numbered in commit
// order. An empty key means none.
func emit(ctx context.Context, outbox *mongo.Collection, name, key string, payload any) error {
	if session := mongo.SessionFromContext(ctx); session == nil || !session.TransactionRunning() {
		return errors.New("emit: no transaction: pass the context that WithTransaction provides")
	}
	if !validName.MatchString(name) {
		return fmt.Errorf("emit: name %q must be 1 to 128 characters without whitespace, * or /", name)
	}
	if len(key) > 255 {
		return errors.New("emit: key must be at most 255 bytes")
	}
	fields := bson.M{"name": name, "payload": payload}
	if key != "" {
		fields["key"] = key
	}
	// Encode first, so that an invalid payload does not use up a sequence number.
	event, err := bson.Marshal(fields)
	if err != nil {
		return fmt.Errorf("emit: encode payload: %w", err)
	}
	id, err := uuid.NewV7()
	if err != nil {
		return fmt.Errorf("emit: generate id: %w", err)
	}
	row := bson.M{
		"_id":       bson.Binary{Subtype: bson.TypeBinaryUUID, Data: id[:]},
		"lane":      rand.Int32N(128),
		"published": false,
		"pending":   time.Now().UnixMilli(),
		"event":     bson.Raw(event),
	}
	if key != "" {
		// Concurrent transactions conflict on the counter, and WithTransaction retries the loser.
		// All rows of a key share the counter's lane, so that one relay delivers them.
		var counter struct {
			Seq  int64
			Lane int32
		}
		keys := outbox.Database().Collection(outbox.Name() + "_keys")
		next := bson.M{"$inc": bson.M{"seq": int64(1)}, "$setOnInsert": bson.M{"lane": row["lane"]}}
		upsert := options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)
		if err := keys.FindOneAndUpdate(ctx, bson.M{"_id": key}, next, upsert).Decode(&counter); err != nil {
			return fmt.Errorf("emit: increment counter: %w", err)
		}
		row["key"], row["seq"], row["lane"] = key, counter.Seq, counter.Lane
	}
	if _, err := outbox.InsertOne(ctx, row); err != nil {
		return fmt.Errorf("emit: insert row: %w", err)
	}
	return nil
}

type Order struct {
	ID    int64           `bson:"_id"`
	Item  string          `bson:"item"`
	Total bson.Decimal128 `bson:"total"`
}

func place(ctx context.Context, db *mongo.Database, order Order) error {
	session, err := db.Client().StartSession()
	if err != nil {
		return err
	}
	defer session.EndSession(ctx)
	_, err = session.WithTransaction(ctx, func(ctx context.Context) (any, error) {
		if _, err := db.Collection("orders").InsertOne(ctx, order); err != nil {
			return nil, err
		}
		key := strconv.FormatInt(order.ID, 10)
		return nil, emit(ctx, db.Collection("orders_outbox"), "placed", key, order)
	})
	return err
}

func run(ctx context.Context, uri, database, orderID string) error {
	id, err := strconv.ParseInt(orderID, 10, 64)
	if err != nil {
		return err
	}
	total, err := bson.ParseDecimal128("19.90")
	if err != nil {
		return err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer client.Disconnect(ctx)
	return place(ctx, client.Database(database), Order{ID: id, Item: "Thé vert 🍵", Total: total})
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: mongodb URI DATABASE ORDER_ID")
	}
	if err := run(context.Background(), os.Args[1], os.Args[2], os.Args[3]); err != nil {
		log.Fatal(err)
	}
}
