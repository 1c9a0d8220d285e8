//! Accepts a socket: reads up to its hello, hands it to the requested core, or rejects it.
//!
//! One port serves all protocols, so the first bytes decide. With TLS, the requested core is read from the server name
//! in the ClientHello *before* the handshake: a TLS session cannot move to another core, but a socket and the bytes
//! read from it can. Inside TLS, ALPN names the protocol. Without TLS, the hello itself names the core (HTTP does not
//! ask for one). A refusal is sent in the protocol that the other side speaks: an `Error` frame, an HTTP answer, or a
//! TLS alert.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_rustls::TlsStream;
use futures_util::future::LocalBoxFuture;
use futures_util::io::{AsyncRead, AsyncReadExt};
use krita_proto::error::ErrorCode;
use krita_proto::frame::{self, Flags, FrameError, FrameReader, HELLO_BODY_BYTES_MAX, PROTOCOL_VERSION};
use krita_proto::routing::core_of_server_name;
use krita_proto::v1;
use krita_runtime::{CoreId, Instant, Runtime, Stream, TaskClass, timeout};

use crate::connection::{Connection, ConnectionOptions, PeerFacts, ReceiveError, hello_reader};
use crate::http::{HttpConnection, HttpVersion};
use crate::tls::{self, TlsConfig};
use crate::transport::{Prefixed, Transport, linger, send_and_close};

/// The most bytes to read before the protocol is known.
const PEEK_BYTES_MAX: usize = HELLO_BODY_BYTES_MAX + frame::HEADER_BYTES;

/// The longest wait for the CPU before a TLS handshake. In a storm, every handshake waits this long, so it must be
/// well below the clients' connect timeout of 2 s.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(1);

/// How a core accepts connections.
#[derive(Clone)]
pub struct AcceptOptions {
    /// Encrypts connections; `None` means plain text.
    pub tls: Option<TlsConfig>,
    /// This core.
    pub core: CoreId,
    /// The node's number of cores. If a peer requests a core that does not exist, this core serves the connection.
    pub cores: u16,
    /// The time limit from the first byte read to the end of the hello.
    pub hello_timeout: Duration,
    /// The limits of the connection.
    pub connection: ConnectionOptions,
}

impl AcceptOptions {
    /// Returns the default limits, with a hello timeout of five seconds.
    pub fn new(tls: Option<TlsConfig>, core: CoreId, cores: u16) -> Self {
        let connection = ConnectionOptions {
            idle_timeout: Some(Duration::from_secs(600)),
            ..ConnectionOptions::default()
        };
        Self { tls, core, cores, hello_timeout: Duration::from_secs(5), connection }
    }
}

/// The result of accepting a socket.
pub enum Accepted {
    /// The connection uses the native protocol, and this core serves it.
    Here(Box<Incoming>),
    /// The connection uses HTTP, and this core serves it.
    Http(Box<HttpConnection>),
    /// The peer requests another core. Detach the stream, send it to that core with the received bytes, and accept it
    /// there.
    Elsewhere {
        /// The requested core, which exists and is not this one.
        core: CoreId,
        /// The socket.
        stream: Stream,
        /// The bytes already read from it.
        received: Bytes,
    },
}

/// A connection whose hello must still be answered, with [`Connection::accept`] or [`Connection::refuse`].
pub struct Incoming {
    /// The connection.
    pub connection: Connection,
    /// The peer's hello. Its token and cluster name have not been checked yet.
    pub hello: v1::Hello,
    /// The correlation id of the hello.
    pub correlation: u64,
}

/// A socket was refused. The peer has been notified, and the socket is closed.
#[derive(Debug, thiserror::Error)]
#[error("connection from {} refused: {failure}", .peer.map_or("unknown".to_owned(), |peer| peer.to_string()))]
pub struct AcceptError {
    /// The other side's address, for the log.
    pub peer: Option<SocketAddr>,
    /// The reason.
    pub failure: AcceptFailure,
}

/// Why a socket was refused.
#[derive(Debug, thiserror::Error)]
pub enum AcceptFailure {
    /// The hello did not arrive in time.
    #[error("timed out waiting for the handshake")]
    Timeout,
    /// The peer closed the connection before its hello was complete.
    #[error("closed during the handshake")]
    Closed,
    /// The socket failed.
    #[error("reading failed: {0}")]
    Io(#[from] io::Error),
    /// The peer sent the native protocol in plain text to a port that requires TLS.
    #[error("unencrypted native protocol on a port that requires TLS; give the client the CA certificate")]
    PlainText,
    /// The peer sent TLS to a port that serves plain text.
    #[error("TLS on a port that has TLS disabled (insecure: true); connect without TLS")]
    Encrypted,
    /// The peer sent HTTP in plain text to a port that requires TLS.
    #[error(
        "plain HTTP on a port that requires TLS; use https:// (for a Kubernetes probe, set httpGet.scheme: HTTPS)"
    )]
    Http,
    /// The client offers only TLS 1.2 or older.
    #[error(
        "the client does not offer TLS 1.3, which this port requires; enable it in the client (for nginx, set \
         proxy_ssl_protocols TLSv1.3 or grpc_ssl_protocols TLSv1.3)"
    )]
    TlsVersion,
    /// The first bytes match none of this port's protocols.
    #[error("unrecognized protocol: expected TLS, HTTP or the native protocol")]
    Garbage,
    /// The TLS handshake failed, for example because of an untrusted certificate or no common cipher suite.
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The first frame is not a valid hello.
    #[error("invalid handshake: {0}")]
    Hello(#[source] ReceiveError),
    /// The peer uses an unsupported version of the native protocol.
    #[error("native protocol version {0} is not supported")]
    Version(u32),
    /// The peer claims to be a node, but has not presented a node certificate.
    #[error("a node must present a node certificate")]
    NotANode,
    /// New connections arrive faster than the core can do their TLS handshakes.
    #[error("too many TLS handshakes are waiting; reuse connections")]
    Overloaded,
}

impl AcceptFailure {
    /// Classifies the error of a TLS handshake.
    fn of_handshake(error: io::Error) -> Self {
        use rustls::PeerIncompatible as Incompatible;
        match error.get_ref().and_then(|source| source.downcast_ref()) {
            Some(rustls::Error::PeerIncompatible(
                Incompatible::SupportedVersionsExtensionRequired
                | Incompatible::Tls12NotOffered
                | Incompatible::Tls12NotOfferedOrEnabled
                // TLS 1.0 and 1.1 lack the `signature_algorithms` extension, so this error also indicates an old
                // version.
                | Incompatible::SignatureAlgorithmsExtensionRequired,
            )) => Self::TlsVersion,
            _ => Self::Tls(error),
        }
    }

    /// The cause as a metric label.
    pub fn cause(&self) -> &'static str {
        match self {
            Self::Timeout | Self::Closed | Self::Io(_) => "incomplete",
            Self::PlainText => "plain_native",
            Self::Http => "plain_http",
            Self::Encrypted => "unexpected_tls",
            Self::TlsVersion => "tls_version",
            Self::Tls(_) => "tls_handshake",
            Self::Garbage | Self::Hello(_) | Self::Version(_) => "protocol",
            Self::NotANode => "node_certificate",
            Self::Overloaded => "overloaded",
        }
    }

    /// Whether this looks like a load balancer's health check: the peer connected, perhaps completed the TLS handshake,
    /// and left without sending a request.
    pub fn is_health_probe(&self) -> bool {
        let is_gone = |error: &io::Error| {
            use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
            matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof)
        };
        match self {
            Self::Closed | Self::Timeout => true,
            Self::Io(error) | Self::Tls(error) | Self::Hello(ReceiveError::Io(error)) => is_gone(error),
            Self::PlainText
            | Self::Encrypted
            | Self::Http
            | Self::TlsVersion
            | Self::Garbage
            | Self::Hello(_)
            | Self::Version(_)
            | Self::NotANode
            | Self::Overloaded => false,
        }
    }
}

/// The protocol that a connection's first bytes indicate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstBytes {
    /// There are too few bytes to identify the protocol.
    Undecided,
    /// A TLS handshake record.
    Tls,
    /// A native frame of a size that a hello may have.
    Native,
    /// An HTTP/1.1 request.
    Http1,
    /// HTTP/2's preface.
    Http2,
    /// The bytes match none of this port's protocols.
    Garbage,
}

/// Identifies the peer's protocol from its first bytes. The protocols cannot be confused: a native hello is short, so
/// the third and fourth bytes of its length are 0 or nearly 0, where TLS has its version and HTTP has letters.
pub fn classify(bytes: &[u8]) -> FirstBytes {
    const METHODS: [&[u8]; 9] =
        [b"GET ", b"POST ", b"PUT ", b"HEAD ", b"DELETE ", b"OPTIONS ", b"PATCH ", b"CONNECT ", b"TRACE "];
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";
    if let [0x16, 0x03, 1..=4, ..] = bytes {
        return FirstBytes::Tls;
    }
    if METHODS.iter().any(|method| bytes.starts_with(method)) {
        return FirstBytes::Http1;
    }
    if bytes.starts_with(PREFACE) {
        return FirstBytes::Http2;
    }
    let Some(length) = bytes.first_chunk().map(|length| u32::from_le_bytes(*length) as usize) else {
        return FirstBytes::Undecided;
    };
    if (frame::HEADER_BYTES - 4..=PEEK_BYTES_MAX - 4).contains(&length) {
        return match bytes.get(6..8) {
            Some([0, 0]) => FirstBytes::Native,
            Some(_) => FirstBytes::Garbage,
            None => FirstBytes::Undecided,
        };
    }
    if PREFACE.starts_with(bytes) || METHODS.iter().any(|method| method.starts_with(bytes)) {
        return FirstBytes::Undecided;
    }
    FirstBytes::Garbage
}

/// Reads a socket up to its hello. `received` holds the bytes that another core has already read from it, and is empty
/// for a new socket.
///
/// Ends within the hello's timeout, plus about two seconds to send a refusal. Memory is limited by the size of a hello.
/// Run this in its own task, so that a silent socket delays no other.
pub fn accept<'a>(
    runtime: &'a Runtime,
    mut stream: Stream,
    received: Bytes,
    options: &'a AcceptOptions,
) -> LocalBoxFuture<'a, Result<Accepted, AcceptError>> {
    Box::pin(async move {
        let peer = stream.peer_address();
        let error = |failure| AcceptError { peer, failure };
        let deadline = runtime.now() + options.hello_timeout;
        let mut received = BytesMut::from(received);
        let peek = peek(&mut stream, &mut received, options.tls.is_some());
        let peeked = within(runtime, deadline, peek).await.map_err(error)?;
        let (requested, protocol) = match peeked {
            Peeked::Wants(core, protocol) => (core, protocol),
            Peeked::Refuse(failure, response) => {
                send_and_close(runtime, stream, &response).await;
                return Err(error(failure));
            }
        };
        if let Some(core) = requested
            && core != options.core
            && core.0 < options.cores
        {
            return Ok(Accepted::Elsewhere { core, stream, received: received.freeze() });
        }
        let incoming = match (&options.tls, protocol) {
            (Some(tls), _) => {
                await_handshake_turn(runtime).await.map_err(error)?;
                let session = async {
                    let acceptor = tls.acceptor(&received);
                    Ok(acceptor.accept(Prefixed::new(received.freeze(), stream)).into_fallible().await)
                };
                match within(runtime, deadline, session).await.map_err(error)? {
                    Ok(session) => {
                        let Encrypted { session, received, protocol } =
                            within(runtime, deadline, detect_inner_protocol(session.into()))
                                .await
                                .map_err(error)?;
                        match protocol {
                            Protocol::Native => native_encrypted(runtime, session, &received, options),
                            Protocol::Http(version) => {
                                let transport = Transport::Tls(Box::new(session));
                                return Ok(http(transport, received, version));
                            }
                        }
                    }
                    Err((source, mut stream)) => {
                        // The TLS alert has been sent. Linger, so that a TCP reset does not discard it before the peer
                        // reads it.
                        linger(runtime, |context, scratch| Pin::new(&mut stream).poll_read(context, scratch))
                            .await;
                        return Err(error(AcceptFailure::of_handshake(source)));
                    }
                }
            }
            (None, Protocol::Http(version)) => {
                return Ok(http(Transport::Plain(stream), received.freeze(), version));
            }
            (None, Protocol::Native) => {
                let mut reader = hello_reader();
                reader.feed(&received);
                let transport = Transport::Plain(stream);
                // This is provisional: whether the peer is a node is decided when its hello arrives.
                let facts = PeerFacts { is_node: true, connected_to_us: true };
                Connection::start(runtime, transport, reader, facts, &options.connection)
            }
        };
        let incoming = take_hello(runtime, incoming, deadline, options.tls.is_some()).await.map_err(error)?;
        Ok(Accepted::Here(Box::new(incoming)))
    })
}

/// Returns in a turn of [`TaskClass::Handshake`], in which the caller does the key exchange and the signature. The rest
/// of the handshake is cheap, and does not queue behind other handshakes again.
async fn await_handshake_turn(runtime: &Runtime) -> Result<(), AcceptFailure> {
    let deadline = runtime.now() + HANDSHAKE_WAIT_MAX;
    let class = runtime.class();
    runtime.set_class(TaskClass::Handshake);
    runtime.pause().await;
    runtime.set_class(class);
    if runtime.now() < deadline { Ok(()) } else { Err(AcceptFailure::Overloaded) }
}

fn http(transport: Transport, received: Bytes, version: HttpVersion) -> Accepted {
    Accepted::Http(Box::new(HttpConnection { transport, received, version, is_surplus: false }))
}

/// The protocol, which may be inside TLS.
#[derive(Clone, Copy)]
enum Protocol {
    Native,
    Http(HttpVersion),
}

/// The decision after the first bytes.
enum Peeked {
    /// A supported protocol, and the requested core, if any. The protocol inside TLS is known only later.
    Wants(Option<CoreId>, Protocol),
    /// The connection is refused. The bytes are the response to send.
    Refuse(AcceptFailure, Vec<u8>),
}

/// Reads until the protocol and the requested core are known. All bytes stay in `received`.
async fn peek(stream: &mut Stream, received: &mut BytesMut, with_tls: bool) -> Result<Peeked, AcceptFailure> {
    let mut scratch = [0; 4096];
    let mut client_hello = ClientHello::default();
    loop {
        let peeked = match (classify(received), with_tls) {
            (FirstBytes::Undecided, _) => None,
            (FirstBytes::Tls, true) => client_hello.peek(received),
            (FirstBytes::Native, false) => peek_hello(received),
            (FirstBytes::Tls, false) => {
                // A fatal handshake_failure alert.
                Some(Peeked::Refuse(AcceptFailure::Encrypted, vec![0x15, 3, 3, 0, 2, 2, 40]))
            }
            (FirstBytes::Native, true) => {
                Some(Peeked::Refuse(AcceptFailure::PlainText, error_frame("this port requires TLS")))
            }
            (FirstBytes::Http1, false) => Some(Peeked::Wants(None, Protocol::Http(HttpVersion::One))),
            (FirstBytes::Http2, false) => Some(Peeked::Wants(None, Protocol::Http(HttpVersion::Two))),
            (FirstBytes::Http1 | FirstBytes::Http2, true) => {
                Some(Peeked::Refuse(AcceptFailure::Http, http_refusal()))
            }
            (FirstBytes::Garbage, _) => Some(Peeked::Refuse(AcceptFailure::Garbage, Vec::new())),
        };
        if let Some(peeked) = peeked {
            return Ok(peeked);
        }
        if received.len() >= PEEK_BYTES_MAX {
            return Ok(Peeked::Refuse(AcceptFailure::Garbage, Vec::new()));
        }
        let read = stream.read(&mut scratch).await?;
        if read == 0 {
            return Err(AcceptFailure::Closed);
        }
        received.extend_from_slice(&scratch[..read]);
    }
}

/// Returns the requested core once a plain-text hello is complete. An invalid hello is reported later, by the
/// connection.
fn peek_hello(received: &[u8]) -> Option<Peeked> {
    let mut reader = FrameReader::of_bytes(HELLO_BODY_BYTES_MAX, received);
    let requested = match reader.next_frame() {
        Ok(None) => return None,
        Ok(Some(frame)) => frame.decode::<v1::Hello>().ok().and_then(|hello| {
            let core = hello.wanted_core_plus_one.checked_sub(1)?;
            u16::try_from(core).ok().map(CoreId)
        }),
        Err(_) => None,
    };
    Some(Peeked::Wants(requested, Protocol::Native))
}

/// Reads a ClientHello from the received bytes.
#[derive(Default)]
struct ClientHello {
    acceptor: rustls::server::Acceptor,
    taken: usize,
}

impl ClientHello {
    /// Returns the core that the server name requests, once the ClientHello is complete.
    fn peek(&mut self, received: &[u8]) -> Option<Peeked> {
        let mut rest = &received[self.taken..];
        while !rest.is_empty() {
            if let Err(source) = self.acceptor.read_tls(&mut rest) {
                return Some(Peeked::Refuse(AcceptFailure::Tls(source), Vec::new()));
            }
            self.taken = received.len() - rest.len();
            match self.acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let requested = hello.server_name().and_then(core_of_server_name).map(CoreId);
                    return Some(Peeked::Wants(requested, Protocol::Native));
                }
                Err((error, mut alert)) => {
                    let mut response = Vec::new();
                    // Writing to a vector does not fail.
                    let _ = alert.write_all(&mut response);
                    if response.is_empty() {
                        // A fatal decode_error alert.
                        response = vec![0x15, 3, 3, 0, 2, 2, 50];
                    }
                    return Some(Peeked::Refuse(
                        AcceptFailure::of_handshake(io::Error::other(error)),
                        response,
                    ));
                }
            }
        }
        None
    }
}

/// A TLS session, the bytes read from it, and its protocol.
struct Encrypted {
    session: TlsStream<Prefixed>,
    received: Bytes,
    protocol: Protocol,
}

/// Detects the protocol inside TLS, from ALPN or else from the first bytes.
async fn detect_inner_protocol(mut session: TlsStream<Prefixed>) -> Result<Encrypted, AcceptFailure> {
    let agreed = match session.get_ref().1.alpn_protocol() {
        None => None,
        Some(tls::ALPN_HTTP1) => Some(Protocol::Http(HttpVersion::One)),
        Some(tls::ALPN_HTTP2) => Some(Protocol::Http(HttpVersion::Two)),
        // The handshake can only agree on a protocol that the configuration lists.
        Some(_) => Some(Protocol::Native),
    };
    if let Some(protocol) = agreed {
        return Ok(Encrypted { session, received: Bytes::new(), protocol });
    }
    let mut received = BytesMut::new();
    let mut scratch = [0; 4096];
    let protocol = loop {
        match classify(&received) {
            FirstBytes::Undecided => {}
            FirstBytes::Native => break Protocol::Native,
            FirstBytes::Http1 => break Protocol::Http(HttpVersion::One),
            FirstBytes::Http2 => break Protocol::Http(HttpVersion::Two),
            FirstBytes::Tls | FirstBytes::Garbage => return Err(AcceptFailure::Garbage),
        }
        let read = session.read(&mut scratch).await?;
        if read == 0 {
            return Err(AcceptFailure::Closed);
        }
        received.extend_from_slice(&scratch[..read]);
    };
    Ok(Encrypted { session, received: received.freeze(), protocol })
}

fn native_encrypted(
    runtime: &Runtime,
    session: TlsStream<Prefixed>,
    received: &[u8],
    options: &AcceptOptions,
) -> Connection {
    let facts = PeerFacts { is_node: tls::peer_is_node(&session), connected_to_us: true };
    let mut reader = hello_reader();
    reader.feed(received);
    let transport = Transport::Tls(Box::new(session));
    Connection::start(runtime, transport, reader, facts, &options.connection)
}

/// Waits for the hello, and checks everything that does not depend on the cluster.
async fn take_hello(
    runtime: &Runtime,
    mut connection: Connection,
    deadline: Instant,
    with_tls: bool,
) -> Result<Incoming, AcceptFailure> {
    let receive = async { connection.receive().await.map_err(AcceptFailure::Hello) };
    let frame = match within(runtime, deadline, receive).await {
        Ok(frame) => frame,
        Err(AcceptFailure::Hello(ReceiveError::Closed)) => return Err(AcceptFailure::Closed),
        Err(failure) => {
            connection.finish("invalid handshake").await;
            return Err(failure);
        }
    };
    let correlation = frame.correlation;
    let hello: v1::Hello = match frame.decode() {
        Ok(hello) => hello,
        Err(error) => return Err(refuse_hello(connection, error).await),
    };
    if hello.protocol_version != PROTOCOL_VERSION {
        let message = format!("unsupported protocol version: this node supports version {PROTOCOL_VERSION}");
        connection.refuse(&refusal(ErrorCode::WrongCluster, message)).await;
        return Err(AcceptFailure::Version(hello.protocol_version));
    }
    let claims_to_be_node = hello.node.is_some();
    if claims_to_be_node && with_tls && !connection.peer_is_node() {
        let message = AcceptFailure::NotANode.to_string();
        connection.refuse(&refusal(ErrorCode::PermissionDenied, message)).await;
        return Err(AcceptFailure::NotANode);
    }
    // A node certificate alone does not identify the peer as a node, because commands that run on a node's host may use
    // that certificate too.
    connection.set_peer_is_node(claims_to_be_node);
    Ok(Incoming { connection, hello, correlation })
}

async fn refuse_hello(connection: Connection, error: FrameError) -> AcceptFailure {
    connection.refuse(&refusal(ErrorCode::InvalidArgument, error.to_string())).await;
    AcceptFailure::Hello(error.into())
}

async fn within<T>(
    runtime: &Runtime,
    deadline: Instant,
    future: impl Future<Output = Result<T, AcceptFailure>>,
) -> Result<T, AcceptFailure> {
    let limit = deadline.since(runtime.now());
    timeout(runtime, limit, future).await.unwrap_or(Err(AcceptFailure::Timeout))
}

fn refusal(code: ErrorCode, message: String) -> v1::Error {
    v1::Error { code: code as u32, message, ..Default::default() }
}

fn error_frame(message: &str) -> Vec<u8> {
    let mut response = BytesMut::new();
    let error = refusal(ErrorCode::InvalidArgument, message.to_owned());
    frame::encode(&mut response, Flags::NONE, 0, &error).expect("a short message fits a frame");
    response.to_vec()
}

fn http_refusal() -> Vec<u8> {
    let text = "this port requires TLS\n";
    format!(
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}",
        text.len()
    )
    .into_bytes()
}
