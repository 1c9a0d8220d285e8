//! The allocator of Krita's programs: [mimalloc](https://github.com/microsoft/mimalloc), called through its fast path.
//!
//! The `mimalloc` crate always calls the aligned functions, even if the default alignment is enough. In mimalloc 3,
//! those use a block of the right size only if one is immediately free: they do not collect recently freed blocks, but
//! take a larger one. That is slower, and the memory is rarely still in the CPU cache.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys as mi;

/// The allocator; see the module. For `#[global_allocator]`.
#[derive(Clone, Copy, Default, Debug)]
pub struct Allocator;

/// The alignment that `malloc` guarantees for blocks of at least this size.
const MALLOC_ALIGNMENT: usize = 16;

/// Whether plain `malloc` guarantees this layout's alignment.
fn has_default_alignment(layout: Layout) -> bool {
    layout.align() <= MALLOC_ALIGNMENT && layout.align() <= layout.size()
}

// SAFETY: mimalloc returns null or memory with at least the requested size and alignment, and does not touch it until
// it is returned. `mi_malloc` aligns like C's `malloc`: to 16 bytes, and smaller blocks to the largest power of two
// that fits.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size, and any alignment that a layout can have.
        unsafe {
            match has_default_alignment(layout) {
                true => mi::mi_malloc(layout.size()).cast(),
                false => mi::mi_malloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size, and any alignment that a layout can have.
        unsafe {
            match has_default_alignment(layout) {
                true => mi::mi_zalloc(layout.size()).cast(),
                false => mi::mi_zalloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, _: Layout) {
        // SAFETY: the caller passes memory that this allocator returned.
        unsafe { mi::mi_free(pointer.cast()) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes memory that this allocator returned. The new block must have the old block's
        // alignment, so `mi_realloc` is used only if the new size guarantees that alignment.
        unsafe {
            match has_default_alignment(layout) && layout.align() <= size {
                true => mi::mi_realloc(pointer.cast(), size).cast(),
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

    fn is_aligned(pointer: *mut u8, layout: Layout) -> bool {
        !pointer.is_null() && pointer.addr().is_multiple_of(layout.align())
    }
}
