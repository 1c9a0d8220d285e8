//! Tests that both back ends keep the same contract, with and without encryption, and helpers for other unit tests.

use std::fs;
use std::io::Read;
use std::sync::atomic::Ordering;

use age::secrecy::ExposeSecret;

use super::*;

/// A temporary directory, which is removed on drop.
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    pub(crate) fn new() -> Self {
        let path = std::env::temp_dir().join(format!("krita-backup-{}", unique_id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) fn file(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.join(name), contents).unwrap();
        self.join(name)
    }

    pub(crate) fn folder(&self, keys: Keys) -> Folder {
        Folder::new(Place::Directory(self.0.clone()), Arc::default(), keys, ())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

/// The bytes that an S3 server would have sent for listings and small files.
#[derive(Default)]
pub(super) struct Traffic(AtomicU64);

impl Traffic {
    /// Counts a response, with upper bounds on the size of its headers and of a listed entry.
    pub(super) fn count(&self, entries: usize, file_bytes: usize) {
        self.0.fetch_add((1_200 + 500 * entries + file_bytes) as u64, Ordering::Relaxed);
    }
}

/// The [`Traffic`] of a folder and its relatives since the last call.
pub(crate) fn take_downloaded_bytes(folder: &Folder) -> u64 {
    folder.shared.traffic.0.swap(0, Ordering::Relaxed)
}

/// A prefix in a new bucket that is held in memory.
pub(crate) fn in_memory(keys: Keys) -> Folder {
    Folder::new(Place::Prefix(Arc::new(Bucket::in_memory()), "all".to_owned()), Arc::default(), keys, ())
}

/// The same folder, as a command with other keys opens it.
pub(crate) fn reopened(folder: &Folder, keys: Keys) -> Folder {
    Folder::new(folder.place.clone(), Arc::default(), keys, ())
}

/// A new public key and its private key.
#[allow(deprecated, reason = "`age-keygen` generates X25519 keys by default")]
pub(crate) fn key_pair() -> (String, String) {
    let identity = age::x25519::Identity::generate();
    (identity.to_public().to_string(), identity.to_string().expose_secret().to_owned())
}

/// Runs a test on a directory and on a bucket, each without and with encryption.
fn on_every_kind(test: impl Fn(Folder)) {
    for recipients in [vec![], vec![key_pair().0]] {
        let keys = || Keys::for_writing(&recipients, &[], None).unwrap();
        test(Scratch::new().folder(keys()));
        test(in_memory(keys()));
    }
}

fn write(folder: &Folder, contents: &[u8]) -> StoredFile {
    let mut writer = folder.writer("data", Audience::Data).unwrap();
    writer.write(contents).unwrap();
    writer.finish().unwrap()
}

fn read(folder: &Folder, stored: &StoredFile) -> Result<Vec<u8>, Error> {
    let mut contents = Vec::new();
    folder.reader(stored)?.read_to_end(&mut contents).map_err(|error| Error::of_reading("data", error))?;
    Ok(contents)
}

#[test]
fn data_file_larger_than_a_buffer_is_read_back() {
    on_every_kind(|folder| {
        let contents = b"readable ".repeat(250_000);
        let stored = write(&folder, &contents);
        assert!(read(&folder, &stored).unwrap() == contents);
        assert_eq!(folder.list().unwrap(), [Entry { name: stored.file.clone(), bytes: Some(stored.bytes) }]);
        let is_readable =
            folder.read(&stored.file).unwrap()[..4096].windows(8).any(|bytes| bytes == b"readable");
        assert_eq!(is_readable, !folder.keys().encrypts());
        assert_eq!(folder.shared.read_buffer_bytes.load(Ordering::Relaxed), 0);
    });
}

#[test]
fn unfinished_file_leaves_nothing_behind() {
    on_every_kind(|folder| {
        let mut writer = folder.writer("data", Audience::Data).unwrap();
        writer.write(b"half").unwrap();
        drop(writer);
        assert_eq!(folder.list().unwrap(), []);
    });
}

#[test]
fn changed_byte_or_length_is_corruption_even_without_a_key() {
    on_every_kind(|folder| {
        let stored = write(&folder, b"some contents");
        let good = folder.read(&stored.file).unwrap().to_vec();
        let flipped = (0..good.len()).step_by(11).map(|at| {
            let mut bytes = good.clone();
            bytes[at] ^= 1;
            bytes
        });
        let keyless = reopened(&folder, Keys::default());
        keyless.verify(&stored, |_| ()).unwrap();
        for bad in flipped.chain([good[1..].to_vec(), [&good[..], b"!"].concat()]) {
            folder.replace(&stored.file, bad.into()).unwrap();
            let results = [
                folder.verify(&stored, |_| ()),
                keyless.verify(&stored, |_| ()),
                read(&folder, &stored).map(drop),
            ];
            assert_eq!(results.map(|result| result.unwrap_err().kind()), [ErrorKind::Corrupt; 3]);
        }
    });
}

#[test]
fn create_new_never_replaces_a_file_and_may_be_repeated() {
    on_every_kind(|folder| {
        let created =
            ["first", "second", "first"].map(|text| folder.create_new("once", text.into()).unwrap());
        assert_eq!((created, folder.read("once").unwrap()), ([true, false, true], "first".into()));
        folder.remove(vec!["once".to_owned(), "missing".to_owned()]).unwrap();
        assert!(!folder.has("once").unwrap() && folder.list().unwrap().is_empty());
    });
}

#[test]
fn unmounted_volume_is_neither_empty_nor_written() {
    let scratch = Scratch::new();
    let (path, away) = (scratch.join("location"), scratch.join("away"));
    let location = Folder::open(&Location::Directory(path.clone()), Keys::default(), ()).unwrap();
    assert!(!location.has("file").unwrap(), "a new location need not exist");
    let folder = location.child("folder");
    folder.create().unwrap();
    folder.replace("file", "contents".into()).unwrap();
    let stored = write(&folder, b"contents");
    fs::rename(&path, &away).unwrap();
    for has_mount_point in [false, true] {
        if has_mount_point {
            fs::create_dir(&path).unwrap();
        }
        let results = [
            location.list().map(drop),
            folder.silent().files_after("").map(drop),
            folder.has("file").map(drop),
            folder.read("file").map(drop),
            read(&folder, &stored).map(drop),
            folder.create(),
            location.replace("file", Bytes::new()),
            location.remove(vec!["file".to_owned()]),
            location.lock(".lock", "test").map(drop),
        ];
        assert_eq!(results.map(|result| result.unwrap_err().kind()), [ErrorKind::Unavailable; 9]);
    }
    fs::rename(&away, &path).unwrap();
    assert!(folder.has("file").unwrap() && !folder.has("other").unwrap());
}

#[test]
#[cfg(unix)]
fn broken_link_or_failed_lookup_is_no_proof_of_absence() {
    let scratch = Scratch::new();
    let location = scratch.folder(Keys::default());
    std::os::unix::fs::symlink("unmounted", scratch.join("broken")).unwrap();
    std::os::unix::fs::symlink("loop", scratch.join("loop")).unwrap();
    let results = [
        location.child("broken").files_after("").map(drop),
        location.has("loop").map(drop),
        location.child("missing").replace("file", Bytes::new()),
    ];
    assert_eq!(results.map(|result| result.unwrap_err().kind()), [ErrorKind::Disk; 3]);
    let timeout = Error::of_disk("read", Path::new("file"), &std::io::ErrorKind::TimedOut.into());
    assert!(!timeout.is_about_file());
}

#[test]
fn parallel_work_keeps_its_order_and_reports_an_error() {
    assert_eq!(in_parallel((0..100).collect(), Ok::<u32, ()>), Ok((0..100).collect()));
    assert_eq!(in_parallel((0..100).collect(), |item| if item == 50 { Err(item) } else { Ok(()) }), Err(50));
}
