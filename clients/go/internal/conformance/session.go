package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"

	"krita.internal/krita"
)

// A session has one client, and the latest of each of its resources.
type session struct {
	client   atomic.Pointer[krita.Client]
	lock     atomic.Pointer[krita.Lock]
	watch    atomic.Pointer[krita.Watch]
	snapshot atomic.Pointer[krita.Snapshot]
	job      atomic.Pointer[krita.Job]
	unknown  atomic.Pointer[error]
	stopWork atomic.Pointer[context.CancelFunc]

	paused, resumed context.Context // latches
	pause, resume   context.CancelFunc
	started         chan *krita.Job
	finished        chan command
	cancels         chan context.CancelFunc // a cancel command may overtake the one that it cancels
}

func newSession() *session {
	s := &session{started: make(chan *krita.Job, 1000), finished: make(chan command, 1000)}
	s.cancels = make(chan context.CancelFunc, 1)
	s.paused, s.pause = context.WithCancel(context.Background())
	s.resumed, s.resume = context.WithCancel(context.Background())
	return s
}

func (s *session) run(c command) (any, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if c.Cancelable {
		s.cancels <- cancel
	}
	if c.Timeout != nil && *c.Timeout > 0 {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, seconds(*c.Timeout))
		defer stop()
	}
	switch c.Op {
	case "connect":
		config := krita.Config{Timeout: seconds(*c.Timeout), Token: c.Token, TokenFile: c.TokenFile}
		config.Profile = c.Profile
		if c.OnlyToken != "" {
			tokens := make(chan string, 1)
			tokens <- c.OnlyToken
			config.TokenFunc = func(context.Context) (string, error) { return <-tokens, nil }
		}
		db, err := krita.Connect(ctx, config)
		if old := s.client.Swap(db); old != nil {
			old.Close()
		}
		return nil, err
	case "close":
		s.client.Load().Close()
	case "cancel":
		(<-s.cancels)()
	case "await_pause":
		<-s.paused.Done()
	case "resume":
		s.resume()
	case "await_loss":
		<-s.lock.Load().Context().Done()
	case "work":
		s.stopWork.Store(&cancel)
		return nil, s.work(ctx, c)
	case "next_job":
		return describeJob(<-s.started), nil
	case "finish_job":
		s.finished <- c
	case "stop_work":
		(*s.stopWork.Load())()
	default:
		return s.onKeys(ctx, s.client.Load(), c)
	}
	return nil, nil
}

func (s *session) onKeys(ctx context.Context, db *krita.Client, c command) (any, error) {
	switch c.Op {
	case "get":
		return c.value(db.Get(ctx, c.Key))
	case "wait":
		return c.value(db.Wait(ctx, c.Key))
	case "put":
		_, err := db.Put(ctx, c.Key, []byte(c.Value), c.options()...)
		return nil, err
	case "delete":
		return nil, db.Delete(ctx, c.Key, c.options()...)
	case "add":
		sum, err := db.Add(ctx, c.Key, must(c.Delta.Int64()), c.options()...)
		return strconv.FormatInt(sum, 10), err
	case "add_spread":
		return nil, db.AddSpread(ctx, c.Key, must(c.Delta.Int64()), c.options()...)
	case "get_total":
		total, err := db.GetTotal(ctx, c.Key)
		return strconv.FormatInt(total, 10), err
	case "move_total":
		moved, err := db.MoveTotal(ctx, c.Key, c.To)
		return strconv.FormatInt(moved, 10), err
	case "scan":
		pairs := []any{}
		for entry, err := range db.Scan(ctx, krita.Prefix(c.Prefix)) {
			if err != nil {
				return nil, err
			}
			pairs = append(pairs, c.pair(entry))
		}
		return pairs, nil
	case "query":
		keys := []string{}
		for entry, err := range db.Query(ctx, krita.Prefix(c.Prefix), krita.Where(c.Where)) {
			if err != nil {
				return nil, err
			}
			keys = append(keys, entry.Key)
		}
		return keys, nil
	case "resolve":
		return db.Resolve(ctx, *s.unknown.Load())
	case "was_applied":
		return db.WasApplied(ctx, *c.IdempotencyKey)
	case "transact":
		return s.transact(ctx, c, s.job.Load())
	default:
		return s.onResources(ctx, db, c)
	}
}

func (s *session) onResources(ctx context.Context, db *krita.Client, c command) (any, error) {
	switch c.Op {
	case "lock":
		acquire := db.Lock
		if c.Timeout != nil && *c.Timeout == 0 {
			acquire = db.TryLock
		}
		lock, err := acquire(ctx, c.Key, seconds(c.TTL))
		if err != nil {
			return nil, except(err, krita.ErrLockHeld)
		}
		s.lock.Store(lock)
		return lock.FencingNumber(), nil
	case "held":
		return s.lock.Load().Held(), nil
	case "release":
		err := s.lock.Load().Release(ctx)
		return true, err
	case "watch":
		opts := krita.WatchOptions{After: c.After}
		watch, err := db.Watch(context.Background(), krita.Prefix(c.Prefix), opts)
		if old := s.watch.Swap(watch); old != nil {
			old.Close()
		}
		if err == nil && c.Put != "" {
			_, err = db.Put(ctx, c.Put, nil)
		}
		return nil, err
	case "next_change":
		change, err := s.watch.Load().Next()
		for err == nil && change.Kind == krita.ChangeProgress {
			change, err = s.watch.Load().Next()
		}
		if err != nil {
			return nil, except(err, krita.ErrClosed)
		}
		reply := object{"kind": change.Kind, "key": change.Key, "value": nil, "cursor": change.Cursor}
		if change.Kind == krita.ChangePut {
			reply["value"] = string(change.Value)
		}
		return reply, nil
	case "send":
		_, err := db.Queue(c.Queue).Send(ctx, krita.NewJob{Body: []byte(c.Body)})
		return nil, err
	case "receive":
		jobs, err := db.Queue(c.Queue).Receive(ctx, krita.ReceiveOptions{Visibility: seconds(c.Visibility)})
		if err != nil {
			return nil, except(err, krita.ErrClosed)
		}
		s.job.Store(jobs[0])
		return describeJob(jobs[0]), nil
	case "ack":
		return nil, s.job.Load().Ack(ctx)
	default:
		return s.onReports(ctx, db, c)
	}
}

func (s *session) transact(ctx context.Context, c command, job *krita.Job) (results []any, err error) {
	opts := c.options()
	if c.Fenced {
		opts = append(opts, krita.Fence(s.lock.Load()))
	}
	if c.Request != nil {
		opts = append(opts, krita.ForRequest(c.Request, &results))
	}
	err = s.client.Load().Transact(ctx, func(tx *krita.Tx) error {
		results = []any{}
		for _, step := range c.Steps {
			result, err := s.step(tx, step.decoded(), job)
			if err != nil {
				return err
			}
			if step.Op == "get" || step.Op == "scan" || step.Op == "get_total" {
				results = append(results, result)
			}
		}
		return nil
	}, opts...)
	return results, err
}

func (s *session) step(tx *krita.Tx, c command, job *krita.Job) (any, error) {
	switch c.Op {
	case "get":
		return c.value(tx.Get(c.Key))
	case "scan":
		entries, err := tx.Scan(krita.Prefix(c.Prefix))
		pairs := []any{}
		for _, entry := range entries {
			pairs = append(pairs, c.pair(entry))
		}
		return pairs, err
	case "patch", "patch_or_create":
		patch := krita.PatchStep(c.Key, map[string]int{"n": 1})
		if c.Op == "patch_or_create" {
			patch = patch.OrCreate()
		}
		_, err := tx.Batch(patch)
		return nil, err
	case "increment":
		entries, err := tx.GetMany(c.Key)
		if err != nil {
			return nil, err
		}
		n, err := entries[0].Int()
		tx.PutJSON(c.Key, n+must(c.Delta.Int64()))
		return nil, err
	case "put":
		tx.Put(c.Key, []byte(c.Value), c.options()...)
	case "delete":
		tx.Delete(c.Key)
	case "add":
		tx.Add(c.Key, must(c.Delta.Int64()), c.options()...)
	case "add_spread":
		tx.AddSpread(c.Key, must(c.Delta.Int64()))
	case "get_total":
		total, err := tx.GetTotal(c.Key)
		return strconv.FormatInt(total, 10), err
	case "send":
		tx.Send(c.Queue, krita.NewJob{Body: []byte(c.Body)})
	case "ack":
		tx.Ack(job)
	case "pause":
		s.pause()
		<-s.resumed.Done()
	default:
		return nil, fmt.Errorf("unknown step %q", c.Op)
	}
	return nil, nil
}

func (s *session) work(ctx context.Context, c command) error {
	handler := func(ctx context.Context, job *krita.Job) error {
		finish := command{Steps: []command{{Op: "add", Key: string(job.Body), Delta: "1"}, {Op: "ack"}}}
		if !c.Settle {
			s.started <- job
			if finish = <-s.finished; finish.Fail {
				return errors.New("the handler has failed")
			}
			ctx = context.WithoutCancel(ctx)
		}
		_, err := s.transact(ctx, finish, job)
		return err
	}
	opts := krita.WorkOptions{Concurrency: c.Concurrency, Visibility: seconds(c.Visibility)}
	return s.client.Load().Work(ctx, map[string]krita.Handler{c.Queue: handler}, opts)
}

func describeJob(job *krita.Job) object {
	return object{"body": string(job.Body), "attempts": job.Attempts}
}
