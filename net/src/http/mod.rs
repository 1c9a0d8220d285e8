//! HTTP/1.1 and HTTP/2 on the node's one port: connections become requests, which an [`HttpService`] answers.
//!
//! This module knows nothing about keys, shards or tokens: the node provides the service and authorizes requests. The
//! module bounds what any peer can use: the size, number and time of headers; the size, time and memory of bodies; the
//! streams of one connection; frames that are free for the sender (resets, pings, settings, continuations); and unread
//! responses.
//!
//! `server` runs hyper, which implements the protocols; `stream` connects it with our streams; `monitor` enforces the
//! time limits of one connection, and `multiplex` bounds its HTTP/2 streams; `body` has the two kinds of body,
//! `options` the limits. `cork` combines the writes of HTTP/2, `frames` follows its frames, and `pushback` slows the
//! clients of a busy core.

mod body;
mod cork;
mod frames;
mod monitor;
mod multiplex;
mod options;
mod pushback;
mod server;
mod stream;

use std::future::Future;
use std::net::SocketAddr;

pub use self::body::{BodyError, BodySender, IncomingBody, MemoryOwner, OutgoingBody, ReaderGone};
pub use self::options::HttpOptions;
pub use self::server::HttpServer;
use bytes::Bytes;

use crate::transport::Transport;

pub use ::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header,
};

/// Answers HTTP requests. Each core has one service, which handles many requests concurrently.
///
/// A call's future is dropped early if the client disconnects or cancels. Writes that were already passed to a shard
/// continue.
pub trait HttpService: 'static {
    /// Answers one request. The service need not read the body: an unread body is either refused, or read and discarded
    /// within limits.
    fn call(&self, request: Request<IncomingBody>) -> impl Future<Output = Response<OutgoingBody>> + 'static;

    /// Whether this [`MemoryOwner`] must send fewer requests at a time. It is asked for each response, and for each
    /// request whose client [queues its calls](Self::client_queues_calls).
    fn pushes_back(&self, owner: u64, backlog: Backlog) -> bool;

    /// Whether pushback applies to a request. It does not to one that probes the node, or keeps earlier work alive.
    fn is_new_work(&self, request: &Request<IncomingBody>) -> bool;

    /// Whether the client of an HTTP/2 request is known to queue its calls if the limit on streams falls.
    fn client_queues_calls(&self, headers: &HeaderMap) -> bool;

    /// The [`MemoryOwner`] whose limit the new work of any other client must wait for. `None`: it must not be delayed.
    /// It is asked only while the service [pushes back](Self::pushes_back) on some owner.
    fn owner_to_delay(&self, request: &Request<IncomingBody>) -> Option<u64>;

    /// Whether an HTTP/2 request is a long poll: it is idle most of the time, and the client normally ends it by
    /// cancelling it. The service must limit the number of such requests itself.
    fn is_long_poll(&self, method: &Method, path: &str) -> bool;

    /// The response to a request that is not executed because the core has too many open streams. It must be small.
    fn too_many_streams(&self, uri: &Uri, headers: &HeaderMap) -> Response<OutgoingBody>;

    /// Returns the response to send instead of `dropped`, which does not fit into the memory budget. The replacement
    /// must be small. It tells the client that it may retry, unless `dropped` is marked [`Done`].
    fn overloaded(&self, dropped: &Response<OutgoingBody>) -> Response<OutgoingBody>;
}

/// What waits on a connection, where its service cannot see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Backlog {
    /// No request waits long.
    Short,
    /// Requests wait long for the connection's limit on requests in execution.
    Long,
}

/// A response extension, which marks that the request may have had an effect.
#[derive(Clone, Copy, Debug)]
pub struct Done;

/// The HTTP version of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HttpVersion {
    /// HTTP/1.1, and 1.0.
    One,
    /// HTTP/2.
    Two,
}

/// A connection that speaks HTTP, to be passed to [`HttpServer::serve`].
pub struct HttpConnection {
    pub(crate) transport: Transport,
    /// The bytes already read from it.
    pub(crate) received: Bytes,
    /// The version that the client has chosen.
    pub version: HttpVersion,
    /// Set by the listener if this connection exceeds the limit on connections. The service receives the flag with each
    /// request.
    pub is_surplus: bool,
}

/// Why a connection did not end normally.
#[derive(Debug, thiserror::Error)]
pub enum HttpEnd {
    /// The peer violated the HTTP protocol, or the stream failed.
    #[error("HTTP protocol error: {0}")]
    Protocol(#[source] hyper::Error),
    /// A response could not be sent.
    #[error("cannot write to the connection: {0}")]
    Write(#[source] std::io::Error),
    /// The headers of a request were not complete in time.
    #[error("timed out waiting for the request headers")]
    SlowHeaders,
    /// The connection was idle for too long.
    #[error("idle for too long")]
    Idle,
    /// The client did not read its responses in time.
    #[error("timed out waiting for the client to read its responses")]
    Stalled,
    /// The peer sent too many frames without making progress.
    #[error("too many HTTP/2 control frames without progress on any request")]
    Chatter,
    /// Too many streams ended before their requests or responses were complete.
    #[error("too many streams had to be reset")]
    OwnResets,
    /// Too many requests were cancelled before they were answered.
    #[error("too many requests were cancelled before they were answered")]
    Resets,
    /// The node is shutting down, and the connection did not finish its work in time.
    #[error("the node is stopping")]
    Closing,
}

/// Where a request came from. See [`IncomingBody::peer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HttpPeer {
    /// The other side's address, if known.
    pub address: Option<SocketAddr>,
    /// Whether the request arrived over TLS.
    pub is_encrypted: bool,
    /// Whether the request's connection exceeds the connection limit; see [`HttpConnection::is_surplus`].
    pub is_surplus: bool,
}
