//! A minimal gRPC client for simulated streams: unary calls, one at a time, with messages that fit one HTTP/2 frame.

use std::time::Duration;

use futures_util::io::{AsyncReadExt as _, AsyncWriteExt as _};
use krita_runtime::{Runtime, Stream, timeout};
use prost::Message;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// Frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The client enlarges the connection's window once by this amount, which is more than any test receives.
const WINDOW_BYTES: u32 = 1 << 30;

/// HPACK (RFC 7541): `:method: POST`, `:scheme: http`, and the name `:path`.
const BEFORE_PATH: &[u8] = b"\x83\x86\x04";

/// The HPACK encoding of `:authority`, `content-type` and `te`. The first call adds them to the dynamic table, and
/// later calls refer to them by index.
const FIELDS_LITERAL: &[u8] = b"\x41\x04node\x5f\x10application/grpc\x40\x02te\x08trailers";
const FIELDS_INDEXED: &[u8] = b"\xc0\xbf\xbe";

/// The same with `krita-routing`.
const ROUTED_FIELDS_LITERAL: &[u8] =
    b"\x41\x04node\x5f\x10application/grpc\x40\x02te\x08trailers\x40\x0dkrita-routing\x04node";
const ROUTED_FIELDS_INDEXED: &[u8] = b"\xc1\xc0\xbf\xbe";

/// The client's state of one HTTP/2 connection.
#[derive(Default, Debug)]
pub struct GrpcClient {
    calls: u32,
    /// Further HPACK fields for the next call.
    metadata: Vec<u8>,
    wants_hints: bool,
}

impl GrpcClient {
    /// A client that requests routing hints. It does not read them.
    pub fn with_hints() -> Self {
        Self { wants_hints: true, ..Self::default() }
    }

    /// Gives the next call a new idempotency key. `prefix` must be short, and differ from that of any other client.
    pub fn set_next_idempotency_key(&mut self, prefix: &[u8]) {
        let key = [prefix, format!("/{}", self.calls).as_bytes()].concat();
        self.set_next_metadata("idempotency-key", &key);
    }

    /// Gives the next call one short metadata entry.
    pub(crate) fn set_next_metadata(&mut self, name: &str, value: &[u8]) {
        let length = |bytes: usize| [u8::try_from(bytes).expect("the entry is short")];
        self.metadata =
            [&[0][..], &length(name.len()), name.as_bytes(), &length(value.len()), value].concat();
    }

    /// Returns the response's message, or `None` if the call failed. All calls must use the same stream.
    pub async fn call<M: Message>(
        &mut self,
        stream: &mut Stream,
        method: &str,
        request: &M,
    ) -> Option<Vec<u8>> {
        let (literal, indexed) = match self.wants_hints {
            true => (ROUTED_FIELDS_LITERAL, ROUTED_FIELDS_INDEXED),
            false => (FIELDS_LITERAL, FIELDS_INDEXED),
        };
        let (setup, fields) = match self.calls {
            0 => {
                let window = frame(WINDOW_UPDATE, 0, 0, &WINDOW_BYTES.to_be_bytes());
                ([PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[]), window].concat(), literal)
            }
            1 => (frame(SETTINGS, ACK, 0, &[]), indexed),
            _ => (Vec::new(), indexed),
        };
        let id = 2 * self.calls + 1;
        self.calls += 1;
        let mut headers = BEFORE_PATH.to_vec();
        headers.push(u8::try_from(method.len()).expect("a method's name is short"));
        headers.extend_from_slice(method.as_bytes());
        headers.extend_from_slice(fields);
        headers.append(&mut self.metadata);
        let mut message = vec![0];
        message.extend(u32::try_from(request.encoded_len()).expect("a message is short").to_be_bytes());
        message.extend(request.encode_to_vec());
        let frames =
            [setup, frame(HEADERS, END_HEADERS, id, &headers), frame(DATA, END_STREAM, id, &message)];
        stream.write_all(&frames.concat()).await.ok()?;
        receive(stream, id).await
    }
}

/// Starts a call on a new connection, and withholds its message. Returns whether a reset follows the call's failure.
pub async fn is_reset_after_failure(runtime: &Runtime, stream: &mut Stream, method: &str) -> bool {
    let length = [u8::try_from(method.len()).expect("a method's name is short")];
    let headers = [BEFORE_PATH, &length[..], method.as_bytes(), FIELDS_LITERAL].concat();
    let frames = [PREFACE.to_vec(), frame(SETTINGS, 0, 0, &[]), frame(HEADERS, END_HEADERS, 1, &headers)];
    stream.write_all(&frames.concat()).await.expect("the connection is open");
    assert_eq!(receive(stream, 1).await, None);
    timeout(runtime, Duration::from_secs(1), receive(stream, 1)).await.is_ok()
}

async fn receive(stream: &mut Stream, id: u32) -> Option<Vec<u8>> {
    let mut response = Vec::new();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.ok()?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await.ok()?;
        let (kind, flags) = (head[3], head[4]);
        let is_ours = head[5..] == id.to_be_bytes();
        match kind {
            DATA if is_ours => response.extend_from_slice(&payload),
            // The trailers. If no message came before them, the call has failed.
            HEADERS if is_ours && flags & END_STREAM != 0 => return response.get(5..).map(<[u8]>::to_vec),
            RST_STREAM if is_ours => return None,
            GOAWAY => return None,
            _ => {}
        }
    }
}

fn frame(kind: u8, flags: u8, id: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame is short").to_be_bytes();
    [&length[1..], &[kind, flags], &id.to_be_bytes(), payload].concat()
}
