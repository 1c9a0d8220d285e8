//! Measures the cost of the operations that involve every shard. They run one at a time on an idle cluster.

use std::time::Duration;

use bytes::Bytes;
use krita_node::events;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::{SnapshotViews, page_in};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Layer, SubscriberExt};

use super::world::{SLICES, WRITE, World, address_of, owners};
use crate::background::sum_of_metric;
use crate::client::node_status;
use crate::cluster::CLUSTER_NAME;
use crate::cost_counts::Counter;
use crate::placement::slice_of;
use crate::scenario::client::{put, wrap};

/// The wait after an operation, in which its coordinator finishes it and discards its state.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The cost of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The number of the client's requests, plus those that a coordinator sends.
    pub requests: u64,
    /// The number of entries that the operation adds to the logs of all data shards. Each entry is replicated.
    pub log_entries: u64,
}

/// The costs of the operations that involve every shard.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// The baseline: the cost of an idle cluster over the same time.
    pub idle: Cost,
    /// Taking a snapshot, without reading or releasing it.
    pub snapshot: Cost,
    /// A transaction that checks a range and puts one key.
    pub range_check: Cost,
    /// A prefix scan with a limit of ten.
    pub scan: Cost,
}

pub(super) fn measure(world: &World) -> Costs {
    let state = world.state();
    let meter = Meter { world, addresses: state.members.iter().map(address_of).collect() };
    world.run_for(AFTERMATH);
    let (idle, ()) = meter.cost_of(|| {});

    let (snapshot, reply) = meter.cost_of(|| {
        world.call(CallKind::Read, 1, Request::Moment(v1::Moment { shard: 1, ..Default::default() }))
    });
    let Response::Moment(reply) = reply else { panic!("unexpected response: {reply:?}") };
    let views = SnapshotViews::new(&reply).expect("a snapshot covers the ring");
    for release in views.requests(HashRange::ALL, &v1::Scan { release: true, ..Default::default() }) {
        world.call(CallKind::Read, release.shard, Request::Scan(release));
    }

    let key = Bytes::from_static(b"checked");
    let empty = v1::OperationCheckRange { start: "none/".into(), end: "none0".into(), ..Default::default() };
    let operations = wrap([put(&key, key.clone(), None, None), Operation::CheckRange(empty)]);
    let shard = slice_of(&key, SLICES);
    let transact = Request::Transact(v1::Transact { shard, operations, ..Default::default() });
    let (range_check, _) = meter.cost_of(|| world.call(WRITE, shard, transact));

    let page = v1::Scan { start: "cold/".into(), end: "cold0".into(), items_max: 10, ..Default::default() };
    let (scan, ()) = meter.cost_of(|| {
        for page in owners(&state).into_iter().map(|(_, range)| page_in(range, SLICES, &page)) {
            world.call(CallKind::Read, page.shard, Request::Scan(page));
        }
    });
    Costs { idle, snapshot, range_check, scan }
}

struct Meter<'a> {
    world: &'a World,
    addresses: Vec<String>,
}

impl Meter<'_> {
    fn cost_of<T>(&self, operation: impl FnOnce() -> T) -> (Cost, T) {
        let (before, steps) = (self.totals(), Counter::default());
        let is_step = filter_fn(|event| {
            [events::TRANSACTION_STEP_SENT, events::CUT_REQUEST_SENT].contains(&event.name())
        });
        let counting = tracing_subscriber::registry().with(steps.clone().with_filter(is_step));
        let result = tracing::subscriber::with_default(counting, || {
            let result = operation();
            self.world.run_for(AFTERMATH);
            result
        });
        let after = self.totals();
        let requests = after.requests - before.requests + steps.get();
        (Cost { requests, log_entries: after.log_entries - before.log_entries }, result)
    }

    /// The data requests that all nodes have served, and the entries that all data shards have committed.
    fn totals(&self) -> Cost {
        let addresses = self.addresses.clone();
        self.world.simulation.block_on(self.world.client, move |runtime| async move {
            let mut log_entries = 0;
            for address in &addresses {
                let status = node_status(&runtime, CLUSTER_NAME, address, &mut None, AFTERMATH).await;
                let shards = status.expect("every member responds").shards.into_iter();
                let led = shards.filter(|shard| shard.shard != 0 && shard.role == "leader");
                log_entries += led.map(|shard| shard.commit_index).sum::<u64>();
            }
            Cost { requests: sum_of_metric(&runtime, &addresses, "krita_requests_total").await, log_entries }
        })
    }
}
