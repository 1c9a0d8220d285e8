//! Parses certificates for display and checks: subject, names, validity and issuer.

use std::net::IpAddr;

use krita_net::tls::certificate_is_a_nodes;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Name;

/// The first line of a PEM certificate.
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

/// The last line of a PEM certificate.
const END: &str = "-----END CERTIFICATE-----";

/// The purpose of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A CA, which signs other certificates.
    Authority,
    /// Authenticates a node to its peers.
    Node,
    /// Any other certificate.
    Client,
}

impl Role {
    /// The name used in output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Authority => "authority",
            Self::Node => "node",
            Self::Client => "client",
        }
    }
}

/// One certificate of a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    /// The full subject.
    pub subject: String,
    /// The subject's common name.
    pub name: String,
    /// The issuer's common name.
    pub issuer: String,
    /// The certificate's purpose.
    pub role: Role,
    /// The host names and addresses for which the certificate is valid.
    pub names: Vec<String>,
    /// The start of its validity, in seconds since 1970.
    pub from: u64,
    /// The end of its validity, in seconds since 1970.
    pub until: u64,
    /// The PEM block, with a final line feed.
    pub pem: String,
    der: CertificateDer<'static>,
}

impl Certificate {
    /// Parses all certificates in a file. The result has at least one.
    ///
    /// # Errors
    /// The file has no certificate, or a malformed one. The caller should prefix the message with the file's name.
    pub fn all(file: &[u8]) -> Result<Vec<Self>, String> {
        let text = String::from_utf8_lossy(file);
        let blocks = text.split_inclusive(END).filter_map(|block| block.find(BEGIN).map(|at| &block[at..]));
        let found: Vec<Self> = blocks.map(Self::read).collect::<Result<_, _>>()?;
        if found.is_empty() { Err("contains no certificate in PEM format".to_owned()) } else { Ok(found) }
    }

    /// Returns these certificates as the contents of a PEM file.
    pub fn pem_of(all: &[Self]) -> String {
        all.iter().map(|certificate| certificate.pem.as_str()).collect()
    }

    fn read(pem: &str) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| format!("contains no certificate in PEM format: {error}"))?;
        let (_, parsed) = parse_x509_certificate(&der)
            .map_err(|error| format!("contains a malformed certificate: {error}"))?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let role = match () {
            () if parsed.is_ca() => Role::Authority,
            () if certificate_is_a_nodes(&der) => Role::Node,
            () => Role::Client,
        };
        Ok(Self {
            subject: parsed.subject().to_string(),
            name: common_name(parsed.subject()),
            issuer: common_name(parsed.issuer()),
            role,
            names: names(&parsed),
            from: seconds(parsed.validity().not_before),
            until: seconds(parsed.validity().not_after),
            pem: format!("{pem}\n"),
            der: der.clone().into_owned(),
        })
    }

    /// Whether `authority` is a CA and has signed this certificate.
    pub fn is_signed_by(&self, authority: &Self) -> bool {
        let (Ok((_, own)), Ok((_, its))) =
            (parse_x509_certificate(&self.der), parse_x509_certificate(&authority.der))
        else {
            return false;
        };
        authority.role == Role::Authority && own.verify_signature(Some(its.public_key())).is_ok()
    }

    /// Whether this certificate is one of `authorities`, or is signed by one of them or by an intermediate CA in
    /// `file`. This checks one link: to verify a chain, call it for every certificate in `file`.
    pub fn is_vouched_for(&self, authorities: &[Self], file: &[Self]) -> bool {
        let others = file.iter().filter(|other| *other != self);
        authorities.contains(self) || authorities.iter().chain(others).any(|other| self.is_signed_by(other))
    }

    /// Whether `file` contains this certificate's private key.
    ///
    /// # Errors
    /// The file has no key, or one of an unsupported type. The caller should prefix the message with the file's name.
    pub fn has_key(&self, file: &[u8]) -> Result<bool, String> {
        let key = PrivateKeyDer::from_pem_slice(file)
            .map_err(|error| {
            format!(
                "contains no unencrypted private key in PEM format: {error}. To convert or decrypt a key, run \
                 `openssl pkey -in OLD -out NEW`"
            )
        })?;
        let key = any_supported_type(&key).map_err(|_| {
            "must be an ECDSA P-256 or P-384 key, an Ed25519 key, or an RSA key of 2048 to 4096 bits"
                .to_owned()
        })?;
        Ok(CertifiedKey::new(vec![self.der.clone()], key).keys_match().is_ok())
    }
}

fn common_name(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().next().and_then(|it| it.as_str().ok());
    common.map_or_else(|| name.to_string(), str::to_owned)
}

fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(bytes) => Some(IpAddr::from(bytes).to_string()),
            Err(_) => <[u8; 16]>::try_from(*bytes).ok().map(|bytes| IpAddr::from(bytes).to_string()),
        },
        _ => None,
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    names.map(|names| names.value.general_names.iter().filter_map(text).collect()).unwrap_or_default()
}

/// Validates the host names and addresses that `flag` gave for node certificates. `port` is advice that is appended to
/// the error message if a host includes a port.
///
/// # Errors
/// A host is invalid or listed twice. The message is for the user.
pub fn check_hosts(flag: &str, hosts: &[String], port: &str) -> Result<(), String> {
    let is_plain = |host: &String| !host.is_empty() && !host.contains([' ', '/', '"', '[']);
    let has_port = |host: &&String| host.matches(':').count() == 1;
    if let Some(host) = hosts.iter().find(has_port) {
        return Err(format!("invalid {flag} {host}: specify only the host, {port}"));
    }
    if let Some(host) = hosts.iter().find(|host| !host.is_ascii()) {
        return Err(format!("invalid {flag} {host}: use the ASCII form of the name (xn--...)"));
    }
    if let Some(host) = hosts.iter().find(|host| !is_plain(host)) {
        return Err(format!("invalid {flag} \"{host}\": specify host names or IP addresses, such as a,b,c"));
    }
    if let Some(host) = hosts.iter().enumerate().find(|(at, host)| hosts[..*at].contains(host)) {
        return Err(format!("{flag} lists {} twice: list each host once", host.1));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use krita_net::certificates::{Authority, Validity, generate};

    #[test]
    fn certificate_fields_are_parsed() {
        let hosts = ["box.example", "10.0.0.7", "fd00::3"].map(str::to_owned);
        let (set, other) = (generate(&hosts).unwrap(), generate(&[]).unwrap());
        let read = |text: &str| Certificate::all(text.as_bytes()).unwrap().remove(0);
        let (authority, node) = (read(&set.ca_crt), read(&set.node_crt));
        assert!(hosts.iter().all(|host| node.names.contains(host)), "{:?}", node.names);
        assert!(!node.names.contains(&"other.example".to_owned()));
        assert_eq!((authority.role, node.role), (Role::Authority, Role::Node));
        assert_eq!((node.name.as_str(), node.issuer.as_str()), ("Krita node", "Krita certificate authority"));
        assert_eq!((node.from, node.until), (Validity::LONG.from, Validity::LONG.until));
        assert!(
            krita_net::tls::timestamp(node.from).as_str() < "2019-07",
            "Apple's clients reject a later start"
        );
        assert!(node.is_signed_by(&authority) && !node.is_signed_by(&read(&other.ca_crt)));
        assert!(!node.is_signed_by(&node));
        assert_eq!(node.has_key(set.node_key.as_bytes()), Ok(true));
        assert_eq!(authority.has_key(set.ca_key.as_bytes()), Ok(true));
        assert_eq!(node.has_key(set.ca_key.as_bytes()), Ok(false));
        assert!(node.has_key(set.node_crt.as_bytes()).is_err());
    }

    #[test]
    fn client_certificate_never_has_node_role() {
        let set = generate(&[]).unwrap();
        let authority = Authority::new(&set.ca_crt, &set.ca_key).unwrap();
        for name in ["till-7", "node", "c0.node.krita.internal", "Krita node"] {
            let client = authority.client(name, None, Validity::LONG).unwrap();
            let client = Certificate::all(client.certificate.as_bytes()).unwrap().remove(0);
            assert_eq!((client.role, client.name.as_str()), (Role::Client, name));
            assert!(client.names.is_empty());
        }
    }

    #[test]
    fn all_certificates_in_a_file_are_parsed() {
        let (a, b) = (generate(&[]).unwrap(), generate(&[]).unwrap());
        let text = format!("# The old one.\r\n{}# The new one.\n{}\n", a.ca_crt, b.ca_crt);
        let found = Certificate::all(text.as_bytes()).unwrap();
        let again: String = found.iter().map(|it| it.pem.as_str()).collect();
        assert_eq!(Certificate::all(again.as_bytes()).unwrap(), found);
        assert_eq!(found.len(), 2);
        for text in ["", "nothing", &a.ca_key, &text[..200]] {
            assert!(Certificate::all(text.as_bytes()).is_err(), "{text}");
        }
    }
}
