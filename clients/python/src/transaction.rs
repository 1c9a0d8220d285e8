//! One attempt of a transaction. Python runs the caller's function; the Rust client decides everything else.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kritaclient::protocol::transaction::{FunctionOutcome, Intent};
use kritaclient::{ScanOptions, TransactionAttempt, TransactionStep};
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;

use crate::aggregate::{AggregationArguments, aggregation, groups};
use crate::call::Call;
use crate::convert::{Reply, addition, condition, confirmed, data, scan_options, spread_addition};
use crate::expiry::{self, ExpiryArguments};
use crate::idempotency::{MarkerArguments, marker_of};
use crate::patch::PatchArguments;
use crate::process::{Owned, Process};
use crate::query::Query;
use crate::queue::{
    JobArguments, QueueReply, ScheduleArguments, UpdateArguments, job_update, new_job, schedule_of,
};

type Optional<'py> = Option<Bound<'py, PyAny>>;

/// `prefix`, `start`, `end`, `keys_only`, `reverse` and `limit`.
type ScanArguments<'py> = (Optional<'py>, Optional<'py>, Optional<'py>, bool, bool, Option<u64>);

/// A patch, with `if_version` and `if_value`.
type ConditionalPatch<'py> = (PatchArguments<'py>, (Option<u64>, Optional<'py>));

/// The kind of a step, its key, and its other arguments.
type StepArguments<'py> = (String, Bound<'py, PyAny>, Bound<'py, PyAny>);

/// An attempt, from its start until `finish` or `abort`.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Attempt {
    /// The attempt, or `None` once it has ended. The mutex is locked only with the GIL held, so a forked child never
    /// finds it locked.
    attempt: Mutex<Option<Owned<TransactionAttempt>>>,
}

impl Attempt {
    pub(crate) fn new(process: &'static Process, attempt: TransactionAttempt) -> Self {
        Self { attempt: Mutex::new(Some(Owned::new(process, attempt))) }
    }

    fn slot(&self) -> MutexGuard<'_, Option<Owned<TransactionAttempt>>> {
        self.attempt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn running(&self) -> PyResult<(&'static Process, TransactionAttempt)> {
        match &*self.slot() {
            Some(attempt) if attempt.process().is_this_one() => Ok((attempt.process(), (**attempt).clone())),
            Some(_) => {
                Err(PyRuntimeError::new_err("cannot continue a transaction in a forked child process"))
            }
            None => Err(PyRuntimeError::new_err("the transaction has ended")),
        }
    }

    fn rewrite(&self, key: Bytes, ttl: Option<Duration>) -> PyResult<Call> {
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move { attempt.touch(key, ttl).await.map(Reply::Flag) }))
    }
}

#[pymethods]
impl Attempt {
    /// Reads keys. Returns a list of values and `None`.
    fn get_many(&self, keys: Vec<Bound<'_, PyAny>>, for_update: bool) -> PyResult<Call> {
        let keys = keys.iter().map(data).collect::<PyResult<Vec<_>>>()?;
        let intent = if for_update { Intent::Update } else { Intent::Read };
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move {
            let entries = attempt.get_many(keys, intent).await?;
            Ok(Reply::Reads(entries.into_iter().map(|record| Ok(confirmed(record))).collect()))
        }))
    }

    /// Runs gets, scans and patches together. Returns `(value, items)` for each.
    fn batch(&self, steps: Vec<StepArguments<'_>>) -> PyResult<Call> {
        let steps = steps.into_iter().map(step).collect::<PyResult<Vec<_>>>()?;
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move { attempt.batch(steps).await.map(Reply::Steps) }))
    }

    /// Reads a range. Returns a list of `(key, value)`.
    fn scan(
        &self,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        keys_only: bool,
        reverse: bool,
        limit: Option<u64>,
    ) -> PyResult<Call> {
        let options = ScanOptions { keys_only, limit, ..scan_options(prefix, start, end)? };
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move {
            let items =
                if reverse { attempt.scan_reverse(options).await } else { attempt.scan(options).await };
            items.map(Reply::Items)
        }))
    }

    /// Runs a query. Returns a list of `(key, value)`.
    fn query(&self, query: &Query, limit: Option<u64>) -> PyResult<Call> {
        let ((process, attempt), query) = (self.running()?, query.at(None, limit));
        Ok(Call::new(process, async move { attempt.query(query).await.map(Reply::Items) }))
    }

    /// Counts the matches of a query.
    fn count(&self, query: &Query) -> PyResult<Call> {
        let ((process, attempt), query) = (self.running()?, query.at(None, None));
        Ok(Call::new(process, async move { attempt.count(query).await.map(Reply::Count) }))
    }

    /// Aggregates the matches of a query. Returns `(groups, explanation)`.
    fn aggregate(&self, query: &Query, fields: AggregationArguments<'_>) -> PyResult<Call> {
        let (query, asked) = (query.at(None, None), aggregation(&fields)?);
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move {
            attempt.aggregate(query, &asked).await.map(|result| groups(&asked, result))
        }))
    }

    /// Buffers a put.
    fn put(
        &self,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        if_version: Option<u64>,
        if_value: Option<&Bound<'_, PyAny>>,
        expiry: ExpiryArguments<'_>,
    ) -> PyResult<()> {
        let expiry = expiry::expiry(key.py(), &expiry)?;
        let (key, value, condition) = (data(key)?, data(value)?, condition(if_version, if_value)?);
        self.running().map(|(_, attempt)| attempt.put_expiring(key, value, expiry, condition))
    }

    /// Reads a key and buffers a put of its value with a new TTL. Returns whether the key exists.
    fn touch(&self, key: &Bound<'_, PyAny>, ttl: &Bound<'_, PyAny>) -> PyResult<Call> {
        self.rewrite(data(key)?, Some(expiry::ttl(ttl)?))
    }

    /// Like `touch`, but removes the deadline.
    fn persist(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        self.rewrite(data(key)?, None)
    }

    /// Reads a key and buffers a put of its patched value.
    fn patch(&self, key: &Bound<'_, PyAny>, patch: PatchArguments<'_>) -> PyResult<Call> {
        let patch = crate::patch::build(key, patch)?;
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move { attempt.patch(patch).await.map(|()| Reply::Nothing) }))
    }

    /// Buffers a delete.
    fn delete(
        &self,
        key: &Bound<'_, PyAny>,
        if_version: Option<u64>,
        if_value: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let (key, condition) = (data(key)?, condition(if_version, if_value)?);
        self.running().map(|(_, attempt)| attempt.delete(key, condition))
    }

    /// Buffers an add.
    fn add(
        &self,
        key: &Bound<'_, PyAny>,
        delta: &Bound<'_, PyAny>,
        at_least: Option<&Bound<'_, PyAny>>,
        at_most: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let add = addition(key, delta, at_least, at_most, ttl)?;
        self.running().map(|(_, attempt)| attempt.add(&add))
    }

    /// Buffers an add to a spread counter.
    fn add_spread(
        &self,
        key: &Bound<'_, PyAny>,
        delta: &Bound<'_, PyAny>,
        ttl: Optional<'_>,
    ) -> PyResult<()> {
        let add = spread_addition(key, delta, ttl.as_ref())?;
        self.running().map(|(_, attempt)| attempt.add_spread(&add))
    }

    /// Reads the total of a spread counter.
    fn get_total(&self, key: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (key, (process, attempt)) = (data(key)?, self.running()?);
        Ok(Call::new(process, async move { attempt.get_total(key).await.map(Some).map(Reply::Sum) }))
    }

    /// Buffers the sends of jobs. Returns their ids.
    fn send_jobs(&self, queue: &str, jobs: Vec<JobArguments<'_>>) -> PyResult<Vec<String>> {
        let jobs = jobs.into_iter().map(new_job).collect::<PyResult<Vec<_>>>()?;
        let (_, attempt) = self.running()?;
        Ok(jobs.into_iter().map(|job| attempt.send_job(queue, job)).collect())
    }

    /// Returns a job and its state, or `None`.
    fn get_job(&self, queue: String, job_id: String) -> PyResult<Call> {
        let (process, attempt) = self.running()?;
        Ok(Call::new(process, async move { attempt.get_job(&queue, &job_id).await.map(QueueReply::status) }))
    }

    /// Reschedules a job, or cancels it without a schedule. Returns whether it will change.
    fn edit_job(&self, queue: String, job_id: String, schedule: ScheduleArguments<'_>) -> PyResult<Call> {
        let (schedule, (process, attempt)) = (schedule_of(schedule)?, self.running()?);
        Ok(Call::new(
            process,
            async move { attempt.edit_job(&queue, &job_id, schedule).await.map(Reply::Flag) },
        ))
    }

    /// Buffers an ack, a nack or an extension.
    fn update_job(
        &self,
        py: Python<'_>,
        queue: &str,
        receipt: &str,
        update: UpdateArguments<'_>,
    ) -> PyResult<()> {
        let update = job_update(py, update)?;
        self.running().map(|(_, attempt)| attempt.update_job(queue, receipt, &update))
    }

    /// Makes the commit apply at most once for the marker, which stores `result`.
    fn mark(&self, marker: MarkerArguments<'_>, result: &Bound<'_, PyAny>) -> PyResult<()> {
        let (marker, result, (_, attempt)) = (marker_of(marker)?, data(result)?, self.running()?);
        marker.store(&attempt, result);
        Ok(())
    }

    /// Commits, or only validates the reads if the function failed. Returns the next attempt, or `None` if the
    /// function's result is final.
    fn finish(&self, failed: bool) -> PyResult<Call> {
        let (process, attempt) = self.running()?;
        self.abort();
        let outcome = if failed { FunctionOutcome::Failed } else { FunctionOutcome::Returned };
        Ok(Call::new(process, async move {
            let next = attempt.finish(outcome).await?;
            Ok(next.map_or(Reply::Nothing, |next| Reply::Attempt(Self::new(process, next))))
        }))
    }

    /// Drops this reference to the transaction. Its locks are released once no call uses it any more.
    fn abort(&self) {
        drop(self.slot().take());
    }
}

fn step((kind, key, arguments): StepArguments<'_>) -> PyResult<TransactionStep> {
    Ok(match kind.as_str() {
        "get" => TransactionStep::Get(data(&key)?),
        "get_for_update" => TransactionStep::GetForUpdate(data(&key)?),
        "get_unvalidated" => TransactionStep::GetUnvalidated(data(&key)?),
        "scan" => {
            let (prefix, start, end, keys_only, reverse, limit) = arguments.extract::<ScanArguments<'_>>()?;
            let range = scan_options(prefix.as_ref(), start.as_ref(), end.as_ref())?;
            let options = ScanOptions { keys_only, limit, ..range };
            if reverse { TransactionStep::ScanReverse(options) } else { TransactionStep::Scan(options) }
        }
        "patch" => {
            let (changes, (if_version, if_value)) = arguments.extract::<ConditionalPatch<'_>>()?;
            let mut patch = crate::patch::build(&key, changes)?;
            patch.condition = condition(if_version, if_value.as_ref())?;
            TransactionStep::Patch(patch)
        }
        other => return Err(PyValueError::new_err(format!("unknown kind of step: {other}"))),
    })
}
