//! A queue, and a worker's source of jobs. Received jobs reach Python as a [`Delivery`], which releases them unless
//! Python takes them, so an interrupt or a cancellation never leaves a job claimed.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kritaclient::{
    Claimed, Client, Error, Job, JobStatus, JobUpdate, Nack, NewJob, ReceiveOptions, Schedule, v1,
};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::sync::watch::Sender;

use crate::call::Call;
use crate::convert::{Reply, data, duration, failure, integer, invalid};
use crate::expiry::{seconds, time};
use crate::handle::Handle;
use crate::process::{Owned, Process};

/// The delay and the time of a job, of which at most one is set.
pub(crate) type ScheduleArguments<'py> = (Option<Bound<'py, PyAny>>, Option<Bound<'py, PyAny>>);

/// The body, the schedule, the group and the deduplication id of a job to send.
pub(crate) type JobArguments<'py> =
    (Bound<'py, PyAny>, ScheduleArguments<'py>, Option<String>, Option<String>);

/// The kind of an update, its delay or visibility timeout, and its error text.
pub(crate) type UpdateArguments<'py> = (String, Option<Bound<'py, PyAny>>, Option<String>);

/// The fields of `QueueSettings`, with durations in seconds.
type SettingsArguments<'py> = (
    Option<Bound<'py, PyAny>>,
    Option<Bound<'py, PyAny>>,
    Option<Bound<'py, PyAny>>,
    Option<Bound<'py, PyAny>>,
    Option<Bound<'py, PyAny>>,
);

fn unsigned<T: TryFrom<i64>>(object: &Bound<'_, PyAny>, name: &str) -> PyResult<T> {
    let number = integer(object, name)?;
    let problem = if number < 0 { "must not be negative" } else { "is too large" };
    T::try_from(number).map_err(|_| invalid(object.py(), format!("{name} {problem}: {number}")))
}

/// The result of a call on a queue. `kritaclient._jobs` describes the tuples that it becomes.
pub(crate) enum QueueReply {
    Ids(Vec<String>),
    Delivery(Delivery),
    Updates(Vec<Result<(), Error>>),
    Jobs(Vec<Job>),
    Status(Option<Box<JobStatus>>),
    Queues(Vec<v1::QueueInfo>),
    Settings(v1::QueueSettings),
}

impl QueueReply {
    pub(crate) fn status(status: Option<JobStatus>) -> Reply {
        Reply::Queue(Self::Status(status.map(Box::new)))
    }

    pub(crate) fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Self::Ids(ids) => ids.into_py_any(py),
            Self::Delivery(delivery) => delivery.into_py_any(py),
            Self::Updates(results) => {
                let exception = |error: Error| failure(py, &error).into_value(py);
                results
                    .into_iter()
                    .map(|result| result.err().map(exception))
                    .collect::<Vec<_>>()
                    .into_py_any(py)
            }
            Self::Jobs(jobs) => job_tuples(py, jobs)?.into_py_any(py),
            Self::Status(None) => Ok(py.None()),
            Self::Status(Some(status)) => {
                let state = status.state.as_str_name().trim_start_matches("QUEUE_JOB_STATE_").to_lowercase();
                (job_tuples(py, vec![status.job])?.pop(), state).into_py_any(py)
            }
            Self::Queues(queues) => {
                let tuple = |info: v1::QueueInfo| {
                    let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } =
                        info.counts.unwrap_or_default();
                    let settings = settings_tuple(&info.settings.unwrap_or_default());
                    let (age, missing) = (as_seconds(info.oldest_ready_age_ms), info.unavailable_partitions);
                    (info.name, settings, ready, delayed, blocked, in_flight, dead, age, info.full, missing)
                };
                queues.into_iter().map(tuple).collect::<Vec<_>>().into_py_any(py)
            }
            Self::Settings(settings) => settings_tuple(&settings).into_py_any(py),
        }
    }
}

/// A queue of a client. It works in a forked child too.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Queue {
    handle: Py<Handle>,
    name: String,
}

impl Queue {
    fn call<F>(
        &self,
        py: Python<'_>,
        timeout: Option<f64>,
        run: impl FnOnce(kritaclient::Queue) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<Reply, Error>> + Send,
    {
        let (name, timeout) = (self.name.clone(), duration(timeout)?);
        self.handle.get().call(py, move |client| {
            run(timeout.map_or_else(|| client.clone(), |timeout| client.with_timeout(timeout)).queue(name))
        })
    }
}

#[pymethods]
impl Queue {
    /// Validates the name.
    #[new]
    fn new(py: Python<'_>, handle: Py<Handle>, name: String) -> PyResult<Self> {
        kritaclient::protocol::queue::checked_name(&name).map_err(|error| failure(py, &error))?;
        Ok(Self { handle, name })
    }

    /// Sends jobs atomically. Returns their ids.
    fn send(&self, py: Python<'_>, jobs: Vec<JobArguments<'_>>, timeout: Option<f64>) -> PyResult<Call> {
        let jobs = jobs.into_iter().map(new_job).collect::<PyResult<Vec<_>>>()?;
        self.call(py, timeout, |queue| async move {
            queue.send_many(jobs).await.map(QueueReply::Ids).map(Reply::Queue)
        })
    }

    /// Creates a source of jobs, without any request.
    fn receiver(&self, py: Python<'_>, visibility: &Bound<'_, PyAny>, prefetch: usize) -> PyResult<Receiver> {
        let options = ReceiveOptions::default().visibility(visibility_of(visibility)?).prefetch(prefetch);
        options.request(&self.name, 1, 0).map_err(|error| failure(py, &error))?;
        let (process, client) = self
            .handle
            .get()
            .on_connection(py, |connection| (connection.process(), connection.client().cloned()))?;
        let client = client.map_err(|error| failure(py, &error))?;
        let receiver = tokio::sync::Mutex::new(Some(client.queue(self.name.clone()).receive(options)));
        let shared = Shared { receiver, is_closed: Sender::default(), client };
        Ok(Receiver { shared: Owned::new(process, Arc::new(shared)) })
    }

    /// Acknowledges, nacks or extends jobs. Returns `None` or an exception for each.
    fn update(
        &self,
        py: Python<'_>,
        receipts: Vec<String>,
        update: UpdateArguments<'_>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let update = job_update(py, update)?;
        self.call(py, timeout, |queue| async move {
            Ok(Reply::Queue(QueueReply::Updates(queue.update_many(&receipts, &update).await)))
        })
    }

    /// Returns a job and its state, or `None`.
    fn get(&self, py: Python<'_>, job_id: String, timeout: Option<f64>) -> PyResult<Call> {
        self.call(py, timeout, |queue| async move { queue.get(&job_id).await.map(QueueReply::status) })
    }

    /// Reschedules a job, or cancels it without a schedule. Returns whether it has changed.
    fn edit(
        &self,
        py: Python<'_>,
        job_id: String,
        schedule: ScheduleArguments<'_>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let schedule = schedule_of(schedule)?;
        self.call(py, timeout, move |queue| async move {
            match schedule {
                Some(schedule) => queue.reschedule(&job_id, schedule).await.map(Reply::Flag),
                None => queue.cancel(&job_id).await.map(Reply::Flag),
            }
        })
    }

    /// Returns a list with the queue's settings and counts.
    fn info(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Call> {
        self.call(py, timeout, |queue| async move {
            Ok(Reply::Queue(QueueReply::Queues(vec![queue.info().await?])))
        })
    }

    /// Reads jobs without claiming them.
    fn peek(&self, py: Python<'_>, state: &str, limit: usize, timeout: Option<f64>) -> PyResult<Call> {
        let known = v1::QueueJobState::from_str_name(&format!("QUEUE_JOB_STATE_{}", state.to_uppercase()));
        let state = known.ok_or_else(|| {
            invalid(py, format!("state must be ready, delayed, blocked, in_flight or dead, not {state:?}"))
        })?;
        self.call(py, timeout, move |queue| async move {
            queue.peek(state, limit).await.map(QueueReply::Jobs).map(Reply::Queue)
        })
    }

    /// Changes the settings that are not `None`. Returns all of them.
    fn configure(
        &self,
        py: Python<'_>,
        settings: SettingsArguments<'_>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (max_attempts, backoff, max_backoff, max_depth, window) = settings;
        let milliseconds = |object: Option<Bound<'_, PyAny>>, name: &str| {
            let length = length(object.as_ref(), name)?;
            PyResult::Ok(length.map(|length| (length.as_secs_f64() * 1000.0).round() as u64))
        };
        let settings = v1::QueueSettings {
            max_attempts: max_attempts.map(|it| unsigned(&it, "max_attempts")).transpose()?,
            backoff_ms: milliseconds(backoff, "backoff")?,
            max_backoff_ms: milliseconds(max_backoff, "max_backoff")?,
            max_depth: max_depth.map(|it| unsigned(&it, "max_depth")).transpose()?,
            deduplication_window_ms: milliseconds(window, "deduplication_window")?,
        };
        self.call(py, timeout, move |queue| async move {
            queue.configure(settings).await.map(QueueReply::Settings).map(Reply::Queue)
        })
    }

    /// Redrives the dead letters with these ids, or all of them. Returns their number.
    fn redrive(&self, py: Python<'_>, ids: Option<Vec<String>>, timeout: Option<f64>) -> PyResult<Call> {
        self.call(py, timeout, |queue| async move {
            match ids {
                Some(ids) => queue.redrive_jobs(&ids).await.map(Reply::Count),
                None => queue.redrive().await.map(Reply::Count),
            }
        })
    }

    /// Deletes `"jobs"`, `"dead_letters"` or the `"queue"`. Returns the number of deleted jobs.
    fn purge(&self, py: Python<'_>, scope: &str, timeout: Option<f64>) -> PyResult<Call> {
        let known = v1::PurgeScope::from_str_name(&format!("PURGE_SCOPE_{}", scope.to_uppercase()));
        let scope = known.ok_or_else(|| invalid(py, format!("unknown scope {scope:?}")))?;
        self.call(py, timeout, move |queue| async move { queue.purge(scope).await.map(Reply::Count) })
    }
}

/// One worker's source of jobs.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Receiver {
    shared: Owned<Arc<Shared>>,
}

struct Shared {
    /// `None` once it is closed.
    receiver: tokio::sync::Mutex<Option<kritaclient::Receiver>>,
    is_closed: Sender<bool>,
    client: Client,
}

#[pymethods]
impl Receiver {
    /// Waits up to `wait` for jobs. Returns a `Delivery`, or `None` once the receiver or its client is closed.
    fn claim(&self, limit: usize, wait: Option<&Bound<'_, PyAny>>) -> PyResult<Call> {
        let (process, wait) = (self.shared.process(), length(wait, "wait")?.unwrap_or(Duration::MAX));
        if !process.is_this_one() {
            let message = "cannot continue to receive in a forked child process: call receive() again";
            return Err(PyRuntimeError::new_err(message));
        }
        let shared = Arc::clone(&self.shared);
        Ok(Call::new(process, async move {
            let mut is_closed = shared.is_closed.subscribe();
            tokio::select! {
                biased;
                _closed = async { is_closed.wait_for(|is_closed| *is_closed).await.is_ok() } => {}
                reply = shared.claim(process, limit, wait) => return reply,
            }
            // Start the withdrawal before the loop ends, so that a program that exits next waits for it.
            *shared.receiver.lock().await = None;
            Ok(Reply::Nothing)
        }))
    }

    /// Waits until the jobs of a closed receiver are released.
    fn released(&self) -> Call {
        let shared = Arc::clone(&self.shared);
        Call::new(self.shared.process(), async move {
            *shared.receiver.lock().await = None;
            shared.client.wait_for_releases().await;
            Ok(Reply::Nothing)
        })
    }

    /// Ends the waits for jobs, and releases the prefetched ones.
    fn close(&self) {
        let process = self.shared.process();
        if !process.is_this_one() {
            return;
        }
        self.shared.is_closed.send_replace(true);
        match self.shared.receiver.try_lock() {
            // Start the release now if possible, so that a program that exits next waits for it.
            Ok(mut receiver) => *receiver = None,
            Err(_) => {
                let shared = Arc::clone(&self.shared);
                process.runtime.spawn(async move { *shared.receiver.lock().await = None });
            }
        }
    }
}

impl Shared {
    async fn claim(&self, process: &'static Process, limit: usize, wait: Duration) -> Result<Reply, Error> {
        let mut receiver = self.receiver.lock().await;
        let Some(receiver) = receiver.as_mut() else { return Ok(Reply::Nothing) };
        match receiver.claim(limit, wait).await {
            Ok(claimed) => {
                let claimed = Mutex::new(Some(Owned::new(process, claimed)));
                Ok(Reply::Queue(QueueReply::Delivery(Delivery { claimed })))
            }
            Err(_) if self.client.is_closed() => Ok(Reply::Nothing),
            Err(error) => Err(error),
        }
    }
}

/// Claimed jobs on their way to Python.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Delivery {
    /// The mutex is locked only with the GIL held, so a forked child never finds it locked.
    claimed: Mutex<Option<Owned<Claimed>>>,
}

impl Delivery {
    fn remove(&self) -> Option<Claimed> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner).take().and_then(Owned::into_inner)
    }
}

#[pymethods]
impl Delivery {
    /// Returns the jobs, which the caller must then acknowledge or nack.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<Py<PyAny>>> {
        job_tuples(py, self.remove().map(Claimed::into_jobs).unwrap_or_default())
    }

    /// Releases the jobs in the background.
    fn discard(&self) {
        drop(self.remove());
    }
}

/// The sentences about what a range delete has spared. It outlives a call that fails or is interrupted.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct DeleteReport(Arc<Mutex<Vec<String>>>);

impl DeleteReport {
    /// Also returns the function that adds a sentence.
    pub(crate) fn new() -> (Self, impl Fn(&str)) {
        let sentences = Arc::<Mutex<Vec<String>>>::default();
        (Self(sentences.clone()), move |sentence| {
            sentences.lock().unwrap_or_else(PoisonError::into_inner).push(sentence.to_owned())
        })
    }
}

#[pymethods]
impl DeleteReport {
    /// Returns the sentences so far.
    fn sentences(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

pub(crate) fn schedule_of(arguments: ScheduleArguments<'_>) -> PyResult<Option<Schedule>> {
    match arguments {
        (Some(_), Some(at)) => Err(invalid(at.py(), "a job must not have both delay and at")),
        (None, Some(at)) => Ok(Some(time(&at, "at", "delay")?.into())),
        (delay, None) => Ok(length(delay.as_ref(), "delay")?.map(Schedule::After)),
    }
}

pub(crate) fn new_job((body, schedule, group, deduplication_id): JobArguments<'_>) -> PyResult<NewJob> {
    let job = match (NewJob::new(data(&body)?), schedule_of(schedule)?) {
        (job, Some(Schedule::At(time))) => job.at(time),
        (job, Some(Schedule::After(delay))) => job.delay(delay),
        (job, _) => job,
    };
    let job = group.into_iter().fold(job, NewJob::group);
    Ok(deduplication_id.into_iter().fold(job, NewJob::deduplication_id))
}

pub(crate) fn job_update(py: Python<'_>, (kind, time, error): UpdateArguments<'_>) -> PyResult<JobUpdate> {
    let nack = match (kind.as_str(), &time) {
        ("ack", _) => return Ok(JobUpdate::Ack),
        ("extend", Some(visibility)) => return visibility_of(visibility).map(JobUpdate::Extend),
        ("retry", _) => Nack::retry(),
        ("release", _) => Nack::release(),
        ("dead_letter", _) => Nack::dead_letter(),
        _ => return Err(invalid(py, format!("unknown update {kind:?}"))),
    };
    let nack = nack.error(error.unwrap_or_default());
    Ok(JobUpdate::Nack(match length(time.as_ref(), "delay")? {
        Some(delay) => nack.delay(delay),
        None => nack,
    }))
}

/// Converts a number of seconds or a `timedelta`, which may be 0.
fn length(object: Option<&Bound<'_, PyAny>>, name: &str) -> PyResult<Option<Duration>> {
    let Some(object) = object else { return Ok(None) };
    match seconds(object, name)? {
        seconds if seconds >= 0.0 => Ok(Some(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))),
        seconds => Err(invalid(object.py(), format!("{name} must be 0 seconds or more, not {seconds}"))),
    }
}

fn visibility_of(object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    let visibility = length(Some(object), "visibility")?.filter(|visibility| !visibility.is_zero());
    visibility.ok_or_else(|| invalid(object.py(), "visibility must be more than 0 seconds"))
}

fn job_tuples(py: Python<'_>, jobs: Vec<Job>) -> PyResult<Vec<Py<PyAny>>> {
    let timestamp = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let tuple = |job: Job| {
        let (body, sent_at, ready_at) =
            (PyBytes::new(py, &job.body), timestamp(job.sent_at), timestamp(job.ready_at));
        let Job { id, attempts, group, deduplication_id, last_error, receipt, suspect, .. } = job;
        (id, body, attempts, group, deduplication_id, last_error, sent_at, ready_at, receipt, suspect)
            .into_py_any(py)
    };
    jobs.into_iter().map(tuple).collect()
}

fn settings_tuple(settings: &v1::QueueSettings) -> (u32, f64, f64, u64, f64) {
    (
        settings.max_attempts(),
        as_seconds(settings.backoff_ms()),
        as_seconds(settings.max_backoff_ms()),
        settings.max_depth(),
        as_seconds(settings.deduplication_window_ms()),
    )
}

fn as_seconds(milliseconds: u64) -> f64 {
    Duration::from_millis(milliseconds).as_secs_f64()
}
