//! The decisions that a participant's leader has learned but not yet applied. Owned by the replica, in memory.
//!
//! A decision is final before its participants learn it, so their finish entries only record it. The leader therefore
//! releases the keys when it proposes the finish, one round of replication before the locks end. The log is the same
//! as without this, so followers and later leaders can run any release.
//!
//! # Writes
//!
//! A later proposal of the same term follows the finish in every log that has it. The state machine checks its locks
//! and conditions as always, and also its clearance under a unique index. The finish fences its keys, so a put whose
//! clearance names a version gets its key at once, but reads that version only when the finish is applied.
//!
//! # Gets
//!
//! A get returns what the finish will store. If the finish is lost, the next leader still has the lock, and proposes
//! the same value and version. Three conditions make that linearizable:
//!
//! - **The leader has its lease, and has applied all that is committed.** An earlier confirmation is not enough. A
//!   deposed leader could combine the commit with outdated values of other keys. It could also be told "aborted" about
//!   a commit that its successor has finished and the coordinator has forgotten.
//! - **No other add can precede an add in escrow.** Sums are stored in version order, so that would give the version
//!   another value. The add must be alone in its account, and no entry before the finish may write its key. Its version
//!   must not exceed the history's ceiling, from which the clock of every later term starts.
//! - **No snapshot is being cut**, because a cut hides later versions until every shard has its position.
//!
//! Scans wait for the finish. So do gets of a large value, and of a key that the commit deletes or that will expire.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use krita_node_machine::Machine;
use krita_node_machine::command::step::{Decision, Step, TransactionId};
use krita_node_machine::command::{Action, WriteCommand, commands_in, is_compressed, writes_only_other_keys};
use krita_node_request::raft_wire::Payload;
use krita_proto::counter;
use krita_raft::{EntryKind, Index, Raft, Term};

use crate::replica::Replica;

/// The most bytes of unapplied entries that one search examines. Any further entry counts as a match.
const SEARCHED_BYTES_MAX: usize = 256 << 10;

/// The most operations that are searched for a prepared value, so that a large batch of gets stays cheap.
const SEARCHED_OPERATIONS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Decisions {
    /// The term in which all of `proposed` were proposed.
    term: Option<Term>,
    /// Each decision with the index of its finish. Raft bounds the unapplied entries.
    proposed: BTreeMap<TransactionId, (Decision, Index)>,
    /// Whether a get has needed the ceiling. Shards without such gets spend no entries on it.
    wants_ceiling: Cell<bool>,
    /// The sorted keys of each challenge in progress.
    challenged: Vec<Weak<Vec<Bytes>>>,
}

/// The state of a key once the transaction that has locked it is finished.
pub(super) enum Finished {
    Unchanged,
    Written { value: Bytes, version: u64 },
}

impl Decisions {
    /// Records a finish that Raft has appended at this term and index.
    pub(super) fn record(
        &mut self,
        transaction: TransactionId,
        decision: Decision,
        (term, index): (Term, Index),
    ) {
        if self.term.replace(term) != Some(term) {
            self.proposed.clear();
        }
        // Only the first finish has an effect.
        self.proposed.entry(transaction).or_insert((decision, index));
    }

    #[inline]
    pub(super) fn forget_through(&mut self, applied: Index) {
        if !self.proposed.is_empty() {
            self.proposed.retain(|_, (_, index)| *index > applied);
        }
    }

    pub(super) fn take_wants_ceiling(&mut self) -> bool {
        self.wants_ceiling.take()
    }

    /// Returns `None` if a get of the key must wait. The caller checks the lease.
    pub(super) fn finished(
        &self,
        key: &[u8],
        machine: &Machine,
        raft: &Raft<Payload>,
        applied: Index,
    ) -> Option<Finished> {
        let Some(writer) = machine.transactions().locks().writer(key) else {
            return Some(Finished::Unchanged);
        };
        let (decision, finish) = self.get(&writer, raft.term())?;
        let sum = match machine.escrow().has_account(key) {
            true => Some(machine.escrow().sum_of_sole_add(key)?),
            false => None,
        };
        let version = match decision {
            Decision::Abort => return Some(Finished::Unchanged),
            // The version will be that of the finish, which another leader may propose.
            Decision::Commit { version: 0 } => return None,
            Decision::Commit { version } => version,
        };
        if let Some(sum) = sum {
            self.wants_ceiling.set(true);
            let is_next = version <= machine.history().ceiling()
                && !may_write(raft, applied, finish, &|written| written == key);
            return is_next.then(|| Finished::Written { value: counter::format(sum), version });
        }
        let prepared = machine.transactions().prepared_operations(&writer);
        let operation = prepared.iter().take(SEARCHED_OPERATIONS_MAX).find(|it| it.key[..] == *key)?;
        let Action::Put(put) = &operation.action else { return None };
        Some(Finished::Written { value: put.value.clone(), version })
    }

    fn get(&self, transaction: &TransactionId, term: Term) -> Option<(Decision, Index)> {
        self.proposed.get(transaction).copied().filter(|_| self.term == Some(term))
    }
}

impl Replica {
    /// Whether the transaction's finish is not applied yet, but precedes all further proposals of this term.
    pub fn is_finishing(&self, transaction: &TransactionId) -> bool {
        self.decisions.get(transaction, self.raft().term()).is_some()
    }

    /// Whether a request may acquire the key while a finishing transaction still has it locked.
    pub fn releases_early(&self, key: &[u8]) -> bool {
        // Challenges and blocked reads need to find the key unlocked between the finish and the next prepare.
        let mut challenges = self.decisions.challenged.iter().filter_map(Weak::upgrade);
        let is_challenged = challenges.any(|keys| keys.binary_search_by(|it| it[..].cmp(key)).is_ok());
        !is_challenged && !self.blocked.may_wait_for(key, self.state.source.runtime.now())
    }

    /// Suspends the early release of these keys until the caller drops them.
    pub fn begin_challenge(&mut self, keys: &Rc<Vec<Bytes>>) {
        assert!(keys.is_sorted(), "the keys are searched by bisection");
        self.decisions.challenged.retain(|keys| keys.strong_count() > 0);
        self.decisions.challenged.push(Rc::downgrade(keys));
    }

    /// Whether an unapplied entry may write one of these keys, or lock it for writing.
    pub fn has_proposed_write(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> bool {
        may_write(self.raft(), self.applied(), self.raft().last_index(), is_wanted)
    }
}

/// Searches the entries after `applied`. It ignores finishes, because their keys are locked already.
fn may_write(
    raft: &Raft<Payload>,
    applied: Index,
    through: Index,
    is_wanted: &dyn Fn(&[u8]) -> bool,
) -> bool {
    if applied >= through {
        return false;
    }
    let mut bytes = 0;
    let unrelated = raft.entries(applied.next(), through).take_while(|entry| {
        let payload = &entry.payload.0;
        bytes += payload.len();
        if entry.kind != EntryKind::Command || bytes > SEARCHED_BYTES_MAX || is_compressed(payload) {
            return false;
        }
        commands_in(payload).all(|command| {
            // Most commands need not be decoded. A span delete is not among them, because it has no operations.
            writes_only_other_keys(command, is_wanted)
                || WriteCommand::decode(&payload.slice_ref(command)).is_ok_and(|command| {
                    let mut writes = command.operations().iter().filter(|it| it.action.is_write());
                    matches!(command.step(), Some(Step::Finish { .. }))
                        || (command.span().is_none() && !writes.any(|write| is_wanted(&write.key[..])))
                })
        })
    });
    // Entries that are no longer in memory are missing from the count too.
    (unrelated.count() as u64) < through.0 - applied.0
}
