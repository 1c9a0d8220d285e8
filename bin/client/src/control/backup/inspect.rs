//! `backup list` and `backup verify`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use super::archive::Archive;
use super::draft;
use super::listing::{Backups, backups_in, has_backup_name, is_backup, resolve_links};
use super::manifest::{CATALOG, MANIFEST, Manifest};
use super::storage::{Error, ErrorKind, Folder, StoredFile, in_parallel};
use crate::failure::Failure;
use crate::note;
use crate::output::{Output, Printer};
use crate::progress::Progress;

const UNFINISHED: &str = "unfinished: the next backup resumes it";

pub(super) fn list(folder: &Folder, print: &mut Printer<'_>) -> Result<(), Failure> {
    let Backups { complete, unfinished, inaccessible } = backups_in(folder)?;
    let archive = Archive::open(folder)?;
    let is_empty = complete.is_empty() && unfinished.is_empty() && archive.is_empty();
    if let Some(error) = inaccessible.filter(|_| is_empty) {
        return Err(error.into());
    }
    let complete = complete.iter().map(|backup| (backup.name(), "complete", Manifest::read(backup)));
    let unfinished = unfinished.iter().map(|backup| (backup.name(), "unfinished", draft::read(backup)));
    for (name, state, manifest) in complete.chain(unfinished) {
        let manifest = match manifest {
            Ok(manifest) => manifest,
            Err(error) if error.is_about_file() => {
                let reason = error.to_string();
                print.item(
                    |out| writeln!(out, "{name}  unreadable: {reason}"),
                    || json!({ "backup": name, "state": "unreadable", "reason": reason }),
                )?;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let bytes: u64 = manifest.own_files().map(|file| file.bytes).sum();
        let (needs, keys, cluster) = (manifest.builds_on(), manifest.keys, &manifest.cluster_name);
        let more = if manifest.is_encrypted() { "  encrypted" } else { "" };
        print.item(
            |out| {
                let kind = match needs.last() {
                    None => "whole".to_owned(),
                    Some(last) => format!("what has changed since {last}"),
                };
                match state {
                    "complete" => writeln!(out, "{name}  {cluster}  {keys} keys  {bytes} bytes  {kind}{more}"),
                    _ => writeln!(out, "{name}  {cluster}  {UNFINISHED}"),
                }
            },
            || json!({ "backup": name, "state": state, "cluster_name": cluster, "taken_at": manifest.taken_at,
                       "keys": keys, "bytes": bytes, "needs": needs, "metadata": manifest.has_metadata(),
                       "encrypted": manifest.is_encrypted() }),
        )?;
    }
    archive.list(print)?;
    if is_empty && print.output() == Output::Text {
        print.bytes(b"no backups\n")?;
    }
    print.end_list()?;
    Ok(())
}

pub(super) fn verify(location: &Folder, print: &mut Printer<'_>) -> Result<(), Failure> {
    let mut checked = Verifier::default();
    let (mut is_corrupt, mut wrong_key, mut printed) = (false, None, Ok(()));
    let location = resolve_links(location)?;
    let backups = backups_at(&location)?;
    let archive = Error::unless_unusable(Archive::open(&location))?.unwrap_or_default();
    for result in backups.iter().map(|it| Ok((it.name(), checked.problems_of(it)?))).chain(archive.verify()) {
        let (name, problems) = result?;
        is_corrupt |= problems.iter().any(Error::is_about_file);
        wrong_key = wrong_key.or(problems.iter().find(|problem| problem.kind() == ErrorKind::Key).cloned());
        let problems: Vec<String> = problems.iter().map(Error::to_string).collect();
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
    if checked.has_skipped_decryption {
        note::say(
            "note: only the checksums of encrypted backups were verified; --identity also decrypts them",
        );
    }
    if is_corrupt {
        note::say("note: `kritactl backup create --full` makes a backup that does not depend on these");
        return Err(Failure::Damaged);
    }
    wrong_key.map_or(Ok(()), Err)?;
    Ok(printed?)
}

/// Checks that every file of a backup is intact and can be decrypted, and returns its complete manifest.
pub(super) fn verified_for_restore(backup: &Folder) -> Result<Manifest, Error> {
    let manifest = read_complete(backup)?.unredacted(backup)?;
    let catalogs: BTreeSet<_> =
        manifest.parts().filter_map(|part| Some(&part.catalog.as_ref()?.sha256)).collect();
    for (file, problem) in Verifier::default().problems_of_files(backup, &manifest)? {
        match (catalogs.contains(&file.sha256), problem.kind()) {
            (true, ErrorKind::NotFound) => {}
            (true, kind) => {
                return Err(Error::new(
                    kind,
                    format!("{problem}; a restore can do without it, so delete it"),
                ));
            }
            (false, _) => return Err(problem),
        }
    }
    Ok(manifest)
}

/// The backup at `location`, or all complete backups there.
fn backups_at(location: &Folder) -> Result<Vec<Folder>, Failure> {
    if location.has(MANIFEST)? {
        return Ok(vec![location.clone()]);
    }
    let is_named_so = has_backup_name(&location.name());
    let Backups { complete, unfinished, inaccessible } = match backups_in(location) {
        Err(error) if is_named_so && error.is_about_file() => return Ok(vec![location.clone()]),
        found => found?,
    };
    for backup in unfinished {
        let state = draft::read(&backup).map_or_else(|error| error.to_string(), |_| UNFINISHED.to_owned());
        note::say(format_args!("note: {}  {state}", backup.name()));
    }
    if !complete.is_empty() {
        return Ok(complete);
    }
    // `location` may itself be a backup that has lost its manifest, or all its files.
    if is_named_so || Error::unless_unusable(is_backup(location))? == Some(true) {
        return Ok(vec![location.clone()]);
    }
    Err(inaccessible
        .map_or_else(|| Failure::Refused(format!("no backup found in {location}")), Failure::from))
}

/// Reads the stored manifest of a backup that should be complete.
fn read_complete(backup: &Folder) -> Result<Manifest, Error> {
    let unfinished = || Error::new(ErrorKind::NotFound, UNFINISHED.to_owned());
    match Manifest::read(backup) {
        Ok(_) if draft::is_renamed(backup) => Err(unfinished()),
        Err(error) if error.kind() == ErrorKind::NotFound && draft::read(backup).is_ok() => Err(unfinished()),
        read => read,
    }
}

/// Caches each file's verification result, because incremental backups share files.
#[derive(Default)]
pub(super) struct Verifier {
    /// By each file's path and expected checksum.
    results: BTreeMap<(String, String), Option<Error>>,
    has_skipped_decryption: bool,
}

impl Verifier {
    /// Checks the files that a restore of the backup needs, which excludes its catalogs. Needs no key.
    pub(super) fn check_restorable(&mut self, backup: &Folder) -> Result<(), Error> {
        let backup = resolve_links(backup)?;
        let mut problems = self.problems_of_files(&backup, &read_complete(&backup)?)?.into_iter();
        problems.find(|(stored, _)| !stored.file.starts_with(CATALOG)).map_or(Ok(()), |(_, error)| Err(error))
    }

    /// The problems of a backup and of the files that it depends on. Empty if it can be restored. Fails if the storage
    /// does, which says nothing about the backup.
    fn problems_of(&mut self, backup: &Folder) -> Result<Vec<Error>, Error> {
        let can_decrypt = backup.keys().can_decrypt();
        let read =
            read_complete(backup).and_then(|it| if can_decrypt { it.unredacted(backup) } else { Ok(it) });
        let manifest = match read {
            Ok(manifest) => manifest,
            Err(error) => return as_problem(error).map(|problem| vec![problem]),
        };
        self.has_skipped_decryption |= manifest.is_encrypted();
        Ok(self.problems_of_files(backup, &manifest)?.into_iter().map(|(_, problem)| problem).collect())
    }

    fn problems_of_files(
        &mut self,
        backup: &Folder,
        manifest: &Manifest,
    ) -> Result<Vec<(StoredFile, Error)>, Error> {
        let files = || manifest.parts().flat_map(|part| part.files().map(|file| (part.folder(backup), file)));
        let key_of =
            |folder: &Folder, file: &StoredFile| (folder.child(&file.file).to_string(), file.sha256.clone());
        let new: Vec<_> =
            files().filter(|(folder, file)| !self.results.contains_key(&key_of(folder, file))).collect();
        let progress = Progress::of_bytes("verifying", new.iter().map(|(_, file)| file.bytes).sum());
        let read = AtomicU64::new(0);
        let verify = |(folder, file): (Folder, StoredFile)| -> Result<_, Error> {
            let verified =
                folder.verify(&file, |more| progress.at(read.fetch_add(more, Ordering::Relaxed) + more));
            Ok((key_of(&folder, &file), verified.err().map(as_problem).transpose()?))
        };
        self.results.extend(in_parallel(new, verify)?);
        let problem =
            |(folder, file)| self.results[&key_of(&folder, &file)].clone().map(|problem| (file, problem));
        Ok(files().filter_map(problem).collect())
    }
}

/// Succeeds if the error concerns the backup or its key, and not the storage.
pub(super) fn as_problem(error: Error) -> Result<Error, Error> {
    if error.is_about_file() || error.kind() == ErrorKind::Key { Ok(error) } else { Err(error) }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::super::storage::Keys;
    use super::super::storage::tests::Scratch;
    use super::*;
    use crate::output::Style;

    #[test]
    fn empty_backup_directory_and_broken_link_are_reported() {
        let scratch = Scratch::new();
        let folder = scratch.folder(Keys::default());
        let (empty, nowhere) = ("2026-12-22T02-00-00Z", "2026-12-23T02-00-00Z-2");
        for name in [empty, "2026-12-24T02-00-00Z.part", "2026-12-22T02-00-00Z-notes", "other"] {
            fs::create_dir_all(scratch.join(name)).unwrap();
        }
        fs::write(scratch.join("2026-12-22T02-00-00Z.tar.gz"), "packed").unwrap();
        symlink("gone", scratch.join(nowhere)).unwrap();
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
            let (ended, text) = output_of(&|print| verify(&folder.child(name), print));
            assert!(ended == Err(11) && is_listed(&text, name), "{text}");
        }
    }
}
