//! The default suite's tests of real `kritad` processes over TLS: crashes, full disks, partitions and upgrades, through
//! the Rust and Python clients. `processes` has the tests of the tools and the other clients.
//!
//! `cargo test --workspace` builds the programs too; `cargo test -p krita-tests` does not.

mod atomic_reads;
mod cluster;
mod hash_tags;
mod health;
mod kills;
mod lost_majority;
mod network;
mod python;
mod queue_clients;
mod queue_upgrade;
mod resharding;
mod rolling_upgrade;
mod rust_guide;
mod snapshots;
mod storage_faults;
mod temporary;
mod transactions;
mod version_floors;
mod waits;
mod watch_clients;
mod watches;
