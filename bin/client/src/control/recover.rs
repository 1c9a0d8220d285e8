//! `kritactl shard recover`: restarts shards that have permanently lost their quorum, each from one surviving replica.
//!
//! The replica with the most up-to-date log is chosen, because it lacks the fewest acknowledged writes. Shard 0 is
//! recovered first, because it records which nodes are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krita_proto::ordering::CollectTree as _;
use kritaclient::Error;
use kritaclient::blocking::Client;
use kritaclient::condition::has_opened_all;
use kritaclient::v1;
use kritaclient::v1::cluster_change::Change;
use serde_json::json;

use super::RecoverArguments;
use super::survey::Survey;
use super::transactions::warn_of_half_applied;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;

/// How long to retry while a node learns which members are lost, or a shard elects its leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(12);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// `MetaMember.state` of a node whose data is permanently lost.
const RETIRED: u32 = 5;

/// A surviving replica.
#[derive(Clone, Debug)]
struct Survivor {
    node: String,
    address: String,
    replica: v1::ShardStatus,
}

/// The surviving replicas of each shard.
type Survivors = BTreeMap<u32, Vec<Survivor>>;

/// Recovers the shards that have no quorum without the lost nodes. Without `--accept-data-loss`, only prints the plan.
pub(super) fn recover(target: &Target, arguments: &RecoverArguments, print: &mut Printer<'_>) -> Result {
    let (client, execute) = (target.client()?, arguments.accept_data_loss);
    let mut status = client.cluster_status()?;
    if let Some(shard) =
        arguments.shard.filter(|shard| *shard != 0 && status.places().all(|it| it.shard != *shard))
    {
        return Err(super::shards::unknown(shard));
    }
    let known = client.read_cluster(true);
    if let Err(error @ Error::Denied(_)) = known {
        return Err(error.into());
    }
    let responds = |member: &v1::Member| client.member_status(member, &status.cluster_id).is_ok();
    let known_members = known.as_ref().map_or(&[][..], |state| &state.members);
    let mut lost = lost_numbers(&status, known_members, &arguments.lost, responds)?;
    let mut shards = survivors(client, &status, &lost)?;
    let mut tally = Tally::default();
    // Recover shard 0 first, even if another shard was requested, because it records the lost nodes. Every member has a
    // replica of shard 0 but only some vote, so a failed read is used to detect that it has no quorum.
    let is_meta_stuck = known.is_err();
    if is_meta_stuck {
        refuse_if_running(&Survey::take(client)?, &lost)?;
        recover_shard(client, (0, &shards[&0]), &lost, execute, &mut tally, print)?;
        if execute {
            // Read the map again: it may have been stale, and the lost nodes are no longer members.
            status = client.cluster_status()?;
            lost.extend(lost_numbers(&status, &client.read_cluster(true)?.members, &arguments.lost, |_| {
                true
            })?);
            shards = survivors(client, &status, &lost)?;
        }
    }
    let wanted = |shard: u32| arguments.shard.is_none_or(|only| only == shard);
    let (stuck, skipped): (Vec<u32>, Vec<u32>) =
        without_majority(&status, &lost).partition(|shard| wanted(*shard));
    if !skipped.is_empty() {
        note::say(format_args!(
            "warning: {} other shards have no majority without these nodes; omit the shard number to recover them too",
            skipped.len()
        ));
    }
    if !stuck.is_empty() && !is_meta_stuck {
        refuse_if_running(&Survey::take(client)?, &lost)?;
    }
    if !stuck.is_empty() {
        warn_of_half_applied(client, &stuck, status.places().count());
    }
    if execute && !stuck.is_empty() {
        retire(client, &lost)?;
    }
    for shard in &stuck {
        recover_shard(client, (*shard, &shards[shard]), &lost, execute, &mut tally, print)?;
    }
    match tally {
        Tally { shards: 0, .. } => {
            let reason = match skipped.is_empty() {
                true => "nothing is to be recovered: the nodes that are left are a majority of each shard",
                false => "nothing is to be recovered: the nodes that are left are a majority of this shard",
            };
            print.line(reason, json!({ "done": false, "reason": reason }))
        }
        Tally { unrecoverable: 0, .. } => {
            print.end_list()?;
            let nothing = || {
                Failure::Refused(
                    "nothing was changed: to perform the recovery, pass --accept-data-loss".to_owned(),
                )
            };
            if execute || arguments.dry_run { Ok(()) } else { Err(nothing()) }
        }
        Tally { .. } => {
            print.end_list()?;
            Err(Failure::Damaged)
        }
    }
}

/// Counts the shards that this command has reported, and how many of them have no usable replica.
#[derive(Default)]
struct Tally {
    shards: u32,
    unrecoverable: u32,
}

/// Prints the best surviving replica of a shard, and recovers the shard from it if `execute` is set.
fn recover_shard(
    client: &Client,
    (shard, left): (u32, &[Survivor]),
    lost: &BTreeSet<u32>,
    execute: bool,
    tally: &mut Tally,
    print: &mut Printer<'_>,
) -> Result {
    tally.shards += 1;
    let Some(best) = best(left) else {
        tally.unrecoverable += 1;
        return Ok(print.item(
            |out| writeln!(out, "shard {shard}: no replica is left to recover from"),
            || json!({ "shard": shard, "node_id": null, "last_index": 0, "done": false }),
        )?);
    };
    if execute {
        force_recovery(client, shard, &best, lost)?;
    }
    let (last, verb) = (best.replica.last_index, if execute { "goes on" } else { "would go on" });
    Ok(print.item(
        |out| {
            let node = &best.node;
            writeln!(out, "shard {shard} {verb} from {node}: any log entries after {last} are lost")
        },
        || json!({ "shard": shard, "node_id": best.node, "last_index": last, "done": execute }),
    )?)
}

/// Resolves the `--lost` arguments to node numbers.
///
/// A name also matches retired nodes, which shards may still count as voters. If a new member has reused such a name,
/// that member counts as lost only if it does not respond. Any node number is accepted, because the connected node may
/// not know that member yet.
fn lost_numbers(
    status: &v1::ClusterStatusReply,
    known: &[v1::MetaMember],
    named: &[String],
    responds: impl Fn(&v1::Member) -> bool,
) -> Result<BTreeSet<u32>> {
    let mut lost = BTreeSet::new();
    for name in named {
        let is_retired = |member: &&v1::MetaMember| {
            member.state == RETIRED && member.node.as_ref().is_some_and(|node| node.node_id == *name)
        };
        let retired: Vec<u32> = known.iter().filter(is_retired).map(|member| member.node_number).collect();
        let member = status.members.iter().find(|member| member.node_id == *name);
        let member = member.filter(|member| retired.is_empty() || !responds(member));
        let number = member.map(|member| member.node_number).or_else(|| name.parse().ok());
        if number.is_none() && retired.is_empty() {
            let names: Vec<&str> = status.members.iter().map(|member| member.node_id.as_str()).collect();
            return Err(refused!(
                "unknown node {name}; the nodes are {}; specify any other node by its number",
                names.join(", ")
            ));
        }
        lost.extend(retired.into_iter().chain(number));
    }
    Ok(lost)
}

/// Fails if a node that the user declared lost responds. Its data is not lost, and it would keep acknowledging writes.
fn refuse_if_running(survey: &Survey, lost: &BTreeSet<u32>) -> Result {
    let running = lost.iter().find(|number| survey.responds(**number)).map(|number| survey.name_of(*number));
    running.map_or(Ok(()), |name| {
        Err(refused!(
            "{name} is still running, so its data is not lost: omit it from --lost, or stop it permanently first"
        ))
    })
}

/// Collects the replica states from every node that is not lost.
fn survivors(client: &Client, status: &v1::ClusterStatusReply, lost: &BTreeSet<u32>) -> Result<Survivors> {
    let mut shards: Survivors = status.places().map(|place| (place.shard, Vec::new())).collect_tree();
    shards.insert(0, Vec::new());
    for member in status.members.iter().filter(|member| !lost.contains(&member.node_number)) {
        let node = client.member_status(member, &status.cluster_id).map_err(|error| {
            let name = &member.node_id;
            refused!("cannot get the replica state of {name} ({error}): start the node, or add it to --lost")
        })?;
        if !has_opened_all(&node) {
            let name = &member.node_id;
            return Err(refused!("{name} is still opening its replicas: try again shortly"));
        }
        for replica in node.shards {
            let left = Survivor { node: member.node_id.clone(), address: member.address.clone(), replica };
            shards.entry(left.replica.shard).or_default().push(left);
        }
    }
    Ok(shards)
}

/// Returns the data shards whose surviving replicas do not form a majority.
fn without_majority(status: &v1::ClusterStatusReply, lost: &BTreeSet<u32>) -> impl Iterator<Item = u32> {
    let is_stuck = |place: &&v1::ShardPlace| {
        let left = place.nodes.iter().filter(|node| !lost.contains(node)).count();
        2 * left <= place.nodes.len()
    };
    status.places().filter(is_stuck).map(|place| place.shard)
}

/// The replica with the most up-to-date log. Suspect replicas, which may have lost entries, and empty ones are
/// excluded.
fn best(left: &[Survivor]) -> Option<Survivor> {
    let usable = left.iter().filter(|left| !left.replica.suspect && left.replica.last_index > 0);
    usable.max_by_key(|left| (left.replica.last_term, left.replica.last_index)).cloned()
}

/// Records the lost nodes in shard 0. This is idempotent.
fn retire(client: &Client, lost: &BTreeSet<u32>) -> Result {
    for number in lost {
        retry(|| client.change_cluster(Change::Retire(*number)).map(drop))?;
    }
    Ok(())
}

/// Retries during transient failures, such as an election or metadata that has not reached a node yet.
fn retry(mut attempt: impl FnMut() -> Result<(), Error>) -> Result {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(error @ Error::Denied(_)) => return Err(error.into()),
            Err(error) if began.elapsed() > RETRY_TIMEOUT => return Err(error.into()),
            Err(_) => std::thread::sleep(RETRY_INTERVAL),
        }
    }
}

/// Makes a survivor the shard's only voter. Retries until the survivor's node has learned of the lost nodes and its log
/// has stopped growing.
fn force_recovery(client: &Client, shard: u32, left: &Survivor, lost: &BTreeSet<u32>) -> Result {
    let replica_id = left.replica.replica_id;
    retry(|| {
        let replicas = client.node_status(&left.address)?.shards;
        let now = replicas.into_iter().find(|replica| replica.replica_id == replica_id);
        let recovery = v1::ShardRecovery {
            replica_id,
            last_index: now.map_or(left.replica.last_index, |replica| replica.last_index),
            lost_nodes: if shard == 0 { lost.iter().copied().collect() } else { Vec::new() },
        };
        client.recover_shard(&left.address, shard, recovery).map(drop)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(node: &str, last_term: u64, last_index: u64, suspect: bool) -> Survivor {
        let replica = v1::ShardStatus { last_term, last_index, suspect, ..Default::default() };
        Survivor { node: node.to_owned(), address: String::new(), replica }
    }

    #[test]
    fn best_survivor_has_the_newest_log_and_is_not_suspect() {
        let all = [left("long", 3, 90, false), left("new", 4, 80, false), left("suspect", 5, 99, true)];
        assert_eq!(best(&all).map(|left| left.node), Some("new".to_owned()));
        assert!(best(&all[2..]).is_none());
    }

    #[test]
    fn retired_node_is_resolved_by_name() {
        let member = |node_id: &str, node_number| v1::Member {
            node_id: node_id.to_owned(),
            node_number,
            ..Default::default()
        };
        let known = |node_id: &str, node_number, state| v1::MetaMember {
            node_number,
            state,
            node: Some(v1::MetaNode { node_id: node_id.to_owned(), ..Default::default() }),
            ..Default::default()
        };
        // node2 was retired and rejoined as number 4. node3 was retired and has not returned.
        let status = v1::ClusterStatusReply {
            members: vec![member("node1", 1), member("node2", 4)],
            ..Default::default()
        };
        let known = [known("node1", 1, 2), known("node2", 2, RETIRED), known("node3", 3, RETIRED)];
        let of = |names: &[&str], responds: bool| {
            let named: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            lost_numbers(&status, &known, &named, |_| responds).ok()
        };
        assert_eq!(of(&["node2", "node3"], true), Some(BTreeSet::from([2, 3])));
        assert_eq!(of(&["node2"], false), Some(BTreeSet::from([2, 4])));
        assert_eq!(of(&["node1", "7"], true), Some(BTreeSet::from([1, 7])));
        assert_eq!(of(&["node9"], true), None);
    }
}
