//! Scenarios for a waiter and a holder. Each test scripts the cluster's responses.

use krita_proto::error::ErrorCode;
use proptest::prelude::*;

use super::*;
use crate::error::{Error, Result};
use crate::protocol::Timestamp;
use crate::protocol::message::Response;

const TTL_MS: u64 = 6_000;

fn waiter(wait_ms: Option<u64>) -> Acquisition {
    let options = LockOptions { wait: wait_ms.map(Duration::from_millis), ..options(TTL_MS) };
    Acquisition::new("lock".into(), &options, Timestamp(0), 10_000).unwrap()
}

fn options(ttl_ms: u64) -> LockOptions {
    LockOptions::new(Duration::from_millis(ttl_ms))
}

fn describe(request: LockRequest) -> String {
    match request.into_request(1).1 {
        Request::Acquire(acquire) => format!("acquire wait={} ticket={}", acquire.wait_ms, acquire.ticket),
        Request::Batch(_) => "renew".to_owned(),
        Request::Delete(_) => "release".to_owned(),
        other => panic!("unexpected request {other:?}"),
    }
}

fn step(waiter: &mut Acquisition, now: u64) -> String {
    match waiter.step(Timestamp(now)) {
        AcquireStep::Send(request) => describe(request),
        AcquireStep::Settle(_) => "settle".to_owned(),
        AcquireStep::Sleep(milliseconds) => format!("sleep {milliseconds}"),
        AcquireStep::Done(Ok(Some(lease))) => format!("{} until {}", lease.version(), lease.valid_until().0),
        AcquireStep::Done(Ok(None)) => "timed out".to_owned(),
        AcquireStep::Done(Err(error)) => error.code().to_string(),
    }
}

/// Expects a request at `sent`, and responds to it at `received`.
#[track_caller]
fn exchange(waiter: &mut Acquisition, sent: u64, expected: &str, received: u64, response: Result<Response>) {
    assert_eq!(step(waiter, sent), expected);
    waiter.received(response, Timestamp(received));
}

/// A waiter that has ticket 3.
fn queued(wait_ms: Option<u64>) -> Acquisition {
    let mut waiter = waiter(wait_ms);
    exchange(&mut waiter, 0, "acquire wait=0 ticket=0", 0, busy());
    waiter
}

const FIRST: &str = "acquire wait=0 ticket=0";
const POLL: &str = "acquire wait=2000 ticket=3";

fn busy() -> Result<Response> {
    Ok(Response::Acquire(v1::AcquireReply { ticket: 3, ..Default::default() }))
}

fn granted() -> Result<Response> {
    Ok(Response::Acquire(v1::AcquireReply { acquired: true, version: 7, ..Default::default() }))
}

fn renewed() -> Result<Response> {
    Ok(Response::Batch(v1::BatchReply::default()))
}

fn failed<T>(code: ErrorCode) -> Result<T> {
    Err(Error::new(code, "scripted"))
}

fn holder() -> Lease {
    Lease::new("lock".into(), 7, TTL_MS, Timestamp(0))
}

#[track_caller]
fn renew(lease: &mut Lease, sent: u64, received: u64, response: Result<Response>) {
    assert!(matches!(lease.step(Timestamp(sent)), LeaseStep::Renew(_)));
    lease.renewed(response, Timestamp(received));
}

#[test]
fn invalid_options_are_rejected() {
    for options in [options(0), options(99), options(86_400_001), options(100).value(vec![0; 513])] {
        let error = Acquisition::new("lock".into(), &options, Timestamp(0), 1).unwrap_err();
        assert!(matches!(error, Error::InvalidRequest(_)), "{options:?}");
    }
}

#[test]
fn grant_is_valid_from_when_the_request_was_sent() {
    let mut waiter = queued(None);
    exchange(&mut waiter, 1_000, POLL, 2_900, granted());
    assert_eq!(step(&mut waiter, 2_900), "7 until 6399");
}

#[test]
fn late_grant_is_renewed_before_use() {
    let mut waiter = queued(None);
    exchange(&mut waiter, 0, POLL, 9_000, granted());
    exchange(&mut waiter, 9_000, "renew", 9_010, renewed());
    assert_eq!(step(&mut waiter, 9_010), "7 until 14399");
}

#[test]
fn waiter_queues_again_if_its_late_grant_has_expired() {
    let mut waiter = queued(None);
    exchange(&mut waiter, 0, POLL, 9_000, granted());
    exchange(&mut waiter, 9_000, "renew", 9_010, failed(ErrorCode::ConditionFailed));
    assert_eq!(step(&mut waiter, 9_010), "acquire wait=2000 ticket=0");
}

#[test]
fn grant_that_cannot_be_renewed_in_time_is_released() {
    let mut waiter = waiter(None);
    for start in [0, 10_000, 20_000] {
        exchange(&mut waiter, start, FIRST, start + 4_000, granted());
        exchange(&mut waiter, start + 4_000, "renew", start + 8_000, renewed());
        exchange(&mut waiter, start + 8_000, "release", start + 8_010, renewed());
    }
    assert_eq!(step(&mut waiter, 28_010), "DEADLINE_EXCEEDED");
}

#[test]
fn lock_wait_ends_at_its_time_limit() {
    assert_eq!(step(&mut queued(Some(0)), 0), "timed out");
    let mut waiter = queued(Some(2_500));
    exchange(&mut waiter, 0, POLL, 2_000, busy());
    exchange(&mut waiter, 2_000, "acquire wait=500 ticket=3", 2_500, busy());
    assert_eq!(step(&mut waiter, 2_500), "timed out");
}

#[test]
fn wait_limit_bounds_request_timeouts_during_an_outage() {
    for (mut waiter, timeout_ms) in
        [(waiter(Some(0)), 1_500), (waiter(Some(1_000)), 1_000), (queued(Some(1_000)), 500)]
    {
        let AcquireStep::Send(request) = waiter.step(Timestamp(0)) else { panic!("it sends an acquire") };
        assert_eq!(request.timeout_ms, timeout_ms);
        let end = Timestamp(timeout_ms.max(1_000) - 1);
        waiter.received(failed(ErrorCode::UnknownOutcome), end);
        assert_eq!((step(&mut waiter, end.0), waiter.unresolved().len()), ("UNKNOWN_OUTCOME".to_owned(), 1));
    }
}

#[test]
fn waiter_recovers_a_lease_that_was_granted_before_an_outage() {
    let mut waiter = waiter(None);
    exchange(&mut waiter, 0, FIRST, 10_000, failed(ErrorCode::UnknownOutcome));
    waiter.resolved(failed(ErrorCode::UnknownOutcome), Timestamp(20_000));
    exchange(&mut waiter, 21_000, FIRST, 22_000, busy());
    assert_eq!(step(&mut waiter, 22_000), "settle");
    waiter.resolved(Ok(Some(7)), Timestamp(22_000));
    exchange(&mut waiter, 22_000, "renew", 23_000, failed(ErrorCode::Unavailable));
    exchange(&mut waiter, 24_000, "renew", 24_010, renewed());
    assert_eq!(step(&mut waiter, 24_010), "7 until 29399");
}

#[test]
fn waiter_without_a_time_limit_keeps_waiting_through_an_outage() {
    let mut new = waiter(None);
    exchange(&mut new, 0, FIRST, 10_000, failed(ErrorCode::Unavailable));
    exchange(&mut new, 10_250, FIRST, 10_260, failed(ErrorCode::ResourceExhausted));
    assert_eq!(step(&mut new, 10_260), "RESOURCE_EXHAUSTED");

    let mut waiter = queued(None);
    exchange(&mut waiter, 0, POLL, 12_000, failed(ErrorCode::Unavailable));
    assert_eq!(step(&mut waiter, 12_000), "sleep 250");
    exchange(&mut waiter, 12_250, POLL, 12_260, failed(ErrorCode::Unauthenticated));
    assert_eq!(step(&mut waiter, 12_260), "UNAUTHENTICATED");
}

#[test]
fn waiter_resolves_an_acquire_with_an_unknown_outcome() {
    let outcomes = [(Ok(Some(7)), "renew"), (Ok(None), POLL), (failed(ErrorCode::UnknownOutcome), POLL)];
    for (outcome, next) in outcomes {
        let mut waiter = queued(None);
        exchange(&mut waiter, 0, POLL, 12_000, failed(ErrorCode::UnknownOutcome));
        assert_eq!(step(&mut waiter, 12_000), "settle");
        waiter.resolved(outcome, Timestamp(12_000));
        assert_eq!(step(&mut waiter, 13_000), next);
    }
}

#[test]
fn canceled_waiter_returns_its_lease_so_that_it_can_be_released() {
    let mut idle = queued(None);
    idle.cancel();
    assert_eq!(step(&mut idle, 0), "timed out");

    let mut waiter = queued(None);
    exchange(&mut waiter, 0, POLL, 100, granted());
    waiter.cancel();
    assert_eq!(step(&mut waiter, 100), "7 until 5399");
}

#[test]
fn renewed_ttl_starts_when_the_renewal_was_sent() {
    let mut lease = holder();
    assert_eq!(lease.step(Timestamp(500)), LeaseStep::Sleep(1_000));
    renew(&mut lease, 2_000, 3_900, renewed());
    assert_eq!(lease.valid_until(), Timestamp(7_399));
}

#[test]
fn lease_stays_lost_after_a_late_renewal() {
    let mut lease = holder();
    renew(&mut lease, 5_000, 6_000, renewed());
    assert!(matches!(lease.step(Timestamp(6_000)), LeaseStep::Lost(Error::LockLost { .. })));
    assert_eq!(describe(lease.release(1_000)), "release");
}

#[test]
fn failed_renewal_does_not_extend_the_lease() {
    let mut lease = holder();
    renew(&mut lease, 2_000, 4_000, failed(ErrorCode::UnknownOutcome));
    assert_eq!(lease.step(Timestamp(4_000)), LeaseStep::Sleep(250));
    renew(&mut lease, 4_250, 4_260, failed(ErrorCode::Unavailable));
    assert_eq!(lease.remaining_ms(Timestamp(5_398)), Ok(1));
    assert!(lease.remaining_ms(Timestamp(5_399)).is_err());
}

#[test]
fn deleted_lease_is_lost_at_once() {
    let mut lease = holder();
    renew(&mut lease, 2_000, 2_010, failed(ErrorCode::ConditionFailed));
    assert!(lease.remaining_ms(Timestamp(2_010)).is_err());
}

#[test]
fn release_reports_that_the_lease_was_lost() {
    let release = |sent, received, response| {
        let mut lease = holder();
        lease.loss(Timestamp(sent));
        lease.release(1_000);
        let result = lease.released(response, Timestamp(received)).map_err(|error| error.code());
        let loss = lease.loss(Timestamp(60_000)).map(|error| error.detail().message.clone());
        (result, loss.unwrap_or_default().replace("the lock \"lock\" is no longer held: ", ""))
    };
    let (deleted, down) = (|| failed(ErrorCode::ConditionFailed), || failed(ErrorCode::Unavailable));
    assert_eq!(release(100, 110, renewed()), (Ok(true), String::new()));
    assert_eq!(release(100, 110, down()), (Err(ErrorCode::Unavailable), String::new()));
    assert_eq!(release(100, 110, deleted()), (Ok(false), "its key was deleted or overwritten".into()));
    assert_eq!(release(100, 6_000, deleted()), (Ok(true), String::new()));
    for response in [renewed(), deleted(), down()] {
        assert_eq!(release(5_400, 5_410, response), (Ok(false), "it was not renewed within its TTL".into()));
    }
}

proptest! {
    #[test]
    fn lease_expires_for_the_holder_before_it_expires_on_the_shard(
        renewals in prop::collection::vec((0u64..4_000, 0u64..4_000, any::<bool>(), any::<bool>()), 1..50),
    ) {
        let (mut lease, mut now, mut expires_at) = (holder(), Timestamp(0), Timestamp(TTL_MS));
        for (request_ms, response_ms, is_applied, is_answered) in renewals {
            match lease.step(now) {
                LeaseStep::Lost(_) => break,
                LeaseStep::Sleep(milliseconds) => now = now.after(milliseconds),
                LeaseStep::Renew(_) => {
                    now = now.after(request_ms);
                    let is_applied = is_applied && now < expires_at;
                    expires_at = if is_applied { now.after(TTL_MS) } else { expires_at };
                    now = now.after(response_ms);
                    let is_confirmed = is_applied && is_answered;
                    lease.renewed(if is_confirmed { renewed() } else { failed(ErrorCode::Unavailable) }, now);
                }
            }
            prop_assert!(lease.valid_until() < expires_at);
        }
    }
}
