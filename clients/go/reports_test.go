package krita_test

// These tests cover snapshots, pages, aggregates, indexes and raw requests beyond the conformance suite.

import (
	"errors"
	"net/http"
	"net/url"
	"testing"

	"krita.internal/krita"
)

func TestClusterSnapshotReads(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	r := krita.Prefix("snap/")
	must(db.Put(ctx, "snap/a", []byte(`{"n":1}`)))
	version := must(db.Put(ctx, "snap/b", []byte(`{"n":2}`)))
	snapshot := must(db.CompleteSnapshot(ctx, r))
	later := must(db.Put(ctx, "snap/c", []byte(`{"n":4}`)))
	prints(t, "true true []", version <= snapshot.Version(), snapshot.Version() < later, snapshot.MissingShards())
	prints(t, `[{"n":2}  {"n":2}]`, must(snapshot.GetMany(ctx, "snap/b", "snap/c", "snap/b")))
	prints(t, "2", must(snapshot.Count(ctx, krita.Range{}, krita.Filter{})))
	prints(t, `[{"n":2}]`, must(snapshot.QueryPage(ctx, r, krita.Gt("n", 1), "")).Entries)
	page := must(snapshot.ScanPage(ctx, r, "", krita.Reverse(), krita.Limit(1)))
	prints(t, `[{"n":1}]`, must(snapshot.ScanPage(ctx, r, page.Cursor, krita.Reverse())).Entries)
	prints(t, `[{"n":1}]`, must(db.ScanPage(ctx, r.Before("snap/b"), "", krita.Reverse())).Entries)
	_, err := db.ScanPage(ctx, r, page.Cursor)
	fails(t, err, krita.ErrInvalidArgument)
	db.Close()
	snapshot.Close()
	_, err = snapshot.Count(ctx, r, krita.Filter{})
	fails(t, err, krita.ErrSnapshotEnded)
}

func TestClusterAggregates(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	r, n := krita.Prefix("sum/"), []string{"n"}
	for key, value := range map[string]string{"a": `1`, "b": `0`, "c": `0`, "d": `null`} {
		must(db.Put(ctx, "sum/"+key, []byte(`{"n":`+value+`}`)))
	}
	all := krita.Aggregation{Sum: n, Avg: n, Min: n, Max: n, CountOf: n}
	prints(t, `[{map[] 4 map[n:1] map[n:0.3333333333333333333333333333333333] map[n:0] map[n:1] map[n:3] [n]}]`,
		must(db.Aggregate(ctx, r, krita.Filter{}, all)))
	prints(t, "[{map[] 0 map[n:0] map[n:] map[n:null] map[n:null] map[n:0] []}]",
		must(db.Aggregate(ctx, krita.Range{Start: "b", End: "a"}, krita.Filter{}, all)))
	var seen []any
	check(db.Transact(ctx, func(tx *krita.Tx) error {
		seen = append(seen, must(tx.Aggregate(r, krita.Filter{}, all))[0].Sum["n"])
		if len(seen) == 1 {
			must(db.Put(ctx, "sum/e", []byte(`{"n":5}`)))
		}
		tx.Add("summed", 1)
		return nil
	}))
	prints(t, "[1 6]", seen)
	fails(t, db.Transact(ctx, func(tx *krita.Tx) error {
		prints(t, "2", must(tx.Count(r, krita.Gt("n", 0))))
		tx.Delete("sum/a")
		_, err := tx.Aggregate(r, krita.Filter{}, all)
		return err
	}), errors.ErrUnsupported)
}

func TestClusterIndexLifecycle(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	must(db.Put(ctx, "twin/1", []byte(`{"a":1,"b":2}`)))
	must(db.Put(ctx, "twin/2", []byte(`{"a":1,"b":2}`)))
	definition := krita.IndexDefinition{Name: "a_twin", Prefix: "twin/", Fields: []string{"a", "b"}, Unique: true}
	fails(t, db.CreateIndex(ctx, definition), krita.ErrUniqueViolation)
	fails(t, db.WaitForIndex(ctx, "a_twin"), krita.ErrUniqueViolation)
	index := must(db.Indexes(ctx))[0]
	prints(t, "{a_twin twin/ [a b] true false} true 1", index.IndexDefinition, index.Failed, len(index.Duplicates))
	check(db.DropIndex(ctx, "a_twin"))
	fails(t, db.DropIndex(ctx, "a_twin"), krita.ErrInvalidArgument)
	fails(t, db.WaitForIndex(ctx, "a_twin"), krita.ErrInvalidArgument)
}

func TestClusterIndexPerTagRejectsOnlyDuplicatesInsideATag(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	definition := krita.IndexDefinition{
		Name: "tagged", Prefix: "tagged/", Fields: []string{"a"}, Unique: true, PerTag: true,
	}
	check(db.CreateIndex(ctx, definition))
	check(db.WaitForIndex(ctx, "tagged"))
	must(db.Put(ctx, "tagged/{x}/1", []byte(`{"a":1}`)))
	must(db.Put(ctx, "tagged/{y}/1", []byte(`{"a":1}`)))
	_, err := db.Put(ctx, "tagged/{x}/2", []byte(`{"a":1}`))
	fails(t, err, krita.ErrUniqueViolation)
	indexes := must(db.Indexes(ctx))
	prints(t, "{tagged tagged/ [a] true true}", indexes[len(indexes)-1].IndexDefinition)
	check(db.DropIndex(ctx, "tagged"))
}

func TestClusterRawRequests(t *testing.T) {
	ctx, db := connect()
	defer db.Close()
	add := krita.Request{Method: http.MethodPost, Path: "/v1/add/raw", Body: []byte(`{"delta":1}`)}
	add.Header = http.Header{"Idempotency-Key": {"raw"}}
	must(db.Do(ctx, add))
	must(db.Do(ctx, add))
	read := must(db.Do(ctx, krita.Request{Path: "/v1/kv/raw", Query: url.Values{"consistency": {"any"}}}))
	unchanged := krita.Request{Path: "/v1/kv/raw", Header: http.Header{"if-none-match": {read.Header.Get("Etag")}}}
	prints(t, "1 304", read.Body, must(db.Do(ctx, unchanged)).Status)
	lease := krita.Request{Method: http.MethodPost, Path: "/v1/leases/raw", Query: url.Values{"ttl": {"1s"}}}
	lease.Header = http.Header{"Content-Type": {"text/plain"}}
	prints(t, "409", must(db.Do(ctx, lease)).Status)
	must(db.Do(ctx, krita.Request{Path: "/v1/shards"}))
	prints(t, "1", must(db.DeleteRange(ctx, krita.Only("raw"))).Deleted)
	_, err := db.Do(ctx, krita.Request{Path: "/v1/kv/raw"})
	fails(t, err, krita.ErrNotFound)
	for _, invalid := range []krita.Request{
		{Path: "@elsewhere.invalid/v1/"}, {Path: "/v1/scan?limit=1"}, {Path: "/v1/kv/%"},
		{Method: "NO WAY", Path: "/v1/"}, {Path: "/v1/cluster", Header: http.Header{"A": {"\n"}}},
	} {
		_, err := db.Do(ctx, invalid)
		fails(t, err, krita.ErrInvalidArgument)
	}
}
