package krita

// The digest by which an idempotency key recognizes its request. All clients follow the format in
// docs/internals/client_rules.md.

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// A description is what a call writes, or the request of a transaction.
type description struct {
	kind, key, detail string
	payload           []byte
}

func (d description) digest() string {
	text := fmt.Appendf(nil, "%d:%s%d:%s%d:%s", len(d.kind), d.kind, len(d.key), d.key, len(d.detail), d.detail)
	var value any
	if utf8.Valid(d.payload) && Value(d.payload).JSON(&value) == nil {
		text = appendCanonical(text, value)
	} else {
		text = fmt.Appendf(text, "%d:%s", len(d.payload), d.payload)
	}
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

func appendCanonical(text []byte, value any) []byte {
	switch v := value.(type) {
	case map[string]any:
		text = append(text, '{')
		for _, name := range slices.SortedFunc(maps.Keys(v), func(a, b string) int {
			return slices.Compare(utf16.Encode([]rune(a)), utf16.Encode([]rune(b)))
		}) {
			text = appendCanonical(appendCanonical(text, name), v[name])
		}
		return append(text, '}')
	case []any:
		text = append(text, '[')
		for _, item := range v {
			text = appendCanonical(text, item)
		}
		return append(text, ']')
	case string:
		return fmt.Appendf(text, "s%d:%s", len(v), v)
	case json.Number:
		mantissa, power, _ := strings.Cut(strings.ToLower(string(v)), "e")
		whole, fraction, _ := strings.Cut(mantissa, ".")
		digits := strings.TrimLeft(whole+fraction, "-0")
		exponent, _ := strconv.Atoi(power) // 0 if there is none
		sign := '+'
		if digits == "" {
			return append(text, "+e0;"...)
		} else if v[0] == '-' {
			sign = '-'
		}
		return fmt.Appendf(text, "%c%se%d;", sign, strings.TrimRight(digits, "0"), exponent+len(digits)-len(fraction))
	case bool:
		return strconv.AppendBool(text, v)
	default:
		return append(text, "null"...)
	}
}
