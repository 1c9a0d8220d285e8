//! Converts Python's patches.

use kritaclient::json::Number;
use kritaclient::{Increment, Patch, Path};
use pyo3::prelude::*;

use crate::convert::{data, invalid};
use crate::expiry;

/// The names of a field, the delta and the bounds. The numbers are JSON text.
type IncrementArguments = (Vec<String>, String, Option<String>, Option<String>);

/// A merge patch and its increments, as `kritaclient._increments.split_patch` returns them.
pub(crate) type Changes<'py> = (Bound<'py, PyAny>, Vec<IncrementArguments>);

/// The changes, `if_exists` and `ttl`.
pub(crate) type PatchArguments<'py> = (Changes<'py>, bool, Option<Bound<'py, PyAny>>);

/// Builds a patch that has no condition on the key's version or value.
pub(crate) fn build(key: &Bound<'_, PyAny>, arguments: PatchArguments<'_>) -> PyResult<Patch> {
    let ((text, increments), if_exists, ttl) = arguments;
    let increments = increments.into_iter().map(increment).collect::<Result<Vec<_>, _>>();
    let mut patch = Patch::new(data(key)?, data(&text)?);
    patch.increments =
        increments.map_err(|error| invalid(key.py(), format!("invalid increment: {error}")))?;
    (patch.if_exists, patch.ttl) = (if_exists, ttl.as_ref().map(expiry::ttl).transpose()?);
    Ok(patch)
}

fn increment(
    (names, delta, at_least, at_most): IncrementArguments,
) -> Result<Increment, kritaclient::json::Error> {
    let mut increment = Increment::new(Path::new(names)?, Number::parse(&delta)?);
    if let Some(bound) = at_least {
        increment = increment.at_least(Number::parse(&bound)?);
    }
    if let Some(bound) = at_most {
        increment = increment.at_most(Number::parse(&bound)?);
    }
    Ok(increment)
}
