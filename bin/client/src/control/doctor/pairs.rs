//! Finds nodes that are down and pairs of nodes that cannot reach each other, from the nodes' own reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_proto::ordering::CollectTree as _;
use kritaclient::blocking::Client;
use kritaclient::{MemberHealth, Profile, v1};

use super::Check;

/// The timeout of each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// A partition is reported once direct pings to a node have failed for this long, although it replies to other nodes.
/// This keeps one lost packet from counting as a partition.
const UNREACHED_MIN_MS: u64 = 5_000;

/// A client for the members' own reports. `None` if no node responds: the peer checks report that.
pub(super) fn connect(known: &Profile) -> Option<Client> {
    let timed = Profile { timeout: Some(REQUEST_TIMEOUT), ..known.clone() };
    Client::connect(timed.options().ok()?).ok()
}

/// Returns a failed check for each partitioned pair and each node that is down, or one passed check.
pub(super) fn evaluate(members: &[MemberHealth]) -> Vec<Check> {
    let reports: Vec<(&MemberHealth, &v1::NodeStatusReply)> =
        members.iter().filter_map(|member| Some((member, member.status.as_ref().ok()?))).collect();
    if reports.is_empty() {
        return Vec::new();
    }
    let gone = gone(&reports);
    let mut checks: Vec<Check> = gone.values().cloned().collect();
    checks.extend(partitions(&reports, &gone.keys().copied().collect_tree()));
    if checks.is_empty() {
        let nodes = reports.len();
        checks
            .push(Check::good("pairs", format!("{nodes} nodes report that they can reach all other nodes")));
    }
    checks
}

/// Returns a check for each node that gossip reports as dead or as having left, by node number.
fn gone(reports: &[(&MemberHealth, &v1::NodeStatusReply)]) -> BTreeMap<u32, Check> {
    let mut gone = BTreeMap::new();
    for (reporter, status) in reports {
        let of_members = status.sightings.iter().filter(|sighting| sighting.node_number != 0);
        for sighting in of_members.filter(|sighting| matches!(sighting.state.as_str(), "dead" | "left")) {
            let (name, address, seconds) = (&sighting.node_id, &sighting.address, sighting.for_ms / 1_000);
            let state = &sighting.state;
            let found = format!(
                "{name} at {address} has been marked {state} for {seconds} s, according to {}",
                reporter.node_id
            );
            gone.entry(sighting.node_number).or_insert_with(|| {
                Check::bad("nodes", found, "start the node, or check its log and its host")
            });
        }
    }
    gone
}

/// Returns a check for each pair of live nodes in which at least one node cannot reach the other.
fn partitions(reports: &[(&MemberHealth, &v1::NodeStatusReply)], gone: &BTreeSet<u32>) -> Vec<Check> {
    // Maps (from, to) to both names and the reason that `from` reports.
    let mut cut: BTreeMap<(u32, u32), (String, String, String)> = BTreeMap::new();
    for (reporter, status) in reports {
        let mut record = |number: u32, name: &str, reason: String| {
            if number != 0 && !gone.contains(&number) {
                let names = (reporter.node_id.clone(), name.to_owned(), reason);
                cut.entry((reporter.node_number, number)).or_insert(names);
            }
        };
        for peer in status.peers.iter().filter(|peer| !peer.connected) {
            record(peer.node_number, &peer.node_id, peer.problem.clone());
        }
        for sighting in status.sightings.iter().filter(|it| it.unreached_ms >= UNREACHED_MIN_MS) {
            let seconds = sighting.unreached_ms / 1_000;
            record(
                sighting.node_number,
                &sighting.node_id,
                format!("no reply to pings for {seconds} s, although other nodes get replies"),
            );
        }
    }
    let mut checks = Vec::new();
    for ((from, to), (from_name, to_name, reason)) in &cut {
        let both = cut.contains_key(&(*to, *from));
        if both && from > to {
            // This pair has already been reported in the reverse direction.
            continue;
        }
        let found = match both {
            true => format!("{from_name} and {to_name} cannot reach each other: {reason}"),
            false => {
                format!("{from_name} cannot reach {to_name}, although the reverse direction works: {reason}")
            }
        };
        let advice = "check firewalls, routes and DNS between the two hosts";
        checks.push(Check::bad("pairs", found, advice));
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::doctor::Verdict;

    fn member(number: u32, cut: &[u32], states: &[(u32, &str, u64)]) -> MemberHealth {
        let peer = |other: &u32| v1::PeerStatus {
            node_number: *other,
            node_id: format!("n{other}"),
            problem: "refused".into(),
            ..Default::default()
        };
        let sighting = |(other, state, unreached_ms): &(u32, &str, u64)| v1::NodeSighting {
            node_number: *other,
            node_id: format!("n{other}"),
            state: (*state).into(),
            unreached_ms: *unreached_ms,
            for_ms: 7_000,
            ..Default::default()
        };
        let status = v1::NodeStatusReply {
            peers: cut.iter().map(peer).collect(),
            sightings: states.iter().map(sighting).collect(),
            ..Default::default()
        };
        let node_id = format!("n{number}");
        MemberHealth { node_number: number, node_id, address: String::new(), status: Ok(status) }
    }

    fn found(members: &[MemberHealth]) -> Vec<String> {
        evaluate(members).into_iter().map(|check| check.found).collect()
    }

    #[test]
    fn partitioned_pair_is_reported_once_with_its_direction() {
        let all = [member(1, &[2], &[]), member(2, &[1], &[]), member(3, &[], &[])];
        assert_eq!(found(&all), ["n1 and n2 cannot reach each other: refused"]);
        let one_way = [member(1, &[], &[]), member(2, &[], &[(1, "alive", 9_000)])];
        let reports = found(&one_way);
        assert!(reports.len() == 1 && reports[0].starts_with("n2 cannot reach n1, although"), "{reports:?}");
        let lost = [member(1, &[], &[]), member(2, &[], &[(1, "alive", 900)])];
        assert_eq!(evaluate(&lost)[0].verdict, Verdict::Good);
    }

    #[test]
    fn dead_node_is_not_reported_as_a_partition() {
        let all = [member(1, &[3], &[(3, "dead", 0)]), member(2, &[3], &[(3, "dead", 0)])];
        assert_eq!(found(&all), ["n3 at  has been marked dead for 7 s, according to n1"]);
        assert!(evaluate(&[]).is_empty());
    }
}
