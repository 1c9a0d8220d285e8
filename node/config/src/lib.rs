//! A node's configuration, from `krita.yaml`, `KRITA_*` variables and flags. Each source overrides the previous ones.
//!
//! This crate does no I/O: the program reads the file and the environment, and passes them in as text. All keys are
//! defined in one table ([`KEYS`]), from which [`reference`] generates `docs/reference/configuration.md`. A
//! configuration is accepted or rejected as a whole, and a rejection lists every error with its remedy.

mod document;
mod encryption;
pub mod input;
mod jwt;
mod keys;
mod leader_lease;
mod log_level;
mod memory;
mod merge;
mod origins;
mod reference;
mod running;
mod syntax;
mod traces;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_proto::pinning::Pinning;
use krita_proto::settings::parse_bytes;
use krita_runtime::IoBackend;

pub use document::text_of;
pub use encryption::Encryption;
pub use jwt::{JwtIssuer, is_secure_url};
pub use keys::{KEYS, Key, Kind};
pub use leader_lease::LeaderLease;
pub use log_level::filter as log_filter;
pub use memory::{CONNECTION_BYTES, CoreCounts, CoreMemory};
pub use reference::reference;
pub use running::{Differences, RUNNING};
pub use traces::{Headers, Traces};

use keys::{split_address, split_addresses};
use krita_node_metadata::FEATURE_MAX;
use krita_node_security::auth::TokenDigest;
use merge::{Merged, RawValue, merge};

/// A node's complete, validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's name.
    pub cluster_name: String,
    /// This node's name.
    pub node_id: String,
    /// The initial members' addresses, this node's included; empty = single node.
    pub peers: Vec<String>,
    /// The addresses of members of a cluster to join; empty = the node forms a new cluster with `peers`.
    pub join: Vec<String>,
    /// The directory for all persistent data.
    pub data_directory: PathBuf,
    /// The machine's memory, or the cgroup limit if that is lower. Detected, not configured.
    pub machine_memory_bytes: Option<u64>,
    /// The node's memory limit. `None` if it is `auto` and the machine's memory is unknown.
    pub memory_bytes: Option<u64>,
    /// The port for both client and node-to-node traffic.
    pub port: u16,
    /// The address to listen on.
    pub bind_address: SocketAddr,
    /// An IPv6 address to listen on too, if possible, because a host name may resolve to either address family.
    pub bind_address_ipv6: Option<SocketAddr>,
    /// The `host:port` at which others reach this node. Without `auto_join`, a non-empty `peers` contains it.
    pub advertised_address: String,
    /// The node's failure domain. A shard's replicas are spread over zones, and the empty name is a zone like any
    /// other.
    pub zone: String,
    /// The node's weight, relative to the other nodes' capacities. It determines the node's share of the data.
    pub capacity: u32,
    /// The folder with `ca.crt`, `node.crt`, `node.key`; `None` = plain text (`insecure`).
    pub tls_cert_path: Option<PathBuf>,
    /// The admin token's digest; `None` = everyone may do everything (`insecure`).
    pub token_digest: Option<TokenDigest>,
    /// Whether TLS is disabled.
    pub insecure: bool,
    /// Whether the node serves the admin console.
    pub console: bool,
    /// The origins of the web pages that may call the REST API.
    pub cors_origins: Vec<String>,
    /// The issuers whose JWTs the node accepts.
    pub jwt_issuers: Vec<JwtIssuer>,
    /// The number of cores to use; `None` = all that are available.
    pub cores: Option<u16>,
    /// Whether the cores are pinned to CPUs. If it lists CPUs, `cores` is their number.
    pub pin_cpus: Pinning,
    /// The required I/O backend; `None` = the best available.
    pub io_backend: Option<IoBackend>,
    /// Encryption at rest.
    pub encryption: Encryption,
    /// The number of data shards of a new cluster; `None` = the cluster shards automatically.
    pub shards: Option<u32>,
    /// The replication factor of a new cluster.
    pub replication_factor: u32,
    /// A follower starts an election if it receives no message from a leader for between one and two times this
    /// duration.
    pub election_timeout: Duration,
    /// The interval between a leader's heartbeats; at most half of `election_timeout`.
    pub heartbeat_interval: Duration,
    /// Whether a leader may serve reads locally while it holds a lease; see [`Config::lease`].
    pub leader_lease: LeaderLease,
    /// Whether the node becomes impaired when its peers find it slow.
    pub evict_when_slow: bool,
    /// The maximum difference between two nodes' clock rates, in percent; see [`Config::clock_drift_max`].
    pub max_clock_drift_percent: u32,
    /// The configured duration of a lease; `None` = `election_timeout` minus twice the drift.
    ///
    /// Invariant: `lease() + clock_drift_max() < election_timeout`.
    leader_lease_duration: Option<Duration>,
    /// Size of a log segment: a multiple of 1 MiB.
    pub segment_bytes: u64,
    /// The free disk space below which puts are rejected.
    pub disk_reserve_bytes: u64,
    /// The memory budget of all memtables, summed over the node's cores.
    pub memtable_bytes: u64,
    /// The memory budget of the index block cache, summed over the node's cores.
    pub block_cache_bytes: u64,
    /// The memory budget of the runs' filters, summed over the node's cores.
    pub filter_bytes: u64,
    /// The memory budget of the value cache, summed over the node's cores.
    pub value_cache_bytes: u64,
    /// A core writes checkpoints once its log has grown by this much.
    pub checkpoint_after_bytes: u64,
    /// The longest value that is stored in runs.
    pub inline_value_bytes: u64,
    /// Overrides the size of run files. It is not a setting: the simulator uses it to cut small runs.
    pub run_file_bytes: Option<u64>,
    /// Whether a new cluster has hash tags. It is not a setting: the simulator uses it to form one like old data has.
    pub forms_with_hash_tags: bool,
    /// The rate of the background scrub, over all cores of the node; 0 = only on request.
    pub scrub_bytes_per_second: u64,
    /// Whether the node shares `peers` or `join` with all other nodes, and replaces an unusable data directory itself.
    pub auto_join: bool,
    /// Whether an empty node waits for an operator's command instead of forming or joining a cluster.
    pub wait_for_order: bool,
    /// The highest feature version that this node enables.
    pub feature_version_max: u32,
    /// The timeout of a request that specifies none.
    pub request_timeout: Duration,
    /// The maximum time for which a view of a shard stays pinned.
    pub snapshot_ttl: Duration,
    /// The maximum number of connections, over all cores.
    pub connections_max: u32,
    /// The maximum number of connections from one client address; 0 = no limit.
    pub connections_per_address_max: u32,
    /// The maximum number of new connections per second from one address; 0 = no limit.
    pub handshakes_per_address_max: u32,
    /// Where the log goes; `None` = standard error.
    pub log_file: Option<PathBuf>,
    /// Filter of the log, in the form of `RUST_LOG`.
    pub log_level: String,
    /// The format of log lines.
    pub log_format: LogFormat,
    /// The audit log.
    pub audit: Audit,
    /// The export of traces.
    pub traces: Traces,
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The settings of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Audit {
    /// The file that is being written; `None` = there is no audit log.
    pub file: Option<PathBuf>,
    /// Whether the audit log also records writes of keys.
    pub writes: bool,
    /// The prefixes of the keys whose reads it records.
    pub reads: Vec<String>,
    /// The size at which the file is rotated.
    pub file_bytes: u64,
    /// The number of files to retain, including the current one.
    pub files: u32,
}

/// The sources of a configuration, lowest precedence first. `fallbacks` and `flags` use the keys of `krita.yaml`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sources<'a> {
    /// Values that the program discovered, such as the `admin.token` next to the file.
    pub fallbacks: &'a [(String, String)],
    /// `krita.yaml`: its path and its text.
    pub file: Option<(&'a Path, &'a str)>,
    /// The environment variables. Those that do not begin with `KRITA_` are ignored.
    pub environment: &'a [(String, String)],
    /// Flags as (key, value); `-` in a key counts as `_`.
    pub flags: &'a [(String, String)],
    /// The memory available to this process, in bytes. Budgets that are `auto` are fractions of it.
    pub memory_bytes: Option<u64>,
    /// The number of cores available to this process.
    pub cores: u16,
    /// A function that returns whether a host name refers to this machine. It may resolve names, so it is called only
    /// when necessary. If `None`, only loopback addresses count as this machine.
    pub is_here: Option<fn(&str) -> bool>,
    /// Whether a hypervisor may run this machine, and so stop its clocks.
    pub may_be_virtual: bool,
}

/// A configuration and its warnings.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// The messages to log as warnings.
    pub warnings: Vec<String>,
}

/// All errors of a configuration. `Display` prints one per line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}

/// Parses, merges and validates the sources.
///
/// # Errors
/// The configuration is invalid. Each error gives its location and a remedy, and never shows a secret.
pub fn load(sources: Sources<'_>) -> Result<Loaded, ConfigErrors> {
    let Sources { memory_bytes, cores, is_here, may_be_virtual, .. } = sources;
    let Merged { values, mut warnings, errors, invalid_keys } = merge(sources).map_err(ConfigErrors)?;
    let mut errors = Errors { texts: errors, given: &values, invalid_keys };
    let values = Values { given: &values, memory_bytes, cores, is_here, may_be_virtual };
    let mut config = assemble(&values, &mut errors, &mut warnings);
    config.fit_memory(config.cores.unwrap_or(cores), &mut warnings);
    let is_explicit = values.given.get("connections_max").is_some_and(|given| !given.at.is_empty());
    config.fit_connections(is_explicit, &mut warnings);
    let errors = errors.texts;
    if errors.is_empty() { Ok(Loaded { config, warnings }) } else { Err(ConfigErrors(errors)) }
}

/// Collects the error messages.
struct Errors<'a> {
    texts: Vec<String>,
    given: &'a BTreeMap<&'static str, RawValue>,
    /// The keys whose own values are invalid. Their relations to other keys are not checked.
    invalid_keys: BTreeSet<&'static str>,
}

impl Errors<'_> {
    /// Reports an error that involves these keys. The error's location is that of the first key that was set
    /// explicitly.
    fn report(&mut self, keys: &[&str], text: impl fmt::Display) {
        if keys.iter().any(|key| self.invalid_keys.contains(key)) {
            return;
        }
        let place = keys.iter().filter_map(|key| self.given.get(key)).find(|given| !given.at.is_empty());
        self.texts.push(place.map_or_else(|| text.to_string(), |given| format!("{}: {text}", given.at)));
    }
}

impl Config {
    /// The duration of a leader's lease, measured from when it requested the quorum's confirmation; `None` = leases are
    /// off.
    pub fn lease(&self) -> Option<Duration> {
        let longest = self.election_timeout - 2 * self.clock_drift_max();
        self.leader_lease.is_on().then(|| self.leader_lease_duration.unwrap_or(longest))
    }

    /// How long after a leader's last message this node supports no other candidate, even if that leader seems to have
    /// crashed. It bounds the leases of all nodes, so it is shorter than the election timeout only if heartbeats can
    /// still renew such a lease, and the operator has not chosen a duration.
    pub fn promise(&self) -> Duration {
        // Whole milliseconds, as peers receive it.
        let short = Duration::from_millis(self.election_timeout.as_millis() as u64 / 3);
        let is_enough = self.leader_lease_duration.is_none() && 2 * short >= 5 * self.heartbeat_interval;
        if is_enough { short } else { self.election_timeout }
    }

    /// The lease duration that is safe if other nodes promise to support a leader for only the duration `promised`
    /// after they receive a message from it.
    pub fn lease_within(&self, promised: Duration) -> Option<Duration> {
        let lease = self.lease()?;
        if promised >= self.election_timeout {
            return Some(lease);
        }
        Some(lease.min(promised - 2 * (promised * self.max_clock_drift_percent / 100)))
    }

    /// The entries of `peers` and `join`, except this node's own.
    pub fn other_nodes(&self) -> impl Iterator<Item = &String> {
        self.peers.iter().chain(&self.join).filter(|address| **address != self.advertised_address)
    }

    /// The maximum drift between two nodes' clocks within one `election_timeout`.
    pub fn clock_drift_max(&self) -> Duration {
        self.election_timeout * self.max_clock_drift_percent / 100
    }
}

/// The values by key, each already validated against the key table.
struct Values<'a> {
    given: &'a BTreeMap<&'static str, RawValue>,
    memory_bytes: Option<u64>,
    cores: u16,
    is_here: Option<fn(&str) -> bool>,
    may_be_virtual: bool,
}

impl Values<'_> {
    fn text(&self, name: &str) -> &str {
        self.given.get(name).map_or("", |given| given.text.as_str())
    }

    fn optional(&self, name: &str) -> Option<&str> {
        Some(self.text(name)).filter(|text| !text.is_empty() && *text != "auto")
    }

    fn path(&self, name: &str) -> PathBuf {
        let given = &self.given[name];
        given
            .relative_to
            .as_ref()
            .map_or_else(|| PathBuf::from(&given.text), |folder| folder.join(&given.text))
    }

    fn number(&self, name: &str) -> u64 {
        self.text(name).parse().expect("the table has checked it")
    }

    fn number_u32(&self, name: &str) -> u32 {
        u32::try_from(self.number(name)).expect("the table bounds it")
    }

    fn bytes(&self, name: &str) -> u64 {
        parse_bytes(self.text(name)).expect("the table has checked it")
    }

    fn memory_limit(&self) -> Option<u64> {
        self.optional("memory_bytes").map(|_| self.bytes("memory_bytes")).or(self.memory_bytes)
    }

    /// A memory budget in bytes, with `auto` resolved.
    fn budget(&self, name: &str) -> u64 {
        match self.optional(name) {
            Some(text) => parse_bytes(text).expect("the table has checked it"),
            None => memory::automatic(name, self.memory_limit()),
        }
    }

    fn pinning(&self) -> Pinning {
        Pinning::parse(self.text("pin_cpus")).expect("the table has checked it")
    }

    /// The number of cores, if `cores` gives it or `pin_cpus` lists their CPUs.
    fn configured_cores(&self) -> Option<u16> {
        let given = self.optional("cores").map(|cores| cores.parse().expect("the table has checked it"));
        given.or_else(|| u16::try_from(self.pinning().listed()?).ok())
    }

    fn reserve(&self, segment_bytes: u64) -> u64 {
        let cores = u64::from(self.configured_cores().unwrap_or(self.cores));
        let given = self.optional("disk_reserve_bytes").map(|_| self.bytes("disk_reserve_bytes"));
        given.unwrap_or_else(|| krita_engine::reserve_bytes_for(cores, segment_bytes))
    }

    /// Whether an address belongs to this machine.
    fn is_local(&self, address: &str) -> bool {
        let host = split_address(address).map_or("", |(host, _)| host);
        is_loopback(host) || self.is_here.is_some_and(|is_here| is_here(host))
    }

    fn milliseconds(&self, name: &str) -> Duration {
        Duration::from_millis(self.number(name))
    }

    fn boolean(&self, name: &str) -> bool {
        self.text(name) == "true"
    }
}

fn assemble(values: &Values<'_>, errors: &mut Errors<'_>, warnings: &mut Vec<String>) -> Config {
    let port = u16::try_from(values.number("port")).expect("the table bounds it");
    let peers = split_addresses(values.text("peers"));
    let advertised_address = advertised(values, &peers, port, errors);
    let join = split_addresses(values.text("join"));
    check_join(values, &join, &peers, &advertised_address, errors);
    check_reachable(values, &join, &peers, &advertised_address, errors);
    let (bind_address, bind_address_ipv6) = bind(values, &advertised_address, port);
    let insecure = values.boolean("insecure");
    check_election(values, errors);
    check_pinning(values, errors);
    let token_digest = token(values, insecure, errors);
    let segment_bytes = values.bytes("segment_bytes");
    if !segment_bytes.is_multiple_of(1024 * 1024) {
        errors.report(
            &["segment_bytes"],
            format!("segment_bytes is {segment_bytes}: expected a multiple of 1 MiB"),
        );
    }
    if insecure {
        warnings.push(insecure_text(values, bind_address));
    }
    Config {
        cluster_name: values.text("cluster_name").to_owned(),
        node_id: values.text("node_id").to_owned(),
        peers,
        join,
        data_directory: values.path("data_directory"),
        machine_memory_bytes: values.memory_bytes,
        memory_bytes: values.memory_limit(),
        port,
        bind_address,
        bind_address_ipv6,
        advertised_address,
        zone: values.optional("zone").unwrap_or_default().to_owned(),
        capacity: values.number_u32("capacity"),
        tls_cert_path: (!insecure).then(|| values.path("tls_cert_path")),
        token_digest,
        insecure,
        cores: values.configured_cores(),
        pin_cpus: values.pinning(),
        io_backend: IoBackend::from_name(values.text("io_backend")),
        encryption: encryption::encryption(values, errors),
        shards: values.optional("shards").map(|_| values.number_u32("shards")),
        replication_factor: values.number_u32("replication_factor"),
        election_timeout: values.milliseconds("election_timeout_ms"),
        heartbeat_interval: values.milliseconds("heartbeat_interval_ms"),
        leader_lease: LeaderLease::new(
            values.optional("leader_lease").map(|_| values.boolean("leader_lease")),
            values.may_be_virtual,
        ),
        evict_when_slow: values.boolean("evict_when_slow"),
        max_clock_drift_percent: values.number_u32("max_clock_drift_percent"),
        leader_lease_duration: values
            .optional("leader_lease_ms")
            .map(|_| values.milliseconds("leader_lease_ms")),
        segment_bytes,
        disk_reserve_bytes: values.reserve(segment_bytes),
        memtable_bytes: values.budget("memtable_bytes"),
        block_cache_bytes: values.budget("block_cache_bytes"),
        filter_bytes: values.budget("filter_bytes"),
        value_cache_bytes: values.budget("value_cache_bytes"),
        checkpoint_after_bytes: values.bytes("checkpoint_after_bytes"),
        inline_value_bytes: values.bytes("inline_value_bytes"),
        run_file_bytes: None,
        forms_with_hash_tags: true,
        scrub_bytes_per_second: values.bytes("scrub_bytes_per_second"),
        console: values.boolean("console"),
        cors_origins: split_addresses(values.text("cors_origins")),
        jwt_issuers: jwt::parse(values.text("jwt_issuers")).unwrap_or_default(),
        auto_join: values.boolean("auto_join"),
        wait_for_order: values.boolean("wait_for_order"),
        feature_version_max: values
            .optional("feature_version_max")
            .map_or(FEATURE_MAX, |version| version.parse().expect("the table has checked it")),
        request_timeout: values.milliseconds("request_timeout_ms"),
        snapshot_ttl: values.milliseconds("snapshot_ttl_ms"),
        connections_max: values.number_u32("connections_max"),
        connections_per_address_max: values.number_u32("connections_per_address_max"),
        handshakes_per_address_max: values.number_u32("handshakes_per_address_max"),
        log_file: values.optional("log_file").map(|_| values.path("log_file")),
        log_level: log_level::filter(values.text("log_level")).unwrap_or_default(),
        log_format: if values.text("log_format") == "json" { LogFormat::Json } else { LogFormat::Text },
        audit: audit(values, errors),
        traces: traces::traces(values, errors),
    }
}

fn audit(values: &Values<'_>, errors: &mut Errors<'_>) -> Audit {
    let file = |name| values.optional(name).map(|_| values.path(name));
    let audit_file = file("audit_file");
    if audit_file.is_some() && audit_file == file("log_file") {
        errors.report(&["audit_file", "log_file"], "audit_file and log_file must be different files");
    }
    if !values.boolean("audit_strict") {
        errors.report(&["audit_strict"], "audit_strict cannot be turned off: remove the setting");
    }
    let reads = split_addresses(values.text("audit_reads"));
    if audit_file.is_none() && (values.boolean("audit_writes") || !reads.is_empty()) {
        let text = "audit_writes and audit_reads need a log to record in: set audit_file";
        errors.report(&["audit_file", "audit_writes", "audit_reads"], text);
    }
    Audit {
        file: audit_file,
        writes: values.boolean("audit_writes"),
        reads: reads.iter().map(|prefix| prefix.trim_end_matches('*').to_owned()).collect(),
        file_bytes: values.bytes("audit_file_bytes"),
        files: values.number_u32("audit_files"),
    }
}

fn check_join(values: &Values<'_>, join: &[String], peers: &[String], own: &str, errors: &mut Errors<'_>) {
    if !join.is_empty() && !peers.is_empty() {
        errors.report(
            &["join", "peers"],
            "join and peers cannot both be set: use join to join an existing cluster, or peers to form a new one",
        );
    }
    if join.iter().any(|address| address == own) && !values.boolean("auto_join") {
        let text = format!("join lists {own}, which is this node: list existing members of the cluster");
        errors.report(&["join"], text);
    }
}

/// Rejects an implicit loopback address if other nodes are on other machines, because they could not reach this node. A
/// loopback address that is set explicitly is assumed to be intended.
fn check_reachable(
    values: &Values<'_>,
    join: &[String],
    peers: &[String],
    own: &str,
    errors: &mut Errors<'_>,
) {
    let is_written = values.optional("advertised_address").is_some()
        || values.optional("bind_address").is_some_and(is_loopback)
        || values.boolean("wait_for_order");
    let Some((host, port)) = split_address(own).filter(|(host, _)| !is_written && is_loopback(host)) else {
        return;
    };
    let is_elsewhere = |address: &String| !values.is_local(address);
    // One member on this machine is enough to join, and the other entries of `join` may be outdated.
    let member = join.first().filter(|_| join.iter().all(is_elsewhere)).map(|member| ("join", member));
    let peer = || peers.iter().find(|peer| is_elsewhere(peer)).map(|peer| ("peers", peer));
    let Some((key, other)) = member.or_else(peer) else { return };
    let advice = match key {
        "join" => format!(
            "set advertised_address to a host name or IP address at which it can reach this machine, followed by \
             :{port}"
        ),
        _ => format!(
            "on every node, replace {own} in peers with a host name or IP address at which the others can reach this \
             machine"
        ),
    };
    let text = format!(
        "{key} lists {other}, which cannot reach this node at {host}: {advice}; if {other} is also on this machine, \
         set advertised_address to {own}"
    );
    errors.report(&[key, "advertised_address", "bind_address"], text);
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.to_canonical().is_loopback())
}

/// Determines this node's advertised address. It is an error if several peers could be this node.
fn advertised(values: &Values<'_>, peers: &[String], port: u16, errors: &mut Errors<'_>) -> String {
    let listed = peers.join(", ");
    for (position, peer) in peers.iter().enumerate() {
        if peers[..position].contains(peer) {
            errors.report(&["peers"], format!("peers lists {peer} twice: list each node once"));
        }
    }
    if let Some(address) = values.optional("advertised_address") {
        if !peers.is_empty() && !peers.iter().any(|peer| peer == address) && !values.boolean("auto_join") {
            let advice = "spell it exactly as in peers, or add it to peers";
            errors.report(
                &["advertised_address", "peers"],
                format!("advertised_address {address} is not in peers ({listed}): {advice}"),
            );
        }
        return address.to_owned();
    }
    if peers.is_empty() {
        let host = values.optional("bind_address").and_then(|text| text.parse::<IpAddr>().ok());
        let host = host.filter(|host| !host.is_unspecified()).unwrap_or(Ipv4Addr::LOCALHOST.into());
        return SocketAddr::new(host, port).to_string();
    }
    let mine = |peer: &&String| split_address(peer).is_some_and(|(_, of_peer)| of_peer == port);
    let mut candidates = peers.iter().filter(mine);
    match (candidates.next(), candidates.next()) {
        (Some(only), None) => only.clone(),
        (Some(_), Some(_)) => {
            let advice = "set advertised_address to this node's entry";
            errors.report(
                &["peers", "port", "advertised_address"],
                format!("several entries in peers ({listed}) have port {port}: {advice}"),
            );
            String::new()
        }
        (None, _) => {
            let advice = "set advertised_address to this node's entry, or correct port";
            errors.report(
                &["peers", "port", "advertised_address"],
                format!("no entry in peers ({listed}) has port {port}: {advice}"),
            );
            String::new()
        }
    }
}

/// The address to listen on, and an optional second one for IPv6.
fn bind(values: &Values<'_>, advertised_address: &str, port: u16) -> (SocketAddr, Option<SocketAddr>) {
    let configured = values.optional("bind_address").and_then(|text| text.parse::<IpAddr>().ok());
    let known_as = || match split_address(advertised_address)?.0 {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        host => host.parse::<IpAddr>().ok(),
    };
    match configured.or_else(known_as) {
        Some(host) => (SocketAddr::new(host, port), None),
        None => {
            let every = |host: IpAddr| SocketAddr::new(host, port);
            (every(Ipv4Addr::UNSPECIFIED.into()), Some(every(Ipv6Addr::UNSPECIFIED.into())))
        }
    }
}

fn check_pinning(values: &Values<'_>, errors: &mut Errors<'_>) {
    if let Some((listed, cores)) = values.pinning().listed().zip(values.configured_cores())
        && listed != usize::from(cores)
    {
        let text = format!(
            "pin_cpus lists {listed} CPUs, but cores is {cores}: list one for each core, or set cores to auto"
        );
        errors.report(&["pin_cpus", "cores"], text);
    }
}

/// Checks the relations between the election timeout, the heartbeat interval and the lease.
fn check_election(values: &Values<'_>, errors: &mut Errors<'_>) {
    let election_ms = values.number("election_timeout_ms");
    let heartbeat_ms = values.number("heartbeat_interval_ms");
    let percent = values.number("max_clock_drift_percent");
    if heartbeat_ms * 2 > election_ms {
        let text = format!(
            "heartbeat_interval_ms is {heartbeat_ms}, but must be at most half of election_timeout_ms ({election_ms}), \
             or one lost heartbeat could start an election: lower it or raise election_timeout_ms"
        );
        errors.report(&["heartbeat_interval_ms", "election_timeout_ms"], text);
    }
    // The default lease needs no check: it is the election timeout minus twice the drift, which is at least 1%.
    if let Some(lease_ms) = values.optional("leader_lease_ms").map(|_| values.number("leader_lease_ms"))
        && values.text("leader_lease") != "false"
        && lease_ms * 100 + election_ms * percent >= election_ms * 100
    {
        let text = format!(
            "leader_lease_ms is {lease_ms}, but must be less than election_timeout_ms ({election_ms}) minus {percent} \
             % clock drift ({}), or two leaders could serve reads at the same time: lower it, or set it to auto",
            election_ms * (100 - percent) / 100,
        );
        errors.report(&["leader_lease_ms", "election_timeout_ms", "max_clock_drift_percent"], text);
    }
}

fn token(values: &Values<'_>, insecure: bool, errors: &mut Errors<'_>) -> Option<TokenDigest> {
    let of_token = values.optional("token").map(|token| TokenDigest::of(token.trim()));
    let of_hex = values.optional("token_sha256").and_then(|hex| TokenDigest::from_hex(hex).ok());
    match (of_token, of_hex) {
        (_, Some(digest)) if digest == TokenDigest::of("") => {
            let text = "token_sha256 is the digest of an empty string: admin.token was empty or missing when the \
                        digest was computed. Create a token as described in docs/operate/security.md \
                        and set its digest";
            errors.report(&["token_sha256"], text);
            None
        }
        (Some(token), Some(digest)) if token != digest => {
            let text = "token and token_sha256 do not match: set only one of them";
            errors.report(&["token", "token_sha256"], text);
            None
        }
        (None, None) if !insecure => {
            errors.report(
                &["token", "token_sha256", "insecure"],
                "no token is configured: put admin.token next to the configuration file (`init` does this), or set \
                 KRITA_TOKEN or token_sha256; for testing on one machine, insecure: true needs no token",
            );
            None
        }
        (token, digest) => token.or(digest),
    }
}

fn insecure_text(values: &Values<'_>, bind_address: SocketAddr) -> String {
    let whom = if bind_address.ip().is_loopback() { "on this machine" } else { "who can reach this port" };
    let token = values.optional("token").or(values.optional("token_sha256"));
    let may = if token.is_some() {
        "can read the traffic, tokens included"
    } else {
        "can read and change all data"
    };
    format!("insecure: true: TLS is disabled; anyone {whom} {may}")
}

#[cfg(test)]
mod tests;
