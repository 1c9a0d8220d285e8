//! Scans that compete with many transactions, so that some key of the scanned range is always locked.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::TaskClass;
use krita_tests::data::key_on;
use kritaclient::protocol::message::Request;

use super::single_node::LIMIT;
use super::wrong_clock::{SHARDS, SingleNode, transact};

/// The number of clients that make payments back to back, each between its own accounts.
const PAYERS: u32 = 64;

const SCANS: u32 = 10;

/// How long a scan may take.
const TAKES_MAX: Duration = Duration::from_secs(1);

/// Scans a shard repeatedly while payments lock its keys.
///
/// # Panics
/// If a scan takes too long, or the payments stop.
pub fn scans_are_not_starved(seed: u64) {
    let cluster = SingleNode::begin(seed, 0);
    cluster.run_script(|mut node, runtime| async move {
        let (is_over, paid) = (Rc::new(Cell::new(false)), Rc::new(Cell::new(0_u32)));
        for payer in 0..PAYERS {
            let (mut link, runtime) = (node.another_link().await, runtime.clone());
            let (is_over, paid) = (is_over.clone(), paid.clone());
            let put = move |shard| {
                let key = key_on(&format!("payer{payer}"), shard, SHARDS, 0);
                Wire::Put(v1::OperationPut { key, value: Bytes::from_static(b"1"), condition: None })
            };
            node.runtime.spawn(TaskClass::Foreground, "payments", async move {
                while !is_over.get() {
                    let payment = link.call(&runtime, &transact(2, [put(2), put(1)]), LIMIT).await;
                    paid.set(paid.get() + u32::from(payment.is_ok()));
                }
            });
        }
        runtime.sleep(TAKES_MAX).await;
        let before = paid.get();
        for _ in 0..SCANS {
            let began = runtime.now();
            let scan = Request::Scan(v1::Scan { shard: 1, ..v1::Scan::default() });
            let scanned = node.link.call(&runtime, &scan, LIMIT).await;
            let took = runtime.now().since(began);
            assert!(scanned.is_ok() && took < TAKES_MAX, "it took {took:?}: {scanned:?}");
        }
        assert!(paid.get() >= before + PAYERS, "only {} payments during {SCANS} scans", paid.get() - before);
        is_over.set(true);
    });
}
