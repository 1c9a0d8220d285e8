//! Verifies a certificate set before it is used, the way peers and clients will verify it in a handshake.
//!
//! The verdict comes from the rustls verifiers that connections use. This module only calls them for each role of a
//! node, and turns their errors into messages that say what to change. Node start, reload, `doctor`, `config check`,
//! `cert show` and signing all call [`verify`]. It is pure: the caller passes the time.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use krita_proto::routing::{CORE_DOMAIN, server_name_for_core};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::compatibility::{self, Flaw, Incompatibility};
use super::{CA_CERTIFICATE_FILE, NODE_CERTIFICATE_FILE, TlsConfig, TlsError, certificates, roots};

/// The files to verify, as PEM.
#[derive(Clone, Copy)]
pub struct PemFiles<'a> {
    /// The trusted CAs: `ca.crt`.
    pub ca: &'a [u8],
    /// The certificate, followed by its intermediate CAs.
    pub certificate: &'a [u8],
    /// The private key; `None` if it is not available, in which case it is not checked.
    pub key: Option<&'a [u8]>,
}

/// The role in which the certificate is presented.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// A node: it is a TLS server for clients and peers, and a TLS client of its peers.
    Node {
        /// The node's number of cores. Each core has its own server name.
        cores: u16,
    },
    /// A TLS client.
    Client,
}

/// The result of [`verify`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verification {
    /// Why handshakes would fail; empty if they would succeed.
    pub defects: Vec<Defect>,
    /// Why other TLS libraries would reject the certificate set. Krita uses the set regardless.
    pub incompatibilities: Vec<Incompatibility>,
    /// The certificate in the chain that expires first, the root CA included.
    pub expiry: Expiry,
}

/// When a certificate expires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    /// The certificate's subject.
    pub subject: String,
    /// Its `notAfter`, in seconds since 1970.
    pub at: u64,
}

/// A reason for the peer in a handshake to reject a certificate. Its message is meant to be printed after the file's
/// name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Defect {
    /// A certificate in the chain has expired.
    Expired(Expiry),
    /// A certificate in the chain is valid only from this time, in seconds since 1970.
    NotYetValid(u64),
    /// The extended key usage excludes `serverAuth`.
    NoServerAuth,
    /// The extended key usage excludes `clientAuth`.
    NoClientAuth,
    /// The certificate is not valid for this internal server name.
    MissingName(String),
    /// No chain leads to a trusted CA. The string is the issuer of the last certificate in the file.
    UnknownIssuer(String),
    /// A signature in the chain is wrong, or uses an unsupported algorithm or key size.
    BadSignature,
    /// Any other error of the verifier, such as a violated name constraint.
    Rejected(String),
}

impl Defect {
    /// Whether the defect depends on the clock.
    pub fn is_about_time(&self) -> bool {
        matches!(self, Self::Expired(_) | Self::NotYetValid(_))
    }
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expired(Expiry { subject, at }) => {
                write!(f, "is no longer valid: \"{subject}\" expired at {}. Renew it", timestamp(*at))
            }
            Self::NotYetValid(from) => {
                write!(f, "is not valid until {}. Check the system clock", timestamp(*from))
            }
            Self::NoServerAuth => f.write_str(
                "does not allow serverAuth, so clients and peers reject it. Reissue it with the extended key usages \
                 serverAuth and clientAuth, which its intermediate CAs must allow too",
            ),
            Self::NoClientAuth => f.write_str(
                "does not allow clientAuth, so it cannot be used to connect to other nodes. Reissue it with the \
                 extended key usages serverAuth and clientAuth, which its intermediate CAs must allow too",
            ),
            Self::MissingName(name) => write!(
                f,
                "is not valid for {name}, a name that Krita's clients and nodes verify. Reissue it with the subject \
                 alternative name DNS:*.{CORE_DOMAIN}"
            ),
            Self::UnknownIssuer(issuer) => write!(
                f,
                "is not signed by a CA in {CA_CERTIFICATE_FILE}: the issuer \"{issuer}\" is unknown. Append any \
                 intermediate CA certificates to this file, and put the root CA in {CA_CERTIFICATE_FILE}"
            ),
            Self::BadSignature => write!(
                f,
                "has a signature that cannot be verified: {CA_CERTIFICATE_FILE} holds a different CA with the same \
                 name, or the algorithm is not supported. A CA must sign with ECDSA P-256 or P-384 (SHA-256 or \
                 SHA-384), Ed25519, or RSA of 2048 to 8192 bits (SHA-256, SHA-384 or SHA-512)"
            ),
            Self::Rejected(reason) => write!(
                f,
                "fails TLS verification: {reason}. It must be an X.509 v3 certificate with CA:FALSE, come first in \
                 its file, and satisfy the constraints of its CAs"
            ),
        }
    }
}

/// Formats seconds since 1970 as RFC 3339.
pub fn timestamp(seconds: u64) -> String {
    /// The end of the year 9999, the last that RFC 3339 can express.
    const SECONDS_MAX: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(SECONDS_MAX))).to_string()
}

/// Verifies a certificate set at the time `now`, in seconds since 1970.
///
/// # Errors
/// The files cannot be loaded at all: one is malformed, or the key does not belong to the certificate.
pub fn verify(files: PemFiles<'_>, holder: Holder, now: u64) -> Result<Verification, TlsError> {
    if let Some(key) = files.key {
        TlsConfig::from_pem(files.ca, files.certificate, key)?;
    }
    let trusted = Arc::new(roots(files.ca)?);
    let chain = Chain::parse(files.certificate)?;
    let sides: &[Side] = match holder {
        Holder::Node { .. } => &[Side::Server, Side::Client],
        Holder::Client => &[Side::Client],
    };
    let authorities = certificates(CA_CERTIFICATE_FILE, files.ca)?;
    let expiry = chain.expiry(sides[0], &authorities);
    let mut defects = Vec::new();
    // rustls ignores the validity period of a root CA, but OpenSSL, and so curl and gRPC, does not.
    if expiry.at <= now {
        defects.push(Defect::Expired(expiry.clone()));
    }
    for defect in sides.iter().flat_map(|side| chain.defects(*side, &trusted, now)) {
        if !defects.iter().any(|known| std::mem::discriminant(known) == std::mem::discriminant(&defect)) {
            defects.push(defect);
        }
    }
    if let Holder::Node { cores } = holder {
        defects.extend(chain.missing_name(cores).map(Defect::MissingName));
    }
    let mut incompatibilities = compatibility::check(&chain.der, &authorities, sides[0], now);
    incompatibilities
        .retain(|found| found.flaw != Flaw::NotValidNow || !defects.iter().any(Defect::is_about_time));
    Ok(Verification { defects, incompatibilities, expiry })
}

/// The side of a handshake that presents the certificate.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Server,
    Client,
}

/// The fields of a certificate that rustls does not expose.
struct Fields {
    issuer: String,
    not_before: u64,
    expiry: Expiry,
}

impl Fields {
    fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let validity = parsed.validity();
        Some(Self {
            issuer: parsed.issuer().to_string(),
            not_before: seconds(validity.not_before),
            expiry: Expiry { subject: parsed.subject().to_string(), at: seconds(validity.not_after) },
        })
    }
}

/// A certificate and its intermediate CAs. Both vectors have the same length, which is at least 1.
struct Chain {
    der: Vec<CertificateDer<'static>>,
    fields: Vec<Fields>,
}

impl Chain {
    fn parse(pem: &[u8]) -> Result<Self, TlsError> {
        let der = certificates(NODE_CERTIFICATE_FILE, pem)?;
        // A handshake ignores certificates that do not parse, except for the leaf certificate.
        Fields::parse(&der[0]).ok_or(rustls::Error::from(CertificateError::BadEncoding))?;
        let (fields, der) = der.into_iter().filter_map(|der| Some((Fields::parse(&der)?, der))).unzip();
        Ok(Self { der, fields })
    }

    /// Verifies the chain as the peer would, but does not check the server name.
    fn check(&self, side: Side, trusted: &Arc<RootCertStore>, at: u64) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = (&self.der[0], &self.der[1..]);
        let (provider, at) =
            (crate::tls::crypto_provider(), UnixTime::since_unix_epoch(Duration::from_secs(at)));
        match side {
            Side::Server => {
                let (leaf, algorithms) =
                    (ParsedCertificate::try_from(leaf)?, provider.signature_verification_algorithms.all);
                verify_server_cert_signed_by_trust_anchor(&leaf, trusted, intermediates, at, algorithms)
            }
            Side::Client => WebPkiClientVerifier::builder_with_provider(trusted.clone(), provider.into())
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))?
                .verify_client_cert(leaf, intermediates, at)
                .map(drop),
        }
    }

    /// Returns the chain's defects. The verifier stops at its first error, so a date error could hide another defect. A
    /// chain with a date error is therefore checked again at times when its certificates are valid.
    fn defects(&self, side: Side, trusted: &Arc<RootCertStore>, now: u64) -> Vec<Defect> {
        let check = |at| self.check(side, trusted, at).map_err(|error| self.defect(side, &error));
        let Err(defect) = check(now) else { return Vec::new() };
        let mut hidden = None;
        if defect.is_about_time() {
            let times = self.fields.iter().flat_map(|fields| [fields.not_before, fields.expiry.at]);
            let results: Result<Vec<Defect>, ()> = times.map(|at| check(at).err().ok_or(())).collect();
            hidden = results.into_iter().flatten().find(|defect| !defect.is_about_time());
        }
        [defect].into_iter().chain(hidden).collect()
    }

    fn defect(&self, side: Side, error: &rustls::Error) -> Defect {
        use CertificateError as E;
        let rustls::Error::InvalidCertificate(error) = error else {
            return Defect::Rejected(error.to_string());
        };
        match error {
            E::ExpiredContext { not_after, .. } => {
                let expired = self.fields.iter().find(|fields| fields.expiry.at == not_after.as_secs());
                Defect::Expired(expired.unwrap_or(&self.fields[0]).expiry.clone())
            }
            E::NotValidYetContext { not_before, .. } => Defect::NotYetValid(not_before.as_secs()),
            E::InvalidPurpose | E::InvalidPurposeContext { .. } => match side {
                Side::Server => Defect::NoServerAuth,
                Side::Client => Defect::NoClientAuth,
            },
            E::UnknownIssuer => Defect::UnknownIssuer(self.fields[self.fields.len() - 1].issuer.clone()),
            E::BadSignature
            | E::UnsupportedSignatureAlgorithmContext { .. }
            | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Defect::BadSignature,
            E::Other(other) => Defect::Rejected(other.to_string()),
            other => Defect::Rejected(other.to_string()),
        }
    }

    /// Returns when the longest-lived path to a trusted CA expires. Certificates outside that path, such as an expired
    /// cross-signature or a CA that is being replaced, are ignored. If there is no valid path, all certificates in the
    /// file are considered.
    fn expiry(&self, side: Side, authorities: &[CertificateDer<'static>]) -> Expiry {
        let in_file = || self.fields.iter().map(|fields| &fields.expiry);
        let by_way_of = |authority: &CertificateDer<'static>| {
            let mut trusted = RootCertStore::empty();
            trusted.add(authority.clone()).ok()?;
            let trusted = Arc::new(trusted);
            // A path stays valid until one of its certificates expires, so only those times need to be tried.
            let valid = in_file().filter(|expiry| self.check(side, &trusted, expiry.at).is_ok());
            let last = valid.rev().max_by_key(|expiry| expiry.at)?;
            let root = Fields::parse(authority).map(|fields| fields.expiry);
            Some(root.filter(|root| root.at < last.at).unwrap_or_else(|| last.clone()))
        };
        let best = authorities.iter().filter_map(by_way_of).max_by_key(|expiry| expiry.at);
        best.or_else(|| in_file().min_by_key(|expiry| expiry.at).cloned()).expect("a chain is not empty")
    }

    /// Returns the first server name that clients or peers would request but that the certificate does not cover.
    fn missing_name(&self, cores: u16) -> Option<String> {
        let leaf = ParsedCertificate::try_from(&self.der[0]).ok()?;
        let mut names = (0..cores).map(server_name_for_core).chain([format!("any.{CORE_DOMAIN}")]);
        names.find(|name| {
            !ServerName::try_from(name.as_str()).is_ok_and(|name| verify_server_name(&leaf, &name).is_ok())
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};

    use super::*;

    const NOW: u64 = 1_000_000;
    const LATE: u64 = 9_000_000;
    const WILDCARD: &str = "*.node.krita.internal";

    type Ca = CertifiedIssuer<'static, KeyPair>;

    fn parameters(name: &str, names: &[&str], until: u64) -> CertificateParams {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(100);
        parameters.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(until);
        parameters
    }

    fn ca(name: &str, issuer: Option<&Ca>, until: u64) -> Ca {
        let (mut parameters, key) = (parameters(name, &[], until), KeyPair::generate().unwrap());
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        match issuer {
            None => CertifiedIssuer::self_signed(parameters, key).unwrap(),
            Some(issuer) => CertifiedIssuer::signed_by(parameters, key, issuer).unwrap(),
        }
    }

    fn leaf(issuer: &Ca, names: &[&str], usages: &[ExtendedKeyUsagePurpose]) -> String {
        let mut parameters = parameters("node", names, LATE);
        parameters.extended_key_usages = usages.to_vec();
        parameters.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap().pem()
    }

    fn good_leaf(issuer: &Ca) -> String {
        leaf(issuer, &[WILDCARD], &[ServerAuth, ClientAuth])
    }

    fn verified(ca: &str, certificate: &str, now: u64) -> Verification {
        let files = PemFiles { ca: ca.as_bytes(), certificate: certificate.as_bytes(), key: None };
        verify(files, Holder::Node { cores: 2 }, now).unwrap()
    }

    fn expiry(name: &str, at: u64) -> Expiry {
        Expiry { subject: format!("CN={name}"), at }
    }

    #[test]
    fn node_certificate_must_allow_both_server_and_client_auth() {
        let root = ca("root", None, LATE);
        let defects = |usages| verified(&root.pem(), &leaf(&root, &[WILDCARD], usages), NOW).defects;
        assert_eq!(defects(&[ServerAuth]), [Defect::NoClientAuth]);
        assert_eq!(defects(&[ClientAuth]), [Defect::NoServerAuth]);
        assert_eq!(defects(&[ServerAuth, ClientAuth]), []);
        assert_eq!(defects(&[]), [], "without the extension, every usage is allowed");
    }

    #[test]
    fn node_certificate_may_list_all_internal_names_instead_of_a_wildcard() {
        let root = ca("root", None, LATE);
        let defects = |names: &[&str]| verified(&root.pem(), &leaf(&root, names, &[]), NOW).defects;
        let all = ["c0.node.krita.internal", "c1.node.krita.internal", "any.node.krita.internal"];
        for count in 0..all.len() {
            assert_eq!(defects(&all[..count]), [Defect::MissingName(all[count].to_owned())]);
        }
        assert_eq!(defects(&all), []);
    }

    #[test]
    fn unknown_issuer_defect_names_the_missing_intermediate_ca() {
        let root = ca("root", None, LATE);
        let issuing = ca("issuing", Some(&root), LATE);
        let node = good_leaf(&issuing);
        assert_eq!(verified(&root.pem(), &node, NOW).defects, [Defect::UnknownIssuer("CN=issuing".into())]);
        assert_eq!(verified(&root.pem(), &(node + &issuing.pem()), NOW).defects, []);
    }

    #[test]
    fn different_ca_with_the_same_name_causes_a_bad_signature_defect() {
        let node = good_leaf(&ca("root", None, LATE));
        assert_eq!(verified(&ca("root", None, LATE).pem(), &node, NOW).defects, [Defect::BadSignature]);
    }

    #[test]
    fn chain_expires_when_its_intermediate_ca_expires() {
        let root = ca("root", None, LATE);
        let issuing = ca("issuing", Some(&root), NOW + 10);
        let (chain, first) = (good_leaf(&issuing) + &issuing.pem(), expiry("issuing", NOW + 10));
        let found = verified(&root.pem(), &chain, NOW);
        assert_eq!((found.defects, found.expiry), (vec![], first.clone()));
        assert_eq!(verified(&root.pem(), &chain, NOW + 11).defects, [Defect::Expired(first)]);
    }

    #[test]
    fn chain_expires_when_its_root_ca_expires() {
        let root = ca("root", None, NOW - 1);
        let defects = verified(&root.pem(), &good_leaf(&root), NOW).defects;
        assert_eq!(defects, [Defect::Expired(expiry("root", NOW - 1))]);
    }

    #[test]
    fn expired_certificates_outside_the_trust_path_are_ignored() {
        let (old, root) = (ca("old", None, NOW - 1), ca("root", None, LATE));
        let found = verified(&(old.pem() + &root.pem()), &(good_leaf(&root) + &old.pem()), NOW);
        assert_eq!((found.defects, found.expiry), (vec![], expiry("node", LATE)));
    }

    #[test]
    fn validity_period_error_does_not_hide_other_defects() {
        let root = ca("root", None, LATE);
        let defects = verified(&root.pem(), &leaf(&root, &[WILDCARD], &[ServerAuth]), 99).defects;
        assert_eq!(defects, [Defect::NotYetValid(100), Defect::NoClientAuth]);
    }

    #[test]
    fn mismatched_private_key_is_an_error() {
        let root = ca("root", None, LATE);
        let (ca, node, key) = (root.pem(), good_leaf(&root), root.key().serialize_pem());
        let files = PemFiles { ca: ca.as_bytes(), certificate: node.as_bytes(), key: Some(key.as_bytes()) };
        assert!(matches!(verify(files, Holder::Node { cores: 1 }, NOW), Err(TlsError::KeyMismatch)));
    }
}
