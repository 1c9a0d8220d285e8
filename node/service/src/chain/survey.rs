//! Sends a request to every shard's leader, in one bundle per node, to list the locks or indexes of the cluster. A
//! shard that does not respond in time is reported as unreachable, and does not fail the listing.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_proto::frame::RequestMessage;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_runtime::timeout;

use super::{Chain, Scope};
use crate::backend::{Backend, decode_reply};
use crate::deadline::Deadline;

/// The most shards, and the most rows of all their replies, for which one survey waits at once.
const SHARDS_AT_ONCE: usize = 4_096;
const ROWS_AT_ONCE: usize = 128 * 1_024;

/// How long one shard may take, so that unavailable shards do not use up the time of the others.
const SHARD_TIMEOUT: Duration = Duration::from_millis(1_500);

/// One listing in progress. Its requests have the node's own permissions.
pub(super) struct Survey<'a> {
    chain: &'a Rc<Chain>,
    backend: &'a dyn Backend,
    ring: Arc<ShardRing>,
    deadline: Deadline,
    _in_progress: Rc<()>,
}

impl<'a> Survey<'a> {
    /// Starts a survey for a request with this deadline, unless too many others hold a clone of `in_progress`.
    pub(super) fn begin(
        chain: &'a Rc<Chain>,
        backend: &'a dyn Backend,
        deadline: Deadline,
        in_progress: &Rc<()>,
        in_progress_max: usize,
    ) -> Result<Self, Failure> {
        let ring = backend.ring().ok_or_else(|| backend.not_serving())?;
        if Rc::strong_count(in_progress) > in_progress_max {
            return Err(Failure::shed("cannot start the listing: too many are in progress; retry later"));
        }
        // A quarter of the time is left for the response to reach the client.
        let deadline = Deadline::within(&chain.runtime, deadline.left(&chain.runtime)? * 3 / 4);
        Ok(Self { chain, backend, ring, deadline, _in_progress: in_progress.clone() })
    }

    /// Which shard owned which hash range when the survey began.
    pub(super) fn ring(&self) -> &ShardRing {
        &self.ring
    }

    /// Returns all data shards, including those without a hash range, because a merged shard may still coordinate
    /// transactions.
    pub(super) fn all_shards(&self) -> BTreeSet<ShardNumber> {
        let state = self.chain.meta.state();
        let in_map = state.iter().flat_map(|state| state.map().data_shard_numbers());
        self.ring.shards().map(|(shard, _)| shard).chain(in_map).collect_tree()
    }

    /// Sends one request, with a timeout of at most `limit`. `request` builds the message, given the timeout in
    /// milliseconds.
    pub(super) async fn send<M: RequestMessage + Into<Message>>(
        &self,
        limit: Duration,
        request: impl FnOnce(u32) -> M,
    ) -> Result<M::Reply, Failure> {
        self.send_in(Scope::Part, limit, request).await
    }

    async fn send_in<M: RequestMessage + Into<Message>>(
        &self,
        scope: Scope<'static>,
        limit: Duration,
        request: impl FnOnce(u32) -> M,
    ) -> Result<M::Reply, Failure> {
        let runtime = &self.chain.runtime;
        let left = self.deadline.left(runtime)?.min(limit);
        let message = request(u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1));
        let request = Request::new(Caller::Node, message);
        let response = self.chain.execute_for_node(self.backend, &request, scope);
        decode_reply(timeout(runtime, left, response).await.map_err(|_| Failure::deadline())??)
    }

    /// Sends a request to each of these shards, and yields each shard with its reply, in any order. The reply is `None`
    /// if the request failed. `request` builds the message, given the shard and the timeout. `rows_max` is the most
    /// rows in one reply.
    pub(super) fn send_to_shards<M: RequestMessage + Into<Message>>(
        &self,
        shards: BTreeSet<ShardNumber>,
        rows_max: usize,
        request: impl Fn(ShardNumber, u32) -> M + Copy,
    ) -> impl Stream<Item = (ShardNumber, Option<M::Reply>)> {
        let send = move |shard| async move {
            (
                shard,
                self.send_in(Scope::FanOut, SHARD_TIMEOUT, |timeout_ms| request(shard, timeout_ms))
                    .await
                    .ok(),
            )
        };
        stream::iter(shards)
            .map(send)
            .buffer_unordered((ROWS_AT_ONCE / rows_max.max(1)).clamp(1, SHARDS_AT_ONCE))
    }
}
