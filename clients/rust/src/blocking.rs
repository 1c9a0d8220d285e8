//! The synchronous client. It has the same methods as the async client.

/// Defines public methods of `Type` that call the methods of the same name on the async value in its `field`.
///
/// The first word says whether those are `async`, and so must run on the field `runtime`, or `sync`. Each method's
/// documentation starts with a link to the original.
macro_rules! forward {
    ($mode:ident $type:ident.$field:ident: $(
        $(#[$attribute:meta])*
        pub fn $name:ident(&$($receiver:ident)+ $(, $argument:ident: $input:ty)*) $(-> $output:ty)?;
    )*) => {
        impl $type {$(
            #[doc = concat!("See [`crate::", stringify!($type), "::", stringify!($name), "`].")]
            $(#[$attribute])*
            pub fn $name(&$($receiver)+ $(, $argument: $input)*) $(-> $output)? {
                forward!(@$mode $($receiver)+.$field.$name($($argument),*))
            }
        )*}
    };
    // Hygiene requires the body to use the caller's `self` token, which may follow a `mut`.
    (@$mode:ident mut $($call:tt)*) => { forward!(@$mode $($call)*) };
    (@async $this:ident $($call:tt)*) => { $this.runtime.block_on($this $($call)*) };
    (@sync $call:expr) => { $call };
}

mod expiry;
mod query;
mod queue;
mod typed;
mod watch;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::{BackupStepReply, backup_step::Step};
use tokio::runtime::{Handle, Runtime};

pub use self::expiry::Lock;
pub use self::query::QueryResults;
pub use self::queue::{Queue, Receiver};
pub use self::watch::Watch;
use crate::access::TokenPermissions;
use crate::error::{Error, Result};
use crate::lifetime::Lifetime;
use crate::options::Options;
use crate::snapshot::SnapshotPage;
use crate::transaction::{IdempotencyKey, MarkedTransaction, Once, StepResult, TransactionStep};
use crate::types::{
    Add, Added, BatchOperation, BatchOutcome, Condition, Deleted, Entry, MemberHealth, Operation,
    OperationOutcome, Read, ReadOptions, ScanItem, ScanOptions, ScannedRange, ShardVersion, WriteOptions,
    Written,
};

/// Owns the runtime. On drop it waits briefly for release requests in flight. It does not wait for other tasks, because
/// a DNS lookup may hang.
#[derive(Debug)]
struct Threads {
    runtime: Option<Runtime>,
    lifetime: Lifetime,
}

impl Threads {
    /// Runs a future on the calling thread. It erases the future's type, because tokio would otherwise compile both of
    /// its schedulers for each method of this module.
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut output = None;
        self.run(&mut |context| future.as_mut().poll(context).map(|value| output = Some(value)));
        output.expect("the future has completed")
    }

    fn run(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
        self.get().block_on(std::future::poll_fn(poll));
    }

    fn get(&self) -> &Runtime {
        self.runtime.as_ref().expect("only `drop` takes the runtime")
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        if may_block() {
            runtime.block_on(self.lifetime.wait_for_releases());
        }
        runtime.shutdown_background();
    }
}

/// Whether a destructor may call `block_on`, which panics inside a runtime.
fn may_block() -> bool {
    Handle::try_current().is_err_and(|error| error.is_missing_context())
}

/// The synchronous version of [`crate::Client`]. It is cheap to clone, can be shared between threads, and runs one
/// background thread for network I/O. Its methods panic if called inside an async task.
#[derive(Clone, Debug)]
pub struct Client {
    client: crate::Client,
    runtime: Arc<Threads>,
}

/// The synchronous version of [`crate::Scan`], as an iterator.
pub struct Scan {
    scan: crate::Scan,
    runtime: Arc<Threads>,
}

impl Scan {
    fn without_queues(self) -> Self {
        Self { scan: self.scan.without_queues(), ..self }
    }
}

forward! { sync Scan.scan:
    pub fn stale_shard_count(&self) -> usize;
    pub fn versions(&self) -> &BTreeMap<u32, ShardVersion>;
}

impl Iterator for Scan {
    type Item = Result<ScanItem>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.scan.next())
    }
}

/// See [`crate::Snapshot`].
#[derive(Clone, Debug)]
pub struct Snapshot {
    snapshot: crate::Snapshot,
    runtime: Arc<Threads>,
}

impl Snapshot {
    /// See [`crate::Snapshot::scan`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        Scan { scan: self.snapshot.scan(options), runtime: self.runtime.clone() }
    }
}

forward! { async Snapshot.snapshot:
    pub fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>>;
    pub fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>>;
    pub fn page_in(&self, range: crate::HashRange, start: Bytes, values_since: u64) -> Result<SnapshotPage>;
    pub fn page(&self, shard: u32, start: Bytes, values_since: u64) -> Result<SnapshotPage>;
}

forward! { sync Snapshot.snapshot:
    pub fn lifetime(&self) -> Duration;
    pub fn version(&self) -> Option<u64>;
    pub fn missing_shards(&self) -> Vec<u32>;
    pub fn placement(&self) -> crate::KeyPlacement;
    pub fn shard_count(&self) -> u32;
    pub fn parts(&self) -> &[crate::SnapshotPart];
    pub fn applied_index(&self, shard: u32) -> u64;
}

/// See [`crate::Transaction`].
#[derive(Debug)]
pub struct Transaction {
    transaction: crate::Transaction,
    runtime: Arc<Threads>,
}

forward! { async Transaction.transaction:
    pub fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>>;
    pub fn get_many(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>>;
    pub fn get_for_update(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>>;
    pub fn get_many_for_update(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>>;
    pub fn get_unvalidated(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>>;
    pub fn get_many_unvalidated(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>>;
    pub fn batch(&mut self, steps: Vec<TransactionStep>) -> Result<Vec<StepResult>>;
    pub fn scan(&mut self, options: ScanOptions) -> Result<Vec<(Bytes, Bytes)>>;
    pub fn get_total(&mut self, key: impl Into<Bytes>) -> Result<i64>;
}

forward! { sync Transaction.transaction:
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>);
    pub fn put_if(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, condition: Condition);
    pub fn delete(&mut self, key: impl Into<Bytes>);
    pub fn delete_if(&mut self, key: impl Into<Bytes>, condition: Condition);
    pub fn add(&mut self, key: impl Into<Bytes>, delta: i64);
    pub fn add_with(&mut self, add: Add);
    pub fn add_spread(&mut self, key: impl Into<Bytes>, delta: i64);
    pub fn add_spread_with(&mut self, add: crate::AddSpread);
}

impl Client {
    /// See [`crate::Client::connect`].
    pub fn connect(options: Options) -> Result<Self> {
        let client = Self::new(options)?;
        client.greet()?;
        Ok(client)
    }

    /// See [`crate::Client::new`].
    pub fn new(options: Options) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("kritaclient")
            .enable_all()
            .build()
            .map_err(|error| Error::new(ErrorCode::Internal, format!("cannot start a thread: {error}")))?;
        let client = runtime.block_on(async { crate::Client::new(options) })?;
        let threads = Threads { runtime: Some(runtime), lifetime: client.cluster().lifetime.clone() };
        Ok(Self { client, runtime: Arc::new(threads) })
    }

    /// See [`crate::Client::with_timeout`].
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::transact`].
    pub fn transact<T>(&self, body: impl FnMut(&mut Transaction) -> Result<T>) -> Result<T> {
        self.run_transaction(crate::Transaction::begin(&self.client), body)
    }

    /// See [`crate::Client::transact_once`].
    pub fn transact_once<T>(
        &self,
        key: impl Into<IdempotencyKey>,
        body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        self.transact_marked(&MarkedTransaction::new(&key.into())?, body)
    }

    /// See [`crate::Client::transact_request`].
    pub fn transact_request<T: serde::Serialize + serde::de::DeserializeOwned>(
        &self,
        key: impl Into<IdempotencyKey>,
        request: &(impl serde::Serialize + ?Sized),
        body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        self.transact_marked(&MarkedTransaction::of_request(&key.into(), request)?, body)
    }

    fn transact_marked<T>(
        &self,
        marked: &MarkedTransaction<T>,
        mut body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<Once<T>> {
        if let Some(repeat) = self.runtime.block_on(marked.find(&self.client))? {
            return Ok(repeat);
        }
        let result = self.transact(|attempt| {
            let result = body(attempt)?;
            marked.store(&attempt.transaction, result)
        });
        self.runtime.block_on(marked.recover(&self.client, result))
    }

    fn run_transaction<T>(
        &self,
        mut transaction: crate::Transaction,
        mut body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<T> {
        // `body` may spawn tasks and create timers.
        let _entered = self.runtime.get().enter();
        loop {
            let mut attempt = Transaction { transaction, runtime: self.runtime.clone() };
            let result = body(&mut attempt);
            match self.runtime.block_on(attempt.transaction.finish(&result))? {
                Some(next) => transaction = next,
                None => return result,
            }
        }
    }

    /// See [`crate::Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> Scan {
        // The scan fetches pages in tasks, so it must keep the runtime alive.
        Scan { scan: self.client.scan(options), runtime: self.runtime.clone() }
    }

    /// See [`crate::Client::snapshot`].
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.snapshot_of(ScanOptions::default())
    }

    /// See [`crate::Client::snapshot_of`].
    pub fn snapshot_of(&self, range: ScanOptions) -> Result<Snapshot> {
        let snapshot = self.runtime.block_on(self.client.snapshot_of(range))?;
        Ok(Snapshot { snapshot, runtime: self.runtime.clone() })
    }

    /// See [`crate::Client::complete_snapshot`].
    pub fn complete_snapshot(&self, range: ScanOptions) -> Result<Snapshot> {
        let snapshot = self.runtime.block_on(self.client.complete_snapshot(range))?;
        Ok(Snapshot { snapshot, runtime: self.runtime.clone() })
    }

    /// See [`crate::Client::list_keys`].
    pub fn list_keys(&self, prefix: impl Into<Bytes>) -> Scan {
        self.scan(ScanOptions::prefix(prefix).keys_only())
    }
}

forward! { async Client.client:
    pub fn greet(&self) -> Result<()>;
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Written>;
    pub fn put_with(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, options: WriteOptions) -> Result<Written>;
    pub fn get(&self, key: impl Into<Bytes>) -> Result<Option<Entry>>;
    pub fn get_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Option<Entry>>;
    pub fn read_with(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Read>;
    pub fn get_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Option<Entry>>>;
    pub fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted>;
    pub fn delete_with(&self, key: impl Into<Bytes>, options: WriteOptions) -> Result<Deleted>;
    pub fn add(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64>;
    pub fn add_with(&self, add: Add) -> Result<Added>;
    pub fn add_spread(&self, key: impl Into<Bytes>, delta: i64) -> Result<()>;
    pub fn add_spread_with(&self, add: crate::AddSpread) -> Result<()>;
    pub fn get_total(&self, key: impl Into<Bytes>) -> Result<i64>;
    pub fn move_total(&self, key: impl Into<Bytes>, to: impl Into<Bytes>) -> Result<i64>;
    pub fn resolve_write(&self, id: crate::WriteId) -> Result<Option<u64>>;
    pub fn batch(&self, operations: Vec<Operation>) -> Vec<Result<OperationOutcome>>;
    pub fn run_batch(&self, operations: Vec<BatchOperation>) -> Vec<Result<BatchOutcome>>;
    pub fn get_together(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>>;
    pub fn commit(&self, checks: Vec<(Bytes, u64)>, operations: Vec<Operation>) -> Result<()>;
    pub fn commit_scanned(&self, checks: Vec<(Bytes, u64)>, ranges: Vec<ScannedRange>, operations: Vec<Operation>)
        -> Result<()>;
    pub fn commit_batch(&self, checks: Vec<(Bytes, u64)>, ranges: Vec<ScannedRange>, operations: Vec<BatchOperation>)
        -> Result<()>;
    pub fn commit_atomic(&self, batch: crate::AtomicBatch) -> Result<()>;
    pub fn commit_once(&self, key: impl Into<IdempotencyKey>, batch: crate::AtomicBatch) -> Result<Once<()>>;
    pub fn was_applied(&self, key: impl Into<IdempotencyKey>) -> Result<bool>;
    pub fn resolve(&self, error: &Error) -> Result<Option<u64>>;
    pub fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Vec<Result<Written>>;
    pub fn read_many_with(&self, keys: Vec<Bytes>, options: ReadOptions) -> Vec<Result<Read>>;
    pub fn get_many(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Entry>>>;
    pub fn cluster_status(&self) -> Result<v1::ClusterStatusReply>;
    pub fn shards(&self) -> Result<Vec<crate::Shard>>;
    pub fn split_shard(&self, shard: u32, position: Option<u64>) -> Result<u64>;
    pub fn merge_shard(&self, shard: u32, neighbour: Option<u32>) -> Result<u64>;
    pub fn cluster_id(&self) -> Result<Bytes>;
    #[doc(hidden)]
    pub fn check_cluster(&self) -> Result<()>;
    pub fn node_status(&self, address: &str) -> Result<v1::NodeStatusReply>;
    pub fn node_diagnostics(&self, address: &str, request: v1::DiagnosticsRequest) -> Result<v1::NodeStatusReply>;
    pub fn member_status(&self, member: &v1::Member, cluster_id: &Bytes) -> Result<v1::NodeStatusReply>;
    pub fn send_shard_command(&self, command: v1::ShardOrder) -> Result<v1::ShardView>;
    pub fn recover_shard(&self, address: &str, shard: u32, recovery: v1::ShardRecovery) -> Result<v1::ShardView>;
    pub fn verify(&self, shard: u32) -> Result<v1::VerifyReply>;
    pub fn verify_all(&self, shards: Vec<u32>) -> Vec<(u32, Result<v1::VerifyReply>)>;
    pub fn read_cluster(&self, without_shards: bool) -> Result<v1::MetaSnapshot>;
    #[doc(hidden)]
    pub fn zone_report(&self) -> Result<Option<v1::ZoneReport>>;
    #[doc(hidden)]
    pub fn set_leader_zones(&self, zones: v1::LeaderZones, dry_run: bool) -> Result<bool>;
    pub fn events(&self, after: u64) -> Result<crate::Events>;
    pub fn export_cluster(&self) -> Result<v1::MetaSnapshot>;
    pub fn storage_quotas(&self) -> Result<Vec<v1::MetaQuota>>;
    pub fn list_locks(&self, limit: u32, involving_shard: Option<u32>) -> Result<v1::ListLocksReply>;
    pub fn change_cluster(&self, change: v1::cluster_change::Change) -> Result<v1::ClusterChangeReply>;
    pub fn create_token(&self, name: &str, permissions: TokenPermissions) -> Result<String>;
    pub fn create_backup_token(&self, name: &str, permissions: TokenPermissions) -> Result<String>;
    pub fn rotate_token(&self, name: &str, keep: Duration) -> Result<String>;
    pub fn create_token_with(&self, name: &str, options: crate::TokenOptions) -> Result<String>;
    #[doc(hidden)]
    pub fn create_token_with_warnings(&self, name: &str, options: crate::TokenOptions)
        -> Result<v1::ClusterChangeReply>;
    pub fn renew_token(&self, name: &str, keep: Duration, lifetime: Duration) -> Result<String>;
    pub fn set_token_rate(&self, name: &str, rate: std::num::NonZeroU32) -> Result<()>;
    pub fn remove_token_rate(&self, name: &str) -> Result<()>;
    pub fn token_rates(&self) -> Result<Vec<v1::RateUsage>>;
    pub fn revoke_token(&self, name: &str) -> Result<()>;
    pub fn scrub(&self, address: &str) -> Result<()>;
    pub fn start_compaction(&self, address: &str, shard: Option<u32>) -> Result<v1::CompactionStatus>;
    pub fn compaction_status(&self, address: &str) -> Result<v1::CompactionStatus>;
    #[doc(hidden)]
    pub fn erasure_step(&self, address: &str, step: v1::ErasureStep)
        -> Result<v1::ErasureStatus>;
    pub fn send_node_command(&self, address: &str, command: v1::node_order::Order) -> Result<()>;
    pub fn health(&self) -> Result<Vec<MemberHealth>>;
    #[doc(hidden)]
    pub fn drop_lost(&self, shard: u32, digest: u64) -> Result<v1::ShardView>;
    #[doc(hidden)]
    pub fn backup_step(&self, step: Step, standby_epoch: u64) -> Result<BackupStepReply>;
    #[doc(hidden)]
    pub fn write_to_standby(&self, operations: Vec<v1::Operation>, standby_epoch: u64) -> Result<()>;
}

forward! { sync Client.client:
    /// Dropping the last handle waits up to 2 s for release requests in flight.
    pub fn close(&self);
    pub fn is_closed(&self) -> bool;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_body_can_spawn_tasks() {
        // An empty transaction sends no request.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut options = Options::new("test", [silent.local_addr().unwrap().to_string()]);
        options.security = crate::Security::Insecure;
        let client = Client::new(options).unwrap();
        assert_eq!(client.transact(|_| Ok(tokio::spawn(async {}))).map(drop), Ok(()));
    }
}
