//! The archive's part of `backup list` and `backup verify`.

use super::doubt::Doubt;
use super::point::{Point, Window};
use super::recovery::Chain;
use super::timeline::Timeline;
use super::{Archive, chunk};
use crate::Total;
use crate::storage::{Error, ErrorKind, in_parallel};
use crate::summary::Listed;
use crate::verifier::{as_problem, read_if_all_exist};

/// The most problems that are reported for one timeline.
const PROBLEMS_MAX: usize = 100;

impl Archive {
    /// Returns one item for each range of times whose files exist. A timeline that has none is only mentioned if it is
    /// the newest.
    pub(crate) fn list(self) -> Result<Vec<Listed>, Error> {
        let mut items = Vec::new();
        for (position, timeline) in self.timelines.iter().enumerate() {
            let (windows, name) = (unbroken_windows(timeline)?, timeline.folder.name());
            if windows.is_empty() && position + 1 == self.timelines.len() {
                let missing =
                    || Error::new(ErrorKind::NotFound, format!("{}: it lacks files", timeline.folder));
                items.push(match timeline.head.has_base {
                    true => Listed::UnreadableTimeline(name, timeline.loss().unwrap_or_else(missing)),
                    false => Listed::Starting(name, timeline.description.cluster_name.clone()),
                });
            }
            let is_listed =
                |doubt: &&Doubt| windows.iter().any(|it| doubt.covers(it.from.time_ms.max(doubt.from_ms)));
            for doubt in timeline.doubts.iter().filter(is_listed) {
                timeline.folder.observer().warn(&format!("timeline {}: {doubt}", timeline.folder.name()));
            }
            items.extend(windows.into_iter().map(Listed::Window));
        }
        items
            .extend(self.unreadable.into_iter().map(|(name, error)| Listed::UnreadableTimeline(name, error)));
        Ok(items)
    }

    /// Checks every timeline, but not its bases. Returns each timeline's name and problems. Fails if the storage does.
    pub(crate) fn verify(&self) -> impl Iterator<Item = Result<(String, Vec<Error>), Error>> {
        let last_window = self.timelines.iter().rposition(|it| it.window().is_some());
        let readable = self.timelines.iter().enumerate().map(move |(position, it)| {
            let mut problems = problems_of(it)?;
            // An interrupted `backup prune` leaves older timelines without their bases.
            problems.extend(it.loss().filter(|_| Some(position) > last_window || !it.bases.is_empty()));
            Ok((format!("timeline {}", it.folder.name()), problems))
        });
        readable.chain(
            self.unreadable.iter().map(|(name, error)| Ok((format!("timeline {name}"), vec![error.clone()]))),
        )
    }
}

/// The parts of a timeline's window for which a base and all chunks exist. It reads only listings and manifests.
fn unbroken_windows(timeline: &Timeline) -> Result<Vec<Window>, Error> {
    let Some(whole) = timeline.window() else { return Ok(Vec::new()) };
    let bases = timeline.bases.iter().filter(|base| base.usable_from.version <= whole.to.version);
    let bases = in_parallel(bases.collect(), |base| {
        Error::unless_unusable(read_if_all_exist(&timeline.backup_of(base))).map(|found| found.map(|_| base))
    })?;
    let ends = bases.iter().flatten().skip(1).map(|next| next.usable_from).chain([whole.to]);
    let ranges = in_parallel(bases.iter().flatten().zip(ends).collect(), |(base, end)| {
        reach(timeline, base.after, end).map(|to| (base.usable_from, to))
    })?;
    let mut windows: Vec<Window> = Vec::new();
    for (from, to) in ranges.into_iter().filter(|(from, to)| from.version <= to.version) {
        match windows.last_mut() {
            Some(last) if last.to == from => last.to = to,
            Some(_) | None => windows.push(Window { from, to, ..whole.clone() }),
        }
    }
    Ok(windows)
}

/// How far toward `end` the chunks after a version reach without a gap.
fn reach(timeline: &Timeline, after: u64, end: Point) -> Result<Point, Error> {
    let (mut chain, mut reached) = (Chain::new(timeline, after, end.version)?, Point::default());
    loop {
        match Error::unless_missing(chain.next())? {
            Some(Some((_, chunk))) => reached = chunk.end,
            Some(None) => return Ok(end),
            None => return Ok(reached),
        }
    }
}

fn problems_of(timeline: &Timeline) -> Result<Vec<Error>, Error> {
    let (folder, mut problems) = (&timeline.folder, timeline.problems.clone());
    let Some(base) = timeline.bases.first() else { return Ok(problems) };
    let can_read = !timeline.is_encrypted() || folder.keys().can_decrypt();
    for (_, stored) in &timeline.metadata {
        let read = if can_read { chunk::read_named } else { chunk::read_stored };
        problems.extend(problem_of(read(folder, stored))?);
    }
    problems.extend(timeline.check_metadata(u64::MAX).err());
    let mut chain = Chain::new(timeline, base.after, timeline.head.end.version)?;
    let progress = folder.observer().begin("verifying changes", Total::PerMille);
    while problems.len() < PROBLEMS_MAX {
        let batch = match chain.next_batch() {
            Ok(Some(batch)) => batch,
            ended => {
                problems.extend(problem_of(ended)?);
                break;
            }
        };
        let found = in_parallel(batch, |(_, chunk)| match can_read {
            true => problem_of(chunk.read(folder)),
            false => problem_of(chunk::read_stored(&chunk.folder(folder), &chunk.stored)),
        });
        problems.extend(found?.into_iter().flatten());
        progress(chain.per_mille());
    }
    // A wrong key fails on every file alike.
    problems.dedup_by(|a, b| a.kind() == ErrorKind::Key && b.kind() == ErrorKind::Key);
    Ok(problems)
}

/// Returns the error if it concerns the file or its key, and fails if it concerns the storage.
fn problem_of<T>(result: Result<T, Error>) -> Result<Option<Error>, Error> {
    result.err().map(as_problem).transpose()
}
