package krita

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"sync/atomic"
)

// A CallHook runs on the caller's goroutine at the start of each call. Its result, unless it is nil, runs at the end,
// with the call's error. A panic in either is logged with [slog], and does not affect the call.
//
// The name is that of the method, such as "Put" or "Transact". A call includes its retries, and a transaction its
// reads. An iterator makes a call for each page, and a watch only for its start. The renewals of a lock and the polls
// of a worker are not reported.
//
// If the hook puts Traceparent and Tracestate into header, all requests of the call carry them, so that the nodes'
// spans join the trace.
type CallHook func(ctx context.Context, name string, header http.Header) (end func(error))

// A span is a call in progress. A context can outlive it, as that of a lock does.
type span struct {
	header http.Header
	ended  atomic.Bool
}

type spanKey struct{}

// errPanicked is the error of a call that has not returned.
var errPanicked = errors.New("krita: the call has panicked")

// trace reports the start of a call, unless that is a part of another, and replaces its context. Defer the result.
func (c *Client) trace(ctx *context.Context, name string) func(*error) {
	if c.config.OnCall == nil || spanOf(*ctx) != nil {
		return func(*error) {}
	}
	header, s := http.Header{}, &span{header: http.Header{}}
	var end func(error)
	runHook(*ctx, name, func() { end = c.config.OnCall(*ctx, name, header) })
	for _, field := range []string{"Traceparent", "Tracestate"} {
		// A malformed header must not fail the call.
		if value := header.Get(field); value != "" && headerValue.MatchString(value) {
			s.header.Set(field, value)
		}
	}
	traced := context.WithValue(*ctx, spanKey{}, s)
	*ctx = traced
	return func(err *error) {
		s.ended.Store(true)
		if end == nil {
			return
		}
		if value := recover(); value != nil {
			runHook(traced, name, func() { end(errPanicked) })
			panic(value)
		}
		runHook(traced, name, func() { end(*err) })
	}
}

// runHook contains a panic, which would hide a commit from the caller, or leak a lock.
func runHook(ctx context.Context, name string, hook func()) {
	defer func() {
		if value := recover(); value != nil {
			slog.WarnContext(ctx, "krita: the OnCall hook has panicked", "call", name, "panic", value)
		}
	}()
	hook()
}

func spanOf(ctx context.Context) *span {
	if s, ok := ctx.Value(spanKey{}).(*span); ok && !s.ended.Load() {
		return s
	}
	return nil
}

func traceHeader(ctx context.Context) http.Header {
	if s := spanOf(ctx); s != nil {
		return s.header
	}
	return nil
}
