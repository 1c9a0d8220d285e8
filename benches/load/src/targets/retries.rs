//! Retries requests over the native protocol. The client library's state machine decides when to retry, so the
//! benchmark behaves like an application: a leader handover adds latency, and only a request that finally fails counts
//! as an error.

use kritaclient::protocol::Timestamp;
use kritaclient::protocol::call::{Attempt, Call, CallKind, Next, Retry};
use kritaclient::protocol::message::{Response, ServerError};
use kritaclient::{Error, ErrorCode, RetryPolicy};

use super::native::timeout_ms;
use crate::target::{Caller, Problem};

/// The server's response or error. The outer error says why the server returned neither.
pub(super) type Outcome = Result<Result<Response, ServerError>, Problem>;

/// The next step after an attempt.
#[derive(PartialEq, Debug)]
pub(super) enum Step {
    /// The request has ended with this outcome.
    Done(Outcome),
    /// Send the request again.
    Retry(Retry),
}

/// The retry state of one request.
pub(super) struct Retries {
    call: Call,
    may_retry: bool,
}

impl Retries {
    /// Starts a request that has the caller's timeout for all of its attempts.
    pub(super) fn new(kind: CallKind, caller: Caller, now: Timestamp) -> Self {
        let call = Call::new(kind, RetryPolicy::default(), now, timeout_ms(caller));
        Self { call, may_retry: caller.may_retry() }
    }

    /// The server-side timeout of the next attempt. It is never 0, because 0 selects the server's default.
    pub(super) fn remaining_ms(&self, now: Timestamp) -> u32 {
        u32::try_from(self.call.deadline().since(now)).unwrap_or(u32::MAX).max(1)
    }

    /// Fails a request whose keys no longer belong to a single shard; see [`Call::check_route`].
    pub(super) fn check_route(&self, is_divided: impl FnOnce() -> bool) -> Result<(), Problem> {
        self.call.check_route(is_divided).map_err(|error| match error {
            Error::UnknownOutcome(detail) => Problem::unknown(detail.code.name()),
            other => Problem::refused(other.code().name()),
        })
    }

    /// Decides the next step after an attempt with this outcome. `random` supplies the jitter.
    pub(super) fn after(&mut self, outcome: Outcome, now: Timestamp, random: impl FnOnce() -> u64) -> Step {
        let attempt = match &outcome {
            Ok(Ok(_)) => return Step::Done(outcome),
            Ok(Err(error)) if !self.may_retry && !is_redirect(error) => return Step::Done(outcome),
            Err(_) if !self.may_retry => return Step::Done(outcome),
            Ok(Err(error)) => Attempt::Refused(error.clone()),
            Err(problem) if problem.is_unknown() => Attempt::Lost(problem.name.clone()),
            Err(problem) => Attempt::NotSent(Error::new(ErrorCode::Unavailable, problem.name.clone())),
        };
        match self.call.failed(attempt, now, random()) {
            Next::Retry(retry) => Step::Retry(retry),
            // An earlier attempt may have been applied, whatever the last one returned.
            Next::Fail(Error::UnknownOutcome(detail)) => {
                Step::Done(Err(Problem::unknown(detail.code.name())))
            }
            Next::Fail(_) => Step::Done(outcome),
        }
    }
}

/// Whether the request only needs another shard, node or session.
fn is_redirect(error: &ServerError) -> bool {
    matches!(error.code, ErrorCode::NotLeader | ErrorCode::RangeMoved) || error.session_refused()
}

#[cfg(test)]
mod tests {
    use krita_proto::v1;

    use super::*;

    const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };

    fn refused(code: ErrorCode) -> ServerError {
        ServerError::new(v1::Error { code: code as u32, ..Default::default() })
    }

    #[test]
    fn request_is_retried_during_a_leader_handover_until_its_deadline() {
        let mut retries = Retries::new(WRITE, Caller::patient(0), Timestamp(0));
        for code in [ErrorCode::NotLeader, ErrorCode::Unavailable] {
            assert!(matches!(retries.after(Ok(Err(refused(code))), Timestamp(1), || 0), Step::Retry(_)));
        }
        let last = Ok(Err(refused(ErrorCode::NotLeader)));
        assert_eq!(retries.after(last.clone(), Timestamp(60_000), || 0), Step::Done(last));
    }

    #[test]
    fn caller_without_retries_follows_only_redirects() {
        let mut retries =
            Retries { may_retry: false, ..Retries::new(WRITE, Caller::patient(0), Timestamp(0)) };
        assert!(matches!(
            retries.after(Ok(Err(refused(ErrorCode::NotLeader))), Timestamp(1), || 0),
            Step::Retry(_)
        ));
        let rejected = Ok(Err(refused(ErrorCode::Overloaded)));
        assert_eq!(retries.after(rejected.clone(), Timestamp(1), || 0), Step::Done(rejected));
    }

    #[test]
    fn failed_condition_is_not_retried() {
        let failed = Ok(Err(refused(ErrorCode::ConditionFailed)));
        assert_eq!(
            Retries::new(WRITE, Caller::patient(0), Timestamp(0)).after(failed.clone(), Timestamp(1), || 0),
            Step::Done(failed)
        );
    }

    #[test]
    fn write_outcome_stays_unknown_if_its_retry_is_refused() {
        let mut retries = Retries::new(WRITE, Caller::patient(0), Timestamp(0));
        assert!(matches!(retries.after(Err(Problem::unknown("LOST")), Timestamp(1), || 0), Step::Retry(_)));
        let last = retries.after(Ok(Err(refused(ErrorCode::Unavailable))), Timestamp(60_000), || 0);
        assert_eq!(last, Step::Done(Err(Problem::unknown("UNKNOWN_OUTCOME"))));
    }
}
