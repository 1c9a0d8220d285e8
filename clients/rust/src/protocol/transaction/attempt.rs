//! The read set and the write set of one attempt. Together they determine what the transaction's function reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::v1;

use super::counters::SpreadAdds;
use super::jobs::JobBuffer;
use super::query::{QueryKind, QueryRead, has_filter};
use super::scan::{KeyRange, RangeRead, ScannedItems};
use super::write::{PendingAdd, Write, check_condition, condition_failed};
use crate::error::{Error, Result};
use crate::expiry::{Expiry, Record};
use crate::protocol::queue::{JobIds, JobUpdate, NewJob};
use crate::query::{Direction, Query};
use crate::types::{Add, AddSpread, BatchOperation, Condition, Patch, ScanOptions, ScannedRange};

/// Where the result of a read came from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// The attempt's snapshot or its one atomic read. All such results show the same state.
    Atomic,
    /// A separate request, which may have seen a different state.
    Separate,
}

/// A key's state in the cluster.
#[derive(Debug)]
struct Stored {
    entry: Option<Record>,
    source: Source,
    /// Whether the attempt depends on the key. A prefetched key that the function never reads is not validated.
    is_read: bool,
}

/// One run of a transaction's function.
#[derive(Debug, Default)]
pub struct Attempt {
    stored: BTreeMap<Bytes, Stored>,
    scans: Vec<(ScannedItems, Source)>,
    /// The check of each query.
    queries: Vec<(v1::OperationCheckRange, Source)>,
    writes: BTreeMap<Bytes, Write>,
    /// The caller's conditions on written keys. They refer to the state before the transaction.
    conditions: BTreeMap<Bytes, Condition>,
    spread_adds: SpreadAdds,
    jobs: JobBuffer,
    job_ids: Option<JobIds>,
    /// Makes the commit apply at most once for an application's idempotency key.
    pub(crate) once: Option<Box<v1::OperationOnce>>,
    /// The error of the first write that could not be buffered. The commit fails with it.
    write_error: Option<Error>,
    snapshot: Option<KeyRange>,
}

impl Attempt {
    /// Returns the distinct keys that must be fetched before [`Attempt::get`].
    pub fn missing(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let mut missing: Vec<Bytes> = keys.iter().filter(|key| self.is_missing(key)).cloned().collect();
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// Whether the driver should read `range` from the attempt's snapshot.
    pub fn snapshot_covers(&self, range: &KeyRange) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.covers(range))
    }

    /// Records one entry per key. A key that the function has already read keeps the entry that it saw.
    pub fn fetched(&mut self, keys: Vec<Bytes>, entries: Vec<Option<Record>>, source: Source) {
        assert_eq!(keys.len(), entries.len(), "each key has one result");
        for (key, entry) in keys.into_iter().zip(entries) {
            if !self.stored.get(&key).is_some_and(|stored| stored.is_read) {
                self.stored.insert(key, Stored { entry, source, is_read: false });
            }
        }
    }

    /// Reads a key that is not [missing](Attempt::missing). The attempt's own writes have version 0 and no deadline.
    ///
    /// # Errors
    /// An add that the attempt has buffered for the key fails on the key's current value.
    pub fn get(&mut self, key: &Bytes) -> Result<Option<Record>> {
        let needs_stored = self.writes.get(key).is_none_or(Write::needs_stored_value);
        let stored = if needs_stored { self.read(key).expect("the key is not missing") } else { None };
        self.with_writes(key, stored)
    }

    /// Like [`Attempt::get`], but the attempt does not come to depend on the key. `fetched` is the key's state if it is
    /// [missing](Attempt::missing).
    ///
    /// # Errors
    /// Those of [`Attempt::get`].
    pub fn peek(&self, key: &Bytes, fetched: Option<&Record>) -> Result<Option<Record>> {
        let stored = match self.stored.get(key) {
            Some(stored) => stored.entry.clone(),
            None => {
                self.scans.iter().find_map(|(scan, _)| scan.entry(key)).unwrap_or_else(|| fetched.cloned())
            }
        };
        self.with_writes(key, stored)
    }

    /// Starts a scan, which sees the writes buffered so far.
    pub fn begin_scan(&self, options: ScanOptions) -> RangeRead {
        RangeRead::new(options, Direction::Forward, &self.writes)
    }

    /// Like [`Attempt::begin_scan`], in descending key order.
    pub fn begin_reverse_scan(&self, options: ScanOptions) -> RangeRead {
        RangeRead::new(options, Direction::Reverse, &self.writes)
    }

    /// Makes a scan also see the puts that were buffered since it began.
    pub fn refresh_scan(&self, scan: &mut RangeRead) {
        scan.add_puts(&self.writes);
    }

    /// Records a complete scan. Returns its items as the function sees them.
    ///
    /// # Errors
    /// An add that the attempt has buffered for a key in the range fails on that key's current value.
    pub fn end_scan(&mut self, scan: RangeRead, source: Source) -> Result<Vec<(Bytes, Record)>> {
        let (items, scanned) = scan.finish();
        self.scans.extend(scanned.map(|scanned| (scanned, source)));
        items
    }

    /// The keys of `range` that the attempt has written.
    pub fn written_in(&self, range: &KeyRange) -> Vec<Bytes> {
        let from_start = self.writes.range::<Bytes, _>(&range.start..).map(|(key, _)| key);
        from_start.take_while(|key| range.contains(key)).cloned().collect()
    }

    /// Starts a query, which sees the writes buffered so far. No key [written in](Attempt::written_in) its range may be
    /// [missing](Attempt::missing).
    ///
    /// # Errors
    /// The query is invalid, or [`Attempt::get`] fails for a written key.
    pub fn begin_query(&mut self, query: Query, kind: &QueryKind) -> Result<QueryRead> {
        let mut writes = Vec::new();
        for key in self.written_in(&KeyRange::of_query(&query)) {
            if self.is_missing(&key) {
                return Err(Error::invalid("cannot add to a key while a query of its range is running"));
            }
            let value = self.get(&key)?.map(|record| record.value);
            writes.push((key, value));
        }
        QueryRead::new(query, kind, writes)
    }

    /// Records a complete query.
    ///
    /// # Errors
    /// A node has returned a malformed check.
    pub fn end_query(&mut self, query: &QueryRead, source: Source) -> Result<()> {
        let check = query.to_check()?.map(|check| (check, source)).filter(|new| !self.queries.contains(new));
        self.queries.extend(check);
        Ok(())
    }

    /// Buffers a put.
    pub fn put(&mut self, key: Bytes, value: Bytes, condition: Condition) {
        self.put_expiring(key, value, Expiry::Never, condition);
    }

    /// Buffers a put that sets the key's deadline. [`Expiry::Keep`] keeps the deadline that results from the attempt's
    /// earlier writes.
    pub fn put_expiring(&mut self, key: Bytes, value: Bytes, expiry: Expiry, condition: Condition) {
        let expiry =
            if expiry == Expiry::Keep { self.kept_expiry(&key) } else { expiry.check().map(|()| expiry) };
        let result = expiry.and_then(|expiry| self.overwrite(key, Write::Put(value, expiry), condition));
        self.record_error(result);
    }

    /// Buffers a put that rewrites a key's current value with a new expiry. The key must not be
    /// [missing](Attempt::missing). Returns whether the key exists.
    ///
    /// # Errors
    /// Those of [`Attempt::get`].
    pub fn touch(&mut self, key: Bytes, expiry: Expiry) -> Result<bool> {
        let Some(record) = self.get(&key)? else { return Ok(false) };
        self.put_expiring(key, record.value, expiry, Condition::None);
        Ok(true)
    }

    /// Applies a patch to a key's value, and buffers a put of the result. The key must not be
    /// [missing](Attempt::missing). `if_exists` refers to the key as this attempt sees it.
    ///
    /// # Errors
    /// Those of [`Attempt::get`] and [`Patch::apply`], and [`Error::WriteConditionFailed`] if the key must exist and
    /// does not. Nothing is buffered then.
    pub fn patch(&mut self, patch: Patch) -> Result<()> {
        let current = self.get(&patch.key)?;
        if patch.requires_key() && current.is_none() {
            patch.check()?;
            return Err(condition_failed(&patch.key, 0));
        }
        let value = patch.apply(current.as_ref().map(|record| &record.value[..]))?;
        self.put_expiring(patch.key, value, patch.ttl.map_or(Expiry::Keep, Expiry::After), patch.condition);
        Ok(())
    }

    /// Buffers a delete.
    pub fn delete(&mut self, key: Bytes, condition: Condition) {
        let result = self.overwrite(key, Write::Delete, condition);
        self.record_error(result);
    }

    /// Buffers an add.
    pub fn add(&mut self, add: &Add) {
        let write = PendingAdd::new(add).and_then(|pending| match self.writes.get(&add.key) {
            Some(earlier) => earlier.then_add(&add.key, pending),
            None => Ok(Write::Add(pending)),
        });
        let result = write.map(|write| drop(self.writes.insert(add.key.clone(), write)));
        self.record_error(result);
    }

    /// Buffers an add to a spread counter. Send the commit with [`Exchange::into_wire_in`](super::Exchange).
    #[doc(hidden)]
    pub fn add_spread(&mut self, add: &AddSpread) {
        let result = self.spread_adds.register(add).map(|cell| {
            // The cell is known to be absent, so no read fetches it.
            self.writes.entry(cell.clone()).or_insert(Write::Delete);
            self.add(&Add::new(cell, add.delta));
        });
        self.record_error(result);
    }

    /// Buffers the send of a job, and returns its id. `ids` must be new, and only the attempt's first send uses it.
    pub fn send_job(&mut self, queue: &str, job: NewJob, ids: JobIds) -> String {
        let id = self.job_ids.get_or_insert(ids).next_id();
        let result = job.into_operation(queue, id.clone()).map(|send| self.jobs.operations.push(send));
        self.record_error(result);
        id
    }

    /// Buffers an ack, a nack or an extension.
    pub fn update_job(&mut self, queue: &str, receipt: &str, update: &JobUpdate) {
        self.jobs.operations.push(update.to_operation(queue, receipt));
    }

    /// The jobs that the attempt reads and changes by id.
    #[doc(hidden)]
    pub fn jobs_by_id(&mut self) -> &mut JobBuffer {
        &mut self.jobs
    }

    pub(super) fn jobs(&self) -> &[v1::Operation] {
        &self.jobs.operations
    }

    /// Whether the commit changes anything besides the keys that the function has written.
    pub(super) fn has_other_effects(&self) -> bool {
        !self.jobs().is_empty() || self.once.is_some()
    }

    pub(super) fn is_missing(&self, key: &Bytes) -> bool {
        self.writes.get(key).is_none_or(Write::needs_stored_value)
            && !self.stored.contains_key(key)
            && self.scans.iter().all(|(scan, _)| scan.entry(key).is_none())
    }

    pub(super) fn use_snapshot(&mut self, range: KeyRange) {
        self.snapshot = Some(range);
    }

    pub(super) fn keys_read(&self) -> impl Iterator<Item = &Bytes> {
        self.stored.iter().filter(|(_, stored)| stored.is_read).map(|(key, _)| key)
    }

    pub(super) fn ranges_read(&self) -> impl Iterator<Item = KeyRange> {
        let of_queries = self.query_checks().map(|check| KeyRange { start: check.start, end: check.end });
        self.scans.iter().map(|(scan, _)| scan.requested().clone()).chain(of_queries)
    }

    /// Like [`Self::ranges_read`], without the queries that have a filter.
    pub(super) fn unfiltered_ranges(&self) -> impl Iterator<Item = KeyRange> {
        let checks = self.query_checks().filter(|check| !has_filter(check));
        let of_queries = checks.map(|check| KeyRange { start: check.start, end: check.end });
        self.scans.iter().map(|(scan, _)| scan.requested().clone()).chain(of_queries)
    }

    pub(super) fn query_checks(&self) -> impl Iterator<Item = v1::OperationCheckRange> {
        self.queries.iter().map(|(check, _)| check.clone())
    }

    pub(super) fn keys_written(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.keys()
    }

    pub(super) fn is_written(&self, key: &Bytes) -> bool {
        self.writes.contains_key(key)
    }

    pub(super) fn has_reads(&self) -> bool {
        self.keys_read().next().is_some() || !self.scans.is_empty() || !self.queries.is_empty()
    }

    /// Whether the reads show one state of the database, even without validation.
    pub(super) fn is_consistent(&self) -> bool {
        // A job is read by a request of its own, even if that finds none and so adds no check.
        if self.jobs.has_reads() && self.has_reads() {
            return false;
        }
        let keys = self.stored.values().filter(|stored| stored.is_read).map(|stored| stored.source);
        let is_one_key = self.scans.is_empty() && self.queries.is_empty() && keys.clone().count() == 1;
        let scans = self.scans.iter().map(|(_, source)| *source);
        let queries = self.queries.iter().map(|(_, source)| *source);
        is_one_key || keys.chain(scans).chain(queries).all(|of| of == Source::Atomic)
    }

    pub(super) fn discard_writes(&mut self) {
        self.jobs.operations.clear();
        self.once = None;
        self.spread_adds = SpreadAdds::default();
        (self.writes, self.conditions, self.write_error) = (BTreeMap::new(), BTreeMap::new(), None);
    }

    /// The versions and ranges to validate.
    pub(super) fn reads(&self) -> (Vec<(Bytes, u64)>, Vec<ScannedRange>) {
        let read = self.stored.iter().filter(|(_, stored)| stored.is_read);
        let checks = read.map(|(key, stored)| (key.clone(), stored.entry.as_ref().map_or(0, |e| e.version)));
        (checks.collect(), self.scans.iter().map(|(scan, _)| scan.summary().clone()).collect())
    }

    /// The operations to commit. A key may appear only once in a commit, so an add or a condition on a fetched key is
    /// evaluated here, and the key's version is validated instead. Call it before [`Attempt::reads`].
    pub(super) fn writes(&mut self) -> Result<Vec<BatchOperation>> {
        if let Some(error) = &self.write_error {
            return Err(error.clone());
        }
        let mut operations = Vec::with_capacity(self.writes.len());
        for (key, write) in self.writes.iter().filter(|(key, _)| !self.spread_adds.is_own_cell(key)) {
            let condition = self.conditions.get(key).cloned().unwrap_or_default();
            let depends_on_stored = write.needs_stored_value() || condition != Condition::None;
            let operation = match self.stored.get_mut(key) {
                Some(stored) if depends_on_stored => {
                    stored.is_read = true;
                    check_condition(key, &condition, stored.entry.as_ref())?;
                    write.evaluated(key, stored.entry.as_ref())?.operation(key, Condition::None)?
                }
                Some(_) | None => write.operation(key, condition)?,
            };
            operations.push(operation);
        }
        operations.extend(self.spread_adds.operations(&self.writes)?);
        Ok(operations)
    }

    fn with_writes(&self, key: &Bytes, stored: Option<Record>) -> Result<Option<Record>> {
        match self.writes.get(key) {
            Some(write) => Ok(write.apply(key, stored.as_ref())?.map(|value| Record::new(value, 0))),
            None => Ok(stored),
        }
    }

    /// Returns a key's state in the cluster, and makes the attempt depend on it. `None` if it is not known.
    fn read(&mut self, key: &Bytes) -> Option<Option<Record>> {
        match self.stored.get_mut(key) {
            Some(stored) => {
                stored.is_read = true;
                Some(stored.entry.clone())
            }
            None => self.scans.iter().find_map(|(scan, _)| scan.entry(key)),
        }
    }

    /// Returns the expiry that a put needs in order to preserve the key's deadline, taking the attempt's earlier writes
    /// into account.
    fn kept_expiry(&mut self, key: &Bytes) -> Result<Expiry> {
        let Some(earlier) = self.writes.get(key).cloned() else { return Ok(Expiry::Keep) };
        let expiry = earlier.expiry(None).or_else(|| earlier.expiry(Some(self.read(key)?.as_ref())));
        expiry.ok_or_else(|| {
            Error::invalid("cannot keep the TTL of a key after an add with a TTL: read the key first")
        })
    }

    fn overwrite(&mut self, key: Bytes, write: Write, condition: Condition) -> Result<()> {
        if let Some(Write::Add(pending)) = self.writes.get(&key).cloned()
            && pending.is_bounded()
        {
            // The buffered add's bounds must hold, even though this write overwrites its sum.
            let stored = self.read(&key).ok_or_else(|| {
                Error::invalid("cannot overwrite a key after an add with bounds: read the key first")
            })?;
            Write::Add(pending).apply(&key, stored.as_ref())?;
        }
        if condition != Condition::None
            && self.conditions.insert(key.clone(), condition.clone()).is_some_and(|other| other != condition)
        {
            return Err(Error::invalid("a key must have at most one condition in a transaction"));
        }
        self.writes.insert(key, write);
        Ok(())
    }

    fn record_error(&mut self, result: Result<()>) {
        self.write_error = self.write_error.take().or(result.err());
    }
}
