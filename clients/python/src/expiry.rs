//! Converts Python's TTLs, deadlines and wait limits. The Rust client checks their ranges.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kritaclient::Expiry;
use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyBool;

use crate::convert::{failure, invalid};

/// The arguments `ttl`, `keep_ttl` and `expires_at` of a put.
pub(crate) type ExpiryArguments<'py> = (Option<Bound<'py, PyAny>>, bool, Option<Bound<'py, PyAny>>);

/// Converts the arguments of a put, of which at most one may be set.
pub(crate) fn expiry(py: Python<'_>, arguments: &ExpiryArguments<'_>) -> PyResult<Expiry> {
    let expiry = match arguments {
        (None, false, None) => return Ok(Expiry::Never),
        (Some(object), false, None) => Expiry::After(positive_duration(object)?),
        (None, true, None) => Expiry::Keep,
        (None, false, Some(object)) => deadline(object)?,
        _several => return Err(invalid(py, "pass at most one of ttl, keep_ttl and expires_at")),
    };
    expiry.check().map(|()| expiry).map_err(|error| failure(py, &error))
}

/// Converts the TTL of a key.
pub(crate) fn ttl(object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    let ttl = positive_duration(object)?;
    Expiry::After(ttl).check().map(|()| ttl).map_err(|error| failure(object.py(), &error))
}

/// Converts a TTL without checking its upper limit.
pub(crate) fn positive_duration(object: &Bound<'_, PyAny>) -> PyResult<Duration> {
    match seconds(object, "ttl")? {
        seconds if seconds > 0.0 => Ok(saturating(seconds).max(Duration::from_nanos(1))),
        seconds => Err(invalid(object.py(), format!("ttl must be more than 0 seconds, not {seconds}"))),
    }
}

/// Converts the `timeout` of a wait, which may be 0. `None` means no limit.
pub(crate) fn wait_limit(object: Option<&Bound<'_, PyAny>>) -> PyResult<Option<Duration>> {
    let Some(object) = object else { return Ok(None) };
    match seconds(object, "timeout")? {
        seconds if seconds >= 0.0 => Ok(Some(saturating(seconds))),
        seconds => Err(invalid(object.py(), format!("timeout must be 0 seconds or more, not {seconds}"))),
    }
}

/// Converts a Unix timestamp or a `datetime` with a time zone.
fn deadline(object: &Bound<'_, PyAny>) -> PyResult<Expiry> {
    time(object, "expires_at", "ttl").map(Expiry::At)
}

/// Converts the argument `name`. An error refers to the argument `for_duration`.
pub(crate) fn time(object: &Bound<'_, PyAny>, name: &str, for_duration: &str) -> PyResult<SystemTime> {
    /// The earliest accepted Unix timestamp, in September 2001. A smaller number is probably a TTL, and would remove
    /// the key at once.
    const SECONDS_MIN: f64 = 1e9;
    /// The latest accepted Unix timestamp, in the year 5138. A larger number is probably in milliseconds.
    const SECONDS_MAX: f64 = 1e11;
    let py = object.py();
    let timestamp = match object.hasattr(intern!(py, "utcoffset"))? {
        true if object.call_method0("utcoffset")?.is_none() => {
            return Err(invalid(
                py,
                format!("{name} must have a time zone, as in datetime.now(timezone.utc)"),
            ));
        }
        true => object.call_method0("timestamp")?.extract()?,
        false => number(object, name, "a Unix timestamp or a datetime")?,
    };
    if !(SECONDS_MIN..SECONDS_MAX).contains(&timestamp) {
        let message =
            format!("{name} must be seconds since 1970, not {timestamp}; for a duration, use {for_duration}");
        return Err(invalid(py, message));
    }
    Ok(UNIX_EPOCH + Duration::from_millis((timestamp * 1000.0).round() as u64))
}

/// Converts a number of seconds or a `timedelta`.
pub(crate) fn seconds(object: &Bound<'_, PyAny>, name: &str) -> PyResult<f64> {
    let py = object.py();
    let is_number =
        object.is_instance_of::<pyo3::types::PyInt>() || object.is_instance_of::<pyo3::types::PyFloat>();
    match !is_number && object.hasattr(intern!(py, "total_seconds"))? {
        true => object.call_method0(intern!(py, "total_seconds"))?.extract(),
        false => number(object, name, "a number of seconds or a timedelta"),
    }
}

fn number(object: &Bound<'_, PyAny>, name: &str, expected: &str) -> PyResult<f64> {
    match object.extract::<f64>() {
        Ok(number) if !object.is_instance_of::<PyBool>() => Ok(number),
        Err(error) if error.is_instance_of::<PyOverflowError>(object.py()) => {
            Ok(if object.gt(0)? { f64::INFINITY } else { f64::NEG_INFINITY })
        }
        Ok(_) | Err(_) => {
            Err(PyTypeError::new_err(format!("{name} must be {expected}, not {}", object.get_type().name()?)))
        }
    }
}

fn saturating(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}
