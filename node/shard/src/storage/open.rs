//! Opens the logs of one core and restores the replicas that they contain.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use krita_engine::{Budgets, CheckpointMeta, LogId, NewShard, RecoveredShard, ShardId, Store};
use krita_net::{Lane, Pool};
use krita_node_config::Config;
use krita_node_failure::NodeFailure;
use krita_node_limits::by_shard::ByShard;
use krita_node_machine::command;
use krita_node_metadata::{META_SHARD, shard_of};
use krita_node_request::raft_wire;
use krita_node_request::topology::cluster::{Cluster, META_LOG};
use krita_node_request::{LocalNode, RunningConfig};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{
    Configuration, EntryKind, HardState, Index, Membership, Position, Raft, ReplicaId, Restored, Term,
    TermRun, Timing,
};
use krita_runtime::Runtime;

use crate::handles::log_writer::{LogWriter, OpenedLog};
use crate::handles::{LogClock, Serving};
use crate::peers::Peers;
use crate::replica::expiry::{LeaseTracker, PostponedReads};
use crate::replica::owned::Owned;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::source::{Counters, ReadSource};
use crate::replica::suspect::{SuspectMark, is_for_read_error};
use crate::replica::views::Views;
use crate::replica::{Replica, ReplicaParts, raft_time};
use crate::storage::lost_logs;
use crate::storage::ownership::{self, meta_marker};

/// The engine options for a log of this node.
pub(crate) fn log_options(config: &Config, log: u16, logs_total: u16) -> krita_engine::Options {
    let mut options = krita_engine::Options::new(log_directory(config, log), LogId(log));
    options.segment_bytes = u32::try_from(config.segment_bytes).expect("bounded by the configuration");
    let budgets = log_budgets(config, logs_total);
    options.value_cache_bytes = budgets.value_cache;
    options.memtable_bytes = budgets.memtable;
    options.block_cache_bytes = budgets.block_cache;
    options.filter_bytes = share(config.filter_bytes, logs_total);
    options.reserve_bytes = config.disk_reserve_bytes;
    options.regions_of = Some(regions_of);
    options.is_client_write = |kind, payload| {
        raft_wire::kind_of(kind.into()) == Some(EntryKind::Command) && command::has_operations(payload)
    };
    options.decode_predicate = krita_node_machine::ownership::decode_predicate;
    options.prefix_of = Some(krita_node_machine::spaces::probed_prefix);
    options.checkpoint_after_bytes = config.checkpoint_after_bytes;
    options.inline_value_bytes =
        usize::try_from(config.inline_value_bytes).expect("bounded by the configuration");
    // A small disk has small segments, and little space for merges.
    options.run_file_bytes =
        config.run_file_bytes.unwrap_or(options.run_file_bytes.min(config.segment_bytes / 2));
    // Small segments need small batches, and a batch must hold two chunks and a block.
    options.batch_bytes_max = options.batch_bytes_max.min(options.segment_bytes / 4);
    options.chunk_bytes = options.chunk_bytes.min(options.batch_bytes_max / 4);
    options
}

/// A log's share of the reloadable memory budgets.
pub fn log_budgets(config: &Config, logs_total: u16) -> Budgets {
    Budgets {
        value_cache: share(config.value_cache_bytes, logs_total),
        block_cache: share(config.block_cache_bytes, logs_total),
        memtable: share(config.memtable_bytes, logs_total),
    }
}

/// Divides a budget into equal parts.
pub fn share(bytes: u64, parts: u16) -> usize {
    usize::try_from(bytes / u64::from(parts.max(1))).unwrap_or(usize::MAX)
}

/// Locates the values of the puts in an entry, for the engine's compaction.
fn regions_of(kind: u8, payload: &[u8]) -> Vec<krita_engine::KeyRegion> {
    match raft_wire::kind_of(u32::from(kind)) {
        Some(EntryKind::Command) => command::regions_of(payload),
        Some(EntryKind::TermStart | EntryKind::Configuration) | None => Vec::new(),
    }
}

pub(crate) fn log_directory(config: &Config, log: u16) -> PathBuf {
    config.data_directory.join(format!("log-{log:03}"))
}

/// A shard of a log that was opened.
pub struct Opened {
    pub shard: RecoveredShard,
    /// True if this process created the replica, so it has never sent a message.
    pub is_new: bool,
}

/// Opens the logs of one core and builds its replicas.
pub struct ReplicaOpener {
    runtime: Runtime,
    node: Rc<LocalNode>,
    running: Rc<RunningConfig>,
    peers: Rc<Peers>,
    counters: Rc<Counters>,
    views: Rc<Views>,
    /// Limits the memory of values that all replicas of the core read for responses.
    reading: Pool,
    clock: Rc<LogClock>,
    postponed: Rc<PostponedReads>,
}

impl ReplicaOpener {
    pub fn new(
        runtime: Runtime,
        node: Rc<LocalNode>,
        running: Rc<RunningConfig>,
        peers: Rc<Peers>,
        counters: Rc<Counters>,
        views: Rc<Views>,
        clock: Rc<LogClock>,
    ) -> Self {
        let (reading, postponed) = (peers.budget().pool(Lane::Reads), Rc::default());
        Self { runtime, node, running, peers, counters, views, reading, clock, postponed }
    }

    /// Where the replicas put reads that must wait because a key is expiring.
    pub fn postponed_reads(&self) -> Rc<PostponedReads> {
        self.postponed.clone()
    }

    /// Opens all logs that this core owns and restores their replicas. `timing` returns the current Raft timeouts,
    /// which can change meanwhile. `can_rebuild` returns whether other nodes can rebuild all replicas of a log.
    /// Returns `None` if the node is asked to stop while a log is unreadable.
    pub async fn open_logs(
        &self,
        cluster: Arc<Cluster>,
        timing: impl Fn() -> Timing,
        can_rebuild: impl AsyncFn(u16) -> bool,
    ) -> Result<Option<Serving>, NodeFailure> {
        let here = self.runtime.core();
        let mut logs = Vec::new();
        let mut replicas = ByShard::default();
        for log in (0..cluster.logs_total).filter(|log| cluster.core_of_log(*log) == here) {
            let Some((opened, shards)) = self.open_log(&cluster, log, &can_rebuild).await? else {
                return Ok(None);
            };
            for shard in shards {
                let changes = read_membership_changes(&opened.store, &shard.shard).await?;
                let replica = self.restore(&cluster, &opened.store, logs.len(), shard, changes, timing())?;
                replicas.insert(replica.shard(), replica);
            }
            logs.push(LogWriter::new(opened));
        }
        let notes = cluster.noted.of(|shard| cluster.core_of(shard) == Some(here));
        Ok(Some(Serving {
            cluster,
            logs,
            replicas,
            retained: ByShard::default(),
            notes,
            departed: BTreeMap::new(),
            created: BTreeSet::new(),
        }))
    }

    /// Opens one log, creates the shards that it should own but lacks, and removes those that it does not own.
    async fn open_log(
        &self,
        cluster: &Cluster,
        log: u16,
        can_rebuild: &impl AsyncFn(u16) -> bool,
    ) -> Result<Option<(OpenedLog, Vec<Opened>)>, NodeFailure> {
        let (config, stop) = (self.node.config(), &self.node.input().stop);
        let opened = lost_logs::open(&self.runtime, config, cluster, log, stop, can_rebuild).await?;
        let Some((store, recovered, is_set_aside)) = opened else { return Ok(None) };
        let found = store.mark_at_open();
        let mut owned = BTreeMap::new();
        for shard in recovered {
            let number = ShardNumber(shard.shard.0);
            let is_held = cluster.noted.held(number) == Some(ReplicaId(shard.replica.0));
            if cluster.log_of(number) == Some(log) && is_held {
                owned.insert(number, Opened { shard, is_new: false });
            } else {
                // The shard moved to another log, or its replica was removed, or its creation was interrupted before it
                // sent any message.
                tracing::info!(
                    log,
                    shard = number.0,
                    "deleting a leftover replica that was moved or removed"
                );
                store.remove_shard(shard.shard).await.map_err(|error| failure(log, &error))?;
            }
        }
        let missing: Vec<ShardNumber> =
            cluster.shards_of(log).filter(|shard| !owned.contains_key(shard)).collect();
        let marker = ownership::marker(config, log);
        let is_marked = ownership::exists(&self.runtime, &marker).await;
        let gains_meta = log == META_LOG && !ownership::exists(&self.runtime, &meta_marker(config)).await;
        let lacks_shards = missing.iter().any(|shard| *shard != META_SHARD || !gains_meta);
        if !missing.is_empty() {
            if is_marked && lacks_shards {
                let reason = lost_logs::missing_reason(log, &missing);
                lost_logs::fail_if_only_copy(cluster, log, &reason)?;
                tracing::error!(
                    log,
                    missing = krita_node_telemetry::log_fields::listed(missing.iter().map(|shard| shard.0)),
                    "{reason}; the replicas will be rebuilt from their leaders"
                );
                lost_logs::write_suspect_file(&self.runtime, config, log, &reason).await?;
            }
            self.create_shards(cluster, log, &store, missing, &mut owned).await?;
        }
        if !is_marked {
            // Write the marker even if no shard was missing: an earlier process may have crashed after it created the
            // shards.
            ownership::mark_created(&self.runtime, &marker).await?;
        }
        if gains_meta {
            ownership::mark_created(&self.runtime, &meta_marker(config)).await?;
        }
        let shards = owned.values_mut().map(|opened| &mut opened.shard);
        lost_logs::apply_suspect_file(&self.runtime, config, log, &store, shards).await?;
        let was_replaced = is_set_aside || (is_marked && lacks_shards);
        Ok(Some((OpenedLog { store, number: log, found, was_replaced }, owned.into_values().collect())))
    }

    /// Creates the shards of a new log, or shards that were lost. For lost shards the caller must first record the loss
    /// durably: a replica that has lost acknowledged entries must not vote.
    async fn create_shards(
        &self,
        cluster: &Cluster,
        log: u16,
        store: &Store,
        missing: Vec<ShardNumber>,
        owned: &mut BTreeMap<ShardNumber, Opened>,
    ) -> Result<(), NodeFailure> {
        let held = missing.iter().filter_map(|shard| cluster.noted.held(*shard));
        let fresh: Vec<NewShard> = held
            .filter_map(|replica| new_shard(cluster, replica, &first_membership(cluster, replica)))
            .collect();
        for shard in &fresh {
            owned.insert(ShardNumber(shard.shard.0), Opened { shard: recovered_fresh(shard), is_new: true });
        }
        store.create_shards(fresh).await.map_err(|error| failure(log, &error))
    }

    /// Builds the replica of an opened shard. `log` is the position of its log among those of this core.
    pub fn restore(
        &self,
        cluster: &Cluster,
        store: &Store,
        log: usize,
        opened: Opened,
        memberships_after_applied: Vec<Membership>,
        timing: Timing,
    ) -> Result<Replica, NodeFailure> {
        let Opened { shard: recovered, is_new } = opened;
        let shard = ShardNumber(recovered.shard.0);
        let bad = |what: &str| NodeFailure(format!("the checkpoint of shard {shard} has no valid {what}"));
        let mark = recovered.suspect.as_deref();
        let mark = mark.map(|reason| SuspectMark::restored(reason, recovered.is_state_corrupt));
        let membership = Membership::decode(&recovered.checkpoint.configuration);
        let newest = memberships_after_applied.last().or(membership.as_ref());
        let is_alone = newest.is_none_or(|it| it.configuration.is_sole_voter(ReplicaId(recovered.replica.0)));
        // A sole voter must not lead without its state, because no other replica can take over.
        let unopened = || {
            SuspectMark::new(
                krita_raft::Suspicion::NeedsSnapshot,
                "a file of its checkpoint is corrupt or missing",
            )
        };
        let mark = mark.or_else(|| (recovered.is_state_corrupt && is_alone).then(unopened));
        let has_only_log = recovered.is_state_corrupt && mark.is_none();
        // The state of a quarantined replica is allowed to be corrupt, because a snapshot will replace it.
        let is_quarantined = mark.as_ref().is_some_and(SuspectMark::is_quarantined);
        let machine = ShardMachine::decode(shard, &recovered.checkpoint.machine);
        let is_intact = !recovered.is_state_corrupt && membership.is_some() && machine.is_ok();
        let membership = match membership {
            Some(membership) => membership,
            None if is_quarantined => first_membership(cluster, ReplicaId(recovered.replica.0)),
            None => return Err(bad("membership")),
        };
        let machine = match machine {
            Ok(machine) => machine,
            Err(_) if is_quarantined || has_only_log => ShardMachine::first(cluster, shard),
            Err(_) => return Err(bad("state machine")),
        };
        let config = raft_config(ReplicaId(recovered.replica.0), timing, self.runtime.random_u64());
        let applied = Index(recovered.checkpoint.applied.0);
        let applied_term = Term(recovered.checkpoint.term.0);
        let restored = Restored {
            hard_state: HardState {
                term: Term(recovered.hard_state.term.0),
                vote: recovered.hard_state.vote.map(ReplicaId),
                commit: Index(recovered.hard_state.commit.0),
            },
            membership,
            memberships_after_applied,
            log_start: Position { index: applied, term: applied_term },
            terms: recovered
                .terms
                .iter()
                .map(|(first, term)| TermRun { first: Index(first.0), term: Term(term.0) })
                .collect(),
            last: Index(recovered.last_index.0),
            applied,
            // An empty hard state does not prove that no promise was made: a follower acknowledges a heartbeat, which
            // extends the leader's lease, before the heartbeat's term is durable.
            promised_before: (!is_new).then(|| self.running.promised()),
            suspect: mark.as_ref().map(SuspectMark::suspicion),
        };
        let mut raft = Raft::new(config, restored, raft_time(self.runtime.now()))
            .map_err(|error| NodeFailure(format!("cannot start shard {shard}: {error}")))?;
        if is_intact && recovered.suspect.as_deref().is_some_and(is_for_read_error) {
            raft.begin_survey();
        }
        let machine_version = machine.version().into();
        let owned = Owned::new(shard, cluster.slice_count(), machine.data().map(|data| data.ownership()));
        let leases = RefCell::new(LeaseTracker::new(machine.data(), self.runtime.now()));
        let mut replica = Replica::new(ReplicaParts {
            shard,
            log,
            raft,
            machine,
            source: ReadSource {
                runtime: self.runtime.clone(),
                store: store.clone(),
                shard: recovered.shard,
                peers: self.peers.clone(),
                others: RefCell::default(),
                counters: self.counters.clone(),
                views: self.views.clone(),
                reading: self.reading.clone(),
                machine_version,
                owned,
                clock: self.clock.shared(),
                leases,
                postponed: self.postponed.clone(),
                load: Default::default(),
            },
            now: self.runtime.now(),
            served_by: v1::ServedBy {
                shard: shard.0,
                node_number: cluster.node_number,
                core: u32::from(self.runtime.core().0),
                epoch: cluster.epoch(),
                shard_number: shard.0,
            },
            applied,
            applied_term,
            generation: recovered.checkpoint.generation,
            suspect_mark: mark,
            shard_count: cluster.slice_count(),
        });
        replica.lifecycle_mut().has_only_log = has_only_log;
        Ok(replica)
    }
}

/// Reads the membership changes that follow a shard's checkpoint, without reading the other log entries.
async fn read_membership_changes(
    store: &Store,
    recovered: &RecoveredShard,
) -> Result<Vec<Membership>, NodeFailure> {
    let mut memberships = Vec::new();
    if recovered.is_state_corrupt && recovered.suspect.is_some() {
        // A snapshot replaces the log, including its membership changes.
        return Ok(memberships);
    }
    let kind = raft_wire::kind_number(EntryKind::Configuration);
    let indexes = store.entries_of_kind(recovered.shard, kind);
    for index in indexes.into_iter().filter(|index| *index > recovered.checkpoint.applied) {
        let bad = |what: &str| {
            NodeFailure(format!(
                "cannot load the membership change in entry {} of shard {}: {what}",
                index.0, recovered.shard.0
            ))
        };
        let entries = store.read_entries(recovered.shard, index, index, 0).await;
        let entries = entries.map_err(|error| bad(&error.to_string()))?;
        let entry = entries.first().ok_or_else(|| bad("the entry is missing"))?;
        let configuration =
            Configuration::decode(&entry.payload).ok_or_else(|| bad("the entry is malformed"))?;
        let set_by = Position { index: Index(index.0), term: Term(entry.term.0) };
        memberships.push(Membership { configuration, set_by });
    }
    Ok(memberships)
}

fn failure(log: u16, error: &krita_engine::LogError) -> NodeFailure {
    NodeFailure(format!("log {log}: {error}"))
}

/// The initial state of a replica; `None` if there is no such shard.
pub(crate) fn new_shard(cluster: &Cluster, replica: ReplicaId, members: &Membership) -> Option<NewShard> {
    let shard = shard_of(replica).0;
    cluster.log_of(ShardNumber(shard))?;
    Some(NewShard {
        shard: ShardId(shard),
        replica: krita_engine::ReplicaId(replica.0),
        meta: CheckpointMeta {
            configuration: members.encode().into(),
            machine: ShardMachine::first(cluster, ShardNumber(shard)).encode(),
            generation: 1,
            ..CheckpointMeta::default()
        },
        hard_state: krita_engine::HardState::default(),
    })
}

/// The initial membership: complete for a founding replica, and empty for any other. It is empty even for the first
/// replica of a split's target, because a lost first replica must not be recreated as the only voter.
fn first_membership(cluster: &Cluster, replica: ReplicaId) -> Membership {
    let founders = cluster.first_configuration(shard_of(replica));
    match founders.filter(|founders| founders.is_member(replica)) {
        Some(founders) => Membership::first(founders),
        None => Membership::default(),
    }
}

/// A new shard, as recovery would return it.
pub(crate) fn recovered_fresh(shard: &NewShard) -> RecoveredShard {
    RecoveredShard {
        shard: shard.shard,
        replica: shard.replica,
        hard_state: shard.hard_state,
        checkpoint: shard.meta.clone(),
        terms: Vec::new(),
        last_index: shard.meta.applied,
        suspect: None,
        is_state_corrupt: false,
    }
}

fn raft_config(id: ReplicaId, timing: Timing, random: u64) -> krita_raft::Config {
    let config = krita_raft::Config::new(id).with_timing(timing);
    krita_raft::Config { jitter_seed: random, boot: random, ..config }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handles::testing::{self, TestContext};

    /// Closes the log, as the end of a process does.
    async fn close(context: &TestContext) {
        let store = context.store();
        context.replicas.serving_mut().take();
        store.close().await;
    }

    fn suspect_shards(context: &TestContext) -> Vec<u32> {
        let is_suspect = |shard: &u32| {
            context
                .replicas
                .inspect(ShardNumber(*shard), |replica| replica.lifecycle().suspect_mark().is_some())
        };
        (0..3).filter(|shard| is_suspect(shard).expect("the replica exists")).collect()
    }

    #[test]
    fn replicas_are_trusted_at_the_first_start_and_after_a_restart() {
        testing::run(async |context| {
            context.serve(3).await;
            assert_eq!(suspect_shards(&context), [0; 0]);
            close(&context).await;
            context.serve(3).await;
            assert_eq!(suspect_shards(&context), [0; 0]);
        });
    }

    #[test]
    fn a_replica_that_is_missing_from_its_log_is_recreated_as_suspect() {
        testing::run(async |context| {
            context.serve(3).await;
            context.store().remove_shard(ShardId(2)).await.expect("the disk works");
            close(&context).await;
            context.serve(3).await;
            assert!(suspect_shards(&context).contains(&2));
        });
    }
}
