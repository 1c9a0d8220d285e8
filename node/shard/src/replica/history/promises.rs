//! Computes a shard's resolved version on its leader: the version up to which its history is complete. The state is in
//! memory and lasts for one term.
//!
//! An idle shard's clock stands still, but a reader must learn that no write will get a version below some other
//! shard's change. The leader *promises* that without a log entry. Two rules keep the promise:
//!
//! - In this term, the next command either has a later log time, or follows an entry that advances the clock.
//! - A promise never exceeds the applied *ceiling*, and the first entry of every later term advances the clock to the
//!   ceiling. A promise is therefore valid even if this leader has already been replaced.
//!
//! The resolved version also stays below the commands that were proposed before the promise and are not applied yet,
//! and below every prepared transaction that writes what the reader reads, because it commits above its prepare.

use std::collections::{BTreeMap, VecDeque};

use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_machine::transactions::Transactions;
use krita_node_machine::versions::version_at;
use krita_raft::Index;

/// How far ahead of log time a ceiling is reserved. After an election, versions can be this far ahead of log time.
const RESERVED_MS: u64 = 4_000;

/// The same for an archived history. A restore converts a time to a version, and must not miss a write that was
/// acknowledged a second earlier.
const ARCHIVED_RESERVED_MS: u64 = 800;

/// How far a ceiling is reserved beyond a version that is already ahead of log time. Such versions grow by one per
/// command, so the reserve lasts a long time, and repeated elections advance them only a little.
const RESERVED_VERSIONS: u64 = 200_000;

/// The same for an archived history. Each leader change can add it to the lead of the previous one, on any shard.
const ARCHIVED_RESERVED_VERSIONS: u64 = 20_000;

/// What a leader that has applied an entry of its own term knows about its log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogState {
    pub(super) applied: Index,
    pub(super) last: Index,
    /// The version of the last command applied, or of a later cut.
    pub(super) version: u64,
    pub(super) ceiling: u64,
    pub(super) is_archived: bool,
    /// The log time of the entry after `applied`; 0 if there is none, or it is not known.
    pub(super) pending_ms: u64,
}

/// How far the history is complete for some ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Resolved {
    /// No change up to this version will be added. A later result may be lower; this one remains true.
    pub version: u64,
    /// Every command that is applied from now on gets a greater version. A watch starts at this version, so it must
    /// stay below pending proposals: a read would not see them yet, and the watch would not deliver them.
    pub clock: u64,
    /// The prepared transaction that keeps `version` from advancing.
    pub blocked_by: Option<TransactionId>,
}

#[derive(Default)]
pub(in crate::replica) struct Promises {
    /// The highest version that has been promised.
    promised: u64,
    /// The version that the next proposal must exceed, if no proposed entry implies that yet; otherwise 0.
    unlogged: u64,
    /// Promises that wait for earlier proposals to be applied, each with the index of the last such proposal. There is
    /// at most one per unapplied entry.
    pending: VecDeque<(Index, u64)>,
    /// Every command that is applied from now on gets a greater version.
    settled: u64,
    /// For each prepared transaction, the value of `settled` before it was prepared; 0 if that is not known.
    prepared: BTreeMap<TransactionId, u64>,
    /// The highest ceiling proposed.
    reserved: u64,
}

impl Promises {
    /// The version that the next proposal must exceed, unless an earlier proposal ensures that.
    #[inline]
    pub(super) fn unlogged(&self) -> Option<u64> {
        (self.unlogged != 0).then_some(self.unlogged)
    }

    /// Makes the next proposal exceed this version. That alone promises readers nothing.
    pub(super) fn raise_unlogged(&mut self, version: u64) {
        self.unlogged = self.unlogged.max(version);
    }

    /// Records that a proposal has advanced the clock to the highest promise.
    pub(super) fn logged(&mut self) {
        self.unlogged = 0;
    }

    /// The ceiling to propose so that `target` can be promised. Returns `None` if `target` needs no new promise, or if
    /// at most half of the current reservation is used.
    pub(super) fn ceiling_to_reserve(&self, target: u64, now_ms: u64, log: LogState) -> Option<u64> {
        let is_needed = target > self.promised.max(log.version);
        self.next_ceiling(target, now_ms, log.ceiling, log.is_archived).filter(|_| is_needed)
    }

    /// The ceiling that replaces the applied one, once more than half of the reservation is used.
    pub(super) fn next_ceiling(
        &self,
        target: u64,
        now_ms: u64,
        applied: u64,
        is_archived: bool,
    ) -> Option<u64> {
        let (reserved_ms, versions) = match is_archived {
            true => (ARCHIVED_RESERVED_MS, ARCHIVED_RESERVED_VERSIONS),
            false => (RESERVED_MS, RESERVED_VERSIONS),
        };
        let ahead = |part: u64| version_at(now_ms + reserved_ms / part).max(target + versions / part);
        (self.reserved.max(applied) < ahead(2)).then(|| ahead(1))
    }

    /// Records that a ceiling has been proposed.
    pub(super) fn reserved(&mut self, ceiling: u64) {
        self.reserved = ceiling;
    }

    /// Promises that later proposals get versions above this one, as far as the ceiling allows.
    pub(super) fn promise(&mut self, version: u64, log: LogState) {
        let version = version.min(log.ceiling);
        if version > self.promised.max(log.version) {
            self.promised = version;
            self.raise_unlogged(version);
            self.pending.pop_back_if(|(index, _)| *index == log.last);
            self.pending.push_back((log.last, version));
        }
    }

    /// The resolved version of these ranges.
    pub(super) fn resolve<'a>(
        &mut self,
        log: LogState,
        transactions: &Transactions,
        ranges: impl Iterator<Item = &'a KeyRange> + Clone,
    ) -> Resolved {
        // A transaction that is not in `prepared` yet was prepared after the previous call.
        self.prepared.retain(|transaction, _| transactions.is_prepared(transaction));
        for transaction in transactions.prepared() {
            self.prepared.entry(transaction).or_insert(self.settled);
        }
        while let Some((_, version)) = self.pending.pop_front_if(|(index, _)| *index <= log.applied) {
            self.settled = self.settled.max(version);
        }
        // The next entry gets at least the version of its log time, unless a later term replaces it.
        let before_pending = version_at(log.pending_ms).saturating_sub(1).min(log.ceiling);
        self.settled = self.settled.max(log.version).max(before_pending);

        let is_read = |key: &[u8]| ranges.clone().any(|range| range.contains(key));
        let writers = transactions.prepared_commands().filter(|(_, command)| {
            command
                .operations()
                .iter()
                .any(|operation| operation.action.is_write() && is_read(&operation.key))
        });
        let oldest = writers.map(|(transaction, _)| (self.prepared[&transaction], transaction)).min();
        Resolved {
            version: oldest.map_or(self.settled, |(version, _)| version),
            clock: self.settled,
            blocked_by: oldest.map(|(_, transaction)| transaction),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000;
    const IDLE: LogState = LogState {
        applied: Index(5),
        last: Index(5),
        version: 100,
        ceiling: 9_000,
        is_archived: false,
        pending_ms: 0,
    };

    fn resolved(promises: &mut Promises, log: LogState) -> u64 {
        promises.resolve(log, &Transactions::default(), [].iter()).version
    }

    #[test]
    fn promised_version_never_exceeds_the_reserved_ceiling() {
        let mut promises = Promises::default();
        promises.promise(20_000, IDLE);
        assert_eq!((resolved(&mut promises, IDLE), promises.unlogged()), (9_000, Some(9_000)));
    }

    #[test]
    fn promised_version_is_resolved_only_after_earlier_proposals_are_applied() {
        let (mut promises, busy) = (Promises::default(), LogState { last: Index(7), ..IDLE });
        promises.promise(500, busy);
        assert_eq!(resolved(&mut promises, busy), 100);
        assert_eq!(resolved(&mut promises, LogState { applied: Index(6), version: 101, ..busy }), 101);
        assert_eq!(
            resolved(&mut promises, LogState { applied: Index(7), last: Index(9), version: 102, ..busy }),
            500
        );
    }

    #[test]
    fn a_watch_starts_below_pending_proposals() {
        let (mut promises, busy) = (Promises::default(), LogState { last: Index(6), ..IDLE });
        promises.promise(500, busy);
        let mut clock = |log: LogState| promises.resolve(log, &Transactions::default(), [].iter()).clock;
        assert_eq!(clock(busy), 100);
        assert_eq!(clock(LogState { applied: Index(6), version: 101, ..busy }), 500);
    }

    #[test]
    fn versions_before_a_pending_proposal_are_resolved_up_to_the_ceiling() {
        let pending =
            |pending_ms| resolved(&mut Promises::default(), LogState { last: Index(6), pending_ms, ..IDLE });
        assert_eq!([pending(3), pending(20)], [2_999, 9_000]);
    }

    #[test]
    fn consecutive_leader_changes_keep_archived_versions_within_a_second() {
        let (log, mut target) = (LogState { is_archived: true, ..IDLE }, version_at(NOW_MS));
        for now_ms in (NOW_MS..NOW_MS + 1_000).step_by(20) {
            // The next leader starts at the ceiling, and the archiver asks another shard to resolve that version.
            target = Promises::default().ceiling_to_reserve(target, now_ms, log).unwrap();
            assert!(target < version_at(now_ms + 1_000), "{target} at {now_ms} ms");
        }
    }

    #[test]
    fn continuous_reads_reserve_a_new_version_ceiling_every_two_seconds() {
        let (mut promises, mut log, mut entries) = (Promises::default(), IDLE, 0);
        for now_ms in NOW_MS..NOW_MS + 10_000 {
            if let Some(ceiling) = promises.ceiling_to_reserve(version_at(now_ms), now_ms, log) {
                promises.reserved(ceiling);
                (log.ceiling, entries) = (ceiling, entries + 1);
            }
            promises.promise(version_at(now_ms), log);
            assert_eq!(resolved(&mut promises, log), version_at(now_ms));
        }
        assert_eq!(entries, 5);
        assert_eq!(
            promises.ceiling_to_reserve(version_at(NOW_MS), 2 * NOW_MS, log),
            None,
            "already resolved"
        );
    }
}
