package krita

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"iter"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

const (
	pageItems    = 1000
	restartPause = 100 * time.Millisecond

	// A loop that spends longer on the entries of one page reads its snapshot, so that it does not expire.
	touchInterval = time.Second
)

// A Range is the keys from Start up to, but excluding, End, in byte order. An empty End is open, so the zero Range is
// all keys.
type Range struct{ Start, End string }

// Prefix returns the range of the keys that start with prefix.
func Prefix(prefix string) Range {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return Range{prefix, prefix[:i] + string([]byte{prefix[i] + 1})}
		}
	}
	return Range{Start: prefix}
}

// Only returns the range of one key.
func Only(key string) Range { return Range{key, key + "\x00"} }

// After returns the part of the range that follows key, which continues a scan in ascending order.
func (r Range) After(key string) Range { return Range{max(r.Start, key+"\x00"), r.End} }

// Before returns the part of the range that precedes key, which continues a scan with [Reverse].
func (r Range) Before(key string) Range {
	end := max(key, "\x00") // An empty End would be open.
	if r.End != "" {
		end = min(end, r.End)
	}
	return Range{r.Start, end}
}

func (r Range) contains(key string) bool { return key >= r.Start && (r.End == "" || key < r.End) }

func (r Range) inURL() url.Values {
	query := url.Values{"key_encoding": {"base64url"}}
	for name, key := range map[string]string{"start": r.Start, "end": r.End} {
		if key != "" {
			query.Set(name, inURL(key))
		}
	}
	return query
}

func (r Range) inBody() object {
	return object{"start_base64": inBody([]byte(r.Start)), "end_base64": inBody([]byte(r.End))}
}

// A ScanOption modifies a scan or a query.
type ScanOption func(*selection)

// Limit returns at most n entries.
func Limit(n int) ScanOption { return func(s *selection) { s.limit = n } }

// Reverse returns the entries in descending order.
func Reverse() ScanOption { return func(s *selection) { s.reverse = true } }

// KeysOnly omits the values.
func KeysOnly() ScanOption { return func(s *selection) { s.keysOnly = true } }

// PerKey reads each key linearizably, but not all keys at one point in time. A loop then needs no snapshot, so it never
// fails with [ErrSnapshotEnded]. It has no effect in a snapshot or a transaction.
func PerKey() ScanOption { return func(s *selection) { s.perKey = true } }

// OrderBy sorts JSON values by an indexed field instead of by key.
func OrderBy(field string) ScanOption {
	return func(s *selection) { s.orderBy, s.isUnset = field, s.isUnset || field == "" }
}

// Select returns only these fields of each JSON value.
func Select(fields ...string) ScanOption {
	return func(s *selection) { s.fields, s.isUnset = fields, s.isUnset || len(fields) == 0 }
}

// Scan iterates over a range in key order. It fetches pages on demand, and ends after an error. [Config.Timeout]
// applies to each page. One loop reads one point in time, or fails with [ErrSnapshotEnded], as after a node's restart;
// see [PerKey].
func (c *Client) Scan(ctx context.Context, r Range, opts ...ScanOption) iter.Seq2[Entry, error] {
	return c.reader().entries(ctx, newSelection(r, nil, opts))
}

// Query is like [Client.Scan], but returns only the matches of a filter, and skips the keys in which queues store
// their jobs. The cluster chooses an index by itself.
func (c *Client) Query(ctx context.Context, r Range, where Filter, opts ...ScanOption) iter.Seq2[Entry, error] {
	return c.reader().entries(ctx, newSelection(r, &where, opts))
}

// A Page is a part of the results of a scan or a query.
type Page struct {
	Entries []Entry
	Cursor  string // continues after Entries, in any process; empty at the end
}

// ScanPage returns the entries of a scan that follow a cursor, or its first ones if the cursor is empty. A page has as
// many entries as [Limit] states, or else 1,000. Only the last has fewer, perhaps none. Keep the range and the order
// of the call that has returned the cursor. Each page shows its own point in time.
func (c *Client) ScanPage(ctx context.Context, r Range, cursor string, opts ...ScanOption) (Page, error) {
	return c.reader().page(ctx, newSelection(r, nil, opts), cursor)
}

// QueryPage is like [Client.ScanPage] for the matches of a filter.
func (c *Client) QueryPage(
	ctx context.Context, r Range, where Filter, cursor string, opts ...ScanOption,
) (Page, error) {
	return c.reader().page(ctx, newSelection(r, &where, opts), cursor)
}

// Count returns the number of entries that [Client.Query] would return, at one point in time. It accepts [PerKey].
func (c *Client) Count(ctx context.Context, r Range, where Filter, opts ...ScanOption) (int64, error) {
	return c.reader().count(ctx, r, where, opts...)
}

// A reader reads ranges outside a transaction, from the current state or from a snapshot.
type reader struct {
	client    *Client
	do        func(context.Context, request) error
	automatic bool // each read takes its own snapshot, if it needs one
}

func (c *Client) reader() reader { return reader{c, c.do, true} }

// restarting repeats a read that has lost its own snapshot, for one timeout after the first loss.
func (r reader) restarting(ctx context.Context, read func() error) error {
	err := read()
	if !r.automatic || !errors.Is(err, ErrSnapshotEnded) {
		return err
	}
	ctx, cancel := r.client.bounded(ctx)
	defer cancel()
	for errors.Is(err, ErrSnapshotEnded) && sleep(ctx, restartPause) {
		err = read()
	}
	return err
}

func (r reader) entries(ctx context.Context, s selection) iter.Seq2[Entry, error] {
	// Each page is a call, because the application's own work lies between them.
	do := func(ctx context.Context, req request) (err error) {
		defer r.client.trace(&ctx, s.name())(&err)
		return r.do(ctx, req)
	}
	if r.automatic {
		s.release = r.client.releaseSnapshot
	}
	return func(yield func(Entry, error) bool) {
		for p, err := range s.pages(ctx, do) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			readAt := time.Now()
			for _, item := range p.Items {
				if p.touch != nil && time.Since(readAt) > touchInterval {
					if err := p.touch(); err != nil {
						yield(Entry{}, err)
						return
					}
					readAt = time.Now()
				}
				if !yield(item.entry(string(item.Key)), nil) {
					return
				}
			}
		}
	}
}

func (r reader) page(ctx context.Context, s selection, cursor string) (Page, error) {
	switch s.limit {
	case 0:
		return Page{}, errorf(ErrInvalidArgument, "the limit of a page must be positive")
	case math.MaxInt:
		s.limit = pageItems
	}
	var result Page
	s.cursor = cursor
	s.onPage = func(p page) { result.Cursor = p.Cursor }
	if err := r.restarting(ctx, func() error {
		result.Entries = nil
		for entry, err := range r.entries(ctx, s) {
			if err != nil {
				return err
			}
			result.Entries = append(result.Entries, entry)
		}
		return nil
	}); err != nil {
		return Page{}, err
	}
	return result, nil
}

func (r reader) count(ctx context.Context, keys Range, where Filter, opts ...ScanOption) (total int64, err error) {
	defer r.client.trace(&ctx, "Count")(&err)
	if err := r.restarting(ctx, func() error {
		total = 0
		return r.drain(ctx, counting(keys, where, &total), opts)
	}); err != nil {
		return 0, err
	}
	return total, nil
}

// drain reads the pages of a selection that has no entries. A count's cursor contains its snapshot.
func (r reader) drain(ctx context.Context, s selection, opts []ScanOption) error {
	for _, opt := range opts {
		var given selection
		if opt(&given); !given.perKey {
			return errorf(ErrInvalidArgument, "a count or an aggregate accepts only the option PerKey")
		}
		s.perKey = true
	}
	for _, err := range s.pages(ctx, r.do) {
		if err != nil {
			return err
		}
	}
	return nil
}

func counting(r Range, where Filter, total *int64) selection {
	s := newSelection(r, &where, nil)
	s.count = true
	s.onPage = func(p page) { *total += p.Count }
	return s
}

// A selection describes a scan, a query, a count or an aggregation.
type selection struct {
	Range
	where    *Filter // nil for a scan
	limit    int
	reverse  bool
	keysOnly bool
	orderBy  string
	fields   []string
	count    bool
	perKey   bool
	pageSize int
	inTx     bool
	isUnset  bool // OrderBy or Select has an empty argument
	checked  bool // each page needs a check for a commit

	cursor      string       // where the first page starts
	release     func(string) // makes the pages share a snapshot, and closes it after an early stop
	aggregation *Aggregation // makes it one page of groups
	onPage      func(page)   // optional
}

type page struct {
	Items  []result        `json:"items"`
	Count  int64           `json:"count"`
	Groups []wireGroup     `json:"groups"`
	Cursor string          `json:"cursor"`
	Check  json.RawMessage `json:"check_range"`
	Stale  bool            `json:"stale"`
	Opened string          `json:"snapshot"`

	touch func() error // extends the life of the loop's snapshot, if it has one
}

func newSelection(r Range, where *Filter, opts []ScanOption) selection {
	s := selection{Range: r, where: where, limit: math.MaxInt, pageSize: pageItems}
	for _, opt := range opts {
		opt(&s)
	}
	return s
}

// isQuery reports whether the selection needs the cluster's query engine.
func (s selection) isQuery() bool {
	return s.where != nil || s.orderBy != "" || len(s.fields) > 0
}

func (s selection) name() string {
	if s.where != nil {
		return "Query"
	}
	return "Scan"
}

func (s selection) pages(ctx context.Context, do func(context.Context, request) error) iter.Seq2[page, error] {
	return func(yield func(page, error) bool) {
		if s.limit < 0 || s.isUnset {
			yield(page{}, errorf(ErrInvalidArgument, "Limit must not be negative, and OrderBy and Select need a field"))
			return
		}
		left, cursor, held := s.limit, s.cursor, ""
		defer func() {
			if held != "" {
				s.release(held)
			}
		}()
		read := func(into *page, limit int, isLast bool) error {
			req := s.request(cursor, limit)
			req.into = into
			if s.perKey {
				req = req.perKey()
			} else if s.release != nil {
				req = req.inSnapshot(cmp.Or(held, "auto"))
			}
			if isLast {
				req.header = http.Header{"Prefer": {"last-page"}} // A full page then leaves no snapshot open.
			}
			return do(ctx, req)
		}
		for left > 0 && s.contains(s.Start) {
			var p page
			if err := read(&p, min(left, s.pageSize), left <= s.pageSize); err != nil {
				yield(p, err)
				return
			}
			if s.onPage != nil {
				s.onPage(p)
			}
			if left -= len(p.Items); left <= 0 || p.Cursor == "" {
				left, held = 0, ""
			} else if s.release != nil && cmp.Or(p.Opened, held) != "" {
				held = cmp.Or(p.Opened, held)
				// More entries follow this page's first, so reading that again never closes the snapshot.
				p.touch = func() error { return read(new(page), 1, false) }
			}
			if !yield(p, nil) {
				return
			}
			cursor = p.Cursor
		}
	}
}

func (s selection) request(cursor string, limit int) request {
	if s.aggregation != nil {
		req := s.aggregation.request(s.matches())
		req.route = s.route()
		return req
	}
	// Only a query returns a check for a page in reverse order.
	if s.isQuery() || s.inTx && s.reverse {
		return request{method: http.MethodPost, path: "/v1/query", json: s.queryBody(cursor, limit), route: s.route()}
	}
	query := s.inURL()
	query.Set("limit", strconv.Itoa(limit))
	query.Set("reverse", strconv.FormatBool(s.reverse))
	query.Set("keys_only", strconv.FormatBool(s.keysOnly))
	if cursor != "" {
		query.Set("cursor", cursor)
	}
	return request{method: http.MethodGet, path: "/v1/scan", query: query, route: s.route()}
}

// matches returns the fields of a request that select its values.
func (s selection) matches() object {
	body := s.inBody()
	body["for_check"] = s.checked
	if s.where != nil && s.where.node != nil {
		body["where"] = s.where
	}
	return body
}

func (s selection) queryBody(cursor string, limit int) object {
	body := s.matches()
	if cursor != "" {
		body["cursor"] = cursor
	}
	if s.count {
		body["count"] = true
		return body
	}
	body["limit"] = limit
	body["reverse"] = s.reverse
	body["keys_only"] = s.keysOnly
	body["value_format"] = "bytes"
	if s.orderBy != "" {
		body["order_by"] = s.orderBy
	}
	if len(s.fields) > 0 {
		body["select"] = s.fields
	}
	return body
}
