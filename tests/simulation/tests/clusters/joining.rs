//! Nodes that join an existing cluster, in virtual time. A new node becomes a member, a single node grows into a
//! cluster, a wiped node rejoins under a new number, and an incompatible node is rejected with a reason.

use std::time::Duration;

use krita_simulation::joining::JoiningCluster;
use krita_tests::seeds;

/// The first node that is ready must not take nearly all leaderships and then transfer two thirds of them, because a
/// transfer delays writes and the first clients arrive right after the start. In about one seed in ten, a node whose
/// disk takes 20 ms per operation is so late that the others elect leaders for some of its shards.
#[test]
fn new_cluster_starts_with_balanced_leaders() {
    for (disk_delay, uneven_seeds_max, most) in [(0, 0, 4), (5, 0, 4), (20, 2, 4), (40, 4, 5)] {
        let led_in = |seed| {
            let world = JoiningCluster::formed_apart(seed, Duration::from_millis(disk_delay));
            world.await_leaders().unwrap_or_else(|error| panic!("seed {seed}: {error}"))
        };
        let is_uneven = |led: &Vec<usize>| led.len() != 3 || led.iter().any(|count| *count > most);
        let uneven: Vec<_> = (1..=10).map(led_in).filter(is_uneven).collect();
        assert!(
            uneven.len() <= uneven_seeds_max,
            "disks slower by {disk_delay} ms: the nodes lead {uneven:?}"
        );
    }
}

#[test]
fn new_node_joins_and_survives_a_restart() {
    for seed in [1, 2] {
        let world = JoiningCluster::formed(seed, 3);
        let newcomer = world.start("node4", "simulated", "node4");
        let all = ["node1:8080", "node2:8080", "node3:8080", "node4:8080"];
        let members = [(1, "node1"), (2, "node2"), (3, "node3"), (4, "node4")];
        let took = world.await_members(&all, &members).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        println!("seed {seed}: a member after {took:?}");
        world.kill(&newcomer);
        world.run(Duration::from_secs(8));
        world.boot(&newcomer);
        world.run(Duration::from_secs(3));
        world.await_members(&all, &members).unwrap_or_else(|error| panic!("seed {seed}, again: {error}"));
    }
}

#[test]
fn single_node_cluster_grows_to_three_nodes() {
    let world = JoiningCluster::formed(3, 1);
    let newcomers = ["node2", "node3"].map(|name| world.start(name, "simulated", name));
    // The node whose request arrives first gets the lower number.
    let all = ["node1:8080", "node2:8080", "node3:8080"];
    let report = |second, third| world.await_members(&all, &[(1, "node1"), (2, second), (3, third)]);
    let is_known = || report("node2", "node3").or_else(|_| report("node3", "node2"));
    is_known().unwrap_or_else(|error| panic!("all three are members: {error}"));
    // The founder's cluster record lists only itself, but its meta group now spans all three nodes.
    for (position, pause) in [(0, 1), (0, 20)] {
        world.run(Duration::from_secs(5));
        world.restart_founder(position, Duration::from_secs(pause));
        is_known().unwrap_or_else(|error| panic!("after a restart of the founder: {error}"));
    }
    newcomers.iter().for_each(|newcomer| world.kill(newcomer));
    world.restart_founder(0, Duration::from_secs(1));
    newcomers.iter().for_each(|newcomer| world.boot(newcomer));
    is_known().unwrap_or_else(|error| panic!("after a restart of all: {error}"));
}

/// Whichever nodes crash, each of the two new nodes is admitted exactly once, and they get the next two member numbers.
#[test]
fn concurrent_joins_survive_crashes() {
    for seed in seeds::chosen(seeds::sample(10..16, 1)) {
        let world = JoiningCluster::formed(seed, 3);
        let newcomers = ["node4", "node5"].map(|name| world.start(name, "simulated", name));
        world.crash_at_random(&newcomers.each_ref(), 6);
        let all = ["node1:8080", "node2:8080", "node3:8080", "node4:8080", "node5:8080"];
        let members = |fourth, fifth| [(1, "node1"), (2, "node2"), (3, "node3"), (4, fourth), (5, fifth)];
        let joined = world
            .await_members(&all, &members("node4", "node5"))
            .or_else(|_| world.await_members(&all, &members("node5", "node4")));
        joined.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn wiped_node_rejoins_with_a_new_member_number() {
    let world = JoiningCluster::formed(4, 3);
    world.wipe_founder(2);
    let all = ["node1:8080", "node2:8080", "node3:8080"];
    let members = [(1, "node1"), (2, "node2"), (4, "node3")];
    world.await_members(&all, &members).unwrap_or_else(|error| panic!("{error}"));
}

/// The new node joins with the name and address of a running member. The cluster must not conclude that this member was
/// wiped.
#[test]
fn node_with_a_copied_configuration_does_not_replace_the_original_node() {
    let world = JoiningCluster::formed(7, 3);
    world.start_copy_of_founder(0);
    world.run(Duration::from_secs(15));
    let all = ["node1:8080", "node2:8080", "node3:8080"];
    let members = [(1, "node1"), (2, "node2"), (3, "node3")];
    world.await_members(&all, &members).unwrap_or_else(|error| panic!("{error}"));
}

/// The founder's configuration lists only itself, so with an empty disk it forms a second cluster. Clients that
/// connected to it would find no data.
#[test]
fn wiped_founder_refuses_to_serve_a_second_cluster() {
    let world = JoiningCluster::formed(8, 1);
    let newcomers = ["node2", "node3"].map(|name| world.start(name, "simulated", name));
    let are_in = || newcomers.iter().all(|newcomer| world.state_of(newcomer) == "serving");
    world.run(Duration::from_secs(15));
    assert!(are_in(), "all serve");
    world.wipe_founder(0);
    world.run(Duration::from_secs(10));
    let failures = world.failures_of_founder(0);
    let advises =
        |text: &String| text.contains(":8080 under join") && text.contains("Erase this data directory");
    assert!(failures.len() == 1 && failures.iter().all(advises), "{failures:?}");
    world.restart_founder(0, Duration::from_secs(1));
    world.run(Duration::from_secs(5));
    assert!(advises(&world.state_of_founder(0)), "{}", world.state_of_founder(0));
    assert!(are_in(), "the other nodes continue to serve");
}

/// An operator who finds the node empty may restart it, and the other nodes may come up only later.
#[test]
fn wiped_founder_detects_its_old_cluster_after_a_restart() {
    let world = JoiningCluster::formed(9, 1);
    let newcomers = ["node2", "node3"].map(|name| world.start(name, "simulated", name));
    world.run(Duration::from_secs(60));
    assert!(newcomers.iter().all(|newcomer| world.state_of(newcomer) == "serving"), "all serve");
    newcomers.iter().for_each(|newcomer| world.kill(newcomer));
    world.wipe_founder(0);
    world.run(Duration::from_secs(5));
    assert_eq!(world.state_of_founder(0), "serving");
    world.restart_founder(0, Duration::from_secs(1));
    world.run(Duration::from_secs(5));
    newcomers.iter().for_each(|newcomer| world.boot(newcomer));
    world.run(Duration::from_secs(15));
    let failures = world.failures_of_founder(0);
    assert!(failures.len() == 1 && failures[0].contains("Erase this data directory"), "{failures:?}");
}

/// The disks might just be unmounted. Retiring both nodes would make their data permanently unusable.
#[test]
fn wiped_node_does_not_rejoin_if_retiring_its_old_member_would_break_a_quorum() {
    let world = JoiningCluster::formed(12, 5);
    [3, 4].into_iter().for_each(|position| world.wipe_founder(position));
    world.run(Duration::from_secs(20));
    let states = [3, 4].map(|position| world.state_of_founder(position));
    let waits = |state: &String| {
        state.contains("would permanently lose their quorum") && state.contains("--lost 4 --lost 5")
    };
    assert_eq!(states.iter().filter(|state| waits(state)).count(), 1, "{states:?}");
}

/// Idle groups have no heartbeats, so they must be notified when their leader has lost its disk.
#[test]
fn idle_shards_elect_a_new_leader_after_the_leaders_disk_is_wiped() {
    for seed in [5, 6] {
        let world = JoiningCluster::formed(seed, 3);
        world.run(Duration::from_secs(25));
        world.wipe_founder(2);
        let all = ["node1:8080", "node2:8080", "node3:8080"];
        let members = [(1, "node1"), (2, "node2"), (4, "node3")];
        world.await_members(&all, &members).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        world.await_leaders().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn join_with_a_duplicate_name_or_wrong_cluster_is_rejected() {
    let world = JoiningCluster::formed(5, 3);
    let twin = world.start("twin", "simulated", "node2");
    world.start("stranger", "elsewhere", "node9");
    world.run(Duration::from_secs(5));
    let state = world.state_of(&twin);
    assert!(state.contains("not admitted yet") && state.contains("already named \"node2\""), "{state}");
    let founders = ["node1:8080", "node2:8080", "node3:8080"];
    let members = [(1, "node1"), (2, "node2"), (3, "node3")];
    world.await_members(&founders, &members).unwrap_or_else(|error| panic!("{error}"));
}

/// The nodes restart as after a power cut. Each knows the other only from the cluster's metadata, not from its
/// configuration.
#[test]
fn joined_nodes_restart_without_the_founder() {
    let world = JoiningCluster::formed(10, 1);
    let newcomers = ["node2", "node3"].map(|name| world.start(name, "simulated", name));
    world.run(Duration::from_secs(60));
    assert!(newcomers.iter().all(|newcomer| world.state_of(newcomer) == "serving"), "all serve");
    world.kill_founder(0);
    newcomers.iter().for_each(|newcomer| world.kill(newcomer));
    world.run(Duration::from_secs(1));
    newcomers.iter().for_each(|newcomer| world.boot(newcomer));
    world.run(Duration::from_secs(30));
    let states = newcomers.each_ref().map(|newcomer| world.state_of(newcomer));
    assert_eq!(states, ["serving", "serving"]);
    let called = [world.gossip_state(&newcomers[0], "node3"), world.gossip_state(&newcomers[1], "node2")];
    assert_eq!(called, [Some("alive".to_owned()), Some("alive".to_owned())], "they find each other");
}
