package connect

import (
	"log"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Retry repeats a call until it succeeds, and exits after a permanent error. A write needs an idempotency key.
func Retry(call func() error) {
	for err := call(); err != nil; err = call() {
		switch status.Code(err) {
		case codes.Unavailable, codes.Unknown, codes.DeadlineExceeded, codes.ResourceExhausted:
			log.Print(err)
			time.Sleep(time.Second)
		default:
			log.Fatal(err)
		}
	}
}
