//! Leaves out of a log entry the writes that its transaction has prepared on the shard. Since feature version 23.
//!
//! Every replica stores a prepare in its state machine, so a commit need not log the values again. The leader removes
//! them just before it encodes the command, and each replica restores them just after it has decoded it. All other code
//! sees the whole command. This applies to a participant's finish, and to the decision of a coordinator that has
//! prepared. The byte 15 in front of the step marks such a command.
//!
//! A restored value is not in the entry, so the store must keep it inline. A value that is too long for that stays in
//! the command, because the store can point only into the entry that it is applying.

use super::step::Step;
use super::{Action, Condition, Operation, WriteCommand, locate_values};
use crate::transactions::Transactions;

/// Precedes the step of a command that omits prepared writes.
pub(super) const OMITS_PREPARED: u8 = 15;

impl WriteCommand {
    /// Removes the deletes, and the puts of at most `value_bytes_max`, that [`Self::with_prepared_writes`] restores.
    #[must_use]
    pub fn without_prepared_writes(mut self, transactions: &Transactions, value_bytes_max: usize) -> Self {
        let Some(prepared) = self.prepared_writes(transactions) else { return self };
        if !prepared.clone().map(|it| &it.key).eq(self.operations.iter().map(|it| &it.key)) {
            return self;
        }
        let (count, mut prepared) = (self.operations.len(), prepared);
        self.operations.retain(|own| !prepared.next().is_some_and(|it| repeats(own, it, value_bytes_max)));
        self.omits_prepared = self.operations.len() < count;
        locate_values(&mut self.operations);
        self
    }

    /// Restores the omitted writes. `transactions` is the state to which the command is about to be applied. If the
    /// transaction is not prepared there, the command stays as it is, and has no effect on keys.
    #[inline]
    #[must_use]
    pub fn with_prepared_writes(self, transactions: &Transactions) -> Self {
        if self.omits_prepared { self.restore(transactions) } else { self }
    }

    /// Whether some of the command's writes are only in its transaction's prepare.
    pub fn omits_prepared_writes(&self) -> bool {
        self.omits_prepared
    }

    /// Whether the command commits a prepared transaction, whose prepare has checked each write that may break a lease.
    pub fn commits_only_prepared_writes(&self, transactions: &Transactions) -> bool {
        // A commit lists its writes in the order of its prepare.
        self.prepared_writes(transactions).is_some_and(|mut prepared| {
            self.operations
                .iter()
                .filter(|own| own.may_break_lease())
                .all(|own| prepared.any(|write| write.key == own.key))
        })
    }

    fn restore(mut self, transactions: &Transactions) -> Self {
        let Some(prepared) = self.prepared_writes(transactions) else { return self };
        let mut carried = std::mem::take(&mut self.operations).into_iter().peekable();
        let merged = prepared.map(|write| {
            carried.next_if(|own| own.key == write.key).unwrap_or_else(|| {
                let mut restored = write.clone();
                restored.store_inline();
                restored
            })
        });
        Self { operations: merged.collect(), omits_prepared: false, ..self }
    }

    /// The prepared writes that this command commits; `None` if it commits no prepared transaction.
    fn prepared_writes<'a>(
        &self,
        transactions: &'a Transactions,
    ) -> Option<impl Iterator<Item = &'a Operation> + Clone + use<'a>> {
        match self.step()? {
            Step::Finish { transaction, decision } if decision.commits() => {
                transactions.writes_of(transaction)
            }
            Step::Decide { transaction, .. } => transactions.writes_of(transaction),
            _ => None,
        }
    }
}

/// Whether an operation is the same as the prepared write of its key, and can be applied without being in the entry.
fn repeats(own: &Operation, prepared: &Operation, value_bytes_max: usize) -> bool {
    let (own_put, prepared_put) = match (&own.action, &prepared.action) {
        _ if own.condition != Condition::None => return false,
        (Action::Delete, Action::Delete) => return true,
        (Action::Put(own), Action::Put(prepared)) => (own, prepared),
        (Action::PutExpiring(own, expiry), Action::PutExpiring(prepared, other)) if expiry == other => {
            (own, prepared)
        }
        _ => return false,
    };
    own_put.value.len() <= value_bytes_max && own_put.value == prepared_put.value
}
