//! The TLS configuration of a client's connections.

use std::sync::Arc;

use krita_proto::error::ErrorCode;
use krita_proto::frame::ALPN;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use crate::error::{Error, Result};

pub(crate) fn tls_configuration(ca_pem: &[u8]) -> Result<Arc<rustls::ClientConfig>> {
    let invalid = |reason: String| Error::new(ErrorCode::WrongCluster, reason);
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem) {
        let certificate =
            certificate.map_err(|error| invalid(format!("the CA certificate is not valid PEM: {error}")))?;
        roots
            .add(certificate)
            .map_err(|error| invalid(format!("cannot parse the CA certificate: {error}")))?;
    }
    if roots.is_empty() {
        return Err(invalid(
            "no CA certificate is configured: set KRITA_TLS_CERT_PATH to the directory that contains ca.crt, or \
                 disable TLS with the insecure option"
                .to_owned(),
        ));
    }
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds quickly")]
    let mut provider = rustls::crypto::ring::default_provider();
    // rustls prefers P-384, which costs a node many times the CPU time of X25519.
    provider.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    provider.kx_groups.push(rustls::crypto::ring::kx_group::SECP384R1);
    let mut configuration = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| invalid(error.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    configuration.alpn_protocols = vec![ALPN.to_vec()];
    Ok(Arc::new(configuration))
}
