//! What the leader knows about one partition, and the step that moves its jobs. The state in memory is only a cache: it
//! is dropped after any failure, and loaded again from the keys.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::versions::VERSIONS_PER_MS;
use krita_node_request::metrics::queues::{JobEvent, QueueMetrics};
use krita_node_request::queue::layout::{Area, LeaseClaim, NAME_DIGITS, TIME_DIGITS, parse_name};
use krita_node_request::validated::Action;
use krita_proto::queue::{JOBS_MAX, Receipt, scheduled_time_ms};
use krita_proto::v1;

use crate::queues::by_id::Index;
use crate::queues::claims::{ClaimIds, Claims, Grants};
use crate::queues::gate::Gate;
use crate::queues::leases::Leases;
use crate::queues::line::{Line, Names, plain_job};
use crate::queues::mailbox::{Mailbox, NewJobs};
use crate::queues::members::Members;
use crate::queues::plan::{Allowance, COUNTED, Plan, count_of};
use crate::queues::store::{Cursor, Item, Store};

mod arrivals;
mod endings;

/// The most jobs of one partition that are in flight.
pub(super) const CLAIMS_MAX: usize = 16 * 1024;

/// The most jobs that one step moves for one reason, other than claims.
pub(super) const MOVES_MAX: usize = 256;

/// The number of keys that are read at a time: from the front of a waiting line, and when a whole area is read.
pub(super) const FRONT_ITEMS: usize = 64;
pub(super) const PAGE_ITEMS: usize = 512;

/// The memory of a claim, in `Claims` and in `Leases`.
const CLAIM_BYTES: usize = 400;

/// Why a paused partition rejects a request.
pub(super) const PAUSED: &str =
    "the queue is paused until its restore has finished; repeat the restore if it was interrupted";

/// Whether the counts that a partition has stored can be trusted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredCounts {
    Trusted,
    Suspect,
}

pub(super) struct Partition<'a> {
    pub(super) store: &'a Store,
    pub(super) mailbox: &'a Mailbox,
    metrics: &'a QueueMetrics,
    /// The settings that differ from the defaults; `None` if the queue was never configured.
    settings: Option<v1::QueueSettings>,
    settings_key: Bytes,
    is_full: bool,
    pub(super) is_paused: bool,
    is_registered: bool,
    /// The numbers of jobs in the [`COUNTED`] areas, and the numbers that [`Area::Counts`] has.
    pub(super) counts: v1::QueueCounts,
    stored_counts: v1::QueueCounts,
    ready: Cursor,
    delayed: Cursor,
    pub(super) line: Line<'a>,
    pub(super) leases: Leases,
    /// A lookup needs the plain jobs up to this name in the index of ids.
    pub(super) index_through: u64,
    pub(super) claims: Claims,
    pub(super) index: Index,
    pub(super) members: Members,
    pub(super) gate: Gate,
    pub(super) gate_version: u64,
    /// When the first job in `ready` became ready, and when the first in `delayed` will.
    first_ready_ms: Option<u64>,
    first_delayed_ms: Option<u64>,
    /// If the first job in `ready` is isolated, the start of its place.
    isolated_stamp: Option<u64>,
    /// The shard's version and log time at the last refresh.
    version: u64,
    refreshed_ms: u64,
}

impl<'a> Partition<'a> {
    /// Reads the new jobs, the claims, and the fronts of the ready and the delayed jobs.
    pub(super) async fn load(
        store: &'a Store,
        mailbox: &'a Mailbox,
        metrics: &'a QueueMetrics,
        stored: StoredCounts,
    ) -> Result<Self, Failure> {
        store.clocks()?;
        store.await_proposals().await?;
        // The scans find everything that was applied before this point, and the mailbox has everything after it.
        mailbox.claim_changes.take();
        mailbox.has_new_settings.set(true);
        mailbox.is_reconfigured.set(true);
        mailbox.alias_sweep.borrow_mut().record_change();
        let layout = &store.layout;
        let stored_counts = store.message(layout.key(Area::Counts, "")).await?.unwrap_or_default();
        let members = store.message(layout.key(Area::Members, "")).await?.unwrap_or_default();
        let (gate, gate_version) = match Gate::load(store).await? {
            // The client may have changed the directory too.
            (_, version @ 1..) if stored == StoredCounts::Suspect => (Gate::Sealed, version),
            stored => stored,
        };
        if gate == Gate::Open && !mailbox.demand.is_offered() {
            // The sends to the previous leader are unknown.
            mailbox.demand.hold(store.runtime().now());
        }
        let mut claims = Claims::default();
        let (leases, gone) = Leases::load(store, &mut claims).await?;
        // These acks have overtaken the scan.
        mailbox
            .claim_changes
            .borrow_mut()
            .retain(|(item, _)| parse_name(item).is_none_or(|it| !gone.contains(&it)));
        let line = Line::load(store, &mailbox.arrivals, &leases, stored).await?;
        let mut partition = Self {
            store,
            mailbox,
            metrics,
            settings: None,
            settings_key: layout.key(Area::Settings, ""),
            is_full: false,
            is_paused: store.get(layout.key(Area::Paused, "")).await?.is_some(),
            is_registered: false,
            counts: v1::QueueCounts { in_flight: 0, ..stored_counts },
            stored_counts,
            ready: Cursor::new(layout.range(Area::Ready, ""), FRONT_ITEMS),
            delayed: Cursor::new(layout.range(Area::Delayed, ""), FRONT_ITEMS),
            line,
            leases,
            index_through: 0,
            claims,
            first_ready_ms: None,
            first_delayed_ms: None,
            isolated_stamp: None,
            members: Members::new(layout.queue(), layout.partition(), members),
            gate,
            gate_version,
            version: 0,
            refreshed_ms: 0,
            index: Index::load(store, mailbox, stored).await?,
        };
        partition.scan_new_jobs().await?;
        partition.scan_claims().await?;
        if stored == StoredCounts::Suspect && !partition.is_paused {
            partition.recount().await?;
        }
        partition.inspect_fronts().await?;
        Ok(partition)
    }

    /// Takes over the changes in the mailbox. Returns the log time.
    pub(super) async fn refresh(&mut self) -> Result<u64, Failure> {
        let (store, mailbox) = (self.store, self.mailbox);
        if self.has_outdated_settings() {
            Box::pin(self.read_settings()).await?;
        }
        if mailbox.is_reconfigured.take() {
            self.is_full = store.get(store.layout.key(Area::Full, "")).await?.is_some();
            self.is_registered = store.get(store.layout.registration()).await?.is_some();
            if !mailbox.is_reconfigured.get() {
                mailbox.is_full.set(self.is_full);
            }
        }
        if mailbox.new_jobs.borrow().needs_scan() {
            self.scan_new_jobs().await?;
        }
        let (now_ms, version) = store.clocks()?;
        for (item, due_ms) in mailbox.claim_changes.take() {
            mailbox.alias_sweep.borrow_mut().record_change();
            match parse_name(&item).map(|name| self.leases.remove(name, now_ms)) {
                // Results wait in the order of their arrival, so that a report can wait for the earlier ones.
                None => self.claims.set(&item, due_ms.map(|due_ms| due_ms.max(now_ms))),
                Some(Some(claim)) => self.claims.set(&claim.to_string(), None),
                // No ack deletes a job that is waiting.
                Some(None) => mailbox.is_disturbed.set(true),
            }
        }
        (0..mailbox.arrivals.uncounted.take()).for_each(|_| self.metrics.count(JobEvent::Sent));
        (self.version, self.refreshed_ms) = (version, now_ms);
        mailbox.acknowledged.borrow_mut().retain(|claim| self.claims.contains(claim));
        if self.claims.count() > 0 && store.lack_of_space().is_some() {
            mailbox.full_disk_version.set(version);
        }
        let has_new_jobs = mailbox.new_jobs.borrow().count() > 0;
        mailbox.new_since_ms.update(|since_ms| has_new_jobs.then_some(since_ms.unwrap_or(now_ms)));
        Ok(now_ms)
    }

    /// A change of the settings is a cross-shard transaction, so it may be acknowledged while it is only prepared here.
    fn has_outdated_settings(&self) -> bool {
        self.mailbox.has_new_settings.get() || self.store.is_locked(&self.settings_key)
    }

    async fn read_settings(&mut self) -> Result<(), Failure> {
        if self.store.is_locked(&self.settings_key) {
            // Requests that time out meanwhile must not be answered as if the partition were working.
            self.mailbox.running_report.take();
            self.store.await_unlock(&self.settings_key).await?;
        }
        self.mailbox.has_new_settings.set(false);
        let settings: Option<v1::QueueSettings> = self.store.message(self.settings_key.clone()).await?;
        self.settings = settings.filter(|settings| settings.check().is_ok());
        Ok(())
    }

    /// The log time at which a step has work to do, even without a request.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let is_outdated = self.needs_registration()
            || self.counts != self.stored_counts
            || self.has_index_work()
            || self.must_index_line();
        let of_claims = self.claims.first_due().map(|(due_ms, _)| *due_ms);
        [
            is_outdated.then_some(0),
            self.new_jobs_due_ms(),
            self.first_delayed_ms,
            of_claims,
            self.line.due_ms(),
            self.leases.due_ms(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The memory of the partition's jobs.
    pub(super) fn job_bytes(&self) -> usize {
        let waiting = self.ready.bytes() + self.delayed.bytes() + self.line.bytes();
        waiting + self.mailbox.new_jobs.borrow().bytes() + self.claims.count() * CLAIM_BYTES
    }

    /// The state as a reply reports it.
    pub(super) fn report(&self) -> v1::QueuePartitionReply {
        let (new_jobs, in_flight) = (self.mailbox.new_jobs.borrow(), self.claims.count());
        let (unsorted, unsorted_delayed) = (new_jobs.count() as u64, new_jobs.delayed_count() as u64);
        let ready =
            self.counts.ready.saturating_add(unsorted - unsorted_delayed).saturating_add(self.line.count());
        let delayed = self.counts.delayed.saturating_add(unsorted_delayed);
        let first_new_ms = new_jobs.first_version().map(|version| version / VERSIONS_PER_MS);
        let first_name = self.line.first_name();
        let first_plain_ms = first_name.map(|name| (name / VERSIONS_PER_MS).min(self.refreshed_ms));
        let free_claims = if self.is_paused { 0 } else { CLAIMS_MAX.saturating_sub(in_flight) };
        let (active_members, idle_members) = self.members.at(self.refreshed_ms);
        v1::QueuePartitionReply {
            active_members,
            idle_members,
            counts: Some(v1::QueueCounts { ready, delayed, in_flight: in_flight as u64, ..self.counts }),
            // The delay of a new job may have passed.
            claimable: ready.saturating_add(unsorted_delayed).min(free_claims as u64),
            oldest_ready_at_ms: self
                .first_ready_ms
                .or(first_new_ms)
                .into_iter()
                .chain(first_plain_ms)
                .min()
                .unwrap_or(0),
            settings: self.settings,
            full: self.is_full,
            paused: self.is_paused,
            isolated: self.isolated_stamp.is_some_and(|stamp| first_name.is_none_or(|name| stamp <= name)),
            next_version: self.version + 1,
            ..Default::default()
        }
    }

    /// The log time before which no job can need a receiver; `None` if there are no jobs and no dead letters.
    pub(super) fn idle_until_ms(&self) -> Option<u64> {
        let is_busy =
            self.counts.ready > 0 || self.claims.count() > 0 || self.mailbox.new_jobs.borrow().count() > 0;
        if is_busy || self.line.count() > 0 || !self.leases.is_empty() || self.has_index_work() {
            return Some(0);
        }
        self.first_delayed_ms.or((self.counts != v1::QueueCounts::default()).then_some(u64::MAX))
    }

    /// Whether the partition has any of the keys that outlast its jobs.
    pub(super) fn has_traces(&self) -> bool {
        self.is_registered || self.is_full || self.settings.is_some()
    }

    /// Changes the directory as local partitions have requested.
    pub(super) async fn enlist(
        &mut self,
        requests: impl Iterator<Item = v1::QueueMember>,
    ) -> Result<(), Failure> {
        let (mut plan, stored) = (self.plan()?, self.members.clone());
        requests.for_each(|member| self.members.enlist(member));
        if self.members != stored {
            self.members.write(&mut plan);
        }
        self.commit(plan).await?;
        // A change of the settings that has missed a new member has committed by now, and the reply must include it.
        self.refresh().await.map(drop)
    }

    /// Why the partition must take no step, if it must not.
    pub(super) fn obstacle(&self) -> Option<Failure> {
        self.is_paused.then(|| Failure::unavailable(PAUSED)).or_else(|| self.store.lack_of_space())
    }

    pub(super) fn settings(&self) -> v1::QueueSettings {
        self.settings.unwrap_or_default().or(v1::QueueSettings::DEFAULTS)
    }

    pub(super) fn plan(&self) -> Result<Plan<'a>, Failure> {
        Plan::new(self.store, self.counts, &self.index)
    }

    /// Records that a plan deletes a key from the middle of its area.
    pub(super) fn forget(&mut self, key: &Bytes) {
        self.ready.remove(key);
        self.delayed.remove(key);
    }

    /// Returns the jobs that a receive has claimed, each with only its receipt.
    pub(super) async fn claimed_by(&mut self, receive_id: u64) -> Result<Vec<v1::QueueJob>, Failure> {
        let (store, mut jobs) = (self.store, Vec::new());
        let job_of = |claim, version| {
            let receipt = Receipt { partition: store.layout.partition(), claim, version };
            v1::QueueJob { receipt: receipt.to_string(), ..Default::default() }
        };
        for claim in self.claims.select(store, |ids| receive_id != 0 && ids.receive == receive_id).await? {
            if let Some(item) = store.get(store.layout.key(Area::Claimed, &claim)).await? {
                jobs.push(job_of(claim, item.version));
            }
        }
        let leased =
            self.leases.starting_at(0).filter(|(_, job)| receive_id != 0 && job.receive_id == receive_id);
        jobs.extend(leased.map(|(claim, job)| job_of(claim.to_string(), job.version)));
        Ok(jobs)
    }

    /// Reads the job of a claim, with its key and the version at which it was claimed.
    pub(super) async fn claimed_job(
        &self,
        claim: &str,
    ) -> Result<Option<(Item, Option<v1::StoredJob>, u64)>, Failure> {
        let Some(item) = self.store.get(self.store.layout.claimed_key(claim)).await? else { return Ok(None) };
        let (job, version) = match LeaseClaim::parse(claim).and_then(|claim| self.leases.get(claim.name)) {
            None => (self.store.job(&item).await?, item.version),
            Some((_, leased, version)) => {
                let job = plain_job(self.store, &self.leases, leased.name, &item).await?;
                (job.map(|job| v1::StoredJob { attempts: 1, prefetched: leased.prefetched, ..job }), version)
            }
        };
        Ok(Some((item, job, version)))
    }

    /// Lists plain jobs, each with its name in the place of the receipt.
    pub(super) async fn peek(&self, peek: v1::QueuePeek) -> Result<v1::QueuePartitionReply, Failure> {
        let from = if peek.in_flight { Some(0) } else { self.line.first_name() };
        let from = from.map_or(u64::MAX, |first| first.max(peek.from));
        let (mut leased, mut names) =
            (self.leases.starting_at(from), Names::new(self.store, from, FRONT_ITEMS));
        let (mut jobs, mut allowance) = (Vec::new(), Allowance::new(peek.jobs_max as usize));
        while allowance.is_left() {
            let (name, job) = if peek.in_flight {
                let Some((claim, _)) = leased.next() else { break };
                (claim.name, self.claimed_job(&claim.to_string()).await?.and_then(|(_, job, _)| job))
            } else {
                let Some((name, item)) = names.next().await? else { break };
                (
                    name,
                    if self.leases.contains(name) {
                        None
                    } else {
                        plain_job(self.store, &self.leases, name, &item).await?
                    },
                )
            };
            if let Some(job) = job {
                allowance.spend(Some(&job));
                jobs.push(v1::QueueJob { receipt: format!("{name:014x}"), ..job.into() });
            }
        }
        Ok(v1::QueuePartitionReply { jobs, more: !allowance.is_left(), ..Default::default() })
    }

    /// Does the work that is due and serves the requests, with at most one log entry. Returns each request's jobs.
    /// New jobs with a version up to `flush_through` are moved although they may not have lingered yet.
    pub(super) async fn step(
        &mut self,
        requests: &[v1::QueueClaim],
        flush_through: u64,
    ) -> Result<Vec<Vec<v1::QueueJob>>, Failure> {
        self.line.rewind();
        self.line.extend_tally(&self.leases, self.refreshed_ms).await?;
        let mut plan = self.plan()?;
        let wanted = requests.iter().map(|request| request.jobs_max as usize).fold(0, usize::saturating_add);
        let mut allowance =
            Allowance::new(wanted.min(JOBS_MAX).min(CLAIMS_MAX.saturating_sub(self.claims.count())));
        let (mut grants, mut granted) = (Grants::new(requests), vec![Vec::new(); requests.len()]);
        // The claim of a job with an edit would fail the step.
        let edits = &self.mailbox.edits;
        let mut assign = |job: &mut v1::StoredJob| {
            if edits.borrow().contains(&job.id) { None } else { grants.assign(job) }
        };
        // A leased job comes with the version of its key. That of any other will be the step's.
        let mut claim = |plan: &mut Plan<'_>, position: usize, mut job, leased: Option<(LeaseClaim, u64)>| {
            let name = match leased {
                Some((claim, _)) => claim.to_string(),
                None => plan.claim(&mut job, requests[position].visibility_ms),
            };
            granted[position].push((name, leased.map(|(_, version)| version), job));
        };
        if self.needs_registration() {
            plan.write(self.store.layout.registration(), Action::Put(Bytes::new()), None);
            self.is_registered = true;
        }
        while allowance.is_left()
            && let Some((name, item)) = self.first_waiting().await?
        {
            let job = match name {
                Some(name) => plain_job(self.store, &self.leases, name, &item).await?,
                None => self.store.job(&item).await?,
            };
            if let Some(mut job) = job {
                let Some(position) = assign(&mut job) else {
                    // No later job overtakes this one.
                    allowance.jobs = 0;
                    break;
                };
                allowance.spend(Some(&job));
                if let Some(name) = name {
                    let v1::StoredJob { prefetched, receive_id, .. } = job;
                    let leased = v1::LeasedJob { name, version: item.version, prefetched, receive_id };
                    let leased = (self.leases.grant(leased, requests[position].visibility_ms), item.version);
                    claim(&mut plan, position, v1::StoredJob { attempts: 1, ..job }, Some(leased));
                } else {
                    plan.delete(Area::Ready, &item, &job);
                    claim(&mut plan, position, job, None);
                }
            }
            match name {
                Some(_) => self.line.pop(),
                None => drop(self.ready.take(self.store).await?),
            }
        }
        self.index_line(&mut plan).await?;
        // The line must not be read after this, because it would find the jobs whose leases end here.
        self.end_claims(&mut plan).await?;
        let demand = if allowance.is_left() { allowance.jobs } else { 0 };
        self.admit_new_jobs(&mut plan, demand, flush_through).await?;
        while allowance.is_left()
            && let Some(position) = plan.arrivals.front_mut().and_then(&mut assign)
            && let Some(job) = plan.arrivals.pop_front()
        {
            allowance.spend(Some(&job));
            claim(&mut plan, position, job, None);
        }
        self.leases.write(self.store, &mut plan);
        // The plan may include a job or a nack that followed a change of the settings.
        if self.has_outdated_settings() {
            return Err(Failure::unavailable("the queue's settings have changed; retry"));
        }
        let version = self.commit(plan).await?;
        self.leases.committed(version);
        // The timers started before this time, so no claim is ended early.
        let (now_ms, _) = self.store.clocks()?;
        let settings = self.settings();
        let mut delivered = Vec::with_capacity(requests.len());
        for (request, granted) in requests.iter().zip(granted) {
            let jobs = granted.into_iter().map(|(claim, leased_version, job)| {
                let version = leased_version.unwrap_or(version);
                self.metrics.count(JobEvent::Delivered);
                self.claims.insert(
                    claim.clone(),
                    now_ms + u64::from(request.visibility_ms),
                    Some(ClaimIds::of(&job)),
                );
                let receipt = Receipt { partition: self.store.layout.partition(), claim, version };
                let suspect = Some(job.is_suspect(&settings));
                v1::QueueJob { receipt: receipt.to_string(), suspect, ..job.into() }
            });
            delivered.push(jobs.collect());
        }
        Ok(delivered)
    }

    /// The older of the first ready job and the first plain one. Only the latter has a name.
    async fn first_waiting(&mut self) -> Result<Option<(Option<u64>, Item)>, Failure> {
        let ready = self.ready.peek(self.store).await?;
        Ok(match self.line.peek(&self.leases).await? {
            Some((name, item)) if ready.is_none_or(|ready| *name < stamp_of(self.store, ready)) => {
                Some((Some(*name), item.clone()))
            }
            Some(_) | None => ready.map(|item| (None, item.clone())),
        })
    }

    /// Whether a plain job is waiting that a lookup needs in the index of ids.
    pub(super) fn must_index_line(&self) -> bool {
        self.index_through > 0 && self.line.first_name().is_some_and(|name| name <= self.index_through)
    }

    /// Moves such jobs among the ready ones.
    async fn index_line(&mut self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        let mut allowance = Allowance::new(PAGE_ITEMS);
        while allowance.is_left()
            && self.must_index_line()
            && let Some((name, item)) = self.line.peek(&self.leases).await?.cloned()
        {
            let job = plain_job(self.store, &self.leases, name, &item).await?;
            allowance.spend(job.as_ref());
            self.line.pop();
            if let Some(job) = job {
                plan.delete(Area::Sent, &item, &job);
                plan.keep_ready(name, &job);
            }
        }
        Ok(())
    }

    /// Commits a plan, and returns its version; 0 if it was empty.
    pub(super) async fn commit(&mut self, mut plan: Plan<'_>) -> Result<u64, Failure> {
        if self.mailbox.is_disturbed.get() {
            return Err(Failure::unavailable("a client has changed the keys of the queue; retry"));
        }
        self.line.write(&mut plan);
        let mut version = 0;
        if let Some(committed) = plan.commit(self.stored_counts).await? {
            (version, self.counts, self.stored_counts) =
                (committed.version, committed.counts, committed.counts);
            self.mailbox.alias_sweep.borrow_mut().record_change();
            for (area, item) in committed.inserted {
                let cursor = if area == Area::Ready { &mut self.ready } else { &mut self.delayed };
                cursor.insert(item);
            }
        }
        self.inspect_fronts().await?;
        Ok(version)
    }

    fn needs_registration(&self) -> bool {
        let has_jobs = self.mailbox.new_since_ms.get().is_some()
            || self.line.count() > 0
            || self.counts != v1::QueueCounts::default();
        !self.is_registered
            && (has_jobs || self.claims.count() > 0 || self.settings.is_some() || !self.members.is_empty())
    }

    fn new_jobs_due_ms(&self) -> Option<u64> {
        let linger_ms = self.mailbox.new_jobs.borrow().linger_ms();
        self.mailbox.new_since_ms.get().map(|since_ms| if linger_ms == 0 { 0 } else { since_ms + linger_ms })
    }

    /// Finds the first ready and the first delayed job, and corrects a count that contradicts them.
    async fn inspect_fronts(&mut self) -> Result<(), Failure> {
        self.line.inspect(&self.leases).await?;
        (self.first_ready_ms, self.isolated_stamp) = (None, None);
        while self.first_ready_ms.is_none()
            && let Some(item) = self.ready.peek(self.store).await?
        {
            match self.store.job(item).await? {
                Some(job) => {
                    (self.first_ready_ms, self.isolated_stamp) =
                        (Some(job.ready_at_ms), job.isolated.then(|| stamp_of(self.store, item)))
                }
                None => drop(self.ready.take(self.store).await?),
            }
        }
        self.first_delayed_ms = self.next_delayed_ms().await?;
        let corrected = |count: u64, first_ms: Option<u64>| first_ms.map_or(0, |_| count.max(1));
        self.counts.ready = corrected(self.counts.ready, self.first_ready_ms);
        self.counts.delayed = corrected(self.counts.delayed, self.first_delayed_ms);
        Ok(())
    }

    async fn next_delayed_ms(&mut self) -> Result<Option<u64>, Failure> {
        let store = self.store;
        let item = self.delayed.peek(store).await?.and_then(|first| store.layout.item(&first.key));
        Ok(item.and_then(|item| u64::from_str_radix(item.get(..TIME_DIGITS)?, 16).ok()))
    }

    async fn scan_new_jobs(&self) -> Result<(), Failure> {
        self.mailbox.new_jobs.replace(NewJobs::scanning());
        let mut cursor = Cursor::new(self.store.layout.range(Area::New, ""), PAGE_ITEMS);
        while let Some(item) = cursor.take(self.store).await? {
            // A malformed key stays forever, and must not take the place of a job.
            if let Some(job) = self.store.job(&item).await? {
                self.mailbox.new_jobs.borrow_mut().insert_scanned(&item, &job);
            }
        }
        self.mailbox.new_jobs.borrow_mut().end_scan();
        Ok(())
    }

    async fn scan_claims(&mut self) -> Result<(), Failure> {
        let store = self.store;
        let mut claimed = Cursor::new(store.layout.range(Area::Claimed, ""), PAGE_ITEMS);
        while self.claims.count() < 2 * CLAIMS_MAX
            && let Some(item) = claimed.take(store).await?
        {
            let claim = store.layout.item(&item.key).expect("a cursor returns only the partition's keys");
            if LeaseClaim::parse(claim).is_some() {
                continue;
            }
            let timer = store.get(store.layout.key(Area::Timer, claim)).await?;
            self.claims.insert(claim.to_owned(), timer.map_or(0, |timer| timer.deadline_ms), None);
        }
        Ok(())
    }

    async fn recount(&mut self) -> Result<(), Failure> {
        for area in COUNTED {
            let (mut cursor, mut keys) = (Cursor::new(self.store.layout.range(area, ""), PAGE_ITEMS), 0);
            while cursor.take(self.store).await?.is_some() {
                keys += 1;
            }
            *count_of(&mut self.counts, area).expect("the area is counted") = keys;
        }
        Ok(())
    }
}

/// The start of a ready job's place, which compares with the name of a plain job.
fn stamp_of(store: &Store, ready: &Item) -> u64 {
    store.layout.item(&ready.key).and_then(|place| parse_name(place.get(..NAME_DIGITS)?)).unwrap_or(0)
}

/// When a job is due, given the time of a commit and its field `delay_ms`.
pub(super) fn due_ms(commit_ms: u64, delay_ms: u64) -> u64 {
    scheduled_time_ms(delay_ms).unwrap_or(commit_ms.saturating_add(delay_ms)).max(commit_ms)
}
