//! The methods of [`Request`] and [`Response`]. Macros define those that treat every variant alike.

use bytes::BytesMut;
use krita_proto::frame::{self, Flags, Frame, FrameError, FrameKind};
use krita_proto::routing::WAIT_MS_MAX;
use krita_proto::v1;
use prost::Message as _;

use super::message::{Request, Response};
use super::routing::{Operations, Route};

macro_rules! requests {
    (timed: [$($timed:ident),*], untimed: [$($untimed:ident),*]) => {
        impl Request {
            /// The request's frame kind.
            pub fn kind(&self) -> FrameKind {
                match self {
                    $(Self::$timed(_) => FrameKind::$timed,)*
                    $(Self::$untimed(_) => FrameKind::$untimed,)*
                }
            }

            /// Appends the request's frame to `outgoing`.
            pub fn encode(&self, outgoing: &mut BytesMut, correlation: u64) -> Result<(), FrameError> {
                match self {
                    $(Self::$timed(it) => frame::encode::<v1::$timed>(outgoing, Flags::NONE, correlation, it),)*
                    $(Self::$untimed(it) => frame::encode::<v1::$untimed>(outgoing, Flags::NONE, correlation, it),)*
                }
            }

            /// The size of the body in bytes, without the request id and timeouts that are added when it is sent.
            pub fn bytes(&self) -> usize {
                match self {
                    $(Self::$timed(message) => message.encoded_len(),)*
                    $(Self::$untimed(message) => message.encoded_len(),)*
                }
            }

            /// Sets the server-side timeout in milliseconds. Has no effect on status requests and bundles.
            pub fn set_timeout_ms(&mut self, milliseconds: u32) {
                match self {
                    $(Self::$timed(message) => message.timeout_ms = milliseconds,)*
                    $(Self::$untimed(_))|* => {}
                }
            }
        }
    };
}

macro_rules! responses {
    ($($name:ident: $reply:ident),*) => {
        #[allow(clippy::useless_conversion, reason = "only the large replies are boxed")]
        impl Response {
            /// Decodes the response in a frame, which must be of kind `expected`.
            pub(crate) fn decode(expected: FrameKind, frame: &Frame) -> Result<Self, FrameError> {
                match expected {
                    $(FrameKind::$reply => frame.decode::<v1::$reply>().map(|it| Self::$name(it.into())),)*
                    other => unreachable!("no client request has a {other} response"),
                }
            }
        }
    };
}

requests! {
    timed: [
        Put, Delete, Get, Batch, Transact, Settle, Moment, Scan, Verify, ClusterRead, ClusterChange,
        ShardOrder, ListLocks, Acquire, Wait, Watch, Query, DeleteRange, ListIndexes, VerifyIndex,
        ReceiveJobs, ListQueues, PeekJobs, ChangeQueue, GetJob, BackupStep
    ],
    untimed: [ClusterStatus, NodeStatus, Scrub, NodeOrder, Bundle]
}

responses! {
    Write: WriteReply, Get: GetReply, Batch: BatchReply, Transact: TransactReply, Settle: SettleReply,
    Moment: MomentReply, Scan: ScanReply, ClusterStatus: ClusterStatusReply, NodeStatus: NodeStatusReply,
    Verify: VerifyReply, Scrub: ScrubReply, ClusterRead: ClusterReadReply,
    ClusterChange: ClusterChangeReply, ShardView: ShardView, NodeOrder: NodeOrderReply,
    ListLocks: ListLocksReply, Acquire: AcquireReply, Watch: WatchReply, Query: QueryReply,
    DeleteRange: DeleteRangeReply, ListIndexes: ListIndexesReply, VerifyIndex: VerifyIndexReply,
    ReceiveJobs: ReceiveJobsReply, ListQueues: ListQueuesReply, PeekJobs: PeekJobsReply,
    ChangeQueue: ChangeQueueReply, Bundle: BundleReply, GetJob: GetJobReply,
    BackupStep: BackupStepReply
}

impl Request {
    /// Sets the request id that makes a write safe to retry. Has no effect on a read.
    pub fn set_request_id(&mut self, id: v1::RequestId) {
        if let Self::Put(v1::Put { request_id, .. })
        | Self::Delete(v1::Delete { request_id, .. })
        | Self::Batch(v1::Batch { request_id, .. })
        | Self::Transact(v1::Transact { request_id, .. })
        | Self::Acquire(v1::Acquire { request_id, .. }) = self
        {
            *request_id = Some(id);
        }
    }

    /// Requests a latency trace. Returns `false` if this request type does not support tracing.
    pub fn set_trace(&mut self) -> bool {
        match self {
            Self::Put(message) => message.trace = true,
            Self::Delete(message) => message.trace = true,
            Self::Get(message) => message.trace = true,
            Self::Batch(message) => message.trace = true,
            Self::Transact(message) => message.trace = true,
            _ => return false,
        }
        true
    }

    /// Whether any replica may serve the request.
    pub fn takes_any(&self) -> bool {
        let consistency = match self {
            Self::Get(message) => message.consistency,
            Self::Batch(message) => message.consistency,
            Self::Scan(message) => message.consistency,
            Self::Query(message) => message.consistency,
            _ => return false,
        };
        consistency == v1::Consistency::Any as i32
    }

    /// How long the node may hold the request before it responds, in milliseconds. Unless this is 0, the
    /// request is a long poll: see [`Call::with_wait`](crate::protocol::call::Call::with_wait).
    pub fn wait_ms(&self) -> u32 {
        WAIT_MS_MAX.min(match self {
            Self::Acquire(message) => message.wait_ms,
            Self::Wait(message) => message.wait_ms,
            Self::ReceiveJobs(message) => message.wait_ms,
            Self::Watch(message) => message.wait_ms,
            _ => 0,
        })
    }

    /// Sets how long a long poll waits, in milliseconds. Has no effect on other requests.
    pub fn set_wait_ms(&mut self, milliseconds: u32) {
        match self {
            Self::Acquire(message) => message.wait_ms = milliseconds,
            Self::Wait(message) => message.wait_ms = milliseconds,
            Self::ReceiveJobs(message) => message.wait_ms = milliseconds,
            Self::Watch(message) => message.wait_ms = milliseconds,
            _ => {}
        }
    }

    /// The fields that select the request's shard.
    #[inline]
    pub fn route(&self) -> Route<'_> {
        match self {
            Self::Put(v1::Put { key, .. })
            | Self::Delete(v1::Delete { key, .. })
            | Self::Get(v1::Get { key, .. })
            | Self::Acquire(v1::Acquire { key, .. })
            | Self::Wait(v1::Wait { key, .. }) => Route::Key(key),
            Self::Settle(v1::Settle { key, position: None, .. }) if !key.is_empty() => Route::Key(key),
            Self::Transact(v1::Transact { position, .. }) | Self::Settle(v1::Settle { position, .. }) => {
                Route::Position(*position)
            }
            Self::Batch(v1::Batch { shard, hash_range, operations, .. }) => {
                let operations = Operations(operations);
                Route::Batch { slice: *shard, range: hash_range.as_ref(), operations }
            }
            Self::Scan(it) => Route::Scan { range: it.hash_range.as_ref(), of_snapshot: it.of_moment },
            Self::Watch(it) => Route::Watch { start: &it.start, end: &it.end },
            Self::Query(it) => Route::Range { start: &it.start, end: &it.end, prefix: &it.prefix },
            Self::DeleteRange(it) => Route::Range { start: &it.start, end: &it.end, prefix: &it.prefix },
            Self::Moment(it) => Route::Range { start: &it.start, end: &it.end, prefix: &[] },
            Self::Verify(v1::Verify { shard, .. })
            | Self::ShardOrder(v1::ShardOrder { shard, .. })
            | Self::VerifyIndex(v1::VerifyIndex { shard, .. }) => Route::Shard(*shard),
            Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ListLocks(_)
            | Self::ListIndexes(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::GetJob(_)
            | Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Scrub(_)
            | Self::NodeOrder(_)
            | Self::Bundle(_) => Route::Position(None),
            Self::BackupStep(step) => Route::of_backup_step(step),
        }
    }

    /// Corrects the slice of a batch that was planned before the map had hash tags, if its keys still share one.
    /// Returns the new slice.
    pub fn relocate(&mut self, ring: &krita_proto::ring::Ring) -> Option<u32> {
        let slice = self.route().corrected_slice(ring)?;
        let Self::Batch(batch) = self else { return None };
        batch.shard = slice;
        Some(slice)
    }
}

impl Response {
    /// The timings that the nodes reported, if a trace was requested.
    pub fn trace(&self) -> &[v1::TraceStep] {
        match self {
            Self::Write(reply) => &reply.trace,
            Self::Get(reply) => &reply.trace,
            Self::Batch(reply) => &reply.trace,
            Self::Transact(reply) => &reply.trace,
            _ => &[],
        }
    }

    /// Whether the write with this response reached the log, and so registered its session. An acquire reaches
    /// the log only if it is granted.
    pub fn registers_session(&self) -> bool {
        !matches!(self, Self::Acquire(v1::AcquireReply { acquired: false, .. }))
    }

    /// The shard's leader, if the response identifies it. The response to a read that any replica may serve
    /// names no leader.
    pub fn served_by(&self) -> Option<&v1::ServedBy> {
        match self {
            Self::Write(reply) => reply.served_by.as_ref(),
            Self::Get(reply) => reply.served_by.as_ref().filter(|_| !reply.stale),
            Self::Batch(reply) => reply.served_by.as_ref().filter(|_| !reply.stale),
            Self::Transact(reply) => reply.served_by.as_ref(),
            Self::Settle(reply) => reply.served_by.as_ref(),
            Self::Moment(reply) => reply.served_by.as_ref(),
            Self::Scan(reply) => reply.served_by.as_ref().filter(|_| !reply.stale && !reply.held),
            Self::ShardView(reply) => reply.served_by.as_ref(),
            Self::Acquire(reply) => reply.served_by.as_ref(),
            // The others name no leader of a data shard. The client does not track the meta group's leader.
            _ => None,
        }
    }
}
