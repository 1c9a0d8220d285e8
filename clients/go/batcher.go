package krita

// This file sends concurrent unconditional puts as plain batches, because an HTTP request costs far more than a put. A
// put waits only while others are in flight, as in a group commit.
//
// One operation can fail others in its batch, so a put that was not applied continues alone and gets its own error.
// Resending the batch would then apply that put twice. So a batch is resent only if it is uncertain, and a put leaves
// such a batch only with a result that its shard has recorded.

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	putRequestsAtOnce = 2
	maxBatchPuts      = 128
	maxBatchPutBytes  = 4096
	// A batch costs a commit on each shard. So one of this size takes all slots, which lets the next one grow.
	minLargeBatch = 16
	// maxQueueing keeps slow requests from stalling all puts.
	maxQueueing = 20 * time.Millisecond
	// batchAttemptLimit is the longest that a slow shard delays the other puts of its batch.
	batchAttemptLimit = time.Second
	// With less time than minBatchRemaining, these delays could make a call fail.
	minBatchRemaining = 3 * time.Second
)

type putBatcher struct {
	client *Client

	mu       sync.Mutex
	inFlight int
	queue    map[string]*queuedPut // by key; empty while inFlight < putRequestsAtOnce
	overdue  *time.Timer           // sends the queue
}

type queuedPut struct {
	key      string
	value    []byte
	deadline time.Time
	taken    atomic.Bool // by its batch to send it, or by its caller to withdraw it

	done    chan struct{} // closed once one of the following is set
	version Version
	err     *Error
}

// put returns the key's new version. The function alone sends the put in a request of its own.
func (b *putBatcher) put(
	ctx context.Context, key string, value []byte, alone func() (Version, error),
) (Version, error) {
	fits := key != "" && len(key)+len(value) <= maxBatchPutBytes
	if !fits || ctx.Err() != nil || remaining(ctx) < minBatchRemaining {
		return alone()
	}
	p := &queuedPut{key: key, value: value, done: make(chan struct{})}
	p.deadline, _ = ctx.Deadline()
	queued, leads := b.admit(p)
	if leads {
		defer b.requestEnded(1)
	}
	if !queued {
		return alone()
	}
	select {
	case <-p.done:
	case <-ctx.Done():
		if b.withdraw(p) {
			return 0, interrupted(ctx)
		}
		e := unknownOutcome(interrupted(ctx), &call{client: b.client, awaited: p})
		e.Key = key
		return 0, e
	}
	switch {
	case p.err == nil:
		return p.version, nil
	case p.err.Outcome == OutcomeUnknown:
		return 0, p.err
	case p.err.shed():
		if err := b.client.newCall(request{}).backOff(ctx, p.err); err != nil {
			return 0, err
		}
	}
	return alone()
}

func (b *putBatcher) admit(p *queuedPut) (queued, leads bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.inFlight < putRequestsAtOnce {
		b.inFlight++
		return false, true
	}
	if b.queue[p.key] != nil {
		return false, false // A batch cannot contain a key twice.
	}
	if b.queue == nil {
		b.queue = map[string]*queuedPut{}
		b.overdue = time.AfterFunc(maxQueueing, func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.flush()
		})
	}
	if b.queue[p.key] = p; len(b.queue) == maxBatchPuts {
		b.flush()
	}
	return true, false
}

// withdraw reports whether the put was still unsent. It then never will be sent.
func (b *putBatcher) withdraw(p *queuedPut) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.queue[p.key] == p {
		delete(b.queue, p.key)
	}
	return !p.taken.Swap(true)
}

func (b *putBatcher) requestEnded(slots int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.inFlight -= slots; b.inFlight < putRequestsAtOnce {
		b.flush()
	}
}

// flush sends the queue, as one batch for each leader. The caller holds the mutex.
func (b *putBatcher) flush() {
	queue := b.queue
	if b.queue = nil; len(queue) == 0 {
		return
	}
	b.overdue.Stop()
	slots := 1
	if len(queue) >= minLargeBatch {
		slots = putRequestsAtOnce
	}
	b.inFlight += slots
	b.client.tasks.start(func() {
		defer b.requestEnded(slots)
		byLeader := map[string][]*queuedPut{}
		for key, p := range queue {
			leader := b.client.routes.leader(key)
			byLeader[leader] = append(byLeader[leader], p)
		}
		concurrently(slices.Collect(maps.Values(byLeader)), func(_ int, puts []*queuedPut) { b.send(puts) })
	})
}

// send finishes every put.
func (b *putBatcher) send(puts []*queuedPut) {
	byDeadline := func(p, q *queuedPut) int { return p.deadline.Compare(q.deadline) }
	ctx, cancel := context.WithDeadline(context.Background(), slices.MaxFunc(puts, byDeadline).deadline)
	defer cancel()
	c := b.client.newCall(request{
		method: http.MethodPost, path: "/v1/batch", write: true, route: puts[0].key, limit: batchAttemptLimit,
	})
	// Callers can withdraw while the batch waits for its slot. A resent batch needs none, so its body stays the same.
	c.admitted = func() *Error {
		if puts = slices.DeleteFunc(puts, func(p *queuedPut) bool { return p.taken.Swap(true) }); len(puts) == 0 {
			return errorf(ErrUnavailable, "every put was withdrawn")
		}
		c.body = batchOfPuts(puts)
		c.json = json.RawMessage(c.body)
		return nil
	}
	c.due = slices.MinFunc(puts, byDeadline).deadline
	c.verdict = func(body []byte) *Error { return distribute(c, puts, body) }
	_, e := c.attempt(ctx)
	if e != nil && e.Outcome == OutcomeUnknown {
		c.markUncertain()
	}
	for e != nil && c.uncertain() && c.prepareRetry(ctx, e) == nil {
		_, e = c.attempt(ctx)
	}
	for i, p := range puts {
		if p.finished() {
			continue
		}
		failure := *e
		if c.uncertain() {
			own := *c
			own.verdict = func(body []byte) *Error { return putError(putResults(body, len(puts))[i]) }
			failure = *unknownOutcome(e, &own)
		}
		p.finish(0, &failure)
	}
}

func batchOfPuts(puts []*queuedPut) []byte {
	// Base64 needs no escapes, and package json would cost more than the rest of the put.
	body := []byte(`{"operations":[`)
	for _, p := range puts {
		body = append(body, `{"put":{"key_base64":"`+inBody([]byte(p.key))...)
		body = append(body, `","value_base64":"`+inBody(p.value)+`"}},`...)
	}
	return append(body[:len(body)-1], "]}"...)
}

// distribute finishes the puts that a response decides. If others remain, it returns the error of one.
func distribute(c *call, puts []*queuedPut, body []byte) (open *Error) {
	for i, r := range putResults(body, len(puts)) {
		switch e := putError(r); {
		case puts[i].finished():
		case e == nil || e.Outcome == OutcomeNeverApplied:
			puts[i].finish(r.Version, e)
		default:
			if e.Outcome == OutcomeUnknown {
				c.markUncertain()
			}
			// The batch continues if another attempt can decide any put.
			if open == nil || e.Retry {
				open = e
			}
		}
	}
	return open
}

// putResults returns empty results for a body that is not the response to so many puts.
func putResults(body []byte, count int) []result {
	reply := batchReply{expected: count}
	if reply.UnmarshalJSON(body) != nil {
		return make([]result, count)
	}
	return reply.results
}

func putError(r result) *Error {
	if r.Version != 0 {
		return nil
	}
	missing := wireError{Name: ErrUnavailable, Message: "a result is missing", Retry: true, Outcome: OutcomeUnknown}
	e := cmp.Or(r.Error, &missing).decode(0)
	if e.shed() {
		e.status = http.StatusTooManyRequests // as for a put that is sent alone
	}
	return e
}

func (p *queuedPut) finished() bool { return p.version != 0 || p.err != nil }

func (p *queuedPut) finish(version Version, e *Error) {
	if p.version, p.err = version, e; e != nil {
		e.Key = p.key
	}
	close(p.done)
}

// resolve waits for the batch first, because only its end shows whether it may be resent.
func (p *queuedPut) resolve(ctx context.Context, c *Client, unknown error) (bool, error) {
	select {
	case <-p.done:
	case <-ctx.Done():
		return false, unknown
	}
	if p.err != nil && p.err.Outcome == OutcomeUnknown {
		return c.Resolve(ctx, p.err)
	}
	return p.err == nil, nil
}
