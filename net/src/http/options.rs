//! The limits of an HTTP connection, in one place.

use std::time::Duration;

use krita_proto::frame::BODY_BYTES_MAX;

/// How a core serves HTTP. Nodes run with the defaults.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Most bytes of one request's headers, including its target. With more, the answer is 431 (HTTP/1.1) or a reset
    /// stream.
    pub header_bytes_max: usize,
    /// Most header fields of one HTTP/1.1 request. (HTTP/2 counts 32 bytes for each field towards the size.)
    pub headers_max: usize,
    /// Most bytes of one request's body.
    pub body_bytes_max: usize,
    /// Time from the first byte of an HTTP/1.1 request to the end of its headers.
    pub header_timeout: Duration,
    /// More of a body must arrive within this time, plus one second for each
    /// [`FRAME_BYTES_PER_SECOND_MIN`](crate::connection::FRAME_BYTES_PER_SECOND_MIN) that it has brought so far.
    /// A body must not pause for longer than this either.
    pub body_timeout: Duration,
    /// Closes an HTTP/1.1 connection that has no request for this long.
    pub idle_timeout_http1: Duration,
    /// The same for HTTP/2 after its first request, whatever else it sends. This is longer because gRPC clients keep
    /// connections for their next call.
    pub idle_timeout_http2: Duration,
    /// Closes a connection if answers are waiting and the other side reads nothing for this long.
    pub stall_timeout: Duration,
    /// Most requests of one HTTP/2 connection that may run at the same time.
    pub streams_max: u32,
    /// Closes a connection that cancels this many requests before they are answered, not counting a few each second.
    pub resets_max: u32,
    /// While this many bytes of answers wait to be read by one connection, its further requests wait.
    pub outgoing_bytes_max: usize,
    /// How long requests under way may continue after a stop.
    pub shutdown_timeout: Duration,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self {
            header_bytes_max: 32 * 1024,
            headers_max: 100,
            body_bytes_max: BODY_BYTES_MAX + 1024,
            header_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(10),
            idle_timeout_http1: Duration::from_secs(75),
            idle_timeout_http2: Duration::from_secs(600),
            stall_timeout: Duration::from_secs(60),
            streams_max: 128,
            resets_max: 200,
            outgoing_bytes_max: 32 << 20,
            shutdown_timeout: Duration::from_secs(2),
        }
    }
}
