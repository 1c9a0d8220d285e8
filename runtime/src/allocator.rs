//! The allocator of Krita's programs: [mimalloc](https://github.com/microsoft/mimalloc), called through its fast path.
//!
//! The `mimalloc` crate always calls the aligned functions, even if the default alignment is enough. In mimalloc 3,
//! those use a block of the right size only if one is immediately free: they do not collect recently freed blocks, but
//! take a larger one. That is slower, and the memory is rarely still in the CPU cache.
//!
//! mimalloc also reuses a freed block only once its page has no other. A core therefore keeps the small blocks that it
//! has freed last, and hands them out first, as the thread caches of tcmalloc do.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::null_mut;

use libmimalloc_sys as mi;

/// The allocator; see the module. For `#[global_allocator]`.
#[derive(Clone, Copy, Default, Debug)]
pub struct Allocator;

/// The alignment that `malloc` guarantees for blocks of at least this size.
const MALLOC_ALIGNMENT: usize = 16;

/// Small blocks are multiples of [`MALLOC_ALIGNMENT`], up to this many. A core keeps [`KEPT_MAX`] of each size, which
/// take at most 1 MiB together.
const SIZES: usize = 64;
const KEPT_MAX: usize = 32;

/// The freed blocks of one size. Each starts with a pointer to the next.
struct FreeList {
    first: Cell<*mut u8>,
    /// How many more it takes.
    vacancies: Cell<usize>,
}

thread_local! {
    // It has no destructor, so it is usable while the thread exits. That is why only cores keep blocks.
    static FREED: [FreeList; SIZES] =
        const { [const { FreeList { first: Cell::new(null_mut()), vacancies: Cell::new(0) } }; SIZES] };
}

/// Makes mimalloc return freed memory after 1 s and in small units, because no budget counts that memory. By default
/// it waits 4 s, and returns only whole huge pages. The `MIMALLOC_` environment variables take precedence.
pub(crate) fn return_memory_promptly() {
    // SAFETY: both options exist and accept these values, and mimalloc stores its options atomically.
    unsafe {
        mi::mi_option_set_default(mi::mi_option_allow_thp, 1);
        mi::mi_option_set_default(mi::mi_option_arena_purge_mult, 1);
    }
}

/// Lets this thread keep freed blocks. They leak when it exits.
pub(crate) fn keep_freed_blocks() {
    FREED.with(|lists| lists.iter().for_each(|list| list.vacancies.set(KEPT_MAX)));
}

/// The list for blocks of this layout, if they are small.
#[inline]
fn list_of(layout: Layout) -> Option<usize> {
    Some((layout.size() - 1) / MALLOC_ALIGNMENT)
        .filter(|list| *list < SIZES && layout.align() <= MALLOC_ALIGNMENT)
}

/// Rounds up the size of a block, so that it can serve any layout of its list.
#[inline]
fn rounded(size: usize) -> usize {
    size.next_multiple_of(MALLOC_ALIGNMENT)
}

/// Whether plain `malloc` guarantees this layout's alignment.
fn has_default_alignment(layout: Layout) -> bool {
    layout.align() <= MALLOC_ALIGNMENT
}

// SAFETY: mimalloc returns null or memory with at least the requested size and alignment, and does not touch it until
// it is returned. `mi_malloc` aligns like C's `malloc`: to 16 bytes, for blocks of at least that size. A block in a
// free list belongs to no caller, and has the rounded size of every layout of that list.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let take = |list: &FreeList| {
            let block = Some(list.first.get()).filter(|block| !block.is_null())?;
            // SAFETY: `dealloc` has written the pointer, and nobody has had the block since.
            list.first.set(unsafe { block.cast::<*mut u8>().read() });
            list.vacancies.update(|count| count + 1);
            Some(block)
        };
        if let Some(block) = list_of(layout).and_then(|list| FREED.with(|lists| take(&lists[list]))) {
            return block;
        }
        // SAFETY: both functions accept any size, and any alignment that a layout can have.
        unsafe {
            match has_default_alignment(layout) {
                true => mi::mi_malloc(rounded(layout.size())).cast(),
                false => mi::mi_malloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size, and any alignment that a layout can have.
        unsafe {
            match has_default_alignment(layout) {
                true => mi::mi_zalloc(rounded(layout.size())).cast(),
                false => mi::mi_zalloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        let keep = |list: &FreeList| {
            list.vacancies.set(list.vacancies.get().checked_sub(1)?);
            // SAFETY: the caller has given up the block, which is aligned and long enough for a pointer.
            unsafe { pointer.cast::<*mut u8>().write(list.first.replace(pointer)) };
            Some(())
        };
        if list_of(layout).and_then(|list| FREED.with(|lists| keep(&lists[list]))).is_none() {
            // SAFETY: the caller passes memory that this allocator returned.
            unsafe { mi::mi_free(pointer.cast()) }
        }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes memory that this allocator returned.
        unsafe {
            match has_default_alignment(layout) {
                true => mi::mi_realloc(pointer.cast(), rounded(size)).cast(),
                false => mi::mi_realloc_aligned(pointer.cast(), size, layout.align()).cast(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_satisfy_size_and_alignment() {
        keep_freed_blocks();
        let layouts = (0..=13)
            .flat_map(|shift| (1..200).chain([999, 5_000, 100_000]).map(move |size| (size, 1 << shift)));
        for (size, align) in layouts {
            let layout = Layout::from_size_align(size, align).unwrap();
            let larger = Layout::from_size_align(size * 3, align).unwrap();
            // SAFETY: each block is written only within its size, and returned once, with its own layout.
            unsafe {
                let first = Allocator.alloc(layout);
                let second = Allocator.alloc_zeroed(layout);
                assert!(is_aligned(first, layout) && is_aligned(second, layout), "{layout:?}");
                assert!((0..size).all(|at| second.add(at).read() == 0), "{layout:?}");
                first.write_bytes(7, size);
                let grown = Allocator.realloc(first, layout, larger.size());
                assert!(is_aligned(grown, layout), "{layout:?}");
                assert!((0..size).all(|at| grown.add(at).read() == 7), "{layout:?}");
                Allocator.dealloc(grown, larger);
                Allocator.dealloc(second, layout);
            }
        }
    }

    #[test]
    fn freed_memory_is_returned_after_a_second_and_in_small_units() {
        return_memory_promptly();
        let options = [mi::mi_option_purge_delay, mi::mi_option_arena_purge_mult, mi::mi_option_allow_thp];
        // SAFETY: the options exist.
        assert_eq!(options.map(|option| unsafe { mi::mi_option_get(option) }), [1_000, 1, 1]);
    }

    fn is_aligned(pointer: *mut u8, layout: Layout) -> bool {
        !pointer.is_null() && pointer.addr().is_multiple_of(layout.align())
    }
}
