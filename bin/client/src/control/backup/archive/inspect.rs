//! The archive's part of `backup list` and `backup verify`.

use std::io;

use serde_json::json;

use super::super::storage::{Error, ErrorKind, in_parallel};
use super::recovery::Chain;
use super::timeline::Timeline;
use super::{Archive, Window, chunk};
use crate::output::Printer;
use crate::progress::Progress;

/// The most problems that are reported for one timeline.
const PROBLEMS_MAX: usize = 100;

impl Archive {
    pub(in super::super) fn is_empty(&self) -> bool {
        self.timelines.is_empty() && self.unreadable.is_empty()
    }

    /// Prints one item for each window. A timeline that has none is only mentioned if it is the newest.
    pub(in super::super) fn list(&self, print: &mut Printer<'_>) -> io::Result<()> {
        for Window { timeline, cluster_name, from, to, is_encrypted } in self.windows() {
            let more = if is_encrypted { "  encrypted" } else { "" };
            print.item(
                |out| writeln!(out, "window  {cluster_name}  any time from {from} to {to}{more}"),
                || json!({ "backup": timeline, "state": "window", "cluster_name": cluster_name,
                           "from": from.to_string(), "to": to.to_string(), "from_ms": from.time_ms, "to_ms": to.time_ms,
                           "from_version": from.version, "to_version": to.version, "encrypted": is_encrypted }),
            )?;
        }
        if let Some(Timeline { folder, description, .. }) =
            self.timelines.last().filter(|it| it.window().is_none())
        {
            let cluster_name = &description.cluster_name;
            print.item(
                |out| writeln!(out, "no window yet  {cluster_name}  continuous backup has no base backup"),
                || json!({ "backup": folder.name(), "state": "starting", "cluster_name": cluster_name }),
            )?;
        }
        for (name, error) in &self.unreadable {
            print.item(
                |out| writeln!(out, "timeline {name}  unreadable: {error}"),
                || json!({ "backup": name, "state": "unreadable", "reason": error.to_string() }),
            )?;
        }
        Ok(())
    }

    /// Checks every timeline, but not its bases. Returns each timeline's name and problems. Fails if the storage does.
    pub(in super::super) fn verify(&self) -> impl Iterator<Item = Result<(String, Vec<Error>), Error>> {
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
    let progress = Progress::of_per_mille("verifying changes");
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
        progress.at(chain.per_mille());
    }
    // A wrong key fails on every file alike.
    problems.dedup_by(|a, b| a.kind() == ErrorKind::Key && b.kind() == ErrorKind::Key);
    Ok(problems)
}

/// Returns the error if it concerns the file or its key, and fails if it concerns the storage.
fn problem_of<T>(result: Result<T, Error>) -> Result<Option<Error>, Error> {
    result.err().map(super::super::inspect::as_problem).transpose()
}
