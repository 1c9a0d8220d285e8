//! The version floor in the native protocol. A reply reports the highest version that its node knows, and a client
//! returns the highest report with each write, which commits above it. `krita_node_time::versions` has the design.
//!
//! Both travel as `Header.version_floor`, before the fields of the message, so earlier releases skip them. Only a trace
//! context may precede the field, because those releases expect it first.

use bytes::{Buf as _, Bytes};

/// The encoded tag of the field.
const TAG: [u8; 2] = [0xe1, 0x3e];

/// The size of the encoded field.
pub const FIELD_BYTES: usize = 10;

/// Encodes the field.
#[inline]
pub fn field(version: u64) -> [u8; FIELD_BYTES] {
    let [a, b, c, d, e, f, g, h] = version.to_le_bytes();
    [TAG[0], TAG[1], a, b, c, d, e, f, g, h]
}

/// Removes the field from the front of a reply, and returns its version.
#[inline]
pub fn take(reply: &mut Bytes) -> Option<u64> {
    let version = u64::from_le_bytes(*reply.strip_prefix(&TAG)?.first_chunk()?);
    reply.advance(FIELD_BYTES);
    Some(version)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v1;

    #[test]
    fn field_is_found_and_decoders_skip_it() {
        let reply = v1::WriteReply { version: 3, ..Default::default() };
        let mut body = Bytes::from([&field(7)[..], &reply.encode_to_vec()].concat());
        assert_eq!(v1::WriteReply::decode(body.clone()).as_ref(), Ok(&reply));
        assert_eq!((take(&mut body), body), (Some(7), reply.encode_to_vec().into()));
        assert_eq!(field(7)[..], v1::Header { version_floor: Some(7), ..Default::default() }.encode_to_vec());
    }

    #[test]
    fn truncated_field_is_no_version() {
        assert!((0..FIELD_BYTES).all(|end| take(&mut field(7)[..end].to_vec().into()).is_none()));
    }
}
