//! The async client on tokio.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;

use crate::cluster::map::keep_map;
use crate::cluster::{Cluster, in_parallel, unexpected};
use crate::core::batch::{Group, Plan, at_once, detached, outcome, plan_atomic, plan_pieces};
use crate::core::call::{Call, CallKind};
use crate::core::message::{Request, Response, check_key, check_value, condition_to_wire};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::scan::Scan;
use crate::types::{
    Deleted, Entry, MemberHealth, Operation, OperationOutcome, Read, ReadOptions, ScanOptions, WriteOptions,
    Written,
};
use crate::v1;

/// Batches of one call that are on their way at once.
const BATCHES_AT_ONCE: usize = 128;

/// How long a member may take to say how it is.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one node may take for what concerns the cluster's own state.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(6);

/// A connection to a cluster. Cheap to clone; usable from any task and thread of a tokio runtime.
///
/// Every call ends within its timeout; where a call has many parts, as [`Client::put_many`] and scans do, each part
/// has that time. Reads are linearizable unless asked otherwise, see [`crate::Consistency`]. A write that returns
/// `Ok` is durable on a majority.
#[derive(Clone)]
pub struct Client {
    cluster: Arc<Cluster>,
    /// Instead of the options', where a call says nothing.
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
    /// Connects to the first of the nodes that answers and accepts the token. The cluster's map is fetched by the
    /// first call that needs it, so that a node which is still forming can be asked for its health.
    pub async fn connect(options: Options) -> Result<Self> {
        let client = Self::new(options)?;
        client.greet().await?;
        Ok(client)
    }

    /// A client that its first call connects, which tries for as long as it has time. For use on a tokio runtime.
    ///
    /// # Errors
    /// The options are none that a cluster could be reached with.
    pub fn new(options: Options) -> Result<Self> {
        let cluster = Arc::new(Cluster::new(options)?);
        tokio::spawn(keep_map(Arc::downgrade(&cluster)));
        Ok(Self { cluster, timeout: None })
    }

    /// Makes sure that a node answers and accepts the token: asks each that was named once, until one does.
    pub async fn greet(&self) -> Result<()> {
        self.cluster.greet().await
    }

    /// Where nodes are: those that were named, and the members that this client has learnt of since. Never waits.
    pub fn known_nodes(&self) -> Vec<String> {
        self.cluster.known_nodes()
    }

    /// The same client, connections and all, whose calls may take this long where they say nothing else.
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

    /// How long a call may take that says nothing else.
    pub(crate) fn patience(&self) -> Duration {
        Duration::from_millis(self.cluster.timeout_ms(self.timeout))
    }

    /// A call that begins now.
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
        let reply = self.write(&key, Request::Put(request), &options).await?;
        Ok(Written { version: reply.version })
    }

    /// Reads a key; `None` = absent.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>> {
        self.get_with(key, ReadOptions::default()).await
    }

    /// Reads a key, with options.
    pub async fn get_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Option<Entry>> {
        self.read_with(key, options).await.map(|read| read.entry)
    }

    /// Reads a key, with options, and says whether a quorum has confirmed the answer.
    pub async fn read_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Read> {
        let key = key.into();
        check_key(&key)?;
        let mut call = self.call(CallKind::Read, options.timeout);
        let shard = self.cluster.with_topology(&mut call, |topology| topology.shard_of(&key)).await?;
        let request = Request::Get(v1::Get {
            key,
            timeout_ms: 0,
            consistency: options.consistency.to_wire(),
            trace: false,
        });
        match self.cluster.run(call, CallKind::Read, shard, request).await? {
            Response::Get(reply) => Ok(Read {
                entry: reply.found.then(|| Entry { value: detached(reply.value), version: reply.version }),
                stale_at: reply.stale.then_some(reply.applied_index),
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes a key. Deleting an absent key is no error.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted> {
        self.delete_with(key, WriteOptions::default()).await
    }

    /// Removes a key, with options.
    pub async fn delete_with(&self, key: impl Into<Bytes>, options: WriteOptions) -> Result<Deleted> {
        let key = key.into();
        check_key(&key)?;
        let condition = condition_to_wire(&options.condition)?;
        let request =
            v1::Delete { key: key.clone(), condition, request_id: None, timeout_ms: 0, trace: false };
        let reply = self.write(&key, Request::Delete(request), &options).await?;
        Ok(Deleted { existed: reply.existed, version: reply.version })
    }

    async fn write(&self, key: &[u8], request: Request, options: &WriteOptions) -> Result<v1::WriteReply> {
        let kind = CallKind::Write { condition_is_remembered: true };
        let mut call = self.call(kind, options.timeout);
        let shard = self.cluster.with_topology(&mut call, |topology| topology.shard_of(key)).await?;
        match self.cluster.run(call, kind, shard, request).await? {
            Response::Write(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Makes final how a write ended whose outcome was unknown: its keys' version if it was applied, `None` if it was
    /// not and never will be. Within half a minute of the write that always succeeds once its shard can be reached;
    /// much later the shard may have forgotten it.
    ///
    /// # Errors
    /// [`Error::UnknownOutcome`]: nobody could say it. Settle that error to ask again. [`Error::InvalidRequest`] if the
    /// outcome is not unknown.
    pub async fn settle(&self, error: &Error) -> Result<Option<u64>> {
        let Error::UnknownOutcome(detail) = error else {
            return Err(Error::invalid("only a write whose outcome is unknown can be settled"));
        };
        let unknown = |message: String| Err(Error::new(ErrorCode::UnknownOutcome, message));
        let Some((write, settle)) = self.cluster.unsettled(detail) else {
            return unknown(
                "this client has no write whose error says the same; another one may have".to_owned(),
            );
        };
        let call = self.call(CallKind::Read, None);
        let reason = match self.cluster.run(call, CallKind::Read, settle.shard, Request::Settle(settle)).await
        {
            Ok(Response::Settle(reply)) => return Ok(reply.applied.then_some(reply.version)),
            Ok(other) => unexpected(&other),
            Err(reason) => reason,
        };
        // That nobody could be asked does not mean that nothing was applied.
        unknown(format!("{write}; it cannot be settled for now: {reason}"))
    }

    /// Many operations, grouped by shard and sent in parallel. Atomic per shard: of the operations on one shard all
    /// are applied, or none. One result per operation, in order; if a shard's part fails, each of its operations
    /// carries the reason. A key may come once.
    pub async fn batch(&self, operations: Vec<Operation>) -> Vec<Result<OperationOutcome>> {
        let results = self.grouped(operations, plan_atomic, ReadOptions::default()).await;
        results.into_iter().map(|result| result.map(|(outcome, _)| outcome)).collect()
    }

    /// Many puts in pieces of good size, for loading: each piece stands or falls alone. One result per pair, in
    /// order. A key may come once.
    pub async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<Written>> {
        let operations = pairs.into_iter().map(|(key, value)| Operation::put(key, value)).collect();
        let results = self.grouped(operations, plan_pieces, ReadOptions::default()).await;
        let written = results.into_iter().map(|result| match result? {
            (OperationOutcome::Put(written), _) => Ok(written),
            (OperationOutcome::Deleted { .. } | OperationOutcome::Got(_), _) => Err(mixed_up()),
        });
        written.collect()
    }

    /// Many gets in pieces of good size. One result per key, in order; each piece is read at one moment. A key may
    /// come once.
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>> {
        self.get_many_with(keys, ReadOptions::default()).await
    }

    /// The same with options, which hold for each piece.
    pub async fn get_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Option<Entry>>> {
        let reads = self.read_many_with(keys, options).await;
        reads.into_iter().map(|read| read.map(|read| read.entry)).collect()
    }

    /// The same, and says of each whether a quorum has confirmed it.
    pub async fn read_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Read>> {
        let operations = keys.into_iter().map(Operation::get).collect();
        let results = self.grouped(operations, plan_pieces, options).await;
        let reads = results.into_iter().map(|result| match result? {
            (OperationOutcome::Got(entry), stale_at) => Ok(Read { entry, stale_at }),
            (OperationOutcome::Put(_) | OperationOutcome::Deleted { .. }, _) => Err(mixed_up()),
        });
        reads.collect()
    }

    async fn grouped(
        &self,
        operations: Vec<Operation>,
        plan: fn(&[Operation], u32) -> Plan,
        options: ReadOptions,
    ) -> Vec<Result<Outcome>> {
        let mut call = self.call(CallKind::Read, options.timeout);
        let planned =
            self.cluster.with_topology(&mut call, |topology| plan(&operations, topology.shard_count())).await;
        let plan = match planned {
            Ok(plan) => plan,
            Err(error) => return operations.iter().map(|_| Err(error.clone())).collect(),
        };
        let options = ReadOptions { timeout: options.timeout.or(self.timeout), ..options };
        let send = move |cluster, group| send_group(cluster, group, options);
        let at_once = at_once(&plan.groups).min(BATCHES_AT_ONCE);
        let sent = in_parallel(plan.groups, at_once, send, &self.cluster).await;
        let mut results: BTreeMap<usize, Result<Outcome>> =
            plan.refused.into_iter().map(|(position, error)| (position, Err(error))).collect();
        results.extend(sent.into_iter().flatten());
        assert_eq!(results.len(), operations.len(), "each operation has one result");
        results.into_values().collect()
    }

    /// Keys and values of a range or prefix, ordered by key over all shards, fetched as they are read. Each shard's
    /// part is that shard as of one log entry, see [`Scan::versions`]: a shard is held still for the scan, within
    /// bounds of time and memory; beyond them the scan goes on as of a later entry, and says so.
    ///
    /// Memory: at most two pages per shard, see [`ScanOptions::page_items`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        let timeout = options.timeout.or(self.timeout);
        Scan::new(self.cluster.clone(), ScanOptions { timeout, ..options })
    }

    /// Keys that begin with `prefix`, in order.
    pub fn list_keys(&self, prefix: impl Into<Bytes>) -> Scan {
        self.scan(ScanOptions::prefix(prefix).keys_only())
    }

    /// Members and shards as the first node that answers knows them.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusReply> {
        self.cluster.fetch_status().await
    }

    /// The id by which the cluster differs from others of the same name. Waits for a node that serves, as calls on data
    /// do.
    pub async fn cluster_id(&self) -> Result<Bytes> {
        let mut call = self.call(CallKind::Read, None);
        self.cluster.with_topology(&mut call, |_| ()).await?;
        Ok(self.cluster.fetch_status().await?.cluster_id)
    }

    /// What the node at `address` says of itself, its shards included.
    pub async fn node_status(&self, address: &str) -> Result<v1::NodeStatusReply> {
        self.cluster.node_status(address, HEALTH_TIMEOUT).await
    }

    /// What a member of the cluster with this id says of itself, its shards included. Fails where another node answers
    /// at the member's address, and says which.
    pub async fn member_status(
        &self,
        member: &v1::Member,
        cluster_id: &Bytes,
    ) -> Result<v1::NodeStatusReply> {
        self.cluster.member_status(member, cluster_id, HEALTH_TIMEOUT).await
    }

    /// Changes who is in a shard's group, moves its leadership, or asks who is there, as `docs/protocol.md` tells; its
    /// leader answers. An order that is sent again is carried out once. Needs the admin's token.
    pub async fn order_shard(&self, order: v1::ShardOrder) -> Result<v1::ShardView> {
        self.cluster.order_shard(order).await
    }

    /// Has a shard that lost most of its replicas for ever go on with the one that the node at `address` has. What only
    /// the others held is lost. See `ShardRecovery` in `docs/protocol.md`, and rather use `kritactl shard recover`.
    pub async fn recover_shard(
        &self,
        address: &str,
        shard: u32,
        recovery: v1::ShardRecovery,
    ) -> Result<v1::ShardView> {
        let action = Some(v1::shard_order::Action::Recover(recovery));
        let timeout_ms = ADMIN_TIMEOUT.as_millis() as u32;
        let order = v1::ShardOrder { shard, configuration_index: 0, action, timeout_ms };
        self.cluster.recover_shard(address, order, ADMIN_TIMEOUT + HEALTH_TIMEOUT).await
    }

    /// Compares the replicas of a shard with each other, at one index that all of them have applied, if they all get
    /// there within the call's time.
    pub async fn verify(&self, shard: u32) -> Result<v1::VerifyReply> {
        self.cluster.verify(shard).await
    }

    /// The same for all these shards, in their order, several at once.
    pub async fn verify_all(&self, shards: Vec<u32>) -> Vec<(u32, Result<v1::VerifyReply>)> {
        let verify = |cluster: Arc<Cluster>, shard: u32| async move { (shard, cluster.verify(shard).await) };
        let mut verified = in_parallel(shards, BATCHES_AT_ONCE, verify, &self.cluster).await;
        verified.sort_by_key(|(shard, _)| *shard);
        verified
    }

    /// The cluster's own state, no older than this call: members, shard map, settings and jobs.
    pub async fn read_cluster(&self, without_shards: bool) -> Result<v1::MetaSnapshot> {
        let read = v1::ClusterRead { without_shards, ..v1::ClusterRead::default() };
        self.cluster.read_cluster(read, ADMIN_TIMEOUT).await
    }

    /// Like [`Client::read_cluster`] without the shard map, but with the digests of tokens, for a backup. Requires
    /// admin permission on all keys. Nodes of older releases leave the digests empty.
    pub async fn export_cluster(&self) -> Result<v1::MetaSnapshot> {
        let read = v1::ClusterRead { without_shards: true, with_digests: true, ..v1::ClusterRead::default() };
        self.cluster.read_cluster(read, ADMIN_TIMEOUT).await
    }

    /// Changes the cluster's own state: a setting, a job to begin or to cancel, who should lead. An error has changed
    /// nothing, unless it says that the outcome is unknown; asking again does no harm then.
    pub async fn change_cluster(&self, change: v1::cluster_change::Change) -> Result<v1::ClusterChangeReply> {
        self.cluster.change_cluster(change, ADMIN_TIMEOUT).await
    }

    /// Has the node at `address` read and check everything that it stores, beginning now. Its status tells how it goes.
    pub async fn scrub(&self, address: &str) -> Result<()> {
        self.cluster.scrub(address, HEALTH_TIMEOUT).await
    }

    /// Starts a compaction of the node at `address`, or only of its replica of `shard`, and returns at once. Requires
    /// the admin permission. Fails with [`Error::InvalidRequest`] if the node's version has no manual compaction.
    pub async fn start_compaction(&self, address: &str, shard: Option<u32>) -> Result<v1::CompactionStatus> {
        self.cluster.compact(address, v1::NodeCompact { start: true, shard }, ADMIN_TIMEOUT).await
    }

    /// Returns the progress of the current or last compaction that [`Client::start_compaction`] started on a node.
    pub async fn compaction_status(&self, address: &str) -> Result<v1::CompactionStatus> {
        self.cluster.compact(address, v1::NodeCompact::default(), ADMIN_TIMEOUT).await
    }

    /// Has the node at `address` form or join a cluster, or erase itself: see `NodeOrder` in `docs/protocol.md`.
    pub async fn order_node(&self, address: &str, order: v1::node_order::Order) -> Result<()> {
        self.cluster.order_node(address, order, HEALTH_TIMEOUT).await
    }

    /// What every member says of itself, by node number. A member that does not answer is in the list, with the
    /// reason, and so is one at whose address another node answers. While the cluster has not formed, the nodes named
    /// in the options and their peers stand for it.
    ///
    /// Fails only where no node can be asked at all because the token or the configuration is refused, or because this
    /// client has never reached one.
    pub async fn health(&self) -> Result<Vec<MemberHealth>> {
        self.cluster.greet_first().await?;
        let (cluster_id, members) = match self.cluster.fetch_status().await {
            Ok(status) => (status.cluster_id, status.members),
            Err(error @ (Error::Denied(_) | Error::Configuration(_))) => return Err(error),
            Err(_) => (Bytes::new(), self.named_nodes_and_peers().await?),
        };
        let ask = |cluster, member| ask_health(cluster, member, cluster_id.clone());
        let mut health = in_parallel(members, BATCHES_AT_ONCE, ask, &self.cluster).await;
        health.sort_by(|a, b| (a.node_number, &a.address).cmp(&(b.node_number, &b.address)));
        Ok(health)
    }

    /// All nodes that can be found without a map, each address once.
    async fn named_nodes_and_peers(&self) -> Result<Vec<v1::Member>> {
        let mut found = BTreeMap::new();
        for address in self.cluster.options.nodes.clone() {
            match self.cluster.node_status(&address, HEALTH_TIMEOUT).await {
                Ok(status) => {
                    let node = status.node.unwrap_or_default();
                    // The node may be named by another address than it gives to others; one line is enough.
                    let is_named = node.advertised_address.is_empty();
                    let address = if is_named { address } else { node.advertised_address };
                    found.insert(address, (node.node_number, node.node_id));
                    for peer in status.peers {
                        found.entry(peer.address).or_insert((peer.node_number, peer.node_id));
                    }
                }
                Err(error @ (Error::Denied(_) | Error::Configuration(_))) => return Err(error),
                Err(_) => {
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
        Ok(found.into_iter().map(member).collect())
    }
}

async fn ask_health(cluster: Arc<Cluster>, member: v1::Member, cluster_id: Bytes) -> MemberHealth {
    let status = cluster.member_status(&member, &cluster_id, HEALTH_TIMEOUT).await;
    let v1::Member { node_number, node_id, address, .. } = member;
    MemberHealth { node_number, node_id, address, status }
}

/// What an operation did. For a get: if no quorum confirmed it, the last log entry that it takes into account.
type Outcome = (OperationOutcome, Option<u64>);

/// Sends one group; one result per operation, with its position in the caller's list. Gets whose values do not fit one
/// answer are sent in parts.
async fn send_group(
    cluster: Arc<Cluster>,
    group: Group,
    options: ReadOptions,
) -> Vec<(usize, Result<Outcome>)> {
    let mut results = Vec::with_capacity(group.positions.len());
    let mut waiting = vec![group];
    while let Some(group) = waiting.pop() {
        let error = match send_whole(&cluster, &group, options).await {
            Ok(outcomes) => {
                results.extend(group.positions.into_iter().zip(outcomes.into_iter().map(Ok)));
                continue;
            }
            Err(error) => in_callers_terms(error, &group.positions),
        };
        match group.halves() {
            Some(halves) if matches!(error, Error::InvalidRequest(_)) => waiting.extend(halves),
            Some(_) | None => {
                results.extend(group.positions.into_iter().map(|position| (position, Err(error.clone()))));
            }
        }
    }
    results
}

async fn send_whole(cluster: &Cluster, group: &Group, options: ReadOptions) -> Result<Vec<Outcome>> {
    let Group { shard, operations, has_writes, .. } = group;
    let kind = if *has_writes { CallKind::Write { condition_is_remembered: true } } else { CallKind::Read };
    let call = cluster.call(kind, options.timeout);
    let request = Request::Batch(v1::Batch {
        shard: *shard,
        operations: operations.clone(),
        request_id: None,
        timeout_ms: 0,
        consistency: options.consistency.to_wire(),
        trace: false,
    });
    match cluster.run(call, kind, *shard, request).await? {
        Response::Batch(reply) if reply.results.len() == operations.len() => {
            let stale_at = reply.stale.then_some(reply.applied_index);
            let outcomes = operations.iter().zip(reply.results);
            Ok(outcomes.map(|(operation, result)| (outcome(operation, result), stale_at)).collect())
        }
        other => Err(unexpected(&other)),
    }
}

/// The server counts operations within the group, the caller over the whole batch.
fn in_callers_terms(error: Error, positions: &[usize]) -> Error {
    match error {
        Error::ConditionFailed { current_version, operation, detail } => {
            let operation = positions.get(operation).copied().unwrap_or(operation);
            Error::ConditionFailed { current_version, operation, detail }
        }
        other => other,
    }
}

fn mixed_up() -> Error {
    Error::new(ErrorCode::Internal, "the result is of another operation than was asked for")
}
