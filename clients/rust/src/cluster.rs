//! What all calls of a client share: the map, the sessions, the budget and the connections; and the loop that takes
//! one call from its first attempt to its end.

mod any_node;
pub(crate) mod map;
pub(crate) mod routing;

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::routing::{OnMismatch, Recipient, connection_timed_out};
use crate::core::Moment;
use crate::core::call::{Attempt, Call, CallKind, Next, Retry};
use crate::core::message::{Request, Response};
use crate::core::retry::{RetryBudget, milliseconds};
use crate::core::routing::{is_divided, position_of, session_for, shard_for};
use crate::core::session::{SessionScope, Sessions, Ticket};
use crate::core::topology::{Target, Topology};
use crate::core::transaction::{Context, Exchange, HotKeys};
use crate::error::{Error, Result};
use crate::lifetime::Lifetime;
use crate::options::{Options, node_address};
use crate::pool::Pool;
use crate::profile::DEFAULT_PORT;
use crate::random::{SplitMix, unpredictable};
use crate::reachability::Reachability;
use crate::staggered::{HEAD_START, first_success};
use crate::trace::Tracing;
use crate::transport::{Connector, Patience};
use crate::unsettled::{Clocks, Unsettled, UnsettledWrites};
use crate::v1;
use krita_proto::error::ErrorCode;
use krita_proto::ring::Ring;
use krita_proto::routing::TIMEOUT_MS_MAX;

/// A read that any replica may answer leaves half of its time for a second one, but waits this long for the first.
const FIRST_REPLICA_MS_MIN: u64 = 250;

/// A shard judges by a write's age whether it would still remember it, and leaves half a minute for the way there. An
/// answer that took longer than this by any clock may have been given to a request that had lain about.
const SETTLING_MS_MAX: u64 = 10_000;

/// What is shared by all clones of a client.
pub(crate) struct Cluster {
    pub(crate) options: Options,
    pub(crate) lifetime: Lifetime,
    pool: Arc<Pool>,
    /// A named node has answered once.
    has_greeted: AtomicBool,
    origin: Instant,
    /// Spreads reads that any replica may answer over clients.
    preference: u32,
    state: Mutex<State>,
    /// One refresh at a time; whoever waited for it shares its result.
    refreshing: tokio::sync::Mutex<Refreshed>,
    /// A write has ended: there may be room in a session's window.
    write_ended: Notify,
    /// The map may be out of date, though calls go well.
    map_wanted: Arc<Notify>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.map_wanted.notify_one();
    }
}

/// What the wall clock says more than the steady one has passed in sleep, or was set.
const SLEEP_MS: u64 = 10_000;

/// How often a write looks whether it must still wait for its session's window.
const WINDOW_LOOK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Refreshed {
    last: Option<(Instant, Result<()>)>,
}

struct State {
    topology: Option<Topology>,
    reachability: Reachability,
    sessions: Sessions,
    unsettled: UnsettledWrites,
    budget: RetryBudget,
    random: SplitMix,
    hot_keys: HotKeys,
    /// When a call last began.
    called_at: Option<Clocks>,
}

/// A write's ticket, ended when dropped: also if the caller drops the call half-way.
struct OpenTicket<'a> {
    cluster: &'a Cluster,
    ticket: Ticket,
}

impl Drop for OpenTicket<'_> {
    fn drop(&mut self) {
        self.cluster.state().sessions.end(&self.ticket);
        self.cluster.write_ended.notify_waiters();
    }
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
            topology: None,
            reachability: Reachability::default(),
            sessions: Sessions::default(),
            unsettled: UnsettledWrites::default(),
            budget: RetryBudget::new(Moment(0)),
            random: SplitMix(unpredictable()?),
            hot_keys: HotKeys::default(),
            called_at: None,
        };
        Ok(Self {
            options,
            lifetime: Lifetime::default(),
            pool: Arc::new(Pool::new(connector)),
            has_greeted: AtomicBool::new(false),
            origin: Instant::now(),
            preference: unpredictable()? as u32,
            state: Mutex::new(state),
            refreshing: tokio::sync::Mutex::default(),
            write_ended: Notify::new(),
            map_wanted: Arc::default(),
        })
    }

    /// See [`Client::close`](crate::Client::close).
    pub(crate) fn close(&self) {
        self.lifetime.close();
        // The task that refreshes the map closes the connections.
        self.map_wanted.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic elsewhere leaves nothing half-done here: each use is one method call on a part.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn now(&self) -> Moment {
        Moment(milliseconds(self.origin.elapsed()))
    }

    fn clocks(&self) -> Clocks {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Clocks { steady: self.now(), wall }
    }

    fn instant(&self, moment: Moment) -> Instant {
        self.origin + Duration::from_millis(moment.0)
    }

    pub(crate) fn timeout_ms(&self, timeout: Option<Duration>) -> u64 {
        milliseconds(timeout.unwrap_or(self.options.timeout)).clamp(1, u64::from(TIMEOUT_MS_MAX))
    }

    /// A call that begins now.
    pub(crate) fn call(&self, kind: CallKind, timeout: Option<Duration>) -> Call {
        Call::new(kind, self.options.retry, self.now(), self.timeout_ms(timeout))
    }

    /// The shards in the current map, if there is one.
    pub(crate) fn ring(&self) -> Option<Arc<Ring>> {
        self.state().topology.as_ref().map(|topology| topology.ring().clone())
    }

    fn has_second(&self, slice: u32, request: &Request, now: Moment) -> bool {
        let has_second = |map: &Topology| map.has_second_replica(shard_for(map.ring(), slice, request), now);
        self.state().topology.as_ref().is_some_and(has_second)
    }

    /// Says hello to the first named node that answers, unless this client has reached the cluster before.
    pub(crate) async fn greet_first(&self) -> Result<()> {
        let is_new = self.state().topology.is_none() && !self.has_greeted.load(Ordering::Relaxed);
        if is_new { self.greet().await } else { Ok(()) }
    }

    /// Says hello to the first named node that answers. One that is slow to answer does not hold up the others.
    pub(crate) async fn greet(&self) -> Result<()> {
        let greeted = first_success(self.options.nodes.clone(), HEAD_START, |address| {
            let pool = self.pool.clone();
            async move { pool.link(&address, None).await }
        });
        match greeted.await {
            Ok(link) => {
                self.learn_log_time(link.take_log_time());
                self.has_greeted.store(true, Ordering::Relaxed);
                Ok(())
            }
            Err(errors) => {
                let told = errors.into_iter().fold(None, |told, error| Some(more_telling(told, error)));
                Err(told.expect("there is at least one node"))
            }
        }
    }

    /// The id of the cluster, as far as it is known.
    pub(crate) fn id(&self) -> Option<Bytes> {
        self.state().topology.as_ref().map(|topology| topology.cluster_id().clone())
    }

    /// Leaves all connections if the machine has slept: the nodes have closed them, and nobody has heard of it.
    fn wake_up(&self, now: Clocks) {
        let Some(last) = self.state().called_at.replace(now) else { return };
        if now.since(last) > now.steady.since(last.steady).saturating_add(SLEEP_MS) {
            self.pool.retain(|_| false);
        }
    }

    /// Runs `read` on the map, which is fetched first if there is none.
    pub(crate) async fn with_topology<R>(&self, call: &mut Call, read: impl Fn(&Topology) -> R) -> Result<R> {
        loop {
            if let Some(topology) = &self.state().topology {
                return Ok(read(topology));
            }
            let now = self.now();
            if call.attempt_ms(now).is_none() {
                return Err(call.give_up(now));
            }
            match self.refresh(call.deadline()).await {
                Ok(()) => {}
                // Every node that is named was asked.
                Err(error @ (Error::Configuration(_) | Error::Denied(_))) => return Err(error),
                Err(error) => {
                    self.after_failure(call, Attempt::NotSent(error)).await?;
                }
            }
        }
    }

    /// Runs one decision of a transaction. `decide` must not call back into the cluster.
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
        let slice_count = self.with_topology(&mut call, Topology::slice_count).await?;
        let (slice, request) = exchange.into_request(slice_count);
        self.run(call, kind, slice, request).await
    }

    /// Takes a call on one shard from its first attempt to its end. A write whose outcome stays unknown can be settled.
    /// A long poll has its wait in addition to the call's timeout. For an admin request, `slice` is its shard.
    pub(crate) async fn run(
        &self,
        call: Call,
        kind: CallKind,
        slice: u32,
        mut request: Request,
    ) -> Result<Response> {
        let sent_at = self.clocks();
        self.wake_up(sent_at);
        let cluster_id = self.id();
        let call = match request.wait_ms() {
            0 => call,
            wait_ms => call.with_wait(wait_ms, sent_at.steady),
        };
        let mut ticket = match kind {
            CallKind::Read => None,
            CallKind::Write { .. } => Some(self.begin_write(slice, &request, &call).await?),
        };
        match (self.run_attempts(call, slice, &mut request, &mut ticket).await, &ticket) {
            // Another cluster knows nothing of it.
            (Err(Error::UnknownOutcome(detail)), Some(open)) if self.id() == cluster_id => {
                let mut state = self.state();
                let id = state.sessions.request_id(&open.ticket);
                state.sessions.leave(&open.ticket);
                let write = Unsettled { slice, position: position_of(&request), id, sent_at };
                Err(Error::UnknownOutcome(state.unsettled.add(detail, write)))
            }
            (ended, _) => ended,
        }
    }

    /// What its first error said of a write whose outcome is unknown, and what to ask about it: its anchor, its id, and
    /// how long ago it was sent.
    pub(crate) fn unsettled(&self, id: crate::WriteId) -> Option<(String, v1::Settle)> {
        let state = self.state();
        let (message, Unsettled { slice, position, id, sent_at }) = state.unsettled.find(id)?;
        let age_ms = self.clocks().since(*sent_at).max(1);
        let (shard, position) = (*slice, *position);
        let settle = v1::Settle { shard, position, request_id: Some(*id), age_ms, ..v1::Settle::default() };
        Some((message.clone(), settle))
    }

    async fn run_attempts<'a>(
        &'a self,
        mut call: Call,
        slice: u32,
        request: &mut Request,
        ticket: &mut Option<OpenTicket<'a>>,
    ) -> Result<Response> {
        let tracer = self.options.tracer.as_ref().filter(|_| request.set_trace());
        let mut tracing = tracer.map(|tracer| Tracing::begin(tracer, request.kind()));
        let bytes = request.bytes();
        let mut avoid = None;
        let mut last_asked = None;
        let cluster_id = self.id();
        let recipient = cluster_id.clone().map_or(Recipient::Address, Recipient::AnyNode);
        loop {
            let now = self.now();
            if self.id() != cluster_id {
                // The shard was one of the other cluster.
                return Err(call.give_up(now));
            }
            let Some(mut attempt_ms) = call.attempt_ms_of(bytes, now) else { return Err(call.give_up(now)) };
            if request.takes_any() && call.attempts() == 0 && self.has_second(slice, request, now) {
                let half = call.deadline().since(now) / 2;
                attempt_ms = attempt_ms.min(half.max(FIRST_REPLICA_MS_MIN));
            }
            let target = self.prepare(&call, slice, avoid, ticket.as_ref(), request, now);
            let Some(mut target) = target else { return Err(call.give_up(now)) };
            request.set_timeout_ms(server_timeout_ms(attempt_ms));
            request.set_wait_ms(call.wait_ms(now));
            if let Request::Settle(settle) = &mut *request {
                // The write gets older while its shard cannot be reached.
                let asked = self.clocks();
                settle.age_ms += asked.since(last_asked.replace(asked).unwrap_or(asked));
            }
            let began = Instant::now();
            let patience = Patience {
                began,
                quiet: Duration::from_millis(attempt_ms),
                at_most: self.instant(call.deadline()),
            };
            let preferred = target.node_number;
            let ended = self.attempt(&mut target, &recipient, request.clone(), patience).await;
            let ended = ended.and_then(|response| self.still_holds(response, last_asked));
            if let Some(tracing) = &mut tracing {
                let (failure, steps) = match &ended {
                    Ok(response) => (None, response.trace()),
                    Err(attempt) => {
                        let (why, steps) = attempt.told();
                        (Some(why), steps)
                    }
                };
                tracing.attempted(target.node_number, began, steps, failure);
            }
            match ended {
                Ok(response) => {
                    self.succeeded(&target, &response, ticket.as_ref());
                    return Ok(response);
                }
                Err(attempt) => {
                    self.note_failure(&target, &attempt);
                    let retry = self.after_failure(&mut call, attempt).await?;
                    call.check_route(|| self.ring().is_some_and(|ring| is_divided(&ring, slice, request)))?;
                    avoid = retry.avoid.then_some(preferred);
                    if let Some(log_time_ms) = retry.new_session_at_ms
                        && let Some(refused) = ticket.take()
                    {
                        let now = self.now();
                        self.state().sessions.refused(&refused.ticket, log_time_ms, now);
                        drop(refused);
                        *ticket = Some(self.begin_write(slice, request, &call).await?);
                    }
                }
            }
        }
    }

    /// Refuses the answer that a write was not applied if the machine has slept since that was `asked`: nobody knows
    /// how old the write was when the shard heard of it.
    fn still_holds(&self, response: Response, asked: Option<Clocks>) -> Result<Response, Attempt> {
        let took_ms = asked.map_or(0, |asked| self.clocks().since(asked));
        match &response {
            Response::Settle(reply) if !reply.applied && took_ms > SETTLING_MS_MAX => Err(Attempt::TimedOut),
            _ => Ok(response),
        }
    }

    /// The state's part in an attempt: where it goes, and under which id.
    fn prepare(
        &self,
        call: &Call,
        slice: u32,
        avoid: Option<u32>,
        ticket: Option<&OpenTicket<'_>>,
        request: &mut Request,
        now: Moment,
    ) -> Option<Target> {
        let state = self.state();
        if let Some(open) = ticket {
            request.set_request_id(state.sessions.request_id(&open.ticket));
        }
        let topology = state.topology.as_ref()?;
        let shard = shard_for(topology.ring(), slice, request);
        match request.takes_any() {
            true => {
                // The same replica for the same client and shard, so that a scan stays where it is held.
                let rotation = call.attempts().wrapping_add(self.preference).wrapping_add(shard);
                topology.replica_target(shard, avoid, rotation, now)
            }
            false => topology.shard_target(shard, avoid, call.attempts(), now),
        }
    }

    /// Sends a request once. If a seed node receives it in place of `target`, `target` is set to that node.
    async fn attempt(
        &self,
        target: &mut Target,
        recipient: &Recipient,
        request: Request,
        patience: Patience,
    ) -> Result<Response, Attempt> {
        let is_status = matches!(request, Request::ClusterStatus(_) | Request::NodeStatus(_));
        let on_mismatch = if is_status { OnMismatch::Send } else { OnMismatch::Fail };
        let route = self.route(target, recipient, on_mismatch, patience.until() - patience.began);
        let route = match tokio::time::timeout_at(patience.until(), route).await {
            Ok(Ok(route)) => route,
            Ok(Err(error)) => return Err(Attempt::NotSent(error)),
            Err(_) => return Err(connection_timed_out(target)),
        };
        *target = route.target;
        // A different cluster's log time must not be used for this cluster's sessions.
        if recipient.accepts(&route.link, target) {
            self.learn_log_time(route.link.take_log_time());
        }
        if request.wait_ms() == 0 {
            return route.link.call(request, patience).await;
        }
        // Boxed, so that the future of an ordinary call stays small.
        Box::pin(self.long_poll(target, recipient, request, patience)).await
    }

    fn learn_log_time(&self, log_time_ms: Option<u64>) {
        if let Some(log_time_ms) = log_time_ms {
            let now = self.now();
            self.state().sessions.learn_log_time(log_time_ms, now);
        }
    }

    /// A place in the write's session; waits while its window is full.
    async fn begin_write(&self, slice: u32, request: &Request, call: &Call) -> Result<OpenTicket<'_>> {
        let random = unpredictable()?;
        loop {
            let mut ended = std::pin::pin!(self.write_ended.notified());
            // Registered before the look, so that no end is missed between the two.
            ended.as_mut().enable();
            let now = self.now();
            let ticket = {
                let State { topology, sessions, .. } = &mut *self.state();
                let scope = topology.as_ref().map(|topology| session_for(topology.ring(), slice, request));
                sessions.begin_write(
                    scope.unwrap_or(SessionScope::of_slice(slice)),
                    call.wait_ms(now),
                    now,
                    random,
                )
            };
            if let Some(ticket) = ticket {
                return Ok(OpenTicket { cluster: self, ticket });
            }
            let deadline = self.instant(call.deadline());
            // A window that slow writes hold up is left after a while.
            let until = deadline.min(Instant::now() + WINDOW_LOOK_INTERVAL);
            if tokio::time::timeout_at(until, ended).await.is_err() && until == deadline {
                return Err(call.give_up(self.now()));
            }
        }
    }

    fn succeeded(&self, target: &Target, response: &Response, ticket: Option<&OpenTicket<'_>>) {
        let now = self.now();
        let mut state = self.state();
        state.budget.succeeded();
        if let Some(open) = ticket.filter(|_| response.registers_session()) {
            state.sessions.succeeded(&open.ticket);
        }
        if let Some(topology) = &mut state.topology {
            topology.clear_suspicion(target.node_number);
            let is_behind = response.served_by().is_some_and(|hint| topology.hint(hint));
            if topology.is_old(now) || is_behind {
                self.map_wanted.notify_one();
            }
        }
    }

    fn note_failure(&self, target: &Target, attempt: &Attempt) {
        let now = self.now();
        let mut state = self.state();
        match attempt {
            Attempt::Refused(error) => {
                if error.message.log_time_ms != 0 {
                    state.sessions.learn_log_time(error.message.log_time_ms, now);
                }
                if let (Some(topology), Some(hint)) = (&mut state.topology, &error.message.hint)
                    && topology.hint(hint)
                {
                    self.map_wanted.notify_one();
                }
            }
            // The node may be back at once; the next attempt avoids it, no more.
            Attempt::Lost(_) => {}
            Attempt::NotSent(_) | Attempt::TimedOut => {
                if let Some(topology) = &mut state.topology {
                    topology.failed(target.node_number, now);
                }
            }
        }
    }

    /// Decides what follows a failed attempt; if that is another one, waits until it may be sent.
    async fn after_failure(&self, call: &mut Call, attempt: Attempt) -> Result<Retry> {
        let now = self.now();
        let random = self.state().random.next();
        let next = call.failed(attempt, now, random);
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
        let charged_ms = if retry.is_charged { self.state().budget.take(now) } else { 0 };
        let until = now.after(retry.pause_ms + charged_ms).min(call.deadline());
        if until > now {
            tokio::time::sleep_until(self.instant(until)).await;
        }
        if retry.refresh && self.state().topology.is_some() {
            // Without news the call goes on with what it knows.
            if let Err(error) = self.refresh(call.deadline()).await {
                tracing::debug!(%error, "cannot refresh the shard map");
            }
        }
        Ok(retry)
    }

    /// One request to one node, once.
    pub(crate) async fn ask(
        &self,
        target: &Target,
        recipient: &Recipient,
        request: Request,
        limit: Duration,
    ) -> Result<Response> {
        let outcome = self.ask_for_change(target, recipient, request, limit).await;
        outcome.map_err(|unanswered| unanswered.error)
    }

    /// The same for a request that may change something.
    pub(crate) async fn ask_for_change(
        &self,
        target: &Target,
        recipient: &Recipient,
        request: Request,
        limit: Duration,
    ) -> Result<Response, Unanswered> {
        let mut target = target.clone();
        let began = Instant::now();
        let patience = Patience { began, quiet: limit, at_most: began + limit };
        let outcome = self.attempt(&mut target, recipient, request, patience).await;
        let address = &target.address;
        outcome.map_err(|attempt| {
            self.note_failure(&target, &attempt);
            let (fate, error) = match attempt {
                Attempt::Refused(error) => (Fate::Refused, error.to_error()),
                Attempt::NotSent(error) => (Fate::NotSent, error),
                Attempt::Lost(reason) => {
                    (Fate::MaybeDone, Error::new(ErrorCode::Unavailable, format!("{address}: {reason}")))
                }
                Attempt::TimedOut => {
                    let message = format!("{address} did not respond within {} ms", limit.as_millis());
                    (Fate::MaybeDone, Error::new(ErrorCode::DeadlineExceeded, message))
                }
            };
            Unanswered { error, fate }
        })
    }
}

/// Why a request has no good answer.
pub(crate) struct Unanswered {
    pub(crate) error: Error,
    pub(crate) fate: Fate,
}

/// What became of such a request.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Fate {
    /// The node refused it.
    Refused,
    /// The node never had it.
    NotSent,
    /// It was sent, and nobody said.
    MaybeDone,
}

/// A good answer of another kind than was asked for. The connection matches kinds, so this is a bug.
pub(crate) fn unexpected(response: &Response) -> Error {
    Error::new(ErrorCode::Internal, format!("unexpected response type: {response:?}"))
}

/// The server gives up a little earlier than the client, so that its reason still arrives.
pub(crate) fn server_timeout_ms(attempt_ms: u64) -> u32 {
    let early = (attempt_ms / 8).min(200);
    u32::try_from(attempt_ms - early).unwrap_or(TIMEOUT_MS_MAX).clamp(1, TIMEOUT_MS_MAX)
}

/// Of two nodes' errors the one that tells the caller what to change.
pub(crate) fn more_telling(first: Option<Error>, second: Error) -> Error {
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

/// Runs futures at the same time, at most `limit` of them, and gives their results in the order of the work.
pub(crate) async fn in_parallel<W, R, F>(
    work: Vec<W>,
    limit: usize,
    run: impl Fn(Arc<Cluster>, W) -> F,
    cluster: &Arc<Cluster>,
) -> Vec<R>
where
    R: Send + 'static,
    F: Future<Output = R> + Send + 'static,
{
    let mut results: Vec<Option<R>> = work.iter().map(|_| None).collect();
    let mut tasks = tokio::task::JoinSet::new();
    let mut work = work.into_iter().enumerate();
    loop {
        while tasks.len() < limit
            && let Some((position, item)) = work.next()
        {
            let future = run(cluster.clone(), item);
            tasks.spawn(async move { (position, future.await) });
        }
        match tasks.join_next().await {
            None => break,
            Some(Ok((position, result))) => results[position] = Some(result),
            Some(Err(failure)) => std::panic::resume_unwind(failure.into_panic()),
        }
    }
    results.into_iter().flatten().collect()
}
