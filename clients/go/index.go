package krita

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

const indexPoll = 100 * time.Millisecond

// An IndexDefinition declares a secondary index on the JSON values under a prefix.
type IndexDefinition struct {
	Name   string
	Prefix string
	Fields []string // up to 8, in the order in which the index sorts by them; one may have []
	Unique bool     // a write fails with ErrUniqueViolation if another key has the same values in Fields
	PerTag bool     // speed up only queries inside one hash tag, which costs less; Unique then holds per tag
}

// An Index is a secondary index, and the state of its build.
type Index struct {
	IndexDefinition
	Ready      bool        // every shard has built it
	Progress   float64     // from 0 to 1
	Failed     bool        // it is unique, and existing keys have the same value, so it never becomes ready
	Duplicates [][2]string // examples of those keys, as far as the token may read them
}

// CreateIndex declares an index, which the cluster builds in the background. For a unique index, it then calls
// [Client.WaitForIndex], so the constraint holds when it returns. It needs the admin permission on the prefix.
// Repeating the call changes nothing, so do that after [ErrOutcomeUnknown].
func (c *Client) CreateIndex(ctx context.Context, index IndexDefinition) (err error) {
	defer c.trace(&ctx, "CreateIndex")(&err)
	body, err := encodeJSON(object{
		"name": index.Name, "prefix_base64": inBody([]byte(index.Prefix)),
		"fields": append([]string{}, index.Fields...), "unique": index.Unique, "per_tag": index.PerTag,
	})
	if err != nil {
		return err
	}
	err = c.change(ctx, Request{Method: http.MethodPost, Path: "/v1/indexes", Body: body})
	if err != nil || !index.Unique {
		return err
	}
	return c.WaitForIndex(ctx, index.Name)
}

// DropIndex drops an index, or fails with [ErrInvalidArgument] if there is none. The data is not affected.
func (c *Client) DropIndex(ctx context.Context, name string) (err error) {
	defer c.trace(&ctx, "DropIndex")(&err)
	return c.change(ctx, Request{Method: http.MethodDelete, Path: indexPath(name)})
}

// Indexes returns the indexes whose prefixes the token may read, sorted by name.
func (c *Client) Indexes(ctx context.Context) (indexes []Index, err error) {
	defer c.trace(&ctx, "Indexes")(&err)
	var reply struct{ Indexes []wireIndex }
	if err := c.do(ctx, request{method: http.MethodGet, path: "/v1/indexes", into: &reply}); err != nil {
		return nil, err
	}
	for _, index := range reply.Indexes {
		indexes = append(indexes, index.decode())
	}
	return indexes, nil
}

// WaitForIndex waits until every shard has built an index. It fails with [ErrInvalidArgument] if there is no such
// index, and with [ErrUniqueViolation] if its build has failed.
func (c *Client) WaitForIndex(ctx context.Context, name string) (err error) {
	defer c.trace(&ctx, "WaitForIndex")(&err)
	ctx, cancel := c.untilClosed(ctx)
	defer cancel()
	for {
		var reply wireIndex
		req := request{method: http.MethodGet, path: indexPath(name), into: &reply, lane: urgent, patient: true}
		if _, err := c.send(ctx, req); err != nil {
			return err
		}
		switch index := reply.decode(); {
		case index.Failed:
			e := errorf(ErrUniqueViolation, "cannot build the index %s: keys have the same value, or no hash tag: %q",
				name, index.Duplicates)
			e.Index, e.Action = name, "drop it, correct the data, and create it again"
			return e
		case index.Ready:
			return nil
		case !sleep(ctx, indexPoll):
			return interrupted(ctx)
		}
	}
}

// change changes the cluster's metadata. All attempts have one ID, so that none can undo a later change.
func (c *Client) change(ctx context.Context, req Request) error {
	id := fmt.Sprintf("%d-%.16s", cmp.Or(c.clock.after(0), time.Now().UnixMilli()), randomID())
	req.Header, req.Idempotent = http.Header{"Krita-Change-Id": {id}, "Prefer": {"respond-async"}}, true
	_, err := c.Do(ctx, req)
	return err
}

func indexPath(name string) string { return "/v1/indexes/" + url.PathEscape(name) }

type wireIndex struct {
	Name                  string
	Prefix                []byte `json:"prefix_base64"`
	Fields                []string
	Unique, Ready, Failed bool
	PerTag                bool    `json:"per_tag"`
	PerMille              float64 `json:"progress_per_mille"`
	Duplicates            []struct {
		Key   []byte `json:"key_base64"`
		Other []byte `json:"other_key_base64"`
	}
}

func (w wireIndex) decode() Index {
	index := Index{Ready: w.Ready, Progress: w.PerMille / 1000, Failed: w.Failed}
	index.IndexDefinition = IndexDefinition{w.Name, string(w.Prefix), w.Fields, w.Unique, w.PerTag}
	for _, pair := range w.Duplicates {
		index.Duplicates = append(index.Duplicates, [2]string{string(pair.Key), string(pair.Other)})
	}
	return index
}
