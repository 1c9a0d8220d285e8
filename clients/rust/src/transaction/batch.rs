//! Several reads and patches of a transaction in one round trip, and the reads that its commit does not validate.
//!
//! A batch first fetches what its steps need, concurrently. It then runs the steps in order, without I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::{join_all, join4};
use krita_proto::ordering::CollectTree as _;

use super::driver::TransactionAttempt;
use crate::error::Result;
use crate::expiry::Record;
use crate::protocol::message::check_key;
use crate::protocol::transaction::{Attempt, Intent, RangeRead, Source};
use crate::types::{Patch, ScanOptions};

/// The most scans of one batch that run at a time.
const CONCURRENT_SCANS_MAX: usize = 64;

/// One part of [`crate::Transaction::batch`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TransactionStep {
    /// See [`crate::Transaction::get`].
    Get(Bytes),
    /// See [`crate::Transaction::get_for_update`].
    GetForUpdate(Bytes),
    /// See [`crate::Transaction::get_unvalidated`].
    GetUnvalidated(Bytes),
    /// See [`crate::Transaction::scan`].
    Scan(ScanOptions),
    /// See [`crate::Transaction::scan_reverse`].
    ScanReverse(ScanOptions),
    /// See [`crate::Transaction::patch_with`].
    Patch(Patch),
}

/// The result of a [`TransactionStep`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StepResult {
    /// What a get has found. `None` if the key does not exist, and for other steps.
    pub record: Option<Record>,
    /// What a scan has found. Empty for other steps.
    pub items: Vec<(Bytes, Record)>,
}

impl TransactionAttempt {
    /// See [`crate::Transaction::get_many_unvalidated`].
    pub async fn get_many_unvalidated(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Record>>> {
        let found = self.before_deadline(self.fetch_unvalidated(&keys)).await?;
        self.with_attempt(|attempt| keys.iter().map(|key| attempt.peek(key, found.get(key))).collect())?
    }

    /// See [`crate::Transaction::batch`].
    pub async fn batch(&self, steps: Vec<TransactionStep>) -> Result<Vec<StepResult>> {
        let reads = self.with_attempt(|attempt| Reads::of(&steps, attempt))?;
        let mut fetched = self.before_deadline(Box::pin(self.fetch_all(reads))).await?;
        self.with_attempt(|attempt| steps.into_iter().map(|step| fetched.run(step, attempt)).collect())?
    }

    async fn fetch_all(&self, reads: Reads) -> Result<Fetched> {
        let Reads { scans, unvalidated, plain, for_update } = reads;
        // The reads for update start last, because a read waits for the lock requests that have started before it.
        let (scans, found, read, locked) = join4(
            self.fetch_ranges(scans),
            self.fetch_unvalidated(&unvalidated),
            self.fetch(&plain, Intent::Read),
            self.fetch(&for_update, Intent::Update),
        )
        .await;
        locked.and(read)?;
        Ok(Fetched { scans: scans?.into_iter(), unvalidated: found? })
    }

    async fn fetch_ranges(&self, scans: Vec<RangeRead>) -> Result<Vec<(RangeRead, Source)>> {
        let mut fetched = Vec::with_capacity(scans.len());
        for chunk in scans.chunks(CONCURRENT_SCANS_MAX) {
            let running: Vec<_> = chunk.iter().map(|scan| self.fetch_range(scan.clone())).collect();
            for result in join_all(running).await {
                fetched.push(result?);
            }
        }
        Ok(fetched)
    }

    /// Returns the records of the keys that the attempt lacks. The attempt must not store them: it would then
    /// evaluate an add to such a key locally, and validate the key after all.
    async fn fetch_unvalidated(&self, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Record>> {
        keys.iter().try_for_each(|key| check_key(key))?;
        let missing = self.with_attempt(|attempt| attempt.missing(keys))?;
        if missing.is_empty() {
            return Ok(BTreeMap::new());
        }
        let (entries, _) = self.read_keys(&missing).await?;
        Ok(missing.into_iter().zip(entries).filter_map(|(key, entry)| Some((key, entry?))).collect_tree())
    }
}

/// What the steps of a batch must fetch.
#[derive(Default)]
struct Reads {
    scans: Vec<RangeRead>,
    unvalidated: Vec<Bytes>,
    plain: Vec<Bytes>,
    for_update: Vec<Bytes>,
}

impl Reads {
    fn of(steps: &[TransactionStep], attempt: &Attempt) -> Self {
        let mut reads = Self::default();
        for step in steps.iter().cloned() {
            match step {
                TransactionStep::Get(key) => reads.plain.push(key),
                TransactionStep::GetForUpdate(key) => reads.for_update.push(key),
                TransactionStep::GetUnvalidated(key) => reads.unvalidated.push(key),
                TransactionStep::Scan(options) => reads.scans.push(attempt.begin_scan(options)),
                TransactionStep::ScanReverse(options) => {
                    reads.scans.push(attempt.begin_reverse_scan(options))
                }
                TransactionStep::Patch(patch) if patch.increments.is_empty() => reads.plain.push(patch.key),
                TransactionStep::Patch(patch) => reads.for_update.push(patch.key),
            }
        }
        // A plain read of a key could replace the newer value that its lock returns.
        reads.for_update.sort_unstable();
        reads.plain.retain(|key| reads.for_update.binary_search(key).is_err());
        reads
    }
}

/// What a batch has fetched, besides the keys that the attempt stores.
struct Fetched {
    /// In the order of their steps.
    scans: std::vec::IntoIter<(RangeRead, Source)>,
    unvalidated: BTreeMap<Bytes, Record>,
}

impl Fetched {
    fn run(&mut self, step: TransactionStep, attempt: &mut Attempt) -> Result<StepResult> {
        let record = match step {
            TransactionStep::Get(key) | TransactionStep::GetForUpdate(key) => attempt.get(&key)?,
            TransactionStep::GetUnvalidated(key) => attempt.peek(&key, self.unvalidated.get(&key))?,
            TransactionStep::Scan(_) | TransactionStep::ScanReverse(_) => {
                let (mut scan, source) = self.scans.next().expect("every scan has been fetched");
                attempt.refresh_scan(&mut scan);
                return Ok(StepResult { record: None, items: attempt.end_scan(scan, source)? });
            }
            TransactionStep::Patch(patch) => return attempt.patch(patch).map(|()| StepResult::default()),
        };
        Ok(StepResult { record, items: Vec::new() })
    }
}
