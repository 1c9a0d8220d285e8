//! Sends a request of this node straight to a shard's leader on another node. Unlike the router, this neither decodes
//! the request nor spawns a task.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_node_base::failure::Failure;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Runtime;

use crate::core::Core;
use crate::requests::ask::decode_failure;
use crate::requests::router::{RESPONSE_TIME, forward_failure, leader_lost};

impl<R: Runtime> Core<R> {
    /// The other node that leads the shard, if a replica on this core follows it.
    pub(crate) fn remote_leader(&self, shard: ShardNumber) -> Option<u32> {
        let leader = self.replicas.inspect(shard, |replica| {
            let follows = !replica.is_leader() && !replica.lifecycle().is_removing();
            replica.group().leader_node().filter(|_| follows)
        });
        leader.flatten().filter(|_| self.replication.node_removal.failure().is_none())
    }

    /// Sends a request that is safe to repeat, and returns the body of its reply.
    pub(crate) async fn send_to_leader(
        &self,
        node: u32,
        shard: ShardNumber,
        kind: FrameKind,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let sent = pin!(self.peers.forward(node, shard, kind, body, timeout + RESPONSE_TIME));
        match select(sent, pin!(self.await_new_leader(shard, node, None))).await {
            Either::Left((Ok(frame), _)) if frame.kind == FrameKind::Error => {
                Err(decode_failure(&frame.body))
            }
            Either::Left((Ok(frame), _)) => Ok(frame.body),
            Either::Left((Err(error), _)) => Err(forward_failure(node, &error, false)),
            Either::Right(_) => Err(leader_lost(node, false)),
        }
    }
}
