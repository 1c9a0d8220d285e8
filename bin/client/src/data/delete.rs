//! `delete --prefix`, `--start` and `--end`: deletes a range of keys across all shards.
//!
//! It is not atomic, and spares queues and held locks. After an interruption, the same command deletes the rest.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::queue::{PARTITIONS, partition_prefix};
use krita_proto::range_delete::{MARKER_PREFIX, covers_queue, spares_markers};
use krita_toolkit::chunks::OnTimeout;
use kritaclient::blocking::Client;
use kritaclient::{Error, Query, RangeDelete, ScanOptions};
use serde_json::json;

use super::arguments::{DeleteArguments, key_bytes};
use super::keys::{narrowed, note_if_empty};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Printer, shown, with_bytes};
use crate::progress::Progress;

/// How many consecutive requests may find the cluster unavailable. Each gets the full timeout.
const ATTEMPTS: u32 = 5;

/// Deletes the keys, or counts them.
pub(super) fn range(delete: &DeleteArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let selection = Selection::new(delete)?;
    let which = selection.description();
    delete.consent.check_terminal(&format!("this deletes {which}"))?;
    note_if_empty(&selection.range);
    let client = target.client()?;
    let (mut jobs, mut noted) = (0, BTreeSet::new());
    if delete.consent.dry_run || !delete.consent.yes {
        let queues = client.list_queues();
        // The count must include the jobs that are deleted. Otherwise the queues are needed only for notes.
        let queues = if selection.deletes_queues { queues? } else { queues.unwrap_or_default() };
        for queue in queues.into_iter().filter(|it| selection.overlaps(&it.name)) {
            selection.note_queue(&queue.name);
            let counts = queue.counts.filter(|_| selection.deletes(&queue.name)).unwrap_or_default();
            jobs += counts.depth() + counts.dead;
            noted.insert(queue.name);
        }
    }
    let (verb, keys) = if delete.consent.dry_run {
        ("would delete", jobs + count(client, &selection)?)
    } else {
        let progress = match (!delete.consent.yes).then(|| count(client, &selection)).transpose()? {
            Some(keys) => {
                delete.consent.ask(&format!("delete {which} (currently {})", keys + jobs))?;
                Progress::of_keys("deleting", keys + jobs)
            }
            None => Progress::of_unknown("deleting"),
        };
        ("deleted", remove(client, &selection, target.on_timeout(), &progress, noted)?)
    };
    let value = json!({ "keys": keys, "dry_run": delete.consent.dry_run });
    let value = selection.flags.iter().fold(value, |value, (name, bytes)| with_bytes(value, name, bytes));
    print.line(format_args!("{verb} {keys} keys"), value)
}

/// The keys to delete.
struct Selection {
    /// The flags that were given, with their decoded values.
    flags: Vec<(&'static str, Bytes)>,
    range: ScanOptions,
    deletes_queues: bool,
    notes_queues: bool,
}

impl Selection {
    fn new(delete: &DeleteArguments) -> Result<Self> {
        let decode = |text: &str| key_bytes(text, delete.base64);
        let prefix = delete.prefix.as_deref().unwrap_or_default();
        let given = [("prefix", &delete.prefix), ("start", &delete.start), ("end", &delete.end)];
        let flags = given
            .into_iter()
            .filter_map(|(name, text)| Some(decode(text.as_ref()?).map(|bytes| (name, bytes))));
        Ok(Self {
            flags: flags.collect::<Result<_, _>>()?,
            range: narrowed(prefix, [&delete.start, &delete.end], decode)?.keys_only(),
            deletes_queues: delete.delete_queues,
            notes_queues: !delete.keep_queues,
        })
    }

    /// Whether the range can contain keys of this queue.
    fn overlaps(&self, queue: &str) -> bool {
        let ScanOptions { start, end, .. } = &self.range;
        let local = (!queue.contains('{')).then(|| Bytes::from(format!("{queue}/{{~")));
        let mut prefixes = (0..PARTITIONS).map(|partition| partition_prefix(queue, partition)).chain(local);
        prefixes.any(|prefix| *start < prefix_end(&prefix) && (end.is_empty() || start.max(&prefix) < end))
    }

    fn deletes(&self, queue: &str) -> bool {
        self.deletes_queues && covers_queue(&self.range.start, &self.range.end, queue)
    }

    /// Says what becomes of a queue that has keys in the range.
    fn note_queue(&self, queue: &str) {
        let (verb, reason) = match self.deletes_queues {
            _ if !self.notes_queues => return,
            true if self.deletes(queue) => ("deletes", ""),
            true => ("spares", ", because only a part of it is in the range"),
            false => ("spares", "; to delete it, use --delete-queues"),
        };
        note::say(format_args!("this {verb} the queue \"{queue}\"{reason}"));
    }

    fn description(&self) -> String {
        let limits = self.flags.iter().filter(|(_, bytes)| !bytes.is_empty());
        let limits: Vec<String> =
            limits.map(|(name, bytes)| format!("{name} \"{}\"", shown(bytes))).collect();
        match limits.is_empty() {
            true => "EVERY key in the cluster outside queues and held locks".to_owned(),
            false => format!("all keys with {}", limits.join(" and ")),
        }
    }
}

fn note_locks(locks: u64) {
    if locks > 0 {
        note::say(format_args!("this spares {locks} held {}", if locks == 1 { "lock" } else { "locks" }));
    }
}

/// Counts the keys outside queues, held locks and spared idempotency markers, on the servers.
fn count(client: &Client, selection: &Selection) -> Result<u64> {
    let count = |range: ScanOptions| {
        let mut query = Query::from(range);
        query.includes_queues = false;
        query.except_locks = true;
        client.count(query.per_key())
    };
    let (ScanOptions { start, end, .. }, mut markers) =
        (&selection.range, ScanOptions::prefix(MARKER_PREFIX));
    if !end.is_empty() {
        markers.end = markers.end.min(end.clone());
    }
    let has_markers = spares_markers(start, end) && *start < markers.start && markers.start < markers.end;
    let spared = if has_markers { count(markers.keys_only())? } else { 0 };
    if spared > 0 {
        note::say(format_args!(
            "this spares {spared} idempotency keys; to delete them, use --prefix '{MARKER_PREFIX}'"
        ));
    }
    Ok(count(selection.range.clone())?.saturating_sub(spared))
}

/// Deletes the selected keys, and returns how many were deleted.
fn remove(
    client: &Client,
    selection: &Selection,
    on_timeout: OnTimeout,
    progress: &Progress,
    mut noted: BTreeSet<String>,
) -> Result<u64> {
    let range = &selection.range;
    let mut delete = match (range.start.is_empty(), range.end.is_empty()) {
        (true, true) => RangeDelete::all(),
        (true, false) => RangeDelete::range(RangeDelete::FIRST_KEY, range.end.clone()),
        (false, true) => RangeDelete::range(range.start.clone(), RangeDelete::END_OF_KEYS),
        (false, false) => RangeDelete::range(range.start.clone(), range.end.clone()),
    };
    if selection.deletes_queues {
        delete = delete.delete_queues();
    }
    let mut failures = 0;
    while !delete.is_done() {
        match client.delete_next(&mut delete) {
            Ok(()) => failures = 0,
            Err(error) if on_timeout.ends_command(&error) => {
                return Err(interrupted(delete.deleted(), error));
            }
            Err(Error::Unavailable(_)) if failures + 1 < ATTEMPTS => failures += 1,
            Err(error) => return Err(interrupted(delete.deleted(), error)),
        }
        for queue in
            delete.queues().chain(delete.spared_queues()).filter(|queue| noted.insert((*queue).to_owned()))
        {
            selection.note_queue(queue);
        }
        progress.at(delete.deleted());
    }
    note_locks(delete.spared_locks());
    Ok(delete.deleted())
}

fn interrupted(removed: u64, error: Error) -> Failure {
    let done = format!("at least {removed} keys were deleted; run the same command again to delete the rest");
    Failure::Interrupted { error, done }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::data::{Arguments, Command};

    fn selection(words: &[&str]) -> Option<Selection> {
        let arguments = Arguments::try_parse_from([&["kritaclient", "delete"], words].concat()).ok()?;
        let Command::Delete(delete) = arguments.command else { panic!("{words:?}") };
        Selection::new(&delete).ok()
    }

    #[test]
    fn bounds_narrow_the_prefix_and_appear_in_the_confirmation_prompt() {
        let selected = selection(&["--prefix", "log/", "--end", "log/2026"]).unwrap();
        assert_eq!((&selected.range.start[..], &selected.range.end[..]), (&b"log/"[..], &b"log/2026"[..]));
        assert_eq!(selected.description(), r#"all keys with prefix "log/" and end "log/2026""#);
        assert_eq!(
            selection(&["--prefix", ":all:"]).unwrap().description(),
            "EVERY key in the cluster outside queues and held locks"
        );
    }

    #[test]
    fn empty_prefix_does_not_widen_a_range() {
        assert!(["--start", "--end"].iter().all(|bound| selection(&["--prefix", "", bound, "m"]).is_none()));
    }

    #[test]
    fn empty_bound_does_not_select_every_key() {
        assert!(selection(&["--start", ""]).is_none() && selection(&["--start", "a", "--end", ""]).is_none());
    }
}
