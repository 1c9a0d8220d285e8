//! Counts what operations cost on a healthy cluster of a given size with default settings: requests, log entries,
//! sockets and idle messages. Counts do not depend on the machine, so a small one can check how a large cluster scales.
//!
//! Everything is observed from outside the nodes, unless a module says otherwise: traffic on the simulated network,
//! and the replicas' status.
//!
//! - [`measure`]: the scenario. [`Table`]: the results of several sizes, and their targets.
//! - `cluster`: the nodes, and the clients' access to them. `traffic`: defines and counts messages and requests.
//! - `operations`: scans, queries, batches and transactions. `watches`: open polls. `snapshots`: the delay of puts.
//! - [`batches`]: every kind of batch, in a scenario of its own.
//! - [`fan_out`]: a scenario of its own, for the other operations that involve every shard.
//! - [`hops`]: the forwards and mesh messages of gRPC and REST calls.
//! - [`idempotency`]: writes with an idempotency key.
//! - [`reads`]: reads at one point in time. Only the nodes' metrics show their retries.
//! - [`tags`]: every operation inside one hash tag, also while all other shards are down.

pub mod batches;
mod cluster;
pub mod fan_out;
pub mod hops;
pub mod idempotency;
mod operations;
pub mod reads;
mod snapshots;
mod table;
pub mod tags;
mod traffic;
mod watches;

use std::fmt;
use std::str::FromStr;

pub(crate) use cluster::steady_world;
use cluster::{Cluster, Idle};
use operations::OperationCounts;
use snapshots::PutLatencies;
pub use table::Table;
use watches::WatchCounts;

/// The prefix of keys that share a hash tag.
const TAGGED: &str = "order/{ann}/";

/// Two prefixes of keys without a tag.
const UNTAGGED: &str = "catalog/";
const OTHER_UNTAGGED: &str = "warehouse/";

/// The size of a cluster. Its text form is `3x16`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// The number of nodes.
    pub nodes: u16,
    /// The number of cores of each node.
    pub cores: u16,
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |digits: &str| digits.parse().ok().filter(|number| (1..=1024).contains(number));
        let size = text.split_once('x').and_then(|(nodes, cores)| Some((number(nodes)?, number(cores)?)));
        let (nodes, cores) =
            size.ok_or_else(|| format!("a size must be NODESxCORES, each from 1 to 1024, not {text:?}"))?;
        Ok(Self { nodes, cores })
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} × {}", self.nodes, self.cores)
    }
}

/// The measurements of one cluster.
#[derive(Clone, Debug)]
pub struct Counts {
    size: Size,
    shards: usize,
    /// The largest share of the ring that one core leads, divided by the mean over all cores.
    busiest_share: f64,
    idle: Idle,
    operations: OperationCounts,
    /// The most sockets of one node, just after every core has served a query.
    sockets_after_queries: usize,
    /// The traffic once the cluster is idle again after those queries.
    idle_after_queries: Idle,
    puts: PutLatencies,
    tagged_watch: WatchCounts,
    untagged_watch: WatchCounts,
    /// An untagged watch on every core of one node, all of the same range.
    watches_of_node: WatchCounts,
}

/// Forms a cluster and measures it.
///
/// # Panics
/// If the cluster does not become stable, or a request fails or returns a wrong result.
pub fn measure(seed: u64, size: Size) -> Counts {
    let (cluster, idle) = Cluster::form(seed, size);
    let operations = operations::measure(&cluster);
    operations::query_from_every_core(&cluster);
    let sockets_after_queries = cluster.sockets_max();
    let idle_after_queries = cluster.measure_idle();
    let puts = snapshots::measure(&cluster);
    // Watches come last, because the nodes continue to poll for a while after a watcher has left.
    let tagged_watch = watches::measure(&cluster, TAGGED, &[cluster.leader_of(TAGGED)]);
    let untagged_watch = watches::measure(&cluster, UNTAGGED, &[cluster.leader_of(UNTAGGED)]);
    let watches_of_node = watches::measure(&cluster, OTHER_UNTAGGED, &cluster.cores_of(0));
    Counts {
        size,
        shards: cluster.ring().shard_count(),
        busiest_share: cluster.busiest_share(),
        idle,
        operations,
        sockets_after_queries,
        idle_after_queries,
        puts,
        tagged_watch,
        untagged_watch,
        watches_of_node,
    }
}
