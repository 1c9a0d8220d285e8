//! Tests of whole simulated clusters. Each runs on one thread, in virtual time, and is determined by its seed.
//! `krita_simulation` has the scenarios.

mod adds;
mod cluster;
mod contention;
mod corruption;
mod cost;
mod counts;
mod expiry_watch;
mod failover;
mod gossip;
mod growth;
mod hash_tags;
mod held_scans;
mod http;
mod idempotency;
mod joining;
mod limits;
mod links;
mod load;
mod meta;
mod money;
mod moves;
mod operators;
mod patches;
mod queries;
mod queues;
mod scale;
mod sharding;
mod shutdown;
mod slow_reads;
mod snapshot_cuts;
mod unique;
mod versions;
mod watch_positions;
mod watch_shards;
mod wrong_clock;
