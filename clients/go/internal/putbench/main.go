// Putbench measures the put rate of one client.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"krita.internal/krita"
)

func main() {
	var clients, warmup, seconds, size, keys int
	_, err := fmt.Sscanln(strings.Join(os.Args[1:], " "), &clients, &warmup, &seconds, &size, &keys)
	if err != nil || min(clients, seconds, keys) < 1 || min(warmup, size) < 0 {
		log.Fatal("usage: putbench CLIENTS WARMUP_SECONDS SECONDS VALUE_BYTES KEYS")
	}
	ctx := context.Background()
	db, err := krita.Connect(ctx, krita.Config{})
	if err != nil {
		log.Fatal(err)
	}
	var puts atomic.Int64
	for range clients {
		go func() {
			value := make([]byte, size)
			for i := range value {
				value[i] = byte(rand.Uint32())
			}
			for {
				if _, err := db.Put(ctx, "bench/"+strconv.Itoa(rand.N(keys)), value); err != nil {
					log.Fatal(err)
				}
				puts.Add(1)
			}
		}()
	}
	time.Sleep(time.Duration(warmup) * time.Second)
	puts.Store(0)
	start := time.Now()
	time.Sleep(time.Duration(seconds) * time.Second)
	fmt.Printf("{\"puts_per_second\": %.1f}\n", float64(puts.Load())/time.Since(start).Seconds())
}
