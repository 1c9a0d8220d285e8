//! `list-keys` and `scan`: stream keys in order, in bounded memory.

use bytes::Bytes;
use krita_toolkit::scan::ResumingScan;
use kritaclient::ScanOptions;
use kritaclient::keys::successor;

use super::arguments::{RangeArguments, key_bytes};
use super::query;
use crate::connection::Target;
use crate::failure::{Failure, Result};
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
) -> Result {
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
    if let stale @ 1.. = scan.stale_shard_count() {
        note::say(format_args!("note: results from {stale} shards may be stale: no quorum confirmed them"));
    }
    Ok(print.end_list()?)
}

/// The range that the arguments select: the prefix, narrowed by the bounds.
fn options(range: &RangeArguments) -> Result<ScanOptions> {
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
    decode: impl Fn(&str) -> Result<Bytes>,
) -> Result<ScanOptions> {
    if let Some(side) = [start, end].iter().position(|bound| bound.as_deref() == Some("")) {
        let flag = ["--start", "--end"][side];
        return Err(Failure::Usage(format!("{flag} must not be empty; omit it to leave that side open")));
    }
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
        assert!(matches!(options(&range), Err(Failure::Usage(_))), "an empty end is an unset variable");
    }
}
