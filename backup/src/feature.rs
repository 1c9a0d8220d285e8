//! Waits for the feature version that a backup or a restore needs.

use std::time::{Duration, Instant};

use krita_proto::feature::{FEATURE_MAX, Feature};
use kritaclient::admin::member_name;
use kritaclient::blocking::Client;
use kritaclient::{Error, v1};

use crate::BackupError;

/// `MetaMember.state` of a node whose data directory is gone. Such a node does not keep the feature version from
/// rising.
pub(crate) const RETIRED: u32 = 5;

/// How long a cluster that has just been formed or upgraded may take to raise its feature version.
const RISES_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the cluster's state once the cluster supports snapshots. Otherwise fails with the reason and a suggested
/// alternative.
pub(super) fn require_snapshots(client: &Client) -> Result<v1::MetaSnapshot, BackupError> {
    let began = Instant::now();
    loop {
        let state = client.read_cluster(true)?;
        if state.feature >= Feature::Snapshots.version() {
            return Ok(state);
        }
        let holders = holding_back(&state);
        if !holders.is_empty() || began.elapsed() > RISES_WITHIN {
            return Err(too_old(state.feature, &holders));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits a few seconds at most until a new or upgraded cluster has reached the version that all its members support.
pub(super) fn await_rise(client: &Client) -> Result<(), BackupError> {
    let began = Instant::now();
    while began.elapsed() < RISES_WITHIN {
        match client.read_cluster(true) {
            // No request waits for a feature version, so this polls.
            Ok(state) if may_rise(&state) => std::thread::sleep(POLL_INTERVAL),
            // Such a token restores no metadata.
            Ok(_) | Err(Error::Denied(_)) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn may_rise(state: &v1::MetaSnapshot) -> bool {
    let reported = state.members.iter().filter(|member| member.state != RETIRED && member.version != 0);
    let supported = reported.filter_map(|member| Some(member.node.as_ref()?.feature_max));
    state.feature < supported.fold(FEATURE_MAX, u32::min)
}

/// Returns the members whose reported feature version is too low for snapshots. A founding member with `version` 0 has
/// not reported yet, and is skipped.
fn holding_back(state: &v1::MetaSnapshot) -> Vec<String> {
    let reported = state.members.iter().filter(|member| member.state != RETIRED && member.version != 0);
    let is_old = |member: &&v1::MetaMember| {
        member.node.as_ref().is_some_and(|node| node.feature_max < Feature::Snapshots.version())
    };
    reported.filter(is_old).map(|member| member_name(state, member.node_number)).collect()
}

fn too_old(feature: u32, holders: &[String]) -> BackupError {
    let needed = Feature::Snapshots.version();
    let nodes = if holders.is_empty() { "every node".to_owned() } else { holders.join(", ") };
    BackupError::Refused(format!(
        "cannot create a backup: snapshots require feature version {needed}, and the cluster is at {feature}; \
         upgrade {nodes} and remove feature_version_max, or save the keys with \
         `kritaclient scan -o json > keys.jsonl`, which is consistent per shard only"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retired_members_and_members_without_a_version_do_not_block_snapshots() {
        let member = |node_number, version, state, feature_max| v1::MetaMember {
            node_number,
            version,
            state,
            node: Some(v1::MetaNode {
                node_id: format!("n{node_number}"),
                feature_max,
                ..Default::default()
            }),
            ..Default::default()
        };
        let members =
            vec![member(1, 0, 2, 1), member(2, 9, 2, 2), member(3, 9, RETIRED, 2), member(4, 9, 2, 6)];
        let at = |feature| v1::MetaSnapshot { feature, members: members.clone(), ..Default::default() };
        assert!(may_rise(&at(1)) && !may_rise(&at(2)));
        assert_eq!(holding_back(&v1::MetaSnapshot { members, ..Default::default() }), ["n2"]);
    }
}
