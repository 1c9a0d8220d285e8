//! Keeps the attempts that a call has abandoned from taking effect after the call has succeeded.
//!
//! A write needs nothing here, because all its attempts have one request id. The exceptions are:
//!
//! | Request | An abandoned attempt is harmless because |
//! |---|---|
//! | A change of the cluster metadata | All attempts have one change id ([`ChangeAttempts`]) |
//! | An acquire that was not granted | That leaves no record, so the call settles its request id |
//! | A receive | It has a deadline. The call ends, so that its caller can withdraw the receive |
//! | A shard order or a backup step | It has a deadline, and the retry waits until that has passed |

use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::backup_step::Step;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::shard_order::Action;

use crate::protocol::Timestamp;
use crate::protocol::call::Attempt;
use crate::protocol::message::{Request, Response};

/// The most ids that one change of the cluster metadata tries.
const CHANGE_IDS_MAX: u32 = 4;

/// What a call must do about its latest attempt, if it abandons it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Remedy {
    #[default]
    Nothing,
    Withdraw,
    WaitUntil(Timestamp),
}

impl Remedy {
    /// Gives a request its deadline, if it needs one. The caller waits for this attempt for `limit_ms`. `log_time_ms`
    /// is 0 if it is unknown.
    #[inline]
    pub(super) fn prepare(
        request: &mut Request,
        now: Timestamp,
        limit_ms: u64,
        log_time_ms: impl FnOnce() -> u64,
    ) -> Self {
        let wait = Self::WaitUntil(now.after(limit_ms));
        let (deadline_ms, remedy) = match request {
            Request::ReceiveJobs(it) if it.receive_id != 0 => (&mut it.attempt_deadline_ms, Self::Withdraw),
            Request::ShardOrder(it) if is_unconditional_order(it) => (&mut it.attempt_deadline_ms, wait),
            Request::BackupStep(it) if it.step.as_ref().is_some_and(is_unconditional_step) => {
                (&mut it.attempt_deadline_ms, wait)
            }
            _ => return Self::Nothing,
        };
        let log_time_ms = log_time_ms();
        *deadline_ms = if log_time_ms == 0 { 0 } else { log_time_ms.saturating_add(limit_ms) };
        remedy
    }

    /// What remains to be done after this failure. An attempt that was rejected or never sent needs nothing.
    pub(super) fn after(self, attempt: &Attempt) -> Self {
        match attempt {
            Attempt::Lost(_) | Attempt::TimedOut => self,
            // The node that has responded may have forwarded the request.
            Attempt::Refused(error)
                if matches!(error.code, ErrorCode::UnknownOutcome | ErrorCode::DeadlineExceeded) =>
            {
                self
            }
            Attempt::Refused(_) | Attempt::NotSent(_) => Self::Nothing,
        }
    }
}

/// The other orders name the configuration that they change.
fn is_unconditional_order(order: &v1::ShardOrder) -> bool {
    matches!(order.action, Some(Action::TransferLeader(_)))
        || order.drop_lost.is_some_and(|digest| digest != 0)
}

fn is_unconditional_step(step: &Step) -> bool {
    match step {
        Step::DeleteRecords(_) | Step::Restore(_) | Step::RecordSlices(_) | Step::Mirror(_) => true,
        // A later restore may have deleted the records. They would then answer retries whose writes it lacks.
        Step::WriteRecords(_) => true,
        // A fence only rises, and the standby record has a revision.
        Step::Fence(_) | Step::Standby(_) => false,
        Step::ReadRecords(_) | Step::ReadState(_) | Step::ReadLeases(_) => false,
    }
}

/// The request that keeps every attempt of an acquire from being granted later.
pub(super) fn settlement(acquire: &v1::Acquire) -> Request {
    Request::Settle(v1::Settle {
        key: acquire.key.clone(),
        request_id: acquire.request_id,
        ..Default::default()
    })
}

/// The reply to an acquire that has been settled. `refusal` is that of its last attempt.
pub(super) fn settled(refusal: v1::AcquireReply, reply: &v1::SettleReply) -> Response {
    let granted = v1::AcquireReply { acquired: true, version: reply.version, ticket: 0, ..refusal };
    Response::Acquire(if reply.applied { granted } else { refusal })
}

/// The id that the attempts of one change of the cluster metadata share.
#[derive(Clone, Debug)]
pub struct ChangeAttempts {
    change: Change,
    id: v1::ChangeId,
    ids: u32,
    may_be_applied: bool,
}

impl ChangeAttempts {
    /// `time_ms` is the log time, or else the wall clock. `random` must be 64 unpredictable bits.
    pub fn new(change: Change, time_ms: u64, random: u64) -> Self {
        Self { change, id: v1::ChangeId { time_ms, random }, ids: 1, may_be_applied: false }
    }

    /// The next attempt.
    pub fn request(&self, timeout_ms: u32) -> Request {
        Request::ClusterChange(v1::ClusterChange {
            change: Some(self.change.clone()),
            timeout_ms,
            id: Some(self.id),
        })
    }

    /// Records an attempt that was sent, but got no response.
    pub fn abandon(&mut self) {
        self.may_be_applied = true;
    }

    /// Whether an attempt was abandoned.
    pub fn may_be_applied(&self) -> bool {
        self.may_be_applied
    }

    /// Takes a new id, after the cluster has rejected the time in this one and named a valid time. Returns false if
    /// that could apply the change twice, or has not helped before.
    pub fn renew(&mut self, time_ms: u64) -> bool {
        let may_renew = !self.may_be_applied && self.ids < CHANGE_IDS_MAX;
        if may_renew {
            (self.id.time_ms, self.ids) = (time_ms, self.ids + 1);
        }
        may_renew
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::v1;

    use super::*;
    use crate::protocol::call::{Call, CallKind, Next};
    use crate::protocol::message::ServerError;
    use crate::protocol::retry::RetryPolicy;

    fn call(kind: CallKind) -> Call {
        Call::new(kind, RetryPolicy::default(), Timestamp(0), 10_000)
    }

    fn lost() -> Attempt {
        Attempt::Lost("reset".to_owned())
    }

    #[test]
    fn change_keeps_its_id_once_an_attempt_is_abandoned() {
        let mut attempts = ChangeAttempts::new(Change::Drain(1), 5, 7);
        let first = attempts.request(0);
        assert!(attempts.renew(9) && attempts.request(0) != first);
        let second = attempts.request(0);
        attempts.abandon();
        assert!(!attempts.renew(11) && attempts.request(0) == second);
    }

    #[test]
    fn retry_of_a_leader_transfer_waits_for_the_deadline_of_a_lost_attempt() {
        let order = v1::ShardOrder { action: Some(Action::TransferLeader(3)), ..Default::default() };
        let (mut call, mut request) = (call(CallKind::Read), Request::ShardOrder(order));
        call.prepare(&mut request, Timestamp(0), 2_000, || 50_000);
        assert!(matches!(request, Request::ShardOrder(order) if order.attempt_deadline_ms == 52_000));
        assert!(
            matches!(call.failed(lost(), Timestamp(500), 0), Next::Retry(retry) if retry.pause_ms == 1_500)
        );
    }

    #[test]
    fn attempt_that_arrived_after_its_deadline_gets_a_longer_retry() {
        let mut call = call(CallKind::Read);
        let first_ms = call.attempt_ms(Timestamp(0)).unwrap();
        let late = v1::Error { code: ErrorCode::Unavailable as u32, log_time_ms: 7, ..Default::default() };
        assert!(matches!(
            call.failed(Attempt::Refused(ServerError::new(late)), Timestamp(0), 0),
            Next::Retry(_)
        ));
        assert_eq!(call.attempt_ms(Timestamp(0)), Some(2 * first_ms));
    }

    #[test]
    fn acquire_that_is_refused_after_a_lost_attempt_is_settled() {
        let refusal = Response::Acquire(v1::AcquireReply { ticket: 4, ..Default::default() });
        for applied in [false, true] {
            let mut call = call(CallKind::Write { condition_is_remembered: true });
            let mut request = Request::Acquire(v1::Acquire::default());
            assert_eq!(call.conclude(&mut request, refusal.clone(), Timestamp(0)), Some(refusal.clone()));
            assert!(matches!(call.failed(lost(), Timestamp(0), 0), Next::Retry(_)));
            assert_eq!(call.conclude(&mut request, refusal.clone(), Timestamp(9)), None);
            call.prepare(&mut request, Timestamp(9), 2_000, || 0);
            assert!(matches!(&request, Request::Settle(settle) if settle.age_ms == 9));
            let reply = Response::Settle(v1::SettleReply { applied, version: 7, ..Default::default() });
            let Some(Response::Acquire(reply)) = call.conclude(&mut request, reply, Timestamp(10)) else {
                panic!("the call has ended");
            };
            assert_eq!(
                (reply.acquired, reply.version, reply.ticket),
                if applied { (true, 7, 0) } else { (false, 0, 4) }
            );
        }
    }
}
