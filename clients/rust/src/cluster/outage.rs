//! Keeps an unavailable shard from affecting others. A transaction releases its locks as soon as one of its requests
//! meets an outage, and a call stops retrying once a shard that it needs is known to have lost its quorum.

use std::future::Future;
use std::sync::Weak;

use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::Cluster;
use crate::error::{Error, Result};
use crate::protocol::call::{Attempt, Call, Retry};
use crate::protocol::message::Request;
use crate::protocol::topology::Topology;
use crate::throttle::Load;

/// A transaction, as its requests see it.
pub(crate) trait LockHolder: Send + Sync {
    /// Called before a request waits for an unavailable shard.
    fn on_outage(&self);
}

tokio::task_local! {
    static HOLDER: Option<Weak<dyn LockHolder>>;
}

/// Runs `future`, whose requests report their outages to `holder`.
pub(crate) fn on_behalf_of<F: Future>(
    holder: Weak<dyn LockHolder>,
    future: F,
) -> impl Future<Output = F::Output> {
    HOLDER.scope(Some(holder), future)
}

/// Passes the running task's holder to a future that another task will run.
pub(crate) fn inherit_holder<F: Future>(future: F) -> impl Future<Output = F::Output> {
    HOLDER.scope(holder(), future)
}

fn holder() -> Option<Weak<dyn LockHolder>> {
    HOLDER.try_with(Clone::clone).ok().flatten()
}

impl Cluster {
    /// Like [`Cluster::after_failure`], for a request to a shard.
    pub(super) async fn after_shard_failure(
        &self,
        call: &mut Call,
        attempt: Attempt,
        load: Load,
        slice: u32,
        request: &Request,
    ) -> Result<Retry> {
        if load == Load::Overloaded || !is_outage(&attempt) {
            return self.after_failure(call, attempt, load).await;
        }
        if let Some(holder) = holder().and_then(|holder| holder.upgrade()) {
            holder.on_outage();
        }
        // A node must have had its say: it needs no quorum for a stale read, or for the outcome of an earlier commit.
        let is_refused = matches!(attempt, Attempt::Refused(_));
        // This refreshes the map, so that the call does not fail for an outage that has ended.
        let retry = self.after_failure(call, attempt, load).await?;
        let lost = self.state().topology.as_ref().and_then(|map| lost_shard(map, slice, request));
        let Some(shard) = lost.filter(|_| is_refused) else { return Ok(retry) };
        let message =
            format!("shard {shard} has no quorum, because too many of its nodes are down: start them");
        Err(call.final_error(Error::new(ErrorCode::Unavailable, message)))
    }
}

/// Whether an attempt has found no leader. A redirect, a wait for a lock and overload all show that there is one.
fn is_outage(attempt: &Attempt) -> bool {
    match attempt {
        Attempt::Refused(error) => {
            let names_leader = error.message.hint.is_some_and(|hint| hint.node_number != 0);
            error.code == ErrorCode::Unavailable || (error.code == ErrorCode::NotLeader && !names_leader)
        }
        Attempt::NotSent(_) | Attempt::Lost(_) | Attempt::TimedOut => true,
    }
}

/// A lost shard that the request cannot do without. Long polls and admin requests are meant to outlast an outage.
fn lost_shard(map: &Topology, slice: u32, request: &Request) -> Option<u32> {
    let (ring, addressed) = (map.ring(), request.route().shard(map.ring(), slice));
    let of_range = || -> Vec<u32> {
        match request.route().position_of_range(ring.placement()) {
            Some(position) => vec![ring.shard_at(position)],
            None => ring.shards().map(|(shard, _)| shard).collect(),
        }
    };
    let needed = match request {
        _ if request.takes_any() || request.wait_ms() != 0 => return None,
        // The follower of a standby would have to begin its load again.
        Request::Transact(transact) if transact.standby_epoch != 0 => return None,
        Request::Transact(transact) => {
            let keys = transact.operations.iter().filter_map(v1::Operation::key);
            keys.map(|key| ring.shard_of(key)).chain([addressed]).collect()
        }
        // The views of a snapshot need no quorum.
        Request::Query(query) if query.snapshot.is_none() => of_range(),
        Request::DeleteRange(_) => of_range(),
        Request::Get(_) | Request::Put(_) | Request::Delete(_) | Request::Scan(_) | Request::Acquire(_) => {
            vec![addressed]
        }
        // The parts of a bundle fail one by one.
        Request::Batch(batch) if batch.parts.is_empty() => vec![addressed],
        _ => return None,
    };
    // The client never contacts the other shards of a request, so it has no evidence about them. It needs none if one
    // of the shards is with the majority, because no side of a partition then has them all.
    let needs_majority = needed.iter().any(|shard| !map.is_reported_lost(*shard));
    needed.into_iter().find(|shard| map.is_lost(*shard) || (needs_majority && map.is_reported_lost(*shard)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::Timestamp;

    /// Nodes 1 and 2 of five are dead. Shard 1 needs them, and shard 2 does not.
    fn map() -> Topology {
        let sighting = |node_number: u32| {
            let state = if node_number <= 2 { "dead" } else { "alive" }.to_owned();
            v1::NodeSighting { node_number, state, for_ms: 60_000, ..Default::default() }
        };
        let place = |shard, nodes| v1::ShardPlace { shard, nodes, ..Default::default() };
        let status = v1::ClusterStatusReply {
            members: (1..=5).map(|node_number| v1::Member { node_number, ..Default::default() }).collect(),
            shards: vec![place(1, vec![1, 2, 3]), place(2, vec![3, 4, 5])],
            sightings: (1..=5).map(sighting).collect(),
            ..Default::default()
        };
        Topology::new(&status).unwrap()
    }

    #[test]
    fn query_needs_shards_that_the_client_has_not_contacted() {
        let lost = |query: v1::Query| lost_shard(&map(), 2, &Request::Query(Box::new(query)));
        assert_eq!(lost(v1::Query::default()), Some(1));
        assert_eq!(lost(v1::Query { consistency: v1::Consistency::Any as i32, ..Default::default() }), None);
        assert_eq!(lost(v1::Query { snapshot: Some(Default::default()), ..Default::default() }), None);
    }

    #[test]
    fn acquire_fails_fast_unless_it_waits() {
        let acquire = |wait_ms| Request::Acquire(v1::Acquire { wait_ms, ..Default::default() });
        let mut map = map();
        assert_eq!(lost_shard(&map, 1, &acquire(0)), None, "the client may reach the nodes");
        map.failed(1, Timestamp(0));
        map.failed(2, Timestamp(0));
        assert_eq!([0, 1_000].map(|wait_ms| lost_shard(&map, 1, &acquire(wait_ms))), [Some(1), None]);
    }
}
