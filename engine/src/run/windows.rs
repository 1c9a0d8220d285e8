//! Reads ahead for lookups and short scans that together move through a run in key order, as those of a bulk delete, a
//! split or a checkpoint do.
//!
//! Blocks are not aligned, so reading them one by one reads most pages two or three times. The cache misses are
//! therefore counted per *window* of consecutive blocks, and a window that follows two busy ones is read at once. Its
//! bytes stay compressed and outside the block cache, which would evict them before their first use.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::future::{FutureExt as _, LocalBoxFuture, Shared};

use super::RunFile;

const WINDOW_BLOCKS: u32 = 32;

/// This many single blocks take as many pages as their whole window.
const BUSY_MISSES: u32 = 12;

/// Concurrent lookups of ascending keys may miss a block this far before the previous miss.
const DISORDER_BLOCKS_MAX: u32 = 3;

/// A longer window has blocks of several pages, which waste little if they are read alone.
const WINDOW_BYTES_MAX: u64 = 160 << 10;

/// The most windows that a log counts misses for, and the most whose bytes it holds.
const COUNTED_MAX: usize = 96;
const LOADED_MAX: usize = 24;

/// The windows of a log's latest cache misses, newest first.
#[derive(Default)]
pub(super) struct Windows(RefCell<VecDeque<Window>>);

struct Window {
    /// The run's ID in the cache, and the window's number in the run.
    id: (u32, u32),
    /// The number of the latest misses that were in ascending order, and the block of the last.
    misses: u32,
    last: u32,
    read: Option<WindowRead>,
}

/// Yields `None` if the read has failed.
type WindowRead = Shared<LocalBoxFuture<'static, Option<Bytes>>>;

impl Windows {
    /// Returns the window, which becomes the newest if it was unknown.
    fn entry(windows: &mut VecDeque<Window>, id: (u32, u32)) -> &mut Window {
        let position = windows.iter().position(|it| it.id == id).unwrap_or_else(|| {
            windows.truncate(COUNTED_MAX - 1);
            windows.push_front(Window { id, misses: 0, last: 0, read: None });
            0
        });
        &mut windows[position]
    }

    /// Returns the window's read. It calls `start` if there is none yet, and one is likely to pay.
    fn read(&self, (run, number): (u32, u32), start: impl FnOnce() -> WindowRead) -> Option<WindowRead> {
        let mut windows = self.0.borrow_mut();
        if let Some(read) = &Self::entry(&mut windows, (run, number)).read {
            return Some(read.clone());
        }
        let busy = |back: u32| {
            let id = (run, number.checked_sub(back)?);
            windows.iter().position(|it| it.id == id && it.misses >= BUSY_MISSES)
        };
        // The previous window keeps its bytes, because concurrent lookups are only roughly in order.
        let (_, passed) = (busy(1)?, busy(2)?);
        windows[passed].read = None;
        let has_capacity = windows.iter().filter(|it| it.read.is_some()).count() < LOADED_MAX;
        has_capacity.then(|| Self::entry(&mut windows, (run, number)).read.insert(start()).clone())
    }
}

impl RunFile {
    /// Records that a reader needs a block which is not in the cache.
    pub(super) fn count_miss(&self, block: u32) {
        let mut windows = self.caches.windows.0.borrow_mut();
        let window = Windows::entry(&mut windows, (self.opened, block / WINDOW_BLOCKS));
        // Random lookups would otherwise make every window of a small run busy in the end.
        if block > window.last {
            (window.misses, window.last) = (window.misses + 1, block);
        } else if block + DISORDER_BLOCKS_MAX < window.last {
            (window.misses, window.last) = (1, block);
        }
    }

    /// Returns a verified block, and adds it to the cache. After `None`, the caller reads the block itself, so that it
    /// reports only that block's own errors.
    pub(super) async fn read_through_window(&self, block: u32) -> Option<Bytes> {
        let number = block / WINDOW_BLOCKS;
        let start = self.blocks.start(number * WINDOW_BLOCKS)?;
        let end = self.blocks.start(self.blocks.count().min((number + 1) * WINDOW_BLOCKS))?;
        if end - start > WINDOW_BYTES_MAX {
            return None;
        }
        let read = || self.source.try_read(start, (end - start) as usize).boxed_local().shared();
        let window = self.caches.windows.read((self.opened, number), read)?.await?;
        let (position, length) = self.blocks.place(block)?;
        let bytes = self.open_data(block, window.get((position - start) as usize..)?.get(..length)?).ok()?;
        self.caches.keep(self.block_key(block), bytes.clone());
        Some(bytes)
    }
}
