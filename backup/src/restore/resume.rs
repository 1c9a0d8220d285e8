//! Decides whether `--resume` may continue a restore of all keys.
//!
//! A restore writes a **marker** before its first key, and deletes it last. The marker is an ordinary key, so it needs
//! no feature version or further permission, and disappears if the operator deletes the partly restored data.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use krita_toolkit::chunks::{self, OnTimeout};
use krita_toolkit::shown;
use kritaclient::blocking::Client;
use kritaclient::{Error, Expiry, ScanOptions};
use serde::{Deserialize, Serialize};

use super::reconcile::{Cluster, is_equal};
use super::source::Source;
use super::state::State;
use crate::{BackupError, Total};

pub(super) const MARKER_KEY: &str = "~restore/unfinished";

/// The value of the marker, which identifies the state that is being restored.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Marker {
    source_cluster_id: String,
    as_of: String,
    /// Distinguishes backups of the same second; `None` for a time in a recovery window.
    backup_version: Option<u64>,
}

impl Marker {
    fn of(source: &Source) -> Self {
        Self {
            source_cluster_id: source.manifest.cluster_id.clone(),
            as_of: source.time(),
            backup_version: (!source.has_changes()).then(|| source.version_max()),
        }
    }
}

/// Writes the marker. Returns false if the token may write only the restored prefixes.
pub(super) fn mark(source: &Source, client: &Client, on_timeout: OnTimeout) -> Result<bool, Error> {
    let value = Bytes::from(serde_json::to_vec(&Marker::of(source)).expect("its keys are text"));
    match chunks::put(client, vec![(MARKER_KEY.into(), value, Expiry::Never)], on_timeout) {
        Err(Error::Denied(_)) => Ok(false),
        written => written.map(|()| true),
    }
}

pub(super) fn unmark(client: &Client, on_timeout: OnTimeout) -> Result<(), Error> {
    chunks::delete(client, vec![MARKER_KEY.into()], on_timeout).left.map_or(Ok(()), Err)
}

/// Fails unless the cluster, which has keys, holds an unfinished restore of this state, and completing it replaces no
/// value. Changes nothing.
///
/// A restore of only the keys leaves no marker, but still lacks the metadata. It counts as unfinished for as long as
/// the cluster has exactly the restored keys.
pub(super) fn check(source: &Source, state: &mut State<'_>, client: &Client) -> Result<(), BackupError> {
    let refused = |reason: &str| BackupError::Refused(format!("cannot resume: {reason}"));
    let not_interrupted = || {
        refused(
            "the cluster has keys, but no interrupted restore; restore into a new cluster, or use --prefix to \
             restore some keys, or --mix to overwrite keys of the same name",
        )
    };
    let wanted = Marker::of(source);
    let found = client.get(MARKER_KEY)?.and_then(|it| serde_json::from_slice::<Marker>(&it.value).ok());
    let is_marked = match found {
        Some(found) if found == wanted => true,
        Some(Marker { source_cluster_id, as_of, backup_version }) => {
            let advice = if backup_version.is_some() { "name that backup" } else { "pass that time to --at" };
            return Err(refused(&format!(
                "the interrupted restore was of another state, that of cluster {} as of {}; {advice}",
                shown(source_cluster_id.as_bytes()),
                shown(as_of.as_bytes())
            )));
        }
        None if hex::encode(client.cluster_id()?) == wanted.source_cluster_id => {
            return Err(not_interrupted());
        }
        None => false,
    };
    let (progress, compared) = (source.observer().begin("comparing", Total::UnknownKeys), AtomicU64::new(0));
    state.read(source.times(client)?, |mut chunk| {
        chunk.retain(|record| record.key != MARKER_KEY);
        let keys = chunk.iter().map(|record| record.key.clone()).collect();
        for (record, live) in chunk.iter().zip(Cluster::read(client, keys)) {
            match live? {
                live if is_equal(record, live.as_ref()) => {}
                _ if !is_marked => return Err(not_interrupted()),
                None => {}
                Some(_) => {
                    return Err(refused(&format!(
                        "the key \"{}\" was written after the restore began; to overwrite all such keys, stop the \
                         writers, and run the command with --mix and then with --resume",
                        shown(&record.key)
                    )));
                }
            }
        }
        let count = chunk.len() as u64;
        progress(compared.fetch_add(count, Ordering::Relaxed) + count);
        Ok(())
    })?;
    if !is_marked && client.count(ScanOptions::default())? > compared.into_inner() {
        return Err(not_interrupted());
    }
    Ok(())
}
