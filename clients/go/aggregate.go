package krita

import (
	"context"
	"encoding/json"
	"net/http"
	"time"
)

// maxTimeout is the longest timeout that a node accepts.
const maxTimeout = 10 * time.Minute

// An Aggregation states what to compute. Each list names fields, as a [Filter] does. A field with [] contributes each
// of its elements.
type Aggregation struct {
	GroupBy []string // one group for each combination of these fields; a missing one is in the group of null
	Sum     []string
	Avg     []string
	Min     []string
	Max     []string
	CountOf []string // how often the field is present and not null
}

// A Group has the results of an [Aggregation] for one key. Its maps are indexed by field, with quotes only around the
// names that need them.
type Group struct {
	Key     map[string]Value // as JSON
	Count   int64            // the number of values, or of elements if GroupBy names elements
	Sum     map[string]json.Number
	Avg     map[string]json.Number // empty without a number
	Min     map[string]Value       // as JSON; null without a value
	Max     map[string]Value
	CountOf map[string]int64

	Rounded []string // the fields whose average is rounded to 34 digits; every other number is exact
}

// Aggregate computes counts, sums, averages, minimums and maximums of the JSON values that match a filter. It returns
// the groups in the order of their keys. Without GroupBy, there is exactly one.
//
// It reads one point in time, and accepts [PerKey]. The time limit covers the whole range, so raise it for a large one.
func (c *Client) Aggregate(
	ctx context.Context, r Range, where Filter, a Aggregation, opts ...ScanOption,
) ([]Group, error) {
	return c.reader().aggregate(ctx, r, where, a, opts...)
}

// Aggregate is like [Client.Aggregate]. It counts as a [Tx.Query], so a change to the matches makes the transaction
// run again.
func (tx *Tx) Aggregate(r Range, where Filter, a Aggregation) (groups []Group, err error) {
	if _, err := tx.entries(aggregating(r, where, a, &groups)); err != nil {
		return nil, err
	}
	return groups, nil
}

func (r reader) aggregate(
	ctx context.Context, keys Range, where Filter, a Aggregation, opts ...ScanOption,
) (groups []Group, err error) {
	defer r.client.trace(&ctx, "Aggregate")(&err)
	err = r.drain(ctx, aggregating(keys, where, a, &groups), opts)
	return groups, err
}

func aggregating(r Range, where Filter, a Aggregation, groups *[]Group) selection {
	if !r.contains(r.Start) {
		// An empty range would need no request, and so lack its group.
		r, where = Only(r.Start), Or()
	}
	s := newSelection(r, &where, nil)
	s.aggregation = &a
	s.onPage = func(p page) {
		for _, g := range p.Groups {
			*groups = append(*groups, g.decode())
		}
	}
	return s
}

func (a *Aggregation) request(body object) request {
	for name, fields := range map[string][]string{
		"group_by": a.GroupBy, "sum": a.Sum, "avg": a.Avg, "min": a.Min, "max": a.Max, "count_of": a.CountOf,
	} {
		if len(fields) > 0 {
			body[name] = fields
		}
	}
	// Another attempt would start from the beginning, so the first gets all the time.
	return request{method: http.MethodPost, path: "/v1/aggregate", json: body, limit: maxTimeout}
}

type wireGroup struct {
	Key, Min, Max map[string]json.RawMessage
	Sum, Avg      map[string]json.Number
	Count         int64
	CountOf       map[string]int64 `json:"count_of"`
	Rounded       []string
}

func (g wireGroup) decode() Group {
	values := func(texts map[string]json.RawMessage) map[string]Value {
		byField := make(map[string]Value, len(texts))
		for field, text := range texts {
			byField[field] = Value(text)
		}
		return byField
	}
	return Group{
		Key: values(g.Key), Count: g.Count, Sum: g.Sum, Avg: g.Avg, Min: values(g.Min), Max: values(g.Max),
		CountOf: g.CountOf, Rounded: g.Rounded,
	}
}
