//! The async client on tokio.

mod aggregate;
mod backup;
mod batches;
pub(crate) mod events;
mod expiry;
mod gets;
pub(crate) mod indexes;
mod patch;
pub(crate) mod query;
mod shards;
mod zones;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;

use crate::admin_commands::ADMIN_TIMEOUT;
use crate::cluster::map::{discover_if_idle, refresh_in_background};
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::error::{Detail, Error, Result};
use crate::expiry::{Record, RecordRead};
use crate::options::Options;
use crate::protocol::batch::{Plannable, added, basic_outcome, batch_outcome, plan_atomic_in};
use crate::protocol::call::{Call, CallKind};
use crate::protocol::message::{Request, Response, check_key, check_value, condition_to_wire};
use crate::protocol::retry::milliseconds;
use crate::scan::Scan;
use crate::staggered::HEAD_START;
use crate::types::{
    Add, Added, BatchOperation, BatchOutcome, Consistency, Deleted, Entry, MemberHealth, Operation,
    OperationOutcome, Read, ReadOptions, ScanOptions, WriteOptions, Written,
};

/// The maximum number of concurrent requests of one call.
const REQUESTS_IN_FLIGHT_MAX: usize = 128;

/// The timeout of a status request to one member.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// A client for one cluster. It is cheap to clone and can be shared between the tasks and threads of a tokio runtime.
///
/// Every call returns within its timeout. If a call makes several requests, as [`Client::put_many`] and scans do, the
/// timeout applies to each. Calls that wait, such as [`Client::lock`], have a limit of their own instead. Reads are
/// linearizable by default; see [`crate::Consistency`]. A write that returns `Ok` is durable on a majority of replicas.
#[derive(Clone)]
pub struct Client {
    cluster: Arc<Cluster>,
    /// Overrides [`Options::timeout`] for calls that specify no timeout.
    timeout: Option<Duration>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("cluster_name", &self.cluster.options.cluster_name)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the first configured node that responds and accepts the token. It does not wait for the shard map,
    /// so health checks also work while the cluster is still forming.
    pub async fn connect(options: Options) -> Result<Self> {
        let client = Self::new(options)?;
        client.greet().await?;
        Ok(client)
    }

    /// Creates a client without connecting. The first call connects, and retries until its timeout. Must be called
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// The options are invalid: no nodes, a malformed address, or an unusable CA certificate.
    pub fn new(options: Options) -> Result<Self> {
        let cluster = Arc::new(Cluster::new(options)?);
        tokio::spawn(refresh_in_background(Arc::downgrade(&cluster)));
        Ok(Self { cluster, timeout: None })
    }

    /// Checks that a node responds and accepts the token. Tries each configured node once, and again until the timeout
    /// if one is too busy for the handshake.
    pub async fn greet(&self) -> Result<()> {
        self.within_timeout(self.cluster.greet(self.default_timeout())).await?;
        tokio::spawn(discover_if_idle(Arc::downgrade(&self.cluster)));
        Ok(())
    }

    /// Returns the configured addresses, followed by the members that this client has discovered, except those that it
    /// has tried and never reached. Never blocks.
    pub fn known_nodes(&self) -> Vec<String> {
        self.cluster.known_nodes()
    }

    /// Makes `options` lead to this client's cluster, also through the members that it has discovered. Never blocks, so
    /// a forked child may call it on its parent's client.
    #[doc(hidden)]
    pub fn pass_cluster_to(&self, options: &mut Options) {
        self.cluster.pass_to(options);
    }

    /// Fails if another cluster has taken over the configured addresses, and the client cannot move to it. A service
    /// that retries without a limit calls this after a failure, because only a new client can use that cluster.
    #[doc(hidden)]
    pub async fn check_cluster(&self) -> Result<()> {
        Box::pin(self.cluster.check_displacement()).await
    }

    /// Returns a client that shares this one's connections but has a different default timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { cluster: self.cluster.clone(), timeout: Some(timeout) }
    }

    pub(crate) fn cluster(&self) -> &Arc<Cluster> {
        &self.cluster
    }

    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// The default timeout in milliseconds. Unlike the timeout of a single request, it has no upper limit.
    pub(crate) fn timeout_ms(&self) -> u64 {
        milliseconds(self.default_timeout())
    }

    pub(crate) fn default_timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.cluster.options.timeout)
    }

    /// Caps the timeout of a request to one node at the client's timeout.
    fn node_timeout(&self, timeout: Duration) -> Duration {
        timeout.min(self.default_timeout())
    }

    /// Applies the client's timeout to a request that tries the nodes in turn. A short grace period lets a node's more
    /// specific error arrive first.
    async fn within_timeout<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let limit = self.default_timeout().saturating_add(HEAD_START);
        tokio::time::timeout(limit, request).await.unwrap_or_else(|_| {
            let (nodes, timeout_ms) = (self.cluster.options.nodes.join(", "), self.timeout_ms());
            let message = format!("cannot reach {nodes}: no node responded within {timeout_ms} ms");
            Err(Error::new(ErrorCode::Unavailable, message))
        })
    }

    /// Creates the retry state for a new call.
    pub(crate) fn call(&self, kind: CallKind, timeout: Option<Duration>) -> Call {
        self.cluster.call(kind, timeout.or(self.timeout))
    }

    /// Sets a key's value.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written> {
        self.put_with(key, value, WriteOptions::default()).await
    }

    /// Sets a key's value, with options.
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Written> {
        let (key, value) = (key.into(), value.into());
        check_key(&key)?;
        check_value(&value)?;
        let condition = condition_to_wire(&options.condition)?;
        let request =
            v1::Put { key: key.clone(), value, condition, request_id: None, timeout_ms: 0, trace: false };
        let written = self.write(&key, Request::Put(request), &options).await;
        let reply = written.map_err(|error| error.with_failed_key(|_| Some(&key)))?;
        Ok(Written { version: reply.version })
    }

    /// Reads a key. Returns `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>> {
        self.get_with(key, ReadOptions::default()).await
    }

    /// Reads a key, with options.
    pub async fn get_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Option<Entry>> {
        self.read_record_with(key, options).await.map(|read| read.record.map(Entry::from))
    }

    /// Reads a key, with options, and reports whether the result may be stale.
    pub async fn read_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Read> {
        self.read_record_with(key, options).await.map(Read::from)
    }

    /// Like [`Client::read_with`], and also returns the key's deadline.
    pub async fn read_record_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<RecordRead> {
        let key = key.into();
        check_key(&key)?;
        let mut call = self.call(CallKind::Read, options.timeout);
        let slice = self.cluster.with_topology(&mut call, |topology| topology.slice_of(&key)).await?;
        let request = Request::Get(v1::Get {
            key,
            timeout_ms: 0,
            consistency: options.consistency.to_wire(),
            trace: false,
        });
        match self.cluster.run(call, CallKind::Read, slice, request).await? {
            Response::Get(reply) => Ok(RecordRead {
                stale_at: reply.stale.then_some(reply.applied_index),
                record: Record::of_get(reply),
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Deletes a key. Deleting a key that does not exist is not an error.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted> {
        self.delete_with(key, WriteOptions::default()).await
    }

    /// Deletes a key, with options.
    pub async fn delete_with(&self, key: impl Into<Bytes>, options: WriteOptions) -> Result<Deleted> {
        let key = key.into();
        check_key(&key)?;
        let condition = condition_to_wire(&options.condition)?;
        let request =
            v1::Delete { key: key.clone(), condition, request_id: None, timeout_ms: 0, trace: false };
        let reply = self.write(&key, Request::Delete(request), &options).await?;
        Ok(Deleted { existed: reply.existed, version: reply.version })
    }

    /// Atomically adds `delta` to a key's integer value, and returns the sum. A missing key counts as 0. The add is
    /// applied exactly once, and does not conflict with concurrent adds.
    ///
    /// # Errors
    /// [`Error::AddFailed`] if the value is not an integer, or the sum does not fit in an `i64`.
    pub async fn add(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64> {
        self.add_with(Add::new(key, delta)).await?.value.ok_or_else(mismatched_result)
    }

    /// Like [`Client::add`], with bounds; see [`Add`].
    ///
    /// # Errors
    /// [`Error::AddFailed`], also if the sum would violate a bound.
    pub async fn add_with(&self, add: Add) -> Result<Added> {
        self.write_one(add.into(), None).await.map(|result| added(&result))
    }

    /// Sends a write that has no request type of its own, as a batch of one.
    async fn write_one(
        &self,
        operation: BatchOperation,
        timeout: Option<Duration>,
    ) -> Result<v1::OperationResult> {
        let operations = [v1::Operation { operation: Some(operation.to_wire()?) }];
        let kind = CallKind::Write { condition_is_remembered: true };
        let mut call = self.call(kind, timeout);
        let slice =
            self.cluster.with_topology(&mut call, |topology| topology.slice_of(operation.key())).await?;
        let mut results = self.send_batch((call, kind), slice, &operations, Consistency::default()).await?;
        results.pop().map(|(result, _)| result).ok_or_else(mismatched_result)
    }

    async fn write(&self, key: &[u8], request: Request, options: &WriteOptions) -> Result<v1::WriteReply> {
        let kind = CallKind::Write { condition_is_remembered: true };
        let mut call = self.call(kind, options.timeout);
        let slice = self.cluster.with_topology(&mut call, |topology| topology.slice_of(key)).await?;
        match self.cluster.run(call, kind, slice, request).await? {
            Response::Write(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Resolves a write that failed with [`Error::UnknownOutcome`]. Returns the version it wrote if it was applied, or
    /// `None` if it was not applied and never will be. Within 30 seconds of the write this always succeeds if the shard
    /// is reachable. Much later, the shard may no longer have a record of it.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`] if the outcome still cannot be determined; pass that error to `resolve` to try again.
    /// [`Error::InvalidRequest`] if `error` is not an unknown outcome.
    pub async fn resolve(&self, error: &Error) -> Result<Option<u64>> {
        if !matches!(error, Error::UnknownOutcome(_)) {
            return Err(Error::invalid(
                "cannot settle this error: only UNKNOWN_OUTCOME errors can be settled",
            ));
        }
        self.resolve_id(error.write_id()).await
    }

    /// Like [`Client::resolve`], given the error's [`Error::write_id`].
    pub async fn resolve_write(&self, id: crate::WriteId) -> Result<Option<u64>> {
        self.resolve_id(Some(id)).await
    }

    async fn resolve_id(&self, id: Option<crate::WriteId>) -> Result<Option<u64>> {
        let unknown = |message: String| {
            let detail = Detail::new(ErrorCode::UnknownOutcome, message);
            Err(Error::UnknownOutcome(Detail { write_id: id.map(Box::new), ..detail }))
        };
        let Some((write, request)) = id.and_then(|id| self.cluster.unresolved(id)) else {
            return unknown(
                "cannot settle the write: this client has no record of it; use the client that sent it"
                    .to_owned(),
            );
        };
        let call = self.call(CallKind::Read, None);
        let reason =
            match self.cluster.run(call, CallKind::Read, request.shard, Request::Settle(request)).await {
                Ok(Response::Settle(reply)) => return Ok(reply.applied.then_some(reply.version)),
                Ok(other) => unexpected(&other),
                Err(reason) => reason,
            };
        // The shard could not be queried, so the write may still have been applied.
        unknown(format!("{write}; cannot settle it yet: {reason}"))
    }

    /// Runs several operations, with one request per shard. Each succeeds or fails alone: use [`Client::transact`] for
    /// atomicity. A batch of only gets reads one point in time. Returns one result per operation, in order. Keys must
    /// be unique.
    pub async fn batch(&self, operations: Vec<Operation>) -> Vec<Result<OperationOutcome>> {
        let results = self.grouped(&operations, plan_atomic_in, ReadOptions::default()).await;
        operations
            .iter()
            .zip(results)
            .map(|(operation, result)| Ok(basic_outcome(operation, result?.0)))
            .collect()
    }

    /// Like [`Client::batch`], and also accepts adds, patches and deadlines.
    pub async fn run_batch(&self, operations: Vec<BatchOperation>) -> Vec<Result<BatchOutcome>> {
        let results = self.grouped(&operations, plan_atomic_in, ReadOptions::default()).await;
        operations
            .iter()
            .zip(results)
            .map(|(operation, result)| Ok(batch_outcome(operation, result?.0)))
            .collect()
    }

    /// Writes many keys in chunks, for bulk loading. Each chunk succeeds or fails independently. Returns one result per
    /// pair, in order. Keys must be unique.
    pub async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<Written>> {
        let puts: Vec<_> = pairs.into_iter().map(|(key, value)| Operation::put(key, value)).collect();
        self.put_in_chunks(&puts).await
    }

    /// Reads any number of keys at one point in time. Returns one result per key, in order: an unavailable shard fails
    /// only its own keys. Keys must be unique.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>> {
        self.get_many_with(keys, ReadOptions::default()).await
    }

    /// Like [`Client::get_many`], with options. The timeout applies to each request.
    pub async fn get_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Option<Entry>>> {
        let reads = self.read_many_with(keys, options).await;
        reads.into_iter().map(|read| read.map(|read| read.entry)).collect()
    }

    /// Like [`Client::get_many_with`], and also reports whether each result may be stale.
    pub async fn read_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Read>> {
        let reads = self.read_records_with(keys, options).await;
        reads.into_iter().map(|read| read.map(Read::from)).collect()
    }

    /// Scans a range or prefix across all shards in key order, fetching pages as they are consumed. By default, all
    /// items show one point in time. A long scan opens a snapshot for that, which lasts while items are consumed. If a
    /// node stops, the scan fails with [`Error::SnapshotEnded`]; [`ScanOptions::per_key`] opts out.
    ///
    /// The scan buffers at most two pages per shard; see [`ScanOptions::page_items`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let timeout = options.timeout.or(self.timeout);
        Scan::new(self.cluster.clone(), ScanOptions { timeout, ..options })
    }

    /// Lists the keys that start with `prefix`, in order.
    pub fn list_keys(&self, prefix: impl Into<Bytes>) -> Scan {
        self.scan(ScanOptions::prefix(prefix).keys_only())
    }

    /// Returns the members and the shard map, as known to the first node that responds.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusReply> {
        self.within_timeout(self.cluster.fetch_status()).await
    }

    /// Returns the id that distinguishes this cluster from others with the same name. Like a data request, it waits for
    /// a node that is ready.
    pub async fn cluster_id(&self) -> Result<Bytes> {
        let mut call = self.call(CallKind::Read, None);
        self.cluster.with_topology(&mut call, |_| ()).await?;
        Ok(self.cluster_status().await?.cluster_id)
    }

    /// Returns the status of the node at `address`, including its shards.
    pub async fn node_status(&self, address: &str) -> Result<v1::NodeStatusReply> {
        self.cluster.node_status(address, self.node_timeout(HEALTH_TIMEOUT)).await
    }

    /// Returns the status of the node at `address` for a support bundle: with `diagnostics` and `events`, unless the
    /// node runs an earlier release. Requires the monitor permission, but no quorum.
    pub async fn node_diagnostics(
        &self,
        address: &str,
        request: v1::DiagnosticsRequest,
    ) -> Result<v1::NodeStatusReply> {
        self.cluster.node_diagnostics(address, request, self.node_timeout(ADMIN_TIMEOUT)).await
    }

    /// Returns the status of a member of the cluster `cluster_id`, including its shards. Fails if a different node
    /// responds at the member's address; the error names that node.
    pub async fn member_status(
        &self,
        member: &v1::Member,
        cluster_id: &Bytes,
    ) -> Result<v1::NodeStatusReply> {
        self.cluster.member_status(member, cluster_id, self.node_timeout(HEALTH_TIMEOUT)).await
    }

    /// Sends an admin command to a shard's leader: change the replica set, transfer leadership, or list the replicas.
    /// See `docs/internals/wire_protocol.md`. Retrying a command is safe. Requires an admin token.
    pub async fn send_shard_command(&self, command: v1::ShardOrder) -> Result<v1::ShardView> {
        self.cluster.send_shard_command(command).await
    }

    /// Recovers a shard that has permanently lost a majority of its replicas, using the replica on the node at
    /// `address`. Writes that only the lost replicas had are lost. Prefer `kritactl shard recover`; see `ShardRecovery`
    /// in `docs/internals/wire_protocol.md`.
    pub async fn recover_shard(
        &self,
        address: &str,
        shard: u32,
        recovery: v1::ShardRecovery,
    ) -> Result<v1::ShardView> {
        let action = Some(v1::shard_order::Action::Recover(recovery));
        let timeout_ms = ADMIN_TIMEOUT.as_millis() as u32;
        let command =
            v1::ShardOrder { shard, configuration_index: 0, action, timeout_ms, ..Default::default() };
        self.cluster.recover_shard(address, command, ADMIN_TIMEOUT + HEALTH_TIMEOUT).await
    }

    /// Compares a shard's replicas at a common log index, provided that all of them reach it within the timeout.
    pub async fn verify(&self, shard: u32) -> Result<v1::VerifyReply> {
        self.cluster.verify(shard).await
    }

    /// Verifies several shards concurrently. Returns the results sorted by shard.
    pub async fn verify_all(&self, shards: Vec<u32>) -> Vec<(u32, Result<v1::VerifyReply>)> {
        let verify = |cluster: Arc<Cluster>, shard: u32| async move { (shard, cluster.verify(shard).await) };
        let mut verified = in_parallel(shards, REQUESTS_IN_FLIGHT_MAX, verify, &self.cluster).await;
        verified.sort_cold_by_key(|(shard, _)| *shard);
        verified
    }

    /// Reads the cluster metadata with a linearizable read: members, shard map, settings and jobs.
    pub async fn read_cluster(&self, without_shards: bool) -> Result<v1::MetaSnapshot> {
        let read = v1::ClusterRead { without_shards, ..v1::ClusterRead::default() };
        self.cluster.read_cluster(read, self.default_timeout()).await
    }

    /// Like [`Client::read_cluster`] without the shard map, but with the digests of tokens, for a backup. Requires
    /// admin permission on all keys.
    pub async fn export_cluster(&self) -> Result<v1::MetaSnapshot> {
        let read = v1::ClusterRead { without_shards: true, with_digests: true, ..v1::ClusterRead::default() };
        self.cluster.read_cluster(read, self.default_timeout()).await
    }

    /// Lists the storage quotas that overlap the token's permissions, with their usage, sorted by prefix.
    pub async fn storage_quotas(&self) -> Result<Vec<v1::MetaQuota>> {
        let read = v1::ClusterRead { without_shards: true, only_quotas: true, ..v1::ClusterRead::default() };
        Ok(self.cluster.read_cluster(read, self.default_timeout()).await?.quotas)
    }

    /// Lists the oldest locks of all shards, at most `limit` (0 selects the node's default). With `involving_shard`,
    /// lists only the transactions that this shard coordinates or participates in. A lock's key is omitted unless the
    /// token may read it. Requires the same permission as the cluster status.
    pub async fn list_locks(&self, limit: u32, involving_shard: Option<u32>) -> Result<v1::ListLocksReply> {
        let request = v1::ListLocks { limit, involving_shard, timeout_ms: 0 };
        match self.cluster.read_from_any_node(Request::ListLocks(request), self.default_timeout()).await? {
            Response::ListLocks(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes the cluster metadata: sets a setting, starts or cancels a job, or chooses a leader. After an error
    /// nothing has changed, except after [`Error::UnknownOutcome`], when retrying is safe. A setting that puts data at
    /// risk needs [`Options::unguarded`].
    pub async fn change_cluster(&self, change: v1::cluster_change::Change) -> Result<v1::ClusterChangeReply> {
        self.cluster.change_cluster(change, self.default_timeout()).await
    }

    /// Starts a scrub on the node at `address`: it reads and verifies all of its data. The node's status shows the
    /// progress.
    pub async fn scrub(&self, address: &str) -> Result<()> {
        self.cluster.scrub(address, self.node_timeout(HEALTH_TIMEOUT)).await
    }

    /// Starts a compaction of the node at `address`, or only of its replica of `shard`, and returns immediately.
    /// Requires the admin permission on all keys. Fails with [`Error::InvalidRequest`] if the node's version has no
    /// manual compaction.
    pub async fn start_compaction(&self, address: &str, shard: Option<u32>) -> Result<v1::CompactionStatus> {
        self.cluster
            .compact(address, v1::NodeCompact { start: true, shard }, self.node_timeout(ADMIN_TIMEOUT))
            .await
    }

    /// Returns the progress of the current or last compaction that [`Client::start_compaction`] started on a node.
    pub async fn compaction_status(&self, address: &str) -> Result<v1::CompactionStatus> {
        self.cluster.compact(address, v1::NodeCompact::default(), self.node_timeout(ADMIN_TIMEOUT)).await
    }

    /// Starts or polls a step of `kritactl compact --erase`.
    #[doc(hidden)]
    pub async fn erasure_step(&self, address: &str, step: v1::ErasureStep) -> Result<v1::ErasureStatus> {
        self.cluster.erasure_step(address, step, self.node_timeout(HEALTH_TIMEOUT)).await
    }

    /// Instructs the node at `address` to create a cluster, join one, or erase itself. See [`v1::NodeOrder`].
    pub async fn send_node_command(&self, address: &str, command: v1::node_order::Order) -> Result<()> {
        self.cluster.send_node_command(address, command, self.node_timeout(HEALTH_TIMEOUT)).await
    }

    /// Returns the status of every member, sorted by node number. If a member does not respond, or a different node
    /// responds at its address, its entry holds the error. Before the cluster has formed, the list has the configured
    /// nodes and their peers.
    ///
    /// Fails only if the token or the configuration is rejected, or if this client has never reached a node.
    pub async fn health(&self) -> Result<Vec<MemberHealth>> {
        self.within_timeout(self.cluster.greet_first(self.default_timeout())).await?;
        // Start the fallback before the first request has timed out, so that hung nodes cost only one timeout in total.
        let mut fallback = pin!(async {
            tokio::time::sleep(HEAD_START).await;
            self.seeds_and_peers().await
        });
        let mut status = pin!(self.cluster_status());
        let (status, found) = tokio::select! {
            status = &mut status => (status, None),
            found = &mut fallback => (status.await, Some(found)),
        };
        let (cluster_id, (members, failed)) = match (status, found) {
            (Ok(status), _) => (status.cluster_id, (status.members, BTreeMap::new())),
            (Err(error @ (Error::Denied(_) | Error::Configuration(_))), _) => return Err(error),
            (Err(_), Some(found)) => (Bytes::new(), found?),
            (Err(_), None) => (Bytes::new(), fallback.await?),
        };
        let timeout = self.node_timeout(HEALTH_TIMEOUT);
        let fetch = |cluster, member: v1::Member| {
            let failure = failed.get(&member.address).cloned();
            member_health(cluster, member, cluster_id.clone(), timeout, failure)
        };
        let mut health = in_parallel(members, REQUESTS_IN_FLIGHT_MAX, fetch, &self.cluster).await;
        health.sort_cold_by(|a, b| (a.node_number, &a.address).cmp(&(b.node_number, &b.address)));
        Ok(health)
    }

    /// Finds the seed nodes and their peers without a shard map. Returns each address once, and the errors of the seeds
    /// that did not respond.
    async fn seeds_and_peers(&self) -> Result<(Vec<v1::Member>, BTreeMap<String, Error>)> {
        let (mut found, mut failed) = (BTreeMap::new(), BTreeMap::new());
        let (addresses, timeout) = (self.cluster.options.nodes.clone(), self.node_timeout(HEALTH_TIMEOUT));
        let fetch = |cluster: Arc<Cluster>, address: String| async move {
            let status = cluster.node_status(&address, timeout).await;
            (address, status)
        };
        for (address, status) in in_parallel(addresses, REQUESTS_IN_FLIGHT_MAX, fetch, &self.cluster).await {
            match status {
                Ok(status) => {
                    let node = status.node.unwrap_or_default();
                    // Prefer the advertised address, so that a node that is configured under another address is listed
                    // only once.
                    let is_named = node.advertised_address.is_empty();
                    let address = if is_named { address } else { node.advertised_address };
                    found.insert(address, (node.node_number, node.node_id));
                    for peer in status.peers {
                        found.entry(peer.address).or_insert((peer.node_number, peer.node_id));
                    }
                }
                Err(error @ (Error::Denied(_) | Error::Configuration(_))) => return Err(error),
                Err(error) => {
                    failed.insert(address.clone(), error);
                    found.entry(address).or_insert((0, String::new()));
                }
            }
        }
        let member = |(address, (node_number, node_id))| v1::Member {
            node_number,
            node_id,
            address,
            ..Default::default()
        };
        Ok((found.into_iter().map(member).collect(), failed))
    }
}

/// Requests a member's status. If `failure` is set, a request to that member has just failed, so it reports that error
/// instead.
async fn member_health(
    cluster: Arc<Cluster>,
    member: v1::Member,
    cluster_id: Bytes,
    timeout: Duration,
    failure: Option<Error>,
) -> MemberHealth {
    let status = match failure {
        Some(error) => Err(error),
        None => cluster.member_status(&member, &cluster_id, timeout).await,
    };
    let v1::Member { node_number, node_id, address, .. } = member;
    MemberHealth { node_number, node_id, address, status }
}

fn mismatched_result() -> Error {
    Error::new(ErrorCode::Internal, "the result does not match the requested operation")
}
