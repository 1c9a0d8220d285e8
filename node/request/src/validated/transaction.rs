//! Validates the requests of cross-shard transactions: a client's commit, and the steps between shards.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::predicate::Predicate;
use krita_node_machine::command::step::{Decision, KeyRange, TransactionId};
use krita_node_machine::command::unique::Clearance;
use krita_node_machine::indexes::IndexId;
use krita_proto::expiry::check_lease_ttl;
use krita_proto::ring::HashRange;
use krita_proto::routing::{
    BATCH_OPERATIONS_MAX, RangeDigest, TRANSACTION_BYTES_MAX, TRANSACTION_RANGE_KEYS_MAX,
    TRANSACTION_RANGES_MAX,
};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use prost::Message as _;

use crate::header::Fingerprints;
use crate::queue::operations::{EXISTS, translate};
use crate::validated::counters::{Counters, check_cell_write};
use crate::validated::decode::key_operation;
use crate::validated::once::Once;
use crate::validated::{
    Action, ClientRequest, Condition, Decoded, KeyOperation, KeyOperationExt as _, Route, ShardOperation,
    ShardRequest, check_distinct, check_range,
};

/// Operations on the keys of any shards, which apply atomically.
#[derive(Clone, Debug)]
pub struct Transaction {
    /// The operations, each with its index in the request. Either all of them are gets, or none is. An
    /// operation on a job becomes [several](crate::queue::operations) with the same index.
    pub operations: Vec<(usize, KeyOperation)>,
    /// The ranges that the transaction has scanned, each with its index in the request. Empty if the operations are
    /// gets.
    pub ranges: Vec<(usize, ScannedRange)>,
    pub request: ClientRequest,
    /// The transaction's anchor. The shard that owns this position is the coordinator, and stores the session.
    pub position: u64,
    /// The owner of the advisory locks that the transaction uses and releases.
    pub lock_owner: Option<v1::LockOwner>,
    /// The epoch of the standby's follower that has sent the transaction; 0 for any other client.
    pub standby_epoch: u64,
    /// The transaction has an idempotency key that was not bound.
    pub waives_binding: bool,
    /// The client has failed to prove its own read of these gets.
    pub from_snapshot: bool,
    /// The spread counters that some of `operations` stand for.
    pub counters: Counters,
    /// Set if one of `operations` is on the marker of an application's idempotency key.
    pub once: Option<Once>,
}

/// A range of keys over all shards.
#[derive(Clone, Debug)]
pub struct ScannedRange {
    pub range: KeyRange,
    /// The count and digest of the keys that the client saw. The check fails as soon as the shards have reported more
    /// keys than this count.
    pub seen: RangeDigest,
    /// The encoded query whose result `seen` summarizes. It is empty for a scan.
    pub query: Bytes,
}

impl ScannedRange {
    /// Whether the coordinator checks the range by running a query. Its shards then only lock it.
    pub fn is_query(&self) -> bool {
        !self.query.is_empty()
    }

    /// The filter of a query that has one, as a predicate without keys.
    pub fn predicate(&self) -> Option<Predicate> {
        Predicate::new(&v1::Query::decode(self.query.clone()).ok()?.filter?)
    }
}

impl Transaction {
    pub fn has_adds(&self) -> bool {
        self.operations.iter().any(|(_, operation)| operation.action.is_add())
    }

    pub fn has_queries(&self) -> bool {
        self.ranges.iter().any(|(_, range)| range.is_query())
    }

    pub fn has_patches(&self) -> bool {
        self.operations.iter().any(|(_, operation)| operation.action.is_patch())
    }

    /// The operation at this position of the request, unless it is a range check.
    pub fn operation_at(&self, position: usize) -> Option<&KeyOperation> {
        self.operations.iter().find(|(at, _)| *at == position).map(|(_, operation)| operation)
    }

    /// False for an atomic read, and for a transaction that only validates reads.
    pub fn changes_data(&self) -> bool {
        self.operations.iter().any(|(_, operation)| operation.is_write())
    }

    /// Whether the operations are gets.
    pub fn is_atomic_read(&self) -> bool {
        self.operations.iter().any(|(_, operation)| matches!(operation.action, Action::Get))
    }
}

/// One step of a transaction on one shard.
#[derive(Clone, Debug)]
pub struct StepRequest {
    pub transaction: TransactionId,
    pub action: StepAction,
    /// The part of the ring that the shard must own, if the step names one.
    pub hash_range: Option<HashRange>,
    /// The id in [`Transaction::lock_owner`]; 0 = none.
    pub lock_owner: u64,
}

#[derive(Clone, Debug)]
pub enum StepAction {
    Prepare {
        operations: Vec<KeyOperation>,
        ranges: Vec<ScannedRange>,
        /// Set if the coordinator checks the puts against the unique indexes.
        clearance: Option<Clearance>,
        /// Whether the range lock of a query may have a predicate.
        narrows_queries: bool,
    },
    /// Applies the coordinator's decision.
    Finish(Decision),
    /// Like `PassVersion`, and also ends the shard's recordings, as a restore requires.
    AdvanceClock(u64),
    /// Makes every later version greater than this one. This step does not belong to a transaction.
    PassVersion(u64),
    /// Lists at most this many locks. This step does not belong to a transaction.
    ListLocks(usize),
    /// Asks the coordinator for its decision.
    Settle(IfUndecided),
}

/// What a coordinator does when it is asked about a transaction that it has not decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfUndecided {
    Report,
    Abort,
}

pub(super) fn check(mut message: v1::Transact, identity: Option<&Fingerprints>, ring: &ShardRing) -> Decoded {
    // The digest must not depend on the cells, and the remaining empty operations are the spread adds.
    let once = Once::take(&mut message)?;
    let counters = Counters::take(&mut message, ring.placement())?;
    let (route, position) = Route::in_slice(ring, SliceNumber(message.shard), message.position)?;
    let count = message.operations.len();
    if count == 0 || count > BATCH_OPERATIONS_MAX {
        let message = format!("a transaction must have 1 to {BATCH_OPERATIONS_MAX} operations, not {count}");
        return Err(Failure::invalid(message));
    }
    let (mut indexes, mut of_keys, mut ranges) =
        (Vec::with_capacity(count), Vec::with_capacity(count), vec![]);
    let mut jobs = Vec::new();
    for (index, operation) in message.operations.into_iter().enumerate() {
        match operation.operation {
            _ if operation.is_on_job() => jobs.push((index, operation)),
            Some(v1::operation::Operation::CheckRange(range)) => ranges.push((index, scanned(range)?)),
            _ => {
                indexes.push(index);
                of_keys.push(operation);
            }
        }
    }
    check_ranges(&ranges)?;
    let mut operations = operations_of(of_keys, KeyOperation::has_extended_condition)?;
    operations.iter().try_for_each(check_cell_write)?;
    if message.copies_leases && message.standby_epoch != 0 {
        operations = with_leases(operations)?;
    }
    if !jobs.is_empty() {
        for (index, operation) in translate(&jobs, ring.placement())? {
            indexes.push(index);
            operations.push(operation);
        }
        if operations.len() > BATCH_OPERATIONS_MAX {
            return Err(Failure::invalid(
                "the transaction has too many operations: each job counts as up to four",
            ));
        }
        check_distinct(operations.iter().map(|operation| &operation.key))?;
    }
    let gets = operations.iter().filter(|operation| matches!(operation.action, Action::Get)).count();
    if gets != 0 && gets != count {
        let message = "a transaction cannot mix gets with other operations: read the keys first, then check their \
                       versions in the transaction";
        return Err(Failure::invalid(message));
    }
    let checks_nothing =
        |operation: &KeyOperation| matches!(operation.action, Action::Check) && operation.condition.is_none();
    if operations.iter().any(checks_nothing) {
        return Err(Failure::invalid("a check must have a condition"));
    }
    if operations.iter().any(|operation| matches!(operation.action, Action::Add { return_value: true, .. })) {
        return Err(Failure::invalid("an add in a transaction cannot return its sum: unset return_value"));
    }
    let is_on =
        |operation: &KeyOperation| counters.is_empty() && Route::of_key(ring, &operation.key) == route;
    let bytes: usize = operations.iter().map(KeyOperation::entry_bytes).sum();
    if gets == 0 && bytes > TRANSACTION_BYTES_MAX && !(ranges.is_empty() && operations.iter().all(is_on)) {
        return Err(Failure::invalid(format!(
            "a transaction that checks a range or has keys outside its coordinator shard must have at most \
             {TRANSACTION_BYTES_MAX} bytes of keys and values, not {bytes}"
        )));
    }
    let request = ClientRequest::new(&message.request_id.unwrap_or_default(), operations.iter())
        .within(HashRange::at(position));
    let fingerprint = identity.and_then(|identity| identity.fingerprints.first().copied());
    let fingerprint = fingerprint.filter(|_| operations.iter().any(KeyOperation::is_write));
    let request = ClientRequest { fingerprint, ..request };
    let operations = indexes.into_iter().zip(operations).collect();
    let lock_owner = message.lock_owner.filter(|owner| owner.began_ms != 0 && owner.id != 0);
    let mut transaction = Transaction {
        operations,
        ranges,
        request,
        position,
        lock_owner,
        standby_epoch: message.standby_epoch,
        waives_binding: identity.is_some_and(|identity| identity.binding == v1::IdempotencyClaim::Waived),
        from_snapshot: message.from_snapshot,
        counters,
        once,
    };
    if !jobs.is_empty() {
        transaction.exempt_replacements();
    }
    transaction.choose_cells(ring, route.shard);
    let operation = ShardOperation::Transact(Box::new(transaction));
    Ok(ShardRequest { is_traced: message.trace, ..ShardRequest::new(route, operation, message.timeout_ms) })
}

/// Validates a step.
pub fn step_from_wire(message: v1::TransactionStep) -> Result<StepRequest, Failure> {
    use v1::transaction_step::Step;
    let unknown = || Failure::invalid("the transaction step is not supported by this node");
    let step = message.step.ok_or_else(unknown)?;
    let id = message.transaction.or(matches!(step, Step::ListLocks(_)).then(v1::TransactionId::default));
    let transaction = id_from_wire(id.ok_or_else(unknown)?);
    let action = match step {
        // This is no prepare. After the error, a coordinator of 0.4.0 reads with locks.
        Step::Prepare(v1::TransactionPart { read: Some(_), .. }) => return Err(unknown()),
        Step::Prepare(prepare) => StepAction::Prepare {
            narrows_queries: prepare.narrows_queries,
            clearance: (prepare.checked_index != 0)
                .then_some(Clearance::of_transaction(IndexId(prepare.checked_index))),
            operations: {
                let mut operations =
                    without_patches(operations_of(prepare.operations, is_unsupported_in_prepare)?)?;
                // Only the add to a cell has a condition.
                for add in operations.iter_mut().filter(|it| it.action.is_add() && it.condition.is_some()) {
                    add.condition = Some(Condition::Present);
                }
                if prepare.copies_leases { with_leases(operations)? } else { operations }
            },
            ranges: prepare.ranges.into_iter().map(scanned).collect::<Result<_, _>>()?,
        },
        Step::Commit(true) => StepAction::Finish(Decision::Commit { version: message.commit_version }),
        Step::Commit(false) => StepAction::Finish(Decision::Abort),
        Step::AdvanceClock(version) => StepAction::AdvanceClock(version),
        Step::PassVersion(version) => StepAction::PassVersion(version),
        Step::Settle(true) => StepAction::Settle(IfUndecided::Abort),
        Step::Settle(false) => StepAction::Settle(IfUndecided::Report),
        // A node of 0.4.0 can send this while it replays shard 0. Its retry takes a cut.
        Step::Freeze(_) => return Err(Failure::unavailable("snapshots do not freeze shards; retry")),
        Step::ListLocks(limit) => StepAction::ListLocks(limit as usize),
    };
    let hash_range = message.hash_range.as_ref().map(Route::hash_range).transpose()?;
    Ok(StepRequest { transaction, action, hash_range, lock_owner: message.lock_owner })
}

/// Turns the puts with a TTL into the leases that a standby's follower copies.
#[cold]
fn with_leases(mut operations: Vec<KeyOperation>) -> Result<Vec<KeyOperation>, Failure> {
    for operation in &mut operations {
        if let Action::PutExpiring(_, expiry) = &mut operation.action
            && let Expiry::After { ttl_ms } = *expiry
        {
            let ttl_ms = check_lease_ttl(ttl_ms).map_err(|error| Failure::invalid(error.to_string()))?;
            *expiry = Expiry::Lease { ttl_ms };
        }
    }
    Ok(operations)
}

fn scanned(wire: v1::OperationCheckRange) -> Result<ScannedRange, Failure> {
    let v1::OperationCheckRange { start, end, keys, digest, query } = wire;
    check_range(&start, &end)?;
    Ok(ScannedRange { range: KeyRange { start, end }, seen: RangeDigest { keys, digest }, query })
}

fn check_ranges(ranges: &[(usize, ScannedRange)]) -> Result<(), Failure> {
    if ranges.len() > TRANSACTION_RANGES_MAX {
        let count = ranges.len();
        return Err(Failure::invalid(format!(
            "a transaction must check at most {TRANSACTION_RANGES_MAX} ranges, not {count}: merge adjacent ranges"
        )));
    }
    if ranges.iter().map(|(_, range)| range.query.len()).sum::<usize>() > TRANSACTION_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "the queries of a transaction must have at most {TRANSACTION_BYTES_MAX} bytes"
        )));
    }
    let scans = ranges.iter().filter(|(_, range)| !range.is_query());
    let keys = scans.fold(0_u64, |keys, (_, range)| keys.saturating_add(range.seen.keys));
    if keys > TRANSACTION_RANGE_KEYS_MAX as u64 {
        return Err(Failure::invalid(format!(
            "the ranges of a transaction must contain at most {TRANSACTION_RANGE_KEYS_MAX} keys, not {keys}: use a \
             snapshot for large reads"
        )));
    }
    Ok(())
}

/// A prepare may require a key to exist, because the operations on a job and the adds to cells do.
fn is_unsupported_in_prepare(operation: &KeyOperation) -> bool {
    operation.has_extended_condition() && operation.condition != Some(EXISTS)
}

fn operations_of(
    wire: Vec<v1::Operation>,
    has_unsupported_condition: fn(&KeyOperation) -> bool,
) -> Result<Vec<KeyOperation>, Failure> {
    let mut operations = Vec::with_capacity(wire.len());
    for operation in wire {
        operations.push(match operation.operation {
            Some(v1::operation::Operation::Check(check)) => {
                let put = v1::OperationDelete { key: check.key, condition: check.condition };
                let checked = v1::Operation { operation: Some(v1::operation::Operation::Delete(put)) };
                KeyOperation { action: Action::Check, ..key_operation(checked)? }
            }
            _ => key_operation(operation)?,
        });
    }
    if operations.iter().any(|operation| operation.action.is_renewal()) {
        return Err(Failure::invalid("cannot renew a lease in a transaction: send the renewal on its own"));
    }
    // The coordinator evaluates the condition of a patch, so that may be of any kind.
    if operations.iter().any(|operation| has_unsupported_condition(operation) && !operation.action.is_patch())
    {
        return Err(Failure::invalid(
            "a transaction cannot have a list of versions or a conditional add: use if_version on a put or a check",
        ));
    }
    check_distinct(operations.iter().map(|operation| &operation.key))?;
    Ok(operations)
}

fn without_patches(operations: Vec<KeyOperation>) -> Result<Vec<KeyOperation>, Failure> {
    match operations.iter().any(|operation| operation.action.is_patch()) {
        true => Err(Failure::invalid("a prepare must not contain a patch")),
        false => Ok(operations),
    }
}

fn id_from_wire(id: v1::TransactionId) -> TransactionId {
    let (coordinator, lane_doublings) = TransactionId::unpack_lane(id.home);
    TransactionId {
        deadline_ms: id.deadline_ms,
        number: id.number,
        coordinator,
        began_ms: id.began_ms,
        read_only: id.read_only,
        escrow: id.escrow,
        lane_doublings,
    }
}

/// Converts a transaction's id to its protobuf message.
pub fn id_to_wire(transaction: &TransactionId) -> v1::TransactionId {
    v1::TransactionId {
        deadline_ms: transaction.deadline_ms,
        number: transaction.number,
        home: transaction.packed_lane(),
        began_ms: transaction.began_ms,
        read_only: transaction.read_only,
        escrow: transaction.escrow,
    }
}
