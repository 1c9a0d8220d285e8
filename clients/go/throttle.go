package krita

import (
	"context"
	"sync/atomic"
	"time"
)

// A lane is a class of requests that queue behind each other.
type lane int

const (
	ordinary lane = iota
	locking       // waits for a transaction's first lock, and must not take the slots that its holder needs
	urgent        // never queues, because it continues admitted work, or is a long poll
)

const (
	ordinarySlots     = 256
	lockingSlots      = 512
	retryBurst        = 64
	successesPerRetry = 5
	retryInterval     = 500 * time.Millisecond
)

// A throttle keeps a client from amplifying overload. It bounds the requests in flight, and has a budget for the
// retries of requests that a node has shed.
type throttle struct {
	slots     [urgent]chan struct{}
	retries   chan struct{}
	trickle   <-chan time.Time // allows some retries while nothing succeeds
	successes atomic.Uint64
}

func newThrottle() *throttle {
	t := &throttle{retries: make(chan struct{}, retryBurst), trickle: time.Tick(retryInterval)}
	t.slots[ordinary] = make(chan struct{}, ordinarySlots)
	t.slots[locking] = make(chan struct{}, lockingSlots)
	for range retryBurst {
		t.earn()
	}
	return t
}

// enter waits for a slot, and reports whether it got one in time.
func (t *throttle) enter(ctx context.Context, l lane, patience time.Duration) bool {
	select {
	case t.slots[l] <- struct{}{}:
		return true
	default:
	}
	select {
	case t.slots[l] <- struct{}{}:
		return true
	case <-time.After(patience):
	case <-ctx.Done():
	}
	return false
}

func (t *throttle) exit(l lane) { <-t.slots[l] }

// spend waits until the budget allows a retry, and reports whether it did in time.
func (t *throttle) spend(ctx context.Context, patience time.Duration) bool {
	select {
	case <-t.retries:
		return true
	case <-t.trickle:
		return true
	case <-time.After(patience):
	case <-ctx.Done():
	}
	return false
}

func (t *throttle) succeeded() {
	if t.successes.Add(1)%successesPerRetry == 0 {
		t.earn()
	}
}

func (t *throttle) earn() {
	select {
	case t.retries <- struct{}{}:
	default:
	}
}
