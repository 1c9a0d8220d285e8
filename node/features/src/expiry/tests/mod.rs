//! Tests of expiry. The sweeper runs only in tests that start it, so that the others see expired keys that are still
//! stored.

#![allow(clippy::result_large_err, reason = "tests inspect the error as it arrives")]

use bytes::Bytes;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::{Decision, KeyRange, Step, TransactionId};
use krita_node_machine::command::{Expiry, Operation};
use krita_node_machine::expiry::Queue;
use krita_node_metadata::FEATURE_MAX;
use krita_node_request::validated::{Action, ClientRequest, Condition, KeyOperation, ShardOperation, Write};
use krita_node_shard::handles::testing::ADMITTED;
use krita_node_shard::replica::raft_time;
use krita_proto::counter::Addition;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use super::testing::*;
use super::*;

mod decisions;
mod keys;
mod leases;
mod locks;
mod proofs;
mod sweeps;
mod transfers;
