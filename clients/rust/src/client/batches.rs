//! Sends the groups of operations that make up a batch. Splits a group again if its keys now belong to several shards.

use std::collections::BTreeMap;

use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::{Client, REQUESTS_IN_FLIGHT_MAX};
use crate::cluster::{in_parallel, unexpected};
use crate::core::batch::{Group, Plan, at_once};
use crate::core::call::{Call, CallKind};
use crate::core::message::{Request, Response};
use crate::error::{Error, Result};
use crate::types::{Consistency, ReadOptions};

/// An operation's result. For a get that no quorum confirmed, it includes the version of the shard.
type Outcome = (v1::OperationResult, Option<u64>);

/// How the request for a group ended.
enum Sent {
    Done(Result<Vec<Outcome>>),
    /// Nothing was applied. Send these groups instead of the original one.
    Again(Vec<Group>),
}

impl Client {
    /// Splits operations into groups and sends them. Returns one result per operation, in order.
    pub(super) async fn grouped<O>(
        &self,
        operations: &[O],
        plan: fn(&[O], u32) -> Plan,
        options: ReadOptions,
    ) -> Vec<Result<Outcome>> {
        let mut call = self.call(CallKind::Read, options.timeout);
        let ring = match self.cluster.with_topology(&mut call, |topology| topology.ring().clone()).await {
            Ok(ring) => ring,
            Err(error) => return operations.iter().map(|_| Err(error.clone())).collect(),
        };
        let Plan { groups, refused } = plan(operations, ring.slice_count());
        let groups: Vec<Group> =
            groups.into_iter().flat_map(|group| group.divide(&ring).unwrap_or_else(|| vec![group])).collect();
        let client = options.timeout.map_or_else(|| self.clone(), |timeout| self.with_timeout(timeout));
        let consistency = options.consistency;
        let send = move |_, group| client.clone().send_group(group, consistency);
        let at_once = at_once(&groups).min(REQUESTS_IN_FLIGHT_MAX);
        let sent = in_parallel(groups, at_once, send, &self.cluster).await;
        let mut results: BTreeMap<usize, Result<Outcome>> =
            refused.into_iter().map(|(position, error)| (position, Err(error))).collect();
        results.extend(sent.into_iter().flatten());
        assert_eq!(results.len(), operations.len(), "each operation has one result");
        results.into_values().collect()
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
        let response = match cluster.run(call, kind, slice, Request::Batch(request)).await {
            Err(error) if operations.iter().any(is_patch) => {
                Err(cluster.explain_rejection(slice, error).await)
            }
            response => response,
        };
        match response.map_err(|error| error.with_failed_key(|position| operations.get(position)?.key()))? {
            Response::Batch(reply) if reply.results.len() == operations.len() => {
                let stale_at = reply.stale.then_some(reply.applied_index);
                Ok(reply.results.into_iter().map(|result| (result, stale_at)).collect())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a group, and returns one result per operation with its position in the caller's list. The retries
    /// terminate, because a group is replaced only by smaller groups.
    async fn send_group(self, group: Group, consistency: Consistency) -> Vec<(usize, Result<Outcome>)> {
        let mut results = Vec::with_capacity(group.positions.len());
        let mut waiting = vec![group];
        while let Some(group) = waiting.pop() {
            match self.send_once(&group, consistency).await {
                Sent::Again(groups) => waiting.extend(groups),
                Sent::Done(Ok(outcomes)) => {
                    results.extend(group.positions.into_iter().zip(outcomes.into_iter().map(Ok)));
                }
                Sent::Done(Err(error)) => {
                    let error = with_batch_position(error, &group.positions);
                    results
                        .extend(group.positions.into_iter().map(|position| (position, Err(error.clone()))));
                }
            }
        }
        results
    }

    async fn send_once(&self, group: &Group, consistency: Consistency) -> Sent {
        let kind =
            if group.has_writes { CallKind::Write { condition_is_remembered: true } } else { CallKind::Read };
        let call = (self.call(kind, None), kind);
        let error = match self.send_batch(call, group.shard, &group.operations, consistency).await {
            Ok(outcomes) => return Sent::Done(Ok(outcomes)),
            Err(error) => error,
        };
        // The values of the gets do not fit in one response.
        if matches!(error, Error::InvalidRequest(_))
            && let Some(halves) = group.halves()
        {
            return Sent::Again(halves.into());
        }
        match (error.code(), self.cluster.ring().and_then(|ring| group.divide(&ring))) {
            (ErrorCode::RangeMoved, Some(groups)) => Sent::Again(groups),
            // The new groups get new request ids, so first make sure that the old request can never be applied.
            (ErrorCode::UnknownOutcome, Some(groups)) => match Box::pin(self.resolve(&error)).await {
                Ok(None) => Sent::Again(groups),
                Ok(Some(version)) => Sent::Done(outcomes_of_puts(group, version).ok_or(error)),
                Err(_) => Sent::Done(Err(error)),
            },
            _other => Sent::Done(Err(error)),
        }
    }
}

/// Reconstructs the results of a group that was applied at `version`. Returns `None` unless all operations are puts or
/// patches, whose only result is the version.
fn outcomes_of_puts(group: &Group, version: u64) -> Option<Vec<Outcome>> {
    use v1::operation::Operation as Wire;
    let outcome = |operation: &v1::Operation| {
        let is_put =
            matches!(operation.operation, Some(Wire::Put(_) | Wire::PutExpiring(_) | Wire::Patch(_)));
        is_put.then(|| (v1::OperationResult { version, ..Default::default() }, None))
    };
    group.operations.iter().map(outcome).collect()
}

fn is_patch(operation: &v1::Operation) -> bool {
    matches!(operation.operation, Some(v1::operation::Operation::Patch(_)))
}

/// Converts the index of a failed operation from its position in the group to its position in the caller's batch.
fn with_batch_position(mut error: Error, positions: &[usize]) -> Error {
    if let Error::ConditionFailed { operation, .. }
    | Error::AddFailed { operation, .. }
    | Error::PatchFailed { operation, .. } = &mut error
    {
        *operation = positions.get(*operation).copied().unwrap_or(*operation);
    }
    error
}
