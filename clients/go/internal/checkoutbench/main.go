// Checkoutbench runs checkouts at a fixed rate, for the benchmark workload "languages". It reads the number of
// checkouts in a round from each line of input, and prints their latencies in seconds as one line of JSON.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"time"

	"krita.internal/krita"
)

func main() {
	var rate, accounts, orderBytes, count int
	_, err := fmt.Sscanln(strings.Join(os.Args[1:], " "), &rate, &accounts, &orderBytes)
	if err != nil || min(rate, accounts, orderBytes) < 1 {
		log.Fatal("usage: checkoutbench PER_SECOND ACCOUNTS ORDER_BYTES")
	}
	ctx := context.Background()
	db := krita.Must(krita.Connect(ctx, krita.Config{}))
	checkOut := func(tx *krita.Tx) error {
		user, reference := rand.N(accounts), fmt.Sprintf("%016x", rand.Uint64())
		tx.Put(fmt.Sprintf("order/{%d}/%s", user, reference), make([]byte, orderBytes), krita.IfAbsent())
		tx.Add(fmt.Sprintf("account/{%d}", user), -100, krita.AtLeast(0))
		tx.Add(fmt.Sprintf("account/{%d}", accounts+rand.N(accounts)), 98)
		tx.AddSpread("fees", 2)
		tx.Send("mail", krita.NewJob{Body: []byte(reference)})
		return nil
	}
	for _, err = fmt.Scanln(&count); err == nil; _, err = fmt.Scanln(&count) {
		var running sync.WaitGroup
		running.Add(count)
		latencies, start := make([]float64, count), time.Now()
		for i := range count {
			due := start.Add(time.Duration(i) * time.Second / time.Duration(rate))
			time.Sleep(time.Until(due))
			go func() {
				defer running.Done()
				if err := db.Transact(ctx, checkOut); err != nil {
					log.Fatal(err)
				}
				latencies[i] = time.Since(due).Seconds()
			}()
		}
		running.Wait()
		fmt.Printf("%s\n", krita.Must(json.Marshal(latencies)))
	}
}
