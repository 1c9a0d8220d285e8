//! `kritactl cluster create|status|destroy` and `kritactl node join`: form, extend, summarize and erase a cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krita_proto::redundancy::MissingReplicas;
use kritaclient::admin::is_active;
use kritaclient::blocking::Client;
use kritaclient::v1;
use kritaclient::v1::node_order::Order;
use serde_json::json;

use super::survey::Survey;
use super::waits::Waits;
use crate::confirm;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;

/// How long to wait for new nodes to start serving.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn addresses(nodes: &[String]) -> v1::NodeAddresses {
    v1::NodeAddresses { addresses: nodes.to_vec() }
}

/// Forms a cluster from these founders, and waits until they serve. If there are none, the target's nodes use their
/// configured peers.
pub(super) fn create(target: &Target, founders: &[String], print: &mut Printer<'_>) -> Result {
    let nodes = &if founders.is_empty() { target.addresses() } else { founders.to_vec() };
    let mut options = target.options()?;
    options.nodes.clone_from(nodes);
    let client = Client::connect(options)?;
    // Check that every node is reachable before sending the command to any.
    for node in nodes {
        client.node_status(node)?;
    }
    for node in nodes {
        client.send_node_command(node, Order::Create(addresses(founders)))?;
    }
    await_service(&client, nodes)?;
    let cluster_of = |node: &String| Ok(client.node_status(node)?.node.map(|it| it.cluster_id));
    let clusters = nodes.iter().map(cluster_of).collect::<Result<Vec<_>>>()?;
    if clusters.iter().any(|id| *id != clusters[0]) {
        return Err(Failure::Refused(
            "the nodes have formed separate clusters, because their `peers` do not list each other: empty their data \
             directories, restart them, and name all nodes in this command"
                .to_owned(),
        ));
    }
    let (count, listed) = (nodes.len(), nodes.join(", "));
    print.line(
        format_args!("a cluster of {count} nodes serves: {listed}"),
        json!({ "nodes": nodes, "serving": true }),
    )
}

/// Adds the node at `--host` to a cluster, and waits until it serves.
pub(super) fn join(target: &Target, members: &[String], print: &mut Printer<'_>) -> Result {
    let (client, node) = (target.client()?, target.address());
    client.send_node_command(&node, Order::Join(addresses(members)))?;
    await_service(client, std::slice::from_ref(&node))?;
    print.line(
        format_args!("{node} is a member and takes its share"),
        json!({ "node": node, "serving": true }),
    )
}

fn await_service(client: &Client, nodes: &[String]) -> Result {
    let began = Instant::now();
    for node in nodes {
        loop {
            let state = match client.node_status(node) {
                Ok(status) if status.state == "serving" => break,
                Ok(status) => status.state,
                Err(error) => error.to_string(),
            };
            if began.elapsed() > STARTUP_TIMEOUT {
                return Err(refused!("timed out waiting for {node} to start serving: {state}"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Prints a summary of the cluster.
pub(super) fn status(target: &Target, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let map = super::inventory::map(client)?;
    let survey = Survey::take(client)?;
    let (under_replicated, waits) = (survey.under_replicated(), Waits::of_reports(survey.reports.values()));
    let state = client.read_cluster(true);
    let without_leader = map.places().filter(|place| place.leader_node == 0).count();
    let mut members: BTreeMap<&str, u32> = BTreeMap::new();
    let mut jobs = 0;
    if let Ok(state) = &state {
        state.members.iter().for_each(|member| *members.entry(member_state(member)).or_default() += 1);
        jobs = state.jobs.iter().filter(|job| is_active(job)).count();
    }
    let (shards, feature) = (map.places().count(), state.as_ref().map_or(0, |state| state.feature));
    let id = hex::encode(&map.cluster_id);
    print.result(
        |out| {
            writeln!(out, "cluster {} ({id})", map.cluster_name)?;
            match &state {
                Ok(_) => {
                    let listed: Vec<String> =
                        members.iter().map(|(state, count)| format!("{count} {state}")).collect();
                    writeln!(out, "members: {}", listed.join(", "))?;
                    writeln!(out, "feature version {feature}; {jobs} jobs under way")?;
                }
                Err(error) => writeln!(
                    out,
                    "members: {}; shard 0 (cluster metadata) is unavailable: {error}",
                    map.members.len()
                )?,
            }
            writeln!(out, "shards: {shards}, {without_leader} without a leader; map of epoch {}", map.epoch)?;
            writeln!(out, "{under_replicated} shards with too few copies")?;
            waits.write_text(out)
        },
        || {
            waits.added_to(json!({
                "cluster_name": map.cluster_name, "cluster_id": id, "members": members, "jobs": jobs,
                "feature_version": feature, "shards": shards, "shards_without_leader": without_leader,
                "shards_under_replicated": under_replicated, "epoch": map.epoch,
            }))
        },
    )?;
    let lacks_replicas = MissingReplicas::of_cluster(survey.reports.values()).is_some();
    if without_leader == 0 && state.is_ok() && !lacks_replicas { Ok(()) } else { Err(Failure::Unhealthy) }
}

pub(super) fn member_state(member: &v1::MetaMember) -> &'static str {
    match member.state {
        _ if member.down_since_ms != 0 => "down",
        1 => "joining",
        2 => "active",
        3 => "draining",
        4 => "leaving",
        5 => "retired",
        _ => "unknown",
    }
}

/// Tells every member to erase its data.
pub(super) fn destroy(target: &Target, name: Option<&str>, dry_run: bool, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let map = client.cluster_status()?;
    let own = &map.cluster_name;
    let what =
        format!("this shuts down all {} nodes of cluster {own} and erases their data", map.members.len());
    match name {
        None if dry_run => {}
        Some(name) if name == own => {}
        Some(name) => {
            return Err(refused!("this cluster is named {own}, not {name}; nothing was changed"));
        }
        None => confirm::confirm_by_name(&what, own)?,
    }
    let erase = v1::NodeErase { cluster_name: own.clone(), cluster_id: map.cluster_id.clone() };
    let mut failed = None;
    for member in &map.members {
        let address = &member.address;
        let outcome =
            if dry_run { Ok(()) } else { client.send_node_command(address, Order::Erase(erase.clone())) };
        let result_text = match &outcome {
            Ok(()) if dry_run => "would erase itself".to_owned(),
            Ok(()) => "erases itself".to_owned(),
            Err(error) => format!("did not confirm the erase request: {error}"),
        };
        print.item(
            |out| writeln!(out, "{} at {address} {result_text}", member.node_id),
            || json!({ "node_id": member.node_id, "address": address, "done": outcome.is_ok() && !dry_run }),
        )?;
        failed = failed.or(outcome.err());
    }
    print.end_list()?;
    failed.map_or(Ok(()), |error| Err(error.into()))
}
