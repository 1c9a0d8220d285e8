//! A watch, one page at a time. A fetched page stays here until Python takes it, so an interrupt or a cancellation
//! during the wait loses no changes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use kritaclient::{Change, Client, Error, Pause, WatchOptions, WatchPage};
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::task::JoinSet;

use crate::call::Call;
use crate::convert::{Reply, failure};
use crate::process::{Owned, Process};

/// A watch. A task establishes it on the cluster, from its creation on.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Watch {
    shared: Owned<Arc<Shared>>,
}

struct Shared {
    state: tokio::sync::Mutex<State>,
    /// The page that Python has not taken yet.
    page: Mutex<Option<WatchPage>>,
    is_closed: Sender<bool>,
    /// Its sender is dropped once the watch is established, has failed, or is closed.
    starting: Receiver<()>,
    client: Client,
    options: WatchOptions,
}

enum State {
    /// The watch is not established yet. The task in this set establishes it. After a step has returned that task's
    /// error, the next step tries again.
    New(JoinSet<Result<kritaclient::Watch, Error>>),
    Established(Box<kritaclient::Watch>),
    Closed,
}

impl Watch {
    pub(crate) fn new(process: &'static Process, client: Client, options: WatchOptions) -> Self {
        let (sender, starting) = channel(());
        let (starter, start_options) = (client.clone(), options.clone());
        let start = async move {
            let _sender = sender;
            starter.watch(start_options).await
        };
        let mut task = JoinSet::new();
        task.spawn_on(start, process.runtime.handle());
        let state = tokio::sync::Mutex::new(State::New(task));
        let shared =
            Shared { state, page: Mutex::default(), is_closed: Sender::default(), starting, client, options };
        Self { shared: Owned::new(process, Arc::new(shared)) }
    }

    fn shared(&self) -> PyResult<&Arc<Shared>> {
        let message =
            "cannot continue a watch in a forked child process: start a new watch with after=watch.cursor";
        self.shared
            .process()
            .is_this_one()
            .then_some(&*self.shared)
            .ok_or_else(|| PyRuntimeError::new_err(message))
    }
}

#[pymethods]
impl Watch {
    /// Waits until a page is available, the watch is closed, or `timeout` seconds have passed.
    fn step(&self, timeout: Option<f64>) -> PyResult<Call> {
        let (shared, timeout) = (self.shared()?.clone(), waiting_time(timeout)?);
        Ok(Call::new(self.shared.process(), async move {
            let mut is_closed = shared.is_closed.subscribe();
            tokio::select! {
                biased;
                _closed = async { is_closed.wait_for(|is_closed| *is_closed).await.is_ok() } => {}
                // Closing the client ends the iteration without an error.
                fetched = shared.fetch() => if !shared.client.is_closed() {
                    fetched?;
                },
                () = tokio::time::sleep(timeout) => {}
            }
            Ok(Reply::Nothing)
        }))
    }

    /// Returns a call that waits until the watch has started or failed, or `None` if it already has.
    fn starting(&self) -> Option<Call> {
        let mut starting = self.shared().ok()?.starting.clone();
        starting.has_changed().ok()?;
        Some(Call::new(self.shared.process(), async move {
            let _closed = starting.changed().await;
            Ok(Reply::Nothing)
        }))
    }

    /// See `kritaclient::Watch::current_version`. Returns 0 unless the watch is established.
    fn current_version(&self) -> PyResult<Call> {
        let shared = self.shared()?.clone();
        Ok(Call::new(self.shared.process(), async move {
            let mut state = shared.state.lock().await;
            Ok(Reply::Count(match &mut *state {
                State::Established(watch) => watch.current_version(shared.options.timeout).await?,
                State::New(_) | State::Closed => 0,
            }))
        }))
    }

    /// Moves the available page, if any, to the end of `events`: a tuple for each change, then one for its progress.
    /// `kritaclient._watch` describes the tuples.
    fn take_into(&self, events: &Bound<'_, PyAny>) -> PyResult<()> {
        let (py, shared) = (events.py(), self.shared()?);
        let Some(page) = shared.page().clone() else { return Ok(()) };
        let mut tuples =
            page.changes.iter().map(|change| change_tuple(py, change)).collect::<PyResult<Vec<_>>>()?;
        let (shards, error) = match &page.pause {
            Some(Pause::Shards(shards)) => (shards.clone(), None),
            Some(Pause::Nodes(error)) => (Vec::new(), Some(failure(py, error).into_value(py))),
            _ => (Vec::new(), None),
        };
        let pause = page.pause.as_ref().map(|pause| (pause.to_string(), shards, error));
        tuples.push(("progress", page.cursor, page.resolved_version, pause).into_pyobject(py)?);
        // Remove the page only now. Creating the exception above runs Python code, which a signal can interrupt, but
        // the remaining steps run none.
        if shared.page().take().is_some() {
            events.call_method1("extend", (tuples,))?;
        }
        Ok(())
    }

    /// Ends the watch, and any step that is waiting.
    fn close(&self) {
        let Ok(shared) = self.shared().cloned() else { return };
        shared.is_closed.send_replace(true);
        self.shared.process().runtime.spawn(async move { *shared.state.lock().await = State::Closed });
    }

    /// Whether the watch or its client has been closed.
    #[getter]
    fn is_closed(&self) -> PyResult<bool> {
        self.shared().map(|shared| *shared.is_closed.borrow() || shared.client.is_closed())
    }
}

impl Shared {
    fn page(&self) -> MutexGuard<'_, Option<WatchPage>> {
        self.page.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fetches a page unless one is available. This is cancel safe.
    async fn fetch(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        while self.page().is_none() {
            match &mut *state {
                State::New(task) => match task.join_next().await {
                    None => {
                        let (client, options) = (self.client.clone(), self.options.clone());
                        task.spawn(async move { client.watch(options).await });
                    }
                    Some(Ok(watch)) => *state = State::Established(Box::new(watch?)),
                    Some(Err(failure)) => std::panic::resume_unwind(failure.into_panic()),
                },
                State::Established(watch) => {
                    let page = watch.next_page().await?;
                    *self.page() = Some(page);
                }
                State::Closed => break,
            }
        }
        Ok(())
    }
}

fn change_tuple<'py>(py: Python<'py>, change: &Change) -> PyResult<Bound<'py, PyTuple>> {
    let value = change.value().ok().flatten().map(|value| PyBytes::new(py, value));
    let previous = change.previous().ok().map(|previous| previous.map(|value| PyBytes::new(py, value)));
    let expires_at = change.deadline.and_then(|deadline| deadline.expires_at.duration_since(UNIX_EPOCH).ok());
    (
        change.kind_name(),
        PyBytes::new(py, &change.key),
        value,
        change.version,
        change.transaction,
        change.ends_transaction,
        change.initial,
        expires_at.map(|since_epoch| since_epoch.as_secs_f64()),
        &change.cursor,
        previous.clone().flatten(),
        previous.is_none(),
    )
        .into_pyobject(py)
}

/// Converts a wait time in seconds. Zero is allowed, and `None` or infinity means no limit.
pub(crate) fn waiting_time(seconds: Option<f64>) -> PyResult<Duration> {
    match seconds {
        None => Ok(Duration::MAX),
        Some(seconds) if seconds >= 0.0 => Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)),
        Some(seconds) => {
            Err(PyValueError::new_err(format!("timeout must not be negative, but is {seconds}")))
        }
    }
}
