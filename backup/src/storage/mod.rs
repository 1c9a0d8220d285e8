//! Where backups are stored: a local directory or an S3 bucket, with optional encryption. The layer knows nothing about
//! keys, values or manifests.
//!
//! A [`Folder`] is a directory, or a prefix in a bucket. It holds two kinds of files:
//!
//! | kind | written by | read by | encrypted |
//! |---|---|---|---|
//! | data files, which a manifest lists as [`StoredFile`] | [`Folder::writer`] | [`Folder::reader`] | with recipients |
//! | small files with known names | [`Folder::replace`], [`Folder::create_new`] | [`Folder::read`] | by the caller |
//!
//! Every write is atomic, and durable on return. Every call blocks, may run on any thread, and has already retried
//! transient failures when it returns an [`Error`]. Nothing unencrypted is written to a temporary file.
//!
//! Only a proof of absence is [`ErrorKind::NotFound`] or an empty listing, because callers then use older data, or
//! delete what the file needs. In a bucket, the proof is a response of S3 itself. In a directory, it is the error of a
//! file system whose [`Volume`] is still mounted.
//!
//! An object is uploaded with one request, so a killed command leaves no multipart upload behind. In return, its writer
//! holds it in memory, and the caller must limit [`Writer::buffered_bytes`].
//!
//! | module | purpose |
//! |---|---|
//! | [`location`] | parses the argument that names a directory or a bucket |
//! | [`mod@file`] | streams a data file, with its checksum and encryption |
//! | [`keys`] | age recipients and identities |
//! | [`lock`] | excludes concurrent writers |
//! | [`directory`], [`s3`] | the two back ends |

mod directory;
mod error;
mod file;
mod keys;
mod location;
mod lock;
mod s3;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use bytes::Bytes;
use krita_proto::ordering::SortCold as _;
use ring::rand::{SecureRandom, SystemRandom};

use crate::Observer;
use directory::Volume;
pub use error::{Error, ErrorKind};
pub(super) use file::{ENCRYPTED, Reader, StoredFile, Writer, sha256_of};
pub(super) use keys::Audience;
pub use keys::Keys;
pub use location::Location;
pub(super) use lock::Lock;
use s3::{Bucket, Precondition};

/// The most files that [`in_parallel`] transfers at once.
const FILES_AT_ONCE: usize = 8;

/// A directory, or a prefix in a bucket. It need not exist. Clones and relatives share their connections, keys and
/// observer.
#[derive(Clone)]
pub struct Folder {
    place: Place,
    shared: Arc<Shared>,
}

#[derive(Clone)]
enum Place {
    Directory(PathBuf),
    /// The prefix has no slash at either end, and is empty for the whole bucket.
    Prefix(Arc<Bucket>, String),
}

struct Shared {
    keys: Keys,
    observer: Box<dyn Observer>,
    volume: Arc<Volume>,
    /// The memory that the open readers have reserved for large buffers.
    read_buffer_bytes: AtomicU64,
    #[cfg(test)]
    traffic: tests::Traffic,
}

/// A file or a subfolder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) name: String,
    /// The file's length; `None` for anything else.
    pub(super) bytes: Option<u64>,
}

impl Folder {
    /// Opens a location. For a bucket, this finds the credentials and checks that they may list it.
    pub fn open(location: &Location, keys: Keys, observer: impl Observer + 'static) -> Result<Self, Error> {
        let place = match location {
            Location::Directory(path) => Place::Directory(path.clone()),
            Location::Bucket { bucket, prefix } => {
                let mistaken = Path::new("./s3:").join(bucket).join(prefix);
                if mistaken.is_dir() {
                    observer.note(&format!(
                        "an earlier release took this URL for the local directory {}; pass that path to use its \
                         backups",
                        mistaken.display()
                    ));
                }
                Place::Prefix(Arc::new(Bucket::connect(bucket, prefix)?), prefix.clone())
            }
        };
        let volume = match location {
            Location::Directory(path) => Volume::of(path),
            Location::Bucket { .. } => Volume::default(),
        };
        Ok(Self::new(place, Arc::new(volume), keys, observer))
    }

    fn new(place: Place, volume: Arc<Volume>, keys: Keys, observer: impl Observer + 'static) -> Self {
        let shared = Shared {
            keys,
            observer: Box::new(observer),
            volume,
            read_buffer_bytes: AtomicU64::new(0),
            #[cfg(test)]
            traffic: tests::Traffic::default(),
        };
        Self { place, shared: Arc::new(shared) }
    }

    /// The same folder without keys, whose operations report nothing.
    pub(super) fn silent(&self) -> Self {
        Self::new(self.place.clone(), self.shared.volume.clone(), Keys::default(), ())
    }

    pub(super) fn observer(&self) -> &dyn Observer {
        &*self.shared.observer
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.shared.keys
    }

    /// The directory's path; `None` in a bucket.
    pub(super) fn local_path(&self) -> Option<&Path> {
        match &self.place {
            Place::Directory(path) => Some(path),
            Place::Prefix(..) => None,
        }
    }

    /// Another local directory, with the same keys.
    pub(super) fn at_path(&self, path: PathBuf) -> Self {
        self.at(Place::Directory(path))
    }

    fn at(&self, place: Place) -> Self {
        Self { place, shared: self.shared.clone() }
    }

    /// The last component of the folder's path.
    pub(super) fn name(&self) -> String {
        match &self.place {
            Place::Directory(path) => path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            Place::Prefix(_, prefix) => prefix.rsplit('/').next().unwrap_or_default().to_owned(),
        }
    }

    pub(super) fn child(&self, name: &str) -> Self {
        self.at(match &self.place {
            Place::Directory(path) => Place::Directory(path.join(name)),
            Place::Prefix(bucket, prefix) => Place::Prefix(bucket.clone(), join(prefix, name)),
        })
    }

    /// The folder that contains this one. A root is its own parent.
    pub(super) fn parent(&self) -> Self {
        self.at(match &self.place {
            Place::Directory(path) => Place::Directory(path.parent().unwrap_or(path).to_owned()),
            Place::Prefix(bucket, prefix) => {
                let parent = prefix.rsplit_once('/').map_or("", |(parent, _)| parent);
                Place::Prefix(bucket.clone(), parent.to_owned())
            }
        })
    }

    /// Creates a directory and its missing parents, accessible only to their owner. A prefix needs no creation.
    pub(super) fn create(&self) -> Result<(), Error> {
        self.shared.volume.check()?;
        self.local_path().map_or(Ok(()), directory::create)
    }

    /// Lists the files and subfolders in name order. A missing directory is [`ErrorKind::NotFound`], and a missing
    /// prefix is empty.
    pub(super) fn list(&self) -> Result<Vec<Entry>, Error> {
        let mut entries = match &self.place {
            Place::Directory(path) => self.list_directory(path, "")?,
            Place::Prefix(bucket, prefix) => bucket.list(prefix)?,
        };
        #[cfg(test)]
        self.shared.traffic.count(entries.len(), 0);
        entries.sort_cold_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Lists the files whose names follow `name`, in order, without downloading the other names. The folder need not
    /// exist, and should have no subfolder after `name`.
    pub(super) fn files_after(&self, name: &str) -> Result<Vec<Entry>, Error> {
        let mut entries = match &self.place {
            Place::Directory(path) => {
                Error::unless_missing(self.list_directory(path, name))?.unwrap_or_default()
            }
            Place::Prefix(bucket, prefix) => bucket.files_after(prefix, name)?,
        };
        #[cfg(test)]
        self.shared.traffic.count(entries.len(), 0);
        entries.retain(|entry| entry.bytes.is_some() && *entry.name > *name);
        entries.sort_cold_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn list_directory(&self, path: &Path, after: &str) -> Result<Vec<Entry>, Error> {
        let entries = directory::list(path, after);
        // An empty mount point can be listed.
        self.shared.volume.check().and(entries)
    }

    /// Reads a small file as it is stored.
    pub(super) fn read(&self, name: &str) -> Result<Bytes, Error> {
        let bytes = match &self.place {
            Place::Directory(path) => self.shared.volume.vouch(directory::read(&path.join(name)))?,
            Place::Prefix(bucket, prefix) => bucket.read(&join(prefix, name))?.0,
        };
        #[cfg(test)]
        self.shared.traffic.count(0, bytes.len());
        Ok(bytes)
    }

    /// Whether a small file exists.
    pub(super) fn has(&self, name: &str) -> Result<bool, Error> {
        match &self.place {
            Place::Directory(path) => {
                let is_file = directory::is_file(&path.join(name));
                self.shared.volume.check().and(is_file)
            }
            Place::Prefix(..) => Ok(Error::unless_missing(self.read(name))?.is_some()),
        }
    }

    /// Creates or replaces a small file, without encrypting it.
    pub(super) fn replace(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        self.shared.volume.check()?;
        match &self.place {
            Place::Directory(path) => directory::NewFile::with(path.join(name), &bytes)?.replace(),
            Place::Prefix(bucket, prefix) => bucket.put(&join(prefix, name), bytes.into()),
        }
    }

    /// Creates a small file, without encrypting it. Returns false, and changes nothing, if the file exists with other
    /// contents. Of several concurrent calls, only one creates the file, unless the server ignores conditional writes.
    pub(super) fn create_new(&self, name: &str, bytes: Bytes) -> Result<bool, Error> {
        self.shared.volume.check()?;
        match &self.place {
            Place::Directory(path) => {
                Ok(directory::NewFile::with(path.join(name), &bytes)?.create_new()?
                    || self.read(name)? == bytes)
            }
            Place::Prefix(bucket, prefix) => bucket.put_if(&join(prefix, name), bytes, Precondition::Absent),
        }
    }

    /// Removes files, in no particular order. A missing file is not an error.
    pub(super) fn remove(&self, names: Vec<String>) -> Result<(), Error> {
        self.shared.volume.check()?;
        let remove = |name: String| match &self.place {
            Place::Directory(path) => directory::remove(&path.join(name)),
            Place::Prefix(bucket, prefix) => bucket.remove(&join(prefix, &name)),
        };
        in_parallel(names, |name| Error::unless_missing(remove(name)))?;
        self.local_path().map_or(Ok(()), directory::sync)
    }

    /// Removes the directory if it is empty. An empty prefix does not exist anyway.
    pub(super) fn remove_if_empty(&self) {
        // A directory that remains is harmless.
        let _ = self.local_path().map(std::fs::remove_dir);
    }

    /// Renames a directory within its parent. A prefix cannot be renamed.
    pub(super) fn rename(&self, name: &str) -> Result<Self, Error> {
        let Some(path) = self.local_path() else {
            return Err(Error::new(ErrorKind::Invalid, format!("cannot rename {self}: it is in a bucket")));
        };
        let renamed = path.with_file_name(name);
        directory::rename(path, &renamed)?;
        Ok(self.at_path(renamed))
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Place::Directory(path) => path.display().fmt(out),
            Place::Prefix(bucket, prefix) => bucket.url_of(prefix).fmt(out),
        }
    }
}

/// Applies `work` to several items at once, which hides the latency of a bucket. Returns the results in order. After an
/// error, no further item is started.
pub(super) fn in_parallel<T: Send, R: Send, E: Send>(
    items: Vec<T>,
    work: impl Fn(T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let threads = items.len().min(FILES_AT_ONCE);
    if threads <= 1 {
        return items.into_iter().map(work).collect();
    }
    let queue = Mutex::new(items.into_iter().enumerate());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let worker = || {
        let mut results = Vec::new();
        while let Some((index, item)) = next() {
            results.push((index, work(item).inspect_err(|_| while next().is_some() {})));
        }
        results
    };
    let mut results: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker does not panic")).collect()
    });
    results.sort_cold_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Returns 16 random hexadecimal digits, for a name that no other writer chooses.
pub(super) fn unique_id() -> String {
    format!("{:016x}", random())
}

fn random() -> u64 {
    let mut bytes = [0; 8];
    SystemRandom::new().fill(&mut bytes).expect("the operating system has random numbers");
    u64::from_le_bytes(bytes)
}

fn join(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}/{name}") }
}

/// Reads a small text file of the user, which an editor or a shell may have saved as UTF-16 or with a byte order mark.
fn read_text(path: &Path) -> std::io::Result<String> {
    use std::io::Read;
    const BYTES_MAX: u64 = 4 << 20;
    let mut bytes = Vec::new();
    if std::fs::File::open(path)?.take(BYTES_MAX).read_to_end(&mut bytes)? as u64 == BYTES_MAX {
        return Err(std::io::ErrorKind::FileTooLarge.into());
    }
    Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned())
}

#[cfg(test)]
pub(super) mod tests;
