//! Reads snapshots page by page on a single node, to test when it pins and releases their views.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::link::Link;
use super::single_node::{LIMIT, NodeClient, with_one_node};

const SHARD: u32 = 1;

/// A client that scans the shard.
pub struct Scanner(NodeClient);

/// A snapshot that is read like a scan.
#[derive(Clone, Copy, Debug)]
pub struct OpenScan {
    scan_id: u64,
    applied_index: u64,
}

/// Takes a snapshot and releases it.
async fn snapshot(runtime: &Runtime, link: &mut Link) -> bool {
    let take_snapshot = Request::Moment(v1::Moment { shard: SHARD, ..Default::default() });
    let Ok(Response::Moment(held)) = link.call(runtime, &take_snapshot, LIMIT).await else { return false };
    let scan = v1::Scan { shard: SHARD, scan_id: held.scan_id, release: true, ..Default::default() };
    link.call(runtime, &Request::Scan(scan), LIMIT).await.is_ok()
}

/// Runs `script` against a node with one shard and a few keys.
pub fn with_a_node<F: Future<Output = ()> + 'static>(script: impl FnOnce(Scanner) -> F + 'static) {
    // Views may pin twice the budget of the memtables.
    with_one_node(7, 1 << 20, Some(32 << 20), |mut node| async move {
        for key in ["b", "c", "d"] {
            assert!(node.try_put(key, Bytes::from_static(b"value")).await, "the shard has a leader");
        }
        while !snapshot(&node.runtime, &mut node.link).await {
            node.runtime.sleep(Duration::from_millis(100)).await;
        }
        script(Scanner(node)).await;
    });
}

impl Scanner {
    /// Lets time pass.
    pub async fn wait(&self, time: Duration) {
        self.0.runtime.sleep(time).await;
    }

    /// Writes new keys of 4 kB each, to fill the memtable.
    pub async fn write_large_keys(&mut self, round: u32) {
        let operations = (0..8).map(|number| {
            let key = Bytes::from(format!("{:x>4000}", format!("{round}-{number}")));
            let put = v1::OperationPut { key, value: Bytes::new(), condition: None };
            v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }
        });
        let batch = v1::Batch { shard: SHARD, operations: operations.collect(), ..Default::default() };
        let written = self.0.link.call(&self.0.runtime, &Request::Batch(batch), LIMIT).await;
        assert!(matches!(written, Ok(Response::Batch(_))), "{written:?}");
    }

    /// Makes `writes` sequential writes while `readers` clients keep taking snapshots. Returns the duration of the
    /// writes and the number of snapshots.
    pub async fn write_during_snapshots(&mut self, writes: u32, readers: usize) -> (Duration, u32) {
        let runtime = self.0.runtime.clone();
        let (is_over, taken) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0)));
        for _ in 0..readers {
            let (mut link, runtime) = (self.0.another_link().await, runtime.clone());
            let (is_over, taken) = (is_over.clone(), taken.clone());
            self.0.runtime.spawn(TaskClass::Foreground, "snapshots", async move {
                while !is_over.get() {
                    taken.set(taken.get() + u32::from(snapshot(&runtime, &mut link).await));
                }
            });
        }
        let began = runtime.now();
        for _ in 0..writes {
            assert!(
                self.0.try_put("b", Bytes::from_static(b"value")).await,
                "the write waits for the snapshots and succeeds"
            );
        }
        is_over.set(true);
        (runtime.now().since(began), taken.get())
    }

    /// Releases a scan, which need not exist, and returns the number of items in the reply.
    pub async fn items_on_release(&mut self, scan_id: u64, consistency: v1::Consistency) -> usize {
        let consistency = consistency as i32;
        let scan = v1::Scan { shard: SHARD, scan_id, release: true, consistency, ..v1::Scan::default() };
        match self.0.link.call(&self.0.runtime, &Request::Scan(scan), LIMIT).await {
            Ok(Response::Scan(reply)) => reply.items.len(),
            other => panic!("{other:?}"),
        }
    }

    /// Takes a snapshot. Returns `None` if the node is at its limit of views.
    pub async fn begin(&mut self) -> Option<OpenScan> {
        let take_snapshot = Request::Moment(v1::Moment { shard: SHARD, ..Default::default() });
        match self.0.link.call(&self.0.runtime, &take_snapshot, LIMIT).await {
            Ok(Response::Moment(reply)) => {
                Some(OpenScan { scan_id: reply.scan_id, applied_index: reply.applied_index[0] })
            }
            Err(Attempt::Refused(error)) if error.code == ErrorCode::Overloaded => None,
            other => panic!("no snapshot: {other:?}"),
        }
    }

    /// Reads a page, and returns whether the snapshot's view is still pinned.
    pub async fn is_held(&mut self, OpenScan { scan_id, applied_index }: OpenScan) -> bool {
        let page = v1::Scan {
            shard: SHARD,
            items_max: 1,
            scan_id,
            applied_index,
            of_moment: true,
            ..Default::default()
        };
        match self.0.link.call(&self.0.runtime, &Request::Scan(page), LIMIT).await {
            Ok(Response::Scan(_)) => true,
            Err(Attempt::Refused(error)) if error.code == ErrorCode::SnapshotEnded => false,
            other => panic!("no page: {other:?}"),
        }
    }
}
