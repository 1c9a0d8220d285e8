//! Checks the certificates and the token: they must exist, match each other and be unexpired, and keys must be private.

use std::fs;
use std::ops::Range;
use std::path::Path;

use krita_net::tls::{Defect, Holder, PemFiles, verify};
use kritaclient::Profile;
use kritaclient::node_file::read_pem;

use super::{Check, Subject};
use crate::certificates::Certificate;
use crate::control::cert::{DAY_S, DAYS_MIN, day, now};

pub(super) fn checks(subject: &Subject, known: &Profile) -> Vec<Check> {
    let mut checks = match &subject.certificates {
        _ if known.insecure => vec![Check::warning(
            "certificates",
            "TLS is disabled: anyone on the network path can read and modify all traffic",
            "use this only for tests on one machine",
        )],
        None => vec![Check::bad(
            "certificates",
            "no certificates found",
            "specify their directory with --tls-cert-path, or run this command where `kritad init` was run",
        )],
        Some(folder) => of_folder(folder, subject),
    };
    checks.push(match known.token.as_deref() {
        Some(token) if !token.is_empty() => Check::good("token", "found"),
        Some(_) | None => Check::warning(
            "token",
            "no token found: only connectivity to the nodes can be checked",
            "set KRITA_TOKEN, or run this command in the directory with admin.token",
        ),
    });
    checks
}

/// Returns advice for renewing a node certificate. If the CA key is in `folder`, the advice is a command to run.
fn renewal(folder: &Path) -> String {
    match folder.join("ca.key").exists() {
        true => format!("kritactl cert renew {}", folder.display()),
        false => {
            "get a new node.crt from your CA. With Krita's own CA, run `kritactl cert renew` where ca.key is \
            stored, and copy node.crt here"
                .to_owned()
        }
    }
}

/// Returns advice for replacing the CA. If the CA key is in `folder`, the advice is a command to run.
fn replacement(folder: &Path) -> String {
    match folder.join("ca.key").exists() {
        true => format!("start replacing the CA with `kritactl cert authority {} --add`", folder.display()),
        false => {
            "to start replacing the CA, run `kritactl cert authority --add` where ca.key is stored".to_owned()
        }
    }
}

fn of_folder(folder: &Path, subject: &Subject) -> Vec<Check> {
    let read = |name: &str| {
        let path = folder.join(name);
        let advice = "copy it from where `kritad init` was run, or create a node certificate with `kritactl cert node`";
        read_pem(&path)
            .map_err(|error| Check::bad("certificates", format!("{}: {error}", path.display()), advice))
    };
    let parsed = |name: &str, advice: String| {
        Certificate::all(&read(name)?).map_err(|reason| {
            Check::bad("certificates", format!("{} {reason}", folder.join(name).display()), advice)
        })
    };
    let authorities = match parsed("ca.crt", "restore the correct file".to_owned()) {
        Ok(authorities) => authorities,
        Err(check) => return vec![check],
    };
    let (now, ca) = (now(), folder.join("ca.crt"));
    let mut checks: Vec<Check> = authorities
        .iter()
        .map(|one| expiry(&ca.display().to_string(), one.from..one.until, now, &replacement(folder)))
        .collect();
    // A machine that runs no node needs no node certificate.
    if !subject.is_node && !folder.join("node.crt").exists() {
        return checks;
    }
    let (chain, key) = match (parsed("node.crt", renewal(folder)), read("node.key")) {
        (Ok(chain), Ok(key)) => (chain, key),
        (chain, key) => {
            checks.extend(chain.err().into_iter().chain(key.err()));
            return checks;
        }
    };
    let (ca, certificate) = (Certificate::pem_of(&authorities), Certificate::pem_of(&chain));
    let files = PemFiles { ca: ca.as_bytes(), certificate: certificate.as_bytes(), key: Some(&key) };
    let cores = if subject.is_node { subject.cores } else { 1 };
    checks.extend(verification(folder, files, &chain[0], cores, now));
    for name in ["node.key", "ca.key"] {
        checks.extend(secrecy("certificates", &folder.join(name)));
    }
    checks
}

/// Verifies the node's certificate as its peers and clients will.
fn verification(folder: &Path, files: PemFiles<'_>, node: &Certificate, cores: u64, now: u64) -> Vec<Check> {
    let path = folder.join("node.crt").display().to_string();
    let verified = match verify(files, Holder::Node { cores: u16::try_from(cores).unwrap_or(u16::MAX) }, now)
    {
        Ok(verified) => verified,
        Err(error) => {
            let found = format!("cannot use the certificates in {}: {error}", folder.display());
            return vec![Check::bad(
                "certificates",
                found,
                "install a matching ca.crt, node.crt and node.key",
            )];
        }
    };
    let first = &verified.expiry;
    let mut checks = vec![match first.subject == node.subject {
        true => expiry(&path, node.from..first.at, now, &renewal(folder)),
        false => {
            let shown = format!("the CA \"{}\" in the chain of {path}", first.subject);
            expiry(&shown, node.from..first.at, now, "renew that CA, then reissue node.crt")
        }
    }];
    let is_reported = |defect: &Defect| {
        *defect == Defect::Expired(first.clone()) || *defect == Defect::NotYetValid(node.from)
    };
    for defect in verified.defects.iter().filter(|defect| !is_reported(defect)) {
        checks.push(Check::bad("certificates", format!("{path} {defect}"), ""));
    }
    for found in &verified.incompatibilities {
        checks.push(Check::warning("certificates", format!("{path} {found}"), ""));
    }
    if verified.defects.is_empty() && verified.incompatibilities.is_empty() {
        checks.push(Check::good(
            "certificates",
            "node.crt is valid for peers and clients, and matches node.key",
        ));
    }
    checks
}

fn expiry(shown: &str, valid: Range<u64>, now: u64, advice: &str) -> Check {
    let until = day(valid.end);
    if now < valid.start {
        let found = format!("{shown} is not valid until {}", day(valid.start));
        return Check::bad("certificates", found, "correct the system clock, or wait");
    }
    if valid.end <= now {
        return Check::bad("certificates", format!("{shown} expired on {until}"), advice);
    }
    match (valid.end - now) / DAY_S {
        days @ 0..DAYS_MIN => {
            Check::warning("certificates", format!("{shown} expires in {days} days ({until})"), advice)
        }
        days => Check::good("certificates", format!("{shown} is valid for {days} days, until {until}")),
    }
}

#[cfg(unix)]
pub(super) fn secrecy(name: &'static str, path: &Path) -> Option<Check> {
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(path).ok()?.permissions().mode() & 0o777;
    (mode & 0o077 != 0).then(|| {
        let found = format!("{} is readable by other users (mode {mode:o})", path.display());
        Check::warning(name, found, format!("chmod 600 {}", path.display()))
    })
}

#[cfg(not(unix))]
pub(super) fn secrecy(_name: &'static str, _path: &Path) -> Option<Check> {
    None
}
