// Conformance is the driver of the conformance suite in tests/tests/processes/conformance. It runs each JSON command
// on stdin concurrently, and prints its reply. It only translates, and uses only the public API.
package main

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"log"
	"os"
	"sync"
	"time"

	"krita.internal/krita"
)

type object = map[string]any

// A command is also a step of a transaction.
type command struct {
	ID                                                 int64
	Session, Op, Token, To                             string
	Key, Value, Prefix, Where, After, Put, Queue, Body string
	Hex, Fenced, Cancelable, Settle, Fail              bool
	TTL, Visibility                                    float64
	Timeout                                            *float64
	Concurrency                                        int
	Profile, Name, Field, Cursor                       string
	Reverse, Unique, Queues, Stop                      bool
	Limit                                              int
	Steps                                              []command
	Delta                                              json.Number

	AtLeast        json.Number     `json:"at_least"`
	IfVersion      *krita.Version  `json:"if_version"`
	IdempotencyKey *string         `json:"idempotency_key"`
	Request        json.RawMessage `json:"request"`
	TokenFile      string          `json:"token_file"`
	PerKey         bool            `json:"per_key"`
	OnlyToken      string          `json:"only_token"`
}

func main() {
	sessions := map[string]*session{}
	var printing sync.Mutex
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var c command
		if err := input.Decode(&c); err != nil {
			log.Fatal(err)
		}
		s := sessions[c.Session]
		if s == nil {
			s = newSession()
			sessions[c.Session] = s
		}
		go func() {
			result, err := s.run(c.decoded())
			reply := object{"id": c.ID, "result": result}
			if err != nil {
				reply = object{"id": c.ID, "error": describe(c, err)}
			}
			if errors.Is(err, krita.ErrOutcomeUnknown) {
				s.unknown.Store(&err)
			}
			printing.Lock()
			defer printing.Unlock()
			must(os.Stdout.Write(append(must(json.Marshal(reply)), '\n')))
		}()
	}
}

var classes = []struct {
	err  error
	name string
}{
	{krita.ErrOutcomeUnknown, "OutcomeUnknown"},
	{context.Canceled, "Canceled"},
	{krita.ErrUnauthenticated, "AccessError"},
	{krita.ErrPermissionDenied, "AccessError"},
	{krita.ErrConditionFailed, "ConditionFailed"},
	{krita.ErrOutOfBounds, "OutOfBounds"},
	{krita.ErrNotAnInteger, "NotAnInteger"},
	{krita.ErrIntegerOverflow, "IntegerOverflow"},
	{krita.ErrUniqueViolation, "UniqueViolation"},
	{krita.ErrSnapshotEnded, "SnapshotEnded"},
	{krita.ErrConfiguration, "ConfigurationError"},
	{krita.ErrJobLost, "JobLost"},
	{krita.ErrLockLost, "LockLost"},
	{krita.ErrQueueFull, "QueueFull"},
	{krita.ErrAlreadyApplied, "AlreadyApplied"},
	{krita.ErrKeyReused, "KeyReused"},
	{krita.ErrInvalidArgument, "RequestError"},
	{krita.ErrUnavailable, "UnavailableError"},
	{krita.ErrClosed, "UnavailableError"},
}

func describe(c command, err error) object {
	name := "unexpected"
	for _, class := range classes {
		if errors.Is(err, class.err) {
			name = class.name
			break
		}
	}
	if name == "ConditionFailed" && c.Op == "transact" {
		name = "WriteConditionFailed"
	}
	if name == "UniqueViolation" && c.Op == "create_index" {
		name = "IndexBuildFailed"
	}
	e := &krita.Error{}
	errors.As(err, &e)
	return object{
		"class": name, "message": err.Error(), "key": e.Key, "index": e.Index, "current_version": e.CurrentVersion,
		"lock_held": e.LockHeld,
	}
}

func (c command) decoded() command {
	if c.Hex {
		for _, field := range []*string{&c.Key, &c.Value, &c.Prefix} {
			*field = string(must(hex.DecodeString(*field)))
		}
	}
	return c
}

func (c command) encode(data []byte) string {
	if c.Hex {
		return hex.EncodeToString(data)
	}
	return string(data)
}

func (c command) value(entry krita.Entry, err error) (any, error) {
	if err != nil {
		return nil, except(err, krita.ErrNotFound)
	}
	return c.encode(entry.Value), nil
}

func (c command) pair(entry krita.Entry) any {
	return []string{c.encode([]byte(entry.Key)), c.encode(entry.Value)}
}

func (c command) options() (opts []krita.Option) {
	if c.IfVersion != nil {
		opts = append(opts, krita.IfVersion(*c.IfVersion))
	}
	if c.AtLeast != "" {
		opts = append(opts, krita.AtLeast(must(c.AtLeast.Int64())))
	}
	if c.IdempotencyKey != nil {
		opts = append(opts, krita.IdempotencyKey(*c.IdempotencyKey))
	}
	return opts
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

func except(err, expected error) error {
	if errors.Is(err, expected) {
		return nil
	}
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
