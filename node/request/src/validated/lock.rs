//! Validates a read for update: a batch of gets with a `lock` field.

use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_proto::ring::HashRange;
use krita_proto::routing::{BATCH_OPERATIONS_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_RANGES_MAX};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use prost::Message as _;

use crate::validated::{
    Decoded, Route, ShardOperation, ShardRequest, check_distinct, check_key, check_range,
};

/// The default and the maximum time for which an advisory lock is held.
const LEASE_DEFAULT: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(6);

/// Takes or releases advisory locks on one shard.
#[derive(Clone, Debug)]
pub struct LockRequest {
    /// The owner of the locks. If its id or its priority is 0, the leader assigns one.
    pub owner: v1::LockOwner,
    /// The part of the ring that the shard must own. It contains the keys.
    pub part: HashRange,
    /// The keys to lock, without duplicates.
    pub keys: Vec<(Bytes, KeyLockMode)>,
    pub ranges: Vec<KeyRange>,
    /// For each range, the encoded query whose filter narrows its lock. It is empty for a scan.
    pub queries: Vec<Bytes>,
    pub lease: Duration,
    /// True if the request releases all of the owner's locks on the shard. It then has no keys and no ranges.
    pub is_release: bool,
}

/// Whether other transactions may lock the key too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyLockMode {
    Shared,
    Exclusive,
}

impl LockRequest {
    /// Returns the key at `index`, or the start of a range. The keys are numbered first, then the ranges.
    pub fn key_at(&self, index: usize) -> &[u8] {
        match self.keys.get(index) {
            Some((key, _)) => key,
            None => &self.ranges[index - self.keys.len()].start,
        }
    }
}

/// Removes and returns the operations of a read for update that narrow its ranges to the filters of queries.
///
/// # Errors
/// They are too many or too large. A front end copies them for every shard.
pub fn take_filters(operations: &mut Vec<v1::Operation>) -> Result<Vec<v1::Operation>, Failure> {
    let filters: Vec<v1::Operation> = operations.extract_if(.., |it| as_filter(it).is_some()).collect();
    let bytes: usize = filters.iter().map(v1::Operation::encoded_len).sum();
    if filters.len() > TRANSACTION_RANGES_MAX || bytes > TRANSACTION_BYTES_MAX {
        return Err(Failure::invalid(format!(
            "a read for update must have at most {TRANSACTION_RANGES_MAX} queries, with at most \
             {TRANSACTION_BYTES_MAX} bytes in all"
        )));
    }
    Ok(filters)
}

fn as_filter(operation: &v1::Operation) -> Option<&v1::OperationCheckRange> {
    let Some(v1::operation::Operation::CheckRange(check)) = &operation.operation else { return None };
    (!check.query.is_empty()).then_some(check)
}

/// Assigns each filter to one range with the same bounds.
fn queries_of(filters: &[v1::Operation], ranges: &[KeyRange]) -> Result<Vec<Bytes>, Failure> {
    let mut queries = vec![Bytes::new(); ranges.len()];
    for check in filters.iter().filter_map(as_filter) {
        let index = ranges.iter().zip(&queries).position(|(range, query)| {
            query.is_empty() && range.start == check.start && range.end == check.end
        });
        let message = "each query of a read for update must have a locked range with the same bounds";
        queries[index.ok_or_else(|| Failure::invalid(message))?] = check.query.clone();
    }
    Ok(queries)
}

pub(super) fn check(batch: &v1::Batch, lock: &v1::LockRequest, ring: &ShardRing) -> Decoded {
    if batch.consistency != v1::Consistency::Linearizable as i32 {
        return Err(Failure::invalid("a read for update must use linearizable consistency"));
    }
    let lease = match lock.lease_ms {
        0 => LEASE_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(LEASE_MAX),
    };
    let part = Route::part(ring, SliceNumber(batch.shard), batch.hash_range.as_ref())?;
    let owner = lock.owner.unwrap_or_default();
    let mut request = LockRequest {
        owner,
        part,
        keys: Vec::new(),
        ranges: Vec::new(),
        queries: Vec::new(),
        lease,
        is_release: lock.release,
    };
    if !lock.release {
        let mut operations = batch.operations.clone();
        let filters = take_filters(&mut operations)?;
        request.keys = keys_of(operations, ring, part)?;
        request.ranges = ranges_of(lock.ranges.clone())?;
        request.queries = queries_of(&filters, &request.ranges)?;
        if request.keys.is_empty() && request.ranges.is_empty() {
            return Err(Failure::invalid("a read for update must have at least one key or range"));
        }
    }
    if request.ranges.is_empty() {
        // Narrow the hash range to the span of the keys, because one shard may own them all even if their slice is
        // divided.
        let positions = request.keys.iter().map(|(key, _)| ring.position(key));
        let ends = positions.clone().min().zip(positions.max());
        request.part = ends.and_then(|(first, last)| HashRange::new(first, last)).unwrap_or(part);
    }
    let route = Route::of_part(ring, request.part)?;
    let operation = ShardOperation::Lock(Box::new(request));
    Ok(ShardRequest { is_traced: batch.trace, ..ShardRequest::new(route, operation, batch.timeout_ms) })
}

fn keys_of(
    operations: Vec<v1::Operation>,
    ring: &ShardRing,
    part: HashRange,
) -> Result<Vec<(Bytes, KeyLockMode)>, Failure> {
    if operations.len() > BATCH_OPERATIONS_MAX {
        let count = operations.len();
        return Err(Failure::invalid(format!(
            "a read for update must have at most {BATCH_OPERATIONS_MAX} keys, not {count}"
        )));
    }
    check_distinct(operations.iter().filter_map(v1::Operation::key))?;
    let decode = |operation: v1::Operation| {
        let Some(v1::operation::Operation::Get(get)) = operation.operation else {
            return Err(Failure::invalid("a read for update must contain only gets"));
        };
        check_key(&get.key)?;
        if !part.contains(ring.position(&get.key)) {
            Route::check_placement(ring, part, &get.key)?;
            return Err(Failure::invalid("every key of a read for update must belong to its shard"));
        }
        Ok((get.key, if get.shared { KeyLockMode::Shared } else { KeyLockMode::Exclusive }))
    };
    operations.into_iter().map(decode).collect()
}

fn ranges_of(ranges: Vec<v1::LockRange>) -> Result<Vec<KeyRange>, Failure> {
    if ranges.len() > TRANSACTION_RANGES_MAX {
        let count = ranges.len();
        return Err(Failure::invalid(format!(
            "a read for update must have at most {TRANSACTION_RANGES_MAX} ranges, not {count}"
        )));
    }
    let decode = |v1::LockRange { start, end }| check_range(&start, &end).map(|()| KeyRange { start, end });
    ranges.into_iter().map(decode).collect()
}
