//! Finds what OpenSSL, and so curl, Python, Node.js and most gRPC libraries, rejects in a chain that rustls accepts.
//!
//! rustls ignores key usages and key identifiers, and trusts any certificate in `ca.crt` without checking it. OpenSSL
//! builds a path up to a self-signed root, and checks every certificate in it (RFC 5280, section 6.1). Krita's own
//! clients and nodes are not affected, so these findings are only warnings.

use std::fmt;

use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::extensions::{AuthorityKeyIdentifier, ParsedExtension};
use x509_parser::oid_registry::{OID_PKCS1_MD5WITHRSAENC, OID_PKCS1_SHA1WITHRSA};
use x509_parser::public_key::PublicKey;

use krita_proto::ordering::SortCold as _;

use super::CA_CERTIFICATE_FILE;
use super::verify::Side;

/// The smallest RSA key of OpenSSL's security level 2, which most distributions and Python use.
const RSA_BITS_MIN: usize = 2048;

/// A reason for OpenSSL to reject a chain. Its message is meant to be printed after the name of the chain's file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incompatibility {
    /// The subject of the certificate that has the flaw.
    pub subject: String,
    /// The flaw.
    pub flaw: Flaw,
}

/// What OpenSSL rejects in one certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// The chain ends at a trusted certificate that is not self-signed, and that certificate's issuer is not trusted.
    NoRoot,
    /// The certificate has signed another, but its basic constraints are missing or say `CA:FALSE`.
    NotACa,
    /// A CA's key usage excludes `keyCertSign`.
    NoCertificateSigning,
    /// A CA has more CAs below it than its path length allows.
    PathTooLong,
    /// A CA's extended key usage excludes the leaf certificate's role (server or client).
    WrongExtendedKeyUsage,
    /// A trusted CA is outside its validity period.
    NotValidNow,
    /// The leaf certificate's key usage excludes `digitalSignature`.
    NoDigitalSignature,
    /// The leaf certificate's Netscape certificate type excludes its role (server or client).
    WrongNetscapeType,
    /// The certificate's authority key identifier does not match its issuer's key or serial number.
    WrongAuthorityKeyIdentifier,
    /// The certificate has a critical extension that OpenSSL does not handle.
    UnknownCriticalExtension,
    /// The certificate's RSA key is too short, or the certificate is signed with SHA-1 or MD5.
    Weak,
    /// Strict mode: a certificate other than the root has no authority key identifier.
    NoAuthorityKeyIdentifier,
    /// Strict mode: a CA has no subject key identifier.
    NoSubjectKeyIdentifier,
    /// Strict mode: a CA has no key usage.
    NoKeyUsage,
    /// Strict mode: a CA's basic constraints are not critical.
    ConstraintsNotCritical,
    /// Strict mode: the leaf certificate has `keyCertSign` or a path length.
    CaAttributes,
    /// Strict mode: the certificate's subject is empty, and its alternative names are not critical.
    EmptySubject,
}

impl fmt::Display for Incompatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ALL: &str = "clients that use OpenSSL, such as Python and Node.js";
        const STRICT: &str = "clients that use OpenSSL's strict mode, such as Python 3.13 and newer";
        let (clients, finding) = match self.flaw {
            Flaw::NoRoot => {
                return write!(
                    f,
                    "is rejected by {ALL}: \"{}\" is not a root CA. Add the CAs above it to {CA_CERTIFICATE_FILE}",
                    self.subject
                );
            }
            Flaw::NotACa => (ALL, "is not marked as a CA. Reissue it with basicConstraints=critical,CA:TRUE"),
            Flaw::NoCertificateSigning => {
                (ALL, "may not sign certificates. Reissue it with the key usage keyCertSign")
            }
            Flaw::PathTooLong => (ALL, "allows fewer intermediate CAs. Reissue it with a larger pathlen"),
            Flaw::WrongExtendedKeyUsage => {
                (ALL, "restricts the extended key usage. Reissue it to allow serverAuth and clientAuth")
            }
            Flaw::NotValidNow => {
                (ALL, "has expired or is not valid yet. Replace it, or check the system clock")
            }
            Flaw::NoDigitalSignature => {
                (ALL, "may not sign handshakes. Reissue it with the key usage digitalSignature")
            }
            Flaw::WrongNetscapeType => {
                (ALL, "has a certificate type for another role. Reissue it without nsCertType")
            }
            Flaw::WrongAuthorityKeyIdentifier => (
                ALL,
                "has an authority key identifier that does not match its CA. Reissue it with the current CA",
            ),
            Flaw::UnknownCriticalExtension => {
                (ALL, "has an unsupported critical extension. Reissue it without that extension")
            }
            Flaw::Weak => {
                (ALL, "is too weak. Reissue it with SHA-256 and, for RSA, a key of at least 2048 bits")
            }
            Flaw::NoAuthorityKeyIdentifier => {
                (STRICT, "has no authority key identifier. Reissue it with authorityKeyIdentifier=keyid")
            }
            Flaw::NoSubjectKeyIdentifier => {
                (STRICT, "has no subject key identifier. Reissue it with subjectKeyIdentifier=hash")
            }
            Flaw::NoKeyUsage => (STRICT, "has no key usage. Reissue it with keyUsage=critical,keyCertSign"),
            Flaw::ConstraintsNotCritical => (
                STRICT,
                "has basic constraints that are not critical. Reissue it with basicConstraints=critical,CA:TRUE",
            ),
            Flaw::CaAttributes => (STRICT, "is not a CA. Reissue it without keyCertSign and pathlen"),
            Flaw::EmptySubject => (STRICT, "has an empty subject. Reissue it with a common name"),
        };
        write!(f, "is rejected by {clients}: \"{}\" {finding}", self.subject)
    }
}

/// Checks `chain`, which is a certificate followed by its intermediates, at the time `now`. A chain that does not lead
/// to one of `authorities` has no findings, because rustls rejects it too.
pub(super) fn check(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    side: Side,
    now: u64,
) -> Vec<Incompatibility> {
    let mut candidates: Vec<Link<'_>> =
        Link::all(authorities, true).chain(Link::all(&chain[1..], false)).collect();
    // As in OpenSSL, prefer trusted certificates as issuers, and then those that are currently valid.
    candidates.sort_cold_by_key(|link| (!link.is_trusted, !link.is_valid_at(now)));
    let Some(holder) = Link::all(&chain[..1], false).next() else { return Vec::new() };
    let path = build_path(holder, candidates);
    if !path.last().is_some_and(|top| top.is_trusted) {
        return Vec::new();
    }
    let findings = |position: usize| {
        let subject = path[position].certificate.subject().to_string();
        flaws(&path, position, side, now)
            .into_iter()
            .map(move |flaw| Incompatibility { subject: subject.clone(), flaw })
    };
    (0..path.len()).flat_map(findings).collect()
}

/// A certificate that may be part of a path.
struct Link<'a> {
    certificate: X509Certificate<'a>,
    /// Whether the certificate is in `ca.crt`.
    is_trusted: bool,
}

/// Builds the path from the leaf certificate toward a root, until no issuer is found.
fn build_path<'a>(mut holder: Link<'a>, mut candidates: Vec<Link<'a>>) -> Vec<Link<'a>> {
    let is_same = |link: &Link<'_>| {
        link.certificate.tbs_certificate.as_ref() == holder.certificate.tbs_certificate.as_ref()
    };
    if let Some(position) = candidates.iter().position(|link| link.is_trusted && is_same(link)) {
        holder = candidates.remove(position);
    }
    let mut path = vec![holder];
    while let Some(top) = path.last().filter(|top| !top.is_signed_by(top)) {
        let is_issuer = |link: &Link<'_>| (link.is_trusted || !top.is_trusted) && top.is_signed_by(link);
        let identified = candidates.iter().position(|link| is_issuer(link) && top.identifies(link));
        let Some(position) = identified.or_else(|| candidates.iter().position(is_issuer)) else { break };
        path.push(candidates.remove(position));
    }
    path
}

fn flaws(path: &[Link<'_>], position: usize, side: Side, now: u64) -> Vec<Flaw> {
    let (link, issuer) = (&path[position], path.get(position + 1));
    let has_key_identifier = link.authority_key_identifier().is_some();
    let mut checks = vec![
        (issuer.is_none() && !link.is_signed_by(link), Flaw::NoRoot),
        (issuer.is_some_and(|issuer| !link.identifies(issuer)), Flaw::WrongAuthorityKeyIdentifier),
        (issuer.is_some() && !has_key_identifier, Flaw::NoAuthorityKeyIdentifier),
        // Only trusted certificates need these two checks, because rustls performs them on all others.
        (link.is_trusted && link.has_unknown_critical_extension(), Flaw::UnknownCriticalExtension),
        (
            link.is_trusted && (link.has_short_key() || issuer.is_some() && link.has_weak_signature()),
            Flaw::Weak,
        ),
    ];
    match position {
        0 => checks.extend(holder_checks(&link.certificate, side)),
        _ => checks.extend(ca_checks(link, &path[1..position], side, now)),
    }
    checks.into_iter().filter_map(|(is_flawed, flaw)| is_flawed.then_some(flaw)).collect()
}

fn holder_checks(certificate: &X509Certificate<'_>, side: Side) -> [(bool, Flaw); 4] {
    let usage = certificate.key_usage().ok().flatten().map(|usage| usage.value);
    let constraints = certificate.basic_constraints().ok().flatten().map(|constraints| constraints.value);
    let has_ca_attributes = usage.is_some_and(|usage| usage.key_cert_sign())
        || constraints.is_some_and(|constraints| constraints.path_len_constraint.is_some());
    let has_wrong_type =
        certificate.iter_extensions().any(|extension| match (extension.parsed_extension(), side) {
            (ParsedExtension::NSCertType(kind), Side::Server) => !kind.ssl_server(),
            (ParsedExtension::NSCertType(kind), Side::Client) => !kind.ssl_client(),
            _ => false,
        });
    let has_critical_names =
        certificate.subject_alternative_name().ok().flatten().is_some_and(|names| names.critical);
    [
        (usage.is_some_and(|usage| !usage.digital_signature()), Flaw::NoDigitalSignature),
        (has_wrong_type, Flaw::WrongNetscapeType),
        (has_ca_attributes && !certificate.is_ca(), Flaw::CaAttributes),
        (certificate.subject().iter().next().is_none() && !has_critical_names, Flaw::EmptySubject),
    ]
}

/// Checks a CA. `below` holds the CAs between it and the leaf certificate.
fn ca_checks(link: &Link<'_>, below: &[Link<'_>], side: Side, now: u64) -> [(bool, Flaw); 8] {
    let certificate = &link.certificate;
    let usage = certificate.key_usage().ok().flatten().map(|usage| usage.value);
    let constraints = certificate.basic_constraints().ok().flatten();
    let length_max = constraints.as_ref().and_then(|constraints| constraints.value.path_len_constraint);
    let length = below.iter().filter(|link| !link.is_issued_by(link)).count();
    let allows_side = certificate.extended_key_usage().ok().flatten().is_none_or(|usage| match side {
        Side::Server => usage.value.server_auth,
        Side::Client => usage.value.client_auth,
    });
    [
        (!certificate.is_ca(), Flaw::NotACa),
        (usage.is_some_and(|usage| !usage.key_cert_sign()), Flaw::NoCertificateSigning),
        (length_max.is_some_and(|length_max| length > length_max as usize), Flaw::PathTooLong),
        (!allows_side, Flaw::WrongExtendedKeyUsage),
        (link.is_trusted && !link.is_valid_at(now), Flaw::NotValidNow),
        (link.subject_key_identifier().is_none(), Flaw::NoSubjectKeyIdentifier),
        (usage.is_none(), Flaw::NoKeyUsage),
        (
            certificate.is_ca() && constraints.is_some_and(|constraints| !constraints.critical),
            Flaw::ConstraintsNotCritical,
        ),
    ]
}

impl<'a> Link<'a> {
    /// Parses the certificates, and skips those that are malformed.
    fn all(certificates: &'a [CertificateDer<'_>], is_trusted: bool) -> impl Iterator<Item = Self> {
        let parsed = certificates.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
        parsed.map(move |(_, certificate)| Self { certificate, is_trusted })
    }

    fn is_valid_at(&self, time: u64) -> bool {
        let validity = self.certificate.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&time.cast_signed())
    }

    /// Compares the names as text, because OpenSSL ignores their string types.
    fn is_issued_by(&self, issuer: &Link<'_>) -> bool {
        self.certificate.issuer().to_string().eq_ignore_ascii_case(&issuer.certificate.subject().to_string())
    }

    /// Whether `issuer` signed this certificate. OpenSSL supports algorithms that cannot be verified here, so a
    /// signature with such an algorithm is assumed to be valid.
    fn is_signed_by(&self, issuer: &Link<'_>) -> bool {
        self.is_issued_by(issuer)
            && (self.has_weak_signature()
                || matches!(
                    self.certificate.verify_signature(Some(issuer.certificate.public_key())),
                    Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)
                ))
    }

    /// Whether this certificate's authority key identifier matches `issuer`. Missing parts count as a match.
    fn identifies(&self, issuer: &Link<'_>) -> bool {
        self.authority_key_identifier().is_none_or(|authority| {
            let keys = authority.key_identifier.as_ref().zip(issuer.subject_key_identifier());
            keys.is_none_or(|(named, actual)| named.0 == actual)
                && authority
                    .authority_cert_serial
                    .is_none_or(|serial| serial == issuer.certificate.raw_serial())
        })
    }

    fn authority_key_identifier(&self) -> Option<&AuthorityKeyIdentifier<'_>> {
        self.certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(identifier) => Some(identifier),
            _ => None,
        })
    }

    fn subject_key_identifier(&self) -> Option<&[u8]> {
        self.certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0),
            _ => None,
        })
    }

    fn has_unknown_critical_extension(&self) -> bool {
        self.certificate.iter_extensions().filter(|extension| extension.critical).any(|extension| {
            !matches!(
                extension.parsed_extension(),
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
                    | ParsedExtension::NameConstraints(_)
                    | ParsedExtension::CertificatePolicies(_)
                    | ParsedExtension::PolicyConstraints(_)
                    | ParsedExtension::PolicyMappings(_)
                    | ParsedExtension::InhibitAnyPolicy(_)
                    | ParsedExtension::CRLDistributionPoints(_)
                    | ParsedExtension::NSCertType(_)
            )
        })
    }

    fn has_short_key(&self) -> bool {
        matches!(self.certificate.public_key().parsed(), Ok(PublicKey::RSA(key)) if key.key_size() < RSA_BITS_MIN)
    }

    fn has_weak_signature(&self) -> bool {
        const ECDSA_WITH_SHA1: &str = "1.2.840.10045.4.1";
        let algorithm = &self.certificate.signature_algorithm.algorithm;
        [OID_PKCS1_SHA1WITHRSA, OID_PKCS1_MD5WITHRSAENC].contains(algorithm)
            || algorithm.to_id_string() == ECDSA_WITH_SHA1
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
        ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, date_time_ymd,
    };

    use super::*;
    use crate::certificates::generate;
    use crate::tls::{Holder, PemFiles, verify};

    /// A time in the year 2027, in seconds since 1970.
    const NOW: u64 = 1_800_000_000;

    /// The parameters of a root CA, an intermediate CA and a node's certificate.
    type Set = [CertificateParams; 3];

    const ROOT: usize = 0;
    const ISSUING: usize = 1;
    const NODE: usize = 2;

    fn good_set() -> Set {
        ["root", "issuing", "node"].map(|name| {
            let mut parameters = CertificateParams::new(["*.node.krita.internal".to_owned()]).unwrap();
            parameters.distinguished_name.push(DnType::CommonName, name);
            parameters.use_authority_key_identifier_extension = true;
            (parameters.is_ca, parameters.key_usages) = match name {
                "node" => (IsCa::ExplicitNoCa, vec![KeyUsagePurpose::DigitalSignature]),
                _ => (IsCa::Ca(BasicConstraints::Unconstrained), vec![KeyUsagePurpose::KeyCertSign]),
            };
            parameters
        })
    }

    /// Returns the incompatibilities of a chain that rustls accepts.
    fn findings(ca: &str, chain: &str) -> Vec<(String, Flaw)> {
        let files = PemFiles { ca: ca.as_bytes(), certificate: chain.as_bytes(), key: None };
        let verified = verify(files, Holder::Node { cores: 1 }, NOW).unwrap();
        assert_eq!(verified.defects, []);
        verified.incompatibilities.into_iter().map(|found| (found.subject, found.flaw)).collect()
    }

    /// Returns the incompatibilities of a certificate set. `trusted` lists the positions of the certificates in
    /// `ca.crt`.
    fn findings_of([root, issuing, node]: Set, trusted: &[usize]) -> Vec<(String, Flaw)> {
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(root, key()).unwrap();
        let issuing = CertifiedIssuer::signed_by(issuing, key(), &root).unwrap();
        let pem = [root.pem(), issuing.pem(), node.signed_by(&key(), &issuing).unwrap().pem()];
        let ca: String = trusted.iter().map(|position| pem[*position].as_str()).collect();
        findings(&ca, &format!("{}{}", pem[NODE], pem[ISSUING]))
    }

    #[test]
    fn valid_and_generated_certificate_sets_are_compatible_with_openssl() {
        for trusted in [&[ROOT][..], &[ISSUING, ROOT]] {
            assert_eq!(findings_of(good_set(), trusted), []);
        }
        let set = generate(&[]).unwrap();
        assert_eq!(findings(&set.ca_crt, &set.node_crt), []);
    }

    #[test]
    fn trusting_only_an_intermediate_ca_is_reported_as_a_missing_root() {
        assert_eq!(findings_of(good_set(), &[ISSUING]), [("CN=issuing".to_owned(), Flaw::NoRoot)]);
    }

    #[test]
    fn each_incompatibility_names_the_flawed_certificate() {
        type Change = fn(&mut CertificateParams);
        let cases: [(usize, Change, Flaw); 10] = [
            (ROOT, |it| it.is_ca = IsCa::ExplicitNoCa, Flaw::NotACa),
            (ROOT, |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), Flaw::PathTooLong),
            (
                ROOT,
                |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
                Flaw::WrongExtendedKeyUsage,
            ),
            (ROOT, |it| it.not_before = date_time_ymd(2100, 1, 1), Flaw::NotValidNow),
            (ROOT, |it| it.custom_extensions.push(critical_extension()), Flaw::UnknownCriticalExtension),
            (
                ISSUING,
                |it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature],
                Flaw::NoCertificateSigning,
            ),
            (ISSUING, |it| it.key_usages.clear(), Flaw::NoKeyUsage),
            (NODE, |it| it.key_usages = vec![KeyUsagePurpose::ContentCommitment], Flaw::NoDigitalSignature),
            (NODE, |it| it.key_usages.push(KeyUsagePurpose::KeyCertSign), Flaw::CaAttributes),
            (NODE, |it| it.use_authority_key_identifier_extension = false, Flaw::NoAuthorityKeyIdentifier),
        ];
        for (position, change, flaw) in cases {
            let mut set = good_set();
            change(&mut set[position]);
            let subject = ["CN=root", "CN=issuing", "CN=node"][position].to_owned();
            assert_eq!(findings_of(set, &[ROOT]), [(subject, flaw)]);
        }
    }

    #[test]
    fn reissued_ca_with_a_new_key_identifier_is_reported_as_a_mismatch() {
        let ([mut root, _, node], key) = (good_set(), KeyPair::generate().unwrap());
        let first = CertifiedIssuer::self_signed(root.clone(), &key).unwrap();
        let node = node.signed_by(&KeyPair::generate().unwrap(), &first).unwrap().pem();
        root.key_identifier_method = KeyIdMethod::PreSpecified(vec![7; 20]);
        let second = root.self_signed(&key).unwrap().pem();
        assert_eq!(findings(&second, &node), [("CN=node".to_owned(), Flaw::WrongAuthorityKeyIdentifier)]);
        assert_eq!(findings(&(second + &first.pem()), &node), []);
    }

    fn critical_extension() -> CustomExtension {
        let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
        extension.set_criticality(true);
        extension
    }
}
