//! `export --csv`: writes a table that spreadsheets can open and `import` can read.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;
use krita_toolkit::scan::ResumingScan;
use kritaclient::Consistency;
use serde_json::json;

use super::destination::Destination;
use super::export::{empty, exported, failure_of, starts_again};
use super::formula::{guarded_key, guarded_value};
use super::lines::DEADLINE;
use super::part;
use super::rows::EXPORT_COLUMNS;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;

/// The byte-order mark, from which spreadsheets detect UTF-8.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Exports to a file or to stdout. A file is renamed to its final name once it is complete.
pub(super) fn export(
    file: &Path,
    prefix: &str,
    replaces: bool,
    consistency: Consistency,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    let prefix = Bytes::from(prefix.to_owned());
    if file == Path::new("-") {
        write_table(io::stdout().lock(), &prefix, consistency, target)?;
        return Ok(());
    }
    let name = file.display().to_string();
    let destination = Destination::of(file)?;
    if destination.is_taken() && !replaces {
        return Err(refused!("{name} already exists: choose another name, or overwrite it with --restart"));
    }
    let part = &destination.part;
    let named = |error: io::Error| refused!("cannot write {}: {error}", part.display());
    let begun = part::open_existing(part)?;
    if !replaces && begun.as_ref().is_some_and(is_resumable) {
        return Err(refused!(
            "an interrupted export left {}: continue with --resume and without --csv, or start over with \
             --restart",
            part.display()
        ));
    }
    let out = destination.emptied(begun)?;
    let mut attempt = 1;
    let keys = loop {
        match write_table(BufWriter::new(&out), &prefix, consistency, target) {
            Ok(keys) => break keys,
            Err(Failure::Krita(error) | Failure::Interrupted { error, .. })
                if starts_again(&error, attempt, consistency, target) =>
            {
                empty(&out).map_err(named)?;
                attempt += 1;
            }
            Err(failure) => {
                fs::remove_file(part).map_err(named)?;
                return Err(failure);
            }
        }
    };
    destination.complete(&out).map_err(named)?;
    print.line(format_args!("exported {keys} keys to {name}"), json!({ "file": name, "keys": keys }))
}

/// Whether an interrupted export can be resumed. A JSON Lines export can be, but a table cannot.
fn is_resumable(mut begun: &File) -> bool {
    let mut first = [0];
    begun.read_exact(&mut first).is_ok() && first == *b"{"
}

fn write_table(
    mut out: impl Write,
    prefix: &Bytes,
    consistency: Consistency,
    target: &Target,
) -> Result<u64> {
    out.write_all(BYTE_ORDER_MARK)?;
    let mut table = csv::WriterBuilder::new().terminator(csv::Terminator::CRLF).from_writer(out);
    let deadline_column = has_deadlines(target, prefix)?.then_some(DEADLINE);
    table.write_record(EXPORT_COLUMNS.into_iter().chain(deadline_column)).map_err(io::Error::from)?;
    let (mut keys, mut deadlines_lost) = (0, 0u64);
    for item in exported(target.client()?, prefix, None, consistency) {
        let (raw_key, record) = item.map_err(failure_of)?;
        let (Ok(key), Ok(value)) = (std::str::from_utf8(&raw_key), std::str::from_utf8(&record.value)) else {
            return Err(refused!(
                "cannot export key {:?} as CSV: the key or its value is not UTF-8; omit --csv",
                String::from_utf8_lossy(&raw_key)
            ));
        };
        let row = [guarded_key(key), guarded_value(value), record.version.to_string()];
        let deadline = record.deadline.map(|deadline| deadline.at_ms().to_string());
        deadlines_lost += u64::from(deadline.is_some() && deadline_column.is_none());
        let deadline = deadline_column.map(|_| deadline.unwrap_or_default());
        table.write_record(row.into_iter().chain(deadline)).map_err(io::Error::from)?;
        keys += 1;
    }
    table.flush()?;
    if deadlines_lost > 0 {
        note::say(format_args!(
            "warning: {deadlines_lost} keys got a TTL during the export, and are exported without it; export again"
        ));
    }
    Ok(keys)
}

/// Whether any key expires. Only then does the table get a column for deadlines.
fn has_deadlines(target: &Target, prefix: &Bytes) -> Result<bool> {
    let keys = kritaclient::ScanOptions::prefix(prefix.clone()).keys_only().per_key();
    for item in ResumingScan::new(target.client()?, keys).for_export() {
        if item?.1.deadline.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
