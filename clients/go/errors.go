package krita

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"
)

// A Code is the stable name of an error. Test for one with [errors.Is]. The manual lists further codes, which need no
// constant: errors.Is(err, krita.Code("RATE_LIMITED")).
type Code string

// The codes that applications commonly handle.
const (
	ErrNotFound         Code = "NOT_FOUND"         // The key does not exist.
	ErrConditionFailed  Code = "CONDITION_FAILED"  // IfVersion or IfAbsent did not hold.
	ErrOutOfBounds      Code = "OUT_OF_BOUNDS"     // A sum would violate AtLeast or AtMost.
	ErrIntegerOverflow  Code = "INTEGER_OVERFLOW"  // A sum would not fit in an int64.
	ErrNotJSON          Code = "NOT_JSON"          // The value to patch is not JSON.
	ErrNotAnInteger     Code = "NOT_AN_INTEGER"    // The value is not an int64 in decimal text.
	ErrUniqueViolation  Code = "UNIQUE_VIOLATION"  // Another key has this value in a unique index.
	ErrQuotaExceeded    Code = "QUOTA_EXCEEDED"    // The prefix has used up its storage quota.
	ErrQueueFull        Code = "QUEUE_FULL"        // The queue has reached its maximum depth.
	ErrJobLost          Code = "JOB_LOST"          // The claim on the job has ended.
	ErrLockHeld         Code = "LOCK_HELD"         // Another holder has the lock.
	ErrLockLost         Code = "LOCK_LOST"         // The lock has expired, or was released or deleted.
	ErrHistoryGone      Code = "HISTORY_GONE"      // The watch must start again with the initial state.
	ErrSnapshotEnded    Code = "SNAPSHOT_ENDED"    // The snapshot has ended, or lacks a shard. See PerKey.
	ErrInvalidArgument  Code = "INVALID_ARGUMENT"  // The call is invalid, or exceeds a limit.
	ErrUnauthenticated  Code = "UNAUTHENTICATED"   // The token is missing or invalid.
	ErrPermissionDenied Code = "PERMISSION_DENIED" // The token lacks a permission, or the cluster is read-only.
	ErrConfiguration    Code = "CONFIGURATION"     // The connection settings are wrong.
	ErrClosed           Code = "CLOSED"            // The client or the watch is closed.
	ErrConflict         Code = "CONFLICT"          // The transaction conflicted until its deadline.
	ErrAlreadyApplied   Code = "ALREADY_APPLIED"   // An earlier call has committed with this IdempotencyKey.
	ErrKeyReused        Code = "KEY_REUSED"        // The IdempotencyKey was used for a different request.

	// ErrUnavailable matches every error whose Retry is set, such as an outage, overload or a timeout.
	ErrUnavailable Code = "UNAVAILABLE"

	// ErrOutcomeUnknown means that the write may have been applied, or may still be. Pass the error to
	// [Client.Resolve], or repeat the call with the same [IdempotencyKey]. It matches no other Code, but it can
	// match the error of a context, so test for it first.
	ErrOutcomeUnknown Code = "UNKNOWN_OUTCOME"
)

const (
	errCanceled     Code = "CANCELED"
	errDeadline     Code = "DEADLINE_EXCEEDED"
	errOverloaded   Code = "OVERLOADED"
	errWrongCluster Code = "WRONG_CLUSTER"
)

func (c Code) Error() string { return "krita: " + string(c) }

// An Outcome states what has become of a failed write.
type Outcome string

// The outcomes. The first two both mean that the call was not applied, and never will be.
const (
	OutcomeNeverApplied      Outcome = "never_applied"       // The data has rejected the write.
	OutcomeAttemptNotApplied Outcome = "attempt_not_applied" // No attempt was executed.
	OutcomeUnknown           Outcome = "unknown"             // See ErrOutcomeUnknown.
)

// A reason says why an error is OVERLOADED or UNAVAILABLE.
type reason string

const (
	reasonConflict  reason = "conflict"
	reasonLostShard reason = "lost_shard"
)

// An Error has the details of a failed call. Obtain it with [errors.As].
type Error struct {
	Code       Code
	Message    string
	Action     string        // advice for a person
	Outcome    Outcome       // what has become of the call's writes
	Retry      bool          // repeating the call is safe, and may succeed
	RetryAfter time.Duration // the delay that the cluster suggests, or 0

	Key            string  // the key that the error concerns, if known
	CurrentVersion Version // for ErrConditionFailed; for ErrAlreadyApplied, that of the first commit
	Result         Value   // for ErrAlreadyApplied: the first result as JSON, if the marker has one
	Index          string  // for ErrUniqueViolation
	ReadOnly       bool    // for ErrPermissionDenied: the cluster is a standby
	LockHeld       bool    // for ErrInvalidArgument: the key is a held lock; the error matches ErrLockHeld too

	status     int    // of the HTTP response, or 0
	operation  *int   // the position in the batch
	contended  bool   // the request failed while it waited for a lock
	reason     reason // the field cause of the node's error
	cause      error
	unresolved *call // what Resolve continues
}

func (e *Error) Error() string {
	text := "krita: " + e.Message
	if e.Key != "" {
		text += fmt.Sprintf(" (key %.100q)", e.Key)
	}
	if !strings.Contains(e.Message, e.Action) {
		text += "; " + e.Action
	}
	return text
}

// Is reports whether target is the error's [Code].
func (e *Error) Is(target error) bool {
	return target == e.Code || target == ErrUnavailable && e.Retry || target == ErrLockHeld && e.LockHeld
}

// Unwrap returns the underlying error, such as that of the context.
func (e *Error) Unwrap() error { return e.cause }

// shed reports whether a node lacked capacity. A conflict has the same code.
func (e *Error) shed() bool {
	return e.Code == errOverloaded && e.reason != reasonConflict
}

// keyIsUsed reports whether another call has committed with this call's idempotency key.
func (e *Error) keyIsUsed() bool { return e.Code == ErrAlreadyApplied || e.Code == ErrKeyReused }

// atLimit reports whether one of Krita's own limits has rejected the call.
func (e *Error) atLimit() bool {
	return e.status == http.StatusTooManyRequests || e.status == http.StatusInsufficientStorage
}

// details returns the Error in err's chain, or an empty one.
func details(err error) *Error {
	var e *Error
	if errors.As(err, &e) {
		return e
	}
	return &Error{}
}

// errorf returns an error that the client has found itself. The format may wrap one cause with %w.
func errorf(code Code, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	return &Error{
		Code:    code,
		Message: err.Error(),
		Outcome: OutcomeAttemptNotApplied,
		Retry:   code == ErrUnavailable || code == errDeadline || code == ErrConflict,
		cause:   errors.Unwrap(err),
	}
}

// keyError returns an error that the state of a key has caused.
func keyError(code Code, key, message string) *Error {
	return &Error{Code: code, Message: message, Outcome: OutcomeNeverApplied, Key: key}
}

// interrupted returns the error for a context that has ended.
func interrupted(ctx context.Context) *Error {
	switch {
	case errors.Is(context.Cause(ctx), ErrClosed):
		return errorf(ErrClosed, "the client or the watch is closed")
	case errors.Is(context.Cause(ctx), ErrLockLost):
		return errorf(ErrLockLost, "the lock is not held: %w", ctx.Err())
	case errors.Is(context.Cause(ctx), ErrJobLost):
		return errorf(ErrJobLost, "the claim on the job has ended: %w", ctx.Err())
	case errors.Is(ctx.Err(), context.Canceled):
		return errorf(errCanceled, "%w", ctx.Err())
	default:
		return errorf(errDeadline, "%w", ctx.Err())
	}
}
