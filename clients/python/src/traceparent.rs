//! Reads the caller's current OpenTelemetry span. OpenTelemetry is used only if the program has already imported it.

use pyo3::exceptions::PyException;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

/// Returns the `traceparent` and the `tracestate` of the current span, if its trace is sampled.
pub(crate) fn current(py: Python<'_>) -> PyResult<Option<(String, String)>> {
    match read(py) {
        // A fault of the tracing library must not fail the call, but Ctrl-C must.
        Err(error) if error.is_instance_of::<PyException>(py) => Ok(None),
        result => result,
    }
}

fn read(py: Python<'_>) -> PyResult<Option<(String, String)>> {
    static MODULES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();
    let modules = MODULES.import(py, "sys", "modules")?;
    let Some(module) = modules.get_item(intern!(py, "opentelemetry.trace"))? else { return Ok(None) };
    let span = module.call_method0(intern!(py, "get_current_span"))?;
    let context = span.call_method0(intern!(py, "get_span_context"))?;
    if context.getattr(intern!(py, "trace_flags"))?.extract::<u8>()? & 1 == 0 {
        return Ok(None);
    }
    let trace_id: u128 = context.getattr(intern!(py, "trace_id"))?.extract()?;
    let span_id: u64 = context.getattr(intern!(py, "span_id"))?.extract()?;
    let state = context.getattr(intern!(py, "trace_state"))?;
    let state: String = if state.is_none() {
        String::new()
    } else {
        state.call_method0(intern!(py, "to_header"))?.extract()?
    };
    Ok(Some((format!("00-{trace_id:032x}-{span_id:016x}-01"), state)))
}
