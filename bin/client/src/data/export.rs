//! `export`: keys and values as lines, see [`super::lines`].
//!
//! The file itself is the cursor: an interrupted export goes on behind the last whole line of `FILE.part`. Only a
//! complete one gets its name, so what is called `FILE` is never half an export.
//!
//! All of it is as of one moment, unless it is told otherwise. If the cluster does not hold that moment until the end,
//! the export begins anew, and at last goes on without it and says so.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kritaclient::blocking::Client;
use kritaclient::{Error, ErrorCode};
use serde_json::json;

use super::arguments::AgainArguments;
use super::import::{cluster_of, say_that_a_name_decides};
use super::keys::{Moment, Patient};
use super::lines::{Header, Line, Lines, end_line, parse, record_line};
use super::part;
use super::place::Place;
use crate::connection::{OnTimeout, Target};
use crate::failure::Failure;
use crate::note;
use crate::output::Printer;
use crate::progress::Progress;

/// Bytes that are held before they are written to the file.
const OUT_BYTES: usize = 1024 * 1024;

/// How often an export begins anew whose moment the cluster did not hold until the end.
const MOMENTS_MAX: u32 = 3;

/// Exports to a file, or to stdout.
pub(super) fn run(
    file: &Path,
    prefix: &str,
    again: AgainArguments,
    moment: Moment,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let is_stdout = file == Path::new("-");
    if is_stdout && again.resume {
        return Err(Failure::Usage(
            "--resume needs a file: an export to stdout cannot be resumed".to_owned(),
        ));
    }
    let prefix = Bytes::from(prefix.to_owned());
    let (cluster_name, cluster_id) = (target.options()?.cluster_name, Some(cluster_of(target)?));
    let header = Header { cluster_name, cluster_id, prefix };
    if is_stdout {
        return to_stdout(&header, moment, target, print);
    }
    let place = Place::of(file)?;
    let part = &place.part;
    let begun = part::begun(part)?;
    refuse_surprises(file, &place, begun.is_some(), again)?;
    let named = |error: io::Error| Failure::Refused(format!("cannot write {}: {error}", part.display()));
    let client = target.client()?;
    let (mut out, mut done) = match begun {
        Some(begun) if again.resume => resumed(begun, part, &header)?,
        begun => (place.emptied(begun)?, Done::default()),
    };
    if moment == Moment::OneIfHeld && done.keys > 0 {
        note::say(format_args!(
            "note: the first {} keys come from an older snapshot than the rest",
            done.keys
        ));
    }
    let progress = Progress::of_unknown("exporting");
    let (mut moments, on_timeout) = (1, target.on_timeout());
    loop {
        let is_last = moments == MOMENTS_MAX || again.resume;
        let wanted = if moment == Moment::OneIfHeld && !is_last { Moment::One } else { moment };
        let Err(error) =
            done.go_on(&mut out, &header, wanted, on_timeout, client, &progress).map_err(named)?
        else {
            break;
        };
        let has_ended = error.code() == ErrorCode::SnapshotEnded;
        let did_not_begin =
            done.keys == 0 && !matches!(error, Error::Denied(_)) && !on_timeout.ends_command(&error);
        if wanted == Moment::One && moment != wanted && (has_ended || did_not_begin) {
            // A cluster that cannot begin one now will not a moment later.
            moments = if has_ended { moments + 1 } else { MOMENTS_MAX };
            out.set_len(0).map_err(named)?;
            out.rewind().map_err(named)?;
            done = Done::default();
            continue;
        }
        let done =
            format!("{} keys were written to {}; rerun with --resume to continue", done.keys, part.display());
        return Err(Failure::Interrupted { error, done });
    }
    drop(progress);
    place.complete(&out).map_err(named)?;
    let name = file.display().to_string();
    print.result(
        |out| writeln!(out, "exported {} keys to {name} ({} bytes)", done.keys, done.bytes),
        || json!({ "file": name, "keys": done.keys, "bytes": done.bytes }),
    )?;
    Ok(())
}

fn to_stdout(
    header: &Header,
    moment: Moment,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    let mut keys = 0;
    let line = |print: &mut Printer<'_>, line: String| print.bytes((line + "\n").as_bytes());
    let client = target.client()?;
    line(print, header.line())?;
    for item in Patient::at(moment, target.on_timeout(), client, &header.prefix, None)?.without_leases() {
        let (key, record) = item?;
        line(print, record_line(&key, &record))?;
        keys += 1;
    }
    Ok(line(print, end_line(keys))?)
}

/// A file's name with something behind it.
pub(super) fn beside(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Nothing that is there is replaced or taken for something else unless it was asked for.
fn refuse_surprises(
    file: &Path,
    place: &Place,
    has_begun: bool,
    again: AgainArguments,
) -> Result<(), Failure> {
    let (name, part_name) = (file.display(), place.part.display());
    match (again.restart, again.resume, place.is_taken(), has_begun) {
        (true, _, _, _) | (false, false, false, false) | (false, true, _, true) => Ok(()),
        (false, true, true, false) => {
            Err(Failure::Refused(format!("cannot resume: {name} is already complete")))
        }
        (false, true, false, false) => {
            Err(Failure::Refused(format!("cannot resume: {part_name} does not exist; omit --resume")))
        }
        (false, false, _, true) => Err(Failure::Refused(format!(
            "an interrupted export left {part_name}: continue with --resume, or start over with --restart"
        ))),
        (false, false, true, false) => Err(Failure::Refused(format!(
            "{name} already exists: choose another name, or overwrite it with --restart"
        ))),
    }
}

/// How far an export is.
#[derive(Default, PartialEq, Eq, Debug)]
struct Done {
    keys: u64,
    bytes: u64,
    last: Option<Bytes>,
    /// Its first line is of an earlier release, which did not note the cluster's id.
    has_no_id: bool,
}

impl Done {
    /// Writes what is left. The inner error is the cluster's; what was written before it is in the file.
    fn go_on(
        &mut self,
        out: &mut File,
        header: &Header,
        moment: Moment,
        on_timeout: OnTimeout,
        client: &Client,
        progress: &Progress,
    ) -> io::Result<Result<(), Error>> {
        let mut out = BufWriter::with_capacity(OUT_BYTES, out);
        if self.bytes == 0 {
            self.write(&mut out, &header.line())?;
        }
        let items = match Patient::at(moment, on_timeout, client, &header.prefix, self.last.as_deref()) {
            Ok(items) => items,
            Err(error) => return out.flush().map(|()| Err(error)),
        };
        for item in items.without_leases() {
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

    /// Goes over what an interrupted export has written, up to the first line that is not whole, or not in order.
    fn of(part: impl io::BufRead, header: &Header) -> Result<Self, Failure> {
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
                    return Err(Failure::Refused(format!(
                        "it is an export of another cluster or prefix ({}); start over with --restart",
                        found.line()
                    )));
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

/// The file of an interrupted export, cut behind its last whole line.
fn resumed(mut file: File, part: &Path, header: &Header) -> Result<(File, Done), Failure> {
    let named =
        |error: io::Error| Failure::Refused(format!("cannot resume from {}: {error}", part.display()));
    let done = match Done::of(BufReader::new(&file), header) {
        Ok(done) => done,
        Err(Failure::Io(error)) => return Err(named(error)),
        Err(Failure::Refused(reason)) => {
            return Err(Failure::Refused(format!("cannot resume from {}: {reason}", part.display())));
        }
        Err(other) => return Err(other),
    };
    if done.has_no_id {
        say_that_a_name_decides(part);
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
    fn an_interrupted_export_goes_on_behind_its_last_whole_line() {
        let cluster_id = Some("1".to_owned());
        let header = Header { cluster_name: "c".to_owned(), cluster_id, prefix: Bytes::new() };
        let lines = [header.line(), pair_line(b"a", b"1", 1), pair_line(b"b", b"2", 2)];
        let whole = lines.join("\n") + "\n";
        for cut in 0..=whole.len() {
            let done = Done::of(&whole.as_bytes()[..cut], &header).unwrap();
            let lines_whole = whole[..cut].matches('\n').count();
            assert_eq!(done.keys, lines_whole.saturating_sub(1) as u64, "{cut}");
            let end = whole[..cut].rfind('\n').map_or(0, |at| at + 1);
            assert_eq!(done.bytes, end as u64, "{cut}");
        }
        let disordered = format!("{whole}{}\n", pair_line(b"a", b"3", 3));
        assert_eq!(Done::of(disordered.as_bytes(), &header).unwrap().bytes, whole.len() as u64);
        let others = [
            Header { prefix: "p".into(), ..header.clone() },
            Header { cluster_id: Some("2".to_owned()), ..header.clone() },
        ];
        for other in others {
            assert!(matches!(Done::of(whole.as_bytes(), &other), Err(Failure::Refused(_))));
        }
        assert!(!Done::of(whole.as_bytes(), &header).unwrap().has_no_id);
        let earlier = whole.replace("\"cluster_id\":\"1\",", "");
        let done = Done::of(earlier.as_bytes(), &header).unwrap();
        assert_eq!((done.keys, done.has_no_id), (2, true), "an earlier release knew the name alone");
    }
}
