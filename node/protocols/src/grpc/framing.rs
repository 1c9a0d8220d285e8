//! The framing of gRPC over HTTP/2 (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>).
//!
//! Each message has a prefix: a compression flag and a four-byte big-endian length. The deadline is a header.

use std::cell::Cell;
use std::io::Read;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use krita_net::http::{
    BodyError, HeaderMap, HeaderName, HeaderValue, IncomingBody, MemoryOwner, OutgoingBody, Response, header,
};
use krita_net::{Lane, MemoryBudget};
use krita_node_failure::Failure;
use krita_node_request::validated::malformed;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_runtime::Runtime;
use prost::{DecodeError, Message};

use super::status::Status;
use super::{CONTENT_TYPE, Call, RequestBody, with_body};

/// The size of the flag and the length.
const PREFIX_BYTES: usize = 5;

/// A longer timeout is treated as no timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

const MESSAGE_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// How many bytes are decompressed before the task yields.
const CHUNK_BYTES: usize = 64 * 1024;

/// The compression algorithm of a request. It applies to the messages whose compression flag is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Parses the `grpc-encoding` header.
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Status> {
        match headers.get(MESSAGE_ENCODING) {
            None => Ok(Self::Identity),
            Some(encoding) if encoding == "identity" => Ok(Self::Identity),
            Some(encoding) if encoding == "gzip" => Ok(Self::Gzip),
            Some(encoding) => Err(Status::unimplemented(format!(
                "grpc-encoding {encoding:?} is not supported: use gzip or identity"
            ))),
        }
    }
}

/// Rejects a content type such as `application/grpc+json`, whose messages would be misread as protobuf.
pub(super) fn require_protobuf(headers: &HeaderMap) -> Result<(), Status> {
    let content_type = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    if content_type == CONTENT_TYPE.as_bytes() {
        return Ok(());
    }
    let content_type = String::from_utf8_lossy(content_type);
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    match media_type.split_once('+') {
        None | Some((_, "proto" | "protobuf")) => Ok(()),
        Some(_) => Err(Status::unimplemented(format!(
            "content type {media_type:?} is not supported: send protobuf messages as {CONTENT_TYPE}"
        ))),
    }
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    let invalid =
        || Failure::invalid("grpc-timeout must be 1 to 8 digits followed by one of H, M, S, m, u, n");
    let text = value.to_str().map_err(|_| invalid())?;
    let (digits, unit) = text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(invalid)?;
    let are_digits = (1..=8).contains(&digits.len()) && digits.bytes().all(|digit| digit.is_ascii_digit());
    let amount: u64 = digits.parse().ok().filter(|_| are_digits).ok_or_else(invalid)?;
    let timeout = match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return Err(invalid().into()),
    };
    Ok((timeout <= TIMEOUT_MAX).then_some(timeout))
}

/// Reads the messages of a request body one at a time.
pub(super) struct Messages {
    encoding: Encoding,
    body: IncomingBody,
    received: BytesMut,
}

impl Messages {
    pub(super) fn new(encoding: Encoding, body: IncomingBody) -> Self {
        Self { encoding, body, received: BytesMut::new() }
    }

    /// The next message; `None` at the end of the body.
    pub(super) async fn next(
        &mut self,
        runtime: &Runtime,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(prefix) = Prefix::of(&self.received, bytes_max)?
                && self.received.len() >= PREFIX_BYTES + prefix.length
            {
                self.received.advance(PREFIX_BYTES);
                let message = self.received.split_to(prefix.length).freeze();
                let owner = self.body.memory_owner();
                return prefix.read(runtime, self.encoding, message, bytes_max, &owner).await.map(Some);
            }
            match self.body.chunk().await.map_err(body_failure)? {
                Some(chunk) => self.received.extend_from_slice(&chunk),
                None if self.received.is_empty() => return Ok(None),
                None => return Err(Failure::invalid("the last message is truncated").into()),
            }
        }
    }
}

/// Reads a body that must contain exactly one message, and returns that message without decoding it.
async fn read_request(call: &Call, body: &mut RequestBody, bytes_max: usize) -> Result<Bytes, Status> {
    let mut body = body.take().expect("a call reads its body once");
    let rejection = Cell::new(None);
    let admit = |bytes| {
        call.admit_unread(bytes).map_err(|it| {
            rejection.set(Some(it));
            BodyError::Overloaded
        })
    };
    let length_of = |start: &[u8]| {
        let Ok(Some(prefix)) = Prefix::of(start, bytes_max) else { return Ok(None) };
        admit(prefix.length).map(|()| Some(PREFIX_BYTES + prefix.length))
    };
    let collected = match admit(body.announced_length().unwrap_or(0).min(bytes_max as u64) as usize) {
        Ok(()) => body.collect_prefixed(PREFIX_BYTES + bytes_max, length_of).await,
        Err(error) => Err(error),
    };
    if matches!(collected, Err(BodyError::Overloaded)) {
        // Discard before a rejection's delay, so that the body does not occupy the connection's window meanwhile.
        body.discard();
    }
    if let Some(rejection) = rejection.take() {
        return Err(Box::pin(call.gateway.chain().delay(rejection)).await.into());
    }
    let mut received = collected.map_err(body_failure)?;
    let prefix = Prefix::of(&received, bytes_max)?;
    let prefix = prefix.filter(|prefix| received.len() == PREFIX_BYTES + prefix.length);
    let prefix = prefix.ok_or_else(|| Failure::invalid("this method takes exactly one message"))?;
    received.advance(PREFIX_BYTES);
    prefix.read(call.gateway.runtime(), call.encoding, received, bytes_max, &call.memory_owner).await
}

/// Reads and decodes a body that must contain exactly one message.
pub(super) async fn decode_request<M: Message + Default>(
    call: &Call,
    body: &mut RequestBody,
    bytes_max: usize,
) -> Result<M, Status> {
    decode_with(call, body, bytes_max, M::decode).await
}

/// Like [`decode_request`], with a decoder. A malformed message is counted and charged.
pub(super) async fn decode_with<T>(
    call: &Call,
    body: &mut RequestBody,
    bytes_max: usize,
    decode: fn(Bytes) -> Result<T, DecodeError>,
) -> Result<T, Status> {
    let message = read_request(call, body, bytes_max).await?;
    let bytes = message.len();
    let failure = match decode(message) {
        Ok(request) => return Ok(request),
        Err(error) => malformed(error),
    };
    let Some(caller) = call.caller.get() else { return Err(failure.into()) };
    let method = call.uri.path().rsplit('/').next();
    let kind = FrameKind::ALL.iter().copied().find(|kind| Some(kind.name()) == method);
    Err(Box::pin(call.gateway.chain().refuse_message(caller, (kind, bytes), failure)).await.into())
}

/// The prefix of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Prefix {
    is_compressed: bool,
    length: usize,
}

impl Prefix {
    /// Parses and validates the prefix. `None`: it has not been received completely.
    fn of(received: &[u8], bytes_max: usize) -> Result<Option<Self>, Status> {
        let Some((prefix, _)) = received.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [flag, length @ ..] = *prefix;
        if flag > 1 {
            let message = "the compressed flag of a message must be 0 or 1";
            return Err(Failure::invalid(message).into());
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > bytes_max {
            let message = format!("a message must be at most {bytes_max} bytes, not {length}");
            return Err(Failure::invalid(message).into());
        }
        Ok(Some(Self { is_compressed: flag == 1, length }))
    }

    /// Returns the message, decompressed if necessary.
    async fn read(
        self,
        runtime: &Runtime,
        encoding: Encoding,
        message: Bytes,
        bytes_max: usize,
        owner: &MemoryOwner,
    ) -> Result<Bytes, Status> {
        match (self.is_compressed, encoding) {
            (false, _) => Ok(message),
            (true, Encoding::Gzip) => decompressed(runtime, &message, bytes_max, &owner.budget()).await,
            (true, Encoding::Identity) => {
                Err(Failure::invalid("a message is compressed, but grpc-encoding names no compression")
                    .into())
            }
        }
    }
}

/// Decompresses a message. Fails if the result exceeds `bytes_max` or the owner's share of the memory budget.
async fn decompressed(
    runtime: &Runtime,
    message: &[u8],
    bytes_max: usize,
    memory: &MemoryBudget,
) -> Result<Bytes, Status> {
    let mut reader = gzip_reader(message);
    let mut output = Vec::new();
    let mut reservation = memory.empty(Lane::SmallRequests);
    loop {
        let before = output.len();
        let read = (&mut reader).take(CHUNK_BYTES as u64).read_to_end(&mut output);
        read.map_err(|error| Failure::invalid(format!("cannot decompress the message: {error}")))?;
        if output.len() > bytes_max {
            let message = format!("a message must be at most {bytes_max} bytes after decompression");
            return Err(Failure::invalid(message).into());
        }
        if output.len() > reservation.bytes() {
            reservation.shrink_to(0);
            let bytes = output.capacity().min(bytes_max);
            let lane = Lane::of_request(bytes);
            // If this message's compressed form is the only memory in use in the lane, admit the message even if it
            // exceeds the budget.
            reservation = match memory.used_bytes(lane) <= PREFIX_BYTES + message.len() {
                true => memory.charge(lane, bytes),
                false => {
                    memory.try_reserve(lane, bytes).ok_or_else(|| body_failure(BodyError::Overloaded))?
                }
            };
        }
        if output.len() - before < CHUNK_BYTES {
            return Ok(reservation.attach(output));
        }
        runtime.pause().await;
    }
}

/// Returns a reader for all members of a gzip stream (RFC 1952, section 2.2). If only the first member were read, the
/// truncated message could still decode, but would lack its last fields, such as the condition of a put.
fn gzip_reader(message: &[u8]) -> impl Read {
    flate2::read::MultiGzDecoder::new(message)
}

fn body_failure(error: BodyError) -> Status {
    let code = match error {
        BodyError::TooLarge(_) | BodyError::Broken(_) | BodyError::Reset => ErrorCode::InvalidArgument,
        BodyError::Timeout => ErrorCode::DeadlineExceeded,
        BodyError::Overloaded => return Failure::shed(error.to_string()).into(),
    };
    Failure::new(code, error.to_string()).into()
}

/// Adds the prefix to an encoded message.
pub(super) fn framed(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    put_prefix(&mut framed, message.len());
    framed.extend_from_slice(message);
    framed.freeze()
}

/// Encodes a message with its prefix.
pub(super) fn frame<M: Message>(message: &M) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut framed, length);
    message.encode(&mut framed).expect("the buffer grows as needed");
    framed.freeze()
}

fn put_prefix(framed: &mut BytesMut, length: usize) {
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).expect("a response is far smaller than 4 GiB"));
}

/// A successful response with one message.
pub(super) fn unary(framed: Bytes) -> Response<OutgoingBody> {
    with_body(OutgoingBody::with_trailers(framed, Status::ok_trailers()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_header_is_parsed_strictly() {
        let read = |text: &'static str| {
            let headers = HeaderMap::from_iter([(
                krita_net::http::HeaderName::from_static("grpc-timeout"),
                HeaderValue::from_static(text),
            )]);
            timeout(&headers).map_err(|status| status.code())
        };
        assert_eq!(read("1H"), Ok(Some(Duration::from_secs(3600))));
        assert_eq!(read("2M"), Ok(Some(Duration::from_secs(120))));
        assert_eq!(read("99999999n"), Ok(Some(Duration::from_nanos(99_999_999))));
        assert_eq!(read("20m"), Ok(Some(Duration::from_millis(20))));
        assert_eq!(read("5u"), Ok(Some(Duration::from_micros(5))));
        assert_eq!(read("99999999H"), Ok(None), "a very long timeout is ignored");
        for bad in ["", "5", "S", "-1S", "+1S", "1s", "123456789m", "1 S", "1.5S"] {
            assert_eq!(read(bad), Err(3), "{bad}");
        }
        assert!(matches!(timeout(&HeaderMap::new()), Ok(None)));
    }

    #[test]
    fn only_protobuf_messages_are_accepted() {
        let check = |text: &'static str| {
            let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(text))]);
            require_protobuf(&headers).map_err(|status| status.code())
        };
        for good in ["application/grpc", "application/grpc+proto", "application/grpc+proto; charset=utf-8"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        assert_eq!(check("application/grpc+json"), Err(12));
    }

    #[test]
    fn concatenated_gzip_streams_are_decompressed_completely() {
        let mut message = Vec::new();
        for part in ["value, ", "condition"] {
            let mut member = flate2::read::GzEncoder::new(part.as_bytes(), flate2::Compression::fast());
            member.read_to_end(&mut message).unwrap();
        }
        let mut text = String::new();
        gzip_reader(&message).read_to_string(&mut text).unwrap();
        assert_eq!(text, "value, condition");
    }

    #[test]
    fn message_length_prefix_is_validated_before_allocation() {
        let length = |bytes: &[u8]| {
            let prefix = Prefix::of(bytes, 100).map_err(|status| status.code());
            prefix.map(|prefix| prefix.map(|prefix| prefix.length))
        };
        assert_eq!(length(&[0, 0, 0, 0]), Ok(None));
        assert_eq!(length(&[0, 0, 0, 0, 100, 9]), Ok(Some(100)));
        assert_eq!(length(&[0, 0, 0, 0, 101]), Err(3));
        assert_eq!(length(&[0, 255, 255, 255, 255]), Err(3));
        assert_eq!(length(&[1, 0, 0, 0, 1]), Ok(Some(1)), "compressed");
        assert_eq!(length(&[2, 0, 0, 0, 1]), Err(3));
        assert_eq!(framed(b"ab"), [0, 0, 0, 0, 2, b'a', b'b'][..]);
    }
}
