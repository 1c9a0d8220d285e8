//! A blocking TLS client of the native protocol, for tests that control a connection directly: they keep it idle, send
//! single requests, or never read from it. It uses the client library's protocol core.

#![allow(clippy::disallowed_methods, reason = "it connects to real processes")]

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use krita_proto::frame::ALPN;
use krita_proto::routing::CORE_DOMAIN;
use kritaclient::protocol::connection::{Connection, Event, Greeting};
use kritaclient::protocol::message::{Request, Response, ServerError};
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject;

use crate::process::Cluster;

/// The socket timeout, longer than any test request takes.
const RESPONSE_MAX: Duration = Duration::from_secs(30);

/// The address and credentials for connections to one node.
#[derive(Clone, Debug)]
pub struct Native {
    address: String,
    greeting: Greeting,
    tls: Arc<rustls::ClientConfig>,
}

/// A connection whose hello has been accepted.
pub struct NativeConnection {
    stream: rustls::StreamOwned<rustls::ClientConnection, TcpStream>,
    connection: Connection,
}

impl Native {
    /// Targets one node of a cluster, with the admin token.
    ///
    /// # Panics
    /// If the CA certificate cannot be read.
    pub fn of(cluster: &Cluster, node: u16) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        let authority =
            rustls_pki_types::CertificateDer::from_pem_file(cluster.certificates().join("ca.crt"));
        roots.add(authority.expect("the demo has made ca.crt")).expect("it is a certificate");
        let provider = Arc::new(krita_net::tls::crypto_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring knows TLS 1.3");
        let mut tls = builder.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let greeting = Greeting {
            cluster_name: cluster.cluster_name().to_owned(),
            token: cluster.token().to_owned(),
            core: None,
            client_name: "test".to_owned(),
            guarded: false,
        };
        Self { address: cluster.address(node), greeting, tls: Arc::new(tls) }
    }

    /// Connects and completes the hello exchange.
    ///
    /// # Errors
    /// If the connection fails, or the node rejects the hello.
    pub fn open(&self) -> io::Result<NativeConnection> {
        let socket = TcpStream::connect(&self.address)?;
        socket.set_read_timeout(Some(RESPONSE_MAX))?;
        socket.set_write_timeout(Some(RESPONSE_MAX))?;
        socket.set_nodelay(true)?;
        let name = ServerName::try_from(format!("any.{CORE_DOMAIN}")).expect("a fixed domain is a name");
        let session = rustls::ClientConnection::new(self.tls.clone(), name).map_err(io::Error::other)?;
        let stream = rustls::StreamOwned::new(session, socket);
        let mut held = NativeConnection { stream, connection: Connection::new(&self.greeting) };
        held.write()?;
        match held.next_event()? {
            Event::Ready(_) => Ok(held),
            event @ Event::Answer { .. } => Err(io::Error::other(format!("before the hello: {event:?}"))),
        }
    }
}

impl NativeConnection {
    /// Sends a request and reads its response.
    ///
    /// # Errors
    /// If the connection is closed, or the response is an error.
    pub fn ask(&mut self, request: &Request) -> io::Result<Response> {
        self.send(request)?;
        self.receive()?.map_err(|error| io::Error::other(format!("{error:?}")))
    }

    /// Sends a request without reading its response.
    ///
    /// # Errors
    /// If the connection is closed, or accepts no more requests.
    pub fn send(&mut self, request: &Request) -> io::Result<()> {
        self.connection.send(request, None).map_err(io::Error::other)?;
        self.write()
    }

    /// Reads the next response, which may be a server error.
    ///
    /// # Errors
    /// If the connection closes first.
    pub fn receive(&mut self) -> io::Result<Result<Response, ServerError>> {
        match self.next_event()? {
            Event::Answer { answer, .. } => Ok(answer),
            Event::Ready(_) => Err(io::Error::other("a second hello")),
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let outgoing = self.connection.outgoing();
        self.stream.write_all(outgoing)?;
        outgoing.clear();
        self.stream.flush()
    }

    fn next_event(&mut self) -> io::Result<Event> {
        loop {
            if let Some(event) = self.connection.next_event().map_err(io::Error::other)? {
                return Ok(event);
            }
            match self.stream.read(self.connection.space())? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => self.connection.received(bytes),
            }
        }
    }
}
