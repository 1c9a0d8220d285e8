//! The encoded tags of [`Header`](crate::v1::Header), whose fields any request or reply can have.
//!
//! Those fields have fixed places at the start of a body, where released nodes expect them. So a node finds one by
//! comparing its tag, and does not decode each request twice.

use prost::encoding::WireType;

/// The tag of `Header.receipts`.
pub const RECEIPT: [u8; 2] = tag(1001, WireType::LengthDelimited);

/// The tag of `Header.trace_context`.
pub const TRACE_CONTEXT: [u8; 2] = tag(1002, WireType::LengthDelimited);

/// The tag of `Header.claim`.
pub const CLAIM: [u8; 2] = tag(1003, WireType::Varint);

/// The tag of `Header.version_floor`.
pub const VERSION_FLOOR: [u8; 2] = tag(1004, WireType::SixtyFourBit);

/// The tag of `Header.core`.
pub const CORE: [u8; 2] = tag(1010, WireType::ThirtyTwoBit);

const fn tag(field: u16, wire_type: WireType) -> [u8; 2] {
    assert!(16 <= field && field < 2048, "the tag is a varint of two bytes");
    let tag = (field << 3) | wire_type as u16;
    [tag as u8 | 0x80, (tag >> 7) as u8]
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::v1::{Header, IdempotencyClaim};

    #[test]
    fn tags_and_declared_fields_have_the_released_encoding() {
        let none = Header::default;
        for (header, tag, released) in [
            (Header { receipts: vec!["r".into()], ..none() }, RECEIPT, &b"\xca\x3e\x01r"[..]),
            (Header { trace_context: "t".into(), ..none() }, TRACE_CONTEXT, b"\xd2\x3e\x01t"),
            (Header { claim: IdempotencyClaim::Unclaimed.into(), ..none() }, CLAIM, b"\xd8\x3e\x01"),
            (Header { claim: IdempotencyClaim::Waived.into(), ..none() }, CLAIM, b"\xd8\x3e\x02"),
            (Header { version_floor: Some(7), ..none() }, VERSION_FLOOR, b"\xe1\x3e\x07\0\0\0\0\0\0\0"),
            (Header { core: Some(0), ..none() }, CORE, b"\x95\x3f\0\0\0\0"),
        ] {
            assert_eq!(header.encode_to_vec(), released);
            assert!(released.starts_with(&tag), "{header:?}");
        }
        assert_eq!(Header { tenant: Some(0), ..none() }.encode_to_vec(), b"\xc1\x3e\0\0\0\0\0\0\0\0");
    }
}
