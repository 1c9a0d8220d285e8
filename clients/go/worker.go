package krita

// A worker claims a job only when a slot is free, and follows each claim to its end.
//
// A suspect is a job that may have crashed its earlier workers. It ends the current round of all queues, and runs
// alone before the next one, so that its crash costs no other job an attempt. Jobs may wait for each other, so the
// worker waits for a job only during its grace period.
//
// A lost job can be delivered again while its handler still runs. So a job waits for the worker's earlier deliveries
// of the same job or group, except those that their handlers have acknowledged or returned.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
)

const (
	minGrace   = 30 * time.Second
	limitDelay = time.Second // until a job that has met one of Krita's limits returns
)

// A Handler processes a job. Its context ends, with [ErrJobLost] as the cause, if the claim is lost. It does not end
// when the worker stops.
type Handler func(ctx context.Context, job *Job) error

// WorkOptions configure [Client.Work].
type WorkOptions struct {
	// Concurrency is how many jobs of each queue run at a time, up to 1,000. The default is 1.
	Concurrency int
	// Visibility is the time after which the jobs of a dead worker are delivered again. The default is 30 seconds.
	Visibility time.Duration
	// IdleTimeout, if positive, stops the worker once no job has run or arrived in any of its queues for this long.
	// The cluster must confirm that, so an outage does not stop the worker.
	IdleTimeout time.Duration
	// OnError receives the error of a handler or of an acknowledgement, possibly concurrently. The default logs a
	// warning with [slog].
	OnError func(job *Job, err error)
}

// Work runs a handler for each job of the queues that handlers names, and extends the job's claim meanwhile. If the
// handler returns nil, Work acknowledges the job, unless the handler has acknowledged or returned it. An error or a
// panic is a failed attempt, but an error that wraps one of Krita's own limits, such as [ErrQueueFull], returns the
// job without counting the attempt.
//
// When ctx ends, Work finishes the running jobs and returns nil. Close the client only after that. Work outlasts any
// outage, and fails only if it cannot receive for another reason, such as a missing permission or [ErrClosed].
func (c *Client) Work(ctx context.Context, handlers map[string]Handler, opts WorkOptions) error {
	opts.Concurrency = cmp.Or(opts.Concurrency, 1)
	opts.Visibility = cmp.Or(opts.Visibility, defaultVisibility)
	if len(handlers) == 0 || opts.Concurrency < 0 || opts.Concurrency > maxJobs {
		return errorf(ErrInvalidArgument, "a worker must have a handler, and a concurrency of 1 to %d", maxJobs)
	}
	if opts.OnError == nil {
		opts.OnError = func(job *Job, err error) {
			slog.WarnContext(ctx, "krita: a job has failed",
				"queue", job.Queue, "job", job.ID, "attempts", job.Attempts, "error", err)
		}
	}
	w := &worker{WorkOptions: opts, base: context.WithoutCancel(ctx), activeAt: time.Now(), idle: map[*source]bool{}}
	for name, handler := range handlers {
		if handler == nil {
			return errorf(ErrInvalidArgument, "the handler of queue %q must not be nil", name)
		}
		w.sources = append(w.sources, &source{queue: c.Queue(name), handler: handler, running: map[*delivery]bool{}})
	}
	// A deadline stops the worker like a cancellation, instead of failing its last poll.
	serving, stop := c.untilClosed(w.base)
	defer stop()
	defer context.AfterFunc(ctx, stop)()
	w.stop = stop
	for ctx.Err() == nil && serving.Err() == nil {
		if suspect := w.round(serving); suspect != nil {
			w.runAlone(serving, suspect)
		}
	}
	w.await(w.base, func() bool { return w.jobs == 0 })
	if w.err == nil && ctx.Err() == nil && c.tasks.closing.Err() != nil {
		return interrupted(c.tasks.closing)
	}
	return w.err
}

type worker struct {
	WorkOptions
	base    context.Context // has the caller's values, and never ends
	stop    context.CancelFunc
	sources []*source

	monitor
	jobs     int // that are running
	inGrace  int // <= jobs
	epoch    int // counts the starts and ends of jobs
	activeAt time.Time
	idle     map[*source]bool // the queues that have been empty for IdleTimeout in this epoch
	err      error
}

// A source is one queue of a worker.
type source struct {
	queue   *Queue
	handler Handler
	running map[*delivery]bool // guarded by the worker's monitor
}

// A delivery is a job whose claim the worker extends.
type delivery struct {
	job    *Job
	source *source
	ctx    context.Context // ends with the handler, or when the claim is lost
	cancel context.CancelCauseFunc
	done   chan struct{}
}

// round serves all queues until the worker stops, or receives the suspect that it returns.
func (w *worker) round(ctx context.Context) *delivery {
	ctx, end := context.WithCancel(ctx)
	defer end()
	var suspect atomic.Pointer[delivery]
	var wg sync.WaitGroup
	for _, s := range w.sources {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for ctx.Err() == nil {
				jobs := w.claim(ctx, s)
				for _, job := range jobs {
					switch d := w.hold(s, job); {
					case !job.suspect:
						w.start(d)
					case suspect.CompareAndSwap(nil, d):
						end()
					default:
						w.release(d)
					}
				}
			}
		}()
	}
	wg.Wait()
	return suspect.Load()
}

// claim waits for free slots, and polls once for as many jobs. It stops the worker if that is idle or cannot receive.
func (w *worker) claim(ctx context.Context, s *source) []*Job {
	var free, epoch int
	until := time.Now().Add(forever)
	if !w.await(ctx, func() bool {
		free, epoch = w.Concurrency-len(s.running), w.epoch
		if w.IdleTimeout > 0 && w.jobs == 0 {
			until = w.activeAt.Add(w.IdleTimeout)
		} else if w.IdleTimeout > 0 {
			until = time.Now().Add(max(w.IdleTimeout, maxBackoff))
		}
		return free > 0 && !w.idle[s]
	}) {
		return nil
	}
	jobs, err := s.queue.claim(ctx, ReceiveOptions{Limit: free, Visibility: w.Visibility}, until)
	w.update(func() {
		switch {
		case ctx.Err() != nil:
		case err != nil:
			w.err = err
			w.stop()
		// A job that ran during the poll may have sent another one, so only a poll within one epoch counts.
		case len(jobs) == 0 && w.jobs == 0 && w.epoch == epoch && !time.Now().Before(until):
			if w.idle[s] = true; len(w.idle) == len(w.sources) {
				w.stop()
			}
		}
	})
	return jobs
}

func (w *worker) runAlone(ctx context.Context, suspect *delivery) {
	alone := func() bool { return w.inGrace == 0 }
	if !w.await(ctx, alone) {
		w.release(suspect)
		return
	}
	w.start(suspect)
	w.await(ctx, alone)
}

// hold starts to extend the claim on a job.
func (w *worker) hold(s *source, job *Job) *delivery {
	d := &delivery{job: job, source: s, done: make(chan struct{})}
	d.ctx, d.cancel = context.WithCancelCause(w.base)
	go func() {
		for pause := w.Visibility / 3; sleep(d.ctx, pause) && !job.claim.hasEnded(); {
			err := job.Extend(d.ctx)
			if pause = w.Visibility / 3; err != nil {
				pause = min(pause, maxBackoff) // The claim is running out.
			}
			if errors.Is(err, ErrJobLost) && job.claim.requests.Load() == 0 || errors.Is(err, ErrClosed) {
				d.cancel(ErrJobLost)
			}
		}
	}()
	return d
}

// release returns a job that was not started. If that fails, the job returns after its visibility timeout.
func (w *worker) release(d *delivery) {
	d.cancel(nil)
	ctx, cancel := context.WithTimeout(w.base, cleanupTimeout)
	defer cancel()
	_ = d.job.Release(ctx, 0)
}

func (w *worker) start(d *delivery) {
	var earlier []*delivery
	w.update(func() {
		for other := range d.source.running {
			if other.job.ID == d.job.ID || d.job.Group != "" && other.job.Group == d.job.Group {
				earlier = append(earlier, other)
			}
		}
		d.source.running[d] = true
		w.inGrace++
		w.countJobs(+1)
	})
	endGrace := sync.OnceFunc(func() { w.update(func() { w.inGrace-- }) })
	grace := time.AfterFunc(max(w.Visibility, minGrace), endGrace)
	go func() {
		defer func() {
			close(d.done)
			grace.Stop()
			endGrace()
			w.update(func() {
				delete(d.source.running, d)
				w.countJobs(-1)
			})
		}()
		for _, other := range earlier {
			select {
			case <-other.done:
			case <-other.job.claim.ended:
			}
		}
		if d.ctx.Err() == nil {
			w.handle(d)
		}
	}()
}

func (w *worker) countJobs(delta int) {
	w.jobs += delta
	w.epoch++
	w.activeAt = time.Now()
	clear(w.idle)
}

// handle runs the handler, and reports its result, however it ends.
func (w *worker) handle(d *delivery) {
	err := errors.New("krita: the handler has called runtime.Goexit")
	defer func() {
		if r := recover(); r != nil {
			err = fmt.Errorf("krita: the handler has panicked: %v\n%s", r, debug.Stack())
		}
		d.cancel(nil)
		if reportErr := w.report(d.job, err); err == nil {
			err = reportErr
		}
		if err != nil {
			w.OnError(d.job, err)
		}
	}()
	err = d.source.handler(d.ctx, d.job)
}

// report ends a claim. In an outage, it retries for as long as the claim can last.
func (w *worker) report(job *Job, failure error) error {
	ctx, cancel := context.WithTimeout(w.base, max(w.Visibility, cleanupTimeout))
	defer cancel()
	switch {
	case job.claim.hasEnded(), failure == nil && job.claim.skipAck.Load():
		return nil
	case failure == nil:
		return job.Ack(ctx)
	case details(failure).atLimit():
		return job.Release(ctx, limitDelay)
	default:
		return job.Nack(ctx, failure)
	}
}
