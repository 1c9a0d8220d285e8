//! Generates a cluster's certificates: CAs, and the certificates that they sign for nodes and clients.
//!
//! All nodes of a cluster may share one node certificate. It lists the given hosts, the loopback names, and the names
//! by which a client requests a core in TLS (`*.node.krita.internal`). Only the holder of such a certificate counts as
//! a node; client certificates list no names. Keys come from the system's random numbers rather than a runtime's,
//! because this runs in commands and never on a core.

use std::time::Duration;

use krita_proto::routing::CORE_DOMAIN;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, Error,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData,
    SerialNumber, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The common name of a new CA, unless that name is already in use.
pub const AUTHORITY_NAME: &str = "Krita certificate authority";

/// A certificate set as PEM text, one field for each file.
#[derive(Clone)]
pub struct CertificateSet {
    /// `ca.crt`: the CA that nodes and clients trust.
    pub ca_crt: String,
    /// `ca.key`: signs further certificates; keep it off the nodes.
    pub ca_key: String,
    /// `node.crt`.
    pub node_crt: String,
    /// `node.key`.
    pub node_key: String,
}

/// A certificate and its private key, as PEM text.
#[derive(Clone)]
pub struct CertifiedKey {
    /// The certificate.
    pub certificate: String,
    /// The key, which is secret.
    pub key: String,
}

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    /// The start of the period (`notBefore`).
    pub from: u64,
    /// The end of the period (`notAfter`).
    pub until: u64,
}

impl Validity {
    /// From June 2019 until 2124. Apple's clients reject a server certificate that is valid for more than 825 days,
    /// unless it starts before July 2019 (Apple's article HT210176).
    pub const LONG: Self = Self { from: 1_559_347_200, until: 4_859_740_800 };
}

/// Makes a certificate set for nodes that can be reached by `hosts` (names and IP addresses). This machine's own
/// names (localhost, 127.0.0.1, ::1) are always included. Valid for [`Validity::LONG`].
///
/// # Errors
/// A host is not a valid DNS name.
pub fn generate(hosts: &[String]) -> Result<CertificateSet, Error> {
    let CertifiedKey { certificate: ca_crt, key: ca_key } = authority(AUTHORITY_NAME, Validity::LONG)?;
    let node = Authority::new(&ca_crt, &ca_key)?.node(hosts, None, Validity::LONG)?;
    Ok(CertificateSet { ca_crt, ca_key, node_crt: node.certificate, node_key: node.key })
}

/// Generates a self-signed CA.
///
/// # Errors
/// The system cannot provide random numbers.
pub fn authority(name: &str, validity: Validity) -> Result<CertifiedKey, Error> {
    let mut parameters = parameters(name, &[], validity)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let issuer = CertifiedIssuer::self_signed(parameters, generate_key()?)?;
    Ok(CertifiedKey { certificate: issuer.pem(), key: issuer.key().serialize_pem() })
}

/// A CA with its private key, which can sign certificates.
pub struct Authority {
    issuer: Issuer<'static, PrivateKey>,
    /// The CA's subject, as DER.
    subject: Vec<u8>,
    has_key_identifier: bool,
}

impl Authority {
    /// Loads a CA from its certificate and key, as PEM text. The key may be PKCS#8, PKCS#1 or SEC1. The caller must
    /// check that the key matches the certificate.
    ///
    /// # Errors
    /// The certificate or the key does not parse.
    pub fn new(certificate: &str, key: &str) -> Result<Self, Error> {
        let der = CertificateDer::from_pem_slice(certificate.as_bytes())
            .map_err(|_| Error::CouldNotParseCertificate)?;
        let (_, parsed) =
            x509_parser::parse_x509_certificate(&der).map_err(|_| Error::CouldNotParseCertificate)?;
        let identifier = parsed.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0.to_vec()),
            _ => None,
        });
        let has_key_identifier = identifier.is_some();
        let mut parameters = CertificateParams::default();
        parameters.key_identifier_method = KeyIdMethod::PreSpecified(identifier.unwrap_or_default());
        let issuer = Issuer::new(parameters, PrivateKey::from_pem(key)?);
        Ok(Self { issuer, subject: parsed.subject().as_raw().to_vec(), has_key_identifier })
    }

    /// Signs a node certificate for `hosts`, the loopback names and the names of cores. Generates a key if `key` is
    /// `None`.
    ///
    /// # Errors
    /// A host is not a valid DNS name, or the key does not parse.
    pub fn node(
        &self,
        hosts: &[String],
        key: Option<&str>,
        validity: Validity,
    ) -> Result<CertifiedKey, Error> {
        let mut names =
            vec!["localhost".to_owned(), "127.0.0.1".into(), "::1".into(), format!("*.{CORE_DOMAIN}")];
        for host in hosts {
            if !names.contains(host) {
                names.push(host.clone());
            }
        }
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(parameters("Krita node", &names, validity)?, usages, key)
    }

    /// Signs a client certificate. It is valid for no host, so its holder cannot be mistaken for a node.
    ///
    /// # Errors
    /// The key does not parse.
    pub fn client(&self, name: &str, key: Option<&str>, validity: Validity) -> Result<CertifiedKey, Error> {
        self.sign(parameters(name, &[], validity)?, vec![ExtendedKeyUsagePurpose::ClientAuth], key)
    }

    fn sign(
        &self,
        mut parameters: CertificateParams,
        usages: Vec<ExtendedKeyUsagePurpose>,
        key: Option<&str>,
    ) -> Result<CertifiedKey, Error> {
        let key_pem = match key {
            Some(key) => key.to_owned(),
            None => generate_key()?.serialize_pem(),
        };
        let key = PrivateKey::from_pem(&key_pem)?;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = usages;
        parameters.use_authority_key_identifier_extension = self.has_key_identifier;
        // One key may get several certificates with the same dates, so the serial number must be random.
        let mut number = [0; 16];
        crate::tls::crypto_provider().secure_random.fill(&mut number).map_err(|_| Error::RingUnspecified)?;
        parameters.serial_number = Some(SerialNumber::from_slice(&number));
        let certificate = parameters.signed_by(&key, &self.issuer)?;
        let certificate = pem::Pem::new("CERTIFICATE", self.with_own_name(certificate.der())?);
        let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        Ok(CertifiedKey { certificate: pem::encode_config(&certificate, format), key: key_pem })
    }

    /// Replaces a certificate's issuer with this CA's subject, and signs the certificate again. Verifiers compare
    /// issuer and subject byte for byte, and rcgen cannot express every name: it keeps only one value per attribute of
    /// `DC=com,DC=corp,CN=...`.
    fn with_own_name(&self, certificate: &[u8]) -> Result<Vec<u8>, Error> {
        /// The position of `issuer` in `TBSCertificate` (RFC 5280, section 4.1).
        const ISSUER: usize = 3;
        let elements = |sequence: &[u8]| {
            yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der()))
                .expect("rcgen writes valid DER")
        };
        let parts = elements(certificate);
        let mut fields = elements(&parts[0]);
        fields[ISSUER].clone_from(&self.subject);
        let body = yasna::construct_der(|writer| {
            writer.write_sequence(|writer| fields.iter().for_each(|field| writer.next().write_der(field)));
        });
        let signature = self.issuer.key().sign(&body)?;
        Ok(yasna::construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&body);
                writer.next().write_der(&parts[1]);
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        }))
    }
}

/// A private key loaded by rustls, which reads PKCS#1 and SEC1 as well as the PKCS#8 that rcgen is limited to.
struct PrivateKey {
    signer: Box<dyn rustls::sign::Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl PrivateKey {
    fn from_pem(pem: &str) -> Result<Self, Error> {
        let algorithms = [
            (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let load = || {
            let key = any_supported_type(&PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?).ok()?;
            let (signer, algorithm) = algorithms
                .into_iter()
                .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))?;
            let info = key.public_key()?;
            let public_key = SubjectPublicKeyInfo::from_der(&info).ok()?.1.subject_public_key.data.to_vec();
            Some(Self { signer, algorithm, public_key })
        };
        load().ok_or(Error::CouldNotParseKeyPair)
    }
}

impl PublicKeyData for PrivateKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signer.sign(message).map_err(|_| Error::RingUnspecified)
    }
}

/// Builds the parameters of a certificate. A CA and the certificates that it signs must have different common names, or
/// curl and gRPC mistake those certificates for self-signed.
fn parameters(common_name: &str, names: &[String], validity: Validity) -> Result<CertificateParams, Error> {
    let mut parameters = CertificateParams::new(names)?;
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::OrganizationName, "Krita");
    distinguished.push(DnType::CommonName, common_name);
    parameters.distinguished_name = distinguished;
    let time = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    parameters.not_before = time(validity.from);
    parameters.not_after = time(validity.until);
    Ok(parameters)
}

/// Generates a P-256 key. rcgen defaults to P-384, for which ring has no assembly code: a handshake then takes so long
/// that a node with HTTP/1.1 clients does not recover from overload, because each timeout costs a new connection.
fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_keys_are_on_the_fast_curve() {
        let set = generate(&[]).unwrap();
        for key in [set.ca_key, set.node_key] {
            assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
