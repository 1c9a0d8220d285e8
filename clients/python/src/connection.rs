//! The Rust client that a handle keeps for one process.

use std::sync::Arc;

use kritaclient::{Client, Error, Options};
use pyo3::prelude::*;

use crate::process::{Owned, Process};

/// One process's client, with its own connections and sessions.
pub(crate) struct Connection {
    /// The client, or an error if the options are invalid. The first call reports that error.
    client: Result<Client, Error>,
}

impl Connection {
    /// Returns the client, which connects on its first call.
    pub(crate) fn client(&self) -> Result<&Client, Error> {
        self.client.as_ref().map_err(Clone::clone)
    }
}

pub(crate) fn new_connection(py: Python<'_>, options: Options) -> PyResult<Owned<Arc<Connection>>> {
    let process = Process::current(py)?;
    let _on_its_threads = process.runtime.enter();
    Ok(Owned::new(process, Arc::new(Connection { client: Client::new(options) })))
}
