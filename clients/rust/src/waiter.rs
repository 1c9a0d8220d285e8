//! Retries a waiting call during an outage, until the caller's time limit if there is one.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::protocol::wait_limit::{PAUSE_MS, RESPONSE_GRACE_MS, WaitLimit};

/// The time limit and the retries of one waiting call.
pub(crate) struct Waiter<'a> {
    client: &'a Client,
    limit: WaitLimit,
    outage: Outage<'a>,
}

impl<'a> Waiter<'a> {
    /// Starts a wait. `key` is a key that the call depends on, and `Duration::MAX` means no limit.
    pub(crate) fn new(client: &'a Client, key: Bytes, limit: Duration) -> Self {
        // The clock truncates to milliseconds, and a wait must not end before its limit.
        let start = client.cluster().now().after(u64::from(!limit.is_zero()));
        Self { client, limit: WaitLimit::new(start, Some(limit)), outage: Outage::new(client, key) }
    }

    /// Returns how much longer the call may wait.
    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_millis(self.limit.remaining_ms(self.client.cluster().now()))
    }

    /// Returns the timeout of a request whose long poll waits for `wait_ms`.
    pub(crate) fn request_timeout(&self, wait_ms: u32) -> Duration {
        let (now, timeout_ms) = (self.client.cluster().now(), self.client.timeout_ms());
        Duration::from_millis(self.limit.request_timeout_ms(now, wait_ms.into(), timeout_ms))
    }

    /// Pauses after a failed request.
    ///
    /// # Errors
    /// Returns `error` if the time limit leaves no time for a retry, or if a retry cannot help.
    pub(crate) async fn pause_after(&mut self, error: Error) -> Result<()> {
        if !error.is_outage() || !self.limit.allows_retry(self.client.cluster().now()) {
            return Err(error);
        }
        let pause = Duration::from_millis(PAUSE_MS);
        if error.code() == ErrorCode::RateLimited && advised_pause(&error, pause) > self.remaining() {
            return Err(error);
        }
        self.outage.pause(error, pause).await
    }
}

/// Logs an outage, and distinguishes it from a cluster that has not been upgraded.
///
/// Both a starting node and a cluster whose feature version is too low respond with `NOT_READY`. Only the latter still
/// serves reads, so a probe read distinguishes them.
pub(crate) struct Outage<'a> {
    client: &'a Client,
    /// The key of the probe read that distinguishes an outage from a cluster that has not been upgraded.
    key: Bytes,
    is_logged: bool,
    /// True if the cluster served the probe read just before the latest request.
    serves_reads: bool,
}

impl<'a> Outage<'a> {
    pub(crate) fn new(client: &'a Client, key: Bytes) -> Self {
        let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key };
        Self { client, key, is_logged: false, serves_reads: false }
    }

    /// Waits for `pause`, or as long as the token's rate or the node's load requires, before a retry.
    ///
    /// # Errors
    /// Returns `error` if the cluster is up but does not support the request.
    pub(crate) async fn pause(&mut self, error: Error, pause: Duration) -> Result<()> {
        if error.code() == ErrorCode::RateLimited {
            tokio::time::sleep(advised_pause(&error, pause)).await;
            return Ok(());
        }
        let pause = if error.code() == ErrorCode::Overloaded { advised_pause(&error, pause) } else { pause };
        let is_not_ready = error.code() == ErrorCode::NotReady;
        if is_not_ready && self.serves_reads {
            return Err(error);
        }
        if !std::mem::replace(&mut self.is_logged, true) {
            tracing::warn!(%error, "the cluster is unavailable; still waiting");
        }
        let probe = async {
            let client = self.client.with_timeout(Duration::from_millis(RESPONSE_GRACE_MS));
            is_not_ready && matches!(client.get(self.key.clone()).await, Ok(_) | Err(Error::Denied(_)))
        };
        // Boxed, so that the futures of successful calls stay small.
        let (serves_reads, ()) = tokio::join!(Box::pin(probe), tokio::time::sleep(pause));
        self.serves_reads = serves_reads;
        Ok(())
    }
}

/// The pause before a failed request is repeated: what the node has advised, but at least `pause_min`.
pub(crate) fn advised_pause(error: &Error, pause_min: Duration) -> Duration {
    error.detail().retry_after.unwrap_or_default().max(pause_min)
}
