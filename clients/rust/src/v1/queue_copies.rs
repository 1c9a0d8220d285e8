//! The released shapes of the messages between a queue's partitions. The nodes' own have grown since.

#![allow(missing_docs, reason = "they are copies of generated code")]

use super::{QueueCounts, QueueJob, QueuePurge, QueueRedrive, QueueReport, QueueSettings};

/// A request to one partition of a queue, which the leader of its shard serves. Requires feature version 18.
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct QueuePartition {
    #[prost(string, tag = "1")]
    pub queue: ::prost::alloc::string::String,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// The timeout, including `watch_ms`.
    #[prost(uint32, tag = "8")]
    pub timeout_ms: u32,
    #[prost(oneof = "queue_partition::Action", tags = "3, 4, 5, 6, 7")]
    pub action: ::core::option::Option<queue_partition::Action>,
}

/// Nested message and enum types in `QueuePartition`.
pub mod queue_partition {
    #[derive(Clone, PartialEq, Eq, Hash, ::prost::Oneof)]
    pub enum Action {
        /// Reply once a job may be ready, or after this many milliseconds.
        #[prost(uint32, tag = "3")]
        WatchMs(u32),
        /// Never waits for a job.
        #[prost(message, tag = "4")]
        Claim(super::QueueClaim),
        #[prost(enumeration = "super::QueueReport", tag = "5")]
        Report(i32),
        #[prost(message, tag = "6")]
        Redrive(super::QueueRedrive),
        #[prost(message, tag = "7")]
        Purge(super::QueuePurge),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct QueueClaim {
    #[prost(uint32, tag = "1")]
    pub jobs_max: u32,
    #[prost(uint32, tag = "2")]
    pub visibility_ms: u32,
}

#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct QueuePartitionReply {
    /// The claimed jobs.
    #[prost(message, repeated, tag = "1")]
    pub jobs: ::prost::alloc::vec::Vec<QueueJob>,
    #[prost(message, optional, tag = "2")]
    pub counts: ::core::option::Option<QueueCounts>,
    /// The most jobs that a claim could get now.
    #[prost(uint64, tag = "3")]
    pub claimable: u64,
    /// When the oldest ready job became ready, in log time; 0 = none is ready.
    #[prost(uint64, tag = "4")]
    pub oldest_ready_at_ms: u64,
    /// The settings that differ from the defaults.
    #[prost(message, optional, tag = "5")]
    pub settings: ::core::option::Option<QueueSettings>,
    #[prost(bool, tag = "6")]
    pub full: bool,
    /// As `jobs` and `more` in ChangeQueueReply.
    #[prost(uint64, tag = "7")]
    pub changed: u64,
    #[prost(bool, tag = "8")]
    pub more: bool,
    /// A restore has paused the partition, so no job can be claimed.
    #[prost(bool, tag = "9")]
    pub paused: bool,
}
