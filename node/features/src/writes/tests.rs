//! A refusal never contradicts another copy of the request. The table has each kind of write, under each kind of
//! identity, for each refusal, with an earlier copy in each state.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::Headroom;
use krita_json::{IndexFields, Path, TermKind};
use krita_node_machine::command::index::IndexStep;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::UniqueStep;
use krita_node_machine::indexes::{Definition, IndexId};
use krita_node_metadata::QuotaCommand;
use krita_node_request::access::Caller;
use krita_node_request::header::{Fingerprints, Request};
use krita_node_request::validated::{Action, Identity, Write, request_id};
use krita_node_shard::peers::free_space::FreeSpace;
use krita_node_shard::replica::reads::Read;
use krita_node_time::clock::{Clock, Readings};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::IdempotencyClaim;
use krita_proto::v1::operation::Operation;

use crate::expiry::testing::{HOUR_MS, Log, Pending, SHARD, TIMEOUT, operation};
use crate::writes::deduplicator::{Registration, has_only_throttled_retries};
use crate::writes::idempotency::tests::fingerprint;
use crate::writes::testing::{Leader, batch_of, key_in, run, throttle_log};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Envelope {
    Single,
    Part,
    Transaction,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    Put,
    Add,
    IfValue,
    Patch,
    Unique,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Id {
    Session,
    BoundKey,
    UnboundKey,
    WaivedKey,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Refusal {
    DiskFull,
    Quota,
    KeyCapacity,
    UnconfirmedClock,
    LockTimeout,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Earlier {
    Absent,
    /// The router holds it, during an election or in the governor's queue.
    Held,
    /// It waits in the lock queue.
    Waiting,
    /// Its entry has met a transaction's lock, and will be proposed again.
    Blocked,
    Proposed,
    /// It is in the log, and its sender has timed out.
    Overdue,
    Applied,
}

/// One request, which a test sends several times.
struct Case {
    envelope: Envelope,
    key: Bytes,
    request: Request,
    identity: Identity,
}

const SHORT: Duration = Duration::from_millis(300);

#[test]
fn refusal_agrees_with_every_earlier_copy() {
    for envelope in [Envelope::Single, Envelope::Part, Envelope::Transaction] {
        for kind in [Kind::Put, Kind::Add, Kind::IfValue, Kind::Patch, Kind::Unique] {
            for id in [Id::Session, Id::BoundKey, Id::UnboundKey, Id::WaivedKey] {
                // The front end binds the key of a batch or a transaction.
                if !matches!(id, Id::UnboundKey | Id::WaivedKey) || envelope == Envelope::Single {
                    run(async move |leader| check_all(&leader, envelope, kind, id).await);
                }
            }
        }
    }
}

#[test]
fn retry_waits_for_its_earlier_copy_and_returns_that_outcome() {
    run(async |leader| {
        let put = v1::Put { key: "k".into(), request_id: Some(leader.id(1)), ..Default::default() };
        let send = || leader.request(&Request::new(Caller::Node, put.clone()), TIMEOUT);
        leader.shard.log.set(Log::Stalled);
        let first = send();
        leader.shard.pass(100).await;
        impose(&leader, Refusal::DiskFull);
        let mut retry = send();
        leader.shard.pass(1_000).await;
        assert!(retry.is_waiting());
        leader.shard.log.set(Log::Running);
        assert_eq!(first.result::<v1::WriteReply>().await.unwrap(), retry.result().await.unwrap());
    });
}

#[test]
fn retries_add_nothing_to_a_throttled_log() {
    run(async |leader| {
        let shard = &leader.shard;
        throttle_log(shard).await;
        let entries = || shard.replica(|replica| replica.raft().status().last.0);
        for (number, envelope) in [(1, Envelope::Single), (2, Envelope::Part)] {
            let case = Case::new(&leader, number, envelope, Kind::Put, Id::Session);
            let decoded = shard.context.replicas.validate(&case.request, TIMEOUT);
            let request = decoded.unwrap().unwrap();
            let is_retry = || shard.replica(|replica| has_only_throttled_retries(replica, &request));
            let before = entries();
            assert!(!is_retry());
            // The log delays the first copy for longer than these attempts last.
            for _ in 0..2 {
                let error = case.error(case.send(&leader, SHORT / 3)).await;
                assert_eq!(error, Some(ErrorCode::UnknownOutcome), "{envelope:?}");
            }
            for earlier in [Earlier::Overdue, Earlier::Applied] {
                assert!(is_retry(), "{envelope:?}, {earlier:?}");
                assert_eq!(case.error(case.send(&leader, TIMEOUT)).await, None, "{envelope:?}, {earlier:?}");
                assert_eq!(entries(), before + 1, "{envelope:?}, {earlier:?}");
            }
        }
    });
}

#[test]
fn write_is_admitted_again_after_its_wait() {
    for envelope in [Envelope::Single, Envelope::Part, Envelope::Transaction] {
        run(async move |leader| {
            let case = Case::new(&leader, 1, envelope, Kind::Put, Id::Session);
            let held = leader.hold(operation(case.key.clone(), Action::Delete)).await;
            let copies = [case.send(&leader, TIMEOUT), case.send(&leader, TIMEOUT)];
            leader.shard.pass(100).await;
            let code = impose(&leader, Refusal::DiskFull);
            drop(held);
            for copy in copies {
                assert_eq!(case.error(copy).await, Some(code), "{envelope:?}");
            }
            assert_eq!(case.version(&leader).await, 0);
        });
    }
}

#[test]
fn refusal_is_unknown_if_the_outcome_may_have_been_dropped() {
    run(async |leader| {
        let (acknowledged, put) = (leader.id(1), || vec![operation("k", Action::Put("1".into()))]);
        let next = v1::RequestId { lowest_unacknowledged: 2, ..leader.id(2) };
        leader.shard.send_write(next, put()).result::<v1::BatchReply>().await.unwrap();
        impose(&leader, Refusal::DiskFull);
        let evicted = v1::RequestId { session: 8, register_until_ms: 1, ..acknowledged };
        for request_id in [acknowledged, evicted] {
            let reply = leader.submit(Write { request_id, ..batch_of(put()) }, IdempotencyClaim::Claimed);
            assert_eq!(
                reply.result::<v1::BatchReply>().await.unwrap_err().error_code(),
                ErrorCode::UnknownOutcome
            );
        }
    });
}

#[test]
fn refusal_waits_neither_for_another_part_nor_for_another_binding() {
    run(async |leader| {
        let send = |key: &'static str, number, binding| {
            let fingerprint = Some(Box::new(fingerprint(number, 1, 60_000)));
            leader.submit(
                Write { fingerprint, ..batch_of(vec![operation(key, Action::Put("1".into()))]) },
                binding,
            )
        };
        leader.shard.log.set(Log::Stalled);
        let mut stalled = send("a", 1, IdempotencyClaim::Claimed);
        leader.shard.pass(100).await;
        let code = impose(&leader, Refusal::DiskFull);
        for refused in [send("b", 1, IdempotencyClaim::Claimed), send("c", 2, IdempotencyClaim::Unclaimed)] {
            assert_eq!(refused.result::<v1::BatchReply>().await.unwrap_err().error_code(), code);
        }
        assert!(stalled.is_waiting());
    });
}

#[test]
fn decision_releases_a_unique_key_unless_it_is_challenged() {
    run(async |leader| {
        let delete = || operation(key_in(1, 0), Action::Delete);
        let transaction = leader.shard.prepare(1, delete()).await;
        enforce_unique_index(&leader).await;
        leader.shard.learn_commit(transaction);
        let challenged = Rc::new(vec![delete().key]);
        leader.shard.replica(|it| it.begin_challenge(&challenged));
        assert!(leader.hold(delete()).await.is_none());
        drop(challenged);
        assert!(leader.hold(delete()).await.is_some());
        let put = leader.hold(operation(key_in(1, 0), Action::Put("{}".into())));
        assert!(futures_util::FutureExt::now_or_never(put).is_none(), "its clearance must follow the finish");
    });
}

async fn enforce_unique_index(leader: &Leader) {
    let (id, fields) = (IndexId(5), IndexFields::new(TermKind::Instant, Path::parse_list("n").unwrap()));
    let index = Definition {
        id,
        prefix: "k".into(),
        fields: fields.unwrap(),
        unique: krita_json::Uniqueness::Global,
        scope: krita_node_machine::indexes::Scope::All,
    };
    leader.shard.step(Vec::new(), Step::Index(IndexStep::Add(index))).await;
    leader.shard.step(Vec::new(), Step::Unique(UniqueStep::Enforce { id, name: "n".to_owned() })).await;
}

async fn check_all(leader: &Rc<Leader>, envelope: Envelope, kind: Kind, id: Id) {
    use {Earlier::*, Refusal::*};
    // The token needs a record to be over its capacity.
    let (records, now) = (&leader.stages.records, leader.shard.stamp().now);
    records.bind(SHARD, fingerprint(1_000, 1, 3_600_000), now + TIMEOUT).await.unwrap();
    records.tick(now);
    if kind == Kind::Unique {
        enforce_unique_index(leader).await;
    }
    let refusals = [DiskFull, Quota, KeyCapacity, UnconfirmedClock, LockTimeout];
    let refusals = refusals.into_iter().filter(|refusal| *refusal != KeyCapacity || id != Id::Session);
    let table = refusals.flat_map(|it| {
        [Absent, Held, Waiting, Blocked, Proposed, Overdue, Applied].map(|earlier| (it, earlier))
    });
    for (number, (refusal, earlier)) in (1..).zip(table) {
        let name = format!("{envelope:?}, {kind:?}, {id:?}, {refusal:?}, {earlier:?}");
        let (case, shard) = (Case::new(leader, number, envelope, kind, id), &leader.shard);
        if kind == Kind::IfValue {
            shard.write(operation(case.key.clone(), Action::Put("old".into()))).await;
        }
        let (before, lock) = (case.version(leader).await, || operation(case.key.clone(), Action::Delete));

        let mut held = if earlier == Waiting { leader.hold(lock()).await } else { None };
        if matches!(earlier, Proposed | Overdue) {
            shard.log.set(Log::StallsAt(case.identity));
        }
        let registrations = (earlier == Held).then(|| case.register(leader));
        let first = (!matches!(earlier, Absent | Held))
            .then(|| case.send(leader, if earlier == Overdue { SHORT / 2 } else { TIMEOUT }));
        let prepare = shard.prepare(number as u64, operation(case.key.clone(), Action::Check));
        let transaction = if earlier == Blocked { Some(prepare.await) } else { None };
        shard.pass(250).await;

        if refusal == LockTimeout && held.is_none() {
            held = leader.hold(lock()).await;
        }
        let (space, code) = (shard.context.peers.own_space(), impose(leader, refusal));
        let expected = match earlier {
            Absent if (envelope, refusal) == (Envelope::Transaction, LockTimeout) && kind != Kind::Patch => {
                Some(ErrorCode::Overloaded)
            }
            Absent => Some(code),
            Held | Waiting | Blocked | Proposed | Overdue => Some(ErrorCode::UnknownOutcome),
            Applied => None,
        };
        assert_eq!(case.error(case.send(leader, SHORT)).await, expected, "{name}");

        leader.change_metadata(|_| ());
        shard.context.peers.set_own_space(space);
        shard.context.clock.shared().set(Clock::new(shard.stamp().now, shard.now_ms()));
        shard.log.set(Log::Running);
        drop((held, registrations));
        let first = first.or_else(|| (earlier == Held).then(|| case.send(leader, TIMEOUT)));
        if let Some(transaction) = transaction {
            shard.commit(transaction).await;
        }
        if let Some(first) = first {
            assert_eq!(case.error(first).await, expected.filter(|_| earlier == Overdue), "{name}");
        }
        shard.pass(100).await;
        let after = case.version(leader).await;
        assert_eq!(after == before, earlier == Absent, "{name}");
        // No refusal is recorded, and no write is applied twice.
        assert_eq!(case.error(case.send(leader, TIMEOUT)).await, None, "{name}");
        assert_eq!(case.version(leader).await == after, earlier != Absent, "{name}");
    }
}

/// Makes the leader refuse new writes, and returns their error. The caller takes the lock for a timeout.
fn impose(leader: &Leader, refusal: Refusal) -> ErrorCode {
    let (context, config) = (&leader.shard.context, leader.shard.context.node.config());
    match refusal {
        Refusal::DiskFull => {
            context.peers.set_own_space(FreeSpace { headroom: Headroom::Full, free_bytes: 0 });
            ErrorCode::ResourceExhausted
        }
        Refusal::Quota => {
            let quota = QuotaCommand::Set { prefix: "k".into(), limit_bytes: 0 };
            leader.change_metadata(|state| assert!(state.quotas.apply(1, &quota).is_ok()));
            ErrorCode::QuotaExceeded
        }
        Refusal::KeyCapacity => {
            let free_bytes = config.disk_reserve_bytes + config.segment_bytes + 1;
            context.peers.set_own_space(FreeSpace { headroom: Headroom::Low, free_bytes });
            ErrorCode::ResourceExhausted
        }
        Refusal::UnconfirmedClock => {
            let (now, wall_ms) = (leader.shard.stamp().now, leader.shard.now_ms());
            let alone = Readings { wall_ms, ahead_ms: &[], members: 3, logged_ms: 0 };
            context.clock.shared().set(Clock::new(now, wall_ms).set(now, alone));
            ErrorCode::Unavailable
        }
        Refusal::LockTimeout => ErrorCode::DeadlineExceeded,
    }
}

impl Case {
    /// Every write has a TTL, so that each refusal applies to it.
    fn new(leader: &Leader, number: usize, envelope: Envelope, kind: Kind, id: Id) -> Self {
        let (key, value, ttl_ms) = (key_in(1, number), format!(r#"{{"n":{number}}}"#).into(), Some(HOUR_MS));
        let operation = Some(match kind {
            Kind::Add => Operation::Add(v1::OperationAdd { key, delta: 1, ttl_ms, ..Default::default() }),
            Kind::Patch => Operation::PatchExtended(v1::OperationPatchExtended {
                key,
                patch: value,
                ttl_ms,
                ..Default::default()
            }),
            Kind::Put | Kind::IfValue | Kind::Unique => {
                let condition = Some(v1::condition::Condition::IfValue("old".into()));
                let condition = (kind == Kind::IfValue).then_some(v1::Condition { condition });
                let expiry = Some(v1::Expiry { expiry: ttl_ms.map(v1::expiry::Expiry::TtlMs) });
                Operation::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry })
            }
        });
        let (session, fingerprint) = (leader.id(number as u64), fingerprint(number, 1, 3_600_000));
        // A transaction's anchor is the start of its slice.
        let placement = leader.shard.context.replicas.placement(SHARD);
        let anchor =
            if envelope == Envelope::Transaction { 0 } else { placement.position(&key_in(1, number)) };
        let identity =
            Identity::of((id != Id::Session).then_some(&fingerprint), request_id(&session), anchor).unwrap();
        let (operations, request_id) =
            (vec![v1::Operation { operation }], (id == Id::Session).then_some(session));
        let mut request = match envelope {
            Envelope::Single => {
                Request::new(Caller::Node, v1::Batch { operations, request_id, ..Default::default() })
            }
            Envelope::Transaction => Request::new(
                Caller::Node,
                v1::Transact { shard: 1, operations, request_id, ..Default::default() },
            ),
            Envelope::Part => {
                let mut batch = v1::Batch::default();
                batch.push_part(operations).request_id = request_id;
                Request::new(Caller::Node, batch)
            }
        };
        request.header.identity = match id {
            Id::Session => None,
            Id::BoundKey => Some(Fingerprints::one(fingerprint, v1::IdempotencyClaim::Claimed)),
            Id::WaivedKey => Some(Fingerprints::one(fingerprint, v1::IdempotencyClaim::Waived)),
            Id::UnboundKey => Some(Fingerprints::one(fingerprint, v1::IdempotencyClaim::Unclaimed)),
        };
        Self { envelope, key: key_in(1, number), request, identity }
    }

    fn register(&self, leader: &Leader) -> Vec<Registration> {
        let request = leader.shard.context.replicas.validate(&self.request, TIMEOUT).unwrap().unwrap();
        leader.shard.replica(|replica| leader.stages.deduplicator.register_request(replica, &request))
    }

    fn send(&self, leader: &Rc<Leader>, timeout: Duration) -> Pending {
        leader.request(&self.request, timeout)
    }

    async fn error(&self, pending: Pending) -> Option<ErrorCode> {
        let error = match self.envelope {
            Envelope::Single => pending.result::<v1::BatchReply>().await.err(),
            Envelope::Part => pending.result::<v1::BatchReply>().await.unwrap().parts.remove(0).error,
            Envelope::Transaction => pending.result::<v1::TransactReply>().await.err(),
        };
        error.map(|error| error.error_code())
    }

    async fn version(&self, leader: &Leader) -> u64 {
        let get = leader.shard.send_read(|responder| Read::Get { key: self.key.clone(), responder });
        get.result::<v1::GetReply>().await.unwrap().version
    }
}
