package krita

// This file has spread counters. The nodes choose the cells, and compute and move totals. Only a transaction adds up
// cells itself: it scans them, so that its retries get locks or a snapshot as for any range.

import (
	"cmp"
	"context"
	"maps"
	"math/big"
	"net/http"
	"slices"
)

// AddSpread adds to a spread counter: a total, such as a fee account, that has a cell on each shard. The cells are the
// ordinary keys "KEY{~NUMBER}". It accepts [TTL], for a cell that it creates, and [IdempotencyKey].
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
	others := slices.DeleteFunc(slices.Clone(opts), func(opt Option) bool { return opt.name == optTTL })
	return c.Transact(ctx, add, others...)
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

// AddSpread adds to a spread counter; see [Client.AddSpread]. It involves no further shard, and does not conflict with
// other adds. It accepts [TTL].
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
			total, err = sumOf(key, cells, tx.spreadAdds[key].delta)
		}
		return err
	})
	return total, err
}

// addSpread merges the adds to a counter, because a commit may name it only once. The first would create the cell, so
// its TTL stays.
func (tx *Tx) addSpread(key string, add mutation, invalid error) {
	tx.write(cmp.Or(invalid, checkKey(key)), func() {
		if first, ok := tx.spreadAdds[key]; ok {
			if first.delta, ok = checkedAdd(first.delta, add.delta); !ok {
				_ = tx.fail(errSum(key)) // The transaction keeps the error.
			}
			add = first
		}
		tx.spreadAdds[key] = add
	})
}

// spreadOperations have no key, because a counter is on no particular shard.
func (tx *Tx) spreadOperations() (ops []operation) {
	for _, key := range slices.Sorted(maps.Keys(tx.spreadAdds)) {
		add := tx.spreadAdds[key]
		fields := object{"key_base64": []byte(key), "delta": add.delta}
		if add.ttl > 0 {
			fields["ttl"] = millis(add.ttl)
		}
		ops = append(ops, operation{name: "add_spread", fields: fields})
	}
	return ops
}

// sumOf requires only the result to fit in 64 bits.
func sumOf(key string, cells []Entry, pending int64) (int64, error) {
	sum := big.NewInt(pending)
	for _, cell := range cells {
		n, err := cell.Int()
		if err != nil {
			return 0, err
		}
		sum.Add(sum, big.NewInt(n))
	}
	if !sum.IsInt64() {
		return 0, errSum(key)
	}
	return sum.Int64(), nil
}

func errSum(key string) error {
	return keyError(ErrIntegerOverflow, key, "the sum does not fit in 64 bits")
}
