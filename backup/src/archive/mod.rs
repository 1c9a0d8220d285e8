//! Continuous backup: an archive of every change, which turns the backups of a location into windows of time that can
//! be restored. `docs/internals/disk_format.md` specifies the files.
//!
//! A **timeline** is an unbroken history of one cluster. It has **chunks** of changes, and **bases**: ordinary backups
//! that were taken while it ran. Its **window** reaches from its first base to its last archived change.
//!
//! | module | purpose |
//! |---|---|
//! | [`point`] | points and windows |
//! | [`chunk`] | the files of changes |
//! | [`timeline`] | the other files of a timeline |
//! | [`doubt`] | the periods in which a clock was wrong |
//! | [`recovery`] | reads the state at one point |
//! | [`tail`] | follows the end of a timeline |
//! | [`leases`] | the held leases, for a standby |
//! | [`recorder`] | appends to a timeline |
//! | [`source`] | the cluster, as the archiver sees it |
//! | [`audit`] | checks that the recovery point can still be restored |
//! | [`archiver`] | `backup continuous` |
//! | [`inspect`], [`prune`] | the archive's part of `backup list` and `backup verify`, and `backup prune` |
//!
//! # The state at a time
//!
//! The state at a version is the last base before it, overridden by the last change of each key up to that version. A
//! base is recorded only after the timeline has passed the backup's end, so no gap lies inside it. A transaction has
//! one version, above the prepare of every shard that it read, so this state has whole transactions and all that they
//! read. Version floors extend that to everything that a write's client had seen.
//!
//! A version is a time in microseconds, except that an election advances it to the history's ceiling. An archived shard
//! reserves its ceiling only 0.8 s ahead, so the state at a time has every write acknowledged a second earlier. If
//! versions are far ahead, as after a forced recovery, a restore uses the end of the last chunk before its time.
//!
//! Leaders retain changes back to the recovery point in shard 0, within the history's size limit. The archiver starts a
//! new timeline on `HISTORY_GONE`, and also if shard 0 is behind the index in the head, which reveals a rollback of all
//! data directories.

pub(super) mod archiver;
mod audit;
mod chunk;
pub(super) mod doubt;
pub(super) mod inspect;
pub(super) mod leases;
pub(super) mod point;
pub(super) mod prune;
mod recorder;
mod recovery;
mod source;
mod tail;
#[cfg(test)]
pub(super) mod tests;
mod timeline;

use std::collections::BTreeSet;

use krita_proto::ordering::CollectTree as _;

use crate::clock::format_time;
use crate::metadata::Metadata;
use crate::storage::{Error, ErrorKind, Folder};
use chunk::names_in;
use doubt::OnDoubt;
use point::{Point, Window};
pub(super) use recovery::Recovery;
pub(super) use tail::Tail;
pub(super) use timeline::FOLDER;
use timeline::Timeline;

/// The restorable points that are nearest to a point outside every window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Outside {
    pub(super) before: Option<Point>,
    pub(super) after: Option<Point>,
}

/// The timelines of a location, as they were when it was opened.
#[derive(Default)]
pub(super) struct Archive {
    /// Oldest first.
    timelines: Vec<Timeline>,
    /// The timelines that cannot be used, each with its name.
    unreadable: Vec<(String, Error)>,
}

impl Archive {
    /// Needs no key. A location without continuous backup has an empty archive.
    pub(super) fn open(location: &Folder) -> Result<Self, Error> {
        let mut archive = Self::default();
        let backups: BTreeSet<String> = names_in(location)?.into_iter().collect_tree();
        if !backups.contains(FOLDER) {
            return Ok(archive);
        }
        for (_, name) in timeline::names(location)? {
            match Timeline::read(location, &name, &backups) {
                Ok(timeline) => archive.timelines.extend(timeline),
                Err(error) if error.is_about_file() => archive.unreadable.push((name, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(archive)
    }

    /// Drops the timelines of other clusters. An unreadable timeline stays, because it may belong to this one.
    pub(super) fn of_cluster(mut self, cluster_id: &str) -> Self {
        self.timelines.retain(|it| it.description.cluster_id == cluster_id);
        self
    }

    /// The id of the cluster that has the newest window.
    pub(super) fn newest_cluster_id(&self) -> Option<&str> {
        self.cluster_ids().next()
    }

    /// The id of each window's cluster, newest first.
    pub(super) fn cluster_ids(&self) -> impl Iterator<Item = &str> {
        self.timelines.iter().rev().filter(|it| it.window().is_some()).map(|it| &*it.description.cluster_id)
    }

    /// The time up to which the newest timeline has changes, or 0.
    pub(super) fn last_head_ms(&self) -> u64 {
        self.timelines.last().map_or(0, |it| it.head.end.time_ms)
    }

    /// The windows, oldest first.
    pub(super) fn windows(&self) -> Vec<Window> {
        self.timelines.iter().filter_map(Timeline::window).collect()
    }

    /// The state at a time, in milliseconds since 1970. It has every write that was acknowledged a second earlier.
    pub(super) fn at_time(
        &self,
        time_ms: u64,
        on_doubt: OnDoubt,
    ) -> Result<Result<Recovery, Outside>, Error> {
        let windows = self.timelines.iter().filter_map(|it| Some((it, it.window()?)));
        let (mut reliable, mut doubtful): (Vec<_>, Vec<_>) = windows
            .filter(|(_, it)| (it.from.time_ms..=it.to.time_ms).contains(&time_ms))
            .partition(|(it, _)| it.doubt_at(time_ms).is_none());
        if let Some((timeline, window)) = reliable.pop().or(doubtful.pop()) {
            let is_repeated =
                reliable.iter().any(|(it, _)| it.description.cluster_id == timeline.description.cluster_id);
            let repeated =
                is_repeated.then(|| "the cluster's clock went back, and showed that time twice".to_owned());
            let reason = timeline.doubt_at(time_ms).map(|doubt| doubt.to_string()).or(repeated);
            if let Some(reason) = reason.filter(|_| on_doubt == OnDoubt::Refuse) {
                let (time, advice) = (format_time(time_ms), "choose another time, or add --trust-clock");
                return Err(Error::new(
                    ErrorKind::Invalid,
                    format!("cannot restore to {time}: {reason}; {advice}"),
                ));
            }
            return Recovery::at_time(timeline, &window, time_ms).map(Ok);
        }
        let ends = || self.windows().into_iter().flat_map(|window| [window.from, window.to]);
        Ok(Err(Outside {
            before: ends().filter(|end| end.time_ms < time_ms).max_by_key(|end| end.time_ms),
            after: ends().filter(|end| end.time_ms > time_ms).min_by_key(|end| end.time_ms),
        }))
    }

    /// The state at the end of the newest window. Fails if its head or a newer timeline is corrupt, because the caller
    /// would otherwise restore older data than the user expects.
    pub(super) fn latest(&self) -> Result<Option<Recovery>, Error> {
        let last = self.timelines.iter().rev().find_map(|it| Some((it, it.window()?)));
        // The end of a window needs only one base, and no doubt.
        let matters = |name: &String| {
            last.as_ref().is_none_or(|(it, window)| {
                *name > window.timeline || *name == window.timeline && it.is_head_corrupt
            })
        };
        if let Some((_, error)) = self.problems().find(|(name, _)| matters(name)) {
            let advice = "pass --at with a time that `kritactl backup list` shows, or the path of a backup";
            return Err(Error::new(error.kind(), format!("{error}; {advice}")));
        }
        Ok(last.map(|(timeline, window)| Recovery::new(timeline, window.to)))
    }

    /// The last copy of the metadata in the newest window's timeline, with its time, if that is after `time_ms`.
    pub(super) fn metadata_after(&self, time_ms: u64) -> Result<Option<(u64, Metadata)>, Error> {
        let last =
            self.timelines.iter().rev().find_map(|it| Some((it, it.window()?.to, it.metadata.last()?.0)));
        let Some((timeline, end, from_ms)) = last.filter(|it| it.2 > time_ms) else { return Ok(None) };
        Ok(Recovery::new(timeline, Point { time_ms: from_ms, ..end }).metadata()?.map(|it| (from_ms, it)))
    }

    /// The timelines after the last window that have lost theirs, each with its end.
    pub(super) fn losses(&self) -> impl Iterator<Item = (Point, Error)> {
        let newer = self.timelines.iter().rev().take_while(|it| it.window().is_none());
        newer.filter_map(|it| Some((it.head.end, it.loss()?)))
    }

    /// The corruption that may have shortened or hidden a window, with the name of its timeline.
    pub(super) fn problems(&self) -> impl Iterator<Item = (String, &Error)> {
        let shortened = self.timelines.iter().filter_map(|it| Some((it.folder.name(), it.problems.last()?)));
        self.unreadable.iter().map(|(name, error)| (name.clone(), error)).chain(shortened)
    }
}
