package main

import (
	"context"
	"errors"
	"flag"
	"strings"
	"sync"
	"testing"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// TestEmit writes the events that writers.rs expects. Arguments: URI DATABASE.
func TestEmit(t *testing.T) {
	client, err := mongo.Connect(options.Client().ApplyURI(flag.Arg(0)))
	if err != nil {
		t.Fatal(err)
	}
	outbox := client.Database(flag.Arg(1)).Collection("orders_outbox")
	commit := func(write func(context.Context) error) {
		err := client.UseSession(t.Context(), func(ctx context.Context) error {
			session := mongo.SessionFromContext(ctx)
			_, err := session.WithTransaction(ctx, func(ctx context.Context) (any, error) {
				return nil, write(ctx)
			})
			return err
		})
		if err != nil {
			t.Error(err)
		}
	}
	refuse := func(ctx context.Context, reason, name, key string, payload any) {
		err := emit(ctx, outbox, name, key, payload)
		if err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("expected an error with %q, got %v", reason, err)
		}
	}

	refuse(t.Context(), "no transaction", "refused", "", nil)
	commit(func(ctx context.Context) error {
		err := errors.Join(
			emit(ctx, outbox, "aborted", "clé", nil),
			mongo.SessionFromContext(ctx).AbortTransaction(ctx),
		)
		refuse(ctx, "no transaction", "refused", "", nil)
		return err
	})
	commit(func(ctx context.Context) error {
		refuse(ctx, "name", "two\u00a0words", "", nil)
		refuse(ctx, "key", "refused", strings.Repeat("é", 128), nil)
		refuse(ctx, "encode", "refused", "clé", func() {})
		return emit(ctx, outbox, "unkeyed", "", nil)
	})
	for step := 1; step <= 10; step++ {
		commit(func(ctx context.Context) error { return emit(ctx, outbox, "stepped", "clé", step) })
	}
	var racers sync.WaitGroup
	for range 10 {
		racers.Go(func() {
			commit(func(ctx context.Context) error { return emit(ctx, outbox, "raced", "hot", nil) })
		})
	}
	racers.Wait()
}
