//! Sends a request to every shard's leader, in one bundle per node, to list the locks or indexes of the cluster. A
//! shard that does not respond in time is reported as unreachable, and does not fail the listing.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt as _};
use krita_node_api::access::Caller;
use krita_node_api::context::MetaView;
use krita_node_base::failure::Failure;
use krita_proto::frame::RequestMessage;
use krita_proto::ordering::CollectTree as _;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_runtime::{Runtime, timeout};

use crate::Handles;
use crate::backend::Backend;
use crate::deadline::Deadline;
use crate::executor::{Executor, Scope, decode_reply};
use crate::index_listing::IndexLister;
use crate::lock_listing::LockLister;

/// The most shards, and the most rows of all their replies, for which one survey waits at once.
const SHARDS_AT_ONCE: usize = 4_096;
const ROWS_AT_ONCE: usize = 128 * 1_024;

/// How long one shard may take, so that unavailable shards do not use up the time of the others.
const SHARD_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The lock and index listers of one core, which all of its front ends share.
pub(super) struct Listers {
    pub(super) locks: LockLister,
    pub(super) indexes: IndexLister,
}

impl Listers {
    pub(super) fn new(handles: &Handles<'_>, backend: impl Backend + Clone + 'static) -> Self {
        Self { locks: LockLister::new(handles, backend.clone()), indexes: IndexLister::new(handles, backend) }
    }
}

/// Starts the surveys of one kind of listing, and limits their number.
pub(super) struct Surveyor {
    runtime: Runtime,
    executor: Rc<Executor>,
    backend: Box<dyn Backend>,
    meta: Rc<MetaView>,
    /// Each survey in progress holds a clone, so the reference count gives their number.
    in_progress: Rc<()>,
    in_progress_max: usize,
}

/// One listing in progress. Its requests have the node's own permissions.
pub(super) struct Survey<'a> {
    surveyor: &'a Surveyor,
    ring: Arc<ShardRing>,
    deadline: Deadline,
    _in_progress: Rc<()>,
}

impl Surveyor {
    pub(super) fn new(
        handles: &Handles<'_>,
        backend: impl Backend + 'static,
        in_progress_max: usize,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            executor: handles.executor.clone(),
            backend: Box::new(backend),
            meta: handles.meta.clone(),
            in_progress: Rc::new(()),
            in_progress_max,
        }
    }

    /// Starts a survey for a request with this timeout, whose client waits no longer than `limit`.
    pub(super) fn begin(&self, timeout_ms: u32, limit: Option<Duration>) -> Result<Survey<'_>, Failure> {
        let ring = self.backend.ring().ok_or_else(|| self.backend.not_serving())?;
        if Rc::strong_count(&self.in_progress) > self.in_progress_max {
            return Err(Failure::shed("cannot start the listing: too many are in progress; retry later"));
        }
        // A quarter of the time is left for the response to reach the client.
        let timeout = Deadline::of(&self.runtime, timeout_ms, self.executor.default_timeout(), limit);
        let deadline = Deadline::within(&self.runtime, timeout.left(&self.runtime)? * 3 / 4);
        Ok(Survey { surveyor: self, ring, deadline, _in_progress: self.in_progress.clone() })
    }
}

impl Survey<'_> {
    /// Which shard owned which hash range when the survey began.
    pub(super) fn ring(&self) -> &ShardRing {
        &self.ring
    }

    /// Returns all data shards, including those without a hash range, because a merged shard may still coordinate
    /// transactions.
    pub(super) fn all_shards(&self) -> BTreeSet<ShardNumber> {
        let state = self.surveyor.meta.state();
        let in_map = state.iter().flat_map(|state| state.map().data_shard_numbers());
        self.ring.shards().map(|(shard, _)| shard).chain(in_map).collect_tree()
    }

    /// Sends one request, with a timeout of at most `limit`. `request` builds the message, given the timeout in
    /// milliseconds.
    pub(super) async fn send<M: RequestMessage>(
        &self,
        limit: Duration,
        request: impl FnOnce(u32) -> M,
    ) -> Result<M::Reply, Failure> {
        self.send_in(Scope::Part, limit, request).await
    }

    async fn send_in<M: RequestMessage>(
        &self,
        scope: Scope<'static>,
        limit: Duration,
        request: impl FnOnce(u32) -> M,
    ) -> Result<M::Reply, Failure> {
        let Surveyor { runtime, executor, backend, .. } = self.surveyor;
        let left = self.deadline.left(runtime)?.min(limit);
        let body = request(u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)).encode_to_vec().into();
        let response = executor.execute_with_retries(&**backend, &Caller::Node, M::KIND, body, None, scope);
        decode_reply(timeout(runtime, left, response).await.map_err(|_| Failure::deadline())??)
    }

    /// Sends a request to each of these shards, and yields each shard with its reply, in any order. The reply is `None`
    /// if the request failed. `request` builds the message, given the shard and the timeout. `rows_max` is the most
    /// rows in one reply.
    pub(super) fn send_to_shards<M: RequestMessage>(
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
