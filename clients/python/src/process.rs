//! The network runtime that all clients of a process share. It runs until the process exits.
//!
//! A forked child has none of its parent's threads, and must not use its parent's connections. Their traffic would
//! interleave, and if both used the same request id, one write would be taken for a retry of the other. So every object
//! here records the process that created it. Another process neither uses nor drops it, and creates its own.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::{self, JoinHandle};

use kritaclient::Client;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::Runtime;

use crate::call::{ResultQueue, wake};

/// The number of threads for socket I/O and TLS. The rest of a blocking call runs on the thread that waits for it.
const NETWORK_THREADS: usize = 2;

/// The state that all clients of one process share.
pub(crate) struct Process {
    id: u32,
    pub(crate) runtime: Runtime,
    /// The channel to the thread that wakes asyncio loops. Only that thread waits for the GIL, so a busy interpreter
    /// does not delay network I/O.
    wakes: mpsc::Sender<Wake>,
    /// The handle of the thread that wakes asyncio loops, or `None` once that thread is stopped.
    waker: Mutex<Option<JoinHandle<()>>>,
    /// The tasks that wait until closed or dropped clients have released their locks, snapshots and transactions. The
    /// mutex is locked only with the GIL held.
    releases: Mutex<Vec<tokio::task::JoinHandle<()>>>,
}

/// A message to the thread that wakes asyncio loops.
enum Wake {
    /// Wake the loop that owns this queue.
    Loop(Arc<ResultQueue>),
    /// Stop, because the interpreter is exiting.
    End,
}

/// The state of the current process. The mutex is locked only with the GIL held. A thread that forks holds the GIL, so
/// a child never finds it locked.
static CURRENT: Mutex<Option<&'static Process>> = Mutex::new(None);

impl Process {
    /// Returns the current process's state, and creates it on first use.
    pub(crate) fn current(_py: Python<'_>) -> PyResult<&'static Self> {
        let mut current = CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(process) = current.filter(|process| process.is_this_one()) {
            return Ok(process);
        }
        let cannot =
            |error: std::io::Error| PyRuntimeError::new_err(format!("cannot start a thread: {error}"));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(NETWORK_THREADS)
            .thread_name("kritaclient")
            .enable_all()
            .build()
            .map_err(cannot)?;
        let (wakes, receiver) = mpsc::channel();
        let name = thread::Builder::new().name("kritaclient-wake".to_owned());
        let waker = name.spawn(move || wake_loops(&receiver)).map_err(cannot)?;
        // Leaked, because Python has no hook that runs after all of its objects are destroyed.
        let waker = Mutex::new(Some(waker));
        let process: &'static Self = Box::leak(Box::new(Self {
            id: std::process::id(),
            runtime,
            wakes,
            waker,
            releases: Mutex::default(),
        }));
        *current = Some(process);
        Ok(process)
    }

    /// Whether this state belongs to the current process, and was not inherited through a fork.
    pub(crate) fn is_this_one(&self) -> bool {
        self.id == std::process::id()
    }

    /// Makes [`wait_for_releases`] wait for the release requests that `client` has in flight.
    pub(crate) fn finish_releases(&self, client: Client) {
        let mut releases = self.releases.lock().unwrap_or_else(PoisonError::into_inner);
        releases.retain(|task| !task.is_finished());
        releases.push(self.runtime.spawn(async move { client.wait_for_releases().await }));
    }

    /// Requests a wake-up of the loop that owns `waiting`.
    pub(crate) fn wake(&self, waiting: Arc<ResultQueue>) {
        // The send fails only if the interpreter is exiting.
        let _gone = self.wakes.send(Wake::Loop(waiting));
    }
}

/// Waits up to 2 s until closed or dropped clients have released their locks, snapshots and transactions. Python calls
/// this function at exit.
#[pyfunction]
pub(crate) fn wait_for_releases(py: Python<'_>) {
    let current = *CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(process) = current.filter(|process| process.is_this_one()) else { return };
    let tasks = std::mem::take(&mut *process.releases.lock().unwrap_or_else(PoisonError::into_inner));
    py.detach(|| tasks.into_iter().for_each(|task| drop(process.runtime.block_on(task))));
}

/// Registers [`end_wakes`] as an exit handler, at import. Exit handlers run in reverse order of registration, so those
/// that the program registers later can still use an asyncio loop.
pub(crate) fn end_wakes_at_exit(py: Python<'_>) -> PyResult<()> {
    py.import("atexit")?.call_method1("register", (wrap_pyfunction!(end_wakes, py)?,)).map(drop)
}

/// Stops the thread that wakes asyncio loops, at exit. If the thread were calling into the interpreter during
/// finalization, the process would exit with an error.
#[pyfunction]
fn end_wakes(py: Python<'_>) {
    let current = *CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(process) = current.filter(|process| process.is_this_one()) else { return };
    let waker = process.waker.lock().unwrap_or_else(PoisonError::into_inner).take();
    let Some(waker) = waker else { return };
    let _gone = process.wakes.send(Wake::End);
    // Release the GIL, because the thread may be waiting for it.
    py.detach(|| {
        // A thread that has panicked has also stopped.
        let _ended = waker.join();
    });
}

fn wake_loops(receiver: &mpsc::Receiver<Wake>) {
    while let Ok(Wake::Loop(waiting)) = receiver.recv() {
        match Python::try_attach(|py| wake(py, waiting)) {
            Some(Ok(())) => {}
            // The wake-up failed because memory ran out or the interpreter is exiting.
            Some(Err(_)) | None => return,
        }
    }
}

/// A value that is dropped only by the process that created it. In a forked child, the value's mutexes may be held by
/// threads that do not exist.
pub(crate) struct Owned<T> {
    process: &'static Process,
    value: Option<T>,
}

impl<T> Owned<T> {
    pub(crate) fn new(process: &'static Process, value: T) -> Self {
        Self { process, value: Some(value) }
    }

    /// The process that created the value.
    pub(crate) fn process(&self) -> &'static Process {
        self.process
    }

    /// Returns the value if the current process created it.
    pub(crate) fn into_inner(mut self) -> Option<T> {
        if self.process.is_this_one() { self.value.take() } else { None }
    }
}

impl<T> Deref for Owned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("only `into_inner` and `drop` take the value")
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if !self.process.is_this_one() {
            std::mem::forget(self.value.take());
        }
    }
}
