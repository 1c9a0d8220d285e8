//! Node lifecycles: restarts, wipes, departures and expiry; the isolation of clusters; and random sequences of faults.

use std::sync::Arc;
use std::time::Duration;

use krita_net::gossip::{
    Body, Cluster, ClusterId, Event, Gossip, Message, NodeUuid, Options, Profile, Record, Refusal,
    StampedVitals, Start, State,
};
use krita_runtime::Instant;

use crate::seeds;
use crate::world::{World, ms, secs};

#[test]
fn restarted_node_rejoins_with_its_identity() {
    for seed in seeds(3) {
        for nodes in [2, 3, 10] {
            for pause in [ms(10), secs(2), secs(15)] {
                let mut world = World::formed(seed, nodes);
                world.kill(1);
                world.run(pause);
                // The restarted node does not remember its earlier incarnations.
                let seeds = vec![world.address(0)];
                world.boot(1, seeds, 1);
                let boot_id = world.gossip(1).own().profile.boot_id;
                let uuid = world.nodes[1].uuid;
                let is_new = |world: &World, by: usize| {
                    let gossip = world.nodes[by].gossip.as_ref().expect("the node is running");
                    by == 1 || gossip.member(uuid).is_some_and(|member| member.profile.boot_id == boot_id)
                };
                let back = |world: &World| {
                    world.all_know_all() && world.running().iter().all(|by| is_new(world, *by))
                };
                let took = world.until(secs(5), back);
                assert!(took.is_some(), "KRITA_SEED={seed}: {nodes} nodes, {pause:?}");
                world.run(secs(20));
                assert!(
                    back(&world),
                    "KRITA_SEED={seed}: {nodes} nodes, {pause:?}: the state must be stable"
                );
                assert_eq!(world.false_positives, [], "KRITA_SEED={seed}: {nodes} nodes, {pause:?}");
            }
        }
    }
}

#[test]
fn wiped_node_joins_as_new_member() {
    for seed in seeds(3) {
        for pause in [ms(0), secs(1), secs(10)] {
            let mut world = World::formed(seed, 5);
            world.kill(2);
            world.run(pause);
            let seeds = vec![world.address(0)];
            let new = world.start_at(world.address(2), seeds);
            let (old_uuid, new_uuid) = (world.nodes[2].uuid, world.nodes[new].uuid);
            let settled =
                |world: &World| world.all_think(2, State::Dead) && world.all_think(new, State::Alive);
            let took = world.until(secs(6), settled);
            assert!(took.is_some(), "KRITA_SEED={seed}: after {pause:?}");
            world.run(secs(30));
            assert!(settled(&world), "KRITA_SEED={seed}: after {pause:?}: the state must be stable");
            assert_eq!(world.false_positives, [], "KRITA_SEED={seed}: after {pause:?}");
            let joined = Event::Joined { uuid: new_uuid, namesake: Some(old_uuid) };
            assert!(world.events.iter().any(|it| it.event == joined), "the event reports the reused name");
        }
    }
}

#[test]
fn node_that_leaves_gracefully_is_not_suspected() {
    for seed in seeds(3) {
        for nodes in [2, 3, 10, 50] {
            let mut world = World::formed(seed, nodes);
            let began = world.now;
            world.with(1, |now, gossip| gossip.leave(now));
            let announced = world.until(secs(3), |world| {
                world.nodes[1].gossip.as_ref().is_some_and(Gossip::has_left)
                    && world.all_think(1, State::Left)
            });
            assert!(announced.is_some(), "KRITA_SEED={seed}: {nodes} nodes");
            world.kill(1);
            world.run(secs(20));
            assert!(
                world.all_think(1, State::Left),
                "KRITA_SEED={seed}: {nodes} nodes: the node must stay left"
            );
            let failures = world.events.iter().filter(|it| it.at >= began);
            let mut failures =
                failures.filter(|it| matches!(it.event, Event::Died { .. } | Event::Suspected { .. }));
            assert!(failures.next().is_none(), "KRITA_SEED={seed}: {nodes} nodes");
            let seeds = vec![world.address(0)];
            world.boot(1, seeds, 1);
            let took = world.until(secs(5), World::all_know_all);
            assert!(took.is_some(), "KRITA_SEED={seed}: {nodes} nodes: the node must rejoin");
        }
    }
}

#[test]
fn all_nodes_drop_a_dead_member_after_the_tombstone_ttl() {
    for seed in seeds(2) {
        let mut world = World::new(seed);
        world.options.tombstone_ttl = secs(40);
        for node in 0..6 {
            let seeds = if node == 0 { vec![] } else { vec![world.address(0)] };
            world.start(seeds);
        }
        world.run(secs(10));
        world.kill(3);
        world.run(secs(25));
        // A new node learns of the death now, and must count the retention from the time of death.
        let seeds = vec![world.address(1)];
        let late = world.start(seeds);
        world.run(secs(5));
        assert_eq!(
            world.state(3, late),
            Some(State::Dead),
            "KRITA_SEED={seed}: the new node learns of the death"
        );
        let forgotten = |world: &World| world.running().iter().all(|by| world.state(3, *by).is_none());
        assert!(!forgotten(&world), "KRITA_SEED={seed}: the record expired too early");
        world.run(secs(20));
        assert!(forgotten(&world), "KRITA_SEED={seed}: the record must expire everywhere");
        world.run(secs(60));
        assert!(forgotten(&world), "KRITA_SEED={seed}: the record must not return");
    }
}

#[test]
fn clusters_with_the_same_name_do_not_merge() {
    for seed in seeds(2) {
        let mut world = World::new(seed);
        for node in 0..6 {
            world.cluster_id = Some(ClusterId([1 + (node % 2) as u8; 16]));
            // Each node has all others as seeds.
            let seeds = (0..6).map(|it| world.address(it)).collect();
            world.start(seeds);
        }
        // One node does not know its cluster ID yet. It adopts the ID of the first node that responds, and keeps it.
        world.cluster_id = None;
        let seeds = (0..6).map(|it| world.address(it)).collect();
        let undecided = world.start(seeds);
        world.run(secs(30));
        let taken = world.gossip(undecided).cluster().id.expect("the node has adopted a cluster ID");
        for by in 0..6 {
            for of in (0..6).filter(|of| *of != by) {
                let known = world.state(of, by) == Some(State::Alive);
                assert_eq!(known, by % 2 == of % 2, "KRITA_SEED={seed}: {by} knows {of}");
            }
            let of_it = taken == ClusterId([1 + (by % 2) as u8; 16]);
            assert_eq!(world.state(undecided, by) == Some(State::Alive), of_it, "KRITA_SEED={seed}: {by}");
        }
    }
}

fn lone(uuid: u8, now: Instant) -> Gossip {
    let start = Start {
        cluster: Cluster { name: "world".into(), id: Some(ClusterId([7; 16])) },
        uuid: NodeUuid([uuid; 16]),
        profile: profile(uuid),
        incarnation: 1,
        seed: u64::from(uuid),
    };
    Gossip::new(now, Options::default(), start).expect("a valid profile")
}

fn profile(uuid: u8) -> Profile {
    Profile { node_id: format!("n{uuid}"), address: format!("n{uuid}:1"), boot_id: 1, ..Profile::default() }
}

fn record(uuid: u8, incarnation: u64, state: State) -> Record {
    Record {
        uuid: NodeUuid([uuid; 16]),
        incarnation,
        state,
        profile: Arc::new(profile(uuid)),
        vitals: StampedVitals::default(),
        accusers: Vec::new(),
        gone_for: Duration::ZERO,
    }
}

fn message(from: u8, news: Vec<Record>) -> Message {
    Message {
        cluster_name: "world".into(),
        cluster_id: Some(ClusterId([7; 16])),
        sender: record(from, 1, State::Alive),
        news,
        vitals: Vec::new(),
        body: Body::News,
    }
}

#[test]
fn messages_with_a_wrong_cluster_or_sender_are_rejected() {
    let now = Instant::from_nanoseconds(0);
    let mut gossip = lone(1, now);
    let mut other_name = message(2, vec![]);
    other_name.cluster_name = "elsewhere".into();
    let refused = gossip.step(now, NodeUuid([2; 16]), other_name);
    assert_eq!(refused, Err(Refusal::OtherClusterName("elsewhere".into())));
    let mut other_id = message(2, vec![]);
    other_id.cluster_id = Some(ClusterId([8; 16]));
    assert_eq!(gossip.step(now, NodeUuid([2; 16]), other_id), Err(Refusal::OtherClusterId));
    let forged = message(2, vec![]);
    assert_eq!(gossip.step(now, NodeUuid([3; 16]), forged), Err(Refusal::NotTheSender));
    let copied = message(1, vec![]);
    assert_eq!(gossip.step(now, NodeUuid([1; 16]), copied), Err(Refusal::OwnUuid { boot_id: 1 }));
    assert_eq!(gossip.members().count(), 0);
    assert_eq!(gossip.counters().refused, 4);
}

#[test]
fn stale_member_records_are_ignored() {
    let now = Instant::from_nanoseconds(0);
    let mut gossip = lone(1, now);
    let from = NodeUuid([2; 16]);
    let mut receive = |record: Record| {
        gossip.step(now, from, message(2, vec![record])).expect("the message is accepted");
        let member = gossip.member(NodeUuid([3; 16])).expect("the member is known");
        (member.incarnation, member.state)
    };
    assert_eq!(receive(record(3, 5, State::Alive)), (5, State::Alive));
    assert_eq!(receive(record(3, 5, State::Suspect)), (5, State::Suspect));
    assert_eq!(
        receive(record(3, 5, State::Alive)),
        (5, State::Suspect),
        "the same incarnation does not refute"
    );
    assert_eq!(receive(record(3, 6, State::Alive)), (6, State::Alive), "a higher incarnation refutes");
    assert_eq!(receive(record(3, 5, State::Dead)), (6, State::Alive), "a stale death is ignored");
    assert_eq!(receive(record(3, 6, State::Dead)), (6, State::Dead));
    assert_eq!(receive(record(3, 6, State::Suspect)), (6, State::Dead));
    assert_eq!(receive(record(3, 4, State::Alive)), (6, State::Dead));
    assert_eq!(receive(record(3, 6, State::Left)), (6, State::Left), "left overrides dead");
    assert_eq!(receive(record(3, 6, State::Dead)), (6, State::Left));
    assert_eq!(receive(record(3, 7, State::Alive)), (7, State::Alive), "a restart overrides left");
}

#[test]
fn node_refutes_false_records_about_itself() {
    let now = Instant::from_nanoseconds(0);
    let mut gossip = lone(1, now);
    let from = NodeUuid([2; 16]);
    for (called, incarnation) in [(State::Suspect, 1), (State::Dead, 5), (State::Left, 9)] {
        let before = gossip.own().incarnation;
        gossip
            .step(now, from, message(2, vec![record(1, incarnation, called)]))
            .expect("the message is accepted");
        assert_eq!(gossip.own().incarnation, incarnation.max(before) + 1);
        assert_eq!(gossip.own().state, State::Alive);
    }
    let before = gossip.own().incarnation;
    gossip.step(now, from, message(2, vec![record(1, 3, State::Dead)])).expect("the message is accepted");
    assert_eq!(gossip.own().incarnation, before, "a stale record needs no refutation");
    // An earlier boot with the same incarnation as this one.
    let mut earlier = record(1, before, State::Alive);
    earlier.profile = Arc::new(Profile { boot_id: 77, ..profile(1) });
    gossip.step(now, from, message(2, vec![earlier])).expect("the message is accepted");
    assert_eq!(gossip.own().incarnation, before + 1);
}

/// Injects random kills, restarts, new nodes, departures, partitions, losses and delays. Once the faults stop, every
/// node must have the correct state of every other.
#[test]
fn membership_views_converge_after_random_faults() {
    for seed in seeds(10) {
        let mut world = World::new(seed);
        let nodes = 2 + world.random.below(12) as usize;
        for node in 0..nodes {
            let seeds = if node == 0 { vec![] } else { vec![world.address(0), world.address(node - 1)] };
            world.start(seeds);
            let pause = ms(world.random.below(800));
            world.run(pause);
        }
        for _ in 0..40 {
            inject_random_fault(&mut world);
            let pause = ms(world.random.below(4000));
            world.run(pause);
        }
        world.cut.clear();
        (world.loss, world.delay) = (0, (ms(0), ms(4)));
        if world.running().is_empty() {
            continue;
        }
        // Give every node a live seed, in case it knows no running member.
        let contact = world.address(world.running()[0]);
        for node in world.running() {
            let seeds = vec![contact.clone()];
            world.with(node, |_, gossip| gossip.join(seeds));
        }
        world.run(secs(60));
        let running = world.running();
        for by in &running {
            for of in (0..world.nodes.len()).filter(|of| of != by) {
                let state = world.state(of, *by);
                let alive = state == Some(State::Alive);
                assert_eq!(alive, running.contains(&of), "KRITA_SEED={seed}: {by} thinks {of} {state:?}");
                assert_ne!(state, Some(State::Suspect), "KRITA_SEED={seed}: {by} still suspects {of}");
            }
        }
    }
}

fn inject_random_fault(world: &mut World) {
    let count = world.nodes.len() as u64;
    let node = world.random.below(count) as usize;
    let runs = world.nodes[node].gossip.is_some();
    match world.random.below(10) {
        0 | 1 if runs => world.kill(node),
        2 if runs => {
            world.with(node, |now, gossip| gossip.leave(now));
            world.run(secs(1));
            world.kill(node);
        }
        0..=3 if !runs => {
            let contact = world.random.below(count) as usize;
            let seeds = vec![world.address(contact)];
            world.boot(node, seeds, 1);
        }
        4 if world.nodes.len() < 25 => {
            let seeds = vec![world.address(node)];
            world.start(seeds);
        }
        5 => {
            let side: Vec<usize> = (0..world.nodes.len()).filter(|_| world.random.chance(400)).collect();
            world.partition(&side);
        }
        6 => world.cut.clear(),
        7 => world.loss = world.random.below(300),
        8 => world.delay = (ms(0), ms(1 + world.random.below(200))),
        _ => world.loss = 0,
    }
}
