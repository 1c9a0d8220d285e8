//! The native client object. It keeps a separate Rust client in each process that uses it, and creates the calls.

use std::future::Future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kritaclient::{
    Client, Error, ErrorCode, LockOptions, Options, Profile, ReadOptions, RecordRead, ScanOptions, Security,
    TransactionAttempt, WatchFrom, WatchOptions, WriteOptions,
};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::aggregate::{AggregationArguments, aggregation, groups};
use crate::call::Call;
use crate::connection::{Connection, new_connection};
use crate::convert::{
    Reply, addition, condition, confirmed, data, duration, failure, operation, parse_consistency,
    scan_options, with_timeout,
};
use crate::expiry::{self, ExpiryArguments};
use crate::idempotency::{self, MarkerArguments};
use crate::lock::Lock;
use crate::pages::Pages;
use crate::process::{Owned, Process};
use crate::query::{Query, direction, path};
use crate::queue::{DeleteReport, QueueReply};
use crate::scan::Scan;
use crate::snapshot::Snapshot;
use crate::transaction::Attempt;
use crate::watch::{Watch, waiting_time};

/// A client's options and connection. Methods that return a `Call` only create the call, and do not start it.
#[pyclass(frozen, module = "kritaclient._native")]
pub(crate) struct Handle {
    options: Options,
    /// The connection, or `None` once the client is closed. The mutex is locked only with the GIL held, so a forked
    /// child never finds it locked.
    current: Mutex<Option<Owned<Arc<Connection>>>>,
}

impl Handle {
    /// Runs `work` on this process's connection. In a forked child, it first creates a new connection.
    pub(crate) fn on_connection<R>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&Owned<Arc<Connection>>) -> R,
    ) -> PyResult<R> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = current.as_mut().ok_or_else(|| PyRuntimeError::new_err("the client is closed"))?;
        if !connection.process().is_this_one() {
            let mut options = self.options.clone();
            if let Ok(parents) = connection.client() {
                // The seed nodes may have left the cluster, so also use the members that the parent process has
                // discovered.
                parents.pass_cluster_to(&mut options);
            }
            *connection = new_connection(py, options)?;
        }
        Ok(work(connection))
    }

    pub(crate) fn call<F>(
        &self,
        py: Python<'_>,
        run: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Call>
    where
        F: Future<Output = Result<Reply, Error>> + Send,
    {
        self.on_connection(py, |connection| {
            let process = connection.process();
            let connection = Arc::clone(connection);
            Call::new(process, async move { run(connection.client()?.clone()).await })
        })
    }
}

impl Drop for Handle {
    /// Ensures that a snapshot that has just ended is released, even if the program exits immediately afterwards.
    fn drop(&mut self) {
        self.finish_releases();
    }
}

#[pymethods]
impl Handle {
    /// Creates a client. Missing settings come from `KRITA_*` variables, then from the profile or the current
    /// directory.
    #[new]
    #[pyo3(signature = (
        *, profile, nodes, host, port, cluster_name, token, token_file, ca_path, ca_pem, insecure, timeout
    ))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn new(
        py: Python<'_>,
        profile: Option<&str>,
        nodes: Vec<String>,
        host: Option<String>,
        port: Option<u16>,
        cluster_name: Option<String>,
        token: Option<Bound<'_, PyAny>>,
        token_file: Option<PathBuf>,
        ca_path: Option<PathBuf>,
        ca_pem: Option<Vec<u8>>,
        insecure: bool,
        timeout: Option<f64>,
    ) -> PyResult<Self> {
        let timeout = duration(timeout)?;
        // With PEM text there is no CA file to find. `insecure` skips that search, and TLS is enabled again below.
        let insecure = insecure || ca_pem.is_some();
        let certificates = ca_path;
        let explicit =
            Profile { nodes, host, port, cluster_name, token: None, certificates, insecure, timeout };
        let mut options = crate::settings::resolve(py, explicit, profile, token, token_file)?;
        if let Some(ca_pem) = ca_pem {
            options.security = Security::Tls { ca_pem };
        }
        let connection = new_connection(py, options.clone())?;
        Ok(Self { options, current: Mutex::new(Some(connection)) })
    }

    /// Ends locks, waits, watches and snapshots, and closes the connections once the other calls have ended. Returns a
    /// call that waits until those resources are released, or `None` if there is nothing to close.
    fn close(&self) -> Option<Call> {
        let connection = self.current.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        let process = connection.process();
        let client = connection.into_inner()?.client().ok()?.clone();
        client.close();
        process.finish_releases(client.clone());
        Some(Call::new(process, async move {
            client.wait_for_releases().await;
            Ok(Reply::Nothing)
        }))
    }

    /// Makes the program wait at exit for this client's release requests that are still in flight.
    fn finish_releases(&self) {
        let current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(connection) = current.as_ref().filter(|connection| connection.process().is_this_one())
            && let Ok(client) = connection.client()
        {
            connection.process().finish_releases(client.clone());
        }
    }

    /// Whether `close` was called.
    #[getter]
    fn is_closed(&self) -> bool {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// The cluster name and the seed nodes, for `repr`.
    #[getter]
    fn description(&self) -> String {
        format!("{} at {}", self.options.cluster_name, self.options.nodes.join(", "))
    }

    /// Connects if necessary, trying each seed node once.
    fn connect(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(py, |client| async move { client.greet().await.map(|()| Reply::Nothing) })
    }

    /// Lists the queues that the token may read.
    fn list_queues(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(
            py,
            |client| async move { client.list_queues().await.map(QueueReply::Queues).map(Reply::Queue) },
        )
    }

    /// Sets a key's value. Returns the version.
    fn put(
        &self,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        if_version: Option<u64>,
        if_value: Option<&Bound<'_, PyAny>>,
        expiry: ExpiryArguments<'_>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let expiry = expiry::expiry(key.py(), &expiry)?;
        let (py, value, precondition) = (key.py(), data(value)?, condition(if_version, if_value)?);
        let (key, options) =
            (data(key)?, WriteOptions { condition: precondition, timeout: duration(timeout)? });
        self.call(py, move |client| async move {
            client.put_expiring_with(key, value, expiry, options).await.map(Reply::Written)
        })
    }

    /// Reads a key. Returns the value, or `None`.
    fn get(&self, key: &Bound<'_, PyAny>, consistency: &str, timeout: Option<f64>) -> PyResult<Call> {
        let options =
            ReadOptions { timeout: duration(timeout)?, consistency: parse_consistency(consistency)? };
        let (py, key) = (key.py(), data(key)?);
        self.call(
            py,
            move |client| async move { client.read_record_with(key, options).await.map(Reply::Read) },
        )
    }

    /// Reads a key. Returns `(value or None, stale_at)`.
    fn read(&self, key: &Bound<'_, PyAny>, consistency: &str, timeout: Option<f64>) -> PyResult<Call> {
        let options =
            ReadOptions { timeout: duration(timeout)?, consistency: parse_consistency(consistency)? };
        let (py, key) = (key.py(), data(key)?);
        self.call(
            py,
            move |client| async move { client.read_record_with(key, options).await.map(Reply::Found) },
        )
    }

    /// Deletes a key. Returns whether it existed.
    fn delete(
        &self,
        key: &Bound<'_, PyAny>,
        if_version: Option<u64>,
        if_value: Option<&Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (py, precondition) = (key.py(), condition(if_version, if_value)?);
        let (key, options) =
            (data(key)?, WriteOptions { condition: precondition, timeout: duration(timeout)? });
        self.call(py, move |client| async move { client.delete_with(key, options).await.map(Reply::Deleted) })
    }

    /// Reads many keys. Returns a list of values, `None` and exceptions.
    fn get_many(
        &self,
        py: Python<'_>,
        keys: Vec<Bound<'_, PyAny>>,
        consistency: &str,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let keys = keys.iter().map(data).collect::<PyResult<Vec<_>>>()?;
        let options =
            ReadOptions { timeout: duration(timeout)?, consistency: parse_consistency(consistency)? };
        self.call(
            py,
            move |client| async move { Ok(Reply::Reads(client.read_records_with(keys, options).await)) },
        )
    }

    /// Sets many keys. Returns a list of versions and exceptions.
    fn put_many(
        &self,
        py: Python<'_>,
        pairs: Vec<(Bound<'_, PyAny>, Bound<'_, PyAny>)>,
        expiry: ExpiryArguments<'_>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let expiry = expiry::expiry(py, &expiry)?;
        let pairs = pairs.iter().map(|(key, value)| Ok((data(key)?, data(value)?, expiry)));
        let pairs = pairs.collect::<PyResult<Vec<_>>>()?;
        let timeout = duration(timeout)?;
        self.call(py, move |client| async move {
            Ok(Reply::Versions(with_timeout(client, timeout).put_many_expiring(pairs).await))
        })
    }

    /// Runs many operations. Returns a list of `(version, existed, value)` and exceptions.
    fn batch(
        &self,
        py: Python<'_>,
        operations: Vec<Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let operations = operations.iter().map(operation).collect::<PyResult<Vec<_>>>()?;
        let timeout = duration(timeout)?;
        self.call(py, move |client| async move {
            Ok(Reply::Outcomes(with_timeout(client, timeout).run_batch(operations).await))
        })
    }

    /// Resolves an unknown outcome, and returns whether the write was applied. `write_id` identifies the write.
    fn resolve(&self, py: Python<'_>, write_id: Option<(u64, u64)>, timeout: Option<f64>) -> PyResult<Call> {
        let timeout = duration(timeout)?;
        self.call(py, move |client| async move {
            let client = with_timeout(client, timeout);
            let resolved = match write_id {
                Some((session, sequence)) => {
                    client.resolve_write(kritaclient::WriteId { session, sequence }).await
                }
                None => client.resolve(&Error::new(ErrorCode::UnknownOutcome, "the write has no id")).await,
            };
            resolved.map(Reply::Resolved)
        })
    }

    /// Reads keys atomically. Returns a list of values and `None`.
    fn get_together(
        &self,
        py: Python<'_>,
        keys: Vec<Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let keys = keys.iter().map(data).collect::<PyResult<Vec<_>>>()?;
        let timeout = duration(timeout)?;
        self.call(py, move |client| async move {
            let found = with_timeout(client, timeout).get_records_together(keys).await?;
            Ok(Reply::Reads(found.into_iter().map(|record| Ok(confirmed(record))).collect()))
        })
    }

    /// Applies writes atomically across shards.
    fn commit(
        &self,
        py: Python<'_>,
        operations: Vec<Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let operations = operations.iter().map(operation).collect::<PyResult<Vec<_>>>()?;
        let timeout = duration(timeout)?;
        self.call(py, move |client| async move {
            with_timeout(client, timeout).commit_batch(Vec::new(), Vec::new(), operations).await?;
            Ok(Reply::Nothing)
        })
    }

    /// Like `commit`, at most once for the marker. Without `operations`, it only fails if the marker exists.
    fn commit_once(
        &self,
        py: Python<'_>,
        marker: MarkerArguments<'_>,
        operations: Option<Vec<Bound<'_, PyAny>>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        idempotency::commit_once(self, py, marker, operations, timeout)
    }

    /// Starts a transaction, and returns its first attempt. Does no I/O.
    fn begin_transaction(
        &self,
        py: Python<'_>,
        timeout: Option<f64>,
        fence: Option<&Lock>,
    ) -> PyResult<Attempt> {
        // A caller may pass the time left until its own deadline. If no time is left, the first request fails as not
        // applied.
        let timeout = if timeout.is_some_and(|seconds| seconds <= 0.0) {
            Some(Duration::ZERO)
        } else {
            duration(timeout)?
        };
        let (process, client) =
            self.on_connection(py, |connection| (connection.process(), connection.client().cloned()))?;
        let client = with_timeout(client.map_err(|error| failure(py, &error))?, timeout);
        let attempt = match fence {
            Some(lock) => TransactionAttempt::begin_fenced(&client, lock.fence(py)?),
            None => Ok(TransactionAttempt::begin(&client)),
        };
        Ok(Attempt::new(process, attempt.map_err(|error| failure(py, &error))?))
    }

    /// Sets a key's TTL. Returns whether the key exists.
    fn touch(&self, key: &Bound<'_, PyAny>, ttl: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let (py, key, ttl, timeout) = (key.py(), data(key)?, expiry::ttl(ttl)?, duration(timeout)?);
        self.call(py, move |client| async move {
            with_timeout(client, timeout).touch(key, ttl).await.map(Reply::Flag)
        })
    }

    /// Removes a key's deadline. Returns whether the key exists.
    fn persist(&self, key: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), data(key)?, duration(timeout)?);
        self.call(py, move |client| async move {
            with_timeout(client, timeout).persist(key).await.map(Reply::Flag)
        })
    }

    /// Waits for a lock. Returns it, or `None` after the timeout.
    fn lock(
        &self,
        key: &Bound<'_, PyAny>,
        ttl: &Bound<'_, PyAny>,
        timeout: Option<&Bound<'_, PyAny>>,
        value: &Bound<'_, PyAny>,
    ) -> PyResult<Call> {
        let mut options = LockOptions::new(expiry::positive_duration(ttl)?).value(data(value)?);
        options.wait = expiry::wait_limit(timeout)?;
        let (py, key) = (key.py(), data(key)?);
        let process = Process::current(py)?;
        self.call(py, move |client| async move {
            let lock = client.lock_with(key, options).await?;
            Ok(Reply::Lock(lock.map(|lock| Lock::new(process, client, lock))))
        })
    }

    /// Adds to a key's value. Returns the sum.
    fn add(
        &self,
        key: &Bound<'_, PyAny>,
        delta: &Bound<'_, PyAny>,
        at_least: Option<&Bound<'_, PyAny>>,
        at_most: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (add, timeout) = (addition(key, delta, at_least, at_most, ttl)?, duration(timeout)?);
        self.call(key.py(), move |client| async move {
            with_timeout(client, timeout).add_with(add).await.map(|added| Reply::Sum(added.value))
        })
    }

    /// Reads the total of a spread counter.
    fn get_total(&self, key: &Bound<'_, PyAny>, timeout: Option<f64>) -> PyResult<Call> {
        let (name, timeout) = (data(key)?, duration(timeout)?);
        self.call(key.py(), move |client| async move {
            with_timeout(client, timeout).get_total(name).await.map(Some).map(Reply::Sum)
        })
    }

    /// Moves the total of a spread counter to another key. Returns the amount.
    fn move_total(
        &self,
        key: &Bound<'_, PyAny>,
        to: &Bound<'_, PyAny>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let (name, to, timeout) = (data(key)?, data(to)?, duration(timeout)?);
        self.call(key.py(), move |client| async move {
            with_timeout(client, timeout).move_total(name, to).await.map(Some).map(Reply::Sum)
        })
    }

    /// Lists the oldest locks. Returns `(locks as dictionaries, unreachable shards, truncated)`.
    fn list_locks(&self, py: Python<'_>, limit: u32) -> PyResult<Call> {
        self.call(py, move |client| async move { client.list_locks(limit, None).await.map(Reply::Locks) })
    }

    /// Lists the shards as dictionaries.
    fn shards(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(py, move |client| async move { client.shards().await.map(Reply::Shards) })
    }

    /// Starts a split, and returns the number of its job.
    fn split_shard(&self, py: Python<'_>, shard: u32, position: Option<u64>) -> PyResult<Call> {
        self.call(py, move |client| async move { client.split_shard(shard, position).await.map(Reply::Job) })
    }

    /// Starts a merge, and returns the number of its job.
    fn merge_shard(&self, py: Python<'_>, shard: u32, neighbour: Option<u32>) -> PyResult<Call> {
        self.call(py, move |client| async move { client.merge_shard(shard, neighbour).await.map(Reply::Job) })
    }

    /// Creates a scan. Does no I/O.
    #[pyo3(signature = (*, prefix, start, end, keys_only, reverse, limit, page_items, consistency, timeout))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn scan(
        &self,
        py: Python<'_>,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        keys_only: bool,
        reverse: bool,
        limit: Option<u64>,
        page_items: u32,
        consistency: &str,
        timeout: Option<f64>,
    ) -> PyResult<Scan> {
        let options = ScanOptions {
            keys_only,
            limit,
            page_items,
            consistency: parse_consistency(consistency)?,
            timeout: duration(timeout)?,
            ..scan_options(prefix, start, end)?
        };
        self.on_connection(py, |connection| Scan::new(connection, (options, direction(reverse))))
    }

    /// Reads one page of a query. Returns `(items, cursor, explanation)`.
    fn query_page(&self, py: Python<'_>, pages: &Pages, number: u64) -> PyResult<Call> {
        self.on_connection(py, |connection| {
            let start = connection.client().cloned().map(|client| move |query| client.query(query));
            pages.read(connection.process(), number, start)
        })?
    }

    /// Counts the matches of a query.
    fn count(&self, py: Python<'_>, query: &Query) -> PyResult<Call> {
        let query = query.at(None, None);
        self.call(py, |client| async move { client.count(query).await.map(Reply::Count) })
    }

    /// Aggregates the matches of a query. Returns `(groups, explanation)`.
    fn aggregate(&self, py: Python<'_>, query: &Query, fields: AggregationArguments<'_>) -> PyResult<Call> {
        let (query, asked) = (query.at(None, None), aggregation(&fields)?);
        self.call(py, |client| async move { Ok(groups(&asked, client.aggregate(query, &asked).await?)) })
    }

    /// Applies a merge patch. Returns the version.
    fn patch(
        &self,
        key: &Bound<'_, PyAny>,
        patch: crate::patch::PatchArguments<'_>,
        if_version: Option<u64>,
        if_value: Option<&Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let patch = crate::patch::build(key, patch)?.condition(condition(if_version, if_value)?);
        let timeout = duration(timeout)?;
        self.call(key.py(), move |client| async move {
            let client = timeout.map(|timeout| client.with_timeout(timeout)).unwrap_or(client);
            client.apply_patch(patch).await.map(Reply::Written)
        })
    }

    /// Deletes the keys in a range. The call returns their number.
    fn delete_range(
        &self,
        py: Python<'_>,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        delete_queues: bool,
        timeout: Option<f64>,
    ) -> PyResult<(Call, DeleteReport)> {
        let (range, timeout) = (scan_options(prefix, start, end)?, duration(timeout)?);
        let delete = match prefix {
            Some(_) => kritaclient::RangeDelete::prefix(range.start),
            None => kritaclient::RangeDelete::range(range.start, range.end),
        };
        let mut delete = if delete_queues { delete.delete_queues() } else { delete };
        let (spared, report) = DeleteReport::new();
        let call = self.call(py, move |client| async move {
            with_timeout(client, timeout).delete_and_report(&mut delete, report).await.map(Reply::Count)
        });
        Ok((call?, spared))
    }

    /// Declares an index.
    fn create_index(
        &self,
        name: String,
        prefix: &Bound<'_, PyAny>,
        fields: Vec<Bound<'_, PyAny>>,
        unique: bool,
        per_tag: bool,
    ) -> PyResult<Call> {
        let (py, fields) = (prefix.py(), fields.iter().map(path).collect::<PyResult<Vec<_>>>()?);
        let mut definition = kritaclient::IndexDefinition::new(data(prefix)?, fields);
        definition.is_unique = unique;
        definition.is_per_tag = per_tag;
        self.call(py, |client| async move {
            client.create_index_with(&name, definition).await.map(|()| Reply::Nothing)
        })
    }

    /// Waits until an index is ready. Returns a list whose only element describes the index.
    fn wait_for_index(
        &self,
        py: Python<'_>,
        name: String,
        timeout: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Call> {
        let timeout = expiry::wait_limit(timeout)?.unwrap_or(Duration::MAX);
        self.call(py, move |client| async move {
            Ok(Reply::Indexes(vec![client.wait_for_index(&name, timeout).await?]))
        })
    }

    /// Returns a list that describes all indexes, or only the index called `name`.
    fn list_indexes(&self, py: Python<'_>, name: Option<String>) -> PyResult<Call> {
        self.call(py, |client| async move {
            Ok(Reply::Indexes(match name {
                Some(name) => Vec::from_iter(client.index(&name).await?),
                None => client.list_indexes().await?,
            }))
        })
    }

    /// Drops an index.
    fn drop_index(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        self.call(py, |client| async move { client.drop_index(&name).await.map(|()| Reply::Nothing) })
    }

    /// Creates a watch. Does no I/O. The caller has checked that the arguments do not conflict.
    #[pyo3(signature = (*, prefix, start, end, key, initial, after, after_version, since, selection, timeout))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn watch(
        &self,
        py: Python<'_>,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        key: Option<&Bound<'_, PyAny>>,
        initial: bool,
        after: Option<String>,
        after_version: Option<u64>,
        since: Option<f64>,
        selection: (Option<Bound<'_, PyAny>>, bool),
        timeout: Option<f64>,
    ) -> PyResult<Watch> {
        let mut options = match key {
            Some(key) => WatchOptions::key(data(key)?),
            None => {
                scan_options(prefix, start, end).map(|range| WatchOptions::range(range.start, range.end))?
            }
        };
        let starts = [
            initial.then_some(WatchFrom::Initial),
            after.map(WatchFrom::Cursor),
            after_version.map(WatchFrom::AfterVersion),
            duration(since)?.map(WatchFrom::Since),
        ];
        let (condition, previous) = selection;
        (options.filter, options.previous) =
            (condition.as_ref().map(crate::query::filter).transpose()?, previous);
        options.from = starts.into_iter().flatten().next().unwrap_or_default();
        options.timeout = duration(timeout)?;
        let watch = self.on_connection(py, |connection| {
            let client = connection.client()?.clone();
            Ok(Watch::new(connection.process(), client, options))
        });
        watch?.map_err(|error| failure(py, &error))
    }

    /// Waits for a key's version to change. Returns the value, or `None`.
    fn wait(&self, key: &Bound<'_, PyAny>, after_version: u64, timeout: Option<f64>) -> PyResult<Call> {
        let (py, key, timeout) = (key.py(), data(key)?, waiting_time(timeout)?);
        self.call(py, move |client| async move {
            let record = client.wait(key, after_version, timeout).await?;
            Ok(Reply::Read(RecordRead { record, stale_at: None }))
        })
    }

    /// Creates a snapshot object. Its `begin` method takes the snapshot.
    fn snapshot(
        &self,
        py: Python<'_>,
        prefix: Option<&Bound<'_, PyAny>>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        complete: bool,
        timeout: Option<f64>,
    ) -> PyResult<Snapshot> {
        let range = ScanOptions { timeout: duration(timeout)?, ..scan_options(prefix, start, end)? };
        self.on_connection(py, |connection| Snapshot::new(connection, range, complete))
    }

    /// Creates a token. Returns its secret.
    fn create_token(&self, py: Python<'_>, name: String, options: &Bound<'_, PyAny>) -> PyResult<Call> {
        let options = crate::access::token_options(options)?;
        self.call(py, move |client| async move {
            client.create_token_with_warnings(&name, options).await.map(|reply| Reply::Secret(reply.secret))
        })
    }

    /// Replaces a token's secret. Returns the new one.
    fn rotate_token(&self, py: Python<'_>, name: String, keep: f64, lifetime: Option<f64>) -> PyResult<Call> {
        // Zero is valid here, unlike for a timeout.
        let keep = if keep == 0.0 { Duration::ZERO } else { duration(Some(keep))?.unwrap_or_default() };
        let lifetime = duration(lifetime)?;
        self.call(py, move |client| async move {
            match lifetime {
                Some(lifetime) => client.renew_token(&name, keep, lifetime).await.map(Reply::Secret),
                None => client.rotate_token(&name, keep).await.map(Reply::Secret),
            }
        })
    }

    /// Sets or removes a token's rate.
    fn set_token_rate(&self, py: Python<'_>, name: String, rate: Option<i64>) -> PyResult<Call> {
        self.call(py, move |client| async move {
            let valid = |rate: i64| {
                u32::try_from(rate).ok().and_then(std::num::NonZeroU32::new).ok_or_else(|| {
                    let message = "a rate must be 1 to 1,000,000,000 request units per second";
                    Error::new(ErrorCode::InvalidArgument, message)
                })
            };
            match rate {
                Some(rate) => client.set_token_rate(&name, valid(rate)?).await?,
                None => client.remove_token_rate(&name).await?,
            }
            Ok(Reply::Nothing)
        })
    }

    /// Revokes a token.
    fn revoke_token(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        self.call(py, move |client| async move { client.revoke_token(&name).await.map(|()| Reply::Nothing) })
    }

    /// Returns the health of all members as a list of dictionaries.
    fn health(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(py, |client| async move { client.health().await.map(Reply::Health) })
    }
}
