//! The limits of an HTTP connection, in one place.

use std::time::Duration;

use krita_proto::frame::BODY_BYTES_MAX;

/// How a core serves HTTP. Nodes run with the defaults.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// The maximum size of one request's headers, including its target, in bytes. A larger request gets status 431
    /// (HTTP/1.1) or a stream reset.
    pub header_bytes_max: usize,
    /// The maximum number of header fields in one HTTP/1.1 request. HTTP/2 instead adds 32 bytes per field to the size
    /// of the headers.
    pub headers_max: usize,
    /// The maximum size of one request's body, in bytes.
    pub body_bytes_max: usize,
    /// The time limit from the first byte of an HTTP/1.1 request to the end of its headers.
    pub header_timeout: Duration,
    /// The time limit for a body. It grows by one second for each
    /// [`FRAME_BYTES_PER_SECOND_MIN`](crate::connection::FRAME_BYTES_PER_SECOND_MIN) bytes received so far. A body must
    /// also not pause for longer than this.
    pub body_timeout: Duration,
    /// Closes an HTTP/1.1 connection that has no request for this long.
    pub idle_timeout_http1: Duration,
    /// Closes an HTTP/2 connection that has served a request and then gets none for this long. Other frames, such as
    /// pings, do not reset the timer. This is longer than for HTTP/1.1, because gRPC clients keep connections for their
    /// next call.
    pub idle_timeout_http2: Duration,
    /// Closes a connection if responses are waiting and the client reads nothing for this long. HTTP/2 streams that
    /// [may pause](super::BodySender::allow_pauses) are exempt from this timeout and from `outgoing_bytes_max`.
    pub stall_timeout: Duration,
    /// The maximum number of open streams on one HTTP/2 connection. It exceeds a node's limit on long polls per token,
    /// so long polls cannot occupy all streams.
    pub streams_max: u32,
    /// How many streams of one connection are admitted without a reservation. It is also how many of the connection's
    /// extra streams may execute at the same time, not counting long polls.
    pub requests_max: u32,
    /// Closes a connection whose rapid resets outnumber its completed requests by this many. A rapid reset cancels a
    /// request just after it has started. Long polls, and a few resets per second, do not count.
    pub resets_max: u32,
    /// While one connection has this many bytes of unread responses, its new requests wait.
    pub outgoing_bytes_max: usize,
    /// How long requests in progress may continue after the shutdown begins.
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
            resets_max: 500,
            outgoing_bytes_max: 32 << 20,
            shutdown_timeout: Duration::from_secs(2),
        }
    }
}
