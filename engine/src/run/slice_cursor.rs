//! Walks the slices of a run, in either direction. It reads no block that is outside all of them.

use std::ops::{Bound, Range};
use std::rc::Rc;

use bytes::Bytes;

use super::{Entry, FileCursor, ReverseFileCursor, Run, Use};
use crate::error::ReadError;
use crate::range::{Direction, KeyRange, ScanRange};

/// A position in a run. The cursor keeps the run's files from being deleted.
pub(crate) struct RunCursor {
    run: Rc<Run>,
    purpose: Use,
    direction: Direction,
    /// The size of the first read in each file, for a scan of known length.
    expected_bytes: Option<u64>,
    /// The position of the slice that is being read, and its cursor; `None` at the end.
    current: Option<(usize, InFile)>,
    /// The positions of the slices to read after that.
    pending: Range<usize>,
    /// The cursor's range. To spare most scans the copy, it is set only if there are several slices to read.
    range: KeyRange,
}

enum InFile {
    Forward(FileCursor),
    Backward(ReverseFileCursor),
}

impl RunCursor {
    /// A cursor that starts at the range's origin. It may return some keys beyond the range's other end.
    pub(crate) fn new(
        run: &Rc<Run>,
        range: ScanRange<'_>,
        purpose: Use,
        expected_bytes: Option<u64>,
    ) -> Self {
        let pending = run.positions(range);
        let mut cursor = Self {
            run: run.clone(),
            purpose,
            direction: range.direction,
            expected_bytes,
            current: None,
            range: if pending.len() > 1 { range.into() } else { KeyRange::default() },
            pending,
        };
        cursor.open_next(range);
        cursor
    }

    pub(crate) fn run(&self) -> &Run {
        &self.run
    }

    /// Returns the next key and its entry, or `None` at the end. After an error, every call fails. The future may be
    /// dropped at any time.
    pub(crate) async fn next(&mut self) -> Result<Option<(Bytes, Entry)>, ReadError> {
        while let Some((position, cursor)) = &mut self.current {
            let item = match cursor {
                InFile::Forward(cursor) => cursor.next().await?,
                InFile::Backward(cursor) => cursor.next().await?,
            };
            let slice = &self.run.slices()[*position];
            if item.as_ref().is_some_and(|(key, _)| slice.is_whole() || slice.range().contains(key)) {
                return Ok(item);
            }
            self.open_next(self.range.clone().forward());
        }
        Ok(None)
    }

    /// Skips the items below `key`.
    pub(crate) async fn skip_to(&mut self, key: &[u8]) -> Result<(), ReadError> {
        while let Some((position, cursor)) = &mut self.current {
            let InFile::Forward(cursor) = cursor else { unreachable!("only a forward cursor skips keys") };
            if !self.run.slices()[*position].range().ends_by(key) {
                return cursor.skip_to(key).await;
            }
            self.open_next(self.range.clone().forward());
        }
        Ok(())
    }

    fn open_next(&mut self, range: ScanRange<'_>) {
        let position = match self.direction {
            Direction::Forward => self.pending.next(),
            Direction::Backward => self.pending.next_back(),
        };
        self.current = position.map(|position| {
            let slice = &self.run.slices()[position];
            let ScanRange { start, end, .. } =
                if slice.is_whole() { range } else { slice.range().clamp(range) };
            let cursor = match self.direction {
                Direction::Forward => {
                    let cursor = slice.file().cursor(Bound::Included(start), self.purpose);
                    InFile::Forward(cursor.expecting(self.expected_bytes, end))
                }
                Direction::Backward => InFile::Backward(
                    ReverseFileCursor::new(slice.file(), end).expecting(self.expected_bytes, start),
                ),
            };
            (position, cursor)
        });
    }
}
