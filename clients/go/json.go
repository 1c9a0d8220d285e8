package krita

// JSON for the application's values. A write fails rather than lose part of a value.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strconv"
	"strings"
	"sync"
)

// outdated holds the types that were read from a value with members that they lack. Only their puts read the stored
// value first.
var outdated sync.Map

// JSON is like [json.Unmarshal], but rounds no number: an interface receives a [json.Number].
func (v Value) JSON(target any) error {
	if err := v.decode(target); err != nil {
		return fmt.Errorf("krita: cannot decode the value: %w", err)
	}
	if !isOutdated(target) && v.ignoredMember(target) != "" {
		outdated.Store(baseType(target), true)
	}
	return nil
}

func (v Value) decode(target any) error {
	decoder := json.NewDecoder(bytes.NewReader(v))
	decoder.UseNumber()
	if err := decoder.Decode(target); err != nil {
		return err
	}
	if _, err := decoder.Token(); !errors.Is(err, io.EOF) {
		return errors.New("data follows the JSON text")
	}
	return nil
}

func baseType(value any) reflect.Type {
	kind := reflect.TypeOf(value)
	for kind != nil && kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	return kind
}

func isOutdated(value any) bool {
	_, found := outdated.Load(baseType(value))
	return found
}

// ignoredMember names a member of v that decoded, which was read from v, neither reads nor writes. It looks only at
// what the type does, so it also covers a type with its own MarshalJSON or UnmarshalJSON.
func (v Value) ignoredMember(decoded any) (ignored string) {
	// The type's own methods may panic on a value that the program would never give them.
	defer func() { _ = recover() }()
	var stored, known any
	data, err := json.Marshal(decoded)
	if err != nil || bytes.Equal(data, v) || v.decode(&stored) != nil || Value(data).decode(&known) != nil {
		return ""
	}
	probed := map[string]bool{}
	visitMissing(stored, known, func(parent map[string]any, name string) {
		member, id := parent[name], fmt.Sprint(name, ":", parent[name])
		if ignored != "" || probed[id] {
			return
		}
		// The type also omits an alias or an empty field. But it reads those, and so rejects or keeps nonsense in them.
		const marker = "krita-probe"
		parent[name] = []any{[]any{marker}, 0}
		probe, _ := json.Marshal(stored)
		parent[name], probed[id] = member, true
		if target := reflect.New(baseType(decoded)).Interface(); Value(probe).decode(target) == nil {
			if kept, _ := json.Marshal(target); !bytes.Contains(kept, []byte(marker)) {
				ignored = strconv.Quote(name)
			}
		}
	})
	return ignored
}

// visitMissing visits the members of stored that known lacks. Like encoding/json, it prefers a name's exact case.
func visitMissing(stored, known any, visit func(parent map[string]any, name string)) {
	elements, _ := stored.([]any)
	knownElements, _ := known.([]any)
	for i := range min(len(elements), len(knownElements)) {
		visitMissing(elements[i], knownElements[i], visit)
	}
	members, _ := stored.(map[string]any)
	knownMembers, isObject := known.(map[string]any)
	for name, member := range members {
		match, found := knownMembers[name]
		for other, value := range knownMembers {
			if found {
				break
			}
			match, found = value, strings.EqualFold(name, other)
		}
		if found {
			visitMissing(member, match, visit)
		} else if isObject {
			visit(members, name)
		}
	}
}

// checkReplaceable fails if the type of value can read the stored value, but only by ignoring a member.
func checkReplaceable(stored Entry, value any) error {
	if target := reflect.New(baseType(value)).Interface(); stored.Value.decode(target) == nil {
		if name := stored.Value.ignoredMember(target); name != "" {
			return keyError(ErrInvalidArgument, stored.Key,
				fmt.Sprintf("cannot write a %T without losing the member %s; declare it, or use a patch", value, name))
		}
	}
	return nil
}

func encodeJSON(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	// Marshal writes this escape for invalid UTF-8, and not for the character U+FFFD.
	replacement := []byte(`\ufffd`)
	if bytes.Contains(data, replacement) && bytes.Contains(bytes.ReplaceAll(data, []byte(`\\`), nil), replacement) {
		err = errors.New("a string is not valid UTF-8; use []byte")
	}
	if err != nil {
		return nil, errorf(ErrInvalidArgument, "cannot encode JSON: %w", err)
	}
	return data, nil
}
