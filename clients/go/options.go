package krita

import (
	"encoding/json"
	"reflect"
	"slices"
	"time"
	"unicode/utf8"
)

// An Option modifies a write or a transaction. Each method lists those that it accepts, and fails with
// [ErrInvalidArgument] for any other, or for two that set the same thing.
type Option struct {
	name  optionName
	apply func(*options)
}

type optionName string

const (
	optCondition   optionName = "IfVersion or IfAbsent"
	optTTL         optionName = "TTL"
	optKeepTTL     optionName = "KeepTTL"
	optAtLeast     optionName = "AtLeast"
	optAtMost      optionName = "AtMost"
	optIdempotency optionName = "IdempotencyKey"
	optFence       optionName = "Fence"
	optRequest     optionName = "ForRequest"
)

type options struct {
	ifVersion       *Version
	ttl             time.Duration
	keepTTL         bool
	atLeast, atMost *int64
	idempotencyKey  string
	fence           *Lock
	request         json.RawMessage // what the idempotency key stands for,
	writes          []operation     // or else these
	result          any             // points to what the marker stores
	invalid         error           // of ForRequest
}

// IfVersion makes a write fail with [ErrConditionFailed] unless the key has this version.
func IfVersion(v Version) Option { return Option{optCondition, func(o *options) { o.ifVersion = &v }} }

// IfAbsent makes a write fail with [ErrConditionFailed] if the key exists.
func IfAbsent() Option { return IfVersion(0) }

// TTL makes the key expire after d, which must be positive. An add uses it only if it creates the key.
func TTL(d time.Duration) Option { return Option{optTTL, func(o *options) { o.ttl = d }} }

// KeepTTL makes a put keep the key's deadline, which it otherwise removes.
func KeepTTL() Option { return Option{optKeepTTL, func(o *options) { o.keepTTL = true }} }

// AtLeast makes an add fail with [ErrOutOfBounds] if the sum is less than n.
func AtLeast(n int64) Option { return Option{optAtLeast, func(o *options) { o.atLeast = &n }} }

// AtMost makes an add fail with [ErrOutOfBounds] if the sum is greater than n.
func AtMost(n int64) Option { return Option{optAtMost, func(o *options) { o.atMost = &n }} }

// IdempotencyKey lets at most one call with this key commit, in any process and any language. The others fail with
// [ErrAlreadyApplied], so the call can be repeated after a crash or an unknown outcome. A call that fails does not
// use up the key, which has 1 to 255 bytes of UTF-8.
//
// The call stores a marker together with its writes; see [Config.IdempotencyPrefix] and [Config.IdempotencyTTL].
func IdempotencyKey(key string) Option {
	return Option{optIdempotency, func(o *options) { o.idempotencyKey = key }}
}

// ForRequest names the request that a transaction with an [IdempotencyKey] carries out. The function sets what result
// points to, and the commit stores that as JSON. A repeat sets it again and returns nil, without running the function.
// A different request fails with [ErrKeyReused].
func ForRequest(request, result any) Option {
	return Option{optRequest, func(o *options) {
		o.result = result
		o.request, o.invalid = encodeJSON(request)
		if v := reflect.ValueOf(result); request == nil || v.Kind() != reflect.Pointer || v.IsNil() {
			o.invalid = errorf(ErrInvalidArgument, "ForRequest needs a request, and a pointer to the result")
		}
	}}
}

// Fence makes a transaction fail with [ErrLockLost] unless the lock is still held at the commit.
func Fence(lock *Lock) Option { return Option{optFence, func(o *options) { o.fence = lock }} }

// collect validates options. An empty argument is an error, because ignoring it would silently drop a guarantee.
func collect(opts []Option, accepted ...optionName) (options, error) {
	var o options
	for i, opt := range opts {
		if !slices.Contains(accepted, opt.name) {
			return o, errorf(ErrInvalidArgument, "this call does not accept the option %s", opt.name)
		}
		opt.apply(&o)
		switch {
		case slices.ContainsFunc(opts[:i], func(earlier Option) bool { return earlier.name == opt.name }):
			return o, errorf(ErrInvalidArgument, "the option %s must not be repeated", opt.name)
		case opt.name == optTTL && o.ttl <= 0:
			return o, errorf(ErrInvalidArgument, "a TTL must be positive")
		case o.ttl > 0 && o.keepTTL:
			return o, errorf(ErrInvalidArgument, "pass at most one of TTL and KeepTTL")
		case opt.name == optFence && o.fence == nil:
			return o, errorf(ErrInvalidArgument, "the lock of a Fence must not be nil")
		case opt.name == optIdempotency:
			if key := o.idempotencyKey; key == "" || len(key) > 255 || !utf8.ValidString(key) {
				return o, errorf(ErrInvalidArgument, "an idempotency key must have 1 to 255 bytes of UTF-8")
			}
		}
	}
	if o.result != nil && o.idempotencyKey == "" {
		return o, errorf(ErrInvalidArgument, "ForRequest needs an IdempotencyKey")
	}
	return o, o.invalid
}

func countTrue(conditions ...bool) (n int) {
	for _, holds := range conditions {
		if holds {
			n++
		}
	}
	return n
}
