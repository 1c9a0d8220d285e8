//! Finds the frames in one direction of an HTTP/2 connection, for what hyper neither reports nor lets us configure.

pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;

const PREFACE_BYTES: usize = 24;

/// A frame's header starts with the length of its payload, which its type follows.
const HEADER_BYTES: usize = 9;
const LENGTH_BYTES: usize = 3;

/// A position in a sequence of frames.
#[derive(Default)]
pub(super) struct Frames {
    /// The offset of the next header byte, from the start of the current bytes.
    next: usize,
    /// How much of the current header has been read; `header_read < HEADER_BYTES`.
    header_read: usize,
    length: usize,
}

impl Frames {
    /// The start of what a client sends.
    pub(super) fn of_client() -> Self {
        Self { next: PREFACE_BYTES, ..Self::default() }
    }

    /// Returns the offset of the next frame's type, and the length of that frame's payload. The caller must pass the
    /// same bytes until it gets `None`, and then the bytes that follow them.
    pub(super) fn next_type(&mut self, bytes: &[u8]) -> Option<(usize, usize)> {
        while let Some(byte) = bytes.get(self.next) {
            let (offset, position) = (self.next, self.header_read);
            if position < LENGTH_BYTES {
                self.length = self.length << 8 | usize::from(*byte);
            }
            self.header_read = (position + 1) % HEADER_BYTES;
            self.next += 1 + if self.header_read == 0 { std::mem::take(&mut self.length) } else { 0 };
            if position == LENGTH_BYTES {
                return Some((offset, self.length));
            }
        }
        self.next -= bytes.len();
        None
    }
}
