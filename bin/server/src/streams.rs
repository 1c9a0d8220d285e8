//! Log destinations that are not ordinary files: `/dev/stdout`, pipes, terminals.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::wait;

/// Duplicates this process's standard output or error if `path` is a symbolic link to it, such as `/dev/stdout`.
/// Opening the link would fail if the stream is a socket (journald) or another user's pipe (containers).
pub(crate) fn standard_stream(path: &Path) -> Option<File> {
    let target = fs::metadata(path).ok().filter(|_| path.is_symlink())?;
    let streams = [io::stdout().as_fd().try_clone_to_owned(), io::stderr().as_fd().try_clone_to_owned()];
    streams.into_iter().flatten().map(File::from).find(|stream| {
        stream.metadata().is_ok_and(|own| (own.dev(), own.ino()) == (target.dev(), target.ino()))
    })
}

/// Whether `path` names an inherited file descriptor, such as `/dev/fd/3`. Such a path cannot be renamed, even if it
/// refers to a regular file.
pub(crate) fn is_descriptor(path: &Path) -> bool {
    path.parent().and_then(|parent| parent.canonicalize().ok()).is_some_and(|it| it.starts_with("/proc"))
}

/// Like [`Write::write_all`], but also waits for a slow reader if the parent process made the stream non-blocking.
pub(crate) fn write_all(stream: &mut impl Write, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match stream.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => wait::pause(),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
