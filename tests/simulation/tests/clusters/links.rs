//! The links between multi-core nodes: one per node for requests, keep-alives only where they are needed, and failover
//! of idle groups. `counts.rs` has the totals for several cluster sizes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krita_proto::frame::FrameKind;
use krita_runtime::sim::Endpoint;
use krita_simulation::links::{ObservedCluster, WriteCounts};

/// Three shards take the cores 0 to 2 of a node, so this one owns none.
const SPARE_CORE: u16 = 3;

/// Longer than an unused link stays open.
const BEYOND_IDLE: Duration = Duration::from_secs(62);

/// A few round trips, and no timeout.
const QUERY_MAX: Duration = Duration::from_millis(200);

/// The cores to which `from` has written frames of this kind.
fn receivers(writes: &WriteCounts, from: Endpoint, kind: FrameKind) -> BTreeSet<Endpoint> {
    writes.keys().filter(|key| (key.0, key.2) == (from, kind)).map(|key| key.1).collect()
}

#[test]
fn core_without_a_group_opens_one_silent_link_per_node_and_closes_it_when_idle() {
    let cores = [4, 4, 4, 2, 1];
    let cluster = ObservedCluster::form(&cores, 3, |_, _| {});
    let spare = cluster.core(0, SPARE_CORE);
    assert_eq!(cluster.links_of(spare), []);
    let leads_data = |node: &usize| cluster.led_by(*node).iter().any(|shard| *shard != 0);
    let entries: Vec<Endpoint> = (1..cores.len())
        .filter(leads_data)
        .map(|node| cluster.core(node, SPARE_CORE % cores[node]))
        .collect();
    assert!(!entries.is_empty(), "other nodes lead shards");

    assert!(cluster.query(0, SPARE_CORE) <= QUERY_MAX);
    assert_eq!(cluster.links_of(spare), entries);
    assert!(cluster.metric(0, "krita_peer_links{kind=\"on_demand\"}") >= entries.len() as u64);
    let writes = cluster.run_for(BEYOND_IDLE);
    // A core's first query takes two attempts, and a link that has carried several requests is probed once.
    let is_silent = writes
        .iter()
        .all(|((from, _, kind), count)| *from != spare || (*kind, *count) == (FrameKind::Probe, 1));
    assert!(is_silent, "the links are silent: {writes:?}");
    assert_eq!(cluster.links_of(spare), []);

    assert!(cluster.query(0, SPARE_CORE) <= QUERY_MAX);
    assert_eq!(cluster.links_of(spare), entries);
}

#[test]
fn request_is_relayed_to_its_core_also_after_a_power_cut() {
    let cluster = ObservedCluster::form(&[4, 4, 4], 3, |_, _| {});
    let spare = cluster.core(0, SPARE_CORE);
    let relayed = || cluster.metric(0, "krita_peer_requests_relayed_total");
    let before = relayed();
    (0..10).for_each(|number| cluster.watch(0, SPARE_CORE, format!("key{number}")));
    assert_eq!(cluster.links_of(spare), [1, 2].map(|node| cluster.core(node, SPARE_CORE)));
    assert!(relayed() >= before + 2);

    // The readers of the watches end first, so that they do not reopen the link.
    cluster.run_for(Duration::from_secs(40));
    cluster.query(0, SPARE_CORE);
    // A probe follows the query. After the restart, it would cause a reset, and the link would reconnect.
    cluster.run_for(Duration::from_secs(1));
    cluster.cut_power(1);
    cluster.boot(1);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.links_of(spare), [cluster.core(2, SPARE_CORE)], "the outdated link is closed");
    assert!(cluster.query(0, SPARE_CORE) <= QUERY_MAX);
}

#[test]
fn idle_cores_send_little_and_still_fail_over_within_three_seconds() {
    const NODES: usize = 9;
    const SHARDS: u32 = 9;
    const SECONDS: u64 = 10;
    // A keep-alive in each direction at every heartbeat would already make this many on core 0, without gossip.
    const PER_SECOND_MAX: u64 = 20 * (NODES as u64 - 1);
    let cluster = ObservedCluster::form(&[2; NODES], SHARDS, |_, _| {});
    let mut messages = BTreeMap::<Endpoint, u64>::new();
    for ((from, to, _), count) in cluster.run_for(Duration::from_secs(SECONDS)) {
        [from, to].into_iter().for_each(|core| *messages.entry(core).or_default() += count);
    }
    assert_eq!(messages.len(), 2 * NODES);
    assert!(messages.values().all(|count| *count < PER_SECOND_MAX * SECONDS), "{messages:?}");
    assert_eq!(cluster.status(0).problems, Vec::<String>::new());

    let victim = (0..NODES).find(|node| cluster.led_by(*node).contains(&0)).expect("shard 0 has a leader");
    assert!(cluster.led_by(victim).len() > 1, "it leads a data shard too");
    cluster.cut_power(victim);
    cluster.run_for(Duration::from_secs(3));
    let led: BTreeSet<u32> =
        (0..NODES).filter(|node| *node != victim).flat_map(|node| cluster.led_by(node)).collect();
    assert_eq!(led, (0..=SHARDS).collect());
}

#[test]
fn log_of_sole_replicas_has_two_witnesses_that_report_after_a_restart() {
    let cluster = ObservedCluster::form(&[2; 5], 10, |_, config| config.replication_factor = 1);
    let writes = cluster.run_for(Duration::from_secs(1));
    let witnesses = receivers(&writes, cluster.core(0, 1), FrameKind::RaftBurst);
    assert_eq!(witnesses.len(), 2);

    cluster.cut_power(0);
    cluster.boot(0);
    let writes = cluster.run_for(Duration::from_secs(5));
    for witness in witnesses {
        let greeted = receivers(&writes, witness, FrameKind::Hello);
        assert!(greeted.iter().any(|core| core.host == cluster.host(0)), "{witness:?} sent no hello");
    }
}

#[test]
fn nodes_that_wait_for_the_cpu_do_not_test_other_paths() {
    let cluster = ObservedCluster::form(&[1, 1, 1], 3, |_, _| {});
    let opened = cluster.throttle(Duration::from_millis(30), 500);
    // Each of the six links may run one trial, of three connections, before it has noticed the lag.
    assert!(opened <= 18, "the nodes opened {opened} connections");
}
