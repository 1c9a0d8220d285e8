//! Requests and responses as the client sends and receives them. They grow with the protocol, so they are not part of
//! the API; [`super::message`] has their frozen counterparts.

#![allow(missing_docs, reason = "the .proto files describe the messages")]

use krita_proto::v1;
pub(crate) use krita_proto::v1::*;

use super::message::ServerError;

#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    Put(v1::Put),
    Delete(v1::Delete),
    Get(v1::Get),
    Batch(v1::Batch),
    Transact(v1::Transact),
    Settle(v1::Settle),
    Moment(v1::Moment),
    Scan(v1::Scan),
    ClusterStatus(v1::ClusterStatus),
    NodeStatus(v1::NodeStatus),
    Verify(v1::Verify),
    Scrub(v1::Scrub),
    ClusterRead(v1::ClusterRead),
    ClusterChange(v1::ClusterChange),
    ShardOrder(v1::ShardOrder),
    NodeOrder(v1::NodeOrder),
    ListLocks(v1::ListLocks),
    Acquire(v1::Acquire),
    Wait(v1::Wait),
    Watch(v1::Watch),
    Query(Box<v1::Query>),
    DeleteRange(v1::DeleteRange),
    ListIndexes(v1::ListIndexes),
    VerifyIndex(v1::VerifyIndex),
    ReceiveJobs(v1::ReceiveJobs),
    ListQueues(v1::ListQueues),
    PeekJobs(v1::PeekJobs),
    ChangeQueue(v1::ChangeQueue),
    Bundle(v1::Bundle),
    GetJob(v1::GetJob),
    BackupStep(v1::BackupStep),
}

#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    Write(v1::WriteReply),
    Get(v1::GetReply),
    Batch(v1::BatchReply),
    Transact(v1::TransactReply),
    Settle(v1::SettleReply),
    Moment(v1::MomentReply),
    Scan(v1::ScanReply),
    ClusterStatus(v1::ClusterStatusReply),
    NodeStatus(Box<v1::NodeStatusReply>),
    Verify(v1::VerifyReply),
    Scrub(v1::ScrubReply),
    ClusterRead(Box<v1::ClusterReadReply>),
    ClusterChange(v1::ClusterChangeReply),
    ShardView(v1::ShardView),
    NodeOrder(v1::NodeOrderReply),
    ListLocks(v1::ListLocksReply),
    Acquire(v1::AcquireReply),
    Watch(v1::WatchReply),
    Query(v1::QueryReply),
    DeleteRange(v1::DeleteRangeReply),
    ListIndexes(v1::ListIndexesReply),
    VerifyIndex(v1::VerifyIndexReply),
    ReceiveJobs(v1::ReceiveJobsReply),
    ListQueues(v1::ListQueuesReply),
    PeekJobs(v1::PeekJobsReply),
    ChangeQueue(v1::ChangeQueueReply),
    Bundle(v1::BundleReply),
    GetJob(Box<v1::GetJobReply>),
    BackupStep(Box<v1::BackupStepReply>),
}

/// Like [`super::connection::Event`].
#[derive(Debug)]
pub enum Event {
    Ready(v1::HelloReply),
    Answer { correlation: u64, answer: Result<Response, ServerError> },
}
