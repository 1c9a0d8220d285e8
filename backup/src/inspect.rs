//! `backup list` and `backup verify`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use krita_proto::ordering::CollectTree as _;

use crate::archive::{Archive, Window};
use crate::draft;
use crate::listing::{Backups, backups_in, has_backup_name, is_backup, mark_damaged, resolve_links};
use crate::manifest::{CATALOG, MANIFEST, Manifest, missing_files};
use crate::storage::{Error, ErrorKind, Folder, StoredFile, in_parallel};
use crate::{BackupError, Total};

/// Describes the state of an interrupted backup.
pub const UNFINISHED: &str = "unfinished: the next backup resumes it";

/// One backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    /// Its name in its location.
    pub name: String,
    /// Its path or URL.
    pub path: String,
    /// The cluster from which it was taken.
    pub cluster_name: String,
    /// The time of its snapshot, as in RFC 3339; empty while it is unfinished.
    pub taken_at: String,
    /// The number of keys that it restores.
    pub keys: u64,
    /// The size of its own files.
    pub bytes: u64,
    /// The earlier backups on which it depends, oldest first.
    pub needs: Vec<String>,
    /// Whether it has roles, tokens and settings.
    pub has_metadata: bool,
    /// Whether a restore needs a private key.
    pub is_encrypted: bool,
}

impl Summary {
    pub(super) fn of(backup: &Folder, manifest: &Manifest) -> Self {
        Self {
            name: backup.name(),
            path: backup.to_string(),
            cluster_name: manifest.cluster_name.clone(),
            taken_at: manifest.taken_at.clone(),
            keys: manifest.keys,
            bytes: manifest.own_files().map(|file| file.bytes).sum(),
            needs: manifest.builds_on().into_iter().map(str::to_owned).collect(),
            has_metadata: manifest.has_metadata(),
            is_encrypted: manifest.is_encrypted(),
        }
    }
}

/// An item of [`list`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Listed {
    /// A backup whose manifest is intact, and whose files exist. Only [`verify`] checks their contents.
    Complete(Summary),
    /// A backup that is running, or was interrupted.
    Unfinished(Summary),
    /// The name of a backup whose manifest cannot be read, or that lacks a file.
    Unreadable(String, Error),
    /// The times that a timeline can restore.
    Window(Window),
    /// The names of the newest timeline and of its cluster, if that timeline has no base backup yet.
    Starting(String, String),
    /// The name of a timeline that cannot be read.
    UnreadableTimeline(String, Error),
}

/// Lists the backups of a location, oldest first, and then its timelines. An error means that the storage has failed.
pub fn list(folder: &Folder) -> Result<impl Iterator<Item = Result<Listed, Error>>, Error> {
    let Backups { complete, unfinished, inaccessible } = backups_in(folder)?;
    let timelines = Archive::open(folder)?.list()?;
    let is_empty = complete.is_empty() && unfinished.is_empty() && timelines.is_empty();
    inaccessible.filter(|_| is_empty).map_or(Ok(()), Err)?;
    let item = |backup: &Folder, read: Result<Manifest, Error>, state: fn(Summary) -> Listed| match read {
        Err(error) if error.is_about_file() => Ok(Listed::Unreadable(backup.name(), error)),
        read => Ok(state(Summary::of(backup, &read?))),
    };
    let complete = complete.into_iter().map(move |it| item(&it, read_if_all_exist(&it), Listed::Complete));
    let unfinished = unfinished.into_iter().map(move |it| item(&it, draft::read(&it), Listed::Unfinished));
    Ok(complete.chain(unfinished).chain(timelines.into_iter().map(Ok)))
}

/// The worst finding of [`verify`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Every file is intact.
    Intact,
    /// The given private keys do not decrypt a file.
    WrongKey(Error),
    /// A file is corrupt or missing.
    Corrupt,
}

/// Verifies one backup, or all backups and timelines of a location. Calls `report` with the name and the problems of
/// each. An error says nothing about their integrity.
pub fn verify(location: &Folder, mut report: impl FnMut(&str, &[Error])) -> Result<Verdict, BackupError> {
    let (mut checked, mut is_corrupt, mut wrong_key) = (Verifier::default(), false, None);
    let location = resolve_links(location)?;
    let backups = backups_at(&location)?;
    let archive = match Archive::open(&location) {
        // The location is one unreadable backup, which is reported below.
        Err(error) if error.is_about_file() && has_backup_name(&location.name()) => Archive::default(),
        opened => opened?,
    };
    let check = |backup: &Folder| {
        let problems = checked.problems_of(backup)?;
        if has_backup_name(&backup.name())
            && problems.iter().any(Error::is_about_file)
            && let Err(error) = mark_damaged(&backup.parent())
        {
            location.observer().note(&format!("the next backup will not know of the damage: {error}"));
        }
        Ok((backup.name(), problems))
    };
    for result in backups.iter().map(check).chain(archive.verify()) {
        let (name, problems) = result?;
        is_corrupt |= problems.iter().any(Error::is_about_file);
        wrong_key = wrong_key.or(problems.iter().find(|problem| problem.kind() == ErrorKind::Key).cloned());
        report(&name, &problems);
    }
    if checked.has_skipped_decryption {
        let note = "only the checksums of encrypted backups were verified; --identity also decrypts them";
        location.observer().note(note);
    }
    Ok(if is_corrupt { Verdict::Corrupt } else { wrong_key.map_or(Verdict::Intact, Verdict::WrongKey) })
}

/// Checks that every file of a backup is intact and can be decrypted, and returns its complete manifest.
pub(super) fn verified_for_restore(backup: &Folder) -> Result<Manifest, Error> {
    let manifest = read_complete(backup)?.unredacted(backup)?;
    let catalogs: BTreeSet<_> =
        manifest.parts().filter_map(|part| Some(&part.catalog.as_ref()?.sha256)).collect_tree();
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

/// Reads a backup's manifest, and checks that the files that a restore needs exist with the right lengths.
pub(super) fn read_if_all_exist(backup: &Folder) -> Result<Manifest, Error> {
    let manifest = Manifest::read(backup)?;
    let missing = missing_files(&resolve_links(backup)?, manifest.parts())?;
    match missing.iter().find(|file| !file.name().starts_with(CATALOG)) {
        Some(file) => Err(Error::new(ErrorKind::NotFound, format!("{file} is missing or truncated"))),
        None => Ok(manifest),
    }
}

/// The backup at `location`, or all complete backups there.
fn backups_at(location: &Folder) -> Result<Vec<Folder>, BackupError> {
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
        location.observer().note(&format!("{}  {state}", backup.name()));
    }
    if !complete.is_empty() {
        return Ok(complete);
    }
    // `location` may itself be a backup that has lost its manifest, or all its files.
    if is_named_so || Error::unless_unusable(is_backup(location))? == Some(true) {
        return Ok(vec![location.clone()]);
    }
    Err(inaccessible
        .map_or_else(|| BackupError::Refused(format!("no backup found in {location}")), BackupError::from))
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

    pub(super) fn problems_of_files(
        &mut self,
        backup: &Folder,
        manifest: &Manifest,
    ) -> Result<Vec<(StoredFile, Error)>, Error> {
        let files = || manifest.parts().flat_map(|part| part.files().map(|file| (part.folder(backup), file)));
        let key_of =
            |folder: &Folder, file: &StoredFile| (folder.child(&file.file).to_string(), file.sha256.clone());
        let new: Vec<_> =
            files().filter(|(folder, file)| !self.results.contains_key(&key_of(folder, file))).collect();
        let total = Total::Bytes(new.iter().map(|(_, file)| file.bytes).sum());
        let (progress, read) = (backup.observer().begin("verifying", total), AtomicU64::new(0));
        let verify = |(folder, file): (Folder, StoredFile)| -> Result<_, Error> {
            let verified =
                folder.verify(&file, |more| progress(read.fetch_add(more, Ordering::Relaxed) + more));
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

    use super::*;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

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
        let listed: Vec<Listed> = list(&folder).unwrap().map(Result::unwrap).collect();
        let [Listed::Unreadable(one, _), Listed::Unreadable(other, _)] = &listed[..] else {
            panic!("{listed:?}")
        };
        assert_eq!([one, other], [empty, nowhere]);
        let corrupt_in = |folder: &Folder| {
            let mut names = Vec::new();
            assert_eq!(verify(folder, |name, _| names.push(name.to_owned())).unwrap(), Verdict::Corrupt);
            names
        };
        assert_eq!(corrupt_in(&folder), [empty, nowhere]);
        assert_eq!([empty, nowhere].map(|name| corrupt_in(&folder.child(name))), [[empty], [nowhere]]);
    }
}
