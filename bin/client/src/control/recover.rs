//! `kritactl shard recover`: shards that have lost their majority for ever go on with the best replica that is left.
//!
//! The replica with the newest log is the best: what was acknowledged lies in the logs of a majority, so of what is
//! left it can lack the least. Shard 0 comes first, since it knows who is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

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
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;

/// How long a node may take to hear who is lost, and a shard to lead itself.
const PATIENCE: Duration = Duration::from_secs(12);

const PAUSE: Duration = Duration::from_millis(200);

/// The number of a member's state once its data is gone for ever.
const RETIRED: u32 = 5;

/// A replica that is left.
#[derive(Clone, Debug)]
struct Left {
    node: String,
    address: String,
    replica: v1::ShardStatus,
}

/// What each shard has left.
type Shards = BTreeMap<u32, Vec<Left>>;

/// Has shards go on alone, or tells which would.
pub(super) fn recover(
    target: &Target,
    arguments: &RecoverArguments,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let (client, done) = (target.client()?, arguments.accept_data_loss);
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
    let answers = |member: &v1::Member| client.member_status(member, &status.cluster_id).is_ok();
    let known_members = known.as_ref().map_or(&[][..], |state| &state.members);
    let mut lost = numbers(&status, known_members, &arguments.lost, answers)?;
    let mut shards = what_is_left(client, &status, &lost)?;
    let mut told = Told::default();
    // Shard 0 comes first, whatever was asked for: it knows who is lost. That it needs this shows in its silence, since
    // everybody follows it and few vote.
    let is_meta_stuck = known.is_err();
    if is_meta_stuck {
        refuse_who_answers(&Survey::take(client)?, &lost)?;
        go_on(client, (0, &shards[&0]), &lost, done, &mut told, print)?;
        if done {
            // What this node knew of the others may have been old. The lost are members no more.
            status = client.cluster_status()?;
            lost.extend(numbers(&status, &client.read_cluster(true)?.members, &arguments.lost, |_| true)?);
            shards = what_is_left(client, &status, &lost)?;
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
        refuse_who_answers(&Survey::take(client)?, &lost)?;
    }
    if !stuck.is_empty() {
        warn_of_half_applied(client, &stuck, status.places().count());
    }
    if done && !stuck.is_empty() {
        retire(client, &lost)?;
    }
    for shard in &stuck {
        go_on(client, (*shard, &shards[shard]), &lost, done, &mut told, print)?;
    }
    match told {
        Told { shards: 0, .. } => {
            let all_is_well = match skipped.is_empty() {
                true => "nothing is to be recovered: the nodes that are left are a majority of each shard",
                false => "nothing is to be recovered: the nodes that are left are a majority of this shard",
            };
            print.result(
                |out| writeln!(out, "{all_is_well}"),
                || json!({ "done": false, "reason": all_is_well }),
            )?;
            Ok(())
        }
        Told { gone: 0, .. } => {
            print.end_list()?;
            let nothing = || {
                Failure::Refused(
                    "nothing was changed: to perform the recovery, pass --accept-data-loss".to_owned(),
                )
            };
            if done || arguments.dry_run { Ok(()) } else { Err(nothing()) }
        }
        Told { .. } => {
            print.end_list()?;
            Err(Failure::Damaged)
        }
    }
}

/// How many shards were told of, and how many of them have nothing left.
#[derive(Default)]
struct Told {
    shards: u32,
    gone: u32,
}

/// Has a shard go on with the best that is left, if `done`, and tells of it.
fn go_on(
    client: &Client,
    (shard, left): (u32, &[Left]),
    lost: &BTreeSet<u32>,
    done: bool,
    told: &mut Told,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    told.shards += 1;
    let Some(best) = best(left) else {
        told.gone += 1;
        print.item(
            |out| writeln!(out, "shard {shard}: no replica is left to recover from"),
            || json!({ "shard": shard, "node_id": null, "last_index": 0, "done": false }),
        )?;
        return Ok(());
    };
    if done {
        go_on_alone(client, shard, &best, lost)?;
    }
    let (last, verb) = (best.replica.last_index, if done { "goes on" } else { "would go on" });
    print.item(
        |out| {
            let node = &best.node;
            writeln!(out, "shard {shard} {verb} from {node}: any log entries after {last} are lost")
        },
        || json!({ "shard": shard, "node_id": best.node, "last_index": last, "done": done }),
    )?;
    Ok(())
}

/// The numbers of the nodes that are named. One that shard 0 has been told of is a member no more, though shards may
/// still need it, and a new node may have its name since. A number may be one that the node which was asked does not
/// know yet.
fn numbers(
    status: &v1::ClusterStatusReply,
    known: &[v1::MetaMember],
    named: &[String],
    answers: impl Fn(&v1::Member) -> bool,
) -> Result<BTreeSet<u32>, Failure> {
    let mut lost = BTreeSet::new();
    for name in named {
        let is_retired = |member: &&v1::MetaMember| {
            member.state == RETIRED && member.node.as_ref().is_some_and(|node| node.node_id == *name)
        };
        let retired: Vec<u32> = known.iter().filter(is_retired).map(|member| member.node_number).collect();
        let member = status.members.iter().find(|member| member.node_id == *name);
        let member = member.filter(|member| retired.is_empty() || !answers(member));
        let number = member.map(|member| member.node_number).or_else(|| name.parse().ok());
        if number.is_none() && retired.is_empty() {
            let names: Vec<&str> = status.members.iter().map(|member| member.node_id.as_str()).collect();
            return Err(Failure::Refused(format!(
                "unknown node {name}; the nodes are {}; specify any other node by its number",
                names.join(", ")
            )));
        }
        lost.extend(retired.into_iter().chain(number));
    }
    Ok(lost)
}

/// What a node that still runs has acknowledged is not lost, and it would go on acknowledging.
fn refuse_who_answers(survey: &Survey, lost: &BTreeSet<u32>) -> Result<(), Failure> {
    let answering = lost.iter().find(|number| survey.answers(**number)).map(|number| survey.name_of(*number));
    answering.map_or(Ok(()), |name| {
        Err(Failure::Refused(format!(
            "{name} is still running, so its data is not lost: omit it from --lost, or stop it permanently first"
        )))
    })
}

/// Asks every node that is not lost what it has.
fn what_is_left(
    client: &Client,
    status: &v1::ClusterStatusReply,
    lost: &BTreeSet<u32>,
) -> Result<Shards, Failure> {
    let mut shards: Shards = status.places().map(|place| (place.shard, Vec::new())).collect();
    shards.insert(0, Vec::new());
    for member in status.members.iter().filter(|member| !lost.contains(&member.node_number)) {
        let node = client.member_status(member, &status.cluster_id).map_err(|error| {
            let name = &member.node_id;
            Failure::Refused(format!(
                "cannot get the replica state of {name} ({error}): start the node, or add it to --lost"
            ))
        })?;
        if !has_opened_all(&node) {
            let name = &member.node_id;
            return Err(Failure::Refused(format!("{name} is still opening its replicas: try again shortly")));
        }
        for replica in node.shards {
            let left = Left { node: member.node_id.clone(), address: member.address.clone(), replica };
            shards.entry(left.replica.shard).or_default().push(left);
        }
    }
    Ok(shards)
}

/// The shards of data that cannot go on without the lost nodes.
fn without_majority(status: &v1::ClusterStatusReply, lost: &BTreeSet<u32>) -> impl Iterator<Item = u32> {
    let is_stuck = |place: &&v1::ShardPlace| {
        let left = place.nodes.iter().filter(|node| !lost.contains(node)).count();
        2 * left <= place.nodes.len()
    };
    status.places().filter(is_stuck).map(|place| place.shard)
}

/// The one with the newest log. Who may have forgotten something does not count, nor who never had anything.
fn best(left: &[Left]) -> Option<Left> {
    let sound = left.iter().filter(|left| !left.replica.suspect && left.replica.last_index > 0);
    sound.max_by_key(|left| (left.replica.last_term, left.replica.last_index)).cloned()
}

/// Has shard 0 know who is lost, unless it does.
fn retire(client: &Client, lost: &BTreeSet<u32>) -> Result<(), Failure> {
    for number in lost {
        insist(|| client.change_cluster(Change::Retire(*number)).map(drop))?;
    }
    Ok(())
}

/// Tries again while something passes: an election, or news on their way between nodes.
fn insist(mut attempt: impl FnMut() -> Result<(), Error>) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(error @ Error::Denied(_)) => return Err(error.into()),
            Err(error) if began.elapsed() > PATIENCE => return Err(error.into()),
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}

/// Asks again while the node does not know yet who is lost, or the log still grows.
fn go_on_alone(client: &Client, shard: u32, left: &Left, lost: &BTreeSet<u32>) -> Result<(), Failure> {
    let replica_id = left.replica.replica_id;
    insist(|| {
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

    fn left(node: &str, last_term: u64, last_index: u64, suspect: bool) -> Left {
        let replica = v1::ShardStatus { last_term, last_index, suspect, ..Default::default() };
        Left { node: node.to_owned(), address: String::new(), replica }
    }

    #[test]
    fn the_newest_log_goes_on_unless_it_may_have_forgotten() {
        let all = [left("long", 3, 90, false), left("new", 4, 80, false), left("suspect", 5, 99, true)];
        assert_eq!(best(&all).map(|left| left.node), Some("new".to_owned()));
        assert!(best(&all[2..]).is_none());
    }

    #[test]
    fn who_was_lost_before_is_still_known_by_name() {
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
        // node2 was lost and came back as number 4, node3 was lost and stays away.
        let status = v1::ClusterStatusReply {
            members: vec![member("node1", 1), member("node2", 4)],
            ..Default::default()
        };
        let known = [known("node1", 1, 2), known("node2", 2, RETIRED), known("node3", 3, RETIRED)];
        let of = |names: &[&str], answers: bool| {
            let named: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            numbers(&status, &known, &named, |_| answers).ok()
        };
        assert_eq!(of(&["node2", "node3"], true), Some(BTreeSet::from([2, 3])));
        assert_eq!(of(&["node2"], false), Some(BTreeSet::from([2, 4])));
        assert_eq!(of(&["node1", "7"], true), Some(BTreeSet::from([1, 7])));
        assert_eq!(of(&["node9"], true), None);
    }
}
