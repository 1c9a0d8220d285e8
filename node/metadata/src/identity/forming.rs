//! The protocol by which new nodes with the same initial peers form exactly one cluster.
//!
//! This module does no I/O: its caller sends the messages and persists the state that each [`Step`] specifies. The
//! protocol is a unanimous vote with durable promises:
//!
//! 1. Every node sends `Identify` to all initial peers until all have responded.
//! 2. The node whose address sorts first is the proposer. It proposes if *all* peers are empty, list the same peers,
//!    and have distinct names and UUIDs. It first persists the record, which has a random cluster id and every node's
//!    UUID, and then sends it to all peers (`Form`).
//! 3. A node durably accepts only the first valid record that it is offered. The record must come from the expected
//!    proposer, and must identify this node and every other member as this node saw them.
//! 4. Once all nodes have accepted it, the record is final (`formed`). The proposer announces this, and a node also
//!    learns it from the `Identify` response of any peer that knows.
//!
//! # Why a network partition cannot produce two clusters
//!
//! Every member of a final record has accepted it, and a data directory (a UUID) accepts only one record. For two final
//! records with the same initial peers, every node would have to accept both, and so be wiped in between. A wiped node
//! has a new UUID that no record names. While any other node holds a record, the peers are not all empty, so no node
//! proposes. The wiped node waits, and reports why.
//!
//! The price is liveness if a data directory is lost during forming: the record that names it can neither become final
//! nor be replaced. The status explains this, and the directories hold no data yet, so their nodes may erase them
//! ([`Forming::is_stuck`]).
//!
//! # The initial state
//!
//! Every release must derive the same state from the record, so it has only what all founders support. If all support
//! feature version 24 or a later one, the record names that version, and earlier releases reject it. Otherwise the
//! record is the one that release 0.4.0 would write, so that nodes of that release can found, join and replay the
//! cluster. Such a record implies a lower first version, usually 17, and the nodes are held until the log raises it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::v1;

use crate::identity::{ClusterId, ClusterRecord, ClusterState, Identity, MEMBERS_MAX, Member, NodeUuid};
use crate::placement::shards_for_cores;

mod checks;
mod stuck;
mod support;

use checks::{check_stored, replication_factor, sorted_peers};

/// The part of the configuration that forming uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormingOptions {
    /// The name of the new cluster.
    pub cluster_name: String,
    /// The address at which other nodes reach this one. It must be in `initial_peers`, unless that is empty.
    pub advertised_address: String,
    /// All founding nodes, including this one; empty = only this node.
    pub initial_peers: Vec<String>,
    /// The number of slices.
    pub shard_count: u32,
    /// This node's core count; set only if the node supports automatic sharding and is configured to use it. The
    /// cluster shards automatically only if all nodes set this.
    pub auto_shard_cores: Option<NonZeroU32>,
    /// Whether this node supports the setting `balance_cores`. An automatic cluster starts with it if all nodes do.
    pub balances_cores: bool,
    /// Whether this node supports hash tags. The cluster has them only if all nodes do.
    pub supports_hash_tags: bool,
    /// The highest feature version that this node supports.
    pub feature_max: u32,
    /// The configured replication factor. It is capped at the number of nodes.
    pub replication_factor: u32,
}

/// What the caller must do next, in this order: persist, call [`Forming::persisted`], then send.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Step {
    /// The state to store durably first. The caller then calls [`Forming::persisted`].
    pub persist: Option<ClusterState>,
    /// The requests to send after persisting. The caller passes the responses to `on_identify_reply` and
    /// `on_form_reply`.
    pub requests: Vec<Request>,
}

/// A request to another node.
#[derive(Clone, PartialEq, Debug)]
pub struct Request {
    /// The recipient.
    pub address: String,
    /// The message.
    pub body: RequestBody,
}

/// The kinds of request.
#[derive(Clone, PartialEq, Debug)]
pub enum RequestBody {
    /// Requests the peer's identity and its cluster record, if any.
    Identify,
    /// Proposes a record, or announces that it is final.
    Form(v1::Form),
}

/// The result of handling a `Form`. The caller must persist the state, call [`Forming::persisted`], and then send the
/// reply.
#[derive(Clone, PartialEq, Debug)]
pub struct FormAnswer {
    /// The state to store durably before the reply is sent. If that fails, the node must stop without replying.
    pub persist: Option<ClusterState>,
    /// The reply.
    pub reply: v1::FormReply,
}

/// The progress of forming.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormingStatus {
    /// A one-line summary for operators, such as "waiting for quorum 1/3 ...".
    pub text: String,
    /// The peers that are unreachable or disagree, with the reasons, sorted by address.
    pub problems: Vec<String>,
}

/// A configuration error that prevents forming from starting.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct FormingError(pub String);

/// One node's state in the forming protocol. It lives as long as the process, because peers may still send requests
/// after the cluster has formed.
#[derive(Clone, Debug)]
pub struct Forming {
    options: FormingOptions,
    identity: Identity,
    /// All initial peers, this node included, sorted.
    peers: Vec<String>,
    /// The persisted state.
    stored: Option<ClusterState>,
    /// The state that the caller is persisting. Nothing may depend on it yet.
    pending: Option<ClusterState>,
    /// The latest response from each other peer.
    seen: BTreeMap<String, PeerStatus>,
    /// Proposer only: the other members that have accepted the stored record since this process started.
    accepted: BTreeSet<String>,
    /// Proposer only: why a peer did not accept the record.
    refusals: BTreeMap<String, String>,
}

/// What is known of another peer.
#[derive(Clone, Debug)]
enum PeerStatus {
    /// The peer sent no usable response, for this reason.
    Unavailable(String),
    /// The peer identified itself.
    Node(IdentifiedPeer),
}

#[derive(Clone, Debug)]
struct IdentifiedPeer {
    node_id: String,
    node_uuid: NodeUuid,
    initial_peers: Vec<String>,
    record: Option<ClusterRecord>,
    formed: bool,
    auto_shard_cores: Option<NonZeroU32>,
    balances_cores: bool,
    supports_hash_tags: bool,
    feature_max: u32,
}

impl Forming {
    /// Starts forming, or resumes from the state in the data directory (`stored`).
    ///
    /// # Errors
    /// The configuration is inconsistent, or conflicts with the stored state. The message explains what to correct.
    pub fn new(
        options: FormingOptions,
        identity: Identity,
        stored: Option<ClusterState>,
    ) -> Result<Self, FormingError> {
        let peers = sorted_peers(&options)?;
        if let Some(state) = &stored {
            check_stored(&options, &peers, &identity, state)?;
        }
        Ok(Self {
            options,
            identity,
            peers,
            stored,
            pending: None,
            seen: BTreeMap::new(),
            accepted: BTreeSet::new(),
            refusals: BTreeMap::new(),
        })
    }

    /// Runs one round. Call it at the start, after responses arrive, and about twice a second until [`Forming::formed`]
    /// returns the record. `fresh_cluster_id` is random, and only the proposer uses it.
    ///
    /// Returns an empty step while a state is being persisted.
    pub fn step(&mut self, fresh_cluster_id: ClusterId) -> Step {
        if self.pending.is_some() {
            return Step::default();
        }
        let next = match &self.stored {
            Some(state) if state.formed => return Step::default(),
            Some(state) if self.all_accepted(&state.record) || self.peer_reports_final(&state.record) => {
                Some(ClusterState { record: state.record.clone(), formed: true })
            }
            Some(_) => None,
            None => self.proposal(fresh_cluster_id),
        };
        let mut requests = Vec::new();
        match next.as_ref().or(self.stored.as_ref()) {
            Some(state) if self.proposes(&state.record) => {
                let form = v1::Form { record: Some((&state.record).into()), commit: state.formed };
                for address in self.others() {
                    if state.formed || !self.accepted.contains(address) {
                        let body = RequestBody::Form(form.clone());
                        requests.push(Request { address: address.clone(), body });
                    }
                }
            }
            Some(_) | None => {}
        }
        if !next.as_ref().is_some_and(|state| state.formed) {
            let identify =
                |address: &String| Request { address: address.clone(), body: RequestBody::Identify };
            requests.extend(self.others().map(identify));
        }
        self.pending.clone_from(&next);
        Step { persist: next, requests }
    }

    /// Records that the state from [`Forming::step`] or [`Forming::on_form`] is now durable.
    ///
    /// # Panics
    /// If no state was pending.
    pub fn persisted(&mut self) {
        let state = self.pending.take().expect("a state is pending");
        if let Some(before) = &self.stored {
            assert_eq!(before.record, state.record, "a data directory accepts only one record");
        }
        self.stored = Some(state);
    }

    /// The record, once it is final and durable here.
    pub fn formed(&self) -> Option<&ClusterRecord> {
        self.stored.as_ref().filter(|state| state.formed).map(|state| &state.record)
    }

    /// Whether this node has neither accepted a record nor is persisting one.
    pub fn is_empty(&self) -> bool {
        self.stored.is_none() && self.pending.is_none()
    }

    /// The peers that report a formed cluster of which this data directory is not a member. If there are any, this node
    /// must join instead of forming. Empty if this node has accepted a record or is persisting one.
    pub fn formed_without_this_node(&self) -> Vec<String> {
        if !self.is_empty() {
            return Vec::new();
        }
        let is_without = |seen: &PeerStatus| match seen {
            PeerStatus::Node(IdentifiedPeer { record: Some(record), formed: true, .. }) => {
                record.cluster_name == self.options.cluster_name
                    && record.member_by_uuid(self.identity.node_uuid).is_none()
            }
            PeerStatus::Node(_) | PeerStatus::Unavailable(_) => false,
        };
        self.seen.iter().filter(|(_, seen)| is_without(seen)).map(|(address, _)| address.clone()).collect()
    }

    /// Handles the response to an `Identify`, or the error. `feature_max` is from the peer's handshake.
    pub fn on_identify_reply(
        &mut self,
        address: &str,
        reply: Result<&v1::IdentifyReply, String>,
        feature_max: u32,
    ) {
        if !self.others().any(|other| other == address) {
            return;
        }
        let seen = match reply.and_then(|reply| self.read_identity(address, reply, feature_max)) {
            Ok(node) => PeerStatus::Node(node),
            Err(reason) => PeerStatus::Unavailable(reason),
        };
        self.seen.insert(address.to_owned(), seen);
    }

    /// Handles the response to a `Form`, or the error.
    pub fn on_form_reply(&mut self, address: &str, reply: Result<&v1::FormReply, String>) {
        let Some(state) = &self.stored else { return };
        if state.formed || !self.proposes(&state.record) || !self.others().any(|other| other == address) {
            return;
        }
        match reply {
            Ok(reply) if reply.accepted => {
                self.refusals.remove(address);
                self.accepted.insert(address.to_owned());
            }
            Ok(reply) => {
                self.refusals.insert(address.to_owned(), reply.reason.clone());
            }
            // `Identify` already records why a peer is unreachable.
            Err(_) => {}
        }
    }

    /// Responds to a peer's `Identify`, using only durable state. `boot_id` identifies this process.
    pub fn on_identify(&self, boot_id: u64) -> v1::IdentifyReply {
        v1::IdentifyReply {
            node: Some(self.node_identity(boot_id)),
            initial_peers: self.peers.clone(),
            record: self.stored.as_ref().map(|state| (&state.record).into()),
            formed: self.formed().is_some(),
            auto_shard_cores: self.options.auto_shard_cores.map_or(0, NonZeroU32::get),
            balances_cores: self.options.balances_cores,
            hash_tags: self.options.supports_hash_tags,
        }
    }

    /// This node's identity, for a handshake. The cluster id and the node number are set once the cluster is formed.
    pub fn node_identity(&self, boot_id: u64) -> v1::NodeIdentity {
        let member = self.formed().and_then(|record| record.member_by_uuid(self.identity.node_uuid));
        v1::NodeIdentity {
            node_id: self.identity.node_id.clone(),
            node_uuid: self.identity.node_uuid.to_bytes(),
            cluster_id: self.formed().map(|record| record.cluster_id.to_bytes()).unwrap_or_default(),
            node_number: member.map_or(0, |member| member.number),
            advertised_address: self.options.advertised_address.clone(),
            boot_id,
        }
    }

    /// Handles a peer's `Form`. `from` is the identity from the peer's handshake.
    pub fn on_form(&mut self, from: &v1::NodeIdentity, form: &v1::Form) -> FormAnswer {
        match self.validate_proposal(from, form) {
            Ok(persist) => {
                self.pending.clone_from(&persist);
                FormAnswer { persist, reply: v1::FormReply { accepted: true, reason: String::new() } }
            }
            Err(reason) => FormAnswer { persist: None, reply: v1::FormReply { accepted: false, reason } },
        }
    }

    /// The progress of forming, for operators.
    pub fn status(&self) -> FormingStatus {
        if let Some(record) = self.formed() {
            let text =
                format!("cluster \"{}\" is formed with {} nodes", record.cluster_name, record.members.len());
            return FormingStatus { text, problems: Vec::new() };
        }
        if let Some(problem) = self.lost_own_directory() {
            return FormingStatus { text: problem.clone(), problems: vec![problem] };
        }
        let mut problems = Vec::new();
        let mut fine = 1;
        for address in self.others() {
            match self.obstacle(address).or_else(|| self.refusals.get(address).cloned()) {
                Some(problem) => problems.push(format!("{address}: {problem}")),
                None => fine += 1,
            }
        }
        let text = format!(
            "{} (a new cluster needs all of its initial peers)",
            waiting_for_quorum(fine, self.peers.len(), &problems)
        );
        FormingStatus { text, problems }
    }

    fn others(&self) -> impl Iterator<Item = &String> {
        self.peers.iter().filter(|address| **address != self.options.advertised_address)
    }

    fn proposes(&self, record: &ClusterRecord) -> bool {
        record.members.first().is_some_and(|first| first.node_uuid == self.identity.node_uuid)
    }

    fn all_accepted(&self, record: &ClusterRecord) -> bool {
        self.proposes(record) && self.others().all(|address| self.accepted.contains(address))
    }

    fn peer_reports_final(&self, record: &ClusterRecord) -> bool {
        self.seen.values().any(|seen| match seen {
            PeerStatus::Node(node) => node.formed && node.record.as_ref() == Some(record),
            PeerStatus::Unavailable(_) => false,
        })
    }

    /// The record to propose, if this node is the proposer and no peer's response prevents forming.
    fn proposal(&self, cluster_id: ClusterId) -> Option<ClusterState> {
        let proposes = self.peers.first() == Some(&self.options.advertised_address);
        if !proposes || self.others().any(|address| self.obstacle(address).is_some()) {
            return None;
        }
        let members: Vec<Member> =
            (1..).zip(&self.peers).map(|(number, address)| self.member(number, address)).collect();
        let replication_factor = self.replication_factor();
        let founder_cores = self.founder_cores();
        let by_cores =
            founder_cores.as_ref().map(|cores| shards_for_cores(cores, replication_factor, self.feature()));
        let record = ClusterRecord {
            cluster_name: self.options.cluster_name.clone(),
            cluster_id,
            members,
            shard_count: self.options.shard_count,
            auto_shards: by_cores.or_else(|| self.auto_shards()),
            founder_cores: founder_cores.unwrap_or_default(),
            placement: self.placement(),
            replication_factor,
            start_feature: Some(self.feature()).filter(|feature| *feature > FEATURE_PREVIOUS),
        };
        // In a cluster of one node, the record is final at once, because no other node must accept it.
        Some(ClusterState { record, formed: self.peers.len() == 1 })
    }

    fn member(&self, number: u32, address: &str) -> Member {
        let (node_id, node_uuid) = match self.seen.get(address) {
            Some(PeerStatus::Node(node)) => (node.node_id.clone(), node.node_uuid),
            Some(PeerStatus::Unavailable(_)) | None => {
                assert_eq!(address, self.options.advertised_address, "all others have been seen");
                (self.identity.node_id.clone(), self.identity.node_uuid)
            }
        };
        Member { number, node_id, node_uuid, address: address.to_owned() }
    }

    fn replication_factor(&self) -> u32 {
        replication_factor(&self.options, &self.peers)
    }

    /// Validates a proposal. Returns the state to persist before accepting it, if any, or the reason for rejecting it.
    fn validate_proposal(
        &self,
        from: &v1::NodeIdentity,
        form: &v1::Form,
    ) -> Result<Option<ClusterState>, String> {
        if self.pending.is_some() {
            return Err("is busy storing a cluster record: retry".to_owned());
        }
        let record = form.record.as_ref().ok_or("the proposal has no cluster record")?;
        let record = ClusterRecord::try_from(record).map_err(|invalid| invalid.to_string())?;
        let proposer = record.members.first().ok_or("the proposed cluster record has no members")?;
        if from.node_uuid != proposer.node_uuid.0[..] || from.advertised_address != proposer.address {
            return Err(format!("only {} may propose this record", proposer.address));
        }
        match &self.stored {
            Some(state) if state.record != record => {
                Err(format!("already holds the record of cluster id {}", state.record.cluster_id))
            }
            Some(state) if form.commit && !state.formed => Ok(Some(ClusterState { record, formed: true })),
            Some(_) => Ok(None),
            None if form.commit => {
                Err("has never accepted this cluster record: its data directory has been replaced".to_owned())
            }
            None => {
                self.validate_new_record(&record)?;
                Ok(Some(ClusterState { record, formed: false }))
            }
        }
    }

    /// Checks that the record is the one that this node would have proposed.
    fn validate_new_record(&self, record: &ClusterRecord) -> Result<(), String> {
        let options = &self.options;
        if record.cluster_name != options.cluster_name {
            return Err(format!("is configured for cluster \"{}\"", options.cluster_name));
        }
        if record.members.iter().map(|member| &member.address).ne(&self.peers) {
            return Err(format!("is configured with different initial peers: {}", self.peers.join(", ")));
        }
        if record.shard_count != options.shard_count || record.replication_factor != self.replication_factor()
        {
            return Err(format!(
                "is configured with {} shards and replication factor {}",
                options.shard_count, options.replication_factor
            ));
        }
        if (record.auto_shards.is_some() && options.auto_shard_cores.is_none())
            || (record.balances_cores() && !options.balances_cores)
        {
            return Err(
                "cannot shard automatically: it sets shards, or a lower feature_version_max".to_owned()
            );
        }
        if record.placement.uses_tags() && !options.supports_hash_tags {
            return Err("cannot use hash tags: it sets a lower feature_version_max".to_owned());
        }
        if record.start_feature.is_some_and(|feature| feature > options.feature_max) {
            return Err(format!("supports only feature version {}", options.feature_max));
        }
        for member in &record.members {
            let (node_id, node_uuid) = if member.address == options.advertised_address {
                (&self.identity.node_id, self.identity.node_uuid)
            } else {
                match self.seen.get(&member.address) {
                    Some(PeerStatus::Node(node))
                        if node.record.as_ref().is_none_or(|held| held == record) =>
                    {
                        (&node.node_id, node.node_uuid)
                    }
                    Some(PeerStatus::Node(_)) => {
                        return Err(format!(
                            "reports that {} holds a different cluster record",
                            member.address
                        ));
                    }
                    Some(PeerStatus::Unavailable(reason)) => {
                        return Err(format!("cannot reach {}: {reason}", member.address));
                    }
                    None => return Err(format!("has not reached {} yet", member.address)),
                }
            };
            if member.node_uuid != node_uuid || &member.node_id != node_id {
                return Err(format!(
                    "identifies {} as \"{node_id}\" {node_uuid}, not as \"{}\" {}",
                    member.address, member.node_id, member.node_uuid
                ));
            }
        }
        Ok(())
    }

    fn read_identity(
        &self,
        address: &str,
        reply: &v1::IdentifyReply,
        feature_max: u32,
    ) -> Result<IdentifiedPeer, String> {
        let node = reply.node.as_ref().ok_or("its response does not identify the node")?;
        let node_uuid = NodeUuid::from_bytes(&node.node_uuid).ok_or("its response has no node UUID")?;
        if node_uuid == self.identity.node_uuid {
            return Err("is this node itself, or a node with a copy of its data directory".to_owned());
        }
        if node.advertised_address != address {
            return Err(format!(
                "advertises itself as {}: its advertised_address must match its entry in peers",
                node.advertised_address
            ));
        }
        let record = reply.record.as_ref().map(ClusterRecord::try_from).transpose();
        let record = record.map_err(|invalid| format!("its response has an invalid {invalid}"))?;
        if reply.initial_peers.len() > MEMBERS_MAX {
            return Err("its response lists too many peers".to_owned());
        }
        Ok(IdentifiedPeer {
            node_id: node.node_id.clone(),
            node_uuid,
            initial_peers: reply.initial_peers.clone(),
            formed: reply.formed && record.is_some(),
            auto_shard_cores: NonZeroU32::new(reply.auto_shard_cores),
            balances_cores: reply.balances_cores,
            supports_hash_tags: reply.hash_tags,
            feature_max,
            record,
        })
    }

    /// Why the peer's latest response prevents forming, or `None` if it does not.
    fn obstacle(&self, address: &str) -> Option<String> {
        let node = match self.seen.get(address) {
            None => return Some("has not answered yet".to_owned()),
            Some(PeerStatus::Unavailable(reason)) => return Some(reason.clone()),
            Some(PeerStatus::Node(node)) => node,
        };
        match (&self.stored, &node.record) {
            (Some(own), held) => {
                let recorded = own.record.member_by_address(address)?;
                if recorded.node_uuid != node.node_uuid {
                    return Some(lost_directory(&recorded.node_id));
                }
                let other = held.as_ref().filter(|held| **held != own.record)?;
                Some(format!("holds the record of a different cluster id, {}", other.cluster_id))
            }
            (None, Some(held)) => Some(format!(
                "already holds the record of cluster \"{}\" ({}), which is formed or is waiting for its other members",
                held.cluster_name, held.cluster_id
            )),
            (None, None) if node.initial_peers != self.peers => {
                Some(format!("is configured with different initial peers: {}", node.initial_peers.join(", ")))
            }
            (None, None) => self.duplicate_of(address, node),
        }
    }

    /// Reports a peer whose name or UUID duplicates another node's, since the two could not be distinguished later.
    fn duplicate_of(&self, address: &str, node: &IdentifiedPeer) -> Option<String> {
        if node.node_id == self.identity.node_id {
            return Some(format!(
                "has the same node_id as this node, \"{}\": each node needs its own",
                node.node_id
            ));
        }
        self.seen.iter().find_map(|(other, seen)| match seen {
            PeerStatus::Node(twin) if other != address => {
                let one = if twin.node_uuid == node.node_uuid {
                    "data directory (copied?)"
                } else if twin.node_id == node.node_id {
                    "node_id"
                } else {
                    return None;
                };
                Some(format!("has the same {one} as {other}: each node needs its own"))
            }
            PeerStatus::Node(_) | PeerStatus::Unavailable(_) => None,
        })
    }

    /// Detects that this node has lost its data directory. In that case the node stores no record, but a peer's record
    /// lists its address, either with another UUID or in a formed cluster.
    fn lost_own_directory(&self) -> Option<String> {
        if !self.is_empty() {
            return None;
        }
        self.seen.values().find_map(|seen| {
            let PeerStatus::Node(IdentifiedPeer { record: Some(record), formed, .. }) = seen else {
                return None;
            };
            let member = record.member_by_address(&self.options.advertised_address)?;
            let lost = member.node_uuid != self.identity.node_uuid || *formed;
            lost.then(|| format!("this node, {}", lost_directory(&member.node_id)))
        })
    }
}

/// Formats "waiting for quorum 1/3", followed by the problem with each unreachable peer. Used both during and after
/// forming.
pub fn waiting_for_quorum(reachable: usize, total: usize, problems: &[String]) -> String {
    let mut text = format!("waiting for quorum {reachable}/{total}");
    for (position, problem) in problems.iter().enumerate() {
        text.push_str(if position == 0 { "; cannot talk to " } else { ", " });
        text.push_str(problem);
    }
    text
}

fn lost_directory(node_id: &str) -> String {
    format!(
        "{node_id} lost its data directory: its UUID differs from the recorded one, so it cannot vote as the old \
         member; it will join as a new member once the cluster is formed"
    )
}

#[cfg(test)]
mod tests;
