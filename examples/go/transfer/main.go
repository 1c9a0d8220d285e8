// Moves 5 from one account to another, exactly once per ID. Usage: transfer ID
package main

import (
	"context"
	"os"
	"time"

	"example/connect"
	pb "example/krita/v1"
)

func main() {
	krita, ctx := connect.Krita("idempotency-key", os.Args[1])
	debit := &pb.OperationAdd{Key: []byte("account/ann"), Delta: -5, AtLeast: new(int64)}
	credit := &pb.OperationAdd{Key: []byte("account/bob"), Delta: 5}
	transfer := &pb.KeyBatch{Atomic: true, Operations: []*pb.Operation{
		{Operation: &pb.Operation_Add{Add: debit}},
		{Operation: &pb.Operation_Add{Add: credit}},
	}}
	connect.Retry(func() error {
		attempt, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		_, err := krita.Batch(attempt, transfer)
		return err
	})
}
