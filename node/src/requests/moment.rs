//! Holds all shards as of one moment, for whoever reads them afterwards: reports, exports, backups.
//!
//! It is a transaction that changes nothing (see `machine::transactions`). First every shard is frozen: it takes no
//! more writes, but lets those transactions end that it has prepared. Then each is held as it is, once no key waits for
//! the end of a transaction. From there on a shard does not change. That the deciding shard takes a decision in the end
//! proves that it had none let go before: so all are held as of one moment, the last at which one came to be held.
//!
//! Writers must not wait for as long as the deciding shard cannot be asked. So a shard that has been frozen for ten
//! seconds lets go by itself. It may, since all that matters is over by then: whoever wants the moment counts it only
//! if all shards were held within [`MOMENT_MAX`] after the first was asked to freeze, by a clock that nobody sets.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use krita_proto::v1::TransactionState;
use krita_runtime::{Instant, Runtime, TaskClass};
use prost::Message as _;

use crate::base::failure::Failure;
use crate::base::tenant::Tenant;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::machine::Outcome;
use crate::machine::command::FREEZING_SINCE;
use crate::machine::command::step::{Decision, Step, TransactionId};
use crate::metrics::Limit;
use crate::replica::request::{ClientRequest, ShardRequest};
use crate::replica::responder::Responder;
use crate::replica::views;
use crate::requests::ask::decode_failure;
use crate::requests::steps::step_message;
use crate::requests::transactions::Times;

/// The least pause before it is tried again, and how many times as long as the attempt it is: writers waited for that,
/// and go on meanwhile. A shard without a leader must not stop all others.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_ATTEMPT: u32 = 4;

/// How long the shards may take to freeze, or to be held: writers wait for that.
const STEP_TIMEOUT: Duration = Duration::from_millis(800);

/// The same after an attempt has timed out. Freezing a shard on another node takes two round trips, so this suffices
/// for round trips of more than half a second.
const STEP_TIMEOUT_SLOW: Duration = Duration::from_millis(1_500);

/// The shard that is frozen before the others: so moments begin one after the other, however many want one.
pub(super) const FROZEN_FIRST: u32 = 1;

/// Longest time from the first shard's freezing until all are held.
pub(super) const MOMENT_MAX: Duration = Duration::from_secs(5);

/// Shards that are told at once that they need hold nothing.
const RELEASES_AT_ONCE: usize = 32;

impl<R: Runtime> Core<R> {
    /// Holds all shards as of one moment, which this core's shard decides about.
    pub(crate) async fn hold_moment(
        self: Rc<Self>,
        tenant: Tenant,
        shard: u32,
        deadline: Instant,
        responder: Responder,
    ) {
        if self.stamp().feature < FREEZING_SINCE {
            let message = "snapshots are not enabled yet: the cluster is being upgraded or has just started";
            return responder.fail(&Failure::not_ready(message));
        }
        let mut times = Times::new(self.clock.now_ms());
        let mut step_timeout = STEP_TIMEOUT;
        loop {
            let began = self.runtime.now();
            let id = self.new_transaction(shard, times);
            self.driving.freezes.begin_coordinating(id);
            let attempt = self.try_moment(tenant, id, step_timeout, deadline).await;
            self.driving.freezes.end_coordinating(&id);
            let failure = match attempt {
                Ok(reply) => return responder.message(&reply),
                Err(failure) => failure,
            };
            if failure.retry_after_ms >= views::SHARE_RETRY_MS {
                self.metrics.count_limit(Limit::SnapshotsPerToken);
                return responder.fail(&failure);
            }
            times.learn(&failure);
            let now = self.runtime.now();
            if now.since(began) >= STEP_TIMEOUT {
                step_timeout = STEP_TIMEOUT_SLOW;
            }
            let pause = (PAUSE_PER_ATTEMPT * now.since(began)).max(PAUSE_MIN);
            // Of those that wait for their turn, one comes back first.
            let pause = pause.mul_f64(0.5 + (self.runtime.random_u64() % 1024) as f64 / 2048.0);
            if now + pause >= deadline {
                return responder.fail(&failure);
            }
            self.runtime.sleep(pause).await;
        }
    }

    async fn try_moment(
        self: &Rc<Self>,
        tenant: Tenant,
        id: TransactionId,
        step_timeout: Duration,
        deadline: Instant,
    ) -> Result<v1::MomentReply, Failure> {
        let held_until = self.runtime.now() + MOMENT_MAX;
        let known = self.replicas.inspect(id.home, |replica| (replica.shard_count, replica.served_by));
        let (shard_count, served_by) = known.ok_or_else(left)?;
        if let Err(failure) = self.freeze_each(&id, [FROZEN_FIRST], step_timeout).await {
            // The other shards have not heard of it, and one where it is not its turn has frozen nothing.
            if failure.code != ErrorCode::Overloaded {
                self.tell_others(id, vec![FROZEN_FIRST], Decision::Abort);
            }
            return Err(failure);
        }
        let others = (1..=shard_count).filter(|shard| *shard != FROZEN_FIRST);
        let scan_id = self.runtime.random_u64().max(1);
        let held = match self.freeze_each(&id, others, step_timeout).await {
            Ok(()) => {
                self.hold_all(tenant, &id, scan_id, shard_count, step_timeout, deadline.min(held_until)).await
            }
            Err(failure) => Err(failure),
        };
        self.tell_others(id, (1..=shard_count).collect(), Decision::Abort);
        match held {
            Ok((applied_index, held_by)) => {
                let life_ms = u32::try_from(views::AGE_MAX.as_millis()).unwrap_or(u32::MAX);
                Ok(v1::MomentReply { scan_id, applied_index, held_by, life_ms, served_by: Some(served_by) })
            }
            Err(failure) => {
                self.release_scan(scan_id, shard_count);
                Err(failure)
            }
        }
    }

    async fn freeze_each(
        self: &Rc<Self>,
        id: &TransactionId,
        shards: impl IntoIterator<Item = u32>,
        step_timeout: Duration,
    ) -> Result<(), Failure> {
        let step = v1::transaction_step::Step::Freeze(true);
        let asked = shards
            .into_iter()
            .map(|shard| self.ask_step(step_message(shard, id, step.clone(), step_timeout)));
        let (mut frozen, mut told_ms) = (Ok(()), 0);
        for answer in join_all(asked).await {
            match answer {
                Ok(TransactionState::Prepared) => {}
                Ok(_) => {
                    frozen =
                        Err(Failure::overloaded("too many snapshots are being created at once; retry later"))
                }
                Err(failure) => {
                    told_ms = told_ms.max(failure.log_time_ms);
                    let message =
                        format!("cannot take a snapshot: a shard is not responding: {}", failure.message);
                    frozen = Err(Failure::unavailable(message));
                }
            }
        }
        frozen.map_err(|failure| Failure { log_time_ms: told_ms, ..failure })
    }

    /// Holds every shard, before the deadline, and has it decided that they were frozen all the time. Gives the last
    /// entry that each includes, and the node that holds it.
    async fn hold_all(
        self: &Rc<Self>,
        tenant: Tenant,
        id: &TransactionId,
        scan_id: u64,
        shard_count: u32,
        step_timeout: Duration,
        deadline: Instant,
    ) -> Result<(Vec<u64>, Vec<u32>), Failure> {
        let timeout_ms = u32::try_from(step_timeout.as_millis()).unwrap_or(u32::MAX);
        let asked = (1..=shard_count).map(|shard| {
            let first_page = v1::Scan {
                shard,
                items_max: 1,
                keys_only: true,
                timeout_ms,
                scan_id,
                keep: true,
                of_moment: true,
                ..v1::Scan::default()
            };
            self.pin_view(tenant, first_page, shard_count)
        });
        let mut held = (Vec::with_capacity(shard_count as usize), Vec::with_capacity(shard_count as usize));
        for page in join_all(asked).await {
            let page = page.map_err(|failure| match failure.code == ErrorCode::Overloaded {
                true => failure,
                false => Failure::unavailable(failure.message),
            })?;
            if page.stale {
                return Err(Failure::unavailable("cannot take a snapshot: a shard has no quorum"));
            }
            held.0.push(page.applied_index);
            held.1.push(page.served_by.map_or(0, |served_by| served_by.node_number));
        }
        if self.runtime.now() >= deadline {
            return Err(Failure::overloaded("cannot take a snapshot: timed out pinning all shards"));
        }
        let step = Step::Decide { transaction: *id, others: Vec::new(), above: 0 };
        match self.propose_step(id.home, ClientRequest::default(), Vec::new(), step, deadline).await {
            Ok(Outcome::Applied(_)) => Ok(held),
            Ok(_) => Err(Failure::overloaded("cannot take a snapshot: timed out pinning all shards")),
            Err(failure) => Err(Failure::unavailable(failure.message)),
        }
    }

    /// Reads the first page of a shard, which pins its view within the tenant's share.
    async fn pin_view(
        self: &Rc<Self>,
        tenant: Tenant,
        first_page: v1::Scan,
        shard_count: u32,
    ) -> Result<v1::ScanReply, Failure> {
        let body = first_page.encode_to_vec().into();
        let request = ShardRequest::decode(FrameKind::Scan, &body, false, shard_count, STEP_TIMEOUT);
        let mut request = request.expect("a scan is a request for a shard")?;
        request.set_tenant(tenant);
        match self.answer_to(request).await? {
            (FrameKind::Error, body) => Err(decode_failure(&body)),
            (_, body) => v1::ScanReply::decode(body)
                .map_err(|error| Failure::new(ErrorCode::Internal, error.to_string())),
        }
    }

    /// Tells all shards, in a task of its own, that a scan has ended for good. What is not told goes by itself, later.
    pub(crate) fn release_scan(self: &Rc<Self>, scan_id: u64, shard_count: u32) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "scan-release", async move {
            let releases = (1..=shard_count).map(|shard| {
                let request = v1::Scan { shard, scan_id, release: true, ..v1::Scan::default() };
                let core = core.clone();
                async move { drop(core.ask(&Caller::Node, &request).await) }
            });
            let mut releases = stream::iter(releases).buffer_unordered(RELEASES_AT_ONCE);
            while releases.next().await.is_some() {}
        });
    }
}

fn left() -> Failure {
    Failure::unavailable("the shard has moved; retry")
}
