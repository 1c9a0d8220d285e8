//! The reasons that the planner gives for postponed work.

use super::MINUTE_MS;
use super::cluster::Cluster;
use crate::driver::Waiting;
use crate::planner::explain::{Source, WaitBoard, without_quorum};
use crate::planner::waits::Waits;
use crate::resharding::Resharding;
use crate::testing::{apply, description, raise_feature, set_state};
use crate::{Command, JobKind, MemberState, NodeDescription, NodeNumber, Setting};

fn settled(nodes: u32) -> Cluster {
    let mut cluster = Cluster::new(nodes, 7, 3);
    cluster.settle();
    cluster
}

fn drain(cluster: &mut Cluster, node: u32) -> u64 {
    set_state(&mut cluster.state, node, MemberState::Draining).unwrap();
    cluster.state.jobs().find(|job| job.kind == JobKind::Drain(NodeNumber(node))).unwrap().number.0
}

#[test]
fn healthy_cluster_waits_for_nothing_unless_it_has_two_nodes() {
    for nodes in [1, 3, 5] {
        assert_eq!(settled(nodes).waits(), [], "{nodes} nodes");
    }
    assert_eq!(
        settled(2).waits()[0].message,
        "Giving 7 shards 3 replicas waits for more healthy nodes: the cluster has only 2 nodes."
    );
}

#[test]
fn drain_without_a_destination_names_what_rules_out_each_node() {
    let mut cluster = settled(3);
    let job = drain(&mut cluster, 3);
    cluster.settle();
    let [wait] = &cluster.waits()[..] else { panic!("{:?}", cluster.waits()) };
    assert_eq!(
        wait.message,
        "The drain of n3 waits for a node that can take a replica of 7 shards: every other node already has one."
    );
    assert_eq!(
        (&wait.jobs, &*wait.command, wait.remaining_ms),
        (&vec![job], "kritactl node recommission n3", None)
    );
    let new = cluster.join(4, "", 1);
    assert_eq!(cluster.wait_kinds(), ["no_destination", "joining"]);
    cluster.views.get_mut(&new).unwrap().full = true;
    cluster.settle();
    assert!(
        cluster.waits()[0].message.ends_with(": n4 has a full or failing disk."),
        "{:?}",
        cluster.waits()
    );
    cluster.set_alive(4, true);
    cluster.settle();
    assert_eq!((cluster.held(3), cluster.waits()), (0, vec![]));
}

#[test]
fn replacement_starts_exactly_when_its_wait_ends() {
    for (down_ms, watched_ms, left_ms) in
        [(MINUTE_MS, MINUTE_MS, 4 * MINUTE_MS), (9 * MINUTE_MS, 5_000, 55_000)]
    {
        let mut cluster = settled(4);
        cluster.kill(2);
        (cluster.now_ms, cluster.watched_ms) = (cluster.now_ms + down_ms, watched_ms);
        let wait = &cluster.waits()[0];
        assert_eq!(
            (&*wait.kind, wait.waited_ms, wait.remaining_ms),
            ("replacement_delay", down_ms, Some(left_ms))
        );
        assert!(wait.message.contains("are rebuilt"), "{wait:?}");
        for (passed_ms, is_replaced) in [(left_ms - 1, false), (1, true)] {
            (cluster.now_ms, cluster.watched_ms) =
                (cluster.now_ms + passed_ms, cluster.watched_ms + passed_ms);
            assert_eq!(cluster.settle().moved() > 0, is_replaced);
        }
        assert_eq!(cluster.waits(), []);
    }
}

#[test]
fn no_rebuild_is_promised_without_a_spare_node_or_a_quorum() {
    let mut cluster = settled(3);
    cluster.kill(3);
    assert!(cluster.waits()[0].message.ends_with("no other node can take them."));
    cluster.now_ms += 6 * MINUTE_MS;
    assert_eq!(cluster.wait_kinds(), ["no_destination"]);
    cluster.kill(2);
    let [wait] = &cluster.waits()[..] else { panic!("{:?}", cluster.waits()) };
    assert_eq!(wait.command, "kritactl shard recover --lost n2 --lost n3 --dry-run");
}

#[test]
fn lost_quorum_holds_up_every_job() {
    let mut cluster = settled(3);
    let job = drain(&mut cluster, 3);
    assert_eq!(without_quorum(&cluster.state, |node| node.0 != 3, 0), None);
    let wait = without_quorum(&cluster.state, |node| node.0 == 1, 0).unwrap();
    assert_eq!(
        (wait.jobs, &*wait.command),
        (vec![job], "kritactl shard recover --lost n2 --lost n3 --dry-run")
    );
}

#[test]
fn drain_reports_the_move_limit_and_the_steps_of_its_moves() {
    let mut cluster = settled(4);
    cluster.set(Setting::MovesPerNodeMax, 1);
    let job = drain(&mut cluster, 3);
    for step in cluster.plan().steps {
        apply(&mut cluster.state, &step.command()).unwrap();
    }
    let wait = &cluster.waits()[0];
    assert_eq!((&*wait.kind, &wait.jobs), ("move_limit", &vec![job]));
    let running = cluster.state.jobs().filter(|job| !job.state.has_ended());
    let mut board = WaitBoard::default();
    let waits = Waits::of_jobs(&cluster.state, running.map(|job| (job.number, Waiting::ForCatchUp)));
    board.update(Source::Jobs, waits, 0);
    let [wait] = &board.report(&cluster.state, 0)[..] else { panic!("{board:?}") };
    assert!(wait.message.ends_with("to catch up.") && wait.jobs.contains(&job), "{wait:?}");
}

#[test]
fn split_names_the_drained_node_that_its_new_shard_lacks() {
    let mut cluster = settled(3);
    raise_feature(&mut cluster.state);
    cluster.set(Setting::ClientLevelMin, 2);
    drain(&mut cluster, 3);
    let start = Resharding::Split(krita_proto::v1::ClusterSplit { shard: 1, position: None })
        .plan(&cluster.state)
        .unwrap();
    apply(&mut cluster.state, &Command::StartTransfer(start)).unwrap();
    cluster.settle();
    let (job, _) = cluster.state.transfers().next().unwrap();
    let wait = cluster.waits().into_iter().find(|wait| wait.jobs == [job.0]).unwrap();
    assert!(wait.message.ends_with("more healthy nodes: n3 is drained."), "{wait:?}");
}

#[test]
fn new_node_that_stays_empty_has_a_reason() {
    let mut cluster = settled(3);
    cluster.set(Setting::Balance, 0);
    let new = cluster.join(4, "", 1);
    cluster.settle();
    assert_eq!(cluster.wait_kinds(), ["balance_off"]);
    cluster.set(Setting::Balance, 1);
    cluster.views.get_mut(&new).unwrap().impaired = true;
    assert_eq!(cluster.wait_kinds(), ["impaired_node"]);
    cluster.views.get_mut(&new).unwrap().full = true;
    assert_eq!(cluster.waits()[0].message, "Balancing waits for disk space on n4.");
}

#[test]
fn upgrade_waits_for_the_older_nodes_since_it_was_first_seen() {
    let (mut cluster, mut board) = (settled(3), WaitBoard::default());
    let mut upgrade = |number: u32, now_ms| {
        let expected = cluster.state.member(NodeNumber(number)).unwrap().version;
        let node = NodeDescription { feature_max: 99, ..description(number) };
        apply(&mut cluster.state, &Command::UpdateMember { number: NodeNumber(number), expected, node })
            .unwrap();
        board.update(Source::Upgrade, Waits::of_upgrade(&cluster.state), now_ms);
        board.report(&cluster.state, now_ms).pop().map(|wait| (wait.nodes.join(" "), wait.waited_ms))
    };
    assert_eq!(upgrade(1, 100), Some(("n2 n3".to_owned(), 0)));
    assert_eq!(upgrade(2, 700), Some(("n3".to_owned(), 600)));
    assert_eq!(upgrade(3, 900), None);
}

#[test]
fn removal_of_a_voter_waits_while_the_others_have_no_majority() {
    let mut cluster = Cluster::new(3, 7, 1);
    cluster.settle();
    drain(&mut cluster, 3);
    cluster.settle();
    cluster.kill(2);
    set_state(&mut cluster.state, 3, MemberState::Decommissioning).unwrap();
    cluster.settle();
    let wait = cluster.waits().into_iter().find(|wait| wait.kind == "meta_voters").unwrap();
    assert_eq!(wait.message, "The removal of n3 waits for enough other voters of shard 0.");
    assert_eq!(wait.jobs.len(), 1);
    cluster.revive(2);
    cluster.settle();
    assert!(cluster.state.member(NodeNumber(3)).is_none() && cluster.waits().is_empty());
}

#[test]
fn new_leader_continues_the_times_of_recent_waits() {
    let mut cluster = settled(3);
    drain(&mut cluster, 3);
    cluster.settle();
    let plan = |board: &mut WaitBoard, now_ms| {
        board.update(Source::Planner, cluster.plan().waits, now_ms);
        board.report(&cluster.state, now_ms)[0].waited_ms
    };
    let mut old = WaitBoard::default();
    assert_eq!([plan(&mut old, 0), plan(&mut old, 60 * MINUTE_MS)], [0, 60 * MINUTE_MS]);
    let lasting = old.starts().unwrap();
    old.update(Source::Planner, Waits::default(), 61 * MINUTE_MS);
    let ended = old.starts().unwrap();
    for (received, now, waited) in
        [(vec![&lasting], 62, 62), (vec![&lasting], 70, 0), (vec![&ended, &lasting], 62, 0)]
    {
        let mut new = WaitBoard::default();
        received.into_iter().for_each(|starts| new.receive(starts.clone(), 61 * MINUTE_MS));
        // A new leader drives jobs before it plans.
        new.update(Source::Jobs, Waits::default(), now * MINUTE_MS);
        assert_eq!(plan(&mut new, now * MINUTE_MS), waited * MINUTE_MS);
    }
    old.receive(lasting, 62 * MINUTE_MS);
    assert_eq!(plan(&mut old, 62 * MINUTE_MS), 0, "the wait has begun again");
    old.step_down();
    assert_eq!(old.report(&cluster.state, 62 * MINUTE_MS), []);
}
