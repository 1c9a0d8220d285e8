//! `export`: writes keys and values in the format of [`super::lines`].
//!
//! `FILE.part` is renamed only when complete, so `FILE` is never a partial export.
//!
//! All keys show one point in time, so an export that loses its snapshot starts over or fails. With `--no-snapshot`,
//! the file itself is the cursor: an interrupted export resumes after its last complete line.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use krita_toolkit::chunks::ATTEMPTS;
use krita_toolkit::scan::ResumingScan;
use kritaclient::blocking::Client;
use kritaclient::keys::successor;
use kritaclient::{Consistency, Error, Record, ScanOptions};
use serde_json::json;

use super::arguments::AgainArguments;
use super::destination::Destination;
use super::import::{cluster_id_of, warn_about_missing_cluster_id};
use super::lines::{Header, Line, Lines, end_line, parse, record_line};
use super::part;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;

/// The size of the output buffer.
const OUT_BYTES: usize = 1024 * 1024;

/// Exports to a file, or to stdout.
pub(super) fn run(
    file: &Path,
    prefix: &str,
    again: AgainArguments,
    consistency: Consistency,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    let is_stdout = file == Path::new("-");
    if is_stdout && again.resume {
        return Err(Failure::Usage(
            "--resume needs a file: an export to stdout cannot be resumed".to_owned(),
        ));
    }
    let prefix = Bytes::from(prefix.to_owned());
    let (cluster_name, cluster_id) = (target.options()?.cluster_name, Some(cluster_id_of(target)?));
    let header = Header { cluster_name, cluster_id, prefix };
    if is_stdout {
        return to_stdout(&header, consistency, target, print);
    }
    let destination = Destination::of(file)?;
    let part = &destination.part;
    let begun = part::open_existing(part)?;
    check_existing_files(file, &destination, begun.is_some(), again)?;
    let named = |error: io::Error| refused!("cannot write {}: {error}", part.display());
    let client = target.client()?;
    let (mut out, mut done) = match begun {
        Some(begun) if again.resume => resumed(begun, part, &header)?,
        begun => (destination.emptied(begun)?, ExportProgress::default()),
    };
    let is_per_key = consistency == Consistency::PerKey;
    if !is_per_key && done.keys > 0 {
        note::say(
            "note: starting again, so that all keys show one point in time; to continue, add --no-snapshot",
        );
    }
    let progress = Progress::of_unknown("exporting");
    for attempt in 1.. {
        if !is_per_key {
            empty(&out).map_err(named)?;
            done = ExportProgress::default();
        }
        match done.write_remaining(&mut out, &header, consistency, client, &progress).map_err(named)? {
            Ok(()) => break,
            Err(error) if starts_again(&error, attempt, consistency, target) => {}
            Err(error) => {
                let done = format!(
                    "{} keys were written to {}; rerun with --restart, or with --resume --no-snapshot to continue",
                    done.keys,
                    part.display()
                );
                return Err(Failure::Interrupted { error, done });
            }
        }
    }
    drop(progress);
    destination.complete(&out).map_err(named)?;
    let name = file.display().to_string();
    print.line(
        format_args!("exported {} keys to {name} ({} bytes)", done.keys, done.bytes),
        json!({ "file": name, "keys": done.keys, "bytes": done.bytes }),
    )
}

/// Returns the keys to export that have a prefix and sort after `after`.
pub(super) fn exported<'c>(
    client: &'c Client,
    prefix: &Bytes,
    after: Option<&[u8]>,
    consistency: Consistency,
) -> impl Iterator<Item = Result<(Bytes, Record), Error>> + use<'c> {
    let range = ScanOptions::prefix(prefix.clone());
    let start = after.map_or_else(|| range.start.clone(), successor);
    ResumingScan::new(client, ScanOptions { start, consistency, ..range }).for_export()
}

/// Whether an export to a file starts over on a new snapshot after this error. Attempts are numbered from 1.
pub(super) fn starts_again(error: &Error, attempt: usize, consistency: Consistency, target: &Target) -> bool {
    matches!(error, Error::SnapshotEnded(_) | Error::Unavailable(_))
        && consistency != Consistency::PerKey
        && attempt < ATTEMPTS
        && !target.on_timeout().ends_command(error)
}

/// The failure of an export that cannot start over.
pub(super) fn failure_of(error: Error) -> Failure {
    if !matches!(error, Error::SnapshotEnded(_)) {
        return error.into();
    }
    Failure::Interrupted { error, done: "the export is incomplete; --no-snapshot reads per key".to_owned() }
}

/// Discards what an earlier attempt has written.
pub(super) fn empty(mut out: &File) -> io::Result<()> {
    out.set_len(0)?;
    out.rewind()
}

fn to_stdout(header: &Header, consistency: Consistency, target: &Target, print: &mut Printer<'_>) -> Result {
    let mut keys = 0;
    let line = |print: &mut Printer<'_>, line: String| print.bytes((line + "\n").as_bytes());
    let client = target.client()?;
    line(print, header.line())?;
    for item in exported(client, &header.prefix, None, consistency) {
        let (key, record) = item.map_err(failure_of)?;
        line(print, record_line(&key, &record))?;
        keys += 1;
    }
    Ok(line(print, end_line(keys))?)
}

/// Appends a suffix to a file's name.
pub(super) fn beside(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Fails if the export would overwrite or resume a file without the required flag, or if there is nothing to resume.
fn check_existing_files(
    file: &Path,
    destination: &Destination,
    has_begun: bool,
    again: AgainArguments,
) -> Result {
    let (name, part_name) = (file.display(), destination.part.display());
    match (again.restart, again.resume, destination.is_taken(), has_begun) {
        (true, _, _, _) | (false, false, false, false) | (false, true, _, true) => Ok(()),
        (false, true, true, false) => Err(refused!("cannot resume: {name} is already complete")),
        (false, true, false, false) => {
            Err(refused!("cannot resume: {part_name} does not exist; omit --resume"))
        }
        (false, false, _, true) => Err(refused!(
            "an interrupted export left {part_name}: continue with --resume, or start over with --restart"
        )),
        (false, false, true, false) => {
            Err(refused!("{name} already exists: choose another name, or overwrite it with --restart"))
        }
    }
}

/// The progress of an export.
#[derive(Default, PartialEq, Eq, Debug)]
struct ExportProgress {
    keys: u64,
    bytes: u64,
    last: Option<Bytes>,
    /// True if the header lacks the cluster ID, because an older release wrote it.
    has_no_id: bool,
}

impl ExportProgress {
    /// Writes the remaining keys. The outer error comes from writing the file. The inner error comes from the cluster;
    /// in that case, all keys read so far have been flushed.
    fn write_remaining(
        &mut self,
        out: &mut File,
        header: &Header,
        consistency: Consistency,
        client: &Client,
        progress: &Progress,
    ) -> io::Result<Result<(), Error>> {
        let mut out = BufWriter::with_capacity(OUT_BYTES, out);
        if self.bytes == 0 {
            self.write(&mut out, &header.line())?;
        }
        for item in exported(client, &header.prefix, self.last.as_deref(), consistency) {
            let (key, record) = match item {
                Ok(item) => item,
                Err(error) => return out.flush().map(|()| Err(error)),
            };
            self.write(&mut out, &record_line(&key, &record))?;
            self.keys += 1;
            progress.at(self.keys);
        }
        self.write(&mut out, &end_line(self.keys))?;
        out.flush().map(Ok)
    }

    fn write(&mut self, out: &mut impl Write, line: &str) -> io::Result<()> {
        out.write_all(line.as_bytes())?;
        out.write_all(b"\n")?;
        self.bytes += line.len() as u64 + 1;
        Ok(())
    }

    /// Reads the progress of an interrupted export, up to the first line that is incomplete or out of order.
    fn of(part: impl io::BufRead, header: &Header) -> Result<Self> {
        let mut done = Self::default();
        let mut lines = Lines::new(part, 0);
        let mut is_first = true;
        while let Some(line) = lines.next()? {
            if !line.ends_with(b"\n") {
                break;
            }
            match parse(line) {
                Ok(Line::Header(found)) if is_first && found.may_be(header) => {
                    done.has_no_id = found.cluster_id.is_none();
                }
                Ok(Line::Header(found)) if is_first => {
                    return Err(refused!(
                        "it is an export of another cluster or prefix ({}); start over with --restart",
                        found.line()
                    ));
                }
                Ok(Line::Pair(key, ..)) if !is_first && done.last.as_ref().is_none_or(|last| *last < key) => {
                    done.keys += 1;
                    done.last = Some(key);
                }
                Ok(_) | Err(_) => break,
            }
            is_first = false;
            done.bytes = lines.offset;
        }
        Ok(done)
    }
}

/// Truncates an interrupted export after its last complete line, and positions the file there.
fn resumed(mut file: File, part: &Path, header: &Header) -> Result<(File, ExportProgress)> {
    let named = |error: io::Error| refused!("cannot resume from {}: {error}", part.display());
    let done = match ExportProgress::of(BufReader::new(&file), header) {
        Ok(done) => done,
        Err(Failure::Io(error)) => return Err(named(error)),
        Err(Failure::Refused(reason)) => {
            return Err(refused!("cannot resume from {}: {reason}", part.display()));
        }
        Err(other) => return Err(other),
    };
    if done.has_no_id {
        warn_about_missing_cluster_id(part);
    }
    file.set_len(done.bytes).map_err(named)?;
    file.seek(SeekFrom::End(0)).map_err(named)?;
    Ok((file, done))
}

#[cfg(test)]
mod tests {
    use super::super::lines::pair_line;
    use super::*;

    #[test]
    fn interrupted_export_resumes_after_its_last_complete_line() {
        let cluster_id = Some("1".to_owned());
        let header = Header { cluster_name: "c".to_owned(), cluster_id, prefix: Bytes::new() };
        let lines = [header.line(), pair_line(b"a", b"1", 1), pair_line(b"b", b"2", 2)];
        let whole = lines.join("\n") + "\n";
        for cut in 0..=whole.len() {
            let done = ExportProgress::of(&whole.as_bytes()[..cut], &header).unwrap();
            let lines_whole = whole[..cut].matches('\n').count();
            assert_eq!(done.keys, lines_whole.saturating_sub(1) as u64, "{cut}");
            let end = whole[..cut].rfind('\n').map_or(0, |at| at + 1);
            assert_eq!(done.bytes, end as u64, "{cut}");
        }
        let disordered = format!("{whole}{}\n", pair_line(b"a", b"3", 3));
        assert_eq!(ExportProgress::of(disordered.as_bytes(), &header).unwrap().bytes, whole.len() as u64);
        let others = [
            Header { prefix: "p".into(), ..header.clone() },
            Header { cluster_id: Some("2".to_owned()), ..header.clone() },
        ];
        for other in others {
            assert!(matches!(ExportProgress::of(whole.as_bytes(), &other), Err(Failure::Refused(_))));
        }
        assert!(!ExportProgress::of(whole.as_bytes(), &header).unwrap().has_no_id);
        let earlier = whole.replace("\"cluster_id\":\"1\",", "");
        let done = ExportProgress::of(earlier.as_bytes(), &header).unwrap();
        assert_eq!((done.keys, done.has_no_id), (2, true), "an older release recorded only the name");
    }
}
