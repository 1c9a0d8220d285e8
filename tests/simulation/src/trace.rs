//! Counts the events in the nodes' logs, such as elections, snapshots and conflicts. A replay of one seed also prints
//! the logs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use krita_node::events;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The events that have been logged so far. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct EventLog {
    inner: Arc<Mutex<Counts>>,
}

/// The number of entries on the pages that one sweep has skipped, by index id.
type Skipped = BTreeMap<u64, u64>;

#[derive(Default)]
struct Counts {
    /// How many times a replica became leader, by shard and term. More than once means two leaders.
    leads: BTreeMap<(u64, u64), u32>,
    snapshots_installed: u64,
    seeds_installed: u64,
    conflicts: u64,
    handoffs: u64,
    corruptions: u64,
    /// What the running sweeps have skipped, by shard and term.
    sweeping: BTreeMap<(u64, u64), Skipped>,
    /// The term of each shard's last complete sweep, and what that sweep skipped.
    swept: BTreeMap<u64, (u64, Skipped)>,
    /// The hashes of the entries that checkpoints could not check because of corrupt values, by shard and index.
    unchecked_entries: BTreeMap<(u64, u64), BTreeSet<u64>>,
    releases_of_held_adds: u64,
    /// How many times each replica was created empty. Creating it a second time would lose its votes and entries.
    opened: BTreeMap<u64, u32>,
    dropped: u64,
    missed_removals: u64,
    bundles: u64,
    claims_with_writes: u64,
    shared_claims: u64,
    merges_of_cores: u64,
    read_paths: crate::Counts,
}

/// Totals of [`EventLog`].
#[derive(Clone, Debug, Default)]
pub(crate) struct EventCounts {
    pub(crate) elections: u64,
    pub(crate) snapshots_installed: u64,
    pub(crate) seeds_installed: u64,
    pub(crate) conflicts: u64,
    pub(crate) handoffs: u64,
    pub(crate) corruptions: u64,
    pub(crate) opened: u64,
    pub(crate) dropped: u64,
    pub(crate) missed_removals: u64,
    pub(crate) bundles: u64,
    pub(crate) claims_with_writes: u64,
    pub(crate) shared_claims: u64,
    pub(crate) merges_of_cores: u64,
    /// Replicas that were created with an empty state more than once.
    pub(crate) opened_again: Vec<u64>,
    /// Shards and terms that had more than one leader.
    pub(crate) double_leaders: Vec<(u64, u64)>,
}

impl EventLog {
    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The entries of an index that the shard's last complete sweep or its checkpoints may have skipped because of
    /// corrupt values.
    pub(crate) fn unchecked_index_entries(&self, shard: u32, index: u64) -> u64 {
        let counts = self.lock();
        let swept = counts.swept.get(&shard.into()).and_then(|(_, skipped)| skipped.get(&index));
        swept.unwrap_or(&0)
            + counts.unchecked_entries.get(&(shard.into(), index)).map_or(0, |it| it.len() as u64)
    }

    /// The entries that wrote adds which had waited in escrow for another transaction.
    pub(crate) fn releases_of_held_adds(&self) -> u64 {
        self.lock().releases_of_held_adds
    }

    /// How often transactions have taken each path that avoids locks.
    pub(crate) fn read_paths(&self) -> crate::Counts {
        self.lock().read_paths.clone()
    }

    pub(crate) fn counts(&self) -> EventCounts {
        let counts = self.lock();
        EventCounts {
            elections: counts.leads.len() as u64,
            snapshots_installed: counts.snapshots_installed,
            seeds_installed: counts.seeds_installed,
            conflicts: counts.conflicts,
            handoffs: counts.handoffs,
            corruptions: counts.corruptions,
            opened: counts.opened.len() as u64,
            dropped: counts.dropped,
            missed_removals: counts.missed_removals,
            bundles: counts.bundles,
            claims_with_writes: counts.claims_with_writes,
            shared_claims: counts.shared_claims,
            merges_of_cores: counts.merges_of_cores,
            opened_again: counts.opened.iter().filter(|(_, times)| **times > 1).map(|(id, _)| *id).collect(),
            double_leaders: counts.leads.iter().filter(|(_, times)| **times > 1).map(|(at, _)| *at).collect(),
        }
    }
}

impl Counts {
    fn take(&mut self, name: &str, fields: &Fields) {
        match name {
            events::BECAME_LEADER => *self.leads.entry((fields.shard, fields.term)).or_default() += 1,
            events::SNAPSHOT_INSTALLED => self.snapshots_installed += 1,
            events::SEED_INSTALLED => self.seeds_installed += 1,
            events::LOG_TRUNCATED => self.conflicts += 1,
            events::LOGS_ADDED => self.handoffs += 1,
            events::CORRUPT_VALUE_READ => self.corruptions += 1,
            events::INDEX_PAGE_SKIPPED => {
                let skipped = self.sweeping.entry((fields.shard, fields.term)).or_default();
                *skipped.entry(fields.index).or_default() += fields.entries;
            }
            krita_engine::ENTRIES_UNCHECKED => {
                self.unchecked_entries.entry((fields.shard, fields.index)).or_default().insert(fields.hash);
            }
            events::INDEXES_SWEPT => {
                let skipped = self.sweeping.remove(&(fields.shard, fields.term)).unwrap_or_default();
                // A deposed leader may finish after its successor.
                if self.swept.get(&fields.shard).is_none_or(|(term, _)| *term <= fields.term) {
                    self.swept.insert(fields.shard, (fields.term, skipped));
                }
            }
            events::HELD_ADDS_RELEASED => self.releases_of_held_adds += 1,
            events::REPLICA_CREATED => *self.opened.entry(fields.replica).or_default() += 1,
            events::REPLICA_DELETED => self.dropped += 1,
            events::REMOVAL_MISSED => self.missed_removals += 1,
            events::BUNDLE_SENT => self.bundles += 1,
            events::BOUND_WITH_WRITE => self.claims_with_writes += 1,
            events::BINDINGS_SHARED => self.shared_claims += 1,
            events::READ_PROVED => self.read_paths.add("proved reads", 1),
            events::READ_FROM_SNAPSHOT => self.read_paths.add("reads from snapshots", 1),
            events::RANGES_CHECKED_IN_ONE_ENTRY => self.read_paths.add("range checks in one entry", 1),
            events::VIEW_BESIDE_ADDS => self.read_paths.add("views beside adds", 1),
            events::MATCHES_LISTED => self.read_paths.add("predicates", 1),
            events::CORES_MERGED => self.merges_of_cores += 1,
            _ => {}
        }
    }
}

/// The fields of an event that the counts need.
#[derive(Default)]
struct Fields {
    shard: u64,
    term: u64,
    replica: u64,
    index: u64,
    entries: u64,
    hash: u64,
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "shard" => self.shard = value,
            "term" => self.term = value,
            "replica" => self.replica = value,
            "index" => self.index = value,
            "entries" => self.entries = value,
            "hash" => self.hash = value,
            _ => {}
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}

struct Counter(EventLog);

impl<S: Subscriber> Layer<S> for Counter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        self.0.lock().take(event.metadata().name(), &fields);
    }
}

/// Runs `body`, and counts the events that the nodes log in it. `shown`: prints their logs, filtered by `RUST_LOG`,
/// with the host, core, task and time of each line.
pub(crate) fn listen<T>(event_log: &EventLog, shown: bool, body: impl FnOnce() -> T) -> T {
    // Elections and missed removals are logged at debug level.
    let debug = ["krita_node_shard::replica", "krita_node_shard::replication"]
        .map(|target| (target, LevelFilter::DEBUG));
    let trace = [
        "krita_engine::derived",
        "krita_node_shard::handles::bundler",
        "krita_node_features::query",
        "krita_node_features::transaction",
        "krita_node_features::writes",
        "krita_node_shard::replica::applying",
    ]
    .map(|target| (target, LevelFilter::TRACE));
    let wanted = Targets::new().with_default(LevelFilter::INFO).with_targets(debug).with_targets(trace);
    let wanted = wanted.with_target("krita_node_features::indexing", LevelFilter::DEBUG);
    let counter = Counter(event_log.clone()).with_filter(wanted);
    let counting = tracing_subscriber::registry().with(counter);
    if !shown {
        return tracing::subscriber::with_default(counting, body);
    }
    let wanted = std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
    // The simulator's span around each poll carries the host and the time.
    let filter = tracing_subscriber::EnvFilter::new(format!("{wanted},krita_runtime=trace"));
    let printer = tracing_subscriber::fmt::layer()
        .without_time()
        .with_ansi(false)
        .with_target(false)
        .with_writer(std::io::stderr)
        .with_filter(filter);
    tracing::subscriber::with_default(counting.with(printer), body)
}
