//! The pages of one loop over a query. The Rust client's stream holds the snapshot that they share.

use std::sync::{Arc, OnceLock};

use kritaclient::{Error, Explanation, Query, QueryPage, QueryResults};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::call::Call;
use crate::convert::Reply;
use crate::process::{Owned, Process};

/// A loop over a query. Dropping it releases its snapshot.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Pages {
    query: Query,
    /// Created by the first read, in the process that reads.
    state: OnceLock<Owned<Arc<Mutex<State>>>>,
}

#[derive(Default)]
struct State {
    results: Option<QueryResults>,
    pages_read: u64,
    /// The latest page. Python asks for it again if its wait was interrupted.
    latest: Option<QueryPage>,
}

impl Pages {
    pub(crate) fn new(query: Query) -> Self {
        Self { query, state: OnceLock::new() }
    }

    /// Reads the page with this number, from 0. `start` begins the query, or says why its source cannot be read.
    pub(crate) fn read(
        &self,
        process: &'static Process,
        number: u64,
        start: Result<impl FnOnce(Query) -> QueryResults + Send + 'static, Error>,
    ) -> PyResult<Call> {
        let state = self.state.get_or_init(|| Owned::new(process, Arc::default()));
        if !state.process().is_this_one() {
            let message = "cannot continue a query in a forked child process: start a new query";
            return Err(PyRuntimeError::new_err(message));
        }
        let (state, query) = (Arc::clone(&**state), self.query.clone());
        Ok(Call::new(process, async move {
            let start = start?;
            let mut guard = state.lock().await;
            let state = &mut *guard;
            if number >= state.pages_read {
                let results = state.results.get_or_insert_with(|| start(query));
                results.retry();
                state.latest = results.next_page().await.transpose()?;
                state.pages_read += 1;
            }
            Ok(match state.latest.clone() {
                Some(QueryPage { items, cursor, explanation, .. }) => Reply::Page(items, cursor, explanation),
                // The bounds make the range empty.
                None => Reply::Page(Vec::new(), None, Explanation::default()),
            })
        }))
    }
}

#[pymethods]
impl Pages {
    /// Reports that the caller has taken an item, so that a slow loop keeps its snapshot.
    fn keep_alive(&self) {
        if let Some(state) = self.state.get().filter(|state| state.process().is_this_one())
            && let Ok(state) = state.try_lock()
            && let Some(results) = &state.results
        {
            results.keep_alive();
        }
    }
}
