//! Sends the groups of operations that make up a batch, in one request per shard. Splits a group again if its keys now
//! belong to several shards.

use futures_util::future::join_all;
use krita_proto::error::ErrorCode;
use krita_proto::ring::Ring;
use krita_proto::v1;

use super::{Client, REQUESTS_IN_FLIGHT_MAX};
use crate::cluster::bundles::PartCall;
use crate::cluster::{in_parallel, unexpected};
use crate::error::{Error, Result};
use crate::protocol::batch::{Bundle, Group, Plan, bundles, bundles_at_once};
use crate::protocol::call::{Call, CallKind};
use crate::protocol::message::{Request, Response};
use crate::protocol::topology::Topology;
use crate::types::{Consistency, ReadOptions};

/// An operation's result. For a get that no quorum confirmed, it includes the version of the shard.
type Outcome = (v1::OperationResult, Option<u64>);

/// The results of operations, each with its position in the caller's list.
pub(super) type Results = Vec<(usize, Result<Outcome>)>;

/// How the shards read the gets of a request.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    pub(super) consistency: Consistency,
    /// Only for a request with one group.
    pub(super) prove: bool,
}

/// What the requests for some groups have returned.
#[derive(Default)]
pub(super) struct Answers {
    pub(super) results: Results,
    /// One for each group that has succeeded.
    pub(super) proofs: Vec<Option<v1::ReadProof>>,
}

impl Answers {
    fn join(all: Vec<Self>) -> Self {
        let joined = all.into_iter().reduce(|mut joined, Self { results, proofs }| {
            joined.results.extend(results);
            joined.proofs.extend(proofs);
            joined
        });
        joined.unwrap_or_default()
    }
}

/// How the request for a group ended.
enum Sent {
    Answered(Vec<Outcome>, Option<v1::ReadProof>),
    Failed(Error),
    /// Nothing was applied. Send these groups instead of the original one.
    Again(Vec<Group>),
}

impl Client {
    /// Splits operations into groups and sends them. Returns one result per operation, in order. If all operations are
    /// gets, they read one point in time, unless `options` has a weaker consistency.
    pub(super) async fn grouped<O>(
        &self,
        operations: &[O],
        plan: fn(&[O], &Ring) -> Plan,
        options: ReadOptions,
    ) -> Vec<Result<Outcome>> {
        let mut call = self.call(CallKind::Read, options.timeout);
        let read = |topology: &Topology| topology.ring().clone();
        let ring = match self.cluster.with_topology(&mut call, read).await {
            Ok(known) => known,
            Err(error) => return operations.iter().map(|_| Err(error.clone())).collect(),
        };
        let Plan { groups, refused } = plan(operations, &ring);
        let client = options.timeout.map_or_else(|| self.clone(), |timeout| self.with_timeout(timeout));
        let consistency = options.consistency;
        let sent = if consistency.needs_one_instant() && groups.iter().all(|group| !group.has_writes) {
            Box::pin(client.read_at_one_instant(groups, &ring, consistency)).await
        } else {
            client.send_bundles(bundles(groups, &ring), Mode { consistency, prove: false }).await.results
        };
        let mut results: Vec<Option<Result<Outcome>>> = operations.iter().map(|_| None).collect();
        let refused = refused.into_iter().map(|(position, error)| (position, Err(error)));
        for (position, result) in refused.chain(sent) {
            results[position] = Some(result);
        }
        results.into_iter().map(|result| result.expect("each operation has a result")).collect()
    }

    /// Sends one request with operations on one slice.
    pub(super) async fn send_batch(
        &self,
        (call, kind): (Call, CallKind),
        slice: u32,
        operations: &[v1::Operation],
        consistency: Consistency,
    ) -> Result<Vec<Outcome>> {
        let (cluster, consistency) = (&self.cluster, consistency.to_wire());
        let request =
            v1::Batch { shard: slice, operations: operations.to_vec(), consistency, ..v1::Batch::default() };
        let response = cluster.run(call, kind, slice, Request::Batch(request)).await;
        outcomes(response, operations)
    }

    /// Sends bundles concurrently.
    pub(super) async fn send_bundles(&self, mut bundles: Vec<Bundle>, mode: Mode) -> Answers {
        if bundles.len() == 1 {
            return Box::pin(self.clone().send_bundle(bundles.remove(0), mode)).await;
        }
        let client = self.clone();
        let send = move |_, bundle| client.clone().send_bundle(bundle, mode);
        let at_once = bundles_at_once(&bundles).min(REQUESTS_IN_FLIGHT_MAX);
        Answers::join(in_parallel(bundles, at_once, send, &self.cluster).await)
    }

    async fn send_bundle(self, bundle: Bundle, mode: Mode) -> Answers {
        if bundle.groups().len() == 1 {
            return self.send_group(bundle.into_groups().remove(0), mode, None).await;
        }
        let call = self.call(bundle.kind(), None);
        let parts = Box::pin(self.cluster.run_bundle(call, &bundle, mode.consistency.to_wire())).await;
        let mut sends = Vec::with_capacity(parts.len());
        for (group, part) in bundle.into_groups().into_iter().zip(parts) {
            sends.push(self.send_group(group, mode, Some(part)));
        }
        Answers::join(join_all(sends).await)
    }

    /// Like [`Client::send_bundle`], for one group. `part` is its call if it has been sent in a bundle. The retries
    /// terminate, because a group is replaced only by smaller groups, or moves to another slice once.
    async fn send_group<'a>(&'a self, group: Group, mode: Mode, mut part: Option<PartCall<'a>>) -> Answers {
        let (mut results, mut proofs) = (Vec::with_capacity(group.positions.len()), Vec::new());
        let mut waiting = vec![group];
        while let Some(group) = waiting.pop() {
            match self.send_once(&group, mode, part.take()).await {
                Sent::Again(groups) => waiting.extend(groups),
                Sent::Answered(outcomes, proof) => {
                    proofs.push(proof);
                    results.extend(group.positions.into_iter().zip(outcomes.into_iter().map(Ok)));
                }
                Sent::Failed(error) => {
                    let error = with_batch_position(error, &group.positions);
                    results
                        .extend(group.positions.into_iter().map(|position| (position, Err(error.clone()))));
                }
            }
        }
        Answers { results, proofs }
    }

    async fn send_once<'a>(
        &'a self,
        group: &Group,
        Mode { consistency, prove }: Mode,
        part: Option<PartCall<'a>>,
    ) -> Sent {
        let kind = group.kind();
        let alone = || Request::Batch(v1::Batch { prove, ..group.to_request(consistency.to_wire()) });
        let response = match part {
            Some(part) => self.cluster.finish_part(part, group.shard, alone).await,
            // Boxed, because a bundle has one of these futures for each group.
            None => Box::pin(self.cluster.run(self.call(kind, None), kind, group.shard, alone())).await,
        };
        let proof = if let Ok(Response::Batch(reply)) = &response { reply.proof } else { None };
        let error = match outcomes(response, &group.operations) {
            Ok(outcomes) => return Sent::Answered(outcomes, proof),
            Err(error) => error,
        };
        // The values of the gets do not fit in one response.
        if matches!(error, Error::InvalidRequest(_))
            && let Some(halves) = group.halves()
        {
            return Sent::Again(halves.into());
        }
        // Nothing was applied, and the other operations must not fail because of one.
        let is_of_one = match error {
            Error::ConditionFailed { .. }
            | Error::AddFailed { .. }
            | Error::PatchFailed { .. }
            | Error::UniqueViolation { .. } => true,
            // These usually concern every key of a bulk call, which would then take two requests per key.
            Error::Denied(_) | Error::QuotaExceeded(_) => {
                !group.is_chunk && error.code() != ErrorCode::Unauthenticated
            }
            _ => error.is_lock_held(),
        };
        if is_of_one
            && let Some(ring) = self.cluster.ring()
            && let Some([first, second]) = group.bisect(|key| ring.slice_of(key))
        {
            // The caller sends the last group first, and the earlier of two duplicates should win.
            return Sent::Again(vec![second, first]);
        }
        match (error.code(), self.cluster.ring().and_then(|ring| group.divide(&ring))) {
            (ErrorCode::RangeMoved, Some(groups)) => Sent::Again(groups),
            // The new groups get new request ids, so first make sure that the old request can never be applied.
            (ErrorCode::UnknownOutcome, Some(groups)) => match Box::pin(self.resolve(&error)).await {
                Ok(None) => Sent::Again(groups),
                Ok(Some(version)) => outcomes_of_puts(group, version)
                    .map_or(Sent::Failed(error), |it| Sent::Answered(it, None)),
                Err(_) => Sent::Failed(error),
            },
            _other => Sent::Failed(error),
        }
    }
}

/// Reconstructs the results of a group that was applied at `version`. Returns `None` unless all operations are puts or
/// patches, whose only result is the version.
fn outcomes_of_puts(group: &Group, version: u64) -> Option<Vec<Outcome>> {
    use v1::operation::Operation as Wire;
    let outcome = |operation: &v1::Operation| {
        let is_put = matches!(
            operation.operation,
            Some(Wire::Put(_) | Wire::PutExpiring(_) | Wire::Patch(_) | Wire::PatchExtended(_))
        );
        is_put.then(|| (v1::OperationResult { version, ..Default::default() }, None))
    };
    group.operations.iter().map(outcome).collect()
}

/// Converts the response to these operations.
fn outcomes(response: Result<Response>, operations: &[v1::Operation]) -> Result<Vec<Outcome>> {
    match response.map_err(|error| error.with_failed_key(|position| operations.get(position)?.key()))? {
        Response::Batch(reply) if reply.results.len() == operations.len() => {
            let stale_at = reply.stale.then_some(reply.applied_index);
            Ok(reply.results.into_iter().map(|result| (result, stale_at)).collect())
        }
        other => Err(unexpected(&other)),
    }
}

/// Converts the index of a failed operation from its position in the group to its position in the caller's batch.
fn with_batch_position(mut error: Error, positions: &[usize]) -> Error {
    if let Error::ConditionFailed { operation, .. }
    | Error::AddFailed { operation, .. }
    | Error::UniqueViolation { operation, .. }
    | Error::PatchFailed { operation, .. } = &mut error
    {
        *operation = positions.get(*operation).copied().unwrap_or(*operation);
    }
    error
}
