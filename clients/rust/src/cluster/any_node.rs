//! Sends the requests for queries, range deletes, indexes and queues, which any node can serve. Detects a node that is
//! too old to support them.

use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::ring::slice_at;
use krita_proto::v1;

use super::Cluster;
use crate::core::call::CallKind;
use crate::core::message::{Request, Response};
use crate::core::topology::Topology;
use crate::error::{Error, Result};

/// The timeout of the probe that distinguishes an older node from an invalid request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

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
        match self.run(call, CallKind::Read, slice, request).await {
            Err(error) => Err(self.explain_rejection(slice, error).await),
            response => response,
        }
    }

    /// Replaces the error with a clearer one if the node is too old for queries, patches and indexes. An old node
    /// rejects them with the same code that a newer node uses for a malformed request. A probe request that is always
    /// valid distinguishes the two cases.
    pub(crate) async fn explain_rejection(&self, slice: u32, error: Error) -> Error {
        if !matches!(error, Error::InvalidRequest(_)) {
            return error;
        }
        // The probe names an index that probably does not exist, so that the node need not contact any shard.
        let probe = Request::ListIndexes(v1::ListIndexes { name: "probe".to_owned(), timeout_ms: 0 });
        let call = self.call(CallKind::Read, Some(PROBE_TIMEOUT));
        // Boxed, so that the futures of successful calls stay small.
        match Box::pin(self.run(call, CallKind::Read, slice, probe)).await {
            Err(Error::InvalidRequest(_)) => Error::new(
                ErrorCode::NotReady,
                "the node's release has no queries, reverse scans, counts, range deletes, patches or indexes: \
                 upgrade every node",
            ),
            Ok(_) | Err(_) => error,
        }
    }
}
