//! A scan that returns items in batches. Each step waits for one item, then adds those that are already buffered.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use kritaclient::{
    Direction, Error, ErrorCode, Query, QueryResults, Record, ScanOptions, ShardVersion, Snapshot,
};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::call::Call;
use crate::connection::Connection;
use crate::convert::Reply;
use crate::process::{Owned, Process};

/// The maximum number of items per step.
const ITEMS_MAX: usize = 256;

struct State {
    connection: Arc<Connection>,
    /// The snapshot to read, or `None` for the current data.
    pinned: Option<Result<Snapshot, Error>>,
    /// The options for starting the scan, or `None` once the first step has started it.
    options: Option<(ScanOptions, Direction)>,
    skips_queues: bool,
    scan: Option<Running>,
    /// The error that ended the scan. It is raised after the items that preceded it.
    failure: Option<Error>,
    versions: Versions,
}

/// A scan of the Rust client.
enum Running {
    Forward(Box<kritaclient::Scan>),
    Reverse(Box<QueryResults>),
}

impl Running {
    async fn next_record(&mut self) -> Option<Result<(Bytes, Record), Error>> {
        match self {
            Self::Forward(scan) => scan.next_record().await,
            Self::Reverse(results) => results.next_record().await,
        }
    }
}

/// A running scan. Dropping it ends it.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Scan {
    state: Owned<Arc<tokio::sync::Mutex<State>>>,
    versions: Versions,
}

/// The version at which each shard is being read, as of the scan's last step.
type Versions = Arc<Mutex<BTreeMap<u32, ShardVersion>>>;

impl Scan {
    pub(crate) fn new(connection: &Owned<Arc<Connection>>, options: (ScanOptions, Direction)) -> Self {
        Self::of(connection.process(), (**connection).clone(), None, options)
    }

    /// Creates a scan of a snapshot. If the snapshot has ended, the first step raises the error.
    pub(crate) fn of_snapshot(
        process: &'static Process,
        connection: Arc<Connection>,
        pinned: Result<Snapshot, Error>,
        options: (ScanOptions, Direction),
    ) -> Self {
        Self::of(process, connection, Some(pinned), options)
    }

    fn of(
        process: &'static Process,
        connection: Arc<Connection>,
        pinned: Option<Result<Snapshot, Error>>,
        options: (ScanOptions, Direction),
    ) -> Self {
        let versions = Versions::default();
        let state = State {
            connection,
            pinned,
            options: Some(options),
            skips_queues: false,
            scan: None,
            failure: None,
            versions: versions.clone(),
        };
        Self { state: Owned::new(process, Arc::new(tokio::sync::Mutex::new(state))), versions }
    }
}

#[pymethods]
impl Scan {
    /// Returns `(shard, applied index, first key, is newer, is stale)` for each shard.
    fn versions<'py>(&self, py: Python<'py>) -> Vec<(u32, u64, Bound<'py, PyBytes>, bool, bool)> {
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let fields = versions.into_iter().map(|(shard, version)| {
            let start = PyBytes::new(py, &version.start);
            (shard, version.applied_index, start, version.is_newer, version.is_stale)
        });
        fields.collect()
    }

    /// Omits the keys of queues. Call it before the first step.
    fn skip_queues(&self) {
        self.state.try_lock().expect("no step has begun").skips_queues = true;
    }

    /// Reports that the caller has taken an item, so that a slow loop keeps its snapshot.
    fn keep_alive(&self) {
        if self.state.process().is_this_one()
            && let Ok(state) = self.state.try_lock()
        {
            match &state.scan {
                Some(Running::Forward(scan)) => scan.keep_alive(),
                Some(Running::Reverse(results)) => results.keep_alive(),
                None => {}
            }
        }
    }

    /// Returns the next items in key order. The list is empty only at the end.
    fn step(&self) -> PyResult<Call> {
        let process = self.state.process();
        if !process.is_this_one() {
            let message = "cannot continue a scan in a forked child process: start a new scan";
            return Err(PyRuntimeError::new_err(message));
        }
        let state = Arc::clone(&self.state);
        Ok(Call::new(process, async move { state.lock().await.step().await.map(Reply::Items) }))
    }
}

impl State {
    async fn step(&mut self) -> Result<Vec<(Bytes, Record)>, Error> {
        let items = match &self.failure {
            Some(error) => Err(error.clone()),
            None => self.items().await,
        };
        if let Err(error) = &items {
            // Later steps repeat the error, so that the caller cannot mistake the scan for complete.
            self.failure = Some(error.clone());
        }
        if let Some(Running::Forward(scan)) = &self.scan {
            *self.versions.lock().unwrap_or_else(PoisonError::into_inner) = scan.versions().clone();
        }
        items
    }

    async fn items(&mut self) -> Result<Vec<(Bytes, Record)>, Error> {
        if let Some((options, direction)) = self.options.clone() {
            let client = self.connection.client()?;
            let pinned = self.pinned.take().transpose()?;
            let scan = match direction {
                Direction::Forward => {
                    let scan = match pinned {
                        Some(pinned) => pinned.scan(options),
                        None => client.scan(options),
                    };
                    Running::Forward(Box::new(if self.skips_queues { scan.without_queues() } else { scan }))
                }
                Direction::Reverse => {
                    let mut query = Query::from(options).reverse();
                    query.includes_queues = !self.skips_queues;
                    Running::Reverse(Box::new(match pinned {
                        Some(pinned) => pinned.query(query),
                        None => client.query(query),
                    }))
                }
            };
            (self.scan, self.options) = (Some(scan), None);
        }
        let no_scan = || Error::new(ErrorCode::Internal, "the scan was not started");
        let scan = self.scan.as_mut().ok_or_else(no_scan)?;
        let mut items = match scan.next_record().await {
            Some(item) => vec![item?],
            None => return Ok(Vec::new()),
        };
        while items.len() < ITEMS_MAX {
            match ready_now(scan.next_record()) {
                Some(Some(Ok(item))) => items.push(item),
                Some(Some(Err(error))) => {
                    self.failure = Some(error);
                    break;
                }
                Some(None) | None => break,
            }
        }
        Ok(items)
    }
}

/// Polls a future once, and returns its result if it is ready. The future is then dropped, so it must be cancel safe.
fn ready_now<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
