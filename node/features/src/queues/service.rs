//! Runs the partitions of the shards that this core leads. A partition's worker starts when a request or a change
//! arrives for it, or when a new leader finds it in the registry.
//!
//! A change must reach a worker, which registers the partition and moves its new jobs. While the `cache` has no
//! capacity, the partition is *pending*. If too many are, the core rejects sends.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::command::step::TransactionId;
use krita_node_machine::transactions::ATTEMPT_TTL_MS;
use krita_node_machine::versions::version_at;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::queues::{Backlog, JobEvent};
use krita_node_request::queue::layout::{self, Area, Layout, REGISTRY, with_prefix};
use krita_node_request::queue::placement::Destination;
use krita_node_shard::handles::leader_handle::deposed;
use krita_node_shard::handles::{Handles, LeaderHandle, LogClock, ReplicaSet};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::queues::KeyChange;
use krita_node_shard::write_rules::WriteRules;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{PARTITIONS, local_partition};
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::spread::SpreadTag;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Instant, Runtime, TaskClass, timeout};

use crate::queues::Requests;
use crate::queues::admin::Administrator;
use crate::queues::cache::Cache;
use crate::queues::mailbox::{Mailbox, Request};
use crate::queues::partition::PAGE_ITEMS;
use crate::queues::store::{Leadership, Store};
use crate::queues::worker::Worker;

/// How often a task that starts workers checks whether the cache has capacity again.
const CAPACITY_POLL: Duration = Duration::from_millis(5);

/// How often a watch whose wait has ended checks whether its partition is loaded.
const LOAD_POLL: Duration = Duration::from_millis(50);

/// The sends that were admitted before the pending partitions reached their limit may exceed it by this factor.
const PENDING_OVERSHOOT: usize = 8;

/// How often new leaderships are noticed, and the metrics are updated.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before the registry is read again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct QueueService<Q> {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    clock: Rc<LogClock>,
    metrics: Rc<CoreMetrics>,
    write_rules: Rc<WriteRules>,
    admin: Rc<Administrator<Q>>,
    shards: RefCell<BTreeMap<ShardNumber, Rc<LedShard>>>,
    pub(super) cache: Rc<Cache>,
    /// The prefixes of the pending partitions. A task starts their workers, and ends when it has removed the last.
    /// The value is whether a client has disturbed the partition since it last had a worker.
    pending: RefCell<BTreeMap<(ShardNumber, Bytes), bool>>,
    next_tick: Cell<Instant>,
}

/// A shard that this core leads, with the partitions that have a worker.
struct LedShard {
    number: ShardNumber,
    leadership: Rc<Leadership>,
    range: Option<HashRange>,
    /// The tag of the local partitions that take new jobs.
    tag: OnceCell<Option<SpreadTag>>,
    /// No plain job has got this name or a higher one in this term.
    next_name: Cell<u64>,
    /// A client has disturbed a partition that did not fit among the pending ones, so every new worker recounts.
    has_unlisted_disturbance: Cell<bool>,
    /// By prefix. A worker removes its own entry when it ends.
    mailboxes: RefCell<BTreeMap<Bytes, (Layout, Rc<Mailbox>)>>,
}

impl LedShard {
    fn mailbox(&self, prefix: &[u8]) -> Option<Rc<Mailbox>> {
        self.mailboxes.borrow().get(prefix).map(|(_, mailbox)| mailbox.clone())
    }

    /// Returns the first of `jobs` new names. Those of earlier terms are below the shard's version, and a tally relies
    /// on a name being no older than its attempt.
    fn reserve_names(&self, attempt: &TransactionId, jobs: usize) -> Option<u64> {
        let version =
            self.leadership.term.inspect(|replica| Some(replica.led_machine()?.version())).ok()??;
        let began = version_at(attempt.deadline_ms.saturating_sub(ATTEMPT_TTL_MS));
        let first = self.next_name.get().max(version + 1).max(began);
        self.next_name.set(first + jobs as u64);
        Some(first)
    }
}

/// A replica's reference to its [`LedShard`]. Dropping it ends the shard's workers.
struct Subscriber(Weak<LedShard>);

impl Subscriber {
    fn shard(&self) -> Option<Rc<LedShard>> {
        self.0.upgrade()
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        if let Some(shard) = self.shard() {
            shard.leadership.has_ended.set(true);
            shard.mailboxes.borrow().values().for_each(|(_, mailbox)| mailbox.wake.notify());
        }
    }
}

impl<Q: Requests> QueueService<Q> {
    pub(super) fn new(
        handles: &Handles<'_>,
        write_rules: Rc<WriteRules>,
        admin: Rc<Administrator<Q>>,
    ) -> Self {
        Self {
            next_tick: Cell::new(handles.runtime.now()),
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            clock: handles.clock.clone(),
            metrics: handles.metrics.clone(),
            write_rules,
            admin,
            shards: RefCell::default(),
            cache: Rc::new(Cache::new(handles.running.counts())),
            pending: RefCell::default(),
        }
    }

    /// Follows changes of leadership and of hash ranges, and updates the metrics.
    pub fn tick(self: &Rc<Self>, now: Instant) {
        if now < self.next_tick.get() {
            return;
        }
        self.next_tick.set(now + TICK_INTERVAL);
        self.shards.borrow_mut().retain(|_, shard| !shard.leadership.has_ended.get());
        let led: Vec<ShardNumber> = {
            let serving = self.replicas.serving();
            let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
            replicas.filter(|replica| replica.is_leader()).map(Replica::shard).collect()
        };
        let mut mailboxes = Vec::new();
        for shard in led.into_iter().filter_map(|shard| self.led_shard(shard)) {
            mailboxes.extend(shard.mailboxes.borrow().values().cloned());
        }
        self.cache.trim();
        let mut backlogs: BTreeMap<&str, Backlog> = BTreeMap::new();
        for (layout, mailbox) in &mailboxes {
            backlogs.entry(layout.queue()).or_default().include(mailbox.backlog.get());
        }
        self.metrics.queues.set_backlogs(backlogs, self.clock.now_ms());
    }

    /// Where a coordinator can store the jobs that it sends to a fixed partition: there, in another one, or in the
    /// local one of its shard.
    pub(crate) fn destination(
        self: &Rc<Self>,
        attempt: &TransactionId,
        fixed: &Layout,
        jobs: usize,
    ) -> Option<Destination> {
        let led = self.led_shard(attempt.coordinator)?;
        // A shard that has never been split or merged stores no range.
        let range = led.range.or_else(|| self.replicas.cluster()?.ring().range_of(attempt.coordinator))?;
        let queue = fixed.queue();
        let is_here = |layout: &Layout| range.contains(KeyPlacement::HashTag.position(layout.prefix()));
        if is_here(fixed) {
            return Some(Destination {
                layout: fixed.clone(),
                gate_version: None,
                first_name: led.reserve_names(attempt, jobs)?,
            });
        }
        let mut others =
            (1..PARTITIONS).map(|offset| Layout::new(queue, (fixed.partition() + offset) % PARTITIONS));
        let layout = others.find(is_here).or_else(|| {
            let tag = (*led.tag.get_or_init(|| SpreadTag::within(range)))?;
            Some(Layout::new(queue, local_partition(queue, tag)?))
        })?;
        self.offer(attempt, layout, jobs)
    }

    /// Returns the partition as a destination, if it accepts jobs. A local one opens if it is asked for often enough.
    pub(super) fn offer(
        self: &Rc<Self>,
        attempt: &TransactionId,
        layout: Layout,
        jobs: usize,
    ) -> Option<Destination> {
        let led = self.led_shard(attempt.coordinator)?;
        let mailbox = self.open_if_spare(&led, &layout)?;
        let mut gate_version = None;
        if layout.is_local() {
            gate_version = mailbox.demand.record_send(self.runtime.now());
            if gate_version.is_none() {
                mailbox.notify_of_change();
                return None;
            }
        }
        let first_name = led.reserve_names(attempt, jobs).filter(|_| !mailbox.is_full.get())?;
        Some(Destination { layout, gate_version, first_name })
    }

    /// Serves a validated request on the leader of `shard`.
    pub async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        request: v1::QueuePartition,
        deadline: Instant,
    ) -> Result<v1::QueuePartitionReply, Failure> {
        let layout = Layout::new(&request.queue, request.partition);
        let action = request.action.expect("the request has been validated");
        // A send that was prepared before a purge's bound can commit below it, if its coordinator's versions lag.
        if matches!(action, Action::Report(report) if report != v1::QueueReport::Estimate as i32)
            || matches!(action, Action::Find(_) | Action::Withdraw(_) | Action::Purge(_))
        {
            self.await_commits(shard, &layout, deadline).await?;
        }
        let led = match self.led_shard(shard) {
            Some(led) => led,
            None => {
                // A new leader must first apply what its predecessor has committed.
                self.replicas.barrier(shard, self.runtime.now(), deadline).await?;
                self.led_shard(shard).ok_or_else(deposed)?
            }
        };
        let (_, version) = Store::new(led.leadership.clone(), layout.clone()).clocks()?;
        let mailbox = self.open(&led, layout).ok_or_else(|| {
            Failure::shed("too many queues are in use on this core at once; retry, or add memory and cores")
        })?;
        let watch =
            if let Action::WatchMs(ms) = action { Some(Duration::from_millis(ms.into())) } else { None };
        let (reply, mut replied) = oneshot::channel();
        let before_version = if request.before_version == 0 { u64::MAX } else { request.before_version };
        let sort_until = (request.sort_ms != 0)
            .then(|| self.runtime.now() + Duration::from_millis(request.sort_ms.into()));
        mailbox.push(Request {
            action,
            version,
            before_version,
            deadline,
            members_digest: request.members_digest,
            sort_until,
            is_edited: !mailbox.has_edits(),
            stepped_ms: None,
            reply,
        });
        // A count with a time limit does not wait for a long step or scan. Moves leave the depth unchanged.
        if sort_until.is_some() {
            match timeout(&self.runtime, deadline.since(self.runtime.now()) / 2, &mut replied).await {
                Ok(result) => return result.unwrap_or_else(|_| Err(interrupted())),
                Err(_) => {
                    if let Some(report) = mailbox.running_report.borrow().clone() {
                        return Ok(v1::QueuePartitionReply { next_version: version + 1, ..*report });
                    }
                }
            }
        }
        let mut wait = watch.unwrap_or(Duration::MAX);
        while self.runtime.now() < deadline {
            match timeout(&self.runtime, wait.min(deadline.since(self.runtime.now())), &mut replied).await {
                Ok(result) => return result.unwrap_or_else(|_| Err(interrupted())),
                // A leader that was deposed without noticing must not keep its watchers.
                Err(_) if watch.is_some() && mailbox.running_report.borrow().is_some() => {
                    drop(replied);
                    return self
                        .replicas
                        .barrier(shard, self.runtime.now(), deadline)
                        .await
                        .map(|_| Default::default());
                }
                // A partition that is being loaded may have jobs.
                Err(_) => wait = LOAD_POLL,
            }
        }
        Err(Failure::unavailable("the queue's partition did not respond in time; retry"))
    }

    /// Waits until every acknowledged write to the partition is applied, also that of a cross-shard transaction.
    async fn await_commits(
        &self,
        shard: ShardNumber,
        layout: &Layout,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let (now, range) = (self.runtime.now(), with_prefix(layout.prefix().clone()));
        let view =
            self.replicas.with_replica(shard, |replica| replica.reads().pin_confirmed(now, range, deadline));
        view.ok_or_else(deposed)?.await.map_err(|_| deposed())?.map(drop)
    }

    /// Returns the shard if this core leads it and is current. Starts again if its term or its hash range has changed.
    fn led_shard(self: &Rc<Self>, number: ShardNumber) -> Option<Rc<LedShard>> {
        let range =
            self.replicas.inspect(number, |replica| Some(replica.led_machine()?.ownership().range()))??;
        let previous = self.shards.borrow().get(&number).cloned();
        if let Some(shard) =
            previous.as_ref().filter(|shard| !shard.leadership.has_ended.get() && shard.range == range)
        {
            return Some(shard.clone());
        }
        let (shard, early_keys) = self.replicas.with_replica(number, |replica| {
            let leadership = Rc::new(Leadership {
                term: self.leader.term_of(replica),
                source: replica.source().clone(),
                write_rules: self.write_rules.clone(),
                has_ended: Cell::new(false),
            });
            let shard = Rc::new(LedShard {
                number,
                leadership,
                range,
                tag: OnceCell::new(),
                next_name: Cell::new(0),
                has_unlisted_disturbance: Cell::new(false),
                mailboxes: RefCell::default(),
            });
            let (service, subscriber) = (Rc::downgrade(self), Subscriber(Rc::downgrade(&shard)));
            let early_keys = replica.role_mut()?.queues.listen(Box::new(move |change: KeyChange<'_>| {
                if let (Some(service), Some(shard)) = (service.upgrade(), subscriber.shard()) {
                    service.on_change(&shard, &change);
                }
            }));
            Some((shard, early_keys))
        })??;
        self.shards.borrow_mut().insert(number, shard.clone());
        // These partitions may not be in the registry yet.
        let mut layouts: Vec<Layout> =
            early_keys.iter().filter_map(|key| Layout::of_prefix(layout::parse(key)?.prefix)).collect();
        if let Some(previous) = previous {
            layouts.extend(previous.mailboxes.borrow().values().map(|(layout, _)| layout.clone()));
        }
        layouts.iter().for_each(|layout| drop(self.open_or_defer(&shard, layout)));
        self.runtime.spawn(TaskClass::Background, "find-queues", self.clone().open_registered(shard.clone()));
        Some(shard)
    }

    async fn open_registered(self: Rc<Self>, shard: Rc<LedShard>) {
        let mut range = with_prefix(Bytes::from_static(REGISTRY));
        while !shard.leadership.has_ended.get() {
            let Ok((items, next)) = shard.leadership.scan(&range, PAGE_ITEMS).await else {
                self.runtime.sleep(RETRY_INTERVAL).await;
                continue;
            };
            for layout in items.iter().filter_map(|item| Layout::of_registration(&item.key)) {
                self.await_capacity().await;
                self.open(&shard, layout);
            }
            let Some(next) = next else { return };
            range.start = next;
        }
    }

    /// Starts the workers of the pending partitions. It goes round, so that later ones cannot overtake one forever.
    async fn open_pending(self: Rc<Self>) {
        let mut last: Option<(ShardNumber, Bytes)> = None;
        while !self.pending.borrow().is_empty() {
            self.await_capacity().await;
            let (number, prefix) = {
                let pending = self.pending.borrow();
                let next = last.and_then(|last| pending.range(last..).next()).or(pending.first_key_value());
                next.expect("only this task removes pending partitions").0.clone()
            };
            // The entry is removed afterwards, because `open` reads it.
            let shard = self.shards.borrow().get(&number).cloned();
            if let Some((shard, layout)) = shard.zip(Layout::of_prefix(&prefix)) {
                self.open(&shard, layout);
            }
            self.pending.borrow_mut().remove(&(number, prefix.clone()));
            let waiting = self.pending.borrow().len();
            self.write_rules.set_queue_backlog(waiting >= self.cache.counts().pending_partitions);
            last = Some((number, prefix));
        }
    }

    /// Yields, and returns once a worker may start without a request.
    async fn await_capacity(&self) {
        self.runtime.pause().await;
        while !self.cache.has_capacity() {
            self.runtime.sleep(CAPACITY_POLL).await;
        }
    }

    fn on_change(self: &Rc<Self>, shard: &Rc<LedShard>, change: &KeyChange<'_>) {
        let Some(key) = layout::parse(change.key) else {
            // A client that deletes all keys also deletes the registry.
            if let Some(layout) = Layout::of_registration(change.key)
                && let Some(mailbox) = shard.mailbox(layout.prefix())
            {
                mailbox.is_reconfigured.set(true);
                mailbox.notify_of_change();
            }
            return;
        };
        let known = shard.mailbox(key.prefix);
        // A key that has merely expired starts no worker.
        let is_expiry = change.deadline_ms.is_none() && matches!(key.area, Area::Timer | Area::Deduplication);
        let layout = || Layout::of_prefix(key.prefix).filter(|_| !is_expiry);
        if let Some(mailbox) = known.or_else(|| self.open_or_defer(shard, &layout()?)) {
            mailbox.record(key, change);
            return;
        }
        if key.area == Area::Sent && change.value.is_some() {
            self.metrics.queues.count(JobEvent::Sent);
        }
        // A later load finds every other effect of the change in the keys.
        if layout().is_some() && Mailbox::is_disturbed_by(key, change) {
            let mut pending = self.pending.borrow_mut();
            match pending.get_mut(&(shard.number, Bytes::copy_from_slice(key.prefix))) {
                Some(is_disturbed) => *is_disturbed = true,
                None => shard.has_unlisted_disturbance.set(true),
            }
        }
    }

    /// Like [`Self::open_if_spare`], but a partition that gets no worker is pending.
    fn open_or_defer(self: &Rc<Self>, shard: &Rc<LedShard>, layout: &Layout) -> Option<Rc<Mailbox>> {
        let mailbox = self.open_if_spare(shard, layout);
        let (mut pending, pending_max) = (self.pending.borrow_mut(), self.cache.counts().pending_partitions);
        if mailbox.is_none() && pending.len() < PENDING_OVERSHOOT * pending_max {
            if pending.is_empty() {
                self.runtime.spawn(TaskClass::Foreground, "pending-queues", self.clone().open_pending());
            }
            pending.entry((shard.number, layout.prefix().clone())).or_default();
            self.write_rules.set_queue_backlog(pending.len() >= pending_max);
        }
        mailbox
    }

    /// Like [`Self::open`], but takes no place that is left to requests.
    fn open_if_spare(&self, shard: &Rc<LedShard>, layout: &Layout) -> Option<Rc<Mailbox>> {
        let known = shard.mailbox(layout.prefix());
        known.or_else(|| self.cache.has_capacity().then(|| self.open(shard, layout.clone()))?)
    }

    /// Returns the partition's mailbox, and starts its worker if it has none. Returns `None` at the core's limit. A
    /// worker whose shard does not own the partition ends at once.
    fn open(&self, shard: &Rc<LedShard>, layout: Layout) -> Option<Rc<Mailbox>> {
        if let Some(mailbox) = shard.mailbox(layout.prefix()) {
            return Some(mailbox);
        }
        if !self.cache.add_worker() {
            return None;
        }
        let (prefix, mailbox) = (layout.prefix().clone(), Rc::new(Mailbox::default()));
        // A request can start the worker of a pending partition before its turn.
        let is_disturbed =
            self.pending.borrow_mut().get_mut(&(shard.number, prefix.clone())).is_some_and(std::mem::take);
        mailbox.is_disturbed.set(is_disturbed || shard.has_unlisted_disturbance.get());
        shard.mailboxes.borrow_mut().insert(prefix.clone(), (layout.clone(), mailbox.clone()));
        let store = Store::new(shard.leadership.clone(), layout);
        let (shard, cache) = (shard.clone(), self.cache.clone());
        let worker =
            Worker::new(store, mailbox.clone(), cache.clone(), self.metrics.clone(), self.admin.clone());
        self.runtime.spawn(TaskClass::Foreground, "queue-partition", async move {
            worker.run().await;
            shard.mailboxes.borrow_mut().remove(&prefix);
            cache.remove_worker();
        });
        Some(mailbox)
    }
}

fn interrupted() -> Failure {
    Failure::unavailable("the queue's partition was interrupted; retry")
}
