// Transfer moves 5 from one account to another.
package main

import (
	"context"
	"fmt"

	"krita.internal/krita"
)

func main() {
	ctx := context.Background()
	db, err := krita.Connect(ctx, krita.Config{}) // finds the demo's address, CA certificate and token
	if err != nil {
		panic(err)
	}
	if err := db.Transact(ctx, func(tx *krita.Tx) error {
		tx.Add("acct/ann", -5)
		tx.Add("acct/bob", 5)
		return nil
	}); err != nil {
		panic(err)
	}
	fmt.Println(db.GetTogether(ctx, "acct/ann", "acct/bob"))
}
