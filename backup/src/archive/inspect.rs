//! The archive's part of `backup list` and `backup verify`.

use super::recovery::Chain;
use super::timeline::Timeline;
use super::{Archive, chunk};
use crate::Total;
use crate::inspect::Listed;
use crate::storage::{Error, ErrorKind, in_parallel};

/// The most problems that are reported for one timeline.
const PROBLEMS_MAX: usize = 100;

impl Archive {
    /// Returns one item for each window. A timeline that has none is only mentioned if it is the newest.
    pub(crate) fn list(self) -> Vec<Listed> {
        let windows = self.windows().into_iter().map(Listed::Window);
        let last = self.timelines.last().filter(|it| it.window().is_none());
        let starting = last.map(|it| Listed::Starting(it.folder.name(), it.description.cluster_name.clone()));
        let unreadable =
            self.unreadable.into_iter().map(|(name, error)| Listed::UnreadableTimeline(name, error));
        windows.chain(starting).chain(unreadable).collect()
    }

    /// Checks every timeline, but not its bases. Returns each timeline's name and problems. Fails if the storage does.
    pub(crate) fn verify(&self) -> impl Iterator<Item = Result<(String, Vec<Error>), Error>> {
        let readable =
            self.timelines.iter().map(|it| Ok((format!("timeline {}", it.folder.name()), problems_of(it)?)));
        readable.chain(
            self.unreadable.iter().map(|(name, error)| Ok((format!("timeline {name}"), vec![error.clone()]))),
        )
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
    if timeline.window().is_none() {
        problems.push(Error::new(ErrorKind::NotFound, format!("{folder}: its last changes are missing")));
    }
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
    result.err().map(crate::inspect::as_problem).transpose()
}
