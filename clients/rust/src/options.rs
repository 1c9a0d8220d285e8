//! Connection, timeout and retry options.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::node_file::{read_pem, read_token};
use crate::profile::Profile;
use crate::protocol::retry::RetryPolicy;
use krita_proto::error::ErrorCode;

/// Whether connections use TLS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Security {
    /// TLS 1.3, verified against the cluster's CA.
    Tls {
        /// One or more CA certificates in PEM format.
        ca_pem: Vec<u8>,
    },
    /// No TLS. Anyone on the network path can read and modify the traffic, including the token.
    Insecure,
}

/// The options of a client. Create them with [`Options::find`] or [`Options::new`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name. Nodes reject a client that gives a different one.
    pub cluster_name: String,
    /// Seed nodes as `host:port`. One reachable node is enough. The client also sends requests through these nodes when
    /// it cannot reach the addresses that the cluster advertises, as with an SSH tunnel or NAT.
    pub nodes: Vec<String>,
    /// The access token, or empty for none.
    pub token: String,
    /// Whether connections use TLS.
    pub security: Security,
    /// The default timeout of a call, including retries.
    pub timeout: Duration,
    /// The timeout for connecting to one node, including the TLS and protocol handshakes.
    pub connect_timeout: Duration,
    /// The retry policy.
    pub retry: RetryPolicy,
    /// The client's name and version, for the server's log.
    pub client_name: String,
    /// For an operator's tool: lets the client write the keys of queues, access the incomplete data of a restore, and
    /// change settings that put data at risk. Nodes refuse all that by default.
    pub unguarded: bool,
    /// The token's file, and the token that it had at first.
    token_file: Option<(PathBuf, String)>,
    /// The cluster to which the client is bound from the start.
    #[cfg(feature = "tokio")]
    pub(crate) cluster_id: Option<bytes::Bytes>,
    /// How many addresses at the end of `nodes` were discovered by another client, and not configured.
    #[cfg(feature = "tokio")]
    pub(crate) inherited_nodes: usize,
    #[cfg(feature = "tokio")]
    pub(crate) token_callback: Option<crate::token::TokenCallback>,
    #[cfg(feature = "tokio")]
    pub(crate) tracer: Option<crate::trace::Tracer>,
    #[cfg(feature = "tokio")]
    pub(crate) trace_source: crate::traceparent::TraceSource,
}

impl Options {
    /// Loads options from the `KRITA_*` environment variables and the current directory. In a directory where `init` or
    /// the demo was run, no other settings are needed. Use [`Profile`] to override some of them.
    ///
    /// # Errors
    /// No connection settings were found, or they cannot be read.
    pub fn find() -> Result<Self> {
        Profile::default().resolve(None, None)
    }

    /// Creates options from a cluster name and seed nodes (`host:port`). There is no default CA: call
    /// [`Options::certificates`] or [`Options::insecure`] next.
    pub fn new(cluster_name: impl Into<String>, nodes: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            cluster_name: cluster_name.into(),
            nodes: nodes.into_iter().map(Into::into).collect(),
            token: String::new(),
            token_file: None,
            #[cfg(feature = "tokio")]
            cluster_id: None,
            #[cfg(feature = "tokio")]
            inherited_nodes: 0,
            #[cfg(feature = "tokio")]
            token_callback: None,
            security: Security::Tls { ca_pem: Vec::new() },
            timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            retry: RetryPolicy::default(),
            client_name: concat!("kritaclient-rust ", env!("CARGO_PKG_VERSION")).to_owned(),
            unguarded: false,
            #[cfg(feature = "tokio")]
            tracer: None,
            #[cfg(feature = "tokio")]
            trace_source: Default::default(),
        }
    }

    /// Sets the access token. Surrounding whitespace, such as a file's trailing newline, is removed.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = token.into().trim().to_owned();
        self.token_file = None;
        #[cfg(feature = "tokio")]
        {
            self.token_callback = None;
        }
        self
    }

    /// Reads the access token from a file, and again whenever a node rejects it. Calls, watches and locks thus continue
    /// through a rotation, if the file has the new secret before the old one ends.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn token_file(mut self, path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        self = self.token(read_token(path).map_err(|message| Error::new(ErrorCode::WrongCluster, message))?);
        // The program may change its directory later.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        self.token_file = Some((path, self.token.clone()));
        Ok(self)
    }

    /// Calls `callback` for the access token before the first connection, and again whenever a node rejects the token,
    /// such as an expired JWT. Calls, watches and locks then continue with the new one.
    ///
    /// A client runs one callback at a time, on its runtime, so it must neither block nor use that client. If it fails
    /// or outlasts the timeout, the client treats that as an outage: [`Error::Unavailable`].
    #[cfg(feature = "tokio")]
    pub fn token_callback<F, E>(self, callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: std::fmt::Display + 'static,
    {
        use futures_util::FutureExt as _;
        let load = move || callback().map(|loaded| loaded.map_err(|error| error.to_string())).boxed();
        Self {
            token_callback: Some(crate::token::TokenCallback(std::sync::Arc::new(load))),
            ..self.token("")
        }
    }

    /// The file that will have the token's successor.
    #[doc(hidden)]
    pub fn followed_token_file(&self) -> Option<&Path> {
        // A program that has assigned another token must not fall back to the file's, which may be the admin's.
        self.token_file.as_ref().filter(|(_, read)| *read == self.token).map(|(path, _)| path.as_path())
    }

    /// Trusts the CA in `place/ca.crt`, or in `place` itself if it is a file.
    ///
    /// # Errors
    /// The file cannot be read or contains no certificate.
    pub fn certificates(mut self, place: impl AsRef<Path>) -> Result<Self> {
        let place = place.as_ref();
        let refused = |message: String| Error::new(ErrorCode::WrongCluster, message);
        krita_proto::paths::check_local(place).map_err(|expected| {
            refused(format!("cannot read the CA certificate {}: it must be {expected}", place.display()))
        })?;
        let path = if place.is_file() { place.to_owned() } else { place.join("ca.crt") };
        let ca_pem = read_pem(&path).map_err(|error| {
            refused(format!("cannot read the CA certificate {}: {error}", path.display()))
        })?;
        if !ca_pem.windows(PEM_CERTIFICATE.len()).any(|text| text == PEM_CERTIFICATE) {
            return Err(refused(format!(
                "{} contains no certificate: specify the cluster's ca.crt",
                path.display()
            )));
        }
        self.security = Security::Tls { ca_pem };
        Ok(self)
    }

    /// Disables TLS.
    pub fn insecure(mut self) -> Self {
        self.security = Security::Insecure;
        self
    }

    /// Calls `callback` with a latency trace after each put, get, delete and per-shard batch request. The nodes report
    /// their own timings, at little cost. `callback` runs on the caller's task and should not block.
    #[cfg(feature = "tokio")]
    pub fn trace(mut self, callback: impl Fn(crate::Trace) + Send + Sync + 'static) -> Self {
        self.tracer = Some(crate::trace::Tracer(std::sync::Arc::new(callback)));
        self
    }

    /// Calls `callback` before each request, for the W3C `traceparent` of the caller's current span. If that trace is
    /// sampled, nodes that have a `trace_endpoint` export their spans as children of that span. Invalid text is
    /// ignored. `callback` runs on the caller's task and should not block. See also [`crate::with_traceparent`].
    #[cfg(feature = "tokio")]
    pub fn traceparent(mut self, callback: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.trace_source.traceparent = Some(std::sync::Arc::new(callback));
        self
    }

    /// Calls `callback` for the W3C `tracestate` of each request that [`Options::traceparent`] has traced.
    #[cfg(feature = "tokio")]
    pub fn tracestate(mut self, callback: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.trace_source.tracestate = Some(std::sync::Arc::new(callback));
        self
    }

    /// Sets the default timeout of a call, including retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

/// The first line of a certificate in a PEM file.
const PEM_CERTIFICATE: &[u8] = b"-----BEGIN CERTIFICATE-----";

/// Normalizes a node address to `host:port`. Adds `port` if it has none, and brackets around a bare IPv6 address.
pub(crate) fn node_address(node: &str, port: u16) -> Result<String> {
    let is_ipv6 = |text: &str| text.split('%').next().is_some_and(|text| text.parse::<Ipv6Addr>().is_ok());
    if is_ipv6(node) {
        return Ok(format!("[{node}]:{port}"));
    }
    let (host, own_port) = match node.rsplit_once(':') {
        Some((host, own_port)) if !node.ends_with(']') => (host, Some(own_port)),
        _alone => (node, None),
    };
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = match in_brackets {
        Some(address) => is_ipv6(address),
        None => {
            !host.is_empty()
                && !host.contains([':', '/', ',', '[', ']'])
                && !host.contains(char::is_whitespace)
        }
    };
    match own_port.map(str::parse::<u16>) {
        Some(Ok(_)) if is_host => Ok(node.to_owned()),
        None if is_host => Ok(format!("{node}:{port}")),
        _other => Err(Error::invalid(format!(
            "invalid node address {node:?}: it must be host:port, such as localhost:8080"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_addresses_are_normalized() {
        for (node, address) in [
            ("node1", "node1:7"),
            ("node1:80", "node1:80"),
            ("10.0.0.1", "10.0.0.1:7"),
            ("::1", "[::1]:7"),
            ("fe80::1%2", "[fe80::1%2]:7"),
            ("[::1]", "[::1]:7"),
            ("[::1]:80", "[::1]:80"),
        ] {
            assert_eq!(node_address(node, 7), Ok(address.to_owned()));
        }
        for node in ["", ":80", "a:", "a:b", "a:80:80", "a:99999", "https://a:80", "a b", "[a]:80", "a,b"] {
            let refused = node_address(node, 7).unwrap_err();
            assert!(
                matches!(refused, Error::InvalidRequest(_)) && refused.to_string().contains("host:port"),
                "{node}"
            );
        }
    }

    #[test]
    fn token_is_trimmed() {
        assert_eq!(Options::new("c", ["n:1"]).token("secret\r\n").token, "secret");
    }

    #[test]
    fn ca_file_must_contain_a_certificate() {
        let file = std::env::temp_dir().join(format!("krita-client-authority-{}", std::process::id()));
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            Options::new("c", ["n:1"]).certificates(&file).map(|options| options.security)
        };
        let pem = "a note\n-----BEGIN CERTIFICATE-----\n";
        assert_eq!(read(pem), Ok(Security::Tls { ca_pem: pem.into() }));
        for other in ["", "-----BEGIN PRIVATE KEY-----\n"] {
            assert!(matches!(read(other), Err(Error::Configuration(_))), "{other}");
        }
        std::fs::remove_file(&file).unwrap();
    }
}
