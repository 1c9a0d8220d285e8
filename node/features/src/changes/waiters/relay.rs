//! Serves a client's `Wait` or `Acquire` as a series of rounds, on the core that has its connection.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use krita_node_failure::Failure;
use krita_node_limits::quota::{Quota, QuotaSlot};
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_request::access::Caller;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::responder::Responder;
use krita_node_request::validated::ShardRequest;
use krita_node_request::validated::long_poll::{LONG_POLL_LIMITS, reject, to_milliseconds};
use krita_proto::error::ErrorCode;
use krita_proto::frame::RequestMessage;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::changes::waiters::{Exchange, Host, abandoned, respond};

/// The longest wait of one round.
pub(super) const ROUND_MAX: Duration = Duration::from_secs(5);

/// How long, and at what interval, a round is retried while its shard has no leader.
pub(super) const RETRY_DURATION_MAX: Duration = Duration::from_millis(1_500);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The polls of one core's clients.
pub struct Relay<H> {
    host: H,
    /// Quotas for the rounds that wait on other cores and on other nodes. A round can outlast the poll that started it.
    on_other_cores: Quota,
    forwarded: Quota,
}

/// One poll in progress.
struct Poll {
    tenant: Tenant,
    /// When the poll stops waiting.
    until: Instant,
    client: Rc<Responder>,
    /// The fingerprint of an `Acquire` with an idempotency key.
    fingerprint: Option<Fingerprint>,
}

impl<H: Host> Relay<H> {
    pub(crate) fn new(host: H) -> Self {
        Self { host, on_other_cores: Quota::new(LONG_POLL_LIMITS), forwarded: Quota::new(LONG_POLL_LIMITS) }
    }

    /// Serves a valid, authorized `Wait`.
    pub async fn wait(self: Rc<Self>, wait: v1::Wait, tenant: Tenant, responder: Responder) {
        let poll = self.begin(wait.wait_ms, tenant, responder);
        let result = self.read_when_changed(&poll, wait).await;
        respond(poll.client, result);
    }

    /// Serves a valid, authorized `Acquire`.
    pub async fn acquire(
        self: Rc<Self>,
        acquire: v1::Acquire,
        fingerprint: Option<Fingerprint>,
        tenant: Tenant,
        responder: Responder,
    ) {
        let poll = Poll { fingerprint, ..self.begin(acquire.wait_ms, tenant, responder) };
        let result = self.acquire_in_turn(&poll, acquire).await;
        respond(poll.client, result);
    }

    /// Admits a request that the router is about to forward to another node. The result must be held until the response
    /// arrives, so that waiting rounds leave capacity on the link for other requests.
    pub fn admit_forwarded(&self, request: &ShardRequest) -> Result<Option<QuotaSlot>, Failure> {
        let take = || self.forwarded.take_within(request.tenant, self.host.relayed_rounds_max());
        let slot = request.may_park().then(take).transpose();
        slot.map_err(|exceeded| reject(self.host.metrics(), exceeded, "one core forwards to other nodes"))
    }

    fn begin(&self, wait_ms: u32, tenant: Tenant, responder: Responder) -> Poll {
        let until = self.host.runtime().now() + Duration::from_millis(wait_ms.into());
        Poll { tenant, until, client: Rc::new(responder), fingerprint: None }
    }

    async fn read_when_changed(&self, poll: &Poll, wait: v1::Wait) -> Result<v1::GetReply, Failure> {
        let get = v1::Get { key: wait.key.clone(), timeout_ms: wait.timeout_ms, ..Default::default() };
        loop {
            while !self.is_over(poll) {
                let round = || v1::Wait { wait_ms: self.round_ms(poll), ..wait.clone() };
                if self.round(poll, round).await?.version != wait.version {
                    break;
                }
            }
            let reply = self.round(poll, || get.clone()).await?;
            // The version may be unchanged after all, if an absent key was created and then removed again.
            if reply.version != wait.version || self.is_over(poll) {
                return Ok(reply);
            }
        }
    }

    async fn acquire_in_turn(&self, poll: &Poll, acquire: v1::Acquire) -> Result<v1::AcquireReply, Failure> {
        let has_id = acquire.request_id.is_some_and(|id| id.session != 0);
        let mut grant = v1::Acquire { wait_ms: 0, ..acquire };
        loop {
            let reply = match self.round(poll, || grant.clone()).await {
                // Another write has taken the key first.
                Err(failure) if failure.code == ErrorCode::ConditionFailed => {
                    let reply = v1::AcquireReply { ticket: grant.ticket, ..Default::default() };
                    if has_id {
                        // The session has recorded this outcome, so only a new id can acquire the lease.
                        return Ok(reply);
                    }
                    reply
                }
                result => result?,
            };
            if reply.acquired || self.is_over(poll) {
                return Ok(reply);
            }
            let queue =
                || v1::Acquire { wait_ms: self.round_ms(poll), ticket: reply.ticket, ..grant.clone() };
            grant.ticket = self.round(poll, queue).await?.ticket;
        }
    }

    fn is_over(&self, poll: &Poll) -> bool {
        self.host.runtime().now() >= poll.until
    }

    /// How long the next round waits. Never 0, which would request a grant.
    fn round_ms(&self, poll: &Poll) -> u32 {
        to_milliseconds(poll.until.since(self.host.runtime().now()).min(ROUND_MAX)).max(1)
    }

    /// Executes a request on the key's shard. Errors that an election causes are retried briefly, and redirects
    /// until the deadline.
    async fn round<M: RequestMessage + Into<Message>>(
        &self,
        poll: &Poll,
        message: impl Fn() -> M,
    ) -> Result<M::Reply, Failure> {
        let runtime = self.host.runtime();
        let mut retry_until = None;
        loop {
            let failure = match self.attempt(poll, message()).await {
                Err(failure) if failure.is_transient() && poll.client.is_wanted() => failure,
                result => return result,
            };
            if failure.is_redirect() && poll.client.deadline().is_some() {
                retry_until = None;
            }
            let until = *retry_until.get_or_insert(runtime.now() + RETRY_DURATION_MAX);
            let until = poll.client.deadline().map_or(until, |deadline| deadline.min(until));
            if runtime.now() + RETRY_INTERVAL >= until {
                return Err(failure);
            }
            runtime.sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt<M: RequestMessage + Into<Message>>(
        &self,
        poll: &Poll,
        message: M,
    ) -> Result<M::Reply, Failure> {
        if !poll.client.is_wanted() {
            return Err(abandoned());
        }
        let round = Request::new(Caller::Node, message).with_fingerprint(poll.fingerprint);
        let request = ShardRequest { tenant: poll.tenant, ..self.host.validate(&round)? };
        let slot = (request.may_park() && self.host.is_on_other_core(request.shard))
            .then(|| self.on_other_cores.take_within(poll.tenant, self.host.relayed_rounds_max()))
            .transpose()
            .map_err(|exceeded| reject(self.host.metrics(), exceeded, "one core passes to other cores"))?;
        let changes_data = request.changes_data();
        poll.client.stage_recorder().enter(match (request.may_park(), changes_data) {
            (true, _) => "wait",
            (false, true) => "grant",
            (false, false) => "read",
        });
        let response = Exchange::begin(&self.host, request, &poll.client, slot).response();
        if changes_data {
            return response.await;
        }
        match select(pin!(response), pin!(poll.client.abandoned())).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err(abandoned()),
        }
    }
}
