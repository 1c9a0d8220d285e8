//! Receives the seeds of new shards on one core. `krita_node_cluster::transfer` describes the design.
//!
//! The chunks are written as runs while the replica keeps leading its empty shard. After the last, it steps down and
//! installs them as a Raft snapshot that follows its whole log. No entry leads to that state, which is safe because
//! no other replica has ever had a part of the log: each later one must start from a snapshot.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use krita_engine::{CheckpointMeta, Installer, LogError};
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::transfer::TransferId;
use krita_node_telemetry::events;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, Position, SnapshotMeta, Term};
use krita_runtime::{Instant, Runtime};

use crate::handles::ReplicaSet;
use crate::replica::install::SnapshotOffer;
use crate::replica::shard_machine::ShardMachine;
use crate::replica::{Replica, raft_time};
use crate::replication::snapshot_receiver::{SnapshotReceiver, item_from_wire};

/// A partial seed is deleted after this long without a chunk.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A seed starts at most this often. If the source's leader keeps changing, only imports make progress.
const STARTS_MAX: u32 = 4;
/// How often, and how many times, a replica is checked until it has processed the end of its leadership.
const STEP_DOWN_POLL: Duration = Duration::from_millis(1);
const STEP_DOWN_POLLS_MAX: u32 = 5_000;

/// Holds at most one partial seed for each shard.
pub struct SeedReceiver {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    snapshots: Rc<SnapshotReceiver>,
    /// A seed is absent while one of its chunks is being written.
    partial: RefCell<BTreeMap<ShardNumber, Partial>>,
}

struct Partial {
    installer: Installer,
    transfer: TransferId,
    /// The attempt and the sequence of the last chunk.
    last: (u64, u64),
    starts: u32,
    active_at: Instant,
}

impl SeedReceiver {
    pub fn new(runtime: Runtime, replicas: Rc<ReplicaSet>, snapshots: Rc<SnapshotReceiver>) -> Self {
        Self { runtime, replicas, snapshots, partial: RefCell::default() }
    }

    /// Writes a chunk; repeating the previous one is harmless. After the last, the seed is durable. A chunk is ignored
    /// if the shard's state accepts no seed, which the sender sees in the shard's report.
    pub fn receive(
        &self,
        shard: ShardNumber,
        mut chunk: v1::SeedChunk,
    ) -> LocalBoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let (transfer, last) = (TransferId(chunk.transfer), (chunk.attempt, chunk.sequence));
            let is_repeated = self.partial.borrow().get(&shard).is_some_and(|partial| partial.last == last);
            if is_repeated || !self.accepts(shard, transfer) {
                return Ok(());
            }
            let starts =
                self.partial.borrow().get(&shard).map_or(0, |it| it.starts) + u32::from(chunk.sequence == 0);
            if starts > STARTS_MAX {
                return Err(Failure::invalid("the seed has been interrupted too often"));
            }
            let mut installer = self.installer_for(shard, &chunk).await?;
            installer.add(chunk.items.drain(..).map(item_from_wire).collect()).await.map_err(unwritable)?;
            if !chunk.machine.is_empty() {
                return self.install(shard, installer, &chunk).await;
            }
            let partial = Partial { installer, transfer, last, starts, active_at: self.runtime.now() };
            self.partial.borrow_mut().insert(shard, partial);
            Ok(())
        })
    }

    /// Deletes the partial seeds that will not be completed.
    pub fn expire(&self) {
        self.partial.borrow_mut().retain(|shard, partial| {
            self.runtime.now().since(partial.active_at) < IDLE_MAX && self.accepts(*shard, partial.transfer)
        });
    }

    fn accepts(&self, shard: ShardNumber, transfer: TransferId) -> bool {
        let accepts = |machine: &Machine| machine.ownership().accepts_seed(transfer);
        self.replicas.inspect(shard, |replica| replica.machine().data().is_some_and(accepts)) == Some(true)
    }

    async fn installer_for(&self, shard: ShardNumber, chunk: &v1::SeedChunk) -> Result<Installer, Failure> {
        let alone = self.replicas.inspect(shard, |replica| {
            is_alone(replica).then(|| (replica.store().clone(), replica.engine_shard(), replica.id()))
        });
        let (store, engine_shard, id) = alone.flatten().ok_or_else(refused)?;
        let Some(previous) = chunk.sequence.checked_sub(1) else {
            return store
                .snapshot_installer(engine_shard, krita_engine::ReplicaId(id.0))
                .await
                .map_err(unwritable);
        };
        let mut partial = self.partial.borrow_mut();
        let continued =
            partial.extract_if(shard..=shard, |_, it| it.last == (chunk.attempt, previous)).next();
        continued
            .map(|(_, it)| it.installer)
            .ok_or_else(|| Failure::invalid("the seed's chunk is out of order"))
    }

    async fn install(
        &self,
        shard: ShardNumber,
        installer: Installer,
        last: &v1::SeedChunk,
    ) -> Result<(), Failure> {
        let seed = Machine::decode(&last.machine).map_err(|error| Failure::invalid(error.to_string()))?;
        let begun =
            self.replicas.with_replica(shard, |replica| begin_install(replica, &seed, self.runtime.now()));
        let meta = begun.flatten().ok_or_else(refused)?;
        for _ in 0..STEP_DOWN_POLLS_MAX {
            if self.replicas.inspect(shard, Replica::is_leader) != Some(true) {
                break;
            }
            self.runtime.sleep(STEP_DOWN_POLL).await;
        }
        // Nothing is applied between this step and the replacement, so only unacknowledged entries are dropped.
        let seeded = self.replicas.inspect(shard, |replica| {
            let machine = replica.machine().data().filter(|_| !replica.is_leader() && is_alone(replica))?;
            Some((machine.seeded(TransferId(last.transfer), seed, &last.cursor)?, replica.log.generation()))
        });
        let Some((machine, generation)) = seeded.flatten() else {
            self.snapshots.abort_install(shard);
            return Err(refused());
        };
        let checkpoint = CheckpointMeta {
            applied: krita_engine::Index(meta.position.index.0),
            term: krita_engine::Term(meta.position.term.0),
            configuration: meta.membership.encode().into(),
            machine: machine.encode(),
            generation,
        };
        self.snapshots.replace_state(shard, installer, meta, checkpoint, ShardMachine::Keys(machine)).await?;
        tracing::debug!(name: events::SEED_INSTALLED, shard = shard.0, "installed the seed of a new shard");
        // If this fails, the election timeout starts the campaign.
        let _ = self
            .replicas
            .with_replica(shard, |replica| replica.raft_mut().campaign(raft_time(self.runtime.now())));
        Ok(())
    }
}

/// Whether the replica is intact, and has always been its group's only member.
fn is_alone(replica: &Replica) -> bool {
    let (membership, lifecycle) = (replica.raft().membership(), replica.lifecycle());
    membership.set_by == Position::default()
        && membership.configuration.members().into_iter().eq([replica.id()])
        && lifecycle.may_apply()
        && !lifecycle.is_suspect()
}

/// Freezes the replica's log, and returns the snapshot's position: after that log and after the source's.
fn begin_install(replica: &mut Replica, seed: &Machine, now: Instant) -> Option<SnapshotMeta> {
    if !is_alone(replica) {
        return None;
    }
    let (raft, now) = (replica.raft(), raft_time(now));
    let index = raft.last_index().max(Index(seed.applied_index())).next();
    let position = Position { index, term: Term(raft.term().0 + 1) };
    let meta = SnapshotMeta { position, membership: raft.membership().clone() };
    replica.raft_mut().step_down(now);
    (replica.begin_install(now, replica.id(), &meta) == SnapshotOffer::Accepted).then_some(meta)
}

fn refused() -> Failure {
    Failure::invalid("only the sole replica of an empty shard can install a seed")
}

fn unwritable(error: LogError) -> Failure {
    Failure::invalid(format!("cannot write the seed: {error}"))
}
