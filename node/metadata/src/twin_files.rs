//! Stores a small file twice in the data directory, as `NAME` and `NAME.copy`, so that the node tolerates one of them
//! being corrupt, unreadable or missing. This is for files that no peer could restore.
//!
//! A write replaces the file first and then its copy, and returns after both. A crash between the two leaves the new
//! content in the file and the old content in the copy, both intact. The file takes precedence, and its copy is
//! repaired before the node relies on the content. If the file becomes corrupt before that repair, the node reads the
//! old content. That is safe, because the write of the new content was never acknowledged.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use krita_runtime::Runtime;

/// The suffix of a copy's name.
const COPY_SUFFIX: &str = ".copy";

/// The content of a file, or of its copy if the file is unusable.
#[derive(Debug)]
pub struct Twins<T> {
    /// The decoded content.
    pub value: T,
    content: Vec<u8>,
    /// The path of the file or copy that does not have this content, if any.
    outdated: Option<PathBuf>,
}

impl<T> Twins<T> {
    /// The bytes from which the value was decoded.
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    /// Durably rewrites the file or its copy if they differ, and returns the value.
    ///
    /// # Errors
    /// The disk failed, or is full.
    pub async fn repair(self, runtime: &Runtime) -> io::Result<T> {
        if let Some(outdated) = &self.outdated {
            tracing::warn!(
                path = %outdated.display(),
                "file was missing, outdated or corrupt; restored it from its second copy"
            );
            runtime.replace_small_file(outdated, &self.content).await?;
        }
        Ok(self.value)
    }
}

fn copy_of(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(COPY_SUFFIX);
    name.into()
}

/// The file name without the suffix of a copy.
pub fn original_name(name: &str) -> &str {
    name.strip_suffix(COPY_SUFFIX).unwrap_or(name)
}

/// Replaces a file and its copy; durable on return.
///
/// # Errors
/// The disk failed. The old or the new content is still intact.
pub async fn replace(runtime: &Runtime, path: &Path, content: &[u8]) -> io::Result<()> {
    runtime.replace_small_file(path, content).await?;
    runtime.replace_small_file(&copy_of(path), content).await
}

/// Reads a file, or its copy if the file does not decode; `None` if neither exists. Changes nothing: the caller must
/// call [`Twins::repair`] before it relies on the value. `decode` receives the path of the file that it decodes.
///
/// # Errors
/// Neither the file nor its copy is intact. Returns the error of `decode` for the file, or for the copy if the file is
/// missing.
pub async fn read<T, E>(
    runtime: &Runtime,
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
            Ok(Some(Twins { value, content, outdated: (!is_same).then_some(copy) }))
        }
        (_, Some(Ok((value, content)))) => {
            Ok(Some(Twins { value, content, outdated: Some(path.to_owned()) }))
        }
        (Some(Err(error)), _) | (None, Some(Err(error))) => Err(error),
    }
}

async fn read_one(runtime: &Runtime, path: &Path, length_max: usize) -> Option<io::Result<Vec<u8>>> {
    match runtime.read_small_file(path, length_max).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read),
    }
}
