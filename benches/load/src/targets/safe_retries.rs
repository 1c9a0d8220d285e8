//! Safe retries over REST and gRPC: each worker has a session, and resends a write under the same request id.

use std::cell::Cell;
use std::time::{Duration, Instant};

use krita_proto::v1;

use super::ClientSettings;
use crate::Failure;
use crate::target::{Caller, Fate, Problem};

/// A write may register its session for this long after the write was sent. This exceeds the request timeout, and is
/// below the node's limit of 30 s.
const REGISTRATION_MS: u64 = 15_000;

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A failed attempt.
pub(super) struct Failed {
    pub(super) problem: Problem,
    pub(super) is_retryable: bool,
}

/// The sessions of one thread's workers.
pub(super) struct SafeRetries {
    /// Worker `n` has the session `first_session + n`.
    first_session: u64,
    /// The sequence counter. All sessions can share it, because a session's numbers must increase but may have gaps.
    sequence: Cell<u64>,
    log_time: (u64, Instant),
}

impl SafeRetries {
    pub(super) fn new(settings: &ClientSettings) -> Result<Self, Failure> {
        let random = getrandom::u64()?;
        Ok(Self { first_session: (random >> 1) + 1, sequence: Cell::new(0), log_time: settings.log_time })
    }

    /// An idempotency key that no other request uses.
    pub(super) fn new_key(&self) -> String {
        self.sequence.update(|sequence| sequence + 1);
        format!("{:x}-{}", self.first_session, self.sequence.get())
    }

    /// Sends a write until it has a final outcome. The caller's timeout bounds the attempts.
    pub(super) async fn send<T>(
        &self,
        caller: Caller,
        attempt: impl AsyncFn(v1::RequestId) -> Result<T, Failed>,
    ) -> Result<T, Problem> {
        let sequence = self.sequence.get() + 1;
        self.sequence.set(sequence);
        let (log_time_ms, learned_at) = self.log_time;
        let id = v1::RequestId {
            session: self.first_session + u64::from(caller.worker),
            sequence,
            lowest_unacknowledged: sequence,
            // Every write may register the session, because any write can be the session's first on its shard.
            register_until_ms: log_time_ms + learned_at.elapsed().as_millis() as u64 + REGISTRATION_MS,
            coordinate_by_key: true,
            separable: false,
        };
        let mut is_unknown = false;
        loop {
            let Failed { problem, is_retryable } = match attempt(id).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            is_unknown |= problem.is_unknown();
            let pause = problem.retry_after.unwrap_or_default().max(RETRY_PAUSE);
            if !(is_retryable && caller.may_retry() && caller.has_time_after(pause)) {
                return Err(Problem::new(
                    problem.name,
                    if is_unknown { Fate::Unknown } else { problem.fate },
                ));
            }
            tokio::time::sleep(pause).await;
        }
    }
}
