//! The digests by which an idempotency key recognizes its request.

use kritaclient::AtomicBatch;
use pyo3::prelude::*;

use crate::convert::{failure, operation};
use crate::queue::{JobArguments, new_job};

/// Returns the digest of a transaction's request, which is JSON text or empty.
#[pyfunction]
pub(crate) fn digest_of_request(request: &[u8]) -> String {
    kritaclient::digest_of_request(request)
}

/// Returns the digest of writes, and of jobs for `queue`.
#[pyfunction]
pub(crate) fn digest_of_writes(
    py: Python<'_>,
    operations: Vec<Bound<'_, PyAny>>,
    queue: &str,
    jobs: Vec<JobArguments<'_>>,
) -> PyResult<String> {
    let mut batch = AtomicBatch::default();
    batch.operations = operations.iter().map(operation).collect::<PyResult<_>>()?;
    for job in jobs {
        batch.sends.push((queue.to_owned(), new_job(job)?));
    }
    batch.digest().map_err(|error| failure(py, &error))
}
