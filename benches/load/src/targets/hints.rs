//! The routing hints that the REST and gRPC drivers follow with `--follow-hints`. They use only the documented headers,
//! as an application would.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use krita_proto::placement::KeyPlacement;
use krita_proto::routing::{CORE_DOMAIN, server_name_for_core};

use super::ClientSettings;
use crate::target::{Caller, Request};

/// The request header that asks for hints, and the response header with a hint.
pub(super) const ROUTING_HEADER: &str = "krita-routing";
pub(super) const LEADER_HEADER: &str = "krita-leader";

/// A core of a node that leads a shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Leader {
    /// A position in [`ClientSettings::nodes`].
    pub(super) node: usize,
    /// `None` without TLS, which is needed to select a core.
    core: Option<u16>,
}

/// Selects the connection of a request: one to its leader if that is known, and otherwise its worker's own.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) caller: Caller,
    pub(super) leader: Option<Leader>,
}

impl Route {
    /// The timeout to send to the node, or 0 for its default.
    pub(super) fn timeout_ms(self) -> u32 {
        self.caller.timeout_ms().unwrap_or(0)
    }
}

/// The leaders that one thread has learned.
pub(super) struct Hints {
    is_enabled: bool,
    is_encrypted: bool,
    nodes: Vec<String>,
    placement: Cell<KeyPlacement>,
    /// Disjoint hash ranges by their first position, each with its last position.
    ranges: RefCell<BTreeMap<u64, (u64, Leader)>>,
    /// The number of distinct leaders in `ranges`.
    leader_count: Cell<usize>,
}

/// The TLS server name of a connection.
pub(super) fn server_name(leader: Option<Leader>) -> String {
    leader.and_then(|leader| leader.core).map_or_else(|| format!("any.{CORE_DOMAIN}"), server_name_for_core)
}

impl Hints {
    pub(super) fn new(settings: &ClientSettings) -> Self {
        Self {
            is_enabled: settings.follows_hints,
            is_encrypted: settings.ca_pem.is_some(),
            nodes: settings.nodes.clone(),
            placement: Cell::new(KeyPlacement::WholeKey),
            ranges: RefCell::default(),
            leader_count: Cell::new(0),
        }
    }

    /// The value of [`ROUTING_HEADER`]; `None` if hints are off.
    pub(super) fn precision(&self) -> Option<&'static str> {
        self.is_enabled.then_some(if self.is_encrypted { "core" } else { "node" })
    }

    pub(super) fn leader_count(&self) -> usize {
        self.leader_count.get()
    }

    /// Only a request for a single key goes to a leader.
    pub(super) fn route(&self, caller: Caller, request: &Request) -> Route {
        let key = match request {
            Request::Put { key, .. } | Request::Get { key } | Request::Swap { key, .. } => Some(key),
            Request::Add(postings) if postings.len() == 1 => Some(&postings[0].key),
            _ => None,
        };
        let position = key.filter(|_| self.is_enabled).map(|key| self.placement.get().position(key));
        Route { caller, leader: position.and_then(|position| self.leader_at(position)) }
    }

    fn leader_at(&self, position: u64) -> Option<Leader> {
        let (last, leader) = *self.ranges.borrow().range(..=position).next_back()?.1;
        (position <= last).then_some(leader)
    }

    /// Applies a value of [`LEADER_HEADER`]. Ignores it if it is malformed or names an unreachable node.
    pub(super) fn learn(&self, hint: &str) {
        let Some((first, last, leader, placement)) = self.parse(hint) else { return };
        self.placement.set(placement);
        let mut ranges = self.ranges.borrow_mut();
        ranges.retain(|start, (end, _)| *end < first || last < *start);
        ranges.insert(first, (last, leader));
        self.leader_count.set(ranges.values().map(|(_, leader)| *leader).collect::<BTreeSet<_>>().len());
    }

    /// Stops using the leader of a request that has failed, until another hint names it.
    pub(super) fn forget(&self, route: Route) {
        self.ranges.borrow_mut().retain(|_, (_, leader)| Some(*leader) != route.leader);
    }

    fn parse(&self, hint: &str) -> Option<(u64, u64, Leader, KeyPlacement)> {
        let field =
            |name: &str| hint.split(", ").find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
        let position = |name: &str| u64::from_str_radix(field(name)?, 16).ok();
        let (address, core) = (field("address")?, field("core")?.parse().ok()?);
        let node = self.nodes.iter().position(|node| node == address)?;
        let leader = Leader { node, core: self.is_encrypted.then_some(core) };
        Some((
            position("first")?,
            position("last")?,
            leader,
            KeyPlacement::from_wire(field("hash_tags")? == "true"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_replaces_the_ranges_that_it_overlaps() {
        let hints = Hints::new(&ClientSettings::of_endpoints(&["a:1".to_owned(), "b:1".to_owned()]));
        let learn = |address: &str, first: u64, last: u64| {
            hints.learn(&format!(
                "address={address}, node=9, core=0, first={first:x}, last={last:x}, hash_tags=true"
            ));
            [0, 20, 40].map(|position| hints.leader_at(position).map(|leader| leader.node))
        };
        assert_eq!(learn("a:1", 0, 29), [Some(0), Some(0), None]);
        assert_eq!(learn("b:1", 15, 29), [None, Some(1), None], "a split");
        assert_eq!(learn("unknown:1", 0, 99), [None, Some(1), None]);
        assert_eq!(learn("a:1", 0, 99), [Some(0); 3], "a merge");
        hints.forget(Route { caller: Caller::patient(0), leader: hints.leader_at(0) });
        assert_eq!(hints.leader_at(0), None);
    }
}
