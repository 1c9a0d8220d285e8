//! `kritactl doctor`: finds problems that would stop a node on this machine from starting or from reaching its peers.
//!
//! It checks the machine ([`machine`]), the certificates and the token ([`certificates`]), the connection to each peer
//! ([`peers`]), and the connectivity that the nodes report among themselves ([`pairs`]). It also reports the nodes'
//! own problems, lost protection, and the [`security`] checklist. It needs no running node, and changes nothing.

mod certificates;
#[cfg(target_os = "linux")]
mod encryption;
mod lease;
mod machine;
mod pairs;
mod peers;
mod security;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use krita_engine::reserve_bytes_for;
use krita_proto::condition;
use krita_proto::paths::check_local;
use krita_proto::pinning::Pinning;
use krita_proto::protection::{Description, Protection, State};
use krita_proto::redundancy::MissingReplicas;
use krita_proto::settings::parse_bytes;
use kritaclient::MemberHealth;
use kritaclient::node_file::NodeFile;
use serde_json::json;

use crate::connection::ConnectionArguments;
use crate::failure::{Failure, Result, refused};
use crate::output::{Printer, Style};
use crate::pinning::{Machine, NodeSettings};
use crate::profile;

/// The result of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// No problem was found.
    Good,
    /// The checked item works now, but may fail later or in some cases.
    Warning,
    /// The problem must be fixed.
    Bad,
    /// The check could not run.
    Unknown,
}

impl Verdict {
    fn name(self) -> &'static str {
        match self {
            Self::Good => "ok",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Unknown => "unknown",
        }
    }

    fn shown(self, style: Style) -> String {
        let name = format!("{:7}", self.name());
        match self {
            Self::Good => style.good(&name),
            Self::Warning | Self::Unknown => style.doubtful(&name),
            Self::Bad => style.bad(&name),
        }
    }
}

/// One check and its result.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Check {
    name: &'static str,
    verdict: Verdict,
    found: String,
    /// The remedy; may be empty.
    advice: String,
}

impl Check {
    fn good(name: &'static str, found: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Good, found: found.into(), advice: String::new() }
    }

    /// An optional protection is off, which is no fault.
    fn advised(name: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Good, found: found.into(), advice: advice.into() }
    }

    fn warning(name: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Warning, found: found.into(), advice: advice.into() }
    }

    fn bad(name: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Bad, found: found.into(), advice: advice.into() }
    }

    fn unknown(name: &'static str, found: impl Into<String>) -> Self {
        Self { name, verdict: Verdict::Unknown, found: found.into(), advice: String::new() }
    }

    fn print(&self, print: &mut Printer<'_>) -> std::io::Result<()> {
        let verdict = self.verdict.shown(print.style());
        let name = print.style().strong(&format!("{:13}", self.name));
        print.item(
            |out| match self.advice.as_str() {
                "" => writeln!(out, "{verdict}  {name}  {}", self.found),
                advice => writeln!(out, "{verdict}  {name}  {}; {advice}", self.found),
            },
            || {
                json!({
                    "check": self.name,
                    "verdict": self.verdict.name(),
                    "found": self.found,
                    "advice": self.advice,
                })
            },
        )
    }
}

/// The node settings that the checks use.
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has checks of the machine"))]
struct Subject {
    data_directory: PathBuf,
    reserve_bytes: u64,
    segment_bytes: u64,
    cores: u64,
    memory_bytes: Option<u64>,
    io_backend: Option<String>,
    certificates: Option<PathBuf>,
    is_node: bool,
}

/// The default of `segment_bytes`; see docs/reference/configuration.md.
const SEGMENT_BYTES: u64 = 64 << 20;

/// A node creates this file in its data directory when it becomes a member; see docs/internals/disk_format.md.
const CLUSTER_FILE: &str = "cluster";

impl Subject {
    /// Collects the settings. `data_directory` overrides the data directory in the configuration.
    fn of(config: Option<&NodeFile>, data_directory: Option<&Path>, certificates: Option<PathBuf>) -> Self {
        let available = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let configured = || config.and_then(|node| node.path("data_directory"));
        let data_directory = data_directory.map(Path::to_owned).or_else(configured);
        let data_directory = data_directory.unwrap_or_else(|| PathBuf::from("."));
        // Containers usually set this key through its variable.
        let io_backend = std::env::var("KRITA_IO_BACKEND").ok().filter(|name| !name.is_empty());
        let io_backend = io_backend.or_else(|| config?.text("io_backend"));
        let bytes = |key: &str| parse_bytes(config?.text(key)?.trim());
        let listed = || Some(Pinning::parse(&config?.text("pin_cpus")?)?.listed()? as u64);
        let cores =
            config.and_then(|node| node.text("cores")?.parse().ok()).or_else(listed).unwrap_or(available);
        let segment_bytes = bytes("segment_bytes").unwrap_or(SEGMENT_BYTES);
        let reserve_bytes = bytes("disk_reserve_bytes");
        let certificates = match config {
            None => certificates,
            Some(node) if node.is_insecure() => None,
            Some(node) => Some(node.path("tls_cert_path").unwrap_or_else(|| node.beside("certs"))),
        };
        Self {
            data_directory,
            reserve_bytes: reserve_bytes.unwrap_or_else(|| reserve_bytes_for(cores, segment_bytes)),
            segment_bytes,
            cores,
            memory_bytes: bytes("memory_bytes"),
            io_backend,
            certificates,
            is_node: config.is_some(),
        }
    }

    /// Returns the `join` addresses, but only for a new node. After a node has joined, those members may no longer
    /// exist.
    fn members_to_join(&self, node: &NodeFile) -> Vec<String> {
        let has_cluster = self.data_directory.join(CLUSTER_FILE).exists();
        if has_cluster { Vec::new() } else { node.join() }
    }
}

/// Runs all checks.
pub(super) fn run(
    config: Option<&Path>,
    data_directory: Option<&Path>,
    requires_security: bool,
    connection: &ConnectionArguments,
    print: &mut Printer<'_>,
) -> Result {
    let found = match config {
        Some(path) => Some(path.to_owned()),
        None => profile::config(connection.profile.as_deref(), Path::new(""))?,
    };
    let node = found.as_deref().map(NodeFile::read).transpose().map_err(Failure::Refused)?;
    for key in ["data_directory", "tls_cert_path", "log_file", "audit_file"] {
        let path = node.as_ref().and_then(|node| node.text(key)).unwrap_or_default();
        check_local(&path).map_err(|expected| refused!("cannot use {path}: {key} must be {expected}"))?;
    }
    let mut known = connection.known(Path::new(""))?;
    if let (Some(_), Some(node)) = (config, &node) {
        // `--config` overrides the profile in the current directory.
        known.nodes = node.nodes();
        known.cluster_name = connection.cluster_name.clone().or_else(|| node.text("cluster_name"));
        let certificates = connection.tls_cert_path.clone().or_else(|| node.certificates());
        known.certificates = certificates.or(known.certificates);
        known.insecure = connection.insecure || node.is_insecure();
    }
    let subject = Subject::of(node.as_ref(), data_directory, known.certificates.clone());
    // A configuration without peers yields one address: the node's own.
    let own = match (&node, &known.nodes[..]) {
        (Some(node), [own]) => {
            let own = own.clone();
            known.nodes.extend(subject.members_to_join(node));
            Some(own)
        }
        _ => None,
    };
    let mut has_bad = false;
    let mut show = |check: Check, print: &mut Printer<'_>| {
        has_bad |= check.verdict == Verdict::Bad;
        // Print each result at once, because an unreachable peer delays the later ones.
        check.print(print)
    };
    show(configuration(found.as_deref()), print)?;
    for check in machine::checks(&subject).into_iter().chain(certificates::checks(&subject, &known)) {
        show(check, print)?;
    }
    if let Some(node) = node.as_ref().filter(|_| cfg!(target_os = "linux")) {
        show(pinning(node, subject.cores), print)?;
    }
    for check in peers::checks(&known, own.as_deref()) {
        show(check, print)?;
    }
    let client = pairs::connect(&known);
    let members = client.as_ref().and_then(|client| client.health().ok()).unwrap_or_default();
    if let Some(check) = lease::check(client.as_ref(), &members) {
        show(check, print)?;
    }
    for check in
        pairs::evaluate(&members).into_iter().chain(super::protection::of(&members).and_then(protection))
    {
        show(check, print)?;
    }
    if let Some(missing) = MissingReplicas::of_cluster(members.iter().flat_map(|member| &member.status)) {
        show(Check::bad("replication", clause(&missing.to_string()), clause(&missing.advice())), print)?;
    }
    for name in super::cluster::failed_indexes(client.as_ref()) {
        let (found, advice) =
            (format!("{name} has failed, and enforces nothing"), format!("see `kritactl index show {name}`"));
        show(Check::bad("unique index", found, advice), print)?;
    }
    for check in members.iter().flat_map(problems) {
        show(check, print)?;
    }
    let local = security::of_machine(&subject, node.as_ref());
    for check in local.into_iter().chain(security::of_cluster(client.as_ref(), &members)) {
        show(if requires_security { security::require(check) } else { check }, print)?;
    }
    print.end_list()?;
    if has_bad { Err(Failure::Unhealthy) } else { Ok(()) }
}

fn configuration(found: Option<&Path>) -> Check {
    match found {
        Some(path) => Check::good("configuration", path.display().to_string()),
        None => Check::warning(
            "configuration",
            "no krita.yaml in the current directory or the profile: checking the default settings",
            "specify the file with --config, or a profile with --profile",
        ),
    }
}

/// What a member reports of itself, such as a stalled replica. [`pairs`] covers the peers that it cannot reach.
fn problems(member: &MemberHealth) -> impl Iterator<Item = Check> {
    let node = &member.node_id;
    let of_key = crate::print::keys(member).problem.map(|problem| {
        let found = format!("{node}: it might not start again: {problem}");
        Check::bad("master key", found, "do not stop the node until this is fixed")
    });
    let others = member.status.iter().flat_map(|status| {
        let reported = condition::of(status).master_key_problem;
        condition::own_problems(status, |_| true).into_iter().filter(move |it| Some(it) != reported.as_ref())
    });
    let warn =
        move |problem: String| Check::warning("problem", format!("{node}: {problem}"), "see the node's log");
    of_key.into_iter().chain(others.map(warn))
}

/// Converts a sentence to the style of a check.
fn clause(text: &str) -> String {
    text[..1].to_lowercase() + text[1..].trim_end_matches('.')
}

/// `None` if the site is not meant to have any protection.
fn protection(site: Protection) -> Option<Check> {
    let name = "protection";
    match site.state {
        State::Off => None,
        State::Starting => Some(Check::warning(name, "no recovery point yet", "wait for the base backup")),
        State::Current => Some(Check::good(name, format!("current on this {}", site.role.name()))),
        State::Lost(loss) => {
            let Description { message, advice, .. } = loss.describe();
            let check = if site.fails_checks() { Check::bad } else { Check::warning };
            Some(check(name, clause(message), clause(advice)))
        }
    }
}

/// Derives the node's address as the node does.
fn advertised_address(node: &NodeFile) -> String {
    if let Some(address) = node.text("advertised_address").filter(|address| address != "auto") {
        return address;
    }
    let port: u16 = node.text("port").and_then(|port| port.parse().ok()).unwrap_or(8080);
    let (peers, suffix) = (node.nodes(), format!(":{port}"));
    // Without peers, the list has only the default address.
    let is_alone = peers == [format!("127.0.0.1{suffix}")];
    match node.text("bind_address").and_then(|host| host.parse::<IpAddr>().ok()) {
        Some(host) if is_alone && !host.is_unspecified() => SocketAddr::new(host, port).to_string(),
        _ => peers.into_iter().find(|peer| peer.ends_with(&suffix)).unwrap_or_default(),
    }
}

/// Reports where the node's cores would run if it were started like this command.
fn pinning(node: &NodeFile, cores: u64) -> Check {
    let text = node.text("pin_cpus").unwrap_or_else(|| "auto".to_owned());
    let Some(pinning) = Pinning::parse(&text) else {
        return Check::bad(
            "pinning",
            format!("pin_cpus is {text:?}"),
            format!("set it to {}", Pinning::FORM),
        );
    };
    let address = advertised_address(node);
    let (members, cores) =
        ([node.nodes(), node.join()].concat(), usize::try_from(cores).unwrap_or(usize::MAX));
    match Machine::detect().decide(NodeSettings {
        pinning: &pinning,
        cores,
        address: &address,
        members: &members,
    }) {
        Ok(decision) => Check::good("pinning", decision.to_string()),
        Err(reason) => Check::bad("pinning", reason, ""),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn bind_address_is_the_address_only_of_a_node_without_peers() {
        let config = std::env::temp_dir().join(format!("krita-doctor-address-{}.yaml", std::process::id()));
        for (text, address) in [
            ("bind_address: 192.0.2.1\nport: 99\n", "192.0.2.1:99"),
            ("bind_address: 0.0.0.0\n", "127.0.0.1:8080"),
            ("bind_address: 192.0.2.1\npeers: [\"a:1\", \"b:8080\"]\n", "b:8080"),
            ("bind_address: 192.0.2.1\nadvertised_address: \"c:1\"\n", "c:1"),
        ] {
            fs::write(&config, text).unwrap();
            assert_eq!(advertised_address(&NodeFile::read(&config).unwrap()), address, "{text}");
        }
        fs::remove_file(&config).unwrap();
    }

    #[test]
    fn data_directory_flag_decides_whether_join_addresses_are_checked() {
        let here = std::env::temp_dir().join(format!("krita-doctor-subject-{}", std::process::id()));
        let (config, member) = (here.join("krita.yaml"), here.join("member"));
        fs::create_dir_all(&member).unwrap();
        fs::write(member.join(CLUSTER_FILE), "").unwrap();
        fs::write(&config, "data_directory: new\njoin: [\"a:1\"]\n").unwrap();
        let node = NodeFile::read(&config).unwrap();
        let found = |named: Option<&Path>| {
            let subject = Subject::of(Some(&node), named, None);
            (subject.members_to_join(&node), subject.data_directory)
        };
        assert_eq!(found(None), (vec!["a:1".to_owned()], here.join("new")));
        assert_eq!(found(Some(&member)), (Vec::new(), member.clone()));
        assert_eq!(Subject::of(None, Some(&member), None).data_directory, member);
        fs::remove_dir_all(&here).unwrap();
    }
}
