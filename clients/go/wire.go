package krita

// This file has the JSON forms that several routes of the REST API share. Keys and values always travel as base64.

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"strconv"
	"time"
)

// An object is a request body whose members vary.
type object map[string]any

// An operation is one element of a batch.
type operation struct {
	name   string
	fields any
	key    string // empty for a range, a job or a spread add
	start  string // of a range
	size   int    // the length of a put's value

	validates bool                // its failure means that something that was read has changed
	settles   *Job                // the job whose claim it ends
	onCommit  func(result result) // optional
}

func (op operation) MarshalJSON() ([]byte, error) { return json.Marshal(object{op.name: op.fields}) }

func (op operation) writes() bool {
	return op.name != "get" && op.name != "check" && op.name != "check_range"
}

func keyOperation(name, key string, fields object) operation {
	fields["key_base64"] = []byte(key)
	return operation{name: name, fields: fields, key: key}
}

func getOperations(keys []string) []operation {
	ops := make([]operation, len(keys))
	for i, key := range keys {
		ops[i] = keyOperation("get", key, object{})
	}
	return ops
}

type batch struct {
	Operations  []operation `json:"operations"`
	Atomic      bool        `json:"atomic,omitempty"`
	LockToken   string      `json:"lock_token,omitempty"`
	Coordinator []byte      `json:"coordinator_key_base64,omitempty"`
	Anchor      []byte      `json:"anchor_key_base64,omitempty"`
}

// A batchReply accepts only a response with a result for each operation.
type batchReply struct {
	expected int
	results  []result
}

func (b *batchReply) UnmarshalJSON(data []byte) error {
	var reply struct{ Results []result }
	if err := json.Unmarshal(data, &reply); err != nil {
		return err
	}
	if b.results = reply.Results; len(b.results) != b.expected {
		return errors.New("wrong number of results")
	}
	return nil
}

// A result is the response to an operation, or an item of a page.
type result struct {
	Key      []byte     `json:"key_base64"`
	Value    []byte     `json:"value_base64"`
	Version  Version    `json:"version"`
	Sum      int64      `json:"sum"`
	Stale    bool       `json:"stale"`
	JobID    string     `json:"job_id"`
	Error    *wireError `json:"error"`
	Deadline struct {
		AtMs int64 `json:"at_ms"`
	} `json:"deadline"`
}

func (r result) entry(key string) Entry {
	return Entry{
		Key:       key,
		Value:     r.Value,
		Exists:    r.Version != 0,
		Version:   r.Version,
		ExpiresAt: timeOf(r.Deadline.AtMs),
	}
}

type wireError struct {
	Number         int     `json:"code"`
	Name           Code    `json:"name"`
	Message        string  `json:"message"`
	Action         string  `json:"action"`
	Retry          bool    `json:"retry"`
	Outcome        Outcome `json:"outcome"`
	Cause          reason  `json:"cause"`
	RetryAfterMs   int64   `json:"retry_after_ms"`
	Key            []byte  `json:"key_base64"`
	CurrentVersion Version `json:"current_version"`
	Index          string  `json:"index"`
	ReadOnly       bool    `json:"read_only"`
	LockHeld       bool    `json:"lock_held"`
	Operation      *int    `json:"operation"`
	Contended      bool    `json:"contended"`
	KeyReused      bool    `json:"idempotency_key_reused"`
	LogTimeMs      int64   `json:"log_time_ms"`
}

func (w *wireError) decode(status int) *Error {
	retry, outcome := w.Retry, w.Outcome
	if outcome == "" {
		retry, outcome = w.legacyRule()
	} else if outcome != OutcomeNeverApplied && outcome != OutcomeAttemptNotApplied {
		outcome = OutcomeUnknown
	}
	return &Error{
		Code:           w.Name,
		Message:        w.Message,
		Action:         w.Action,
		Outcome:        outcome,
		Retry:          retry,
		RetryAfter:     time.Duration(w.RetryAfterMs) * time.Millisecond,
		Key:            string(w.Key),
		CurrentVersion: w.CurrentVersion,
		Index:          w.Index,
		ReadOnly:       w.ReadOnly,
		LockHeld:       w.LockHeld,
		status:         status,
		operation:      w.Operation,
		contended:      w.Contended,
		reason:         w.reason(),
	}
}

// reason returns the error's cause. A node before release 0.4.0 shows it only by the delay that it suggests.
func (w *wireError) reason() reason {
	switch {
	case w.Cause != "":
		return w.Cause
	case w.Name == errOverloaded && w.RetryAfterMs <= 10:
		return reasonConflict
	case w.Name == errOverloaded:
		return reasonCapacity
	case w.Name == ErrUnavailable && w.RetryAfterMs >= 1000:
		return reasonLostShard
	default:
		return ""
	}
}

// legacyRule stands in for the fields that nodes of earlier releases do not send. It never needs a new code.
func (w *wireError) legacyRule() (retry bool, outcome Outcome) {
	if w.KeyReused {
		return false, OutcomeUnknown
	}
	switch w.Number {
	case 5, 16, 17, 18, 20, 22, 23, 24, 25:
		return false, OutcomeNeverApplied
	case 6, 7, 8, 10, 12, 13, 21, 27:
		return true, OutcomeAttemptNotApplied
	case 0, 1, 2, 3, 4, 15, 19, 26:
		return false, OutcomeAttemptNotApplied
	case 9:
		return w.RetryAfterMs > 0, OutcomeAttemptNotApplied
	case 11:
		return w.LogTimeMs == 0, OutcomeUnknown
	default:
		return false, OutcomeUnknown
	}
}

// inURL encodes a key so that no proxy normalizes it.
func inURL(key string) string { return base64.RawURLEncoding.EncodeToString([]byte(key)) }

// inBody encodes a value. Package json would turn a nil slice into null.
func inBody(value []byte) string { return base64.StdEncoding.EncodeToString(value) }

// millis formats a duration. It rounds up, so that a short one does not become zero.
func millis(d time.Duration) string {
	ms := d.Milliseconds()
	if d%time.Millisecond > 0 {
		ms++
	}
	return strconv.FormatInt(ms, 10) + "ms"
}

func timeOf(unixMs int64) time.Time {
	if unixMs == 0 {
		return time.Time{}
	}
	return time.UnixMilli(unixMs)
}

func encodeJSON(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	if err != nil {
		return nil, errorf(ErrInvalidArgument, "cannot encode JSON: %w", err)
	}
	return data, nil
}
