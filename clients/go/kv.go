package krita

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A node may close the connection on a larger request, which would leave its outcome unknown.
const (
	maxKeyBytes   = 4096
	maxValueBytes = 16 << 20
	maxJSONBytes  = 8 << 20
)

// A Version identifies a write. The versions of a key only grow, and 0 stands for a key that does not exist.
type Version uint64

// A Value is the content of a key, or the body of a job.
type Value []byte

func (v Value) String() string { return string(v) }

// An Entry is the state of a key.
type Entry struct {
	Key       string
	Value     Value
	Exists    bool
	Version   Version   // 0 for a transaction's own write
	ExpiresAt time.Time // by the cluster's clock; zero without a TTL, and for a transaction's own write
}

// String returns the value.
func (e Entry) String() string { return string(e.Value) }

// Int returns the value as a counter. As for an add, a key that does not exist counts as 0.
func (e Entry) Int() (int64, error) {
	if !e.Exists {
		return 0, nil
	}
	n, err := strconv.ParseInt(string(e.Value), 10, 64)
	if err != nil || strconv.FormatInt(n, 10) != string(e.Value) {
		return 0, keyError(ErrNotAnInteger, e.Key, "the value is not a 64-bit integer in decimal text")
	}
	return n, nil
}

// Get reads a key, or fails with [ErrNotFound]. It sees every write that completed before the call.
func (c *Client) Get(ctx context.Context, key string) (_ Entry, err error) {
	defer c.trace(&ctx, "Get")(&err)
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	return existing(c.read(ctx, key, keyRequest(http.MethodGet, "kv", key)))
}

// GetMany reads any number of keys at one point in time. It returns an entry for each, in order; see [Entry.Exists].
func (c *Client) GetMany(ctx context.Context, keys ...string) (_ []Entry, err error) {
	defer c.trace(&ctx, "GetMany")(&err)
	for _, key := range keys {
		if err := checkKey(key); err != nil {
			return nil, err
		}
	}
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	found, err := c.readTogether(ctx, distinct(keys))
	// The keys may not fit in one request, or the values in one response.
	if errors.Is(err, ErrInvalidArgument) {
		err = c.reader().restarting(ctx, func() (err error) {
			found, err = c.readFromSnapshot(ctx, distinct(keys))
			return err
		})
	}
	if err != nil {
		return nil, err
	}
	return inOrder(keys, found), nil
}

// GetTogether is another name for [Client.GetMany].
func (c *Client) GetTogether(ctx context.Context, keys ...string) ([]Entry, error) {
	return c.GetMany(ctx, keys...)
}

func inOrder(keys []string, found map[string]Entry) []Entry {
	entries := make([]Entry, len(keys))
	for i, key := range keys {
		entries[i] = found[key]
	}
	return entries
}

// Wait reads a key as soon as it exists.
func (c *Client) Wait(ctx context.Context, key string) (_ Entry, err error) {
	defer c.trace(&ctx, "Wait")(&err)
	ctx, cancel := c.untilClosed(ctx)
	defer cancel()
	req := keyRequest(http.MethodGet, "wait", key)
	req.lane, req.patient = urgent, true
	var entry Entry
	err = poll(ctx, func(until time.Time) (found bool, err error) {
		req.waitUntil = until
		entry, err = c.read(ctx, key, req)
		return entry.Exists, err
	})
	return entry, err
}

// Put stores a value, and returns its version. It accepts [IfVersion], [IfAbsent], [TTL], [KeepTTL] and
// [IdempotencyKey]. With the last, the version takes another read, and is 0 if that fails.
//
// Concurrent puts of small values without options share requests, unless [Config.OnCall] or [Config.WrapTransport] is
// set.
func (c *Client) Put(ctx context.Context, key string, value []byte, opts ...Option) (_ Version, err error) {
	defer c.trace(&ctx, "Put")(&err)
	o, err := collect(opts, optCondition, optTTL, optKeepTTL, optIdempotency)
	if err = cmp.Or(err, checkValue(value)); err != nil {
		return 0, err
	}
	value = bytes.Clone(value) // net/http and Resolve can read it after the call.
	if o.idempotencyKey != "" {
		return c.putOnce(ctx, key, mutation{kind: putKind, value: value, options: o})
	}
	ctx, cancel := c.bounded(ctx)
	defer cancel()
	alone := func() (Version, error) {
		req := keyRequest(http.MethodPut, "kv", key)
		req.body = value
		r, err := c.write(ctx, key, req, o)
		return r.Version, err
	}
	if len(opts) > 0 || c.puts == nil {
		return alone()
	}
	return c.puts.put(ctx, key, value, alone)
}

// PutJSON is like [Client.Put] with the JSON encoding of value. It fails with [ErrInvalidArgument] if it would drop a
// stored member that [Value.JSON] has ignored.
func (c *Client) PutJSON(ctx context.Context, key string, value any, opts ...Option) (Version, error) {
	data, err := encodeJSON(value)
	if err != nil {
		return 0, err
	}
	if isOutdated(value) {
		stored, err := c.Get(ctx, key)
		if errors.Is(err, ErrNotFound) {
			err = nil
		}
		if err = cmp.Or(err, checkReplaceable(stored, value)); err != nil {
			return 0, err
		}
	}
	return c.Put(ctx, key, data, opts...)
}

// Delete removes a key, if it exists. It accepts [IfVersion] and [IdempotencyKey].
func (c *Client) Delete(ctx context.Context, key string, opts ...Option) (err error) {
	defer c.trace(&ctx, "Delete")(&err)
	o, err := collect(opts, optCondition, optIdempotency)
	if err != nil {
		return err
	}
	if o.idempotencyKey != "" {
		return c.writeOnce(ctx, key, mutation{kind: deleteKind, options: o})
	}
	_, err = c.write(ctx, key, keyRequest(http.MethodDelete, "kv", key), o)
	return err
}

// Add adds to a counter, and returns the sum. It accepts [AtLeast], [AtMost], [TTL] and [IdempotencyKey]. With the
// last, it locks the key to learn the sum, so prefer [Tx.Add] for a busy key.
func (c *Client) Add(ctx context.Context, key string, delta int64, opts ...Option) (_ int64, err error) {
	defer c.trace(&ctx, "Add")(&err)
	o, err := collect(opts, optAtLeast, optAtMost, optTTL, optIdempotency)
	if err != nil {
		return 0, err
	}
	add := mutation{kind: addKind, delta: delta, options: o}
	if o.idempotencyKey != "" {
		return c.addOnce(ctx, key, add)
	}
	req := keyRequest(http.MethodPost, "add", key)
	req.json = add.addend()
	r, err := c.write(ctx, key, req, o)
	return r.Sum, err
}

// Touch gives a key a new TTL without changing its value, or fails with [ErrNotFound].
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration) (err error) {
	defer c.trace(&ctx, "Touch")(&err)
	o, err := collect([]Option{TTL(ttl)}, optTTL)
	if err == nil {
		_, err = c.write(ctx, key, keyRequest(http.MethodPost, "touch", key), o)
	}
	return err
}

// Persist removes a key's TTL, or fails with [ErrNotFound].
func (c *Client) Persist(ctx context.Context, key string) (err error) {
	defer c.trace(&ctx, "Persist")(&err)
	req := keyRequest(http.MethodPost, "touch", key)
	req.query.Set("persist", "true")
	_, err = c.write(ctx, key, req, options{})
	return err
}

func keyRequest(method, route, key string) request {
	return request{
		method: method,
		path:   "/v1/" + route + "/" + inURL(key),
		query:  url.Values{"key_encoding": {"base64url"}},
		route:  key,
	}
}

// read sends a request for a raw value. A missing key is not an error.
func (c *Client) read(ctx context.Context, key string, req request) (Entry, error) {
	if err := checkKey(key); err != nil {
		return Entry{}, err
	}
	resp, err := c.send(ctx, req)
	if errors.Is(err, ErrNotFound) {
		return Entry{Key: key}, nil
	} else if err != nil {
		return Entry{}, err
	}
	version, err := strconv.ParseUint(strings.Trim(resp.header.Get("Etag"), `W/"`), 10, 64)
	if err != nil {
		return Entry{}, errorf(ErrConfiguration, "the response of %s has no valid ETag: check the proxy", resp.node)
	}
	expiresMs, _ := strconv.ParseInt(resp.header.Get("Krita-Expires-At-Ms"), 10, 64) // absent without a TTL
	return Entry{Key: key, Value: resp.body, Exists: true, Version: Version(version), ExpiresAt: timeOf(expiresMs)}, nil
}

// readTogether reads distinct keys atomically.
func (c *Client) readTogether(ctx context.Context, keys []string) (map[string]Entry, error) {
	results, err := c.commit(ctx, batch{Operations: getOperations(keys)})
	entries := make(map[string]Entry, len(keys))
	for i, r := range results {
		entries[keys[i]] = r.entry(keys[i])
	}
	return entries, err
}

// readFromSnapshot reads distinct keys from a snapshot of their own.
func (c *Client) readFromSnapshot(ctx context.Context, keys []string) (map[string]Entry, error) {
	reads := newReadSet(c, plan{})
	defer reads.end()
	query := Range{slices.Min(keys), slices.Max(keys) + "\x00"}.inURL()
	query.Set("for_keys", "true")
	if err := reads.openSnapshot(ctx, query); err != nil {
		return nil, err
	}
	return reads.entries, reads.fetch(ctx, keys)
}

func (c *Client) write(ctx context.Context, key string, req request, o options) (result, error) {
	var r result
	if err := checkKey(key); err != nil {
		return r, err
	}
	req.write = true
	req.scoped = mayScope(key)
	req.ifVersion = o.ifVersion
	req.into = &r
	if o.ttl > 0 {
		req.query.Set("ttl", millis(o.ttl))
	} else if o.keepTTL {
		req.query.Set("keep_ttl", "true")
	}
	if err := c.do(ctx, req); err != nil {
		details(err).Key = key
		return result{}, err
	}
	return r, nil
}

// mayScope reports whether every cluster can store the record of a write next to this key.
func mayScope(key string) bool { return !strings.Contains(key, "{") }

func existing(entry Entry, err error) (Entry, error) {
	if err == nil && !entry.Exists {
		err = keyError(ErrNotFound, entry.Key, "the key does not exist")
	}
	return entry, err
}

func checkKey(key string) error {
	if key == "" || len(key) > maxKeyBytes {
		return errorf(ErrInvalidArgument, "a key must have 1 to %d bytes, not %d", maxKeyBytes, len(key))
	}
	return nil
}

func checkValue(value []byte) error {
	if len(value) > maxValueBytes {
		return errorf(ErrInvalidArgument, "a value must have at most %d bytes, not %d", maxValueBytes, len(value))
	}
	return nil
}
