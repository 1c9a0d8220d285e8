//! What a leader knows about its answer to a read with `prove`, on the replica's core. [`krita_proto::marks`] has the
//! reader's rule and the correctness argument, and `handles::Prover` runs the read.
//!
//! The view of such a read is pinned although transactions have locked some of its keys. It lists the writes that were
//! prepared at that instant, and the read flags those that could change its answer. A write that is prepared later
//! does not matter: its transaction is decided after the read began.
//!
//! The answer never uses a learned decision (see `decisions`), because the mark would precede the finish, and the
//! reader's next attempt would fail too.

use std::cell::Cell;
use std::collections::BTreeSet;

use krita_node_failure::Failure;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::{KeyRange, TransactionId};
use krita_node_machine::transactions::Transactions;
use krita_node_request::validated::KeyOperation;
use krita_proto::marks::ALWAYS_CHANGED;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_raft::Term;

use crate::replica::expiry::Basis;
use crate::replica::reads::index_failure;
use crate::replica::source::{ReadSource, ShardView, is_spread_counter};
use crate::replica::state::ShardState;

/// The keys that a read may examine.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    Gets(&'a [KeyOperation]),
    Range(&'a KeyRange),
}

/// The writes in a read's scope that were prepared when its view was pinned, sorted by key.
#[derive(Default)]
pub struct PreparedWrites(Vec<PreparedWrite>);

struct PreparedWrite {
    operation: Operation,
    holder: TransactionId,
    /// Whether its commit could change the answer.
    is_flagged: Cell<bool>,
}

impl Scope<'_> {
    /// Pins the applied state, whatever is locked.
    pub(crate) fn pin(self, state: &ShardState, basis: Basis) -> Result<ShardView, Failure> {
        let time = match self {
            Self::Gets(gets) => state.time_of_keys(basis, gets.iter().map(|get| &get.key)),
            Self::Range(range) => state.time_of_range(basis, range),
        };
        let mut view = state.source.pinned(time).map_err(|error| index_failure(&error))?;
        if let Some(transactions) = state.machine.transactions().filter(|it| it.locks().has_key_locks()) {
            view.prepared = self.prepared_writes(transactions);
        }
        Ok(view)
    }

    /// The proof of all that has been read from a view, which the leader of `term` has pinned for this scope.
    pub(crate) fn proof(self, source: &ReadSource, view: &ShardView, term: Term) -> v1::ReadProof {
        let changed_at = match self {
            Self::Gets(_) | Self::Range(_) if view.time.has_hidden_a_key() => ALWAYS_CHANGED,
            // Another shard's clock may have passed the deadline that all cells share. A cut detects that.
            Self::Range(range) if view.time.has_seen_a_deadline() && is_spread_counter(range) => {
                ALWAYS_CHANGED
            }
            Self::Range(_) => view.keys.changed_at().0,
            // Gets read the store, not the view. A key's index only grows, so the current one is an upper bound.
            Self::Gets(gets) => {
                gets.iter().map(|get| source.store.changed_at(source.shard, &get.key).0).max().unwrap_or(0)
            }
        };
        v1::ReadProof {
            shard: source.shard.0,
            term: term.0,
            applied_index: view.keys.applied().0,
            changed_at,
            unsettled: view.prepared.flagged().next().is_some(),
        }
    }

    fn prepared_writes(self, transactions: &Transactions) -> PreparedWrites {
        match self {
            Self::Gets(gets) => {
                let locks = transactions.locks();
                let keys = gets.iter().map(|get| &get.key[..]);
                let locked: BTreeSet<&[u8]> = keys.filter(|key| locks.writer(key).is_some()).collect_tree();
                let holders: BTreeSet<TransactionId> =
                    locked.iter().flat_map(|key| locks.holders(key, false)).collect_tree();
                let writes = PreparedWrites::of(transactions, holders, |key| locked.contains(key));
                writes.flag_if(|_| true);
                writes
            }
            Self::Range(range) => {
                PreparedWrites::of(transactions, transactions.writers_of(range, None), |key| {
                    range.contains(key)
                })
            }
        }
    }
}

impl PreparedWrites {
    /// Flags the writes to a key whose stored value is part of the answer.
    #[inline]
    pub fn flag_key(&self, key: &[u8]) {
        let first = self.0.partition_point(|write| write.operation.key[..] < *key);
        let writes = self.0[first..].iter().take_while(|write| write.operation.key[..] == *key);
        writes.for_each(|write| write.is_flagged.set(true));
    }

    /// Flags the writes that could change the answer.
    pub fn flag_if(&self, affects: impl Fn(&Operation) -> bool) {
        let writes = self.0.iter().filter(|write| !write.is_flagged.get() && affects(&write.operation));
        writes.for_each(|write| write.is_flagged.set(true));
    }

    /// The transaction after which the flagged writes have probably all ended: the one that began last. `None` if there
    /// are none, or if a counter has several adds in escrow, because further adds would then replace them.
    pub(crate) fn holder_to_await(&self) -> Option<TransactionId> {
        let mut neighbors = self.flagged().zip(self.flagged().skip(1));
        let is_hot = neighbors.any(|(write, next)| write.operation.key == next.operation.key);
        self.flagged().map(|write| write.holder).max().filter(|_| !is_hot)
    }

    fn of(
        transactions: &Transactions,
        holders: impl IntoIterator<Item = TransactionId>,
        is_in_scope: impl Fn(&[u8]) -> bool,
    ) -> Self {
        let mut writes = Vec::new();
        for holder in holders {
            for operation in transactions.prepared_operations(&holder) {
                if operation.action.is_exclusive() && is_in_scope(&operation.key[..]) {
                    writes.push(PreparedWrite {
                        operation: operation.clone(),
                        holder,
                        is_flagged: Cell::new(false),
                    });
                }
            }
        }
        writes.sort_unstable_by(|a, b| a.operation.key.cmp(&b.operation.key));
        Self(writes)
    }

    fn flagged(&self) -> impl Iterator<Item = &PreparedWrite> {
        self.0.iter().filter(|write| write.is_flagged.get())
    }
}
