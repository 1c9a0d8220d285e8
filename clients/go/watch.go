package krita

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"net/http"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"
)

// progressInterval is how often an idle stream has an event. After three intervals without one, its node is dead.
const progressInterval = 2 * time.Second

// catchUpInterval replaces progressInterval while a watch catches up.
const catchUpInterval = 100 * time.Millisecond

// initialPageChanges is the most changes of the initial state in one [WatchPage].
const initialPageChanges = 1000

// WatchOptions configure a watch. Set at most one of Initial, After and AfterVersion. With none, it starts now.
type WatchOptions struct {
	Initial      bool     // start with the current state of the range, followed by a ChangeReady
	After        string   // resume after this cursor, which a watch of the same range and filter has returned
	AfterVersion *Version // start with the first change that has a greater version
	Where        string   // a filter in text form, which a value must match before or after its change
	Progress     bool     // has no effect: every watch delivers ChangeProgress
}

// A ChangeKind is what has happened to a key.
type ChangeKind string

// The kinds of changes.
const (
	ChangePut    ChangeKind = "put" // also an add, a touch, or the grant of a lock
	ChangeDelete ChangeKind = "delete"
	ChangeExpire ChangeKind = "expire"
	ChangeLeave  ChangeKind = "leave" // a put whose value no longer matches Where
	ChangeReady  ChangeKind = "ready" // the end of the initial state; it has no key

	ChangeProgress ChangeKind = "progress" // a newer Cursor after two idle seconds; it has no key
)

// A Change is one write to a key.
type Change struct {
	Kind            ChangeKind
	Key             string
	Value           Value
	ValueOmitted    bool // the value is large and has been replaced; a later change has the key's state
	Version         Version
	Initial         bool   // part of the initial state
	EndsTransaction bool   // the last change of its transaction in the range
	Cursor          string // the position after this change
}

// A WatchPage is a whole transaction or a part of the initial state. An idle watch has an empty page every two seconds.
type WatchPage struct {
	Changes         []Change // only writes
	Cursor          string   // the position after this page
	Consistent      bool     // the changes up to here add up to a state that the range had
	ResolvedVersion Version  // every change up to this version has been delivered
}

// A Watch delivers the changes to a range, each once and in order, through any failover or outage. A slow consumer
// holds the node back. Only Close and Cursor may be called concurrently with its other methods.
type Watch struct {
	client *Client
	ctx    context.Context
	cancel context.CancelFunc
	keys   Range
	opts   WatchOptions

	call      *call
	stream    *stream
	lines     *bufio.Scanner
	received  string                 // the cursor of the last event, where a new stream starts
	delivered atomic.Pointer[string] // behind received only while a change is pending
	resolved  Version                // every change up to this version has been received
	wanted    Version                // the version up to which the watch is catching up, or 0
	pending   *Change
	err       error
}

// Watch returns once the watch is established, so it delivers every write that starts later. The watch lasts until
// ctx ends or it is closed.
func (c *Client) Watch(ctx context.Context, r Range, opts WatchOptions) (_ *Watch, err error) {
	defer c.trace(&ctx, "Watch")(&err)
	if countTrue(opts.Initial, opts.After != "", opts.AfterVersion != nil) > 1 {
		return nil, errorf(ErrInvalidArgument, "set at most one of Initial, After and AfterVersion")
	}
	w := &Watch{client: c, keys: r, opts: opts, received: opts.After}
	w.delivered.Store(&opts.After)
	w.ctx, w.cancel = c.untilClosed(ctx)
	w.call = c.newCall(request{method: http.MethodGet, path: "/v1/watch", lane: urgent, patient: true, stream: true})
	if err := w.advance(); err != nil {
		return nil, err
	}
	return w, nil
}

// Next waits for the next change, which may be a [ChangeProgress]. An error, such as [ErrHistoryGone], is final.
func (w *Watch) Next() (Change, error) {
	if w.err == nil && w.ctx.Err() != nil {
		w.err = interrupted(w.ctx)
	}
	for w.err == nil && w.pending == nil {
		w.err = w.advance()
	}
	if w.err != nil {
		return Change{}, w.err
	}
	change := *w.pending
	w.pending = nil
	w.delivered.Store(&change.Cursor)
	return change, nil
}

// NextPage waits for the next page. An error is final.
func (w *Watch) NextPage() (WatchPage, error) {
	var changes []Change
	before := w.Cursor()
	for {
		change, err := w.Next()
		if err != nil {
			w.delivered.Store(&before)
			return WatchPage{}, err
		}
		isBoundary := change.EndsTransaction || change.Initial && len(changes)+1 >= initialPageChanges
		if change.Kind != ChangeProgress && change.Kind != ChangeReady {
			changes = append(changes, change)
		} else {
			isBoundary = len(changes) == 0 || changes[0].Initial || changes[0].Version <= w.resolved
		}
		if isBoundary {
			return WatchPage{changes, change.Cursor, change.EndsTransaction || w.resolved != 0, w.resolved}, nil
		}
	}
}

// CurrentVersion returns a version that covers every write to the range that was acknowledged before the call. To catch
// up, read pages until their ResolvedVersion reaches it. They arrive at once, even if no key changes.
func (w *Watch) CurrentVersion() (Version, error) {
	now, err := w.client.Watch(w.ctx, w.keys, WatchOptions{})
	if err != nil {
		return 0, err
	}
	now.Close()
	now.disconnect()
	w.wanted = now.resolved
	w.disconnect()
	return w.wanted, nil
}

// Changes iterates over the results of [Watch.Next]. It ends after an error, or without one if the watch or the client
// is closed. Leaving the loop does not close the watch.
func (w *Watch) Changes() iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		for {
			if change, err := w.Next(); errors.Is(err, ErrClosed) || !yield(change, err) || err != nil {
				return
			}
		}
	}
}

// Cursor returns the position after the last change that was delivered. It also advances while Next waits.
//
// Do not save it from another goroutine: it may be past a change that is still being processed, which a crash would
// then skip. Save the Cursor of each change or page after processing it instead.
func (w *Watch) Cursor() string { return *w.delivered.Load() }

// Close ends the watch.
func (w *Watch) Close() { w.cancel() }

// advance receives one event that has a cursor, and reconnects as often as that takes.
func (w *Watch) advance() error {
	for {
		e := w.receive()
		if e == nil {
			w.call.failures, w.call.timeouts, w.call.previous = 0, 0, nil
			return nil
		}
		w.disconnect()
		if err := w.call.backOff(w.ctx, e); err != nil {
			w.cancel()
			return err
		}
	}
}

func (w *Watch) disconnect() {
	if w.stream != nil {
		w.stream.close()
		w.stream = nil
	}
}

// receive parses server-sent events. A node writes the data of each on one line, after its name.
func (w *Watch) receive() *Error {
	if w.stream == nil {
		w.call.query = w.query()
		resp, e := w.call.attempt(w.ctx)
		if e != nil {
			return e
		}
		if w.stream = resp.stream; w.stream == nil {
			return errorf(ErrUnavailable, "%s has not opened a stream", resp.node)
		}
		w.lines = bufio.NewScanner(w.stream)
		w.lines.Buffer(nil, maxResponseBytes)
	}
	var name string
	for w.lines.Scan() {
		if w.call.cluster != w.client.clusterID() {
			return errorf(ErrUnavailable, "the cluster of %s has been replaced", w.call.node)
		}
		field, value, _ := bytes.Cut(w.lines.Bytes(), []byte(":"))
		switch string(field) {
		case "event":
			name = string(bytes.TrimSpace(value))
		case "data":
			if name == "change" || name == "ready" || name == "progress" || name == "error" {
				return w.handle(name, value)
			}
		}
	}
	return w.call.transportError(w.ctx, cmp.Or(w.lines.Err(), io.ErrUnexpectedEOF))
}

func (w *Watch) handle(name string, data []byte) *Error {
	var event struct {
		result
		Kind            ChangeKind `json:"kind"`
		Cursor          string     `json:"cursor"`
		ResolvedVersion Version    `json:"resolved_version"`
		Initial         bool       `json:"initial"`
		ValueOmitted    bool       `json:"value_omitted"`
		EndsTransaction bool       `json:"ends_transaction"`
	}
	if err := json.Unmarshal(data, &event); err != nil || event.Error == nil && event.Cursor == "" {
		return errorf(ErrUnavailable, "%s has sent an incomplete event", w.call.node)
	}
	if event.Error != nil {
		return event.Error.decode(0)
	}
	w.received = event.Cursor
	if name == "change" && !event.Initial {
		event.ResolvedVersion = event.Version - 1 // Another transaction can have the same version.
	}
	w.resolved = max(w.resolved, event.ResolvedVersion)
	switch {
	case name == "change":
		w.client.floor.observe(uint64(event.Version))
		w.pending = &Change{
			Kind:            event.Kind,
			Key:             string(event.Key),
			Value:           event.Value,
			ValueOmitted:    event.ValueOmitted,
			Version:         event.Version,
			Initial:         event.Initial,
			EndsTransaction: event.EndsTransaction,
			Cursor:          event.Cursor,
		}
	case name == "ready" && w.opts.Initial:
		w.opts.Initial = false // Every later stream has this event too.
		w.pending = &Change{Kind: ChangeReady, Cursor: event.Cursor}
	default:
		w.delivered.Store(&event.Cursor)
		if name == "progress" || w.wanted != 0 {
			w.pending = &Change{Kind: ChangeProgress, Cursor: event.Cursor}
		}
	}
	// A node resolves the present only for a new stream that has no changes to deliver.
	if w.wanted != 0 && (w.resolved >= w.wanted || name == "progress" && w.resolved != 0) {
		w.disconnect()
	}
	if w.resolved >= w.wanted {
		w.wanted = 0
	}
	return nil
}

func (w *Watch) query() url.Values {
	query := w.keys.inURL()
	interval := progressInterval
	if w.wanted != 0 {
		interval = catchUpInterval
	}
	query.Set("progress_ms", strconv.FormatInt(interval.Milliseconds(), 10))
	if w.opts.Where != "" {
		query.Set("where", w.opts.Where)
	}
	switch {
	case w.received != "":
		query.Set("cursor", w.received)
	case w.opts.Initial:
		query.Set("initial", "true")
	case w.opts.AfterVersion != nil:
		query.Set("after_version", strconv.FormatUint(uint64(*w.opts.AfterVersion), 10))
	}
	return query
}

// A stream is the body of a response. A read fails if the node stays silent.
type stream struct {
	body  io.ReadCloser
	abort context.CancelFunc
}

func (s *stream) Read(p []byte) (int, error) {
	watchdog := time.AfterFunc(3*progressInterval, s.abort)
	defer watchdog.Stop()
	return s.body.Read(p)
}

func (s *stream) close() {
	s.abort()
	_ = s.body.Close()
}
