//! An unrelated write that is in flight for as long as a call takes. A bound that the call compares with the start of a
//! write, instead of its commit, then lets a late attempt undo that write.
//!
//! The write is a transaction on both shards. It waits for a lock on the participant, which is released after the call.
//! Its coordinator starts new attempts meanwhile; `links` holds a single one.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_runtime::TaskClass;
use krita_tests::data::key_on;
use kritaclient::protocol::message::{Request, Response};

use super::SHARDS;
use super::queues::{self, Job};
use super::world::{World, transaction};

/// The longest lease of a lock.
const LEASE_MS: u32 = 6_000;

const LIMIT: Duration = Duration::from_secs(5);

/// Long enough for the write to reach the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct HeldWrite {
    owner: Option<v1::LockOwner>,
    /// Whether the write has committed, once it has ended.
    outcome: Rc<Cell<Option<bool>>>,
    sends_job: bool,
}

impl HeldWrite {
    /// Begins the write. It puts a key among those of the range deletes, and sends a plain job if `call` is a purge or
    /// a redrive. Returns `None` if the cluster takes no locks, as on a standby.
    pub(super) async fn begin(world: &World, call: &Request) -> Option<Self> {
        use v1::change_queue::Change::{Purge, Redrive};
        let sends_job =
            matches!(call, Request::ChangeQueue(it) if matches!(it.change, Some(Purge(_) | Redrive(_))));
        let get = Operation::Get(v1::OperationGet { key: locked_key(), shared: false });
        let lock = v1::LockRequest { lease_ms: LEASE_MS, ..Default::default() };
        let Some(Response::Batch(reply)) = send(world, locking(lock, vec![get])).await else {
            assert!(!sends_job, "the lock was refused");
            return None;
        };
        let put = |key| Operation::Put(v1::OperationPut { key, ..Default::default() });
        let mut operations = vec![put(key_on("range/held", 1, SHARDS, 0)), put(locked_key())];
        operations.extend(sends_job.then(|| queues::send_operation(world, Job::Plain)));
        let write = Request::Transact(transaction(operations));
        let outcome = Rc::new(Cell::new(None));
        let (tap, result) = (world.tap.clone(), outcome.clone());
        world.runtime.spawn(TaskClass::Foreground, "held-write", async move {
            result.set(Some(tap.deliver(&tap.any_address(), &write, LIMIT).await.is_ok()));
        });
        world.runtime.sleep(POLL_INTERVAL).await;
        // The coordinator's versions move on while the write waits.
        send(world, Request::Put(v1::Put { key: key_on("held", 1, SHARDS, 0), ..Default::default() })).await;
        Some(Self { owner: reply.lock_owner, outcome, sends_job })
    }

    /// Lets the write commit. Returns whether it has sent a job that was in flight until now.
    pub(super) async fn end(self, world: &World) -> bool {
        let was_in_flight = self.outcome.get().is_none();
        let release = v1::LockRequest { owner: self.owner, release: true, ..Default::default() };
        send(world, locking(release, Vec::new())).await;
        // The write has a time limit.
        while self.outcome.get().is_none() {
            world.runtime.sleep(POLL_INTERVAL).await;
        }
        self.sends_job && was_in_flight && self.outcome.get() == Some(true)
    }
}

fn locked_key() -> Bytes {
    key_on("held", SHARDS, SHARDS, 0)
}

fn locking(lock: v1::LockRequest, operations: Vec<Operation>) -> Request {
    let operations = operations.into_iter().map(|it| v1::Operation { operation: Some(it) }).collect();
    Request::Batch(v1::Batch { shard: SHARDS, operations, lock: Some(lock), ..Default::default() })
}

/// Sends a request once, outside the sessions and without a fault.
async fn send(world: &World, request: Request) -> Option<Response> {
    world.tap.deliver(&world.tap.any_address(), &request, LIMIT).await.ok()
}
