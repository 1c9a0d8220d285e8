//! What drives Raft: input from other nodes, output to them and to the log, snapshots, and replicas that come and go.

pub(crate) mod background;
pub(crate) mod checkpoints;
pub(crate) mod copies;
pub(crate) mod emit;
pub(crate) mod membership;
pub(crate) mod meta_state;
pub(crate) mod orders;
pub(crate) mod removal;
pub(crate) mod room;
pub(crate) mod snapshots;
pub(crate) mod step;
pub(crate) mod suspicion;
