//! `list-keys` and `scan`: stream keys in order, in bounded memory. Also the resuming scan that `export` uses.

use bytes::Bytes;
use kritaclient::blocking::{Client, Scan, Snapshot};
use kritaclient::keys::successor;
use kritaclient::{Error, Record, ScanOptions};

use super::arguments::{RangeArguments, key_bytes};
use super::query;
use crate::connection::{OnTimeout, Target};
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::print::{self, ValueForm};

/// What is listed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Listing {
    /// Keys.
    Keys,
    /// Keys and their values.
    Values,
}

impl Listing {
    /// Returns how values are printed, or `None` if only keys are listed.
    pub(super) fn value_form(self) -> Option<ValueForm> {
        match self {
            Self::Keys => None,
            Self::Values => Some(ValueForm::Bytes),
        }
    }
}

/// Prints a range.
pub(super) fn list(
    range: &RangeArguments,
    what: Listing,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let mut options = options(range)?;
    note_if_empty(&options);
    options.keys_only = what == Listing::Keys;
    if range.count {
        return query::count(target.client()?, options.into(), print).map(drop);
    }
    if range.reverse {
        return query::scan_reverse(target.client()?, options.into(), what, print);
    }
    let mut scan = ResumingScan::new(target.client()?, options);
    for item in scan.by_ref() {
        let (key, record) = item?;
        print::scanned(print, &key, &record, what.value_form())?;
    }
    scan.note_consistency();
    Ok(print.end_list()?)
}

/// The range that the arguments select: the prefix, narrowed by the bounds.
fn options(range: &RangeArguments) -> Result<ScanOptions, Failure> {
    let decode = |text: &str| key_bytes(text, range.base64);
    let mut options = narrowed(&range.prefix, [&range.start, &range.end], decode)?;
    if let Some(after) = &range.start_after {
        options.start = options.start.max(successor(&decode(after)?));
    }
    options.limit = range.limit;
    options.consistency = range.consistency.consistency();
    if is_empty_range(&options) {
        options.limit = Some(0);
    }
    Ok(options)
}

/// Returns the scan options for a prefix, narrowed by a start and an end. `decode` converts each command-line text to
/// bytes.
pub(super) fn narrowed(
    prefix: &str,
    [start, end]: [&Option<String>; 2],
    decode: impl Fn(&str) -> Result<Bytes, Failure>,
) -> Result<ScanOptions, Failure> {
    let mut options = ScanOptions::prefix(decode(prefix)?);
    options.start = options.start.max(decode(start.as_deref().unwrap_or_default())?);
    let end = decode(end.as_deref().unwrap_or_default())?;
    // An empty end means no bound.
    if !end.is_empty() && (options.end.is_empty() || end < options.end) {
        options.end = end;
    }
    Ok(options)
}

/// If the range cannot contain any key, prints a note that explains why.
pub(super) fn note_if_empty(options: &ScanOptions) {
    if is_empty_range(options) {
        note::say(
            "note: the range is empty: the start must be before the end, and both must be within the prefix",
        );
    }
}

fn is_empty_range(options: &ScanOptions) -> bool {
    !options.end.is_empty() && options.start >= options.end
}

/// Whether a scan reads from a cluster-wide snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotMode {
    /// All keys come from one snapshot, or the scan fails.
    Required,
    /// Uses a snapshot, but falls back to `PerShard` if it cannot be taken or expires.
    Preferred,
    /// Each shard is read at its own point in time.
    PerShard,
}

fn note_inconsistent_read(error: &Error) {
    note::say(format_args!(
        "note: the keys do not all come from one snapshot ({error}); for a consistent copy, use `kritactl backup`"
    ));
}

/// A scan that resumes after its last key if the cluster becomes unavailable. It keeps retrying as long as each attempt
/// makes progress.
pub(crate) struct ResumingScan<'c> {
    client: &'c Client,
    /// The snapshot to read; `None` reads the current data.
    snapshot: Option<Snapshot>,
    options: ScanOptions,
    scan: Scan,
    /// Whether the scan fails when the snapshot expires.
    requires_snapshot: bool,
    has_progressed: bool,
    was_interrupted: bool,
}

impl<'c> ResumingScan<'c> {
    pub(crate) fn new(client: &'c Client, options: ScanOptions) -> Self {
        let scan = client.scan(options.clone());
        Self {
            client,
            snapshot: None,
            options,
            scan,
            requires_snapshot: false,
            has_progressed: false,
            was_interrupted: false,
        }
    }

    /// Scans the keys that have a prefix and sort after `after`. Uses a snapshot if `mode` calls for one.
    ///
    /// # Errors
    /// The snapshot cannot be taken. With `SnapshotMode::Preferred`, that is an error only if access is denied or
    /// `--timeout` has passed.
    pub(super) fn at(
        mode: SnapshotMode,
        on_timeout: OnTimeout,
        client: &'c Client,
        prefix: &Bytes,
        after: Option<&[u8]>,
    ) -> Result<Self, Error> {
        let patient = Self::of_prefix(client, prefix, after);
        match mode {
            SnapshotMode::PerShard => Ok(patient),
            SnapshotMode::Required | SnapshotMode::Preferred => {
                match client.complete_snapshot(ScanOptions::prefix(prefix.clone())) {
                    Ok(snapshot) => {
                        let scan = snapshot.scan(patient.options.clone());
                        Ok(Self {
                            snapshot: Some(snapshot),
                            scan,
                            requires_snapshot: mode == SnapshotMode::Required,
                            ..patient
                        })
                    }
                    Err(error) if mode == SnapshotMode::Required || matches!(error, Error::Denied(_)) => {
                        Err(error)
                    }
                    Err(error) if on_timeout.ends_command(&error) => Err(error),
                    Err(error) => {
                        note_inconsistent_read(&error);
                        Ok(patient)
                    }
                }
            }
        }
    }

    fn restart(&mut self) {
        let options = self.options.clone();
        self.scan = match &self.snapshot {
            Some(snapshot) => snapshot.scan(options),
            None => self.client.scan(options),
        };
    }

    /// Prints a note if a shard's keys come from several points in time, or may be stale.
    fn note_consistency(&self) {
        let versions = self.scan.versions();
        let newer = versions.values().filter(|version| version.is_newer).count();
        let stale = self.scan.stale_shard_count();
        if newer > 0 || self.was_interrupted {
            note::say(
                "note: the scan continued on newer data for some shards, so later keys may reflect more recent writes",
            );
        }
        if stale > 0 {
            note::say(format_args!(
                "note: results from {stale} shards may be stale: no quorum confirmed them"
            ));
        }
    }

    /// Scans the keys that have a prefix and sort after `after`.
    pub(super) fn of_prefix(client: &'c Client, prefix: &Bytes, after: Option<&[u8]>) -> Self {
        let mut options = ScanOptions::prefix(prefix.clone());
        if let Some(after) = after {
            options.start = successor(after);
        }
        Self::new(client, options)
    }

    /// Returns the keys to export. Leases are omitted, because a copied lease would have no holder that knows about it.
    pub(super) fn without_leases(self) -> impl Iterator<Item = Result<(Bytes, Record), Error>> {
        let is_lease = |record: &Record| record.deadline.is_some_and(|deadline| deadline.is_lease);
        self.filter(move |item| !item.as_ref().is_ok_and(|(_, record)| is_lease(record)))
    }

    /// Scans the keys of a prefix without their values.
    pub(super) fn keys_of_prefix(client: &'c Client, prefix: &Bytes) -> Self {
        Self::new(client, ScanOptions::prefix(prefix.clone()).keys_only())
    }
}

impl Iterator for ResumingScan<'_> {
    type Item = Result<(Bytes, Record), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.scan.next_record()? {
                Ok((key, record)) => {
                    self.has_progressed = true;
                    self.options.start = successor(&key);
                    self.options.limit = self.options.limit.map(|limit| limit.saturating_sub(1));
                    return Some(Ok((key, record)));
                }
                Err(Error::Unavailable(_)) if self.has_progressed => {
                    self.has_progressed = false;
                    self.was_interrupted = true;
                    self.restart();
                }
                Err(error @ Error::SnapshotEnded(_))
                    if self.snapshot.is_some() && !self.requires_snapshot =>
                {
                    note_inconsistent_read(&error);
                    self.snapshot = None;
                    self.restart();
                }
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Arguments, Command};
    use clap::Parser;

    fn range(line: &str) -> (Bytes, Bytes, Option<u64>) {
        let words = ["kritaclient", "scan"].into_iter().chain(line.split_whitespace());
        let Command::Scan(range) = Arguments::parse_from(words).command else { panic!("{line}") };
        let options = options(&range).unwrap();
        (options.start, options.end, options.limit)
    }

    #[test]
    fn start_and_end_flags_narrow_the_prefix_range() {
        for (line, start, end, limit) in [
            ("", "", "", None),
            ("b", "b", "c", None),
            ("b --start a --end z", "b", "c", None),
            ("b --start b5 --end b7 --limit 3", "b5", "b7", Some(3)),
            ("--start-after b5", "b5\0", "", None),
            ("b --start c", "c", "c", Some(0)),
            ("b --end a", "b", "a", Some(0)),
            ("/w== --base64", "\u{fffd}", "", None),
        ] {
            let found = range(line);
            assert_eq!((found.1.as_ref(), found.2), (end.as_bytes(), limit), "{line}");
            let expected = if line.contains("base64") { &[0xff][..] } else { start.as_bytes() };
            assert_eq!(found.0.as_ref(), expected, "{line}");
        }
        let words = ["kritaclient", "scan", "b", "--end", ""];
        let Command::Scan(range) = Arguments::parse_from(words).command else { panic!("{words:?}") };
        assert_eq!(options(&range).unwrap().end, "c", "an empty end does not lead out of the prefix");
    }
}
