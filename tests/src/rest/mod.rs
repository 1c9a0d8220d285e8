//! A small HTTP/1.1 client over TLS for tests. It can send malformed requests that a library would reject.

#![allow(clippy::disallowed_methods, reason = "it connects to real processes")]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;

use crate::process::{Cluster, Stopwatch, wait_until};

/// The socket timeout, longer than any test request takes.
const RESPONSE_MAX: Duration = Duration::from_secs(30);

/// How long to retry. A shard that has a quorum elects a leader within this time.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// How long a deposed leader waits to learn a write's outcome from its successor. Reporting an unknown outcome sooner
/// is a bug.
const SETTLED_WITHIN: Duration = Duration::from_millis(500);

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// Its status.
    pub status: u16,
    /// The headers in their original order, with names in lower case.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Response {
    /// A header's value.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The body as JSON.
    ///
    /// # Panics
    /// If the body is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Asserts that the response has this status.
    ///
    /// # Panics
    /// If the status differs.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{:?} {}", self.headers, String::from_utf8_lossy(&self.body));
        self
    }

    /// Returns the version in the `ETag` header.
    ///
    /// # Panics
    /// If there is none.
    #[track_caller]
    pub fn version(&self) -> u64 {
        let tag = self.header("etag").expect("an entity tag");
        tag.trim_matches('"').parse().expect("a version")
    }
}

/// The port and credentials for requests to one node.
#[derive(Clone, Debug)]
pub struct Rest {
    port: u16,
    token: String,
    tls: Arc<rustls::ClientConfig>,
}

impl Rest {
    /// Targets one node of a cluster, with the admin token.
    ///
    /// # Panics
    /// If the CA certificate cannot be read.
    pub fn of(cluster: &Cluster, node: u16) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        let authorities = CertificateDer::pem_file_iter(cluster.certificates().join("ca.crt"));
        for authority in authorities.expect("the demo has made ca.crt") {
            roots.add(authority.expect("it is PEM")).expect("it is a certificate");
        }
        let provider = Arc::new(krita_net::tls::crypto_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring knows TLS 1.3");
        let mut tls = builder.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Self { port: cluster.port(node), token: cluster.token().to_owned(), tls: Arc::new(tls) }
    }

    /// Returns a copy with another token. An empty token is not sent.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    /// The node's port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The token that is sent; empty = none.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// A TLS configuration that trusts the cluster's CA and negotiates `protocol`.
    pub fn tls_for(&self, protocol: &[u8]) -> Arc<rustls::ClientConfig> {
        let mut tls = rustls::ClientConfig::clone(&self.tls);
        tls.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(tls)
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn connect(&self) -> io::Result<Connection> {
        let socket = TcpStream::connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(RESPONSE_MAX))?;
        socket.set_write_timeout(Some(RESPONSE_MAX))?;
        socket.set_nodelay(true)?;
        let name = ServerName::try_from("127.0.0.1").expect("an address is a name");
        let session = rustls::ClientConnection::new(self.tls.clone(), name).map_err(io::Error::other)?;
        let stream = BufReader::new(rustls::StreamOwned::new(session, socket));
        Ok(Connection { stream, token: self.token.clone() })
    }

    /// Sends one request on a new connection, and retries transient errors where that is safe.
    ///
    /// # Panics
    /// If no response arrives.
    #[track_caller]
    pub fn call(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
        with_retries(method, headers, || self.connect_to_busy_node()?.call(method, target, headers, body))
    }

    /// Completes the TLS handshake, and repeats it if the node sheds it.
    fn connect_to_busy_node(&self) -> io::Result<Connection> {
        let attempt = || {
            let mut connection = self.connect()?;
            let stream = connection.stream.get_mut();
            stream.conn.complete_io(&mut stream.sock)?;
            Ok(connection)
        };
        let is_shed = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
        };
        wait_until("a handshake", RETRY_MAX, || Some(attempt()).filter(|it| !it.as_ref().is_err_and(is_shed)))
            .unwrap_or_else(|_| attempt())
    }

    /// Sends a `GET` request.
    ///
    /// # Panics
    /// If no response arrives.
    #[track_caller]
    pub fn get(&self, target: &str) -> Response {
        self.call("GET", target, &[], b"")
    }

    /// Sends a `PUT` request with this body.
    ///
    /// # Panics
    /// If no response arrives.
    #[track_caller]
    pub fn put(&self, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
        self.call("PUT", target, headers, body)
    }
}

/// Retries after the errors that a leader change or a busy machine causes. `OVERLOADED` and a 503 with `Retry-After`
/// mean that nothing was applied, so the request is always retried. After an unknown outcome, only these are retried:
/// requests with an ID, and unconditional requests other than POST.
#[track_caller]
fn with_retries(
    method: &str,
    headers: &[(&str, &str)],
    mut call: impl FnMut() -> io::Result<Response>,
) -> Response {
    let is_repeatable = method != "POST" && headers.iter().all(|(name, _)| !name.starts_with("If-"))
        || headers.iter().any(|(name, _)| *name == "Krita-Request-Id");
    let mut last = None;
    let settled = wait_until("a final response", RETRY_MAX, || {
        let watch = Stopwatch::start();
        let response = call().unwrap_or_else(|error| panic!("{method}: {error}"));
        let is_transient = match response.status {
            429 => String::from_utf8_lossy(&response.body).contains(r#""OVERLOADED""#),
            503 => response.header("retry-after").is_some(),
            520 => is_repeatable && is_late(watch),
            _ => false,
        };
        last = Some(response);
        (!is_transient).then_some(())
    });
    last.unwrap_or_else(|| panic!("{method}: {settled:?}"))
}

/// Whether a request has waited so long that a leader may legitimately report its outcome as unknown.
pub fn is_late(since: Stopwatch) -> bool {
    since.elapsed() >= SETTLED_WITHIN
}

/// Waits until every node accepts a token. A node accepts it once the node has stored it on disk.
///
/// # Panics
/// If a node does not accept the token in time.
pub fn await_token(cluster: &Cluster, token: &str) {
    for node in cluster.numbers() {
        let holder = Rest::of(cluster, node).with_token(token);
        let known = wait_until("the token is known", 2 * RETRY_MAX, || {
            (holder.get("/v1/kv/token").status != 401).then_some(())
        });
        known.unwrap_or_else(|error| panic!("node {node}: {error}"));
    }
}

/// One connection, with one request at a time.
pub struct Connection {
    stream: BufReader<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>,
    token: String,
}

impl Connection {
    /// Sends a request and reads its response.
    ///
    /// # Errors
    /// If the connection closes before the response is complete.
    pub fn call(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<Response> {
        let mut head =
            format!("{method} {target} HTTP/1.1\r\nHost: krita\r\nContent-Length: {}\r\n", body.len());
        if !self.token.is_empty() {
            head.push_str(&format!("Authorization: Bearer {}\r\n", self.token));
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let mut request = head.into_bytes();
        request.extend_from_slice(body);
        // The node may respond and close before it has read the whole request. Then the send error is ignored.
        let sent = self.send(&request);
        self.receive(method == "HEAD").map_err(|error| sent.err().unwrap_or(error))
    }

    /// Like [`Connection::call`], with the retries of [`Rest::call`].
    ///
    /// # Panics
    /// If no response arrives.
    #[track_caller]
    pub fn call_with_retries(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Response {
        with_retries(method, headers, || self.call(method, target, headers, body))
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// If the connection has ended.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)?;
        self.stream.get_mut().flush()
    }

    /// Reads a response.
    ///
    /// # Errors
    /// If the connection closes before the response is complete.
    pub fn receive(&mut self, head_only: bool) -> io::Result<Response> {
        let status_line = self.line()?;
        let status = status_line.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.ok_or_else(|| io::Error::other(format!("no status: {status_line:?}")))?;
        let mut headers = Vec::new();
        loop {
            let line = self.line()?;
            let Some((name, value)) = line.split_once(':') else { break };
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        let mut response = Response { status, headers, body: Vec::new() };
        if head_only || status == 304 {
            return Ok(response);
        }
        if response.header("transfer-encoding") == Some("chunked") {
            loop {
                let chunk = self.chunk()?;
                if chunk.is_empty() {
                    return Ok(response);
                }
                response.body.extend_from_slice(&chunk);
            }
        }
        let length = response.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
        response.body = vec![0; length];
        self.stream.read_exact(&mut response.body)?;
        Ok(response)
    }

    /// Reads one chunk of a streamed body. The last one is empty.
    ///
    /// # Errors
    /// If the connection ends before the chunk does.
    pub fn chunk(&mut self) -> io::Result<Vec<u8>> {
        let length = usize::from_str_radix(&self.line()?, 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; length];
        self.stream.read_exact(&mut chunk)?;
        self.line()?;
        Ok(chunk)
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }
}
