package connect

import (
	"log"
	"time"
)

// Retry repeats a call while its error allows that, and exits after ten failures. A write needs an idempotency key.
func Retry(call func() error) {
	for failures := 1; ; failures++ {
		began := time.Now()
		err := call()
		if err == nil {
			return
		}
		if time.Since(began) > time.Minute {
			failures = 1 // A stream that has lasted this long was healthy.
		}
		failure := details(err)
		if !failure.Retry || failures == 10 {
			log.Fatalf("%v (%v)", err, failure.Outcome)
		}
		log.Print(err)
		time.Sleep(time.Second + time.Duration(failure.RetryAfterMs)*time.Millisecond)
	}
}
