//! The version floor in the native protocol. A reply reports the highest version that its node knows, and a client
//! returns the highest report with each write, which commits above it. `krita_node_base::versions` has the design.
//!
//! Both travel as `Header.version_floor`, before the fields of the message, so earlier releases skip them. Only a trace
//! context may precede the field, because those releases expect it first.

use bytes::{Buf as _, Bytes};

use crate::header::VERSION_FLOOR;
use crate::trace_context::TraceContext;

/// The size of the encoded field.
pub const FIELD_BYTES: usize = 10;

/// Encodes the field.
#[inline]
pub fn field(version: u64) -> [u8; FIELD_BYTES] {
    let [a, b, c, d, e, f, g, h] = version.to_le_bytes();
    [VERSION_FLOOR[0], VERSION_FLOOR[1], a, b, c, d, e, f, g, h]
}

/// Returns the version in an encoded message. Removes the field if it comes first, which spares the decoder some work.
#[inline]
pub fn take(message: &mut Bytes) -> Option<u64> {
    // The tag of a trace context has the same second byte, so one comparison excludes both fields.
    if !matches!(**message, [_, second, ..] if second == VERSION_FLOOR[1]) {
        return None;
    }
    let Some(version) = at_front(message) else { return at_front(TraceContext::split_field(message)?.1) };
    message.advance(FIELD_BYTES);
    Some(version)
}

#[inline]
fn at_front(message: &[u8]) -> Option<u64> {
    message.strip_prefix(&VERSION_FLOOR)?.first_chunk().copied().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v1;

    #[test]
    fn field_is_found_and_decoders_skip_it() {
        let put = v1::Put { key: "a".into(), ..Default::default() };
        let trace = TraceContext { trace_id: [1; 16], span_id: [2; 8], state: None };
        for front in [Vec::new(), trace.field()] {
            let mut body = Bytes::from([&front[..], &field(7), &put.encode_to_vec()].concat());
            assert_eq!(v1::Put::decode(body.clone()).as_ref(), Ok(&put));
            assert_eq!(take(&mut body), Some(7));
            assert!(body.starts_with(&front) && v1::Put::decode(body).as_ref() == Ok(&put));
        }
        assert_eq!(prost::encoding::decode_key(&mut &field(7)[..]).unwrap().0, 1004);
    }

    #[test]
    fn truncated_field_is_no_version() {
        assert!((0..FIELD_BYTES).all(|end| take(&mut field(7)[..end].to_vec().into()).is_none()));
    }
}
