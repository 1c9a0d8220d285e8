//! `backup list` and `backup verify`.

use crate::archive::Archive;
use crate::listing::{Backups, backups_in, has_backup_name, is_backup, mark_damaged, resolve_links};
use crate::manifest::{MANIFEST, Manifest};
use crate::storage::{Error, ErrorKind, Folder};
use crate::summary::{Listed, Summary};
use crate::verifier::{UNFINISHED, Verifier, read_if_all_exist};
use crate::{BackupError, draft};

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
