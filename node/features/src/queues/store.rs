//! Reads and commits the keys of one partition, on the leader of its shard and within one term.
//!
//! Reads see the applied state, which no quorum has confirmed. That is safe, because a step takes effect only through
//! the log, and only if the keys that it has read are unchanged.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_request::queue::layout::Layout;
use krita_node_request::rejection::refusal_of;
use krita_node_request::validated::KeyOperation;
use krita_node_shard::handles::leader_handle::{LeaderTerm, deposed};
use krita_node_shard::replica::reads::{self, AsOf, PendingRead, Read};
use krita_node_shard::replica::source::ReadSource;
use krita_node_shard::write_rules::{Origin, WriteRules};
use krita_proto::keys::successor;
use krita_proto::queue::{ERROR_BYTES_MAX, JOB_BYTES_MAX, LABEL_BYTES_MAX, check_id};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};
use prost::Message as _;

/// How long a step may take to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a locked key is checked. Its transaction usually ends within a round trip.
const UNLOCK_POLL: Duration = Duration::from_millis(5);

/// The largest value that is kept in memory with its key.
pub(super) const CACHED_BYTES_MAX: usize = 1024;

/// One term of leadership of a shard, during which its hash range stays the same.
pub(super) struct Leadership {
    pub(super) term: LeaderTerm,
    pub(super) source: Rc<ReadSource>,
    pub(super) write_rules: Rc<WriteRules>,
    pub(super) has_ended: Cell<bool>,
}

/// A stored key.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) version: u64,
    /// In log time; 0 = none. The key may have expired.
    pub(super) deadline_ms: u64,
    /// `None` if the value has not been read.
    pub(super) value: Option<Bytes>,
}

impl Item {
    /// The memory that the item takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The keys of one partition.
pub(super) struct Store {
    leadership: Rc<Leadership>,
    pub(super) layout: Layout,
}

impl Store {
    pub(super) fn new(leadership: Rc<Leadership>, layout: Layout) -> Self {
        Self { leadership, layout }
    }

    /// Records the result of a step for the node's status. The message is left out, because it may name the queue.
    pub(super) fn record_step(&self, failure: Option<&Failure>) {
        let failure = failure.map(|failure| Failure::new(failure.code, failure.code.to_string()));
        self.leadership.term.record_attempt("serve a queue", failure.as_ref());
    }

    pub(super) fn runtime(&self) -> &Runtime {
        &self.leadership.source.runtime
    }

    /// Returns the shard's log time and the version of its last command. Fails unless it still serves the partition.
    pub(super) fn clocks(&self) -> Result<(u64, u64), Failure> {
        self.leadership.term.inspect(|replica| {
            let machine =
                replica.led_machine().filter(|_| !self.leadership.has_ended.get()).ok_or_else(deposed)?;
            match machine.ownership().owns_key(self.layout.prefix()) {
                true => Ok((replica.state().log_time_now(self.runtime().now()), machine.version())),
                false => Err(Failure::not_owner()),
            }
        })?
    }

    /// Whether a prepared transaction writes the key.
    pub(super) fn is_locked(&self, key: &[u8]) -> bool {
        self.leadership.term.inspect(|replica| replica.machine().is_written(key)).unwrap_or(false)
    }

    /// Waits until no prepared transaction writes the key.
    pub(super) async fn await_unlock(&self, key: &[u8]) -> Result<(), Failure> {
        let deadline = self.commit_deadline();
        while self.is_locked(key) {
            if self.runtime().now() >= deadline {
                return Err(Failure::unavailable("a transaction has locked a key of the queue; retry"));
            }
            self.runtime().sleep(UNLOCK_POLL).await;
        }
        Ok(())
    }

    /// The error with which the shard rejects all writes, if the cluster is read-only.
    pub(super) fn read_only(&self) -> Option<Failure> {
        let Leadership { term, write_rules, .. } = &*self.leadership;
        term.inspect(|replica| write_rules.check_writable(replica, 0)).ok()?.err()
    }

    /// The error with which the shard rejects values, if its disks are full.
    pub(super) fn lack_of_space(&self) -> Option<Failure> {
        let Leadership { term, write_rules, .. } = &*self.leadership;
        term.inspect(|replica| write_rules.disk_space().rejection_of_values(replica)).ok().flatten()
    }

    /// Waits until everything that was proposed is applied, including a step whose outcome was unknown.
    pub(super) async fn await_proposals(&self) -> Result<(), Failure> {
        let (sender, applied) = oneshot::channel();
        let read = PendingRead { read: Read::Barrier(sender), deadline: self.commit_deadline() };
        self.leadership.term.change(|replica| replica.reads().read_after_proposals(read))?;
        applied.await.map_err(|_| deposed())?.map(drop)
    }

    /// Reads a key with its value.
    pub(super) async fn get(&self, key: Bytes) -> Result<Option<Item>, Failure> {
        let source = &self.leadership.source;
        let found = reads::value_of(source, AsOf::now(source), &key).await?;
        Ok(found.map(|found| Item {
            key,
            version: found.version,
            deadline_ms: found.deadline.at_ms,
            value: Some(found.value),
        }))
    }

    /// Like [`Self::get`], but does not read a large value.
    pub(super) async fn find(&self, key: Bytes) -> Result<Option<Item>, Failure> {
        Ok(self.leadership.scan(&KeyRange { end: successor(&key), start: key }, 1).await?.0.pop())
    }

    /// Reads a key's value as a message. A key that is absent or malformed gives `None`.
    pub(super) async fn message<M: prost::Message + Default>(
        &self,
        key: Bytes,
    ) -> Result<Option<M>, Failure> {
        Ok(self.get(key).await?.and_then(|item| M::decode(item.value?).ok()))
    }

    /// The job in an item; `None` if the key has changed, or if it does not hold a job.
    pub(super) async fn job(&self, item: &Item) -> Result<Option<v1::StoredJob>, Failure> {
        let value = match &item.value {
            Some(value) => Some(value.clone()),
            None => self
                .get(item.key.clone())
                .await?
                .filter(|now| now.version == item.version)
                .and_then(|now| now.value),
        };
        Ok(value.filter(|_| item.deadline_ms == 0).and_then(decode_job))
    }

    /// Applies the operations atomically, and returns their version.
    pub(super) async fn commit(&self, operations: Vec<KeyOperation>) -> Result<u64, Failure> {
        self.clocks()?;
        let Leadership { term, write_rules, .. } = &*self.leadership;
        let operations = term
            .inspect(|replica| write_rules.admit(replica, Origin::QueueWorker, operations.iter()))??
            .convert(operations);
        match term.commit(Step::Queue, operations, self.commit_deadline()).await {
            Ok(Outcome::Applied(results)) => {
                Ok(results.iter().map(|result| result.version).max().unwrap_or(0))
            }
            Ok(Outcome::ConditionFailed { .. } | Outcome::Locked(_)) => {
                Err(Failure::unavailable("a concurrent request has changed the queue; retry"))
            }
            Ok(other) => Err(refusal_of(&other, 0)),
            // No request depends on whether the step was applied: the jobs of a lost claim time out.
            Err(failure) => Err(failure.retryable(&failure.message)),
        }
    }

    fn commit_deadline(&self) -> Instant {
        self.runtime().now() + COMMIT_TIMEOUT
    }
}

impl Leadership {
    /// Reads up to `items_max` keys. Also returns where to continue, unless the range is finished.
    pub(super) async fn scan(
        &self,
        range: &KeyRange,
        items_max: usize,
    ) -> Result<(Vec<Item>, Option<Bytes>), Failure> {
        let source = &self.source;
        let slots = source.store.scan(source.shard, &range.start, Some(&range.end[..]), items_max).await;
        let slots = slots.map_err(|error| Failure::unavailable(format!("cannot read a queue: {error}")))?;
        let next = slots.last().filter(|_| slots.len() == items_max).map(|(key, _)| successor(key));
        // Copy the bytes, so that a cached item does not keep a whole block in memory.
        let items = slots.iter().map(|(key, slot)| Item {
            key: Bytes::copy_from_slice(key),
            version: slot.version.0,
            deadline_ms: slot.deadline.at_ms,
            value: slot
                .inline_value(key)
                .filter(|it| it.len() <= CACHED_BYTES_MAX)
                .map(Bytes::copy_from_slice),
        });
        Ok((items.collect(), next))
    }
}

/// Reads a range of a partition from its front. It never returns to the keys that it has passed, so their tombstones
/// cost nothing.
pub(super) struct Cursor {
    /// The first keys, in order. All are below `unread`.
    front: VecDeque<Item>,
    /// A lower bound of the keys that are not in `front`; `None` if there are none.
    unread: Option<Bytes>,
    end: Bytes,
    page_items: usize,
}

impl Cursor {
    /// Creates a cursor that reads `page_items` keys at a time.
    pub(super) fn new(range: KeyRange, page_items: usize) -> Self {
        Self { front: VecDeque::new(), unread: Some(range.start), end: range.end, page_items }
    }

    /// The first key that has the form of the partition's keys.
    pub(super) async fn peek(&mut self, store: &Store) -> Result<Option<&Item>, Failure> {
        while self.front.is_empty()
            && let Some(start) = self.unread.clone()
        {
            let range = KeyRange { start, end: self.end.clone() };
            let (items, next) = store.leadership.scan(&range, self.page_items).await?;
            self.front.extend(items.into_iter().filter(|item| store.layout.item(&item.key).is_some()));
            self.unread = next;
            if self.unread.is_some() {
                store.runtime().pause().await;
            }
        }
        Ok(self.front.front())
    }

    /// Returns the first key, and passes it.
    pub(super) async fn take(&mut self, store: &Store) -> Result<Option<Item>, Failure> {
        self.peek(store).await?;
        Ok(self.front.pop_front())
    }

    /// The memory of the keys that have been read ahead.
    pub(super) fn bytes(&self) -> usize {
        self.front.iter().map(Item::bytes).sum()
    }

    /// Records that a key of the range is deleted.
    pub(super) fn remove(&mut self, key: &Bytes) {
        self.front.retain(|item| item.key != *key);
    }

    /// Records a key that was committed to the range.
    pub(super) fn insert(&mut self, item: Item) {
        let is_last = self.unread.is_none() && self.front.back().is_none_or(|last| last.key < item.key);
        if is_last && self.front.len() < self.page_items {
            return self.front.push_back(item);
        }
        self.front.truncate(self.front.partition_point(|cached| cached.key < item.key));
        self.unread = self.unread.take().into_iter().chain([item.key]).min();
    }
}

/// Decodes a stored job. Any client with write permission can store anything, so the limits are checked again.
pub(super) fn decode_job(value: Bytes) -> Option<v1::StoredJob> {
    let job = v1::StoredJob::decode(value).ok()?;
    let is_valid = check_id(&job.id).is_ok()
        && job.receipt.is_empty()
        && job.body.len() <= JOB_BYTES_MAX
        && job.group.len().max(job.deduplication_id.len()) <= LABEL_BYTES_MAX
        && job.last_error.len() <= ERROR_BYTES_MAX;
    is_valid.then_some(job)
}
