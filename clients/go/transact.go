package krita

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"
)

// Transact runs fn in a strictly serializable transaction, and commits if fn returns nil. It accepts
// [IdempotencyKey], [ForRequest] and [Fence]. The context covers all attempts, including their reads.
//
// After a conflict, fn runs again, so it must have no side effects. Such an attempt may have read a state that never
// existed, so Transact returns an error of fn only after validating its reads. A panic passes through at once, and
// commits nothing.
func (c *Client) Transact(ctx context.Context, fn func(*Tx) error, opts ...Option) (err error) {
	defer c.trace(&ctx, "Transact")(&err)
	o, err := collect(opts, optIdempotency, optRequest, optFence)
	if err != nil {
		return err
	}
	if o.request == nil {
		o.request = json.RawMessage("{}") // Functions cannot be compared.
	}
	return c.transactOnce(ctx, fn, o)
}

// A strategy is how an attempt avoids the conflict of the previous one.
type strategy int

const (
	optimistic   strategy = iota // the first attempt
	pessimistic                  // after one that wrote: lock everything before reading it
	together                     // after one that only read keys: read them atomically
	fromSnapshot                 // after one that only read, and scanned or keeps reading new keys
)

// Earlier retries queue anew, so that they take no lock from its holder. Later ones must not starve.
const conflictsBeforePriority = 3

// The lock of a query with a filter costs a request to each shard, so the first retry does without it.
const conflictsBeforeQueryLocks = 2

// A transaction that only reads escapes conflicts through a snapshot. If it times out after fewer than this many, it
// has spent its time waiting, and the conflicts are a result of that.
const readerConflictsMin = 8

// A plan is what an attempt inherits from the earlier ones.
type plan struct {
	strategy      strategy
	attempt       int      // counted from 0
	written, read []string // the keys that were read: those that were also written, and the others
	ranges        []Range
	priority      string // the last lock token; older transactions go first
	denied        bool   // the first locks of an attempt were denied as a whole, or a snapshot was
}

// A conflictError means that the attempt must run again. It never reaches the application.
type conflictError struct{ key string }

func (conflictError) Error() string { return "krita: conflict" }

func (c *Client) transact(ctx context.Context, fence *Lock, fn func(*Tx) error) error {
	var conflict conflictError
	for p := (plan{}); ; {
		tx := &Tx{ctx: ctx, reads: newReadSet(c, p), writes: map[string]buffer{}, spreadAdds: map[string]mutation{}}
		err := c.attempt(tx, fence, fn)
		if !errors.As(err, &conflict) {
			hasWaited := p.strategy != pessimistic && p.attempt < readerConflictsMin
			if e := details(err); p.attempt > 0 && (e.contended || e.Code == errDeadline && !hasWaited) {
				e = errorf(ErrConflict, "the transaction conflicted until its deadline: %w", context.DeadlineExceeded)
				e.Key = conflict.key
				e.status = details(err).status
				return e
			}
			return err
		}
		if tx.writes[conflict.key] != nil {
			c.hot.add(conflict.key)
		}
		// Locks order the attempts. Without them, only a random delay separates the transactions.
		if p = p.next(tx); p.denied || tx.reads.lockToken == "" && p.attempt > 2 {
			sleep(ctx, jitter(time.Millisecond<<min(p.attempt, 8)))
		}
	}
}

func (p plan) next(tx *Tx) plan {
	next := plan{
		attempt:  p.attempt + 1,
		ranges:   tx.reads.retryRanges,
		priority: cmp.Or(tx.reads.lockToken, p.priority),
		denied:   p.denied || tx.reads.denied,
	}
	for _, key := range slices.Sorted(maps.Keys(tx.reads.entries)) {
		if tx.writes[key] != nil {
			next.written = append(next.written, key)
		} else {
			next.read = append(next.read, key)
		}
	}
	switch {
	case len(tx.writes)+len(tx.jobs) > 0:
		next.strategy = pessimistic
		if next.denied {
			next.read, next.ranges = nil, nil
		}
	case !next.denied && (len(tx.reads.ranges) > 0 || p.attempt >= 2):
		next.strategy = fromSnapshot
	default:
		next.strategy = together
	}
	return next
}

// attempt runs the function once, and commits.
func (c *Client) attempt(tx *Tx, fence *Lock, fn func(*Tx) error) error {
	if fence != nil && !fence.Held() {
		return fence.lost()
	}
	if tx.ctx.Err() != nil {
		return interrupted(tx.ctx)
	}
	defer tx.reads.end()
	if err := tx.reads.begin(tx.ctx); err != nil {
		return err
	}
	var ops []operation
	err := tx.run(fn)
	if err == nil && tx.err == nil {
		ops, err = tx.operations()
	}
	switch {
	case errors.Is(tx.err, ErrSnapshotEnded):
		return conflictError{}
	case details(tx.err).Outcome == OutcomeNeverApplied && !tx.reads.consistent():
		return c.validate(tx, tx.err) // Int has rejected a value.
	case tx.err != nil && errors.Is(err, tx.err):
		return err // with the context that the function has added
	case tx.err != nil:
		return tx.err
	case err != nil && tx.reads.consistent():
		return err
	case err != nil:
		return c.validate(tx, err)
	case len(ops) > 0 && tx.reads.snapshot != "" && len(tx.reads.ranges) > 0:
		return conflictError{} // The scans of a snapshot cannot be validated.
	case len(ops) > 0 || !tx.reads.consistent():
		ops = append(ops, tx.reads.checks(tx.writes)...)
	}
	if fence != nil {
		if ops, err = fence.guard(tx, ops); err != nil {
			return err
		}
	}
	return c.commitAttempt(tx, fence, ops)
}

func (c *Client) commitAttempt(tx *Tx, fence *Lock, ops []operation) error {
	if len(ops) == 0 {
		return nil
	}
	b := batch{Operations: ops, LockToken: tx.reads.lockToken}
	// The coordinator's keys are not locked during the commit, so it should have the busiest one, or
	// else the largest value. With a range, they are locked anyway.
	largest := slices.MaxFunc(ops, func(a, b operation) int { return cmp.Compare(a.size, b.size) })
	hasRange := slices.ContainsFunc(ops, func(op operation) bool { return op.name == "check_range" })
	if i := slices.IndexFunc(ops, func(op operation) bool { return op.writes() && c.hot.contains(op.key) }); i >= 0 {
		b.Coordinator = []byte(ops[i].key)
	} else if largest.size > 0 && !hasRange {
		b.Coordinator = []byte(largest.key)
	}
	_, err := c.commit(tx.ctx, b)
	if err == nil && slices.ContainsFunc(ops, operation.writes) {
		tx.reads.committed()
	}
	e := details(err)
	if e.Outcome != OutcomeNeverApplied || e.keyIsUsed() {
		return err
	}
	switch failed := failedOperation(ops, e); {
	case fence != nil && failed.key == fence.key:
		return fence.lost()
	case failed.validates && e.Code == ErrConditionFailed:
		return conflictError{failed.key}
	default:
		// The commit has seen a later state than the reads, so its error counts only if they still hold.
		return c.validate(tx, err)
	}
}

// validate returns failure if the reads on which it rests are still current.
func (c *Client) validate(tx *Tx, failure error) error {
	_, err := c.commit(tx.ctx, batch{Operations: tx.reads.checks(nil)})
	switch {
	case err == nil:
		return failure
	case errors.Is(err, ErrConditionFailed):
		return conflictError{details(err).Key}
	default:
		return err
	}
}

// commit sends an atomic batch, exactly once if it writes. It returns a result for each operation.
func (c *Client) commit(ctx context.Context, b batch) ([]result, error) {
	if len(b.Operations) == 0 {
		return nil, nil
	}
	b.Atomic = true
	reply := batchReply{expected: len(b.Operations)}
	route := string(b.Coordinator)
	if route == "" {
		route = defaultCoordinator(b.Operations)
	}
	if c.anchors.Load() && len(route) <= maxKeyBytes {
		b.Anchor, b.Coordinator = []byte(route), nil
	}
	req := request{method: http.MethodPost, path: "/v1/batch", json: b, into: &reply, scoped: true, route: route}
	for _, op := range b.Operations {
		req.write = req.write || op.writes()
		req.scoped = req.scoped && mayScope(op.key)
		if op.settles != nil || b.LockToken != "" {
			req.lane = urgent
		}
		if op.settles != nil {
			op.settles.claim.settling()
			req.patient = len(b.Operations) == 1 // The work is done, so its report waits out an outage.
		}
	}
	_, err := c.send(ctx, req)
	for i, op := range b.Operations {
		if op.settles != nil {
			op.settles.claim.settled(err)
		}
		if err == nil && op.onCommit != nil {
			op.onCommit(reply.results[i])
		}
	}
	if err != nil {
		e := details(err)
		e.Key = cmp.Or(e.Key, failedOperation(b.Operations, e).key)
		return nil, err
	}
	return reply.results, nil
}

func failedOperation(ops []operation, e *Error) operation {
	if i := e.operation; i != nil && *i >= 0 && *i < len(ops) {
		return ops[*i]
	}
	return operation{}
}

const (
	hotFor     = 2 * time.Second
	maxHotKeys = 1024
)

// hotKeys are the keys of recent conflicts, which transactions lock from their first attempt.
type hotKeys struct {
	mu    sync.Mutex
	since map[string]time.Time
}

func (h *hotKeys) add(key string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	// Forgetting a key costs only one more conflict.
	if h.since == nil || len(h.since) >= maxHotKeys {
		h.since = map[string]time.Time{}
	}
	h.since[key] = time.Now()
}

func (h *hotKeys) contains(key string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	since, ok := h.since[key]
	return ok && time.Since(since) < hotFor
}
