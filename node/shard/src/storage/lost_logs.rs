//! Recovers from a log that cannot be opened: moves its files aside, and restarts its replicas empty and suspect.
//!
//! A replica that has lost its log has forgotten entries and votes. It must never be mistaken for a new replica, even
//! if the node crashes during this recovery. Each of these steps is therefore durable before the next begins:
//!
//! 1. Write the *suspect file*, `log-NNN.suspect`, which contains the reason.
//! 2. Move the corrupt files to `log-NNN.damaged-N`, and create empty replicas in a new log.
//! 3. Mark each replica as suspect in the new log.
//! 4. Delete the suspect file.
//!
//! A start that finds a suspect file completes the remaining steps. If the node may hold the only replica of an
//! affected shard, it moves nothing and fails to start, so that the operator can decide.
//!
//! A read error may pass, and may affect a majority at once, but discarding entries is final. So a log with an
//! unreadable part stays unchanged until it is readable, or other nodes confirm that they can rebuild its replicas.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_engine::{CorruptState, Corruption, LogError, OpenError, RecoveredShard, Store, is_unreadable};
use krita_node_config::Config;
use krita_node_config::input::StopSignal;
use krita_node_failure::NodeFailure;
use krita_node_machine::Machine;
use krita_node_metadata::META_SHARD;
use krita_node_request::raft_wire;
use krita_node_request::topology::cluster::Cluster;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_raft::{Configuration, EntryKind, Membership, ReplicaId};
use krita_runtime::{BLOCK_SIZE, OpenOptions, Runtime};

use crate::replica::suspect::{forgetful_text, is_for_read_error, key_range};
use crate::storage::open::{log_directory, log_options};

/// The largest suspect file that is read.
const SUSPECT_FILE_BYTES_MAX: usize = 64 << 10;

/// After how many read errors a log is opened without its unreadable states, and the pause between attempts.
const READ_ATTEMPTS: u32 = 5;
const READ_RETRY: Duration = Duration::from_millis(200);

/// How long a segment or the manifest may be unreadable before a rebuild is worth its cost.
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between attempts during that time. Each reads the whole log, which can make a failing disk worse.
const LOG_READ_RETRY: Duration = Duration::from_secs(2);

/// After that time, how often the other nodes are asked between two attempts, with the same pause.
const CHECKS_PER_READ: u32 = 5;

/// The limit on the number of `log-NNN.damaged-N` directories of one log.
const ASIDE_MAX: u32 = 10_000;

/// The path of a log's suspect file.
fn suspect_file_path(config: &Config, log: u16) -> PathBuf {
    config.data_directory.join(format!("log-{log:03}.suspect"))
}

/// Returns the reason in a log's suspect file, or `None` if there is no such file.
pub(crate) async fn read_suspect_file(
    runtime: &Runtime,
    config: &Config,
    log: u16,
) -> Result<Option<String>, NodeFailure> {
    let path = suspect_file_path(config, log);
    match runtime.read_small_file(&path, SUSPECT_FILE_BYTES_MAX).await {
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // A read error is tolerated, because only the file's existence matters. Failing here would let one bad sector
        // prevent every start.
        Err(error) if is_unreadable(&error) => Ok(Some(format!("cannot read the recorded reason: {error}"))),
        Err(error) => Err(NodeFailure(format!("cannot read {}: {error}", path.display()))),
    }
}

/// Durably records that all replicas of a log must become suspect. An existing file keeps its reason.
pub(crate) async fn write_suspect_file(
    runtime: &Runtime,
    config: &Config,
    log: u16,
    reason: &str,
) -> Result<(), NodeFailure> {
    if read_suspect_file(runtime, config, log).await?.is_some() {
        return Ok(());
    }
    let path = suspect_file_path(config, log);
    let written = runtime.replace_small_file(&path, reason.as_bytes()).await;
    written.map_err(|error| NodeFailure(format!("cannot write {}: {error}", path.display())))
}

/// If the log has a suspect file, durably marks all its replicas as suspect, and then deletes the file. The marks are
/// also set in `shards`.
pub(crate) async fn apply_suspect_file<'a>(
    runtime: &Runtime,
    config: &Config,
    log: u16,
    store: &Store,
    shards: impl Iterator<Item = &'a mut RecoveredShard>,
) -> Result<(), NodeFailure> {
    let Some(reason) = read_suspect_file(runtime, config, log).await? else { return Ok(()) };
    let text = forgetful_text(&reason);
    let failed = |error: LogError| NodeFailure(format!("log {log}: {error}"));
    for shard in shards {
        // An existing mark is kept, because it may record corruption, which is more severe.
        let mut mark = shard.suspect.clone().unwrap_or_else(|| text.clone());
        if is_for_read_error(&mark) {
            krita_engine::note_lost_writes(&mut mark);
        }
        if shard.suspect.as_ref() != Some(&mark) {
            store.mark_suspect(shard.shard, &mark).await.map_err(failed)?;
            shard.suspect = Some(mark);
        }
    }
    let deleted = async {
        runtime.remove_file(&suspect_file_path(config, log)).await?;
        runtime.sync_directory(&config.data_directory).await
    };
    deleted.await.map_err(|error: io::Error| {
        NodeFailure(format!("cannot delete the .suspect file of log {log}: {error}"))
    })
}

/// Opens a log. If the corruption is not confined to single shards, this writes the suspect file, moves the log's files
/// aside, and opens an empty log instead. The returned flag is true in that case. Returns `None` if the node is
/// asked to stop while it waits for an unreadable part.
pub async fn open(
    runtime: &Runtime,
    config: &Config,
    cluster: &Cluster,
    log: u16,
    stop: &StopSignal,
    can_rebuild: &impl AsyncFn(u16) -> bool,
) -> Result<Option<(Store, Vec<RecoveredShard>, bool)>, NodeFailure> {
    let mut options = log_options(config, log, cluster.logs_total);
    options.refuses_corrupt_state = true;
    options.refuses_unreadable_log = true;
    let failed = |error: &OpenError| NodeFailure(format!("cannot open log {log}: {error}"));
    let mut attempts = 0;
    let mut unreadable_since = None;
    let reason = loop {
        // The wait is unbounded, so check for a stop here, where no I/O is in flight.
        if unreadable_since.is_some() && stop.is_set() {
            tracing::warn!(log, "stopping while a part of a log is unreadable");
            return Ok(None);
        }
        match krita_engine::open(runtime.clone(), options.clone()).await {
            Ok((store, shards)) => return Ok(Some((store, shards, false))),
            Err(OpenError::Corruption(corruption) | OpenError::ManifestLost(corruption)) => {
                let reason = describe(&corruption);
                fail_if_only_copy(cluster, log, &reason)?;
                // Once unreadable blocks are tolerated, they may be what appears as corruption.
                if options.refuses_unreadable_log
                    || may_discard(runtime, &mut options, stop, can_rebuild).await
                {
                    break reason;
                }
            }
            Err(OpenError::StateCorrupt(found)) => {
                let is_only_copy = |state: &CorruptState| {
                    !is_unfinished_copy(cluster, state)
                        && is_only_copy(state)
                            .unwrap_or_else(|| cluster.began_alone(ShardNumber(state.shard.0)))
                };
                if let Some(state) = found.iter().find(|state| is_only_copy(state)) {
                    let reason = describe(&state.corruption);
                    if state.corruption.sequences.is_some() {
                        return Err(unreadable_log_failure(log, &reason));
                    }
                    return Err(only_copy_failure(log, &reason, ShardNumber(state.shard.0), cluster.ring()));
                }
                // Other nodes have these shards, so their leaders will rebuild the replicas.
                if options.refuses_unreadable_log
                    || may_discard(runtime, &mut options, stop, can_rebuild).await
                {
                    options.refuses_corrupt_state = false;
                }
            }
            Err(OpenError::Io { path, source }) if is_unreadable(&source) => {
                attempts += 1;
                let reason = format!("cannot read {}: {source}", path.display());
                let since = *unreadable_since.get_or_insert_with(|| runtime.now());
                let is_final = attempts > READ_ATTEMPTS && runtime.now().since(since) >= LOG_READ_TIMEOUT;
                // Nodes that share storage lose it together. They must not all give up their intact logs.
                if (attempts == READ_ATTEMPTS || is_final) && is_outage(runtime, &options.directory).await {
                    return Err(NodeFailure(format!(
                        "cannot open log {log}: {reason}. Most of the log is unreadable, so nothing was changed. \
                         Start the node again when the disk works"
                    )));
                }
                if attempts == READ_ATTEMPTS {
                    tracing::warn!(log, reason, "a read error delays the start");
                    options.unreadable_is_corrupt = true;
                    // The next attempt may find more corrupt shards, which must be checked for other replicas too.
                    options.refuses_corrupt_state = true;
                } else if is_final {
                    if !options.refuses_unreadable_log || !affects_single_shards(&path) {
                        fail_if_only_copy(cluster, log, &reason)?;
                        if may_discard(runtime, &mut options, stop, can_rebuild).await {
                            break reason;
                        }
                        continue;
                    }
                    options.refuses_unreadable_log = false;
                    options.refuses_corrupt_state = true;
                }
                let is_waiting = attempts > READ_ATTEMPTS && !is_final;
                runtime.sleep(if is_waiting { LOG_READ_RETRY } else { READ_RETRY }).await;
            }
            Err(error) => return Err(failed(&error)),
        }
    };
    tracing::error!(log, reason, "a log is corrupt; its replicas will be rebuilt from their leaders");
    write_suspect_file(runtime, config, log, &reason).await?;
    let aside = set_aside(runtime, config, log).await;
    let aside = aside
        .map_err(|error| NodeFailure(format!("cannot move the corrupt files of log {log} aside: {error}")))?;
    tracing::warn!(log, aside = %aside.display(), "moved the corrupt files aside; delete them when not needed");
    let (store, shards) =
        krita_engine::open(runtime.clone(), options).await.map_err(|error| failed(&error))?;
    Ok(Some((store, shards, true)))
}

/// Waits briefly until other nodes can rebuild the log's replicas. If they cannot, this returns false, and resets the
/// options so that the next attempt discards nothing. After a stop it also returns false, and no attempt follows.
async fn may_discard(
    runtime: &Runtime,
    options: &mut krita_engine::Options,
    stop: &StopSignal,
    can_rebuild: &impl AsyncFn(u16) -> bool,
) -> bool {
    let log = options.log.0;
    for _ in 0..CHECKS_PER_READ {
        let is_dispensable = !stop.is_set() && can_rebuild(log).await;
        // The operator may have stopped the node to copy its disk, so a stop during the check also keeps the log.
        if stop.is_set() {
            return false;
        } else if is_dispensable {
            return true;
        }
        runtime.sleep(LOG_READ_RETRY).await;
    }
    tracing::warn!(log, "a part of a log is unreadable, and no healthy majority can rebuild it; retrying");
    options.refuses_unreadable_log = true;
    options.refuses_corrupt_state = true;
    false
}

/// Whether reads fail in most parts of a log, which a few bad sectors do not explain.
///
/// A log may have only a few files, so their first blocks alone could all be bad sectors. The node would then never
/// start again.
async fn is_outage(runtime: &Runtime, directory: &Path) -> bool {
    const PROBES_PER_FILE: u64 = 16;
    let Ok(files) = runtime.list_directory(directory).await else { return true };
    let mut failures = 0;
    let mut successes = 0;
    for name in files.iter().filter_map(|file| file.file_name()) {
        let opening = async {
            let file = runtime.open(&directory.join(name), OpenOptions::default()).await?;
            file.length().await.map(|length| (file, length))
        };
        let Ok((file, length)) = opening.await else {
            failures += 1;
            continue;
        };
        let stride = BLOCK_SIZE.max(length.div_ceil(PROBES_PER_FILE) as usize);
        for position in (0..length).step_by(stride) {
            match file.read_at(position, 1).await {
                Ok(_) => successes += 1,
                Err(_) => failures += 1,
            }
        }
    }
    failures > successes.max(1)
}

/// The error for unreadable batches that a shard's only replica may need.
fn unreadable_log_failure(log: u16, reason: &str) -> NodeFailure {
    NodeFailure(format!(
        "cannot open log {log}, because a part of it is unreadable: {reason}. No other node is known to have its data, \
         so nothing was changed. Start the node again when the disk works. If a sector is permanently bad, replace the \
         file with a copy made by `ddrescue`; shards that need the sector lose data"
    ))
}

fn describe(corruption: &Corruption) -> String {
    let range = corruption.sequences.map(|(first, last)| format!(", batches {first} to {last}"));
    format!("{corruption}{}", range.unwrap_or_default())
}

/// Whether the replica belongs to a split that has not handed over its range, so that the source has all data. The
/// checkpoint alone cannot prove that, but in a replicated cluster, a shard with one voter never takes over.
fn is_unfinished_copy(cluster: &Cluster, state: &CorruptState) -> bool {
    let (map, shard) = (cluster.state.map(), ShardNumber(state.shard.0));
    let mut owners = map.shards().filter(|(_, it)| it.arc_start.is_some());
    shard != META_SHARD
        && owners.all(|(number, it)| number != shard && it.voters().count() > 1)
        && Machine::decode(&state.machine).is_ok_and(|it| it.ownership().awaits_first_range())
}

/// Whether this replica may be its shard's only copy, according to the newest membership in its log, or else in its
/// checkpoint. Returns `None` if the checkpoint's membership is needed but unreadable. Learners do not count, because
/// they may still be empty.
fn is_only_copy(state: &CorruptState) -> Option<bool> {
    let is_sole = |members: &Configuration| members.is_sole_voter(ReplicaId(state.replica.0));
    if let Some(newest) = state.newest_after_checkpoint.get(&raft_wire::kind_number(EntryKind::Configuration))
    {
        let newest = newest.as_deref().and_then(Configuration::decode);
        return Some(newest.as_ref().is_none_or(is_sole));
    }
    Membership::decode(&state.configuration).map(|membership| is_sole(&membership.configuration))
}

/// Fails if the log may hold the only replica of a shard. No leader could rebuild it, so the files must stay in place
/// until the operator decides.
pub(crate) fn fail_if_only_copy(cluster: &Cluster, log: u16, reason: &str) -> Result<(), NodeFailure> {
    let alone: Vec<String> = cluster
        .shards_of(log)
        .filter(|shard| cluster.began_alone(*shard))
        .map(|shard| format!("shard {shard} ({})", key_range(shard, cluster.ring().range_of(shard))))
        .collect();
    match alone.is_empty() {
        true => Ok(()),
        false => Err(NodeFailure(format!(
            "log {log} is corrupt: {reason}. As far as this node knows, no other node has a replica of {}, so that \
             data is lost unless you restore the files from a backup. Keep the data directory, which may have \
             the only copy of other keys. To start empty, use a new one",
            alone.join(", ")
        ))),
    }
}

/// The error for a corrupt file that belongs to a shard's only replica. The file may still be recoverable, and no other
/// shard needs it, so the operator decides whether to discard the shard's data.
fn only_copy_failure(log: u16, reason: &str, shard: ShardNumber, ring: &ShardRing) -> NodeFailure {
    NodeFailure(format!(
        "cannot open log {log}: {reason}. Nothing was changed. Only shard {shard} needs that file ({}), but as far as \
         this node knows, no other node has a replica of it. Replace the file with a fresh copy of itself, so that it \
         avoids bad sectors, or restore it from a backup. To continue without that shard's data, move the file away: \
         the node then starts with all other shards, and rebuilds this one if another node has a replica",
        key_range(shard, ring.range_of(shard))
    ))
}

/// Whether corruption in this file affects only some shards. That holds for runs and checkpoints. It also holds for
/// segments, because recovery continues after a corrupt part of the log.
fn affects_single_shards(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    ["run-", "checkpoint-", "segment-"].iter().any(|prefix| name.starts_with(prefix))
}

/// Moves a log's files into a new sibling directory, and returns its path.
async fn set_aside(runtime: &Runtime, config: &Config, log: u16) -> io::Result<PathBuf> {
    let from = log_directory(config, log);
    let to = unused_aside_path(runtime, config, log).await?;
    runtime.create_directory(&to).await?;
    runtime.sync_directory(&config.data_directory).await?;
    for file in runtime.list_directory(&from).await? {
        let Some(name) = file.file_name() else { continue };
        runtime.rename(&from.join(name), &to.join(name)).await?;
    }
    runtime.sync_directory(&to).await?;
    runtime.sync_directory(&from).await?;
    Ok(to)
}

async fn unused_aside_path(runtime: &Runtime, config: &Config, log: u16) -> io::Result<PathBuf> {
    let taken = runtime.list_directory(&config.data_directory).await?;
    let is_free =
        |name: &String| !taken.iter().any(|path| path.file_name() == Some(Path::new(name).as_os_str()));
    let name = (1..ASIDE_MAX).map(|number| format!("log-{log:03}.damaged-{number}")).find(is_free);
    let name =
        name.ok_or_else(|| io::Error::other("too many log-*.damaged-* directories; delete the old ones"))?;
    Ok(config.data_directory.join(name))
}

/// Builds the suspect reason for a log that has lost shards which were once created in it.
pub(crate) fn missing_reason(log: u16, missing: &[ShardNumber]) -> String {
    format!("{} shards are missing from log {log}: its files were deleted or replaced", missing.len())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn newest_membership_decides_whether_a_replica_is_the_only_copy() {
        let members = |voters: &[u64], learners: &[u64]| -> Bytes {
            let of = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<Vec<_>>();
            Configuration::new(of(voters), of(learners)).encode().into()
        };
        let is_only_copy = |checkpoint: Bytes, newest: Option<Option<Bytes>>| {
            is_only_copy(&CorruptState {
                shard: krita_engine::ShardId(3),
                replica: krita_engine::ReplicaId(1),
                configuration: checkpoint,
                machine: Machine::new().encode(),
                newest_after_checkpoint: newest
                    .map(|newest| (raft_wire::kind_number(EntryKind::Configuration), newest))
                    .into_iter()
                    .collect(),
                corruption: Corruption {
                    file: PathBuf::new(),
                    offset: 0,
                    what: String::new(),
                    sequences: None,
                    unreadable_bytes: None,
                },
            })
        };
        let (one, three) = (members(&[1], &[]), members(&[1, 2, 3], &[]));
        assert_eq!(is_only_copy(one.clone(), None), Some(true));
        assert_eq!(is_only_copy(three.clone(), None), Some(false));
        assert_eq!(is_only_copy(one.clone(), Some(Some(three.clone()))), Some(false));
        assert_eq!(is_only_copy(three.clone(), Some(Some(one.clone()))), Some(true));
        let learner = members(&[1], &[2]);
        assert_eq!(is_only_copy(one, Some(Some(learner))), Some(true), "a learner may still be empty");
        assert_eq!(
            is_only_copy(three, Some(None)),
            Some(true),
            "an unreadable membership counts as the only copy"
        );
        assert_eq!(is_only_copy(Bytes::new(), None), None);
    }

    #[test]
    fn unreadable_shard_file_affects_only_that_shard() {
        let is_confined = |name: &str| affects_single_shards(&Path::new("/data/log-000").join(name));
        assert_eq!(["run-3-17", "checkpoint-12-5", "segment-2"].map(is_confined), [true; 3]);
        assert!(!is_confined("manifest-1"));
        let NodeFailure(text) = only_copy_failure(
            0,
            "/data/log-000/run-3-17 cannot be read: bad",
            ShardNumber(3),
            &ShardRing::plain(4),
        );
        for part in [
            "/data/log-000/run-3-17",
            "Only shard 3",
            "keys with an",
            "move the file away",
            "all other shards",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
