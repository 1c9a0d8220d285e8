//! Applies the commands that split and merge shards: starting a transfer, switching the ring, and removing an emptied
//! shard. Transfers are cancelled and finished like other jobs, in `apply_jobs`.

use krita_proto::ring::{CLIENT_LEVEL_HASH_RANGES, HashRange};
use krita_proto::sharding::SliceNumber;

use crate::job::{JobKind, JobState};
use crate::numbering::number_for_split;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::settings::Setting;
use crate::state::{MetaState, new_job};
use crate::transfer::{
    PastTransfer, RECENT_TRANSFERS_MAX, StartTransfer, Transfer, TransferKind, TransferPhase, TransferPlan,
};
use crate::types::{JOBS_RUNNING_MAX, JobNumber, META_SHARD, ShardNumber, Version};

impl MetaState {
    /// The transfers that have not ended, by job number.
    pub fn transfers(&self) -> impl Iterator<Item = (JobNumber, Transfer)> + '_ {
        self.jobs.values().filter(|job| !job.state.has_ended()).filter_map(|job| match job.kind {
            JobKind::Transfer(transfer) => Some((job.number, transfer)),
            JobKind::Change(_) | JobKind::Drain(_) | JobKind::Decommission(_) => None,
        })
    }

    /// Whether a shard boundary may be inside a slice.
    pub fn may_divide_slices(&self) -> bool {
        self.settings.get(Setting::ClientLevelMin) >= u64::from(CLIENT_LEVEL_HASH_RANGES)
            || self.settings.get(Setting::BalanceCores) == 1
    }

    /// The transfer that a command would start now.
    ///
    /// # Errors
    /// The command would be refused.
    pub fn planned_transfer(&self, start: &StartTransfer) -> Result<Transfer, Refusal> {
        let StartTransfer { source, expected, plan, reason } = *start;
        if self.tag_switch.attempt != 0 {
            return Err(Refusal::Invalid("cannot split or merge while hash tags are being turned on"));
        }
        let owned = self.transferable_range(source, expected)?;
        let not_adjacent = Refusal::Configuration {
            shard: source,
            what: "the other shard must have an adjacent hash range",
        };
        let (kind, target, range) = match plan {
            TransferPlan::Split { position, node } => {
                let (_, upper) = self.divide(source, owned, position)?;
                self.check_receiver(source, node)?;
                let full = Refusal::Full("shard numbers, which are never reused");
                (TransferKind::Split, number_for_split(self).ok_or(full)?, upper)
            }
            TransferPlan::Merge { target, expected } => {
                self.transferable_range(target, expected)?.join(owned).ok_or(not_adjacent)?;
                (TransferKind::Merge, target, owned)
            }
            TransferPlan::Shift { position, target, expected } => {
                let neighbour = self.transferable_range(target, expected)?;
                let (lower, upper) = self.divide(source, owned, position)?;
                let moved = [lower, upper].into_iter().find(|part| neighbour.join(*part).is_some());
                (TransferKind::Shift, target, moved.ok_or(not_adjacent)?)
            }
        };
        if self.jobs_running() >= JOBS_RUNNING_MAX {
            return Err(Refusal::Full("jobs"));
        }
        Ok(Transfer { kind, source, target, range, reason, phase: TransferPhase::Copying })
    }

    pub(super) fn start_transfer(&mut self, at: Version, start: &StartTransfer) -> Outcome {
        let transfer = self.planned_transfer(start)?;
        if let TransferPlan::Split { node, .. } = start.plan {
            self.map.add_shard(transfer.target, node);
        }
        let owned = self.map.range_of(transfer.source).expect("the source owns the range");
        // The estimate assumes that keys are spread evenly. The product is below 2^128, and the quotient is at most the
        // source's size.
        let bytes = (u128::from(transfer.reason.bytes) * transfer.range.width() / owned.width()) as u64;
        self.jobs_numbered += 1;
        let job = JobNumber(self.jobs_numbered);
        self.jobs.insert(job, new_job(job, at, JobKind::Transfer(transfer), bytes));
        self.set_transfer_slots(at, &transfer, Some(job));
        Ok(Effect::JobStarted { job, enters: None })
    }

    pub(super) fn switch_ring(
        &mut self,
        at: Version,
        number: JobNumber,
        expected: Version,
        at_ms: u64,
    ) -> Outcome {
        let JobKind::Transfer(mut transfer) = self.expect_running(number, expected)?.kind else {
            return Err(Refusal::Job { job: number, why: "it does not move a hash range" });
        };
        if transfer.phase == TransferPhase::Switched {
            return Ok(Effect::Unchanged);
        }
        transfer.phase = TransferPhase::Switched;
        self.map.move_range(transfer.range, transfer.source, transfer.target);
        self.set_transfer_slots(at, &transfer, Some(number));
        let job = self.jobs.get_mut(&number).expect("it was found above");
        job.kind = JobKind::Transfer(transfer);
        // The source sealed the range before a cancellation reached it.
        job.state = JobState::Running;
        job.failure.clear();
        job.version = at;
        if self.recent_transfers.len() == RECENT_TRANSFERS_MAX {
            self.recent_transfers.remove(0);
        }
        self.recent_transfers.push(PastTransfer { transfer, at_ms });
        Ok(Effect::Changed)
    }

    pub(super) fn remove_shard(&mut self, at: Version, number: ShardNumber, expected: Version) -> Outcome {
        let shard = self.expect_shard(number, expected)?;
        if number == META_SHARD || shard.arc_start.is_some() {
            return Err(Refusal::Configuration {
                shard: number,
                what: "only an emptied shard can be removed",
            });
        }
        if let Some(job) = shard.transfer {
            return Err(Refusal::Transferring { shard: number, job });
        }
        // If the cancelled job's new replica is created anyway, it deletes itself, like all replicas of a removed
        // shard.
        if let Some(change) = shard.job {
            self.end_job(at, change, JobState::Cancelled, "");
        }
        self.map.remove_shard(number);
        Ok(Effect::Changed)
    }

    pub(super) fn set_transfer_slots(&mut self, at: Version, transfer: &Transfer, job: Option<JobNumber>) {
        for number in [transfer.source, transfer.target] {
            let shard = self.map.shard_mut(number);
            shard.transfer = job;
            shard.version = at;
        }
    }

    /// Refuses a value of `client_level_min` that would admit clients which cannot route by the current ring. With
    /// `balance_cores`, those clients are admitted on any ring.
    pub(super) fn check_client_level(&self, level: u64) -> Result<(), Refusal> {
        if level >= u64::from(CLIENT_LEVEL_HASH_RANGES) || self.settings.get(Setting::BalanceCores) == 1 {
            return Ok(());
        }
        if self.map.ring().divides_a_slice() {
            return Err(Refusal::Invalid(
                "cannot lower client_level_min: a shard ends inside a slice; merge such shards first",
            ));
        }
        // Check running transfers too: the source of a merge inside a slice still stores keys of that slice until the
        // job ends.
        let slice_count = self.map.ring().slice_count();
        match self.transfers().find(|(_, transfer)| !transfer.range.is_whole_slices(slice_count)) {
            Some((job, _)) => {
                Err(Refusal::Job { job, why: "it moves part of a slice, so client_level_min must stay 2" })
            }
            None => Ok(()),
        }
    }

    /// The invariant of transfers that the state breaks, if any.
    pub(super) fn transfers_fault(&self) -> Option<&'static str> {
        for (job, transfer) in self.transfers() {
            let slot = |number| self.map.shard(number).and_then(|shard| shard.transfer);
            if [transfer.source, transfer.target].map(slot) != [Some(job); 2] {
                return Some("a transfer names a shard that does not refer to it");
            }
            if !self.fits_the_ring(&transfer) {
                return Some("a transfer's hash range does not fit the ring");
            }
        }
        if self.map.shards().filter(|(_, shard)| shard.transfer.is_some()).count()
            != 2 * self.transfers().count()
        {
            return Some("a shard refers to a transfer that is not running");
        }
        if self.recent_transfers.len() > RECENT_TRANSFERS_MAX {
            return Some("too many past transfers are recorded");
        }
        let level = self.settings.get(Setting::ClientLevelMin);
        self.check_client_level(level).err().map(|_| "a slice is divided, but client_level_min is 1")
    }

    fn fits_the_ring(&self, transfer: &Transfer) -> bool {
        let (source, target) = (self.map.range_of(transfer.source), self.map.range_of(transfer.target));
        let range = transfer.range;
        match (transfer.phase, transfer.kind) {
            (TransferPhase::Copying, TransferKind::Split) => {
                let upper = source.and_then(|owned| owned.split_at(range.first())).map(|(_, upper)| upper);
                upper == Some(range) && target.is_none() && transfer.target != META_SHARD
            }
            (TransferPhase::Copying, TransferKind::Merge) => {
                source == Some(range) && target.is_some_and(|owned| owned.join(range).is_some())
            }
            (TransferPhase::Copying, TransferKind::Shift) => {
                source.is_some_and(|owned| owned != range && owned.covers(range))
                    && target.is_some_and(|owned| owned.join(range).is_some())
            }
            (TransferPhase::Switched, TransferKind::Split | TransferKind::Merge | TransferKind::Shift) => {
                target.is_some_and(|owned| owned.covers(range))
            }
        }
    }

    /// The hash range of a shard. Fails unless the shard is free to take part in a transfer.
    fn transferable_range(&self, number: ShardNumber, expected: Version) -> Result<HashRange, Refusal> {
        if let Some(job) = self.expect_shard(number, expected)?.transfer {
            return Err(Refusal::Transferring { shard: number, job });
        }
        self.map
            .range_of(number)
            .ok_or(Refusal::Configuration { shard: number, what: "it has no hash range" })
    }

    /// Splits a shard's range in two, so that the second part starts at the given position. Fails if a boundary is not
    /// allowed there.
    fn divide(
        &self,
        shard: ShardNumber,
        owned: HashRange,
        position: u64,
    ) -> Result<(HashRange, HashRange), Refusal> {
        let what = "the position must be within its hash range, after the first position";
        let parts = owned.split_at(position).ok_or(Refusal::Configuration { shard, what })?;
        let slice_count = self.map.ring().slice_count();
        let is_slice_boundary = SliceNumber::at(position, slice_count).range(slice_count).first() == position;
        match is_slice_boundary || self.may_divide_slices() {
            true => Ok(parts),
            false => Err(Refusal::InsideSlice(shard)),
        }
    }
}
