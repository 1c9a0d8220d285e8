package krita

// An application's idempotency key is a marker: an ordinary key that the operation once commits with the work. The
// Idempotency-Key header would not do, because it binds one exact request, and a transaction that runs again may write
// other values.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"reflect"
)

// WasApplied reports whether a call with this [IdempotencyKey] has committed. True is final, until the marker expires.
// False means not yet, because a commit may still be on its way.
func (c *Client) WasApplied(ctx context.Context, idempotencyKey string) (_ bool, err error) {
	defer c.trace(&ctx, "WasApplied")(&err)
	if _, err := collect([]Option{IdempotencyKey(idempotencyKey)}, optIdempotency); err != nil {
		return false, err
	}
	markers, err := c.GetMany(ctx, c.config.IdempotencyPrefix+idempotencyKey)
	return err == nil && markers[0].Exists, err
}

// once returns the operation that stores the marker, with further fields.
func (c *Client) once(o options, fields object) operation {
	fields["ttl"] = millis(c.config.IdempotencyTTL)
	if o.request != nil {
		fields["request"] = o.request
	} else if o.writes != nil {
		fields["writes"] = o.writes
	}
	return keyOperation("once", c.config.IdempotencyPrefix+o.idempotencyKey, fields)
}

// checkUnused fails as a repeat would if a call has committed with the idempotency key.
func (c *Client) checkUnused(ctx context.Context, o options) error {
	check := c.once(o, object{"check_only": true})
	check.onlyChecks = true
	_, err := c.commit(ctx, batch{Operations: []operation{check}})
	return err
}

// orFirstResult returns err, unless that reports a repeat of the request with a result, which it then sets.
func (o options) orFirstResult(err error) error {
	stored := details(err).Result
	if stored == nil || o.request == nil || o.result == nil {
		return err
	}
	reflect.ValueOf(o.result).Elem().SetZero() // Decoding would keep what a failed attempt has left.
	return stored.JSON(o.result)
}

// transactOnce runs a transaction, at most once if o has an idempotency key. If o has neither a request nor writes, the
// transaction must not read, because the node then compares its own writes.
func (c *Client) transactOnce(ctx context.Context, fn func(*Tx) error, o options) error {
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	if o.idempotencyKey == "" {
		return c.transact(ctx, o.fence, fn)
	}
	if o.request != nil {
		if err := c.checkUnused(ctx, o); err != nil {
			return o.orFirstResult(err)
		}
	}
	err := c.transact(ctx, o.fence, func(tx *Tx) error {
		if err := fn(tx); errors.Is(err, ErrAlreadyApplied) {
			// It is not wrapped, because the caller would take the transaction for done.
			return errorf(ErrInvalidArgument,
				"cannot commit: the function must handle this error of an inner call: %s", err.Error())
		} else if err != nil {
			return err
		}
		fields := object{}
		tx.write(storeResult(fields, o.result), func() { tx.jobs = append(tx.jobs, c.once(o, fields)) })
		return nil
	})
	undecided := errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrUnavailable) || ctx.Err() != nil
	if err != nil && !undecided && !errors.Is(err, ErrAlreadyApplied) && (o.request != nil || o.writes != nil) {
		// The function may have failed on what the winner of a race has written, such as a spent balance.
		err = cmp.Or(c.checkUnused(ctx, o), err)
	}
	return o.orFirstResult(err)
}

func storeResult(fields object, result any) error {
	if result == nil {
		return nil
	}
	text, err := encodeJSON(result)
	if err != nil {
		return err
	}
	fields["result"] = json.RawMessage(text)
	return Value(text).JSON(result) // Decoding it now shows that a repeat will be able to.
}

func (c *Client) writeOnce(ctx context.Context, key string, m mutation) error {
	return c.transactOnce(ctx, func(tx *Tx) error {
		tx.mutate(key, m, nil)
		return nil
	}, m.options)
}

func (c *Client) putOnce(ctx context.Context, key string, m mutation) (Version, error) {
	if err := c.writeOnce(ctx, key, m); err != nil {
		return 0, err
	}
	// A commit returns no version, but all its writes have the same one. An error here must not deny the commit.
	found, _ := c.Get(ctx, c.config.IdempotencyPrefix+m.idempotencyKey)
	return found.Version, nil
}

func (c *Client) addOnce(ctx context.Context, key string, m mutation) (int64, error) {
	var sum int64
	err := c.transactOnce(ctx, func(tx *Tx) error {
		tx.mutate(key, m, nil)
		entry, err := tx.GetForUpdate(key)
		if err == nil {
			sum, err = entry.Int()
		}
		return err
	}, options{idempotencyKey: m.idempotencyKey, writes: []operation{m.operation(key)}, result: &sum})
	if err != nil {
		return 0, err
	}
	return sum, nil
}
