//! The native module of the Python package `kritaclient`: the Rust client behind Python objects.
//!
//! | module | provides |
//! |---|---|
//! | [`process`] | one network runtime per process; fork detection |
//! | [`handle`] | the client object, which creates calls |
//! | [`connection`] | its Rust client in one process |
//! | [`settings`] | its options and its token |
//! | [`call`] | one call: waited for with the GIL released, or run for an asyncio loop |
//! | [`scan`] | a scan, a few items at a time |
//! | [`query`] | filters and fields as arguments; pages and indexes as results |
//! | [`pages`] | a loop over a query, one page at a time |
//! | [`snapshot`] | a consistent snapshot of all shards |
//! | [`transaction`] | one attempt of a transaction |
//! | [`lock`] | a distributed lock that was granted |
//! | [`expiry`] | TTLs and deadlines as arguments |
//! | [`watch`] | a watch, one page at a time |
//! | [`queue`] | a queue, and a worker's source of jobs |
//! | [`traceparent`] | the caller's OpenTelemetry span |
//! | [`convert`] | the conversion of arguments, results and errors |
//! | [`command`] | the command `kritaclient` |
//!
//! The public API is written in Python, in `python/kritaclient`. This module is private to it.
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "clients use real threads")]

mod access;
mod aggregate;
mod call;
mod command;
mod connection;
mod convert;
mod expiry;
mod handle;
mod idempotency;
mod lock;
mod pages;
mod patch;
mod process;
mod query;
mod queue;
mod scan;
mod settings;
mod snapshot;
mod traceparent;
mod transaction;
mod watch;

use pyo3::prelude::*;

/// Private to the package `kritaclient`.
// Fork safety depends on the GIL: a thread that forks holds it, so no other thread holds one of this module's mutexes.
#[pymodule(name = "_native", gil_used = true)]
mod native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::call::{Call, Completions, Task};
    #[pymodule_export]
    use crate::command::run_command;
    #[pymodule_export]
    use crate::convert::{error_table, is_limit};
    #[pymodule_export]
    use crate::handle::Handle;
    #[pymodule_export]
    use crate::lock::Lock;
    #[pymodule_export]
    use crate::pages::Pages;
    #[pymodule_export]
    use crate::process::wait_for_releases;
    #[pymodule_export]
    use crate::query::{Query, is_queue_key, merge_patch};
    #[pymodule_export]
    use crate::queue::{DeleteReport, Delivery, Queue, Receiver};
    #[pymodule_export]
    use crate::scan::Scan;
    #[pymodule_export]
    use crate::snapshot::Snapshot;
    #[pymodule_export]
    use crate::transaction::Attempt;
    #[pymodule_export]
    use crate::watch::Watch;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::process::end_wakes_at_exit(module.py())
    }

    /// The version of the package.
    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
