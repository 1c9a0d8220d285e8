package main

import (
	"context"
	"fmt"

	"krita.internal/krita"
)

func main() {
	ctx := context.Background()
	db := krita.Must(krita.Connect(ctx, krita.Config{})) // finds the demo's address, CA certificate and token
	krita.Must(db.PutJSON(ctx, "acct/ann", 100))
	krita.Must(db.PutJSON(ctx, "acct/bob", 100))
	err := db.Transact(ctx, func(tx *krita.Tx) error { // retries on conflict
		ann, bob := tx.Int("acct/ann"), tx.Int("acct/bob")
		if ann < 5 {
			return fmt.Errorf("cannot pay 5 from a balance of %d", ann)
		}
		tx.PutJSON("acct/ann", ann-5)
		tx.PutJSON("acct/bob", bob+5)
		return nil
	})
	fmt.Println(krita.Must(db.GetMany(ctx, "acct/ann", "acct/bob")), err)
}
