//! The change history from which watches read.
//!
//! Each shard records the changes to watched keys when it applies them (`krita_node_machine::history`), and its leader
//! knows up to which version that record is complete (`replica::history`). Every core runs these components on top:
//!
//! | Module | Job |
//! |---|---|
//! | `interface` | The traits that the front ends use |
//! | `client` | Implements them: starts recordings, and creates readers |
//! | `reader` | Polls the shards for one reader |
//! | `merge` | Orders the changes of several shards |
//! | `router` | Finds the leaders, and batches requests by their cores |
//! | `relay` | Carries the requests for all cores of another node in one long poll |
//! | `service` | Answers the requests for the shards that this core leads |
//! | `page` | Reads changes from a shard's store |
//! | `export` | Reads the records of a hash range that moves to another shard |
//! | `upkeep` | Drops old changes, stops idle recordings and records feeds |
//! | `space` | Limits the history's disk space |
//!
//! A reader delivers a change only after every shard has resolved its version, so changes arrive in order and
//! transactions arrive complete. A watch starts in two rounds: the highest clock of its shards becomes its start
//! version, and the other shards then promise that version. Both rounds account for pending proposals, so every write
//! is either visible to a later read or above the start. At a take-over, the target's clock passes the source's
//! ceiling, so promises survive splits and merges.
//!
//! # No silent gaps
//!
//! Retention does not consult readers. Instead, each read checks its position against the recordings, the floor and the
//! periods at the instant at which it pins its view, and otherwise fails with `HISTORY_GONE`. A restore, a forced
//! recovery and a reset of the hash range end all recordings, so that every earlier cursor fails. Rolling back the data
//! directories of a whole cluster is not detected.
//!
//! Old changes age out even after the last recording has stopped. Dropping them at once would raise the floor above the
//! records that a later merge imports.

mod client;
pub mod export;
pub(crate) mod interface;
mod large_values;
#[cfg(test)]
pub(crate) mod manual_transfer;
mod merge;
mod page;
mod read_ahead;
mod reader;
pub mod relay;
mod router;
mod service;
mod space;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transfer_tests;
mod upkeep;

pub use client::HistoryClient;
pub use router::Host;
pub use service::HistoryService;
pub use upkeep::HistoryUpkeep;
