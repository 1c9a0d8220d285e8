//! `backup list` and `backup verify`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde_json::json;

use super::manifest::{MANIFEST, Manifest, PART, SUMS, UNFINISHED, has_all, is_unfinished, path_of};
use super::part::digest_of;
use crate::failure::Failure;
use crate::note;
use crate::output::{Output, Printer};
use crate::progress::Progress;

/// The backups in a directory, oldest first.
pub(super) struct Backups {
    pub(super) complete: Vec<PathBuf>,
    pub(super) unfinished: Vec<PathBuf>,
    /// The error for an unreadable subdirectory whose name is not a backup's name, such as `lost+found`.
    inaccessible: Option<Failure>,
}

pub(super) fn backups_in(folder: &Path) -> Result<Backups, Failure> {
    let mut paths = Vec::new();
    let mut inaccessible = None;
    for entry in fs::read_dir(folder).map_err(|error| unreadable(folder, &error))? {
        let path = entry.map_err(|error| unreadable(folder, &error))?.path();
        match is_backup(&path) {
            Ok(true) => paths.push(path),
            // An empty directory must be reported, because it may be left from a failed attempt to copy a backup. An
            // empty `.part` directory is skipped, because it may be a backup that is just starting.
            Ok(false) if has_backup_name(&path) && !is_unfinished(&path) => paths.push(path),
            Ok(false) => {}
            Err(_) if has_backup_name(&path) => paths.push(path),
            Err(error) => inaccessible = Some(unreadable(&path, &error)),
        }
    }
    paths.sort();
    let (unfinished, complete) = paths.into_iter().partition(|path| is_unfinished(path));
    Ok(Backups { complete, unfinished, inaccessible })
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::Refused(format!("cannot read {}: {error}", path.display()))
}

/// Whether the directory contains at least one backup file. One file is enough, because an incompletely copied backup
/// may lack the others.
fn is_backup(path: &Path) -> io::Result<bool> {
    if path.join(MANIFEST).is_file() {
        return Ok(true);
    }
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(false);
        }
        Err(error) => return Err(error),
    };
    for entry in entries {
        let name = entry?.file_name();
        if name == SUMS || name.to_string_lossy().starts_with(PART) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the name has the form that `backup create` generates.
pub(super) fn has_backup_name(path: &Path) -> bool {
    let name = name_of(path);
    let Some((timestamp, more)) = name.split_at_checked("2026-12-22T02-00-00Z".len()) else { return false };
    // Backups taken in the same second get a numeric suffix.
    let more = more.strip_suffix(UNFINISHED).unwrap_or(more);
    let is_number = more.strip_prefix('-').is_some_and(|number| number.parse::<u32>().is_ok());
    (more.is_empty() || is_number)
        && timestamp.split_once('T').is_some_and(|(day, time)| {
            humantime::parse_rfc3339(&format!("{day}T{}", time.replace('-', ":"))).is_ok()
        })
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub(super) fn list(folder: &Path, print: &mut Printer<'_>) -> Result<(), Failure> {
    let Backups { complete, unfinished, inaccessible } = backups_in(folder)?;
    let is_empty = complete.is_empty() && unfinished.is_empty();
    if let Some(failure) = inaccessible.filter(|_| is_empty) {
        return Err(failure);
    }
    for path in complete.into_iter().chain(unfinished) {
        let name = name_of(&path);
        let manifest = match Manifest::read(&path) {
            Ok(manifest) => manifest,
            Err(failure) => {
                let reason = failure.message().unwrap_or_default();
                print.item(
                    |out| writeln!(out, "{name}  unreadable: {reason}"),
                    || json!({ "backup": name, "state": "unreadable", "reason": reason }),
                )?;
                continue;
            }
        };
        let bytes: u64 = manifest.own_parts().map(|part| part.bytes).sum();
        let (needs, keys, cluster) = (manifest.builds_on(), manifest.keys, &manifest.cluster_name);
        let state = if is_unfinished(&path) { "unfinished" } else { "complete" };
        print.item(
            |out| {
                let kind = match needs.last() {
                    None => "whole".to_owned(),
                    Some(last) => format!("what has changed since {last}"),
                };
                match state {
                    "complete" => writeln!(out, "{name}  {cluster}  {keys} keys  {bytes} bytes  {kind}"),
                    _ => writeln!(out, "{name}  {cluster}  unfinished: the next backup resumes it"),
                }
            },
            || json!({ "backup": name, "state": state, "cluster_name": cluster, "taken_at": manifest.taken_at,
                       "keys": keys, "bytes": bytes, "needs": needs, "metadata": manifest.metadata.is_some() }),
        )?;
    }
    if is_empty && print.output() == Output::Text {
        print.bytes(b"no backups\n")?;
    }
    print.end_list()?;
    Ok(())
}

pub(super) fn verify(path: &Path, print: &mut Printer<'_>) -> Result<(), Failure> {
    let mut checked = Verifier::default();
    let (mut is_corrupt, mut printed) = (false, Ok(()));
    for backup in backups_at(&resolve_backup_path(path)?)? {
        let (name, problems) = (name_of(&backup), checked.problems_of(&backup));
        is_corrupt |= !problems.is_empty();
        // Keep verifying after stdout is closed, as by `head`, so that the exit code covers all backups.
        printed = printed.and_then(|()| {
            print.item(
                |out| match problems.is_empty() {
                    true => writeln!(out, "{name}  good"),
                    false => problems.iter().try_for_each(|problem| writeln!(out, "{name}  {problem}")),
                },
                || json!({ "backup": name, "good": problems.is_empty(), "damage": problems }),
            )
        });
    }
    let printed = printed.and_then(|()| print.end_list());
    if is_corrupt {
        note::say("note: `kritactl backup create --full` makes a backup that does not depend on these");
        return Err(Failure::Damaged);
    }
    Ok(printed?)
}

/// Resolves a backup's path, which may be "." or a symbolic link. The backups that it depends on are usually next to
/// the real directory. If the backup was moved and replaced by a link, they are next to the link.
pub(super) fn resolve_backup_path(path: &Path) -> Result<PathBuf, Failure> {
    let resolved = match fs::canonicalize(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && path.is_symlink() => path.to_owned(),
        found => found.map_err(|error| unreadable(path, &error))?,
    };
    let link = std::path::absolute(path)?;
    let is_intact = |at: &Path| Manifest::read(at).is_ok_and(|manifest| has_all(at, manifest.parts()));
    Ok(if !is_intact(&resolved) && is_intact(&link) { link } else { resolved })
}

/// The backup at `path`, or all complete backups in that directory.
fn backups_at(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    if path.join(MANIFEST).is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let Backups { complete, unfinished, inaccessible } = match backups_in(path) {
        Err(_) if has_backup_name(path) => return Ok(vec![path.to_owned()]),
        found => found?,
    };
    for path in unfinished {
        for state in Verifier::default().problems_of(&path) {
            note::say(format_args!("note: {}  {state}", name_of(&path)));
        }
    }
    if !complete.is_empty() {
        return Ok(complete);
    }
    // `path` may itself be a backup that has lost its manifest, or all its files.
    if is_backup(path).unwrap_or(false) || has_backup_name(path) {
        return Ok(vec![path.to_owned()]);
    }
    let none = || Failure::Refused(format!("no backup found in {}", path.display()));
    Err(inaccessible.unwrap_or_else(none))
}

/// Caches each file's verification result, because incremental backups share files.
#[derive(Default)]
pub(super) struct Verifier(BTreeMap<PathBuf, Option<String>>);

impl Verifier {
    /// The problems of a backup and of the files that it depends on. Empty if it can be restored.
    pub(super) fn problems_of(&mut self, backup: &Path) -> Vec<String> {
        let manifest = match Manifest::read(backup) {
            Ok(_) if is_unfinished(backup) => {
                return vec!["unfinished: the next backup resumes it".to_owned()];
            }
            Ok(manifest) => manifest,
            Err(failure) => return failure.message().into_iter().collect(),
        };
        let progress = Progress::of_bytes("verifying", manifest.parts().map(|part| part.bytes).sum());
        let mut read = 0;
        let mut problems = Vec::new();
        for part in manifest.parts() {
            let path = path_of(backup, part);
            let found = self.0.entry(path.clone()).or_insert_with(|| {
                let on_progress = |more| {
                    read += more;
                    progress.at(read);
                };
                match digest_of(&path, on_progress) {
                    Ok((bytes, sha256)) if bytes == part.bytes && sha256 == part.sha256 => None,
                    Ok(_) => Some(format!("{} is damaged", path.display())),
                    Err(error) => Some(format!("{}: {error}", path.display())),
                }
            });
            problems.extend(found.clone());
        }
        problems
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::output::Style;

    #[test]
    fn empty_backup_directory_and_broken_link_are_reported() {
        let folder = std::env::temp_dir().join(format!("krita-backup-look-{}", std::process::id()));
        let (empty, nowhere) = ("2026-12-22T02-00-00Z", "2026-12-23T02-00-00Z-2");
        for name in [empty, "2026-12-24T02-00-00Z.part", "2026-12-22T02-00-00Z-notes", "other"] {
            fs::create_dir_all(folder.join(name)).unwrap();
        }
        fs::write(folder.join("2026-12-22T02-00-00Z.tar.gz"), "packed").unwrap();
        symlink("gone", folder.join(nowhere)).unwrap();
        let output_of = |done: &dyn Fn(&mut Printer<'_>) -> Result<(), Failure>| {
            let mut out = Vec::new();
            let ended = done(&mut Printer::new(&mut out, Output::Text, Style::PLAIN));
            (ended.map_err(|failure| failure.exit_code()), String::from_utf8(out).unwrap())
        };
        let is_listed =
            |text: &str, name: &str| text.lines().any(|line| line.starts_with(&format!("{name}  ")));
        let (ended, text) = output_of(&|print| list(&folder, print));
        assert!(ended.is_ok() && text.lines().count() == 2, "{text}");
        assert!(is_listed(&text, empty) && is_listed(&text, nowhere), "{text}");
        let (ended, text) = output_of(&|print| verify(&folder, print));
        assert!(ended == Err(11) && is_listed(&text, empty) && is_listed(&text, nowhere), "{text}");
        for name in [empty, nowhere] {
            let (ended, text) = output_of(&|print| verify(&folder.join(name), print));
            assert!(ended == Err(11) && is_listed(&text, name), "{text}");
        }
        fs::remove_dir_all(folder).unwrap();
    }
}
