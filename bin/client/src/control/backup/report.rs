//! Prints the notes, the progress and the reports of [`krita_backup`], and gives its errors their exit codes.

use std::io;

use krita_backup::{
    BackupError, Folder, Listed, Observer, PruneOptions, Pruned, StorageError, Summary, Total, UNFINISHED,
    Verdict, Window, format_time,
};
use serde_json::{Value, json};

use crate::control::access::end_list;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;

/// Shows notes and progress on stderr.
pub(super) struct Terminal;

impl Observer for Terminal {
    fn note(&self, message: &str) {
        note::say(format_args!("note: {message}"));
    }

    fn warn(&self, message: &str) {
        note::say(format_args!("warning: {message}"));
    }

    fn begin(&self, step: &'static str, total: Total) -> krita_backup::Progress {
        let bar = match total {
            Total::Bytes(bytes) => Progress::of_bytes(step, bytes),
            Total::Keys(keys) => Progress::of_keys(step, keys),
            Total::EstimatedKeys(keys) => Progress::of_estimated_keys(step, keys),
            Total::PendingKeys(count) => Progress::of_pending_estimate(step, count),
            Total::UnknownKeys => Progress::of_unknown(step),
            Total::PerMille => Progress::of_per_mille(step),
        };
        Box::new(move |position| bar.at_or_beyond_estimate(position))
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(error) => Self::Krita(error),
            BackupError::Interrupted(error, done) => Self::Interrupted { error, done },
            BackupError::Denied(reason) => Self::Exit { code: 4, message: Some(reason) },
            BackupError::Unavailable(reason) => Self::Exit { code: 5, message: Some(reason) },
            BackupError::Invalid(reason) => Self::Usage(reason),
            BackupError::Refused(reason) => Self::Refused(reason),
        }
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        BackupError::from(error).into()
    }
}

pub(super) fn created(backup: &Summary, print: &mut Printer<'_>) -> io::Result<()> {
    let Summary { path, taken_at, keys, bytes, needs, .. } = backup;
    let more = match &needs[..] {
        [] => String::new(),
        [only] => format!("\nit needs an earlier one, {only}: keep that"),
        [.., last] => format!("\nit needs {} earlier ones, the last of them {last}: keep them", needs.len()),
    };
    let value = json!({ "backup": path, "taken_at": taken_at, "keys": keys, "bytes": bytes, "needs": needs,
                        "metadata": backup.has_metadata, "encrypted": backup.is_encrypted });
    let text = format!("{path} has all {keys} keys as of {taken_at}; {bytes} bytes are new");
    print.result(|out| writeln!(out, "{text}{more}"), || value)
}

pub(super) fn pruned(pruned: &Pruned, options: PruneOptions, print: &mut Printer<'_>) -> io::Result<()> {
    let (Pruned { backups, chunks, bytes }, PruneOptions { since_ms, dry_run }) = (pruned, options);
    let (verb, since) = (if dry_run { "would delete" } else { "deleted" }, format_time(since_ms));
    print.result(
        |out| {
            backups.iter().try_for_each(|backup| writeln!(out, "{verb} {backup}"))?;
            let count = backups.len();
            writeln!(out, "{verb} {count} backups and {chunks} chunks, {bytes} bytes; nothing after {since} needs them")
        },
        || json!({ "backups": backups, "chunks": chunks, "bytes": bytes, "keep_since": since, "dry_run": dry_run }),
    )
}

pub(super) fn list(location: &Folder, print: &mut Printer<'_>) -> Result {
    let mut items = krita_backup::list(location)?.peekable();
    let is_empty = items.peek().is_none();
    for item in items {
        let (line, value) = describe(&item?);
        print.item(|out| writeln!(out, "{line}"), || value)?;
    }
    end_list(is_empty, "no backups", print)
}

fn describe(item: &Listed) -> (String, Value) {
    let more = |is_encrypted: &bool| if *is_encrypted { "  encrypted" } else { "" };
    let backup = |it: &Summary, state: &str, details: &str| {
        let value = json!({ "backup": it.name, "state": state, "cluster_name": it.cluster_name,
                            "taken_at": it.taken_at, "keys": it.keys, "bytes": it.bytes, "needs": it.needs,
                            "metadata": it.has_metadata, "encrypted": it.is_encrypted });
        (format!("{}  {}  {details}", it.name, it.cluster_name), value)
    };
    let unreadable = |kind: &str, name: &str, error: &StorageError| {
        let value = json!({ "backup": name, "state": "unreadable", "reason": error.to_string() });
        (format!("{kind}{name}  unreadable: {error}"), value)
    };
    match item {
        Listed::Complete(it @ Summary { keys, bytes, needs, is_encrypted, .. }) => {
            let kind = needs.last().map_or("whole".into(), |last| format!("what has changed since {last}"));
            backup(it, "complete", &format!("{keys} keys  {bytes} bytes  {kind}{}", more(is_encrypted)))
        }
        Listed::Unfinished(it) => backup(it, "unfinished", UNFINISHED),
        Listed::Unreadable(name, error) => unreadable("", name, error),
        Listed::UnreadableTimeline(name, error) => unreadable("timeline ", name, error),
        Listed::Window(Window { timeline, cluster_name, from, to, is_encrypted }) => (
            format!("window  {cluster_name}  any time from {from} to {to}{}", more(is_encrypted)),
            json!({ "backup": timeline, "state": "window", "cluster_name": cluster_name,
                    "from": from.to_string(), "to": to.to_string(), "from_ms": from.time_ms, "to_ms": to.time_ms,
                    "from_version": from.version, "to_version": to.version, "encrypted": is_encrypted }),
        ),
        Listed::Starting(timeline, cluster_name) => (
            format!("no window yet  {cluster_name}  continuous backup has no base backup"),
            json!({ "backup": timeline, "state": "starting", "cluster_name": cluster_name }),
        ),
    }
}

pub(super) fn verify(location: &Folder, print: &mut Printer<'_>) -> Result {
    let mut printed = Ok(());
    let verdict = krita_backup::verify(location, |name, problems| {
        let problems: Vec<String> = problems.iter().map(StorageError::to_string).collect();
        // Keep verifying after stdout is closed, as by `head`, so that the exit code covers all backups.
        if printed.is_ok() {
            printed = print.item(
                |out| match problems.is_empty() {
                    true => writeln!(out, "{name}  good"),
                    false => problems.iter().try_for_each(|problem| writeln!(out, "{name}  {problem}")),
                },
                || json!({ "backup": name, "good": problems.is_empty(), "damage": problems }),
            );
        }
    })?;
    let printed = printed.and_then(|()| print.end_list());
    match verdict {
        Verdict::Intact => Ok(printed?),
        Verdict::WrongKey(error) => Err(error.into()),
        Verdict::Corrupt => {
            note::say("note: `kritactl backup create --full` makes a backup that does not depend on these");
            Err(Failure::Damaged)
        }
    }
}
