//! `kritactl cert renew`: the same certificates again, valid for longer or signed by another authority.
//!
//! Keys stay unless new ones are asked for. So a single file changes, and a node never finds a certificate beside the
//! key of another.

use std::path::Path;

use krita_net::tls::Holder;

use super::folder::{ANY_NODE, Held, Signer, held, is_for_node, length_of, with_copies};
use super::steps::Steps;
use super::{RenewArguments, day};
use crate::certificates::{Certificate, check_hosts};
use crate::failure::Failure;
use crate::note;
use crate::output::{Output, Printer};
use crate::save::Secrecy;

pub(super) fn renew(
    folder: &Path,
    arguments: &RenewArguments,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    check_hosts("--add-host", &arguments.add_host, "without a port").map_err(Failure::Usage)?;
    let signer = Signer::of(folder)?;
    let folders = with_copies(folder, &signer.authorities);
    let mut all: Vec<Held> = Vec::new();
    for folder in &folders {
        all.extend(held(folder, &signer.authorities)?);
    }
    if all.is_empty() {
        return Err(Failure::Refused(format!(
            "nothing to renew: {} contains no certificate with its key. Create one with `kritactl cert node`",
            folder.display()
        )));
    }
    let mut steps = Steps::default();
    let is_same = |one: &Held, other: &Held| one.text == other.text && one.key == other.key;
    for (at, first) in all.iter().enumerate() {
        // Copies of one certificate stay copies.
        if !all[..at].iter().any(|earlier| is_same(earlier, first)) {
            let places: Vec<&Held> = all[at..].iter().filter(|one| is_same(one, first)).collect();
            plan(&signer, first, &places, arguments, &mut steps)?;
        }
    }
    let has_copies = folders.len() > 1;
    if steps.carry_out(arguments.asked, print)? && has_copies && print.output() == Output::Text {
        note::say("next: copy the changed files to the hosts; running nodes reload them within seconds");
    }
    Ok(())
}

/// Renews one certificate, which may lie in several places.
fn plan(
    signer: &Signer,
    Held { path, certificate, text, key, key_path }: &Held,
    places: &[&Held],
    arguments: &RenewArguments,
    steps: &mut Steps,
) -> Result<(), Failure> {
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
        Failure::Refused(format!("cannot create a certificate for {}: {error}; {advice}", key_path.display()))
    })?;
    signer.verify(&made, holder)?;
    for place in places {
        if arguments.new_key {
            steps.replace(&place.key_path, &made.key, Secrecy::Secret, "");
        }
        let about = format!("{about}, valid until {}", day(validity.until));
        steps.replace(&place.path, &made.certificate, Secrecy::Public, &about);
    }
    Ok(())
}
