//! Request and response types, and the limits that the client checks before sending.

use krita_proto::error::ErrorCode;
use krita_proto::routing::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use krita_proto::v1;

use crate::error::{Detail, Error, Result};
use crate::types::Condition;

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
    Moment(v1::Moment),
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
    ShardOrder(v1::ShardOrder),
    /// Instructs a node to create a cluster, join one, or erase itself.
    NodeOrder(v1::NodeOrder),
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
    /// Reads a job by its id.
    GetJob(v1::GetJob),
    /// Runs one step of a backup, a restore or a standby.
    BackupStep(v1::BackupStep),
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
    Moment(v1::MomentReply),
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
    NodeOrder(v1::NodeOrderReply),
    /// The response to a lock listing.
    ListLocks(v1::ListLocksReply),
    /// The response to an acquire.
    Acquire(v1::AcquireReply),
    /// The response to a watch.
    Watch(v1::WatchReply),
    /// The response to a query.
    Query(Box<v1::QueryReply>),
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
    /// The response to a read of a job.
    GetJob(Box<v1::GetJobReply>),
    /// The response to a backup step.
    BackupStep(Box<v1::BackupStepReply>),
}

/// An error response from the server.
#[derive(Clone, PartialEq, Debug)]
pub struct ServerError {
    /// The stable error code.
    pub code: ErrorCode,
    /// The full error message from the server. It is boxed to keep every result small.
    pub message: Box<v1::Error>,
}

impl ServerError {
    /// Wraps a protocol error and decodes its code.
    pub fn new(message: v1::Error) -> Self {
        Self { code: message.error_code(), message: Box::new(message) }
    }

    /// Whether the shard rejected the session as unknown and too old to register. *This attempt* was not applied, but
    /// an earlier attempt with the same id may have been.
    ///
    /// This is the only unknown-outcome error in which the server includes its log time.
    pub fn session_refused(&self) -> bool {
        self.code == ErrorCode::UnknownOutcome && self.message.log_time_ms != 0
    }

    /// A cause of a later release counts as a lack of capacity, so that the client backs off.
    fn cause(&self) -> v1::ErrorCause {
        v1::ErrorCause::try_from(self.message.cause).unwrap_or(v1::ErrorCause::Capacity)
    }

    /// Whether the node has rejected the request for lack of capacity.
    pub(crate) fn is_shed(&self) -> bool {
        self.code == ErrorCode::Overloaded && self.cause().is_shed()
    }

    /// Converts the server's error into a client error.
    pub fn to_error(&self) -> Error {
        let detail = Detail {
            retry_after: match self.message.retry_delay_ms() {
                0 => None,
                milliseconds => Some(std::time::Duration::from_millis(milliseconds.into())),
            },
            cause: self.cause(),
            contended: self.message.contended,
            read_only: self.message.read_only,
            lock_held: self.message.lock_held,
            ..Detail::new(self.code, &self.message.message)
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
            Error::AlreadyApplied { detail, .. } => Error::AlreadyApplied {
                version: self.message.current_version,
                result_json: self.message.result_json.clone(),
                detail,
            },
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
