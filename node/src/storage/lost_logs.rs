//! Logs that cannot be opened: their files are set aside, and their shards start empty and suspect.
//!
//! A shard that lost its log has forgotten entries and votes, so it must not be taken for a new one, whenever the
//! power goes. Hence a note is written first (`log-NNN.suspect`), durably, then the shards are made, then each is
//! marked in the log itself, and only then the note goes. A note that is found at a start is acted upon again.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_engine::{Corruption, DamagedState, LogError, OpenError, RecoveredShard, Store, is_unreadable};
use krita_node_api::topology::cluster::Cluster;
use krita_node_base::failure::NodeFailure;
use krita_node_base::wire;
use krita_node_config::Config;
use krita_proto::ring::Ring;
use krita_raft::{Configuration, EntryKind, Membership, ReplicaId};
use krita_runtime::Runtime;

use crate::replica::suspect::{forgetful_text, key_range};
use crate::storage::open::{log_directory, log_options};

/// Longest note, in bytes.
const NOTE_BYTES_MAX: usize = 64 << 10;

/// Attempts to read a log, and the pause between them.
const READ_ATTEMPTS: u32 = 5;
const READ_RETRY: Duration = Duration::from_millis(200);

/// Damaged files of one log are kept aside this many times.
const ASIDE_MAX: u32 = 10_000;

/// The path of the note about a log.
fn note_path(config: &Config, log: u16) -> PathBuf {
    config.data_directory.join(format!("log-{log:03}.suspect"))
}

/// Why the shards of a log are to be suspect, if they are.
pub(crate) async fn note<R: Runtime>(
    runtime: &R,
    config: &Config,
    log: u16,
) -> Result<Option<String>, NodeFailure> {
    let path = note_path(config, log);
    match runtime.read_small_file(&path, NOTE_BYTES_MAX).await {
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // That it is there says enough: a node that waited for a bad sector to get better would never start again.
        Err(error) if is_unreadable(&error) => Ok(Some(format!("cannot read the recorded reason: {error}"))),
        Err(error) => Err(NodeFailure(format!("cannot read {}: {error}", path.display()))),
    }
}

/// Notes durably that all shards of a log are to be suspect. The first reason stays.
pub(crate) async fn make_note<R: Runtime>(
    runtime: &R,
    config: &Config,
    log: u16,
    reason: &str,
) -> Result<(), NodeFailure> {
    if note(runtime, config, log).await?.is_some() {
        return Ok(());
    }
    let path = note_path(config, log);
    let written = runtime.replace_small_file(&path, reason.as_bytes()).await;
    written.map_err(|error| NodeFailure(format!("cannot write {}: {error}", path.display())))
}

/// Makes every shard of a log suspect, durably, and then takes the note back. The reasons come back with the shards.
pub(crate) async fn act_on_note<'a, R: Runtime>(
    runtime: &R,
    config: &Config,
    log: u16,
    store: &Store<R>,
    shards: impl Iterator<Item = &'a mut RecoveredShard>,
) -> Result<(), NodeFailure> {
    let Some(reason) = note(runtime, config, log).await? else { return Ok(()) };
    let text = forgetful_text(&reason);
    let failed = |error: LogError| NodeFailure(format!("log {log}: {error}"));
    for shard in shards {
        // What is known to be damaged is more than that.
        if shard.suspect.is_none() {
            store.mark_suspect(shard.shard, &text).await.map_err(failed)?;
            shard.suspect = Some(text.clone());
        }
    }
    let gone = async {
        runtime.remove_file(&note_path(config, log)).await?;
        runtime.sync_directory(&config.data_directory).await
    };
    gone.await.map_err(|error: io::Error| {
        NodeFailure(format!("cannot delete the .suspect file of log {log}: {error}"))
    })
}

/// Opens a log. One that is damaged beyond what its shards can bear is kept aside, and an empty one takes its place;
/// that is noted before, and said by the last part of what comes back.
pub(crate) async fn open<R: Runtime>(
    runtime: &R,
    config: &Config,
    cluster: &Cluster,
    log: u16,
) -> Result<(Store<R>, Vec<RecoveredShard>, bool), NodeFailure> {
    let mut options = log_options(config, log, cluster.logs_total);
    options.refuses_damaged_state = true;
    let failed = |error: &OpenError| NodeFailure(format!("cannot open log {log}: {error}"));
    let mut attempts = 0;
    let reason = loop {
        match krita_engine::open(runtime.clone(), options.clone()).await {
            Ok((store, shards)) => return Ok((store, shards, false)),
            Err(OpenError::Corruption(corruption) | OpenError::ManifestLost(corruption)) => {
                break text_of(&corruption);
            }
            Err(OpenError::StateDamaged(found)) => {
                let is_alone = |state: &DamagedState| {
                    is_alone(state).unwrap_or_else(|| cluster.began_alone(state.shard.0))
                };
                if let Some(state) = found.iter().find(|state| is_alone(state)) {
                    let reason = text_of(&state.corruption);
                    return Err(irreplaceable(log, &reason, state.shard.0, cluster.ring()));
                }
                // Their leaders fill them anew.
                options.refuses_damaged_state = false;
            }
            Err(OpenError::Io { path, source }) if is_unreadable(&source) => {
                attempts += 1;
                let reason = format!("cannot read {}: {source}", path.display());
                if options.unreadable_is_damage {
                    break reason;
                }
                if attempts == READ_ATTEMPTS {
                    // What damage there costs is judged shard by shard, above.
                    if !is_judged_by_shard(&path) {
                        refuse_if_alone(cluster, log, &reason)?;
                    }
                    options.unreadable_is_damage = true;
                    // Nobody has judged what is found damaged by that.
                    options.refuses_damaged_state = true;
                }
                runtime.sleep(READ_RETRY).await;
            }
            Err(error) => return Err(failed(&error)),
        }
    };
    refuse_if_alone(cluster, log, &reason)?;
    tracing::error!(log, reason, "a log is corrupt; its replicas will be rebuilt from their leaders");
    make_note(runtime, config, log, &reason).await?;
    let aside = set_aside(runtime, config, log).await;
    let aside = aside
        .map_err(|error| NodeFailure(format!("cannot move the corrupt files of log {log} aside: {error}")))?;
    tracing::warn!(log, aside = %aside.display(), "moved the corrupt files aside; delete them when not needed");
    let (store, shards) =
        krita_engine::open(runtime.clone(), options).await.map_err(|error| failed(&error))?;
    Ok((store, shards, true))
}

fn text_of(corruption: &Corruption) -> String {
    let range = corruption.sequences.map(|(first, last)| format!(", batches {first} to {last}"));
    format!("{corruption}{}", range.unwrap_or_default())
}

/// Whether nobody else may hold what this replica held: by the newest membership in its log, or else by that of its
/// checkpoint, if it can be read. A learner does not count: it may have nothing yet.
fn is_alone(state: &DamagedState) -> Option<bool> {
    let is_sole = |members: &Configuration| members.is_sole_voter(ReplicaId(state.replica.0));
    if let Some(newest) = state.newest_behind.get(&wire::kind_number(EntryKind::Configuration)) {
        let newest = newest.as_deref().and_then(Configuration::decode);
        return Some(newest.as_ref().is_none_or(is_sole));
    }
    Membership::decode(&state.configuration).map(|membership| is_sole(&membership.configuration))
}

/// What only this node holds cannot be filled anew: the files must stay where they are, and somebody must decide.
pub(crate) fn refuse_if_alone(cluster: &Cluster, log: u16, reason: &str) -> Result<(), NodeFailure> {
    let alone: Vec<String> = cluster
        .shards_of(log)
        .filter(|shard| cluster.began_alone(*shard))
        .map(|shard| format!("shard {shard} ({})", key_range(shard, cluster.ring().range_of(shard))))
        .collect();
    match alone.is_empty() {
        true => Ok(()),
        false => Err(NodeFailure(format!(
            "log {log} is corrupt: {reason}. As far as this node knows, no other node has a replica of {}, so that \
             data is lost unless you restore the files from a backup. To continue without it, delete the data \
             directory and start again",
            alone.join(", ")
        ))),
    }
}

/// A damaged file of a single shard may still be saved, and keeps nothing else: it is left to somebody to decide when
/// that shard counts as lost.
fn irreplaceable(log: u16, reason: &str, shard: u32, ring: &Ring) -> NodeFailure {
    NodeFailure(format!(
        "cannot open log {log}: {reason}. Nothing was changed. Only shard {shard} needs that file ({}), but as far as \
         this node knows, no other node has a replica of it. Replace the file with a fresh copy of itself, so that it \
         avoids bad sectors, or restore it from a backup. To continue without that shard's data, move the file away: \
         the node then starts with all other shards, and rebuilds this one if another node has a replica",
        key_range(shard, ring.range_of(shard))
    ))
}

/// Whether a file is a part of a shard's index or checkpoint, or of the log, which goes on behind a gap.
fn is_judged_by_shard(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    ["run-", "checkpoint-", "segment-"].iter().any(|prefix| name.starts_with(prefix))
}

/// Moves the files of a log into a folder beside it, and returns that folder.
async fn set_aside<R: Runtime>(runtime: &R, config: &Config, log: u16) -> io::Result<PathBuf> {
    let from = log_directory(config, log);
    let to = free_name(runtime, config, log).await?;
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

async fn free_name<R: Runtime>(runtime: &R, config: &Config, log: u16) -> io::Result<PathBuf> {
    let taken = runtime.list_directory(&config.data_directory).await?;
    let is_free =
        |name: &String| !taken.iter().any(|path| path.file_name() == Some(Path::new(name).as_os_str()));
    let name = (1..ASIDE_MAX).map(|number| format!("log-{log:03}.damaged-{number}")).find(is_free);
    let name =
        name.ok_or_else(|| io::Error::other("too many log-*.damaged-* directories; delete the old ones"))?;
    Ok(config.data_directory.join(name))
}

/// The shards of a log that a start finds missing although they had been made: they begin anew, and suspect.
pub(crate) fn missing_reason(log: u16, missing: &[u32]) -> String {
    format!("{} shards are missing from log {log}: its files were deleted or replaced", missing.len())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn who_else_holds_a_shard_is_known_by_the_newest_membership() {
        let members = |voters: &[u64], learners: &[u64]| -> Bytes {
            let of = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<Vec<_>>();
            Configuration::new(of(voters), of(learners)).encode().into()
        };
        let is_alone = |checkpoint: Bytes, newest: Option<Option<Bytes>>| {
            is_alone(&DamagedState {
                shard: krita_engine::ShardId(3),
                replica: krita_engine::ReplicaId(1),
                configuration: checkpoint,
                newest_behind: newest
                    .map(|newest| (wire::kind_number(EntryKind::Configuration), newest))
                    .into_iter()
                    .collect(),
                corruption: Corruption {
                    file: PathBuf::new(),
                    offset: 0,
                    what: String::new(),
                    sequences: None,
                },
            })
        };
        let (one, three) = (members(&[1], &[]), members(&[1, 2, 3], &[]));
        assert_eq!(is_alone(one.clone(), None), Some(true));
        assert_eq!(is_alone(three.clone(), None), Some(false));
        assert_eq!(is_alone(one.clone(), Some(Some(three.clone()))), Some(false));
        assert_eq!(is_alone(three.clone(), Some(Some(one.clone()))), Some(true));
        let learner = members(&[1], &[2]);
        assert_eq!(is_alone(one, Some(Some(learner))), Some(true), "a learner may have nothing yet");
        assert_eq!(is_alone(three, Some(None)), Some(true), "what is not known is not given up");
        assert_eq!(is_alone(Bytes::new(), None), None);
    }

    #[test]
    fn of_a_file_that_cannot_be_read_only_its_shard_is_in_doubt() {
        let is_judged = |name: &str| is_judged_by_shard(&Path::new("/data/log-000").join(name));
        assert_eq!(["run-3-17", "checkpoint-12-5", "segment-2"].map(is_judged), [true; 3]);
        assert!(!is_judged("manifest-1"));
        let NodeFailure(text) =
            irreplaceable(0, "/data/log-000/run-3-17 cannot be read: bad", 3, &Ring::plain(4));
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
