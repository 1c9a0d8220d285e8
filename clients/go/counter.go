package krita

// This file has spread counters. The nodes choose the cells, and compute and move totals. Only a transaction adds up
// cells itself: it scans them, so that its retries get locks or a snapshot as for any range. Until the commit, its
// adds to a counter are buffered writes of an own cell, so every read of a range sees them. That key is never stored:
// the commit sends its value as one spread add.

import (
	"cmp"
	"context"
	"maps"
	"math/big"
	"net/http"
	"slices"
	"strings"
)

// ownCell follows a counter's name in the key of a transaction's own cell.
const ownCell = "{~own}"

// AddSpread adds to a spread counter: a total, such as a fee account, that has a cell on each shard. The cells are the
// ordinary keys "KEY{~NUMBER}". It accepts [TTL], for a counter that it creates, and [IdempotencyKey].
func (c *Client) AddSpread(ctx context.Context, key string, delta int64, opts ...Option) (err error) {
	defer c.trace(&ctx, "AddSpread")(&err)
	o, err := collect(opts, optTTL, optIdempotency)
	if err != nil {
		return err
	}
	add := func(tx *Tx) error {
		tx.addSpread(key, mutation{delta: delta, options: o}, nil)
		return nil
	}
	return c.transactOnce(ctx, add, o)
}

// GetTotal reads the exact total of a spread counter, strictly serializably. It needs every shard, unless key has a
// hash tag.
func (c *Client) GetTotal(ctx context.Context, key string) (_ int64, err error) {
	defer c.trace(&ctx, "GetTotal")(&err)
	if err := checkKey(key); err != nil {
		return 0, err
	}
	var reply struct{ Total int64 }
	req := keyRequest(http.MethodGet, "total", key)
	req.into = &reply
	err = c.do(ctx, req)
	return reply.Total, err
}

// MoveTotal atomically adds the total of a spread counter to the key to, resets the counter, and returns the amount.
// Concurrent adds wait briefly, and count either in this move or afterwards.
func (c *Client) MoveTotal(ctx context.Context, key, to string) (_ int64, err error) {
	defer c.trace(&ctx, "MoveTotal")(&err)
	if err := cmp.Or(checkKey(key), checkKey(to)); err != nil {
		return 0, err
	}
	var reply struct{ Moved int64 }
	req := keyRequest(http.MethodPost, "move-total", key)
	req.json, req.into, req.write = object{"to_base64": []byte(to)}, &reply, true
	err = c.do(ctx, req)
	return reply.Moved, err
}

// AddSpread adds to a spread counter; see [Client.AddSpread]. It does not conflict with other adds. Until the commit,
// the transaction's scans see the amount in the cell "KEY{~own}", which counts as a written key. It accepts [TTL].
func (tx *Tx) AddSpread(key string, delta int64, opts ...Option) {
	o, err := collect(opts, optTTL)
	tx.addSpread(key, mutation{delta: delta, options: o}, err)
}

// GetTotal reads the total of a spread counter, including the transaction's own adds. It counts as a [Tx.Scan] of the
// cells, so another client's add makes the transaction run again.
func (tx *Tx) GetTotal(key string) (total int64, err error) {
	err = tx.read(func() error {
		if err := tx.fail(checkKey(key)); err != nil {
			return err
		}
		cells, err := tx.scan(newSelection(Prefix(key+"{~"), nil, nil))
		if err == nil {
			total, err = sumOf(key, cells)
		}
		return err
	})
	return total, err
}

// addSpread keeps the options of the first add to a counter, because only that one can create it.
func (tx *Tx) addSpread(key string, add mutation, invalid error) {
	tx.write(cmp.Or(invalid, checkKey(key)), func() {
		cell := key + ownCell
		if !tx.isOwnCell(cell) {
			// The cell is known to be absent, so no read fetches it.
			tx.spreadAdds[cell], tx.writes[cell] = add, buffer{{kind: deleteKind}}
		}
		tx.writes[cell] = append(tx.writes[cell], mutation{kind: addKind, delta: add.delta})
	})
}

func (tx *Tx) isOwnCell(key string) bool {
	_, ok := tx.spreadAdds[key]
	return ok
}

// spreadOperations commit the own cells that were not deleted. They have no key, because a counter is on no particular
// shard.
func (tx *Tx) spreadOperations() (ops []operation, _ error) {
	cells, err := tx.current(slices.Sorted(maps.Keys(tx.spreadAdds)))
	if err != nil {
		return nil, err
	}
	for _, cell := range slices.DeleteFunc(cells, func(cell Entry) bool { return !cell.Exists }) {
		delta, err := cell.Int()
		if err != nil {
			return nil, err
		}
		fields := object{"key_base64": []byte(strings.TrimSuffix(cell.Key, ownCell)), "delta": delta}
		if ttl := tx.spreadAdds[cell.Key].ttl; ttl > 0 {
			fields["ttl"] = millis(ttl)
		}
		ops = append(ops, operation{name: "add_spread", fields: fields})
	}
	return ops, nil
}

// sumOf requires only the result to fit in 64 bits.
func sumOf(key string, cells []Entry) (int64, error) {
	sum := new(big.Int)
	for _, cell := range cells {
		n, err := cell.Int()
		if err != nil {
			return 0, err
		}
		sum.Add(sum, big.NewInt(n))
	}
	if !sum.IsInt64() {
		return 0, keyError(ErrIntegerOverflow, key, "the sum does not fit in 64 bits")
	}
	return sum.Int64(), nil
}
