package krita

// A commit has one operation per key. This file folds a transaction's writes of a key into that operation.

import (
	"slices"
	"strconv"
)

// A mutationKind is the name of an operation.
type mutationKind string

const (
	putKind    mutationKind = "put"
	deleteKind mutationKind = "delete"
	addKind    mutationKind = "add"
)

type mutation struct {
	kind  mutationKind
	value []byte
	delta int64
	options
}

func (m mutation) addend() object {
	fields := object{"delta": m.delta}
	if m.atLeast != nil {
		fields["at_least"] = *m.atLeast
	}
	if m.atMost != nil {
		fields["at_most"] = *m.atMost
	}
	return fields
}

func (m mutation) operation(key string) operation {
	fields := object{}
	switch m.kind {
	case addKind:
		fields = m.addend()
		fields["return_value"] = false
	case putKind:
		fields["value_base64"] = inBody(m.value)
		if m.keepTTL {
			fields["keep_ttl"] = true
		}
	case deleteKind:
	}
	if m.ttl > 0 {
		fields["ttl"] = millis(m.ttl)
	}
	if m.ifVersion != nil {
		fields["if_version"] = *m.ifVersion
	}
	op := keyOperation(string(m.kind), key, fields)
	op.size = len(m.value)
	return op
}

// entry returns the state that a put or a delete leaves.
func (m mutation) entry(key string) Entry {
	return Entry{Key: key, Value: m.value, Exists: m.kind == putKind}
}

// sum evaluates an add as the cluster would.
func (m mutation) sum(before Entry) ([]byte, error) {
	n, err := before.Int()
	if err != nil {
		return nil, err
	}
	n, ok := checkedAdd(n, m.delta)
	if !ok {
		return nil, keyError(ErrIntegerOverflow, before.Key, "the sum does not fit in 64 bits")
	}
	if m.atLeast != nil && n < *m.atLeast || m.atMost != nil && n > *m.atMost {
		return nil, keyError(ErrOutOfBounds, before.Key, "the sum would violate a bound")
	}
	return strconv.AppendInt(nil, n, 10), nil
}

// then combines two adds. The result is within its bounds if and only if both sums are within theirs.
func (m mutation) then(next mutation) (combined mutation, ok bool) {
	m.delta, ok = checkedAdd(m.delta, next.delta)
	tighten := func(earlier, later *int64, tighter func([]int64) int64) *int64 {
		if earlier == nil {
			return later
		}
		bound, fits := checkedAdd(*earlier, next.delta)
		ok = ok && fits
		if later != nil {
			bound = tighter([]int64{bound, *later})
		}
		return &bound
	}
	m.atLeast = tighten(m.atLeast, next.atLeast, slices.Max)
	m.atMost = tighten(m.atMost, next.atMost, slices.Min)
	return m, ok && (m.atLeast == nil || m.atMost == nil || *m.atLeast <= *m.atMost)
}

// A buffer is the writes of one key, in order.
type buffer []mutation

// needsStored reports whether apply depends on the stored entry.
func (b buffer) needsStored() bool { return len(b) == 0 || b[0].kind == addKind }

// apply returns the unconditional put or delete that has the effect of all writes.
func (b buffer) apply(key string, stored Entry) (mutation, error) {
	state := mutation{kind: deleteKind, value: stored.Value, options: options{keepTTL: true}}
	if stored.Exists {
		state.kind = putKind
	}
	for _, m := range b {
		if m.kind == addKind {
			sum, err := m.sum(state.entry(key))
			if err != nil {
				return mutation{}, err
			}
			m.kind, m.value, m.keepTTL = putKind, sum, state.kind == putKind
		}
		state.kind, state.value = m.kind, m.value
		if !m.keepTTL {
			state.options = options{ttl: m.ttl}
		}
	}
	return state, nil
}

// blind returns one write with the effect of all, if that is possible without reading the key.
func (b buffer) blind(key string) (m mutation, ok bool) {
	if !b.needsStored() {
		m, err := b.apply(key, Entry{})
		m.ifVersion = b[0].ifVersion
		return m, err == nil && !slices.ContainsFunc(b[1:], func(m mutation) bool { return m.ifVersion != nil })
	}
	m = b[0]
	for _, next := range b[1:] {
		if m, ok = m.then(next); !ok || next.kind != addKind {
			return m, false
		}
	}
	return m, true
}

// after returns one write with the effect of all, on the condition that the key is still as it was read.
func (b buffer) after(stored Entry) (mutation, error) {
	for _, m := range b {
		if m.ifVersion != nil && *m.ifVersion != stored.Version {
			e := keyError(ErrConditionFailed, stored.Key, "the condition of a write does not hold")
			e.CurrentVersion = stored.Version
			return mutation{}, e
		}
	}
	m, err := b.apply(stored.Key, stored)
	m.ifVersion = &stored.Version
	return m, err
}

func checkedAdd(a, b int64) (sum int64, ok bool) {
	sum = a + b
	return sum, sum > a == (b > 0)
}
