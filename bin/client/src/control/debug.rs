//! `kritactl debug`: prints the files of a stopped node, using the engine's inspector.

use std::io::{self, Write};
use std::path::Path;

use krita_engine::inspect::{
    Directory, LogContext, SegmentItem, inspect_checkpoint, inspect_log, inspect_manifest, inspect_run,
    inspect_segment,
};
use krita_runtime::encryption::parse_name;
use serde_json::json;

use crate::control::files::{Folder, logs, master_keys, named};
use crate::control::{Debug, FileArguments, json, lock, text};
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;

/// Runs a `kritactl debug` command.
///
/// # Errors
/// A file is unreadable, in use by a node, or corrupt.
pub fn run(command: &Debug, print: &mut Printer<'_>) -> Result {
    let files = match command {
        Debug::Log { files, .. }
        | Debug::Segment { files, .. }
        | Debug::Run { files, .. }
        | Debug::Checkpoint { files }
        | Debug::Manifest { files, .. } => files,
    };
    refuse_if_in_use(files)?;
    let damaged = match command {
        Debug::Log { files, records } => log(files, *records, print)?,
        Debug::Segment { files, records, batch } => {
            let which = match (records, batch) {
                (true, _) => Which::All,
                (false, Some(batch)) => Which::One(*batch),
                (false, None) => Which::None,
            };
            segment(files, which, print)?
        }
        Debug::Run { files, keys } => run_file(files, *keys, print)?,
        Debug::Checkpoint { files } => checkpoint(files, print)?,
        Debug::Manifest { files, frames } => manifest(files, *frames, print)?,
    };
    print.end_list()?;
    if !damaged {
        return Ok(());
    }
    if !files.force && lock::is_in_use(&files.path)? {
        warn(
            "a node started during the inspection, so its writes may be reported as corruption; stop it and try again",
        );
    }
    Err(Failure::Damaged)
}

fn warn(what: &str) {
    let _closed = writeln!(io::stderr(), "kritactl: {what}");
}

fn refuse_if_in_use(files: &FileArguments) -> Result {
    let path = &files.path;
    if !lock::is_in_use(path).map_err(|error| named(path, error))? {
        return Ok(());
    }
    if !files.force {
        return Err(refused!(
            "{} is in use by a running node: stop the node, or inspect it anyway with --force",
            path.display()
        ));
    }
    warn("these files are in use by a running node: concurrent writes may be reported as corruption");
    Ok(())
}

/// Which batches are listed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Which {
    None,
    All,
    One(u64),
}

/// Prints batches and records as the inspector reads them.
struct Lister<'o, 'w> {
    print: &'o mut Printer<'w>,
    which: Which,
    /// Whether the current batch is selected, so that its records are printed.
    listing: bool,
    has_listed: bool,
}

impl Lister<'_, '_> {
    fn show(&mut self, item: SegmentItem<'_>) -> io::Result<()> {
        match item {
            SegmentItem::Batch(batch) => {
                self.listing = self.which == Which::All || self.which == Which::One(batch.sequence);
                self.has_listed |= self.listing;
                if !self.listing {
                    return Ok(());
                }
                self.print.item(|out| text::batch(out, batch), || json!(batch))
            }
            SegmentItem::Record(record, _) if self.listing => {
                self.print.item(|out| text::record(out, record), || json!(record))
            }
            SegmentItem::Record(..) => Ok(()),
        }
    }
}

fn log(files: &FileArguments, records: bool, print: &mut Printer<'_>) -> Result<bool> {
    let mut damaged = false;
    let master = master_keys(files)?;
    for path in logs(&files.path)? {
        let which = if records { Which::All } else { Which::None };
        let mut lister = Lister { print: &mut *print, which, listing: false, has_listed: false };
        let folder = Folder::unlock(&path, master.as_ref())?;
        let report = inspect_log(&folder, files.nonce, &mut |item| lister.show(item))?;
        if report.context.is_none() && !report.findings.has_corruption() {
            let what = format!(
                "{}: no log found; specify a log directory such as log-000, or a data directory",
                path.display()
            );
            return Err(Failure::Refused(what));
        }
        damaged |= report.findings.has_corruption();
        let path = path.display().to_string();
        print.item(|out| text::log(out, &path, &report), || json::log(&path, &report))?;
    }
    Ok(damaged)
}

/// Returns the directory of the file to inspect, and the name that the file has there.
fn locate(files: &FileArguments) -> Result<(Folder, String)> {
    let path = &files.path;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok((Folder::unlock(parent, master_keys(files)?.as_ref())?, parse_name(&name).0.to_owned()))
}

/// Returns the log's identity, from the manifest in the same directory as the file. `--nonce` overrides the manifest's
/// nonce.
fn context(files: &FileArguments, folder: &Folder) -> Result<LogContext> {
    let mut identity = None;
    for name in folder.names()?.iter().filter(|name| name.starts_with("manifest-")) {
        let report = inspect_manifest(folder.open(name)?.as_ref(), name, &mut |_| Ok(()))?;
        identity = report.identity.or(identity);
    }
    match (files.nonce, identity) {
        (None, Some(identity)) => Ok(identity.context()),
        (Some(nonce), Some(identity)) => Ok(LogContext { nonce, ..identity.context() }),
        (Some(nonce), None) => Ok(LogContext::with_nonce(nonce)),
        (None, None) => Err(refused!(
            "{}: cannot find the checksum seed: the directory has no readable manifest; pass the seed with --nonce",
            files.path.display()
        )),
    }
}

fn segment(files: &FileArguments, which: Which, print: &mut Printer<'_>) -> Result<bool> {
    let (folder, name) = locate(files)?;
    let context = context(files, &folder)?;
    let file = folder.open(&name)?;
    let mut lister = Lister { print: &mut *print, which, listing: false, has_listed: false };
    let report = inspect_segment(file.as_ref(), &name, context, &mut |item| lister.show(item))?;
    if let (Which::One(sequence), false) = (which, lister.has_listed) {
        warn(&format!("{name} has no intact batch {sequence}; list its batches with --records"));
    }
    print.item(
        |out| {
            text::segment(out, &report.summary)?;
            text::findings(out, &report.findings)
        },
        || json::verdict(json!(report.summary), &report.findings),
    )?;
    Ok(report.findings.has_corruption())
}

fn run_file(files: &FileArguments, keys: bool, print: &mut Printer<'_>) -> Result<bool> {
    let (folder, name) = locate(files)?;
    let context = context(files, &folder)?;
    let file = folder.open(&name)?;
    let report = inspect_run(file.as_ref(), &name, context, &mut |item| match keys {
        false => Ok(()),
        true => print.item(|out| text::run_item(out, &item), || json::run_item(&item)),
    })?;
    print.item(|out| text::run(out, &report), || json::verdict(json::run(&report), &report.findings))?;
    Ok(report.findings.has_corruption())
}

fn checkpoint(files: &FileArguments, print: &mut Printer<'_>) -> Result<bool> {
    let (folder, name) = locate(files)?;
    let context = context(files, &folder)?;
    let report = inspect_checkpoint(folder.open(&name)?.as_ref(), &name, context)?;
    print.item(|out| text::checkpoint(out, &report), || json::verdict(json!(report), &report.findings))?;
    Ok(report.findings.has_corruption())
}

fn manifest(files: &FileArguments, frames: bool, print: &mut Printer<'_>) -> Result<bool> {
    let (folder, name) = locate(files)?;
    let file = folder.open(&name)?;
    let report = inspect_manifest(file.as_ref(), &name, &mut |frame| match frames {
        false => Ok(()),
        true => print.item(|out| text::frame(out, frame), || json!(frame)),
    })?;
    print.item(
        |out| {
            text::manifest(out, &report)?;
            text::findings(out, &report.findings)
        },
        || json::verdict(json::manifest(&report), &report.findings),
    )?;
    Ok(report.findings.has_corruption())
}
