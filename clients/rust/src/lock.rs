//! Distributed locks on tokio. The decisions are in [`crate::core::lock`].
//!
//! Each lock has one task, which acquires, renews and releases it. The task does not depend on the caller's future, so
//! a grant that arrives after the caller was canceled is released instead of being left to expire.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::core::Moment;
use crate::core::lock::{AcquireStep, Acquisition, Lease, LeaseStep, LockOptions, LockRequest};
use crate::core::message::Response;
use crate::core::topology::Topology;
use crate::error::{Error, Result};

/// The longest sleep of a holder. Timers stop while the machine is suspended, but the lease does not.
const SLEEP_MS_MAX: u64 = 1_000;

/// A lock that was granted; see [`Client::lock`]. A background task renews it.
///
/// Dropping it releases the lock in the background. Call [`Lock::release`] before the runtime shuts down, or the lock
/// stays held until its TTL has passed.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    fence: Fence,
    /// Dropping it makes the task release the lock.
    holding: oneshot::Sender<()>,
    task: JoinHandle<Result<bool>>,
}

/// A handle to a lock, for checking it and for fencing transactions. It is cheap to clone, and does not keep the lock.
#[derive(Clone, Debug)]
pub struct Fence {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    lease: Mutex<Lease>,
    /// Notified when the lease has ended for any reason other than time.
    ended: Notify,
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
    /// This method is cancel safe. Once it is in the lock's queue, it waits through outages of the cluster.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] unless `ttl` is between 100 ms and 24 hours. After [`Error::UnknownOutcome`] the
    /// caller does not hold the lock, but other clients may have to wait for `ttl`.
    pub async fn lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Lock> {
        let lock = self.lock_with(key, LockOptions::new(ttl)).await?;
        Ok(lock.expect("a wait without a limit does not time out"))
    }

    /// Like [`Client::lock`], but returns `None` instead of waiting.
    pub async fn try_lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Option<Lock>> {
        self.lock_with(key, LockOptions::new(ttl).wait(Duration::ZERO)).await
    }

    /// Like [`Client::lock`], with options. Returns `None` if the lock was not granted within [`LockOptions::wait`].
    pub async fn lock_with(&self, key: impl Into<Bytes>, options: LockOptions) -> Result<Option<Lock>> {
        let acquisition = Acquisition::new(key.into(), &options, now(), self.timeout_ms())?;
        let (grant, granted) = oneshot::channel();
        let (holding, released) = oneshot::channel();
        let task = tokio::spawn(run(self.clone(), acquisition, grant, released));
        let fence = granted.await.map_err(|_| shutting_down())??;
        Ok(fence.map(|fence| Lock { fence, holding, task }))
    }
}

impl Lock {
    /// The handle for [`Client::transact_fenced`] and for other tasks. It has the fencing number.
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

    /// Releases the lock and wakes the next waiter. Returns `false` if the cluster had already ended it.
    ///
    /// # Errors
    /// The cluster is unavailable. The lock is no longer renewed, and expires after its TTL.
    pub async fn release(self) -> Result<bool> {
        drop(self.holding);
        self.task.await.map_err(|_| shutting_down())?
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

    /// Records a loss that a fenced commit discovered.
    pub(crate) fn end(&self, error: Error) {
        self.lease().end(error);
        self.shared.ended.notify_waiters();
    }

    fn lease(&self) -> MutexGuard<'_, Lease> {
        self.shared.lease.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The task of one lock. Returns whether it released a lease that the cluster still had.
async fn run(
    client: Client,
    acquisition: Acquisition,
    grant: oneshot::Sender<Result<Option<Fence>>>,
    released: oneshot::Receiver<()>,
) -> Result<bool> {
    let acquired = acquire(&client, acquisition, || grant.is_closed()).await;
    let shared = |lease| Arc::new(Shared { lease: Mutex::new(lease), ended: Notify::new() });
    let acquired = acquired.map(|lease| lease.map(|lease| Fence { shared: shared(lease) }));
    // A caller that was canceled has also dropped the sender of `released`.
    let _canceled = grant.send(acquired.clone());
    let Some(fence) = acquired? else { return Ok(false) };
    tokio::select! {
        _dropped = released => {}
        never = renew(&client, &fence) => match never {},
    }
    let request = fence.lease().release(client.timeout_ms());
    fence.shared.ended.notify_waiters();
    match send(&client, request).await {
        Ok(_) => Ok(true),
        Err(Error::ConditionFailed { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn acquire(
    client: &Client,
    mut acquisition: Acquisition,
    is_canceled: impl Fn() -> bool,
) -> Result<Option<Lease>> {
    loop {
        if is_canceled() {
            acquisition.cancel();
        }
        match acquisition.step(now()) {
            AcquireStep::Send(request) => {
                let response = send(client, request).await;
                acquisition.received(response, now());
            }
            AcquireStep::Settle(error) => {
                let outcome = client.settle(&error).await;
                acquisition.settled(outcome, now());
            }
            AcquireStep::Sleep(milliseconds) => tokio::time::sleep(Duration::from_millis(milliseconds)).await,
            AcquireStep::Done(result) => return result,
        }
    }
}

/// Renews the lease until it ends. It does not return then, because only the holder knows when its work has stopped and
/// the key may be deleted.
async fn renew(client: &Client, fence: &Fence) -> std::convert::Infallible {
    loop {
        let step = fence.lease().step(now());
        match step {
            LeaseStep::Sleep(milliseconds) => {
                tokio::time::sleep(Duration::from_millis(milliseconds.min(SLEEP_MS_MAX))).await;
            }
            LeaseStep::Renew(request) => {
                let response = send(client, request).await;
                fence.lease().renewed(response, now());
            }
            LeaseStep::Lost(error) => {
                tracing::debug!(%error, "lock lost");
                fence.end(error);
                return std::future::pending().await;
            }
        }
    }
}

async fn send(client: &Client, request: LockRequest) -> Result<Response> {
    let (cluster, kind) = (client.cluster(), request.kind);
    let mut call = cluster.call(kind, Some(Duration::from_millis(request.timeout_ms)));
    let slice_count = cluster.with_topology(&mut call, Topology::slice_count).await?;
    let (slice, request) = request.into_request(slice_count);
    cluster.run(call, kind, slice, request).await
}

fn shutting_down() -> Error {
    Error::new(ErrorCode::Unavailable, "the tokio runtime is shutting down")
}

/// Reads a monotonic clock that keeps running while the machine is suspended.
#[cfg(any(target_os = "linux", target_os = "macos"))]
fn now() -> Moment {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(target_os = "macos")]
    let time = clock_gettime(ClockId::Monotonic);
    Moment(crate::core::retry::milliseconds(Duration::new(time.tv_sec as u64, time.tv_nsec as u32)))
}

/// Reads the standard monotonic clock. On Windows it keeps running while the machine is suspended.
#[cfg(not(any(target_os = "linux", target_os = "macos")))]
fn now() -> Moment {
    static ORIGIN: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    Moment(crate::core::retry::milliseconds(ORIGIN.elapsed()))
}
