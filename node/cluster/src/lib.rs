//! The node as a member of its cluster: bootstrap, failure detection, the metadata service and status reports.
//!
//! | component | runs on | purpose |
//! |---|---|---|
//! | `bootstrap` | core 0 | forms or joins the cluster, then starts all cores |
//! | `duplicates` | core 0 | detects a cluster that was formed by mistake |
//! | `join_service` | core 0 | answers join requests |
//! | `refresh` | core 0 | fetches the membership while shard 0 cannot supply it |
//! | `rejoin` | core 0 | replaces the data directory of a removed member, with `auto_join` |
//! | `gossip` | core 0 | detects failed nodes |
//! | `promise` | core 0 | persists the election timeout on which leases rely |
//! | `meta_leader` | the leader of shard 0 | records node health, drives jobs and starts new ones |
//! | `meta_service` | the leader of shard 0 | reads and changes the cluster metadata |
//! | `events` | the leader of shard 0 | adds what gossip knows to the cluster's events, and logs them |
//! | `tag_driver` | the leader of shard 0 | drives an attempt to turn on hash tags |
//! | `hold` | every core | prevents data work until an older cluster has been upgraded |
//! | `reports` | every core | reports this node's description and token uses to shard 0 |
//! | `rate_reports` | core 0 | reports the use of tokens' rates to shard 0, and receives this node's shares |
//! | `rebuild_check` | every core | confirms that other nodes can rebuild a log that is unreadable at startup |
//! | `recovery` | every core | forces a shard that has lost its quorum to continue |
//! | `status`, `status_log`, `readiness`, `scrape` | every core | report on the node |
//! | `diagnostics` | core 0 | builds the node's part of a support bundle |
//! | `recent_metrics` | every core | keeps the last hour of metrics, on core 0 |
//! | `metrics_copies` | core 0 | keeps copies of those metrics for two other members |
//! | `groups` | every core | creates the groups of new shards, and deletes those of removed ones |
//! | `compaction` | every core | runs a manual compaction |
//!
//! A component takes what it needs from `handles::Handles` when it is built. It reaches the rest of the node through
//! the traits in `host`. Those are arguments of its methods, because their implementation owns the component.
//!
//! These modules build on those components. Each uses only those listed before it.
//!
//! | Module | Contents |
//! |---|---|
//! | `erasure` | Removes deleted data from the replicated state and from the files |
//! | `transfer` | Executes splits and merges: copies a hash range, hands it over, and purges it |
//! | `hash_tags` | A shard's part in turning on hash tags, and the sampling of large shards |
//! | `quotas` | Measures the usage of storage quotas, and records it in shard 0 |
//! | `backup` | Exports and imports idempotency records, and fences the shards of a standby |

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]
#![allow(async_fn_in_trait, reason = "no future leaves its core, so none needs to be `Send`")]

pub mod backup;
pub mod bootstrap;
mod catch_up;
pub mod compaction;
mod diagnostics;
mod downgrade_guard;
pub mod duplicates;
pub mod erasure;
pub mod events;
pub mod gossip;
pub mod groups;
pub mod hash_tags;
pub mod hold;
pub mod host;
pub mod join_service;
mod joining;
mod leader_transfers;
mod links;
pub mod member_cache;
pub mod meta_leader;
pub mod meta_service;
pub mod metrics_copies;
mod overload;
pub mod promise;
pub mod quotas;
pub mod rate_reports;
pub mod readiness;
pub mod rebuild_check;
pub mod recent_metrics;
pub mod recovery;
pub mod refresh;
pub mod rejoin;
mod repeats;
pub mod reports;
pub mod requirements;
pub mod scrape;
pub mod status;
pub mod status_log;
mod tag_driver;
#[cfg(test)]
mod tests;
pub mod transfer;
mod version_floor;
