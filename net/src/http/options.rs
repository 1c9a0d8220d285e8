//! The limits of an HTTP connection, in one place.

use std::time::Duration;

use krita_proto::frame::BODY_BYTES_MAX;

/// How a core serves HTTP. Nodes run with the defaults, but may lower `stream_bytes_max`.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// Most bytes of one request's headers, including its target. A larger request gets status 431 (HTTP/1.1) or a
    /// stream reset.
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
    /// Closes a connection if responses are waiting and the other side reads nothing for this long. This and
    /// `outgoing_bytes_max` ignore HTTP/2 streams that [may pause](super::BodySender::allow_pauses).
    pub stall_timeout: Duration,
    /// Most open streams of one HTTP/2 connection. It exceeds a node's limit on the long polls of one token, so those
    /// cannot occupy all streams.
    pub streams_max: u32,
    /// How many streams of one connection are admitted without a reservation, and how many of its further requests
    /// are executed at the same time, not counting long polls.
    pub requests_max: u32,
    /// The memory for the further streams of all connections, including their uploads of moderate size.
    pub stream_bytes_max: usize,
    /// Closes a connection that cancels this many more requests, just after they have started, than it completes. Long
    /// polls, and a few requests each second, do not count.
    pub resets_max: u32,
    /// While this many bytes of responses wait to be read by one connection, its further requests wait.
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
            streams_max: 20_000,
            requests_max: 128,
            stream_bytes_max: 384 << 20,
            resets_max: 500,
            outgoing_bytes_max: 32 << 20,
            shutdown_timeout: Duration::from_secs(2),
        }
    }
}
