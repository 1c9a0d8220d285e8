//! Keeps an unavailable shard from affecting others. A transaction releases its locks as soon as one of its requests
//! meets an outage, and a call stops retrying once a shard that it needs is known to have lost its quorum.

use std::future::Future;
use std::sync::Weak;

use krita_proto::error::ErrorCode;

use super::Cluster;
use crate::core::call::{Attempt, Call, Retry};
use crate::core::message::Request;
use crate::core::routing::shard_for;
use crate::core::topology::Topology;
use crate::error::{Error, Result};
use crate::v1;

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
        slice: u32,
        request: &Request,
    ) -> Result<Retry> {
        if !is_outage(&attempt) {
            return self.after_failure(call, attempt).await;
        }
        if let Some(holder) = holder().and_then(|holder| holder.upgrade()) {
            holder.on_outage();
        }
        // A node must have had its say: it needs no quorum for a stale read, or for the outcome of an earlier commit.
        let is_refused = matches!(attempt, Attempt::Refused(_));
        // This refreshes the map, so that the call does not fail for an outage that has ended.
        let retry = self.after_failure(call, attempt).await?;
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
    let operations = match request {
        _ if request.takes_any() => return None,
        Request::Transact(transact) => &transact.operations[..],
        Request::Get(_) | Request::Put(_) | Request::Delete(_) | Request::Scan(_) => &[],
        // The parts of a bundle fail one by one.
        Request::Batch(batch) if batch.parts.is_empty() => &[],
        _ => return None,
    };
    let participants = operations.iter().filter_map(v1::Operation::key).map(|key| map.ring().shard_of(key));
    participants.chain([shard_for(map.ring(), slice, request)]).find(|shard| map.is_lost(*shard))
}
