//! All shards as of one moment.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use kritaclient::{Error, ErrorCode, ScanOptions};
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Reply, confirmed, data, duration};
use crate::handle::{Connection, scan_options};
use crate::process::Owned;
use crate::query::{Query, direction, next_page};
use crate::scan::Scan;

struct State {
    connection: Arc<Connection>,
    range: ScanOptions,
    /// From its beginning to its end.
    held: Mutex<Option<kritaclient::Snapshot>>,
}

/// A snapshot that has arrived, but has not been delivered to Python. Dropping it releases it.
pub(crate) struct Taken {
    state: Arc<State>,
    snapshot: kritaclient::Snapshot,
}

impl Taken {
    /// Makes the snapshot readable. This runs with the GIL held, so it cannot overtake an `end`.
    pub(crate) fn deliver(self) {
        *self.state.held.lock().unwrap_or_else(PoisonError::into_inner) = Some(self.snapshot);
    }
}

/// A snapshot that was asked for. It is made by `begin`, and ended by `end` or when it is dropped.
#[pyclass(frozen, weakref, module = "kritaclient._native")]
pub(crate) struct Snapshot {
    state: Owned<Arc<State>>,
}

impl Snapshot {
    pub(crate) fn new(connection: &Owned<Arc<Connection>>, range: ScanOptions) -> Self {
        let state = State { connection: (**connection).clone(), range, held: Mutex::new(None) };
        Self { state: Owned::new(connection.process(), Arc::new(state)) }
    }

    fn held(&self, timeout: Option<f64>) -> PyResult<Result<kritaclient::Snapshot, Error>> {
        let held = self.state.held.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let ended = || {
            Error::new(
                ErrorCode::SnapshotEnded,
                "the snapshot is closed, or was never opened with `async with`",
            )
        };
        let held = held.ok_or_else(ended);
        Ok(match duration(timeout)? {
            Some(timeout) => held.map(|held| held.with_timeout(timeout)),
            None => held,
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
        let held = self.held(timeout)?;
        Ok(Call::new(self.state.process(), async move { run(held?).await }))
    }
}

#[pymethods]
impl Snapshot {
    /// Has all shards held.
    fn begin(&self) -> Call {
        let state = Arc::clone(&self.state);
        Call::new(self.state.process(), async move {
            let snapshot = state.connection.client()?.snapshot_of(state.range.clone()).await?;
            Ok(Reply::Snapshot(Taken { state, snapshot }))
        })
    }

    /// Releases the snapshot. A forked child leaves it to its parent.
    fn end(&self) {
        let held = self.state.held.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(Owned::new(self.state.process(), held));
    }

    /// Reads a key. Gives the value, or `None`.
    fn get(&self, key: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let key = data(key)?;
        self.call(timeout, |held| async move { Ok(Reply::Read(confirmed(held.get_record(key).await?))) })
    }

    /// Reads many keys. Gives a list of values, `None` and exceptions.
    fn get_many(&self, keys: Vec<Bound<'_, PyAny>>, timeout: Option<f64>) -> PyResult<Call> {
        let keys = keys.iter().map(data).collect::<PyResult<Vec<_>>>()?;
        self.call(timeout, |held| async move {
            let found = held.get_records(keys).await.into_iter();
            let found = found.map(|record| record.map(confirmed));
            Ok(Reply::Reads(found.collect()))
        })
    }

    /// Goes over keys in order.
    #[pyo3(signature = (*, prefix, start, end, keys_only, reverse, limit, page_items, timeout))]
    #[expect(clippy::too_many_arguments, reason = "they have names where they are called")]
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
            self.held(timeout)?,
            (options, direction(reverse)),
        ))
    }

    /// Reads one page of a query. Returns `(items, cursor, explanation)`.
    fn query_page(&self, query: &Query, cursor: Option<String>, limit: Option<u64>) -> PyResult<Call> {
        let query = query.at(cursor, limit);
        self.call(None, |held| next_page(held.query(query)))
    }

    /// Counts the matches of a query.
    fn count(&self, query: &Query) -> PyResult<Call> {
        let query = query.at(None, None);
        self.call(None, |held| async move { held.count(query).await.map(Reply::Count) })
    }
}
