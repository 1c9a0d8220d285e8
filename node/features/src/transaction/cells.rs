//! Gives all cells of a spread counter one deadline, on the coordinator of each add. Since feature version 24.
//!
//! The **root** of a counter is the cell whose key is the cells' prefix. It has no hash tag, so the roots of different
//! counters are on different shards. Only the add that creates a counter with a TTL writes it. So if a counter has a
//! deadline, its root exists and has that deadline, and keeps its version until the counter is moved or replaced.
//!
//! | The add finds | It commits | On condition that |
//! |---|---|---|
//! | Its own cell | An add, which keeps the deadline. No further shard takes part. | The cell is present |
//! | The root | Its cell, with the root's deadline | The root is unchanged, and the cell absent |
//! | No cell, and has a TTL | The root, with that TTL | No shard has a cell |
//! | Anything else | An add without a TTL | The root is absent |
//!
//! A failed condition is not recorded, and the next attempt looks again. So an add with a TTL that races with the
//! deadline either joins the old counter while its lock keeps the root alive, or begins a new one once every old cell
//! has expired. An add without a TTL checks only the root, so it can begin a new counter while a shard whose log time
//! lags still has an old cell.
//!
//! The cells of 0.4.0 can have deadlines without a root. An add with a TTL then copies the latest one.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_request::validated::transaction::{ScannedRange, Transaction};
use krita_node_request::validated::{Action, Condition, KeyOperation};
use krita_proto::cells::Cells;
use krita_proto::counter;
use krita_proto::error::ErrorCode;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, TRANSACTION_RANGES_MAX};
use krita_proto::v1;

use crate::transaction::attempt::{Attempt, AttemptResult};
use crate::transaction::gets::get_all;
use crate::transaction::host::{CoordinatorHost, timeout_ms};
use crate::transaction::jobs::{run_with_jobs, run_without_jobs};
use crate::transaction::lock_manager::conflict;
use crate::transaction::prepare::{AttemptError, ShardOperations};
use crate::transaction::read_only::Source;
use crate::transaction::totals::{Found, read_cells};
use crate::transaction::wire::STEP_TIMEOUT;

/// The operations and ranges that replace the spread adds in one attempt.
#[derive(Default)]
struct Replacement {
    /// One operation on its own cell for each add, because a recorded failure names an add by its index.
    on_cells: ShardOperations,
    others: ShardOperations,
    ranges: Vec<(usize, ScannedRange)>,
}

/// One spread add whose cell is absent.
struct Creation<'a> {
    position: usize,
    cells: &'a Cells,
    cell: &'a Bytes,
    add: &'a Action,
}

/// Whether the attempt, after `failures` earlier ones, must expect to create a cell.
#[inline]
pub(super) fn may_create_cells<H: CoordinatorHost>(attempt: &Attempt<'_, H>, failures: u32) -> bool {
    let [_, adds] = attempt.request.transaction.split_at_cells();
    adds.iter().any(|(_, add)| may_be_absent(attempt, add, failures))
}

/// Runs one attempt for which [`may_create_cells`] holds.
pub(super) async fn run_with_new_cells<H: CoordinatorHost>(
    attempt: Attempt<'_, H>,
    failures: u32,
) -> AttemptResult {
    let request = attempt.request;
    if attempt.deduplicate()?.is_some() {
        // The attempt returns the outcome of the earlier copy, before it looks at any operation.
        return attempt.run().await;
    }
    let adapted = request.adapted(replace_adds(&attempt, failures).await?);
    let attempt = Attempt { request: &adapted, ..attempt };
    let result = match adapted.transaction.has_jobs() {
        true => Box::pin(run_with_jobs(attempt, failures)).await,
        false => run_without_jobs(attempt).await,
    };
    request.absorb(&adapted);
    // A spread add has no condition of the client's.
    let is_add = |position| request.transaction.counters.added_at(position).is_some();
    result.map_err(|error| match &error {
        AttemptError::Stale { position } if is_add(*position) => AttemptError::Retry(conflict()),
        AttemptError::Rejected(failure)
            if failure.code == ErrorCode::ConditionFailed && is_add(failure.operation as usize) =>
        {
            AttemptError::Retry(conflict())
        }
        _ => error,
    })
}

/// A first attempt assumes that a cell exists unless the shard knows otherwise, so that it reads nothing.
fn may_be_absent<H: CoordinatorHost>(attempt: &Attempt<'_, H>, add: &KeyOperation, failures: u32) -> bool {
    let version = || attempt.host.inspect(attempt.request.shard, |it| it.cached_version(&add.key)).flatten();
    add.condition == Some(Condition::Present) && version().map_or(failures > 0, |version| version == 0)
}

async fn replace_adds<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
    failures: u32,
) -> Result<Transaction, AttemptError> {
    let Attempt { host, request, .. } = *attempt;
    let transaction = &request.transaction;
    let [_, adds] = transaction.split_at_cells();
    let creations: Vec<Option<Creation<'_>>> = adds
        .iter()
        .map(|(position, add)| {
            let cells = transaction.counters.added_at(*position).expect("only an add has a chosen cell");
            let creation = Creation { position: *position, cells, cell: &add.key, add: &add.action };
            may_be_absent(attempt, add, failures).then_some(creation)
        })
        .collect();
    // Most counters have no deadline, so a first attempt without a TTL assumes that they have no root.
    let must_read = failures > 0 || creations.iter().flatten().any(|it| it.add.has_expiry());
    let to_read: Vec<&Creation<'_>> = creations.iter().flatten().filter(|_| must_read).collect();
    // The commit validates all that is read here. The cells come first, so that an add whose cell exists does not
    // depend on the root's shard.
    let keys: Vec<&Bytes> = to_read.iter().map(|it| it.cell).collect();
    let own_cells = read_keys(attempt, &keys).await?;
    let absent = to_read.iter().zip(&own_cells).filter(|(_, cell)| !cell.existed);
    let keys: Vec<&Bytes> = absent.map(|(it, _)| it.cells.prefix()).collect();
    let mut roots = read_keys(attempt, &keys).await?.into_iter();
    let mut own_cells = own_cells.into_iter();

    let mut replacement = Replacement::default();
    for (add, creation) in adds.iter().zip(creations) {
        let Some(creation) = creation.filter(|_| !own_cells.next().is_some_and(|cell| cell.existed)) else {
            replacement.on_cells.push(add.clone());
            continue;
        };
        let root = roots.next().unwrap_or_default();
        match *creation.add {
            Action::Add { ttl_ms: Some(ttl_ms), .. } if !root.existed => {
                let found = read_cells(host, request, creation.cells, &Source::Current).await;
                let found = found.map_err(|error| at_position(error, creation.position))?;
                replacement.begin_or_join(&creation, ttl_ms, found)?;
            }
            _ => replacement.create_cell(&creation, root.version, root.deadline),
        }
    }
    let Replacement { mut on_cells, mut others, ranges } = replacement;
    on_cells.append(&mut others);
    let mut replaced = transaction.with_cell_operations(on_cells);
    replaced.ranges.extend(ranges);
    if replaced.operations.len() > BATCH_OPERATIONS_MAX || replaced.ranges.len() > TRANSACTION_RANGES_MAX {
        return Err(Failure::invalid(
            "the transaction adds to too many new spread counters: each counts as two operations, and with a TTL \
             also as a scan",
        )
        .into());
    }
    Ok(replaced)
}

async fn read_keys<H: CoordinatorHost>(
    attempt: &Attempt<'_, H>,
    keys: &[&Bytes],
) -> Result<Vec<v1::OperationResult>, AttemptError> {
    let Attempt { host, request, ring, .. } = *attempt;
    let timeout_ms = timeout_ms(STEP_TIMEOUT.min(request.deadline.since(host.now())));
    let template = v1::Batch { timeout_ms, ..v1::Batch::default() };
    let reply = get_all(ring, keys, template, |batch| async move { host.get(&batch).await }).await;
    reply.map(|reply| reply.results).map_err(|failure| {
        let message = format!("cannot read the deadline of a spread counter: {}", failure.message);
        AttemptError::Retry(Failure::unavailable(message))
    })
}

fn at_position(error: AttemptError, position: usize) -> AttemptError {
    match error {
        AttemptError::Rejected(failure) => {
            AttemptError::Rejected(Failure { operation: position as u32, ..failure })
        }
        error => error,
    }
}

impl Replacement {
    /// Creates the add's cell with `deadline`, if the root still has this version.
    fn create_cell(&mut self, creation: &Creation<'_>, root_version: u64, deadline: Option<v1::Deadline>) {
        let Creation { position, cells, cell, .. } = *creation;
        self.others.push((position, check(cells.prefix(), Condition::Unchanged(root_version))));
        let operation = match deadline {
            Some(v1::Deadline { at_ms, .. }) => creation.put(cell, Expiry::At { at_ms }),
            // Unlike a put, this does not conflict with other adds that create the cell.
            None => {
                let action = Action::Add { addition: creation.addition(), return_value: false, ttl_ms: None };
                KeyOperation { key: cell.clone(), action, condition: None }
            }
        };
        self.on_cells.push((position, operation));
    }

    /// Replaces an add with a TTL whose counter has no root. As for any counter, the TTL applies only to a new one.
    fn begin_or_join(
        &mut self,
        creation: &Creation<'_>,
        ttl_ms: u64,
        found: Found,
    ) -> Result<(), AttemptError> {
        let Creation { position, cells, cell, .. } = *creation;
        if found.items.iter().any(|it| it.key == cell || it.key == cells.prefix()) {
            return Err(AttemptError::Retry(conflict()));
        }
        match found.items.iter().max_by_key(|it| it.deadline.map_or(u64::MAX, |deadline| deadline.at_ms)) {
            Some(latest) => {
                self.create_cell(creation, 0, latest.deadline);
                self.others.push((position, check(&latest.key, Condition::Present)));
            }
            None => {
                self.on_cells.push((position, check(cell, Condition::Unchanged(0))));
                self.others.push((position, creation.put(cells.prefix(), Expiry::After { ttl_ms })));
                self.ranges.push((position, found.range));
            }
        }
        Ok(())
    }
}

impl Creation<'_> {
    fn addition(&self) -> counter::Addition {
        let Action::Add { addition, .. } = *self.add else { unreachable!("only an add has a chosen cell") };
        addition
    }

    /// Stores the add's amount under an absent key.
    fn put(&self, key: &Bytes, expiry: Expiry) -> KeyOperation {
        let action = Action::PutExpiring(counter::format(self.addition().delta), expiry);
        KeyOperation { key: key.clone(), action, condition: Some(Condition::Unchanged(0)) }
    }
}

fn check(key: &Bytes, condition: Condition) -> KeyOperation {
    KeyOperation { key: key.clone(), action: Action::Check, condition: Some(condition) }
}
