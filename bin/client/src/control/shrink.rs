//! `kritactl cluster shrink`: decommissions all nodes but the named ones, and waits until they are removed.
//!
//! The command states a goal, not a step, so an orchestrator can run it before every scale-down and repeat it after an
//! interruption.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use kritaclient::admin::{SettingRow, find_member, member_name};
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, v1};
use serde_json::json;

use super::waits::Waits;
use crate::confirm::Consent;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The values of `MetaMember.state`.
const ACTIVE: u32 = 2;
const DECOMMISSIONING: u32 = 4;
const RETIRED: u32 = 5;

/// The arguments of `cluster shrink`.
#[derive(Args, Debug)]
pub struct ShrinkArguments {
    /// The names (node_id) of the nodes that stay, separated by commas. A name need not be a member yet.
    #[arg(long, required = true, value_name = "NAMES", value_delimiter = ',')]
    pub keep: Vec<String>,
    /// The confirmation flags.
    #[command(flatten)]
    pub consent: Consent,
}

/// Removes the members that are not to be kept, and prints their names.
pub(super) fn shrink(
    target: &Target,
    ShrinkArguments { keep, consent }: &ShrinkArguments,
    print: &mut Printer<'_>,
) -> Result {
    let client = target.client()?;
    let state = match client.read_cluster(true) {
        // Having nothing to remove must not need a quorum, or this command would block the upgrade that restores one.
        Err(Error::Unavailable(_)) if has_only(client, keep) => v1::MetaSnapshot::default(),
        state => state?,
    };
    let mut names: Vec<String> =
        surplus(&state, keep).map(|it| member_name(&state, it.node_number)).collect();
    if !names.is_empty() {
        check_names(&state, keep)?;
        check_remaining(&state, keep)?;
        if !consent.dry_run {
            consent.ask(&format!("decommission {}", names.join(", ")))?;
            names = remove_surplus(client, keep)?;
        }
    }
    let text = match (names.is_empty(), consent.dry_run) {
        (true, _) => "the cluster has no other nodes".to_owned(),
        (false, true) => format!("would remove {}", names.join(", ")),
        (false, false) => format!("removed {}", names.join(", ")),
    };
    print.line(text, json!({ "dry_run": consent.dry_run, "nodes": names }))
}

/// Whether a node responds, and knows of no members but these.
fn has_only(client: &Client, keep: &[String]) -> bool {
    client.cluster_status().is_ok_and(|status| status.members.iter().all(|it| keep.contains(&it.node_id)))
}

fn is_kept(member: &v1::MetaMember, keep: &[String]) -> bool {
    member.node.as_ref().is_some_and(|node| keep.contains(&node.node_id))
}

/// The members that must be decommissioned. A retired member has no data left to move.
fn surplus<'a>(state: &'a v1::MetaSnapshot, keep: &'a [String]) -> impl Iterator<Item = &'a v1::MetaMember> {
    state.members.iter().filter(|member| member.state != RETIRED && !is_kept(member, keep))
}

/// Fails if an entry of `keep` was evidently meant to keep a node that would be removed. Warns about other unknown
/// names, which may be typing errors or future members.
fn check_names(state: &v1::MetaSnapshot, keep: &[String]) -> Result {
    for (position, name) in keep.iter().enumerate() {
        let problem = match find_member(state, name.trim()) {
            _ if name.trim().is_empty() => "one name is empty".to_owned(),
            _ if keep[..position].contains(name) => format!("{name:?} appears twice"),
            Some(member) if is_kept(member, keep) => continue,
            Some(member) => format!("{name:?} would not keep {}", member_name(state, member.node_number)),
            None => {
                note::say(format_args!("warning: --keep names {name:?}, which is not a member"));
                continue;
            }
        };
        return Err(Failure::Usage(format!(
            "--keep must list each node once, by its exact node_id: {problem}"
        )));
    }
    Ok(())
}

/// Fails if the remaining nodes cannot hold the replicas. The cluster checks this only for one node at a time, and so
/// would remove some nodes before it refuses the next.
fn check_remaining(state: &v1::MetaSnapshot, keep: &[String]) -> Result {
    let setting = |name| SettingRow::named(name).expect("the setting exists").value_in(state);
    let needed = match (setting("replication_factor_min"), setting("replication_factor")) {
        (0, factor) => factor,
        (floor, factor) => floor.min(factor),
    };
    let remaining = state.members.iter().filter(|it| it.state == ACTIVE && is_kept(it, keep)).count();
    if remaining as u64 >= needed {
        return Ok(());
    }
    Err(refused!(
        "cannot shrink the cluster: each shard needs {needed} replicas, but --keep names only {remaining} of its \
         active nodes; keep more nodes, or lower replication_factor"
    ))
}

/// Decommissions the surplus members, and waits through outages until none is left. That includes a node that restarts
/// and joins again meanwhile. Returns their names.
fn remove_surplus(client: &Client, keep: &[String]) -> Result<Vec<String>> {
    let (mut started, mut reported) = (BTreeMap::new(), BTreeSet::new());
    loop {
        match advance(client, keep, &mut started) {
            Ok(0) => return Ok(started.into_values().collect()),
            Ok(_) | Err(Failure::Krita(Error::Unavailable(_) | Error::UnknownOutcome(_))) => {}
            Err(failure) => return Err(failure),
        }
        Waits::of(&client.health().unwrap_or_default()).report_new(&mut reported);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Starts to decommission the surplus members that are not in `started`. Returns how many surplus members there are.
fn advance(client: &Client, keep: &[String], started: &mut BTreeMap<u32, String>) -> Result<usize> {
    let state = client.read_cluster(true)?;
    for member in surplus(&state, keep) {
        let (number, name) = (member.node_number, member_name(&state, member.node_number));
        if let Entry::Vacant(entry) = started.entry(number) {
            client.change_cluster(Change::Decommission(number))?;
            note::say(format_args!("decommissioning {name}; `kritactl job list` shows the progress"));
            entry.insert(name);
        } else if member.state != DECOMMISSIONING {
            return Err(refused!("cannot remove {name}: its decommission was cancelled"));
        }
    }
    Ok(surplus(&state, keep).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> v1::MetaSnapshot {
        let member = |(node_number, name, state): (u32, &str, u32)| {
            let node = Some(v1::MetaNode { node_id: name.into(), ..Default::default() });
            v1::MetaMember { node_number, node, state, ..Default::default() }
        };
        let members =
            [(1, "a", ACTIVE), (2, "b", ACTIVE), (3, "c", ACTIVE), (4, "d", RETIRED), (5, "e", ACTIVE)];
        v1::MetaSnapshot { members: members.map(member).to_vec(), ..Default::default() }
    }

    #[test]
    fn retired_members_and_unknown_names_are_ignored() {
        let (state, keep) = (state(), ["a", "b", "c", "new"].map(String::from));
        assert_eq!(surplus(&state, &keep).map(|member| member.node_number).collect::<Vec<_>>(), [5]);
        assert!(check_remaining(&state, &keep).is_ok());
    }

    #[test]
    fn empty_repeated_padded_or_numeric_name_removes_no_node() {
        let check = |last| check_names(&state(), &["a", "b", "c", last].map(String::from));
        assert!(["", "c", " e", "5"].into_iter().all(|last| check(last).is_err()));
        assert!(["e", "new"].into_iter().all(|last| check(last).is_ok()));
    }

    #[test]
    fn only_active_members_count_toward_the_replication_factor() {
        assert!(check_remaining(&state(), &["a", "b", "d", "typo"].map(String::from)).is_err());
    }
}
