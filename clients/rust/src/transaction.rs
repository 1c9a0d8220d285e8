//! Optimistic transactions: the client buffers writes, and commits them atomically if nothing that it read has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use tokio::time::Instant;

use crate::client::Client;
use crate::cluster::unexpected;
use crate::core::batch::{detached, to_wire};
use crate::core::call::CallKind;
use crate::core::message::{Request, Response, check_key};
use crate::error::{Error, Result};
use crate::scanned::{self, Changes, Seen};
use crate::types::{Entry, Operation, ScanItem, ScanOptions, ScannedRange};

/// The first pause before a transaction is run again, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// What a transaction has read, and what it will change.
#[derive(Clone, Debug, Default)]
pub(crate) struct Draft {
    /// As they were first read.
    reads: BTreeMap<Bytes, Option<Entry>>,
    changes: Changes,
    scans: Vec<Seen>,
    /// All that was read is as of one moment.
    is_of_one_moment: bool,
}

impl Draft {
    /// The key's value as the transaction sees it; the outer `None`: it must be read.
    pub(crate) fn known(&self, key: &Bytes) -> Option<Option<Bytes>> {
        let read = || self.reads.get(key).map(|entry| entry.as_ref().map(|entry| entry.value.clone()));
        let scanned = || self.scans.iter().find_map(|seen| seen.known(key));
        self.changes.get(key).cloned().or_else(read).or_else(scanned)
    }

    /// A draft that has read these keys already, all at one moment.
    pub(crate) fn reading(keys: Vec<Bytes>, found: Vec<Option<Entry>>) -> Self {
        let reads = keys.into_iter().zip(found).collect();
        Self { reads, is_of_one_moment: true, ..Self::default() }
    }

    /// The keys that were read.
    pub(crate) fn keys(&self) -> Vec<Bytes> {
        self.reads.keys().cloned().collect()
    }

    pub(crate) fn was_read(&mut self, key: Bytes, entry: Option<Entry>) -> Option<Bytes> {
        self.is_of_one_moment = false;
        let value = entry.as_ref().map(|entry| entry.value.clone());
        self.reads.insert(key, entry);
        value
    }

    /// The changes that a scan must take into account.
    pub(crate) fn changes(&self) -> &Changes {
        &self.changes
    }

    /// Notes what a scan has found; returns it as the transaction sees it.
    pub(crate) fn was_scanned(&mut self, options: &ScanOptions, found: Vec<ScanItem>) -> Vec<(Bytes, Bytes)> {
        if options.limit == Some(0) {
            return Vec::new();
        }
        let (result, seen) = scanned::merge(options, found, &self.changes);
        self.scans.push(seen);
        result
    }

    pub(crate) fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        self.changes.insert(key, value);
    }

    /// What is left to do after the body has ended. Where it has found something wrong, only what it has read is
    /// checked: that may never have been so at one moment. `None`: its error is of another kind.
    pub(crate) fn left_to_do(mut self, error: Option<&Error>) -> Option<Self> {
        match error {
            None => Some(self),
            Some(Error::InvalidRequest(_) | Error::ConditionFailed { .. }) => {
                self.changes.clear();
                Some(self)
            }
            Some(_) => None,
        }
    }

    /// What must still be so, and what changes. Nothing at all if one read is the whole of it.
    fn into_parts(self) -> (Vec<(Bytes, u64)>, Vec<ScannedRange>, Vec<Operation>) {
        let is_one_read = self.scans.is_empty() && (self.reads.len() < 2 || self.is_of_one_moment);
        if self.changes.is_empty() && is_one_read {
            return (Vec::new(), Vec::new(), Vec::new());
        }
        let version = |entry: Option<Entry>| entry.map_or(0, |entry| entry.version);
        let checks = self.reads.into_iter().map(|(key, entry)| (key, version(entry))).collect();
        let changes = self.changes.into_iter().map(|(key, value)| match value {
            Some(value) => Operation::put(key, value),
            None => Operation::delete(key),
        });
        (checks, self.scans.into_iter().map(|seen| seen.range).collect(), changes.collect())
    }
}

/// One attempt of a transaction; see [`Client::transact`].
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    draft: Draft,
}

impl Transaction {
    /// Reads a key, including this transaction's own writes. Returns `None` if it does not exist.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        let key = key.into();
        if let Some(known) = self.draft.known(&key) {
            return Ok(known);
        }
        let entry = self.client.get(key.clone()).await?;
        Ok(self.draft.was_read(key, entry))
    }

    /// Reads a range in key order, including this transaction's own writes. The result is held in memory and limited to
    /// 100,000 keys. If another client adds, changes or deletes a key in the range before the commit, the transaction
    /// is retried. With a limit, only the range up to the last returned key is checked. A transaction that scans
    /// involves every shard in its commit.
    pub async fn scan(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>> {
        let found = scanned::fetch(&self.client, &options, self.draft.changes()).await?;
        Ok(self.draft.was_scanned(&options, found))
    }

    /// Sets a key's value when the transaction commits.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.draft.change(key.into(), Some(value.into()));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.draft.change(key.into(), None);
    }
}

/// So many runs read as they go; the next ones begin with what the one before has read, all of it as of one moment. A
/// report over busy keys comes to its end by that.
const RUNS_APART: u32 = 3;

/// How long transactions are run again, and what comes between.
pub(crate) struct Attempts {
    until: Instant,
    pause: Duration,
    runs: u32,
}

impl Attempts {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { until: Instant::now() + limit, pause: PAUSE_MIN, runs: 1 }
    }

    /// Whether to run again after this end, and after which pause. A condition that failed was that something read is
    /// as it was: somebody else was faster.
    pub(crate) fn again(&mut self, error: &Error) -> Option<Duration> {
        let Error::ConditionFailed { .. } = error else { return None };
        self.runs += 1;
        let pause =
            self.pause.mul_f64(0.5 + getrandom::u32().map_or(0.5, |random| random as f64 / u32::MAX as f64));
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        (Instant::now() + pause < self.until).then_some(pause)
    }

    /// Whether the next run begins with what the last one has read.
    pub(crate) fn reads_before(&self) -> bool {
        self.runs > RUNS_APART
    }
}

impl Client {
    /// Runs `body` as a serializable transaction, and commits its writes atomically across all shards. On a conflict
    /// with another writer, `body` is retried until the client's timeout, so it should have no other side effects. If
    /// `body` returns an error, nothing is written. If that error is [`Error::InvalidRequest`] or
    /// [`Error::ConditionFailed`] and the reads were inconsistent, `body` is retried instead.
    ///
    /// ```no_run
    /// # async fn pay(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// client
    ///     .transact(async |t| {
    ///         let coins = |found: Option<kritaclient::Bytes>| -> i64 {
    ///             found.and_then(|text| String::from_utf8_lossy(&text).parse().ok()).unwrap_or(0)
    ///         };
    ///         let (ann, bob) = (coins(t.get("acct/ann").await?), coins(t.get("acct/bob").await?));
    ///         t.put("acct/ann", (ann - 5).to_string());
    ///         t.put("acct/bob", (bob + 5).to_string());
    ///         Ok(())
    ///     })
    ///     .await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error that `body` returned; [`Error::ConditionFailed`] if every attempt conflicted;
    /// [`Error::UnknownOutcome`] if the transaction may have committed.
    pub async fn transact<T>(&self, mut body: impl AsyncFnMut(&mut Transaction) -> Result<T>) -> Result<T> {
        let mut attempts = Attempts::new(self.patience());
        let mut draft = Draft::default();
        loop {
            let mut transaction = Transaction { client: self.clone(), draft };
            let outcome = body(&mut transaction).await;
            let keys = transaction.draft.keys();
            let Some(done) = transaction.draft.left_to_do(outcome.as_ref().err()) else { return outcome };
            match self.commit_draft(done).await {
                Ok(()) => return outcome,
                Err(error) => match attempts.again(&error) {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None if matches!(error, Error::ConditionFailed { .. }) => return Err(error),
                    None => return outcome.and(Err(error)),
                },
            }
            draft = self.next_draft(&attempts, keys).await?;
        }
    }

    pub(crate) async fn next_draft(&self, attempts: &Attempts, keys: Vec<Bytes>) -> Result<Draft> {
        if !attempts.reads_before() || keys.is_empty() {
            return Ok(Draft::default());
        }
        match self.get_together(keys.clone()).await {
            Ok(found) => Ok(Draft::reading(keys, found)),
            // What it reads is too much for one answer: it goes on piece by piece.
            Err(Error::InvalidRequest(_)) => Ok(Draft::default()),
            Err(error) => Err(error),
        }
    }

    /// Reads keys atomically across shards. Returns one result per key, in order. Keys must be unique. It costs more
    /// than [`Client::get_many`], which may read different keys at different times.
    pub async fn get_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>> {
        let Some(first) = keys.first().cloned() else { return Ok(Vec::new()) };
        keys.iter().try_for_each(|key| check_key(key))?;
        let count = keys.len();
        let get = |key| v1::Operation { operation: Some(Wire::Get(v1::OperationGet { key, shared: false })) };
        let operations = keys.into_iter().map(get).collect();
        let reply = self.run_together(&first, operations, CallKind::Read).await?;
        if reply.results.len() != count {
            let message = "the node does not support atomic multi-key reads: upgrade it";
            return Err(Error::new(ErrorCode::Internal, message));
        }
        let found = reply.results.into_iter().map(|result| {
            result.existed.then(|| Entry { value: detached(result.value), version: result.version })
        });
        Ok(found.collect())
    }

    async fn run_together(
        &self,
        first: &Bytes,
        operations: Vec<v1::Operation>,
        kind: CallKind,
    ) -> Result<v1::TransactReply> {
        let mut call = self.call(kind, None);
        let cluster = self.cluster();
        let shard = cluster.with_topology(&mut call, |topology| topology.shard_of(first)).await?;
        let request = v1::Transact { shard, operations, ..v1::Transact::default() };
        match cluster.run(call, kind, shard, Request::Transact(request)).await? {
            Response::Transact(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn commit_draft(&self, draft: Draft) -> Result<()> {
        let (checks, ranges, changes) = draft.into_parts();
        if checks.is_empty() && ranges.is_empty() && changes.is_empty() {
            return Ok(());
        }
        self.commit_scanned(checks, ranges, changes).await
    }

    /// Applies puts and deletes atomically across shards, if their own conditions hold and each key in `checks` still
    /// has the given version (0 means that the key must not exist). Otherwise it applies nothing. Keys in `operations`
    /// must be unique.
    ///
    /// # Errors
    /// [`Error::ConditionFailed`], whose `operation` is an index into `operations` followed by the remaining keys of
    /// `checks` in key order. After any error except [`Error::UnknownOutcome`], nothing was applied.
    pub async fn commit(&self, checks: Vec<(Bytes, u64)>, operations: Vec<Operation>) -> Result<()> {
        self.commit_scanned(checks, Vec::new(), operations).await
    }

    /// Like [`Client::commit`], and also requires that no key in `ranges` was added, changed or deleted since the scan.
    ///
    /// # Errors
    /// The same as for [`Client::commit`]. The ranges come last in the numbering of `operation`.
    pub async fn commit_scanned(
        &self,
        checks: Vec<(Bytes, u64)>,
        ranges: Vec<ScannedRange>,
        operations: Vec<Operation>,
    ) -> Result<()> {
        // Those that have scanned the same range are best decided by the same shard: there they take turns.
        let scanned = ranges.first().map(|range| range.start.clone());
        let mut operations = together(checks, operations)?;
        operations.extend(ranges.into_iter().map(|range| {
            let ScannedRange { start, end, keys, digest } = range;
            let check = v1::OperationCheckRange { start, end, keys, digest };
            v1::Operation { operation: Some(Wire::CheckRange(check)) }
        }));
        let Some(first) = scanned.or_else(|| operations.first().and_then(key_of).cloned()) else {
            return Err(Error::invalid("a transaction must have at least one operation"));
        };
        let kind = CallKind::Write { condition_is_remembered: true };
        self.run_together(&first, operations, kind).await.map(|_| ())
    }
}

fn key_of(operation: &v1::Operation) -> Option<&Bytes> {
    match operation.operation.as_ref()? {
        Wire::Put(put) => Some(&put.key),
        Wire::Delete(delete) => Some(&delete.key),
        Wire::Check(check) => Some(&check.key),
        Wire::Get(get) => Some(&get.key),
        Wire::Add(add) => Some(&add.key),
        Wire::CheckRange(_) => None,
    }
}

/// One operation for each key: what is checked and changed becomes a change with a condition. Changes come first, since
/// the shard of the first one decides; a condition that fails is counted anew by nobody but programs, which only run
/// again.
fn together(checks: Vec<(Bytes, u64)>, operations: Vec<Operation>) -> Result<Vec<v1::Operation>> {
    let mut versions: BTreeMap<Bytes, u64> = BTreeMap::new();
    for (key, version) in checks {
        if versions.insert(key, version).is_some_and(|other| other != version) {
            return Err(Error::invalid("a key changed between two reads: restart the transaction"));
        }
    }
    let mut wire = Vec::with_capacity(versions.len() + operations.len());
    for operation in &operations {
        if !operation.is_write() {
            return Err(Error::invalid(
                "an atomic write cannot contain gets: read the keys first, or use transact",
            ));
        }
        let mut changed = to_wire(operation)?;
        if let Some(version) = versions.remove(operation.key()) {
            let condition = match changed.operation.as_mut() {
                Some(Wire::Put(put)) => &mut put.condition,
                Some(Wire::Delete(delete)) => &mut delete.condition,
                Some(Wire::Get(_) | Wire::Check(_) | Wire::CheckRange(_) | Wire::Add(_)) | None => {
                    unreachable!("a write is a put or a delete")
                }
            };
            if condition.is_some() {
                return Err(Error::invalid("a key must not have both a version check and a condition"));
            }
            *condition = if_version(version);
        }
        wire.push(changed);
    }
    for (key, version) in versions {
        check_key(&key)?;
        let check = v1::OperationCheck { key, condition: if_version(version) };
        wire.push(v1::Operation { operation: Some(Wire::Check(check)) });
    }
    Ok(wire)
}

fn if_version(version: u64) -> Option<v1::Condition> {
    Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(version: u64) -> Option<Entry> {
        Some(Entry { value: "old".into(), version })
    }

    #[test]
    fn a_transaction_sees_its_own_changes_and_checks_what_it_read() {
        let mut draft = Draft::default();
        assert_eq!(draft.known(&"a".into()), None);
        assert_eq!(draft.was_read("a".into(), entry(3)), Some("old".into()));
        draft.was_read("absent".into(), None);
        draft.change("a".into(), Some("new".into()));
        draft.change("b".into(), None);
        assert_eq!(draft.known(&"a".into()), Some(Some("new".into())));
        assert_eq!(draft.known(&"absent".into()), Some(None));
        let (checks, _, changes) = draft.into_parts();
        let wire = together(checks, changes).expect("it is sound");
        let conditions: Vec<_> = wire
            .iter()
            .map(|operation| match operation.operation.as_ref().expect("there is one") {
                Wire::Put(put) => ("put", put.condition.clone()),
                Wire::Delete(delete) => ("delete", delete.condition.clone()),
                Wire::Check(check) => ("check", check.condition.clone()),
                Wire::Get(_) | Wire::CheckRange(_) | Wire::Add(_) => ("another", None),
            })
            .collect();
        assert_eq!(conditions, [("put", if_version(3)), ("delete", None), ("check", if_version(0))]);
    }

    #[test]
    fn what_nobody_would_be_told_is_not_read() {
        for others in [vec![], vec![Operation::put("b", "v")]] {
            let operations = [vec![Operation::get("a")], others].concat();
            assert!(matches!(together(vec![], operations), Err(Error::InvalidRequest(_))));
        }
    }

    #[test]
    fn a_key_that_had_changed_between_two_reads_is_no_basis() {
        let checks = |second| vec![("a".into(), 5), ("b".into(), 1), ("a".into(), second)];
        assert!(matches!(together(checks(7), vec![]), Err(Error::InvalidRequest(_))));
        assert_eq!(together(checks(5), vec![]).expect("it is the same").len(), 2);
    }

    #[test]
    fn one_read_alone_needs_no_more() {
        let mut draft = Draft::default();
        draft.was_read("a".into(), entry(3));
        assert_eq!(draft.clone().into_parts(), (vec![], vec![], vec![]));
        draft.was_read("b".into(), entry(4));
        assert_eq!(draft.clone().into_parts().0.len(), 2, "both at one moment");
        let keys = draft.keys();
        let mut report = Draft::reading(keys, vec![entry(5), None]);
        assert_eq!(report.clone().into_parts(), (vec![], vec![], vec![]), "they were read at one moment");
        report.was_read("c".into(), None);
        assert_eq!(report.into_parts().0.len(), 3);
    }
}
