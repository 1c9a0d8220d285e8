//! The frame codec of the native protocol. It is pure: bytes in, frames out, without sockets or clocks.
//!
//! ```text
//! offset  size  field
//!      0     4  length of what follows this field, little-endian: 12 + body
//!      4     1  kind (FrameKind)
//!      5     1  flags (bit 0: forwarded once already; bit 6: the body begins with a node's version floor)
//!      6     2  reserved, zero
//!      8     8  correlation id, little-endian; the reply repeats it
//!     16     -  body: the protobuf message of that kind
//! ```
//!
//! A reader owns one [`FrameReader`], lets the socket write into its [`FrameReader::space`], and takes all complete
//! frames. Bodies are slices of the read buffer, so nothing is copied. But a small slice pins the whole buffer in
//! memory, so copy any value that is long-lived. A writer appends frames to one [`BytesMut`] with [`encode`], and sends
//! them in one write.
//!
//! ```
//! use krita_proto::frame::{self, FrameReader};
//! use krita_proto::v1::Get;
//!
//! let mut outgoing = bytes::BytesMut::new();
//! let get = Get { key: "colour".into(), ..Get::default() };
//! frame::encode(&mut outgoing, frame::Flags::NONE, 7, &get)?;
//!
//! let mut reader = FrameReader::new(frame::BODY_BYTES_MAX);
//! reader.feed(&outgoing);
//! let frame = reader.next_frame()?.expect("the frame is complete");
//! assert_eq!((frame.correlation, frame.decode::<Get>()?), (7, get));
//! # Ok::<(), frame::FrameError>(())
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::routing::ENTRY_BYTES_MAX;

mod kinds;

pub use kinds::{FrameKind, FrameMessage, KindRole, RequestMessage};

/// Bytes before the body.
pub const HEADER_BYTES: usize = 16;

/// The number of header bytes that are included in the value of the length field.
const HEADER_BYTES_COUNTED: usize = HEADER_BYTES - 4;

/// The largest body: an entry of [`ENTRY_BYTES_MAX`] plus the message's other fields.
pub const BODY_BYTES_MAX: usize = ENTRY_BYTES_MAX + 64 * 1024;

/// The largest body before the hello is accepted, while the peer is unauthenticated.
pub const HELLO_BODY_BYTES_MAX: usize = 64 * 1024;

/// The version of this protocol, as given in the hello.
pub const PROTOCOL_VERSION: u32 = 1;

/// The ALPN name of this protocol.
pub const ALPN: &[u8] = b"krita/1";

/// Size of a read buffer. Many small frames share one; a larger frame gets its own.
const BUFFER_BYTES: usize = 64 * 1024;

/// A read buffer with less free space than this is replaced.
const SPACE_BYTES_MIN: usize = 4 * 1024;

/// The initial allocation for a large frame. Beyond it, the buffer doubles only as the bytes arrive.
const LARGE_BUFFER_BYTES_INITIAL: usize = 1024 * 1024;

// The length field must be large enough for every body that we accept.
const _: () = assert!(BODY_BYTES_MAX + HEADER_BYTES_COUNTED < u32::MAX as usize);
const _: () = assert!(SPACE_BYTES_MIN >= HEADER_BYTES && HELLO_BODY_BYTES_MAX <= BODY_BYTES_MAX);

/// The flags byte.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Flags(u8);

impl Flags {
    /// No flag.
    pub const NONE: Self = Self(0);
    /// Another node has forwarded the request. The receiver must serve or reject it, and not forward it again.
    pub const FORWARDED: Self = Self(1);
    const NODE_FLOOR: u8 = 0x40;

    /// The byte on the wire.
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Whether the request has already been forwarded once.
    pub const fn is_forwarded(self) -> bool {
        self.0 & Self::FORWARDED.0 != 0
    }

    /// Marks a request that begins with the sending node's own [version floor](crate::version_floor). Without this
    /// mark, such a field is a client's, which a node may have forwarded unchecked.
    #[must_use]
    pub const fn with_node_floor(self) -> Self {
        Self(self.0 | Self::NODE_FLOOR)
    }

    /// See [`Self::with_node_floor`].
    pub const fn has_node_floor(self) -> bool {
        self.0 & Self::NODE_FLOOR != 0
    }

    const fn from_bits(bits: u8) -> Option<Self> {
        if bits & !(Self::FORWARDED.0 | Self::NODE_FLOOR) == 0 { Some(Self(bits)) } else { None }
    }
}

/// One frame. The body is a slice of the buffer into which it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The kind of the body.
    pub kind: FrameKind,
    /// The flags byte.
    pub flags: Flags,
    /// Chosen by the sender of a request and repeated in the reply; 0 for a one-way frame.
    pub correlation: u64,
    /// The encoded message.
    pub body: Bytes,
}

impl Frame {
    /// Decodes the message, if the frame has the kind of `M`. `bytes` fields are slices of the frame.
    pub fn decode<M: FrameMessage>(&self) -> Result<M, FrameError> {
        if self.kind != M::KIND {
            return Err(FrameError::UnexpectedKind {
                expected: M::KIND,
                found: self.kind,
                correlation: self.correlation,
            });
        }
        M::decode(self.body.clone()).map_err(|source| FrameError::Undecodable {
            kind: self.kind,
            correlation: self.correlation,
            source,
        })
    }
}

/// The bytes are not a valid frame, or the frame is not understood.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The length field is smaller than a header.
    #[error(
        "a frame of {length} bytes is shorter than its header; is the other side using Krita's native protocol?"
    )]
    TooShort {
        /// The length field.
        length: u32,
    },
    /// The body exceeds the reader's current size limit.
    #[error("a frame body of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// Bytes of the body.
        length: usize,
        /// The largest accepted body, in bytes.
        limit: usize,
    },
    /// The reserved field is not zero.
    #[error("the reserved field of a frame is {value:#06x}, not zero")]
    ReservedNotZero {
        /// The value of the reserved field.
        value: u16,
    },
    /// The frame is complete, but this version does not know its kind. The next frame can be read.
    #[error("frame kind {kind} is not known to this version")]
    UnknownKind {
        /// The kind's number.
        kind: u8,
        /// The frame's correlation id.
        correlation: u64,
    },
    /// The frame is complete, but has flags that this version does not know. The next frame can be read.
    #[error("frame flags {flags:#04x} are not known to this version")]
    UnknownFlags {
        /// The flags byte.
        flags: u8,
        /// The frame's correlation id.
        correlation: u64,
    },
    /// The frame is complete, but has another kind than expected.
    #[error("expected a frame of kind {expected}, found {found}")]
    UnexpectedKind {
        /// The expected kind.
        expected: FrameKind,
        /// The kind that arrived.
        found: FrameKind,
        /// The frame's correlation id.
        correlation: u64,
    },
    /// The frame is complete, but its body is not the message of its kind.
    #[error("cannot decode the body of a {kind} frame: {source}")]
    Undecodable {
        /// The frame's kind.
        kind: FrameKind,
        /// The frame's correlation id.
        correlation: u64,
        /// The decoder's error.
        source: prost::DecodeError,
    },
}

impl FrameError {
    /// Returns the correlation id for an error reply if the reader can continue with the next frame. Returns `None` if
    /// the frame boundary is lost and the connection must be closed.
    pub const fn recoverable(&self) -> Option<u64> {
        match self {
            Self::TooShort { .. } | Self::TooLong { .. } | Self::ReservedNotZero { .. } => None,
            Self::UnknownKind { correlation, .. }
            | Self::UnknownFlags { correlation, .. }
            | Self::UnexpectedKind { correlation, .. }
            | Self::Undecodable { correlation, .. } => Some(*correlation),
        }
    }
}

/// Appends one frame with `message` as its body. The message is encoded in place, without a copy.
///
/// Fails with [`FrameError::TooLong`], and appends nothing, if the body exceeds [`BODY_BYTES_MAX`].
pub fn encode<M: FrameMessage>(
    outgoing: &mut BytesMut,
    flags: Flags,
    correlation: u64,
    message: &M,
) -> Result<(), FrameError> {
    encode_message(outgoing, M::KIND, flags, correlation, message)
}

/// Appends one frame like [`encode`], but with the frame kind given by the caller.
pub fn encode_message(
    outgoing: &mut BytesMut,
    kind: FrameKind,
    flags: Flags,
    correlation: u64,
    message: &impl Message,
) -> Result<(), FrameError> {
    let write = |outgoing: &mut BytesMut| message.encode_raw(outgoing);
    encode_with(outgoing, kind, flags, correlation, message.encoded_len(), write)
}

/// Appends a frame. `write` appends the body, which must have exactly `body_bytes` bytes.
pub fn encode_with(
    outgoing: &mut BytesMut,
    kind: FrameKind,
    flags: Flags,
    correlation: u64,
    body_bytes: usize,
    write: impl FnOnce(&mut BytesMut),
) -> Result<(), FrameError> {
    put_header(outgoing, kind, flags, correlation, body_bytes)?;
    let end = outgoing.len() + body_bytes;
    write(outgoing);
    assert_eq!(outgoing.len(), end, "the body must have the declared length");
    Ok(())
}

/// Appends a frame whose body is already encoded, such as a forwarded request.
pub fn encode_body(
    outgoing: &mut BytesMut,
    kind: FrameKind,
    flags: Flags,
    correlation: u64,
    body: &[u8],
) -> Result<(), FrameError> {
    put_header(outgoing, kind, flags, correlation, body.len())?;
    outgoing.extend_from_slice(body);
    Ok(())
}

/// Inserts an encoded field before the body of the last frame in `outgoing`, which begins at `start`. The caller checks
/// that the frame stays within its size limit.
pub fn prepend_field(outgoing: &mut BytesMut, start: usize, field: &[u8]) {
    let (body, end) = (start + HEADER_BYTES, outgoing.len());
    outgoing.resize(end + field.len(), 0);
    outgoing.copy_within(body..end, body + field.len());
    outgoing[body..body + field.len()].copy_from_slice(field);
    let length = outgoing[start..].first_chunk_mut().expect("a frame begins with its length");
    *length = (u32::from_le_bytes(*length) + field.len() as u32).to_le_bytes();
}

/// Appends a header, and reserves capacity for the body.
fn put_header(
    outgoing: &mut BytesMut,
    kind: FrameKind,
    flags: Flags,
    correlation: u64,
    body_bytes: usize,
) -> Result<(), FrameError> {
    if body_bytes > BODY_BYTES_MAX {
        return Err(FrameError::TooLong { length: body_bytes, limit: BODY_BYTES_MAX });
    }
    outgoing.reserve(HEADER_BYTES + body_bytes);
    outgoing.put_u32_le((HEADER_BYTES_COUNTED + body_bytes) as u32);
    outgoing.put_u8(kind as u8);
    outgoing.put_u8(flags.bits());
    outgoing.put_u16_le(0);
    outgoing.put_u64_le(correlation);
    Ok(())
}

/// A well-formed header; its kind and flags may be unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Header {
    body_bytes: usize,
    kind: u8,
    flags: u8,
    correlation: u64,
}

impl Header {
    /// Parses a header from the front of `bytes`; `None` if more bytes are needed. An error is reported as soon as
    /// there are enough bytes to see it.
    fn parse(bytes: &[u8], body_bytes_max: usize) -> Result<Option<Self>, FrameError> {
        let Some(length) = bytes.first_chunk().map(|length| u32::from_le_bytes(*length)) else {
            return Ok(None);
        };
        let Some(body_bytes) = (length as usize).checked_sub(HEADER_BYTES_COUNTED) else {
            return Err(FrameError::TooShort { length });
        };
        if body_bytes > body_bytes_max {
            return Err(FrameError::TooLong { length: body_bytes, limit: body_bytes_max });
        }
        let Some(&[_, _, _, _, kind, flags, reserved_low, reserved_high, ref correlation @ ..]) =
            bytes.first_chunk::<HEADER_BYTES>()
        else {
            return Ok(None);
        };
        let reserved = u16::from_le_bytes([reserved_low, reserved_high]);
        if reserved != 0 {
            return Err(FrameError::ReservedNotZero { value: reserved });
        }
        Ok(Some(Self { body_bytes, kind, flags, correlation: u64::from_le_bytes(*correlation) }))
    }
}

/// Reads frames from a stream of bytes.
///
/// It normally uses one buffer of 64 KiB. While a larger frame arrives, the buffer is at most twice the bytes received
/// so far, or 1 MiB if that is more, and never larger than the frame. Each of these bounds may be rounded up by 4 KiB.
#[derive(Debug)]
pub struct FrameReader {
    /// The read buffer, which is fully initialised. The bytes `..filled` have been received but not taken yet.
    buffer: BytesMut,
    /// The number of received bytes in `buffer`. Invariant: `filled <= buffer.len()`.
    filled: usize,
    body_bytes_max: usize,
}

impl FrameReader {
    /// A reader that accepts bodies of up to `body_bytes_max` bytes (at most [`BODY_BYTES_MAX`]). It allocates its
    /// buffer on the first read.
    pub fn new(body_bytes_max: usize) -> Self {
        let mut reader = Self { buffer: BytesMut::new(), filled: 0, body_bytes_max: 0 };
        reader.set_body_bytes_max(body_bytes_max);
        reader
    }

    /// A reader for parsing only these bytes. Unlike [`FrameReader::feed`], this allocates no space for more.
    pub fn of_bytes(body_bytes_max: usize, bytes: &[u8]) -> Self {
        Self { buffer: BytesMut::from(bytes), filled: bytes.len(), ..Self::new(body_bytes_max) }
    }

    /// Changes the maximum body size for the following frames. Connections raise it after the hello.
    pub fn set_body_bytes_max(&mut self, body_bytes_max: usize) {
        self.body_bytes_max = body_bytes_max.min(BODY_BYTES_MAX);
    }

    /// Returns the buffer for the next bytes; it is never empty. After writing to it, call [`FrameReader::advance`].
    pub fn space(&mut self) -> &mut [u8] {
        let needed = self.frame_bytes_announced().unwrap_or(0);
        let free_bytes = self.buffer.len() - self.filled;
        let must_replace = if needed > self.buffer.len() {
            // A large frame gets a buffer of its own at once, which grows as it fills.
            free_bytes == 0 || self.buffer.len() < LARGE_BUFFER_BYTES_INITIAL
        } else {
            // The first frame fits. If it is complete, keep enough free space for an efficient read.
            needed <= self.filled && free_bytes < SPACE_BYTES_MIN
        };
        if must_replace {
            self.replace_buffer(needed);
        }
        &mut self.buffer[self.filled..]
    }

    /// Records that `bytes` more bytes were written to [`FrameReader::space`].
    pub fn advance(&mut self, bytes: usize) {
        assert!(bytes <= self.buffer.len() - self.filled, "advanced beyond the end of the buffer");
        self.filled += bytes;
    }

    /// Copies bytes into the reader, such as those that were read before the reader took over the stream. The buffer
    /// grows as needed, so the caller must bound the input.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let space = self.space();
            let length = space.len().min(bytes.len());
            space[..length].copy_from_slice(&bytes[..length]);
            self.advance(length);
            bytes = &bytes[length..];
        }
    }

    /// The next complete frame; `None` if more bytes are needed.
    ///
    /// After an error that is [`FrameError::recoverable`], the frame is skipped and the next one can be read. Any other
    /// error is returned again by every later call.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let received = &self.buffer[..self.filled];
        let Some(header) = Header::parse(received, self.body_bytes_max)? else {
            return Ok(None);
        };
        let frame_bytes = HEADER_BYTES + header.body_bytes;
        if received.len() < frame_bytes {
            return Ok(None);
        }
        let body = self.buffer.split_to(frame_bytes).freeze().split_off(HEADER_BYTES);
        self.filled -= frame_bytes;
        let Header { kind, flags, correlation, .. } = header;
        let kind = FrameKind::from_number(kind).ok_or(FrameError::UnknownKind { kind, correlation })?;
        let flags = Flags::from_bits(flags).ok_or(FrameError::UnknownFlags { flags, correlation })?;
        Ok(Some(Frame { kind, flags, correlation, body }))
    }

    /// The number of buffered bytes, which belong to frames that are incomplete or have not been taken.
    pub fn pending_bytes(&self) -> usize {
        self.filled
    }

    /// The length of the first frame including its header, once a valid header has been received.
    pub fn frame_bytes_announced(&self) -> Option<usize> {
        let header = Header::parse(&self.buffer[..self.filled], self.body_bytes_max).ok()??;
        Some(HEADER_BYTES + header.body_bytes)
    }

    /// The kind and correlation id of the first frame, once a valid header has been received. The kind is `None` if
    /// this version does not know it.
    pub fn frame_announced(&self) -> Option<(Option<FrameKind>, u64)> {
        let header = Header::parse(&self.buffer[..self.filled], self.body_bytes_max).ok()??;
        Some((FrameKind::from_number(header.kind), header.correlation))
    }

    /// Drops up to `bytes` received bytes, to skip a frame without buffering it. Returns how many were dropped.
    pub fn discard(&mut self, bytes: usize) -> usize {
        let dropped = bytes.min(self.filled);
        self.buffer.copy_within(dropped..self.filled, 0);
        self.filled -= dropped;
        dropped
    }

    /// Memory used for reading, in bytes.
    pub fn buffer_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Moves the received bytes to a new buffer with more free space. For a large frame of `needed` bytes, the buffer
    /// grows in steps.
    fn replace_buffer(&mut self, needed: usize) {
        let allowance = needed.min((self.filled * 2).max(LARGE_BUFFER_BYTES_INITIAL));
        let length = allowance.max(BUFFER_BYTES).max(self.filled + SPACE_BYTES_MIN);
        let mut buffer = BytesMut::zeroed(length);
        buffer[..self.filled].copy_from_slice(&self.buffer[..self.filled]);
        self.buffer = buffer;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_in_order_and_each_request_has_its_reply() {
        for pair in FrameKind::ALL.windows(2) {
            assert!(pair[0] < pair[1]);
        }
        for &kind in FrameKind::ALL {
            assert_eq!(FrameKind::from_number(kind as u8), Some(kind));
            assert_eq!(kind.reply().is_some(), kind.role() == KindRole::Request, "{kind}");
            if let Some(reply) = kind.reply() {
                assert_eq!(reply.role(), KindRole::Reply);
            }
        }
    }
}
