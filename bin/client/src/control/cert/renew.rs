//! `kritactl cert renew`: reissues certificates with a later expiry or from another CA.
//!
//! Keys are reused unless `--new-key` is given. With a reused key only one file changes, so a node never reads a
//! certificate with a key that does not match.

use std::path::Path;

use krita_net::tls::Holder;

use super::folder::{
    ANY_NODE, CertificatePair, Signer, certificate_pairs, is_for_node, length_of, with_copies,
};
use super::steps::Steps;
use super::{RenewArguments, day};
use crate::certificates::{Certificate, check_hosts};
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::{Output, Printer};
use crate::save::Secrecy;

pub(super) fn renew(folder: &Path, arguments: &RenewArguments, print: &mut Printer<'_>) -> Result {
    check_hosts("--add-host", &arguments.add_host, "without a port").map_err(Failure::Usage)?;
    let signer = Signer::of(folder)?;
    let folders = with_copies(folder, &signer.authorities);
    let mut all: Vec<CertificatePair> = Vec::new();
    for folder in &folders {
        all.extend(certificate_pairs(folder, &signer.authorities)?);
    }
    if all.is_empty() {
        return Err(refused!(
            "nothing to renew: {} contains no certificate with its key. Create one with `kritactl cert node`",
            folder.display()
        ));
    }
    let mut steps = Steps::default();
    let is_same =
        |one: &CertificatePair, other: &CertificatePair| one.text == other.text && one.key == other.key;
    for (at, first) in all.iter().enumerate() {
        // Identical copies of a certificate are renewed once, so that they stay identical.
        if !all[..at].iter().any(|earlier| is_same(earlier, first)) {
            let copies: Vec<&CertificatePair> = all[at..].iter().filter(|one| is_same(one, first)).collect();
            plan(&signer, first, &copies, arguments, &mut steps)?;
        }
    }
    let has_copies = folders.len() > 1;
    if steps.apply(arguments.asked, print)? && has_copies && print.output() == Output::Text {
        note::say("next: copy the changed files to the hosts; running nodes reload them within seconds");
    }
    Ok(())
}

/// Plans the renewal of one certificate in all of its `copies`.
fn plan(
    signer: &Signer,
    CertificatePair { path, certificate, text, key, key_path }: &CertificatePair,
    copies: &[&CertificatePair],
    arguments: &RenewArguments,
    steps: &mut Steps,
) -> Result {
    let issuers = [signer.authorities.clone(), Certificate::all(text).unwrap_or_default()].concat();
    let validity = signer.validity(arguments.expires.or_else(|| length_of(certificate, &issuers)));
    let key = String::from_utf8_lossy(key);
    let key = (!arguments.new_key).then_some(&*key);
    let (made, holder, about) = if is_for_node(path, certificate) {
        let mut hosts = certificate.names.clone();
        hosts.extend(arguments.add_host.iter().filter(|host| !certificate.names.contains(host)).cloned());
        (signer.authority.node(&hosts, key, validity), ANY_NODE, "for a node")
    } else {
        (signer.authority.client(&certificate.name, key, validity), Holder::Client, "for a client")
    };
    let made = made.map_err(|error| {
        let advice = "use --new-key to generate a new key";
        refused!("cannot create a certificate for {}: {error}; {advice}", key_path.display())
    })?;
    signer.verify(&made, holder)?;
    for copy in copies {
        if arguments.new_key {
            steps.replace(&copy.key_path, &made.key, Secrecy::Secret, "");
        }
        let about = format!("{about}, valid until {}", day(validity.until));
        steps.replace(&copy.path, &made.certificate, Secrecy::Public, &about);
    }
    Ok(())
}
