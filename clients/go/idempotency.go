package krita

// An application's idempotency key is a marker: an ordinary key that commits with the work. The Idempotency-Key header
// would not do, because it binds one exact request, and a transaction that runs again may write other values.

import (
	"context"
	"errors"
)

// WasApplied reports whether a call with this [IdempotencyKey] has committed. True is final, until the marker expires.
// False means not yet, because a commit may still be on its way.
func (c *Client) WasApplied(ctx context.Context, idempotencyKey string) (_ bool, err error) {
	defer c.trace(&ctx, "WasApplied")(&err)
	if _, err := collect([]Option{IdempotencyKey(idempotencyKey)}, optIdempotency); err != nil {
		return false, err
	}
	markers, err := c.GetTogether(ctx, c.config.IdempotencyPrefix+idempotencyKey)
	return err == nil && markers[0].Exists, err
}

func (c *Client) transactOnce(ctx context.Context, fn func(*Tx) error, o options) error {
	marker := c.config.IdempotencyPrefix + o.idempotencyKey
	applied := alreadyApplied(o.idempotencyKey)
	err := c.transact(ctx, o.fence, func(tx *Tx) error {
		if _, err := tx.Get(marker); err == nil {
			return applied
		} else if !errors.Is(err, ErrNotFound) {
			return err
		}
		tx.Put(marker, []byte("1"), TTL(c.config.IdempotencyTTL))
		err := fn(tx)
		if errors.Is(err, ErrAlreadyApplied) {
			// It is not wrapped, because the caller would take the transaction for done.
			return errorf(ErrInvalidArgument,
				"cannot commit: the function must handle this error of an inner call: %s", err.Error())
		}
		return err
	})
	if call := details(err).unresolved; call != nil && call.idempotencyKey == "" {
		call.idempotencyKey = o.idempotencyKey
	}
	undecided := errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrUnavailable) || ctx.Err() != nil
	if err == nil || errors.Is(err, applied) || undecided {
		return err
	}
	// The winner of a race may have caused the failure, for example by spending the balance.
	if won, readErr := c.WasApplied(ctx, o.idempotencyKey); readErr != nil {
		return readErr
	} else if won {
		return applied
	}
	return err
}

func alreadyApplied(key string) error {
	return errorf(ErrAlreadyApplied, "a call with the idempotency key %q has already committed", key)
}

func (c *Client) writeOnce(ctx context.Context, key string, m mutation) error {
	return c.Transact(ctx, func(tx *Tx) error {
		tx.mutate(key, m, nil)
		return nil
	}, IdempotencyKey(m.idempotencyKey))
}

func (c *Client) putOnce(ctx context.Context, key string, m mutation) (Version, error) {
	if err := c.writeOnce(ctx, key, m); err != nil {
		return 0, err
	}
	// A commit returns no version, but all its writes have the same one. An error here must not deny the commit.
	marker, _ := c.Get(ctx, c.config.IdempotencyPrefix+m.idempotencyKey)
	return marker.Version, nil
}

func (c *Client) addOnce(ctx context.Context, key string, m mutation) (int64, error) {
	var sum Entry
	err := c.Transact(ctx, func(tx *Tx) (err error) {
		tx.mutate(key, m, nil)
		sum, err = tx.GetForUpdate(key)
		return err
	}, IdempotencyKey(m.idempotencyKey))
	if err != nil {
		return 0, err
	}
	return sum.Int()
}
