//! Small files that no peer could give back stand twice in the data directory, as `NAME` and as `NAME.copy`: one of
//! them may be damaged, unreadable or gone.
//!
//! The file is replaced first, then its copy; only then has it been replaced. A crash between the two leaves the new
//! content and the old, each whole: the file counts, and its copy is renewed before anything relies on what was read.
//! Should the disk then damage the file before that, the old content comes back, which is as good: whoever wrote the
//! new one was never told that it is durable.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use krita_runtime::Disk;

/// What the name of a copy ends with.
const COPY_SUFFIX: &str = ".copy";

/// What stands in a file or in its copy.
#[derive(Debug)]
pub struct Twins<T> {
    pub value: T,
    content: Vec<u8>,
    /// The one of the two that does not hold the same.
    worn: Option<PathBuf>,
}

impl<T> Twins<T> {
    /// The value, once both hold it again, durably.
    ///
    /// # Errors
    /// The disk failed, or is full.
    pub async fn mend<R: Disk>(self, runtime: &R) -> io::Result<T> {
        if let Some(worn) = &self.worn {
            tracing::warn!(
                path = %worn.display(),
                "file was missing, outdated or corrupt; restored it from its second copy"
            );
            runtime.replace_small_file(worn, &self.content).await?;
        }
        Ok(self.value)
    }
}

fn copy_of(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(COPY_SUFFIX);
    name.into()
}

/// The name of the file that this one is, or is the copy of.
pub fn original_name(name: &str) -> &str {
    name.strip_suffix(COPY_SUFFIX).unwrap_or(name)
}

/// Replaces a file and its copy; durable on return.
///
/// # Errors
/// The disk failed: the old or the new content is there, whole.
pub async fn replace<R: Disk>(runtime: &R, path: &Path, content: &[u8]) -> io::Result<()> {
    runtime.replace_small_file(path, content).await?;
    runtime.replace_small_file(&copy_of(path), content).await
}

/// Reads a file, or its copy if the file does not decode; `None` if neither is there. Changes nothing: what relies on
/// the value calls [`Twins::mend`] first. `decode` is told which of the two it sees.
///
/// # Errors
/// What `decode` says of the file, or of its copy if there is no file: neither is whole.
pub async fn read<R: Disk, T, E>(
    runtime: &R,
    path: &Path,
    length_max: usize,
    decode: impl Fn(&Path, io::Result<&[u8]>) -> Result<T, E>,
) -> Result<Option<Twins<T>>, E> {
    let copy = copy_of(path);
    let first = read_one(runtime, path, length_max).await;
    let second = read_one(runtime, &copy, length_max).await;
    let decoded = |path: &Path, file: Option<io::Result<Vec<u8>>>| {
        file.map(|file| match file {
            Ok(content) => decode(path, Ok(&content)).map(|value| (value, content)),
            Err(error) => decode(path, Err(error)).map(|value| (value, Vec::new())),
        })
    };
    match (decoded(path, first), decoded(&copy, second)) {
        (None, None) => Ok(None),
        (Some(Ok((value, content))), other) => {
            let is_same = matches!(&other, Some(Ok((_, others))) if *others == content);
            Ok(Some(Twins { value, content, worn: (!is_same).then_some(copy) }))
        }
        (_, Some(Ok((value, content)))) => Ok(Some(Twins { value, content, worn: Some(path.to_owned()) })),
        (Some(Err(error)), _) | (None, Some(Err(error))) => Err(error),
    }
}

async fn read_one<R: Disk>(runtime: &R, path: &Path, length_max: usize) -> Option<io::Result<Vec<u8>>> {
    match runtime.read_small_file(path, length_max).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read),
    }
}
