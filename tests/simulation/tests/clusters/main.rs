//! Whole clusters in the simulator: on one thread each, in virtual time, and from one seed. See
//! `krita_simulation` for what happens in them.

mod adds;
mod cluster;
mod contention;
mod corruption;
mod cost;
mod expiry_watch;
mod failover;
mod gossip;
mod growth;
mod held_scans;
mod http;
mod idempotency;
mod joining;
mod limits;
mod load;
mod meta;
mod money;
mod moves;
mod operators;
mod patches;
mod queries;
mod scale;
mod sharding;
mod shutdown;
mod slow_reads;
mod versions;
mod watch_positions;
mod wrong_clock;
