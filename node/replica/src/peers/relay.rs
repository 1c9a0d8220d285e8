//! Names the core that must serve a request, if the request enters its node at another core.
//!
//! The sender prepends the core's number to the encoded message, as `Header.core`. The receiver passes the frame
//! to that core unchanged, and the decoder there skips the field. So any kind of request can be relayed, and keeps its
//! kind and its reply. A request for a shard's leader needs no such field, because every core routes it.

use krita_proto::header;
use krita_runtime::CoreId;
use prost::Message;

/// The core that an encoded request names, if any.
pub fn core_of(body: &[u8]) -> Option<CoreId> {
    let number = body.strip_prefix(&header::CORE)?.first_chunk::<4>()?;
    u16::try_from(u32::from_le_bytes(*number)).ok().map(CoreId)
}

/// Encodes a request that `core` must serve.
pub fn encode(core: u16, request: &impl Message) -> Vec<u8> {
    let number = u32::from(core).to_le_bytes();
    let mut body = Vec::with_capacity(header::CORE.len() + number.len() + request.encoded_len());
    body.extend_from_slice(&header::CORE);
    body.extend_from_slice(&number);
    request.encode_raw(&mut body);
    body
}

#[cfg(test)]
mod tests {
    use krita_proto::v1;

    use super::*;

    #[test]
    fn relayed_request_names_its_core_and_still_decodes() {
        let request = v1::FetchValue { shard: 7, key: "key".into(), version: 3, repair: None };
        let body = encode(300, &request);
        assert_eq!(core_of(&body), Some(CoreId(300)));
        assert_eq!(core_of(&request.encode_to_vec()), None);
        assert_eq!(v1::FetchValue::decode(body.as_slice()), Ok(request));
    }

    #[test]
    fn truncated_or_oversized_field_names_no_core() {
        assert_eq!(core_of(&[0x95, 0x3f, 1, 0, 0]), None);
        assert_eq!(core_of(&[0x95, 0x3f, 0, 0, 1, 0]), None);
    }
}
