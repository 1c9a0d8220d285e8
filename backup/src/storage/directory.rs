//! The back end for a local or mounted directory. Files and directories are accessible only to their owner.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::{Entry, Error, ErrorKind};

const WRITE_BUFFER_BYTES: usize = 256 * 1024;

/// Detects that the volume of a location is no longer mounted. Every file then seems to be missing, and new files would
/// go to the disk below the mount point. No command empties a location, so an emptied one counts as unmounted.
#[derive(Default)]
pub(super) struct Volume {
    /// `None` for a bucket.
    location: Option<PathBuf>,
    has_had_entries: AtomicBool,
}

impl Volume {
    pub(super) fn of(location: &Path) -> Self {
        Self { location: Some(location.to_owned()), has_had_entries: has_entries(location).into() }
    }

    /// Fails if the location has had entries, and is missing or empty now.
    pub(super) fn check(&self) -> Result<(), Error> {
        let Some(location) = &self.location else { return Ok(()) };
        // The flag is read first, because another thread may be creating the first entry.
        let has_had_entries = self.has_had_entries.load(Ordering::SeqCst);
        if has_entries(location) {
            self.has_had_entries.store(true, Ordering::SeqCst);
        } else if has_had_entries {
            let advice = "mount its volume again, or restart this command if the files were deleted";
            let message =
                format!("cannot use {}: all its files have disappeared; {advice}", location.display());
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }

    /// Passes on the result of a read. An error stands only if the volume is still there.
    pub(super) fn vouch<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.or_else(|error| self.check().and(Err(error)))
    }
}

fn has_entries(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some_and(|entry| entry.is_ok()))
}

/// A file that is written under a temporary name. Dropping it removes what was written, which frees a full disk.
pub(super) struct NewFile {
    path: PathBuf,
    temporary: PathBuf,
    out: BufWriter<File>,
}

impl NewFile {
    pub(super) fn create(path: PathBuf) -> Result<Self, Error> {
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!(".{}.new", super::unique_id()));
        let file = private_file(temporary.as_ref()).map_err(|error| unwritable(&path, &error))?;
        Ok(Self {
            path,
            temporary: temporary.into(),
            out: BufWriter::with_capacity(WRITE_BUFFER_BYTES, file),
        })
    }

    pub(super) fn with(path: PathBuf, bytes: &[u8]) -> Result<Self, Error> {
        let mut file = Self::create(path)?;
        file.write(bytes)?;
        Ok(file)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.out.write_all(bytes).map_err(|error| unwritable(&self.path, &error))
    }

    /// Gives the file its name, durably, in place of any other file.
    pub(super) fn replace(mut self) -> Result<(), Error> {
        self.flush()?;
        rename(&self.temporary, &self.path)
    }

    /// Gives the file its name, durably, unless the name is taken.
    pub(super) fn create_new(mut self) -> Result<bool, Error> {
        self.flush()?;
        match fs::hard_link(&self.temporary, &self.path) {
            Ok(()) => sync_parent(&self.path).map(|()| true),
            Err(_) if is_file(&self.path)? => Ok(false),
            // Some file systems have no hard links.
            Err(_) => rename(&self.temporary, &self.path).map(|()| true),
        }
    }

    fn flush(&mut self) -> Result<(), Error> {
        let flushed = self.out.flush().and_then(|()| self.out.get_ref().sync_all());
        flushed.map_err(|error| unwritable(&self.path, &error))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After a rename, there is nothing to remove.
        let _ = fs::remove_file(&self.temporary);
    }
}

pub(super) fn create(path: &Path) -> Result<(), Error> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path).map_err(|error| unwritable(path, &error))?;
    sync_parent(path)
}

/// Lists the entries of a directory whose names follow `after`. It follows symbolic links. A broken link to the
/// directory is no proof of its absence, because it may lead to a volume that is not mounted.
pub(super) fn list(path: &Path, after: &str) -> Result<Vec<Entry>, Error> {
    let entry = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        let file = match fs::metadata(entry.path()) {
            Ok(found) => found.is_file().then_some(found),
            // The file has just been removed, or a link is broken, which its reader finds out.
            Err(error) if error.kind() == io::ErrorKind::NotFound || entry.path().is_symlink() => None,
            Err(error) => return Err(error),
        };
        Ok(Entry {
            name: entry.file_name().to_string_lossy().into_owned(),
            bytes: file.map(|file| file.len()),
        })
    };
    let is_wanted =
        |entry: &io::Result<fs::DirEntry>| !entry.as_ref().is_ok_and(|it| *it.file_name() <= *after);
    let entries = fs::read_dir(path).and_then(|entries| entries.filter(is_wanted).map(entry).collect());
    let entries = entries.map_err(|error| Error::of_disk("read", path, &error));
    entries.map_err(|error| if path.is_symlink() { error.never_missing() } else { error })
}

pub(super) fn is_file(path: &Path) -> Result<bool, Error> {
    let found = fs::metadata(path).map_err(|error| Error::of_disk("read", path, &error));
    Ok(Error::unless_missing(found)?.is_some_and(|found| found.is_file()))
}

pub(super) fn read(path: &Path) -> Result<Bytes, Error> {
    fs::read(path).map(Bytes::from).map_err(|error| Error::of_disk("read", path, &error))
}

/// Returns as much of the range as exists, and the file's length. The file is open only during the call, because a
/// chain of incremental backups can have more parts than the limit on open files.
pub(super) fn read_range(path: &Path, range: Range<u64>) -> Result<(Bytes, u64), Error> {
    let read = || {
        let mut file = File::open(path)?;
        let (length, wanted) = (file.metadata()?.len(), range.end - range.start);
        file.seek(SeekFrom::Start(range.start))?;
        let mut bytes = Vec::with_capacity(wanted as usize);
        file.take(wanted).read_to_end(&mut bytes)?;
        Ok((bytes.into(), length))
    };
    read().map_err(|error: io::Error| Error::of_disk("read", path, &error))
}

pub(super) fn remove(path: &Path) -> Result<(), Error> {
    fs::remove_file(path).map_err(|error| Error::of_disk("remove", path, &error))
}

/// Renames a file or a directory durably, within its directory.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(|error| unwritable(to, &error))?;
    sync_parent(to)
}

/// Creates or truncates a file.
pub(super) fn private_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

pub(super) fn unwritable(path: &Path, error: &io::Error) -> Error {
    Error::of_disk("write to", path, error).never_missing()
}

/// Syncs a directory, so that its entries are durable. Some network shares do not support this, which is not an error.
pub(super) fn sync(path: &Path) -> Result<(), Error> {
    if !cfg!(unix) {
        return Ok(());
    }
    let synced = File::open(path).and_then(|folder| folder.sync_all());
    ignore_unsupported(synced).map_err(|error| unwritable(path, &error))
}

fn sync_parent(path: &Path) -> Result<(), Error> {
    sync(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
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
        sync(folder).unwrap();
    }

    #[test]
    fn directory_sync_failure_on_a_full_disk_is_an_error() {
        assert!(ignore_unsupported(Err(io::ErrorKind::StorageFull.into())).is_err());
    }
}
