package krita

// This file has the retry loop, which makes writes apply exactly once.
//
// All attempts of a write carry one random Idempotency-Key, so the cluster applies at most one of them. An attempt
// without a definite response makes the write uncertain. From then on, only the shard's record of that key decides it:
// a success, or an error whose outcome is never_applied. Any other error covers only its own attempt.

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"encoding/hex"
	"errors"
	"math/rand/v2"
	"net/http"
	"net/url"
	"time"
)

const (
	minBackoff = 20 * time.Millisecond
	maxBackoff = 500 * time.Millisecond

	// The cluster remembers a write for recordTTL seconds. After that, a retry would apply it again.
	recordTTL      = "600"
	maxUncertainty = 300 * time.Second

	forever = 100 * 365 * 24 * time.Hour
)

// A request describes a REST request and how to retry it.
type request struct {
	method    string
	path      string
	query     url.Values
	ifVersion *Version
	body      []byte
	json      any // is encoded into body
	into      any // receives the JSON response
	accept    int // a further status whose body, unless it is an error, is a response

	verdict func(body []byte) *Error // finds a failure inside a response
	as      *credential              // replaces the client's token

	write  bool   // must apply at most once
	id     string // the Idempotency-Key; newCall chooses it for a write
	scoped bool   // the record of id may be stored with the data, which saves a commit
	unique bool   // like scoped, but also for batches, jobs and leases

	route string // the key to whose leader the request should go, if any
	only  string // the node of every attempt, if the client must not choose

	lane      lane
	limit     time.Duration // for an attempt, if the default does not fit
	waitUntil time.Time     // makes it a long poll
	patient   bool          // also waits for a shard that has lost its quorum
	stream    bool          // the caller reads the response's body
	probe     bool          // asks about the node itself, and takes no timeout

	anyCluster bool // has no cluster ID

	header  http.Header // further headers
	untimed bool        // the route may reject timeout_ms
	raw     bool        // the application interprets the response, which may be stale
}

// A call is the state of a request between its attempts.
type call struct {
	request
	client  *Client
	started time.Time
	due     time.Time // of a batch: the earliest deadline of its puts

	admitted func() *Error // runs once an attempt has its slot, and may stop it

	node   string      // of the last attempt
	failed string      // the last node that may have caused a failure
	token  *credential // of the last attempt
	sentAt time.Time   // of the last attempt

	cluster string // the ID that the last attempt was for

	expiresAt      time.Time // from when nodes reject the last attempt
	abandonedUntil time.Time // the same for the last attempt with an unknown outcome

	failures       int
	timeouts       int
	previous       *Error
	budgeted       bool       // the retry budget has paid for the next attempt
	uncertainSince time.Time  // when the first attempt with an unknown outcome was sent
	awaited        *queuedPut // for Resolve: the caller has left this put in its batch
}

func (c *Client) newCall(req request) *call {
	if req.write {
		req.id = randomID()
	}
	// A write keeps its scope, because only a claim reveals to a retry that hash tags have been turned on.
	req.unique = c.anchors.Load()
	return &call{request: req, client: c, started: time.Now()}
}

// send retries a request until it is decided or ctx ends.
func (c *Client) send(ctx context.Context, req request) (*response, error) {
	if req.json != nil {
		if err := req.encodeBody(); err != nil {
			return nil, err
		}
	}
	return c.newCall(req).run(ctx)
}

func (r *request) encodeBody() (err error) {
	if r.body, err = encodeJSON(r.json); len(r.body) > maxJSONBytes {
		return errorf(ErrInvalidArgument, "a request must have at most %d bytes as JSON", maxJSONBytes)
	}
	return err
}

// do runs a call of the API that consists of one request.
func (c *Client) do(ctx context.Context, req request) error {
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	_, err := c.send(ctx, req)
	return err
}

// Resolve decides a write that has failed with [ErrOutcomeUnknown], and reports whether it is applied. The answer is
// final. Resolve sends the write again, so it completes one that had not arrived. Call it within five minutes of the
// write, on the same client. If it fails with ErrOutcomeUnknown too, it can be repeated.
//
// If another call has committed with the write's [IdempotencyKey], Resolve returns true and [ErrAlreadyApplied],
// or false and [ErrKeyReused].
func (c *Client) Resolve(ctx context.Context, unknown error) (applied bool, err error) {
	defer c.trace(&ctx, "Resolve")(&err)
	unresolved := details(unknown).unresolved
	if unresolved == nil || unresolved.client != c {
		return false, errorf(ErrInvalidArgument, "the error to resolve must be an ErrOutcomeUnknown of this client")
	}
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	if unresolved.awaited != nil {
		return unresolved.awaited.resolve(ctx, c, unknown)
	}
	resumed := *unresolved
	resumed.into = new(struct{})
	if _, err = resumed.run(ctx); errors.Is(err, ErrOutcomeUnknown) {
		return false, err
	}
	if details(err).keyIsUsed() {
		return errors.Is(err, ErrAlreadyApplied), err
	}
	return err == nil, nil
}

func (c *call) run(ctx context.Context) (*response, error) {
	for {
		resp, e := c.attempt(ctx)
		if e == nil {
			return resp, nil
		}
		if err := c.backOff(ctx, e); err != nil {
			return nil, err
		}
	}
}

func (c *call) uncertain() bool { return !c.uncertainSince.IsZero() }

func (c *call) mayWrite() bool { return c.write || c.raw && c.method != http.MethodGet }

func (c *call) markUncertain() {
	if c.mayWrite() && !c.uncertain() {
		c.uncertainSince = c.sentAt
		c.lane = urgent
	}
}

// attempt sends the request once. Its error describes only this attempt, so pass it to backOff.
func (c *call) attempt(ctx context.Context) (*response, *Error) {
	throttle := c.client.throttle
	shown := unknownLoad
	if c.lane != urgent && ctx.Err() == nil {
		gate := throttle.gate(gateKey{c.lane, c.mayWrite(), c.client.routes.leader(c.route)})
		if gate.enter(ctx, c.patience(ctx)) {
			defer func() { gate.exit(shown) }()
			if c.admitted != nil {
				if e := c.admitted(); e != nil {
					return nil, e
				}
			}
		} else if ctx.Err() == nil {
			e := errorf(errOverloaded, "the call waited too long behind the client's other calls")
			e.Retry, e.RetryAfter, e.status = true, maxBackoff, http.StatusTooManyRequests
			return nil, e
		}
	}
	if ctx.Err() != nil {
		return nil, interrupted(ctx)
	}
	if !c.uncertain() {
		// An uncertain write keeps its token, because its record belongs to that token's name.
		c.token, c.cluster = cmp.Or(c.as, c.client.tokens.current()), c.client.clusterID()
	} else if c.cluster != c.client.clusterID() {
		return nil, errorf(ErrOutcomeUnknown, "it was sent to a cluster that has since been replaced")
	} else if elapsed(c.uncertainSince) > maxUncertainty {
		return nil, errorf(ErrOutcomeUnknown, "the cluster may no longer remember it")
	}
	if c.node = c.only; c.node == "" {
		c.node = c.client.nodes.choose(c.client.routes.leader(c.route), c.failed)
	}
	c.sentAt = time.Now()
	resp, e := c.exchange(ctx)
	if c.only == "" && (e == nil || e.Code == ErrNotFound || e.Outcome == OutcomeNeverApplied) {
		c.client.nodes.served(c.node, c.waitUntil.IsZero() && time.Since(c.sentAt) > slowResponse)
	}
	if e != nil && c.only == "" && (e.ReadOnly || e.Code == errWrongCluster) {
		c.client.suspectReplacement()
	}
	if e == nil || !e.Retry {
		shown = served
		throttle.succeeded()
		if c.budgeted {
			throttle.earn() // Only futile retries use up the budget, so a burst drains as fast as it is served.
		}
	} else if e.shed() {
		shown = overloaded
	}
	c.budgeted = false
	return resp, e
}

// backOff waits until the next attempt is due. If there must be none, it returns the error of the call.
func (c *call) backOff(ctx context.Context, e *Error) error {
	// To a touch, ErrNotFound is the recorded response.
	if e.Outcome == OutcomeNeverApplied || e.Code == ErrNotFound {
		return e
	}
	if e.Outcome == OutcomeUnknown {
		c.abandonedUntil = c.expiresAt
		c.markUncertain()
	}
	if e = c.prepareRetry(ctx, e); e == nil {
		return nil
	}
	if c.uncertain() {
		return unknownOutcome(e, c)
	}
	// No write was executed, whatever has become of the request.
	e.Outcome = OutcomeAttemptNotApplied
	if e.Code == ErrOutcomeUnknown {
		e.Code, e.Action = ErrUnavailable, ""
	}
	return e
}

func unknownOutcome(last *Error, unresolved *call) *Error {
	return &Error{
		Code:       ErrOutcomeUnknown,
		Message:    "the write may have been applied: " + last.Message,
		Action:     "call Resolve to find out",
		Outcome:    OutcomeUnknown,
		cause:      last.cause,
		unresolved: unresolved,
	}
}

// prepareRetry chooses the token, the node and the time of the next attempt, or returns why there is none.
func (c *call) prepareRetry(ctx context.Context, e *Error) *Error {
	if e.Code == ErrUnauthenticated && c.as == nil {
		if failure := c.client.tokens.replace(ctx, c.token); failure != nil {
			// The provider may be back soon.
			if failure.Code == ErrUnauthenticated && failure.cause != nil && c.pause(ctx, failure) {
				return nil
			}
			return failure
		}
		// A TokenFunc may return a new invalid token each time. One that has a name was valid, and has expired since.
		next := c.client.tokens.current()
		again := c.previous != nil && c.previous.Code == ErrUnauthenticated
		if next == c.token || again && c.token.name.Load() == nil {
			return e
		}
		c.client.identify(ctx, next)
		if c.uncertain() && !next.succeeds(c.token) {
			return e
		}
		c.token = next
		c.previous = e
		return nil
	}
	if !e.Retry {
		return e
	}
	// After overload or contention, another node would only forward the request to the same leader.
	if ctx.Err() == nil && !e.atLimit() && !e.contended {
		c.client.nodes.leave(c.node)
		c.failed = c.node
	}
	if e.reason == reasonLostShard && !c.patient {
		return e
	}
	if e.contended || e.Code == errDeadline {
		c.timeouts++
	}
	if c.pause(ctx, e) {
		c.previous = e
		return nil
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return interrupted(ctx)
	}
	if e.Code == errDeadline && c.previous != nil && c.previous.atLimit() {
		e = c.previous // The limit has used up the time.
	}
	e.cause = errors.Join(e.cause, context.DeadlineExceeded)
	return e
}

// pause waits for the backoff and the retry budget. It returns false as soon as the deadline rules out a retry.
func (c *call) pause(ctx context.Context, e *Error) bool {
	half := min(maxBackoff, minBackoff<<min(c.failures, 5)) / 2
	delay := max(half+jitter(half), e.RetryAfter+jitter(e.RetryAfter/2))
	c.failures++
	if !e.shed() || c.lane == urgent {
		return delay+minBackoff < remaining(ctx) && sleep(ctx, delay)
	}
	c.budgeted = delay < c.patience(ctx) && sleep(ctx, delay) && c.client.throttle.spend(ctx, c.patience(ctx))
	return c.budgeted
}

// patience returns how much longer overload may delay the call. The rest of its time is reserved for an attempt,
// because a short one would often have an unknown outcome.
func (c *call) patience(ctx context.Context) time.Duration {
	deadline, ok := ctx.Deadline()
	if !ok {
		return forever
	}
	deadline = cmp.Or(c.due, deadline)
	return time.Until(deadline) - min(time.Second, deadline.Sub(c.started)/2)
}

// poll repeats a long poll until it has found something. The last one ends just before the deadline, so that the
// caller can tell an outage from a wait in vain, which returns the plain error of the context.
func poll(ctx context.Context, once func(until time.Time) (found bool, err error)) error {
	until := time.Now().Add(remaining(ctx) - min(2*responseGrace, remaining(ctx)/2))
	for {
		if found, err := once(until); found || err != nil {
			return err
		}
		if !time.Now().Before(until) {
			<-ctx.Done()
			return context.Cause(ctx)
		}
	}
}

func remaining(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(forever, time.Until(deadline))
	}
	return forever
}

// elapsed is like time.Since, but also counts a suspension of the machine, which stops the monotonic clock.
func elapsed(since time.Time) time.Duration {
	return max(time.Since(since), time.Since(since.Round(0)))
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func jitter(d time.Duration) time.Duration { return rand.N(max(d, 1)) }

func randomID() string {
	var id [16]byte
	if _, err := cryptorand.Read(id[:]); err != nil {
		panic(err) // as Read itself does since Go 1.24
	}
	return hex.EncodeToString(id[:])
}
