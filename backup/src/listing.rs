//! Finds the backups in a directory or a bucket, and names new ones.

use std::collections::BTreeSet;
use std::time::SystemTime;
use std::{fs, io};

use krita_proto::ordering::CollectTree as _;

use crate::clock::{Dated, local_ms, newest};
use crate::manifest::{MANIFEST, Manifest, SUMS, has_all};
use crate::parse_time_ms;
use crate::part::PART;
use crate::storage::{ENCRYPTED, Error, ErrorKind, Folder};

/// The suffix of a local backup's directory until the backup is complete.
pub(super) const UNFINISHED: &str = ".part";

/// The suffix of the file that stands next to a backup in a bucket until the backup is complete.
pub(super) const MARKER: &str = ".unfinished";

/// The file that names the backups that `backup prune` is deleting, one per line. They are not listed any more.
pub(super) const DELETING: &str = ".deleting";

/// The file that shows that damage was found in a location. The next backup then verifies what it builds on.
pub(super) const DAMAGED: &str = ".damaged";

pub(super) fn mark_damaged(location: &Folder) -> Result<(), Error> {
    location.replace(
        DAMAGED,
        "The next backup verifies the files that it builds on, and removes this one.\n".into(),
    )
}

/// The backups in a location, oldest first.
pub(super) struct Backups {
    /// These claim to be complete, but may have lost files.
    pub(super) complete: Vec<Folder>,
    pub(super) unfinished: Vec<Folder>,
    /// The error for an unreadable subdirectory whose name is not a backup's name, such as `lost+found`.
    pub(super) inaccessible: Option<Error>,
}

pub(super) fn backups_in(location: &Folder) -> Result<Backups, Error> {
    let mut entries = location.list()?;
    if entries.iter().any(|entry| entry.name == DELETING) {
        let hidden = being_deleted(location)?;
        entries.retain(|entry| !hidden.contains(&entry.name));
    }
    let marked = entries.iter().filter_map(|entry| entry.name.strip_suffix(MARKER));
    let marked: BTreeSet<&str> = marked.filter(|name| has_backup_name(name)).collect_tree();
    let named = entries.iter().filter(|entry| entry.bytes.is_none() || has_backup_name(&entry.name));
    let names: BTreeSet<&str> = named.map(|entry| &*entry.name).chain(marked.iter().copied()).collect_tree();
    let mut backups = Backups { complete: Vec::new(), unfinished: Vec::new(), inaccessible: None };
    for name in names {
        let (folder, is_renamed) = (location.child(name), name.ends_with(UNFINISHED));
        // An empty directory must be reported, because it may be left from a failed attempt to copy a backup. An empty
        // `.part` directory is skipped, because it may be a backup that is just starting.
        let found = if has_backup_name(name) && !is_renamed { Ok(true) } else { is_backup(&folder) };
        match found {
            Ok(true) => {}
            Ok(false) => continue,
            Err(error) if !error.is_about_file() => return Err(error),
            Err(_) if has_backup_name(name) => {}
            Err(error) => {
                backups.inaccessible = Some(error);
                continue;
            }
        }
        // A marker outlives the completion of its backup if the command is killed in between.
        match is_renamed || marked.contains(name) && !folder.has(SUMS)? {
            true => backups.unfinished.push(folder),
            false => backups.complete.push(folder),
        }
    }
    Ok(backups)
}

/// Fails if the folder is one backup, and not the location that holds them all.
pub(super) fn require_location(folder: &Folder) -> Result<(), Error> {
    let reason = format!("{folder} is itself a backup; pass the directory that contains it");
    if folder.has(MANIFEST)? { Err(Error::new(ErrorKind::Invalid, reason)) } else { Ok(()) }
}

/// The backups whose deletion has begun.
pub(super) fn being_deleted(location: &Folder) -> Result<BTreeSet<String>, Error> {
    let text = Error::unless_missing(location.read(DELETING))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&text)
        .lines()
        .filter(|name| has_backup_name(name))
        .map(str::to_owned)
        .collect_tree())
}

/// Whether the directory contains at least one backup file. One file is enough, because an incompletely copied backup
/// may lack the others.
pub(super) fn is_backup(folder: &Folder) -> Result<bool, Error> {
    let entries = Error::unless_missing(folder.list())?.unwrap_or_default();
    Ok(entries
        .iter()
        .any(|entry| entry.name == MANIFEST || entry.name == SUMS || entry.name.starts_with(PART)))
}

/// Whether a backup is encrypted, for one whose manifest cannot say so.
pub(super) fn has_encrypted_files(backup: &Folder) -> Result<bool, Error> {
    let entries = Error::unless_missing(backup.list())?.unwrap_or_default();
    Ok(entries.iter().any(|entry| entry.name.ends_with(ENCRYPTED)))
}

/// Whether the name has the form that `backup create` generates.
pub(super) fn has_backup_name(name: &str) -> bool {
    let Some((timestamp, more)) = name.split_at_checked("2026-12-22T02-00-00Z".len()) else { return false };
    // Backups taken in the same second get a numeric suffix.
    let more = more.strip_suffix(UNFINISHED).unwrap_or(more);
    let is_number = more.strip_prefix('-').is_some_and(|number| number.parse::<u32>().is_ok());
    (more.is_empty() || is_number)
        && timestamp.split_once('T').is_some_and(|(day, time)| {
            humantime::parse_rfc3339(&format!("{day}T{}", time.replace('-', ":"))).is_ok()
        })
}

/// Returns a name for a backup of this time, such that it is unused in `location` with each of the `suffixes`.
pub(super) fn free_name(location: &Folder, time: SystemTime, suffixes: &[&str]) -> Result<String, Error> {
    let used: BTreeSet<String> = location.list()?.into_iter().map(|entry| entry.name).collect_tree();
    // Some systems do not allow colons in names.
    let name = humantime::format_rfc3339_seconds(time).to_string().replace(':', "-");
    let mut names = std::iter::once(name.clone()).chain((2..).map(|number| format!("{name}-{number}")));
    let is_free = |name: &String| suffixes.iter().all(|suffix| !used.contains(&format!("{name}{suffix}")));
    Ok(names.find(is_free).expect("there are enough numbers"))
}

/// Resolves a local backup's path, which may be "." or a symbolic link. The backups that it depends on are usually next
/// to the real directory. If the backup was moved and replaced by a link, they are next to the link.
pub(super) fn resolve_links(folder: &Folder) -> Result<Folder, Error> {
    let Some(path) = folder.local_path() else { return Ok(folder.clone()) };
    let unreadable = |error| Error::new(ErrorKind::Disk, format!("cannot read {folder}: {error}"));
    let resolved = match fs::canonicalize(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.is_symlink() => path.to_owned(),
        found => found.map_err(unreadable)?,
    };
    let [resolved, link] =
        [resolved, std::path::absolute(path).map_err(unreadable)?].map(|it| folder.at_path(it));
    let is_intact =
        |at: &Folder| Manifest::read(at).and_then(|manifest| has_all(at, manifest.parts())) == Ok(true);
    Ok(if !is_intact(&resolved) && is_intact(&link) { link } else { resolved })
}

/// Returns the backup at `location`, or the last complete one there. If that one is damaged, the caller reports it
/// rather than restore older data than the user expects.
pub(super) fn backup_to_restore(location: &Folder) -> Result<Folder, Error> {
    let location = resolve_links(location)?;
    if has_backup_name(&location.name()) || is_backup(&location)? {
        return Ok(location);
    }
    let Backups { complete, inaccessible, .. } = backups_in(&location)?;
    let mut clusters = BTreeSet::new();
    let mut dated = Vec::new();
    for backup in &complete {
        let Some(manifest) = Error::unless_unusable(Manifest::read(backup))? else { continue };
        let time_ms = parse_time_ms(&manifest.taken_at).unwrap_or(0);
        dated.push(Dated { time_ms, version: manifest.version_max(), state: backup });
        clusters.insert(manifest.cluster_id);
    }
    let invalid =
        |reason: &str| Error::new(ErrorKind::Invalid, format!("cannot restore {location}: {reason}"));
    let last =
        complete.last().ok_or_else(|| inaccessible.unwrap_or(invalid("it holds no complete backup")))?;
    if clusters.len() > 1 {
        return Err(invalid(
            "it holds backups of several clusters; name one that `kritactl backup list` shows",
        ));
    }
    // A copy may have been renamed, so that names and times disagree.
    let is_last_readable = Error::unless_unusable(Manifest::read(last))?.is_some();
    let backup =
        newest(dated, 0, local_ms(), location.observer())?.filter(|_| is_last_readable).unwrap_or(last);
    location.observer().note(&format!("the last complete backup is {backup}"));
    resolve_links(backup)
}
