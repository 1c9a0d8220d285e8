//! A data shard's part in backups, restores and standby clusters, on the core that leads it: exports and imports
//! idempotency records, lists leases, and commits fences.
//!
//! Each request covers the ring from a record key to at most the end of the shard's range, and returns where the next
//! one starts. So a client walks the ring correctly without a map, also during splits and merges.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::fingerprint::IdempotencyStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::expiry::{Queue, parse_queue_item};
use krita_node_machine::idempotency_records::{Record, RecordKey, RecordPage};
use krita_node_request::MetaView;
use krita_node_request::rejection::refusal_of;
use krita_node_request::validated::ClientRequest;
use krita_node_request::validated::backup::ShardStep;
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::idempotency_records::read_page;
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::write_rules::WriteRules;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

#[cfg(test)]
mod tests;

/// How often a step checks whether the shard has learned of a change in shard 0.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The queue items that one page of leases covers.
const LEASE_PAGE_ITEMS: usize = 256;
/// A page of leases also ends once their values have this size.
const LEASE_PAGE_BYTES: usize = 1 << 20;

/// Executes the steps for the shards that one core leads.
pub struct BackupService {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    write_rules: Rc<WriteRules>,
}

/// The part of the ring that one request covers.
#[derive(Clone, Copy)]
struct Span {
    shard: ShardNumber,
    start: RecordKey,
    /// All that the shard owned when the request began.
    range: HashRange,
    deadline: Instant,
}

impl BackupService {
    pub fn new(handles: &Handles<'_>, write_rules: Rc<WriteRules>) -> Self {
        let (runtime, replicas, meta) =
            (handles.runtime.clone(), handles.replicas.clone(), handles.meta.clone());
        Self { runtime, replicas, leader: LeaderHandle::new(handles), meta, write_rules }
    }

    /// Executes a step. `is_archived` asks shard 0 whether continuous backup is enabled, and is rarely awaited.
    pub async fn serve(
        &self,
        shard: ShardNumber,
        start: RecordKey,
        step: ShardStep,
        deadline: Instant,
        is_archived: impl Future<Output = Result<bool, Failure>>,
    ) -> Result<v1::BackupStepReply, Failure> {
        self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
        let range = self.inspect(shard, |replica| replica.source().owned.current().range())?;
        let range = range.filter(|range| range.contains(start.position())).ok_or_else(Failure::not_owner)?;
        let span = Span { shard, start, range, deadline };
        match step {
            ShardStep::ReadRecords => self.export(span, is_archived).await,
            ShardStep::ReadLeases(read) => self.leases(span, read).await,
            ShardStep::DeleteRecords { epoch } => self.delete(span, epoch).await,
            ShardStep::WriteRecords { epoch, records } => self.import(span, epoch, records).await,
            ShardStep::Fence { epoch } => self.fence(span, epoch).await,
        }
    }

    async fn export(
        &self,
        span: Span,
        is_archived: impl Future<Output = Result<bool, Failure>>,
    ) -> Result<v1::BackupStepReply, Failure> {
        // In a base backup, each record must be in this page or else in the history. The archiver watches all keys
        // before it takes a base, so the shard records them even if this core has not learned of the archive.
        let omits_records = |replica: &Replica| {
            replica
                .state()
                .history()
                .is_some_and(|it| it.recordings().contains(&[]) && !it.has_idempotency_records())
        };
        if self.inspect(span.shard, omits_records)? && is_archived.await? {
            self.until(span.shard, span.deadline, |replica| !omits_records(replica)).await?;
        }
        let (page, now_ms) = (self.read(span).await?, self.now_ms(span)?);
        let records = page.records.iter().filter(|record| !record.has_expired(now_ms)).map(|record| {
            let key = Bytes::copy_from_slice(record.key().as_bytes());
            v1::IdempotencyRecord { key, value: record.value().clone(), version: record.version() }
        });
        Ok(v1::BackupStepReply { records: records.collect(), ..span.reply(page.next) })
    }

    /// Pages through the queue of leases. A renewal moves a lease towards the end of the queue, so none is missed.
    async fn leases(&self, span: Span, read: v1::ReadLeases) -> Result<v1::BackupStepReply, Failure> {
        let source = self.inspect(span.shard, |replica| replica.source().clone())?;
        let unreadable = |error| read_failure(&error);
        let space = Queue::Leases.space();
        let items =
            source.store.scan_space(source.shard, space, &read.cursor, None, LEASE_PAGE_ITEMS, usize::MAX);
        let items = items.await.map_err(unreadable)?;
        let positions = read.first..=read.last.min(span.range.last());
        let placement = self.replicas.placement(span.shard);
        let mut leases = Vec::new();
        let mut bytes = 0;
        let mut lease_cursor =
            items.get(LEASE_PAGE_ITEMS - 1).map(|(last, _)| successor(last)).unwrap_or_default();
        for (item, _) in &items {
            if bytes >= LEASE_PAGE_BYTES {
                lease_cursor = item.clone();
                break;
            }
            let Some((_, key)) = parse_queue_item(item) else { continue };
            // An item can outlast its lease.
            if positions.contains(&placement.position(&key))
                && let Some(slot) = source.store.get(source.shard, &key).await.map_err(unreadable)?
                && slot.deadline.is_lease()
            {
                let value = source.value(&key, &slot).await.map_err(unreadable)?;
                bytes += value.len();
                leases.push(v1::HeldLease {
                    key,
                    value,
                    version: slot.version.0,
                    ttl_ms: slot.deadline.lease_ms,
                });
            }
        }
        if !source.owned.current().owns(span.range) {
            return Err(Failure::not_owner());
        }
        Ok(v1::BackupStepReply { leases, lease_cursor, ..span.reply(None) })
    }

    async fn delete(&self, span: Span, epoch: u64) -> Result<v1::BackupStepReply, Failure> {
        let page = self.read(span).await?;
        if !page.records.is_empty() {
            // A cluster that serves applications must keep their records.
            let is_restoring =
                || self.meta.state().as_ref().is_some_and(|it| it.restore.required_rights().is_some());
            self.until(span.shard, span.deadline, |_| epoch != 0 || is_restoring()).await?;
            // The journal of a transfer names no deletions, so its target would keep the records.
            let stage = |replica: &Replica| replica.machine().data()?.ownership().stage().moving_range();
            if self.inspect(span.shard, stage)?.is_some() {
                return Err(Failure::unavailable(format!(
                    "shard {} is being split or merged; retry",
                    span.shard
                )));
            }
            self.change(span, epoch, IdempotencyStep::Delete(page.records.iter().map(Record::key).collect()))
                .await?;
        }
        Ok(span.reply(page.next))
    }

    async fn import(
        &self,
        span: Span,
        epoch: u64,
        mut records: Vec<Record>,
    ) -> Result<v1::BackupStepReply, Failure> {
        let now_ms = self.now_ms(span)?;
        // An expired record must not replace that of a later use of its key.
        records.retain(|record| span.range.contains(record.key().position()) && !record.has_expired(now_ms));
        if !records.is_empty() {
            let disk_full =
                self.inspect(span.shard, |it| self.write_rules.disk_space().rejection_of_values(it))?;
            disk_full.map_or(Ok(()), Err)?;
            self.change(span, epoch, IdempotencyStep::Restore(records)).await?;
        }
        Ok(span.reply(None))
    }

    async fn fence(&self, span: Span, epoch: u64) -> Result<v1::BackupStepReply, Failure> {
        // Once this core has the record, every write that it has admitted under an older one precedes the fence in the
        // log. The fence then stops a later leader that lacks the record.
        let has_record = || self.meta.state().as_ref().is_some_and(|state| state.standby.epoch() >= epoch);
        self.until(span.shard, span.deadline, |_| has_record()).await?;
        // A follower drops a unique index, fences, and then writes what that index would reject. The metadata that has
        // the record also has the drop, but the shard applies it only at a later tick of the indexer.
        self.until(span.shard, span.deadline, |replica| !self.has_dropped_unique_index(replica)).await?;
        // A majority receives the second entry together with the news that the first is committed. So every replica
        // that can win an election applies the fence without waiting for a commit of its own.
        for _ in 0..2 {
            if self
                .meta
                .state()
                .as_ref()
                .is_some_and(|state| state.standby.mode() == v1::ClusterMode::Demoted)
            {
                self.replicas
                    .with_replica(span.shard, |replica| replica.refuse_blocked_writes(span.deadline));
            }
            self.commit(span, Step::Fence(epoch)).await?;
        }
        let version = self.inspect(span.shard, |replica| replica.machine().data().map(|it| it.version()))?;
        Ok(v1::BackupStepReply { version: version.ok_or_else(Failure::not_owner)?, ..span.reply(None) })
    }

    /// Whether the shard still has a unique index that the cluster has dropped.
    fn has_dropped_unique_index(&self, replica: &Replica) -> bool {
        let (state, machine) = (self.meta.state(), replica.machine().data());
        state.as_ref().zip(machine).is_some_and(|(state, machine)| {
            let mut indexes = machine.indexes().live().iter().map(|index| &index.definition);
            indexes.any(|index| index.is_unique() && state.indexes().has_dropped(index.id))
        })
    }

    async fn read(&self, span: Span) -> Result<RecordPage, Failure> {
        let (source, end) = (self.inspect(span.shard, |replica| replica.source().clone())?, span.end());
        let page =
            read_page(&source.store, source.shard, span.start, end.as_ref().map(RecordKey::as_bytes)).await;
        // The sweeper deletes the records of a range that has moved away.
        match source.owned.current().owns(span.range) {
            true => page.map_err(|error| read_failure(&error)),
            false => Err(Failure::not_owner()),
        }
    }

    async fn change(&self, span: Span, epoch: u64, step: IdempotencyStep) -> Result<(), Failure> {
        self.inspect(span.shard, |replica| self.write_rules.check_writable(replica, epoch))??;
        self.commit(span, Step::Fingerprint(step)).await
    }

    async fn commit(&self, span: Span, step: Step) -> Result<(), Failure> {
        let request = ClientRequest::default().within(span.range);
        let pending = self.leader.propose(span.shard, request, Vec::new(), step, span.deadline);
        match pending.ok_or_else(Failure::not_owner)?.await.map_err(|_| Failure::not_owner())? {
            Ok(Outcome::Finished) => Ok(()),
            Ok(outcome) => Err(refusal_of(&outcome, 0)),
            // Every step can be repeated, so an unknown outcome only calls for a retry.
            Err(failure) => Err(failure.retryable(&failure.message)),
        }
    }

    async fn until(
        &self,
        shard: ShardNumber,
        deadline: Instant,
        test: impl Fn(&Replica) -> bool,
    ) -> Result<(), Failure> {
        while !self.inspect(shard, &test)? {
            if self.runtime.now() + POLL_INTERVAL >= deadline {
                return Err(Failure::unavailable(format!(
                    "shard {shard} has not applied the latest cluster metadata; retry"
                )));
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn now_ms(&self, span: Span) -> Result<u64, Failure> {
        self.inspect(span.shard, |replica| replica.state().log_time_now(self.runtime.now()))
    }

    fn inspect<T>(&self, shard: ShardNumber, read: impl FnOnce(&Replica) -> T) -> Result<T, Failure> {
        self.replicas.inspect(shard, read).ok_or_else(Failure::not_owner)
    }
}

impl Span {
    fn end(self) -> Option<RecordKey> {
        self.range.last().checked_add(1).map(RecordKey::first_at)
    }

    /// `next` is where the step has stopped, if that is before the end of the span.
    fn reply(self, next: Option<RecordKey>) -> v1::BackupStepReply {
        let next = next.or(self.end()).map(|key| Bytes::copy_from_slice(key.as_bytes()));
        v1::BackupStepReply { next: next.unwrap_or_default(), ..Default::default() }
    }
}
