//! Reads certificate directories in the layout that `kritad init` creates: `ca.crt` with one CA, or two during a
//! replacement; the signing key `ca.key`; and `node.crt` and other certificates, each next to its key.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_net::certificates::{self, CertifiedKey, Validity};
use krita_net::tls::{CA_CERTIFICATE_FILE, Holder, NODE_CERTIFICATE_FILE, PemFiles, verify};
use krita_proto::ordering::SortCold as _;
use kritaclient::node_file::read_pem;
use kritaclient::profile::folder_of as folder_of_profile;

use super::{day, now};
use crate::certificates::{Certificate, Role};
use crate::connection::ConnectionArguments;
use crate::failure::{Failure, Result, refused};
use crate::profile;

/// The CA's private key.
pub(super) const AUTHORITY_KEY_FILE: &str = "ca.key";

/// The certificate directory within a profile.
const CERTIFICATES_FOLDER: &str = "certs";

/// Certificates are backdated by this much, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(60 * 60);

/// The certificate holder to use for a node whose number of cores is unknown.
pub(super) const ANY_NODE: Holder = Holder::Node { cores: 1 };

/// Returns the certificate directory: the given one, or else the one from `--tls-cert-path` or the profile.
pub(super) fn folder_of(typed: Option<&Path>, connection: &ConnectionArguments) -> Result<PathBuf> {
    if let Some(folder) = typed {
        return Ok(folder.to_owned());
    }
    if let Some(path) = &connection.tls_cert_path {
        // The path may name the file ca.crt instead of its directory.
        let folder = if path.is_file() { path.parent().unwrap_or(Path::new("")) } else { path };
        return Ok(folder.to_owned());
    }
    let here = Path::new("");
    match &connection.profile {
        None => {
            let found = profile::find(None, here).ok().and_then(|found| found.certificates);
            Ok(found.unwrap_or_else(|| here.join(CERTIFICATES_FOLDER)))
        }
        Some(name) => {
            let found = profile::find(Some(name), here)?.certificates;
            let made = || folder_of_profile(name, here).map(|folder| folder.join(CERTIFICATES_FOLDER));
            found.map_or_else(|| made().map_err(Failure::Usage), Ok)
        }
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    read_pem(path).map_err(|error| refused!("cannot read {}: {error}", path.display()))
}

/// The certificates of a file.
pub(super) fn certificates_of(path: &Path) -> Result<Vec<Certificate>> {
    Certificate::all(&read(path)?).map_err(|reason| refused!("{} {reason}", path.display()))
}

/// The CAs in a directory's `ca.crt`.
pub(super) fn authorities(folder: &Path) -> Result<Vec<Certificate>> {
    let path = folder.join(CA_CERTIFICATE_FILE);
    if !path.exists() {
        return Err(refused!(
            "{} does not exist: run this command where `kritad init` was run, or specify the certificate directory. \
             To create a CA, run `kritactl cert authority`",
            path.display()
        ));
    }
    certificates_of(&path)
}

/// A certificate file and its key file.
pub(super) struct CertificatePair {
    pub(super) path: PathBuf,
    pub(super) key_path: PathBuf,
    pub(super) certificate: Certificate,
    /// The contents of the certificate file.
    pub(super) text: Vec<u8>,
    pub(super) key: Vec<u8>,
}

/// Returns a directory's certificates that have a key file, sorted by name. It includes only node certificates and
/// certificates that one of `authorities` has signed.
pub(super) fn certificate_pairs(folder: &Path, authorities: &[Certificate]) -> Result<Vec<CertificatePair>> {
    let mut found = Vec::new();
    for path in certificate_files(folder)? {
        let key_path = path.with_extension("key");
        if path.ends_with(CA_CERTIFICATE_FILE) || !key_path.exists() {
            continue;
        }
        let (text, key) = (read(&path)?, read(&key_path)?);
        let certificate = match certificates_of(&path) {
            Ok(mut all) => all.remove(0),
            Err(failure) if path.ends_with(NODE_CERTIFICATE_FILE) => return Err(failure),
            // Ignore an unparsable file, like any other unrelated file.
            Err(_) => continue,
        };
        let is_ours = authorities.iter().any(|authority| certificate.is_signed_by(authority));
        if is_ours || is_for_node(&path, &certificate) {
            found.push(CertificatePair { path, key_path, certificate, text, key });
        }
    }
    Ok(found)
}

/// Whether a certificate is meant for a node. This is always true for `node.crt`, even if it lacks the names that a
/// node certificate requires.
pub(super) fn is_for_node(path: &Path, certificate: &Certificate) -> bool {
    certificate.role == Role::Node || path.ends_with(NODE_CERTIFICATE_FILE)
}

/// The `.crt` files in a directory: `ca.crt` first, then the others by name.
pub(super) fn certificate_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let failed = |error| refused!("cannot read {}: {error}", folder.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|it| it == "crt") && path.is_file() {
            files.push(path);
        }
    }
    files.sort_cold_by_key(|path| (!path.ends_with(CA_CERTIFICATE_FILE), path.clone()));
    Ok(files)
}

/// Returns `folder` and its copies for other machines, which `kritad init --hosts` creates: `node1/certs` next to
/// `certs`. A directory counts as a copy if it trusts one of `authorities`.
pub(super) fn with_copies(folder: &Path, authorities: &[Certificate]) -> Vec<PathBuf> {
    let mut all = vec![folder.to_owned()];
    let (Some(parent), Some(name)) = (folder.parent(), folder.file_name()) else { return all };
    let listed = fs::read_dir(if parent.as_os_str().is_empty() { Path::new(".") } else { parent });
    let beside = listed.into_iter().flatten().flatten().map(|it| parent.join(it.file_name()).join(name));
    let is_copy = |copy: &PathBuf| {
        let its = read_pem(&copy.join(CA_CERTIFICATE_FILE)).ok().and_then(|it| Certificate::all(&it).ok());
        its.is_some_and(|its| its.iter().any(|one| authorities.contains(one)))
    };
    let mut copies: Vec<PathBuf> = beside.filter(is_copy).collect();
    copies.sort();
    all.extend(copies);
    all
}

/// A CA with its private key.
pub(super) struct Signer {
    /// All CAs in `ca.crt`.
    pub(super) authorities: Vec<Certificate>,
    /// The CA that matches `ca.key`.
    pub(super) own: Certificate,
    pub(super) authority: certificates::Authority,
}

impl Signer {
    /// Loads the CA whose key is in `folder`.
    pub(super) fn of(folder: &Path) -> Result<Self> {
        let authorities = authorities(folder)?;
        let path = folder.join(AUTHORITY_KEY_FILE);
        if !path.exists() {
            return Err(refused!(
                "cannot sign: {} does not exist. Run this command where `kritad init` was run, or specify the \
                 directory with the CA key. If the key is lost, create a new CA with `kritactl cert authority --add`",
                path.display()
            ));
        }
        let key = read(&path)?;
        let mut own = None;
        for authority in &authorities {
            let has = authority.has_key(&key);
            if has.map_err(|reason| refused!("{} {reason}", path.display()))? {
                own = Some(authority.clone());
            }
        }
        let Some(own) = own else {
            return Err(refused!(
                "{} does not match any CA in {CA_CERTIFICATE_FILE} in the same directory: restore the correct key",
                path.display()
            ));
        };
        let authority = certificates::Authority::new(&own.pem, &String::from_utf8_lossy(&key))
            .map_err(|error| refused!("cannot sign with {}: {error}", path.display()))?;
        if own.until <= now() {
            return Err(refused!(
                "the CA in {} expired on {}: create a new one with `kritactl cert authority --add`",
                folder.display(),
                day(own.until)
            ));
        }
        Ok(Self { authorities, own, authority })
    }

    /// Fails if peers or clients would reject a certificate that this CA has just signed, for example because of the
    /// CA's name constraints. The validity dates are not checked, because the user chose them.
    pub(super) fn verify(&self, made: &CertifiedKey, holder: Holder) -> Result {
        let (certificate, key) = (made.certificate.as_bytes(), Some(made.key.as_bytes()));
        let reason = match verify(PemFiles { ca: self.own.pem.as_bytes(), certificate, key }, holder, now()) {
            Ok(verified) => match verified.defects.iter().find(|defect| !defect.is_about_time()) {
                None => return Ok(()),
                Some(defect) => format!("the new certificate {defect}"),
            },
            Err(error) => error.to_string(),
        };
        Err(refused!("cannot sign with the CA \"{}\": {reason}", self.own.subject))
    }

    /// Returns the validity period of a new certificate. It starts now and lasts `length`, or as long as possible if
    /// that is `None`. It never outlasts the CA.
    pub(super) fn validity(&self, length: Option<Duration>) -> Validity {
        let Validity { from, until } = validity(length);
        Validity { from, until: until.min(self.own.until) }
    }
}

/// Returns a validity period that starts now and lasts `length`. The default is [`Validity::LONG`], which Apple's
/// clients accept.
pub(super) fn validity(length: Option<Duration>) -> Validity {
    let Some(length) = length else { return Validity::LONG };
    let now = now();
    Validity {
        from: now.saturating_sub(BACKDATE.as_secs()),
        until: now.saturating_add(length.as_secs()).min(Validity::LONG.until),
    }
}

/// Returns the lifetime that was requested for a certificate. Returns `None` if the certificate expires together with
/// its CA, so that a renewal under a new CA is not limited to the old CA's remaining lifetime.
pub(super) fn length_of(certificate: &Certificate, authorities: &[Certificate]) -> Option<Duration> {
    let is_capped = certificate.until == Validity::LONG.until
        || certificate.from == Validity::LONG.from
        || authorities.iter().any(|ca| ca.until == certificate.until && certificate.is_signed_by(ca));
    let length =
        Duration::from_secs(certificate.until.saturating_sub(certificate.from)).saturating_sub(BACKDATE);
    (!is_capped).then_some(length)
}
