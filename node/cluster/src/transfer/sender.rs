//! The task on the source's leader that sends a range to the target, seals it, and orders the take-over.
//!
//! Each round continues from the cursor in the target's last report. After a failure it requests a new report, so the
//! first round of a new leader is no special case.

use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::transfer::{ImportBatch, LeaseTtls, Outgoing, TransferAction, TransferId};
use krita_node_machine::ownership::{Incoming, Stage};
use krita_node_machine::sessions::SessionCursor;
use krita_node_machine::spaces::JOURNAL;
use krita_node_metadata::TransferPhase;
use krita_node_metadata::planner::preconditions::{WAITING_FOR_REPLICAS, has_voters, job_without_voters};
use krita_node_request::metrics::table::Id;
use krita_node_shard::handles::leader_handle::deposed;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::transfer::Drain;
use krita_proto::ring::HashRange;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::host::ShardRequests;
use crate::transfer::RETRY_INTERVAL;
use crate::transfer::cursor::{Cursor, Section};
use crate::transfer::export::{Exporter, JOURNAL_IMPORT_BYTES_MAX, JOURNAL_PAGES_MAX};
use crate::transfer::leader::{Leader, STEP_TIMEOUT, pin};
use crate::transfer::pacing::{CatchUp, SealSchedule, SealTurn, rest_after};
use crate::transfer::plan::is_seedable;
use crate::transfer::remote::{Remote, Report, share_of};
use crate::transfer::seed::Seed;
use crate::transfer::service::{copied_bytes, ready_indexes};

/// The source cancels a transfer whose journal grows beyond this, for example because the target is down.
const JOURNAL_BYTES_MAX: u64 = 1 << 30;

/// The journal is trimmed after this many imports from it.
const IMPORTS_PER_TRIM: u32 = 16;

/// The pause between rounds while the range is unavailable or the leader drains its locks.
const URGENT_INTERVAL: Duration = Duration::from_millis(10);

/// After this many failed seeds, a leader sends imports. Those can resume, and fetch corrupt values from peers.
const SEED_ATTEMPTS_MAX: u32 = 3;
/// A split is cancelled if its new shard cannot get voters for this long, because the range is stored twice meanwhile.
const WITHOUT_VOTERS_MAX: Duration = Duration::from_secs(600);
/// Only one in this many consecutive failures is logged.
const FAILURES_PER_WARNING: u32 = 100;

/// The phase of a transfer, as reported to the operator.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Copying,
    CatchingUp,
    WaitingForReplicas,
    WaitingForIndexes,
    WaitingForLocks,
    HandingOver,
    Purging,
}

/// Whether the source still serves the range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceStage {
    Offered,
    Sealed,
}

pub(super) struct Sender<'a, H> {
    leader: &'a Leader,
    target: Remote<'a, H>,
    range: HashRange,
    /// The target's reply to the last request, unless that failed.
    report: Option<Report>,
    seed: Option<Seed>,
    seed_attempts: u32,
    /// Since when a new target has lacked voters without getting any.
    without_voters_since: Option<Instant>,
    catch_up: CatchUp,
    schedule: SealSchedule,
    untrimmed_imports: u32,
    /// When this leader first saw the seal.
    sealed_at: Option<Instant>,
}

impl Phase {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::CatchingUp => "catching up",
            Self::WaitingForReplicas => WAITING_FOR_REPLICAS,
            Self::WaitingForIndexes => "waiting for indexes",
            Self::WaitingForLocks => "waiting for locks",
            Self::HandingOver => "handing over",
            Self::Purging => "purging",
        }
    }
}

/// The level of a source's backlog: 1 once its journal has a sixteenth of the size that cancels the transfer.
pub(super) fn backlog(source: &Replica) -> f64 {
    source.store().space_bytes(source.engine_shard(), JOURNAL) as f64 / (JOURNAL_BYTES_MAX / 16) as f64
}

impl<'a, H: ShardRequests> Sender<'a, H> {
    pub(super) fn new(leader: &'a Leader, host: &'a H, id: TransferId, outgoing: Outgoing) -> Self {
        Self {
            leader,
            target: Remote { host, shard: outgoing.target, id },
            range: outgoing.range,
            report: None,
            seed: None,
            seed_attempts: 0,
            without_voters_since: None,
            catch_up: CatchUp::default(),
            schedule: SealSchedule::default(),
            untrimmed_imports: 0,
            sealed_at: None,
        }
    }

    /// Runs until the transfer or the term has ended, or a forced recovery requires a reset.
    pub(super) async fn run(mut self) {
        let mut failures = 0;
        while let Some(stage) = self.stage() {
            // Catching up must outrun the clients' writes, and clients wait for a sealed range.
            self.leader.transfers.runtime.set_class(TaskClass::Foreground);
            let round = self.round(stage).await;
            self.leader.term.record_attempt("copy a range for a split or merge", round.as_ref().err());
            let rest = match round {
                Ok(rest) => {
                    failures = 0;
                    rest
                }
                Err(failure) => {
                    failures += 1;
                    if failures % FAILURES_PER_WARNING == 0 {
                        let (shard, job) = (self.leader.shard(), self.target.id.0);
                        tracing::warn!(
                            shard = shard.0,
                            job,
                            reason = failure.logged(),
                            "a split or merge makes no progress"
                        );
                    }
                    if self.sealed_at.is_some() { URGENT_INTERVAL } else { RETRY_INTERVAL }
                }
            };
            self.leader.rest(rest).await;
        }
    }

    fn stage(&self) -> Option<SourceStage> {
        let stage = self.leader.inspect(|replica, machine| {
            let ownership = machine.ownership();
            let is_wanted = ownership.last_transfer() == self.target.id
                && !self.leader.transfers.needs_reset(replica, ownership);
            let stage = match ownership.stage() {
                Stage::Offered(_) => SourceStage::Offered,
                Stage::Sealed(_) => SourceStage::Sealed,
                Stage::None
                | Stage::Importing(_)
                | Stage::Cancelled
                | Stage::Released
                | Stage::TakenOver
                | Stage::Abandoned
                | Stage::Reset => return None,
            };
            is_wanted.then_some(stage)
        });
        stage.ok().flatten()
    }

    /// Sends at most one import, and returns how long to pause. `stage` was read before any view of this round was
    /// pinned.
    async fn round(&mut self, stage: SourceStage) -> Result<Duration, Failure> {
        let (journal_bytes, journal_floor) = self.leader.inspect(|replica, _| {
            let (store, shard) = (replica.store(), replica.engine_shard());
            (store.space_bytes(shard, JOURNAL), store.space_floor(shard, JOURNAL))
        })?;
        match stage {
            SourceStage::Sealed => self.on_sealed()?,
            SourceStage::Offered if journal_bytes > JOURNAL_BYTES_MAX || self.catch_up.is_hopeless() => {
                return self.cancel("the range changes faster than the target imports it").await;
            }
            SourceStage::Offered => {}
        }
        // A seed pins files, so it is kept only from one successful chunk to the next.
        let seed = self.seed.take();
        let report = self.take_report().await?;
        // Wait if the target is in any other stage or its disk is full. The driver handles both cases.
        let Stage::Importing(incoming) = report.stage(self.target.id) else { return Ok(RETRY_INTERVAL) };
        if stage == SourceStage::Offered && report.free_bytes == 0 {
            return Ok(RETRY_INTERVAL);
        }
        let meta = &self.leader.transfers.meta;
        if stage == SourceStage::Offered
            && report.ownership.accepts_seed(self.target.id)
            && meta.state().as_ref().is_some_and(|state| is_seedable(state, self.target.shard))
            && (seed.is_some() || self.seed_attempts < SEED_ATTEMPTS_MAX)
        {
            return self.send_seed(seed).await;
        }
        let cursor = match (self.resume(incoming, &journal_floor)?, stage) {
            (Some(cursor), _) => cursor,
            (None, SourceStage::Sealed) => return self.abandon().await,
            (None, SourceStage::Offered) => {
                return self.cancel("a forced recovery has discarded a part of it").await;
            }
        };
        match (cursor.part.clone(), stage) {
            (Section::Keys(_) | Section::History(_) | Section::Records(_) | Section::Claims(_), _) => {
                self.copy(incoming.imports, cursor, stage).await
            }
            (Section::Journal, SourceStage::Offered) => self.catch_up(incoming.imports, cursor).await,
            (Section::Journal, SourceStage::Sealed) => self.send_rest(incoming.imports, cursor).await,
            (Section::Sessions(from), SourceStage::Sealed) => {
                let mut batch = ImportBatch::default();
                let part = self.add_sessions(&mut batch, from)?;
                self.import(incoming.imports, (batch, 0), Cursor { part, ..cursor }, Phase::HandingOver)
                    .await?;
                Ok(Duration::ZERO)
            }
            (Section::Complete, SourceStage::Sealed) => self.hand_over(incoming.imports).await,
            // The seal was applied during this round.
            (Section::Sessions(_) | Section::Complete, SourceStage::Offered) => Ok(URGENT_INTERVAL),
        }
    }

    /// Returns the cursor from which this leader continues, based on the target's state; `None` after a forced
    /// recovery.
    fn resume(&self, incoming: &Incoming, journal_floor: &Bytes) -> Result<Option<Cursor>, Failure> {
        if incoming.imports == 0 {
            return self.start().map(Some);
        }
        let cursor = Cursor::decode(&incoming.cursor).ok_or_else(malformed_cursor)?;
        let term = self.leader.term();
        // This leader's view may lack changes that the cursor has already passed.
        if cursor.term > term {
            return Err(deposed());
        }
        Ok((!cursor.is_invalid(term, journal_floor)).then_some(Cursor { term, ..cursor }))
    }

    /// Takes the target's last report, or requests a new one.
    async fn take_report(&mut self) -> Result<Report, Failure> {
        match self.report.take() {
            Some(report) => Ok(report),
            None => self.target.inspect().await,
        }
    }

    fn start(&self) -> Result<Cursor, Failure> {
        self.leader.inspect(|replica, _| Cursor::start(self.leader.term(), replica.applied()))
    }

    /// Sends the next chunk of a seed, or the first of a new one.
    async fn send_seed(&mut self, seed: Option<Seed>) -> Result<Duration, Failure> {
        self.leader.transfers.runtime.set_class(TaskClass::Background);
        let mut seed = match seed {
            Some(seed) => seed,
            None => {
                self.seed_attempts += 1;
                Seed::open(self.leader, self.target.id).await?
            }
        };
        let (began, bytes_before) = (self.leader.now(), seed.cursor().bytes);
        self.report = Some(self.target.seed(seed.next(self.leader).await?).await?);
        self.set_progress(Phase::Copying, seed.cursor())?;
        let bytes = self.seed.insert(seed).cursor().bytes - bytes_before;
        Ok(rest_after(self.leader.now().since(began), bytes))
    }

    /// Sends the next keys, history records, idempotency records or claims.
    async fn copy(&mut self, sequence: u64, cursor: Cursor, stage: SourceStage) -> Result<Duration, Failure> {
        if stage == SourceStage::Offered {
            self.leader.transfers.runtime.set_class(TaskClass::Background);
        }
        let (began, mut exporter) = (self.leader.now(), self.exporter()?);
        let part = match &cursor.part {
            Section::Keys(from) => exporter.keys(from).await?,
            Section::History(from) => exporter.history(from).await?,
            Section::Records(from) => exporter.records(*from).await?,
            Section::Claims(from) => exporter.claims(from).await?,
            Section::Journal | Section::Sessions(_) | Section::Complete => unreachable!("the copy has ended"),
        };
        let bytes =
            self.import(sequence, exporter.finish(), Cursor { part, ..cursor }, Phase::Copying).await?;
        Ok(match stage {
            SourceStage::Offered => rest_after(self.leader.now().since(began), bytes),
            SourceStage::Sealed => Duration::ZERO,
        })
    }

    /// Sends the next changes, and tries to seal if there are no more.
    async fn catch_up(&mut self, sequence: u64, cursor: Cursor) -> Result<Duration, Failure> {
        if self.untrimmed_imports >= IMPORTS_PER_TRIM {
            self.untrimmed_imports = 0;
            self.leader.commit(self.target.id, TransferAction::TrimJournal(cursor.journal)).await?;
        }
        let (began, mut exporter) = (self.leader.now(), self.exporter()?);
        let read = exporter.journal(cursor.journal, self.catch_up.pages()).await?;
        let contents = exporter.finish();
        let bytes = match read.next == cursor.journal {
            true => 0,
            false => {
                self.untrimmed_imports += 1;
                self.import(sequence, contents, Cursor { journal: read.next, ..cursor }, Phase::CatchingUp)
                    .await?
            }
        };
        if read.is_at_end {
            self.catch_up.reach_end();
            return self.try_to_seal().await;
        }
        let (now, applied) = (self.leader.now(), self.leader.inspect(|replica, _| replica.applied().0)?);
        let is_gaining = self.catch_up.record(now, read.next.index, applied);
        Ok(if is_gaining { rest_after(now.since(began), bytes) } else { Duration::ZERO })
    }

    async fn try_to_seal(&mut self) -> Result<Duration, Failure> {
        let report = self.take_report().await?;
        let Stage::Importing(incoming) = report.stage(self.target.id) else { return Ok(RETRY_INTERVAL) };
        let cursor = &Cursor::decode(&incoming.cursor).ok_or_else(malformed_cursor)?;
        if report.ownership.range().is_none() && !self.is_new_shard_replicated() {
            self.set_progress(Phase::WaitingForReplicas, cursor)?;
            return self.wait_for_voters().await;
        }
        let is_ready = |id| report.ready_indexes.contains(&id);
        if !self.leader.inspect(|_, machine| ready_indexes(machine).all(is_ready))? {
            self.set_progress(Phase::WaitingForIndexes, cursor)?;
            return Ok(RETRY_INTERVAL);
        }
        self.set_progress(Phase::WaitingForLocks, cursor)?;
        let until = match self.schedule.turn(self.leader.now()) {
            SealTurn::Drain(until) => until,
            SealTurn::Wait => return Ok(RETRY_INTERVAL),
            SealTurn::Failed => {
                self.leader.transfers.metrics.add(Id::TransferBackoffs, 1);
                return Ok(RETRY_INTERVAL);
            }
        };
        self.leader.change(|replica| {
            let keys = replica.machine().placement().keys_in(self.range);
            replica.transfer.set_drain(Some(Drain { keys: Some(keys), until }))
        })?;
        // The drain request also proves that the target is available, so the range will be unavailable only briefly
        // after the seal.
        self.report = self.target.drain().await.ok();
        let can_take_over = |report: &Report| matches!(report.stage(self.target.id), Stage::Importing(_));
        let is_sealed = self.report.as_ref().is_some_and(can_take_over)
            && self.leader.commit(self.target.id, TransferAction::Seal).await? == Outcome::Finished;
        Ok(if is_sealed { Duration::ZERO } else { URGENT_INTERVAL })
    }

    /// Whether the new shard of a split has its voters. It gets them after its seed.
    fn is_new_shard_replicated(&self) -> bool {
        self.leader.transfers.meta.state().as_ref().is_some_and(|state| {
            let transfer = state.transfers().find(|(job, _)| job.0 == self.target.id.0);
            transfer.is_some_and(|(_, it)| it.phase == TransferPhase::Switched || has_voters(state, &it))
        })
    }

    async fn wait_for_voters(&mut self) -> Result<Duration, Failure> {
        let (now, source) = (self.leader.now(), self.leader.shard());
        let stuck =
            self.leader.transfers.meta.state().as_ref().and_then(|state| job_without_voters(state, source));
        self.without_voters_since = stuck.map(|_| self.without_voters_since.unwrap_or(now));
        match self.without_voters_since.is_some_and(|since| now.since(since) >= WITHOUT_VOTERS_MAX) {
            true => self.cancel("too few nodes can take a replica of the new shard").await,
            false => Ok(RETRY_INTERVAL),
        }
    }

    fn on_sealed(&mut self) -> Result<(), Failure> {
        if self.sealed_at.is_some() {
            return Ok(());
        }
        self.sealed_at = Some(self.leader.now());
        self.leader.change(|replica| {
            replica.transfer.set_drain(None);
            replica.wake_waiting_requests();
        })
    }

    /// Sends one batch of a sealed range's remaining changes. The last changes usually go into the same import as the
    /// sessions.
    async fn send_rest(&mut self, sequence: u64, cursor: Cursor) -> Result<Duration, Failure> {
        let mut exporter = self.exporter()?;
        let read = exporter.journal(cursor.journal, JOURNAL_PAGES_MAX).await?;
        let (mut batch, keys) = exporter.finish();
        let part = match read.is_at_end {
            false => Section::Journal,
            true if batch.bytes() > JOURNAL_IMPORT_BYTES_MAX => Section::Sessions(SessionCursor::START),
            true => self.add_sessions(&mut batch, SessionCursor::START)?,
        };
        let cursor = Cursor { journal: read.next, part, ..cursor };
        self.import(sequence, (batch, keys), cursor, Phase::HandingOver).await?;
        Ok(Duration::ZERO)
    }

    /// Adds the next chunk of sessions, and returns the part to send next.
    fn add_sessions(&self, batch: &mut ImportBatch, from: SessionCursor) -> Result<Section, Failure> {
        let slices = SliceNumber::touched_by(self.range, self.leader.slice_count()?);
        let (chunk, next) = self
            .leader
            .inspect(|_, machine| machine.sessions().export(slices, from, machine.log_time_ms()))?;
        batch.sessions(chunk);
        Ok(next.map_or(Section::Complete, Section::Sessions))
    }

    async fn hand_over(&mut self, imports: u64) -> Result<Duration, Failure> {
        // A deposed leader could report a lower history ceiling than its successor has promised.
        self.leader.confirm(self.leader.now() + STEP_TIMEOUT).await?;
        let take_over = self.leader.inspect(|_, machine| machine.take_over(imports))?.ok_or_else(deposed)?;
        self.target.commit(self.leader.slice_count()?, take_over, Vec::new()).await?;
        let pause = self.sealed_at.map_or(Duration::ZERO, |sealed_at| self.leader.now().since(sealed_at));
        self.leader.transfers.metrics.add(Id::TransferHandovers, 1);
        self.leader.transfers.metrics.transfers_paused.update(|paused| paused + pause);
        let (source, target) = (self.leader.shard().0, self.target.shard.0);
        let pause_ms = pause.as_millis() as u64;
        tracing::info!(source, target, range = %self.range, pause_ms, "handed over a hash range");
        Ok(RETRY_INTERVAL)
    }

    /// Commits an import on the target, and returns its size.
    async fn import(
        &mut self,
        sequence: u64,
        (batch, keys): (ImportBatch, u64),
        cursor: Cursor,
        phase: Phase,
    ) -> Result<u64, Failure> {
        let bytes = batch.bytes() as u64;
        let cursor = Cursor {
            keys: cursor.keys.saturating_add(keys),
            bytes: cursor.bytes.saturating_add(bytes),
            is_sealed: self.sealed_at.is_some(),
            ..cursor
        };
        let (action, puts) = batch.finish(sequence, cursor.encode());
        self.report = Some(self.target.commit(self.leader.slice_count()?, action, puts).await?);
        self.leader.transfers.metrics.add(Id::TransferKeys, keys);
        self.leader.transfers.metrics.add(Id::TransferBytes, bytes);
        self.set_progress(phase, &cursor)?;
        Ok(bytes)
    }

    async fn cancel(&self, reason: &str) -> Result<Duration, Failure> {
        tracing::warn!(
            shard = self.leader.shard().0,
            job = self.target.id.0,
            reason,
            "cancelling a split or merge"
        );
        self.leader.commit(self.target.id, TransferAction::Cancel).await.map(|_| Duration::ZERO)
    }

    /// Makes the target discard its imports. Copying over them would keep the keys that were deleted since.
    async fn abandon(&self) -> Result<Duration, Failure> {
        self.target.commit(self.leader.slice_count()?, TransferAction::Abandon, Vec::new()).await?;
        let (shard, job) = (self.target.shard, self.target.id.0);
        tracing::warn!(
            shard = shard.0,
            job,
            "discarded an imported range, because a forced recovery has lost a part of it"
        );
        Ok(RETRY_INTERVAL)
    }

    fn exporter(&self) -> Result<Exporter, Failure> {
        let meta = &self.leader.transfers.meta;
        self.leader.inspect(|replica, _| {
            let now_ms = replica.state().log_time_now(self.leader.now());
            let are_held = meta.state().as_ref().is_some_and(|it| it.standby.may_hold_leases(now_ms));
            let lease_ttls = if are_held { LeaseTtls::Full } else { LeaseTtls::Remaining };
            Ok(Exporter::new(replica.source().clone(), pin(replica)?, self.range, lease_ttls))
        })?
    }

    fn set_progress(&self, phase: Phase, cursor: &Cursor) -> Result<(), Failure> {
        let estimate = self.leader.inspect(|replica, machine| {
            let owned = machine.ownership().range().filter(|_| phase == Phase::Copying);
            owned.map_or(0, |owned| share_of(copied_bytes(replica), self.range, owned))
        })?;
        let progress = v1::TransferProgress {
            job: self.target.id.0,
            phase: phase.name().to_owned(),
            keys_copied: cursor.keys,
            bytes_copied: cursor.bytes,
            bytes_total: estimate.max(cursor.bytes),
        };
        self.leader.change(|replica| replica.transfer.set_progress(Some(progress)))
    }
}

fn malformed_cursor() -> Failure {
    Failure::unavailable("the target has a malformed cursor")
}
