//! Leaders follow `leader_zones` and the distances between nodes.

use super::cluster::Cluster;
use crate::testing::{apply, raise_feature};
use crate::zones::{self, Distance, RoundTrips};
use crate::{MetaState, NodeNumber};

fn three_zones() -> Cluster {
    let mut cluster = Cluster::new(3, 12, 3);
    raise_feature(&mut cluster.state);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c")] {
        cluster.describe(node, zone, 1);
    }
    cluster.settle();
    cluster
}

#[test]
fn far_node_loses_its_leaderships_only_if_confirmed_and_with_hysteresis() {
    let mut cluster = three_zones();
    for (far_ms, is_confirmed, leads) in
        [(60, false, true), (9, true, true), (60, true, false), (9, true, false), (2, true, true)]
    {
        cluster.observed.round_trips = RoundTrips::default();
        for (from, to, ms) in [(1, 2, 1), (1, 3, far_ms), (2, 3, far_ms)] {
            let distance = Distance { round_trip_us: ms * 1_000, is_confirmed };
            cluster.observed.round_trips.insert(NodeNumber(from), NodeNumber(to), distance);
        }
        cluster.settle();
        assert_eq!(cluster.led(3) > 0, leads, "at {far_ms} ms");
    }
}

#[test]
fn first_live_zone_leads() {
    let mut cluster = three_zones();
    let command = zones::command(&cluster.state, &["c".to_owned(), "a".to_owned()]).unwrap().unwrap();
    apply(&mut cluster.state, &command).unwrap();
    assert_eq!(MetaState::decode(&cluster.state.encode()).unwrap().settings().leader_zones, ["c", "a"]);
    for (is_alive, leader) in [(true, 3), (false, 1), (true, 3)] {
        cluster.set_alive(3, is_alive);
        cluster.settle();
        assert_eq!(cluster.led(leader), 12);
    }
}

#[test]
fn unknown_empty_and_repeated_zones_are_rejected() {
    let cluster = three_zones();
    for text in ["d", "a,,b", "a, a"] {
        assert!(zones::command(&cluster.state, &krita_proto::zones::parse(text).zones).is_err(), "{text}");
    }
}
