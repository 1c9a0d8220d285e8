//! Read for update over gRPC and REST: locks a batch's keys, or releases them. It queues on the first shard that needs
//! an exclusive lock, and then locks all other shards at once, with one bundle per node. The shards' leaders hold the
//! locks; this module releases them if the client cancels its request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::access::events::of_batch;
use krita_node_request::operation::{KeyAccess, OperationKind};
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;

use crate::batches::operations::key_of;
use crate::batches::outcomes::Outcomes;
use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

/// The most requests in flight for one batch. Those for one node share a bundle.
const PARTS_AT_ONCE: usize = 4_096;

/// Executes a validated batch of gets that has `lock`. `filters` narrow its ranges.
///
/// If a later shard fails, the response still contains the lock owner, and each get without a lock has the error as
/// its outcome. So has a get whose key the caller may not lock. A range that it may not lock is left out.
///
/// # Errors
/// The caller may take none of the locks, the first shard failed, or a later one failed and there is no remaining get
/// whose outcome could report that. Any locks that were granted expire with their lease, or are released if the client
/// cannot know their owner.
pub(super) async fn read_for_update(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    mut lock: v1::LockRequest,
    mut filters: Vec<v1::Operation>,
    limit: Option<Duration>,
    scope: Scope<'_>,
) -> Result<v1::KeyBatchReply, Failure> {
    let v1::KeyBatch { operations, timeout_ms, .. } = request;
    let (deadline, ring) = (gateway.deadline(timeout_ms, limit), gateway.ring()?);
    let mut outcomes = Outcomes::new(&ring, &operations);
    let permitted =
        keep_permitted(gateway, caller, &operations, &mut lock.ranges, &mut filters, &mut outcomes);
    let ranges = lock.ranges.clone();
    let plan = Plan { gateway, caller, gets: &operations, ranges, filters, timeout_ms, deadline };
    // The parts are in reverse order, so that `pop` yields the next one.
    let mut parts = plan.parts(&ring, HashRange::ALL, &permitted.gets);
    parts.reverse();
    parts.sort_by_key(|(_, positions)| positions.iter().any(|at| is_exclusive(&operations[*at])));
    let mut lock_owner = None;
    let owner = lock.owner.get_or_insert_default();
    let is_new_owner = owner.id == 0;
    if is_new_owner {
        // The leader could choose the id, but a request can be canceled only by an id that is known here.
        owner.id = gateway.runtime().random_u64().max(1);
    }
    let mut requested = Requested { gateway, owner: *owner, parts: BTreeSet::new() };
    // The responses of the parts that were sent ahead of their turn.
    let mut early: BTreeMap<HashRange, Result<v1::BatchReply, Failure>> = BTreeMap::new();
    while let Some((range, positions)) = parts.pop() {
        requested.parts.insert(range);
        let response = match early.remove(&range) {
            Some(response) => response,
            None => plan.execute(range, &positions, &lock, scope).await,
        };
        let failure = match response {
            Ok(reply) => {
                // The first shard assigns the owner's priority, and the requests to the other shards must use the same
                // priority.
                lock_owner = reply.lock_owner.or(lock_owner);
                lock.owner = lock_owner.or(lock.owner);
                requested.owner = lock_owner.unwrap_or(requested.owner);
                outcomes.insert_results(&positions, reply.results, 0);
                if lock_owner.is_some() && early.is_empty() && parts.len() > 1 {
                    requested.parts.extend(parts.iter().map(|(range, _)| *range));
                    let requests = parts.iter().map(|(range, positions)| {
                        plan.execute(*range, positions, &lock, Scope::FanOut).map(move |it| (*range, it))
                    });
                    early = stream::iter(requests).buffer_unordered(PARTS_AT_ONCE).collect().await;
                }
                continue;
            }
            Err(failure) => failure,
        };
        match gateway.ring_after(failure, deadline).await {
            Ok(ring) => parts.extend(plan.parts(&ring, range, &positions).into_iter().rev()),
            Err(failure) => {
                let operation = position_in_request(failure.operation, &positions, &permitted.ranges);
                let failure = Failure { operation, ..failure };
                let mut remaining = positions;
                for (range, positions) in parts {
                    match early.remove(&range) {
                        Some(Ok(reply)) => outcomes.insert_results(&positions, reply.results, 0),
                        Some(Err(_)) | None => remaining.extend(positions),
                    }
                }
                if lock_owner.is_none() || remaining.is_empty() {
                    if lock_owner.is_none() || !is_new_owner {
                        requested.parts.clear();
                    }
                    return Err(failure);
                }
                outcomes.insert_error(&remaining, &failure);
                break;
            }
        }
    }
    requested.parts.clear();
    Ok(v1::KeyBatchReply { lock_owner, ..outcomes.into_reply() })
}

/// The positions in a request of the locks to take.
struct Permitted {
    gets: Vec<usize>,
    ranges: Vec<usize>,
}

/// Leaves out the locks that the caller may not take, so that they do not cost it the others. If it may take none,
/// nothing is left out, and the first shard denies the request.
fn keep_permitted(
    gateway: &Gateway,
    caller: &Caller,
    gets: &[v1::Operation],
    ranges: &mut Vec<v1::LockRange>,
    filters: &mut Vec<v1::Operation>,
    outcomes: &mut Outcomes,
) -> Permitted {
    let narrows = |filter: &v1::Operation, range: &v1::LockRange| {
        matches!(&filter.operation, Some(v1::operation::Operation::CheckRange(check))
            if (&check.start, &check.end) == (&range.start, &range.end))
    };
    let of_keys =
        gets.iter().filter_map(v1::Operation::key).map(|key| KeyAccess::key(OperationKind::Lock, key));
    let of_ranges = ranges.iter().map(|range| {
        KeyAccess::range_lock(&range.start, &range.end, filters.iter().any(|filter| narrows(filter, range)))
    });
    let denial = |(position, access)| {
        let failure = gateway.chain().authorize_access(caller, access).err()?;
        (failure.code == ErrorCode::PermissionDenied).then_some((position, failure))
    };
    let mut denials: BTreeMap<usize, Failure> = BTreeMap::new();
    denials.extend(of_keys.chain(of_ranges).enumerate().filter_map(denial));
    let count = gets.len() + ranges.len();
    if denials.len() == count {
        denials.clear();
    }
    let (kept_gets, kept_ranges) =
        (0..count).filter(|at| !denials.contains_key(at)).partition(|at| *at < gets.len());
    if let Some(first) = denials.values().next() {
        let denied: Vec<_> = denials.keys().filter_map(|position| gets.get(*position).cloned()).collect();
        gateway.chain().record_denial(caller, || of_batch(&denied), first);
    }
    // In descending order, so that a removal does not shift the later ones.
    for (position, failure) in denials.into_iter().rev() {
        match position.checked_sub(gets.len()) {
            None => {
                let failure = Failure { operation: position as u32, ..failure };
                outcomes.insert_error(&[position], &failure);
            }
            Some(index) => {
                let range = ranges.remove(index);
                filters.retain(|filter| !narrows(filter, &range));
            }
        }
    }
    Permitted { gets: kept_gets, ranges: kept_ranges }
}

fn is_exclusive(operation: &v1::Operation) -> bool {
    matches!(&operation.operation, Some(v1::operation::Operation::Get(get)) if !get.shared)
}

/// The parts in which a request holds or awaits locks that its client does not know of. They are released on drop,
/// because the HTTP server drops a handler whose client has canceled or disconnected.
struct Requested<'a> {
    gateway: &'a Gateway,
    owner: v1::LockOwner,
    parts: BTreeSet<HashRange>,
}

impl Drop for Requested<'_> {
    fn drop(&mut self) {
        self.parts.iter().for_each(|part| self.gateway.release_locks(self.owner, *part));
    }
}

/// Releases the owner's locks on the shards of the batch's keys and ranges.
///
/// # Errors
/// A shard failed, and its part has no get whose outcome could report that. The other shards were still contacted.
pub(super) async fn release(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyBatch,
    lock: v1::LockRequest,
    limit: Option<Duration>,
) -> Result<v1::KeyBatchReply, Failure> {
    let v1::KeyBatch { operations, timeout_ms, .. } = request;
    let (deadline, ring) = (gateway.deadline(timeout_ms, limit), gateway.ring()?);
    let mut outcomes = Outcomes::new(&ring, &operations);
    let release = v1::LockRequest { owner: lock.owner, release: true, ..Default::default() };
    let (ranges, filters) = (lock.ranges, Vec::new());
    let plan = Plan { gateway, caller, gets: &operations, ranges, filters, timeout_ms, deadline };
    let mut parts = plan.parts(&ring, HashRange::ALL, &Vec::from_iter(0..operations.len()));
    let mut unreported = None;
    while !parts.is_empty() {
        let releases = std::mem::take(&mut parts).into_iter().map(async |(range, positions)| {
            let moved = match plan.execute(range, &[], &release, Scope::FanOut).await {
                Ok(_) => Ok(None),
                Err(failure) => gateway.ring_after(failure, deadline).await.map(Some),
            };
            (range, positions, moved)
        });
        let mut results = stream::iter(releases).buffer_unordered(PARTS_AT_ONCE);
        while let Some((range, positions, moved)) = results.next().await {
            match moved {
                Ok(None) => {
                    let results = vec![v1::OperationResult::default(); positions.len()];
                    outcomes.insert_results(&positions, results, 0);
                }
                Ok(Some(ring)) => parts.extend(plan.parts(&ring, range, &positions)),
                Err(failure) if positions.is_empty() => unreported = Some(failure),
                Err(failure) => outcomes.insert_error(&positions, &failure),
            }
        }
    }
    unreported.map_or_else(|| Ok(outcomes.into_reply()), Err)
}

/// Divides a request into one part for each shard, and executes the parts.
struct Plan<'a> {
    gateway: &'a Gateway,
    caller: &'a Caller,
    gets: &'a [v1::Operation],
    /// Each shard that can have a key of these ranges gets a part, even one without gets.
    ranges: Vec<v1::LockRange>,
    filters: Vec<v1::Operation>,
    timeout_ms: u32,
    deadline: Deadline,
}

impl Plan<'_> {
    /// Divides a hash range into one part per shard, in ring order, and distributes the gets at `positions` among them.
    fn parts(&self, ring: &ShardRing, range: HashRange, positions: &[usize]) -> Vec<(HashRange, Vec<usize>)> {
        let mut parts: Vec<(HashRange, Vec<usize>)> =
            ring.parts(range).map(|(_, range)| (range, Vec::new())).collect();
        for position in positions {
            let at = ring.position(key_of(&self.gets[*position]));
            let index = parts.partition_point(|(range, _)| range.last() < at);
            parts[index].1.push(*position);
        }
        let of_ranges = self.ranges.iter().map(|range| ring.placement().positions(&range.start, &range.end));
        let of_ranges: Vec<HashRange> = of_ranges.collect();
        parts.retain(|(owned, gets)| {
            !gets.is_empty() || of_ranges.iter().any(|range| range.intersection(*owned).is_some())
        });
        parts
    }

    /// Sends the gets at `positions`, with the filters, to the shard of a part.
    async fn execute(
        &self,
        range: HashRange,
        positions: &[usize],
        lock: &v1::LockRequest,
        scope: Scope<'_>,
    ) -> Result<v1::BatchReply, Failure> {
        let batch = v1::Batch {
            shard: SliceNumber::at(range.first(), self.gateway.slice_count()?).0,
            hash_range: Some(range.to_wire()),
            operations: positions.iter().map(|at| &self.gets[*at]).chain(&self.filters).cloned().collect(),
            timeout_ms: self.timeout_ms,
            lock: Some(lock.clone()),
            ..Default::default()
        };
        let left = self.deadline.left(self.gateway.runtime())?;
        self.gateway.execute_part(self.caller, &batch, Some(left), scope).await
    }
}

/// Translates an operation's position in a shard's part into its position in the request. In both, the ranges are
/// numbered after the gets.
fn position_in_request(position: u32, gets_of_part: &[usize], ranges: &[usize]) -> u32 {
    let in_request = gets_of_part.iter().chain(ranges).nth(position as usize);
    in_request.and_then(|position| u32::try_from(*position).ok()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::apply;
    use krita_node_metadata::{Command, Grant, MetaState, Rights};
    use krita_node_request::access::testing::state_with_tokens;
    use krita_proto::v1::key_outcome::Outcome;
    use krita_proto::v1::operation::Operation;

    use super::*;
    use crate::batches::batch;
    use crate::testing::{TestServer, key_on, run};

    const OWNER: v1::LockOwner = v1::LockOwner { began_ms: 5, id: 7 };

    async fn send(
        server: &TestServer,
        shards: &[u32],
        lock: v1::LockRequest,
    ) -> Result<v1::KeyBatchReply, Failure> {
        let get = |shard: &u32| v1::OperationGet { key: key_on(*shard), shared: false };
        let operations =
            shards.iter().map(|shard| v1::Operation { operation: Some(Operation::Get(get(shard))) });
        let request =
            v1::KeyBatch { operations: operations.collect(), lock: Some(lock), ..Default::default() };
        batch(&server.gateway(), &server.admin(), request, None).await
    }

    fn grant(version: u64) -> v1::BatchReply {
        let results = vec![v1::OperationResult { version, ..Default::default() }];
        v1::BatchReply { results, lock_owner: Some(OWNER), ..Default::default() }
    }

    fn contended() -> v1::Error {
        Failure { contended: true, ..Failure::deadline() }.to_wire()
    }

    /// Returns for each get its version or, if it failed, the operation index in its error.
    fn outcomes(reply: &v1::KeyBatchReply) -> Vec<Result<u64, u32>> {
        let outcome = |outcome: &v1::KeyOutcome| match outcome.outcome.as_ref().unwrap() {
            Outcome::Result(result) => Ok(result.version),
            Outcome::Error(error) => Err(error.operation),
        };
        reply.outcomes.iter().map(outcome).collect()
    }

    #[test]
    fn shards_are_locked_in_order_using_the_lock_owner_that_the_first_shard_returns() {
        run("", async |server| {
            [10, 30].into_iter().for_each(|version| server.backend.respond(&grant(version)));
            let reply = send(&server, &[3, 1], v1::LockRequest::default()).await.unwrap();
            assert_eq!((outcomes(&reply), reply.lock_owner), (vec![Ok(30), Ok(10)], Some(OWNER)));
            let sent = server.backend.messages::<v1::Batch>().into_iter();
            let sent: Vec<_> = sent.map(|batch| (batch.shard, batch.lock.unwrap().owner)).collect();
            assert!(matches!(
                sent[..],
                [(1, Some(v1::LockOwner { began_ms: 0, id: 1.. })), (3, Some(OWNER))]
            ));
        });
    }

    #[test]
    fn denied_lock_costs_only_that_lock() {
        run("", async |server| {
            let mut state = MetaState::clone(&state_with_tokens(&[("till", "acct/", Rights::WRITE)]));
            let mut terms = state.tokens()["till"].terms.clone();
            terms.grants.insert(0, Grant { key_prefix: "".into(), rights: Rights::READ });
            let expected = state.tokens()["till"].version;
            apply(&mut state, &Command::PutToken { name: "till".to_owned(), expected, terms }).unwrap();
            server.authorizer.follow(&state.into());
            let (gateway, till) = (server.gateway(), server.authorizer.authenticate("till").unwrap());
            let request = |keys: &[&'static str]| {
                let get = |key: &&'static str| v1::OperationGet { key: (*key).into(), shared: false };
                let operations =
                    keys.iter().map(|key| v1::Operation { operation: Some(Operation::Get(get(key))) });
                let ranges = vec![v1::LockRange { start: "price/".into(), end: "price0".into() }];
                let lock = Some(v1::LockRequest { ranges, ..Default::default() });
                v1::KeyBatch { operations: operations.collect(), lock, ..Default::default() }
            };
            server.backend.respond(&grant(10));
            let reply = batch(&gateway, &till, request(&["ledger/1", "acct/1"]), None).await.unwrap();
            assert_eq!((outcomes(&reply), reply.lock_owner), (vec![Err(0), Ok(10)], Some(OWNER)));
            let failure = batch(&gateway, &till, request(&["ledger/1"]), None).await.unwrap_err();
            assert_eq!((failure.code, server.backend.executed().len()), (ErrorCode::PermissionDenied, 1));
        });
    }

    #[test]
    fn failure_on_a_later_shard_returns_the_owner() {
        run("", async |server| {
            server.backend.respond(&grant(10));
            // The second round starts with the last shard.
            server.backend.respond(&grant(40));
            server.backend.respond(&contended());
            let reply = send(&server, &[4, 1, 2], v1::LockRequest::default()).await.unwrap();
            assert_eq!((outcomes(&reply), reply.lock_owner), (vec![Ok(40), Ok(10), Err(2)], Some(OWNER)));
            assert_eq!(server.backend.executed().len(), 3);
        });
    }

    #[test]
    fn error_for_a_contended_range_has_an_operation_index_after_the_gets() {
        run("", async |server| {
            server.backend.respond(&grant(10));
            (0..3).for_each(|_| server.backend.respond(&contended()));
            let lock = v1::LockRequest { ranges: vec![v1::LockRange::default()], ..Default::default() };
            let failure = send(&server, &[1], lock).await.unwrap_err();
            assert_eq!(
                (failure.code, failure.contended, failure.operation),
                (ErrorCode::DeadlineExceeded, true, 1)
            );
        });
    }

    #[test]
    fn range_on_many_shards_is_locked_on_the_first_and_then_on_all_others_at_once() {
        run("", async |server| {
            let count = 3_usize;
            server.backend.set_ring(Some(ShardRing::plain(count as u32)));
            let granted = v1::BatchReply { lock_owner: Some(OWNER), ..Default::default() };
            server.backend.respond(&granted);
            let lock = v1::LockRequest { ranges: vec![v1::LockRange::default()], ..Default::default() };
            let mut locking = std::pin::pin!(send(&server, &[], lock));
            assert!(futures_util::FutureExt::now_or_never(locking.as_mut()).is_none());
            let owners =
                server.backend.messages::<v1::Batch>().into_iter().map(|batch| batch.lock.unwrap().owner);
            assert!(owners.map(|owner| owner == Some(OWNER)).eq((0..count).map(|position| position > 0)));
            server.backend.take_parked().into_iter().for_each(|responder| responder.message(&granted));
            assert_eq!(locking.await.unwrap().lock_owner, Some(OWNER));
            assert_eq!(server.backend.executed().len(), count);
        });
    }

    #[test]
    fn release_with_a_range_reaches_every_shard_and_reads_nothing() {
        run("", async |server| {
            (0..4).for_each(|_| server.backend.respond(&v1::BatchReply::default()));
            let ranges = vec![v1::LockRange::default()];
            let lock = v1::LockRequest { owner: Some(OWNER), release: true, ranges, lease_ms: 0 };
            assert_eq!(outcomes(&send(&server, &[2], lock).await.unwrap()), [Ok(0)]);
            let sent = server.backend.messages::<v1::Batch>();
            let sent: Vec<_> = sent.iter().map(|batch| (batch.shard, batch.operations.len())).collect();
            assert_eq!(sent, [(1, 0), (2, 0), (3, 0), (4, 0)]);
        });
    }
}
