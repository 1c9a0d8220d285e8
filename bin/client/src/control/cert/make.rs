//! `kritactl cert node` and `kritactl cert client`: create a certificate with a new key. Existing files are never
//! replaced.

use std::path::Path;

use krita_net::certificates::CertifiedKey;
use krita_net::tls::{CA_CERTIFICATE_FILE, Holder, NODE_CERTIFICATE_FILE, NODE_KEY_FILE};

use super::folder::{ANY_NODE, Signer, authorities};
use super::steps::Steps;
use super::{ClientArguments, NodeArguments, SigningArguments, day};
use crate::certificates::{Certificate, check_hosts};
use crate::confirm::Consent;
use crate::failure::{Failure, Result, refused};
use crate::output::Printer;
use crate::save::Secrecy;

/// The longest common name that a certificate may have.
const NAME_BYTES_MAX: usize = 64;

pub(super) fn node(
    folder: &Path,
    authority: &Path,
    arguments: &NodeArguments,
    print: &mut Printer<'_>,
) -> Result {
    let hosts = &arguments.hosts;
    check_hosts("--host", hosts, "without a port").map_err(Failure::Usage)?;
    let signer = Signer::of(authority)?;
    let validity = signer.validity(arguments.signed.expires);
    let made = signer
        .authority
        .node(hosts, None, validity)
        .map_err(|error| refused!("cannot create a certificate for these names: {error}"))?;
    signer.verify(&made, ANY_NODE)?;
    let about = format!("for {}, valid until {}", hosts.join(", "), day(validity.until));
    let names = [NODE_CERTIFICATE_FILE, NODE_KEY_FILE];
    put(folder, &signer, &made, names, &about, &arguments.signed, print)
}

pub(super) fn client(
    folder: &Path,
    authority: &Path,
    arguments: &ClientArguments,
    print: &mut Printer<'_>,
) -> Result {
    let name = &arguments.name;
    let letter = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(letter);
    // These names would collide with the files of the CA and the node.
    if !is_name || name.starts_with('.') || ["ca", "node"].contains(&name.as_str()) {
        return Err(Failure::Usage(format!(
            "invalid client name \"{}\": use up to {NAME_BYTES_MAX} letters, digits, \".\", \"_\" and \"-\", and no \
             leading \".\". The names ca and node are reserved",
            name.escape_debug()
        )));
    }
    let signer = Signer::of(authority)?;
    let validity = signer.validity(arguments.signed.expires);
    let made = signer
        .authority
        .client(name, None, validity)
        .map_err(|error| refused!("cannot create a certificate: {error}"))?;
    signer.verify(&made, Holder::Client)?;
    let about = format!("valid until {}", day(validity.until));
    let (certificate, key) = (format!("{name}.crt"), format!("{name}.key"));
    put(folder, &signer, &made, [&certificate, &key], &about, &arguments.signed, print)
}

/// Writes a certificate and its key to a directory. Also writes `ca.crt` if the directory lacks it.
fn put(
    folder: &Path,
    signer: &Signer,
    made: &CertifiedKey,
    [certificate, key]: [&str; 2],
    about: &str,
    signed: &SigningArguments,
    print: &mut Printer<'_>,
) -> Result {
    let mut steps = Steps::default();
    let ca = folder.join(CA_CERTIFICATE_FILE);
    if !ca.exists() {
        steps.make(&ca, &Certificate::pem_of(&signer.authorities), Secrecy::Public, "");
    } else if !authorities(folder)?.contains(&signer.own) {
        return Err(refused!("{} does not contain the signing CA: choose another directory", ca.display()));
    }
    steps.make(&folder.join(key), &made.key, Secrecy::Secret, "");
    steps.make(&folder.join(certificate), &made.certificate, Secrecy::Public, about);
    steps.apply(Consent { yes: true, dry_run: signed.dry_run }, print).map(drop)
}
