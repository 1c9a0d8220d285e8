package krita

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// FirstKey is the start of a range delete that has no lower bound.
const FirstKey = "\x00"

// EndOfKeys returns the end of a range delete that has no upper bound. It follows the greatest key.
func EndOfKeys() string { return strings.Repeat("\xff", 4097) }

// A RangeDeletion is the result of a range delete.
type RangeDeletion struct {
	Deleted      int64    // keys and jobs; too low if a request had to be repeated
	SparedQueues []string // sorted; may be incomplete if there are more than 16
	SparedLocks  int64
}

// DeleteRange deletes the keys of a range, which needs both bounds, and spares queues and held locks. It is not atomic:
// it deletes every key that existed at its start and was not written meanwhile, and none that is written after it has
// returned. [Config.Timeout] applies to each of its requests. After an error with [OutcomeUnknown], some keys may have
// been deleted, so call it again.
func (c *Client) DeleteRange(ctx context.Context, r Range) (_ RangeDeletion, err error) {
	defer c.trace(&ctx, "DeleteRange")(&err)
	// A node of 0.4.0 spares queues only on request.
	return c.deleteRange(ctx, r, "keep_queues")
}

// DeleteRangeAndQueues is like [Client.DeleteRange], but also deletes each queue that lies wholly in the range.
func (c *Client) DeleteRangeAndQueues(ctx context.Context, r Range) (_ RangeDeletion, err error) {
	defer c.trace(&ctx, "DeleteRangeAndQueues")(&err)
	return c.deleteRange(ctx, r, "delete_queues")
}

func (c *Client) deleteRange(ctx context.Context, r Range, option string) (total RangeDeletion, err error) {
	// A prefix of only 0xff bytes has no end.
	if r.Start == "" || (r.End == "" && Prefix(r.Start).End != "") {
		return total, errorf(ErrInvalidArgument,
			"a prefix or bound of a range delete must not be empty: to leave a side open, use FirstKey or EndOfKeys()")
	}
	// The first request deletes nothing, and its cursor spares all later keys. So every request is safe to repeat.
	const first = "start"
	for cursor := first; cursor != ""; {
		var page struct {
			Deleted      int64
			Cursor       string
			SparedQueues []string `json:"spared_queues"`
			SparedLocks  int64    `json:"spared_locks"`
		}
		query := r.inURL()
		query.Set(option, "true")
		query.Set("cursor", cursor)
		next := request{method: http.MethodDelete, path: "/v1/range", query: query, into: &page}
		if err := c.do(ctx, next); err != nil {
			if cursor == first {
				return total, err
			}
			partial := *details(err)
			partial.Outcome = OutcomeUnknown
			partial.Message = fmt.Sprintf("at least %d keys were deleted: %s", total.Deleted, partial.Message)
			return total, &partial
		}
		total.Deleted += page.Deleted
		total.SparedLocks += page.SparedLocks
		total.SparedQueues = append(total.SparedQueues, page.SparedQueues...)
		slices.Sort(total.SparedQueues)
		total.SparedQueues = slices.Compact(total.SparedQueues)
		cursor = page.Cursor
	}
	return total, nil
}
