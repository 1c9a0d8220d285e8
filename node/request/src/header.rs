//! A request as one typed value, and its codec for the native protocol.
//!
//! On the wire, the fields of [`v1::Header`] share a frame's body with those of the message. This file has the only
//! decoder and the only encoder of such a body. Only a request that leaves the node is encoded.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_net::memory::UNMETERED_BYTES;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command::fingerprint::{BINDINGS_MAX, FINGERPRINT_BYTES, Fingerprint};
use krita_proto::frame::{BODY_BYTES_MAX, Frame};
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key};

use crate::access::{Caller, Guard};
use crate::message::Message;
use crate::validated::malformed;

/// The most that a forwarding node adds to a message: the header's fields, and the time left.
pub const ADDED_BYTES_MAX: usize = 1024;

/// The largest message that can still be forwarded in a frame.
pub(crate) const MESSAGE_BYTES_MAX: usize = BODY_BYTES_MAX - ADDED_BYTES_MAX;

// The numbers of the fields of `v1::Header` that a request can have.
const TENANT: u32 = 1000;
const RECEIPTS: u32 = 1001;
const TRACE_CONTEXT: u32 = 1002;
const CLAIM: u32 = 1003;
const VERSION_FLOOR: u32 = 1004;

/// A request, as every protocol yields it.
#[derive(Clone, Debug)]
pub struct Request {
    pub header: Header,
    pub message: Message,
}

/// What any request can have besides its message.
#[derive(Clone, Debug)]
pub struct Header {
    pub caller: Caller,
    pub guard: Guard,
    /// The token that the request counts against: the caller's, or the one that a forwarding node has named.
    pub tenant: Tenant,
    /// The transport's limit on the wait. The message's own `timeout_ms` may be shorter.
    pub limit: Option<Duration>,
    /// The fingerprints of an idempotency key, and who binds it. Only nodes set it.
    pub identity: Option<Box<Fingerprints>>,
    /// The message as the client sent it, if the gateway has changed it. An idempotency key has the digest of this one.
    pub original: Option<Box<Message>>,
    /// A client's floor, which is not validated yet, or a node's own.
    pub version_floor: Option<u64>,
    pub trace: Option<Box<TraceContext>>,
    /// True if another node has forwarded the request. It is then not forwarded again.
    pub forwarded: bool,
    /// The size of the native frame's body, including the fields that the codec has skipped.
    pub frame_bytes: Option<usize>,
}

/// The fingerprint of a write's idempotency key. A batch without operations binds keys, and can have several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fingerprints {
    pub fingerprints: Vec<Fingerprint>,
    pub binding: v1::IdempotencyClaim,
}

impl Fingerprints {
    /// The identity of a request with one fingerprint.
    pub fn one(fingerprint: Fingerprint, binding: v1::IdempotencyClaim) -> Box<Self> {
        Box::new(Self { fingerprints: vec![fingerprint], binding })
    }
}

impl Header {
    #[inline]
    pub fn new(caller: Caller) -> Self {
        let tenant = caller.tenant();
        Self {
            guard: if matches!(caller, Caller::Node) { Guard::Off } else { Guard::Keys },
            caller,
            tenant,
            limit: None,
            identity: None,
            original: None,
            version_floor: None,
            trace: None,
            forwarded: false,
            frame_bytes: None,
        }
    }

    /// The first fingerprint.
    #[inline]
    pub fn fingerprint(&self) -> Option<Fingerprint> {
        self.identity.as_ref()?.fingerprints.first().copied()
    }
}

impl Request {
    pub fn new(caller: Caller, message: impl Into<Message>) -> Self {
        Self { header: Header::new(caller), message: message.into() }
    }

    /// Attaches the fingerprint of an idempotency key that has been bound.
    #[must_use]
    pub fn with_fingerprint(mut self, fingerprint: Option<Fingerprint>) -> Self {
        self.header.identity =
            fingerprint.map(|fingerprint| Fingerprints::one(fingerprint, v1::IdempotencyClaim::Claimed));
        self
    }

    /// Decodes a frame in one pass. Refuses a client's fingerprints, and ignores a client's tenant. Returns `None` if
    /// the frame's kind is no variant of [`Message`].
    #[inline]
    pub fn decode(frame: &Frame, caller: &Caller) -> Option<Result<Self, Failure>> {
        let is_node = matches!(caller, Caller::Node);
        let mut decoder = Decoder {
            body: frame.body.clone(),
            fields: v1::Header::default(),
            is_node,
            has_node_floor: frame.flags.has_node_floor(),
        };
        Some(Message::decode(frame.kind, &mut decoder)?.and_then(|message| {
            let (fields, mut header) = (&decoder.fields, Header::new(caller.clone()));
            if let Some(tenant) = fields.tenant.filter(|_| is_node && has_tenant(&message, frame.body.len()))
            {
                header.tenant = Tenant::from_wire(tenant);
            }
            if !fields.receipts.is_empty() {
                header.identity = Some(identity_of(fields)?);
            }
            header.version_floor = fields.version_floor;
            header.trace = TraceContext::from_wire(&fields.trace_context).map(Box::new);
            header.forwarded = frame.flags.is_forwarded();
            header.frame_bytes = Some(frame.body.len());
            Ok(Self { header, message })
        }))
    }
}

/// Reads one body, and collects the fields of its header.
pub(crate) struct Decoder {
    body: Bytes,
    fields: v1::Header,
    is_node: bool,
    has_node_floor: bool,
}

impl Decoder {
    pub(crate) fn read<M: prost::Message + Default + Into<Message>>(&mut self) -> Result<Message, Failure> {
        let (mut message, body) = (M::default(), &mut self.body);
        // A node of 0.4.0 forwards the bytes of its client unchecked, after its own floor, fingerprints and binding. So
        // those fields count only before any other.
        let mut is_from_node = self.is_node;
        while !body.is_empty() {
            let (tag, wire_type) = decode_key(body).map_err(malformed)?;
            is_from_node &= match tag {
                VERSION_FLOOR => std::mem::take(&mut self.has_node_floor),
                _ => matches!(tag, RECEIPTS | CLAIM),
            };
            let is_of_header = match tag {
                RECEIPTS | CLAIM if !is_from_node => {
                    return Err(Failure::invalid(format!("field {tag} of a request is reserved: remove it")));
                }
                VERSION_FLOOR => is_from_node || !self.is_node,
                _ => matches!(tag, TENANT | RECEIPTS | TRACE_CONTEXT | CLAIM),
            };
            match is_of_header {
                true => self.fields.merge_field(tag, wire_type, body, DecodeContext::default()),
                false => message.merge_field(tag, wire_type, body, DecodeContext::default()),
            }
            .map_err(malformed)?;
        }
        Ok(message.into())
    }
}

#[cold]
fn identity_of(fields: &v1::Header) -> Result<Box<Fingerprints>, Failure> {
    let fingerprints: Option<_> =
        fields.receipts.iter().take(BINDINGS_MAX).map(|it| Fingerprint::decode(it)).collect();
    let fingerprints =
        fingerprints.ok_or_else(|| Failure::invalid("a fingerprint of the request is too short"))?;
    Ok(Box::new(Fingerprints { fingerprints, binding: fields.claim() }))
}

/// Whether a forwarding node names the tenant in a body of this size. Where a node of 0.4.0 does not, the field can be
/// its client's.
fn has_tenant(message: &Message, bytes: usize) -> bool {
    match message {
        Message::Get(_) | Message::Scan(_) | Message::Moment(_) | Message::Wait(_) | Message::Acquire(_) => {
            true
        }
        Message::Batch(batch) if batch.lock.is_some() => true,
        Message::Put(_) | Message::Delete(_) | Message::Batch(_) | Message::Transact(_) => {
            bytes <= UNMETERED_BYTES
        }
        _ => false,
    }
}

/// Encodes a request for another node. Release 0.4.0 expects the fingerprints, the binding and the trace context before
/// the message, in this order. The link prepends the node's floor.
pub(crate) fn encode(
    message: &Message,
    tenant: Tenant,
    identity: Option<&Fingerprints>,
    trace: Option<&TraceContext>,
) -> Bytes {
    let none = v1::Header::default;
    let to_wire = |fingerprint: &Fingerprint| {
        let mut out = BytesMut::with_capacity(FINGERPRINT_BYTES);
        fingerprint.encode(&mut out);
        out.freeze()
    };
    let identity = identity.map_or_else(none, |identity| v1::Header {
        receipts: identity.fingerprints.iter().map(to_wire).collect(),
        claim: identity.binding.into(),
        ..none()
    });
    let trace = v1::Header { trace_context: trace.map(TraceContext::to_wire).unwrap_or_default(), ..none() };
    let bytes = identity.encoded_len() + trace.encoded_len() + message.encoded_len();
    let is_named = tenant != Tenant::default() && has_tenant(message, bytes);
    let tenant = v1::Header { tenant: is_named.then(|| tenant.to_wire()), ..none() };
    let mut out = Vec::with_capacity(bytes + tenant.encoded_len());
    identity.encode_raw(&mut out);
    trace.encode_raw(&mut out);
    message.encode(&mut out);
    tenant.encode_raw(&mut out);
    out.into()
}

#[cfg(test)]
mod tests {
    use krita_node_security::auth::TokenDigest;
    use krita_proto::frame::{Flags, FrameKind, KindRole};
    use krita_proto::trace_context::STATE_BYTES_MAX;

    use super::*;

    // The fields as release 0.4.0 writes them.
    const FLOOR: &[u8] = b"\xe1\x3e\x07\0\0\0\0\0\0\0";
    const FINGERPRINT: &[u8] = b"\xca\x3e\x20rrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrr";
    const WAIVED: &[u8] = b"\xd8\x3e\x02";
    const TRACE: &[u8] = b"\xd2\x3e\x18ttttttttttttttttssssssss";
    const PUT: &[u8] = b"\x0a\x01a";
    const TENANT_9: &[u8] = b"\xc1\x3e\x09\0\0\0\0\0\0\0";

    const CONTEXT: TraceContext = TraceContext { trace_id: [b't'; 16], span_id: [b's'; 8], state: None };

    fn put() -> v1::Put {
        v1::Put { key: "a".into(), ..Default::default() }
    }

    fn waived() -> Box<Fingerprints> {
        Fingerprints::one(
            Fingerprint::decode(&[b'r'; FINGERPRINT_BYTES]).unwrap(),
            v1::IdempotencyClaim::Waived,
        )
    }

    fn decode(caller: &Caller, flags: Flags, fields: &[&[u8]]) -> Result<Request, Failure> {
        let frame = Frame { kind: FrameKind::Put, flags, correlation: 1, body: fields.concat().into() };
        Request::decode(&frame, caller).unwrap()
    }

    #[test]
    fn forwarded_request_has_the_released_encoding() {
        let body = encode(&put().into(), Tenant::from_wire(9), Some(&waived()), Some(&CONTEXT));
        assert_eq!(body, [FINGERPRINT, WAIVED, TRACE, PUT, TENANT_9].concat());
        assert_eq!(encode(&put().into(), Tenant::default(), None, None), PUT);

        let Request { header, message } =
            decode(&Caller::Node, Flags::FORWARDED.with_node_floor(), &[FLOOR, &body]).unwrap();
        assert_eq!((message, header.tenant, header.forwarded), (put().into(), Tenant::from_wire(9), true));
        assert_eq!((header.identity, header.version_floor), (Some(waived()), Some(7)));
        assert_eq!(header.trace.as_deref(), Some(&CONTEXT));
    }

    #[test]
    fn client_sets_its_floor_and_trace_anywhere_and_nothing_else() {
        let (client, core) = (Caller::Admin(TokenDigest::of("admin")), &b"\x95\x3f\x01\0\0\0"[..]);
        let mut fields = [TRACE, FLOOR, PUT, TENANT_9, core];
        for _ in 0..fields.len() {
            fields.rotate_left(1);
            let Request { header, message } = decode(&client, Flags::NONE, &fields).unwrap();
            assert_eq!(
                (message, header.tenant, header.version_floor),
                (put().into(), Tenant::ADMIN, Some(7))
            );
            assert_eq!(header.trace.as_deref(), Some(&CONTEXT));
            for forged in [FINGERPRINT, WAIVED] {
                let flags = Flags::FORWARDED.with_node_floor();
                assert!(decode(&client, flags, &[forged, fields[0]]).is_err());
                assert!(decode(&client, flags, &[fields[0], forged]).is_err());
            }
        }
    }

    #[test]
    fn client_forges_nothing_through_a_released_node() {
        let (plain, with_floor) = (Flags::FORWARDED, Flags::FORWARDED.with_node_floor());
        for (flags, fields) in [
            (plain, [TRACE, FINGERPRINT, PUT]),
            (plain, [FLOOR, FINGERPRINT, PUT]),
            (plain, [FINGERPRINT, PUT, WAIVED]),
            (with_floor, [FLOOR, FLOOR, FINGERPRINT]),
        ] {
            assert!(decode(&Caller::Node, flags, &fields).is_err(), "{fields:?}");
        }
        let header = |flags, fields: &[&[u8]]| decode(&Caller::Node, flags, fields).unwrap().header;
        assert_eq!(header(plain, &[FLOOR, PUT]).version_floor, None);
        assert_eq!(header(with_floor, &[FLOOR, b"\xe1\x3e99999999", PUT]).version_floor, Some(7));
        assert_eq!(header(plain, &[PUT, b"\xc1\x3e11111111", TENANT_9]).tenant, Tenant::from_wire(9));
        assert_eq!(header(plain, &[&PUT.repeat(UNMETERED_BYTES), TENANT_9]).tenant, Tenant::default());
    }

    #[test]
    fn largest_header_fits_beside_the_largest_message() {
        let context = CONTEXT.with_state(&"a".repeat(STATE_BYTES_MAX));
        let message = v1::Put { timeout_ms: u32::MAX, ..Default::default() }.into();
        let body = encode(&message, Tenant::ADMIN, Some(&waived()), Some(&context));
        assert!(FLOOR.len() + body.len() <= ADDED_BYTES_MAX);
    }

    #[test]
    fn every_request_of_a_client_is_a_message() {
        let is_of_client = |kind: &&FrameKind| kind.role() == KindRole::Request && !kind.is_between_nodes();
        for &kind in FrameKind::ALL.iter().filter(is_of_client).filter(|kind| **kind != FrameKind::Hello) {
            let frame = Frame { kind, flags: Flags::NONE, correlation: 1, body: Bytes::new() };
            assert_eq!(Request::decode(&frame, &Caller::Node).unwrap().unwrap().message.kind(), kind);
        }
    }
}
