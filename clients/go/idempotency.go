package krita

// An application's idempotency key is a marker: an ordinary key that commits with the work. The Idempotency-Key header
// would not do, because it binds one exact request, and a transaction that runs again may write other values.

import (
	"cmp"
	"context"
	"errors"
	"reflect"
	"strconv"
	"strings"
)

const (
	maxResultBytes = 64 << 10
	noDigest       = "1" // The marker of release 0.4.0 and earlier matches every request.
)

// WasApplied reports whether a call with this [IdempotencyKey] has committed. True is final, until the marker expires.
// False means not yet, because a commit may still be on its way.
func (c *Client) WasApplied(ctx context.Context, idempotencyKey string) (_ bool, err error) {
	defer c.trace(&ctx, "WasApplied")(&err)
	if _, err := collect([]Option{IdempotencyKey(idempotencyKey)}, optIdempotency); err != nil {
		return false, err
	}
	found, err := c.readMarker(ctx, idempotencyKey)
	return found.Exists, err
}

func (c *Client) readMarker(ctx context.Context, idempotencyKey string) (Entry, error) {
	markers, err := c.GetMany(ctx, c.config.IdempotencyPrefix+idempotencyKey)
	if err != nil {
		return Entry{}, err
	}
	return markers[0], nil
}

// A marker is that of one call. Its value is the digest, and with [ForRequest] also a space and the result.
type marker struct {
	key, digest string
	result      any
}

// repeat returns the outcome of a call that has found a marker.
func (m *marker) repeat(found Entry) error {
	digest, result, hasResult := strings.Cut(found.String(), " ")
	switch {
	case digest != m.digest && digest != noDigest:
		return errorf(ErrKeyReused, "the idempotency key %q was used for a different request", m.key)
	case hasResult && m.result != nil:
		return Value(result).JSON(m.result)
	default:
		return errorf(ErrAlreadyApplied, "a call with the idempotency key %q has already committed", m.key)
	}
}

// value returns what the marker stores once the function has returned.
func (m *marker) value() ([]byte, error) {
	if m.result == nil {
		return []byte(m.digest), nil
	}
	result, err := encodeJSON(m.result)
	if err != nil {
		return nil, err
	} else if len(result) > maxResultBytes {
		return nil, errorf(ErrInvalidArgument, "the result of a request must have at most 64 KiB as JSON")
	}
	// Decoding it now shows that a repeat will be able to.
	return append([]byte(m.digest+" "), result...), Value(result).JSON(m.result)
}

func (c *Client) transactOnce(ctx context.Context, fn func(*Tx) error, o options) error {
	o.described.kind = cmp.Or(o.described.kind, "transact")
	m := &marker{key: o.idempotencyKey, digest: o.described.digest(), result: o.result}
	name := c.config.IdempotencyPrefix + m.key
	var found Entry
	err := c.transact(ctx, o.fence, func(tx *Tx) (err error) {
		if found, err = tx.Get(name); err == nil {
			return ErrAlreadyApplied
		} else if !errors.Is(err, ErrNotFound) {
			return err
		}
		if err = fn(tx); errors.Is(err, ErrAlreadyApplied) {
			// It is not wrapped, because the caller would take the transaction for done.
			return errorf(ErrInvalidArgument,
				"cannot commit: the function must handle this error of an inner call: %s", err.Error())
		} else if err != nil {
			return err
		}
		value, err := m.value()
		tx.Put(name, value, TTL(c.config.IdempotencyTTL))
		return err
	})
	if call := details(err).unresolved; call != nil && call.marker == nil {
		call.marker = &marker{key: m.key, digest: m.digest}
	}
	undecided := errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrUnavailable) || ctx.Err() != nil
	if err != nil && !undecided && !found.Exists {
		// The winner of a race may have caused the failure, for example by spending the balance.
		var readErr error
		if found, readErr = c.readMarker(ctx, m.key); readErr != nil {
			return readErr
		}
	}
	if !found.Exists {
		return err
	}
	if m.result != nil {
		reflect.ValueOf(m.result).Elem().SetZero() // Decoding would keep what a failed attempt has left.
	}
	return m.repeat(found)
}

// writing makes a transaction stand for a single write.
func writing(kind, key string, m mutation) Option {
	d := description{kind: kind, key: key, payload: m.value}
	if strings.HasPrefix(kind, "add") {
		d.payload = strconv.AppendInt(nil, m.delta, 10)
	}
	if m.ttl > 0 {
		d.detail = millis(m.ttl)
	}
	return describing(d)
}

func describing(d description) Option {
	return Option{optRequest, func(o *options) { o.described = d }}
}

func (c *Client) writeOnce(ctx context.Context, key string, m mutation) error {
	return c.Transact(ctx, func(tx *Tx) error {
		tx.mutate(key, m, nil)
		return nil
	}, IdempotencyKey(m.idempotencyKey), writing(string(m.kind), key, m))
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
	var sum Entry
	err := c.Transact(ctx, func(tx *Tx) (err error) {
		tx.mutate(key, m, nil)
		sum, err = tx.GetForUpdate(key)
		return err
	}, IdempotencyKey(m.idempotencyKey), writing("add", key, m))
	if err != nil {
		return 0, err
	}
	return sum.Int()
}
