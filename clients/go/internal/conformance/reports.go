package main

import (
	"context"
	"fmt"
	"strconv"

	"krita.internal/krita"
)

func (s *session) onReports(ctx context.Context, db *krita.Client, c command) (any, error) {
	r := krita.Prefix(c.Prefix)
	switch c.Op {
	case "snapshot":
		snapshot, err := db.Snapshot(ctx, r)
		s.snapshot.Store(snapshot)
		return nil, err
	case "close_snapshot":
		s.snapshot.Load().Close()
		return nil, nil
	case "snapshot_get":
		return c.value(s.snapshot.Load().Get(ctx, c.Key))
	case "snapshot_sum":
		var total int64
		for entry, err := range s.snapshot.Load().Scan(ctx, r) {
			if err != nil {
				return nil, err
			}
			total += must(entry.Int())
		}
		return strconv.FormatInt(total, 10), nil
	case "loop":
		return scanAroundPut(ctx, db, c)
	case "page":
		opts := []krita.ScanOption{krita.Limit(c.Limit), krita.OrderBy(c.Field)}
		if c.Reverse {
			opts = append(opts, krita.Reverse())
		}
		page, err := db.QueryPage(ctx, r, krita.Where(c.Where), c.Cursor, opts...)
		keys := []string{}
		for _, entry := range page.Entries {
			keys = append(keys, entry.Key)
		}
		return object{"keys": keys, "cursor": page.Cursor}, err
	case "delete_range":
		deletion, err := db.DeleteRange(ctx, krita.Range{Start: c.Key, End: c.To})
		return deletion.Deleted, err
	case "delete_prefix":
		remove := db.DeleteRange
		if c.Queues {
			remove = db.DeleteRangeAndQueues
		}
		result, err := remove(ctx, r)
		return result.Deleted, err
	case "aggregate":
		sums := krita.Aggregation{GroupBy: []string{c.Name}, Sum: []string{c.Field}}
		groups, err := db.Aggregate(ctx, r, krita.Where(c.Where), sums)
		rows := []any{}
		for _, group := range groups {
			var key string
			must(0, group.Key[c.Name].JSON(&key))
			rows = append(rows, []any{key, group.Count, group.Sum[c.Field].String()})
		}
		return rows, err
	case "create_index":
		index := krita.IndexDefinition{Name: c.Name, Prefix: c.Prefix, Fields: []string{c.Field}, Unique: c.Unique}
		if err := db.CreateIndex(ctx, index); err != nil || c.Unique {
			return nil, err
		}
		return nil, db.WaitForIndex(ctx, c.Name)
	case "catch_up":
		var sizes []int
		now, err := s.watch.Load().CurrentVersion()
		for page := (krita.WatchPage{}); err == nil && page.ResolvedVersion < now; {
			if page, err = s.watch.Load().NextPage(); page.Consistent {
				sizes = append(sizes, len(page.Changes))
			}
		}
		return sizes, err
	case "idle_cursor":
		for {
			if change, err := s.watch.Load().Next(); err != nil || change.Cursor != c.After {
				return change.Cursor, err
			}
		}
	default:
		return nil, fmt.Errorf("unknown command %q", c.Op)
	}
}

func scanAroundPut(ctx context.Context, db *krita.Client, c command) (last any, err error) {
	var opts []krita.ScanOption
	if c.PerKey {
		opts = append(opts, krita.PerKey())
	}
	for entry, err := range db.Scan(ctx, krita.Prefix(c.Prefix), opts...) {
		if err == nil && last == nil {
			_, err = db.Put(ctx, c.Key, []byte(c.Value))
		}
		if last = entry.String(); err != nil || c.Stop {
			return last, err
		}
	}
	return last, nil
}
