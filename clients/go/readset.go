package krita

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"sync/atomic"
	"time"
)

const (
	maxScanned   = 100_000
	txPageItems  = 10_000 // A commit has a limited number of range checks, one per page.
	maxReadLease = 6 * time.Second
)

// A readSet performs the reads of one attempt, and remembers what its commit must validate. Its locks only avoid
// conflicts: the commit checks versions regardless, so a lost lock costs no more than another attempt.
type readSet struct {
	client *Client
	plan   plan

	entries     map[string]Entry // the first read of each key
	prefetched  map[string]Entry // not validated until the function reads them
	ranges      []Range
	retryRanges []Range // those of ranges that the next attempt locks
	rangeChecks []operation
	scanned     *atomic.Int64 // shared with the forks
	instants    int           // at least the number of points in time that the reads have seen

	snapshot     string
	lockToken    string
	lockedKeys   []string
	lockedRanges []Range
	queryRanges  []Range // locked only for the matches of a filter
	denied       bool    // the token lacks a permission that the plan needs
}

func newReadSet(c *Client, p plan) *readSet {
	return &readSet{
		client: c, plan: p, entries: map[string]Entry{}, prefetched: map[string]Entry{}, scanned: new(atomic.Int64),
	}
}

// fork returns an empty set for another goroutine. It takes no locks, and its reads are validated only after join.
func (s *readSet) fork() *readSet {
	fork := newReadSet(s.client, plan{})
	fork.snapshot = s.snapshot
	fork.lockToken = s.lockToken
	fork.scanned = s.scanned
	fork.denied = true
	return fork
}

func (s *readSet) join(fork *readSet) {
	maps.Copy(s.prefetched, fork.prefetched)
	s.ranges = append(s.ranges, fork.ranges...)
	s.retryRanges = append(s.retryRanges, fork.retryRanges...)
	s.rangeChecks = append(s.rangeChecks, fork.rangeChecks...)
	s.instants += fork.instants
}

// begin takes the precautions of the plan.
func (s *readSet) begin(ctx context.Context) (err error) {
	switch p := s.plan; p.strategy {
	case optimistic:
	case pessimistic:
		err = s.lock(ctx, p.written, p.read, p.ranges)
	case together:
		s.prefetched, err = s.client.readTogether(ctx, p.read)
		s.instants++
		if errors.Is(err, ErrInvalidArgument) {
			return nil // too large for one request; a later attempt uses a snapshot
		}
	case fromSnapshot:
		err = s.openSnapshot(ctx, nil)
	}
	s.denied = errors.Is(err, ErrPermissionDenied)
	return unlessDenied(err)
}

func (s *readSet) openSnapshot(ctx context.Context, query url.Values) error {
	var opened struct{ Snapshot string }
	req := request{method: http.MethodPost, path: "/v1/snapshots", query: query, into: &opened, limit: snapshotLimit}
	err := s.do(ctx, req)
	s.snapshot = opened.Snapshot
	return err
}

// unlessDenied drops the error of a lock or a snapshot that the token may not take. It may still take other locks.
func unlessDenied(err error) error {
	if errors.Is(err, ErrPermissionDenied) {
		return nil
	}
	return err
}

// end releases the snapshot and the locks.
func (s *readSet) end() {
	if s.snapshot != "" {
		s.client.releaseSnapshot(s.snapshot)
	}
	ranges := slices.Concat(s.lockedRanges, s.queryRanges)
	if s.lockToken != "" && len(s.lockedKeys)+len(ranges) > 0 {
		body := lockBody(distinct(s.lockedKeys), nil, ranges)
		body["lock_token"] = s.lockToken
		req := request{method: http.MethodPost, path: "/v1/locks/release", json: body, route: cmp.Or(s.lockedKeys...)}
		s.client.cleanUp(req)
	}
}

// committed records that a commit has released the locks of the keys that it has validated.
func (s *readSet) committed() { s.lockedKeys = slices.DeleteFunc(s.lockedKeys, s.has) }

func (s *readSet) has(key string) bool {
	_, ok := s.entries[key]
	return ok
}

// consistent reports whether all reads have seen one state.
func (s *readSet) consistent() bool { return s.instants <= 1 || s.snapshot != "" }

func (s *readSet) locksAll() bool {
	return s.plan.strategy == pessimistic && !s.plan.denied && !s.denied
}

// isContended reports whether a plain read locks key.
func (s *readSet) isContended(key string) bool {
	return !s.denied && (s.locksAll() || s.client.hot.contains(key))
}

// checks returns the operations that validate the reads, except those of written keys.
func (s *readSet) checks(written map[string]buffer) []operation {
	var ops []operation
	for _, key := range slices.Sorted(maps.Keys(s.entries)) {
		if written[key] == nil {
			op := keyOperation("check", key, object{"if_version": s.entries[key].Version})
			op.validates = true
			ops = append(ops, op)
		}
	}
	return append(ops, s.rangeChecks...)
}

// fetch adds distinct keys to entries.
func (s *readSet) fetch(ctx context.Context, keys []string) error {
	contended := slices.DeleteFunc(s.unfetched(keys), func(key string) bool { return !s.isContended(key) })
	if err := unlessDenied(s.lock(ctx, contended, nil, nil)); err != nil {
		return err
	}
	for chunk := range slices.Chunk(s.unfetched(keys), pageItems) {
		if len(chunk) == 1 {
			break
		}
		if err := s.prefetch(ctx, chunk); err != nil && !errors.Is(err, ErrInvalidArgument) {
			return err
		}
	}
	// What has failed in a batch, or was too large for one, is read alone, which retries it.
	for _, key := range s.unfetched(keys) {
		entry, err := s.client.read(ctx, key, s.within(keyRequest(http.MethodGet, "kv", key)))
		if err != nil {
			return err
		}
		s.prefetched[key] = entry
		s.instants++
	}
	for _, key := range keys {
		if !s.has(key) {
			s.entries[key] = s.prefetched[key]
		}
	}
	return nil
}

// prefetch reads keys in a batch. If a node sheds some, that counts as rejected, and only the rest is resent.
func (s *readSet) prefetch(ctx context.Context, keys []string) error {
	var reply batchReply
	req := request{method: http.MethodPost, path: "/v1/batch", into: &reply}
	if s.snapshot == "" {
		req = req.perKey() // The commit validates the reads.
	}
	c := s.client.newCall(s.within(req))
	c.verdict = func([]byte) *Error {
		s.record(keys, reply.results)
		for _, r := range reply.results {
			if r.Error != nil && r.Error.decode(0).shed() {
				return r.Error.decode(http.StatusTooManyRequests)
			}
		}
		return nil
	}
	for {
		keys = s.unfetched(keys)
		reply.expected, c.route, c.json = len(keys), keys[0], batch{Operations: getOperations(keys)}
		if err := c.encodeBody(); err != nil {
			return err
		}
		_, e := c.attempt(ctx)
		if e == nil {
			return nil
		}
		if err := c.backOff(ctx, e); err != nil {
			return err
		}
	}
}

func (s *readSet) unfetched(keys []string) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		_, ok := s.prefetched[key]
		return ok
	})
}

func (s *readSet) record(keys []string, results []result) {
	for i, r := range results[:min(len(results), len(keys))] {
		if r.Error == nil && !r.Stale {
			s.prefetched[keys[i]] = r.entry(keys[i])
			s.instants++
		}
	}
}

func (s *readSet) scan(ctx context.Context, sel selection) ([]Entry, error) {
	if !sel.contains(sel.Start) {
		return nil, nil
	}
	if sel.where == nil || sel.where.node == nil {
		if err := s.lockRanges(ctx, []Range{sel.Range}); err != nil {
			return nil, err
		}
		s.retryRanges = append(s.retryRanges, sel.Range)
	} else if err := s.lockMatches(ctx, sel); err != nil {
		return nil, err
	}
	s.ranges = append(s.ranges, sel.Range)
	s.instants += 2 // Even one page reads per key, because the commit validates it.
	sel.pageSize = txPageItems
	sel.inTx = true
	sel.checked = s.snapshot == ""
	sel.perKey = sel.checked
	var entries []Entry
	for p, err := range sel.pages(ctx, s.do) {
		if err != nil {
			return nil, err
		}
		if s.scanned.Add(int64(len(p.Items))) > maxScanned {
			return nil, errorf(ErrInvalidArgument,
				"a transaction must scan at most %d keys: use a snapshot", maxScanned)
		}
		if sel.checked {
			check := operation{name: "check_range", fields: p.Check, start: sel.Start, validates: true}
			s.rangeChecks = append(s.rangeChecks, check)
		}
		for _, item := range p.Items {
			entries = append(entries, item.entry(string(item.Key)))
		}
	}
	return entries, nil
}

// lockRanges takes the locks that the plan calls for before a scan.
func (s *readSet) lockRanges(ctx context.Context, ranges []Range) error {
	return unlessDenied(s.lock(ctx, nil, nil, slices.DeleteFunc(ranges, func(r Range) bool {
		return !s.locksAll() || !r.contains(r.Start) || slices.Contains(s.lockedRanges, r)
	})))
}

// lockMatches blocks the writes that could change the result of a query, if the plan calls for that.
func (s *readSet) lockMatches(ctx context.Context, sel selection) error {
	if !s.locksAll() || s.plan.attempt < conflictsBeforeQueryLocks {
		return nil
	}
	span := sel.inBody()
	span["where"] = sel.where
	err := s.acquire(ctx, object{"ranges": []object{span}}, nil, nil)
	if err == nil {
		s.queryRanges = append(s.queryRanges, sel.Range)
	}
	return unlessDenied(err)
}

// lockForUpdate locks keys, and in the same request the contended ones, if the token permits that.
func (s *readSet) lockForUpdate(ctx context.Context, keys, contended []string) error {
	keys = slices.DeleteFunc(distinct(keys), func(key string) bool {
		return slices.Contains(s.lockedKeys, key) && !slices.Contains(s.plan.read, key)
	})
	if err := unlessDenied(s.lock(ctx, distinct(slices.Concat(keys, contended)), nil, nil)); err != nil {
		return err
	}
	// The caller has asked for these locks, so their denial is an error.
	denied := slices.DeleteFunc(keys, func(key string) bool { return slices.Contains(s.lockedKeys, key) })
	return s.lock(ctx, denied, nil, nil)
}

// lock waits for locks, and prefetches their keys.
func (s *readSet) lock(ctx context.Context, exclusive, shared []string, ranges []Range) error {
	keys := slices.Concat(exclusive, shared)
	// A locked read would see the current state instead of the snapshot.
	if len(keys)+len(ranges) == 0 || s.snapshot != "" {
		return nil
	}
	return s.acquire(ctx, lockBody(exclusive, shared, ranges), keys, ranges)
}

// acquire sends a lock request, and records keys and ranges as locked.
func (s *readSet) acquire(ctx context.Context, body object, keys []string, ranges []Range) error {
	body["lease_ms"] = min(maxReadLease, time.Second<<min(s.plan.attempt, 3)).Milliseconds()
	if s.lockToken != "" {
		body["lock_token"] = s.lockToken
	} else if s.plan.priority != "" && s.plan.attempt >= conflictsBeforePriority {
		body["previous_lock_token"] = s.plan.priority
	}
	var reply struct {
		Token   string `json:"lock_token"`
		Results []result
	}
	req := request{method: http.MethodPost, path: "/v1/locks", json: body, into: &reply, lane: locking}
	req.limit = maxReadLease + time.Second/2 // A new request would lose its place in the queue.
	req.route = cmp.Or(keys...)
	if err := s.do(ctx, req); err != nil {
		return err
	}
	if reply.Token != "" {
		s.lockToken = reply.Token
	}
	for i, r := range reply.Results[:min(len(reply.Results), len(keys))] {
		if r.Error == nil || r.Error.Name != ErrPermissionDenied {
			s.lockedKeys = append(s.lockedKeys, keys[i])
		}
	}
	s.lockedRanges = append(s.lockedRanges, ranges...)
	s.record(keys, reply.Results)
	return nil
}

// within makes a request part of the attempt.
func (s *readSet) within(req request) request {
	if s.snapshot != "" {
		req = req.inSnapshot(s.snapshot)
	}
	if s.lockToken != "" {
		req.lane = urgent // Others wait for this attempt.
	}
	return req
}

func (s *readSet) do(ctx context.Context, req request) error {
	_, err := s.client.send(ctx, s.within(req))
	return err
}

func lockBody(exclusive, shared []string, ranges []Range) object {
	keys, spans := []object{}, []object{}
	for i, key := range slices.Concat(exclusive, shared) {
		keys = append(keys, object{"key_base64": []byte(key), "shared": i >= len(exclusive)})
	}
	for _, r := range ranges {
		spans = append(spans, r.inBody())
	}
	return object{"keys": keys, "ranges": spans}
}
