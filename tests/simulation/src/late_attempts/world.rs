//! The scenario's client: its calls, its view of the cluster's whole state, and the late delivery of copies.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::admin::is_active;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::queue::for_routing;
use krita_proto::ring::slice_at;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation;
use krita_runtime::Runtime;
use krita_runtime::sim::Random;
use kritaclient::protocol::abandoned::ChangeAttempts;
use kritaclient::protocol::call::{Attempt, CallKind};
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::retry::RetryPolicy;
use kritaclient::{ErrorCode, KeyPlacement};

use super::SHARDS;
use super::coverage::{Class, class_of};
use super::held_write::HeldWrite;
use super::http::HttpCopy;
use super::tap::{Fault, Tap, outcome_of};
use crate::client::{ClientOptions, Lane, Shared};
use crate::cluster::CLUSTER_NAME;

const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };
const LIMIT: Duration = Duration::from_secs(5);

/// The state counts as quiet if it does not change for this long.
const QUIET: Duration = Duration::from_millis(100);

/// The line of a state in which the cluster is changing by itself.
const JOB_IS_ACTIVE: &str = "a job is active";

/// Bounds every loop that waits for the cluster.
const ROUNDS_MAX: u32 = 600;

/// Longer than the whole scenario, for everything that would otherwise expire.
pub(super) const HOUR_MS: u32 = 3_600_000;

pub(super) struct World {
    pub(super) runtime: Runtime,
    pub(super) lane: Lane,
    pub(super) tap: Rc<Tap>,
    /// Selects the fault of the next case.
    turn: u64,
    /// The copies of all cases that have ended.
    copies: Vec<Request>,
    /// The HTTP requests of all cases, and how many of them belong to cases that have ended.
    pub(super) http_copies: Vec<HttpCopy>,
    http_delivered: usize,
    held_write: Option<HeldWrite>,
    /// The number of jobs whose commit has spanned a call.
    pub(super) held_jobs: u32,
}

impl World {
    /// Waits until the cluster has all features, and stops it from moving leaders and replicas by itself.
    pub(super) async fn enter(runtime: Runtime, random: Random, nodes: Vec<String>, seed: u64) -> Self {
        let tap = Rc::new(Tap::new(runtime.clone(), Random::new(random.next()), nodes.clone()));
        let policy = RetryPolicy { attempt_timeout: Duration::from_millis(500), ..RetryPolicy::default() };
        let options = ClientOptions {
            cluster_name: CLUSTER_NAME.to_owned(),
            nodes,
            policy,
            timeout: Duration::from_secs(60),
        };
        let lane =
            Lane::new(runtime.clone(), random, Rc::new(options), Shared::new(&runtime)).tapped(tap.clone());
        let mut world = Self {
            runtime,
            lane,
            tap,
            turn: seed,
            copies: Vec::new(),
            http_copies: Vec::new(),
            http_delivered: 0,
            held_write: None,
            held_jobs: 0,
        };
        world.await_metadata(|metadata| metadata.feature == FEATURE_MAX).await;
        world.set(Setting::Balance, 0).await;
        // The nodes' clocks differ until they have compared them, so the client asks for the time again.
        world.runtime.sleep(Duration::from_secs(3)).await;
        world.lane = world.lane.sibling().tapped(world.tap.clone());
        world.quiet_state().await;
        world
    }

    /// Begins a case: the following calls have the next fault.
    pub(super) fn arm(&mut self) {
        self.turn += 1;
        self.tap.arm(Some([Fault::Hold, Fault::LoseResponse, Fault::Duplicate][(self.turn % 3) as usize]));
    }

    /// Lets the following calls pass.
    pub(super) fn disarm(&self) {
        self.tap.arm(None);
    }

    /// Precedes every request. A write is held from the first request with a fault until the next one without.
    async fn hold_write(&mut self, request: &Request) {
        if self.tap.is_armed() {
            if self.held_write.is_none() {
                self.held_write = Box::pin(HeldWrite::begin(self, request)).await;
            }
        } else if let Some(write) = self.held_write.take() {
            self.held_jobs += u32::from(Box::pin(write.end(self)).await);
        }
    }

    /// Ends a case by delivering its copies.
    pub(super) async fn deliver(&mut self, case: &str) {
        self.disarm();
        let (copies, http_copies) =
            (self.tap.take_copies(), self.http_copies[self.http_delivered..].to_vec());
        assert!(!copies.is_empty() || !http_copies.is_empty(), "{case} has sent nothing");
        self.check(case, &copies, &http_copies).await;
        self.copies.extend(copies);
        self.http_delivered = self.http_copies.len();
    }

    /// Delivers the copies of all cases again.
    pub(super) async fn deliver_all(&mut self, when: &str) {
        self.check(when, &self.copies.clone(), &self.http_copies.clone()).await;
    }

    async fn check(&mut self, case: &str, copies: &[Request], http_copies: &[HttpCopy]) {
        let before = self.quiet_state().await;
        for copy in copies {
            self.deliver_copy(copy).await;
        }
        for copy in http_copies {
            copy.deliver(self).await;
        }
        let after = self.state().await;
        let (lost, gained): (Vec<_>, Vec<_>) =
            (before.difference(&after).collect(), after.difference(&before).collect());
        assert!(
            before == after,
            "{case}: a late attempt has changed the state from {lost:#?} to {gained:#?}"
        );
    }

    /// Repeats a copy until a node has decided about it, so that no election keeps it from doing harm.
    async fn deliver_copy(&self, copy: &Request) {
        for _ in 0..ROUNDS_MAX {
            let answer = self.tap.deliver(&self.tap.any_address(), copy, LIMIT).await;
            if matches!(&answer, Err(Attempt::Refused(error)) if error.message.log_time_ms != 0) {
                return;
            }
            if outcome_of(&answer).is_some() {
                // Until its deadline, a receive is harmless because it has been withdrawn.
                let is_empty = matches!(&answer, Ok(Response::ReceiveJobs(reply)) if reply.jobs.is_empty());
                assert!(
                    class_of(copy) != Class::Deadline || is_empty,
                    "the late {copy:?} was executed: {answer:?}"
                );
                return;
            }
            // A shard boundary has moved, and the request's client would have to plan it again.
            if matches!(&answer, Err(Attempt::Refused(error)) if error.code == ErrorCode::RangeMoved) {
                return;
            }
            self.runtime.sleep(Duration::from_millis(20)).await;
        }
        panic!("no node decides about {copy:?}");
    }

    async fn quiet_state(&mut self) -> BTreeSet<String> {
        self.await_jobs().await;
        let mut last = self.state().await;
        for _ in 0..ROUNDS_MAX {
            self.runtime.sleep(QUIET).await;
            let next = self.state().await;
            if next.contains(JOB_IS_ACTIVE) {
                // The planner has started a job since the first wait, and that job may pause for longer than `QUIET`.
                self.await_jobs().await;
            } else if next == last {
                return next;
            }
            last = next;
        }
        panic!("the state keeps changing");
    }

    /// One line for each key, except those that a queue's partition changes in the background.
    pub(super) async fn keys(&mut self) -> BTreeSet<String> {
        let (mut items, mut query) = (Vec::new(), v1::Query::default());
        loop {
            let Response::Query(page) = self.call(Request::Query(Box::new(query.clone()))).await else {
                panic!("a query has a page");
            };
            items.extend(page.items);
            if page.cursor.is_empty() {
                break;
            }
            query.cursor = page.cursor;
        }
        let spent = super::queues::spent_leases(&items);
        items.retain(|item| {
            !item.key.windows(8).any(|part| part == b"/counts/") && !spent.contains(&item.key)
        });
        items.iter().map(|item| format!("{:?} version {}", item.key, item.version)).collect()
    }

    /// One line for each key and for each part of the metadata.
    async fn state(&mut self) -> BTreeSet<String> {
        let mut lines = self.keys().await;
        let (mut all, backups) =
            (self.metadata().await, self.step(v1::backup_step::Step::ReadState(true), 0).await);
        all.applied_index = 0;
        lines.extend(all.jobs.iter().any(is_active).then(|| JOB_IS_ACTIVE.to_owned()));
        // The cluster measures quotas, and records configurations that have already changed, in the background.
        all.quotas.iter_mut().for_each(|quota| (quota.used_bytes, quota.measured) = (0, false));
        lines.extend(std::mem::take(&mut all.members).iter().map(|it| format!("{it:?}")));
        lines.extend(std::mem::take(&mut all.shards).iter().map(|it| format!("{it:?}")));
        lines.extend(
            std::mem::take(&mut all.jobs).iter().map(|it| format!("job {} in state {}", it.job, it.state)),
        );
        lines.extend([format!("{all:?}"), format!("{:?}", backups.state)]);
        lines
    }

    pub(super) async fn metadata(&mut self) -> v1::MetaSnapshot {
        match self
            .call(Request::ClusterRead(v1::ClusterRead { with_digests: true, ..Default::default() }))
            .await
        {
            Response::ClusterRead(reply) => reply.state.expect("the reply has the state"),
            other => panic!("unexpected response: {other:?}"),
        }
    }

    pub(super) async fn await_metadata(
        &mut self,
        holds: impl Fn(&v1::MetaSnapshot) -> bool,
    ) -> v1::MetaSnapshot {
        for _ in 0..ROUNDS_MAX {
            let metadata = self.metadata().await;
            if holds(&metadata) {
                return metadata;
            }
            self.runtime.sleep(QUIET).await;
        }
        panic!("the metadata stays at {:#?}", self.metadata().await);
    }

    pub(super) async fn await_jobs(&mut self) -> v1::MetaSnapshot {
        self.await_metadata(|metadata| !metadata.jobs.iter().any(is_active)).await
    }

    /// Makes a call that has no request id.
    pub(super) async fn call(&mut self, request: Request) -> Response {
        self.hold_write(&request).await;
        let response = self.lane.read(1, request.clone()).await;
        response.unwrap_or_else(|error| panic!("{request:?} has failed: {error}"))
    }

    pub(super) async fn step(
        &mut self,
        step: v1::backup_step::Step,
        standby_epoch: u64,
    ) -> v1::BackupStepReply {
        let step = v1::BackupStep { step: Some(step), standby_epoch, ..Default::default() };
        match self.call(Request::BackupStep(step)).await {
            Response::BackupStep(reply) => *reply,
            other => panic!("unexpected response: {other:?}"),
        }
    }

    /// Makes a call with a request id, in the session of `key`.
    pub(super) async fn write(&mut self, key: &[u8], request: Request) -> Response {
        let response = self.try_write(key, request.clone()).await;
        response.unwrap_or_else(|error| panic!("{request:?} has failed: {error}"))
    }

    pub(super) async fn try_write(&mut self, key: &[u8], request: Request) -> kritaclient::Result<Response> {
        self.hold_write(&request).await;
        let call = self.lane.new_call(WRITE).with_wait(request.wait_ms(), self.lane.now());
        self.lane.run_call(WRITE, call, slice_of(key), request).await
    }

    pub(super) async fn put(&mut self, key: impl Into<Bytes>, value: &'static str) {
        let put = v1::Put { key: key.into(), value: value.into(), ..Default::default() };
        self.write(&put.key.clone(), Request::Put(put)).await;
    }

    pub(super) async fn delete(&mut self, key: impl Into<Bytes>) {
        let delete = v1::Delete { key: key.into(), ..Default::default() };
        self.write(&delete.key.clone(), Request::Delete(delete)).await;
    }

    pub(super) async fn transact(&mut self, operations: Vec<Operation>) {
        let commit = transaction(operations);
        self.write(&anchor_of(&commit.operations), Request::Transact(commit)).await;
    }

    /// Deletes a key without a request id. A write in the session would acknowledge the earlier ones, and so stop their
    /// late attempts.
    pub(super) async fn delete_outside_session(&mut self, key: impl Into<Bytes>) {
        let delete = v1::Delete { key: key.into(), ..Default::default() };
        self.lane.read(slice_of(&delete.key), Request::Delete(delete)).await.expect("the shard serves");
    }

    /// Like [`Self::delete_outside_session`], for a lease with this version.
    pub(super) async fn release_outside_session(&mut self, key: &'static str, version: u64) {
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
        let delete = v1::Delete { key: key.into(), condition, ..Default::default() };
        self.lane.read(slice_of(&delete.key), Request::Delete(delete)).await.expect("the shard serves");
    }

    /// Changes the metadata through any node, with the attempts that the client library would make.
    pub(super) async fn change(&mut self, change: Change) -> v1::ClusterChangeReply {
        self.hold_write(&Request::ClusterChange(v1::ClusterChange::default())).await;
        let mut attempts =
            ChangeAttempts::new(change.clone(), self.lane.log_time_ms(), self.lane.random.next());
        for _ in 0..ROUNDS_MAX {
            let answer = self.lane.send_to_any_node(&attempts.request(0), LIMIT).await;
            match &answer {
                Ok(Response::ClusterChange(reply)) => return reply.clone(),
                Err(Attempt::Lost(_) | Attempt::TimedOut) => attempts.abandon(),
                Err(Attempt::Refused(error)) if error.session_refused() => {
                    assert!(attempts.renew(error.message.log_time_ms), "{change:?} has no valid id");
                }
                _ => assert!(outcome_of(&answer).is_none(), "{change:?} has failed: {answer:?}"),
            }
            self.runtime.sleep(Duration::from_millis(10)).await;
        }
        panic!("no node decides about {change:?}");
    }

    pub(super) async fn set(&mut self, setting: Setting, value: u64) {
        self.change(Change::Setting(v1::ClusterSetting { setting: setting.number(), value })).await;
    }
}

/// A transaction that the shard of its first operation coordinates.
pub(super) fn transaction(operations: Vec<Operation>) -> v1::Transact {
    let operations: Vec<_> = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    let key = anchor_of(&operations);
    let (shard, position) = (slice_of(&key), Some(KeyPlacement::HashTag.position(&key)));
    v1::Transact { shard, position, operations, ..Default::default() }
}

fn anchor_of(operations: &[v1::Operation]) -> Bytes {
    let routed = for_routing(operations).expect("the operations are valid");
    routed[0].key().expect("the operation has a key").clone()
}

pub(super) fn slice_of(key: &[u8]) -> u32 {
    slice_at(KeyPlacement::HashTag.position(key), SHARDS)
}
