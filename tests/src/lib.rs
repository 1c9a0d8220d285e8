//! Shared test code: the history recorder and the checkers, which are pure, and helpers that use real processes,
//! networks and tools.
//!
//! This crate does not depend on the node. The cluster simulation, which is slow to compile, is in `krita_simulation`.

pub mod atomic_reads;
pub mod callgrind;
pub mod calls;
pub mod clients;
pub mod costs;
pub mod data;
pub mod desk;
pub mod expiry;
pub mod history;
pub mod linearizability;
pub mod machine;
pub mod manual;
pub mod markers;
pub mod native;
pub mod network;
pub mod npm;
pub mod process;
pub mod proxy;
pub mod python;
pub mod release;
pub mod rest;
pub mod s3;
pub mod scenarios;
pub mod seeds;
pub mod serializability;
pub mod source;
pub mod stage;
pub mod strace;
pub mod tellers;
pub mod watch;
