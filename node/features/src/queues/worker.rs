//! The task of one partition. It has at most one step in flight, so all requests that arrive meanwhile share the next.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::versions::version_at;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::metrics::queues::Backlog;
use krita_proto::queue::PARTITIONS;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Backoff, Instant, TaskClass, timeout};

use crate::queues::Requests;
use crate::queues::admin::Administrator;
use crate::queues::alias_sweep::sweep_page;
use crate::queues::by_id::Lookup;
use crate::queues::cache::{Cache, Use};
use crate::queues::gate::{self, Gate};
use crate::queues::mailbox::{Mailbox, Request};
use crate::queues::maintenance::{self, Limits, Progress};
use crate::queues::members;
use crate::queues::partition::{PAUSED, Partition, StoredCounts};
use crate::queues::store::Store;

/// The pause before a partition is loaded again after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));

/// A partition waits until no client has disturbed it for this long, so that it is not loaded for each key.
const QUIET: Duration = Duration::from_millis(200);

/// An empty partition's task ends after this long without work. It is also the longest sleep.
const IDLE: Duration = Duration::from_secs(20);

/// The longest sleep of a parked worker.
const PARKED_MAX: Duration = Duration::from_secs(3_600);

/// How long a busy partition keeps its memory while another waits for it.
const TURN: Duration = Duration::from_millis(250);

/// After this many failures in a row, a worker ends if the core is short of workers.
const FAILURES_MAX: u32 = 8;

/// How long one redrive or purge may keep the partition from other work; see also [`purge_slice`].
const MAINTENANCE_SLICE: Duration = Duration::from_millis(250);

/// How long the watchers that were notified of jobs have to claim them, before all others are notified too.
const OFFER: Duration = Duration::from_millis(5);

/// The interval between checks of the queue's depth, if this partition's depth has changed and if it has not.
const DEPTH_CHECK_CHANGED: Duration = Duration::from_millis(50);
const DEPTH_CHECK_UNCHANGED: Duration = Duration::from_secs(1);

/// The interval between checks of a full disk.
const SPACE_CHECK: Duration = Duration::from_secs(1);

/// How long a partition may be paused without a write of its restore, before that is logged.
const PAUSE_WARNING: Duration = Duration::from_secs(60);

/// Why a loaded partition is dropped, other than a failure.
enum Exit {
    Idle,
    Outdated,
    Evicted(Parking),
}

/// What a parked worker remembers.
struct Parking {
    until_due: Duration,
    /// `None` if the worker must not be dismissed.
    good_for: Option<Use>,
    report: Option<Box<v1::QueuePartitionReply>>,
}

pub(super) struct Worker<Q> {
    store: Store,
    mailbox: Rc<Mailbox>,
    cache: Rc<Cache>,
    metrics: Rc<CoreMetrics>,
    admin: Rc<Administrator<Q>>,
    stored_counts: Cell<StoredCounts>,
    /// The number of failures since the last step that succeeded.
    failures: Cell<u32>,
    /// The number of watchers that are expected to claim, and until when.
    offers: Cell<Option<(u64, Instant)>>,
    /// When the last check of the queue's depth began, and this partition's depth at that time.
    depth_check: Cell<Option<(Instant, u64)>>,
    is_checking_depth: Rc<Cell<bool>>,
    /// The number of the queue's partitions at that check.
    partitions: Rc<Cell<u32>>,
}

impl<Q: Requests> Worker<Q> {
    pub(super) fn new(
        store: Store,
        mailbox: Rc<Mailbox>,
        cache: Rc<Cache>,
        metrics: Rc<CoreMetrics>,
        admin: Rc<Administrator<Q>>,
    ) -> Self {
        Self {
            store,
            mailbox,
            cache,
            metrics,
            admin,
            stored_counts: Cell::new(StoredCounts::Trusted),
            failures: Cell::new(0),
            offers: Cell::new(None),
            depth_check: Cell::new(None),
            is_checking_depth: Rc::default(),
            partitions: Rc::new(Cell::new(PARTITIONS)),
        }
    }

    /// Serves the partition until it is idle, dismissed or no longer led here. No request is left waiting.
    pub(super) async fn run(self) {
        let failure = loop {
            if let Err(failure) = self.store.clocks() {
                break failure;
            }
            let parking = if let Some(failure) = self.store.read_only() {
                Box::pin(self.serve_read_only(&failure)).await;
                Parking { until_due: SPACE_CHECK, good_for: Some(Use::Nothing), report: None }
            } else if self.mailbox.is_disturbed.take() {
                self.stored_counts.set(StoredCounts::Suspect);
                self.store.runtime().sleep(QUIET).await;
                continue;
            } else {
                match self.while_loaded(|| self.serve()).await {
                    Ok(Exit::Idle) => return,
                    Ok(Exit::Outdated) => continue,
                    Ok(Exit::Evicted(parking)) => parking,
                    Err(failure) => {
                        self.back_off(&failure).await;
                        // Partitions that keep failing must not take the places of all others.
                        if self.failures.get() < FAILURES_MAX || self.cache.has_capacity() {
                            continue;
                        }
                        break failure;
                    }
                }
            };
            if !self.park(parking).await {
                break Failure::unavailable("the queue's partition was unloaded; retry");
            }
        };
        self.fail(|_| true, &failure);
    }

    /// Runs work that loads the partition, once there is memory for it. The future is created only then.
    async fn while_loaded<F: Future>(&self, work: impl FnOnce() -> F) -> F::Output {
        self.cache.load(&self.mailbox, self.store.runtime().now()).await;
        let result = Box::pin(work()).await;
        self.cache.unload(&self.mailbox);
        self.mailbox.unload();
        self.mailbox.running_report.take();
        result
    }

    async fn back_off(&self, failure: &Failure) {
        let queue = self.store.layout.queue();
        tracing::debug!(queue, reason = failure.message, "a step of a queue has failed");
        self.fail(|_| true, failure);
        if self.store.clocks().is_ok() {
            self.store.record_step(Some(failure));
            self.failures.update(|failures| failures.saturating_add(1));
            self.store.runtime().sleep(BACKOFF.delay(self.failures.get())).await;
        }
    }

    /// Sleeps until the partition must be loaded again. Returns false if the worker is dismissed first.
    async fn park(&self, Parking { until_due, good_for, report }: Parking) -> bool {
        let (runtime, mailbox) = (self.store.runtime(), &self.mailbox);
        let due = runtime.now() + until_due.min(PARKED_MAX);
        mailbox.running_report.replace(report);
        while !mailbox.needs_load() && runtime.now() < due && self.store.clocks().is_ok() {
            let is_watched = !mailbox.requests.borrow().is_empty();
            let sleep = timeout(runtime, due.since(runtime.now()), mailbox.wake.notified());
            let _ = match good_for {
                Some(_) if is_watched => self.cache.park(mailbox, Use::Watches, sleep).await,
                Some(good_for) => self.cache.park(mailbox, good_for, sleep).await,
                None => sleep.await,
            };
            if mailbox.is_dismissed.take() {
                let is_needed =
                    mailbox.needs_load() || (!is_watched && !mailbox.requests.borrow().is_empty());
                if !is_needed {
                    return false;
                }
                self.cache.dismiss_another();
            }
        }
        // A watch that times out from now on must not report that there is no job.
        mailbox.running_report.take();
        true
    }

    async fn serve(&self) -> Result<Exit, Failure> {
        let (runtime, mailbox) = (self.store.runtime(), &*self.mailbox);
        let began = runtime.now();
        let mut partition =
            Partition::load(&self.store, mailbox, &self.metrics.queues, self.stored_counts.get()).await?;
        self.cache.resize(mailbox, partition.job_bytes());
        let load_time = runtime.now().since(began);
        // A report includes the settings.
        partition.refresh().await?;
        mailbox.running_report.replace(Some(Box::new(partition.report())));
        let mut has_idled = false;
        let mut needs_repair = self.stored_counts.get() == StoredCounts::Suspect;
        let mut warn_at = partition.is_paused.then(|| runtime.now() + PAUSE_WARNING);
        while !mailbox.is_disturbed.get() && self.store.read_only().is_none() {
            if warn_at.take_if(|at| runtime.now() >= *at).is_some() {
                tracing::warn!(prefix = self.store.layout.queue(), "{PAUSED}");
            }
            mailbox.is_changed.set(false);
            mailbox.requests.borrow_mut().iter_mut().for_each(|request| request.is_edited = true);
            if partition.has_index_work() && partition.obstacle().is_none() {
                Box::pin(partition.do_index_work()).await?;
            }
            let now_ms = partition.refresh().await?;
            let obstacle = partition.obstacle();
            match &obstacle {
                Some(failure) => self.reject_steps(&partition, failure),
                None => {
                    if std::mem::take(&mut needs_repair) {
                        Box::pin(maintenance::repair_groups(&mut partition)).await?;
                    }
                    self.step(&mut partition, now_ms).await?;
                    self.enlist(&mut partition).await?;
                    let lookups = mailbox
                        .take_requests(|it| matches!(it.action, Action::Find(_) | Action::Withdraw(_)));
                    for request in lookups {
                        Box::pin(self.look_up(&mut partition, request)).await?;
                    }
                    if self.until_sweep(&partition, now_ms) == Some(Duration::ZERO) {
                        Box::pin(sweep_page(&mut partition)).await?;
                    }
                }
            }
            self.answer_peeks(&partition).await?;
            if self.maintain(&mut partition, load_time).await? {
                return Ok(Exit::Outdated);
            }
            let until_tending = if obstacle.is_none() { self.tend_gate(&mut partition).await? } else { None };
            let now_ms = partition.refresh().await?;
            let report = partition.report();
            let counts = report.counts.unwrap_or_default();
            mailbox.running_report.replace(Some(Box::new(report.clone())));
            mailbox.backlog.set(Backlog { counts, oldest_ready_at_ms: report.oldest_ready_at_ms });
            let until_due = match obstacle {
                Some(_) => Some(SPACE_CHECK),
                None => partition.due_ms().map(|due_ms| Duration::from_millis(due_ms.saturating_sub(now_ms))),
            };
            self.answer_reports(&partition, &report, until_due == Some(Duration::ZERO), obstacle.is_some());
            let until_sweep = self.until_sweep(&partition, now_ms).filter(|_| obstacle.is_none());
            let pauses = [
                until_due,
                until_sweep,
                until_tending,
                self.answer_watches(&report),
                self.check_depth(&report, &partition.settings()),
            ];
            let (has_work, has_requests) = {
                let requests = mailbox.requests.borrow();
                (
                    requests.iter().any(|request| !matches!(request.action, Action::WatchMs(_))),
                    !requests.is_empty(),
                )
            };
            let pause = pauses.into_iter().flatten().min();
            if has_idled && pause.is_none() && !has_requests && counts == v1::QueueCounts::default() {
                return Ok(Exit::Idle);
            }
            has_idled = false;
            self.cache.resize(mailbox, partition.job_bytes());
            if has_work || pause == Some(Duration::ZERO) {
                if self.has_had_its_turn(began + 4 * load_time) {
                    return Ok(Exit::Outdated);
                }
                runtime.pause().await;
                continue;
            }
            // The watches must learn of a member whose time has come, even if that member has no worker.
            let until_member =
                partition.members.next_change_ms(now_ms).map(|ms| Duration::from_millis(ms - now_ms));
            let pause = pause.into_iter().chain(until_member).min().unwrap_or(Duration::MAX);
            let asleep_at = runtime.now();
            let sleep = timeout(runtime, pause.min(IDLE), mailbox.wake.notified());
            has_idled = self.cache.idle(&self.mailbox, sleep).await.is_err() && pause >= IDLE;
            if !mailbox.is_loaded() {
                let until_due = pause.saturating_sub(runtime.now().since(asleep_at));
                return Ok(Exit::Evicted(self.parking(until_due, counts)));
            }
        }
        Ok(Exit::Outdated)
    }

    /// Whether a busy partition must let others load. One that is slow to load gets a turn that is worth it.
    fn has_had_its_turn(&self, turn_from: Instant) -> bool {
        self.cache
            .waiting_since()
            .is_some_and(|since| self.store.runtime().now() >= since.max(turn_from) + TURN)
    }

    fn parking(&self, until_due: Duration, counts: v1::QueueCounts) -> Parking {
        let good_for = if counts == v1::QueueCounts::default() { Use::Nothing } else { Use::Metrics };
        // The window of a deduplication id starts when its job is moved, so that must not wait for a request.
        let has_new_jobs = self.mailbox.new_since_ms.get().is_some();
        Parking {
            until_due,
            good_for: (!has_new_jobs).then_some(good_for),
            report: self.mailbox.running_report.take(),
        }
    }

    /// Answers the waiting reports of a read-only cluster, and rejects all else. A standby's follower changes the
    /// partition all the time, so nothing is kept in memory. The stored counts are those of the primary.
    async fn serve_read_only(&self, read_only: &Failure) {
        self.mailbox.is_changed.set(false);
        self.fail(|request| !matches!(request.action, Action::Report(_) | Action::Peek(_)), read_only);
        let requests = self.mailbox.take_requests(|_| true);
        if !requests.is_empty() {
            self.while_loaded(|| self.answer_from_keys(requests)).await;
        }
    }

    async fn answer_from_keys(&self, requests: Vec<Request>) {
        let mailbox = &*self.mailbox;
        let loaded = async {
            let mut partition =
                Partition::load(&self.store, mailbox, &self.metrics.queues, StoredCounts::Trusted).await?;
            self.cache.resize(mailbox, partition.job_bytes());
            partition.refresh().await.map(|_| partition)
        };
        let loaded = loaded.await;
        for request in requests {
            let result = match (&loaded, &request.action) {
                (Err(failure), _) => Err(failure.clone()),
                (Ok(partition), Action::Peek(peek)) => partition.peek(*peek).await,
                (Ok(partition), _) => Ok(partition.report()),
            };
            request.respond(result);
        }
    }

    /// Rejects the requests that need a step. Receivers learn of a pause from a report, because they treat it unlike
    /// other failures.
    fn reject_steps(&self, partition: &Partition<'_>, obstacle: &Failure) {
        if partition.is_paused {
            let is_receiver =
                |request: &Request| matches!(request.action, Action::Claim(_) | Action::WatchMs(_));
            self.answer(is_receiver, &partition.report());
        }
        self.fail(
            |request| !matches!(request.action, Action::Report(_) | Action::Peek(_) | Action::Purge(_)),
            obstacle,
        );
    }

    /// Takes a step if anything needs one, and answers the claims.
    async fn step(&self, partition: &mut Partition<'_>, now_ms: u64) -> Result<(), Failure> {
        let is_withdrawn =
            |it: &Request| claim_of(it).is_some_and(|claim| self.mailbox.is_withdrawn(claim.receive_id));
        for request in self.mailbox.take_requests(is_withdrawn) {
            request.respond(Ok(v1::QueuePartitionReply { withdrawn: true, ..partition.report() }));
        }
        let is_expired = |it: &Request| claim_of(it).is_some() && version_at(now_ms) >= it.before_version;
        for request in self.mailbox.take_requests(is_expired) {
            let failure = Failure::unavailable("the claim reached the queue's partition too late; retry");
            request.respond(Err(Failure { log_time_ms: now_ms, ..failure }));
        }
        let requests = self.mailbox.take_requests(|request| matches!(request.action, Action::Claim(_)));
        let claims: Vec<v1::QueueClaim> = requests.iter().filter_map(claim_of).collect();
        let flush_through = self.mailbox.requests.borrow().iter().filter_map(exact_version).max();
        if claims.is_empty()
            && flush_through.is_none()
            && partition.due_ms().is_none_or(|due_ms| due_ms > now_ms)
        {
            return Ok(());
        }
        for request in self.mailbox.requests.borrow_mut().iter_mut().filter(|request| request.is_edited) {
            request.stepped_ms.get_or_insert(now_ms);
        }
        // After a failure, the requests are dropped, which fails them too.
        let delivered = partition.step(&claims, flush_through.unwrap_or(0)).await?;
        self.failures.set(0);
        self.store.record_step(None);
        self.stored_counts.set(StoredCounts::Trusted);
        self.offers
            .update(|offers| offers.map(|(open, until)| (open.saturating_sub(claims.len() as u64), until)));
        let report = partition.report();
        for (request, jobs) in requests.into_iter().zip(delivered) {
            request.respond(Ok(v1::QueuePartitionReply { jobs, ..report.clone() }));
        }
        Ok(())
    }

    async fn answer_peeks(&self, partition: &Partition<'_>) -> Result<(), Failure> {
        for request in self.mailbox.take_requests(|request| matches!(request.action, Action::Peek(_))) {
            let Action::Peek(peek) = request.action else { unreachable!("no others were taken") };
            request.respond(Ok(Box::pin(partition.peek(peek)).await?));
        }
        Ok(())
    }

    /// Serves the requests of local partitions with one step.
    async fn enlist(&self, partition: &mut Partition<'_>) -> Result<(), Failure> {
        let member_of =
            |it: &Request| if let Action::Enlist(member) = it.action { Some(member) } else { None };
        let requests = self.mailbox.take_requests(|request| member_of(request).is_some());
        if !requests.is_empty() {
            Box::pin(partition.enlist(requests.iter().filter_map(member_of))).await?;
            requests.into_iter().for_each(|request| request.respond(Ok(partition.report())));
        }
        Ok(())
    }

    async fn tend_gate(&self, partition: &mut Partition<'_>) -> Result<Option<Duration>, Failure> {
        if self.store.layout.is_local() {
            Box::pin(gate::tend(partition, &self.admin)).await
        } else {
            Ok(None)
        }
    }

    /// Makes an idle local partition active before a client makes one of its jobs ready, so that the next receive
    /// finds that job.
    async fn activate(&self, partition: &mut Partition<'_>) -> Result<(), Failure> {
        self.mailbox.demand.hold(self.store.runtime().now());
        self.tend_gate(partition).await.map(drop)
    }

    /// Serves a request for a job or for the claims of a receive, or leaves it for the next round.
    async fn look_up(&self, partition: &mut Partition<'_>, request: Request) -> Result<(), Failure> {
        let mut reply = partition.report();
        if let Action::Withdraw(receive_id) = request.action {
            self.mailbox.withdraw(receive_id);
            reply.jobs = partition.claimed_by(receive_id).await?;
        } else if let Action::Find(id) = &request.action {
            match partition.find(id, request.version).await? {
                Lookup::Found(found) => {
                    self.activate(partition).await?;
                    reply.found = Some(*found);
                }
                Lookup::Missing => {}
                Lookup::Pending => {
                    self.mailbox.requests.borrow_mut().push(request);
                    return Ok(());
                }
            }
        }
        request.respond(Ok(reply));
        Ok(())
    }

    /// How soon the next page of aliases must be swept.
    fn until_sweep(&self, partition: &Partition<'_>, now_ms: u64) -> Option<Duration> {
        let jobs = v1::QueueCounts { in_flight: partition.claims.count() as u64, ..partition.counts };
        let due_ms = self.mailbox.alias_sweep.borrow().due_ms(jobs)?;
        Some(Duration::from_millis(due_ms.saturating_sub(now_ms)))
    }

    /// Serves one redrive or purge. Returns whether the partition must be loaded again.
    async fn maintain(&self, partition: &mut Partition<'_>, load_time: Duration) -> Result<bool, Failure> {
        let mut is_first = true;
        let requests = self.mailbox.take_requests(|request| {
            matches!(request.action, Action::Redrive(_) | Action::Purge(_)) && std::mem::take(&mut is_first)
        });
        let Some(request) = requests.into_iter().next() else { return Ok(false) };
        let now = self.store.runtime().now();
        let limits = |slice| Limits { before_version: request.before_version, until: now + slice };
        // Boxed, so that the task of every partition does not carry these futures.
        let (Progress { jobs, has_more }, is_outdated) = match &request.action {
            Action::Redrive(redrive) => {
                if partition.counts.dead > 0 {
                    self.activate(partition).await?;
                }
                (Box::pin(maintenance::redrive(partition, redrive, limits(MAINTENANCE_SLICE))).await?, false)
            }
            Action::Purge(purge) => {
                let limits = limits(purge_slice(load_time, request.deadline.since(now)));
                let progress = Box::pin(maintenance::purge(partition, purge.scope(), limits)).await?;
                if purge.scope() == v1::PurgeScope::Queue
                    && !progress.has_more
                    && self.store.layout.is_local()
                {
                    Box::pin(self.close_at_once()).await?;
                }
                (progress, true)
            }
            Action::WatchMs(_)
            | Action::Claim(_)
            | Action::Report(_)
            | Action::Find(_)
            | Action::Enlist(_)
            | Action::Peek(_)
            | Action::Withdraw(_) => unreachable!("they were not taken"),
        };
        request.respond(Ok(v1::QueuePartitionReply { changed: jobs, more: has_more, ..Default::default() }));
        Ok(is_outdated)
    }

    /// Removes the local partition of a deleted queue from the directory, unless it has kept later jobs.
    async fn close_at_once(&self) -> Result<(), Failure> {
        let mut partition =
            Partition::load(&self.store, &self.mailbox, &self.metrics.queues, StoredCounts::Trusted).await?;
        partition.gate = Gate::Sealed;
        self.mailbox.demand.release();
        self.tend_gate(&mut partition).await.map(drop)
    }

    /// A confirmed report waits for a step that is due, which may free a job after an ack or a nack. An exact report
    /// waits until the claims that were due at its arrival have ended, so that a bound includes their dead letters. It
    /// also waits until the jobs that were new then have moved, unless none can in time.
    fn answer_reports(
        &self,
        partition: &Partition<'_>,
        report: &v1::QueuePartitionReply,
        is_due: bool,
        is_stuck: bool,
    ) {
        let first_due_ms = partition.claims.first_due().map_or(u64::MAX, |(due_ms, _)| *due_ms);
        let first_new = self.mailbox.new_jobs.borrow().first_version().unwrap_or(u64::MAX);
        let is_ready = |request: &Request| {
            let Action::Report(kind) = request.action else { return false };
            let is_late = request.sort_until.is_some_and(|until| self.store.runtime().now() >= until);
            let are_claims_ended = request.stepped_ms.is_some_and(|stepped_ms| stepped_ms < first_due_ms);
            match exact_version(request) {
                Some(version) => is_stuck || (are_claims_ended && (version < first_new || is_late)),
                None => kind == v1::QueueReport::Estimate as i32 || request.stepped_ms.is_some() || !is_due,
            }
        };
        self.answer(is_ready, report);
    }

    fn answer(&self, is_answered: impl FnMut(&Request) -> bool, report: &v1::QueuePartitionReply) {
        for request in self.mailbox.take_requests(is_answered) {
            request.respond(Ok(report.clone()));
        }
    }

    /// Notifies one watcher of each claimable job, so that the cores do not all race for it. Returns how soon the
    /// others must be notified.
    fn answer_watches(&self, report: &v1::QueuePartitionReply) -> Option<Duration> {
        let (now, digest) = (self.store.runtime().now(), members::digest(&report.active_members));
        let is_outdated =
            |it: &Request| matches!(it.action, Action::WatchMs(_)) && it.members_digest != digest;
        self.answer(is_outdated, report);
        let (mut open, until, limit) = match self.offers.take().filter(|(open, _)| *open > 0) {
            _ if report.claimable == 0 => return None,
            Some((_, until)) if now >= until => (0, now + OFFER, u64::MAX),
            Some((open, until)) => (open, until, report.claimable),
            None => (0, now + OFFER, report.claimable),
        };
        let is_notified = |request: &Request| {
            let is_notified = matches!(request.action, Action::WatchMs(_)) && open < limit;
            open += u64::from(is_notified);
            is_notified
        };
        self.answer(is_notified, report);
        self.offers.set(Some((open, until)));
        (open > 0).then(|| until.since(now))
    }

    /// Has the whole queue checked against its maximum depth while this partition holds at least its share of that, or
    /// rejects sends. Returns how soon to call this again.
    fn check_depth(
        &self,
        report: &v1::QueuePartitionReply,
        settings: &v1::QueueSettings,
    ) -> Option<Duration> {
        let (depth, depth_max) = (report.counts.unwrap_or_default().depth(), settings.max_depth());
        let partitions_max = self.admin.partitions_max().max(self.partitions.get());
        if !report.full && (depth_max == 0 || depth.saturating_mul(partitions_max.into()) < depth_max) {
            return None;
        }
        let (runtime, now) = (self.store.runtime(), self.store.runtime().now());
        let due = self.depth_check.get().map_or(now, |(at, before)| {
            // Each check asks all partitions, and all may be checking.
            let interval = if before == depth { DEPTH_CHECK_UNCHANGED } else { DEPTH_CHECK_CHANGED };
            at + interval * (self.partitions.get() / PARTITIONS)
        });
        if now >= due && !self.is_checking_depth.replace(true) {
            self.depth_check.set(Some((now, depth)));
            let (admin, is_checking) = (self.admin.clone(), self.is_checking_depth.clone());
            let (queue, partitions) = (self.store.layout.queue().to_owned(), self.partitions.clone());
            runtime.spawn(TaskClass::Foreground, "queue-depth", async move {
                partitions.set(admin.enforce_depth(&queue, depth_max).await);
                is_checking.set(false);
            });
        }
        Some(if now >= due { DEPTH_CHECK_CHANGED } else { due.since(now) })
    }

    fn fail(&self, is_affected: impl FnMut(&Request) -> bool, failure: &Failure) {
        self.mailbox
            .take_requests(is_affected)
            .into_iter()
            .for_each(|request| request.respond(Err(failure.clone())));
    }
}

/// How long one request of a purge may run. Each request and the load after it pass all tombstones and unsorted jobs.
/// A fixed slice would soon be spent on that alone, and the purge would take quadratic time.
fn purge_slice(load_time: Duration, time_left: Duration) -> Duration {
    (8 * load_time).min(time_left / 2).max(MAINTENANCE_SLICE)
}

fn claim_of(request: &Request) -> Option<v1::QueueClaim> {
    if let Action::Claim(claim) = request.action { Some(claim) } else { None }
}

/// For an exact report or a lookup, returns the version up to which it must reflect new jobs.
fn exact_version(request: &Request) -> Option<u64> {
    let is_exact = request.action == Action::Report(v1::QueueReport::Exact as i32);
    (is_exact || matches!(request.action, Action::Find(_))).then_some(request.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_slice_grows_with_the_load_but_ends_before_the_deadline() {
        let slice_ms =
            |load_ms| purge_slice(Duration::from_millis(load_ms), Duration::from_secs(10)).as_millis();
        assert_eq!([1, 300, 2_000].map(slice_ms), [250, 2_400, 5_000]);
    }
}
