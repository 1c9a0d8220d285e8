//! What Krita's tests share: the recorder of histories and the linearizability checker, which are pure; and helpers
//! for real processes, networks and tools, which touch the machine.
//!
//! Nothing here names a node: what simulates whole clusters stands in `krita_simulation`, and takes a minute to
//! compile.

pub mod callgrind;
pub mod console;
pub mod data;
pub mod expiry;
pub mod history;
pub mod linearizability;
pub mod machine;
pub mod native;
pub mod network;
pub mod process;
pub mod python;
pub mod release;
pub mod rest;
pub mod scenarios;
pub mod seeds;
pub mod serializability;
pub mod source;
pub mod stage;
pub mod strace;
pub mod watch;
