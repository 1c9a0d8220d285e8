//! A consistent snapshot of all keys, or of a range.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use kritaclient::{Error, ErrorCode, ScanOptions};
use pyo3::prelude::*;

use crate::aggregate::{AggregationArguments, aggregation, groups};
use crate::call::Call;
use crate::connection::Connection;
use crate::convert::{Reply, confirmed, data, duration, failure, scan_options};
use crate::pages::Pages;
use crate::process::Owned;
use crate::query::{Query, direction};
use crate::scan::Scan;

struct State {
    connection: Arc<Connection>,
    range: ScanOptions,
    /// Whether the snapshot must have every shard that its range needs.
    is_complete: bool,
    /// The snapshot. It is `Some` between `begin` and `end`.
    pinned: Mutex<Option<kritaclient::Snapshot>>,
}

/// A snapshot that has arrived, but has not been delivered to Python. Dropping it releases it.
pub(crate) struct Taken {
    state: Arc<State>,
    snapshot: kritaclient::Snapshot,
}

impl Taken {
    /// Makes the snapshot readable. This runs with the GIL held, so it cannot race with a call of `end`.
    pub(crate) fn deliver(self) {
        *self.state.pinned.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.snapshot);
    }
}

/// A snapshot object. `begin` takes the snapshot, and `end` or a drop releases it.
#[pyclass(frozen, weakref, module = "kritaclient._native")]
pub(crate) struct Snapshot {
    state: Owned<Arc<State>>,
}

impl Snapshot {
    pub(crate) fn new(connection: &Owned<Arc<Connection>>, range: ScanOptions, is_complete: bool) -> Self {
        let state =
            State { connection: (**connection).clone(), range, is_complete, pinned: Mutex::new(None) };
        Self { state: Owned::new(connection.process(), Arc::new(state)) }
    }

    fn pinned(&self, timeout: Option<f64>) -> PyResult<Result<kritaclient::Snapshot, Error>> {
        let pinned = self.state.pinned.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let ended = || {
            Error::new(
                ErrorCode::SnapshotEnded,
                "the snapshot is closed, or was never opened with `async with`",
            )
        };
        let pinned = pinned.ok_or_else(ended);
        Ok(match duration(timeout)? {
            Some(timeout) => pinned.map(|pinned| pinned.with_timeout(timeout)),
            None => pinned,
        })
    }

    fn call<F>(
        &self,
        timeout: Option<f64>,
        run: impl FnOnce(kritaclient::Snapshot) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<Reply, Error>> + Send,
    {
        let pinned = self.pinned(timeout)?;
        Ok(Call::new(self.state.process(), async move { run(pinned?).await }))
    }
}

#[pymethods]
impl Snapshot {
    /// Takes the snapshot.
    fn begin(&self) -> Call {
        let state = Arc::clone(&self.state);
        Call::new(self.state.process(), async move {
            let (client, range) = (state.connection.client()?, state.range.clone());
            let snapshot = match state.is_complete {
                true => client.complete_snapshot(range).await?,
                false => client.snapshot_of(range).await?,
            };
            Ok(Reply::Snapshot(Taken { state, snapshot }))
        })
    }

    /// Releases the snapshot. In a forked child it sends no release, because the snapshot belongs to the parent.
    fn end(&self) {
        let pinned = self.state.pinned.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(Owned::new(self.state.process(), pinned));
    }

    /// Returns the snapshot's version, or `None` if it has none.
    fn version(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        Ok(self.pinned(None)?.map_err(|error| failure(py, &error))?.version())
    }

    /// Returns the numbers of the shards that the snapshot lacks.
    fn missing_shards(&self, py: Python<'_>) -> PyResult<Vec<u32>> {
        Ok(self.pinned(None)?.map_err(|error| failure(py, &error))?.missing_shards())
    }

    /// Reads a key. Returns the value, or `None`.
    fn get(&self, key: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let key = data(key)?;
        self.call(timeout, |pinned| async move { Ok(Reply::Read(confirmed(pinned.get_record(key).await?))) })
    }

    /// Reads many keys. Returns a list of values, `None` and exceptions.
    fn get_many(&self, keys: Vec<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let keys = keys.iter().map(data).collect::<PyResult<Vec<_>>>()?;
        self.call(timeout, |pinned| async move {
            let found = pinned.get_records(keys).await.into_iter();
            let found = found.map(|record| record.map(confirmed));
            Ok(Reply::Reads(found.collect()))
        })
    }

    /// Creates a scan of the snapshot. Does no I/O.
    #[pyo3(signature = (*, prefix, start, end, keys_only, reverse, limit, page_items, timeout))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn scan(
        &self,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        keys_only: bool,
        reverse: bool,
        limit: Option<u64>,
        page_items: u32,
        timeout: Option<f64>,
    ) -> PyResult<Scan> {
        let range = scan_options(prefix, start, end)?;
        let options = ScanOptions { keys_only, limit, page_items, ..range };
        let connection = self.state.connection.clone();
        Ok(Scan::of_snapshot(
            self.state.process(),
            connection,
            self.pinned(timeout)?,
            (options, direction(reverse)),
        ))
    }

    /// Reads one page of a query. Returns `(items, cursor, explanation)`.
    fn query_page(&self, pages: &Pages, number: u64) -> PyResult<Call> {
        let start = self.pinned(None)?.map(|pinned| move |query| pinned.query(query));
        pages.read(self.state.process(), number, start)
    }

    /// Counts the matches of a query.
    fn count(&self, query: &Query) -> PyResult<Call> {
        let query = query.at(None, None);
        self.call(None, |pinned| async move { pinned.count(query).await.map(Reply::Count) })
    }

    /// Aggregates the matches of a query. Returns `(groups, explanation)`.
    fn aggregate(&self, query: &Query, fields: AggregationArguments<'_>) -> PyResult<Call> {
        let (query, asked) = (query.at(None, None), aggregation(&fields)?);
        self.call(None, |pinned| async move { Ok(groups(&asked, pinned.aggregate(query, &asked).await?)) })
    }
}
