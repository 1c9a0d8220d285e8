//! The state that all calls of a client share (shard map, sessions, retry budget and connections), and the retry loop
//! that runs each call.
//!
//! A future is as large as its largest branch, and every move copies all of it. So rare branches, such as a retry, a
//! refresh or a new connection, are boxed.

mod admission;
mod any_node;
pub(crate) mod bundles;
pub(crate) mod fan_out;
mod greeting;
mod identity;
pub(crate) mod map;
mod nearest;
pub(crate) mod outage;
mod parallel;
pub(crate) mod proofs;
pub(crate) mod routing;
mod tickets;
mod timeout;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use krita_proto::v1::cluster_change::Change;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::identity::Binding;
use self::nearest::Nearest;
pub(crate) use self::parallel::in_parallel;
use self::routing::{OnMismatch, Recipient, connection_timed_out};
use self::tickets::{OpenTicket, Tickets};
use crate::KeyPlacement;
use crate::error::{Error, Result};
use crate::lifetime::Lifetime;
use crate::options::{Options, node_address};
use crate::pool::Pool;
use crate::profile::DEFAULT_PORT;
use crate::protocol::Timestamp;
use crate::protocol::abandoned::ChangeAttempts;
use crate::protocol::call::{Attempt, Call, CallKind, Next, Retry};
use crate::protocol::message::{Request, Response, ServerError};
use crate::protocol::retry::{RetryBudget, milliseconds};
use crate::protocol::session::Sessions;
use crate::protocol::topology::{Target, Topology};
use crate::protocol::transaction::{Context, Exchange, HotKeys};
use crate::queue::Claims;
use crate::random::{SplitMix, unpredictable};
use crate::reachability::Reachability;
use crate::throttle::{Load, Throttle};
use crate::trace::Tracing;
pub(crate) use crate::transport::server_timeout_ms;
use crate::transport::{AttemptTimeout, Connector};
use crate::unresolved::{Clocks, UnresolvedWrite, UnresolvedWrites};
use krita_proto::error::ErrorCode;
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::marks::Marks;
use krita_proto::ring::Ring;
use krita_proto::routing::TIMEOUT_MS_MAX;
use krita_proto::v1;

/// The maximum round-trip time of a request that resolves a write, by both the monotonic and the wall clock. The
/// request reports the write's age, from which the shard decides whether it would still have a record of the write. The
/// shard allows 30 s for the request's transit. If the round trip is slower than this limit, the age may have been
/// outdated when the shard received it.
const RESOLVE_MS_MAX: u64 = 10_000;

/// The state that all clones of a client share.
pub(crate) struct Cluster {
    pub(crate) options: Options,
    pub(crate) lifetime: Lifetime,
    pub(crate) claims: Claims,
    pool: Arc<Pool>,
    /// A seed node has completed a handshake at least once.
    has_greeted: AtomicBool,
    origin: Instant,
    /// A random offset, so that different clients choose different replicas for stale reads.
    preference: u32,
    state: Mutex<State>,
    throttle: Throttle,
    /// Serializes refreshes of the shard map. Callers that waited for a refresh share its result.
    refreshing: tokio::sync::Mutex<Refreshed>,
    /// Serializes the searches for the cluster's successor.
    searching: tokio::sync::Mutex<()>,
    /// Notified when a write ends, which may free a slot in its session's window.
    write_ended: Notify,
    /// Wakes the background task that refreshes the shard map.
    refresh_requested: Arc<Notify>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.refresh_requested.notify_one();
    }
}

/// If the wall clock advances this much more than the monotonic clock, the machine was suspended or its clock was set.
const SUSPEND_MS_MIN: u64 = 10_000;

#[derive(Default)]
struct Refreshed {
    last: Option<(Instant, Result<()>)>,
}

struct State {
    binding: Binding,
    topology: Option<Topology>,
    reachability: Reachability,
    nearest: Nearest,
    sessions: Sessions,
    unresolved: UnresolvedWrites,
    /// Spaces the retries after faults and conflicts. The throttle limits those after overload.
    budget: RetryBudget,
    /// The same for urgent calls, which must not wait behind the others.
    urgent_budget: RetryBudget,
    random: SplitMix,
    hot_keys: HotKeys,
    marks: Marks,
    long_ranges: proofs::LongRanges,
    /// When the most recent call began.
    called_at: Option<Clocks>,
}

impl Cluster {
    pub(crate) fn new(mut options: Options) -> Result<Self> {
        if options.nodes.is_empty() {
            return Err(Error::invalid("no nodes are configured: specify at least one host:port"));
        }
        for node in &mut options.nodes {
            *node = node_address(node, DEFAULT_PORT)?;
        }
        let connector = Connector::new(&options)?;
        let state = State {
            binding: Binding::new(options.cluster_id.clone()),
            topology: None,
            reachability: Reachability::default(),
            nearest: Nearest::default(),
            sessions: Sessions::default(),
            unresolved: UnresolvedWrites::default(),
            budget: RetryBudget::new(Timestamp(0)),
            urgent_budget: RetryBudget::new(Timestamp(0)),
            random: SplitMix(unpredictable()?),
            hot_keys: HotKeys::default(),
            marks: Marks::default(),
            long_ranges: Default::default(),
            called_at: None,
        };
        Ok(Self {
            options,
            lifetime: Lifetime::default(),
            claims: Claims::default(),
            pool: Arc::new(Pool::new(connector)),
            has_greeted: AtomicBool::new(false),
            origin: Instant::now(),
            preference: unpredictable()? as u32,
            state: Mutex::new(state),
            throttle: Throttle::new(),
            refreshing: tokio::sync::Mutex::default(),
            searching: tokio::sync::Mutex::default(),
            write_ended: Notify::new(),
            refresh_requested: Arc::default(),
        })
    }

    /// See [`Client::close`](crate::Client::close).
    pub(crate) fn close(&self) {
        self.lifetime.close();
        // The task that refreshes the map closes the connections.
        self.refresh_requested.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic cannot leave the state inconsistent, because each use is one method call on one field.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp(milliseconds(self.origin.elapsed()))
    }

    fn clocks(&self) -> Clocks {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Clocks { monotonic: self.now(), wall }
    }

    fn instant(&self, time: Timestamp) -> Instant {
        self.origin + Duration::from_millis(time.0)
    }

    pub(crate) fn timeout_ms(&self, timeout: Option<Duration>) -> u64 {
        milliseconds(timeout.unwrap_or(self.options.timeout)).clamp(1, u64::from(TIMEOUT_MS_MAX))
    }

    /// Creates the retry state for a new call.
    pub(crate) fn call(&self, kind: CallKind, timeout: Option<Duration>) -> Call {
        Call::new(kind, self.options.retry, self.now(), self.timeout_ms(timeout))
    }

    /// Gives a change of the cluster metadata its id.
    pub(crate) fn begin_change(&self, change: Change) -> ChangeAttempts {
        let (Clocks { monotonic, wall }, mut state) = (self.clocks(), self.state());
        let log_time_ms = Some(state.sessions.log_time_ms(monotonic)).filter(|time_ms| *time_ms != 0);
        ChangeAttempts::new(change, log_time_ms.unwrap_or(milliseconds(wall)), state.random.next())
    }

    /// The shards in the current map, if there is one.
    pub(crate) fn ring(&self) -> Option<Arc<Ring>> {
        self.state().topology.as_ref().map(|topology| topology.ring().clone())
    }

    fn has_second(&self, slice: u32, request: &Request, now: Timestamp) -> bool {
        let has_second =
            |map: &Topology| map.has_second_replica(request.route().shard(map.ring(), slice), now);
        self.state().topology.as_ref().is_some_and(has_second)
    }

    /// Drops all connections after a suspend. The nodes have closed them, but this machine has not noticed.
    fn reconnect_after_suspend(&self, now: Clocks) {
        let Some(last) = self.state().called_at.replace(now) else { return };
        if now.since(last) > now.monotonic.since(last.monotonic).saturating_add(SUSPEND_MS_MIN) {
            self.pool.retain(|_| false);
        }
    }

    /// Calls `read` with the shard map. Fetches the map first if the client has none.
    ///
    /// It waits while the cluster is older than the previous release, whose nodes would ignore fields of a request. A
    /// node that has just restarted reports such a version too, so each refresh may ask another.
    pub(crate) async fn with_topology<R>(&self, call: &mut Call, read: impl Fn(&Topology) -> R) -> Result<R> {
        loop {
            let feature = match &self.state().topology {
                Some(topology) if topology.feature_version() >= FEATURE_PREVIOUS => {
                    return Ok(read(topology));
                }
                topology => topology.as_ref().map(Topology::feature_version),
            };
            if let Some(feature) = feature {
                let message = format!(
                    "the cluster is at feature version {feature}, and this client requires {FEATURE_PREVIOUS}: \
                     upgrade the cluster first"
                );
                let attempt = Attempt::NotSent(Error::new(ErrorCode::NotReady, message));
                Box::pin(self.after_failure(call, attempt, Load::Unknown)).await?;
                continue;
            }
            let now = self.now();
            if call.attempt_ms(now).is_none() {
                return Err(call.abort(now));
            }
            match Box::pin(self.refresh(call.deadline())).await {
                Ok(()) => {}
                // The refresh has tried every seed node, so a retry would not help.
                Err(error @ (Error::Configuration(_) | Error::Denied(_))) => return Err(error),
                Err(error) => {
                    Box::pin(self.after_failure(call, Attempt::NotSent(error), Load::Unknown)).await?;
                }
            }
        }
    }

    /// Calls `decide` with the context that a transaction's state machine needs. `decide` must not call back into the
    /// cluster.
    pub(crate) fn with_context<R>(&self, decide: impl FnOnce(&mut Context<'_>) -> R) -> R {
        let now = self.now();
        let State { topology, random, hot_keys, .. } = &mut *self.state();
        let ring = topology.as_ref().map(|topology| &**topology.ring());
        decide(&mut Context { now, random: random.next(), ring, hot_keys })
    }

    /// Sends one request of a transaction, with retries.
    pub(crate) async fn exchange(&self, exchange: Exchange, timeout: Option<Duration>) -> Result<Response> {
        let kind = exchange.kind();
        let mut call = exchange.call(self.options.retry, self.now(), self.timeout_ms(timeout));
        let ring = self.with_topology(&mut call, |topology| topology.ring().clone()).await?;
        let (slice, request) = exchange.into_wire_in(&ring, || self.state().random.next());
        let claims = self.claims.ended_by(&request);
        let response = self.run(call, kind, slice, request).await?;
        for claim in claims {
            claim.notify_one();
        }
        Ok(response)
    }

    /// Runs a call on one shard, with retries. A write whose outcome stays unknown is recorded, so that it can be
    /// resolved. A long poll's wait is added to the call's timeout. For an admin request, `slice` is the shard number.
    pub(crate) async fn run(
        &self,
        call: Call,
        kind: CallKind,
        slice: u32,
        mut request: Request,
    ) -> Result<Response> {
        let sent_at = self.clocks();
        self.reconnect_after_suspend(sent_at);
        let cluster_id = self.id();
        let mut call = match request.wait_ms() {
            0 => call,
            wait_ms => call.with_wait(wait_ms, sent_at.monotonic),
        };
        if admission::is_urgent(&request) {
            call.make_urgent();
        }
        let mut tickets = Tickets::new(kind, None);
        let ended = self.run_attempts(&mut call, slice, &mut request, &mut tickets, None).await;
        ended.map_err(|error| {
            self.record_unresolved(error, slice, &request, tickets.single(), sent_at, &cluster_id)
        })
    }

    /// Records a write whose outcome is unknown, and adds its id to the error. Returns any other error unchanged.
    fn record_unresolved(
        &self,
        error: Error,
        slice: u32,
        request: &Request,
        ticket: Option<&OpenTicket<'_>>,
        sent_at: Clocks,
        cluster_id: &Option<Bytes>,
    ) -> Error {
        match (error, ticket) {
            // Record the write only if the cluster is still the same. Its successor could not resolve it.
            (Error::UnknownOutcome(detail), Some(open)) if self.id() == *cluster_id => {
                let mut state = self.state();
                let id = state.sessions.request_id(&open.ticket);
                state.sessions.leave(&open.ticket);
                // The map may have been stale about hash tags, so the cluster must place a tagged key itself.
                let (slice, position, key) = match request.route().tagged_anchor() {
                    Some(key) => (0, None, Bytes::copy_from_slice(key)),
                    None => (slice, request.route().position(KeyPlacement::WholeKey), Bytes::new()),
                };
                let write = UnresolvedWrite { slice, position, key, id, sent_at };
                Error::UnknownOutcome(state.unresolved.add(detail, write))
            }
            (error, _) => error,
        }
    }

    /// Looks up a write with an unknown outcome. Returns the message of its first error, and a request that resolves
    /// it. That request carries the write's anchor, id and age.
    pub(crate) fn unresolved(&self, id: crate::WriteId) -> Option<(String, v1::Settle)> {
        let state = self.state();
        let (message, UnresolvedWrite { slice, position, key, id, sent_at }) = state.unresolved.find(id)?;
        let age_ms = self.clocks().since(*sent_at).max(1);
        let (shard, position, key) = (*slice, *position, key.clone());
        let settle = v1::Settle { shard, key, position, request_id: Some(*id), age_ms, ..Default::default() };
        Some((message.clone(), settle))
    }

    /// Sends a request until it has a final outcome. `avoid` is a node that the first attempt should not use.
    async fn run_attempts<'a>(
        &'a self,
        call: &mut Call,
        mut slice: u32,
        request: &mut Request,
        tickets: &mut Tickets<'a, '_>,
        mut avoid: Option<u32>,
    ) -> Result<Response> {
        let tracer = self.options.tracer.as_ref().filter(|_| request.set_trace());
        let mut tracing = tracer.map(|tracer| Tracing::begin(tracer, request.kind()));
        let bytes = request.bytes();
        let mut last_sent = None;
        let cluster_id = self.id();
        let recipient = cluster_id.clone().map_or(Recipient::Address, Recipient::AnyNode);
        loop {
            let (mut target, permit) = self.admit(call, slice, avoid, request, tickets).await?;
            let now = self.now();
            if self.id() != cluster_id {
                // The successor has other shards, and does not know the earlier attempts.
                return Err(call.abort(now));
            }
            let attempt_ms = self.attempt_ms(call, slice, request, bytes, now);
            let Some(attempt_ms) = attempt_ms else { return Err(call.abort(now)) };
            request.set_timeout_ms(server_timeout_ms(attempt_ms));
            if let Request::Settle(settle) = &mut *request {
                // Add the time since the previous attempt to the write's age.
                let sent = self.clocks();
                settle.age_ms += sent.since(last_sent.replace(sent).unwrap_or(sent));
            }
            call.prepare(request, now, attempt_ms, || self.state().sessions.log_time_ms(now));
            let began = Instant::now();
            let attempt_timeout = AttemptTimeout {
                began,
                idle: Duration::from_millis(attempt_ms),
                deadline: self.instant(call.deadline()),
            };
            let preferred = target.node_number;
            let ended = self.attempt(&mut target, &recipient, request.clone(), attempt_timeout).await;
            let ended = ended.and_then(|response| self.discard_late_resolution(response, last_sent));
            if let Some(tracing) = &mut tracing {
                let (failure, steps) = match &ended {
                    Ok(response) => (None, response.trace()),
                    Err(attempt) => {
                        let (why, steps) = attempt.describe();
                        (Some(why), steps)
                    }
                };
                tracing.attempted(target.node_number, began, steps, failure);
            }
            let load = permit.map_or(Load::Unknown, |permit| {
                let load = admission::load_of(ended.as_ref(), &permit);
                permit.finish(load);
                load
            });
            match ended {
                Ok(response) => {
                    self.succeeded(&target, &response, tickets.single());
                    if let Some(response) = call.conclude(request, response, now) {
                        return Ok(response);
                    }
                }
                Err(attempt) => {
                    self.record_failure(&target, &attempt, load);
                    let retry =
                        Box::pin(self.prepare_retry(call, attempt, load, &mut slice, request, tickets));
                    avoid = retry.await?.avoid.then_some(preferred);
                }
            }
        }
    }

    /// Fails if a failed attempt ends the call. Otherwise waits for the backoff, and releases obsolete tickets.
    async fn prepare_retry<'a>(
        &'a self,
        call: &mut Call,
        attempt: Attempt,
        load: Load,
        slice: &mut u32,
        request: &mut Request,
        tickets: &mut Tickets<'a, '_>,
    ) -> Result<Retry> {
        // A write that may have been applied is urgent, so it keeps its id.
        if !call.is_urgent() && matches!(&attempt, Attempt::Refused(error) if error.is_shed()) {
            tickets.release();
        }
        let retry = self.after_shard_failure(call, attempt, load, *slice, request).await?;
        *slice = self.ring().and_then(|ring| request.relocate(&ring)).unwrap_or(*slice);
        call.check_route(|| self.ring().is_some_and(|ring| request.route().is_divided(&ring, *slice)))?;
        if let Some(log_time_ms) = retry.new_session_at_ms
            && let Some(refused) = tickets.single()
        {
            let now = self.now();
            self.state().sessions.refused(&refused.ticket, log_time_ms, now);
            tickets.release();
        }
        Ok(retry)
    }

    /// Discards a "not applied" response that arrives too long after `sent`, for example after a suspend. The write's
    /// real age when the shard received the request is then unknown.
    fn discard_late_resolution(&self, response: Response, sent: Option<Clocks>) -> Result<Response, Attempt> {
        let took_ms = sent.map_or(0, |sent| self.clocks().since(sent));
        match &response {
            Response::Settle(reply) if !reply.applied && took_ms > RESOLVE_MS_MAX => Err(Attempt::TimedOut),
            _ => Ok(response),
        }
    }

    /// Sends a request once. If a seed node receives it in place of `target`, `target` is set to that node.
    async fn attempt(
        &self,
        target: &mut Target,
        recipient: &Recipient,
        request: Request,
        attempt_timeout: AttemptTimeout,
    ) -> Result<Response, Attempt> {
        let is_status = matches!(request, Request::ClusterStatus(_) | Request::NodeStatus(_));
        let on_mismatch = if is_status { OnMismatch::Send } else { OnMismatch::Fail };
        let route = if let Some(route) = self.open_route(target, recipient) {
            Ok(route)
        } else {
            let until = attempt_timeout.until();
            let route = self.find_route(target, recipient, on_mismatch, until - attempt_timeout.began);
            match Box::pin(tokio::time::timeout_at(until, route)).await {
                Ok(route) => route.map_err(Attempt::NotSent),
                Err(_) => Err(connection_timed_out(target)),
            }
        };
        // A seed's latency counts for the replica that it stands in for.
        let measured = request.takes_any().then(|| (target.node_number, Instant::now()));
        let route = route.inspect_err(|failure| self.measure(measured, Some(failure)))?;
        *target = route.target;
        // Take the log time only from a node of this cluster. Another cluster's time would be wrong for the sessions.
        if recipient.accepts(&route.link, target) {
            self.learn_log_time(route.link.take_log_time());
        }
        if request.wait_ms() == 0 {
            let outcome = route.link.call(request, attempt_timeout).await;
            self.measure(measured, outcome.as_ref().err());
            return outcome;
        }
        // Boxed, so that the future of an ordinary call stays small.
        Box::pin(self.long_poll(target, recipient, request, attempt_timeout)).await
    }

    fn learn_log_time(&self, log_time_ms: Option<u64>) {
        if let Some(log_time_ms) = log_time_ms {
            let now = self.now();
            self.state().sessions.learn_log_time(log_time_ms, now);
        }
    }

    fn succeeded(&self, target: &Target, response: &Response, ticket: Option<&OpenTicket<'_>>) {
        let now = self.now();
        let mut state = self.state();
        state.budget.succeeded();
        state.urgent_budget.succeeded();
        if let Some(open) = ticket.filter(|_| response.registers_session()) {
            state.sessions.succeeded(&open.ticket);
        }
        if let Some(topology) = &mut state.topology {
            topology.clear_suspicion(target.node_number);
            let is_behind = response.served_by().is_some_and(|hint| topology.hint(hint));
            if topology.is_old(now) || is_behind {
                self.refresh_requested.notify_one();
            }
        }
    }

    /// Learns the log time and the leader from a server's error.
    fn record_refusal(&self, error: &ServerError) {
        if error.message.read_only {
            self.suspect_replacement();
        }
        let now = self.now();
        let mut state = self.state();
        if error.message.log_time_ms != 0 {
            state.sessions.learn_log_time(error.message.log_time_ms, now);
        }
        if let (Some(topology), Some(hint)) = (&mut state.topology, &error.message.hint)
            && topology.hint(hint)
        {
            self.refresh_requested.notify_one();
        }
    }

    fn record_failure(&self, target: &Target, attempt: &Attempt, load: Load) {
        match attempt {
            Attempt::Refused(error) => self.record_refusal(error),
            // The node may be reachable again immediately, so only the next attempt avoids it.
            Attempt::Lost(_) => {}
            Attempt::NotSent(_) | Attempt::TimedOut if load == Load::Overloaded => {}
            Attempt::NotSent(_) | Attempt::TimedOut => {
                let now = self.now();
                if let Some(topology) = &mut self.state().topology {
                    topology.failed(target.node_number, now);
                }
            }
        }
    }

    /// Decides whether to retry after a failed attempt. If so, waits for the backoff.
    async fn after_failure(&self, call: &mut Call, attempt: Attempt, load: Load) -> Result<Retry> {
        let now = self.now();
        let random = self.state().random.next();
        let next = match load {
            Load::Overloaded => call.failed_under_load(attempt, now, random),
            Load::Served | Load::Unknown => call.failed(attempt, now, random),
        };
        let attempts = call.attempts();
        let reason = call.last_failure().map(tracing::field::display);
        let retry = match next {
            Next::Fail(error) => {
                tracing::debug!(attempts, reason, %error, "call failed");
                return Err(error);
            }
            Next::Retry(retry) => retry,
        };
        tracing::debug!(attempts, reason, pause_ms = retry.pause_ms, "attempt failed; retrying");
        let spare_ms = call.deadline().since(now.after(retry.pause_ms));
        let charged_ms = match retry.is_charged && !call.is_deferred() {
            true if call.is_urgent() => self.state().urgent_budget.take_within(now, spare_ms),
            true => self.state().budget.take_within(now, spare_ms),
            false => 0,
        };
        let until = now.after(retry.pause_ms + charged_ms).min(call.deadline());
        if until > now {
            tokio::time::sleep_until(self.instant(until)).await;
        }
        if retry.refresh && self.state().topology.is_some() {
            // If the refresh fails, the call continues with the current map.
            if let Err(error) = Box::pin(self.refresh(call.deadline())).await {
                tracing::debug!(%error, "cannot refresh the shard map");
            }
        }
        Ok(retry)
    }

    /// Sends one request to one node, without retries.
    pub(crate) async fn send_once(
        &self,
        target: &Target,
        recipient: &Recipient,
        request: Request,
        limit: Duration,
    ) -> Result<Response> {
        let outcome = self.send_tracked(target, recipient, request, limit).await;
        outcome.map_err(|node_failure| node_failure.error)
    }

    /// Like [`Cluster::send_once`], but its error also reports whether the request may have been applied.
    pub(crate) async fn send_tracked(
        &self,
        target: &Target,
        recipient: &Recipient,
        request: Request,
        limit: Duration,
    ) -> Result<Response, NodeFailure> {
        let mut target = target.clone();
        let began = Instant::now();
        let attempt_timeout = AttemptTimeout { began, idle: limit, deadline: began + limit };
        let outcome = self.attempt(&mut target, recipient, request, attempt_timeout).await;
        let address = &target.address;
        outcome.map_err(|attempt| {
            self.record_failure(&target, &attempt, Load::Unknown);
            let (delivery, error) = match attempt {
                Attempt::Refused(error) if error.session_refused() => {
                    (Delivery::Outdated { log_time_ms: error.message.log_time_ms }, error.to_error())
                }
                Attempt::Refused(error) => (Delivery::Refused, error.to_error()),
                Attempt::NotSent(error) => (Delivery::NotSent, error),
                Attempt::Lost(reason) => {
                    (Delivery::Unknown, Error::new(ErrorCode::Unavailable, format!("{address}: {reason}")))
                }
                Attempt::TimedOut => {
                    let message = format!("{address} did not respond within {} ms", limit.as_millis());
                    (Delivery::Unknown, Error::new(ErrorCode::DeadlineExceeded, message))
                }
            };
            NodeFailure { error, delivery }
        })
    }
}

/// The failure of a request to one node.
pub(crate) struct NodeFailure {
    pub(crate) error: Error,
    pub(crate) delivery: Delivery,
}

/// How far a failed request got.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Delivery {
    /// The node rejected it.
    Refused,
    /// The cluster rejected the time in its id, and would accept this one.
    Outdated { log_time_ms: u64 },
    /// It was not sent.
    NotSent,
    /// It was sent, but no response arrived.
    Unknown,
}

/// The error for a response of the wrong type. The connection checks response types, so this is a bug.
pub(crate) fn unexpected(response: &dyn std::fmt::Debug) -> Error {
    Error::new(ErrorCode::Internal, format!("unexpected response type: {response:?}"))
}

/// Returns the error that better shows the caller what to fix. A tie goes to `first`.
pub(crate) fn more_actionable(first: Option<Error>, second: Error) -> Error {
    let weight = |error: &Error| match error {
        Error::Denied(_) => 3,
        Error::Configuration(_) | Error::InvalidRequest(_) => 2,
        Error::Failed(_)
        | Error::UnknownOutcome(_)
        | Error::SnapshotEnded(_)
        | Error::HistoryGone(_)
        | Error::WriteConditionFailed { .. }
        | Error::AddFailed { .. }
        | Error::PatchFailed { .. }
        | Error::UniqueViolation { .. }
        | Error::IndexBuildFailed { .. }
        | Error::JobLost { .. }
        | Error::QueueFull(_)
        | Error::Contention(_)
        | Error::AlreadyApplied { .. }
        | Error::KeyReused(_)
        | Error::QuotaExceeded(_)
        | Error::Codec(_)
        | Error::LockLost { .. }
        | Error::ConditionFailed { .. } => 1,
        Error::Unavailable(_) => 0,
    };
    match first {
        Some(first) if weight(&first) >= weight(&second) => first,
        Some(_) | None => second,
    }
}
