//! Applies an operation's [`Limits`] to each of its requests, in the same way for every target.

use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use kritaclient::RetryPolicy;

use crate::target::{Caller, Fate, Limits, Problem, Reply, Request, Target};

/// Performs a request, with the retries and the cancellation that the caller asks for. `random` supplies the jitter.
pub(super) async fn send(
    target: &impl Target,
    caller: Caller,
    request: Request,
    random: impl Fn() -> u64,
) -> Result<Reply, Problem> {
    // A driver's future is large. The boxes keep its callers from copying it.
    let Some(Limits { cancel_at, may_retry, .. }) = caller.limits else {
        return Box::pin(target.perform(caller, request)).await;
    };
    if !caller.has_time_after(Duration::ZERO) {
        return Err(Problem::refused("DEADLINE_EXCEEDED"));
    }
    let attempts = Box::pin(async {
        let mut pauses = 0;
        loop {
            let problem = match target.perform(caller, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(problem) if request.is_write() => problem,
                Err(problem) => problem.of_read(),
            };
            let Some(advised) = problem.retry_after.filter(|_| may_retry && !problem.is_unknown()) else {
                return Err(problem);
            };
            let pause = advised.max(Duration::from_millis(RetryPolicy::default().pause_ms(pauses, random())));
            if !caller.has_time_after(pause) {
                return Err(problem);
            }
            pauses += 1;
            target.sleep(pause).await;
        }
    });
    let Some(cancel_at) = cancel_at else { return attempts.await };
    match select(attempts, pin!(target.sleep(cancel_at.saturating_duration_since(Instant::now())))).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Err(Problem::new("CANCELED", Fate::Canceled)),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt as _;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Returns its results from last to first, and then never responds. Its sleeps take no time.
    struct Script {
        results: RefCell<Vec<Result<Reply, Problem>>>,
        sleeps: RefCell<Vec<Duration>>,
    }

    impl Target for Script {
        async fn perform(&self, _: Caller, _: Request) -> Result<Reply, Problem> {
            let result = self.results.borrow_mut().pop();
            if let Some(result) = result { result } else { std::future::pending().await }
        }

        async fn sleep(&self, duration: Duration) {
            self.sleeps.borrow_mut().push(duration);
        }
    }

    fn limits() -> Limits {
        Limits { timeout_at: Instant::now() + HOUR * 2, cancel_at: None, may_retry: true }
    }

    fn write(limits: Limits, results: Vec<Result<Reply, Problem>>) -> (Option<Fate>, Vec<Duration>) {
        let script = Script { results: RefCell::new(results), sleeps: RefCell::default() };
        let sent = send(&script, Caller { worker: 0, limits: Some(limits) }, Request::Add(Vec::new()), || 0);
        (sent.now_or_never().unwrap().err().map(|problem| problem.fate), script.sleeps.take())
    }

    #[test]
    fn only_a_rejection_is_retried_and_only_if_the_advised_pause_ends_in_time() {
        let fail_once = |fate, pause| {
            vec![Ok(Reply::Done), Err(Problem { retry_after: Some(pause), ..Problem::new("BUSY", fate) })]
        };
        assert_eq!(write(limits(), fail_once(Fate::Rejected, HOUR)), (None, vec![HOUR]));
        assert_eq!(write(limits(), fail_once(Fate::Rejected, HOUR * 3)), (Some(Fate::Rejected), vec![]));
        assert_eq!(write(limits(), fail_once(Fate::Unknown, HOUR)), (Some(Fate::Unknown), vec![]));
        let once = Limits { may_retry: false, ..limits() };
        assert_eq!(write(once, fail_once(Fate::Rejected, HOUR)), (Some(Fate::Rejected), vec![]));
    }

    #[test]
    fn request_without_a_response_is_canceled() {
        let limits = Limits { cancel_at: Some(Instant::now() + HOUR), ..limits() };
        assert_eq!(write(limits, Vec::new()).0, Some(Fate::Canceled));
    }
}
