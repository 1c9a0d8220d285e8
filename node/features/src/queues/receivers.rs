//! Serves `ReceiveJobs` on the core that has the client's connection.
//!
//! All receivers of a queue on this core share one hint per partition. While a receive that may wait is open, each
//! partition whose hint shows no job is being *watched*, by one long poll to its leader, however many receivers there
//! are. A receive that does not wait *probes* those partitions instead, unless the hints show enough older jobs.
//!
//! A receiver *claims* from the partitions whose hints show the oldest jobs. A watch changes nothing and a claim never
//! waits, so a job is claimed only for a client that has just been found present.
//!
//! The replies of the fixed partitions name the active local ones. No others have hints, so an idle queue costs the
//! same in a cluster of any size.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{AbortHandle, abortable, select};
use futures_util::lock::Mutex;
use krita_node_failure::Failure;
use krita_node_limits::quota::{Quota, QuotaLimits, QuotaSlot};
use krita_node_limits::tenant::Tenant;
use krita_node_request::responder::Responder;
use krita_node_shard::handles::{Handles, LogClock};
use krita_proto::ordering::CollectTree as _;
use krita_proto::queue::PARTITIONS;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Instant, Notify, Runtime, TaskClass, join_all, timeout};

use crate::queues::Requests;
use crate::queues::admin::{Administrator, PartitionResult};
use crate::queues::members;
use crate::queues::partition::PAUSED;

/// How many queues the clients of one core may receive from at a time, if its memory allows that many.
const QUEUE_LIMITS: QuotaLimits = QuotaLimits { per_token: 1024, total: 2 * 1024 };

/// The longest wait of one watch.
const WATCH_MS: u32 = 5_000;

/// The shortest wait of a watch. It applies to a paused partition, so that the hint soon shows the end of the pause.
const WATCH_MS_MIN: u32 = 100;

/// The timeout of a claim or a probe, and of a watch in addition to its wait.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after a watch has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Hints that no receiver has used for this long are outdated.
const HINT_TTL: Duration = Duration::from_secs(10);

/// How long a receiver waits for all partitions to renew outdated hints, before it uses those that it has.
const FIRST_PROBE_WAIT: Duration = Duration::from_millis(50);

/// The shortest interval at which a receiver checks whether the claims of others have left it a job.
const RESERVED_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A probe that takes this long waits for an unavailable partition, which must not delay other receives.
const PROBE_STALLED_AFTER: Duration = Duration::from_millis(250);

const BUSY: &str = "cannot tell in time whether a job is ready: the queue is busy; retry";

pub struct Receivers<Q> {
    runtime: Runtime,
    clock: Rc<LogClock>,
    admin: Rc<Administrator<Q>>,
    quota: Quota,
    pub(super) queues_max: Cell<usize>,
    queues: RefCell<BTreeMap<String, (Rc<Queue>, QuotaSlot)>>,
}

/// What this core knows about one queue.
#[derive(Default)]
struct Queue {
    name: String,
    /// By partition. The fixed ones always have a hint.
    hints: RefCell<BTreeMap<u32, Hint>>,
    /// The receivers that wait for a hint, by the number of their arrival.
    parked: RefCell<BTreeMap<u64, Notify>>,
    arrivals: Cell<u64>,
    receivers: Cell<usize>,
    /// How many of them may wait.
    waiters: Cell<usize>,
    /// The sum of the waits that receivers have asked for. A leader keeps a watch until its end, even if this core
    /// drops it, so a queue that is visited briefly gets short watches.
    waits_ms: Cell<u32>,
    /// The log time at which the last probe began.
    probed_ms: Cell<u64>,
    /// When a receiver last left.
    used_at: Cell<Option<Instant>>,
    /// When the last complete probe began, its time limit, and its failure. It is locked during a probe.
    last_probe: Mutex<(Instant, Duration, Option<Failure>)>,
}

/// The last reply of one partition.
#[derive(Default)]
struct Hint {
    claimable: u64,
    oldest_ready_at_ms: u64,
    failure: Option<Failure>,
    is_paused: bool,
    /// The next job must be claimed alone.
    is_isolated: bool,
    /// The partition has confirmed, at this time or later, that it had no job.
    empty_at: Option<Instant>,
    /// The number of jobs that this core's claims in flight are requesting.
    reserved: u64,
    watch: Option<AbortHandle>,
    /// Of a fixed partition: the digest of its active members, and the version as of which they are known.
    members_digest: u64,
    members_version: u64,
    /// Of a local partition: it is no longer active. The hint stays empty, until its claims and its watch have ended.
    is_retired: bool,
}

/// The result of one round of claims.
#[derive(Default)]
struct Claimed {
    jobs: Vec<v1::QueueJob>,
    /// One of the failures.
    failure: Option<Failure>,
    is_withdrawn: bool,
}

impl Hint {
    fn unreserved(&self) -> u64 {
        self.claimable.saturating_sub(self.reserved)
    }
}

impl Queue {
    /// Chooses the partitions for one receive, oldest job first. Returns each with the number of jobs to request.
    fn reserve(&self, jobs_max: u32) -> Vec<(u32, u32)> {
        let (mut hints, mut shares, mut left) = (self.hints.borrow_mut(), Vec::new(), jobs_max);
        while left > 0 {
            let available = hints.iter_mut().filter(|(_, hint)| hint.unreserved() > 0);
            let Some((&partition, hint)) = available.min_by_key(|(_, hint)| hint.oldest_ready_at_ms) else {
                break;
            };
            if hint.is_isolated {
                if shares.is_empty() {
                    hint.reserved += 1;
                    return vec![(partition, 1)];
                }
                break;
            }
            let jobs = hint.unreserved().min(left.into()) as u32;
            hint.reserved += u64::from(jobs);
            shares.push((partition, jobs));
            left -= jobs;
        }
        // More jobs may have arrived since the hints.
        if let Some((partition, jobs)) = shares.first_mut() {
            *jobs += left;
            hints.get_mut(partition).expect("it has just been chosen").reserved += u64::from(left);
        }
        shares
    }

    /// Whether a receive could miss a job that it should get: one in a partition that is neither known to have jobs,
    /// nor watched. Such a job is newer than the last probe.
    fn may_miss_jobs(&self, jobs_max: u32) -> bool {
        let hints = self.hints.borrow();
        let older = hints.values().filter(|hint| hint.oldest_ready_at_ms < self.probed_ms.get());
        hints.values().any(|hint| hint.claimable == 0 && hint.watch.is_none() && !hint.is_retired)
            && older.map(Hint::unreserved).fold(0, u64::saturating_add) < u64::from(jobs_max)
    }

    fn has_jobs(&self) -> bool {
        self.hints.borrow().values().any(|hint| hint.unreserved() > 0)
    }

    /// Renews a partition's hint, and returns the result. A pause is returned as a failure.
    fn record(&self, partition: u32, result: PartitionResult) -> PartitionResult {
        let mut hints = self.hints.borrow_mut();
        if let Ok(reply) = &result
            && partition < PARTITIONS
        {
            record_members(&mut hints, partition, reply);
        }
        let Some(hint) = hints.get_mut(&partition).filter(|hint| !hint.is_retired) else { return result };
        hint.is_paused = result.as_ref().is_ok_and(|reply| reply.paused);
        let result = if hint.is_paused { Err(Failure::unavailable(PAUSED)) } else { result };
        (hint.claimable, hint.oldest_ready_at_ms) =
            result.as_ref().map_or((0, 0), |reply| (reply.claimable, reply.oldest_ready_at_ms));
        hint.is_isolated = result.as_ref().is_ok_and(|reply| reply.isolated);
        hint.failure = result.as_ref().err().cloned();
        result
    }

    /// Like [`Self::record`], for a reply that a quorum has confirmed at `time` or later.
    fn record_confirmed(&self, partition: u32, result: PartitionResult, time: Instant) -> PartitionResult {
        let result = self.record(partition, result);
        if result.as_ref().is_ok_and(|reply| reply.claimable == 0)
            && let Some(hint) = self.hints.borrow_mut().get_mut(&partition)
        {
            hint.empty_at = hint.empty_at.max(Some(time));
        }
        result
    }

    /// Wakes the first parked receiver if there is a job for it. That receiver then calls this in turn.
    fn wake_next(&self) {
        if self.has_jobs()
            && let Some((_, wake)) = self.parked.borrow_mut().pop_first()
        {
            wake.notify();
        }
    }

    /// The partitions that have not confirmed that they are empty after `since`, or have failed.
    fn unconfirmed(&self, since: Instant) -> Vec<u32> {
        let hints = self.hints.borrow();
        let is_open = |hint: &Hint| hint.failure.is_some() || hint.empty_at.is_none_or(|time| time <= since);
        hints
            .iter()
            .filter(|(_, hint)| !hint.is_retired && is_open(hint))
            .map(|(partition, _)| *partition)
            .collect()
    }

    /// The last failure of any partition.
    fn outage(&self) -> Option<Failure> {
        self.hints.borrow().values().find_map(|hint| hint.failure.clone())
    }
}

/// Gives each active member of a fixed partition a hint, unless a later reply has arrived first.
fn record_members(hints: &mut BTreeMap<u32, Hint>, fixed: u32, reply: &v1::QueuePartitionReply) {
    let (hint, digest) = (hints.entry(fixed).or_default(), members::digest(&reply.active_members));
    // A watch that has timed out reports nothing.
    if reply.next_version < hint.members_version.max(1) {
        return;
    }
    hint.members_version = reply.next_version;
    if std::mem::replace(&mut hint.members_digest, digest) == digest {
        return;
    }
    for member in &reply.active_members {
        hints.entry(*member).or_default().is_retired = false;
    }
    hints.retain(|partition, hint| {
        if *partition != fixed && partition % PARTITIONS == fixed && !reply.active_members.contains(partition)
        {
            *hint = Hint {
                is_retired: true,
                reserved: hint.reserved,
                watch: hint.watch.take(),
                ..Hint::default()
            };
        }
        !hint.is_retired || hint.reserved > 0 || hint.watch.is_some()
    });
}

impl<Q: Requests> Receivers<Q> {
    pub(super) fn new(handles: &Handles<'_>, admin: Rc<Administrator<Q>>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            clock: handles.clock.clone(),
            admin,
            quota: Quota::new(QUEUE_LIMITS),
            queues_max: Cell::new(handles.running.counts().received_queues),
            queues: RefCell::default(),
        }
    }

    /// Serves a valid, authorized request whose defaults are filled in.
    pub async fn receive(self: Rc<Self>, request: v1::ReceiveJobs, tenant: Tenant, mut responder: Responder) {
        let queue = match self.queue(&String::from_utf8_lossy(&request.queue), tenant) {
            Ok(queue) => queue,
            Err(failure) => return responder.fail(&failure),
        };
        let is_outdated = queue.receivers.get() == 0
            && queue.used_at.get().is_none_or(|used_at| self.runtime.now().since(used_at) > HINT_TTL);
        let may_wait = usize::from(request.wait_ms > 0);
        queue.receivers.update(|receivers| receivers + 1);
        queue.waiters.update(|waiters| waiters + may_wait);
        queue.waits_ms.update(|waits_ms| waits_ms.saturating_add(request.wait_ms));
        let result = self.claim_when_ready(&queue, &request, is_outdated, &mut responder).await;
        queue.receivers.update(|receivers| receivers - 1);
        queue.waiters.update(|waiters| waiters - may_wait);
        queue.used_at.set(Some(self.runtime.now()));
        queue.wake_next();
        match result {
            Ok(jobs) if !jobs.is_empty() && !responder.is_wanted() => {
                responder.fail(&abandoned());
                let release = self.admin.release(&queue.name, &jobs, self.runtime.now() + ROUND_TIMEOUT);
                if let Err(failure) = Box::pin(release).await {
                    tracing::debug!(
                        reason = failure.message,
                        "cannot release jobs; they are left to time out"
                    );
                }
            }
            result => responder.result(result.map(|jobs| v1::ReceiveJobsReply { jobs })),
        }
    }

    fn queue(&self, name: &str, tenant: Tenant) -> Result<Rc<Queue>, Failure> {
        let mut queues = self.queues.borrow_mut();
        if let Some((queue, _)) = queues.get(name) {
            return Ok(queue.clone());
        }
        let take = || self.quota.take_within(tenant, self.queues_max.get());
        let slot = take().or_else(|_| {
            for (_, (queue, _slot)) in queues.extract_if(.., |_, (queue, _)| queue.receivers.get() == 0) {
                queue.hints.borrow().values().flat_map(|hint| &hint.watch).for_each(AbortHandle::abort);
            }
            take()
        });
        let slot = slot.map_err(|_| {
            Failure::at_limit(
                "cannot receive: this core's clients wait on too many queues; spread them over more nodes, or \
                 raise memory_bytes",
            )
        })?;
        let queue = Rc::new(Queue {
            name: name.to_owned(),
            hints: RefCell::new((0..PARTITIONS).map(|fixed| (fixed, Hint::default())).collect_tree()),
            ..Queue::default()
        });
        queues.insert(name.to_owned(), (queue.clone(), slot));
        Ok(queue)
    }

    async fn claim_when_ready(
        self: &Rc<Self>,
        queue: &Rc<Queue>,
        request: &v1::ReceiveJobs,
        is_outdated: bool,
        client: &mut Responder,
    ) -> Result<Vec<v1::QueueJob>, Failure> {
        let began = self.runtime.now();
        let until = began + Duration::from_millis(request.wait_ms.into());
        let grace = Duration::from_millis(request.timeout_ms.into());
        let limit = grace.min(ROUND_TIMEOUT);
        queue.arrivals.update(|arrivals| arrivals + 1);
        let (arrival, wake) = (queue.arrivals.get(), Notify::new());
        let stages = client.stage_recorder();
        let mut probes_first = request.wait_ms == 0 && (is_outdated || queue.may_miss_jobs(request.jobs_max));
        if is_outdated && !probes_first {
            stages.enter("probe");
            // The watches find whatever this misses.
            let _ = timeout(&self.runtime, FIRST_PROBE_WAIT, Box::pin(self.probe(queue, began, limit))).await;
        }
        // The last failure since the final probe began, if it has.
        let mut probed: Option<Option<Failure>> = None;
        while client.is_wanted() {
            let now = self.runtime.now();
            let shares =
                if std::mem::take(&mut probes_first) { Vec::new() } else { queue.reserve(request.jobs_max) };
            self.start_watches(queue);
            queue.wake_next();
            if !shares.is_empty() {
                stages.enter("claim");
                let Claimed { jobs, failure, is_withdrawn } = self.claim(queue, shares, request, limit).await;
                if !jobs.is_empty() || is_withdrawn {
                    return Ok(jobs);
                }
                if self.runtime.now() >= until + grace / 2 {
                    return Err(failure.unwrap_or_else(|| Failure::unavailable(BUSY)));
                }
                probed = probed.map(|earlier| failure.or(earlier));
            } else if now < until {
                stages.enter("wait");
                // Only a job wakes the receiver, and the send of that job has been admitted.
                client.release_permit();
                queue.parked.borrow_mut().insert(arrival, wake.clone());
                let (woken, abandoned) = (pin!(wake.notified()), pin!(client.abandoned()));
                // The next round finds out which of the three has happened.
                let _ = timeout(&self.runtime, until.since(now), select(woken, abandoned)).await;
                queue.parked.borrow_mut().remove(&arrival);
            } else if probed.is_none() {
                stages.enter("probe");
                // After a long wait, the watches have confirmed the partitions that are available.
                let since =
                    if until.since(began) > Duration::from_millis(WATCH_MS.into()) { began } else { until };
                probed = self.probe_until_job(queue, since, limit, client).await;
            } else if queue.hints.borrow().values().any(|hint| hint.claimable > 0 && hint.reserved > 0) {
                // Other receivers have reserved the jobs, but may get only some of them.
                if now >= until + grace / 2 {
                    return Err(Failure::unavailable(BUSY));
                }
                self.runtime.sleep(RESERVED_POLL_INTERVAL.max(now.since(until) / 4)).await;
            } else {
                return probed.flatten().or_else(|| queue.outage()).map_or(Ok(Vec::new()), Err);
            }
        }
        Err(abandoned())
    }

    /// Claims the reserved shares.
    async fn claim(
        self: &Rc<Self>,
        queue: &Rc<Queue>,
        shares: Vec<(u32, u32)>,
        request: &v1::ReceiveJobs,
        limit: Duration,
    ) -> Claimed {
        let (started, shared) = (request.jobs_max - request.prefetch, shares.len() > 1);
        let v1::ReceiveJobs { visibility_ms, receive_id, .. } = *request;
        let shares = shares.into_iter().scan(started, |started, (partition, jobs_max)| {
            let prefetch = jobs_max.saturating_sub(*started);
            *started -= jobs_max - prefetch;
            Some((partition, jobs_max, prefetch))
        });
        let claims = shares.map(|(partition, jobs_max, prefetch)| async move {
            let claim = v1::QueueClaim { jobs_max, visibility_ms, prefetch, shared, receive_id };
            let result = self.admin.claim(&queue.name, partition, claim, limit).await;
            queue.hints.borrow_mut().get_mut(&partition).expect("a reservation keeps it").reserved -=
                u64::from(jobs_max);
            let result = queue.record(partition, result);
            self.start_watches(queue);
            result
        });
        let mut claimed = Claimed::default();
        for result in join_all(claims).await {
            match result {
                Ok(reply) => {
                    claimed.jobs.extend(reply.jobs);
                    claimed.is_withdrawn |= reply.withdrawn;
                }
                Err(failure) => claimed.failure = Some(failure),
            }
        }
        // The jobs that count as started must stay ahead of the prefetched ones.
        let middle = claimed.jobs.len().min(started as usize);
        let (first, prefetched) = claimed.jobs.split_at_mut(middle);
        first.sort_by_key(|job| job.ready_at_ms);
        prefetched.sort_by_key(|job| job.ready_at_ms);
        claimed
    }

    /// Returns the result of a probe, or `None` if some partitions are slow to respond and another has a job.
    async fn probe_until_job(
        &self,
        queue: &Queue,
        since: Instant,
        limit: Duration,
        client: &mut Responder,
    ) -> Option<Option<Failure>> {
        let stalled_at = self.runtime.now() + PROBE_STALLED_AFTER;
        let mut probe = Box::pin(self.share_probe(queue, since, limit));
        // The probe has a time limit.
        loop {
            let probed = timeout(&self.runtime, FIRST_PROBE_WAIT, probe.as_mut()).await.ok();
            if probed.is_some() || queue.has_jobs() {
                return probed;
            }
            if self.runtime.now() >= stalled_at {
                client.release_permit();
            }
        }
    }

    /// Like [`Self::probe`], but the receivers that arrive during one probe share the next.
    async fn share_probe(&self, queue: &Queue, since: Instant, limit: Duration) -> Option<Failure> {
        let end = self.runtime.now() + limit;
        // An unavailable partition prolongs a probe, which must not use up the time of those that wait for it.
        let turn = timeout(&self.runtime, limit / 4, queue.last_probe.lock()).await.ok();
        if let Some((began, its_limit, failure)) = turn.as_deref()
            && *began > since
            && (failure.is_none() || *its_limit >= limit)
        {
            return failure.clone();
        }
        if queue.unconfirmed(since).is_empty() {
            return None;
        }
        // The probe skips no partition, because those that share it have arrived after `since`.
        let began = self.runtime.now();
        let failure = self.probe(queue, began, end.since(began)).await;
        if let Some(mut last) = turn {
            *last = (began, limit, failure.clone());
        }
        failure
    }

    /// Reads the partitions linearizably, unless they were found empty after `since`. Returns one of the failures.
    async fn probe(&self, queue: &Queue, since: Instant, limit: Duration) -> Option<Failure> {
        let now = self.runtime.now();
        queue.probed_ms.set(self.clock.now_ms());
        let probe = async |partition| {
            let action = Action::Report(v1::QueueReport::Confirmed as i32);
            let result = self.admin.request(&queue.name, partition, action, now + limit).await;
            let result = queue.record_confirmed(partition, result, now);
            queue.wake_next();
            result.err()
        };
        // A job that was sent before this call is in a partition that its fixed one lists afterwards.
        let with_members = async |fixed| {
            let failure = if queue.unconfirmed(since).contains(&fixed) { probe(fixed).await } else { None };
            let members =
                queue.unconfirmed(since).into_iter().filter(|it| *it != fixed && it % PARTITIONS == fixed);
            join_all(members.map(&probe)).await.into_iter().flatten().next().or(failure)
        };
        join_all((0..PARTITIONS).map(&with_members)).await.into_iter().flatten().next()
    }

    fn start_watches(self: &Rc<Self>, queue: &Rc<Queue>) {
        if queue.waiters.get() == 0 {
            return;
        }
        for (partition, hint) in queue.hints.borrow_mut().iter_mut().filter(|(_, hint)| !hint.is_retired) {
            if hint.claimable == 0 && hint.watch.is_none() {
                let (watch, handle) = abortable(self.clone().watch(queue.clone(), *partition));
                hint.watch = Some(handle);
                self.runtime.spawn(TaskClass::Foreground, "watch-queue", watch.map(drop));
            }
        }
    }

    /// Watches a partition until it has a job or is retired, or until no receiver on this core may wait.
    async fn watch(self: Rc<Self>, queue: Rc<Queue>, partition: u32) {
        let limit = Duration::from_millis(WATCH_MS.into()) + ROUND_TIMEOUT;
        loop {
            let (is_paused, digest) = {
                let hint = &queue.hints.borrow()[&partition];
                (hint.is_paused, hint.members_digest)
            };
            let wait_ms =
                if is_paused { WATCH_MS_MIN } else { queue.waits_ms.get().clamp(WATCH_MS_MIN, WATCH_MS) };
            let end = self.runtime.now() + Duration::from_millis(wait_ms.into());
            let result = self.admin.watch(&queue.name, partition, wait_ms, digest, limit).await;
            // A watch without news ends after its wait, with a read that a quorum confirms.
            let result = match result.as_ref().is_ok_and(|reply| reply.next_version == 0) {
                true => queue.record_confirmed(partition, result, end.min(self.runtime.now())),
                false => queue.record(partition, result),
            };
            self.start_watches(&queue);
            queue.wake_next();
            // A deposed leader would report its outdated members again at once.
            let version = queue.hints.borrow()[&partition].members_version;
            if !result.is_ok_and(|reply| reply.claimable > 0 || !(1..version).contains(&reply.next_version)) {
                self.runtime.sleep(RETRY_INTERVAL).await;
            }
            let mut hints = queue.hints.borrow_mut();
            let hint = hints.get_mut(&partition).expect("a watch keeps it");
            if hint.claimable > 0 || hint.is_retired || queue.waiters.get() == 0 {
                hint.watch = None;
                return;
            }
        }
    }
}

fn abandoned() -> Failure {
    Failure::unavailable("the client is no longer waiting for the response")
}
