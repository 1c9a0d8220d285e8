package krita

import (
	"context"
	"iter"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// snapshotLimit is the limit of an attempt to open a snapshot. A node waits 3 seconds for an unavailable shard.
const snapshotLimit = 5 * time.Second

// A Snapshot is a read-only view of a range at one point in time. It has every write that was acknowledged before it,
// and never part of a transaction. Its reads are confined to its range, have no limit on their size, and conflict with
// nothing. It is safe for concurrent use.
//
// A snapshot ends five minutes after its last read, unless the cluster sets snapshot_ttl_ms, or if a node that holds it
// stops. Its reads then fail with [ErrSnapshotEnded]. Close it soon, because the nodes retain overwritten data for it.
type Snapshot struct {
	client  *Client
	token   string
	version Version
	missing []int

	open     context.Context
	end      context.CancelFunc
	released chan struct{}
	ttl      time.Duration
	expiry   *time.Timer
}

// Snapshot opens a snapshot of a range. It waits up to 3 seconds for an unavailable shard, and then omits it; see
// [Snapshot.MissingShards]. The context applies only to opening it.
func (c *Client) Snapshot(ctx context.Context, r Range) (*Snapshot, error) {
	return c.openSnapshot(ctx, r, false)
}

// CompleteSnapshot is like [Client.Snapshot], but waits for every shard, and fails at its deadline.
func (c *Client) CompleteSnapshot(ctx context.Context, r Range) (*Snapshot, error) {
	return c.openSnapshot(ctx, r, true)
}

func (c *Client) openSnapshot(ctx context.Context, r Range, complete bool) (_ *Snapshot, err error) {
	defer c.trace(&ctx, "Snapshot")(&err)
	var opened struct {
		Snapshot      string  `json:"snapshot"`
		Version       Version `json:"version"`
		MissingShards []int   `json:"missing_shards"`
		TTLMs         int64   `json:"ttl_ms"`
	}
	req := request{method: http.MethodPost, path: "/v1/snapshots", query: r.inURL(), into: &opened}
	req.query.Set("complete", strconv.FormatBool(complete))
	req.limit, req.patient = snapshotLimit, complete
	if err := c.do(ctx, req); err != nil {
		return nil, err
	}
	s := &Snapshot{client: c, token: opened.Snapshot, version: opened.Version, missing: opened.MissingShards}
	s.open, s.end = context.WithCancel(c.tasks.closing)
	s.ttl = time.Duration(opened.TTLMs) * time.Millisecond
	s.expiry = time.AfterFunc(s.ttl, s.end)
	s.released = make(chan struct{})
	c.tasks.start(s.release)
	return s, nil
}

// release waits until the snapshot is closed or has expired.
func (s *Snapshot) release() {
	defer close(s.released)
	<-s.open.Done()
	s.expiry.Stop()
	s.client.release(closeRequest(s.token))
}

// Close releases the snapshot, within a few seconds. Closing the client does that too.
func (s *Snapshot) Close() {
	s.end()
	<-s.released
}

// Version returns the snapshot's point in time. It has a write if and only if the write's version is at most this.
func (s *Snapshot) Version() Version { return s.version }

// MissingShards returns the shards that were unavailable. A read that needs one fails with [ErrSnapshotEnded], so no
// read omits a key.
func (s *Snapshot) MissingShards() []int { return append([]int(nil), s.missing...) }

// Get reads a key, or fails with [ErrNotFound].
func (s *Snapshot) Get(ctx context.Context, key string) (_ Entry, err error) {
	defer s.client.trace(&ctx, "Get")(&err)
	entries, err := s.GetMany(ctx, key)
	if err != nil {
		return Entry{}, err
	}
	return existing(entries[0], nil)
}

// GetMany returns an entry for each key, in order; see [Entry.Exists].
func (s *Snapshot) GetMany(ctx context.Context, keys ...string) (_ []Entry, err error) {
	defer s.client.trace(&ctx, "GetMany")(&err)
	if err := s.check(); err != nil {
		return nil, err
	}
	ctx, cancel := s.client.bounded(ctx)
	defer cancel()
	reads := newReadSet(s.client, plan{})
	reads.snapshot = s.token
	if err := reads.fetch(ctx, distinct(keys)); err != nil {
		return nil, err
	}
	return inOrder(keys, reads.entries), nil
}

// Scan is like [Client.Scan].
func (s *Snapshot) Scan(ctx context.Context, r Range, opts ...ScanOption) iter.Seq2[Entry, error] {
	return s.reader().entries(ctx, newSelection(r, nil, opts))
}

// Query is like [Client.Query].
func (s *Snapshot) Query(ctx context.Context, r Range, where Filter, opts ...ScanOption) iter.Seq2[Entry, error] {
	return s.reader().entries(ctx, newSelection(r, &where, opts))
}

// ScanPage is like [Client.ScanPage].
func (s *Snapshot) ScanPage(ctx context.Context, r Range, cursor string, opts ...ScanOption) (Page, error) {
	return s.reader().page(ctx, newSelection(r, nil, opts), cursor)
}

// QueryPage is like [Client.QueryPage].
func (s *Snapshot) QueryPage(
	ctx context.Context, r Range, where Filter, cursor string, opts ...ScanOption,
) (Page, error) {
	return s.reader().page(ctx, newSelection(r, &where, opts), cursor)
}

// Count is like [Client.Count].
func (s *Snapshot) Count(ctx context.Context, r Range, where Filter) (int64, error) {
	return s.reader().count(ctx, r, where)
}

// Aggregate is like [Client.Aggregate].
func (s *Snapshot) Aggregate(ctx context.Context, r Range, where Filter, a Aggregation) ([]Group, error) {
	return s.reader().aggregate(ctx, r, where, a)
}

func (s *Snapshot) reader() reader {
	return reader{s.client, func(ctx context.Context, req request) error {
		if err := s.check(); err != nil {
			return err
		}
		return s.client.do(ctx, req.inSnapshot(s.token))
	}, false}
}

// check precedes each read, which extends the snapshot's life.
func (s *Snapshot) check() error {
	if s.open.Err() != nil {
		return errorf(ErrSnapshotEnded, "the snapshot is closed or has expired")
	}
	s.expiry.Reset(s.ttl)
	return nil
}

// releaseSnapshot closes a snapshot in the background.
func (c *Client) releaseSnapshot(token string) { c.cleanUp(closeRequest(token)) }

func closeRequest(token string) request {
	return request{method: http.MethodDelete, path: "/v1/snapshots"}.inSnapshot(token)
}

func (req request) inSnapshot(token string) request { return req.with("snapshot", token) }

func (req request) perKey() request { return req.with("consistency", "per_key") }

func (req request) with(parameter, value string) request {
	query := url.Values{parameter: {value}}
	maps.Copy(query, req.query)
	req.query = query
	return req
}
