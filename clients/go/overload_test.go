//go:build go1.25

package krita

// These tests check the limit on requests in flight, in simulated time.

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestWaiterGetsASlotWhenTheLimitEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &gate{slots: ordinarySlots, inFlight: minLimit + 2}
		began := time.Now()
		g.exit(overloaded)
		time.AfterFunc(time.Second, func() { g.exit(overloaded) })
		equal(t, g.enter(t.Context(), time.Minute), true)
		equal(t, time.Since(began), time.Second+overloadLasts)
	})
}

// fillWriteLane takes all slots for writes.
func fillWriteLane(c *Client) *gate {
	g := c.throttle.gate(gateKey{lane: ordinary, write: true})
	g.inFlight = ordinarySlots
	return g
}

func TestOnlyWritesWaitBehindWrites(t *testing.T) {
	simulate(t, replay(`{"count":2}`, "{}"), func(t *testing.T, c *Client) {
		fillWriteLane(c)
		equal(t, Must(c.Count(t.Context(), Range{}, Filter{})), int64(2))
		_, err := c.Do(t.Context(), Request{Method: http.MethodPut, Path: "/v1/kv/k"})
		equal(t, details(err).shed(), true)
	})
}

func TestPutIsWithdrawnFromABatchThatWaits(t *testing.T) {
	for _, others := range [][]string{nil, {"b"}} {
		var sent []int // the number of puts in each request
		simulate(t, func(r *http.Request) (int, string) {
			sent = append(sent, strings.Count(string(Must(io.ReadAll(r.Body))), `"put"`))
			return 200, `{"results":[{"version":7}]}`
		}, func(t *testing.T, c *Client) {
			g := fillWriteLane(c)
			c.puts = &putBatcher{client: c, inFlight: putRequestsAtOnce}
			for _, key := range others {
				go func() { equal(t, Must(c.Put(t.Context(), key, nil)), Version(7)) }()
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			time.AfterFunc(time.Second, cancel)
			_, err := c.Put(ctx, "a", nil)
			is(t, err, context.Canceled)
			equal(t, details(err).Outcome, OutcomeAttemptNotApplied)
			g.exit(served)
			synctest.Wait()
			equal(t, append([]int{}, sent...), []int{1}[:len(others)])
		})
	}
}

func TestShedGetsOfABatchAreARejection(t *testing.T) {
	shed := refusal(errOverloaded, true, OutcomeAttemptNotApplied)
	s := replay(`{"results":[{"version":1},`+shed+`,`+shed+`]}`, `{"results":[{"version":2},{"version":3}]}`)
	simulate(t, s, func(t *testing.T, c *Client) {
		reads, began := newReadSet(c, plan{}), time.Now()
		is(t, reads.fetch(t.Context(), []string{"a", "b", "c"}), nil)
		equal(t, []Version{reads.entries["a"].Version, reads.entries["c"].Version}, []Version{1, 3})
		equal(t, time.Since(began) >= 100*time.Millisecond, true)
		equal(t, int(c.throttle.gate(gateKey{lane: ordinary}).limit.at(time.Now())), minLimit)
	})
}
