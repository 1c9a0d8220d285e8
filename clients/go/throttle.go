package krita

import (
	"container/list"
	"context"
	"math"
	"sync"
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

	minLimit           = 4
	servedPerRejection = 8
	overloadLasts      = 2 * time.Second

	// A call that has waited for maxFresh yields to newer ones, except for every staleTurn-th slot.
	maxFresh  = 250 * time.Millisecond
	staleTurn = 6
)

// A load is what an attempt has shown about its node.
type load int

const (
	unknownLoad load = iota // after a fault or a cancellation
	served
	overloaded
)

// A limit bounds the attempts in flight, and adapts to rejections; see docs/internals/client_rules.md.
type limit struct {
	attempts   float64
	rejectedAt time.Time
}

// adapt records the end of an attempt, which inFlight still counts.
func (l *limit) adapt(shown load, inFlight int, now time.Time) {
	switch shown {
	case overloaded:
		l.attempts, l.rejectedAt = max(minLimit, min(l.at(now), float64(inFlight))-1), now
	case served:
		l.attempts += 1.0 / servedPerRejection
	case unknownLoad:
	}
}

// at returns the limit, which is infinite without a recent rejection.
func (l *limit) at(now time.Time) float64 {
	if now.Sub(l.rejectedAt) >= overloadLasts {
		return math.Inf(1)
	}
	return l.attempts
}

// A gateKey separates the requests that must not wait for each other.
type gateKey struct {
	lane   lane
	write  bool
	leader string
}

// A gate holds the attempts that exceed its limit.
type gate struct {
	slots int

	mu           sync.Mutex
	limit        limit
	inFlight     int
	fresh, stale list.List // of *waiter, oldest first
	turn         int
	expiry       *time.Timer // fires when the lowered limit ends
}

type waiter struct {
	since   time.Time
	granted chan struct{} // closed while the gate is locked
	element *list.Element
}

// A throttle keeps a client from amplifying overload. It bounds the requests in flight, and has a budget for the
// retries of requests that a node has shed.
type throttle struct {
	gates     sync.Map // from gateKey to *gate
	retries   chan struct{}
	trickle   <-chan time.Time // allows some retries while nothing succeeds
	successes atomic.Uint64
}

func newThrottle() *throttle {
	t := &throttle{retries: make(chan struct{}, retryBurst), trickle: time.Tick(retryInterval)}
	for range retryBurst {
		t.earn()
	}
	return t
}

func (t *throttle) gate(key gateKey) *gate {
	g, ok := t.gates.Load(key)
	if !ok {
		slots := [...]int{ordinary: ordinarySlots, locking: lockingSlots}[key.lane]
		g, _ = t.gates.LoadOrStore(key, &gate{slots: slots})
	}
	return g.(*gate)
}

func (g *gate) hasSlot() bool { return g.inFlight < int(min(float64(g.slots), g.limit.at(time.Now()))) }

// enter waits for a slot, and reports whether it got one in time.
func (g *gate) enter(ctx context.Context, patience time.Duration) bool {
	g.mu.Lock()
	if g.hasSlot() {
		g.inFlight++
		g.mu.Unlock()
		return true
	}
	w := &waiter{since: time.Now(), granted: make(chan struct{})}
	w.element = g.fresh.PushBack(w)
	g.mu.Unlock()
	select {
	case <-w.granted:
		return true
	case <-time.After(patience):
	case <-ctx.Done():
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	select {
	case <-w.granted:
		return true
	default:
		g.fresh.Remove(w.element) // A list ignores the element of another.
		g.stale.Remove(w.element)
		return false
	}
}

// exit frees a slot.
func (g *gate) exit(shown load) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.limit.adapt(shown, g.inFlight, time.Now())
	g.inFlight--
	g.grant()
	if shown != overloaded {
		return
	}
	// The attempts in flight may all wait for a lock, and then no exit follows the end of the limit.
	if g.expiry != nil {
		g.expiry.Stop()
	}
	g.expiry = time.AfterFunc(overloadLasts, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.grant()
	})
}

// grant fills the free slots. New calls get most, so that a backlog does not make every call late.
// The caller holds the mutex.
func (g *gate) grant() {
	now := time.Now()
	for g.fresh.Len() > 0 && now.Sub(g.fresh.Front().Value.(*waiter).since) >= maxFresh {
		w := g.fresh.Remove(g.fresh.Front()).(*waiter)
		w.element = g.stale.PushBack(w)
	}
	for g.hasSlot() && g.fresh.Len()+g.stale.Len() > 0 {
		queue := &g.fresh
		if g.turn = (g.turn + 1) % staleTurn; g.fresh.Len() == 0 || g.turn == 0 && g.stale.Len() > 0 {
			queue = &g.stale
		}
		g.inFlight++
		close(queue.Remove(queue.Front()).(*waiter).granted)
	}
}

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
