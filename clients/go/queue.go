package krita

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strconv"
	"time"
	"unicode/utf8"
)

const (
	defaultVisibility = 30 * time.Second
	maxJobs           = 1000 // in one request
)

// A Queue delivers each of its jobs at least once. It is safe for concurrent use.
type Queue struct {
	client *Client
	name   string
}

// Queue returns the queue with this name. Its first job creates it.
func (c *Client) Queue(name string) *Queue { return &Queue{c, name} }

// A NewJob is a job to send. Set at most one of Body and JSON, and at most one of Delay and At.
type NewJob struct {
	Body            []byte        // at most 256 KiB
	JSON            any           // is encoded as the body
	Delay           time.Duration // from the commit to the delivery; the job blocks its group meanwhile
	At              time.Time     // by the cluster's clock; the job joins its group only then
	Group           string        // the jobs of a group are delivered one at a time, in order; "" is no group
	DeduplicationID string        // drops the job if a recent one of its group had this ID; "" drops none
}

// A SentJob is a job that a transaction sends.
type SentJob struct {
	ID string // empty until Transact has returned nil
}

func (j NewJob) operation(queue string) (op operation, err error) {
	fields := object{}
	for name, text := range map[string]string{"queue": queue, "group": j.Group, "deduplication_id": j.DeduplicationID} {
		// Package json would replace invalid bytes, and so make different IDs equal.
		if !utf8.ValidString(text) {
			return op, errorf(ErrInvalidArgument, "the %s of a job must be UTF-8", name)
		}
		if text != "" {
			fields[name] = text
		}
	}
	if j.JSON != nil {
		if j.Body != nil {
			return op, errorf(ErrInvalidArgument, "a job must not have both Body and JSON")
		}
		if j.Body, err = encodeJSON(j.JSON); err != nil {
			return op, err
		}
	}
	fields["value_base64"] = inBody(j.Body)
	if j.Delay > 0 {
		fields["delay"] = millis(j.Delay)
	}
	if !j.At.IsZero() {
		fields["at_ms"] = j.At.UnixMilli()
	}
	return operation{name: "send", fields: fields}, checkValue(j.Body)
}

// Send sends a job exactly once, and returns its ID. It accepts [IdempotencyKey] and [Fence]. To send many jobs
// atomically, use [Tx.Send].
func (q *Queue) Send(ctx context.Context, job NewJob, opts ...Option) (id string, err error) {
	defer q.client.trace(&ctx, "Send")(&err)
	o, err := collect(opts, optIdempotency, optFence)
	if err != nil {
		return "", err
	}
	sent := &SentJob{}
	err = q.client.transactOnce(ctx, func(tx *Tx) error {
		sent = tx.Send(q.name, job)
		return nil
	}, o)
	return sent.ID, err
}

// Cancel deletes a waiting job or a dead letter. It returns false if the job is in flight or does not exist.
func (q *Queue) Cancel(ctx context.Context, id string) (canceled bool, err error) {
	defer q.client.trace(&ctx, "Cancel")(&err)
	ctx, cancel := q.client.bounded(ctx)
	defer cancel()
	for {
		var found struct{ Handle string }
		req := request{method: http.MethodGet, path: q.path("/job"), query: url.Values{"id": {id}}, into: &found}
		if _, err := q.client.send(ctx, req); err != nil || found.Handle == "" {
			return false, err
		}
		op := operation{name: "cancel", fields: object{"queue": q.name, "handle": found.Handle}}
		// The handle is lost if the job has changed since the read.
		if _, err := q.client.commit(ctx, batch{Operations: []operation{op}}); !errors.Is(err, ErrJobLost) {
			return err == nil, err
		}
	}
}

// ReceiveOptions configure [Queue.Receive].
type ReceiveOptions struct {
	Limit      int           // the most jobs to return, up to 1,000; the default is 1
	Visibility time.Duration // how long they are hidden from other receivers; the default is 30 seconds
}

// Receive waits for at least one job. The caller must extend and acknowledge the jobs, which [Client.Work] does by
// itself. If the queue stays empty until the deadline, the error is that of the context.
func (q *Queue) Receive(ctx context.Context, opts ReceiveOptions) (_ []*Job, err error) {
	defer q.client.trace(&ctx, "Receive")(&err)
	ctx, cancel := q.client.untilClosed(ctx)
	defer cancel()
	var jobs []*Job
	err = poll(ctx, func(until time.Time) (found bool, err error) {
		jobs, err = q.claim(ctx, opts, until)
		return len(jobs) > 0, err
	})
	return jobs, err
}

// claim completes one long poll.
func (q *Queue) claim(ctx context.Context, opts ReceiveOptions, until time.Time) ([]*Job, error) {
	q.client.tasks.add() // Close must wait for the withdrawal.
	defer q.client.tasks.done()
	visibility := cmp.Or(opts.Visibility, defaultVisibility)
	var reply struct{ Jobs []wireJob }
	call := q.client.newCall(request{
		method:    http.MethodPost,
		path:      q.path("/receive"),
		query:     url.Values{"limit": {strconv.Itoa(cmp.Or(opts.Limit, 1))}, "visibility": {millis(visibility)}},
		into:      &reply,
		lane:      urgent,
		waitUntil: until,
		patient:   true,
	})
	for {
		id := strconv.FormatInt(rand.Int64()|1, 10)
		call.query.Set("receive_id", id)
		_, e := call.attempt(ctx)
		if e == nil {
			break
		}
		if e.Outcome == OutcomeUnknown {
			// Any jobs of this attempt would stay hidden for their visibility timeout, and lose an attempt.
			query := url.Values{"receive_id": {id}}
			q.client.cleanUp(request{method: http.MethodPost, path: q.path("/withdraw"), query: query})
		}
		if err := call.backOff(ctx, e); err != nil {
			return nil, err
		}
	}
	jobs := make([]*Job, len(reply.Jobs))
	for i, job := range reply.Jobs {
		jobs[i] = job.decode(q, visibility)
	}
	return jobs, nil
}

func (q *Queue) path(suffix string) string { return "/v1/queues/" + url.PathEscape(q.name) + suffix }
