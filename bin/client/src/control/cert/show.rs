//! `kritactl cert show`: prints certificates, and reports those that need attention.

use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_net::CORE_DOMAIN;
use krita_net::tls::{CA_CERTIFICATE_FILE, Holder, PemFiles, verify};
use kritaclient::node_file::read_pem;
use serde_json::json;

use super::folder::{ANY_NODE, certificate_files, certificates_of, is_for_node};
use super::{DAY_S, day, now, timestamp};
use crate::certificates::{Certificate, Role};
use crate::failure::{Failure, Result, refused};
use crate::output::{Printer, shown};

/// Where the current time falls relative to a certificate's validity period.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Valid,
    ExpiresSoon,
    Expired,
    NotYet,
}

impl State {
    fn of(certificate: &Certificate, now: u64, within: Duration) -> Self {
        match () {
            () if certificate.until <= now => Self::Expired,
            () if certificate.from > now => Self::NotYet,
            () if certificate.until - now <= within.as_secs() => Self::ExpiresSoon,
            () => Self::Valid,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::ExpiresSoon => "runs out",
            Self::Expired => "expired",
            Self::NotYet => "not yet valid",
        }
    }

    fn text(self, certificate: &Certificate, now: u64) -> String {
        let (until, days) = (day(certificate.until), certificate.until.saturating_sub(now) / DAY_S);
        match self {
            Self::Valid => format!("valid until {until} ({days} days)"),
            Self::ExpiresSoon => format!("EXPIRES on {until} ({days} days)"),
            Self::Expired => format!("EXPIRED on {until}"),
            Self::NotYet => format!("NOT VALID before {}", day(certificate.from)),
        }
    }
}

/// Shows each certificate in these files and directories.
pub(super) fn show(paths: &[PathBuf], within: Duration, print: &mut Printer<'_>) -> Result {
    let now = now();
    let mut is_healthy = true;
    for path in paths {
        let files = if path.is_dir() { certificate_files(path)? } else { vec![path.clone()] };
        if files.is_empty() {
            return Err(refused!("{} contains no .crt files", path.display()));
        }
        for file in files {
            let beside = file.with_file_name(CA_CERTIFICATE_FILE);
            let authorities = if beside.exists() { Some(certificates_of(&beside)?) } else { None };
            let all = certificates_of(&file)?;
            let mut findings = findings(&file, &all, authorities.as_deref(), now);
            is_healthy &= findings.problems.is_empty();
            for certificate in &all {
                let is_trusted = authorities.as_ref().map(|them| certificate.is_vouched_for(them, &all));
                let state = State::of(certificate, now, within);
                is_healthy &= state == State::Valid && is_trusted != Some(false);
                let findings = std::mem::take(&mut findings);
                print_certificate(&file, certificate, state, is_trusted, &findings, now, print)?;
            }
        }
    }
    print.end_list()?;
    if is_healthy { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Why a chain would be rejected.
#[derive(Default)]
struct Findings {
    /// Reasons why Krita's nodes or clients would reject the chain.
    problems: Vec<String>,
    /// Reasons why only other TLS libraries would reject the chain. These do not affect the exit code.
    warnings: Vec<String>,
}

/// Verifies the certificate chain in a file against the CAs, if they are known. Also checks the private key if it is
/// readable.
fn findings(file: &Path, chain: &[Certificate], authorities: Option<&[Certificate]>, now: u64) -> Findings {
    let Some(authorities) = authorities else { return Findings::default() };
    let holder = match chain[0].role {
        _ if is_for_node(file, &chain[0]) => ANY_NODE,
        Role::Node | Role::Client => Holder::Client,
        Role::Authority => return Findings::default(),
    };
    let (ca, certificate) = (Certificate::pem_of(authorities), Certificate::pem_of(chain));
    let key = read_pem(&file.with_extension("key")).ok();
    let files = PemFiles { ca: ca.as_bytes(), certificate: certificate.as_bytes(), key: key.as_deref() };
    match verify(files, holder, now) {
        Ok(verified) => Findings {
            problems: verified.defects.iter().map(|defect| format!("{} {defect}", file.display())).collect(),
            warnings: verified
                .incompatibilities
                .iter()
                .map(|found| format!("{} {found}", file.display()))
                .collect(),
        },
        Err(error) => Findings {
            problems: vec![format!("cannot use {}: {error}", file.display())],
            warnings: Vec::new(),
        },
    }
}

fn print_certificate(
    file: &Path,
    certificate: &Certificate,
    state: State,
    is_trusted: Option<bool>,
    Findings { problems, warnings }: &Findings,
    now: u64,
    print: &mut Printer<'_>,
) -> std::io::Result<()> {
    let name = file.display().to_string();
    let Certificate { subject, issuer, role, names, .. } = certificate;
    // Omit the internal per-core names: every node certificate has them.
    let hosts: Vec<&str> = names.iter().map(String::as_str).filter(|it| !it.ends_with(CORE_DOMAIN)).collect();
    let mut text = format!("{name}  {} \"{}\"", role.name(), certificate.name);
    if !hosts.is_empty() {
        text += &format!(" for {}", hosts.join(", "));
    }
    if *role != Role::Authority {
        let foreign = if is_trusted == Some(false) { ", WHICH IS NOT IN ca.crt" } else { "" };
        text += &format!(", signed by \"{issuer}\"{foreign}");
    }
    text += &format!(", {}", state.text(certificate, now));
    print.item(
        |out| {
            writeln!(out, "{}", shown(text.as_bytes()))?;
            problems
                .iter()
                .try_for_each(|problem| writeln!(out, "  PROBLEM: {}", shown(problem.as_bytes())))?;
            warnings.iter().try_for_each(|warning| writeln!(out, "  WARNING: {}", shown(warning.as_bytes())))
        },
        || {
            json!({
                "file": name,
                "role": role.name(),
                "subject": subject,
                "names": names,
                "authority": issuer,
                "trusted": is_trusted,
                "valid_from": timestamp(certificate.from),
                "valid_until": timestamp(certificate.until),
                "days_left": certificate.until.saturating_sub(now) / DAY_S,
                "state": state.name(),
                "problems": problems,
                "warnings": warnings,
            })
        },
    )
}
