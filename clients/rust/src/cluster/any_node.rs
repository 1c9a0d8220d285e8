//! Sends the requests for queries, range deletes, indexes and queues, which any node can serve.

use std::time::Duration;

use krita_proto::frame::FrameKind;
use krita_proto::ring::slice_at;

use super::Cluster;
use crate::error::Result;
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};
use crate::protocol::topology::Topology;

impl Cluster {
    /// Sends a request that is safe to repeat to the leader of a random shard, which spreads the load over nodes and
    /// cores. A request inside one hash tag goes to that tag's shard instead. It fails over like any other request.
    pub(crate) async fn run_anywhere(&self, request: Request, timeout: Option<Duration>) -> Result<Response> {
        let mut call = self.call(CallKind::Read, timeout);
        if matches!(request.kind(), FrameKind::DeleteRange | FrameKind::ChangeQueue) {
            // Use a long timeout per attempt. If an attempt times out, the keys that it deletes are missing from the
            // count.
            call = call.with_long_attempts();
        }
        let random = self.state().random.next() as u32;
        let slice_of =
            |topology: &Topology| match request.route().position_of_range(topology.ring().placement()) {
                Some(position) => slice_at(position, topology.slice_count()),
                None => 1 + random % topology.slice_count(),
            };
        let slice = self.with_topology(&mut call, slice_of).await?;
        self.run(call, CallKind::Read, slice, request).await
    }
}
