//! The retry state machine of one call. It classifies the outcome of each attempt.
//!
//! A write ends as applied, not applied, or unknown. An attempt that was sent but has no definite response (the
//! connection broke, it timed out, or the server does not know) makes the call *ambiguous*. After that, only a response
//! under the same request id can resolve it, because only the shard's record of that id shows what happened to the
//! earlier attempt. Any other rejection covers only its own attempt.

use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::ErrorOutcome;

use crate::error::{Detail, Error};
use crate::protocol::Timestamp;
use crate::protocol::abandoned::{self, Remedy};
use crate::protocol::message::{Request, Response, ServerError};
use crate::protocol::retry::{RetryPolicy, milliseconds};

/// The number of consecutive redirects that are followed without a backoff. Further redirects suggest that the nodes
/// disagree about the leader, so the client waits before it follows them.
const IMMEDIATE_REDIRECTS_MAX: u32 = 3;

/// The number of quick retries of a misrouted request. A moving hash range has no owner for a few commits, so these
/// retries have a short backoff and do not count against the retry budget.
const BRIEF_PAUSES_MAX: u32 = 12;

/// The backoff of a misrouted request's quick retries doubles at most this many times.
const BRIEF_DOUBLINGS_MAX: u32 = 2;

/// The maximum number of sessions that one call opens.
const SESSIONS_MAX: u32 = 4;

/// A call fails after this many rejected handshakes.
const REFUSALS_MAX: u32 = 3;

/// The lowest rate at which a cluster is assumed to store large values. `transport` allows for the transfer time
/// separately.
const STORED_BYTES_PER_MS: u64 = 4 * 1024;

/// The minimum time that a call needs to retry after a lock wait has timed out. A shorter attempt would probably time
/// out on the client, and turn a write that is known to be unapplied into an unknown outcome.
const LOCK_WAIT_MS_MIN: u64 = 500;

/// The time that a delayed call reserves for its last attempt, unless that is more than half of its timeout. An
/// overloaded node would not finish a shorter attempt, which turns an unapplied write into an unknown outcome.
pub(crate) const LAST_ATTEMPT_MS: u64 = 1_000;

/// The most jitter that is added to the delay that an overloaded node suggests.
const JITTER_MS_MAX: u64 = 2_000;

/// The advice in the error of a transaction that timed out on a contended key. It follows the key's name.
pub(crate) const ADD_ADVICE: &str = "if the key is a counter or a balance, use add instead of reading it";

/// The kind of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallKind {
    /// A read, which is always safe to retry.
    Read,
    /// A write, which carries a request id.
    Write {
        /// Whether the shard records a failed condition under the request id, as all nodes do. If so, that error also
        /// resolves earlier attempts.
        condition_is_remembered: bool,
    },
}

/// How an attempt failed.
#[derive(Clone, PartialEq, Debug)]
pub enum Attempt {
    /// The server returned an error.
    Refused(ServerError),
    /// The request was not sent: there was no connection, or its queue was full.
    NotSent(Error),
    /// The connection broke before the response arrived.
    Lost(String),
    /// The request was sent and timed out.
    TimedOut,
}

impl Attempt {
    /// Returns the reason for the failure, and the trace steps that the nodes reported.
    pub(crate) fn describe(&self) -> (String, &[v1::TraceStep]) {
        match self {
            Self::Refused(error) => (error.to_error().to_string(), &error.message.trace),
            Self::NotSent(error) => (error.to_string(), &[]),
            Self::Lost(reason) => (reason.clone(), &[]),
            Self::TimedOut => ("the request timed out".to_owned(), &[]),
        }
    }
}

/// What to do after a failed attempt.
#[derive(Clone, PartialEq, Debug)]
pub enum Next {
    /// Send the request again.
    Retry(Retry),
    /// Fail the call with this error.
    Fail(Error),
}

/// How to send the request again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retry {
    /// The backoff in milliseconds.
    pub pause_ms: u64,
    /// If set, retry in a new session, which is opened with this value as the shard's log time. The write is known not
    /// to have been applied in the old session.
    pub new_session_at_ms: Option<u64>,
    /// Refresh the shard map first, because the leader is unreachable or unknown.
    pub refresh: bool,
    /// Prefer a different node.
    pub avoid: bool,
    /// Whether the retry counts against the retry budget. Redirects and new sessions do not.
    pub is_charged: bool,
}

/// The retry state of one call.
#[derive(Clone, Debug)]
pub struct Call {
    kind: CallKind,
    policy: RetryPolicy,
    began: Timestamp,
    deadline: Timestamp,
    /// When the wait of a long poll ends. For any other call, this equals `began`.
    wait_until: Timestamp,
    attempts: u32,
    pauses: u32,
    brief_pauses: u32,
    redirects: u32,
    sessions_opened: u32,
    /// The number of handshakes that nodes have rejected.
    refusals: u32,
    /// An attempt under the current request id may have been, or may yet be, applied.
    is_ambiguous: bool,
    /// The last attempt may have reached a shard that does not own its keys.
    is_misrouted: bool,
    /// The last attempt could not be retried, for lack of time or retries.
    is_exhausted: bool,
    /// The last attempt failed because its node is overloaded.
    #[cfg_attr(not(feature = "tokio"), allow(dead_code, reason = "only the throttle reads it"))]
    met_overload: bool,
    /// The call continues work that holds a lease, a job or locks, or it resolves a write.
    is_continuation: bool,
    last: Option<Error>,
    /// Appended to the error of a request that waited for a lock.
    contention_advice: Option<&'static str>,
    /// What the latest attempt needs if it is abandoned.
    remedy: Remedy,
    /// The reply to an acquire whose request id is being settled.
    refusal: Option<Box<v1::AcquireReply>>,
}

impl Call {
    /// Starts a call with a deadline `timeout_ms` from now.
    pub fn new(kind: CallKind, policy: RetryPolicy, now: Timestamp, timeout_ms: u64) -> Self {
        Self {
            kind,
            policy,
            began: now,
            deadline: now.after(timeout_ms),
            wait_until: now,
            attempts: 0,
            pauses: 0,
            brief_pauses: 0,
            redirects: 0,
            sessions_opened: 1,
            refusals: 0,
            is_ambiguous: false,
            is_misrouted: false,
            is_exhausted: false,
            met_overload: false,
            is_continuation: false,
            last: None,
            contention_advice: None,
            remedy: Remedy::Nothing,
            refusal: None,
        }
    }

    /// Lets one attempt use a third of the call's timeout. Use it for a request that needs many round trips inside the
    /// cluster.
    #[must_use]
    pub fn with_long_attempts(mut self) -> Self {
        let third = std::time::Duration::from_millis(self.deadline.since(self.began) / 3);
        self.policy.attempt_timeout = self.policy.attempt_timeout.max(third);
        self
    }

    /// Makes the call a long poll, which the node may hold for `wait_ms` from now. The timeout applies on top of the
    /// wait, both to the call and to each attempt. An attempt waits only for [`Call::wait_ms`].
    #[must_use]
    pub fn with_wait(mut self, wait_ms: u32, now: Timestamp) -> Self {
        (self.wait_until, self.deadline) = (now.after(wait_ms.into()), self.deadline.after(wait_ms.into()));
        self
    }

    /// Returns the state in which one group of a [bundle](crate::protocol::batch::Bundle) continues alone, after the
    /// attempts of this call. `kind` is that of the group.
    #[must_use]
    pub fn for_part(&self, kind: CallKind) -> Self {
        Self { kind, is_ambiguous: self.is_ambiguous && kind != CallKind::Read, ..self.clone() }
    }

    /// Whether the call has failed because its time or its retries were used up.
    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Returns how much of a long poll's wait is left, in milliseconds.
    pub fn wait_ms(&self, now: Timestamp) -> u32 {
        u32::try_from(self.wait_until.since(now)).unwrap_or(u32::MAX)
    }

    /// Makes the error for a lock timeout suggest `add`. Use it for a transaction that reads and writes the same key.
    #[must_use]
    pub(crate) fn with_add_advice(mut self) -> Self {
        self.contention_advice = Some(ADD_ADVICE);
        self
    }

    /// Returns the timeout of the next attempt in milliseconds, or `None` if the deadline has passed.
    pub fn attempt_ms(&self, now: Timestamp) -> Option<u64> {
        self.attempt_ms_of(0, now)
    }

    /// Like [`Call::attempt_ms`], with extra time to replicate and store a request of `request_bytes`.
    pub fn attempt_ms_of(&self, request_bytes: usize, now: Timestamp) -> Option<u64> {
        let rest = self.deadline.since(now.max(self.wait_until));
        let storing_ms = request_bytes as u64 / STORED_BYTES_PER_MS;
        let least_ms = milliseconds(self.policy.attempt_timeout).max(1);
        // Allow enough time to store the request, but try to reserve half of the remaining time for a retry, because
        // the node may be down.
        let enough_ms = least_ms.max(storing_ms + storing_ms / 4);
        let attempt_ms = least_ms.saturating_add(storing_ms).min(enough_ms.max(rest / 2));
        if rest == 0 { None } else { Some(rest.min(attempt_ms)) }
    }

    /// The call's deadline.
    pub fn deadline(&self) -> Timestamp {
        self.deadline
    }

    /// Whether failing this call costs more than failing a new one.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_continuation || self.is_ambiguous
    }

    /// The latest time at which an attempt that overload has delayed is still worth sending.
    pub(crate) fn send_by(&self) -> Timestamp {
        let reserved_ms = LAST_ATTEMPT_MS.min(self.deadline.since(self.wait_until) / 2);
        if self.is_urgent() { self.deadline } else { Timestamp(self.deadline.0 - reserved_ms) }
    }

    /// The number of failed attempts.
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// The error of the last attempt.
    pub fn last_failure(&self) -> Option<&Error> {
        self.last.as_ref()
    }

    /// Completes the request of an attempt whose timeout is `attempt_ms`. `log_time_ms` is 0 if it is unknown.
    #[doc(hidden)]
    #[inline]
    pub fn prepare(
        &mut self,
        request: &mut Request,
        now: Timestamp,
        attempt_ms: u64,
        log_time_ms: impl FnOnce() -> u64,
    ) {
        let wait_ms = self.wait_ms(now);
        request.set_wait_ms(wait_ms);
        self.remedy = Remedy::prepare(request, now, attempt_ms + u64::from(wait_ms), log_time_ms);
        if let (Request::Settle(settle), Some(_)) = (request, &self.refusal) {
            settle.age_ms = settle.age_ms.max(now.since(self.began)).max(1);
        }
    }

    /// Returns the call's result after a successful attempt. `None`: an abandoned attempt could still take effect, so
    /// `request` has been replaced by one that prevents that. Continue the call with it.
    #[doc(hidden)]
    #[inline]
    pub fn conclude(
        &mut self,
        request: &mut Request,
        response: Response,
        now: Timestamp,
    ) -> Option<Response> {
        if !self.is_ambiguous {
            return Some(response);
        }
        match (&*request, response, self.refusal.take()) {
            (Request::Acquire(acquire), Response::Acquire(reply), _) if !reply.acquired => {
                (self.refusal, self.wait_until) = (Some(Box::new(reply)), self.wait_until.min(now));
                *request = abandoned::settlement(acquire);
                None
            }
            (_, Response::Settle(reply), Some(refusal)) => Some(abandoned::settled(*refusal, &reply)),
            (_, response, _) => Some(response),
        }
    }

    /// Records a failed attempt and decides what to do next. `random` supplies the jitter.
    pub fn failed(&mut self, attempt: Attempt, now: Timestamp, random: u64) -> Next {
        self.remedy = self.remedy.after(&attempt);
        if self.remedy == Remedy::Withdraw {
            let message = format!("the receive may have claimed jobs: {}", attempt.describe().0);
            return Next::Fail(Error::new(ErrorCode::UnknownOutcome, message));
        }
        self.attempts += 1;
        self.is_misrouted = false;
        self.met_overload = false;
        match attempt {
            Attempt::Refused(error) => self.refused(&error, now, random),
            Attempt::NotSent(error) => {
                let is_final = match &error {
                    Error::Unavailable(_) => false,
                    // Another node has already accepted this client's handshake, so the node that rejects it may be an
                    // unrelated one at a former member's address.
                    Error::Configuration(_) | Error::Denied(_) => {
                        self.refusals += 1;
                        self.refusals >= REFUSALS_MAX
                    }
                    Error::InvalidRequest(_)
                    | Error::ConditionFailed { .. }
                    | Error::WriteConditionFailed { .. }
                    | Error::UnknownOutcome(_)
                    | Error::SnapshotEnded(_)
                    | Error::HistoryGone(_)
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
                    | Error::Failed(_) => true,
                };
                self.last = Some(error.clone());
                if is_final { self.end(error) } else { self.elsewhere(now, random) }
            }
            Attempt::Lost(reason) => {
                self.is_ambiguous |= self.kind != CallKind::Read;
                let message = format!("the connection was lost before the response arrived: {reason}");
                self.last = Some(Error::new(ErrorCode::Unavailable, message));
                self.elsewhere(now, random)
            }
            Attempt::TimedOut => {
                self.is_ambiguous |= self.kind != CallKind::Read;
                let message = "the request timed out".to_owned();
                self.last = Some(Error::new(ErrorCode::DeadlineExceeded, message));
                self.elsewhere(now, random)
            }
        }
    }

    /// Checks before a retry that one shard can still serve the request. `is_divided` consults the refreshed map; see
    /// [`crate::protocol::routing::is_divided`].
    ///
    /// # Errors
    /// `RANGE_MOVED` if the caller should plan the request again. An unknown outcome if the caller must first resolve
    /// an earlier attempt.
    pub fn check_route(&self, is_divided: impl FnOnce() -> bool) -> Result<(), Error> {
        match self.is_misrouted && is_divided() {
            true => {
                Err(self.final_error(Error::new(ErrorCode::RangeMoved, "the request spans several shards")))
            }
            false => Ok(()),
        }
    }

    /// Returns the call's final error when no further attempt will be made.
    pub fn abort(&self, now: Timestamp) -> Error {
        let attempts = self.attempts;
        let waited = now.since(self.began);
        let last = self.last.as_ref();
        let reason = last.map_or_else(|| "no attempt was made".to_owned(), ToString::to_string);
        let message = format!("{attempts} attempts in {waited} ms; last error: {reason}");
        if self.is_ambiguous {
            return Error::new(
                ErrorCode::UnknownOutcome,
                format!("the write may have been applied: {message}"),
            );
        }
        let code = match last.map(Error::code) {
            // A read changes nothing, so an unknown outcome is reported as a timeout.
            None | Some(ErrorCode::UnknownOutcome) => ErrorCode::DeadlineExceeded,
            Some(code) => code,
        };
        let Some(last) = last.map(Error::detail) else {
            return Error::new(code, "the deadline passed before the request was sent");
        };
        let unit = if attempts == 1 { "attempt" } else { "attempts" };
        let message = format!("{} ({attempts} {unit} in {waited} ms)", last.message);
        Error::from_detail(Detail { code, message, ..last.clone() })
    }

    fn refused(&mut self, error: &ServerError, now: Timestamp, random: u64) -> Next {
        if error.session_refused() && self.kind != CallKind::Read {
            return self.session_refused(error, now);
        }
        let mut last = error.to_error();
        if let Error::Unavailable(detail) = &mut last
            && error.message.contended
        {
            if let Some(advice) = self.contention_advice {
                detail.message = format!("{}; {advice}", detail.message);
            }
            if error.code == ErrorCode::DeadlineExceeded {
                // The leader is healthy, so the caller may queue again at once.
                detail.retry_after = Some(std::time::Duration::ZERO);
            }
        }
        self.last = Some(last);
        let was_late = error.code == ErrorCode::Unavailable && error.message.log_time_ms != 0;
        if error.message.contended || was_late {
            // The node is responsive, so double the timeout. Each attempt that times out loses its place in the lock
            // queue, and on a slow link a large request would miss every deadline.
            self.policy.attempt_timeout = self.policy.attempt_timeout.saturating_mul(2);
        }
        let rule = v1::Error { code: error.code as u32, ..(*error.message).clone() }.retry_rule();
        let is_forgotten = error.code == ErrorCode::ConditionFailed
            && self.kind == CallKind::Write { condition_is_remembered: false };
        if rule.outcome == ErrorOutcome::NeverApplied && !is_forgotten {
            return Next::Fail(error.to_error());
        }
        self.is_ambiguous |= rule.outcome == ErrorOutcome::Unknown && self.kind != CallKind::Read;
        // The rule decides whether to retry, except in the first three arms. The others only choose where and when.
        match error.code {
            // A retry would go to the same leader.
            ErrorCode::Corruption => self.end(error.to_error()),
            // Once the shard has space, a retry resolves the earlier attempt.
            ErrorCode::ResourceExhausted if self.is_ambiguous => self.pause(error, false, now, random),
            // A read has no session that could have been rejected.
            ErrorCode::UnknownOutcome if self.kind == CallKind::Read => self.pause(error, false, now, random),
            _ if !rule.retry => self.end(error.to_error()),
            ErrorCode::DeadlineExceeded if error.message.contended => {
                if self.deadline.since(now) < LOCK_WAIT_MS_MIN {
                    return Next::Fail(self.abort(now));
                }
                // The leader is healthy, so the retry goes to the same node, after the shortest backoff.
                self.pauses = 0;
                self.pause(error, false, now, random)
            }
            ErrorCode::NotLeader => self.redirected(error, now, random),
            ErrorCode::RangeMoved => self.misrouted(error, now, random),
            ErrorCode::Overloaded if error.is_shed() => {
                self.overloaded(error.message.retry_after_ms.into(), now, random)
            }
            // The node spaces these retries. Charging them would delay the retries of other calls, such as renewals.
            ErrorCode::RateLimited => match self.pause(error, false, now, random) {
                Next::Retry(retry) => Next::Retry(Retry { is_charged: false, ..retry }),
                failed @ Next::Fail(_) => failed,
            },
            ErrorCode::Unavailable | ErrorCode::DeadlineExceeded | ErrorCode::NotReady => {
                self.pause(error, true, now, random)
            }
            _ => self.pause(error, false, now, random),
        }
    }

    /// Fails the call without a retry: with `error`, or as unknown if an earlier attempt may have been applied.
    fn end(&self, error: Error) -> Next {
        Next::Fail(self.final_error(error))
    }

    /// Returns `error`, or an unknown outcome if an earlier attempt may have been applied.
    pub(crate) fn final_error(&self, error: Error) -> Error {
        if !self.is_ambiguous {
            return error;
        }
        let message = format!("an earlier attempt may have been applied; last error: {error}");
        Error::new(ErrorCode::UnknownOutcome, message)
    }

    fn session_refused(&mut self, error: &ServerError, now: Timestamp) -> Next {
        if self.is_ambiguous {
            // The shard has no record of the earlier attempt, so a retry cannot reveal its outcome.
            return self.end(error.to_error());
        }
        let message = format!("the shard rejected this client's session: {}", error.message.message);
        self.last = Some(Error::new(ErrorCode::Unavailable, message));
        if self.sessions_opened >= SESSIONS_MAX {
            return Next::Fail(self.abort(now));
        }
        self.sessions_opened += 1;
        let retry = Retry {
            pause_ms: 0,
            new_session_at_ms: Some(error.message.log_time_ms),
            refresh: false,
            avoid: false,
            is_charged: false,
        };
        self.retry(retry, now)
    }

    fn redirected(&mut self, error: &ServerError, now: Timestamp, random: u64) -> Next {
        let has_leader_hint = error.message.hint.is_some_and(|hint| hint.node_number != 0);
        if has_leader_hint && self.redirects < IMMEDIATE_REDIRECTS_MAX {
            self.redirects += 1;
            let retry = Retry {
                pause_ms: 0,
                new_session_at_ms: None,
                refresh: false,
                avoid: false,
                is_charged: false,
            };
            return self.retry(retry, now);
        }
        self.redirects = 0;
        if !has_leader_hint {
            return self.misrouted(error, now, random);
        }
        // Refresh the map, because the leader hints may refer to a shard that the map does not show as the keys' owner.
        let pause_ms = self.next_pause_ms(random).max(error.message.retry_after_ms.into());
        self.retry(
            Retry { pause_ms, new_session_at_ms: None, refresh: true, avoid: false, is_charged: true },
            now,
        )
    }

    /// Handles a rejection by a node that knows no leader for the request's keys: they are moving, or their shard is
    /// electing a leader.
    fn misrouted(&mut self, error: &ServerError, now: Timestamp, random: u64) -> Next {
        self.is_misrouted = true;
        if self.brief_pauses == BRIEF_PAUSES_MAX {
            return self.pause(error, true, now, random);
        }
        let pause_ms = self.policy.pause_ms(self.brief_pauses.min(BRIEF_DOUBLINGS_MAX), random);
        let pause_ms = pause_ms.max(error.message.retry_after_ms.into());
        self.brief_pauses += 1;
        let avoid = error.code == ErrorCode::NotLeader;
        self.retry(Retry { pause_ms, new_session_at_ms: None, refresh: true, avoid, is_charged: false }, now)
    }

    /// Backs off after a temporary rejection, for at least as long as the server advises.
    fn pause(&mut self, error: &ServerError, elsewhere: bool, now: Timestamp, random: u64) -> Next {
        let advised = u64::from(error.message.retry_after_ms);
        let pause_ms = self.next_pause_ms(random).max(advised);
        let retry = Retry {
            pause_ms,
            new_session_at_ms: None,
            refresh: elsewhere,
            avoid: elsewhere,
            is_charged: true,
        };
        self.retry(retry, now)
    }

    /// Waits for `advised_ms` plus jitter that doubles with each backoff, and stays with the node: another would only
    /// forward the request to it.
    fn overloaded(&mut self, advised_ms: u64, now: Timestamp, random: u64) -> Next {
        self.met_overload = true;
        let spare_ms = self.send_by().since(now.after(advised_ms));
        if spare_ms == 0 {
            self.is_exhausted = true;
            return Next::Fail(self.abort(now));
        }
        let doublings = if self.is_urgent() { 0 } else { self.pauses.min(8) };
        let jitter_ms = ((advised_ms << doublings) / 2).min(JITTER_MS_MAX).min(spare_ms / 2);
        self.pauses += 1;
        let pause_ms = advised_ms + random % (jitter_ms + 1);
        self.retry(
            Retry { pause_ms, new_session_at_ms: None, refresh: false, avoid: false, is_charged: true },
            now,
        )
    }

    /// Retries on another node, because this one did not respond.
    fn elsewhere(&mut self, now: Timestamp, random: u64) -> Next {
        let pause_ms = self.next_pause_ms(random);
        let retry = Retry { pause_ms, new_session_at_ms: None, refresh: true, avoid: true, is_charged: true };
        self.retry(retry, now)
    }

    fn next_pause_ms(&mut self, random: u64) -> u64 {
        let pause_ms = self.policy.pause_ms(self.pauses, random);
        self.pauses += 1;
        pause_ms
    }

    fn retry(&mut self, mut retry: Retry, now: Timestamp) -> Next {
        if let Remedy::WaitUntil(expiry) = self.remedy {
            retry.pause_ms = retry.pause_ms.max(expiry.since(now));
        }
        self.is_exhausted = now.after(retry.pause_ms) >= self.deadline
            || self.pauses + self.brief_pauses > self.policy.retries_max;
        if self.is_exhausted { Next::Fail(self.abort(now)) } else { Next::Retry(retry) }
    }
}

#[cfg(feature = "tokio")]
impl Call {
    pub(crate) fn kind(&self) -> CallKind {
        self.kind
    }

    pub(crate) fn began(&self) -> Timestamp {
        self.began
    }

    /// Puts the call ahead of new ones.
    pub(crate) fn make_urgent(&mut self) {
        self.is_continuation = true;
    }

    /// Whether the next attempt must wait for the throttle's budget. If so, no attempt can have been applied. A long
    /// poll never waits, because it would not earn its retry back until it ends.
    pub(crate) fn is_deferred(&self) -> bool {
        self.met_overload && !self.is_urgent() && self.wait_until == self.began
    }

    /// Fails a call that has waited in the client until [`Call::send_by`].
    pub(crate) fn expire(&mut self, now: Timestamp) -> Error {
        let message = "cannot send the request in time: it waited behind this client's other requests; \
                       send fewer at once, or raise the timeout";
        self.last.get_or_insert_with(|| Error::new(ErrorCode::DeadlineExceeded, message));
        self.is_exhausted = true;
        self.abort(now)
    }

    /// Like [`Call::failed`], if the node is known to be overloaded. A timeout then causes no failover.
    pub(crate) fn failed_under_load(&mut self, attempt: Attempt, now: Timestamp, random: u64) -> Next {
        match self.failed(attempt, now, random) {
            Next::Retry(retry) if !self.met_overload => {
                // An attempt of the same length would probably waste the node's work again.
                self.policy.attempt_timeout = self.policy.attempt_timeout.saturating_mul(2);
                self.met_overload = true;
                Next::Retry(Retry { refresh: false, avoid: false, ..retry })
            }
            next => next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };
    const WRITE_UNREMEMBERED: CallKind = CallKind::Write { condition_is_remembered: false };

    fn refused(code: ErrorCode) -> Attempt {
        Attempt::Refused(ServerError::new(v1::Error { code: code as u32, ..Default::default() }))
    }

    #[test]
    fn every_error_ends_an_uncertain_write_and_only_a_recorded_one_decides_it() {
        for row in &krita_proto::error::ERRORS {
            let kind = CallKind::Write { condition_is_remembered: true };
            let mut call = Call::new(kind, RetryPolicy::default(), Timestamp(0), 10_000);
            call.failed(Attempt::TimedOut, Timestamp(0), 0);
            let error = ServerError::new(v1::Error { code: row.code as u32, ..Default::default() });
            let ended = (0..=10).find_map(|second| {
                match call.failed(Attempt::Refused(error.clone()), Timestamp(1_000 * second), 0) {
                    Next::Retry(_) => None,
                    Next::Fail(error) => Some(error.code()),
                }
            });
            let is_recorded = error.message.retry_rule().outcome == ErrorOutcome::NeverApplied;
            assert_eq!(
                ended,
                Some(if is_recorded { row.code } else { ErrorCode::UnknownOutcome }),
                "{}",
                row.name
            );
        }
    }

    #[test]
    fn only_the_writes_of_a_bundle_inherit_its_unknown_outcome() {
        let mut bundle = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 1_000);
        assert!(matches!(bundle.failed(Attempt::TimedOut, Timestamp(10), 0), Next::Retry(_)));
        let code = |kind| bundle.for_part(kind).abort(Timestamp(1_000)).code();
        assert_eq!(
            (code(WRITE), code(CallKind::Read)),
            (ErrorCode::UnknownOutcome, ErrorCode::DeadlineExceeded)
        );
    }

    fn session_refused() -> Attempt {
        let code = ErrorCode::UnknownOutcome as u32;
        Attempt::Refused(ServerError::new(v1::Error { code, log_time_ms: 7, ..Default::default() }))
    }

    fn redirect() -> Attempt {
        let hint = Some(v1::ServedBy { shard: 1, node_number: 2, ..Default::default() });
        let code = ErrorCode::NotLeader as u32;
        Attempt::Refused(ServerError::new(v1::Error { code, hint, ..Default::default() }))
    }

    fn lost() -> Attempt {
        Attempt::Lost("reset".to_owned())
    }

    /// Feeds the attempts to a new call, and returns its decision after the last one.
    fn play(kind: CallKind, attempts: &[Attempt]) -> Next {
        let mut call = Call::new(kind, RetryPolicy::default(), Timestamp(0), 60_000);
        let mut next = None;
        for (attempt, at) in attempts.iter().zip(0..) {
            assert!(!matches!(next, Some(Next::Fail(_))), "the call had ended before {attempt:?}");
            next = Some(call.failed(attempt.clone(), Timestamp(at), 0));
        }
        next.expect("at least one attempt")
    }

    fn ends_as(kind: CallKind, attempts: &[Attempt]) -> Option<ErrorCode> {
        match play(kind, attempts) {
            Next::Fail(error) => Some(error.code()),
            Next::Retry(_) => None,
        }
    }

    #[test]
    fn sequence_of_failed_attempts_determines_the_retry_or_final_error() {
        use ErrorCode as E;
        // Each case has a name, the kind of call, its failed attempts, and its final error (`None` if it retries).
        let cases: [(&str, CallKind, Vec<Attempt>, Option<E>); 20] = [
            ("no leader", WRITE, vec![refused(E::Unavailable)], None),
            ("too busy", WRITE, vec![refused(E::Overloaded)], None),
            ("disk full", WRITE, vec![refused(E::ResourceExhausted)], Some(E::ResourceExhausted)),
            ("over quota", WRITE, vec![refused(E::QuotaExceeded)], Some(E::QuotaExceeded)),
            (
                "lost, then over quota",
                WRITE,
                vec![lost(), refused(E::QuotaExceeded)],
                Some(E::UnknownOutcome),
            ),
            ("lost, then disk full", WRITE, vec![lost(), refused(E::ResourceExhausted)], None),
            ("lost", WRITE, vec![lost()], None),
            ("lost, then denied", WRITE, vec![lost(), refused(E::PermissionDenied)], Some(E::UnknownOutcome)),
            ("denied", WRITE, vec![refused(E::PermissionDenied)], Some(E::PermissionDenied)),
            ("a bug", WRITE, vec![refused(E::Internal)], Some(E::UnknownOutcome)),
            ("a bug in a read", CallKind::Read, vec![refused(E::Internal)], Some(E::Internal)),
            ("session refused", WRITE, vec![session_refused()], None),
            (
                "timed out, session refused",
                WRITE,
                vec![Attempt::TimedOut, session_refused()],
                Some(E::UnknownOutcome),
            ),
            (
                "unknown on the server, session refused",
                WRITE,
                vec![refused(E::UnknownOutcome), session_refused()],
                Some(E::UnknownOutcome),
            ),
            ("refused attempts, session refused", WRITE, vec![refused(E::NotReady), session_refused()], None),
            ("every session refused", WRITE, vec![session_refused(); 4], Some(E::Unavailable)),
            ("lost, not JSON", WRITE, vec![lost(), refused(E::NotJson)], Some(E::NotJson)),
            ("condition", WRITE_UNREMEMBERED, vec![refused(E::ConditionFailed)], Some(E::ConditionFailed)),
            (
                "lost, version differs",
                WRITE,
                vec![lost(), refused(E::ConditionFailed)],
                Some(E::ConditionFailed),
            ),
            (
                "lost, not remembered",
                WRITE_UNREMEMBERED,
                vec![lost(), refused(E::ConditionFailed)],
                Some(E::UnknownOutcome),
            ),
        ];
        for (name, kind, attempts, end) in cases {
            assert_eq!(ends_as(kind, &attempts), end, "{name}");
        }
    }

    #[test]
    fn first_redirects_have_no_backoff() {
        let mut pauses = Vec::new();
        let mut call = Call::new(CallKind::Read, RetryPolicy::default(), Timestamp(0), 60_000);
        for _ in 0..8 {
            let Next::Retry(retry) = call.failed(redirect(), Timestamp(1), 0) else { panic!("time is left") };
            pauses.push((retry.pause_ms > 0, retry.is_charged));
        }
        let (at_once, later) = ((false, false), (true, true));
        assert_eq!(pauses, [at_once, at_once, at_once, later, at_once, at_once, at_once, later]);
    }

    #[test]
    fn request_to_a_moving_range_is_retried_promptly_with_a_new_map() {
        for code in [ErrorCode::NotLeader, ErrorCode::RangeMoved] {
            let mut call = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 60_000);
            for random in 0..u64::from(BRIEF_PAUSES_MAX) {
                let Next::Retry(retry) = call.failed(refused(code), Timestamp(1), random) else {
                    panic!("time is left")
                };
                assert!(retry.refresh && !retry.is_charged && retry.pause_ms <= 80, "{retry:?}");
            }
            assert!(matches!(
                call.failed(refused(code), Timestamp(1), 0),
                Next::Retry(Retry { is_charged: true, .. })
            ));
        }
    }

    #[test]
    fn write_across_a_shard_split_has_an_unknown_outcome_after_a_lost_response() {
        let end = |attempts: Vec<Attempt>| {
            let mut call = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 60_000);
            attempts.into_iter().for_each(|attempt| drop(call.failed(attempt, Timestamp(1), 0)));
            call.check_route(|| true).err().map(|error| error.code())
        };
        assert_eq!(end(vec![refused(ErrorCode::RangeMoved)]), Some(ErrorCode::RangeMoved));
        assert_eq!(end(vec![lost(), refused(ErrorCode::RangeMoved)]), Some(ErrorCode::UnknownOutcome));
        assert_eq!(end(vec![lost()]), None, "the retry may get the recorded outcome");
    }

    #[test]
    fn large_request_gets_a_longer_attempt_timeout() {
        let call = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 5_000);
        let sizes = [0, 100, 1 << 20, 16 << 20];
        let times = sizes.map(|bytes| call.attempt_ms_of(bytes, Timestamp(0)));
        assert_eq!(times, [Some(2_000), Some(2_000), Some(2_256), Some(5_000)]);
        assert_eq!(call.attempt_ms_of(8 << 20, Timestamp(0)), Some(2_560), "storing it takes 2 s");
        assert_eq!(call.attempt_ms_of(16 << 20, Timestamp(5_000)), None);
    }

    #[test]
    fn long_poll_adds_its_remaining_wait_to_the_timeout() {
        let call = Call::new(CallKind::Read, RetryPolicy::default(), Timestamp(0), 500);
        let call = call.with_wait(30_000, Timestamp(0));
        let times = [0, 20_000, 30_400, 30_500]
            .map(|now| (call.wait_ms(Timestamp(now)), call.attempt_ms(Timestamp(now))));
        assert_eq!(times, [(30_000, Some(500)), (10_000, Some(500)), (0, Some(100)), (0, None)]);
    }

    #[test]
    fn write_that_waits_for_a_lock_until_the_deadline_is_not_applied() {
        let code = ErrorCode::DeadlineExceeded as u32;
        let error = v1::Error { code, contended: true, message: "k is locked".into(), ..Default::default() };
        let waited = Attempt::Refused(ServerError::new(error));
        let mut call = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 4_000).with_add_advice();
        let next = call.failed(waited.clone(), Timestamp(1_800), 0);
        assert!(matches!(next, Next::Retry(Retry { avoid: false, refresh: false, .. })), "{next:?}");
        let Next::Fail(Error::Unavailable(detail)) = call.failed(waited, Timestamp(3_600), 0) else {
            panic!("too little time is left for another wait")
        };
        assert!(detail.message.starts_with(&format!("k is locked; {ADD_ADVICE}")), "{detail}");
    }

    #[test]
    fn rate_limit_is_awaited_and_never_hides_an_earlier_attempt() {
        let limited = |retry_after_ms| {
            let code = ErrorCode::Overloaded as u32;
            let error = v1::Error { code, rate_limited: true, retry_after_ms, ..Default::default() };
            Attempt::Refused(ServerError::new(error))
        };
        let Next::Retry(retry) = play(WRITE, &[limited(700)]) else { panic!("there is time to wait") };
        assert_eq!((retry.pause_ms, retry.is_charged, retry.avoid), (700, false, false));
        assert_eq!(ends_as(WRITE, &[limited(60_000)]), Some(ErrorCode::RateLimited));
        assert_eq!(ends_as(WRITE, &[lost(), limited(60_000)]), Some(ErrorCode::UnknownOutcome));
    }

    #[test]
    fn backoff_honors_retry_after() {
        let error = v1::Error {
            code: ErrorCode::Overloaded as u32,
            cause: v1::ErrorCause::Capacity.into(),
            retry_after_ms: 700,
            ..Default::default()
        };
        let pause_ms = |now, random| {
            let mut call = Call::new(WRITE, RetryPolicy::default(), Timestamp(0), 10_000);
            match call.failed(Attempt::Refused(ServerError::new(error.clone())), Timestamp(now), random) {
                Next::Retry(retry) => Ok((retry.pause_ms, retry.avoid)),
                Next::Fail(error) => Err(error.code()),
            }
        };
        assert_eq!(
            [0, 350, 351].map(|random| pause_ms(0, random)),
            [700, 1_050, 700].map(|ms| Ok((ms, false)))
        );
        assert_eq!(pause_ms(8_299, 350), Ok((700, false)));
        assert_eq!(pause_ms(8_300, 0), Err(ErrorCode::Overloaded), "too little time would be left");
    }

    #[test]
    fn cause_does_not_depend_on_the_delay() {
        use krita_proto::v1::{Error, ErrorCause as C};
        for (cause, retry_after_ms, is_shed) in [
            (C::Capacity, 10, true),
            (C::Limit, 0, true),
            (C::Conflict, 200, false),
            (C::Unspecified, 200, false),
        ] {
            let code = ErrorCode::Overloaded as u32;
            let error = Error { code, cause: cause.into(), retry_after_ms, ..Default::default() };
            let error = ServerError::new(error);
            assert_eq!([error.is_shed(), error.to_error().is_shed()], [is_shed; 2], "{cause:?}");
        }
    }

    fn any_attempt() -> impl Strategy<Value = Attempt> {
        prop_oneof![
            (1u32..=14).prop_map(|number| refused(ErrorCode::from_number(number))),
            Just(session_refused()),
            Just(redirect()),
            Just(lost()),
            Just(Attempt::TimedOut),
            Just(Attempt::NotSent(Error::new(ErrorCode::Unavailable, "no route"))),
            Just(Attempt::NotSent(Error::new(ErrorCode::Unauthenticated, "who?"))),
        ]
    }

    /// Whether the attempt may have been applied.
    fn may_have_applied(attempt: &Attempt) -> bool {
        match attempt {
            Attempt::Lost(_) | Attempt::TimedOut => true,
            Attempt::NotSent(_) => false,
            Attempt::Refused(error) => {
                error.code == ErrorCode::Internal
                    || (error.code == ErrorCode::UnknownOutcome && !error.session_refused())
            }
        }
    }

    proptest! {
        #[test]
        fn write_that_may_have_been_applied_fails_with_an_unknown_outcome(
            attempts in prop::collection::vec((any_attempt(), 0u64..500), 1..100),
            timeout_ms in 1u64..20_000,
            randoms: u64,
        ) {
            let mut now = Timestamp(0);
            let mut call = Call::new(WRITE_UNREMEMBERED, RetryPolicy::default(), now, timeout_ms);
            let mut ambiguous = false;
            for (attempt, took_ms) in attempts {
                if call.attempt_ms(now).is_none() {
                    break;
                }
                now = now.after(took_ms);
                ambiguous |= may_have_applied(&attempt);
                match call.failed(attempt, now, randoms) {
                    Next::Fail(error) => {
                        prop_assert_eq!(error.code() == ErrorCode::UnknownOutcome, ambiguous, "{}", error);
                        return Ok(());
                    }
                    Next::Retry(retry) => {
                        let is_new_id = retry.new_session_at_ms.is_some();
                        prop_assert!(!(is_new_id && ambiguous), "an ambiguous write got a new request id");
                        now = now.after(retry.pause_ms);
                        prop_assert!(now < call.deadline(), "a pause past the deadline");
                    }
                }
            }
            let end = call.abort(now).code();
            prop_assert_eq!(end == ErrorCode::UnknownOutcome, ambiguous);
        }

        #[test]
        fn retries_are_bounded(attempt in any_attempt(), timeout_ms in 1u64..100_000) {
            let mut now = Timestamp(0);
            let mut call = Call::new(WRITE, RetryPolicy::default(), now, timeout_ms);
            for round in 0.. {
                // Up to three redirects precede each backoff.
                prop_assert!(round <= 4 * (RetryPolicy::default().retries_max + 2));
                match call.failed(attempt.clone(), now, 1) {
                    Next::Fail(_) => break,
                    Next::Retry(retry) => now = now.after(retry.pause_ms),
                }
            }
        }

        #[test]
        fn read_never_fails_with_an_unknown_outcome(
            attempts in prop::collection::vec(any_attempt(), 1..100)
        ) {
            let mut call = Call::new(CallKind::Read, RetryPolicy::default(), Timestamp(0), 1_000_000);
            for attempt in attempts {
                if let Next::Fail(error) = call.failed(attempt, Timestamp(1), 1) {
                    prop_assert_ne!(error.code(), ErrorCode::UnknownOutcome);
                    break;
                }
            }
        }
    }
}
