//! File I/O: data by direct I/O through the core's reactor, and metadata on the helper thread.
//!
//! A data operation that has started finishes even if its caller is dropped, because it owns its buffer and file.

use std::ffi::CString;
use std::fs;
use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Mutex;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use rustix::fs::OFlags;

use super::reactor::{Descriptor, Reactor};
use super::{GlommioRuntime, helper, os};
use crate::{BLOCK_SIZE, Buffer, DirectFile, Disk, File, OpenOptions, OwnedFuture};

/// The file that holds the lock of a directory.
const LOCK_FILE: &str = "lock";

/// The suffix of the temporary file that [`Disk::replace_small_file`] writes first.
const TEMPORARY_SUFFIX: &str = ".new";

/// The directory locks that are held until the process ends, as one open file each.
static LOCKS: Mutex<Vec<fs::File>> = Mutex::new(Vec::new());

/// An open file. Clones share the descriptor, which is closed when the last clone and the last operation are gone.
#[derive(Clone)]
pub(crate) struct GlommioFile {
    descriptor: Descriptor,
    /// The path at the time of opening, for error messages.
    path: Rc<Path>,
    /// The unit of direct I/O: often 512 bytes, which halves the read of a compressed block.
    sector_bytes: u64,
}

impl DirectFile for GlommioFile {
    fn buffer(&self, length: usize) -> Buffer {
        assert!(length.is_multiple_of(BLOCK_SIZE), "buffer of {length} bytes is not aligned");
        Buffer::new(length)
    }

    fn write_at(&self, buffer: Buffer, position: u64) -> OwnedFuture<io::Result<()>> {
        assert!(position.is_multiple_of(BLOCK_SIZE as u64), "position {position} is not aligned");
        assert!(buffer.len().is_multiple_of(BLOCK_SIZE), "{} bytes are not aligned", buffer.len());
        let Self { descriptor, path, sector_bytes } = self.clone();
        Box::pin(async move {
            let length = buffer.len();
            let written = descriptor.write(buffer, position).await;
            let written =
                written.map_err(explain_sectors(sector_bytes)).map_err(file_error("write", &path))?;
            if written == length {
                Ok(())
            } else {
                let message = format!("short write at offset {position}: {written} of {length} bytes");
                Err(io::Error::new(io::ErrorKind::WriteZero, message))
            }
        })
    }

    fn read_at(&self, position: u64, length: usize) -> OwnedFuture<io::Result<Bytes>> {
        let Self { descriptor, path, sector_bytes } = self.clone();
        Box::pin(async move {
            let read = read_clamped(&descriptor, sector_bytes.min(BLOCK_SIZE as u64), position, length).await;
            read.map_err(explain_sectors(sector_bytes)).map_err(file_error("read", &path))
        })
    }

    fn sync_data(&self) -> OwnedFuture<io::Result<()>> {
        let Self { descriptor, path, .. } = self.clone();
        Box::pin(async move { descriptor.sync_data().await.map_err(file_error("flush", &path)) })
    }

    fn length(&self) -> OwnedFuture<io::Result<u64>> {
        Box::pin(std::future::ready(length_of(self.descriptor.as_raw_fd())))
    }

    fn identity(&self) -> io::Result<u128> {
        let status = status_of(self.descriptor.as_raw_fd())?;
        // The types of both fields depend on the platform.
        Ok(((status.st_dev as u128) << 64) | status.st_ino as u128)
    }
}

/// Adds the action and the file to an error. The original stays its source, because the engine needs the error number
/// to recognize a bad sector.
fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |source| {
        let message = format!("cannot {action} {}: {source}", path.display());
        io::Error::new(source.kind(), FileError { message, source })
    }
}

/// Names the cause if the kernel has rejected an operation on a disk whose sectors are too large. A file is not refused
/// in advance, because ZFS reports a large unit but accepts smaller ones.
fn explain_sectors(sector_bytes: u64) -> impl FnOnce(io::Error) -> io::Error {
    move |source| {
        if source.raw_os_error() != Some(libc::EINVAL) || sector_bytes <= BLOCK_SIZE as u64 {
            return source;
        }
        let message = format!(
            "its disk has sectors of {sector_bytes} bytes, but Krita needs at most {BLOCK_SIZE}: put data_directory on \
             another disk"
        );
        io::Error::new(source.kind(), message)
    }
}

/// An error of the operating system, with a message that names the operation and the file.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct FileError {
    message: String,
    source: io::Error,
}

async fn open_direct(reactor: &Reactor, path: &Path, options: OpenOptions) -> io::Result<Descriptor> {
    let mut flags = if options.write || options.create { OFlags::RDWR } else { OFlags::RDONLY };
    flags.set(OFlags::CREATE, options.create);
    flags.set(os::DURABLE_WRITES, options.durable_writes);
    reactor.open(CString::new(path.as_os_str().as_bytes())?, flags | OFlags::CLOEXEC).await
}

/// Reads the aligned blocks that cover the requested range, and returns the requested part. A short read is continued
/// unless it reached the end of the file, which need not be aligned.
async fn read_clamped(file: &Descriptor, block: u64, position: u64, length: usize) -> io::Result<Bytes> {
    let end = position.checked_add(length as u64).ok_or(io::ErrorKind::InvalidInput)?;
    let mut collected = BytesMut::new();
    let mut next = position;
    while next < end {
        let start = next - next % block;
        let span = usize::try_from(end.next_multiple_of(block) - start).map_err(io::Error::other)?;
        let (filled, buffer) = file.read(Buffer::new(span), start).await?;
        let read = &buffer[..filled];
        let read_end = start + read.len() as u64;
        let part = within(read, start, next, end);
        if next == position && (read_end >= end || read.is_empty()) {
            return Ok(Bytes::copy_from_slice(part));
        }
        collected.extend_from_slice(part);
        // Stop if the read made no progress or reached the end of the file.
        if read_end <= next || read_end >= length_of(file.as_raw_fd())? {
            break;
        }
        next = read_end.min(end);
    }
    Ok(collected.freeze())
}

/// Returns the part of the file range `from..to` that `read` contains. `read` began at file offset `start`.
fn within(read: &[u8], start: u64, from: u64, to: u64) -> &[u8] {
    let available = read.len() as u64;
    let first = (from - start).min(available);
    let last = (to - start).min(available);
    // Both casts are lossless, because the values are at most the length of a slice.
    &read[first as usize..last as usize]
}

fn length_of(descriptor: RawFd) -> io::Result<u64> {
    u64::try_from(status_of(descriptor)?.st_size).map_err(io::Error::other)
}

/// The status of an open file, looked up by descriptor because the path may name another file by now. `fstat` does not
/// access the disk.
fn status_of(descriptor: RawFd) -> io::Result<libc::stat> {
    let mut status = MaybeUninit::<libc::stat>::uninit();
    // SAFETY: `status` is large enough, and the kernel keeps no reference to it.
    if unsafe { libc::fstat(descriptor, status.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: fstat succeeded, so the structure is filled.
    Ok(unsafe { status.assume_init() })
}

#[async_trait(?Send)]
impl Disk for GlommioRuntime {
    async fn open(&self, path: &Path, options: OpenOptions) -> io::Result<File> {
        let descriptor =
            open_direct(self.reactor(), path, options).await.map_err(file_error("open", path))?;
        let sector_bytes = os::sector_bytes(descriptor.as_raw_fd()).unwrap_or(BLOCK_SIZE as u64);
        Ok(Rc::new(GlommioFile { descriptor, path: path.into(), sector_bytes }))
    }

    async fn create_directory(&self, path: &Path) -> io::Result<()> {
        let path = path.to_path_buf();
        helper::files(move || fs::create_dir_all(path)).await
    }

    async fn list_directory(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let path = path.to_path_buf();
        helper::files(move || {
            let mut names = fs::read_dir(path)?
                .map(|entry| Ok(PathBuf::from(entry?.file_name())))
                .collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable();
            Ok(names)
        })
        .await
    }

    async fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let path = path.to_path_buf();
        helper::files(move || sync_directory(&path)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (from.to_path_buf(), to.to_path_buf());
        helper::files(move || fs::rename(from, to)).await
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = path.to_path_buf();
        helper::files(move || fs::remove_file(path)).await
    }

    async fn read_small_file(&self, path: &Path, length_max: usize) -> io::Result<Vec<u8>> {
        let path = path.to_path_buf();
        helper::files(move || read_small_file(&path, length_max)).await
    }

    async fn replace_small_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let (path, content) = (path.to_path_buf(), content.to_vec());
        helper::files(move || replace_small_file(&path, &content)).await
    }

    async fn lock_directory(&self, path: &Path) -> io::Result<()> {
        let path = path.to_path_buf();
        helper::files(move || lock_directory(&path)).await
    }

    async fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        let path = path.to_path_buf();
        helper::files(move || available_bytes(&path)).await
    }
}

/// Flushes a directory with `fsync`. `fdatasync` may skip a change that does not alter the directory's size.
fn sync_directory(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

fn read_small_file(path: &Path, length_max: usize) -> io::Result<Vec<u8>> {
    use std::io::Read as _;
    let mut content = Vec::new();
    let limit = u64::try_from(length_max).unwrap_or(u64::MAX).saturating_add(1);
    fs::File::open(path)?.take(limit).read_to_end(&mut content)?;
    if content.len() > length_max {
        let message = format!("{} is longer than {length_max} bytes", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(content)
}

fn replace_small_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(TEMPORARY_SUFFIX);
    let mut file = fs::File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    match path.parent() {
        Some(parent) if parent != Path::new("") => sync_directory(parent),
        Some(_) | None => sync_directory(Path::new(".")),
    }
}

fn lock_directory(path: &Path) -> io::Result<()> {
    let file = fs::OpenOptions::new().create(true).truncate(false).write(true).open(path.join(LOCK_FILE))?;
    // SAFETY: flock takes a descriptor, which `file` keeps open, and no memory.
    if unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
        return Err(io::Error::last_os_error());
    }
    LOCKS.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(file);
    Ok(())
}

fn available_bytes(path: &Path) -> io::Result<u64> {
    let status = rustix::fs::statvfs(path)?;
    Ok(status.f_bavail.saturating_mul(status.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rejected_operation_on_large_sectors_is_blamed_on_them() {
        let explain = |sector_bytes, code| explain_sectors(sector_bytes)(io::Error::from_raw_os_error(code));
        assert!(explain(16_384, libc::EINVAL).to_string().contains("sectors of 16384 bytes"));
        assert_eq!(explain(16_384, libc::EIO).raw_os_error(), Some(libc::EIO));
        assert_eq!(explain(4_096, libc::EINVAL).raw_os_error(), Some(libc::EINVAL));
    }
}
