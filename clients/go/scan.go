package krita

import (
	"context"
	"encoding/json"
	"iter"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
)

const pageItems = 1000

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

// After returns the part of the range that follows key, which continues a scan.
func (r Range) After(key string) Range { return Range{max(r.Start, key+"\x00"), r.End} }

func (r Range) contains(key string) bool { return key >= r.Start && (r.End == "" || key < r.End) }

// bounds returns the range's parameters by name.
func (r Range) bounds() map[string]string {
	bounds := map[string]string{}
	if r.Start != "" {
		bounds["start"] = r.Start
	}
	if r.End != "" {
		bounds["end"] = r.End
	}
	return bounds
}

func (r Range) inURL() url.Values {
	query := url.Values{"key_encoding": {"base64url"}}
	for name, key := range r.bounds() {
		query.Set(name, inURL(key))
	}
	return query
}

func (r Range) inBody() object {
	body := object{}
	for name, key := range r.bounds() {
		body[name+"_base64"] = []byte(key)
	}
	return body
}

// A ScanOption modifies a scan or a query.
type ScanOption func(*selection)

// Limit returns at most n entries.
func Limit(n int) ScanOption { return func(s *selection) { s.limit = n } }

// Reverse returns the entries in descending order.
func Reverse() ScanOption { return func(s *selection) { s.reverse = true } }

// KeysOnly omits the values.
func KeysOnly() ScanOption { return func(s *selection) { s.keysOnly = true } }

// OrderBy sorts JSON values by an indexed field instead of by key.
func OrderBy(field string) ScanOption { return func(s *selection) { s.orderBy = field } }

// Select returns only these fields of each JSON value.
func Select(fields ...string) ScanOption { return func(s *selection) { s.fields = fields } }

// Scan iterates over a range in key order. It fetches pages on demand, and ends after an error. [Config.Timeout]
// applies to each page. The scan is not atomic; [Tx.Scan] is.
func (c *Client) Scan(ctx context.Context, r Range, opts ...ScanOption) iter.Seq2[Entry, error] {
	return c.entries(ctx, newSelection(r, nil, opts))
}

// Query is like [Client.Scan], but returns only the matches of a filter, and skips the keys in which queues store
// their jobs. The cluster chooses an index by itself.
func (c *Client) Query(ctx context.Context, r Range, where Filter, opts ...ScanOption) iter.Seq2[Entry, error] {
	return c.entries(ctx, newSelection(r, &where, opts))
}

func (c *Client) entries(ctx context.Context, s selection) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for p, err := range s.pages(ctx, c.do) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			for _, item := range p.Items {
				if !yield(item.entry(string(item.Key)), nil) {
					return
				}
			}
		}
	}
}

// Count returns the number of entries that [Client.Query] would return.
func (c *Client) Count(ctx context.Context, r Range, where Filter) (int64, error) {
	s := newSelection(r, &where, nil)
	s.count = true
	var total int64
	for p, err := range s.pages(ctx, c.do) {
		if err != nil {
			return 0, err
		}
		total += p.Count
	}
	return total, nil
}

// A selection describes a scan, a query or a count.
type selection struct {
	Range
	where    *Filter // nil for a scan
	limit    int
	reverse  bool
	keysOnly bool
	orderBy  string
	fields   []string
	count    bool
	pageSize int
	inTx     bool
	checked  bool // each page needs a check for a commit
}

type page struct {
	Items  []result        `json:"items"`
	Count  int64           `json:"count"`
	Cursor string          `json:"cursor"`
	Check  json.RawMessage `json:"check_range"`
	Stale  bool            `json:"stale"`
	Shards []result        `json:"versions"` // where a forward scan reports staleness
}

func (p *page) stale() bool {
	return p.Stale || slices.ContainsFunc(p.Shards, func(shard result) bool { return shard.Stale })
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

func (s selection) pages(ctx context.Context, do func(context.Context, request) error) iter.Seq2[page, error] {
	return func(yield func(page, error) bool) {
		if s.limit < 0 {
			yield(page{}, errorf(ErrInvalidArgument, "a limit must not be negative"))
		}
		for left, cursor := s.limit, ""; left > 0 && s.contains(s.Start); {
			var p page
			req := s.request(cursor, min(left, s.pageSize))
			req.into = &p
			if err := do(ctx, req); !yield(p, err) || err != nil || p.Cursor == "" {
				return
			}
			left -= len(p.Items)
			cursor = p.Cursor
		}
	}
}

func (s selection) request(cursor string, limit int) request {
	// Only a query returns a check for a page in reverse order.
	if s.isQuery() || s.inTx && s.reverse {
		return request{method: http.MethodPost, path: "/v1/query", json: s.queryBody(cursor, limit)}
	}
	query := s.inURL()
	query.Set("limit", strconv.Itoa(limit))
	query.Set("reverse", strconv.FormatBool(s.reverse))
	query.Set("keys_only", strconv.FormatBool(s.keysOnly))
	if cursor != "" {
		query.Set("cursor", cursor)
	}
	return request{method: http.MethodGet, path: "/v1/scan", query: query}
}

func (s selection) queryBody(cursor string, limit int) object {
	body := s.inBody()
	body["for_check"] = s.checked
	if s.where != nil && s.where.node != nil {
		body["where"] = s.where
	}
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
