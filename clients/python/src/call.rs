//! One call: made, and not yet begun. A thread waits for it with the GIL released; or it runs on the network's
//! threads and its answer is handed to an asyncio loop.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kritaclient::{Error, ErrorCode};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::task::AbortHandle;

use crate::convert::{Reply, failure};
use crate::process::{Owned, Process};

/// How often a waiting thread looks for signals, Ctrl-C above all.
const SIGNALS_EVERY: Duration = Duration::from_millis(50);

/// How a call ends.
pub(crate) type Answer = Result<Reply, Error>;

type Running = Pin<Box<dyn Future<Output = Answer> + Send>>;

/// A call that was made and has not begun. It begins, once, with `wait` or with `start`.
#[pyclass(frozen, generic, module = "kritaclient._native")]
pub(crate) struct Call {
    call: Mutex<Option<Owned<Running>>>,
}

impl Call {
    pub(crate) fn new(
        process: &'static Process,
        future: impl Future<Output = Answer> + Send + 'static,
    ) -> Self {
        let running: Running = Box::pin(future);
        Self { call: Mutex::new(Some(Owned::new(process, running))) }
    }

    fn take(&self) -> PyResult<(&'static Process, Running)> {
        let call = self.call.lock().unwrap_or_else(PoisonError::into_inner).take();
        let call = call.ok_or_else(|| PyRuntimeError::new_err("the call has already been started"))?;
        let process = call.process();
        let running = call.into_inner();
        let running = running
            .ok_or_else(|| PyRuntimeError::new_err("cannot run a call that was created before a fork"))?;
        Ok((process, running))
    }
}

#[pymethods]
impl Call {
    /// Runs the call and waits for its end, with the GIL released.
    ///
    /// A signal handler that raises, as Ctrl-C does, ends the wait: what becomes of a write is then not known.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let (process, mut running) = self.take()?;
        loop {
            let running = &mut running;
            let ended = py.detach(|| {
                let wait = async move { tokio::time::timeout(SIGNALS_EVERY, running).await };
                process.runtime.block_on(wait)
            });
            match ended {
                Ok(Ok(reply)) => return reply.into_python(py),
                Ok(Err(error)) => return Err(failure(py, &error)),
                Err(_not_yet) => py.check_signals()?,
            }
        }
    }

    /// As `wait`, for a call that gives a list: `taken` is extended by it. A signal handler that raises after that
    /// loses nothing, whereas it could come between `wait` and the next step of whoever called it.
    fn wait_into(&self, taken: &Bound<'_, PyAny>) -> PyResult<()> {
        let items = self.wait(taken.py())?;
        taken.call_method1("extend", (items,)).map(drop)
    }

    /// Runs the call in the background; its answer goes to `future`, on the loop of `completions`. Once the
    /// interpreter is exiting, the loop is no longer woken, and must poll [`Completions::deliver`].
    fn start(&self, completions: &Bound<'_, Completions>, future: Py<PyAny>) -> PyResult<Task> {
        let (process, running) = self.take()?;
        let (waiting, slot) = (completions.get().waiting.clone(), Slot::default());
        let mut promise = Promise { process, waiting, slot: slot.clone(), future: Some(future) };
        let task = process.runtime.spawn(async move {
            let answer = running.await;
            promise.keep(answer);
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
    /// Cancels the call, and drops an answer that has not been delivered. The loop may never run again, and the answer
    /// may hold a lock or a snapshot.
    fn abort(&self) {
        if self.task.process().is_this_one() {
            let (task, slot) = &*self.task;
            task.abort();
            slot.answer().replace(no_response());
        }
    }
}

/// The answer of a background call, from its arrival until its delivery.
#[derive(Clone, Default)]
struct Slot(Arc<Mutex<Option<Answer>>>);

impl Slot {
    fn answer(&self) -> MutexGuard<'_, Option<Answer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn no_response() -> Answer {
    Err(Error::new(ErrorCode::UnknownOutcome, "the call ended without a response"))
}

/// Sees to it that a future is answered, also if the call panics.
struct Promise {
    process: &'static Process,
    waiting: Arc<Waiting>,
    slot: Slot,
    future: Option<Py<PyAny>>,
}

impl Promise {
    fn keep(&mut self, answer: Answer) {
        let Some(future) = self.future.take() else { return };
        // If the call was aborted, the slot is already filled.
        self.slot.answer().get_or_insert(answer);
        let mut answers = self.waiting.answers();
        let is_first = answers.is_empty();
        answers.push((future, self.slot.clone()));
        drop(answers);
        // Who is not the first finds a loop that has been called and has not yet come.
        if is_first {
            self.process.wake(self.waiting.clone());
        }
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        // A call that was given up has a future that is done: the loop passes over it.
        if self.future.is_some() {
            self.keep(no_response());
        }
    }
}

/// The answers that one asyncio loop has not yet taken.
pub(crate) struct Waiting {
    /// `loop.call_soon_threadsafe`.
    schedule: Py<PyAny>,
    /// Bounded by the calls that the loop has under way.
    answers: Mutex<Vec<(Py<PyAny>, Slot)>>,
}

impl Waiting {
    fn answers(&self) -> MutexGuard<'_, Vec<(Py<PyAny>, Slot)>> {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the loop take the answers that have come.
pub(crate) fn wake(py: Python<'_>, waiting: Arc<Waiting>) -> PyResult<()> {
    let schedule = waiting.schedule.clone_ref(py);
    let deliver = Bound::new(py, Completions { waiting: waiting.clone() })?.getattr("deliver")?;
    if schedule.call1(py, (deliver,)).is_err() {
        // The loop is closed. Dropping its answers releases the locks and snapshots among them.
        let answers = std::mem::take(&mut *waiting.answers());
        answers.iter().for_each(|(_, slot)| drop(slot.answer().take()));
    }
    Ok(())
}

/// Hands answers to the futures of one asyncio loop.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Completions {
    waiting: Arc<Waiting>,
}

#[pymethods]
impl Completions {
    /// For the loop with this `call_soon_threadsafe`.
    #[new]
    fn new(schedule: Py<PyAny>) -> Self {
        Self { waiting: Arc::new(Waiting { schedule, answers: Mutex::default() }) }
    }

    /// Hands out all answers that have come. The loop is made to call it when there are some.
    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        let answers = std::mem::take(&mut *self.waiting.answers());
        for (future, slot) in answers {
            let answer = slot.answer().take().unwrap_or_else(no_response);
            if future.call_method0(py, "done")?.is_truthy(py)? {
                continue;
            }
            let answer = match answer {
                Ok(reply) => reply.into_python(py),
                Err(error) => Err(failure(py, &error)),
            };
            match answer {
                Ok(value) => future.call_method1(py, "set_result", (value,))?,
                Err(error) => future.call_method1(py, "set_exception", (error.into_value(py),))?,
            };
        }
        Ok(())
    }
}
