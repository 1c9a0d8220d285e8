//! `kritactl backup`: saves a consistent snapshot of the cluster to files, and restores it.
//!
//! | module | purpose |
//! |---|---|
//! | [`part`] | a file with some keys of a slice |
//! | [`merged`] | reads several of them as one |
//! | [`manifest`] | lists the contents of a backup |
//! | [`draft`] | the manifest while a backup is being made |
//! | [`versions`] | relates a snapshot's shards to the slices, by which a backup is organized |
//! | [`copying`] | copies what has changed in a shard |
//! | [`change_log`], [`live`] | complete a copy that takes longer than one snapshot lasts |
//! | [`metadata`] | roles, tokens, settings, feeds and index definitions |
//! | [`feature`] | checks that the cluster can take snapshots |
//! | [`create`], [`restore`], [`inspect`] | the commands |

mod change_log;
mod copying;
mod create;
mod draft;
mod feature;
mod inspect;
mod live;
mod manifest;
mod merged;
mod metadata;
mod part;
mod restore;
mod versions;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;

use crate::connection::Target;
use crate::failure::Failure;
use crate::output::Printer;
use manifest::Manifest;
use part::PartReader;

/// The number of shards that are copied or restored concurrently.
const SHARDS_AT_ONCE: usize = 8;

/// The timeout for reading a page or writing a chunk, unless `--timeout` is given.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether these bytes parse as the manifest of a backup.
pub fn reads_manifest(file: &[u8]) -> bool {
    let manifest = std::str::from_utf8(file).ok().and_then(|text| Manifest::parse(text).ok());
    manifest.is_some_and(|manifest| manifest.builds_on().len() <= manifest.parts().count())
}

/// Whether these bytes parse as a part file of a backup.
pub fn reads_part(file: &[u8]) -> bool {
    let is_read = |wants_values| -> io::Result<()> {
        let mut part = PartReader::of(io::BufReader::new(io::Cursor::new(file)), wants_values)?;
        while part.next()?.is_some() {}
        Ok(())
    };
    // A reader that skips values does not detect a truncated last value. The commands detect that by checking a part's
    // length and digest first.
    is_read(false).is_ok() && is_read(true).is_ok()
}

/// Create, list, verify and restore backups.
#[derive(Subcommand, Debug)]
pub enum Backup {
    /// Back up a consistent snapshot of the cluster into a new subdirectory.
    #[command(after_help = "\
If the directory already has a complete backup of this cluster, the new backup is incremental and depends on it. An
interrupted backup is resumed. The cluster stays writable. With an admin token, the backup also contains
roles, token digests and cluster settings. Backups are not encrypted.

Examples:
  kritactl backup create /var/backups/krita
  kritactl backup create /var/backups/krita --full")]
    Create {
        /// The directory that holds the backups; created if missing.
        folder: PathBuf,
        /// Make a full backup that depends on no earlier one.
        #[arg(long)]
        full: bool,
    },
    /// List the backups in a directory, oldest first.
    #[command(after_help = "Examples:\n  kritactl backup list /var/backups/krita -o table")]
    List {
        /// The directory that holds the backups.
        folder: PathBuf,
    },
    /// Verify the checksums of a backup and of the backups that it depends on.
    #[command(after_help = "\
Exits with 11 if a file is corrupt or missing. `sha256sum --check SHA256SUMS` in a backup's directory verifies that
directory alone, without Krita.

Examples:
  kritactl backup verify /var/backups/krita
  kritactl backup verify /var/backups/krita/2026-12-22T02-00-00Z")]
    Verify {
        /// One backup, or the directory that holds them all.
        path: PathBuf,
    },
    /// Restore a backup into a cluster with any number of nodes and shards.
    #[command(after_help = "\
The backup is verified first. The cluster must have no keys, unless --mix or --resume is given. Restored keys get new
versions, above all versions in the backup. With an admin token, roles, tokens, cluster settings, feeds and indexes
are restored too; existing ones are never replaced.

Examples:
  kritactl backup restore /var/backups/krita/2026-12-22T02-00-00Z --dry-run
  kritactl backup restore /var/backups/krita/2026-12-22T02-00-00Z")]
    Restore {
        /// The backup's directory.
        backup: PathBuf,
        /// Merge the backup's keys into existing data, overwriting keys of the same name. Restores keys only.
        #[arg(long)]
        #[arg(visible_alias = "merge")]
        mix: bool,
        /// Repeat an interrupted restore: like --mix, but also restore roles, tokens and settings.
        #[arg(long, conflicts_with = "mix")]
        resume: bool,
        /// Verify the backup and show what would be restored; change nothing.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs a `backup` subcommand.
pub(super) fn run(
    command: &Backup,
    target: impl Fn() -> Result<Target, Failure>,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    match command {
        Backup::Create { folder, full } => create::create(folder, *full, &target()?, print),
        Backup::List { folder } => inspect::list(folder, print),
        Backup::Verify { path } => inspect::verify(path, print),
        Backup::Restore { backup, mix, resume, dry_run } => {
            let mode = match (mix, resume) {
                (true, _) => restore::Mode::Mix,
                (false, true) => restore::Mode::Resume,
                (false, false) => restore::Mode::IntoEmpty,
            };
            restore::restore(backup, restore::RestoreOptions { mode, dry_run: *dry_run }, &target()?, print)
        }
    }
}

fn unwritable(folder: &Path, error: &io::Error) -> Failure {
    Failure::Refused(format!("cannot write to {}: {error}", folder.display()))
}

/// Creates or truncates a file. A new file is readable only by its owner.
fn private_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Creates a directory and its missing parents, accessible only to their owner.
fn private_folder(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)
}

/// Syncs a directory, so that its entries are durable. Some network shares do not support this, which is not an error.
fn sync_folder(path: &Path) -> io::Result<()> {
    if !cfg!(unix) {
        return Ok(());
    }
    ignore_unsupported(File::open(path).and_then(|folder| folder.sync_all()))
}

fn ignore_unsupported(result: io::Result<()>) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match result {
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported | PermissionDenied) => Ok(()),
        result => result,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn unsupported_directory_sync_is_not_an_error() {
        let folder = Path::new("/proc/self");
        assert!(File::open(folder).unwrap().sync_all().is_err(), "procfs rejects fsync, as some shares do");
        sync_folder(folder).unwrap();
    }

    #[test]
    fn directory_sync_failure_on_a_full_disk_is_an_error() {
        assert!(ignore_unsupported(Err(io::ErrorKind::StorageFull.into())).is_err());
    }
}
