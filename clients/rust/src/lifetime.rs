//! The state needed to close a client: its closed flag, its open snapshots, and its release requests in flight.
//!
//! A lock, a snapshot or a transaction is released in the background when it is dropped. Those requests are counted
//! here, so that a program can wait for them before it exits.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use krita_proto::error::ErrorCode;
use tokio::runtime::Handle;
use tokio::sync::watch::Sender;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::error::{Error, Result};

/// How long a closing client waits for its release requests. Resources that it cannot release in that time expire.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(2);

impl Client {
    /// Ends the long-lived operations that this client or a clone has started, and returns immediately:
    ///
    /// - Waits for a key, watches and waits for a lock fail with [`Error::Unavailable`], and so do later ones.
    /// - Locks are lost, and no longer renewed. Their holders may still be working, so the next waiter gets a lock only
    ///   when its [`Lock`](crate::Lock) is released or dropped, or after its TTL.
    /// - Snapshots are released.
    /// - Receivers of queues end, and release the jobs that they have prefetched.
    ///
    /// Calls that end by themselves, such as puts, scans and transactions, still work. A program does not have to call
    /// this: dropping a lock, a watch, a snapshot or the future of a call ends it too.
    pub fn close(&self) {
        self.cluster().close();
    }

    /// Whether [`Client::close`] was called on this client or a clone.
    pub fn is_closed(&self) -> bool {
        self.cluster().lifetime.is_closed()
    }

    /// Waits up to 2 s for the background releases of locks, snapshots and transactions. Call it before the runtime
    /// shuts down; otherwise they may stay held until they expire.
    pub async fn wait_for_releases(&self) {
        self.cluster().lifetime.wait_for_releases().await;
    }
}

/// A resource on the nodes that is released when its client is closed.
pub(crate) trait Resource: Send + Sync {
    /// Starts the release, unless it has already started.
    fn release(&self);
}

/// The closed flag, resources and pending releases of a client. Its clones and its locks share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lifetime {
    is_closed: Sender<bool>,
    /// The number of releases in flight.
    releases: Sender<usize>,
    resources: Arc<Mutex<Vec<Weak<dyn Resource>>>>,
}

/// A guard that counts as one release in flight until it is dropped.
struct InFlight(Sender<usize>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.send_modify(|releases| *releases -= 1);
    }
}

impl Lifetime {
    pub(crate) fn close(&self) {
        self.is_closed.send_replace(true);
        let resources = std::mem::take(&mut *self.resources.lock().unwrap_or_else(PoisonError::into_inner));
        resources.iter().filter_map(Weak::upgrade).for_each(|resource| resource.release());
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Fails once the client is closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_closed() { Err(closed_error()) } else { Ok(()) }
    }

    /// Waits until the client is closed.
    pub(crate) async fn closed(&self) {
        let mut receiver = self.is_closed.subscribe();
        drop(receiver.wait_for(|is_closed| *is_closed).await.expect("self holds a sender"));
    }

    /// Runs `call`, and cancels it when the client is closed.
    pub(crate) async fn until_closed<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.closed() => Err(closed_error()),
            result = call => result,
        }
    }

    /// Releases `resource` when the client is closed, unless it has been dropped by then.
    ///
    /// # Errors
    /// The client is already closed.
    pub(crate) fn register(&self, resource: Weak<dyn Resource>) -> Result<()> {
        let mut resources = self.resources.lock().unwrap_or_else(PoisonError::into_inner);
        // Check while holding the mutex, so that a concurrent `close` either releases the resource or makes this check
        // fail.
        self.check_open()?;
        resources.retain(|resource| resource.strong_count() > 0);
        resources.push(resource);
        Ok(())
    }

    /// Runs a release in the background.
    pub(crate) fn spawn_release<T: Send + 'static>(
        &self,
        runtime: &Handle,
        release: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.releases.send_modify(|releases| *releases += 1);
        let in_flight = InFlight(self.releases.clone());
        runtime.spawn(async move {
            let _in_flight = in_flight;
            release.await
        })
    }

    pub(crate) async fn wait_for_releases(&self) {
        let mut receiver = self.releases.subscribe();
        drop(tokio::time::timeout(RELEASE_WAIT_MAX, receiver.wait_for(|releases| *releases == 0)).await);
    }
}

fn closed_error() -> Error {
    Error::new(ErrorCode::Unavailable, "the client was closed")
}

/// Returns the result of a task. If the task panicked, propagates the panic.
pub(crate) fn joined<T>(result: Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    result.unwrap_or_else(|failure| match failure.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Err(shutting_down()),
    })
}

pub(crate) fn shutting_down() -> Error {
    Error::new(ErrorCode::Unavailable, "the tokio runtime is shutting down")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::{Instant, sleep};

    use super::*;

    impl Resource for AtomicU32 {
        fn release(&self) {
            self.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn close_ends_calls_and_releases_resources_once() {
        let (lifetime, releases) = (Lifetime::default(), Arc::new(AtomicU32::new(0)));
        let resource: Arc<dyn Resource> = releases.clone();
        assert_eq!(lifetime.register(Arc::downgrade(&resource)), Ok(()));
        let call = lifetime.until_closed(std::future::pending::<Result<()>>());
        let (ended, ()) = tokio::join!(biased; call, async { lifetime.close() });
        assert_eq!(ended, Err(closed_error()));
        assert_eq!(lifetime.register(Arc::downgrade(&resource)), Err(closed_error()));
        lifetime.close();
        assert_eq!(releases.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_releases_is_bounded() {
        let lifetime = Lifetime::default();
        for (release_ms, waited_ms) in [(300, 300), (60_000, 2_000)] {
            let began = Instant::now();
            drop(lifetime.spawn_release(&Handle::current(), sleep(Duration::from_millis(release_ms))));
            lifetime.wait_for_releases().await;
            assert_eq!(began.elapsed().as_millis(), waited_ms);
        }
    }
}
