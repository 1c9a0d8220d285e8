//! Streams a data file to and from a [`Folder`]. The length and the checksum cover the stored bytes, so they can be
//! verified without a key, and reveal nothing about encrypted contents.

use std::io::{self, BufRead, Read, Write};
use std::sync::atomic::Ordering;

use age::stream::{StreamReader, StreamWriter};
use bytes::{Buf, Bytes};
use object_store::PutPayloadMut;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::directory::{self, NewFile};
use super::{Audience, Error, ErrorKind, Folder, Place, join};

/// The suffix of an encrypted file's name.
pub(crate) const ENCRYPTED: &str = ".age";

/// How much a reader fetches at once. It gets the large size while all large buffers together stay within
/// `LARGE_BUFFERS_BYTES_MAX`, and the small size otherwise.
const LOCAL_BUFFER_BYTES: [u64; 2] = [256 << 10, 16 << 10];
const REMOTE_BUFFER_BYTES: [u64; 2] = [2 << 20, 128 << 10];
const LARGE_BUFFERS_BYTES_MAX: u64 = 64 << 20;

/// The unit in which a file grows in memory.
const BLOCK_BYTES: usize = 32 << 10;

/// What a manifest must record in order to read a data file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StoredFile {
    /// The file's name in its folder.
    pub(crate) file: String,
    pub(crate) bytes: u64,
    /// In hexadecimal.
    pub(crate) sha256: String,
}

/// The SHA-256 of `bytes`, in hexadecimal.
pub(crate) fn sha256_of(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&SHA256, bytes))
}

impl Folder {
    /// Starts a data file, which appears when the writer is finished, in place of any file of that name. If the
    /// folder's keys have recipients, the file is encrypted, and `.age` is appended to its name. The file must not be
    /// empty, because a reader would then never notice its loss.
    pub(crate) fn writer(&self, name: &str, audience: Audience) -> Result<Writer, Error> {
        self.start_file(name, audience, self.local_path().is_none())
    }

    /// Like [`Folder::writer`], but even a local file is held in memory, so that it needs no file descriptor.
    pub(crate) fn buffered_writer(&self, name: &str, audience: Audience) -> Result<Writer, Error> {
        self.start_file(name, audience, true)
    }

    fn start_file(&self, name: &str, audience: Audience, is_buffered: bool) -> Result<Writer, Error> {
        let encryptor = self.keys().encryptor(audience)?;
        let name = if encryptor.is_some() { format!("{name}{ENCRYPTED}") } else { name.to_owned() };
        let target = match self.local_path() {
            Some(path) if !is_buffered => Target::File(NewFile::create(path.join(&name))?),
            Some(_) | None => Target::Memory(PutPayloadMut::new().with_block_size(BLOCK_BYTES)),
        };
        let sink = Sink { target, digest: Context::new(&SHA256), bytes: 0 };
        let out = match encryptor {
            Some(encryptor) => Output::Encrypted(Box::new(encryptor.wrap_output(sink).map_err(of_writing)?)),
            None => Output::Plain(Box::new(sink)),
        };
        Ok(Writer { folder: self.clone(), name, out, bytes: 0, is_buffered })
    }

    /// Opens a data file, and decrypts it if it is encrypted.
    pub(crate) fn reader(&self, stored: &StoredFile) -> Result<Reader, Error> {
        let source: Source = Source::new(self, stored, |_| ());
        Ok(Reader(match stored.file.ends_with(ENCRYPTED) {
            true => Input::Encrypted(Box::new(self.keys().decrypting(source, self.child(&stored.file))?)),
            false => Input::Plain(Box::new(source)),
        }))
    }

    /// Checks a data file's length and checksum. If it is encrypted and the keys have an identity, also checks that it
    /// can be decrypted. Calls `on_progress` with the size of each read.
    pub(crate) fn verify(&self, stored: &StoredFile, on_progress: impl FnMut(u64)) -> Result<(), Error> {
        let (mut source, file) = (Source::new(self, stored, on_progress), self.child(&stored.file));
        let drain = |from: &mut dyn Read| {
            io::copy(from, &mut io::sink()).map(drop).map_err(|error| Error::of_reading(&file, error))
        };
        let decrypted = match stored.file.ends_with(ENCRYPTED) && self.keys().can_decrypt() {
            true => self.keys().decrypting(&mut source, &file).and_then(|mut plain| drain(&mut plain)),
            false => Ok(()),
        };
        // A changed byte in the header looks like a wrong key. The checksum tells them apart.
        drain(&mut source).and(decrypted)
    }
}

/// Writes a data file. Dropping it discards the file.
pub(crate) struct Writer {
    folder: Folder,
    name: String,
    out: Output,
    bytes: u64,
    is_buffered: bool,
}

enum Output {
    Plain(Box<Sink>),
    Encrypted(Box<StreamWriter<Sink>>),
}

impl Writer {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.bytes += bytes.len() as u64;
        match &mut self.out {
            Output::Plain(sink) => sink.put(bytes),
            Output::Encrypted(stream) => stream.write_all(bytes).map_err(of_writing),
        }
    }

    /// The number of bytes written so far, before encryption.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// How many of those bytes are held in memory until the file is finished.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        if self.is_buffered { self.bytes } else { 0 }
    }

    /// Stores the file atomically and durably.
    pub(crate) fn finish(self) -> Result<StoredFile, Error> {
        let Sink { target, digest, bytes } = match self.out {
            Output::Plain(sink) => *sink,
            Output::Encrypted(stream) => stream.finish().map_err(of_writing)?,
        };
        match (target, &self.folder.place) {
            (Target::File(file), _) => file.replace()?,
            (Target::Memory(blocks), Place::Directory(path)) => {
                let mut file = NewFile::create(path.join(&self.name))?;
                blocks.freeze().iter().try_for_each(|block| file.write(block))?;
                file.replace()?;
            }
            (Target::Memory(blocks), Place::Prefix(bucket, prefix)) => {
                bucket.put(&join(prefix, &self.name), blocks.freeze())?;
            }
        }
        Ok(StoredFile { file: self.name, bytes, sha256: hex::encode(digest.finish()) })
    }
}

/// Recovers the error of a [`Sink`] from the encrypting stream above it.
fn of_writing(error: io::Error) -> Error {
    error.downcast().unwrap_or_else(|error| Error::new(ErrorKind::Key, format!("cannot encrypt: {error}")))
}

/// Receives the bytes to store.
struct Sink {
    target: Target,
    digest: Context,
    bytes: u64,
}

enum Target {
    File(NewFile),
    Memory(PutPayloadMut),
}

impl Sink {
    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        match &mut self.target {
            Target::File(file) => file.write(bytes)?,
            Target::Memory(blocks) => blocks.extend_from_slice(bytes),
        }
        Ok(())
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a data file from its beginning. It is buffered, and holds no file or connection open between reads, so any
/// number of readers can exist. It reaches the end only if the file's checksum matches, but returns earlier bytes
/// before that is known. [`Error::of_reading`] converts its errors.
pub(crate) struct Reader(Input);

enum Input {
    Plain(Box<Source>),
    Encrypted(Box<StreamReader<Source>>),
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Input::Plain(source) => source.read(buffer),
            Input::Encrypted(stream) => stream.read(buffer),
        }
    }
}

/// Supplies the stored bytes.
struct Source<P = fn(u64)> {
    folder: Folder,
    stored: StoredFile,
    /// The fetched bytes that have not been read yet. They end at `fetched_to`.
    buffer: Bytes,
    fetched_to: u64,
    fetch_bytes: u64,
    /// This reader's share of `Shared::read_buffer_bytes`.
    reserved_bytes: u64,
    digest: Context,
    /// The first error, which every later read repeats.
    failed: Option<Error>,
    on_progress: P,
}

impl<P: FnMut(u64)> Source<P> {
    fn new(folder: &Folder, stored: &StoredFile, on_progress: P) -> Self {
        let [large, small] =
            if folder.local_path().is_some() { LOCAL_BUFFER_BYTES } else { REMOTE_BUFFER_BYTES };
        let wanted = large.min(stored.bytes);
        let reserve = |used: u64| Some(used + wanted).filter(|used| *used <= LARGE_BUFFERS_BYTES_MAX);
        let reserved =
            folder.shared.read_buffer_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, reserve);
        let (fetch_bytes, reserved_bytes) = if reserved.is_ok() { (large, wanted) } else { (small, 0) };
        Self {
            folder: folder.clone(),
            stored: stored.clone(),
            buffer: Bytes::new(),
            fetched_to: 0,
            fetch_bytes,
            reserved_bytes,
            digest: Context::new(&SHA256),
            failed: None,
            on_progress,
        }
    }

    fn fetch(&mut self) -> Result<(), Error> {
        let range = self.fetched_to..self.stored.bytes.min(self.fetched_to + self.fetch_bytes);
        let (bytes, length) = match &self.folder.place {
            Place::Directory(path) => {
                let read = directory::read_range(&path.join(&self.stored.file), range.clone());
                self.folder.shared.volume.vouch(read)?
            }
            Place::Prefix(bucket, prefix) => {
                bucket.read_range(&join(prefix, &self.stored.file), range.clone())?
            }
        };
        self.digest.update(&bytes);
        let has_length = length == self.stored.bytes && bytes.len() as u64 == range.end - range.start;
        if !has_length
            || range.end == length && hex::encode(self.digest.clone().finish()) != self.stored.sha256
        {
            let file = self.folder.child(&self.stored.file);
            return Err(Error::new(ErrorKind::Corrupt, format!("{file} is damaged")));
        }
        (self.on_progress)(bytes.len() as u64);
        (self.buffer, self.fetched_to) = (bytes, range.end);
        Ok(())
    }
}

impl<P: FnMut(u64)> BufRead for Source<P> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.buffer.is_empty() && self.fetched_to < self.stored.bytes && self.failed.is_none() {
            // Free the old buffer before the new one is allocated.
            self.buffer = Bytes::new();
            self.failed = self.fetch().err();
        }
        match &self.failed {
            Some(error) => Err(error.clone().into()),
            None => Ok(&self.buffer),
        }
    }

    fn consume(&mut self, bytes: usize) {
        self.buffer.advance(bytes);
    }
}

impl<P: FnMut(u64)> Read for Source<P> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buffer)?;
        self.consume(read);
        Ok(read)
    }
}

impl<P> Drop for Source<P> {
    fn drop(&mut self) {
        self.folder.shared.read_buffer_bytes.fetch_sub(self.reserved_bytes, Ordering::Relaxed);
    }
}
