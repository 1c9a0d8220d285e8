//! Reads from disk what the replicas of one core no longer have in memory: log entries to apply or to send, and the
//! key versions that conditions need. Each read runs in its own task, so that other shards continue.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Corruption, ReadError, ShardId, Store};
use krita_net::{Lane, Reservation};
use krita_node_metadata::META_SHARD;
use krita_node_request::raft_wire;
use krita_node_request::raft_wire::Payload;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Entry, Index, LogLoad, Term};
use krita_runtime::{Runtime, TaskClass};

use crate::handles::ReplicaSet;
use crate::replica::damage::Stall;
use crate::replica::read_ahead::Wanted;
use crate::replica::{Replica, raft_time};
use crate::replication::read_errors::ReadErrors;

/// The most bytes of entries that are read at a time to be applied.
const LOAD_BYTES_MAX: usize = 1 << 20;

/// The pause after a transient read error.
const READ_RETRY: Duration = Duration::from_millis(200);

/// The pause before an entry that waits for a bad block is tried again.
const STALL_RETRY: Duration = Duration::from_millis(50);

/// Performs the reads, and reports those that fail to [`ReadErrors`].
pub struct LogReader {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    errors: Rc<ReadErrors>,
}

/// Why entries could not be read.
enum LoadError {
    /// The disk does not return what was written.
    Corrupt(Corruption),
    /// A newer release wrote the entries.
    Unsupported(String),
    /// The entries were compacted, or the error is transient.
    Unavailable,
}

impl LogReader {
    pub fn new(runtime: Runtime, replicas: Rc<ReplicaSet>, errors: Rc<ReadErrors>) -> Self {
        Self { runtime, replicas, errors }
    }

    /// Reads committed entries, and applies them.
    pub fn load_to_apply(self: &Rc<Self>, replica: &mut Replica, from: Index, through: Index) {
        replica.applier.pause();
        let (reader, store, shard) = (self.clone(), replica.store().clone(), replica.shard());
        let pool = replica.source().peers.budget().pool(Lane::LogReads);
        let bytes = entries_bytes(replica, from, through, LOAD_BYTES_MAX);
        self.runtime.spawn(TaskClass::Foreground, "load-to-apply", async move {
            // The cluster's metadata must not wait for the data shards.
            let mut memory = if shard == META_SHARD { None } else { Some(pool.take(bytes).await) };
            let entries =
                reader.read_entries(&store, shard, from, through, LOAD_BYTES_MAX, memory.as_mut()).await;
            reader.replicas.with_replica(shard, |replica| {
                replica.applier.resume();
                // A snapshot is replacing the log, or has done so. The replica asks again if it needs to.
                if !replica.lifecycle().has_valid_state() || replica.applied().next() != from {
                    return;
                }
                match entries {
                    Ok(entries) => {
                        if let Some(wanted) = replica.apply_entries(&entries) {
                            reader.fetch_to_apply(replica, wanted);
                        }
                    }
                    Err(LoadError::Corrupt(reason)) => {
                        if !reader.errors.report(replica, &reason) {
                            replica.stop(reason.to_string());
                        }
                    }
                    Err(LoadError::Unsupported(reason)) => replica.stop(reason),
                    Err(LoadError::Unavailable) => {}
                }
            });
        });
    }

    /// Reads the state of the keys that the next entries need, and then resumes applying. If the store has evicted that
    /// state by then, because the shard's runs changed, the replica requests it again.
    pub fn fetch_to_apply(self: &Rc<Self>, replica: &mut Replica, wanted: Wanted) {
        replica.applier.pause();
        let (reader, store, shard) = (self.clone(), replica.store().clone(), replica.shard());
        let from = replica.applied().next();
        self.runtime.spawn(TaskClass::Foreground, "fetch-to-apply", async move {
            let is_for_next_entry = wanted.is_for_next_entry();
            let fetched = wanted.read(&store, ShardId(shard.0)).await;
            reader.replicas.task_failures().record(
                reader.runtime.now(),
                "read keys to apply the log",
                Some(shard.0),
                fetched.as_ref().err(),
            );
            let stall = fetched.as_ref().err().and_then(|error| stall_of(&store, error));
            match (&fetched, stall) {
                (_, Some(_)) if is_for_next_entry => reader.runtime.sleep(STALL_RETRY).await,
                (Err(error), None) => reader.back_off_if_transient(error).await,
                (Ok(_) | Err(_), _) => {}
            }
            reader.replicas.with_replica(shard, |replica| {
                replica.applier.resume();
                match fetched {
                    Ok(fetched) if replica.applied().next() == from => replica.applier.set_fetched(fetched),
                    Ok(_) => {}
                    // A snapshot is replacing the state, or has done so, and the versions are no longer needed.
                    Err(_)
                        if replica.lifecycle().is_replacing_state() || replica.applied().next() != from => {}
                    // The store has reported the block to the repairer. The next attempts read less.
                    Err(_) if stall.is_some() => {
                        if let Some(stall) = stall.filter(|_| is_for_next_entry) {
                            replica.damage.record_stall(
                                replica.applied().next(),
                                stall,
                                reader.runtime.now(),
                            );
                        }
                    }
                    Err(error) => {
                        if let Ok(failed) = error.clone().into_corruption()
                            && !reader.errors.report(replica, &failed)
                        {
                            replica.stop(format!("cannot read the index of shard {shard}: {error}"));
                        }
                    }
                }
            });
        });
    }

    /// Reads entries for a lagging follower, and passes them to Raft.
    pub fn load_to_send(self: &Rc<Self>, replica: &mut Replica, load: LogLoad) {
        let bytes = entries_bytes(replica, load.from, load.through, load.bytes_max);
        replica.raft_mut().set_load_bytes(load.to, bytes as usize);
        let (reader, store, shard) = (self.clone(), replica.store().clone(), replica.shard());
        self.runtime.spawn(TaskClass::Foreground, "load-to-send", async move {
            let entries =
                reader.read_entries(&store, shard, load.from, load.through, load.bytes_max, None).await;
            if matches!(entries, Err(LoadError::Corrupt(_))) {
                reader.checkpoint_through(&store, shard, load.through).await;
            }
            reader.replicas.with_replica(shard, |replica| {
                let now = raft_time(reader.runtime.now());
                match entries {
                    Ok(entries) if !entries.is_empty() => {
                        replica.raft_mut().log_loaded(now, load.to, entries)
                    }
                    // The entries are applied, so a snapshot can replace them once a checkpoint covers them.
                    Err(LoadError::Corrupt(reason)) if load.through <= replica.applied() => {
                        tracing::error!(
                            shard = shard.0,
                            %reason,
                            "a follower needs a corrupt part of the log; sending a snapshot instead"
                        );
                        if has_checkpoint_through(replica.store(), shard, load.through) {
                            replica.raft_mut().log_truncated_before(load.through.next());
                        }
                        replica.raft_mut().log_load_failed(now, load.to);
                    }
                    // These entries would not survive a restart of this replica either.
                    Err(LoadError::Corrupt(reason)) => {
                        reader.errors.report(replica, &reason);
                        replica.raft_mut().log_load_failed(now, load.to);
                    }
                    Ok(_) | Err(LoadError::Unsupported(_) | LoadError::Unavailable) => {
                        // The log may have been compacted further. Unless Raft knows that, it requests the same
                        // entries again instead of sending a snapshot.
                        replica.update_log_start();
                        replica.raft_mut().log_load_failed(now, load.to);
                    }
                }
            });
        });
    }

    /// Writes a checkpoint that covers `through`, if there is none and the replica has applied that entry.
    async fn checkpoint_through(&self, store: &Store, shard: ShardNumber, through: Index) {
        let exists = has_checkpoint_through(store, shard, through);
        let meta = self.replicas.inspect(shard, |replica| {
            let is_possible = replica.lifecycle().has_valid_state() && through <= replica.applied();
            (is_possible && !exists).then(|| replica.checkpoint())
        });
        if let Some(meta) = meta.flatten()
            && let Err(error) = store.checkpoint(ShardId(shard.0), meta).await
        {
            tracing::warn!(
                shard = shard.0,
                %error,
                "cannot write a checkpoint, so the corrupt part of the log is still needed"
            );
            self.runtime.sleep(READ_RETRY).await;
        }
    }

    async fn read_entries(
        &self,
        store: &Store,
        shard: ShardNumber,
        from: Index,
        through: Index,
        bytes_max: usize,
        memory: Option<&mut Reservation>,
    ) -> Result<Vec<Entry<Payload>>, LoadError> {
        let (from, through) = (krita_engine::Index(from.0), krita_engine::Index(through.0));
        let read = store.read_entries(ShardId(shard.0), from, through, bytes_max).await;
        self.replicas.task_failures().record(
            self.runtime.now(),
            "read the log",
            Some(shard.0),
            read.as_ref().err(),
        );
        let records = match read {
            Ok(records) => records,
            Err(error) => {
                // Other shards can use the memory during the backoff.
                if let Some(memory) = memory {
                    memory.shrink_to(0);
                }
                self.back_off_if_transient(&error).await;
                return Err(error.into_corruption().map_or(LoadError::Unavailable, LoadError::Corrupt));
            }
        };
        records.into_iter().map(raft_entry).collect::<Result<_, _>>().map_err(LoadError::Unsupported)
    }

    /// Pauses after an I/O error, which may be transient, because the read is retried as soon as this returns.
    async fn back_off_if_transient(&self, error: &ReadError) {
        if matches!(error, ReadError::Io { .. }) {
            tracing::warn!(%error, "a disk read failed; retrying");
            self.runtime.sleep(READ_RETRY).await;
        }
    }
}

/// The stall that an error causes, if it is in a block that can be repaired by its range.
fn stall_of(store: &Store, error: &ReadError) -> Option<Stall> {
    match error.clone().into_corruption() {
        Ok(failed) => store.is_in_run(&failed).then_some(Stall::Damaged),
        Err(ReadError::Lost(cause)) if cause.unreadable_bytes.is_some() => Some(Stall::Unreadable),
        Err(error) => matches!(error, ReadError::Lost(_)).then_some(Stall::Corrupt),
    }
}

fn entries_bytes(replica: &Replica, from: Index, through: Index, bytes_max: usize) -> u64 {
    let [from, through] = [from, through].map(|index| krita_engine::Index(index.0));
    replica.store().entries_bytes(ShardId(replica.shard().0), from, through, bytes_max)
}

fn has_checkpoint_through(store: &Store, shard: ShardNumber, through: Index) -> bool {
    store.checkpoint_meta(ShardId(shard.0)).is_some_and(|meta| meta.applied.0 >= through.0)
}

fn raft_entry(record: krita_engine::EntryRecord) -> Result<Entry<Payload>, String> {
    let kind = raft_wire::kind_of(u32::from(record.kind)).ok_or_else(|| {
        format!("log entry {} has kind {}, which is unknown to this version", record.index, record.kind)
    })?;
    Ok(Entry {
        term: Term(record.term.0),
        index: Index(record.index.0),
        kind,
        payload: Payload(record.payload),
    })
}
