//! Converts the filters and fields of queries from Python, and pages and index descriptions to Python.

use kritaclient::json::FILTER_DEPTH_MAX;
use kritaclient::{Direction, Field, Filter, Index, Path, Scalar, ScanOptions, json};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};

use crate::convert::{duration, failure, invalid, parse_consistency, scan_options};
use crate::pages::Pages;

type Any<'py> = Bound<'py, PyAny>;

/// The parameters of a query, without its cursor. The constructor validates the filter and the fields.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Query(kritaclient::Query);

#[pymethods]
impl Query {
    /// Creates a query for the keys of a range that match `condition`. The condition is a filter in text form, or a
    /// tree from `_filters`.
    #[new]
    fn new(
        prefix: Option<&Any<'_>>,
        start: Option<&Any<'_>>,
        end: Option<&Any<'_>>,
        condition: Option<&Any<'_>>,
        consistency: &str,
        timeout: Option<f64>,
    ) -> PyResult<Self> {
        let (consistency, timeout) = (parse_consistency(consistency)?, duration(timeout)?);
        let mut query = kritaclient::Query::from(ScanOptions {
            consistency,
            timeout,
            ..scan_options(prefix, start, end)?
        });
        query.includes_queues = false;
        query.filter = condition.map(filter).transpose()?;
        Ok(Self(query))
    }

    /// Returns a copy of the query with the given output options and sort order.
    #[pyo3(signature = (*, select, order_by, reverse, keys_only, page_items, use_index))]
    fn returning(
        &self,
        select: Vec<Any<'_>>,
        order_by: Option<&Any<'_>>,
        reverse: bool,
        keys_only: bool,
        page_items: u32,
        use_index: bool,
    ) -> PyResult<Self> {
        let mut query = self.0.clone();
        query.select = select.iter().map(path).collect::<PyResult<_>>()?;
        query.order_by = order_by.map(path).transpose()?;
        query.direction = direction(reverse);
        query.keys_only = keys_only;
        query.page_items = page_items;
        query.without_index = !use_index;
        Ok(Self(query))
    }

    /// Returns a copy of the query that uses the index with this name, if there is a name.
    fn using(&self, index: Option<String>) -> Self {
        let mut query = self.0.clone();
        query.index = index;
        Self(query)
    }

    /// Returns a copy of the query that looks for a type mismatch even if an index finds nothing.
    fn checking_types(&self) -> Self {
        Self(self.0.clone().check_types())
    }

    /// Begins a loop over at most `limit` items after `cursor`. Does no I/O.
    fn pages(&self, cursor: Option<String>, limit: Option<u64>) -> Pages {
        Pages::new(self.at(cursor, limit))
    }
}

impl Query {
    /// Returns a query for at most `limit` items after `cursor`.
    pub(crate) fn at(&self, cursor: Option<String>, limit: Option<u64>) -> kritaclient::Query {
        let mut query = self.0.clone();
        (query.cursor, query.limit) = (cursor, limit);
        query
    }
}

/// Returns the result of applying `patch` to the value of `key`, as the servers compute it.
#[pyfunction]
pub(crate) fn merge_patch<'py>(
    py: Python<'py>,
    key: &Bound<'_, PyAny>,
    current: Option<&[u8]>,
    patch: crate::patch::Changes<'_>,
) -> PyResult<Bound<'py, PyBytes>> {
    let value = crate::patch::build(key, (patch, false, None))?
        .apply(current)
        .map_err(|error| failure(py, &error))?;
    Ok(PyBytes::new(py, &value))
}

/// Converts the Python argument `reverse` into a scan direction.
pub(crate) fn direction(reverse: bool) -> Direction {
    if reverse { Direction::Reverse } else { Direction::Forward }
}

/// Converts a field: the text form of a path, or a list of member names.
pub(crate) fn path(field: &Any<'_>) -> PyResult<Path> {
    match field.cast::<PyString>() {
        Ok(text) => parse(text, Path::parse),
        Err(_) => {
            Path::new(field.extract::<Vec<String>>()?).map_err(|error| invalid(field.py(), error.to_string()))
        }
    }
}

/// Returns the fields from which Python builds a `kritaclient.Index`.
pub(crate) fn index_fields(py: Python<'_>, index: &Index) -> PyResult<Py<PyAny>> {
    let fields = PyDict::new(py);
    fields.set_item("name", &index.name)?;
    fields.set_item("prefix", PyBytes::new(py, &index.prefix))?;
    fields.set_item("field", index.field.to_string())?;
    fields.set_item("fields", index.fields.iter().map(Path::to_string).collect::<Vec<_>>())?;
    fields.set_item("unique", index.is_unique)?;
    fields.set_item("per_tag", index.is_per_tag)?;
    fields.set_item("is_ready", index.is_ready)?;
    fields.set_item("failed", index.has_failed)?;
    let pairs = index.duplicates.iter().map(|(key, other)| (PyBytes::new(py, key), PyBytes::new(py, other)));
    fields.set_item("duplicates", pairs.collect::<Vec<_>>())?;
    fields.set_item("progress", f64::from(index.progress_per_mille) / 1000.0)?;
    fields.set_item("shards_ready", index.shards_ready)?;
    fields.set_item("shards_total", index.shards_total)?;
    fields.set_item("unreachable_shards", &index.unreachable_shards)?;
    Ok(fields.into_any().unbind())
}

pub(crate) fn filter(condition: &Any<'_>) -> PyResult<Filter> {
    if let Ok(text) = condition.cast::<PyString>() {
        return parse(text, Filter::parse);
    }
    let filter = filter_of_tree(condition, 0)?;
    filter.validate().map_err(|error| invalid(condition.py(), error.to_string()))?;
    Ok(filter)
}

/// Converts a filter tree of the form `(operator, operands...)`. `depth` is its nesting level.
fn filter_of_tree(tree: &Any<'_>, depth: usize) -> PyResult<Filter> {
    let py = tree.py();
    if depth > FILTER_DEPTH_MAX {
        return Err(invalid(py, format!("a filter must be nested at most {FILTER_DEPTH_MAX} levels deep")));
    }
    let operands = || -> PyResult<Vec<Filter>> {
        tree.get_item(1)?.try_iter()?.map(|operand| filter_of_tree(&operand?, depth + 1)).collect()
    };
    let field = || PyResult::Ok(Field::from(path(&tree.get_item(1)?)?));
    // A constant is JSON text, or `time ` followed by a time.
    let scalar = |text: &str| {
        let scalar = text.strip_prefix("time ").map_or_else(|| Scalar::from_json(text), Scalar::time);
        scalar.map_err(|error| invalid(py, error.to_string()))
    };
    let constant = || scalar(&tree.get_item(2)?.extract::<String>()?);
    Ok(match tree.get_item(0)?.extract::<String>()?.as_str() {
        "and" => Filter::all(operands()?),
        "or" => Filter::any(operands()?),
        "not" => !filter_of_tree(&tree.get_item(1)?, depth + 1)?,
        "==" => field()?.equals(constant()?),
        "!=" => field()?.not_equals(constant()?),
        "<" => field()?.less_than(constant()?),
        "<=" => field()?.at_most(constant()?),
        ">" => field()?.greater_than(constant()?),
        ">=" => field()?.at_least(constant()?),
        "in" => {
            let texts: Vec<String> = tree.get_item(2)?.extract()?;
            field()?.one_of(texts.iter().map(|text| scalar(text)).collect::<PyResult<Vec<_>>>()?)
        }
        "startswith" => field()?.starts_with(tree.get_item(2)?.extract::<String>()?),
        "exists" => field()?.exists(),
        other => {
            return Err(PyValueError::new_err(format!("unknown operator {other:?}: build filters with F")));
        }
    })
}

/// Parses a filter or a path in text form. The error shows the text with a caret under the mistake.
fn parse<T>(text: &Bound<'_, PyString>, parser: fn(&str) -> Result<T, json::Error>) -> PyResult<T> {
    let (py, text) = (text.py(), text.to_cow()?);
    parser(&text).map_err(|error| invalid(py, error.annotate(&text)))
}

/// Whether a key belongs to a queue.
#[pyfunction]
pub(crate) fn is_queue_key(key: &[u8]) -> bool {
    kritaclient::is_queue_key(key)
}
