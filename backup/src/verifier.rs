//! Checks the files of one backup against its manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use krita_proto::ordering::CollectTree as _;

use crate::listing::resolve_links;
use crate::manifest::{Manifest, missing_files};
use crate::part::CATALOG;
use crate::storage::{Error, ErrorKind, Folder, StoredFile, in_parallel};
use crate::{Total, draft};

/// Describes the state of an interrupted backup.
pub const UNFINISHED: &str = "unfinished: the next backup resumes it";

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
    pub(super) has_skipped_decryption: bool,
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
    pub(super) fn problems_of(&mut self, backup: &Folder) -> Result<Vec<Error>, Error> {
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
