//! Lets a leader serve reads while its log is stalled at an entry that needs a lost block. Owned by the replica;
//! `repair::ranges` feeds it the log.
//!
//! # Why these reads are linearizable
//!
//! A leader's log has every committed entry. If no unapplied entry may write a key when a read arrives, the applied
//! state has the key's current value, whatever the outcomes of those entries are. The read then needs only Raft's
//! confirmation of the leadership. A transaction that has committed elsewhere either holds its lock in the applied
//! state, which blocks the read as usual, or names the key in an unapplied prepare.
//!
//! Nothing is stored or replicated, so the entries keep their exact outcomes if the block becomes readable again.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use krita_engine::KeyRange;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::step::Step;
use krita_raft::{Index, Term};

/// Beyond about this much memory, every key counts as written.
const BYTES_MAX: usize = 64 << 20;
/// What a key counts besides its length.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The keys that a leader's unapplied entries may write.
pub(crate) struct Unapplied {
    /// The term and the applied index for which this is valid. Within its term, a leader replaces no entry.
    pub(crate) origin: (Term, Index),
    /// The last entry that is included.
    pub(crate) through: Index,
    /// The highest log time of the included entries.
    pub(super) log_time_ms: u64,
    keys: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    bytes: usize,
    writes_all: bool,
}

impl Unapplied {
    pub(crate) fn new(origin: (Term, Index)) -> Self {
        Self {
            origin,
            through: origin.1,
            log_time_ms: 0,
            keys: BTreeSet::new(),
            ranges: Vec::new(),
            bytes: 0,
            writes_all: false,
        }
    }

    /// Includes a command; `None` stands for one that cannot be decoded.
    pub(crate) fn add(&mut self, command: Option<WriteCommand>) {
        let Some(command) = command.filter(|it| self.bytes < BYTES_MAX && names_its_keys(it)) else {
            self.writes_all = true;
            return;
        };
        self.log_time_ms = self.log_time_ms.max(command.log_time_ms());
        if let Some(span) = command.span() {
            let range = span.range();
            self.bytes += range.start.len() + range.end.len() + KEY_OVERHEAD_BYTES;
            self.ranges.push(key_range(&range.start, &range.end));
        }
        let writes = command.operations().iter().filter(|it| it.action.is_write());
        for key in writes.map(|it| &it.key).chain(command.due_keys().iter().map(|it| &it.key)) {
            // A slice would keep the whole entry in memory.
            if self.keys.insert(Bytes::copy_from_slice(key)) {
                self.bytes += key.len() + KEY_OVERHEAD_BYTES;
            }
        }
    }

    pub(super) fn may_write(&self, key: &[u8]) -> bool {
        self.writes_all || self.keys.contains(key) || self.ranges.iter().any(|it| it.contains(key))
    }

    /// Like [`Self::may_write`], for any key from `start` to before `end`. An empty end means unbounded.
    pub(super) fn may_write_within(&self, start: &[u8], end: &[u8]) -> bool {
        let range = key_range(start, end);
        let first = self.keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next();
        self.writes_all
            || first.is_some_and(|key| range.contains(key))
            || self.ranges.iter().any(|it| it.intersection(&range).is_some())
    }
}

fn key_range(start: &[u8], end: &[u8]) -> KeyRange {
    KeyRange {
        start: Bytes::copy_from_slice(start),
        end: (!end.is_empty()).then(|| Bytes::copy_from_slice(end)),
    }
}

/// Whether a command changes only keys that it names or that are locked, and leaves their ownership as it is.
fn names_its_keys(command: &WriteCommand) -> bool {
    matches!(
        command.step(),
        None | Some(
            Step::Prepare(_)
                | Step::PrepareRanges { .. }
                | Step::Freeze(_)
                | Step::Decide { .. }
                | Step::Finish { .. }
                | Step::Refuse { .. }
                | Step::RefuseAdd { .. }
                | Step::Settle(_)
                | Step::Forget(_)
                | Step::History(_)
                | Step::AdvanceClock(_)
                | Step::Expire(_)
                | Step::CheckpointLeases { .. }
                | Step::Index(_)
                | Step::Unique(_)
                | Step::Patch(_)
                | Step::Parts(_)
                | Step::Fingerprint(_)
                | Step::Queue
                | Step::Fence(_)
                | Step::DeleteSpan(_)
                | Step::Skip(_)
        )
    )
}

#[cfg(test)]
mod tests {
    use krita_node_machine::command::span::Span;
    use krita_node_machine::command::{Condition, Operation};

    use super::*;

    #[test]
    fn unapplied_entries_cover_their_keys_and_spans_or_else_everything() {
        let step = |step| Some(WriteCommand::of_step(1, Default::default(), Vec::new(), step).unwrap());
        let mut unapplied = Unapplied::new((Term(1), Index(1)));
        let delete = Operation::delete("k".into(), Condition::None);
        unapplied.add(WriteCommand::new(1, Default::default(), vec![delete]).ok());
        unapplied.add(step(Step::DeleteSpan(Span::of(&[("a".into(), 1), ("c".into(), 2)]).unwrap())));
        assert_eq!(["b", "e", "k"].map(|key| unapplied.may_write(key.as_bytes())), [true, false, true]);
        for (start, end, expected) in [("", "b", true), ("e", "k", false), ("k", "", true), ("l", "", false)]
        {
            assert_eq!(unapplied.may_write_within(start.as_bytes(), end.as_bytes()), expected, "{start}");
        }
        unapplied.add(step(Step::Adopt(1)));
        assert!(unapplied.may_write(b"e"));
    }
}
