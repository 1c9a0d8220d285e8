//! A core's random numbers, fetched from the kernel in batches.

use std::cell::RefCell;

/// How many numbers one system call returns.
const NUMBERS: usize = 64;

/// The kernel's random numbers, buffered. Each is as hard to guess as one from a new call.
pub(crate) struct KernelRandom {
    buffer: RefCell<Buffer>,
}

struct Buffer {
    bytes: [u8; NUMBERS * 8],
    /// How many numbers have not been handed out; `left <= NUMBERS`.
    left: usize,
}

impl KernelRandom {
    pub(crate) fn new() -> Self {
        Self { buffer: RefCell::new(Buffer { bytes: [0; NUMBERS * 8], left: 0 }) }
    }

    pub(crate) fn next(&self) -> u64 {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.left == 0 {
            getrandom::fill(&mut buffer.bytes)
                .expect("the kernel's random source works once the system is up");
            buffer.left = NUMBERS;
        }
        buffer.left -= 1;
        let start = buffer.left * 8;
        let mut number = [0; 8];
        // Remove the number from the buffer once it is handed out.
        number.swap_with_slice(&mut buffer.bytes[start..start + 8]);
        u64::from_le_bytes(number)
    }
}
