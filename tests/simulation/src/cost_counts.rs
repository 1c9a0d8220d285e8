//! Counts the messages and log entries of the stages of [`crate::cost`]. Unlike instructions, these counts need no
//! profiler and do not depend on the compiler.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use krita_node::events;
use krita_runtime::Runtime;
use krita_runtime::sim::{Endpoint, HostId, Socket, Tap};
use krita_tests::stage::Stage;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::background::sum_of_metric;
use crate::client::node_status;
use crate::cluster::CLUSTER_NAME;
use crate::cost::run_between;

/// What all nodes did for one call of a stage, on average.
#[derive(Clone, Copy, Debug)]
pub struct Counts {
    /// The entries that data shards committed.
    pub log_entries: f64,
    /// The Raft messages that were sent, including heartbeats.
    pub raft_messages: f64,
    /// The writes to sockets between nodes. Each is a system call, and causes another on the receiver.
    pub sends: f64,
    /// The steps that waited for a log write before they were replicated.
    pub held_steps: f64,
    /// The steps that joined the log entry of another.
    pub joined_steps: f64,
}

/// Runs the stages, and returns the counts of each.
pub fn count(stages: &[Stage]) -> Vec<Counts> {
    let (held, joined) = (Counter::default(), Counter::default());
    let named = |name: &'static str| filter_fn(move |event| event.name() == name);
    let counting = tracing_subscriber::registry()
        .with(held.clone().with_filter(named(events::APPENDS_HELD)))
        .with(joined.clone().with_filter(named(events::ENTRY_SHARED)));
    let (mut totals, sends) = (Vec::new(), Rc::<Cell<u64>>::default());
    tracing::subscriber::with_default(counting, || {
        run_between(stages, |simulation, host, addresses| {
            simulation.network().set_tap(Rc::new(Sends { clients: host, count: sends.clone() }));
            let addresses = addresses.to_vec();
            let (entries, messages) =
                simulation.block_on(host, |runtime| entries_and_messages(runtime, addresses));
            totals.push([entries, messages, sends.get(), held.get(), joined.get()]);
        });
    });
    let counts = totals.chunks(2).zip(stages).map(|(pair, stage)| {
        let calls = (stage.clients * stage.calls_each) as f64;
        let [log_entries, raft_messages, sends, held_steps, joined_steps] =
            std::array::from_fn(|count| (pair[1][count] - pair[0][count]) as f64 / calls);
        Counts { log_entries, raft_messages, sends, held_steps, joined_steps }
    });
    counts.collect()
}

pub(crate) async fn entries_and_messages(runtime: Runtime, addresses: Vec<String>) -> (u64, u64) {
    let messages = sum_of_metric(&runtime, &addresses, "krita_raft_messages_total{direction=\"sent\"").await;
    let mut entries = 0;
    for address in &addresses {
        let status = node_status(&runtime, CLUSTER_NAME, address, &mut None, Duration::from_secs(1)).await;
        let shards = status.expect("every member responds").shards.into_iter();
        let led = shards.filter(|shard| shard.shard != 0 && shard.role == "leader");
        entries += led.map(|shard| shard.commit_index).sum::<u64>();
    }
    (entries, messages)
}

/// Counts the writes to sockets between nodes.
struct Sends {
    clients: HostId,
    count: Rc<Cell<u64>>,
}

impl Tap for Sends {
    fn on_write(&self, socket: Socket, _: &[u8]) {
        if socket.local.host != self.clients && socket.remote.host != self.clients {
            self.count.update(|count| count + 1);
        }
    }

    fn on_mesh_message(&self, _: Endpoint) {}
}

/// Counts log events.
#[derive(Clone, Default)]
pub(crate) struct Counter(Arc<AtomicU64>);

impl Counter {
    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl<S: Subscriber> Layer<S> for Counter {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}
