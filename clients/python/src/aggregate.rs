//! Converts an aggregation from Python, and its result to Python.

use kritaclient::json::Function;
use kritaclient::{Aggregates, Aggregation};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::convert::Reply;
use crate::query::path;

/// The fields to group by, and each measure as the name of its function and its field.
pub(crate) type AggregationArguments<'py> = (Vec<Bound<'py, PyAny>>, Vec<(String, Bound<'py, PyAny>)>);

/// A group: the path and JSON text of each key field, its count, and for each measure the function, the path, the JSON
/// text, and whether that is rounded.
pub(crate) type GroupFields = (Vec<(String, String)>, u64, Vec<(String, String, String, bool)>);

pub(crate) fn aggregation((group_by, measures): &AggregationArguments<'_>) -> PyResult<Aggregation> {
    const FUNCTIONS: [Function; 5] =
        [Function::Count, Function::Sum, Function::Min, Function::Max, Function::Average];
    let mut aggregation = Aggregation::default();
    for field in group_by {
        aggregation = aggregation.group_by(path(field)?);
    }
    for (name, field) in measures {
        let function = FUNCTIONS.into_iter().find(|function| function.to_string() == *name);
        let function = function.ok_or_else(|| PyValueError::new_err(format!("unknown function {name:?}")))?;
        aggregation = aggregation.measure(function, path(field)?);
    }
    Ok(aggregation)
}

/// Labels the values of a result with their fields.
pub(crate) fn groups(aggregation: &Aggregation, result: Aggregates) -> Reply {
    let groups = result.groups.into_iter().map(|group| {
        let key = aggregation.group_fields().iter().map(ToString::to_string).zip(group.key);
        let values = aggregation.measures().iter().zip(group.values).map(|((function, field), value)| {
            (function.to_string(), field.to_string(), value.json, value.is_rounded)
        });
        (key.collect(), group.count, values.collect())
    });
    Reply::Groups(groups.collect(), result.explanation)
}
