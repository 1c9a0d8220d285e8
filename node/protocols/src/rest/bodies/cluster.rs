//! The bodies of `/v1/cluster`, `/v1/shards` and `/v1/nodes`.

use krita_proto::ordering::SortCold as _;
use krita_proto::{ring, v1};
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Cluster<'a> {
    cluster_name: &'a str,
    #[schemars(pattern("^[0-9a-f]*$"))]
    cluster_id: String,
    epoch: u64,
    log_time_ms: u64,
    /// How many entries /v1/shards has.
    shards: u32,
    /// The feature version that all nodes support. Absent before release 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32")]
    feature_version: Option<u32>,
    /// Whether keys are placed by their hash tags. Absent before release 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    hash_tags: Option<bool>,
    /// True for a standby or a demoted cluster, and otherwise absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    read_only: Option<bool>,
    /// For a primary that was a standby: the cluster_id of the primary that it has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    promoted_from: Option<String>,
    /// For a primary whose restore has finished: the start of the cluster_id of the backup's cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    restored_from: Option<String>,
    members: Vec<ClusterMember<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct ClusterMember<'a> {
    node_number: u32,
    node_id: &'a str,
    address: &'a str,
}

impl<'a> Cluster<'a> {
    pub(crate) fn from_wire(
        status: &'a v1::ClusterStatusReply,
        lineage: &v1::Lineage,
        hash_tags: bool,
    ) -> Self {
        let predecessor = |id: &[u8]| (!id.is_empty()).then(|| hex::encode(id));
        let members = status.members.iter().map(|member| ClusterMember {
            node_number: member.node_number,
            node_id: &member.node_id,
            address: &member.address,
        });
        Self {
            cluster_name: &status.cluster_name,
            cluster_id: hex::encode(&status.cluster_id),
            epoch: status.epoch,
            log_time_ms: status.log_time_ms,
            shards: u32::try_from(status.places().count()).expect("shard numbers have 32 bits"),
            feature_version: Some(status.feature_version),
            hash_tags: Some(hash_tags),
            read_only: lineage.read_only.then_some(true),
            promoted_from: predecessor(&lineage.promoted_from),
            restored_from: predecessor(&lineage.restored_from),
            members: members.collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Shards<'a> {
    epoch: u64,
    /// Whether a key with a hash tag is placed by that tag.
    hash_tags: bool,
    shards: Vec<Placement<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct Placement<'a> {
    shard: u32,
    nodes: Vec<u32>,
    leader_node: Option<u32>,
    leader_core: Option<u32>,
    leader_address: Option<&'a str>,
    /// Null if the shard owns no keys, as at the start of a split.
    hash_range: Option<HashRange>,
}

impl<'a> Shards<'a> {
    pub(crate) fn from_wire(status: &'a v1::ClusterStatusReply) -> Self {
        let ranges = status.hash_ranges();
        let member = |number: u32| status.members.iter().find(|member| member.node_number == number);
        let shards = status.places().map(|place| Placement {
            shard: place.shard,
            nodes: place.nodes.iter().copied().filter(|node| member(*node).is_some()).collect(),
            leader_node: (place.leader_node != 0).then_some(place.leader_node),
            leader_core: place.leader_core_plus_one.checked_sub(1),
            leader_address: member(place.leader_node).map(|member| member.address.as_str()),
            hash_range: ranges.get(&place.shard).copied().map(HashRange::from),
        });
        let mut shards: Vec<Placement<'a>> = shards.collect();
        shards.sort_cold_by_key(|placement| placement.shard);
        Self { epoch: status.epoch, hash_tags: status.hash_tags, shards }
    }
}

/// Consecutive positions of the hash ring, as hexadecimal numbers. Both ends are inclusive.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct HashRange {
    first: String,
    last: String,
    /// The range's share of the ring, from 0 to 1.
    share: f64,
}

impl From<ring::HashRange> for HashRange {
    fn from(range: ring::HashRange) -> Self {
        Self {
            first: format!("{:016x}", range.first()),
            last: format!("{:016x}", range.last()),
            share: range.share(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Nodes<'a> {
    pub nodes: Vec<Member<'a>>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Member<'a> {
    pub node_id: &'a str,
    pub(crate) reachable: bool,
    pub state: &'a str,
    /// Only in health checks.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub(crate) healthy: Option<bool>,
    #[serde(flatten)]
    pub details: Option<MemberDetails<'a>>,
    /// What the responding node has learned about this node through gossip; informational only. Without a token, only
    /// the state is returned.
    pub gossip: Option<Gossip<'a>>,
}

// The fields that require the monitor permission.
#[derive(Serialize, JsonSchema)]
pub(crate) struct MemberDetails<'a> {
    pub node_number: u32,
    pub address: &'a str,
    pub problems: &'a [String],
    #[serde(flatten)]
    pub status: Option<MemberStatus<'a>>,
}

// The fields that only a reachable member has.
#[derive(Serialize, JsonSchema)]
pub(crate) struct MemberStatus<'a> {
    version: &'a str,
    uptime_ms: u64,
    cores: u32,
    shards_total: u32,
    shards_led: u32,
    shards_with_leader: u32,
    storage: Option<Storage>,
}

impl<'a> MemberStatus<'a> {
    pub(crate) fn from_wire(status: &'a v1::NodeStatusReply) -> Self {
        Self {
            version: &status.version,
            uptime_ms: status.uptime_ms,
            cores: status.cores,
            shards_total: status.shards_total,
            shards_led: status.shards_led,
            shards_with_leader: status.shards_with_leader,
            storage: status.storage.as_ref().map(Storage::from_wire),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Storage {
    /// Null if unknown.
    free_bytes: Option<u64>,
    full: bool,
    stored_bytes: u64,
    logs_scrubbing: u32,
    scrub_passes: u64,
    damages: u64,
    values_repaired: u64,
    divergences: u64,
    shards_suspect: u32,
}

impl Storage {
    fn from_wire(storage: &v1::StorageStatus) -> Self {
        Self {
            free_bytes: (storage.free_bytes != u64::MAX).then_some(storage.free_bytes),
            full: storage.full,
            stored_bytes: storage.stored_bytes,
            logs_scrubbing: storage.logs_scrubbing,
            scrub_passes: storage.scrub_passes,
            damages: storage.damages,
            values_repaired: storage.values_repaired,
            divergences: storage.divergences,
            shards_suspect: storage.shards_suspect,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(crate) struct Gossip<'a> {
    #[schemars(extend("enum" = ["alive", "suspect", "dead", "left", "unknown"]))]
    state: &'a str,
    for_ms: u64,
    #[serde(flatten)]
    details: Option<GossipDetails<'a>>,
}

// The fields that require the monitor permission.
#[derive(Serialize, JsonSchema)]
struct GossipDetails<'a> {
    // Text, because many JSON parsers round 64-bit numbers.
    #[schemars(pattern("^[0-9]+$"))]
    incarnation: String,
    zone: &'a str,
    capacity: u64,
    version: &'a str,
    feature_version: u32,
    load_per_mille: u32,
    stored_bytes: u64,
    #[schemars(extend("enum" = ["well", "impaired", "failing", ""]))]
    health: &'a str,
    shard_map_epoch: u64,
    settings_epoch: u64,
    unreached_ms: u64,
}

impl<'a> Gossip<'a> {
    /// Converts a sighting, with only the fields that every caller may see.
    pub(crate) fn public(sighting: &'a v1::NodeSighting) -> Self {
        Self { state: &sighting.state, for_ms: sighting.for_ms, details: None }
    }

    /// Converts a sighting, with all of its fields.
    pub(crate) fn detailed(sighting: &'a v1::NodeSighting) -> Self {
        let details = GossipDetails {
            incarnation: sighting.incarnation.to_string(),
            zone: &sighting.zone,
            capacity: sighting.capacity,
            version: &sighting.version,
            feature_version: sighting.feature_version,
            load_per_mille: sighting.load_per_mille,
            stored_bytes: sighting.stored_bytes,
            health: &sighting.health,
            shard_map_epoch: sighting.shard_map_epoch,
            settings_epoch: sighting.settings_epoch,
            unreached_ms: sighting.unreached_ms,
        };
        Self { details: Some(details), ..Self::public(sighting) }
    }
}
