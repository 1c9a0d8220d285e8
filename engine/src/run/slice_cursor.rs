//! Walks the slices of a run, in either direction. It reads no block that is outside all of them.

use std::ops::{Bound, Range};
use std::rc::Rc;

use super::{FileCursor, ReverseFileCursor, Run, Use};
use crate::borrowed::EntryRef;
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

    /// Moves to the next item. Returns false at the end. After an error, every call fails. The future may be dropped at
    /// any time.
    pub(crate) async fn advance(&mut self) -> Result<bool, ReadError> {
        while let Some((_, cursor)) = &mut self.current {
            let has_item = match cursor {
                InFile::Forward(cursor) => cursor.advance().await?,
                InFile::Backward(cursor) => cursor.advance().await?,
            };
            if has_item && self.is_in_slice() {
                return Ok(true);
            }
            self.open_next(self.range.clone().forward());
        }
        Ok(false)
    }

    /// Moves to the next item if that needs no other block. Otherwise the caller must call [`Self::advance`].
    #[inline]
    pub(crate) fn advance_in_block(&mut self) -> bool {
        let has_item = match &mut self.current {
            Some((_, InFile::Forward(cursor))) => cursor.advance_in_block(),
            Some((_, InFile::Backward(cursor))) => cursor.advance_in_block(),
            None => false,
        };
        if has_item && !self.is_in_slice() {
            self.open_next(self.range.clone().forward());
            return false;
        }
        has_item
    }

    /// The key of the current item.
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        match &self.current.as_ref().expect("the cursor is at an item").1 {
            InFile::Forward(cursor) => cursor.key(),
            InFile::Backward(cursor) => cursor.key(),
        }
    }

    #[inline]
    pub(crate) fn entry(&self) -> EntryRef<'_> {
        match &self.current.as_ref().expect("the cursor is at an item").1 {
            InFile::Forward(cursor) => cursor.entry(),
            InFile::Backward(cursor) => cursor.entry(),
        }
    }

    /// Moves to the first item at or after `key`, which may be the current one. Returns false if there is none. Do not
    /// mix this with [`Self::advance`].
    pub(crate) async fn skip_to(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        while let Some((position, cursor)) = &mut self.current {
            let InFile::Forward(cursor) = cursor else { unreachable!("only a forward cursor skips keys") };
            if !self.run.slices()[*position].range().ends_by(key)
                && cursor.skip_to(key).await?
                && self.is_in_slice()
            {
                return Ok(true);
            }
            self.open_next(self.range.clone().forward());
        }
        Ok(false)
    }

    #[inline]
    fn is_in_slice(&self) -> bool {
        let slice = self.current.as_ref().map(|(position, _)| &self.run.slices()[*position]);
        slice.is_some_and(|slice| slice.is_whole() || slice.range().contains(self.key()))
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
