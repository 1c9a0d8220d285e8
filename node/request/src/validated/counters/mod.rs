//! Translates the operations on spread counters into operations on keys, when a transaction is decoded.
//! [`krita_proto::cells`] has the layout, and the node's `transaction::totals` reads and moves totals.
//!
//! A spread add first becomes an add to the prefix of its cells, from which the request's digest is computed. It gets
//! its cell only afterwards, so a retry has the same digest after a split. If the ring is stale or changes, the cell is
//! on another shard than the coordinator. That costs a prepare, and changes no result.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::{CounterNote, Expiry};
use krita_proto::cells::Cells;
use krita_proto::counter::AddError;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::spread::SpreadTag;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use crate::operation::{KeyAccess, OperationKind};
use crate::validated::transaction::Transaction;
use crate::validated::{Action, Condition, KeyOperation};

/// The cell of a counter whose name has a hash tag, and of a shard that is too narrow to have its own.
const FIRST_CELL: SpreadTag = SpreadTag(0);

/// The spread counters of one transaction. It has either adds or a total.
#[derive(Clone, Default, Debug)]
pub struct Counters {
    /// The spread adds, each with its position in the request, in ascending order.
    adds: Vec<(usize, Cells)>,
    /// How many operations at the end of the transaction depend on the ring, or on which cells exist.
    chosen: usize,
    total: Option<Box<Total>>,
}

/// A request to read or move a counter's total. The transaction's operations only stand for it: a get of the cells'
/// prefix, or an add of 0 to the account and a delete of the prefix.
#[derive(Clone, Debug)]
pub struct Total {
    pub cells: Cells,
    pub move_to: Option<Bytes>,
}

impl Counters {
    /// Validates the message's operations on spread counters, and replaces them with operations on keys.
    pub(super) fn take(message: &mut v1::Transact, placement: KeyPlacement) -> Result<Self, Failure> {
        if message.spread_adds.is_empty() && message.total.is_none() {
            return Ok(Self::default());
        }
        if !placement.uses_tags() {
            return Err(Failure::invalid(
                "spread counters require hash tags, which are off in this cluster: run `kritactl cluster set \
                 hash_tags on`",
            ));
        }
        match message.total.take() {
            Some(total) => Self::take_total(message, total),
            None => Self::take_adds(message),
        }
    }

    fn take_total(message: &mut v1::Transact, total: v1::CounterTotal) -> Result<Self, Failure> {
        if !message.operations.is_empty() || !message.spread_adds.is_empty() {
            return Err(Failure::invalid("a request for a counter's total must have no other operations"));
        }
        let total = Total { cells: cells_of(&total.key)?, move_to: total.move_to };
        let key = total.cells.prefix().clone();
        let kinds = match &total.move_to {
            None => vec![Kind::Get(v1::OperationGet { key, shared: false })],
            Some(to) if to.starts_with(&key) => {
                return Err(Failure::invalid("cannot move a total to one of the counter's own cells"));
            }
            Some(to) => vec![
                Kind::Add(v1::OperationAdd { key: to.clone(), ..Default::default() }),
                Kind::Delete(v1::OperationDelete { key, condition: None }),
            ],
        };
        message.operations = kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }).collect();
        Ok(Self { total: Some(Box::new(total)), ..Self::default() })
    }

    fn take_adds(message: &mut v1::Transact) -> Result<Self, Failure> {
        let empty = message.operations.iter().enumerate().filter(|(_, it)| it.operation.is_none());
        if empty.clone().count() != message.spread_adds.len() {
            return Err(Failure::invalid("a request must have one empty operation for each spread add"));
        }
        let mut adds = Vec::with_capacity(message.spread_adds.len());
        for ((position, _), add) in empty.zip(&message.spread_adds) {
            let at_position = |failure| Failure { operation: position as u32, ..failure };
            adds.push((position, cells_of(&add.key).map_err(at_position)?));
        }
        // Whether such a key collides with the chosen cell would depend on the ring.
        let mut prefixes = message.operations.iter().filter_map(|it| Cells::prefix_of(it.key()?)).peekable();
        if prefixes.peek().is_some() {
            let mut added = BTreeSet::new();
            added.extend(adds.iter().map(|(_, cells)| &cells.prefix()[..]));
            if prefixes.any(|prefix| added.contains(prefix)) {
                return Err(Failure::invalid(
                    "a request that adds to a spread counter must not name its cells",
                ));
            }
        }
        for ((position, cells), add) in adds.iter().zip(std::mem::take(&mut message.spread_adds)) {
            let v1::OperationAddSpread { delta, ttl_ms, .. } = add;
            let add = v1::OperationAdd { key: cells.prefix().clone(), delta, ttl_ms, ..Default::default() };
            message.operations[*position].operation = Some(Kind::Add(add));
        }
        Ok(Self { adds, ..Self::default() })
    }

    pub fn is_empty(&self) -> bool {
        self.adds.is_empty() && self.total.is_none()
    }

    pub fn total(&self) -> Option<&Total> {
        self.total.as_deref()
    }

    /// What the caller must be allowed to do besides the transaction's operations. A permission on the prefix covers
    /// every cell, whichever one another node chooses. A move also reveals the total.
    pub(crate) fn accesses(&self) -> impl Iterator<Item = (usize, KeyAccess<'_>)> {
        let adds =
            self.adds.iter().map(|(at, cells)| (*at, KeyAccess::key(OperationKind::Add, cells.prefix())));
        adds.chain(self.total().map(|total| (0, KeyAccess::key(OperationKind::Get, total.cells.prefix()))))
    }

    /// The counter to which the operation at this position of the request adds, if it is a spread add.
    pub fn added_at(&self, position: usize) -> Option<&Cells> {
        self.adds.binary_search_by_key(&position, |(at, _)| *at).ok().map(|index| &self.adds[index].1)
    }
}

impl Transaction {
    /// Gives each spread add its cell, and moves those that depend on the ring to the end. Call it after computing the
    /// digest.
    pub(super) fn choose_cells(&mut self, ring: &ShardRing, coordinator: ShardNumber) {
        let Self { operations, counters, .. } = self;
        if counters.adds.is_empty() {
            return;
        }
        let tag = ring.range_of(coordinator).and_then(SpreadTag::within).unwrap_or(FIRST_CELL);
        let mut chosen: Vec<_> = operations
            .extract_if(.., |(position, operation)| {
                let Some(cells) = counters.added_at(*position) else { return false };
                operation.key = cells.key(if cells.is_pinned() { FIRST_CELL } else { tag });
                !cells.is_pinned()
            })
            .collect();
        counters.chosen = chosen.len();
        operations.append(&mut chosen);
    }

    /// Makes the adds to chosen cells depend on the existence of those, so that none creates a cell with a deadline of
    /// its own. Requires feature version 24.
    pub fn require_cells(&mut self) {
        let first = self.operations.len() - self.counters.chosen;
        self.operations[first..].iter_mut().for_each(|(_, add)| add.condition = Some(Condition::Present));
    }

    /// This transaction with other operations in the place of the adds to chosen cells.
    #[must_use]
    pub fn with_cell_operations(&self, operations: Vec<(usize, KeyOperation)>) -> Self {
        let counters = Counters { chosen: operations.len(), ..self.counters.clone() };
        let operations = self.split_at_cells()[0].iter().cloned().chain(operations).collect();
        Self { operations, ranges: self.ranges.clone(), counters, ..*self }
    }

    /// Divides the operations into those whose keys are the same in every retry, and the adds to chosen cells.
    pub fn split_at_cells(&self) -> [&[(usize, KeyOperation)]; 2] {
        self.operations.split_at(self.operations.len() - self.counters.chosen).into()
    }

    /// The note for a decision with these keys. The chosen cells share a tag, so it has all of them or none, unless
    /// they were prepared and can no longer fail. Of the keys that follow them, it has those on its own shard.
    pub fn counter_note<'a>(&self, keys: impl DoubleEndedIterator<Item = &'a Bytes>) -> Option<CounterNote> {
        if let (Some(_), Some((_, KeyOperation { action: Action::Add { addition, .. }, .. }))) =
            (self.counters.total(), self.operations.first())
        {
            return Some(CounterNote::Moved(addition.delta));
        }
        let [_, chosen] = self.split_at_cells();
        let mut chosen = chosen.iter().rev();
        let cells = keys.rev().take_while(|key| chosen.any(|(_, it)| it.key == **key)).count();
        (cells > 0).then_some(CounterNote::Cells(cells as u16))
    }

    /// Makes the failure of an add name its counter instead of a cell.
    pub fn describe_counter_failure(&self, failure: Failure) -> Failure {
        let Some(error) = AddError::from_code(failure.code) else { return failure };
        let (operation, message) =
            match (self.counters.total(), self.counters.added_at(failure.operation as usize)) {
                (Some(Total { cells, move_to: Some(to) }), _) => (0, cells.move_message(to, error)),
                (Some(Total { cells, move_to: None }), _) => (0, cells.total_message(error)),
                (None, Some(cells)) => (failure.operation, error.message(cells.name())),
                (None, None) => return failure,
            };
        Failure { operation, message, ..failure }
    }
}

/// Refuses a write that would give one cell a deadline of its own, so that a part of the total expires or stays. Any
/// add can, by creating the cell. Imports and restores use puts with a fixed deadline or none, so those stay allowed.
pub(super) fn check_cell_write(KeyOperation { key, action, .. }: &KeyOperation) -> Result<(), Failure> {
    let sets_deadline = match action {
        Action::Touch { .. } | Action::PutExpiring(_, Expiry::After { .. }) => true,
        Action::Patch(_, Some(options)) => options.ttl_ms.is_some(),
        // A spread add still has the prefix of the cells as its key.
        Action::Add { .. } => key.ends_with(b"}"),
        _ => false,
    };
    if sets_deadline && Cells::of_cell(key).is_some() {
        return Err(Failure::invalid(
            "cannot add to one cell of a spread counter, or change its TTL: use a spread add",
        ));
    }
    Ok(())
}

fn cells_of(name: &[u8]) -> Result<Cells, Failure> {
    Cells::of(name).map_err(|error| Failure::invalid(error.to_string()))
}

#[cfg(test)]
mod tests;
