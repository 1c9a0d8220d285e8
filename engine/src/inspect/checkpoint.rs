//! Inspects one checkpoint file, which holds checkpoint metadata that is too large for the manifest.

use std::io;

use bytes::Bytes;
use krita_runtime::ByteReader;
use serde::Serialize;

use super::hex;
use crate::checkpoint::{
    BlockKind, CHECKPOINT_BLOCK_MAX, CHECKPOINT_HEADER_BYTES, CHECKPOINT_MAGIC, parse_name,
};
use crate::format::{DiskFields as _, FORMAT_VERSION, checksum, padded};
use crate::inspect::finding::Findings;
use crate::inspect::segment::LogContext;
use crate::inspect::source::{ReadAt, Window};
use crate::types::{Index, LogId, ShardId, Term};

/// The size limit for decoding a checkpoint's content. Valid content is far shorter.
const CONTENT_BYTES_MAX: usize = 256 << 20;

/// A checkpoint file's contents and problems.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CheckpointReport {
    /// The file's name.
    pub file: String,
    /// Its length in bytes.
    pub length: u64,
    /// The log to which it belongs.
    pub log: LogId,
    /// The shard to which it belongs.
    pub shard: ShardId,
    /// The number in its name.
    pub number: u64,
    /// The checksum over all blocks' checksums, which the manifest records.
    #[serde(serialize_with = "hex")]
    pub root: u64,
    /// Its content, if it is complete.
    pub meta: Option<MetaSummary>,
    /// The problems found.
    #[serde(skip)]
    pub findings: Findings,
}

/// What a checkpoint holds besides the keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct MetaSummary {
    /// The last entry that the checkpoint contains.
    pub applied: Index,
    /// The term of entry `applied`.
    pub term: Term,
    /// The ownership generation.
    pub generation: u64,
    /// The encoded membership, which only the node can decode.
    #[serde(rename = "configuration_bytes", serialize_with = "super::length")]
    pub configuration: Bytes,
    /// Length of the state machine's metadata in bytes.
    pub machine_bytes: u64,
}

/// Inspects one checkpoint file.
///
/// # Errors
/// If reading fails.
pub fn inspect_checkpoint(
    file: &dyn ReadAt,
    name: &str,
    context: LogContext,
) -> io::Result<CheckpointReport> {
    let mut window = Window::new(file)?;
    let (log, shard, number) = identity(window.get(0, CHECKPOINT_HEADER_BYTES)?, name, context);
    let mut report = CheckpointReport {
        file: name.to_owned(),
        length: window.file_length(),
        log,
        shard,
        number,
        root: context.nonce,
        meta: None,
        findings: Findings::default(),
    };
    let (mut position, mut content) = (0, Vec::new());
    loop {
        let bytes = window.get(position, CHECKPOINT_BLOCK_MAX)?;
        let (sum, kind, payload) = match block(bytes, &report, context.nonce, position) {
            Ok(block) => block,
            Err(what) => {
                report.findings.add_corruption(name, position, what);
                return Ok(report);
            }
        };
        report.root = checksum(report.root, &sum.to_le_bytes());
        position += padded(CHECKPOINT_HEADER_BYTES + payload.len()) as u64;
        if kind == u32::from(BlockKind::End.code()) {
            break;
        }
        if content.len() <= CONTENT_BYTES_MAX {
            content.extend_from_slice(payload);
        }
    }
    if position != report.length {
        let what = format!("{} unexpected bytes after the last block", report.length - position);
        report.findings.add_corruption(name, position, what);
    }
    report.meta = decode_meta(&content);
    if report.meta.is_none() {
        report.findings.add_corruption(name, 0, "cannot parse the checkpoint's content");
    }
    Ok(report)
}

/// Returns the file's expected identity. It comes from the file name and the log's context if possible, and otherwise
/// from the file's first block.
fn identity(head: &[u8], name: &str, context: LogContext) -> (LogId, ShardId, u64) {
    let mut reader = ByteReader::new(head.get(14..).unwrap_or(&[]));
    let log = LogId(reader.u16().unwrap_or(0));
    let shard = ShardId(reader.u32().unwrap_or(0));
    let number = ByteReader::new(head.get(24..).unwrap_or(&[])).u64().unwrap_or(0);
    let (shard, number) = parse_name(name.as_ref()).unwrap_or((shard, number));
    (context.log.unwrap_or(log), shard, number)
}

/// The checksum, kind and payload of the block at the front of `bytes`.
fn block<'a>(
    bytes: &'a [u8],
    report: &CheckpointReport,
    nonce: u64,
    position: u64,
) -> Result<(u64, u32, &'a [u8]), String> {
    let mut reader = ByteReader::new(bytes);
    let mut header = || {
        let (sum, magic) = (reader.u64()?, reader.u32()?);
        let (version, log, shard) = (reader.u16()?, LogId(reader.u16()?), ShardId(reader.u32()?));
        let (kind, number, stored_position) = (reader.u32()?, reader.u64()?, reader.u64()?);
        let length = usize::try_from(reader.u32()?).ok()?;
        reader.u32()?;
        Some((sum, magic, version, kind, length, (log, shard, number, stored_position)))
    };
    let Some((sum, magic, version, kind, length, identity)) = header() else {
        return Err("the file is truncated".to_owned());
    };
    let end = CHECKPOINT_HEADER_BYTES.saturating_add(length);
    let is_intact = bytes.get(8..end).is_some_and(|covered| checksum(nonce, covered) == sum);
    if magic != CHECKPOINT_MAGIC {
        return Err("not a checkpoint block".to_owned());
    }
    if version != FORMAT_VERSION {
        let caveat = if is_intact { "" } else { ", or corrupt" };
        return Err(format!(
            "format version {version}{caveat}; this version of Krita reads {FORMAT_VERSION}"
        ));
    }
    if !is_intact {
        return Err("an invalid block".to_owned());
    }
    if identity != (report.log, report.shard, report.number, position) {
        let (log, shard, number, stored_position) = identity;
        return Err(format!(
            "a misplaced block: it belongs to {log}, {shard}, file {number}, byte {stored_position}"
        ));
    }
    let known = [BlockKind::Meta, BlockKind::End].iter().any(|known| u32::from(known.code()) == kind);
    match bytes.get(CHECKPOINT_HEADER_BYTES..end).filter(|_| known) {
        Some(payload) => Ok((sum, kind, payload)),
        None => Err(format!("a block of unknown kind {kind}")),
    }
}

fn decode_meta(bytes: &[u8]) -> Option<MetaSummary> {
    let mut reader = ByteReader::new(bytes);
    let (applied, term, generation) = (Index(reader.u64()?), Term(reader.u64()?), reader.u64()?);
    let configuration = Bytes::copy_from_slice(reader.string()?);
    let machine_bytes = reader.string()?.len() as u64;
    reader.is_empty().then_some(MetaSummary { applied, term, generation, configuration, machine_bytes })
}
