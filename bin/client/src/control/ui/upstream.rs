//! The proxy's connection to the cluster: one HTTP/2 connection to one node, replaced by a connection to the next node
//! when it fails.
//!
//! A read that is interrupted is repeated on another node. A write is not, because it may have been applied.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{PathAndQuery, Scheme};
use hyper::{Request, Response, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use krita_proto::routing::CORE_DOMAIN;
use kritaclient::node_file::read_token;
use kritaclient::{Options, Security};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::failure::{Failure, Result, refused};

/// During a request, the proxy pings a node that has been silent for `PING_INTERVAL`. It drops the connection if there
/// is no reply within `PING_TIMEOUT`.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of nodes on which a read is attempted.
const READ_ATTEMPTS_MAX: usize = 3;

/// Headers that are not forwarded, because they describe the browser's connection to the proxy. Cookies belong to other
/// programs on the loopback address. The node would reject the proxy's `Origin`, which the guard has already checked.
const LOCAL_HEADERS: [&str; 11] = [
    "connection",
    "cookie",
    "expect",
    "host",
    "keep-alive",
    "origin",
    "proxy-connection",
    "referer",
    "te",
    "transfer-encoding",
    "upgrade",
];

type Sender = SendRequest<Either<Incoming, Empty<Bytes>>>;

/// Why a request has no response.
#[derive(Debug)]
pub(super) enum UpstreamError {
    /// The request changed nothing.
    NotExecuted(String),
    /// The request may have been applied.
    Interrupted(String),
}

pub(super) struct Upstream {
    /// The addresses of the nodes; never empty.
    nodes: Vec<String>,
    tls: Option<TlsConnector>,
    connect_timeout: Duration,
    /// The headers with the token and the cluster's name and ID. They are added to requests that lack them.
    credentials: HeaderMap,
    token_file: Option<PathBuf>,
    /// The current connection. The mutex is held while connecting, so that concurrent requests share one attempt.
    current: Mutex<Current>,
}

#[derive(Default)]
struct Current {
    /// The position in `nodes` to connect to next.
    next: usize,
    sender: Option<Sender>,
}

impl Upstream {
    /// Creates the upstream without connecting. The first request connects to the first node in `options.nodes` that
    /// accepts the connection.
    pub(super) fn new(options: &Options) -> Result<Self> {
        assert!(!options.nodes.is_empty(), "a profile names at least one node");
        let tls = match &options.security {
            Security::Insecure => None,
            Security::Tls { ca_pem } => {
                let config = krita_net::tls::client_config(ca_pem)
                    .map_err(|error| refused!("cannot use the CA certificate: {error}"))?;
                let mut config = Arc::unwrap_or_clone(config);
                config.alpn_protocols = vec![b"h2".to_vec()];
                Some(TlsConnector::from(Arc::new(config)))
            }
        };
        let value = |text: &str| {
            let invalid = |_| Failure::Refused("the token and the cluster name must be printable".to_owned());
            HeaderValue::from_str(text).map_err(invalid)
        };
        let mut credentials = HeaderMap::new();
        credentials.insert("krita-cluster", value(&options.cluster_name)?);
        if !options.token.is_empty() {
            let mut bearer = value(&format!("Bearer {}", options.token))?;
            bearer.set_sensitive(true);
            credentials.insert(header::AUTHORIZATION, bearer);
        }
        let (nodes, connect_timeout) = (options.nodes.clone(), options.connect_timeout);
        Ok(Self { nodes, tls, connect_timeout, credentials, token_file: None, current: Mutex::default() })
    }

    /// Makes the nodes of other clusters reject the requests. A test restore can have this one's name and tokens.
    pub(super) fn with_cluster_id(mut self, cluster_id: &[u8]) -> Self {
        let value =
            HeaderValue::from_str(&hex::encode(cluster_id)).expect("hexadecimal digits are printable");
        self.credentials.insert("krita-cluster-id", value);
        self
    }

    /// Follows a rotated token. Each request reads the file, because a streamed body cannot be resent after a 401.
    pub(super) fn with_token_file(self, token_file: Option<PathBuf>) -> Self {
        Self { token_file, ..self }
    }

    /// Sends a request to a node. Both bodies are streamed.
    pub(super) async fn forward(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let (head, body) = request.into_parts();
        let head = self.rewrite(head);
        if !head.method.is_safe() {
            let response =
                self.sender().await?.send_request(Request::from_parts(head, Either::Left(body))).await;
            return response.map_err(|error| UpstreamError::Interrupted(lost_connection(&error)));
        }
        let mut attempts = 1;
        loop {
            let request = Request::from_parts(head.clone(), Either::Right(Empty::new()));
            match self.sender().await?.send_request(request).await {
                Ok(response) => return Ok(response),
                Err(_) if attempts < READ_ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(UpstreamError::NotExecuted(lost_connection(&error))),
            }
            // Lets the connection's task finish, so that the next attempt sees that it is closed.
            tokio::task::yield_now().await;
        }
    }

    /// Rewrites the browser's request for a node. Only the URI's path is used; a host in the URI is ignored.
    fn rewrite(&self, mut head: Parts) -> Parts {
        let path = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let scheme = if self.tls.is_some() { Scheme::HTTPS } else { Scheme::HTTP };
        let uri = Uri::builder().scheme(scheme).authority(server_name()).path_and_query(path);
        head.uri = uri.build().expect("all parts are valid");
        head.version = Version::HTTP_2;
        for name in LOCAL_HEADERS {
            head.headers.remove(name);
        }
        if head.method.is_safe() {
            head.headers.remove(header::CONTENT_LENGTH);
        }
        if let Some(Ok(token)) = self.token_file.as_deref().map(read_token)
            && !token.is_empty()
            && let Ok(mut bearer) = HeaderValue::from_str(&format!("Bearer {token}"))
        {
            bearer.set_sensitive(true);
            head.headers.entry(header::AUTHORIZATION).or_insert(bearer);
        }
        for (name, value) in &self.credentials {
            head.headers.entry(name).or_insert_with(|| value.clone());
        }
        head
    }

    /// Returns the open connection, or else connects to the next node that accepts the connection.
    async fn sender(&self) -> Result<Sender, UpstreamError> {
        let mut current = self.current.lock().await;
        if let Some(sender) = current.sender.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let mut reason = String::new();
        for _ in &self.nodes {
            let address = &self.nodes[current.next];
            current.next = (current.next + 1) % self.nodes.len();
            match timeout(self.connect_timeout, self.connect(address)).await {
                Ok(Ok(sender)) => return Ok(current.sender.insert(sender).clone()),
                Ok(Err(error)) => reason = format!("{address}: {error}"),
                Err(_) => reason = format!("{address}: the connection timed out"),
            }
        }
        Err(UpstreamError::NotExecuted(format!("cannot reach any node; the last was {reason}")))
    }

    async fn connect(&self, address: &str) -> Result<Sender, Box<dyn Error + Send + Sync>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(match &self.tls {
            None => handshake(stream).await?,
            Some(tls) => handshake(tls.connect(ServerName::try_from(server_name())?, stream).await?).await?,
        })
    }
}

async fn handshake(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> hyper::Result<Sender> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    // The task's result can be dropped, because the requests receive the connection's errors too.
    tokio::spawn(connection);
    Ok(sender)
}

/// A name for which every node's certificate is valid.
fn server_name() -> String {
    format!("any.{CORE_DOMAIN}")
}

fn lost_connection(error: &hyper::Error) -> String {
    format!("the connection to the node failed: {error}")
}
