package krita

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
)

// A Tx is one attempt of [Client.Transact], and is valid only until its function returns. Goroutines may share it, but
// their calls run one at a time; [Tx.Batch] reads concurrently.
//
// Writes are buffered until the commit, and reads see them. A condition refers to the key as it was before the
// transaction. After an invalid write or a failed request, the transaction fails even if the function returns nil.
type Tx struct {
	ctx context.Context

	mu     sync.Mutex
	phase  txPhase
	err    error // the first failure that rules out a commit
	reads  *readSet
	writes map[string]buffer
	jobs   []operation // and the operation once

	spreadAdds map[string]mutation // the first add to each spread counter, by the key of its own cell
}

type txPhase int

const (
	txRunning  txPhase = iota
	txFailed           // nothing is committed
	txAccepted         // the function has succeeded, so the commit may be on its way
)

// Get reads a key, or fails with [ErrNotFound], which does not end the transaction.
func (tx *Tx) Get(key string) (Entry, error) {
	entries, err := tx.GetMany(key)
	if err != nil {
		return Entry{}, err
	}
	return existing(entries[0], nil)
}

// Int reads a counter; see [Entry.Int]. After a failure it returns 0, and the transaction fails with that error,
// whatever its function returns.
func (tx *Tx) Int(key string) (n int64) {
	// The transaction keeps the error.
	_ = tx.read(func() error {
		entries, err := tx.current([]string{key})
		if err == nil {
			n, err = entries[0].Int()
		}
		return tx.fail(err)
	})
	return n
}

// GetForUpdate is like [Tx.Get], but first waits for a lock, so that other writers queue instead of conflicting.
func (tx *Tx) GetForUpdate(key string) (Entry, error) {
	if err := tx.read(func() error { return tx.fail(tx.reads.lock(tx.ctx, []string{key}, nil, nil)) }); err != nil {
		return Entry{}, err
	}
	return tx.Get(key)
}

// GetMany reads keys in few round trips. It returns an entry for each, in order; see [Entry.Exists].
func (tx *Tx) GetMany(keys ...string) (entries []Entry, err error) {
	err = tx.read(func() error {
		entries, err = tx.current(keys)
		return err
	})
	return entries, err
}

// Scan reads a range. The transaction runs again if the range changes before the commit. With a [Limit], only the
// part that was read is protected. All scans and queries together may return 100,000 entries. With [Reverse], it
// skips the keys in which queues store their jobs, as a query does.
func (tx *Tx) Scan(r Range, opts ...ScanOption) ([]Entry, error) {
	return tx.entries(newSelection(r, nil, opts))
}

// Query is like [Tx.Scan] for the matches of a filter. Only the cluster evaluates filters, [OrderBy] and [Select], so
// they fail with [errors.ErrUnsupported] once the transaction has written a key in the range.
func (tx *Tx) Query(r Range, where Filter, opts ...ScanOption) ([]Entry, error) {
	return tx.entries(newSelection(r, &where, opts))
}

// Count returns the number of entries that [Tx.Query] would return, however many they are.
func (tx *Tx) Count(r Range, where Filter) (total int64, err error) {
	if _, err := tx.entries(counting(r, where, &total)); err != nil {
		return 0, err
	}
	return total, nil
}

func (tx *Tx) entries(s selection) (entries []Entry, err error) {
	err = tx.read(func() error {
		entries, err = tx.scan(s)
		return err
	})
	return entries, err
}

// Put stores a copy of value. It accepts [IfVersion], [IfAbsent], [TTL] and [KeepTTL].
func (tx *Tx) Put(key string, value []byte, opts ...Option) {
	o, err := collect(opts, optCondition, optTTL, optKeepTTL)
	tx.mutate(key, mutation{kind: putKind, value: bytes.Clone(value), options: o}, err)
}

// PutJSON is like [Tx.Put] with the JSON encoding of value; see [Client.PutJSON].
func (tx *Tx) PutJSON(key string, value any, opts ...Option) {
	data, encodeErr := encodeJSON(value)
	if encodeErr == nil && isOutdated(value) {
		var stored []Entry
		if stored, encodeErr = tx.GetMany(key); encodeErr == nil {
			encodeErr = checkReplaceable(stored[0], value)
		}
	}
	o, err := collect(opts, optCondition, optTTL, optKeepTTL)
	tx.mutate(key, mutation{kind: putKind, value: data, options: o}, cmp.Or(encodeErr, err))
}

// Delete removes a key, if it exists. It accepts [IfVersion].
func (tx *Tx) Delete(key string, opts ...Option) {
	o, err := collect(opts, optCondition)
	tx.mutate(key, mutation{kind: deleteKind, options: o}, err)
}

// Add adds to a counter. Adds do not conflict with each other, unless the transaction also reads the key. It accepts
// [AtLeast], [AtMost] and [TTL].
func (tx *Tx) Add(key string, delta int64, opts ...Option) {
	o, err := collect(opts, optAtLeast, optAtMost, optTTL)
	tx.mutate(key, mutation{kind: addKind, delta: delta, options: o}, err)
}

// Send sends a job if and only if the transaction commits.
func (tx *Tx) Send(queue string, job NewJob) *SentJob {
	sent := &SentJob{}
	op, err := job.operation(queue)
	op.onCommit = func(r result) { sent.ID = r.JobID }
	tx.write(err, func() { tx.jobs = append(tx.jobs, op) })
	return sent
}

// Ack completes a job at the commit, which makes the transaction's writes happen exactly once for that job. If the
// claim has ended, the transaction fails with [ErrJobLost].
func (tx *Tx) Ack(job *Job) {
	tx.write(nil, func() { tx.jobs = append(tx.jobs, job.settlement("ack", object{})) })
}

func (tx *Tx) mutate(key string, m mutation, invalid error) {
	tx.write(cmp.Or(invalid, checkKey(key), checkValue(m.value)), func() { tx.writes[key] = append(tx.writes[key], m) })
}

func (tx *Tx) write(invalid error, buffer func()) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.phase == txAccepted {
		// No error can report the lost write any more.
		panic("krita: write to a transaction after its function has returned")
	}
	if tx.phase == txRunning && tx.fail(invalid) == nil {
		buffer()
	}
}

func (tx *Tx) read(read func() error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.phase != txRunning {
		return errorf(ErrInvalidArgument, "cannot use a transaction after its function has returned")
	}
	if tx.err != nil {
		return tx.err
	}
	return read()
}

// fail rules out the commit if err is not nil. The function might mistake a failed read for a missing key.
func (tx *Tx) fail(err error) error {
	tx.err = cmp.Or(tx.err, err)
	return err
}

// run calls the transaction's function. Afterwards, even after a panic, only the caller accesses the fields.
func (tx *Tx) run(fn func(*Tx) error) (err error) {
	next := txFailed
	defer func() {
		if !tx.mu.TryLock() {
			tx.mu.Lock()
			if err == nil {
				err = errorf(ErrInvalidArgument, "the function of a transaction must wait for its goroutines")
			}
			next = txFailed
		}
		tx.phase = next
		tx.mu.Unlock()
	}()
	if err = fn(tx); err == nil {
		next = txAccepted
	}
	return err
}

// current returns keys as the buffered writes leave them.
func (tx *Tx) current(keys []string) ([]Entry, error) { return tx.currentIn(tx.reads, keys) }

func (tx *Tx) currentIn(reads *readSet, keys []string) ([]Entry, error) {
	needed := slices.DeleteFunc(distinct(keys), func(key string) bool { return !tx.writes[key].needsStored() })
	if err := reads.fetch(tx.ctx, needed); err != nil {
		return nil, tx.fail(err)
	}
	entries := make([]Entry, len(keys))
	for i, key := range keys {
		entries[i] = reads.entries[key]
		if writes, ok := tx.writes[key]; ok {
			m, err := writes.apply(key, entries[i])
			if err != nil {
				return nil, err
			}
			entries[i] = m.entry(key)
		}
		entries[i].Value = bytes.Clone(entries[i].Value) // The caller may modify it.
	}
	return entries, nil
}

func (tx *Tx) scan(s selection) ([]Entry, error) {
	entries, err := tx.reads.scan(tx.ctx, tx.widened(s))
	if err != nil {
		return nil, tx.fail(err)
	}
	return tx.withWrites(s, entries)
}

func (tx *Tx) writtenIn(r Range) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(tx.writes)), func(key string) bool { return !r.contains(key) })
}

// widened raises the limit of a scan, because each write may hide one stored key.
func (tx *Tx) widened(s selection) selection {
	if s.limit > 0 {
		s.limit += min(len(tx.writtenIn(s.Range)), math.MaxInt-s.limit)
	}
	return s
}

// withWrites returns the stored entries of a widened scan as the buffered writes leave them.
func (tx *Tx) withWrites(s selection, entries []Entry) ([]Entry, error) {
	written := tx.writtenIn(s.Range)
	if len(written) == 0 || s.limit <= 0 {
		return entries, nil
	}
	if s.isQuery() {
		return nil, tx.fail(errorf(ErrInvalidArgument,
			"%w: cannot query a range after writing %q in it: query first, or scan", errors.ErrUnsupported, written[0]))
	}
	own, err := tx.current(written)
	if err != nil {
		return nil, err
	}
	entries = slices.DeleteFunc(entries, func(e Entry) bool { return tx.writes[e.Key] != nil })
	for _, entry := range own {
		if s.keysOnly {
			entry.Value = nil
		}
		if entry.Exists {
			entries = append(entries, entry)
		}
	}
	slices.SortFunc(entries, func(a, b Entry) int { return cmp.Compare(a.Key, b.Key) })
	if s.reverse {
		slices.Reverse(entries)
	}
	return entries[:min(s.limit, len(entries))], nil
}

// operations returns the writes of the commit. It first reads the keys whose writes cannot be combined otherwise.
func (tx *Tx) operations() ([]operation, error) {
	var ops []operation
	var dependent []string
	for _, key := range slices.DeleteFunc(slices.Sorted(maps.Keys(tx.writes)), tx.isOwnCell) {
		if m, ok := tx.writes[key].blind(key); ok && !tx.reads.has(key) {
			ops = append(ops, m.operation(key))
		} else {
			dependent = append(dependent, key)
		}
	}
	if err := tx.reads.fetch(tx.ctx, dependent); err != nil {
		return nil, tx.fail(err)
	}
	for _, key := range dependent {
		m, err := tx.writes[key].after(tx.reads.entries[key])
		if err != nil {
			return nil, err
		}
		op := m.operation(key)
		op.validates = true
		ops = append(ops, op)
	}
	spread, err := tx.spreadOperations()
	return slices.Concat(ops, tx.jobs, spread), err
}
