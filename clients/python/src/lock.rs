//! A distributed lock that was granted. The Rust client renews it on the network threads, so a thread that holds the
//! GIL cannot delay a renewal.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kritaclient::{Client, Error, ErrorCode, Fence};
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Reply, failure};
use crate::process::{Owned, Process};

/// A granted lock. It belongs to the process that acquired it: a forked child neither holds nor releases it.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Lock {
    /// The lock and its client, or `None` after the release. The mutex is locked only with the GIL held, so a forked
    /// child never finds it locked.
    lock: Mutex<Option<Owned<(kritaclient::Lock, Client)>>>,
    fence: Owned<Fence>,
    /// The lock's key. `key` and `number` are copied from `fence`, because a forked child must not access `fence`.
    key: bytes::Bytes,
    /// The fencing number.
    #[pyo3(get)]
    number: u64,
}

impl Lock {
    pub(crate) fn new(process: &'static Process, client: Client, lock: kritaclient::Lock) -> Self {
        let fence = lock.fence().clone();
        let (key, number) = (fence.key(), fence.number());
        Self {
            lock: Mutex::new(Some(Owned::new(process, (lock, client)))),
            fence: Owned::new(process, fence),
            key,
            number,
        }
    }

    /// Returns the fence, or raises `LockLost` in a forked child.
    pub(crate) fn fence(&self, py: Python<'_>) -> PyResult<&Fence> {
        self.own_fence().ok_or_else(|| {
            let error =
                Error::new(ErrorCode::ConditionFailed, "a forked child does not hold its parent's lock");
            failure(py, &Error::LockLost { key: self.key.clone(), detail: error.detail().clone() })
        })
    }

    fn take(&self) -> Option<(kritaclient::Lock, Client)> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner).take().and_then(Owned::into_inner)
    }

    fn own_fence(&self) -> Option<&Fence> {
        self.fence.process().is_this_one().then_some(&self.fence)
    }
}

#[pymethods]
impl Lock {
    /// Returns why the lock was lost, or `None` if it is still held or was held until its release.
    fn loss(&self) -> Option<String> {
        self.own_fence()?.loss().map(|error| error.detail().message.clone())
    }

    /// Releases the lock in the background. At exit, the program waits for the release.
    fn discard(&self) {
        if let Some((lock, client)) = self.take() {
            drop(lock);
            self.fence.process().finish_releases(client);
        }
    }

    /// Returns the number of seconds for which the lock is certain to last, or 0 once it is lost or released.
    fn remaining(&self) -> f64 {
        self.own_fence().and_then(|fence| fence.remaining().ok()).unwrap_or_default().as_secs_f64()
    }

    /// Waits until the lock is lost or released. Returns `False` if the timeout passed first.
    fn wait_lost(&self, py: Python<'_>, timeout: Option<&Bound<'_, PyAny>>) -> PyResult<Call> {
        let timeout = crate::expiry::wait_limit(timeout)?.unwrap_or(Duration::MAX);
        let fence = self.own_fence().cloned();
        Ok(Call::new(Process::current(py)?, async move {
            let Some(fence) = fence else { return Ok(Reply::Flag(true)) };
            Ok(Reply::Flag(tokio::time::timeout(timeout, fence.lost()).await.is_ok()))
        }))
    }

    /// Releases the lock. Returns whether it was held until then. If the call is dropped, the lock is released in the
    /// background.
    fn release(&self, py: Python<'_>) -> PyResult<Call> {
        let lock = self.take();
        Ok(Call::new(Process::current(py)?, async move {
            let Some((lock, _)) = lock else { return Ok(Reply::Flag(false)) };
            match lock.release().await {
                Err(Error::LockLost { .. }) => Ok(Reply::Flag(false)),
                result => result.map(Reply::Flag),
            }
        }))
    }
}
