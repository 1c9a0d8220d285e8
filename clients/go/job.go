package krita

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const maxReasonBytes = 1024

// A Job is one delivery of a job. Its methods are safe for concurrent use. They fail with [ErrJobLost] once the
// visibility timeout has passed, or the job has been acknowledged or returned.
type Job struct {
	ID        string // the same in every delivery; pass it to other systems as an idempotency key
	Queue     string
	Body      Value
	Attempts  int // the number of deliveries, including this one
	Group     string
	LastError string // why the previous attempt failed, if known
	SentAt    time.Time

	suspect bool // whether a worker should run the job alone
	claim   *claim
}

// Ack completes and deletes the job. To do so together with writes, use [Tx.Ack].
func (j *Job) Ack(ctx context.Context) (err error) {
	defer j.claim.queue.client.trace(&ctx, "Ack")(&err)
	return j.settle(ctx, "ack", object{})
}

// Nack reports a failed attempt. The job returns after a backoff, or becomes a dead letter after its last attempt.
func (j *Job) Nack(ctx context.Context, reason error) (err error) {
	defer j.claim.queue.client.trace(&ctx, "Nack")(&err)
	return j.decline(ctx, object{"action": "retry"}, reason)
}

// Release returns the job to its queue after a delay, without counting this attempt.
func (j *Job) Release(ctx context.Context, delay time.Duration) (err error) {
	defer j.claim.queue.client.trace(&ctx, "Release")(&err)
	return j.decline(ctx, object{"action": "release", "delay": millis(max(0, delay))}, nil)
}

// DeadLetter makes the job a dead letter now, because another attempt cannot succeed.
func (j *Job) DeadLetter(ctx context.Context, reason error) (err error) {
	defer j.claim.queue.client.trace(&ctx, "DeadLetter")(&err)
	return j.decline(ctx, object{"action": "dead_letter"}, reason)
}

// Extend restarts the visibility timeout.
func (j *Job) Extend(ctx context.Context) (err error) {
	defer j.claim.queue.client.trace(&ctx, "Extend")(&err)
	c := j.claim
	var reply struct{ Lost []int }
	err = c.queue.client.do(ctx, request{
		method:  http.MethodPost,
		path:    c.queue.path("/extend"),
		json:    object{"receipts": []string{c.receipt}, "visibility": millis(c.visibility)},
		id:      randomID(), // A late attempt must not restart the timeout again.
		scoped:  true,
		into:    &reply,
		lane:    urgent,
		patient: true,
	})
	if err == nil && len(reply.Lost) > 0 {
		return keyError(ErrJobLost, "", "the claim on the job has ended")
	}
	return err
}

func (j *Job) decline(ctx context.Context, fields object, reason error) error {
	j.claim.skipAck.Store(true)
	if reason != nil {
		text := reason.Error()
		fields["error"] = strings.ToValidUTF8(text[:min(len(text), maxReasonBytes)], "")
	}
	return j.settle(ctx, "nack", fields)
}

func (j *Job) settle(ctx context.Context, name string, fields object) error {
	client := j.claim.queue.client
	ctx, cancel := client.bounded(ctx)
	defer cancel()
	_, err := client.commit(ctx, batch{Operations: []operation{j.settlement(name, fields)}})
	return err
}

func (j *Job) settlement(name string, fields object) operation {
	fields["queue"] = j.claim.queue.name
	fields["receipt"] = j.claim.receipt
	return operation{name: name, fields: fields, settles: j}
}

// A claim is the right to process a job. It tracks whether the application has ended it, because the cluster reports
// such a claim as lost, like one that has timed out.
type claim struct {
	queue      *Queue
	receipt    string
	visibility time.Duration

	skipAck  atomic.Bool   // a nack was requested, or the outcome of an ack is unknown
	requests atomic.Int32  // the acks and nacks that may have been applied
	ended    chan struct{} // closed when one was applied
	end      sync.Once
}

func (c *claim) settling() { c.requests.Add(1) }

func (c *claim) settled(err error) {
	switch {
	case err == nil:
		c.end.Do(func() { close(c.ended) })
	case errors.Is(err, ErrOutcomeUnknown):
		c.skipAck.Store(true) // A separate ack could complete the job without the writes of this commit.
	default:
		c.requests.Add(-1)
	}
}

func (c *claim) hasEnded() bool {
	select {
	case <-c.ended:
		return true
	default:
		return false
	}
}

type wireJob struct {
	ID        string `json:"id"`
	Body      []byte `json:"value_base64"`
	Attempts  int    `json:"attempts"`
	Group     string `json:"group"`
	LastError string `json:"last_error"`
	SentAtMs  int64  `json:"sent_at_ms"`
	Receipt   string `json:"receipt"`
	Suspect   bool   `json:"suspect"`
}

func (w wireJob) decode(q *Queue, visibility time.Duration) *Job {
	return &Job{
		ID:        w.ID,
		Queue:     q.name,
		Body:      w.Body,
		Attempts:  w.Attempts,
		Group:     w.Group,
		LastError: w.LastError,
		SentAt:    timeOf(w.SentAtMs),
		suspect:   w.Suspect,
		claim:     &claim{queue: q, receipt: w.Receipt, visibility: visibility, ended: make(chan struct{})},
	}
}
