//! Tests of the replication components on one simulated core. No other node runs and no task drives the round, so each
//! test supplies the messages and the time itself.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use krita_engine::{Headroom, ShardId, value_checksum};
use krita_node_machine::command::{Condition, Operation, RequestId, WriteCommand};
use krita_node_metadata::driver::ShardAction;
use krita_node_metadata::order::Order;
use krita_node_metadata::{MetaState, NodeNumber, ShardNumber, replica_id};
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::raft_wire::{GroupMessage, Payload};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::validated::{Action, KeyOperation, Scan};
use krita_proto::counter::Addition;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_raft::{
    Body, Entry, EntryKind, Heal, Index, Marks, Message, Position, ReplicaId, Round, SnapshotMeta, Suspicion,
    Term,
};
use krita_runtime::{Notify, TaskClass};

use super::*;
use crate::handles::log_writer::{Lane, PendingReady};
use crate::handles::testing::{self, Responses, TestContext};
use crate::peers::free_space::FreeSpace;
use crate::replica::applying::Applied;
use crate::replica::history::WakeOn;
use crate::replica::install::SnapshotOffer;
use crate::replica::{Replica, raft_time};
use crate::replication::metadata::MetadataObserver;
use crate::replication::node_removal::REMOVED_FILE;

const SHARD: ShardNumber = ShardNumber(1);
const SNAPSHOT_INDEX: u64 = 50;

/// Node 1 of a new cluster.
struct Fixture {
    context: TestContext,
    replication: Replication,
    responses: Rc<Responses>,
}

fn run(nodes: u8, test: impl AsyncFnOnce(Fixture) + 'static) {
    testing::run(async move |context| {
        context.serve(nodes).await;
        let replication = Replication::new(&context.handles(), context.opener.clone());
        test(Fixture { context, replication, responses: Rc::default() }).await;
    });
}

fn id(node: u32, generation: u32) -> ReplicaId {
    replica_id(SHARD, NodeNumber(node), generation)
}

/// A heartbeat from the replica on node 2.
fn heartbeat(to: ReplicaId) -> Message<Payload> {
    let body = Body::Heartbeat { commit: Index(0), round: Round(1) };
    Message { from: id(2, 0), to, term: Term(1), body, marks: Default::default() }
}

impl Fixture {
    fn replica<T>(&self, change: impl FnOnce(&mut Replica) -> T) -> T {
        self.context.replicas.with_replica(SHARD, change).expect("the replica exists")
    }

    fn now(&self) -> krita_raft::Time {
        raft_time(self.context.runtime.now())
    }

    /// Advances simulated time until spawned tasks have completed their I/O.
    async fn settle(&self) {
        self.context.runtime.sleep(Duration::from_secs(2)).await;
    }

    /// Passes the replica's output to the group commit, and applies what is committed.
    fn emit(&self) {
        let mut guard = self.context.replicas.serving_mut();
        let serving = guard.as_mut().expect("the core serves");
        let (replica, log) = (serving.replicas.get_mut(SHARD).expect("it exists"), &mut serving.logs[0]);
        while let Some(mut ready) = replica.ready(self.context.runtime.now()) {
            self.replication.group_commit.append(replica, log, &mut ready);
        }
        match replica.apply() {
            Applied::All | Applied::More | Applied::Held => {}
            Applied::Load { from, through } => {
                self.replication.log_reader.load_to_apply(replica, from, through)
            }
            Applied::Wait(wanted) => self.replication.log_reader.fetch_to_apply(replica, wanted),
        }
        self.replication.group_commit.start_write(log, 0);
    }

    /// Runs rounds of ticking and emitting, and waits for the I/O of each round.
    async fn run_rounds(&self, rounds: usize) {
        for _ in 0..rounds {
            self.replica(|replica| replica.raft_mut().tick(self.now()));
            self.emit();
            self.settle().await;
        }
    }

    /// Makes the only replica of its group the leader, and applies its first entry.
    async fn elect(&self) {
        self.run_rounds(4).await;
        assert!(self.replica(|replica| replica.is_leader() && replica.applied() == Index(1)));
    }

    /// Proposes a write on the leader, and applies it.
    async fn write(&self, operation: Operation) {
        let payload = Payload(WriteCommand::new(0, RequestId::default(), vec![operation]).unwrap().encode());
        self.replica(|replica| replica.raft_mut().propose(self.now(), payload)).expect("it leads");
        self.run_rounds(4).await;
    }

    fn error(&self) -> ErrorCode {
        ErrorCode::from_number(self.responses.take::<v1::Error>().expect("a response").code)
    }

    fn snapshot_reply(&self) -> v1::SnapshotReply {
        self.responses.take().expect("a response")
    }

    async fn offer_snapshot(&self, to: ReplicaId) {
        self.replica(|replica| replica.raft_mut().step(self.now(), heartbeat(id(1, 0))));
        self.emit();
        let meta = self.replica(|replica| replica.checkpoint().meta);
        let begin = v1::SnapshotBegin {
            shard: SHARD.0,
            from: id(2, 0).0,
            to: to.0,
            term: 1,
            snapshot: 7,
            index: SNAPSHOT_INDEX,
            index_term: 1,
            configuration: meta.configuration,
            machine: meta.machine,
            machine_bytes: 0,
            disk_bytes: 0,
        };
        self.replication.snapshot_receiver.on_begin(begin, self.responses.responder());
        self.settle().await;
    }

    async fn begin_snapshot(&self) {
        self.offer_snapshot(id(1, 0)).await;
        assert!(!self.snapshot_reply().installed && self.is_installing());
    }

    /// Sends a chunk with the key `k`, or the last, empty chunk if the total is given.
    async fn send_chunk(&self, sequence: u64, items_total: Option<u64>) {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"v"));
        let item = v1::SnapshotItem {
            checksum: value_checksum(&key, &value),
            key,
            value,
            version: 9,
            space: 0,
            deadline_ms: 0,
            lease_ms: 0,
        };
        let chunk = v1::SnapshotChunk {
            snapshot: 7,
            sequence,
            items: items_total.map_or(vec![item], |_| Vec::new()),
            last: items_total.is_some(),
            items_total: items_total.unwrap_or(0),
            ..Default::default()
        };
        self.replication.snapshot_receiver.on_chunk(chunk, self.responses.responder());
        self.settle().await;
    }

    fn is_installing(&self) -> bool {
        self.replica(|replica| replica.lifecycle().snapshot_sender().is_some())
    }

    /// Delivers a heartbeat for a replica that the core does not have, and returns the shard's replica afterwards.
    async fn contact(&self, from_node: u32, to: ReplicaId) -> Option<ReplicaId> {
        let message = GroupMessage { shard: SHARD, message: heartbeat(to) };
        if let Some(serving) = self.context.replicas.serving_mut().as_mut() {
            self.replication.membership.on_message_for_unknown(serving, from_node, &message);
        }
        self.settle().await;
        self.context.replicas.inspect(SHARD, Replica::id)
    }

    async fn execute(&self, command: Order) {
        let deadline = self.context.runtime.now() + Duration::from_secs(1);
        self.replication
            .admin_commands
            .clone()
            .execute(SHARD, command, deadline, self.responses.responder())
            .await;
    }

    fn checkpointed(&self) -> u64 {
        self.context.store().checkpoint_meta(ShardId(SHARD.0)).expect("the shard exists").applied.0
    }
}

#[test]
fn replay_applies_an_add_whose_entry_and_counter_are_both_only_on_disk() {
    run(1, async |node| {
        node.elect().await;
        node.write(Operation::put("k".into(), "40".into(), Condition::None)).await;
        let meta = node.replica(|replica| replica.checkpoint());
        node.context.store().checkpoint(ShardId(SHARD.0), meta).await.unwrap();
        node.write(Operation::add("k".into(), Addition::new(2, None, None))).await;

        let store = node.context.store();
        drop(node.context.replicas.serving_mut().take());
        store.close().await;
        node.context.serve(1).await;
        node.run_rounds(12).await;

        let slot = node.context.store().get(ShardId(SHARD.0), b"k").await.unwrap().unwrap();
        assert_eq!(slot.inline_value(b"k"), Some(&b"42"[..]));
    });
}

#[test]
fn raft_output_is_reported_durable_only_after_its_log_write() {
    run(3, async |node| {
        node.replica(|replica| replica.raft_mut().step(node.now(), heartbeat(id(1, 0))));
        let before = node.context.store().log_mark();
        node.emit();
        assert!(node.replica(|replica| replica.log.has_pending_writes()), "the new term must be written");
        node.settle().await;
        assert!(!node.replica(|replica| replica.log.has_pending_writes()));
        assert!(node.context.store().log_mark().sequence > before.sequence);
    });
}

#[test]
fn raft_outputs_accumulate_while_a_log_write_is_in_flight() {
    run(3, async |node| {
        for term in 1..=3 {
            let message = Message { term: Term(term), ..heartbeat(id(1, 0)) };
            node.replica(|replica| replica.raft_mut().step(node.now(), message));
            node.emit();
        }
        node.settle().await;
        assert!(node.replica(|replica| replica.log.has_pending_writes()), "only the first was written");
        node.emit();
        node.settle().await;
        assert!(!node.replica(|replica| replica.log.has_pending_writes()), "one write covers both others");
    });
}

#[test]
fn large_entry_keeps_its_shards_order() {
    run(1, async |node| {
        node.elect().await;
        for bytes in [1, 2, 2 << 20, 3] {
            let put = Operation::put("k".into(), vec![0; bytes].into(), Condition::None);
            let payload = Payload(WriteCommand::new(0, RequestId::default(), vec![put]).unwrap().encode());
            node.replica(|replica| replica.raft_mut().propose(node.now(), payload)).expect("it leads");
            node.emit();
        }
        let lanes = || {
            let serving = node.context.replicas.serving();
            [SHARD, ShardNumber(2)].map(|shard| serving.as_ref().unwrap().logs[0].lane_for(shard, &[]))
        };
        assert_eq!(lanes(), [Lane::Bulk, Lane::Ordinary]);
        node.run_rounds(6).await;
        let slot = node.context.store().get(ShardId(SHARD.0), b"k").await.unwrap().unwrap();
        assert_eq!((slot.value_length(), lanes()), (3, [Lane::Ordinary; 2]));
    });
}

#[test]
fn other_shards_write_beside_a_large_entry_until_the_disk_rejects_it() {
    run(1, async |node| {
        let (mut serving, now) = (node.context.replicas.serving_mut(), node.context.runtime.now());
        let log = &mut serving.as_mut().unwrap().logs[0];
        let ready =
            |shard| PendingReady { shard, number: krita_raft::ReadyNumber(1), messages_after: Vec::new() };
        log.add_ready(Lane::Bulk, ready(SHARD));
        log.begin_write(Lane::Bulk, now);
        log.add_ready(log.lane_for(SHARD, &[]), ready(SHARD));
        assert_eq!(log.lane_due(), None);
        log.add_ready(log.lane_for(ShardNumber(2), &[]), ready(ShardNumber(2)));
        assert_eq!(log.lane_due(), Some(Lane::Ordinary));
        log.record_rejection(Lane::Bulk);
        assert_eq!(log.lane_due(), None);
        log.end_write(Lane::Bulk, now);
        assert_eq!(
            log.begin_write(log.lane_due().unwrap(), now).2.len(),
            2,
            "the shard has left the bulk lane"
        );
    });
}

#[test]
fn suspect_mark_is_saved() {
    run(3, async |node| {
        node.replication.suspects.suspect(SHARD, Suspicion::NeedsSnapshot, "bad block");
        assert!(node.replica(|replica| !replica.lifecycle().may_serve() && replica.is_using_store()));
        node.settle().await;
        assert_eq!(node.context.store().suspect(ShardId(SHARD.0)).as_deref(), Some("damaged: bad block"));
        assert!(!node.replica(|replica| replica.is_using_store()));
    });
}

#[test]
fn provisional_mark_hides_no_loss() {
    for is_loss_first in [false, true] {
        run(3, async move |node| {
            let lose = || node.replication.suspects.suspect(SHARD, Suspicion::LostWrites, "lost entries");
            if is_loss_first {
                lose();
            }
            node.replica(|replica| replica.suspect_marker().mark_provisionally(node.now(), "read error"));
            assert_eq!(node.replica(|replica| replica.lifecycle().has_been_suspect()), is_loss_first);
            if !is_loss_first {
                lose();
            }
            node.replica(|replica| replica.suspect_marker().withdraw_provisional_mark());
            node.settle().await;
            assert!(node.replica(|replica| replica.raft().status().suspect.is_some()));
            assert!(node.context.store().suspect(ShardId(SHARD.0)).unwrap().ends_with("lost entries"));
        });
    }
}

#[test]
fn provisional_mark_admits_no_snapshot_that_the_leader_cannot_follow_with_a_repair() {
    run(3, async |node| {
        node.replica(|replica| {
            replica.suspect_marker().mark_provisionally(node.now(), "read error");
            node.replication.suspects.save_mark(replica);
        });
        node.settle().await;
        node.replica(|replica| {
            let position = Position { index: Index(9), term: Term(1) };
            let meta = SnapshotMeta { position, membership: replica.raft().membership().clone() };
            assert_eq!(replica.begin_install(node.now(), id(2, 0), &meta), SnapshotOffer::Rejected);
        });
    });
}

#[test]
fn replica_that_may_survey_rejects_a_snapshot_that_discards_a_membership_change() {
    use SnapshotOffer::{Accepted, Rejected};
    const READ_ERROR: &str = "run-1-2: Input/output error (os error 5)";
    for (reason, index, term, expected) in [
        (READ_ERROR, 1, 1, Rejected),
        (READ_ERROR, 2, 1, Accepted),
        (READ_ERROR, 1, 2, Accepted),
        ("bad block", 1, 1, Accepted),
    ] {
        run(3, async move |node| {
            let membership = node.replica(|replica| replica.raft().membership().clone());
            let mut changed = membership.configuration.clone();
            changed.learners.insert(id(4, 0));
            let entry = |index, kind, payload| Entry { index: Index(index), term: Term(1), kind, payload };
            let entries = vec![
                entry(1, EntryKind::TermStart, Payload::default()),
                entry(2, EntryKind::Configuration, Payload(changed.encode().into())),
            ];
            let (previous_index, previous_term) = (Index(0), Term(0));
            let body =
                Body::Append { previous_index, previous_term, commit: Index(0), entries, round: Round(1) };
            node.replica(|replica| {
                replica.raft_mut().step(node.now(), Message { body, ..heartbeat(id(1, 0)) });
                assert_eq!(replica.raft().configuration(), &changed);
                replica.suspect_marker().mark_provisionally(node.now(), reason);
                let sent = replica.ready(node.context.runtime.now()).expect("it announces the mark").messages;
                let nonce = sent.iter().find_map(|it| it.marks.suspect).expect("it is suspect").nonce;
                let marks = Marks { heal: Some(Heal { nonce, through: Index(2) }), ..Marks::default() };
                replica.raft_mut().step(node.now(), Message { marks, ..heartbeat(id(1, 0)) });
                node.replication.suspects.save_mark(replica);
            });
            node.settle().await;
            let meta =
                SnapshotMeta { position: Position { index: Index(index), term: Term(term) }, membership };
            let offer = node.replica(|replica| replica.begin_install(node.now(), id(2, 0), &meta));
            assert_eq!(offer, expected, "{reason}, {:?}", meta.position);
        });
    }
}

#[test]
fn snapshot_cannot_overtake_a_discard() {
    run(3, async |node| {
        node.replica(|replica| {
            node.replication.suspects.discard(replica, "no space");
            let position = Position { index: Index(9), term: Term(1) };
            let meta = SnapshotMeta { position, membership: replica.raft().membership().clone() };
            assert_eq!(replica.begin_install(node.now(), id(2, 0), &meta), SnapshotOffer::Rejected);
        });
        node.settle().await;
        assert!(node.context.store().get(ShardId(SHARD.0), b"k").await.is_err());
        node.begin_snapshot().await;
        node.send_chunk(0, Some(0)).await;
        assert!(node.snapshot_reply().installed);
        assert!(node.replica(|replica| replica.lifecycle().is_suspect()), "only its leader can heal it");
    });
}

#[test]
fn sole_replica_reports_its_loss_and_keeps_serving() {
    run(1, async |node| {
        node.replication.suspects.suspect(SHARD, Suspicion::NeedsSnapshot, "bad block");
        node.settle().await;
        assert!(node.replica(
            |replica| replica.lifecycle().may_serve() && replica.health().suspect_problem().is_some()
        ));
        assert_eq!(node.context.store().suspect(ShardId(SHARD.0)), None);
    });
}

#[test]
fn shorter_election_timeout_of_a_peer_shortens_leases_on_all_cores() {
    run(3, async |node| {
        let before = node.replication.timing.current();
        let shorter = before.election_timeout / 4;
        node.replication.timing.on_promise(2, shorter);
        let after = node.replication.timing.current();
        assert!(after.lease.expect("leases are on") < shorter && Some(shorter) < before.lease);
        assert_eq!(after.election_timeout, before.election_timeout);
        let message = node.context.other_core.receive().await;
        assert!(matches!(message, CoreMessage::Promise { node_number: 2, promise } if promise == shorter));
    });
}

#[test]
fn snapshot_that_keeps_failing_is_resent_at_growing_intervals() {
    run(1, async |node| {
        node.elect().await;
        let (sender, runtime) = (&node.replication.snapshot_sender, &node.context.runtime);
        let mut seconds = Vec::new();
        for _ in 0..7 {
            let began = runtime.now();
            node.replica(|replica| sender.send(replica, id(2, 0)));
            while sender.is_sending(SHARD, id(2, 0)) && runtime.now().since(began).as_secs() < 9 {
                runtime.sleep(Duration::from_millis(10)).await;
            }
            seconds.push(runtime.now().since(began).as_secs());
        }
        assert_eq!(seconds, [0, 0, 0, 1, 2, 2, 2]);
    });
}

#[test]
fn snapshot_replaces_the_state() {
    run(3, async |node| {
        node.begin_snapshot().await;
        node.send_chunk(0, None).await;
        assert!(!node.snapshot_reply().installed);
        node.send_chunk(1, Some(1)).await;
        assert!(node.snapshot_reply().installed && !node.is_installing());
        assert_eq!(node.replica(|replica| replica.applied()), Index(SNAPSHOT_INDEX));
        let slot = node.context.store().get(ShardId(SHARD.0), b"k").await.expect("the disk works");
        assert_eq!(slot.expect("the key exists").version.0, 9);
    });
}

#[test]
fn resent_chunk_is_acknowledged_but_not_added_again() {
    run(3, async |node| {
        node.begin_snapshot().await;
        for _ in 0..2 {
            node.send_chunk(0, None).await;
            assert_eq!(node.snapshot_reply().accepted, 1);
        }
        node.send_chunk(1, Some(1)).await;
        assert!(node.snapshot_reply().installed);
    });
}

#[test]
fn chunk_out_of_order_aborts_the_snapshot() {
    run(3, async |node| {
        node.begin_snapshot().await;
        node.send_chunk(1, None).await;
        assert_eq!(node.error(), ErrorCode::InvalidArgument);
        assert!(!node.is_installing());
    });
}

#[test]
fn snapshot_with_missing_items_is_not_installed() {
    run(3, async |node| {
        node.begin_snapshot().await;
        node.send_chunk(0, Some(1)).await;
        assert_eq!(node.error(), ErrorCode::InvalidArgument);
        assert!(!node.is_installing() && node.checkpointed() == 0);
    });
}

#[test]
fn snapshot_for_another_replica_is_rejected() {
    run(3, async |node| {
        node.offer_snapshot(id(1, 1)).await;
        assert_eq!(node.error(), ErrorCode::Unavailable);
        assert!(!node.is_installing());
    });
}

#[test]
fn idle_snapshot_is_aborted() {
    run(3, async |node| {
        node.begin_snapshot().await;
        let receiver = &node.replication.snapshot_receiver;
        node.context.runtime.sleep(Duration::from_secs(20)).await;
        receiver.abort_stale(node.context.runtime.now(), &[]);
        assert!(node.is_installing(), "its sender may still resume");
        node.context.runtime.sleep(Duration::from_secs(5)).await;
        receiver.abort_stale(node.context.runtime.now(), &[]);
        assert!(!node.is_installing());
    });
}

#[test]
fn newer_replica_replaces_the_older_one() {
    run(3, async |node| {
        assert_eq!(node.contact(2, id(1, 1)).await, None);
        assert!(!node.context.store().shards().contains(&ShardId(SHARD.0)));
        assert_eq!(node.contact(2, id(1, 1)).await, Some(id(1, 1)));
        assert!(node.replica(|replica| replica.raft().configuration().members().is_empty()));
    });
}

#[test]
fn leader_wakes_history_reads_when_it_fails_all_requests() {
    run(1, async |node| {
        node.elect().await;
        let watch = Notify::new();
        node.replica(|replica| {
            replica.led_history().unwrap().wake_read(1, WakeOn::Change, watch.clone());
            replica.fail_all(&krita_node_failure::Failure::unavailable("removed"));
        });
        assert!(watch.notified().now_or_never().is_some(), "a watch must continue on another replica");
    });
}

#[test]
fn removed_replica_is_kept_for_a_snapshot_until_the_node_needs_a_new_replica() {
    run(3, async |node| {
        let source = node.replica(|replica| replica.source().clone());
        let view = Rc::new(source.pinned(Default::default()).unwrap());
        source.views.hold(&source, &Scan { scan_id: 9, of_moment: true, ..Scan::default() }, view).unwrap();
        let waiter = Notify::new();
        let _subscription =
            node.replica(|replica| replica.subscriptions.subscribe("k".into(), waiter.clone()));
        assert_eq!(node.contact(2, id(1, 1)).await, None);
        assert!(waiter.notified().now_or_never().is_some(), "a wait must continue on another replica");
        assert_eq!(node.context.replicas.inspect_stored(SHARD, Replica::id), Some(id(1, 0)));
        assert!(node.context.store().shards().contains(&ShardId(SHARD.0)));

        assert_eq!(node.contact(2, id(1, 1)).await, None);
        assert!(
            !source.views.has_snapshot_of(SHARD)
                && !node.context.store().shards().contains(&ShardId(SHARD.0))
        );
        assert_eq!(node.contact(2, id(1, 1)).await, Some(id(1, 1)));
    });
}

#[test]
fn removed_replica_is_never_reopened() {
    run(3, async |node| {
        assert_eq!(node.contact(2, id(1, 1)).await, None);
        assert_eq!(node.contact(2, id(1, 0)).await, None);
    });
}

#[test]
fn misrouted_message_removes_no_replica() {
    run(3, async |node| {
        assert_eq!(node.contact(3, id(1, 1)).await, Some(id(1, 0)), "its sender is not on node 3");
        assert_eq!(node.contact(2, id(3, 1)).await, Some(id(1, 0)), "it is for another node");
    });
}

#[test]
fn removal_is_confirmed_only_by_a_replica_that_has_applied_enough() {
    run(3, async |node| {
        let query = |replica: ReplicaId, configuration_index| v1::MembershipQuestion {
            shard: SHARD.0,
            replica_id: replica.0,
            configuration_index,
            is_member: true,
        };
        let questions = vec![query(id(2, 0), 0), query(id(4, 0), 0), query(id(5, 1), 10)];
        node.replication.membership.on_query(v1::AskMembership { questions }, node.responses.responder());
        let reply: v1::AskMembershipReply = node.responses.take().expect("a response");
        assert_eq!(reply.removed.iter().map(|removed| removed.replica_id).collect::<Vec<_>>(), [id(4, 0).0]);
    });
}

#[test]
fn checkpoint_covers_the_applied_entries() {
    run(1, async |node| {
        node.elect().await;
        assert_eq!(node.checkpointed(), 0);
        let store = node.context.store();
        node.replication.checkpointer.checkpoint_now(&store, ShardId(SHARD.0)).await.expect("the disk works");
        assert_eq!(node.checkpointed(), 1);
    });
}

#[test]
fn full_disk_rejects_puts_but_not_deletes() {
    run(3, async |node| {
        let rejection = |action| {
            let operation = KeyOperation { key: Bytes::from_static(b"k"), action, condition: None };
            let failure = node
                .replica(|replica| node.replication.disk_space.rejection(replica, [&operation].into_iter()));
            failure.map(|failure| failure.code)
        };
        assert_eq!(rejection(Action::Put(Bytes::new())), None);
        node.context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 0 });
        assert_eq!(rejection(Action::Put(Bytes::new())), Some(ErrorCode::ResourceExhausted));
        assert_eq!(rejection(Action::Delete), None);
    });
}

#[test]
fn only_preferred_leaders_campaign_at_startup() {
    run(3, async |node| {
        node.context.runtime.spawn(
            TaskClass::Foreground,
            "balance",
            node.replication.leader_balancer.clone().run(),
        );
        node.settle().await;
        let mut guard = node.context.replicas.serving_mut();
        let serving = guard.as_mut().expect("the core serves");
        let (mut preferred, mut campaigning) = (Vec::new(), Vec::new());
        for replica in serving.replicas.values_mut() {
            preferred.push(serving.cluster.preferred_leader(replica.shard()) == Some(replica.id()));
            let ready = replica.ready(node.context.runtime.now());
            campaigning
                .push(ready.is_some_and(|ready| ready.messages.len() + ready.messages_after.len() > 0));
        }
        assert!(preferred.contains(&true) && preferred.contains(&false));
        assert_eq!(campaigning, preferred);
    });
}

#[test]
fn follower_rejects_an_admin_command() {
    run(3, async |node| {
        node.execute(Order::Act { configuration_index: 0, action: ShardAction::TransferLeader(id(2, 0)) })
            .await;
        assert_eq!(node.error(), ErrorCode::Unavailable);
    });
}

#[test]
fn admin_command_for_another_configuration_is_rejected_as_stale() {
    run(1, async |node| {
        node.elect().await;
        node.execute(Order::Act { configuration_index: 5, action: ShardAction::AddLearner(id(2, 1)) }).await;
        let view: v1::ShardView = node.responses.take().expect("a response");
        assert_eq!((view.outcome(), view.members.len()), (v1::OrderOutcome::Stale, 1));
    });
}

#[test]
fn recorded_node_removal_is_found_at_startup() {
    run(3, async |node| {
        let removal = &node.replication.node_removal;
        assert_eq!(removal.recorded_reason().await.expect("the disk works"), None);
        let path = node.context.node.config().data_directory.join(REMOVED_FILE);
        node.context.runtime.replace_small_file(&path, b"removed").await.expect("the disk works");
        assert_eq!(removal.recorded_reason().await.expect("the disk works").as_deref(), Some("removed"));
    });
}

/// Counts the states that it is given.
#[derive(Default)]
struct StateCounter(Cell<u32>);

impl MetadataObserver for StateCounter {
    fn on_state(&self, _: &Arc<MetaState>) {
        self.0.set(self.0.get() + 1);
    }

    fn on_cluster(&self, _: &Cluster) {}
}

#[test]
fn unchanged_metadata_is_not_published_again() {
    run(3, async |node| {
        let observer = StateCounter::default();
        node.replication.metadata.reload(&observer);
        assert_eq!(observer.0.get(), 1);
        node.replication.metadata.publish(&observer);
        assert_eq!(observer.0.get(), 1);
    });
}
