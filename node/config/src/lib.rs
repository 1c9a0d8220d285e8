//! Configuration: `krita.yaml`, then `KRITA_*` variables, then flags, the later over the earlier.
//!
//! Pure: the program reads the file and the environment and passes texts in. All keys stand in one table
//! ([`KEYS`]), from which `docs/reference/configuration.md` is made ([`reference`]). A configuration is taken whole or
//! refused whole, with everything that is wrong with it and what to do.

mod document;
pub mod input;
mod keys;
mod log_level;
mod memory;
mod merge;
mod origins;
mod reference;
mod running;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_proto::settings::parse_bytes;

pub use document::text_of;
pub use keys::{KEYS, Key, Kind};
pub use log_level::filter as log_filter;
pub use reference::reference;
pub use running::{Differences, RUNNING};

use keys::{split_address, split_addresses};
use krita_node_base::auth::TokenDigest;
use krita_node_meta::FEATURE_MAX;
use merge::{Given, Merged, merge};

/// A node's configuration, whole and checked.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's name.
    pub cluster_name: String,
    /// This node's name.
    pub node_id: String,
    /// The initial members' addresses, this node's included; empty = single node.
    pub peers: Vec<String>,
    /// Members of a cluster to join; empty = the node forms one, with `peers`.
    pub join: Vec<String>,
    /// Where everything durable lives.
    pub data_directory: PathBuf,
    /// The machine's memory, or the cgroup limit if that is lower. Detected, not configured.
    pub machine_memory_bytes: Option<u64>,
    /// The one port.
    pub port: u16,
    /// The address to listen on.
    pub bind_address: SocketAddr,
    /// Another one, if it can be had: a node that is known by a host name is looked for in both families.
    pub bind_address_ipv6: Option<SocketAddr>,
    /// By which others reach this node (`host:port`); one of `peers` unless that is empty.
    pub advertised_address: String,
    /// Where the node stands; replicas of a shard are spread over zones. Empty is a zone like any other.
    pub zone: String,
    /// Its share of the data in proportion to the other nodes' capacity.
    pub capacity: u32,
    /// The folder with `ca.crt`, `node.crt`, `node.key`; `None` = plain text (`insecure`).
    pub tls_cert_path: Option<PathBuf>,
    /// The admin token's digest; `None` = everyone may do everything (`insecure`).
    pub token_digest: Option<TokenDigest>,
    /// Plain text allowed.
    pub insecure: bool,
    /// Whether the node serves the admin console.
    pub console: bool,
    /// The origins of the web pages that may call the REST API.
    pub cors_origins: Vec<String>,
    /// Cores to use; `None` = as many as the machine gives.
    pub cores: Option<u16>,
    /// Data shards of a new cluster; `None` = it shards automatically.
    pub shards: Option<u32>,
    /// Wished replicas of a cluster that is formed anew.
    pub replication_factor: u32,
    /// A follower that hears no leader for this long, up to twice as long, seeks election.
    pub election_timeout: Duration,
    /// How often a leader speaks when it has nothing to say; at most half of `election_timeout`.
    pub heartbeat_interval: Duration,
    /// Whether a leader may answer reads alone while a quorum has lately heard it; see [`Config::lease`].
    pub leader_lease: bool,
    /// By how many percent two nodes' clocks may run apart; see [`Config::clock_drift_max`].
    pub max_clock_drift_percent: u32,
    /// `None` = the longest lease that leaves twice the drift.
    ///
    /// Invariant: `lease() + clock_drift_max() < election_timeout`.
    leader_lease_duration: Option<Duration>,
    /// Size of a log segment: a multiple of 1 MiB.
    pub segment_bytes: u64,
    /// What the file system must keep free for new values to be taken.
    pub disk_reserve_bytes: u64,
    /// Budget of all memtables, over all cores of the node.
    pub memtable_bytes: u64,
    /// Budget of the cache of index blocks, over all cores of the node.
    pub block_cache_bytes: u64,
    /// Budget of the runs' filters, over all cores of the node.
    pub filter_bytes: u64,
    /// Budget of the value cache, over all cores of the node.
    pub value_cache_bytes: u64,
    /// A core makes checkpoints once its log has grown by this much.
    pub checkpoint_after_bytes: u64,
    /// How fast everything stored is read and checked, over all cores of the node; 0 = only on demand.
    pub scrub_bytes_per_second: u64,
    /// A fresh node forms and joins nothing by itself.
    pub wait_for_order: bool,
    /// The newest feature version that this node takes part in.
    pub feature_version_max: u32,
    /// Deadline of a request that names none.
    pub request_timeout: Duration,
    /// The longest that a view of a shard stays pinned.
    pub snapshot_ttl: Duration,
    /// Most connections, over all cores.
    pub connections_max: u32,
    /// Most connections of one client address; 0 = no limit.
    pub connections_per_address_max: u32,
    /// Most connections that one address may begin each second; 0 = no limit.
    pub handshakes_per_address_max: u32,
    /// Where the log goes; `None` = standard error.
    pub log_file: Option<PathBuf>,
    /// Filter of the log, in the form of `RUST_LOG`.
    pub log_level: String,
    /// What lines of the log look like.
    pub log_format: LogFormat,
    /// The audit log.
    pub audit: Audit,
}

/// What lines of the log look like.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// For people.
    Text,
    /// A JSON object each.
    Json,
}

/// What the audit log has, and where it goes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Audit {
    /// The file that is being written; `None` = there is no audit log.
    pub file: Option<PathBuf>,
    /// Every write is noted, too.
    pub writes: bool,
    /// A file that would get longer is put aside.
    pub file_bytes: u64,
    /// Files that are kept, the one being written included.
    pub files: u32,
}

/// Where configuration comes from, weakest first. Keys in `fallbacks` and `flags` are those of `krita.yaml`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sources<'a> {
    /// Weaker than the file: what the program found lying about (such as the `admin.token` beside the file).
    pub fallbacks: &'a [(String, String)],
    /// `krita.yaml`: its path and its text.
    pub file: Option<(&'a Path, &'a str)>,
    /// The environment; what does not begin with `KRITA_` is ignored.
    pub environment: &'a [(String, String)],
    /// Flags as (key, value); `-` in a key counts as `_`.
    pub flags: &'a [(String, String)],
    /// The memory that the machine gives this process, in bytes: what budgets that are `auto` are shares of.
    pub memory_bytes: Option<u64>,
    /// The cores that it gives this process.
    pub cores: u16,
    /// Tells whether a host is this machine. It may ask for names, and is called only where much depends on it; `None`
    /// = only loopback is.
    pub is_here: Option<fn(&str) -> bool>,
}

/// A configuration and what a person should hear about it.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// To be logged as warnings.
    pub warnings: Vec<String>,
}

/// Everything that is wrong with a configuration; `Display` gives a line for each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}

/// Reads, merges and checks.
///
/// # Errors
/// All that is wrong, each line saying where and what to do. Secrets are not shown.
pub fn load(sources: Sources<'_>) -> Result<Loaded, ConfigErrors> {
    let Sources { memory_bytes, cores, is_here, .. } = sources;
    let Merged { values, mut warnings, errors, faulty } = merge(sources).map_err(ConfigErrors)?;
    let mut wrong = Wrong { texts: errors, given: &values, faulty };
    let values = Values { given: &values, memory_bytes, cores, is_here };
    let config = assemble(&values, &mut wrong, &mut warnings);
    let errors = wrong.texts;
    if errors.is_empty() { Ok(Loaded { config, warnings }) } else { Err(ConfigErrors(errors)) }
}

/// What is wrong, as lines for people.
struct Wrong<'a> {
    texts: Vec<String>,
    given: &'a BTreeMap<&'static str, Given>,
    /// Keys whose own values are wrong: what they are to each other cannot be judged.
    faulty: BTreeSet<&'static str>,
}

impl Wrong<'_> {
    /// Says what is wrong between these keys, at the place of the first that was given.
    fn between(&mut self, keys: &[&str], text: impl fmt::Display) {
        if keys.iter().any(|key| self.faulty.contains(key)) {
            return;
        }
        let place = keys.iter().filter_map(|key| self.given.get(key)).find(|given| !given.at.is_empty());
        self.texts.push(place.map_or_else(|| text.to_string(), |given| format!("{}: {text}", given.at)));
    }
}

impl Config {
    /// How long a quorum's confirmation lets a leader answer reads alone, counted from when it was asked for; `None` =
    /// leases are off.
    pub fn lease(&self) -> Option<Duration> {
        let longest = self.election_timeout - 2 * self.clock_drift_max();
        self.leader_lease.then(|| self.leader_lease_duration.unwrap_or(longest))
    }

    /// The same where the other nodes support a leader for `promised` only after they have heard from it.
    pub fn lease_within(&self, promised: Duration) -> Option<Duration> {
        let lease = self.lease()?;
        if promised >= self.election_timeout {
            return Some(lease);
        }
        Some(lease.min(promised - 2 * (promised * self.max_clock_drift_percent / 100)))
    }

    /// By how much two nodes' clocks may drift apart within one `election_timeout`.
    pub fn clock_drift_max(&self) -> Duration {
        self.election_timeout * self.max_clock_drift_percent / 100
    }
}

/// Values that the table has already checked, by key.
struct Values<'a> {
    given: &'a BTreeMap<&'static str, Given>,
    memory_bytes: Option<u64>,
    cores: u16,
    is_here: Option<fn(&str) -> bool>,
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

    /// Bytes of memory, or the share of the machine's that `auto` stands for.
    fn budget(&self, name: &str) -> u64 {
        match self.optional(name) {
            Some(text) => parse_bytes(text).expect("the table has checked it"),
            None => memory::automatic(name, self.memory_bytes),
        }
    }

    fn reserve(&self, segment_bytes: u64) -> u64 {
        let cores = self.optional("cores").map_or(u64::from(self.cores), |_| self.number("cores"));
        let given = self.optional("disk_reserve_bytes").map(|_| self.bytes("disk_reserve_bytes"));
        given.unwrap_or_else(|| krita_engine::reserve_bytes_for(cores, segment_bytes))
    }

    /// Whether an address leads to this machine.
    fn leads_here(&self, address: &str) -> bool {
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

fn assemble(values: &Values<'_>, wrong: &mut Wrong<'_>, warnings: &mut Vec<String>) -> Config {
    let port = u16::try_from(values.number("port")).expect("the table bounds it");
    let peers = split_addresses(values.text("peers"));
    let advertised_address = advertised(values, &peers, port, wrong);
    let join = split_addresses(values.text("join"));
    check_join(&join, &peers, &advertised_address, wrong);
    check_reach(values, &join, &peers, &advertised_address, wrong);
    let (bind_address, bind_address_ipv6) = bind(values, &advertised_address, port);
    let insecure = values.boolean("insecure");
    check_election(values, wrong);
    let token_digest = token(values, insecure, wrong);
    let segment_bytes = values.bytes("segment_bytes");
    if !segment_bytes.is_multiple_of(1024 * 1024) {
        wrong.between(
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
        port,
        bind_address,
        bind_address_ipv6,
        advertised_address,
        zone: values.optional("zone").unwrap_or_default().to_owned(),
        capacity: values.number_u32("capacity"),
        tls_cert_path: (!insecure).then(|| values.path("tls_cert_path")),
        token_digest,
        insecure,
        cores: values.optional("cores").map(|cores| cores.parse().expect("the table has checked it")),
        shards: values.optional("shards").map(|_| values.number_u32("shards")),
        replication_factor: values.number_u32("replication_factor"),
        election_timeout: values.milliseconds("election_timeout_ms"),
        heartbeat_interval: values.milliseconds("heartbeat_interval_ms"),
        leader_lease: values.boolean("leader_lease"),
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
        scrub_bytes_per_second: values.bytes("scrub_bytes_per_second"),
        console: values.boolean("console"),
        cors_origins: split_addresses(values.text("cors_origins")),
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
        audit: audit(values, wrong),
    }
}

fn audit(values: &Values<'_>, wrong: &mut Wrong<'_>) -> Audit {
    let file = |name| values.optional(name).map(|_| values.path(name));
    let audit_file = file("audit_file");
    if audit_file.is_some() && audit_file == file("log_file") {
        wrong.between(&["audit_file", "log_file"], "audit_file and log_file must be different files");
    }
    Audit {
        file: audit_file,
        writes: values.boolean("audit_writes"),
        file_bytes: values.bytes("audit_file_bytes"),
        files: values.number_u32("audit_files"),
    }
}

fn check_join(join: &[String], peers: &[String], own: &str, wrong: &mut Wrong<'_>) {
    if !join.is_empty() && !peers.is_empty() {
        wrong.between(
            &["join", "peers"],
            "join and peers cannot both be set: use join to join an existing cluster, or peers to form a new one",
        );
    }
    if join.iter().any(|address| address == own) {
        let text = format!("join lists {own}, which is this node: list existing members of the cluster");
        wrong.between(&["join"], text);
    }
}

/// Nodes on other machines would look for one that is known as 127.0.0.1 on their own. Whoever wrote such an address
/// means it.
fn check_reach(values: &Values<'_>, join: &[String], peers: &[String], own: &str, wrong: &mut Wrong<'_>) {
    let is_written = values.optional("advertised_address").is_some()
        || values.optional("bind_address").is_some_and(is_loopback)
        || values.boolean("wait_for_order");
    let Some((host, port)) = split_address(own).filter(|(host, _)| !is_written && is_loopback(host)) else {
        return;
    };
    let is_elsewhere = |address: &String| !values.leads_here(address);
    // One member is enough to join at, and others in that list may be out of date.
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
    wrong.between(&[key, "advertised_address", "bind_address"], text);
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.to_canonical().is_loopback())
}

/// Which of the peers this node is. Never a guess between two.
fn advertised(values: &Values<'_>, peers: &[String], port: u16, wrong: &mut Wrong<'_>) -> String {
    let listed = peers.join(", ");
    for (position, peer) in peers.iter().enumerate() {
        if peers[..position].contains(peer) {
            wrong.between(&["peers"], format!("peers lists {peer} twice: list each node once"));
        }
    }
    if let Some(address) = values.optional("advertised_address") {
        if !peers.is_empty() && !peers.iter().any(|peer| peer == address) {
            let advice = "spell it exactly as in peers, or add it to peers";
            wrong.between(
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
            wrong.between(
                &["peers", "port", "advertised_address"],
                format!("several entries in peers ({listed}) have port {port}: {advice}"),
            );
            String::new()
        }
        (None, _) => {
            let advice = "set advertised_address to this node's entry, or correct port";
            wrong.between(
                &["peers", "port", "advertised_address"],
                format!("no entry in peers ({listed}) has port {port}: {advice}"),
            );
            String::new()
        }
    }
}

/// Where to listen, and where else if that can be had.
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

/// The relations between the times that leadership rests on.
fn check_election(values: &Values<'_>, wrong: &mut Wrong<'_>) {
    let election_ms = values.number("election_timeout_ms");
    let heartbeat_ms = values.number("heartbeat_interval_ms");
    let percent = values.number("max_clock_drift_percent");
    if heartbeat_ms * 2 > election_ms {
        let text = format!(
            "heartbeat_interval_ms is {heartbeat_ms}, but must be at most half of election_timeout_ms ({election_ms}), \
             or one lost heartbeat could start an election: lower it or raise election_timeout_ms"
        );
        wrong.between(&["heartbeat_interval_ms", "election_timeout_ms"], text);
    }
    // Without leader_lease_ms the lease is election_timeout less twice the drift, which is at least one percent.
    if let Some(lease_ms) = values.optional("leader_lease_ms").map(|_| values.number("leader_lease_ms"))
        && values.boolean("leader_lease")
        && lease_ms * 100 + election_ms * percent >= election_ms * 100
    {
        let text = format!(
            "leader_lease_ms is {lease_ms}, but must be less than election_timeout_ms ({election_ms}) minus {percent} \
             % clock drift ({}), or two leaders could serve reads at the same time: lower it, or set it to auto",
            election_ms * (100 - percent) / 100,
        );
        wrong.between(&["leader_lease_ms", "election_timeout_ms", "max_clock_drift_percent"], text);
    }
}

fn token(values: &Values<'_>, insecure: bool, wrong: &mut Wrong<'_>) -> Option<TokenDigest> {
    let of_token = values.optional("token").map(|token| TokenDigest::of(token.trim()));
    let of_hex = values.optional("token_sha256").and_then(|hex| TokenDigest::from_hex(hex).ok());
    match (of_token, of_hex) {
        (_, Some(digest)) if digest == TokenDigest::of("") => {
            let text = "token_sha256 is the digest of an empty string: admin.token was empty or missing when the \
                        digest was computed. Create a token as described in docs/operate/security.md \
                        and set its digest";
            wrong.between(&["token_sha256"], text);
            None
        }
        (Some(token), Some(digest)) if token != digest => {
            let text = "token and token_sha256 do not match: set only one of them";
            wrong.between(&["token", "token_sha256"], text);
            None
        }
        (None, None) if !insecure => {
            wrong.between(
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
