//! Finds the open files that another program has deleted, moved or replaced, and restores such segments.
//!
//! The log still reads and writes such a file, so no checksum fails, but the next start would not find it. The open
//! file is intact, so no other replica is needed: a segment is copied, and a run or a manifest is written again.

use std::io;
use std::path::Path;
use std::rc::Rc;

use krita_runtime::{File, OpenOptions, Runtime};

use crate::error::LogError;
use crate::format::BLOCK;
use crate::inner::Inner;
use crate::log::SpaceLimit;
use crate::publish::io_error;
use crate::salvage::write_header;
use crate::segment::{SEGMENT_BODY, SegmentFile, SegmentHeader, Segments};
use crate::types::SegmentId;

/// The bytes that are copied at a time. The log's writes queue behind them on the device.
const SLICE_BYTES: usize = 256 << 10;

/// Whether `path` certainly no longer names `file`.
pub(crate) async fn is_unlinked(runtime: &Runtime, path: &Path, file: &File) -> bool {
    match runtime.open(path, OpenOptions::default()).await {
        Ok(named) => matches!((named.identity(), file.identity()), (Ok(named), Ok(open)) if named != open),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Replaces every unlinked segment file. The future must not be dropped.
pub(crate) async fn restore_segments(inner: &Rc<Inner>) {
    // The spares come first, because each other file needs one.
    let files: Vec<SegmentFile> = {
        let segments = inner.segments.borrow();
        segments.spare.iter().chain(segments.used.values().rev()).cloned().collect()
    };
    for file in files {
        let path = Segments::path(&inner.options.directory, file.number);
        if is_unlinked(&inner.runtime, &path, &file.file).await
            && let Err(error) = restore(inner, &file, &path).await
        {
            tracing::error!(path = %path.display(), %error, "cannot restore a segment file; the next scrub retries");
        }
    }
}

async fn restore(inner: &Rc<Inner>, file: &SegmentFile, path: &Path) -> Result<(), LogError> {
    // The file may have changed its role since it was listed, and the log itself may have deleted it.
    let segment = {
        let mut segments = inner.segments.borrow_mut();
        let spare = segments.spare.iter().position(|spare| spare.number == file.number);
        let segment = segments.used.iter().find(|(_, used)| used.number == file.number).map(|(id, _)| *id);
        if spare.and_then(|position| segments.spare.remove(position)).is_none() && segment.is_none() {
            return Ok(());
        }
        segment
    };
    tracing::error!(path = %path.display(), "an open segment file was deleted or replaced; restoring it");
    inner.statistics.borrow_mut().corruptions += 1;
    if let Some(segment) = segment {
        let _pin = inner.pins.pin([segment]);
        inner.switch_segment_while(|| inner.log.borrow().head.segment == segment).await?;
        let spare = inner.take_spare(SpaceLimit::Ordinary).await?;
        // The file counts as new, but can hold values that an erasure is removing.
        let copied = copy(inner, segment, file, &spare).await;
        inner.erasure.count_import();
        if let Err(error) = copied {
            inner.segments.borrow_mut().spare.push_back(spare);
            return Err(io_error("cannot copy the segment", &error));
        }
        inner.segments.borrow_mut().used.insert(segment, spare);
    }
    // A file that has taken the name may claim the same segment, with outdated contents.
    if inner.runtime.remove_file(path).await.is_ok() {
        inner.flush_removals().await;
    }
    inner.maintenance_wake.notify();
    Ok(())
}

/// Copies a segment that is no longer written, durably. The header comes last, so a crash leaves a spare.
async fn copy(inner: &Inner, segment: SegmentId, from: &SegmentFile, to: &SegmentFile) -> io::Result<()> {
    let header = SegmentHeader::decode(&from.file.read_at(0, BLOCK as usize).await?, inner.nonce());
    let header = header.filter(|header| header.segment == segment);
    let header = header.ok_or_else(|| io::Error::other("its header is corrupt"))?;
    for position in (SEGMENT_BODY..inner.segment_bytes()).step_by(SLICE_BYTES) {
        let length = SLICE_BYTES.min((inner.segment_bytes() - position) as usize);
        let bytes = from.file.read_at(position.into(), length).await?;
        let mut buffer = to.file.buffer(length);
        buffer[..bytes.len()].copy_from_slice(&bytes);
        buffer[bytes.len()..].fill(0);
        to.file.write_at(buffer, position.into()).await?;
    }
    write_header(to, &SegmentHeader { file: to.number, ..header }, inner.nonce()).await
}
