//! Implements the inspector's file and directory traits on the local file system, and decrypts its files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use krita_engine::inspect::{Directory, ReadAt};
use krita_proto::ordering::CollectTree as _;
use krita_runtime::encryption::{FileCipher, Keyring, MasterKeys, PLAINTEXT, SealedKeyring, parse_name};
use krita_toolkit::key_source;

use crate::control::FileArguments;
use crate::failure::{Failure, Result, refused};

/// A file that is open for reading.
struct OpenFile {
    file: File,
    path: PathBuf,
}

impl OpenFile {
    fn open(path: &Path) -> io::Result<Self> {
        // Opening a named pipe would block.
        if !std::fs::metadata(path).map_err(|error| named(path, error))?.is_file() {
            let message = format!("{}: not a regular file", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let file = File::open(path).map_err(|error| named(path, error))?;
        Ok(Self { file, path: path.to_owned() })
    }
}

impl ReadAt for OpenFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata().map_err(|error| named(&self.path, error))?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = &self.file;
        let read = file.seek(SeekFrom::Start(offset)).and_then(|_| file.read(buffer));
        read.map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => error,
            _ => named(&self.path, io::Error::new(error.kind(), format!("byte {offset}: {error}"))),
        })
    }
}

struct DecryptedFile {
    stored: OpenFile,
    cipher: FileCipher,
}

impl ReadAt for DecryptedFile {
    fn length(&self) -> io::Result<u64> {
        self.stored.length()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let range = FileCipher::covering(offset, buffer.len());
        let mut stored = vec![0; (range.end - range.start) as usize];
        let mut filled = 0;
        while filled < stored.len() {
            match self.stored.read_at(range.start + filled as u64, &mut stored[filled..])? {
                0 => break,
                count => filled += count,
            }
        }
        let part = self.cipher.decrypt(&mut stored[..filled], offset, buffer.len());
        buffer[..part.len()].copy_from_slice(part);
        Ok(part.len())
    }
}

/// A log directory on the local file system. It shows encrypted files as the engine sees them.
pub(super) struct Folder {
    path: PathBuf,
    stored_names: Vec<String>,
    keyring: Keyring,
}

impl Folder {
    /// Fails unless all files can be decrypted, because the inspector would report the others as corrupt.
    pub(super) fn unlock(path: &Path, master: Option<&MasterKeys>) -> Result<Self> {
        let refused = |why: &str| refused!("cannot decrypt {}: {why}", path.display());
        let stored_names = list(path)?;
        let mut needed: BTreeSet<u32> = stored_names.iter().map(|name| parse_name(name).1).collect_tree();
        needed.remove(&PLAINTEXT);
        let mut keyring = Keyring::default();
        if !needed.is_empty() {
            let master =
                master.ok_or_else(|| refused("pass --encryption-key-file or --encryption-key-command"))?;
            let file = path.join("..").join(Keyring::FILE);
            let read = |file: &Path| SealedKeyring::decode(&std::fs::read(file).ok()?);
            let sealed = read(&file).or_else(|| read(&file.with_extension("copy")));
            let sealed =
                sealed.ok_or_else(|| refused("its parent directory has no readable file `keyring`"))?;
            keyring = sealed.open(master).ok_or_else(|| refused("wrong encryption key"))?;
        }
        if !needed.is_subset(&keyring.numbers().collect_tree()) {
            return Err(refused("the file `keyring` in its parent directory lacks a data key"));
        }
        Ok(Self { path: path.to_owned(), stored_names, keyring })
    }
}

impl Directory for Folder {
    fn names(&self) -> io::Result<Vec<String>> {
        let names: BTreeSet<&str> = self.stored_names.iter().map(|name| parse_name(name).0).collect_tree();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn ReadAt + '_>> {
        let matching = self.stored_names.iter().filter(|stored| parse_name(stored).0 == name);
        let name = matching.max_by_key(|stored| parse_name(stored).1).map_or(name, String::as_str);
        let stored = OpenFile::open(&self.path.join(name))?;
        match self.keyring.cipher(name) {
            Some(cipher) => Ok(Box::new(DecryptedFile { stored, cipher })),
            None => Ok(Box::new(stored)),
        }
    }
}

/// Reads the master keys, if the arguments name a source.
pub(super) fn master_keys(files: &FileArguments) -> Result<Option<MasterKeys>> {
    let text =
        key_source::read(files.encryption_key_file.as_deref(), files.encryption_key_command.as_deref());
    let keys = text.map_err(Failure::Refused)?.map(|text| MasterKeys::parse(&text));
    keys.transpose().map_err(|reason| Failure::Refused(reason.to_owned()))
}

fn list(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(path).map_err(|error| named(path, error))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Prefixes an error with the path.
pub(super) fn named(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The log directories in `path` if it is a data directory, or else `path` itself.
pub(super) fn logs(path: &Path) -> io::Result<Vec<PathBuf>> {
    let names = list(path)?;
    let mut logs: Vec<PathBuf> = names
        .iter()
        .filter(|name| {
            let digits = name.strip_prefix("log-").unwrap_or("");
            !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
        })
        .map(|name| path.join(name))
        .filter(|path| path.is_dir())
        .collect();
    logs.sort();
    Ok(if logs.is_empty() { vec![path.to_owned()] } else { logs })
}
