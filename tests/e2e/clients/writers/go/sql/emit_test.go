package main

import (
	"database/sql"
	"errors"
	"flag"
	"strings"
	"sync"
	"testing"
)

// TestEmit writes the events that writers.rs expects. Argument: URL.
func TestEmit(t *testing.T) {
	db, err := sql.Open("pgx", flag.Arg(0))
	if err != nil {
		t.Fatal(err)
	}
	write := func(end func(*sql.Tx) error, name, key string, payload any) error {
		tx, err := db.Begin()
		if err != nil {
			return err
		}
		err = errors.Join(emit(t.Context(), tx, name, key, payload), end(tx))
		if late := emit(t.Context(), tx, "refused", "", nil); !errors.Is(late, sql.ErrTxDone) {
			t.Errorf("expected ErrTxDone, got %v", late)
		}
		return err
	}
	commit := func(name, key string, payload any) {
		if err := write((*sql.Tx).Commit, name, key, payload); err != nil {
			t.Error(err)
		}
	}
	refuse := func(reason, name, key string) {
		err := write((*sql.Tx).Commit, name, key, nil)
		if err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("expected an error with %q, got %v", reason, err)
		}
	}

	if err := write((*sql.Tx).Rollback, "aborted", "clé", nil); err != nil {
		t.Error(err)
	}
	refuse("name", "two\u00a0words", "")
	refuse("key", "refused", strings.Repeat("é", 128))
	commit("unkeyed", "", nil)
	for step := 1; step <= 10; step++ {
		commit("stepped", "clé", step)
	}
	var racers sync.WaitGroup
	for range 10 {
		racers.Go(func() { commit("raced", "hot", nil) })
	}
	racers.Wait()
}
