//! The connecting side: TCP, TLS if configured, and the hello.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use krita_proto::frame::{Flags, FrameError, FrameKind, FrameMessage, PROTOCOL_VERSION, RequestMessage};
use krita_proto::v1;
use krita_runtime::{Runtime, timeout};

use crate::connection::{Connection, ConnectionOptions, PeerFacts, ReceiveError, hello_reader};
use crate::outgoing::SendError;
use crate::tls::{self, TlsConfig, TlsError};
use crate::transport::{Prefixed, Transport};

/// The correlation id of the hello. The first request may use the next id.
const HELLO_CORRELATION: u64 = 1;

/// Where to connect to, and how.
#[derive(Clone)]
pub struct ConnectOptions {
    /// The address as `host:port`. A host name is resolved again for each connection attempt.
    pub address: String,
    /// The core that should serve the connection; `None` means any.
    pub core: Option<u16>,
    /// The TLS configuration, which verifies the peer and presents this node's certificate; `None` means plain text.
    pub tls: Option<TlsConfig>,
    /// Time limit for everything: resolving, connecting, handshake and hello.
    pub timeout: Duration,
    /// The limits of the connection.
    pub connection: ConnectionOptions,
}

/// Why connecting failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The connection attempt timed out.
    #[error("the connection attempt timed out")]
    Timeout,
    /// The address cannot be reached.
    #[error("cannot connect: {0}")]
    Io(io::Error),
    /// The TLS handshake failed, for example because the certificate is from another CA or the server has no TLS.
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The address has no host name that TLS could verify.
    #[error(transparent)]
    Name(#[from] TlsError),
    /// The connection ended before the hello was answered.
    #[error("no reply to the handshake: {0}")]
    Receive(#[from] ReceiveError),
    /// The hello could not be sent.
    #[error("cannot send the handshake: {0}")]
    Send(#[from] SendError),
    /// The other side answered with an error.
    #[error("refused: {}", .0.message)]
    Refused(Box<v1::Error>),
}

impl ConnectError {
    /// Whether one end does not accept the other, as opposed to a failure of the network.
    pub(crate) fn is_rejection(&self) -> bool {
        match self {
            Self::Name(_) | Self::Refused(_) => true,
            // This is the kind of every TLS error. The alert for a rejected client certificate follows the handshake.
            Self::Tls(error) | Self::Receive(ReceiveError::Io(error)) => {
                error.kind() == io::ErrorKind::InvalidData
            }
            Self::Timeout | Self::Io(_) | Self::Receive(_) | Self::Send(_) => false,
        }
    }
}

/// Connects and sends the hello, after filling in the protocol version and the requested core.
pub fn connect<'a>(
    runtime: &'a Runtime,
    options: &'a ConnectOptions,
    hello: v1::Hello,
) -> LocalBoxFuture<'a, Result<(Connection, v1::HelloReply), ConnectError>> {
    Box::pin(async move {
        let limit = options.timeout;
        timeout(runtime, limit, connect_unbounded(runtime, options, hello))
            .await
            .unwrap_or(Err(ConnectError::Timeout))
    })
}

async fn connect_unbounded(
    runtime: &Runtime,
    options: &ConnectOptions,
    mut hello: v1::Hello,
) -> Result<(Connection, v1::HelloReply), ConnectError> {
    let stream = runtime.connect(&options.address, options.timeout).await.map_err(ConnectError::Io)?;
    let transport = match &options.tls {
        None => Transport::Plain(stream),
        Some(tls) => {
            let name = tls::server_name(&options.address, options.core)?;
            let stream = Prefixed::new(Bytes::new(), stream);
            let session = tls.connector().connect(name, stream).await.map_err(ConnectError::Tls)?;
            Transport::Tls(Box::new(session.into()))
        }
    };
    // We opened this connection, so the peer's certificate has identified it, and it sends only responses.
    let facts = PeerFacts { is_node: true, connected_to_us: false };
    let mut connection = Connection::start(runtime, transport, hello_reader(), facts, &options.connection);
    hello.protocol_version = PROTOCOL_VERSION;
    hello.wanted_core_plus_one = options.core.map_or(0, |core| u32::from(core) + 1);
    let reply = call(&mut connection, &hello).await?;
    connection.raise_frame_limit();
    Ok((connection, reply))
}

/// Sends a request on a connection that carries nothing else yet, and waits for the reply.
pub(crate) async fn call<Q: RequestMessage>(
    connection: &mut Connection,
    request: &Q,
) -> Result<Q::Reply, ConnectError> {
    connection.sender().send(Flags::NONE, HELLO_CORRELATION, request)?;
    let frame = connection.receive().await?;
    if frame.kind == FrameKind::Error {
        let error = frame.decode().map_err(ReceiveError::Frame)?;
        return Err(ConnectError::Refused(Box::new(error)));
    }
    let reply = frame.decode().map_err(ReceiveError::Frame)?;
    if frame.correlation != HELLO_CORRELATION {
        let (expected, found) = (Q::Reply::KIND, frame.kind);
        let error = FrameError::UnexpectedKind { expected, found, correlation: frame.correlation };
        return Err(ReceiveError::Frame(error).into());
    }
    Ok(reply)
}
