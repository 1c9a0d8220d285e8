//! Executes the rounds of long polls on the core of their shard's leader. The parent module lists the kinds of rounds.
//!
//! Keys are read and leases are proposed as ordinary requests to this core, so the usual code handles expiry, locks,
//! sessions and leadership.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use krita_node_failure::Failure;
use krita_node_limits::quota::{Quota, QuotaSlot};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_request::responder::Responder;
use krita_node_request::validated::long_poll::{LONG_POLL_LIMITS, Round, reject};
use krita_node_request::validated::{Route, Scan, ShardOperation, ShardRequest, Write};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Notify, timeout};

use crate::changes::waiters::queue::{QueueEntry, Queues, Standing};
use crate::changes::waiters::releases::Releases;
use crate::changes::waiters::{Exchange, Host, abandoned, respond};

/// How long the first waiter keeps its turn, so that its relay can request the grant.
pub(super) const TURN_MAX: Duration = Duration::from_millis(250);

/// How long a waiter pauses after it finds a key that is past its deadline but still present.
const OVERDUE_PAUSE: Duration = Duration::from_millis(50);

/// The waiters on the shards that one core leads.
pub struct Parking<H> {
    host: H,
    queues: Queues,
    releases: Rc<Releases<H>>,
    quota: Quota,
}

/// One round in progress.
struct Waiter {
    shard: ShardNumber,
    tenant: Tenant,
    key: Bytes,
    /// When the round stops waiting.
    until: Instant,
    /// The timeout of each read and write.
    timeout: Duration,
    wake: Notify,
    responder: Rc<Responder>,
}

/// A key, as a linearizable read has found it.
struct KeyState {
    /// The key's version; 0 if the key is absent.
    version: u64,
    /// When the key expires. `None` if it does not expire, or if its removal needs a log entry.
    expires_at: Option<Instant>,
    served_by: Option<v1::ServedBy>,
}

/// How a queue round has ended.
enum Queued {
    /// The waiter is first, and the key is free or its release has arrived.
    Turn,
    TimedOut,
}

impl<H: Host> Parking<H> {
    pub(crate) fn new(host: H) -> Self {
        let releases = Releases::new(host.clone());
        Self { host, queues: Queues::default(), releases, quota: Quota::new(LONG_POLL_LIMITS) }
    }

    /// If the write releases a lease for which a request waits, keeps the write and dispatches it after a short delay.
    /// Returns any other write unchanged.
    pub fn intercept_release(
        &self,
        shard: ShardNumber,
        write: Write,
        timeout: Duration,
        responder: Responder,
    ) -> Option<(Write, Responder)> {
        let is_awaited = |(key, version): &(Bytes, u64)| {
            !self.releases.holds(key) && self.queues.announce_release(key, *version)
        };
        let Some((key, _)) = write.as_release().filter(is_awaited) else { return Some((write, responder)) };
        let request = local_request(shard, ShardOperation::Write(write), timeout);
        self.releases.hold(key, request, responder);
        None
    }

    /// Executes a round on a shard that this core leads. A grant's `registration` with the deduplicator is held until
    /// its write enters the pipeline.
    pub async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        tenant: Tenant,
        round: Round,
        registration: impl Sized,
        responder: Responder,
    ) {
        let (Round::Wait(v1::Wait { key, wait_ms, timeout_ms, .. })
        | Round::Queue(v1::Acquire { key, wait_ms, timeout_ms, .. })
        | Round::Grant(v1::Acquire { key, wait_ms, timeout_ms, .. }, _)) = &round;
        let waiter = Waiter {
            shard,
            tenant,
            key: key.clone(),
            until: self.host.runtime().now() + Duration::from_millis((*wait_ms).into()),
            timeout: Duration::from_millis((*timeout_ms).into()),
            wake: Notify::new(),
            responder: Rc::new(responder),
        };
        match round {
            Round::Wait(wait) => {
                let result = self.await_change(&waiter, wait.version).await;
                respond(waiter.responder, result);
            }
            Round::Queue(acquire) => self.queue(waiter, acquire.ticket).await,
            Round::Grant(acquire, fingerprint) => {
                let result = self.grant(&waiter, acquire, fingerprint, registration).await;
                respond(waiter.responder, result);
            }
        }
    }

    async fn await_change(&self, waiter: &Waiter, version: u64) -> Result<v1::GetReply, Failure> {
        let _slot = self.take_slot(waiter)?;
        // Subscribe before the read, so that no later change is missed.
        let _subscription = self.host.subscribe(waiter.shard, &waiter.key, &waiter.wake);
        loop {
            let state = self.read(waiter).await?;
            if state.version == version {
                self.pause(waiter, state.expires_at).await?;
            }
            if state.version != version || self.host.runtime().now() >= waiter.until {
                let KeyState { version, served_by, .. } = state;
                return Ok(v1::GetReply { found: version != 0, version, served_by, ..Default::default() });
            }
        }
    }

    async fn queue(&self, waiter: Waiter, ticket: u64) {
        let place = self.enter(&waiter, ticket);
        let queued = self.await_turn(&waiter, &place).await;
        let has_turn = matches!(queued, Ok(Queued::Turn));
        if has_turn {
            place.set_standing(Standing::Reserved);
        }
        let reply = v1::AcquireReply { ticket: place.ticket(), ..Default::default() };
        respond(waiter.responder, queued.map(|_| reply));
        if has_turn {
            self.host.runtime().sleep(TURN_MAX).await;
        }
    }

    /// Only the first waiter reads the key, so a release wakes one waiter. If that one fails because the leadership has
    /// ended, the next becomes first and fails too.
    async fn await_turn(&self, waiter: &Waiter, place: &QueueEntry) -> Result<Queued, Failure> {
        let _slot = self.take_slot(waiter)?;
        while self.host.runtime().now() < waiter.until {
            if !place.is_first() {
                self.pause(waiter, None).await?;
                continue;
            }
            let _subscription = self.host.subscribe(waiter.shard, &waiter.key, &waiter.wake);
            let state = self.read(waiter).await?;
            if state.version == 0 && place.is_first() {
                return Ok(Queued::Turn);
            }
            place.set_standing(Standing::Behind(state.version));
            self.pause(waiter, state.expires_at).await?;
            if place.has_turn() {
                return Ok(Queued::Turn);
            }
            place.set_standing(Standing::Waiting);
        }
        Ok(Queued::TimedOut)
    }

    async fn grant(
        &self,
        waiter: &Waiter,
        acquire: v1::Acquire,
        fingerprint: Option<Fingerprint>,
        registration: impl Sized,
    ) -> Result<v1::AcquireReply, Failure> {
        // Keep the queue entry until the outcome is known, so that later tickets do not propose as well.
        let place = self.enter(waiter, acquire.ticket);
        let (write, mut registration) = (Write::of_grant(acquire, fingerprint), Some(registration));
        if !place.has_turn() {
            let KeyState { version, served_by, .. } = self.read(waiter).await?;
            if version != 0 || !place.is_first() {
                // The waiter ahead may be a copy of this request, and then "not acquired" would leave the lease without
                // a holder. The read has waited for the entries of earlier leaders, so every copy is known here. If one
                // has an outcome, this one proceeds, and gets that outcome from the session or the idempotency record.
                registration = None;
                let deadline = self.host.runtime().now() + waiter.timeout;
                if !self.host.await_outcome(waiter.shard, &write, deadline).await? {
                    return Ok(v1::AcquireReply {
                        acquired: false,
                        version: 0,
                        ticket: place.ticket(),
                        served_by,
                    });
                }
            }
        }
        self.releases.dispatch(&waiter.key);
        if !waiter.responder.is_wanted() {
            return Err(abandoned());
        }
        let request = local_request(waiter.shard, ShardOperation::Write(write), waiter.timeout);
        drop(registration);
        let v1::WriteReply { version, served_by, .. } =
            Exchange::begin(&self.host, request, &waiter.responder, None).response().await?;
        Ok(v1::AcquireReply { acquired: true, version, ticket: 0, served_by })
    }

    fn enter(&self, waiter: &Waiter, ticket: u64) -> QueueEntry {
        let ticket = if ticket == 0 { self.queues.issue_ticket(self.host.clock_ms()) } else { ticket };
        self.queues.enter(&waiter.key, ticket, waiter.wake.clone())
    }

    fn take_slot(&self, waiter: &Waiter) -> Result<QuotaSlot, Failure> {
        let slot = self.quota.take_within(waiter.tenant, self.host.long_polls_max());
        slot.map_err(|exceeded| reject(self.host.metrics(), exceeded, "wait on the shards of one core"))
    }

    /// Reads the key with a scan, which can leave out its value.
    async fn read(&self, waiter: &Waiter) -> Result<KeyState, Failure> {
        let scan =
            ShardOperation::Scan(Box::new(Scan::of_key(&waiter.key, self.host.placement(waiter.shard))));
        let request = local_request(waiter.shard, scan, waiter.timeout);
        let exchange = Exchange::begin(&self.host, request, &waiter.responder, None);
        // The replica enforces the timeout itself, unless its disk hangs.
        let reply = timeout(self.host.runtime(), 2 * waiter.timeout, exchange.response()).await;
        let v1::ScanReply { items, served_by, .. } = reply.map_err(|_| Failure::deadline())??;
        // A lease is present until a log entry removes it.
        let deadline = items.first().and_then(|item| item.deadline).filter(|deadline| !deadline.lease);
        let remaining = deadline.map(|deadline| match deadline.remaining_ms {
            0 => OVERDUE_PAUSE,
            milliseconds => Duration::from_millis(milliseconds),
        });
        let expires_at = remaining.map(|remaining| self.host.runtime().now() + remaining);
        Ok(KeyState { version: items.first().map_or(0, |item| item.version), expires_at, served_by })
    }

    /// Waits until the waiter is woken, the key expires, or the round is over. Fails if the round is abandoned.
    async fn pause(&self, waiter: &Waiter, expires_at: Option<Instant>) -> Result<(), Failure> {
        let runtime = self.host.runtime();
        let until = expires_at.map_or(waiter.until, |expires_at| expires_at.min(waiter.until));
        let woken = timeout(runtime, until.since(runtime.now()), waiter.wake.notified());
        match select(pin!(waiter.responder.abandoned()), pin!(woken)).await {
            Either::Right(_) if waiter.responder.is_wanted() => Ok(()),
            Either::Left(_) | Either::Right(_) => Err(abandoned()),
        }
    }
}

/// A request for this core's replica. It is never forwarded, so it needs no message.
fn local_request(shard: ShardNumber, operation: ShardOperation, timeout: Duration) -> ShardRequest {
    ShardRequest { forwarded: true, timeout, ..ShardRequest::new(Route::to_group(shard), operation, 0) }
}
