//! Property tests: arbitrary messages and timing cause no panic and exceed no limit, and the order of records does not
//! matter.

use std::sync::Arc;
use std::time::Duration;

use krita_net::gossip::{
    Body, Cluster, Gossip, Health, INCARNATION_MAX, Member, Message, NodeUuid, Options, Page, Profile,
    Record, StampedVitals, Start, State, Vitals, VitalsNews,
};
use krita_proto::v1;
use krita_runtime::Instant;
use proptest::prelude::*;
use prost::Message as _;

fn uuid() -> impl Strategy<Value = NodeUuid> {
    (1_u8..9).prop_map(|byte| NodeUuid([byte; 16]))
}

fn incarnation() -> impl Strategy<Value = u64> {
    prop_oneof![9 => 0_u64..6, 1 => Just(INCARNATION_MAX)]
}

fn profile() -> impl Strategy<Value = Profile> {
    (0_u64..3, 0_u32..2, 1_u8..9).prop_map(|(boot_id, node_number, name)| Profile {
        node_id: format!("n{name}"),
        node_number,
        address: format!("n{name}:1"),
        boot_id,
        ..Profile::default()
    })
}

fn vitals() -> impl Strategy<Value = StampedVitals> {
    let health = prop_oneof![Just(Health::Healthy), Just(Health::Impaired), Just(Health::Failing)];
    (incarnation(), 0_u32..4, 0_u32..3, health).prop_map(|(incarnation, sequence, load_per_mille, health)| {
        StampedVitals {
            incarnation,
            sequence,
            vitals: Vitals { load_per_mille, health, ..Vitals::default() },
        }
    })
}

fn state() -> impl Strategy<Value = State> {
    prop_oneof![Just(State::Alive), Just(State::Suspect), Just(State::Dead), Just(State::Left)]
}

fn record() -> impl Strategy<Value = Record> {
    let accusers = prop::collection::vec(uuid(), 0..4);
    // Stay below `tombstone_ttl`. An expired record updates a known member but does not add a new one, so with expired
    // records the result would depend on their order.
    let gone = 0_u64..3_500_000;
    (uuid(), incarnation(), state(), profile(), vitals(), accusers, gone).prop_map(
        |(uuid, incarnation, state, profile, vitals, accusers, gone_ms)| Record {
            uuid,
            incarnation,
            state,
            profile: Arc::new(profile),
            vitals,
            accusers,
            gone_for: Duration::from_millis(gone_ms),
        },
    )
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    prop::collection::vec(record(), 0..6)
}

fn body() -> impl Strategy<Value = Body> {
    let sequence = || 0_u64..20;
    prop_oneof![
        Just(Body::News),
        (sequence(), prop::option::of(uuid())).prop_map(|(sequence, target)| Body::Ping { sequence, target }),
        (sequence(), prop::option::of(uuid()))
            .prop_map(|(sequence, on_behalf_of)| Body::Ack { sequence, on_behalf_of }),
        (sequence(), uuid()).prop_map(|(sequence, target)| Body::PingFor {
            sequence,
            target,
            address: "x:1".into()
        }),
        sequence().prop_map(|sequence| Body::Nack { sequence }),
        sequence().prop_map(|sequence| Body::NotHere { sequence }),
        (sequence(), records(), prop::option::of(prop::option::of(uuid()))).prop_map(
            |(sequence, records, wanted)| {
                let wanted = wanted.map(|after| Page { after });
                Body::Exchange { sequence, records, wanted }
            }
        ),
        (sequence(), records(), prop::option::of(uuid()))
            .prop_map(|(sequence, records, next)| Body::ExchangeReply { sequence, records, next }),
        (sequence(), uuid(), incarnation()).prop_map(|(sequence, subject, incarnation)| {
            Body::WitnessRequest { sequence, subject, incarnation }
        }),
        (sequence(), uuid(), incarnation(), any::<bool>()).prop_map(
            |(sequence, subject, incarnation, concurs)| Body::WitnessReply {
                sequence,
                subject,
                incarnation,
                concurs
            }
        ),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    let vitals_news = (uuid(), vitals()).prop_map(|(uuid, vitals)| VitalsNews { uuid, vitals });
    let vitals_news = prop::collection::vec(vitals_news, 0..4);
    (record(), any::<bool>(), records(), vitals_news, body()).prop_map(
        |(sender, left, news, vitals, body)| {
            let state = if left { State::Left } else { State::Alive };
            Message {
                cluster_name: "world".into(),
                cluster_id: None,
                sender: Record { state, ..sender },
                news,
                vitals,
                body,
            }
        },
    )
}

/// One input to a node.
#[derive(Clone, Debug)]
enum Input {
    Step(Box<Message>),
    Tick,
    Late(u64),
    Vitals(u32),
    Leave,
}

fn input() -> impl Strategy<Value = Input> {
    prop_oneof![
        6 => message().prop_map(|message| Input::Step(Box::new(message))),
        8 => Just(Input::Tick),
        2 => (0_u64..20_000).prop_map(Input::Late),
        1 => (0_u32..9).prop_map(Input::Vitals),
        1 => (0_u8..20).prop_map(|it| if it == 0 { Input::Leave } else { Input::Tick }),
    ]
}

/// Creates a node with UUID 1, whose member table holds up to five other nodes.
fn node(seed: u64) -> Gossip {
    let start = Start {
        cluster: Cluster { name: "world".into(), id: None },
        uuid: NodeUuid([1; 16]),
        profile: Profile { node_id: "n1".into(), address: "n1:1".into(), boot_id: 9, ..Profile::default() },
        incarnation: 1,
        seed,
    };
    let options = Options { members_max: 5, ..Options::default() };
    let mut gossip = Gossip::new(Instant::from_nanoseconds(1), options, start).expect("a valid profile");
    gossip.join(vec!["n2:1".into(), "n3:1".into()]);
    gossip
}

/// The replicated fields of a member.
type Known = (NodeUuid, u64, State, Arc<Profile>, StampedVitals, Option<Instant>);

/// The members, without the fields that are local to this node.
fn known(gossip: &Gossip) -> Vec<Known> {
    let view = |member: &Member| {
        let Member { uuid, incarnation, state, profile, vitals, gone_at, .. } = member.clone();
        (uuid, incarnation, state, profile, vitals, gone_at)
    };
    gossip.members().map(view).collect()
}

proptest! {
    #[test]
    fn gossip_state_stays_within_its_limits_for_arbitrary_inputs(
        seed in any::<u64>(),
        inputs in prop::collection::vec(input(), 0..120),
    ) {
        let mut gossip = node(seed);
        let mut now = Instant::from_nanoseconds(1_000_000);
        let mut incarnation = gossip.own().incarnation;
        for input in inputs {
            match input {
                Input::Step(message) => {
                    let from = message.sender.uuid;
                    let refused = gossip.step(now, from, *message).is_err();
                    prop_assert_eq!(refused, from == NodeUuid([1; 16]));
                }
                Input::Tick => {
                    now = gossip.next_tick().max(now);
                    gossip.tick(now);
                }
                Input::Late(milliseconds) => {
                    now = now + Duration::from_millis(milliseconds);
                    gossip.tick(now);
                }
                Input::Vitals(load_per_mille) => {
                    gossip.set_vitals(now, Vitals { load_per_mille, ..Vitals::default() });
                }
                Input::Leave => gossip.leave(now),
            }
            prop_assert!(gossip.own().incarnation >= incarnation, "the incarnation must not decrease");
            incarnation = gossip.own().incarnation;
            prop_assert!(gossip.members().count() <= 5);
            for outgoing in gossip.take_messages() {
                prop_assert!(outgoing.message.to_wire().encoded_len() <= 40 * 1024);
            }
            gossip.take_events();
        }
        // Without input, the number of ticks must be bounded.
        gossip.tick(now);
        let before = now;
        let mut ticks = 0;
        while now.since(before) < Duration::from_secs(10) {
            now = gossip.next_tick().max(now);
            gossip.tick(now);
            ticks += 1;
            prop_assert!(ticks < 2_000, "too many ticks");
        }
    }

    #[test]
    fn member_table_is_independent_of_the_arrival_order_of_records(
        seed in any::<u64>(),
        records in prop::collection::vec(record(), 0..12),
        picks in prop::collection::vec(any::<prop::sample::Index>(), 0..30),
    ) {
        // All members must fit into the table, or the result would depend on the order of arrival.
        let records: Vec<Record> = records.into_iter().filter(|it| it.uuid.0[0] < 7 && it.uuid.0[0] > 1).collect();
        let now = Instant::from_nanoseconds(1_000_000_000_000_000);
        let deliver = |gossip: &mut Gossip, record: &Record| {
            let sender = Record { uuid: NodeUuid([2; 16]), incarnation: 0, state: State::Alive, ..record.clone() };
            let sender = Record { profile: Arc::default(), vitals: StampedVitals::default(), ..sender };
            let profile = Profile { address: "a:1".into(), ..Profile::default() };
            let sender = Record { profile: Arc::new(profile), accusers: vec![], ..sender };
            let message = Message {
                cluster_name: "world".into(),
                cluster_id: None,
                sender,
                news: vec![record.clone()],
                vitals: vec![],
                body: Body::News,
            };
            gossip.step(now, NodeUuid([2; 16]), message).expect("the message is accepted");
        };
        let (mut one, mut two) = (node(seed), node(seed.wrapping_add(1)));
        for record in &records {
            deliver(&mut one, record);
        }
        // Deliver the records in another order, and some of them several times.
        for pick in picks.iter().filter(|_| !records.is_empty()) {
            deliver(&mut two, pick.get(&records));
        }
        for record in records.iter().rev() {
            deliver(&mut two, record);
        }
        prop_assert_eq!(known(&one), known(&two));
        for record in &records {
            deliver(&mut one, record);
        }
        prop_assert_eq!(known(&one), known(&two), "merging must be idempotent");
    }

    #[test]
    fn messages_round_trip(message in message()) {
        let bytes = message.to_wire().encode_to_vec();
        let decoded = v1::Gossip::decode(bytes.as_slice()).expect("it was encoded");
        prop_assert_eq!(Message::from_wire(decoded).expect("the message is valid"), message);
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        if let Ok(decoded) = v1::Gossip::decode(bytes.as_slice()) {
            let _ = Message::from_wire(decoded);
        }
    }

    #[test]
    fn corrupt_messages_do_not_cause_a_panic(
        message in message(),
        corruptions in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        now in any::<u64>(),
    ) {
        let mut bytes = message.to_wire().encode_to_vec();
        for (offset, byte) in corruptions {
            let offset = offset.index(bytes.len());
            bytes[offset] = byte;
        }
        if let Ok(decoded) = v1::Gossip::decode(bytes.as_slice())
            && let Ok(message) = Message::from_wire(decoded)
        {
            let mut gossip = node(now);
            let from = message.sender.uuid;
            let _ = gossip.step(Instant::from_nanoseconds(now), from, message);
            gossip.tick(gossip.next_tick());
            gossip.take_messages();
        }
    }
}
