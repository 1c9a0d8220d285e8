package krita

// JSON for the application's values. A write fails rather than lose part of a value.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"sync"
)

// outdated holds the types that were read from a value with members that they lack. Only their puts read the stored
// value first.
var outdated sync.Map

// JSON is like [json.Unmarshal], but rounds no number: an interface receives a [json.Number].
func (v Value) JSON(target any) error {
	if v.decode(target, (*json.Decoder).DisallowUnknownFields) == nil {
		return nil
	}
	if err := v.decode(target, (*json.Decoder).UseNumber); err != nil {
		return fmt.Errorf("krita: cannot decode the value: %w", err)
	}
	outdated.Store(baseType(target), true)
	return nil
}

func (v Value) decode(target any, configure func(*json.Decoder)) error {
	decoder := json.NewDecoder(bytes.NewReader(v))
	decoder.UseNumber()
	configure(decoder)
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

// checkReplaceable fails if the type of value can read the stored value, but only by ignoring a member.
func checkReplaceable(stored Entry, value any, data Value) error {
	target := reflect.New(baseType(value)).Interface()
	strict := (*json.Decoder).DisallowUnknownFields
	err := stored.Value.decode(target, strict)
	// A type can also write members that it does not read, such as a computed one.
	if err == nil || stored.Value.JSON(target) != nil || data.decode(target, strict) != nil {
		return nil
	}
	return keyError(ErrInvalidArgument, stored.Key,
		fmt.Sprintf("cannot write a %T without losing a stored member: %v; declare it, or use a patch", value, err))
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
