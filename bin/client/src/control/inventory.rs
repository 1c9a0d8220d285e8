//! `kritactl node list|status` and `kritactl shard show`: print members and replicas as the nodes report them.

use std::collections::BTreeMap;
use std::io::Write;

use krita_proto::ordering::CollectTree as _;
use kritaclient::blocking::Client;
use kritaclient::{Error, MemberHealth, v1};
use serde_json::{Value, json};

use super::shards;
use crate::connection::Target;
use crate::failure::Result;
use crate::health::{fetch_health, require_healthy};
use crate::output::{Printer, Style};
use crate::print::{self, is_healthy, is_refusal};

/// Lists the members, including unreachable ones.
pub(super) fn nodes(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = fetch_health(target, true)?;
    let seen = sightings(&members);
    let style = print.style();
    for member in &members {
        let gossip = seen.get(&member.node_number);
        let state = match &member.status {
            Ok(status) => status.state.clone(),
            Err(error) if is_refusal(error) => "unknown".to_owned(),
            Err(_) => "unreachable".to_owned(),
        };
        let version = member.status.as_ref().map(|status| status.version.clone()).unwrap_or_default();
        let shown = if is_healthy(member) { style.good(&state) } else { style.bad(&state) };
        let name = if member.node_id.is_empty() { "?" } else { &member.node_id };
        print.item(
            |out| {
                write!(out, "{}  {name}  {}  {shown}  {version}", member.node_number, member.address)?;
                match gossip {
                    Some(gossip) => writeln!(out, "  {}", sighting_text(gossip, style)),
                    None => writeln!(out),
                }
            },
            || {
                json!({
                    "node_number": member.node_number,
                    "node_id": member.node_id,
                    "address": member.address,
                    "state": state,
                    "healthy": is_healthy(member),
                    "version": version,
                    "gossip": gossip.map_or("unknown", |gossip| gossip.state.as_str()),
                    "gossip_for_ms": gossip.map_or(0, |gossip| gossip.for_ms),
                    "zone": gossip.map_or("", |gossip| gossip.zone.as_str()),
                    "capacity": gossip.map_or(0, |gossip| gossip.capacity),
                    "load_per_mille": gossip.map_or(0, |gossip| gossip.load_per_mille),
                    "stored_bytes": gossip.map_or(0, |gossip| gossip.stored_bytes),
                })
            },
        )?;
    }
    print.end_list()?;
    require_healthy(&members)
}

/// Returns the gossip state of each member, by node number. The states come from the first member that reports any.
fn sightings(members: &[MemberHealth]) -> BTreeMap<u32, v1::NodeSighting> {
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    let view = reports.map(|status| &status.sightings).find(|sightings| !sightings.is_empty());
    let of_members = view.into_iter().flatten().filter(|sighting| sighting.node_number != 0);
    of_members.map(|sighting| (sighting.node_number, sighting.clone())).collect_tree()
}

fn sighting_text(sighting: &v1::NodeSighting, style: Style) -> String {
    let state = match sighting.state.as_str() {
        "alive" => style.good("alive"),
        "suspect" | "unknown" => style.doubtful(&sighting.state),
        gone => style.bad(gone),
    };
    let zone = if sighting.zone.is_empty() { "-" } else { &sighting.zone };
    let seconds = sighting.for_ms / 1_000;
    format!("{state} for {seconds} s, zone {zone}, load {}/1000", sighting.load_per_mille)
}

/// Prints one node's health and peer connections.
pub(super) fn node(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = fetch_health(target, false)?;
    let style = print.style();
    let peers: Vec<v1::PeerStatus> = members
        .iter()
        .filter_map(|member| member.status.as_ref().ok())
        .flat_map(|status| status.peers.clone())
        .collect();
    let seen = sightings(&members);
    let mut value = print::health_value(&members);
    value["peers"] = peers.iter().map(|peer| peer_value(peer, seen.get(&peer.node_number))).collect();
    print.result(
        |out| {
            members.iter().try_for_each(|member| print::health_text(out, member, style))?;
            peers.iter().try_for_each(|peer| peer_text(out, peer, seen.get(&peer.node_number), style))
        },
        || value,
    )?;
    require_healthy(&members)
}

fn peer_text(
    out: &mut dyn Write,
    peer: &v1::PeerStatus,
    gossip: Option<&v1::NodeSighting>,
    style: Style,
) -> std::io::Result<()> {
    let state = match peer.connected {
        true => style.good("connected"),
        false => style.bad("not connected"),
    };
    let name = if peer.node_id.is_empty() { "?" } else { &peer.node_id };
    write!(out, "    {name}  {}  {state}", peer.address)?;
    if let Some(gossip) = gossip {
        write!(out, "  {}", sighting_text(gossip, style))?;
    }
    if peer.problem.is_empty() { writeln!(out) } else { writeln!(out, "  {}", peer.problem) }
}

fn peer_value(peer: &v1::PeerStatus, gossip: Option<&v1::NodeSighting>) -> Value {
    json!({
        "node_number": peer.node_number,
        "node_id": peer.node_id,
        "address": peer.address,
        "connected": peer.connected,
        "problem": peer.problem,
        "gossip": gossip.map_or("unknown", |gossip| gossip.state.as_str()),
        "gossip_for_ms": gossip.map_or(0, |gossip| gossip.for_ms),
    })
}

/// Names of the members, by number.
pub(super) fn names(status: &v1::ClusterStatusReply) -> BTreeMap<u32, String> {
    status.members.iter().map(|member| (member.node_number, member.node_id.clone())).collect_tree()
}

pub(super) fn name(names: &BTreeMap<u32, String>, number: u32) -> String {
    match number {
        0 => "none".to_owned(),
        number => names.get(&number).cloned().unwrap_or_else(|| format!("node {number}")),
    }
}

/// Returns the connected node's shard map. If that node does not know a shard's leader, queries the nodes that have
/// replicas of the shard.
pub(super) fn map(client: &Client) -> Result<v1::ClusterStatusReply, Error> {
    let mut map = client.cluster_status()?;
    let cluster_id = map.cluster_id.clone();
    for member in &map.members.clone() {
        let has_unknown =
            |place: &&mut v1::ShardPlace| place.leader_node == 0 && place.nodes.contains(&member.node_number);
        let unknown: Vec<&mut v1::ShardPlace> = map.places_mut().filter(has_unknown).collect();
        if unknown.is_empty() {
            continue;
        }
        // If this member is unreachable, another replica's node may know the leader.
        let status = match client.member_status(member, &cluster_id) {
            Ok(status) => status,
            Err(error @ Error::Denied(_)) => return Err(error),
            Err(_) => continue,
        };
        for place in unknown {
            let replica = status.shards.iter().find(|replica| replica.shard == place.shard);
            place.leader_node = replica.map_or(0, |replica| replica.leader_node);
        }
    }
    Ok(map)
}

/// Prints the state of each replica of a shard, as its node reports it.
pub(super) fn shard(target: &Target, shard: u32, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let status = client.cluster_status()?;
    // Every member has a replica of shard 0.
    let all = || status.members.iter().map(|member| member.node_number).collect();
    let place = status.places().find(|place| place.shard == shard).map(|place| place.nodes.clone());
    let nodes = place.or_else(|| (shard == 0).then(all)).ok_or_else(|| shards::unknown(shard))?;
    let names = names(&status);
    let style = print.style();
    let mut failed: Option<Error> = None;
    for member in status.members.iter().filter(|member| nodes.contains(&member.node_number)) {
        let node = name(&names, member.node_number);
        let replica = client
            .member_status(member, &status.cluster_id)
            .map(|status| status.shards.into_iter().find(|replica| replica.shard == shard));
        let value = match &replica {
            Ok(Some(replica)) => replica_value(&node, replica, &names),
            Ok(None) => json!({ "shard": shard, "node_id": node, "role": "none" }),
            Err(error) => json!({ "shard": shard, "node_id": node, "error": error.to_string() }),
        };
        let text = |out: &mut dyn Write| match &replica {
            Ok(Some(replica)) => replica_text(out, &node, replica),
            Ok(None) => writeln!(out, "{node}  no replica here"),
            Err(error) => writeln!(out, "{node}  {}", style.bad(&error.to_string())),
        };
        print.item(text, || value)?;
        failed = failed.or(replica.err());
    }
    print.end_list()?;
    failed.map_or(Ok(()), |error| Err(error.into()))
}

fn replica_text(out: &mut dyn Write, node: &str, replica: &v1::ShardStatus) -> std::io::Result<()> {
    writeln!(
        out,
        "{node}  {}  core {}  term {}  log {} to {}, committed {}, applied {}, checkpoint {}  {} keys  {:#018x}",
        replica.role,
        replica.core,
        replica.term,
        replica.first_index,
        replica.last_index,
        replica.commit_index,
        replica.applied_index,
        replica.checkpoint_index,
        replica.keys,
        replica.state_hash
    )?;
    if replica.recordings == 0 && replica.history_bytes == 0 {
        return Ok(());
    }
    let v1::ShardStatus { recordings, history_bytes, history_floor, .. } = replica;
    writeln!(
        out,
        "  history  {recordings} recordings  {history_bytes} bytes  dropped through version {history_floor}"
    )
}

fn replica_value(node: &str, replica: &v1::ShardStatus, names: &BTreeMap<u32, String>) -> Value {
    json!({
        "shard": replica.shard,
        "node_id": node,
        "role": replica.role,
        "leader": name(names, replica.leader_node),
        "core": replica.core,
        "term": replica.term,
        "first_index": replica.first_index,
        "last_index": replica.last_index,
        "commit_index": replica.commit_index,
        "applied_index": replica.applied_index,
        "checkpoint_index": replica.checkpoint_index,
        "keys": replica.keys,
        "recordings": replica.recordings,
        "history_bytes": replica.history_bytes,
        "history_floor": replica.history_floor,
        // Print the hash as a string, because some JSON parsers round 64-bit integers.
        "state_hash": format!("{:#018x}", replica.state_hash),
    })
}
