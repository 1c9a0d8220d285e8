//! Staggered concurrent attempts, as in Happy Eyeballs (RFC 8305). Each candidate gets a head start before the next is
//! also tried, so an unresponsive one causes only a short delay.

use std::future::Future;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

/// The head start that RFC 8305 recommends.
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the first successful result. The next candidate starts when an attempt fails or the head start has passed. A
/// success cancels the remaining attempts.
///
/// # Errors
/// All attempts failed. The errors are in order of arrival, and empty if there were no candidates.
pub(crate) async fn first_success<W, R, E, F>(
    candidates: Vec<W>,
    head_start: Duration,
    attempt: impl Fn(W) -> F,
) -> Result<R, Vec<E>>
where
    R: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<R, E>> + Send + 'static,
{
    let mut attempts = JoinSet::new();
    let mut untried = candidates.into_iter();
    let mut errors = Vec::new();
    loop {
        match untried.next() {
            Some(candidate) => {
                attempts.spawn(attempt(candidate));
            }
            None if attempts.is_empty() => return Err(errors),
            None => {}
        }
        let delay = if untried.len() > 0 { head_start } else { Duration::MAX };
        match timeout(delay, attempts.join_next()).await {
            Ok(Some(Ok(Ok(success)))) => return Ok(success),
            Ok(Some(Ok(Err(error)))) => errors.push(error),
            Ok(Some(Err(failure))) => std::panic::resume_unwind(failure.into_panic()),
            // No attempt is running, or the head start has passed: start the next candidate.
            Ok(None) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// A candidate's delay in milliseconds (`None` if it never responds), and its result.
    type Candidate = (Option<u64>, Result<&'static str, &'static str>);

    /// Returns the result of racing the candidates, and the elapsed milliseconds.
    async fn outcome(candidates: &[Candidate]) -> (Result<&'static str, Vec<&'static str>>, u128) {
        let began = Instant::now();
        let ended = first_success(candidates.to_vec(), HEAD_START, |(after_ms, result)| async move {
            match after_ms {
                Some(after_ms) => sleep(Duration::from_millis(after_ms)).await,
                None => std::future::pending().await,
            }
            result
        });
        (ended.await, began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn silent_candidate_delays_others_only_by_its_head_start() {
        let silent = (None, Err("silent"));
        let answers = (Some(10), Ok("answers"));
        assert_eq!(outcome(&[silent, answers]).await, (Ok("answers"), 260));
        assert_eq!(outcome(&[silent, silent, answers]).await, (Ok("answers"), 510));
        assert_eq!(
            outcome(&[(Some(300), Ok("slow")), silent]).await,
            (Ok("slow"), 300),
            "a slow attempt is not canceled"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failure_starts_the_next_candidate_immediately() {
        let fails = |after_ms, why| (Some(after_ms), Err(why));
        assert_eq!(outcome(&[fails(10, "refused"), (Some(10), Ok("answers"))]).await, (Ok("answers"), 20));
        assert_eq!(outcome(&[fails(400, "late"), fails(10, "soon")]).await, (Err(vec!["soon", "late"]), 400));
        assert_eq!(outcome(&[]).await, (Err(Vec::new()), 0));
    }
}
