package krita

// A lock is a lease (Gray and Cheriton, 1989). The shard counts its TTL from when it applies a request, and the holder
// from when it sent that request. So the holder's view ends first, however long the response took.

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"sync/atomic"
	"time"
)

const (
	renewalsPerTTL = 4
	// lockPoll is below cleanupTimeout, so that Close sees the end of an abandoned request.
	lockPoll = 2 * time.Second
)

// A Lock is a distributed lock. It is renewed in the background until it is released or lost, or its client is closed.
// It is safe for concurrent use.
type Lock struct {
	lease
	ctx       context.Context
	end       context.CancelCauseFunc
	renewedAt atomic.Pointer[time.Time] // when the last successful request was sent
	released  atomic.Bool
}

// Lock waits in line for the lock on key. The lock outlives a dead holder by ttl, which should be 5 seconds or more.
// The context limits only the wait. If its deadline passes while another holder has the lock, the error is
// [ErrLockHeld].
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration) (_ *Lock, err error) {
	defer c.trace(&ctx, "Lock")(&err)
	return lease{client: c, key: key, ttl: ttl}.acquire(ctx, remaining(ctx))
}

// TryLock is like [Client.Lock], but fails with [ErrLockHeld] instead of waiting.
func (c *Client) TryLock(ctx context.Context, key string, ttl time.Duration) (_ *Lock, err error) {
	defer c.trace(&ctx, "TryLock")(&err)
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	return lease{client: c, key: key, ttl: ttl}.acquire(ctx, 0)
}

// FencingNumber is greater than that of every earlier holder. Other systems must reject a number below the highest
// that they have seen.
func (l *Lock) FencingNumber() uint64 { return uint64(l.version) }

// Context ends, with [ErrLockLost] as its cause, when the lock is lost or released. Use it for the protected work.
func (l *Lock) Context() context.Context { return l.ctx }

// Held reports whether the lock is still held. Once false, it stays false. To protect a write, use [Fence] instead.
func (l *Lock) Held() bool {
	if l.validFor() <= 0 {
		l.end(l.notHeld("no renewal has succeeded in time"))
	}
	return l.ctx.Err() == nil
}

// Release releases the lock, or fails with [ErrLockLost] if it was no longer held. It ignores the cancellation of ctx,
// so it can be deferred, and takes at most [Config.Timeout]. If it fails, the lock expires after its TTL.
func (l *Lock) Release(ctx context.Context) (err error) {
	defer l.client.trace(&ctx, "Release")(&err)
	if !l.Held() || l.released.Swap(true) {
		return l.lost()
	}
	l.end(l.notHeld("it was released"))
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.client.config.Timeout)
	defer cancel()
	_, err = l.client.send(ctx, l.request(http.MethodDelete))
	if errors.Is(err, ErrConditionFailed) {
		return l.notHeld(leaseEnded)
	}
	return err
}

const leaseEnded = "it has expired, or its key was deleted or overwritten"

func (l *Lock) notHeld(reason string) error {
	return keyError(ErrLockLost, l.key, "the lock is not held: "+reason)
}

// lost ends the lock, and returns the first reason for that.
func (l *Lock) lost() error {
	l.end(l.notHeld(leaseEnded))
	return context.Cause(l.ctx)
}

// validFor leaves a tenth of the TTL for clock drift.
func (l *Lock) validFor() time.Duration { return l.ttl - l.ttl/10 - elapsed(*l.renewedAt.Load()) }

// guard adds the check of the lock to the operations of a commit.
func (l *Lock) guard(tx *Tx, ops []operation) ([]operation, error) {
	if tx.writes[l.key] != nil {
		return nil, errorf(ErrInvalidArgument, "a fenced transaction must not write the key of its lock: call Release")
	}
	if !l.Held() || tx.reads.has(l.key) && tx.reads.entries[l.key].Version != l.version {
		return nil, l.lost()
	}
	ops = slices.DeleteFunc(ops, func(op operation) bool { return op.key == l.key })
	return append(ops, keyOperation("check", l.key, object{"if_version": l.version})), nil
}

// keep renews the lock until it ends.
func (l *Lock) keep() {
	stop := context.AfterFunc(l.client.tasks.closing, func() { l.end(l.notHeld("the client was closed")) })
	defer stop()
	for last := *l.renewedAt.Load(); sleep(l.ctx, min(l.validFor(), l.ttl/renewalsPerTTL-elapsed(last))) && l.Held(); {
		last = time.Now()
		ctx, cancel := context.WithTimeout(l.ctx, l.validFor())
		sentAt, err := l.renew(ctx)
		cancel()
		if errors.Is(err, ErrConditionFailed) {
			l.end(l.notHeld(leaseEnded))
		} else if err == nil && l.Held() {
			l.renewedAt.Store(&sentAt)
		}
	}
	// The cluster may still have the lease, and waiters need not wait for its TTL.
	if !l.released.Swap(true) {
		l.client.cleanUp(l.request(http.MethodDelete))
	}
}

// A lease makes the requests for a lock.
type lease struct {
	client  *Client
	key     string
	ttl     time.Duration
	version Version // 0 until it is granted
}

func (l lease) request(method string) request {
	req := keyRequest(method, "leases", l.key)
	req.lane = urgent
	req.into = new(struct{})
	if l.version != 0 {
		req.ifVersion = &l.version
	}
	if method == http.MethodDelete {
		req.write = true
	} else {
		req.patient = true
		req.query.Set("ttl", millis(l.ttl))
	}
	return req
}

func (l lease) renew(ctx context.Context) (sentAt time.Time, err error) {
	call := l.client.newCall(l.request(http.MethodPut))
	call.limit = min(attemptLimit, l.ttl/renewalsPerTTL)
	_, err = call.run(ctx)
	return call.sentAt, err
}

// acquire waits for the lock. An interrupted request could still be granted, and block the key for its TTL. So the
// requests run in a task that outlives the call, and that releases a lock which nobody takes.
func (l lease) acquire(ctx context.Context, wait time.Duration) (*Lock, error) {
	if err := checkKey(l.key); err != nil {
		return nil, err
	}
	ctx, cancel := l.client.untilClosed(ctx)
	defer cancel()
	until := time.Now().Add(wait - min(2*responseGrace, wait/2))
	var lock *Lock
	done := make(chan error)
	l.client.tasks.start(func() {
		var err error
		lock, err = l.await(ctx, until)
		select {
		case done <- err:
		case <-ctx.Done():
			if err == nil {
				lock.end(nil)
			}
		}
		if err == nil {
			lock.keep()
		}
	})
	select {
	case err := <-done:
		if wait > 0 && errors.Is(err, ErrLockHeld) {
			details(err).cause = context.DeadlineExceeded
		}
		return lock, err
	case <-ctx.Done():
		return nil, interrupted(ctx)
	}
}

// await polls for the lock. When caller ends, it finishes the current poll.
func (l lease) await(caller context.Context, until time.Time) (*Lock, error) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(caller))
	defer cancel()
	stop := context.AfterFunc(caller, func() { time.AfterFunc(lockPoll+cleanupTimeout, cancel) })
	defer stop()

	// All polls share one ID, so each of them finds a grant whose response was lost.
	req := l.request(http.MethodPost)
	req.id = randomID()
	req.accept = http.StatusConflict
	var abandonedUntil time.Time
	for started := time.Now(); caller.Err() == nil; {
		var reply struct {
			Version Version
			Ticket  uint64
		}
		req.into = &reply
		req.waitUntil = time.Now().Add(min(lockPoll, time.Until(until)))
		call := l.client.newCall(req)
		if _, err := call.run(ctx); err != nil {
			return nil, err
		}
		if call.abandonedUntil.After(abandonedUntil) {
			abandonedUntil = call.abandonedUntil
		}
		if l.version = reply.Version; l.version != 0 {
			if lock, err := l.hold(ctx, started); !errors.Is(err, ErrConditionFailed) {
				return lock, err
			}
			req.id = randomID() // The grant has already expired.
		} else if !time.Now().Before(until) {
			l.disown(req, abandonedUntil)
			return nil, keyError(ErrLockHeld, l.key, "another holder has the lock")
		}
		req.query.Set("ticket", strconv.FormatUint(reply.Ticket, 10))
	}
	l.disown(req, abandonedUntil)
	return nil, interrupted(caller)
}

// disown releases a grant to an abandoned attempt of req, once no such attempt can arrive any more. A refusal is not
// recorded under the request's ID, so it does not prevent such a grant.
func (l lease) disown(req request, abandonedUntil time.Time) {
	if !time.Now().Before(abandonedUntil) {
		return
	}
	l.client.tasks.start(func() {
		select {
		case <-time.After(time.Until(abandonedUntil)):
		case <-l.client.tasks.closing.Done():
		}
		ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
		defer cancel()
		var reply struct{ Version Version }
		req.into, req.waitUntil = &reply, time.Now()
		if _, err := l.client.send(ctx, req); err == nil && reply.Version != 0 {
			l.version = reply.Version
			_, _ = l.client.send(ctx, l.request(http.MethodDelete))
		}
	})
}

// hold turns a grant into a Lock.
func (l lease) hold(ctx context.Context, sentAt time.Time) (*Lock, error) {
	// After a long wait, it is unknown how much of the TTL is left.
	if elapsed(sentAt) > l.ttl/renewalsPerTTL {
		var err error
		if sentAt, err = l.renew(ctx); err != nil {
			l.client.cleanUp(l.request(http.MethodDelete))
			return nil, err
		}
	}
	lock := &Lock{lease: l}
	lock.ctx, lock.end = context.WithCancelCause(context.WithoutCancel(ctx))
	lock.renewedAt.Store(&sentAt)
	return lock, nil
}
