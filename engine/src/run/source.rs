//! Reads blocks of a run's file and checks them.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{File, OpenOptions, Rate, Runtime, TaskClass};

use super::envelope::{Checked, check, claimed_bytes};
use super::{RunIdentity, RunRecord};
use crate::error::{Corruption, IoFailure, ReadError};
use crate::gate::detached;
use crate::read_watch::{ReadPlace, ReadWatch};

/// The read size of a sequential walk: several of the longest blocks.
const WALK_BYTES: usize = 256 << 10;
/// How many bytes a walk processes between two pauses.
const SLICE_BYTES: usize = 16 << 10;

/// The descriptor and the identity of a run's file.
pub(super) struct Source {
    pub(super) runtime: Runtime,
    file: File,
    reads: Rc<ReadWatch>,
    pub(super) path: PathBuf,
    pub(super) identity: RunIdentity,
}

impl Source {
    /// Opens the run's file. Fails unless it exists and has the length given in the manifest's record.
    pub(super) async fn open(
        runtime: &Runtime,
        directory: &Path,
        identity: RunIdentity,
        record: &RunRecord,
        reads: Rc<ReadWatch>,
    ) -> Result<Self, ReadError> {
        let path = identity.path(directory);
        let file = match runtime.open(&path, OpenOptions::default()).await {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(corruption(&path, 0, "a run file listed in the manifest is missing"));
            }
            Err(error) => return Err(ReadError::Io { file: path, cause: (&error).into() }),
        };
        let source = Self { runtime: runtime.clone(), file, reads, path, identity };
        let length = source.file.length().await.map_err(|error| source.failed((&error).into()))?;
        if length != record.length {
            let what = format!("the run has {length} bytes, but the manifest records {}", record.length);
            return Err(source.damaged(length.min(record.length), &what));
        }
        Ok(source)
    }

    /// Whether the path no longer names the open file. The future may be dropped.
    pub(super) async fn is_unlinked(&self) -> bool {
        let (runtime, path, file) = (self.runtime.clone(), self.path.clone(), self.file.clone());
        let check = async move { crate::unlinked::is_unlinked(&runtime, &path, &file).await };
        detached(&self.runtime, TaskClass::Background, "run lookup", check).await == Some(true)
    }

    /// The error for corruption at `offset` in this file.
    pub(super) fn damaged(&self, offset: u64, what: &str) -> ReadError {
        corruption(&self.path, offset, what)
    }

    fn failed(&self, cause: IoFailure) -> ReadError {
        ReadError::Io { file: self.path.clone(), cause }
    }

    /// Reads exactly these bytes. The future may be dropped.
    pub(super) async fn read(
        &self,
        class: TaskClass,
        position: u64,
        length: usize,
    ) -> Result<Bytes, ReadError> {
        let bytes = self.reads.read(&self.runtime, class, &self.file, self.place(position, length)).await?;
        if bytes.len() == length {
            Ok(bytes)
        } else {
            Err(self.damaged(position + bytes.len() as u64, "the run is too short"))
        }
    }

    /// Reads up to `length` bytes ahead of a request. The future may be dropped, and may outlive the run.
    pub(super) fn try_read(
        &self,
        position: u64,
        length: usize,
    ) -> impl Future<Output = Option<Bytes>> + use<> {
        let (runtime, reads, file) = (self.runtime.clone(), self.reads.clone(), self.file.clone());
        let place = self.place(position, length);
        async move { reads.read(&runtime, TaskClass::Foreground, &file, place).await.ok() }
    }

    fn place(&self, position: u64, length: usize) -> ReadPlace {
        ReadPlace { shard: self.identity.shard, path: self.path.clone(), position, length }
    }

    /// Verifies the block at the front of `bytes`, which was read from `position`.
    pub(super) fn check<'a>(
        &self,
        bytes: &'a [u8],
        position: u64,
        seed: u64,
    ) -> Result<Checked<'a>, ReadError> {
        check(bytes, position, &self.identity, seed).ok_or_else(|| self.damaged(position, "an invalid block"))
    }

    /// Reads blocks sequentially and calls `each` with every block and its position. An error from `each` is reported
    /// as corruption.
    pub(super) async fn walk(
        &self,
        walk: Walk,
        each: impl FnMut(u64, &Checked<'_>) -> Result<(), &'static str>,
    ) -> Result<(), ReadError> {
        self.walk_until(walk, u64::MAX, each).await
    }

    /// Like [`Self::walk`], but starts no read at or after the position `until`.
    pub(super) async fn walk_until(
        &self,
        walk: Walk,
        until: u64,
        mut each: impl FnMut(u64, &Checked<'_>) -> Result<(), &'static str>,
    ) -> Result<(), ReadError> {
        let mut position = walk.start;
        while position < walk.end.min(until) {
            let length = usize::try_from(walk.end - position).unwrap_or(usize::MAX).min(WALK_BYTES);
            let bytes = self.read(walk.class, position, length).await?;
            let (mut offset, mut paused) = (0, 0);
            // A read should hold at least one complete block. If it does not, `check` reports corruption.
            while offset < bytes.len() {
                let rest = &bytes[offset..];
                let here = position + offset as u64;
                let whole = claimed_bytes(rest, here).is_some_and(|claimed| claimed <= rest.len());
                if offset > 0 && !whole && length == WALK_BYTES {
                    break;
                }
                let block = self.check(rest, here, walk.seed)?;
                each(here, &block).map_err(|what| self.damaged(here, what))?;
                offset += block.bytes.len();
                if offset - paused >= SLICE_BYTES {
                    paused = offset;
                    self.runtime.pause().await;
                }
            }
            position += offset as u64;
            match walk.bytes_per_second {
                None => self.runtime.pause().await,
                Some(rate) => self.runtime.sleep(Rate::per_second(rate).cost(offset as u64)).await,
            }
        }
        Ok(())
    }
}

/// Which blocks to walk, and how.
pub(super) struct Walk {
    pub(super) class: TaskClass,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) seed: u64,
    /// The rate limit, if any.
    pub(super) bytes_per_second: Option<u64>,
}

fn corruption(path: &Path, offset: u64, what: &str) -> ReadError {
    Corruption {
        file: path.to_owned(),
        offset,
        what: what.to_owned(),
        sequences: None,
        unreadable_bytes: None,
    }
    .into()
}
