//! Checks the items of the checklist in docs/operate/security.md that this machine and the running nodes reveal.
//!
//! Settings come from the nodes' own reports, because flags and variables override `krita.yaml`. A protection that is
//! optional and off passes with advice. One that is only partly in effect is a warning.

use std::path::{Path, PathBuf};

use krita_proto::encryption_status::EncryptionStatus;
use krita_proto::v1::MetaToken;
use kritaclient::blocking::Client;
use kritaclient::node_file::NodeFile;
use kritaclient::{MemberHealth, v1};

use super::certificates::secrecy;
use super::{CLUSTER_FILE, Check, Subject, Verdict};
use crate::control::cert::now;
use crate::control::support_bundle::fetch_diagnostics;

/// The only protection that is on by default.
const TLS: &str = "tls";

/// Each check of a setting: its name, the boolean in a node's diagnostics, the safe value, and the advice.
const SETTINGS: [(&str, &str, bool, &str); 4] = [
    (TLS, "insecure", false, "remove the setting insecure"),
    ("audit log", "audit_log", true, "set audit_file to record admin actions and denials"),
    ("audit writes", "audit_writes", true, "set audit_file and audit_writes to record who changes keys"),
    ("audit reads", "audit_reads", true, "set audit_file and audit_reads to record who reads keys"),
];

/// The most nodes or tokens that one check names.
const NAMES_MAX: usize = 5;

/// A node's name, and its diagnostics if it has returned any.
type Report<'a> = (&'a str, Option<v1::NodeDiagnostics>);

/// For `--security`: an item fails unless it is known to be met.
pub(super) fn require(check: Check) -> Check {
    let is_met = check.verdict == Verdict::Good && check.advice.is_empty();
    if is_met { check } else { Check { verdict: Verdict::Bad, ..check } }
}

pub(super) fn of_machine(subject: &Subject, node: Option<&NodeFile>) -> Vec<Check> {
    let mut checks = Vec::new();
    #[cfg(unix)]
    checks.push(match crate::core_dumps::are_allowed() {
        true => Check::warning("core dumps", "a crash may write secrets to disk", "unset KRITA_CORE_DUMPS"),
        false => Check::good("core dumps", "off for programs that start in this environment"),
    });
    #[cfg(target_os = "linux")]
    checks.push(super::encryption::swap());
    let ca_key = subject.certificates.as_ref().map(|folder| folder.join("ca.key"));
    if let Some(path) = ca_key.filter(|path| subject.is_node && path.exists()) {
        let found = format!("{} is among the node's files", path.display());
        checks.push(Check::advised("ca key", found, "in production, keep it off the nodes"));
    }
    let variable = std::env::var_os("KRITA_ENCRYPTION_KEY_FILE").filter(|path| !path.is_empty());
    let key_file = variable.map(PathBuf::from).or_else(|| node?.path("encryption_key_file"));
    checks.extend(key_file.map(|path| master_key(&path, &subject.data_directory)));
    checks
}

fn master_key(path: &Path, data_directory: &Path) -> Check {
    let name = "master key";
    let shown = path.display();
    // Without a configured data directory, the subject names the current one.
    let data = data_directory.canonicalize().ok().filter(|data| data.join(CLUSTER_FILE).is_file());
    match path.canonicalize() {
        // The file may exist only for the service, or only while the node starts.
        Err(error) => Check::unknown(name, format!("cannot find {shown}: {error}")),
        Ok(real) if data.as_ref().is_some_and(|data| real.starts_with(data)) => {
            Check::warning(name, format!("{shown} is in the data directory"), "move it to another disk")
        }
        Ok(_) => secrecy(name, path).unwrap_or_else(|| Check::good(name, format!("{shown} is private"))),
    }
}

pub(super) fn of_cluster(client: Option<&Client>, members: &[MemberHealth]) -> Vec<Check> {
    let Some(client) = client.filter(|_| members.iter().any(|member| member.status.is_ok())) else {
        return vec![Check::unknown("security", "the other checks need a running node and an admin token")];
    };
    let replies = fetch_diagnostics(client, members, v1::DiagnosticsRequest { keys: false });
    let names = members.iter().map(|it| if it.node_id.is_empty() { &*it.address } else { &*it.node_id });
    let reports: Vec<Report<'_>> = names.zip(replies.into_iter().map(|it| it.ok()?.diagnostics)).collect();
    let mut checks = settings(&reports);
    checks.push(encryption(&reports));
    checks.push(match client.read_cluster(true) {
        Ok(state) => tokens(&state.tokens, now() * 1_000),
        Err(error) => Check::unknown("token expiry", format!("cannot list the tokens: {error}")),
    });
    checks
}

fn settings(reports: &[Report<'_>]) -> Vec<Check> {
    Vec::from(SETTINGS.map(|(name, key, safe, advice)| {
        on_every_node(name, advice, reports, |report| {
            Some(report.config.iter().find(|it| it.name == key)?.value.parse::<bool>().ok()? == safe)
        })
    }))
}

fn encryption(reports: &[Report<'_>]) -> Check {
    let name = "data at rest";
    let advice = "set encryption_key_file or encryption_key_command to encrypt the data files";
    let check = on_every_node(name, advice, reports, |report| Some(EncryptionStatus::of(report).is_some()));
    let unfinished = nodes_where(reports, |report| {
        report.and_then(EncryptionStatus::of).is_some_and(|it| it.plaintext_bytes > 0 || it.old_key_bytes > 0)
    });
    if check.verdict != Verdict::Good || unfinished.is_empty() {
        return Check { found: format!("encryption is {}", check.found), ..check };
    }
    let found = format!("files in plaintext or with an older key remain on {}", listed(&unfinished));
    Check::warning(name, found, "run `kritactl compact --erase`")
}

/// `is_on` returns `None` for a node whose release does not report the protection.
fn on_every_node(
    name: &'static str,
    advice: &str,
    reports: &[Report<'_>],
    is_on: impl Fn(&v1::NodeDiagnostics) -> Option<bool>,
) -> Check {
    let [on, off, unknown] = [Some(true), Some(false), None]
        .map(|state| nodes_where(reports, |report| report.and_then(&is_on) == state));
    if !on.is_empty() && !off.is_empty() {
        Check::warning(name, format!("off on {}, unlike on other nodes", listed(&off)), advice)
    } else if !off.is_empty() {
        let check = if name == TLS { Check::warning } else { Check::advised };
        check(name, format!("off on {}", listed(&off)), advice)
    } else if !unknown.is_empty() {
        Check::unknown(name, format!("not reported by {}", listed(&unknown)))
    } else {
        Check::good(name, "enabled on every node")
    }
}

fn nodes_where<'a>(
    reports: &[Report<'a>],
    matches: impl Fn(Option<&v1::NodeDiagnostics>) -> bool,
) -> Vec<&'a str> {
    reports.iter().filter(|(_, report)| matches(report.as_ref())).map(|(name, _)| *name).collect()
}

fn tokens(tokens: &[MetaToken], now_ms: u64) -> Check {
    let name = "token expiry";
    let permanent = tokens.iter().filter(|it| it.expires_ms == 0 && it.jwt.is_none());
    let permanent: Vec<&str> = permanent.map(|it| it.name.as_str()).collect();
    if !permanent.is_empty() {
        let found = format!("secrets that never expire: {}", listed(&permanent));
        return Check::advised(
            name,
            found,
            "use JWTs, or `kritactl token rotate --keep 1h --expires 90d NAME`",
        );
    }
    // Only an admin of all keys sees every token, and there may be none but the admin token.
    match tokens.iter().filter(|it| it.expires_ms == 0 || it.expires_ms > now_ms).count() {
        0 => Check::advised(name, "no valid named token is visible", "give each application its own token"),
        count => Check::good(name, format!("every visible token expires or uses JWTs ({count} valid)")),
    }
}

fn listed(names: &[&str]) -> String {
    match names.len().saturating_sub(NAMES_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..NAMES_MAX].join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Verdict::{Bad, Good, Unknown, Warning};

    /// The verdicts without and with `--security`.
    fn verdicts(check: Check) -> [Verdict; 2] {
        [check.verdict, require(check).verdict]
    }

    #[test]
    fn protection_that_is_off_fails_only_on_request() {
        for (values, expected) in [
            (["true", "true"], [Good, Good]),
            (["false", "false"], [Good, Bad]),
            (["true", "false"], [Warning, Bad]),
            (["true", ""], [Unknown, Bad]),
        ] {
            let reports = values.map(|value| {
                let config = vec![v1::NamedValue { name: "audit_log".to_owned(), value: value.to_owned() }];
                ("node", Some(v1::NodeDiagnostics { config, ..Default::default() }))
            });
            let check = settings(&reports).into_iter().find(|it| it.name == "audit log").unwrap();
            assert_eq!(verdicts(check), expected, "{values:?}");
        }
    }

    #[test]
    fn encryption_is_incomplete_while_old_files_remain() {
        for (plaintext_bytes, old_key_bytes, expected) in [(0, 0, Good), (1, 0, Warning), (0, 1, Warning)] {
            let mut report = v1::NodeDiagnostics::default();
            EncryptionStatus { data_key: 2, plaintext_bytes, old_key_bytes }.add_to(&mut report);
            assert_eq!(encryption(&[("node", Some(report))]).verdict, expected);
        }
    }

    #[test]
    fn only_a_token_with_a_secret_needs_an_expiry() {
        let expiring = MetaToken { expires_ms: 2, ..Default::default() };
        let bound = MetaToken { jwt: Some(Default::default()), ..Default::default() };
        assert_eq!(verdicts(tokens(&[expiring, bound], 1)), [Good, Good]);
        assert_eq!(verdicts(tokens(&[MetaToken::default()], 1)), [Good, Bad]);
        assert_eq!(verdicts(tokens(&[], 1)), [Good, Bad]);
    }
}
