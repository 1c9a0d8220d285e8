//! Tracks a restore of all keys in its cluster, and decides whether `--resume` may continue it.
//!
//! Normally shard 0 has the [record](super::record). If the token does not allow that, the restore writes a
//! **marker** instead: an ordinary key, which it deletes last.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use krita_proto::restore::{Phase, Progress};
use krita_toolkit::chunks::{self, OnTimeout};
use krita_toolkit::shown;
use kritaclient::blocking::Client;
use kritaclient::{Error, Expiry, ScanOptions};
use serde::{Deserialize, Serialize};

use super::RestoreOptions;
use super::reconcile::{Cluster, is_equal};
use super::record::RestoreRecord;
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

/// What is left to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Remaining {
    Everything,
    /// All keys are written.
    Metadata,
    /// All keys are written, but no record shows whether the metadata has been restored before.
    PerhapsMetadata,
    Nothing,
}

/// Where the progress of a running restore is stored.
pub(super) enum Tracker<'a> {
    Record(RestoreRecord<'a>),
    Marker,
    /// With `--mix`, or if the token may write only the restored prefixes.
    Nowhere,
}

impl<'a> Tracker<'a> {
    pub(super) fn begin(
        record: RestoreRecord<'a>,
        remaining: Remaining,
        source: &Source,
        client: &Client,
        on_timeout: OnTimeout,
    ) -> Result<Self, Error> {
        let has_begun = record.progress == Progress::Indexes && remaining == Remaining::Metadata;
        match if has_begun { Ok(()) } else { record.begin() } {
            Err(Error::Denied(_)) => {}
            begun => return begun.map(|()| Self::Record(record)),
        }
        let value = Bytes::from(serde_json::to_vec(&Marker::of(source)).expect("its keys are text"));
        match chunks::put(client, vec![(MARKER_KEY.into(), value, Expiry::Never)], on_timeout) {
            Err(Error::Denied(_)) => Ok(Self::Nowhere),
            written => written.map(|()| Self::Marker),
        }
    }

    pub(super) fn enter(&self, phase: Phase) -> Result<(), Error> {
        match self {
            Self::Record(record) => record.enter(phase),
            Self::Marker | Self::Nowhere => Ok(()),
        }
    }

    /// Fails if this command may no longer write keys.
    pub(super) fn check(&self) -> Result<(), BackupError> {
        match self {
            Self::Record(record) => record.expect(Progress::Keys),
            Self::Marker | Self::Nowhere => Ok(()),
        }
    }

    pub(super) fn finish(&self, client: &Client, on_timeout: OnTimeout) -> Result<(), Error> {
        // With a record, an earlier attempt may still have left a marker.
        if !matches!(self, Self::Nowhere) && client.get(MARKER_KEY)?.is_some() {
            chunks::delete(client, vec![MARKER_KEY.into()], on_timeout).left.map_or(Ok(()), Err)?;
        }
        self.enter(Phase::Finished)
    }
}

/// Fails unless the cluster, which has keys, holds a restore of this state, and completing it replaces no value. After
/// the restore has ended, the cluster must have exactly the restored keys. Changes nothing.
pub(super) fn check(
    record: &RestoreRecord<'_>,
    source: &Source,
    state: &mut State<'_>,
    options: RestoreOptions,
    client: &Client,
) -> Result<Remaining, BackupError> {
    let of_other = |state: &str| {
        let advice = "name that backup, or pass that time to --at";
        refused(&format!("the interrupted restore was of another state, that of {state}; {advice}"))
    };
    let wanted = Marker::of(source);
    let marker = client.get(MARKER_KEY)?.and_then(|it| serde_json::from_slice::<Marker>(&it.value).ok());
    let (progress, recorded) = (record.progress, record.recorded.as_str());
    let remaining = match (progress, marker) {
        // The operator may have changed keys, to remove the duplicates of a unique index.
        (Progress::Indexes, _) if options.allow_incomplete => return Ok(Remaining::Metadata),
        (Progress::Indexes, _) => Remaining::Metadata,
        (Progress::Keys, _) => Remaining::Everything,
        (Progress::Finished, _) => Remaining::Nothing,
        (Progress::OtherUnfinished, _) => return Err(of_other(recorded)),
        (_, Some(marker)) if marker == wanted => Remaining::Everything,
        (_, Some(Marker { source_cluster_id, as_of, .. })) => {
            let (id, as_of) = (shown(source_cluster_id.as_bytes()), shown(as_of.as_bytes()));
            return Err(of_other(&format!("cluster {id} as of {as_of}")));
        }
        (Progress::KeysOnly, None) => Remaining::Metadata,
        (Progress::Unrecorded, None) if hex::encode(client.cluster_id()?) != wanted.source_cluster_id => {
            Remaining::PerhapsMetadata
        }
        (Progress::Unrecorded | Progress::OtherEnded, None) => return Err(not_interrupted()),
    };
    let difference = if progress == Progress::Indexes { Difference::Edit } else { Difference::OtherData };
    compare(remaining, difference, source, state, client).map(|()| remaining)
}

/// What it means if the cluster differs from a restore that has written all keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Difference {
    /// An operator has changed the unfinished restore.
    Edit,
    OtherData,
}

fn refused(reason: &str) -> BackupError {
    BackupError::Refused(format!("cannot resume: {reason}"))
}

fn not_interrupted() -> BackupError {
    refused(
        "the cluster has keys, but no interrupted restore; restore into a new cluster, or use --prefix to \
         restore some keys, or --mix to overwrite keys of the same name",
    )
}

fn compare(
    remaining: Remaining,
    difference: Difference,
    source: &Source,
    state: &mut State<'_>,
    client: &Client,
) -> Result<(), BackupError> {
    let must_be_equal = remaining != Remaining::Everything;
    let (progress, compared) = (source.observer().begin("comparing", Total::UnknownKeys), AtomicU64::new(0));
    state.read(source.times(client)?, |mut chunk| {
        chunk.retain(|record| record.key != MARKER_KEY);
        let keys = chunk.iter().map(|record| record.key.clone()).collect();
        for (record, live) in chunk.iter().zip(Cluster::read(client, keys)) {
            match live? {
                live if is_equal(record, live.as_ref()) => {}
                _ if difference == Difference::Edit => {
                    let (key, advice) = (shown(&record.key), "to keep such changes, add --allow-incomplete");
                    return Err(refused(&format!("the restored key \"{key}\" was changed or deleted; {advice}")));
                }
_ if must_be_equal => return Err(not_interrupted()),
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
    if must_be_equal
        && difference == Difference::OtherData
        && client.count(ScanOptions::default().per_key())? > compared.into_inner()
    {
        return Err(not_interrupted());
    }
    Ok(())
}
