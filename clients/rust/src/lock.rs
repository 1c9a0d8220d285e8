//! Distributed locks on tokio. The state machine is in [`crate::protocol::lock`].
//!
//! One task acquires a lock. It does not depend on the caller's future, so a grant that arrives after the caller was
//! canceled or timed out is released instead of being left to expire. Further tasks renew and release the lock.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::{AbortHandle, JoinHandle};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::lifetime::{Lifetime, joined, shutting_down};
use crate::protocol::Timestamp;
use crate::protocol::lock::{AcquireStep, Acquisition, Lease, LeaseStep, LockOptions, LockRequest};
use crate::protocol::message::{Request, Response};
use crate::waiter::Outage;

/// The longest sleep of a lock holder. Timers stop while the machine is suspended, but the lease still expires.
const SLEEP_MS_MAX: u64 = 1_000;

/// The caller stops waiting this long after its limit, so that the last request's own error normally arrives first.
const END_GRACE_MS: u64 = 100;

/// The total time and the retry interval for resolving an acquire after its caller has stopped waiting.
const RESOLVE_MS_MAX: u64 = 60_000;
const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// A lock that was granted; see [`Client::lock`]. A background task renews it, even if the [`Client`] is dropped.
///
/// Dropping it releases the lock in the background. Call [`Lock::release`] before the runtime shuts down, or the lock
/// stays held until its TTL has passed. Only `release` can return an error if the lock had been lost.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    fence: Fence,
    client: Client,
    /// The runtime that renews the lock. It also sends the release, even if another thread drops the lock.
    runtime: Handle,
    /// `None` once the release has begun.
    renewal: Option<AbortHandle>,
}

/// A handle to a lock, for checking it and for fencing transactions. It is cheap to clone, and does not keep the lock
/// held.
#[derive(Clone, Debug)]
pub struct Fence {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    lease: Mutex<Lease>,
    /// Notified when the lease has ended for any reason other than its timeout.
    ended: Notify,
    lifetime: Lifetime,
}

impl Client {
    /// Waits for the lock on `key`, in the order of arrival, and renews it in the background. If the holder stops
    /// renewing, because it died or was cut off, the next waiter gets the lock after `ttl`.
    ///
    /// A lock can be lost at any time, for example during a long pause of the process. Use
    /// [`Client::transact_fenced`] for writes that must happen only while it is held. Locks are not reentrant.
    ///
    /// ```no_run
    /// # async fn lead(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// let lock = client.lock("leader", std::time::Duration::from_secs(5)).await?;
    /// client.transact_fenced(lock.fence(), async |t| Ok(t.add("rounds", 1))).await?;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// This method is cancel safe. It waits through any outage of the cluster.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] unless `ttl` is between 100 ms and 24 hours. [`Error::Unavailable`] if the client is
    /// closed, or the cluster does not support locks yet.
    pub async fn lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Lock> {
        let lock = self.lock_with(key, LockOptions::new(ttl)).await?;
        Ok(lock.expect("a wait without a limit does not time out"))
    }

    /// Like [`Client::lock`], but returns `None` instead of waiting.
    pub async fn try_lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Option<Lock>> {
        self.lock_with(key, LockOptions::new(ttl).wait(Duration::ZERO)).await
    }

    /// Like [`Client::lock`], with options. Returns `None` if the lock was not granted within [`LockOptions::wait`].
    ///
    /// # Errors
    /// Those of [`Client::lock`]. If an outage lasts beyond the wait, also [`Error::Unavailable`] or
    /// [`Error::UnknownOutcome`]. The caller does not hold the lock then: a late grant is released, or expires.
    pub async fn lock_with(&self, key: impl Into<Bytes>, options: LockOptions) -> Result<Option<Lock>> {
        let key = key.into();
        let acquisition = Acquisition::new(key.clone(), &options, now(), self.timeout_ms())?;
        let limit = Duration::from_millis(acquisition.end().after(END_GRACE_MS).since(now()));
        let wait = async {
            let (caller, granted) = oneshot::channel();
            let acquire = run(self.clone(), key, acquisition, caller);
            tokio::spawn(self.cluster().options.trace_source.inherit(acquire));
            tokio::time::timeout(limit, granted)
                .await
                .map_err(|_| unconfirmed())?
                .map_err(|_| shutting_down())?
        };
        self.cluster().lifetime.until_closed(wait).await
    }
}

impl Lock {
    fn new(client: Client, lease: Lease) -> Self {
        let lifetime = client.cluster().lifetime.clone();
        let fence =
            Fence { shared: Arc::new(Shared { lease: Mutex::new(lease), ended: Notify::new(), lifetime }) };
        let renewal = tokio::spawn(renew(client.clone(), fence.clone())).abort_handle();
        Self { fence, client, runtime: Handle::current(), renewal: Some(renewal) }
    }

    /// Returns the handle to pass to [`Client::transact_fenced`] or to other tasks. The handle provides the fencing
    /// number.
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// See [`Fence::is_held`].
    pub fn is_held(&self) -> bool {
        self.fence.is_held()
    }

    /// See [`Fence::lost`].
    pub async fn lost(&self) -> Error {
        self.fence.lost().await
    }

    /// Releases the lock and wakes the next waiter. It returns `true` or an error.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lock had been lost, so that some of the work may have run without it. After any other
    /// error the lock is no longer renewed, and expires after its TTL.
    pub async fn release(mut self) -> Result<bool> {
        joined(self.begin_release().expect("only this method and `drop` release the lock").await)?;
        self.fence.loss().map_or(Ok(true), Err)
    }

    /// Stops renewing, and sends the release in the background. Returns `None` if that has already happened.
    fn begin_release(&mut self) -> Option<JoinHandle<Result<bool>>> {
        self.renewal.take()?.abort();
        let (client, fence) = (self.client.clone(), self.fence.clone());
        let (known_loss, request) = {
            let mut lease = fence.lease();
            (lease.loss(now()), lease.release(client.timeout_ms()))
        };
        fence.shared.ended.notify_waiters();
        // Logged here, because the runtime may shut down before the task runs.
        known_loss.iter().for_each(log_loss);
        let release = async move {
            let response = send(&client, request).await;
            let result = fence.lease().released(response, now());
            match &result {
                Ok(false) if known_loss.is_none() => fence.loss().iter().for_each(log_loss),
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot release a lock, so it expires after its TTL"),
            }
            result
        };
        Some(self.fence.shared.lifetime.spawn_release(&self.runtime, release))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.begin_release();
    }
}

impl Fence {
    /// The lock's key.
    pub fn key(&self) -> Bytes {
        self.lease().key().clone()
    }

    /// The fencing number, which is greater than that of every earlier grant of this lock. Pass it to other systems, so
    /// that they can reject an earlier holder. It is the version of the lock's key.
    pub fn number(&self) -> u64 {
        self.lease().version()
    }

    /// Whether the lock is still held. It sends no request. Once it is `false`, it stays `false`.
    pub fn is_held(&self) -> bool {
        self.remaining().is_ok()
    }

    /// Returns how long the lock is certain to last without another renewal, unless a client deletes or overwrites its
    /// key.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lock was lost or released.
    pub fn remaining(&self) -> Result<Duration> {
        self.lease().remaining_ms(now()).map(Duration::from_millis)
    }

    /// Returns the [`Error::LockLost`] that says why the lock was lost, or `None` if it is held or was held until its
    /// release. A deleted key is noticed only by the next renewal, fenced commit or release.
    pub fn loss(&self) -> Option<Error> {
        self.lease().loss(now())
    }

    /// Waits until the lock is lost or released, and returns the [`Error::LockLost`] that says why.
    pub async fn lost(&self) -> Error {
        loop {
            let ended = self.shared.ended.notified();
            match self.remaining() {
                Ok(remaining) => {
                    let remaining = remaining.min(Duration::from_millis(SLEEP_MS_MAX));
                    let _either = tokio::time::timeout(remaining, ended).await;
                }
                Err(error) => return error,
            }
        }
    }

    /// Records that the lock is lost, after a fenced commit has discovered the loss.
    pub(crate) fn end(&self, error: Error) {
        self.lease().end(error);
        self.shared.ended.notify_waiters();
    }

    /// Records that a fenced commit has deleted the lock's key.
    pub(crate) fn deleted_by_holder(&self) {
        self.lease().deleted_by_holder();
        self.shared.ended.notify_waiters();
    }

    fn lease(&self) -> MutexGuard<'_, Lease> {
        let mut lease = self.shared.lease.lock().unwrap_or_else(PoisonError::into_inner);
        if self.shared.lifetime.is_closed() {
            let error = Error::lock_lost(lease.key(), "its client was closed");
            lease.end(error);
        }
        lease
    }
}

/// The task that acquires one lock.
async fn run(
    client: Client,
    key: Bytes,
    mut acquisition: Acquisition,
    caller: oneshot::Sender<Result<Option<Lock>>>,
) {
    match acquire(&client, key, &mut acquisition, || caller.is_closed()).await {
        Ok(Some(lease)) if caller.is_closed() => {
            let (sender, request) = (client.clone(), acquisition.release(lease.version()));
            let release = async move { send(&sender, request).await };
            client.cluster().lifetime.spawn_release(&Handle::current(), release);
        }
        // If the caller is gone before it receives the lock, the lock is dropped and thereby released.
        Ok(Some(lease)) => drop(caller.send(Ok(Some(Lock::new(client, lease))))),
        result => {
            drop(caller.send(result.map(|_| None)));
            release_late_grants(&client, &acquisition).await;
        }
    }
}

async fn acquire(
    client: &Client,
    key: Bytes,
    acquisition: &mut Acquisition,
    is_canceled: impl Fn() -> bool,
) -> Result<Option<Lease>> {
    let (mut outage, mut failure) = (Outage::new(client, key), None);
    loop {
        if is_canceled() {
            acquisition.cancel();
        }
        match acquisition.step(now()) {
            AcquireStep::Send(request) => {
                let response = send(client, request).await;
                failure = response.as_ref().err().cloned();
                acquisition.received(response, now());
            }
            AcquireStep::Settle(error) => {
                let outcome = client.resolve(&error).await;
                acquisition.resolved(outcome, now());
            }
            AcquireStep::Sleep(milliseconds) => {
                let pause = Duration::from_millis(milliseconds);
                match failure.take() {
                    Some(error) => outage.pause(error, pause).await?,
                    None => tokio::time::sleep(pause).await,
                }
            }
            AcquireStep::Done(result) => return result,
        }
    }
}

/// After a failed wait, resolves the acquires with an unknown outcome, and releases any lease that they were granted.
/// It retries during an outage.
async fn release_late_grants(client: &Client, acquisition: &Acquisition) {
    let until = now().after(RESOLVE_MS_MAX);
    for unknown in acquisition.unresolved() {
        loop {
            match client.resolve(unknown).await {
                Ok(Some(version)) => {
                    let _expires_otherwise = send(client, acquisition.release(version)).await;
                    break;
                }
                Ok(None) => break,
                Err(_) if client.is_closed() || now() >= until => return,
                Err(_) => tokio::time::sleep(RESOLVE_PAUSE).await,
            }
        }
    }
}

/// Renews the lease until it ends. This task never deletes the key, because only the holder knows when its work has
/// stopped.
async fn renew(client: Client, fence: Fence) {
    let renewals = async {
        loop {
            let step = fence.lease().step(now());
            match step {
                LeaseStep::Sleep(milliseconds) => {
                    tokio::time::sleep(Duration::from_millis(milliseconds.min(SLEEP_MS_MAX))).await;
                }
                LeaseStep::Renew(request) => {
                    let response = send(&client, request).await;
                    fence.lease().renewed(response, now());
                }
                LeaseStep::Lost(error) => return tracing::debug!(%error, "lock lost"),
            }
        }
    };
    tokio::select! {
        () = renewals => {}
        () = fence.shared.lifetime.closed() => {}
    }
    fence.shared.ended.notify_waiters();
}

fn log_loss(error: &Error) {
    tracing::warn!("{}; some work may have run without it", error.detail().message);
}

async fn send(client: &Client, request: LockRequest) -> Result<Response> {
    let (cluster, kind) = (client.cluster(), request.kind);
    let mut call = cluster.call(kind, Some(Duration::from_millis(request.timeout_ms)));
    let ring = cluster.with_topology(&mut call, |topology| topology.ring().clone()).await?;
    let (slice, request) = request.into_request_in(&ring);
    // A release looks like any other delete.
    if matches!(request, Request::Delete(_)) {
        call.make_urgent();
    }
    cluster.run(call, kind, slice, request).await
}

fn unconfirmed() -> Error {
    let message = "cannot acquire the lock: the cluster did not confirm it in time";
    Error::new(ErrorCode::UnknownOutcome, message)
}

/// Reads a monotonic clock that keeps running while the machine is suspended.
#[cfg(any(target_os = "linux", target_os = "macos"))]
fn now() -> Timestamp {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(target_os = "macos")]
    let time = clock_gettime(ClockId::Monotonic);
    Timestamp(crate::protocol::retry::milliseconds(Duration::new(time.tv_sec as u64, time.tv_nsec as u32)))
}

/// Reads the standard monotonic clock. On Windows it keeps running while the machine is suspended.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn now() -> Timestamp {
    static ORIGIN: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    Timestamp(crate::protocol::retry::milliseconds(ORIGIN.elapsed()))
}
