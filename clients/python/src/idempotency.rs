//! The marker of an idempotency key, and a commit under it.

use kritaclient::{AtomicBatch, Marker};
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Reply, data, duration, failure, operation, with_timeout};
use crate::expiry::ttl;
use crate::handle::Handle;

/// The marker's key and TTL, the request as JSON or empty, and the writes that the call stands for.
pub(crate) type MarkerArguments<'py> =
    (Bound<'py, PyAny>, Bound<'py, PyAny>, Bound<'py, PyAny>, Vec<Bound<'py, PyAny>>);

pub(crate) fn marker_of((key, lifetime, request, writes): MarkerArguments<'_>) -> PyResult<Marker> {
    let writes = writes.iter().map(operation).collect::<PyResult<Vec<_>>>()?;
    Marker::new(data(&key)?, ttl(&lifetime)?, data(&request)?, &writes)
        .map_err(|error| failure(key.py(), &error))
}

/// Commits at most once for the marker. Without `operations`, the call only fails if the marker exists.
pub(crate) fn commit_once(
    handle: &Handle,
    py: Python<'_>,
    marker: MarkerArguments<'_>,
    operations: Option<Vec<Bound<'_, PyAny>>>,
    timeout: Option<f64>,
) -> PyResult<Call> {
    let (marker, timeout, is_check) = (marker_of(marker)?, duration(timeout)?, operations.is_none());
    let mut batch = AtomicBatch::default();
    batch.operations = operations.iter().flatten().map(operation).collect::<PyResult<_>>()?;
    handle.call(py, move |client| async move {
        let client = with_timeout(client, timeout);
        match is_check {
            true => marker.check(&client).await?,
            false => marker.commit(&client, batch).await?,
        }
        Ok(Reply::Nothing)
    })
}
