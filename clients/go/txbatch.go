package krita

// A batch first fetches what its steps need, concurrently. It then runs the steps in order, on what it has fetched.

import (
	"bytes"
	"cmp"
	"encoding/json"
	"slices"
)

// A Step is one part of [Tx.Batch].
type Step struct {
	kind      stepKind
	key       string
	selection selection
	patch     []byte
	creates   bool
	invalid   error
}

type stepKind int

const (
	getStep stepKind = iota
	forUpdateStep
	unvalidatedStep
	scanStep
	patchStep
)

// GetStep is [Tx.Get] in a batch.
func GetStep(key string) Step { return Step{kind: getStep, key: key} }

// GetForUpdateStep is [Tx.GetForUpdate] in a batch.
func GetForUpdateStep(key string) Step { return Step{kind: forUpdateStep, key: key} }

// GetUnvalidatedStep is [Tx.GetUnvalidated] in a batch.
func GetUnvalidatedStep(key string) Step { return Step{kind: unvalidatedStep, key: key} }

// ScanStep is [Tx.Scan] in a batch.
func ScanStep(r Range, opts ...ScanOption) Step {
	return Step{kind: scanStep, selection: newSelection(r, nil, opts)}
}

// PatchStep reads a key, and writes it back with a JSON merge patch (RFC 7396) applied: objects are merged, and null
// removes a member. The patch must encode as an object. The key keeps its deadline. If it does not exist, the step
// fails with [ErrConditionFailed].
func PatchStep(key string, patch any) Step {
	data, err := encodeJSON(patch)
	if err == nil && members(data) == nil {
		err = keyError(ErrInvalidArgument, key, "a patch must be a JSON object")
	}
	return Step{kind: patchStep, key: key, patch: data, invalid: err}
}

// OrCreate makes a [PatchStep] create its key if that does not exist.
func (s Step) OrCreate() Step {
	s.creates = true
	return s
}

// GetUnvalidated is like [Tx.Get], but the commit neither checks nor locks the key, so the transaction commits even if
// the value has changed. Use it for data such as prices, and never to compute the key's next value.
func (tx *Tx) GetUnvalidated(key string) (Entry, error) {
	results, err := tx.Batch(GetUnvalidatedStep(key))
	if err != nil {
		return Entry{}, err
	}
	return existing(results[0][0], nil)
}

// Batch runs steps as if in order, but sends their requests together. It returns the entries of each step: one for a
// get (see [Entry.Exists]), the range for a scan, and none for a patch. It stops at the first step that fails.
func (tx *Tx) Batch(steps ...Step) (results [][]Entry, err error) {
	err = tx.read(func() error {
		unvalidated := tx.reads.fork()
		entries, err := tx.prefetch(steps, unvalidated)
		if err != nil {
			return tx.fail(err)
		}
		for i, step := range steps {
			if entries[i], err = tx.step(step, entries[i], unvalidated); err != nil {
				return err
			}
		}
		results = entries
		return nil
	})
	return results, err
}

// prefetch reads the keys of steps, and returns the stored entries of each scan.
func (tx *Tx) prefetch(steps []Step, unvalidated *readSet) ([][]Entry, error) {
	keys := map[stepKind][]string{}
	var ranges []Range
	for _, step := range steps {
		if step.kind == scanStep {
			ranges = append(ranges, step.selection.Range)
		} else if err := cmp.Or(step.invalid, checkKey(step.key)); err != nil {
			return nil, err
		} else if step.kind == forUpdateStep || tx.writes[step.key].needsStored() && !tx.reads.has(step.key) {
			keys[step.kind] = append(keys[step.kind], step.key)
		}
	}
	if err := tx.reads.lockRanges(tx.ctx, ranges); err != nil {
		return nil, err
	}
	var contended, plain []string
	for _, key := range tx.reads.unfetched(distinct(slices.Concat(keys[getStep], keys[patchStep]))) {
		if tx.reads.isContended(key) {
			contended = append(contended, key)
		} else if !slices.Contains(keys[forUpdateStep], key) {
			plain = append(plain, key)
		}
	}
	forks := []*readSet{tx.reads.fork()}
	reads := []func() error{
		func() error {
			if err := tx.reads.lockForUpdate(tx.ctx, keys[forUpdateStep], contended); err != nil {
				return err
			}
			// A snapshot or a denied lock leaves the keys unread.
			return tx.reads.fetch(tx.ctx, distinct(slices.Concat(keys[forUpdateStep], contended)))
		},
		func() error { return forks[0].fetch(tx.ctx, plain) },
		func() error { return unvalidated.fetch(tx.ctx, distinct(keys[unvalidatedStep])) },
	}
	stored := make([][]Entry, len(steps))
	for i, step := range steps {
		if step.kind == scanStep {
			fork := tx.reads.fork()
			forks = append(forks, fork)
			reads = append(reads, func() (err error) {
				stored[i], err = fork.scan(tx.ctx, tx.widened(step.selection))
				return err
			})
		}
	}
	errs := make([]error, len(reads))
	concurrently(reads, func(i int, read func() error) { errs[i] = read() })
	for _, fork := range forks {
		tx.reads.join(fork)
	}
	return stored, cmp.Or(errs...)
}

func (tx *Tx) step(step Step, scanned []Entry, unvalidated *readSet) ([]Entry, error) {
	switch step.kind {
	case scanStep:
		return tx.withWrites(step.selection, scanned)
	case patchStep:
		return nil, tx.patch(step.key, step.patch, step.creates)
	case unvalidatedStep:
		if !tx.reads.has(step.key) {
			return tx.currentIn(unvalidated, []string{step.key})
		}
	case getStep, forUpdateStep:
	}
	return tx.current([]string{step.key})
}

func (tx *Tx) patch(key string, patch []byte, creates bool) error {
	entries, err := tx.current([]string{key})
	if err != nil {
		return err
	}
	if !entries[0].Exists && !creates {
		return keyError(ErrConditionFailed, key, "cannot patch the key: it does not exist")
	}
	if entries[0].Exists && !json.Valid(entries[0].Value) {
		return keyError(ErrNotJSON, key, "cannot patch the value: it is not JSON")
	}
	value, err := mergePatch(entries[0].Value, patch)
	if err = cmp.Or(err, checkValue(value)); err == nil {
		tx.writes[key] = append(tx.writes[key], mutation{kind: putKind, value: value, options: options{keepTTL: true}})
	}
	return err
}

// mergePatch works on raw members, so that numbers keep all their digits.
func mergePatch(target, patch []byte) (merged []byte, err error) {
	changes := members(patch)
	if changes == nil {
		return patch, nil
	}
	result := members(target)
	if result == nil {
		result = map[string]json.RawMessage{}
	}
	for name, change := range changes {
		if bytes.Equal(change, []byte("null")) {
			delete(result, name)
		} else if result[name], err = mergePatch(result[name], change); err != nil {
			return nil, err
		}
	}
	return json.Marshal(result)
}

// members returns nil unless data is a JSON object.
func members(data []byte) (parsed map[string]json.RawMessage) {
	if json.Unmarshal(data, &parsed) != nil {
		return nil
	}
	return parsed
}
