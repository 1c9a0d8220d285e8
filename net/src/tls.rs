//! TLS 1.3: builds a node's configuration from the three files in its certificate folder, and identifies the peer after
//! a handshake.
//!
//! A client need not present a certificate, but one that it presents is verified. A node must present one (see
//! [`certificate_is_a_nodes`]). rustls takes random numbers and the date from the system, so none of this runs in the
//! simulator.

mod compatibility;
mod verify;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use futures_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use krita_proto::frame::ALPN;
use krita_proto::routing::server_name_for_core;
use rustls::client::{Resumption, verify_server_name};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

pub use compatibility::{Flaw, Incompatibility};
pub use verify::{Defect, Expiry, Holder, PemFiles, Verification, timestamp, verify};

/// The file in the certificate folder that holds the CA's certificate.
pub const CA_CERTIFICATE_FILE: &str = "ca.crt";
/// The file that holds the node's certificate chain.
pub const NODE_CERTIFICATE_FILE: &str = "node.crt";
/// The file that holds the node's private key.
pub const NODE_KEY_FILE: &str = "node.key";

/// The ALPN names of the HTTP front ends.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";

/// A certificate set that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is not valid PEM.
    #[error("{file} is not valid PEM: {source}")]
    Pem {
        /// The name of the file in the certificate folder.
        file: &'static str,
        /// The parser's error.
        source: rustls_pki_types::pem::Error,
    },
    /// A file holds no certificate.
    #[error("{0} contains no certificate")]
    Empty(&'static str),
    /// The private key belongs to another certificate.
    #[error("the private key does not match the first certificate in the file")]
    KeyMismatch,
    /// A certificate or the key is malformed or not supported.
    #[error("invalid or unsupported certificate or key: {0}")]
    Unusable(#[from] rustls::Error),
    /// The CA cannot be used to verify clients.
    #[error("cannot verify clients with {CA_CERTIFICATE_FILE}: {0}")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
    /// The address's host is not a valid name for a certificate.
    #[error("cannot verify {0:?} with TLS: it is not a valid host name")]
    HostName(String),
}

/// The curves on which a key exchange is cheap.
const FAST_CURVES: [rustls::NamedGroup; 2] = [rustls::NamedGroup::X25519, rustls::NamedGroup::secp256r1];

/// A node's TLS configuration, as server and as client. Clones share one certificate set, which can be replaced. Each
/// core creates its own configuration, so that cores share no lock.
#[derive(Clone)]
pub struct TlsConfig {
    sides: Rc<RefCell<Sides>>,
}

/// The server and client configurations of one certificate set.
#[derive(Clone)]
struct Sides {
    /// It lacks P-384, which rustls would choose whenever a client offers it, and for which ring has no assembly code.
    server: Arc<ServerConfig>,
    /// For a client that offers no other curve.
    server_with_p384: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl TlsConfig {
    /// Builds the configuration from the contents of `ca.crt`, `node.crt` and `node.key`.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let roots = Arc::new(roots(ca)?);
        let chain = certificates(NODE_CERTIFICATE_FILE, certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|source| TlsError::Pem { file: NODE_KEY_FILE, source })?;
        let provider = Arc::new(crypto_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .allow_unauthenticated()
            .build()?;
        let server_with = |provider| -> Result<_, TlsError> {
            let mut server = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(verifier.clone())
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(|error| match error {
                    rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch,
                    other => other.into(),
                })?;
            server.alpn_protocols = vec![ALPN.to_vec(), ALPN_HTTP2.to_vec(), ALPN_HTTP1.to_vec()];
            Ok(Arc::new(server))
        };
        let mut fast = crypto_provider();
        fast.kx_groups.retain(|group| FAST_CURVES.contains(&group.name()));
        let (server, server_with_p384) = (server_with(Arc::new(fast))?, server_with(provider.clone())?);
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        client.alpn_protocols = vec![ALPN.to_vec()];
        // Session resumption would gain little, because nodes rarely reconnect. Also, all nodes use the same server
        // name for core 0, so a ticket from one node would be presented to another.
        client.resumption = Resumption::disabled();
        let sides = Sides { server, server_with_p384, client: Arc::new(client) };
        Ok(Self { sides: Rc::new(RefCell::new(sides)) })
    }

    /// Switches all clones to another certificate set, for new connections only.
    pub fn replace(&self, newer: &Self) {
        let sides = newer.sides.borrow().clone();
        *self.sides.borrow_mut() = sides;
    }

    /// The acceptor for a client that has sent these first bytes.
    pub(crate) fn acceptor(&self, mut received: &[u8]) -> TlsAcceptor {
        let mut parser = rustls::server::Acceptor::default();
        while parser.read_tls(&mut received).is_ok_and(|bytes| bytes > 0) {}
        let offers_fast_curve = parser.accept().ok().flatten().is_some_and(|accepted| {
            accepted
                .client_hello()
                .named_groups()
                .unwrap_or_default()
                .iter()
                .any(|it| FAST_CURVES.contains(it))
        });
        let sides = self.sides.borrow();
        if offers_fast_curve { &sides.server } else { &sides.server_with_p384 }.clone().into()
    }

    pub(crate) fn connector(&self) -> TlsConnector {
        self.sides.borrow().client.clone().into()
    }
}

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds quickly")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    use rustls::crypto::ring::{default_provider, kx_group};
    // A client sends a key share only for its first group, and a node asks again unless that is a fast one.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    rustls::crypto::CryptoProvider { kx_groups, ..default_provider() }
}

/// Builds a client configuration that verifies servers against `ca` (the content of `ca.crt`) and presents no
/// certificate.
pub fn client_config(ca: &[u8]) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = Arc::new(crypto_provider());
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots(ca)?)
        .with_no_client_auth();
    client.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(client))
}

fn certificates(file: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let parsed = parsed.map_err(|source| TlsError::Pem { file, source })?;
    if parsed.is_empty() { Err(TlsError::Empty(file)) } else { Ok(parsed) }
}

fn roots(ca: &[u8]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(CA_CERTIFICATE_FILE, ca)? {
        roots.add(certificate)?;
    }
    Ok(roots)
}

/// Returns the server name to request and verify: the name of `core` or, if there is none, the host of `address`
/// (`host:port`).
pub(crate) fn server_name(address: &str, core: Option<u16>) -> Result<ServerName<'static>, TlsError> {
    let name = match core {
        Some(core) => server_name_for_core(core),
        None => {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            host.trim_start_matches('[').trim_end_matches(']').to_owned()
        }
    };
    ServerName::try_from(name.clone()).map_err(|_| TlsError::HostName(name))
}

/// Whether the peer of a completed handshake is a node, which means that its certificate is valid for the server names
/// of cores. The handshake has already verified that the chain leads to our CA.
pub(crate) fn peer_is_node<S>(session: &TlsStream<S>) -> bool {
    let (_, connection) = session.get_ref();
    let first = connection.peer_certificates().and_then(|chain| chain.first());
    first.is_some_and(certificate_is_a_nodes)
}

/// Whether a certificate is valid for the names of cores, which is true only for certificates of nodes.
pub fn certificate_is_a_nodes(certificate: &CertificateDer<'_>) -> bool {
    let Ok(name) = ServerName::try_from(server_name_for_core(0)) else {
        return false;
    };
    ParsedCertificate::try_from(certificate)
        .is_ok_and(|certificate| verify_server_name(&certificate, &name).is_ok())
}
