package krita

import (
	"context"
	"sync"
)

// A taskGroup tracks the work that Close waits for. Unlike a WaitGroup, it accepts new tasks at any time.
type taskGroup struct {
	closing context.Context // ends when Close is called
	cancel  context.CancelCauseFunc

	monitor
	running int
}

func newTaskGroup() *taskGroup {
	ctx, cancel := context.WithCancelCause(context.Background())
	return &taskGroup{closing: ctx, cancel: cancel}
}

func (g *taskGroup) add()  { g.update(func() { g.running++ }) }
func (g *taskGroup) done() { g.update(func() { g.running-- }) }

func (g *taskGroup) start(task func()) {
	g.add()
	go func() {
		defer g.done()
		task()
	}()
}

func (g *taskGroup) close() {
	g.cancel(ErrClosed)
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	g.await(ctx, func() bool { return g.running == 0 })
}

const maxConcurrentTasks = 64

// concurrently runs task for each item, and waits for all.
func concurrently[T any](items []T, task func(int, T)) {
	slots := make(chan struct{}, maxConcurrentTasks)
	var running sync.WaitGroup
	for i, item := range items {
		slots <- struct{}{}
		running.Add(1)
		go func() {
			defer running.Done()
			task(i, item)
			<-slots
		}()
	}
	running.Wait()
}

// A monitor guards the fields that follow it. It is a condition variable whose wait can be canceled.
type monitor struct {
	mu      sync.Mutex
	changed chan struct{} // nil if nobody waits
}

// update runs change under the lock, and wakes the waiters.
func (m *monitor) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// await runs condition under the lock until it holds. It returns false if ctx ends first.
func (m *monitor) await(ctx context.Context, condition func() bool) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for ctx.Err() == nil {
		if condition() {
			return true
		}
		if m.changed == nil {
			m.changed = make(chan struct{})
		}
		changed := m.changed
		m.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		m.mu.Lock()
	}
	return false
}
