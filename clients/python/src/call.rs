//! A call that has been created but not started. Either a thread runs it and waits with the GIL released, or it runs on
//! the network threads and its result is delivered to an asyncio loop.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kritaclient::{Error, ErrorCode};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::task::AbortHandle;

use crate::convert::{Reply, failure};
use crate::process::{Owned, Process};
use crate::traceparent;

/// The interval at which a waiting thread checks for signals such as Ctrl-C.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a call.
pub(crate) type CallResult = Result<Reply, Error>;

type Running = Pin<Box<dyn Future<Output = CallResult> + Send>>;

/// A call that has not started. Start it once, with `wait` or `start`.
#[pyclass(frozen, generic, module = "kritaclient._native")]
pub(crate) struct Call {
    call: Mutex<Option<Owned<Running>>>,
}

impl Call {
    pub(crate) fn new(
        process: &'static Process,
        future: impl Future<Output = CallResult> + Send + 'static,
    ) -> Self {
        let running: Running = Box::pin(future);
        Self { call: Mutex::new(Some(Owned::new(process, running))) }
    }

    /// Takes the call, as a part of the trace that is current in Python.
    fn take(&self, py: Python<'_>) -> PyResult<(&'static Process, Running)> {
        let context = traceparent::current(py)?;
        let call = self.call.lock().unwrap_or_else(PoisonError::into_inner).take();
        let call = call.ok_or_else(|| PyRuntimeError::new_err("the call has already been started"))?;
        let process = call.process();
        let running = call.into_inner();
        let running = running
            .ok_or_else(|| PyRuntimeError::new_err("cannot run a call that was created before a fork"))?;
        let running: Running = match context {
            Some((parent, state)) => Box::pin(kritaclient::with_trace_context(&parent, &state, running)),
            None => running,
        };
        Ok((process, running))
    }
}

#[pymethods]
impl Call {
    /// Runs the call to completion, with the GIL released.
    ///
    /// A signal handler that raises, as for Ctrl-C, cancels the call. The outcome of a write is then unknown.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (process, mut running) = self.take(py)?;
        loop {
            let running = &mut running;
            let ended = py.detach(|| {
                let wait = async move { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, running).await };
                process.runtime.block_on(wait)
            });
            match ended {
                Ok(Ok(reply)) => return reply.into_python(py),
                Ok(Err(error)) => return Err(failure(py, &error)),
                Err(_not_yet) => py.check_signals()?,
            }
        }
    }

    /// Like `wait`, but appends the returned items to `taken`. If Python code appended them after `wait`, a signal
    /// handler could raise an exception between the two steps, and the items would be lost.
    fn wait_into(&self, taken: &Bound<'_, PyAny>) -> PyResult<()> {
        let items = self.wait(taken.py())?;
        taken.call_method1("extend", (items,)).map(drop)
    }

    /// Runs the call in the background, and delivers its result to `future` on the loop of `completions`. Once the
    /// interpreter is exiting, the loop is no longer woken, so it must poll [`Completions::deliver`].
    fn start(&self, completions: &Bound<'_, Completions>, future: Py<PyAny>) -> PyResult<Task> {
        let (process, running) = self.take(completions.py())?;
        let (waiting, slot) = (completions.get().waiting.clone(), Slot::default());
        let mut promise = Promise { process, waiting, slot: slot.clone(), future: Some(future) };
        let task = process.runtime.spawn(async move {
            let result = running.await;
            promise.complete(result);
        });
        Ok(Task { task: Owned::new(process, (task.abort_handle(), slot)) })
    }
}

/// A call in the background.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Task {
    task: Owned<(AbortHandle, Slot)>,
}

#[pymethods]
impl Task {
    /// Cancels the call, and drops its result if that has not been delivered. The result may hold a lock or a snapshot,
    /// and the loop may never run again to receive it.
    fn abort(&self) {
        if self.task.process().is_this_one() {
            let (task, slot) = &*self.task;
            task.abort();
            slot.result().replace(no_response());
        }
    }
}

/// The result of a background call, from its arrival until its delivery.
#[derive(Clone, Default)]
struct Slot(Arc<Mutex<Option<CallResult>>>);

impl Slot {
    fn result(&self) -> MutexGuard<'_, Option<CallResult>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn no_response() -> CallResult {
    Err(Error::new(ErrorCode::UnknownOutcome, "the call ended without a response"))
}

/// Ensures that a call's asyncio future is completed, even if the call panics.
struct Promise {
    process: &'static Process,
    waiting: Arc<ResultQueue>,
    slot: Slot,
    future: Option<Py<PyAny>>,
}

impl Promise {
    fn complete(&mut self, result: CallResult) {
        let Some(future) = self.future.take() else { return };
        // If the call was aborted, the slot is already filled.
        self.slot.result().get_or_insert(result);
        let mut results = self.waiting.results();
        let is_first = results.is_empty();
        results.push((future, self.slot.clone()));
        drop(results);
        // If the queue was not empty, a wake-up of the loop is already pending.
        if is_first {
            self.process.wake(self.waiting.clone());
        }
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        // The future of a canceled call is already done, so the loop skips this result.
        if self.future.is_some() {
            self.complete(no_response());
        }
    }
}

/// The results that one asyncio loop has not yet received.
pub(crate) struct ResultQueue {
    /// Schedules a callback on the loop from any thread. It raises an exception if the loop is closed.
    schedule: Py<PyAny>,
    /// The queued results with their futures. There is at most one per call that the loop has in flight.
    results: Mutex<Vec<(Py<PyAny>, Slot)>>,
}

impl ResultQueue {
    fn results(&self) -> MutexGuard<'_, Vec<(Py<PyAny>, Slot)>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Schedules the delivery of the queued results on their loop.
pub(crate) fn wake(py: Python<'_>, waiting: Arc<ResultQueue>) -> PyResult<()> {
    let schedule = waiting.schedule.clone_ref(py);
    let completions = Completions { waiting: waiting.clone() };
    let wakeup = Wakeup { process: Process::current(py)?, completions, has_run: AtomicBool::new(false) };
    let wakeup = Bound::new(py, wakeup)?;
    if schedule.call1(py, (wakeup.getattr("run")?,)).is_err() {
        // The loop is closed. Dropping its results releases the locks and snapshots among them.
        let results = std::mem::take(&mut *waiting.results());
        results.iter().for_each(|(_, slot)| drop(slot.result().take()));
    }
    Ok(())
}

/// A delivery that is scheduled on a loop.
#[pyclass(frozen, module = "kritaclient._native")]
struct Wakeup {
    process: &'static Process,
    completions: Completions,
    has_run: AtomicBool,
}

#[pymethods]
impl Wakeup {
    fn run(&self, py: Python<'_>) -> PyResult<()> {
        self.has_run.store(true, Ordering::Relaxed);
        self.completions.deliver(py)
    }
}

impl Drop for Wakeup {
    fn drop(&mut self) {
        // A loop that closes drops its callbacks. The queued results, and all later ones, would wait for this callback
        // forever. Another wake-up finds the loop closed, and releases them.
        let waiting = &self.completions.waiting;
        if !*self.has_run.get_mut() && self.process.is_this_one() && !waiting.results().is_empty() {
            self.process.wake(waiting.clone());
        }
    }
}

/// Delivers results to the futures of one asyncio loop.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Completions {
    waiting: Arc<ResultQueue>,
}

#[pymethods]
impl Completions {
    /// Creates the queue for a loop. `schedule` works like the loop's `call_soon_threadsafe`.
    #[new]
    fn new(schedule: Py<PyAny>) -> Self {
        Self { waiting: Arc::new(ResultQueue { schedule, results: Mutex::default() }) }
    }

    /// Completes the futures of all queued results. It is scheduled on the loop when results arrive.
    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        let results = std::mem::take(&mut *self.waiting.results());
        for (future, slot) in results {
            let result = slot.result().take().unwrap_or_else(no_response);
            if future.call_method0(py, "done")?.is_truthy(py)? {
                continue;
            }
            let result = match result {
                Ok(reply) => reply.into_python(py),
                Err(error) => Err(failure(py, &error)),
            };
            match result {
                Ok(value) => future.call_method1(py, "set_result", (value,))?,
                Err(error) => future.call_method1(py, "set_exception", (error.into_value(py),))?,
            };
        }
        Ok(())
    }
}
