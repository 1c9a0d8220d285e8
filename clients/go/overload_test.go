//go:build go1.25

package krita

// These tests check the limit on requests in flight, in simulated time.

import (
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
