//! A core's gossip state. Core 0 takes part in gossip; the others have what it publishes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use krita_net::PeerLink;
use krita_net::gossip::{Gossip, NodeUuid as GossipUuid, State};
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::config::Config;
use crate::identity::NodeUuid;
use crate::peers::cluster::Cluster;

/// Where other nodes should be: by the cluster's state, and by the configuration.
pub(crate) fn seeds(config: &Config, cluster: &Cluster) -> Vec<String> {
    let mut seeds: Vec<String> = cluster.others().map(|member| member.address).collect();
    seeds.extend(config.peers.iter().chain(&config.join).cloned());
    seeds.sort_unstable();
    seeds.dedup();
    seeds
}

/// A core's part of gossip.
pub(crate) struct Gossiping<R: Runtime> {
    /// Core 0 only, from when the node knows its cluster.
    pub(crate) running: RefCell<Option<Running<R>>>,
}

/// What core 0 holds.
pub(crate) struct Running<R: Runtime> {
    pub(crate) gossip: Gossip,
    /// Where it looks for others.
    pub(crate) seeds: Vec<String>,
    pub(crate) links: BTreeMap<String, Link<R>>,
    pub(crate) own: NodeUuid,
    /// For hellos.
    pub(crate) identity: v1::NodeIdentity,
    pub(crate) started_at: Instant,
    /// By node: its state, its boot, and since when.
    pub(crate) since: BTreeMap<GossipUuid, (State, u64, Instant)>,
    /// There is news that must be published at once.
    pub(crate) is_news: bool,
    pub(crate) published_at: Instant,
    /// When vitals were last taken, and the total time of log writes until then.
    pub(crate) writes_ms: (Instant, u64),
}

pub(crate) struct Link<R: Runtime> {
    pub(crate) link: PeerLink<R>,
    pub(crate) used_at: Instant,
}

impl<R: Runtime> Gossiping<R> {
    pub(crate) fn new() -> Self {
        Self { running: RefCell::new(None) }
    }

    /// Has core 0 look for the members that there are now: who stopped and comes back may know none that is left, and
    /// nobody else looks for who has left.
    pub(crate) fn follow_members(&self, config: &Config, cluster: &Cluster) {
        if let Some(running) = self.running.borrow_mut().as_mut() {
            let seeds = seeds(config, cluster);
            if running.seeds != seeds {
                running.seeds.clone_from(&seeds);
                running.gossip.join(seeds);
            }
        }
    }
}
