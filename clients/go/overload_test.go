//go:build go1.25

package krita

// These tests check the limit on requests in flight, in simulated time.

import (
	"net/http"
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
