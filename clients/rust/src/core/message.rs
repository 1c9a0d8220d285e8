//! Request and response types, and the limits that the client checks before sending.

use bytes::BytesMut;
use krita_proto::error::ErrorCode;
use krita_proto::frame::{self, Flags, Frame, FrameError, FrameKind};
use krita_proto::routing::{KEY_BYTES_MAX, VALUE_BYTES_MAX, WAIT_MS_MAX};
use krita_proto::v1::{BackupStepReply, GetJobReply, ReceiveJobsExtended, TransactExtended, WatchExtended};

use super::envelope;
use crate::error::{Detail, Error, Result};
use crate::types::Condition;
use crate::v1;

/// One request.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    /// Writes one key.
    Put(v1::Put),
    /// Deletes one key.
    Delete(v1::Delete),
    /// Reads one key.
    Get(v1::Get),
    /// Runs several operations on one shard.
    Batch(v1::Batch),
    /// Commits a transaction across shards.
    Transact(v1::Transact),
    /// Resolves a write whose outcome is unknown.
    Settle(v1::Settle),
    /// Takes a snapshot of all shards.
    Moment(v1::TakeSnapshot),
    /// Reads one page of a shard's keys.
    Scan(v1::Scan),
    /// Reads the members and the shard map.
    ClusterStatus(v1::ClusterStatus),
    /// Reads the node's status.
    NodeStatus(v1::NodeStatus),
    /// Compares the replicas of a shard.
    Verify(v1::Verify),
    /// Starts a scrub of the node's data.
    Scrub(v1::Scrub),
    /// Reads the cluster metadata.
    ClusterRead(v1::ClusterRead),
    /// Changes the cluster metadata.
    ClusterChange(v1::ClusterChange),
    /// Changes or lists a shard's replicas. It is safe to retry.
    ShardOrder(v1::ShardCommand),
    /// Instructs a node to create a cluster, join one, or erase itself.
    NodeOrder(v1::NodeCommand),
    /// Lists the oldest locks of all shards.
    ListLocks(v1::ListLocks),
    /// Acquires a lease, waiting for its turn.
    Acquire(v1::Acquire),
    /// Reads one key once its version has changed.
    Wait(v1::Wait),
    /// Reads the next changes to a range of keys.
    Watch(v1::Watch),
    /// Reads one page of a range across all shards.
    Query(Box<v1::Query>),
    /// Deletes one batch of keys from a range. It is safe to retry.
    DeleteRange(v1::DeleteRange),
    /// Lists the secondary indexes.
    ListIndexes(v1::ListIndexes),
    /// Checks one batch of a shard's keys against an index.
    VerifyIndex(v1::VerifyIndex),
    /// Claims jobs of a queue, once there are any.
    ReceiveJobs(v1::ReceiveJobs),
    /// Lists queues with their settings and counts.
    ListQueues(v1::ListQueues),
    /// Reads jobs without claiming them.
    PeekJobs(v1::PeekJobs),
    /// Configures, redrives or purges a queue. It is safe to retry.
    ChangeQueue(v1::ChangeQueue),
    /// Carries requests for several shards of one node; see [`krita_proto::bundle`].
    Bundle(v1::Bundle),
}

impl Request {
    /// The request's frame kind.
    pub fn kind(&self) -> FrameKind {
        match self {
            Self::Put(_) => FrameKind::Put,
            Self::Delete(_) => FrameKind::Delete,
            Self::Get(_) => FrameKind::Get,
            Self::Batch(_) => FrameKind::Batch,
            Self::Transact(_) => FrameKind::Transact,
            Self::Settle(_) => FrameKind::Settle,
            Self::Moment(_) => FrameKind::Moment,
            Self::Scan(_) => FrameKind::Scan,
            Self::ClusterStatus(_) => FrameKind::ClusterStatus,
            Self::NodeStatus(_) => FrameKind::NodeStatus,
            Self::Verify(_) => FrameKind::Verify,
            Self::Scrub(_) => FrameKind::Scrub,
            Self::ClusterRead(_) => FrameKind::ClusterRead,
            Self::ClusterChange(_) => FrameKind::ClusterChange,
            Self::ShardOrder(_) => FrameKind::ShardOrder,
            Self::NodeOrder(_) => FrameKind::NodeOrder,
            Self::ListLocks(_) => FrameKind::ListLocks,
            Self::Acquire(_) => FrameKind::Acquire,
            Self::Wait(_) => FrameKind::Wait,
            Self::Watch(_) => FrameKind::Watch,
            Self::Query(_) => FrameKind::Query,
            Self::DeleteRange(_) => FrameKind::DeleteRange,
            Self::ListIndexes(_) => FrameKind::ListIndexes,
            Self::VerifyIndex(_) => FrameKind::VerifyIndex,
            Self::ReceiveJobs(_) => FrameKind::ReceiveJobs,
            Self::ListQueues(_) => FrameKind::ListQueues,
            Self::PeekJobs(_) => FrameKind::PeekJobs,
            Self::ChangeQueue(_) => FrameKind::ChangeQueue,
            Self::Bundle(_) => envelope::content(self).map_or(FrameKind::Bundle, |(kind, _)| kind),
        }
    }

    /// Appends the request's frame to `outgoing`.
    pub fn encode(&self, outgoing: &mut BytesMut, correlation: u64) -> Result<(), FrameError> {
        match self {
            Self::Put(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Delete(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Get(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Batch(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Transact(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Settle(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Moment(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Scan(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ClusterStatus(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::NodeStatus(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Verify(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Scrub(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ClusterRead(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ClusterChange(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ShardOrder(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::NodeOrder(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ListLocks(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Acquire(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Wait(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Watch(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Query(message) => frame::encode(outgoing, Flags::NONE, correlation, &**message),
            Self::DeleteRange(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ListIndexes(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::VerifyIndex(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ReceiveJobs(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ListQueues(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::PeekJobs(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::ChangeQueue(message) => frame::encode(outgoing, Flags::NONE, correlation, message),
            Self::Bundle(message) => match envelope::content(self) {
                Some((kind, body)) => frame::encode_body(outgoing, kind, Flags::NONE, correlation, body),
                None => frame::encode(outgoing, Flags::NONE, correlation, message),
            },
        }
    }

    /// The size of the body in bytes, without the request id and timeouts that are added when it is sent.
    pub fn bytes(&self) -> usize {
        fn of<M: frame::FrameMessage>(message: &M) -> usize {
            message.encoded_len()
        }
        match self {
            Self::Put(message) => of(message),
            Self::Delete(message) => of(message),
            Self::Get(message) => of(message),
            Self::Batch(message) => of(message),
            Self::Transact(message) => of(message),
            Self::Settle(message) => of(message),
            Self::Moment(message) => of(message),
            Self::Scan(message) => of(message),
            Self::ClusterStatus(message) => of(message),
            Self::NodeStatus(message) => of(message),
            Self::Verify(message) => of(message),
            Self::Scrub(message) => of(message),
            Self::ClusterRead(message) => of(message),
            Self::ClusterChange(message) => of(message),
            Self::ShardOrder(message) => of(message),
            Self::NodeOrder(message) => of(message),
            Self::ListLocks(message) => of(message),
            Self::Acquire(message) => of(message),
            Self::Wait(message) => of(message),
            Self::Watch(message) => of(message),
            Self::Query(message) => of(&**message),
            Self::DeleteRange(message) => of(message),
            Self::ListIndexes(message) => of(message),
            Self::VerifyIndex(message) => of(message),
            Self::ReceiveJobs(message) => of(message),
            Self::ListQueues(message) => of(message),
            Self::PeekJobs(message) => of(message),
            Self::ChangeQueue(message) => of(message),
            Self::Bundle(message) => of(message),
        }
    }

    /// Sets the request id that makes a write safe to retry. Has no effect on a read.
    pub fn set_request_id(&mut self, id: v1::RequestId) {
        match self {
            Self::Put(message) => message.request_id = Some(id),
            Self::Delete(message) => message.request_id = Some(id),
            Self::Batch(message) => message.request_id = Some(id),
            Self::Transact(message) => message.request_id = Some(id),
            Self::Acquire(message) => message.request_id = Some(id),
            Self::Bundle(_) => envelope::update(self, |it: &mut TransactExtended| it.request_id = Some(id)),
            Self::Get(_)
            | Self::Wait(_)
            | Self::Watch(_)
            | Self::Query(_)
            | Self::DeleteRange(_)
            | Self::ListIndexes(_)
            | Self::VerifyIndex(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::Settle(_)
            | Self::Moment(_)
            | Self::Scan(_)
            | Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Verify(_)
            | Self::Scrub(_)
            | Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ShardOrder(_)
            | Self::ListLocks(_)
            | Self::NodeOrder(_) => {}
        }
    }

    /// Requests a latency trace. Returns `false` if this request type does not support tracing.
    pub fn set_trace(&mut self) -> bool {
        let trace = match self {
            Self::Put(message) => &mut message.trace,
            Self::Delete(message) => &mut message.trace,
            Self::Get(message) => &mut message.trace,
            Self::Batch(message) => &mut message.trace,
            Self::Transact(message) => &mut message.trace,
            Self::Scan(_)
            | Self::Settle(_)
            | Self::Moment(_)
            | Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Verify(_)
            | Self::Scrub(_)
            | Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ShardOrder(_)
            | Self::ListLocks(_)
            | Self::Acquire(_)
            | Self::Wait(_)
            | Self::Watch(_)
            | Self::Query(_)
            | Self::DeleteRange(_)
            | Self::ListIndexes(_)
            | Self::VerifyIndex(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::Bundle(_)
            | Self::NodeOrder(_) => return false,
        };
        *trace = true;
        true
    }

    /// Whether any replica may serve the request.
    pub fn takes_any(&self) -> bool {
        let consistency = match self {
            Self::Get(message) => message.consistency,
            Self::Batch(message) => message.consistency,
            Self::Scan(message) => message.consistency,
            Self::Query(message) => message.consistency,
            Self::Put(_)
            | Self::Delete(_)
            | Self::Transact(_)
            | Self::Settle(_)
            | Self::Moment(_)
            | Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Verify(_)
            | Self::Scrub(_)
            | Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ShardOrder(_)
            | Self::ListLocks(_)
            | Self::Acquire(_)
            | Self::Wait(_)
            | Self::Watch(_)
            | Self::DeleteRange(_)
            | Self::ListIndexes(_)
            | Self::VerifyIndex(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::Bundle(_)
            | Self::NodeOrder(_) => return false,
        };
        consistency == v1::Consistency::Any as i32
    }

    /// How long the node may hold the request before it responds, in milliseconds. Unless this is 0, the request is a
    /// long poll: see [`Call::with_wait`](crate::core::call::Call::with_wait).
    pub fn wait_ms(&self) -> u32 {
        if let Self::Acquire(v1::Acquire { wait_ms, .. })
        | Self::Wait(v1::Wait { wait_ms, .. })
        | Self::ReceiveJobs(v1::ReceiveJobs { wait_ms, .. })
        | Self::Watch(v1::Watch { wait_ms, .. }) = self
        {
            return WAIT_MS_MAX.min(*wait_ms);
        }
        let of_receive = envelope::open(self).map(|it: ReceiveJobsExtended| it.wait_ms);
        let wait_ms = of_receive.or_else(|| envelope::open(self).map(|it: WatchExtended| it.wait_ms));
        WAIT_MS_MAX.min(wait_ms.unwrap_or(0))
    }

    /// Sets how long a long poll waits, in milliseconds. Has no effect on other requests.
    pub fn set_wait_ms(&mut self, milliseconds: u32) {
        if let Self::Acquire(v1::Acquire { wait_ms, .. })
        | Self::Wait(v1::Wait { wait_ms, .. })
        | Self::ReceiveJobs(v1::ReceiveJobs { wait_ms, .. })
        | Self::Watch(v1::Watch { wait_ms, .. }) = self
        {
            *wait_ms = milliseconds;
        }
        envelope::update(self, |it: &mut ReceiveJobsExtended| it.wait_ms = milliseconds);
        envelope::update(self, |it: &mut WatchExtended| it.wait_ms = milliseconds);
    }

    /// Sets the server-side timeout in milliseconds. Has no effect on status requests and bundles.
    pub fn set_timeout_ms(&mut self, milliseconds: u32) {
        match self {
            Self::Put(message) => message.timeout_ms = milliseconds,
            Self::Delete(message) => message.timeout_ms = milliseconds,
            Self::Get(message) => message.timeout_ms = milliseconds,
            Self::Batch(message) => message.timeout_ms = milliseconds,
            Self::Transact(message) => message.timeout_ms = milliseconds,
            Self::Settle(message) => message.timeout_ms = milliseconds,
            Self::Moment(message) => message.timeout_ms = milliseconds,
            Self::Scan(message) => message.timeout_ms = milliseconds,
            Self::Verify(message) => message.timeout_ms = milliseconds,
            Self::ClusterRead(message) => message.timeout_ms = milliseconds,
            Self::ClusterChange(message) => message.timeout_ms = milliseconds,
            Self::ShardOrder(message) => message.timeout_ms = milliseconds,
            Self::ListLocks(message) => message.timeout_ms = milliseconds,
            Self::Acquire(message) => message.timeout_ms = milliseconds,
            Self::Wait(message) => message.timeout_ms = milliseconds,
            Self::Watch(message) => message.timeout_ms = milliseconds,
            Self::Query(message) => message.timeout_ms = milliseconds,
            Self::DeleteRange(message) => message.timeout_ms = milliseconds,
            Self::ListIndexes(message) => message.timeout_ms = milliseconds,
            Self::VerifyIndex(message) => message.timeout_ms = milliseconds,
            Self::ReceiveJobs(message) => message.timeout_ms = milliseconds,
            Self::ListQueues(message) => message.timeout_ms = milliseconds,
            Self::PeekJobs(message) => message.timeout_ms = milliseconds,
            Self::ChangeQueue(message) => message.timeout_ms = milliseconds,
            Self::ClusterStatus(_) | Self::NodeStatus(_) | Self::Scrub(_) | Self::NodeOrder(_) => {}
            Self::Bundle(_) => envelope::set_timeout_ms(self, milliseconds),
        }
    }
}

/// A successful response.
#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    /// The response to a put or a delete.
    Write(v1::WriteReply),
    /// The response to a get or a wait.
    Get(v1::GetReply),
    /// The response to a batch.
    Batch(v1::BatchReply),
    /// The response to a transaction.
    Transact(v1::TransactReply),
    /// The response to a request that resolves an unknown outcome.
    Settle(v1::SettleReply),
    /// The response to a snapshot request.
    Moment(v1::TakeSnapshotReply),
    /// The response to a scan.
    Scan(v1::ScanReply),
    /// The response to a cluster status request.
    ClusterStatus(v1::ClusterStatusReply),
    /// The response to a node status request.
    NodeStatus(Box<v1::NodeStatusReply>),
    /// The response to a verify request.
    Verify(v1::VerifyReply),
    /// The response to a scrub request.
    Scrub(v1::ScrubReply),
    /// The response to a metadata read.
    ClusterRead(Box<v1::ClusterReadReply>),
    /// The response to a metadata change.
    ClusterChange(v1::ClusterChangeReply),
    /// The response to a shard admin command.
    ShardView(v1::ShardView),
    /// The response to a node admin command.
    NodeOrder(v1::NodeCommandReply),
    /// The response to a lock listing.
    ListLocks(v1::ListLocksReply),
    /// The response to an acquire.
    Acquire(v1::AcquireReply),
    /// The response to a watch.
    Watch(v1::WatchReply),
    /// The response to a query.
    Query(v1::QueryReply),
    /// The response to a range delete.
    DeleteRange(v1::DeleteRangeReply),
    /// The response to an index listing.
    ListIndexes(v1::ListIndexesReply),
    /// The response to an index check.
    VerifyIndex(v1::VerifyIndexReply),
    /// The response to a receive.
    ReceiveJobs(v1::ReceiveJobsReply),
    /// The response to a listing of queues.
    ListQueues(v1::ListQueuesReply),
    /// The response to a peek at jobs.
    PeekJobs(v1::PeekJobsReply),
    /// The response to a change of a queue.
    ChangeQueue(v1::ChangeQueueReply),
    /// Some of the responses to a bundle.
    Bundle(v1::BundleReply),
}

impl Response {
    /// Decodes the response in a frame, which must be of kind `expected`.
    pub(crate) fn decode(expected: FrameKind, frame: &Frame) -> Result<Self, FrameError> {
        match expected {
            FrameKind::WriteReply => frame.decode().map(Self::Write),
            FrameKind::GetReply => frame.decode().map(Self::Get),
            FrameKind::BatchReply => frame.decode().map(Self::Batch),
            FrameKind::TransactReply => frame.decode().map(Self::Transact),
            FrameKind::SettleReply => frame.decode().map(Self::Settle),
            FrameKind::MomentReply => frame.decode().map(Self::Moment),
            FrameKind::ScanReply => frame.decode().map(Self::Scan),
            FrameKind::ClusterStatusReply => frame.decode().map(Self::ClusterStatus),
            FrameKind::NodeStatusReply => frame.decode().map(Box::new).map(Self::NodeStatus),
            FrameKind::VerifyReply => frame.decode().map(Self::Verify),
            FrameKind::ScrubReply => frame.decode().map(Self::Scrub),
            FrameKind::ClusterReadReply => frame.decode().map(Box::new).map(Self::ClusterRead),
            FrameKind::ClusterChangeReply => frame.decode().map(Self::ClusterChange),
            FrameKind::ShardView => frame.decode().map(Self::ShardView),
            FrameKind::NodeOrderReply => frame.decode().map(Self::NodeOrder),
            FrameKind::ListLocksReply => frame.decode().map(Self::ListLocks),
            FrameKind::AcquireReply => frame.decode().map(Self::Acquire),
            FrameKind::WatchReply => frame.decode().map(Self::Watch),
            FrameKind::QueryReply => frame.decode().map(Self::Query),
            FrameKind::DeleteRangeReply => frame.decode().map(Self::DeleteRange),
            FrameKind::ListIndexesReply => frame.decode().map(Self::ListIndexes),
            FrameKind::VerifyIndexReply => frame.decode().map(Self::VerifyIndex),
            FrameKind::ReceiveJobsReply => frame.decode().map(Self::ReceiveJobs),
            FrameKind::ListQueuesReply => frame.decode().map(Self::ListQueues),
            FrameKind::PeekJobsReply => frame.decode().map(Self::PeekJobs),
            FrameKind::ChangeQueueReply => envelope::decode_change(frame),
            FrameKind::BackupStepReply => Ok(envelope::wrap_reply(&frame.decode::<BackupStepReply>()?)),
            FrameKind::GetJobReply => Ok(envelope::wrap_reply(&frame.decode::<GetJobReply>()?)),
            FrameKind::BundleReply => frame.decode().map(Self::Bundle),
            other => unreachable!("no client request has a {other} response"),
        }
    }

    /// The timings that the nodes reported, if a trace was requested.
    pub fn trace(&self) -> &[v1::TraceStep] {
        match self {
            Self::Write(reply) => &reply.trace,
            Self::Get(reply) => &reply.trace,
            Self::Batch(reply) => &reply.trace,
            Self::Transact(reply) => &reply.trace,
            Self::Scan(_)
            | Self::Settle(_)
            | Self::Moment(_)
            | Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Verify(_)
            | Self::Scrub(_)
            | Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ShardView(_)
            | Self::ListLocks(_)
            | Self::Acquire(_)
            | Self::Watch(_)
            | Self::Query(_)
            | Self::DeleteRange(_)
            | Self::ListIndexes(_)
            | Self::VerifyIndex(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::Bundle(_)
            | Self::NodeOrder(_) => &[],
        }
    }

    /// Whether the write with this response reached the log, and so registered its session. An acquire reaches the log
    /// only if it is granted.
    pub fn registers_session(&self) -> bool {
        !matches!(self, Self::Acquire(v1::AcquireReply { acquired: false, .. }))
    }

    /// The shard's leader, if the response identifies it. The response to a read that any replica may serve names no
    /// leader.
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
            // These responses name no leader of a data shard. The client does not track the meta group's leader.
            Self::ClusterStatus(_)
            | Self::NodeStatus(_)
            | Self::Verify(_)
            | Self::Scrub(_)
            | Self::ClusterRead(_)
            | Self::ClusterChange(_)
            | Self::ListLocks(_)
            | Self::Watch(_)
            | Self::Query(_)
            | Self::DeleteRange(_)
            | Self::ListIndexes(_)
            | Self::VerifyIndex(_)
            | Self::ReceiveJobs(_)
            | Self::ListQueues(_)
            | Self::PeekJobs(_)
            | Self::ChangeQueue(_)
            | Self::Bundle(_)
            | Self::NodeOrder(_) => None,
        }
    }
}

/// An error response from the server.
#[derive(Clone, PartialEq, Debug)]
pub struct ServerError {
    /// The stable error code.
    pub code: ErrorCode,
    /// The full error message from the server.
    pub message: v1::Error,
}

impl ServerError {
    /// Wraps a protocol error and decodes its code.
    pub fn new(message: v1::Error) -> Self {
        Self { code: message.error_code(), message }
    }

    /// Whether the shard rejected the session as unknown and too old to register. *This attempt* was not applied, but
    /// an earlier attempt with the same id may have been.
    ///
    /// This is the only unknown-outcome error in which the server includes its log time.
    pub fn session_refused(&self) -> bool {
        self.code == ErrorCode::UnknownOutcome && self.message.log_time_ms != 0
    }

    /// Converts the server's error into a client error.
    pub fn to_error(&self) -> Error {
        let detail = Detail {
            code: self.code,
            message: self.message.message.clone(),
            retry_after: match self.message.retry_delay_ms() {
                0 => None,
                milliseconds => Some(std::time::Duration::from_millis(milliseconds.into())),
            },
        };
        match Error::from_detail(detail) {
            Error::ConditionFailed { detail, .. } => Error::ConditionFailed {
                current_version: self.message.current_version,
                operation: self.message.operation as usize,
                detail,
            },
            Error::AddFailed { key, detail, .. } => {
                Error::AddFailed { key, operation: self.message.operation as usize, detail }
            }
            Error::UniqueViolation { key, detail, .. } => Error::UniqueViolation {
                index: self.message.unique_index.clone().unwrap_or_default(),
                key,
                operation: self.message.operation as usize,
                detail,
            },
            Error::PatchFailed { key, detail, .. } => {
                Error::PatchFailed { key, operation: self.message.operation as usize, detail }
            }
            Error::JobLost { detail, .. } => {
                Error::JobLost { operation: self.message.operation as usize, detail }
            }
            other => other,
        }
    }
}

/// Checks that a key is not empty and not too long.
pub fn check_key(key: &[u8]) -> Result<()> {
    match key.len() {
        0 => Err(Error::invalid("the key is empty")),
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => {
            Err(Error::invalid(format!("the key has {bytes} bytes; at most {KEY_BYTES_MAX} are allowed")))
        }
    }
}

/// Checks that a value is not too large.
pub fn check_value(value: &[u8]) -> Result<()> {
    match value.len() {
        0..=VALUE_BYTES_MAX => Ok(()),
        bytes => {
            Err(Error::invalid(format!("the value has {bytes} bytes; at most {VALUE_BYTES_MAX} are allowed")))
        }
    }
}

/// Converts a condition into its protocol message.
pub fn condition_to_wire(condition: &Condition) -> Result<Option<v1::Condition>> {
    use v1::condition::Condition as Wire;
    let wire = match condition {
        Condition::None => return Ok(None),
        Condition::IfVersion(version) => Wire::IfVersion(*version),
        Condition::IfValue(value) => {
            check_value(value)?;
            Wire::IfValue(value.clone())
        }
    };
    Ok(Some(v1::Condition { condition: Some(wire) }))
}
