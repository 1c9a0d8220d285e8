//! Tests of forming under faults: at most one cluster forms, and one forms once the faults stop.

use krita_proto::old_logs;
use proptest::prelude::*;

use super::*;

fn address(node: usize) -> String {
    format!("10.0.0.{}:8080", node + 1)
}

fn options(node: usize, nodes: usize) -> FormingOptions {
    FormingOptions {
        cluster_name: "test".to_owned(),
        advertised_address: address(node),
        initial_peers: (0..nodes).rev().map(address).collect(),
        shard_count: 64,
        auto_shard_cores: None,
        balances_cores: false,
        supports_hash_tags: false,
        feature_max: old_logs::SHARD_PER_CORE,
        replication_factor: 3,
    }
}

fn identity(node: usize, generation: u8) -> Identity {
    Identity {
        node_id: format!("node{}", node + 1),
        node_uuid: NodeUuid([node as u8 + 1, generation, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]),
    }
}

fn forming(node: usize, nodes: usize) -> Forming {
    Forming::new(options(node, nodes), identity(node, 0), None).expect("valid options")
}

#[derive(Clone, Debug)]
enum Message {
    Call { from: usize, identity: v1::NodeIdentity, to: usize, body: RequestBody },
    Identified { from: usize, to: usize, reply: Result<v1::IdentifyReply, String> },
    Formed { from: usize, to: usize, reply: Result<v1::FormReply, String> },
}

struct Node {
    generation: u8,
    disk: Option<ClusterState>,
    process: Option<Forming>,
    /// The state that is being written, and the messages to send once it is durable.
    writing: Option<(ClusterState, Vec<Message>)>,
}

/// A model cluster whose messages may be reordered, lost or duplicated.
struct World {
    nodes: Vec<Node>,
    in_flight: Vec<Message>,
    cluster_ids: u8,
    /// Every record that was ever final on some disk.
    finals: Vec<ClusterRecord>,
}

impl World {
    fn new(count: usize) -> Self {
        let node =
            |node| Node { generation: 0, disk: None, process: Some(forming(node, count)), writing: None };
        Self {
            nodes: (0..count).map(node).collect(),
            in_flight: Vec::new(),
            cluster_ids: 0,
            finals: Vec::new(),
        }
    }

    fn step(&mut self, at: usize) {
        self.cluster_ids = self.cluster_ids.wrapping_add(1);
        let fresh = ClusterId([self.cluster_ids; 16]);
        let Some(process) = &mut self.nodes[at].process else { return };
        let step = process.step(fresh);
        let identity = process.node_identity(0);
        let call = |request: Request| Message::Call {
            from: at,
            identity: identity.clone(),
            to: (0..9).find(|node| address(*node) == request.address).expect("a peer"),
            body: request.body,
        };
        let messages = step.requests.into_iter().map(call).collect();
        self.write_then_send(at, step.persist, messages);
    }

    fn write_then_send(&mut self, at: usize, persist: Option<ClusterState>, messages: Vec<Message>) {
        match persist {
            None => self.in_flight.extend(messages),
            Some(state) => {
                assert!(self.nodes[at].writing.is_none(), "one write at a time");
                self.nodes[at].writing = Some((state, messages));
            }
        }
    }

    fn finish_write(&mut self, at: usize) {
        let Some((state, messages)) = self.nodes[at].writing.take() else { return };
        self.make_durable(at, state);
        self.nodes[at].process.as_mut().expect("only a running node writes").persisted();
        self.in_flight.extend(messages);
    }

    fn make_durable(&mut self, at: usize, state: ClusterState) {
        if state.formed && !self.finals.contains(&state.record) {
            self.finals.push(state.record.clone());
        }
        if let Some(before) = &self.nodes[at].disk {
            assert_eq!(before.record, state.record, "an accepted record is never replaced");
            assert!(!before.formed || state.formed);
        }
        self.nodes[at].disk = Some(state);
    }

    fn crash(&mut self, at: usize, write_survives: bool) {
        if let Some((state, _)) = self.nodes[at].writing.take()
            && write_survives
        {
            self.make_durable(at, state);
        }
        self.nodes[at].process = None;
    }

    fn wipe(&mut self, at: usize) {
        self.crash(at, false);
        self.nodes[at].generation += 1;
        self.nodes[at].disk = None;
    }

    fn start(&mut self, at: usize) {
        let count = self.nodes.len();
        let node = &mut self.nodes[at];
        if node.process.is_none() {
            let forming = Forming::new(options(at, count), identity(at, node.generation), node.disk.clone());
            node.process = Some(forming.expect("a node restarts from its stored state"));
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Call { from, identity, to, body } => self.call(from, &identity, to, body),
            Message::Identified { from, to, reply } => {
                let feature_max = self.nodes[from].process.as_ref().map_or(0, |it| it.options.feature_max);
                if let Some(process) = &mut self.nodes[to].process {
                    process.on_identify_reply(
                        &address(from),
                        reply.as_ref().map_err(Clone::clone),
                        feature_max,
                    );
                }
            }
            Message::Formed { from, to, reply } => {
                if let Some(process) = &mut self.nodes[to].process {
                    process.on_form_reply(&address(from), reply.as_ref().map_err(Clone::clone));
                }
            }
        }
    }

    fn call(&mut self, sender: usize, identity: &v1::NodeIdentity, at: usize, body: RequestBody) {
        let (from, to) = (at, sender);
        let down = || "connection refused".to_owned();
        match (&mut self.nodes[at].process, body) {
            (Some(process), RequestBody::Identify) => {
                let reply = Ok(process.on_identify(0));
                self.in_flight.push(Message::Identified { from, to, reply });
            }
            (Some(process), RequestBody::Form(form)) => {
                let answer = process.on_form(identity, &form);
                self.write_then_send(
                    at,
                    answer.persist,
                    vec![Message::Formed { from, to, reply: Ok(answer.reply) }],
                );
            }
            (None, RequestBody::Identify) => {
                self.in_flight.push(Message::Identified { from, to, reply: Err(down()) })
            }
            (None, RequestBody::Form(_)) => {
                self.in_flight.push(Message::Formed { from, to, reply: Err(down()) })
            }
        }
    }

    /// Runs several rounds without faults.
    fn settle(&mut self) {
        for _ in 0..8 {
            for at in 0..self.nodes.len() {
                self.start(at);
                self.finish_write(at);
                self.step(at);
                self.finish_write(at);
            }
            while !self.in_flight.is_empty() {
                let message = self.in_flight.remove(0);
                self.deliver(message);
                for at in 0..self.nodes.len() {
                    self.finish_write(at);
                }
            }
        }
    }

    /// Settles, and erases the nodes that are stuck, as `auto_join` does.
    fn settle_erasing_stuck_nodes(&mut self) {
        for _ in 0..3 {
            self.settle();
            for at in 0..self.nodes.len() {
                if self.nodes[at].process.as_ref().is_some_and(Forming::is_stuck) {
                    self.wipe(at);
                }
            }
        }
        self.settle();
    }

    fn all_formed(&self) -> bool {
        let formed = |node: &Node| node.process.as_ref().is_some_and(|process| process.formed().is_some());
        self.nodes.iter().all(formed) && self.finals.len() == 1
    }

    fn status(&self, at: usize) -> FormingStatus {
        self.nodes[at].process.as_ref().expect("runs").status()
    }
}

#[derive(Clone, Debug)]
enum Event {
    Step(usize),
    FinishWrite(usize),
    Deliver(prop::sample::Index),
    DeliverTwice(prop::sample::Index),
    Lose(prop::sample::Index),
    Crash(usize, bool),
    Start(usize),
    Wipe(usize),
}

fn any_event(wipes: bool) -> impl Strategy<Value = Event> {
    let node = || 0..5usize;
    let wipe_weight = u32::from(wipes);
    prop_oneof![
        12 => node().prop_map(Event::Step),
        16 => node().prop_map(Event::FinishWrite),
        60 => any::<prop::sample::Index>().prop_map(Event::Deliver),
        4 => any::<prop::sample::Index>().prop_map(Event::DeliverTwice),
        4 => any::<prop::sample::Index>().prop_map(Event::Lose),
        2 => (node(), any::<bool>()).prop_map(|(node, survives)| Event::Crash(node, survives)),
        4 => node().prop_map(Event::Start),
        wipe_weight => node().prop_map(Event::Wipe),
    ]
}

/// Runs the events; the last node is never wiped.
fn run(count: usize, events: Vec<Event>) -> World {
    let mut world = World::new(count);
    for event in events {
        match event {
            Event::Step(at) => world.step(at % count),
            Event::FinishWrite(at) => world.finish_write(at % count),
            Event::Deliver(index) if !world.in_flight.is_empty() => {
                let message = world.in_flight.swap_remove(index.index(world.in_flight.len()));
                world.deliver(message);
            }
            Event::DeliverTwice(index) if !world.in_flight.is_empty() => {
                let message = world.in_flight[index.index(world.in_flight.len())].clone();
                world.deliver(message);
            }
            Event::Lose(index) if !world.in_flight.is_empty() => {
                world.in_flight.swap_remove(index.index(world.in_flight.len()));
            }
            Event::Deliver(_) | Event::DeliverTwice(_) | Event::Lose(_) => {}
            Event::Crash(at, survives) => world.crash(at % count, survives),
            Event::Start(at) => world.start(at % count),
            Event::Wipe(at) if at % count != count - 1 => world.wipe(at % count),
            Event::Wipe(_) => {}
        }
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn crashes_and_network_faults_only_delay_forming(
        count in 1..5usize,
        events in prop::collection::vec(any_event(false), 0..400),
    ) {
        let mut world = run(count, events);
        prop_assert!(world.finals.len() <= 1);
        world.settle();
        prop_assert!(world.all_formed(), "{:?}", (0..count).map(|at| world.status(at)).collect::<Vec<_>>());
        let numbers: Vec<u32> = world.finals[0].members.iter().map(|member| member.number).collect();
        prop_assert_eq!(numbers, (1..=count as u32).collect::<Vec<_>>());
    }

    /// Whichever nodes are wiped, there are never two clusters as long as one data directory survives. A wiped node
    /// never takes part in a cluster that was formed before the wipe.
    #[test]
    fn wiped_nodes_never_form_a_second_cluster(
        count in 2..5usize,
        events in prop::collection::vec(any_event(true), 0..600),
    ) {
        let mut world = run(count, events);
        prop_assert!(world.finals.len() <= 1, "{:?}", world.finals);
        world.settle();
        prop_assert!(world.finals.len() <= 1);
        for (at, node) in world.nodes.iter().enumerate() {
            let Some(state) = &node.disk else { continue };
            prop_assert!(state.record.member_by_uuid(identity(at, node.generation).node_uuid).is_some());
        }
    }

    #[test]
    fn erasing_stuck_nodes_forms_a_cluster_unless_one_has_survived(
        count in 2..5usize,
        events in prop::collection::vec(any_event(true), 0..300),
    ) {
        let mut world = run(count, events);
        world.settle();
        let formed = |world: &World| -> Vec<Option<ClusterState>> {
            world.nodes.iter().map(|node| node.disk.clone().filter(|state| state.formed)).collect()
        };
        let before = formed(&world);
        world.settle_erasing_stuck_nodes();
        match before.iter().any(Option::is_some) {
            true => prop_assert_eq!(formed(&world), before),
            false => prop_assert!(formed(&world).iter().all(Option::is_some)),
        }
    }
}

#[test]
fn single_node_forms_a_cluster_immediately() {
    for peers in [Vec::new(), vec![address(0)]] {
        let mut alone =
            Forming::new(FormingOptions { initial_peers: peers, ..options(0, 1) }, identity(0, 0), None)
                .expect("valid");
        let step = alone.step(ClusterId([9; 16]));
        let state = step.persist.expect("a record");
        assert!(state.formed && step.requests.is_empty());
        assert_eq!((state.record.members.len(), state.record.replication_factor), (1, 1));
        assert_eq!(alone.formed(), None, "not before it is durable");
        alone.persisted();
        assert_eq!(alone.formed(), Some(&state.record));
    }
}

#[test]
fn proposer_of_a_partly_formed_cluster_rejects_a_new_shard_count() {
    let member = |node: usize| Member {
        number: node as u32 + 1,
        node_id: identity(node, 0).node_id,
        node_uuid: identity(node, 0).node_uuid,
        address: address(node),
    };
    let record = ClusterRecord {
        cluster_name: "test".to_owned(),
        cluster_id: ClusterId([1; 16]),
        members: (0..3).map(member).collect(),
        shard_count: 6,
        auto_shards: None,
        founder_cores: Vec::new(),
        start_feature: None,
        placement: krita_proto::placement::KeyPlacement::WholeKey,
        replication_factor: 3,
    };
    let start = |node, formed| {
        let stored = ClusterState { record: record.clone(), formed };
        Forming::new(options(node, 3), identity(node, 0), Some(stored)).map(drop).map_err(|error| error.0)
    };
    let refused = start(0, false).expect_err("the peers would never accept the record");
    assert!(
        refused.contains("partly formed with 6 shards") && refused.contains("configured with 64"),
        "{refused}"
    );
    assert_eq!((start(0, true), start(1, false)), (Ok(()), Ok(())));
}

#[test]
fn forming_waits_for_all_peers_and_reports_the_missing_one() {
    let mut world = World::new(3);
    world.crash(2, false);
    for _ in 0..20 {
        (0..2).for_each(|at| world.step(at));
        while let Some(message) = world.in_flight.pop() {
            world.deliver(message);
        }
    }
    assert!(world.nodes.iter().all(|node| node.disk.is_none() && node.writing.is_none()));
    let status = world.status(0);
    assert!(
        status.text.starts_with("waiting for quorum 2/3; cannot talk to 10.0.0.3:8080: connection refused"),
        "{}",
        status.text
    );
    assert!(forming(0, 3).status().text.starts_with("waiting for quorum 1/3"));
}

#[test]
fn wiped_member_waits_and_reports_its_lost_directory() {
    let mut world = World::new(3);
    world.settle();
    assert!(world.all_formed());
    world.wipe(1);
    world.settle();
    assert_eq!(world.nodes[1].disk, None);
    let text = world.status(1).text;
    assert!(text.contains("node2 lost its data directory"), "{text}");
    let process = world.nodes[1].process.as_ref().expect("runs");
    assert_eq!(process.formed_without_this_node(), [address(0), address(2)]);
    assert!(world.nodes[0].process.as_ref().expect("runs").formed_without_this_node().is_empty());
}

/// Three nodes, of which the first two hold the record and the third has not received it.
fn partly_formed() -> World {
    let mut world = World::new(3);
    for at in [0, 1, 2, 0] {
        world.step(at);
        world.finish_write(at);
        while let Some(message) = world.in_flight.pop() {
            if !matches!(message, Message::Call { to: 2, body: RequestBody::Form(_), .. }) {
                world.deliver(message);
                world.finish_write(1);
            }
        }
    }
    assert_eq!(world.nodes.iter().map(|node| node.disk.is_some()).collect::<Vec<_>>(), [true, true, false]);
    world
}

#[test]
fn proposer_is_stuck_first_when_a_directory_is_lost_during_forming() {
    let mut world = partly_formed();
    world.wipe(2);
    world.settle();
    let stuck = world.nodes.iter().map(|node| node.process.as_ref().expect("runs").is_stuck());
    assert_eq!(stuck.collect::<Vec<_>>(), [true, false, false]);
    world.settle_erasing_stuck_nodes();
    assert!(world.all_formed());
}

#[test]
fn node_is_not_stuck_while_a_silent_peer_may_hold_the_final_record() {
    let mut world = partly_formed();
    world.wipe(0);
    world.start(0);
    world.crash(2, false);
    world.step(1);
    while let Some(message) = world.in_flight.pop() {
        world.deliver(message);
    }
    assert!(!world.nodes[1].process.as_ref().expect("runs").is_stuck());
}

#[test]
fn only_a_matching_record_from_the_proposer_is_accepted() {
    let mut world = World::new(3);
    for at in [0, 1, 2] {
        world.step(at);
        while let Some(message) = world.in_flight.pop() {
            world.deliver(message);
        }
    }
    world.step(0);
    let (state, _) = world.nodes[0].writing.clone().expect("all were seen, so the first proposes");
    let form = |record: &ClusterRecord, commit| v1::Form { record: Some(record.into()), commit };
    let [first, second] =
        [0, 1].map(|at: usize| world.nodes[at].process.as_ref().expect("runs").node_identity(0));
    let third = world.nodes[2].process.as_ref().expect("runs").clone();
    let refused = |from: &v1::NodeIdentity, form: &v1::Form| {
        let answer = third.clone().on_form(from, form);
        assert_eq!((answer.persist, answer.reply.accepted), (None, false), "{form:?}");
        answer.reply.reason
    };
    assert!(refused(&second, &form(&state.record, false)).contains("only 10.0.0.1:8080"));
    assert!(refused(&first, &form(&state.record, true)).contains("never accepted"));
    assert!(refused(&first, &v1::Form::default()).contains("no cluster record"));
    let altered = |alter: &dyn Fn(&mut ClusterRecord)| {
        let mut record = state.record.clone();
        alter(&mut record);
        record
    };
    for (record, reason) in [
        (altered(&|record| record.cluster_name = "other".into()), "cluster \"test\""),
        (altered(&|record| record.shard_count = 65), "64 shards"),
        (altered(&|record| record.auto_shards = Some(3)), "cannot shard automatically"),
        (altered(&|record| record.replication_factor = 1), "replication factor"),
        (altered(&|record| record.members[2].node_uuid = NodeUuid([7; 16])), "identifies 10.0.0.3:8080"),
        (altered(&|record| record.members[1].node_uuid = NodeUuid([7; 16])), "identifies 10.0.0.2:8080"),
        (altered(&|record| drop(record.members.remove(2))), "different initial peers"),
    ] {
        let refusal = refused(&first, &form(&record, false));
        let shrunk = record.members.len() < 3 && refusal.contains("replication factor");
        assert!(refusal.contains(reason) || shrunk, "{refusal}");
    }
    let mut accepting = third.clone();
    let answer = accepting.on_form(&first, &form(&state.record, false));
    assert!(answer.reply.accepted && answer.persist.is_some());
    assert!(
        !accepting.on_form(&first, &form(&state.record, false)).reply.accepted,
        "not before it is durable"
    );
    accepting.persisted();
    let again = accepting.on_form(&first, &form(&state.record, false));
    assert_eq!((again.persist, again.reply.accepted), (None, true));
    let other = altered(&|record| record.cluster_id = ClusterId([8; 16]));
    assert!(
        !accepting.on_form(&first, &form(&other, false)).reply.accepted,
        "a directory accepts only one record"
    );
}

#[test]
fn inconsistent_configuration_is_rejected() {
    let unlisted = FormingOptions { advertised_address: "10.0.0.9:8080".into(), ..options(0, 3) };
    let error = Forming::new(unlisted, identity(0, 0), None).expect_err("not in the list");
    assert!(error.to_string().contains("advertised_address"), "{error}");
    let twice = FormingOptions { initial_peers: vec![address(0), address(0)], ..options(0, 2) };
    assert!(Forming::new(twice, identity(0, 0), None).expect_err("twice").to_string().contains("twice"));
    let mut world = World::new(2);
    world.settle();
    let stored = world.nodes[0].disk.clone();
    let other_name = FormingOptions { cluster_name: "other".into(), ..options(0, 2) };
    assert!(Forming::new(other_name, identity(0, 0), stored.clone()).is_err());
    assert!(
        Forming::new(options(0, 2), identity(0, 1), stored).is_err(),
        "the identity of a wiped directory"
    );
}

/// Forms a cluster of three nodes that offer these core counts for automatic sharding; 0 = the node does not offer it.
fn auto_shards_with(cores: [u32; 3]) -> Option<u32> {
    let mut world = World::new(3);
    for (at, cores) in cores.into_iter().enumerate() {
        let options = FormingOptions { auto_shard_cores: NonZeroU32::new(cores), ..options(at, 3) };
        world.nodes[at].process = Some(Forming::new(options, identity(at, 0), None).expect("valid options"));
    }
    world.settle();
    assert!(world.all_formed());
    world.finals[0].auto_shards
}

#[test]
fn auto_sharded_cluster_starts_with_one_shard_per_core_up_to_the_slice_count() {
    assert_eq!(auto_shards_with([1, 2, 8]), Some(11));
    assert_eq!(auto_shards_with([32, 32, u32::MAX]), Some(64));
}

#[test]
fn automatic_sharding_requires_all_founders_to_offer_it() {
    assert_eq!(auto_shards_with([0, 2, 2]), None);
    assert_eq!(auto_shards_with([2, 2, 0]), None);
}

#[test]
fn cluster_balances_its_cores_only_if_all_founders_support_that() {
    let form = |supports: [bool; 3]| {
        let mut world = World::new(3);
        for (at, balances_cores) in supports.into_iter().enumerate() {
            let auto_shard_cores = NonZeroU32::new(47 + at as u32);
            let options = FormingOptions { auto_shard_cores, balances_cores, ..options(at, 3) };
            world.nodes[at].process =
                Some(Forming::new(options, identity(at, 0), None).expect("valid options"));
        }
        world.settle();
        assert!(world.all_formed());
        (world.finals[0].auto_shards, world.finals[0].founder_cores.clone())
    };
    assert_eq!(form([true; 3]), (Some(144), vec![47, 48, 49]));
    assert_eq!(form([false, true, true]), (Some(64), Vec::new()));
    assert_eq!(form([true, true, false]), (Some(64), Vec::new()));
}

#[test]
fn record_with_cores_is_validated_and_cannot_be_misread_by_earlier_releases() {
    let record = crate::testing::record_with_cores(&[1, 1, 1], 3);
    let message = v1::ClusterRecord::from(&record);
    assert_eq!(ClusterRecord::try_from(&message), Ok(record));
    assert!(message.auto_shards > message.shard_count, "earlier releases reject this");
    for founder_cores in [vec![], vec![1, 1], vec![1, 0, 1], vec![1, 1 << 16, 1]] {
        assert!(ClusterRecord::try_from(&v1::ClusterRecord { founder_cores, ..message.clone() }).is_err());
    }
}

#[test]
fn one_core_nodes_start_with_one_shard_each_only_if_all_founders_support_that() {
    for (older, shards) in [(None, 4), (Some(0), 8), (Some(3), 8)] {
        let mut world = World::new(4);
        for (at, node) in world.nodes.iter_mut().enumerate() {
            let options = FormingOptions {
                auto_shard_cores: NonZeroU32::new(1),
                balances_cores: true,
                feature_max: old_logs::SHARD_PER_CORE - u32::from(older == Some(at)),
                ..options(at, 4)
            };
            node.process = Some(Forming::new(options, identity(at, 0), None).expect("valid options"));
        }
        world.settle();
        assert!(world.all_formed());
        assert_eq!(world.finals[0].auto_shards, Some(shards), "{older:?}");
    }
}

#[test]
fn record_names_its_feature_version_only_if_no_founder_needs_the_previous_release() {
    for (supported, expected) in [([24, 24, 24], Some(24)), ([24, 23, 24], None), ([23, 24, 24], None)] {
        let mut world = World::new(3);
        for (at, feature_max) in supported.into_iter().enumerate() {
            let options = FormingOptions { feature_max, ..options(at, 3) };
            world.nodes[at].process =
                Some(Forming::new(options, identity(at, 0), None).expect("valid options"));
        }
        world.settle();
        assert!(world.all_formed());
        assert_eq!((world.finals[0].start_feature, world.finals[0].shard_count), (expected, 64));
        let as_released_reads_it = v1::ClusterRecord { start: None, ..(&world.finals[0]).into() };
        assert_eq!(ClusterRecord::try_from(&as_released_reads_it).is_ok(), expected.is_none());
    }
}

#[test]
fn stored_record_of_one_core_nodes_keeps_its_number_of_shards() {
    let record = crate::testing::record_with_cores(&[1; 5], 3);
    let message = v1::ClusterRecord::from(&record);
    assert_eq!(ClusterRecord::try_from(&message), Ok(record));
    assert!(
        (message.shard_count + 1..u32::MAX).contains(&message.auto_shards),
        "earlier releases reject this"
    );

    let released = v1::ClusterRecord { auto_shards: u32::MAX, ..message };
    let record = ClusterRecord::try_from(&released).unwrap();
    assert_eq!((record.founding_shards(), v1::ClusterRecord::from(&record)), (10, released));
}

#[test]
fn hash_tags_require_all_founders_to_support_them() {
    for (support, expected) in [([true; 3], true), ([false, true, true], false), ([true, true, false], false)]
    {
        let mut world = World::new(3);
        for (at, supports_hash_tags) in support.into_iter().enumerate() {
            let options = FormingOptions { supports_hash_tags, ..options(at, 3) };
            world.nodes[at].process =
                Some(Forming::new(options, identity(at, 0), None).expect("valid options"));
        }
        world.settle();
        assert!(world.all_formed());
        assert_eq!(world.finals[0].placement.uses_tags(), expected, "{support:?}");
    }
}
