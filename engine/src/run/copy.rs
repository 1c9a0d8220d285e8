//! Copies a run to another log block by block, without decompressing or parsing its items.
//!
//! A block's header and checksum name its file. So the sender verifies each block and seals it for [`IN_TRANSIT`],
//! and the receiver verifies that and seals it for its own file. The positions of the blocks stay the same.
//!
//! A placement other than the default precedes the first block: a checksum (u64), [`PLACEMENT_MAGIC`] where a block has
//! its own magic number, and the placement as a string.

use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::{BLOCK_SIZE, ByteReader, Runtime, TaskClass};

use super::envelope::{BlockKind, Envelope, check, fold, seal};
use super::footer::Footer;
use super::source::Walk;
use super::{Placement, RunFile, RunFormat, RunIdentity, RunRecord, RunWriter, read_footer};
use crate::error::ReadError;
use crate::format::{COMPRESSED_VERSION, DiskFields as _, checksum, put_string};
use crate::types::{INLINE_DATA_BYTES_MAX, LogId, ShardId, Space};

const PLACEMENT_MAGIC: &[u8] = b"KPLC";

const IN_TRANSIT: RunIdentity = RunIdentity {
    log: LogId(0),
    shard: ShardId(0),
    space: Space::DATA,
    number: 0,
    nonce: 0,
    prefix_of: None,
};

/// A run that is being read for a copy.
pub(crate) struct RunExport {
    run: Rc<RunFile>,
    placement: Placement,
    position: u64,
    /// The combined checksum of the blocks before `position`.
    root: u64,
}

/// A copy that is being written.
pub(crate) struct RunImport {
    writer: RunWriter,
    placement: Placement,
    position: u64,
    footer: Option<Footer>,
}

impl RunExport {
    /// `None` if the run has an older format, or [`RunFile::large_keys`] does not list all of its values in the log.
    pub(crate) fn new(run: &Rc<RunFile>, placement: Placement) -> Option<Self> {
        let is_portable =
            run.footer.format == RunFormat::Compressed && run.inlines_up_to(INLINE_DATA_BYTES_MAX);
        // A copy includes the bytes outside the slices, and bad ones would fail it.
        (is_portable && !run.is_flawed()).then(|| Self {
            run: run.clone(),
            placement,
            position: 0,
            root: run.source.identity.nonce,
        })
    }

    pub(crate) fn record(&self) -> &RunRecord {
        &self.run.record
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.position == self.run.record.length
    }

    /// Reads the next blocks, until they take `bytes` or the run ends. It must not be called after an error.
    pub(crate) async fn next(&mut self, bytes: usize) -> Result<Bytes, ReadError> {
        let (run, start, mut out) = (&self.run, self.position, Vec::new());
        let end = run.footer.index_end();
        let walk = Walk { class: TaskClass::Background, start, end, seed: run.seed, bytes_per_second: None };
        let walked = run.source.walk_until(walk, start.saturating_add(bytes as u64), |_, block| {
            self.root = fold(self.root, block.sum);
            seal(&mut out, start, &IN_TRANSIT, 0, &block.content);
            Ok(())
        });
        walked.await?;
        // The footer completes the copy, so it is sent only if the whole file is the one that the manifest records.
        if start + out.len() as u64 == end {
            let (footer, sum) = read_footer(&run.source, &run.record).await?;
            if fold(self.root, sum) != run.record.root {
                return Err(run.source.damaged(end, "the run file does not match the manifest"));
            }
            let filter_seed = footer.filter_seed.or(Some(run.source.identity.nonce));
            let payload = Footer { filter_seed, ..footer }.encode();
            let content =
                Envelope { version: COMPRESSED_VERSION, ..Envelope::part(BlockKind::Footer, &payload) };
            seal(&mut out, start, &IN_TRANSIT, 0, &content);
        }
        self.position += out.len() as u64;
        if start == 0 && !self.placement.is_default() {
            let mut placement = Vec::new();
            self.placement.encode(&mut placement);
            let mut prefix = [&checksum(0, &placement).to_le_bytes(), PLACEMENT_MAGIC].concat();
            put_string(&mut prefix, &placement);
            out.splice(..0, prefix);
        }
        Ok(out.into())
    }
}

impl RunImport {
    pub(crate) async fn create(
        runtime: &Runtime,
        directory: &Path,
        identity: RunIdentity,
    ) -> io::Result<Self> {
        let writer = RunWriter::create(runtime, directory, identity, RunFormat::Compressed, 0).await?;
        Ok(Self { writer, placement: Placement::default(), position: 0, footer: None })
    }

    /// Verifies and writes what [`RunExport::next`] has returned. The future must not be dropped.
    pub(crate) async fn add(&mut self, mut blocks: &[u8]) -> io::Result<()> {
        if self.position == 0 && blocks.get(8..12) == Some(PLACEMENT_MAGIC) {
            (self.placement, blocks) = split_placement(blocks).ok_or_else(invalid)?;
        }
        while !blocks.is_empty() {
            let block = check(blocks, self.position, &IN_TRANSIT, 0)
                .filter(|_| !self.is_complete())
                .ok_or_else(invalid)?;
            blocks = &blocks[block.bytes.len()..];
            self.position += block.bytes.len() as u64;
            if block.content.kind == BlockKind::Footer {
                let footer = Footer::decode(block.content.payload, self.position);
                let footer = footer.filter(|it| it.is_copy() && block.bytes.len() == BLOCK_SIZE);
                self.footer = Some(footer.ok_or_else(invalid)?);
            } else {
                self.writer.copy_block(block.content).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn placement(&self) -> &Placement {
        &self.placement
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.footer.is_some()
    }

    /// The file and its directory entry are durable on return.
    pub(crate) async fn finish(self) -> io::Result<RunRecord> {
        self.writer.finish_copy(self.footer.ok_or_else(invalid)?).await
    }
}

fn split_placement(bytes: &[u8]) -> Option<(Placement, &[u8])> {
    let mut reader = ByteReader::new(bytes);
    let sum = reader.u64()?;
    reader.take(PLACEMENT_MAGIC.len())?;
    let encoded = reader.string().filter(|encoded| checksum(0, encoded) == sum)?;
    Some((Placement::decode(&mut ByteReader::new(encoded))?, reader.rest()))
}

fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a received block is corrupt or missing")
}
