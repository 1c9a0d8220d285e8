//! Scans all keys of a shard on its leader: to find those with a hash tag, or to sample their sizes.
//!
//! Each page is read from a new view, so a scan does not hold back compaction. After each page, the scan rests for as
//! long as the page took.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Direction, PinnedView, ScanPage, ScanRange, Slot};
use krita_node_failure::Failure;
use krita_node_features::changes::history::export;
use krita_node_machine::Machine;
use krita_node_machine::expiry::has_expired;
use krita_node_machine::sessions::IDLE_MS;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::leader_handle::{LeaderTerm, deposed};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::key_sample::ByteSampler;
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::replica::tags::{ByteCensus, TagFindings, TagSearch};
use krita_proto::keys::successor;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::ring::HashRange;
use krita_runtime::{Instant, Runtime};

use crate::hash_tags::RETRY_INTERVAL;

const PAGE_KEYS_MAX: usize = 1_024;
const HISTORY_PAGE_BYTES_MAX: usize = 128 << 10;

/// The most tagged keys that one shard reports.
const EXAMPLES_MAX: usize = 5;

/// A census is repeated only after this many times its own duration, and at most at this interval.
const CENSUS_REST_FACTOR: u32 = 20;
const CENSUS_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// One task's access to the replica, for one term.
pub(super) struct Scanner<'a> {
    pub(super) runtime: &'a Runtime,
    pub(super) lifecycle: &'a Lifecycle,
    pub(super) meta: &'a MetaView,
    pub(super) term: &'a LeaderTerm,
}

impl Scanner<'_> {
    /// Searches an observing shard for tagged keys. It finds every such key that has been stored since before the shard
    /// began to observe; the state machine notices all others.
    pub(super) async fn search(&self, attempt: u64) -> Result<(), Failure> {
        let now = self.runtime.now();
        // A retry of a write to a tagged key would go to another shard than the write, and be applied again. So wait
        // until the writes from before the attempt are older than the time for which a session is guaranteed.
        let wait_ms = self.inspect(|replica, machine| {
            let idle_ms = |used_ms: u64| replica.state().log_time_now(now).saturating_sub(used_ms);
            machine.sessions().last_used_ms().map_or(0, |used_ms| IDLE_MS.saturating_sub(idle_ms(used_ms)))
        })?;
        let examples = self.tagged_keys(attempt).await?;
        let history_version = if examples.is_empty() { self.last_tagged_change(attempt).await? } else { 0 };
        if history_version != 0 {
            self.await_archive(attempt).await?;
        }
        let quiet_at = now + Duration::from_millis(wait_ms);
        self.record(|findings| {
            findings.search = Some(TagSearch { attempt, examples, history_version, quiet_at })
        })
    }

    /// Samples how the shard's bytes are distributed over its positions.
    pub(super) async fn take_census(&self) -> Result<(), Failure> {
        let (range, applied) =
            self.inspect(|replica, machine| (machine.ownership().range(), replica.applied()))?;
        let (began, mut sample, mut next) = (self.runtime.now(), ByteSampler::default(), Some(Bytes::new()));
        while let Some(start) = next {
            let page_began = self.runtime.now();
            let page = self.page(&start).await?;
            page.items.iter().for_each(|(key, slot)| sample.add(key, key.len() as u64 + slot.value_length()));
            next = page.examined_to.as_deref().map(successor);
            self.rest_after(page_began).await;
        }
        let now = self.runtime.now();
        let due_at = now + CENSUS_INTERVAL_MIN.max(CENSUS_REST_FACTOR * now.since(began));
        self.record(|findings| findings.census = Some(ByteCensus { sample, range, applied, due_at }))
    }

    /// Stores a result, unless the term has ended.
    pub(super) fn record(&self, change: impl FnOnce(&mut TagFindings)) -> Result<(), Failure> {
        self.term.change(|replica| replica.role_mut().map(|role| change(&mut role.tags)))?.ok_or_else(deposed)
    }

    /// The tagged keys of the first page that has any.
    async fn tagged_keys(&self, attempt: u64) -> Result<Vec<Bytes>, Failure> {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            self.check_attempt(attempt)?;
            let began = self.runtime.now();
            let page = self.page(&start).await?;
            let tagged: Vec<_> = page.items.iter().filter(|(key, _)| hash_tag(key).is_some()).collect();
            let examples: Vec<Bytes> = self.inspect(|replica, machine| {
                let now_ms = replica.state().log_time_now(began);
                let visible = tagged.iter().filter(|(key, slot)| {
                    machine.ownership().owns_key(key) && !has_expired(slot.deadline, now_ms)
                });
                visible.take(EXAMPLES_MAX).map(|(key, _)| Bytes::copy_from_slice(key)).collect()
            })?;
            if !examples.is_empty() {
                return Ok(examples);
            }
            if tagged.is_empty() {
                next = page.examined_to.as_deref().map(successor);
                self.rest_after(began).await;
            } else {
                // Clients cannot see or delete an expired key or a leftover, but the shard is about to.
                next = Some(start);
                self.runtime.sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(Vec::new())
    }

    /// The version of the history's last change to a tagged key; 0 = none.
    async fn last_tagged_change(&self, attempt: u64) -> Result<u64, Failure> {
        let (mut version, mut next) = (0, Some(Bytes::new()));
        while let Some(start) = next {
            self.check_attempt(attempt)?;
            let (began, all) = (self.runtime.now(), KeyPlacement::WholeKey.keys_in(HashRange::ALL));
            let page = export::scan(&self.pin()?, all, &start, HISTORY_PAGE_BYTES_MAX).await?;
            let tagged = page.records.iter().filter(|record| record.has_hash_tag());
            version = tagged.fold(version, |version, record| version.max(record.version()));
            next = page.next;
            self.rest_after(began).await;
        }
        Ok(version)
    }

    /// Waits until a continuous backup, if there is one, has archived all changes so far. Dropping the history before
    /// the fence would otherwise leave a gap in the archive.
    async fn await_archive(&self, attempt: u64) -> Result<(), Failure> {
        let now_ms = self.inspect(|replica, _| replica.state().log_time_now(self.runtime.now()))?;
        loop {
            let archive = self.meta.state().as_ref().and_then(|state| state.archive.state());
            if archive.is_none_or(|archive| archive.recovery_point_ms >= now_ms) {
                return Ok(());
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
            self.check_attempt(attempt)?;
            self.inspect(|_, _| ())?;
        }
    }

    async fn page(&self, start: &[u8]) -> Result<ScanPage<(Bytes, Slot)>, Failure> {
        let (view, range) = (self.pin()?, ScanRange { start, end: None, direction: Direction::Forward });
        view.page(range, PAGE_KEYS_MAX).await.map_err(|error| read_failure(&error))
    }

    fn pin(&self) -> Result<PinnedView, Failure> {
        self.inspect(|replica, _| replica.store().pinned(replica.engine_shard()))?
            .map_err(|error| read_failure(&error))
    }

    /// Fails once the replica cannot serve as the leader, or the core ends.
    fn inspect<T>(&self, read: impl FnOnce(&Replica, &Machine) -> T) -> Result<T, Failure> {
        let is_running = !self.lifecycle.is_ending() && !self.lifecycle.is_stopping();
        let read = |replica: &Replica| Some(read(replica, replica.led_machine().filter(|_| is_running)?));
        self.term.inspect(read)?.ok_or_else(deposed)
    }

    fn check_attempt(&self, attempt: u64) -> Result<(), Failure> {
        match self.meta.state().as_ref().is_some_and(|state| state.tag_switch.attempt == attempt) {
            true => Ok(()),
            false => Err(Failure::unavailable("the attempt to turn on hash tags has ended")),
        }
    }

    async fn rest_after(&self, began: Instant) {
        match self.runtime.now().since(began) {
            Duration::ZERO => self.runtime.pause().await,
            took => self.runtime.sleep(took).await,
        }
    }
}
