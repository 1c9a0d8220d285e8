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

	validates  bool                // its failure means that something that was read has changed
	onlyChecks bool                // a once that stores nothing
	settles    *Job                // the job whose claim it ends
	onCommit   func(result result) // optional
}

func (op operation) MarshalJSON() ([]byte, error) { return json.Marshal(object{op.name: op.fields}) }

func (op operation) writes() bool {
	return op.name != "get" && op.name != "check" && op.name != "check_range" && !op.onlyChecks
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
	ResultJSON     string  `json:"result_json"`
	Operation      *int    `json:"operation"`
	Contended      bool    `json:"contended"`
}

func (w *wireError) decode(status int) *Error {
	outcome := w.Outcome
	if outcome != OutcomeNeverApplied && outcome != OutcomeAttemptNotApplied {
		outcome = OutcomeUnknown
	}
	return &Error{
		Code:           w.Name,
		Message:        w.Message,
		Action:         w.Action,
		Outcome:        outcome,
		Retry:          w.Retry,
		RetryAfter:     time.Duration(w.RetryAfterMs) * time.Millisecond,
		Key:            string(w.Key),
		CurrentVersion: w.CurrentVersion,
		Result:         append(Value(nil), w.ResultJSON...),
		Index:          w.Index,
		ReadOnly:       w.ReadOnly,
		LockHeld:       w.LockHeld,
		status:         status,
		operation:      w.Operation,
		contended:      w.Contended,
		reason:         w.Cause,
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
