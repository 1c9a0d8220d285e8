//! Converts Python arguments to Rust, and results and errors to Python.

use std::time::Duration;

use bytes::Bytes;
use kritaclient::{
    Add, AddSpread, Added, BatchOperation, BatchOutcome, Client, Condition, Consistency, Deleted, Error,
    ErrorCode, ExpiringPut, Explanation, Index, MemberHealth, Operation, OperationOutcome, Record,
    RecordRead, ScanOptions, Touch, Written, v1,
};
use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyByteArray, PyBytes, PyDict, PyList, PyMemoryView, PyString, PyTuple};

use crate::aggregate::GroupFields;
use crate::expiry::{ExpiryArguments, expiry, ttl};
use crate::lock::Lock;
use crate::patch::{self, PatchArguments};
use crate::query::index_fields;
use crate::queue::QueueReply;
use crate::snapshot::Taken;
use crate::transaction::Attempt;

/// What a call returns when it succeeds.
pub(crate) enum Reply {
    Nothing,
    Resolved(Option<u64>),
    Secret(String),
    Written(Written),
    Flag(bool),
    Read(RecordRead),
    Found(RecordRead),
    Deleted(Deleted),
    Versions(Vec<Result<Written, Error>>),
    Reads(Vec<Result<RecordRead, Error>>),
    Outcomes(Vec<Result<BatchOutcome, Error>>),
    Items(Vec<(Bytes, Record)>),
    /// The value and the items of each step of a transaction's batch.
    Steps(Vec<kritaclient::StepResult>),
    /// The items of a query, and the cursor after them.
    Page(Vec<(Bytes, Record)>, Option<String>, Explanation),
    Count(u64),
    Groups(Vec<GroupFields>, Explanation),
    Indexes(Vec<Index>),
    Health(Vec<MemberHealth>),
    Sum(Option<i64>),
    Locks(v1::ListLocksReply),
    Shards(Vec<kritaclient::Shard>),
    /// The number that identifies a job.
    Job(u64),
    Attempt(Attempt),
    Lock(Option<Lock>),
    Snapshot(Taken),
    Queue(QueueReply),
}

/// Converts a key or a value: a `str` as UTF-8, or a bytes-like object.
pub(crate) fn data(object: &Bound<'_, PyAny>) -> PyResult<Bytes> {
    if let Ok(text) = object.cast::<PyString>() {
        return Ok(Bytes::copy_from_slice(text.to_cow()?.as_bytes()));
    }
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(Bytes::copy_from_slice(bytes.as_bytes()));
    }
    if let Ok(bytes) = object.cast::<PyByteArray>() {
        return Ok(bytes.to_vec().into());
    }
    if object.is_instance_of::<PyMemoryView>() {
        let copied = object.call_method0(intern!(object.py(), "tobytes"))?;
        return Ok(Bytes::copy_from_slice(copied.cast::<PyBytes>()?.as_bytes()));
    }
    let name = object.get_type().name()?;
    Err(PyTypeError::new_err(format!("a key or value must be str or bytes, not {name}")))
}

/// Converts the condition of a write. At most one of the arguments may be set.
pub(crate) fn condition(if_version: Option<u64>, if_value: Option<&Bound<'_, PyAny>>) -> PyResult<Condition> {
    match (if_version, if_value) {
        (None, None) => Ok(Condition::None),
        (Some(version), None) => Ok(Condition::IfVersion(version)),
        (None, Some(value)) => Ok(Condition::IfValue(data(value)?)),
        (Some(_), Some(_)) => Err(PyValueError::new_err("pass either if_version or if_value, not both")),
    }
}

/// Parses the name of a consistency level.
pub(crate) fn parse_consistency(name: &str) -> PyResult<Consistency> {
    match name {
        "linearizable" => Ok(Consistency::Linearizable),
        "available" => Ok(Consistency::Available),
        "any" => Ok(Consistency::Any),
        "per_key" => Ok(Consistency::PerKey),
        other => {
            let message =
                format!("consistency must be linearizable, per_key, available or any, not {other:?}");
            Err(PyValueError::new_err(message))
        }
    }
}

/// Converts a positive number of seconds.
pub(crate) fn duration(seconds: Option<f64>) -> PyResult<Option<Duration>> {
    let Some(seconds) = seconds else { return Ok(None) };
    let invalid = || PyValueError::new_err("a timeout or duration must be a positive number of seconds");
    let duration = Duration::try_from_secs_f64(seconds).map_err(|_| invalid())?;
    if duration.is_zero() { Err(invalid()) } else { Ok(Some(duration)) }
}

/// The client with a call's own timeout, if it has one.
pub(crate) fn with_timeout(client: Client, timeout: Option<Duration>) -> Client {
    match timeout {
        Some(timeout) => client.with_timeout(timeout),
        None => client,
    }
}

/// Converts the arguments of an add. The amount and the bounds must be signed 64-bit integers.
pub(crate) fn addition(
    key: &Bound<'_, PyAny>,
    delta: &Bound<'_, PyAny>,
    at_least: Option<&Bound<'_, PyAny>>,
    at_most: Option<&Bound<'_, PyAny>>,
    lifetime: Option<&Bound<'_, PyAny>>,
) -> PyResult<Add> {
    let mut add = Add::new(data(key)?, integer(delta, "delta")?);
    add.at_least = at_least.map(|bound| integer(bound, "at_least")).transpose()?;
    add.at_most = at_most.map(|bound| integer(bound, "at_most")).transpose()?;
    add.ttl = lifetime.map(ttl).transpose()?;
    Ok(add)
}

/// Converts the arguments of an add to a spread counter.
pub(crate) fn spread_addition(
    key: &Bound<'_, PyAny>,
    delta: &Bound<'_, PyAny>,
    lifetime: Option<&Bound<'_, PyAny>>,
) -> PyResult<AddSpread> {
    let mut add = AddSpread::new(data(key)?, integer(delta, "delta")?);
    add.ttl = lifetime.map(ttl).transpose()?;
    Ok(add)
}

pub(crate) fn integer(object: &Bound<'_, PyAny>, name: &str) -> PyResult<i64> {
    let py = object.py();
    match object.extract::<i64>() {
        Ok(integer) => Ok(integer),
        Err(error) if error.is_instance_of::<PyOverflowError>(py) => {
            let message = format!("{name} must fit in a signed 64-bit integer");
            Err(failure(py, &Error::new(ErrorCode::InvalidArgument, message)))
        }
        Err(_) => {
            Err(PyTypeError::new_err(format!("{name} must be an int, not {}", object.get_type().name()?)))
        }
    }
}

/// Converts one operation of a batch, which `kritaclient._values` encodes as `(kind, key, further arguments)`.
pub(crate) fn operation(object: &Bound<'_, PyAny>) -> PyResult<BatchOperation> {
    type Any<'py> = Bound<'py, PyAny>;
    let (kind, key, rest): (String, Any<'_>, Any<'_>) = object.extract()?;
    let condition =
        |(if_version, if_value): (Option<u64>, Option<Any<'_>>)| condition(if_version, if_value.as_ref());
    Ok(match kind.as_str() {
        "get" => BatchOperation::GetRecord(data(&key)?),
        "delete" => Operation::Delete { key: data(&key)?, condition: condition(rest.extract()?)? }.into(),
        "put" => {
            let (value, precondition, arguments): (Any<'_>, _, ExpiryArguments<'_>) = rest.extract()?;
            let put = ExpiringPut::new(data(&key)?, data(&value)?, expiry(object.py(), &arguments)?);
            put.condition(condition(precondition)?).into()
        }
        "touch" => {
            let (lifetime, precondition): (Any<'_>, _) = rest.extract()?;
            Touch::new(data(&key)?, ttl(&lifetime)?).condition(condition(precondition)?).into()
        }
        "persist" => Touch::persist(data(&key)?).condition(condition(rest.extract()?)?).into(),
        "patch" => {
            let (arguments, precondition): (PatchArguments<'_>, _) = rest.extract()?;
            patch::build(&key, arguments)?.condition(condition(precondition)?).into()
        }
        "add" => {
            let (delta, at_least, at_most, lifetime, return_value): (
                Any<'_>,
                Option<_>,
                Option<_>,
                Option<_>,
                _,
            ) = rest.extract()?;
            let mut add = addition(&key, &delta, at_least.as_ref(), at_most.as_ref(), lifetime.as_ref())?;
            add.return_value = return_value;
            add.into()
        }
        "add_spread" => {
            let (delta, lifetime): (Any<'_>, Option<_>) = rest.extract()?;
            spread_addition(&key, &delta, lifetime.as_ref())?.into()
        }
        other => return Err(PyValueError::new_err(format!("unknown operation {other:?}"))),
    })
}

/// Looks up an object in the Python package, and caches it.
fn of_package<'py>(
    py: Python<'py>,
    place: &'static PyOnceLock<Py<PyAny>>,
    module: &str,
    name: &str,
) -> PyResult<&'py Bound<'py, PyAny>> {
    let object = place.get_or_try_init(py, || py.import(module)?.getattr(name).map(Bound::unbind))?;
    Ok(object.bind(py))
}

/// Creates a `kritaclient.Value`.
fn value(py: Python<'_>, record: &Record, stale_at: Option<u64>) -> PyResult<Py<PyAny>> {
    static VALUE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let class = of_package(py, &VALUE, "kritaclient._values", "Value")?;
    let value = class.call1((PyBytes::new(py, &record.value), record.version, stale_at))?;
    if let Some(deadline) = record.deadline {
        value.setattr(intern!(py, "expires_in"), deadline.expires_in.as_secs_f64())?;
        value.setattr(intern!(py, "expires_at"), Duration::from_millis(deadline.at_ms()).as_secs_f64())?;
    }
    Ok(value.unbind())
}

fn optional_value(py: Python<'_>, read: &RecordRead) -> PyResult<Py<PyAny>> {
    read.record.as_ref().map_or_else(|| Ok(py.None()), |record| value(py, record, read.stale_at))
}

/// Wraps a record as the result of a read that a quorum confirmed.
pub(crate) fn confirmed(record: Option<Record>) -> RecordRead {
    RecordRead { record, stale_at: None }
}

/// Converts an error into the exception class for its code.
pub(crate) fn failure(py: Python<'_>, error: &Error) -> PyErr {
    exception(py, error).map_or_else(|broken| broken, |exception| PyErr::from_value(exception))
}

/// Returns the exception for an invalid argument.
pub(crate) fn invalid(py: Python<'_>, message: impl Into<String>) -> PyErr {
    failure(py, &Error::new(ErrorCode::InvalidArgument, message))
}

fn exception<'py>(py: Python<'py>, error: &Error) -> PyResult<Bound<'py, PyAny>> {
    static MAKE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let make = of_package(py, &MAKE, "kritaclient.errors", "_from_code")?;
    let detail = error.detail();
    let retry_after = detail.retry_after.map(|pause| pause.as_secs_f64());
    let (current_version, operation, key) = match error {
        Error::ConditionFailed { current_version, operation, .. } => (*current_version, *operation, &[][..]),
        Error::WriteConditionFailed { key, current_version, .. } => (*current_version, 0, &key[..]),
        Error::AddFailed { key, operation, .. }
        | Error::PatchFailed { key, operation, .. }
        | Error::UniqueViolation { key, operation, .. } => (0, *operation, &key[..]),
        Error::LockLost { key, .. } => (0, 0, &key[..]),
        _others => (0, 0, &[][..]),
    };
    static DATA: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    let data = of_package(py, &DATA, "kritaclient._values", "Data")?;
    let key = data.call1((PyBytes::new(py, key),))?;
    if let Error::IndexBuildFailed { index, duplicates, .. } = error {
        static BUILD_FAILED: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let mut pairs = Vec::with_capacity(duplicates.len());
        for (key, other) in duplicates {
            pairs.push((data.call1((PyBytes::new(py, key),))?, data.call1((PyBytes::new(py, other),))?));
        }
        let class = of_package(py, &BUILD_FAILED, "kritaclient.errors", "IndexBuildFailed")?;
        return class.call1((&detail.message, index, pairs));
    }
    let index = if let Error::UniqueViolation { index, .. } = error { index.as_str() } else { "" };
    if let Error::LockLost { .. } = error {
        static LOCK_LOST: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        return of_package(py, &LOCK_LOST, "kritaclient.errors", "LockLost")?.call1((&detail.message, key));
    }
    if let Error::Contention(_) = error {
        static CONTENTION: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        return of_package(py, &CONTENTION, "kritaclient.errors", "Contention")?.call1((&detail.message,));
    }
    let write_id = error.write_id().map(|id| (id.session, id.sequence));
    let exception = make.call1((
        detail.code as u32,
        detail.message.as_str(),
        retry_after,
        current_version,
        operation,
        key,
        write_id,
        index,
    ))?;
    if let Error::AlreadyApplied { version, result_json, .. } = error {
        exception.setattr("version", *version)?;
        exception.setattr("result_json", result_json.as_deref())?;
    }
    if error.is_partly_applied() {
        exception.setattr("partly_applied", true)?;
    }
    if error.is_lock_held() {
        exception.setattr("lock_held", true)?;
        exception.setattr("advice", error.advice())?;
    }
    if error.is_read_only() {
        exception.setattr("read_only", true)?;
        exception.setattr("advice", error.advice())?;
    }
    Ok(exception)
}

fn result_or_exception<T>(
    py: Python<'_>,
    result: Result<T, Error>,
    good: impl FnOnce(T) -> PyResult<Py<PyAny>>,
) -> PyResult<Py<PyAny>> {
    match result {
        Ok(found) => good(found),
        Err(error) => exception(py, &error).map(Bound::unbind),
    }
}

fn list<T>(py: Python<'_>, items: Vec<T>, convert: impl Fn(T) -> PyResult<Py<PyAny>>) -> PyResult<Py<PyAny>> {
    let items = items.into_iter().map(convert).collect::<PyResult<Vec<_>>>()?;
    Ok(PyList::new(py, items)?.into_any().unbind())
}

impl Reply {
    /// Converts the reply into a Python object. In a list of results, a failed operation appears as its exception.
    pub(crate) fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let version = |written: Written| Ok(written.version.into_pyobject(py)?.into_any().unbind());
        match self {
            Self::Nothing => Ok(py.None()),
            Self::Queue(reply) => reply.into_python(py),
            Self::Resolved(version) => {
                Ok(version.is_some().into_pyobject(py)?.to_owned().into_any().unbind())
            }
            Self::Secret(secret) => Ok(PyString::new(py, &secret).into_any().unbind()),
            Self::Written(written) => version(written),
            Self::Flag(flag) => Ok(flag.into_pyobject(py)?.to_owned().into_any().unbind()),
            Self::Read(read) => optional_value(py, &read),
            Self::Found(read) => {
                Ok((optional_value(py, &read)?, read.stale_at).into_pyobject(py)?.into_any().unbind())
            }
            Self::Deleted(deleted) => Ok(deleted.existed.into_pyobject(py)?.to_owned().into_any().unbind()),
            Self::Versions(results) => list(py, results, |result| result_or_exception(py, result, version)),
            Self::Reads(results) => {
                list(py, results, |result| result_or_exception(py, result, |read| optional_value(py, &read)))
            }
            Self::Outcomes(results) => list(py, results, |result| {
                result_or_exception(py, result, |outcome| self::outcome(py, outcome))
            }),
            Self::Items(items) => list(py, items, |(key, record)| {
                let parts = (PyBytes::new(py, &key), value(py, &record, None)?);
                Ok(parts.into_pyobject(py)?.into_any().unbind())
            }),
            Self::Steps(results) => list(py, results, |result| {
                let found = optional_value(py, &confirmed(result.record))?;
                let parts = (found, Self::Items(result.items).into_python(py)?);
                Ok(parts.into_pyobject(py)?.into_any().unbind())
            }),
            Self::Page(items, cursor, explanation) => {
                let page =
                    (Self::Items(items).into_python(py)?, cursor, explanation_fields(py, explanation)?);
                Ok(page.into_pyobject(py)?.into_any().unbind())
            }
            Self::Count(count) => Ok(count.into_pyobject(py)?.into_any().unbind()),
            Self::Groups(groups, explanation) => {
                Ok((groups, explanation_fields(py, explanation)?).into_pyobject(py)?.into_any().unbind())
            }
            Self::Indexes(indexes) => list(py, indexes, |index| index_fields(py, &index)),
            Self::Health(members) => list(py, members, |member| health(py, &member)),
            Self::Sum(sum) => Ok(sum.into_pyobject(py)?.unbind()),
            Self::Shards(shards) => list(py, shards, |shard| shard_fields(py, &shard)),
            Self::Job(job) => Ok(job.into_pyobject(py)?.into_any().unbind()),
            Self::Locks(reply) => {
                let locks = list(py, reply.locks, |info| lock(py, &info))?;
                Ok((locks, reply.unreachable_shards, reply.truncated).into_pyobject(py)?.into_any().unbind())
            }
            Self::Attempt(attempt) => Ok(Py::new(py, attempt)?.into_any()),
            Self::Lock(lock) => Ok(lock.into_pyobject(py)?.unbind()),
            Self::Snapshot(taken) => {
                taken.deliver();
                Ok(py.None())
            }
        }
    }
}

/// Returns `(version, existed, value)`, with `None` for what the operation does not report.
fn outcome(py: Python<'_>, outcome: BatchOutcome) -> PyResult<Py<PyAny>> {
    let parts: Bound<'_, PyTuple> = match outcome {
        BatchOutcome::Basic(OperationOutcome::Put(written)) => {
            (written.version, None::<bool>, py.None()).into_pyobject(py)?
        }
        BatchOutcome::Basic(OperationOutcome::Deleted { existed }) => {
            (None::<u64>, existed, py.None()).into_pyobject(py)?
        }
        BatchOutcome::Record(record) => {
            let version = record.as_ref().map(|record| record.version);
            (version, record.is_some(), optional_value(py, &confirmed(record))?).into_pyobject(py)?
        }
        BatchOutcome::Touched(written) => {
            (written.map(|written| written.version), written.is_some(), py.None()).into_pyobject(py)?
        }
        BatchOutcome::Added(Added { value, version }) => {
            let sum = value.map(|sum| Record::new(sum.to_string().into(), version));
            (version, None::<bool>, optional_value(py, &confirmed(sum))?).into_pyobject(py)?
        }
        other => return Err(PyTypeError::new_err(format!("cannot convert the result {other:?}"))),
    };
    Ok(parts.into_any().unbind())
}

/// Returns the fields from which Python builds a `kritaclient.Shard`.
fn shard_fields(py: Python<'_>, shard: &kritaclient::Shard) -> PyResult<Py<PyAny>> {
    let fields = PyDict::new(py);
    fields.set_item("number", shard.number)?;
    fields.set_item("first_position", shard.hash_range.first())?;
    fields.set_item("last_position", shard.hash_range.last())?;
    fields.set_item("nodes", &shard.nodes)?;
    fields.set_item("leader", shard.leader)?;
    Ok(fields.into_any().unbind())
}

fn lock(py: Python<'_>, info: &v1::LockInfo) -> PyResult<Py<PyAny>> {
    let fields = PyDict::new(py);
    fields.set_item("shard", info.shard)?;
    fields.set_item("kind", info.kind().as_str_name().trim_start_matches("LOCK_KIND_").to_lowercase())?;
    fields.set_item("transaction", info.transaction)?;
    fields.set_item("coordinator_shard", info.coordinator_shard)?;
    fields.set_item("age", Duration::from_millis(info.age_ms).as_secs_f64())?;
    fields.set_item("key", info.key.as_ref().map(|key| PyBytes::new(py, key)))?;
    fields.set_item("keys", info.keys)?;
    fields.set_item("waiters", info.waiters)?;
    Ok(fields.into_any().unbind())
}

fn health(py: Python<'_>, member: &MemberHealth) -> PyResult<Py<PyAny>> {
    let fields = PyDict::new(py);
    fields.set_item("node_id", &member.node_id)?;
    fields.set_item("address", &member.address)?;
    match &member.status {
        Ok(status) => {
            fields.set_item("state", &status.state)?;
            fields.set_item("problems", &status.problems)?;
            fields.set_item("shards_led", status.shards_led)?;
            fields.set_item("shards_with_leader", status.shards_with_leader)?;
            fields.set_item("shards_total", status.shards_total)?;
            fields.set_item("error", py.None())?;
        }
        Err(error) => fields.set_item("error", exception(py, error)?)?,
    }
    Ok(fields.into_any().unbind())
}

/// Returns the intersection of a prefix with the range from `start` to `end`.
pub(crate) fn scan_options(
    prefix: Option<&Bound<'_, PyAny>>,
    start: Option<&Bound<'_, PyAny>>,
    end: Option<&Bound<'_, PyAny>>,
) -> PyResult<ScanOptions> {
    let of_prefix = match prefix {
        Some(prefix) => ScanOptions::prefix(data(prefix)?),
        None => ScanOptions::default(),
    };
    let bound = |object: Option<&Bound<'_, PyAny>>| object.map_or(Ok(Bytes::new()), data);
    let (start, end) = (bound(start)?, bound(end)?);
    // An empty end means no upper bound.
    let is_wider = end.is_empty() || (!of_prefix.end.is_empty() && of_prefix.end < end);
    let end = if is_wider { of_prefix.end.clone() } else { end };
    Ok(ScanOptions { start: of_prefix.start.clone().max(start), end, ..ScanOptions::default() })
}

/// Returns `(number, name, exit code, retryable, category, advice)` for each error code.
#[pyfunction]
pub(crate) fn error_table() -> Vec<(u32, &'static str, u8, bool, &'static str, &'static str)> {
    let rows =
        (1..).map(ErrorCode::from_number).zip(1..).take_while(|(code, number)| *code as u32 == *number);
    rows.map(|(code, number)| {
        let row = code.row();
        (number, row.name, row.exit, row.retryable, category(&Error::new(code, "")), row.advice)
    })
    .collect()
}

/// Whether the error code stands for one of the cluster's limits.
#[pyfunction]
pub(crate) fn is_limit(code: u32) -> bool {
    Error::new(ErrorCode::from_number(code), "").is_limit()
}

/// Returns the name of the Rust client's category for an error.
fn category(error: &Error) -> &'static str {
    match error {
        Error::InvalidRequest(_) => "InvalidRequest",
        Error::Configuration(_) => "Configuration",
        Error::Denied(_) => "Denied",
        Error::ConditionFailed { .. } => "Condition",
        Error::AddFailed { .. } => "Add",
        Error::PatchFailed { .. } => "Patch",
        Error::UniqueViolation { .. } => "Unique",
        Error::JobLost { .. } | Error::QueueFull(_) => "Queue",
        Error::QuotaExceeded(_) => "Quota",
        Error::AlreadyApplied { .. } => "Applied",
        Error::KeyReused(_) => "Reused",
        Error::Unavailable(_) => "Unavailable",
        Error::UnknownOutcome(_) => "Unknown",
        Error::SnapshotEnded(_) => "Snapshot",
        Error::HistoryGone(_) => "History",
        Error::Failed(_) => "Failed",
        // The enum is non-exhaustive. A new variant fails the test that compares `error_table` with the Python
        // exception classes.
        _new => "New",
    }
}

fn explanation_fields(py: Python<'_>, explanation: Explanation) -> PyResult<Py<PyAny>> {
    let Explanation {
        index, examined, shards_scanned, is_stale, plan, suggested_index, type_mismatch, ..
    } = explanation;
    let fields = (index, examined, shards_scanned, is_stale, plan, suggested_index, type_mismatch);
    Ok(fields.into_pyobject(py)?.into_any().unbind())
}
