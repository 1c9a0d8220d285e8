//! Real processes: `kritad` over TLS on loopback, killed, filled, cut off and upgraded, and what people use beside it.
//!
//! The programs must have been built before: `cargo xtask test` does so, or `cargo build --workspace --bins`.

mod audit;
mod backups;
mod bench;
mod by_hand;
mod calls;
mod certificates;
mod cluster;
mod commands;
mod compact;
mod configurations;
mod descriptors;
mod desk;
mod documents;
mod foreign_directories;
mod formats;
mod front_page;
mod gossip;
mod growth;
mod grpc;
mod inspector;
mod joining;
mod kills;
mod limits;
mod load;
mod logging;
mod lost_majority;
mod machines;
mod manual;
mod metrics;
mod network;
mod package;
mod python;
mod released;
mod reload;
mod rest;
mod restores;
mod rights;
mod rolling_upgrade;
mod running;
mod snapshots;
mod storage_faults;
mod storage_soak;
mod system_calls;
mod transactions;
