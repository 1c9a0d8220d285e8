//! `kritactl cert authority`: creates a CA, or replaces one in steps.
//!
//! The only state is in the files: the CA whose key is in `ca.key` signs, and the others in `ca.crt` are old. So a
//! replacement that was interrupted at any point can be resumed or reverted.

use std::path::Path;

use krita_net::certificates::{self, AUTHORITY_NAME};
use krita_net::tls::CA_CERTIFICATE_FILE;

use super::folder::{
    AUTHORITY_KEY_FILE, Signer, authorities, certificate_pairs, read, validity, with_copies,
};
use super::steps::Steps;
use super::{AuthorityArguments, day};
use crate::certificates::Certificate;
use crate::confirm::Consent;
use crate::failure::{Result, refused};
use crate::note;
use crate::output::{Output, Printer};
use crate::save::Secrecy;

/// The key of the CA that is being replaced.
const OLD_KEY_FILE: &str = "ca.key.old";

/// Creates the first CA in a directory.
pub(super) fn make(folder: &Path, arguments: &AuthorityArguments, print: &mut Printer<'_>) -> Result {
    let path = folder.join(CA_CERTIFICATE_FILE);
    if path.exists() {
        return Err(refused!("{} already exists: to replace this CA, begin with --add", path.display()));
    }
    let made = new_authority(AUTHORITY_NAME, arguments)?;
    let mut steps = Steps::default();
    steps.make(&folder.join(AUTHORITY_KEY_FILE), &made.key, Secrecy::Secret, "do not copy it to the nodes");
    steps.make(&path, &made.certificate, Secrecy::Public, &until(&made.certificate));
    steps.apply(arguments.asked, print).map(drop)
}

/// Adds a new CA next to the old one. The new one signs from now on.
pub(super) fn add(folder: &Path, arguments: &AuthorityArguments, print: &mut Printer<'_>) -> Result {
    let all = authorities(folder)?;
    let (key, old_key) = (folder.join(AUTHORITY_KEY_FILE), folder.join(OLD_KEY_FILE));
    // The new key is written last. So if the current and old key files are equal, an earlier `--add` was interrupted
    // before it saved the newest CA's key.
    let was_interrupted = all.len() > 1 && key.exists() && old_key.exists() && read(&key)? == read(&old_key)?;
    let known = &all[..all.len() - usize::from(was_interrupted)];
    // If `ca.key` is lost, the current replacement cannot be finished, so another CA may be added.
    if known.len() > 1 && key.exists() {
        return Err(refused!(
            "{} already contains {} CAs: finish the current CA replacement first, with `kritactl cert renew` and \
             `kritactl cert authority --drop-old`",
            folder.join(CA_CERTIFICATE_FILE).display(),
            known.len()
        ));
    }
    let is_free = |name: &String| all.iter().all(|authority| authority.name != *name);
    let numbered = (2..).map(|number| format!("{AUTHORITY_NAME} {number}"));
    let name = std::iter::once(AUTHORITY_NAME.to_owned()).chain(numbered).find(is_free);
    let made = new_authority(&name.expect("the sequence of names is infinite"), arguments)?;
    let both: String = known.iter().map(|authority| &*authority.pem).chain([&*made.certificate]).collect();
    let mut steps = Steps::default();
    let copies = with_copies(folder, &all);
    if key.exists() {
        let text = String::from_utf8_lossy(&read(&key)?).into_owned();
        let about = "the old CA's key";
        match old_key.exists() {
            true => steps.replace(&old_key, &text, Secrecy::Secret, about),
            false => steps.make(&old_key, &text, Secrecy::Secret, about),
        }
    }
    for copy in &copies {
        steps.replace(&copy.join(CA_CERTIFICATE_FILE), &both, Secrecy::Public, "trusts both CAs");
    }
    match key.exists() {
        true => steps.replace(&key, &made.key, Secrecy::Secret, "the new CA's key"),
        false => steps.make(&key, &made.key, Secrecy::Secret, "the new CA's key"),
    }
    if steps.apply(arguments.asked, print)? && print.output() == Output::Text {
        note::say(
            "next: copy the new ca.crt to every node and client, and only then run `kritactl cert renew`",
        );
    }
    Ok(())
}

/// Removes all CAs except the signing one from `ca.crt`.
pub(super) fn drop_old(folder: &Path, confirmation: Consent, print: &mut Printer<'_>) -> Result {
    let Signer { authorities, own, .. } = Signer::of(folder)?;
    let old_key = folder.join(OLD_KEY_FILE);
    let copies = with_copies(folder, &authorities);
    for copy in &copies {
        let pairs = certificate_pairs(copy, &authorities)?;
        if let Some(one) = pairs.iter().find(|one| !one.certificate.is_signed_by(&own)) {
            return Err(refused!(
                "cannot drop the old CA: {} is still signed by it. Run `kritactl cert renew` first, and copy the \
                 renewed certificates to the nodes",
                one.path.display()
            ));
        }
    }
    let mut steps = Steps::default();
    for copy in &copies {
        let path = copy.join(CA_CERTIFICATE_FILE);
        if self::authorities(copy)? != [own.clone()] {
            steps.replace(&path, &own.pem, Secrecy::Public, "trusts only the new CA");
        }
    }
    if old_key.exists() {
        steps.remove(&old_key, "the old CA's key");
    }
    if steps.is_empty() {
        note::say(format_args!("nothing to do: {} is already the only CA", own.name));
        return Ok(print.end_list()?);
    }
    if steps.apply(confirmation, print)? && print.output() == Output::Text {
        note::say("next: copy the new ca.crt to every node and client");
    }
    Ok(())
}

fn new_authority(name: &str, arguments: &AuthorityArguments) -> Result<certificates::CertifiedKey> {
    certificates::authority(name, validity(arguments.expires))
        .map_err(|error| refused!("cannot create a CA: {error}"))
}

fn until(pem: &str) -> String {
    let made = Certificate::all(pem.as_bytes()).ok().and_then(|all| all.into_iter().next());
    made.map_or_else(String::new, |made| format!("valid until {}", day(made.until)))
}
