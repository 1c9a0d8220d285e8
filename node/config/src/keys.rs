//! The table of all configuration keys, with their types, units, bounds, defaults and descriptions.
//!
//! `krita.yaml`, `KRITA_*` variables and flags all supply values as text. [`Key::check`] validates them against this
//! table, and `docs/reference/configuration.md` is generated from it.

use krita_node_metadata::identity::MEMBERS_MAX;
use krita_node_metadata::{FEATURE_MAX, FEATURE_PREVIOUS};
use krita_node_security::auth::TokenDigest;
use krita_proto::paths::check_local;
use krita_proto::pinning::Pinning;
use krita_proto::routing::{NAME_BYTES_MAX, TIMEOUT_MS_MAX};
use krita_proto::settings::parse_bytes;

use super::origins::{ORIGINS_MAX, is_origin};
use super::traces::complete_url;
use super::{jwt, log_level};

/// The most audited prefixes. Each request is compared with all of them.
const PREFIXES_MAX: usize = 256;

/// One configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its name in `krita.yaml`. The variable is `KRITA_` plus the name in upper case, and the flag uses dashes.
    pub name: &'static str,
    /// The type of its value.
    pub kind: Kind,
    /// The default value; `None` = the key is required, unless it is `optional`.
    pub default: Option<&'static str>,
    /// Whether a key without a default may stay unset.
    pub optional: bool,
    /// A one-line description for the manual.
    pub help: &'static str,
}

/// The type of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Letters, digits, `.`, `_` and `-`.
    Name,
    /// A log filter, in `RUST_LOG` syntax.
    LogLevel,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A string that is never displayed.
    Secret,
    /// The SHA-256 digest of a token.
    Digest,
    /// A file or directory. In `krita.yaml`, it is relative to the directory of that file.
    Path,
    /// `host:port`, or `auto`.
    AddressOrAuto,
    /// An IP address, or `auto`.
    IpOrAuto,
    /// A list of `host:port`.
    Addresses,
    /// A list of web origins.
    Origins,
    /// A list of key prefixes.
    Prefixes,
    /// A list of issuers of JWTs, in JSON.
    Issuers,
    /// An HTTP or HTTPS URL.
    Url,
    /// `auto`, `on`, `off`, or a list of CPUs.
    Pinning,
    /// `true` or `false`.
    Boolean,
    /// A whole number.
    Integer {
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
        /// The unit.
        unit: &'static str,
    },
    /// A number of bytes, optionally with the unit KiB, MiB or GiB.
    Bytes {
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// A value of another kind, or `auto`.
    OrAuto(&'static Self),
}

const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;

const fn key(name: &'static str, kind: Kind, default: Option<&'static str>, help: &'static str) -> Key {
    Key { name, kind, default, optional: false, help }
}

const fn optional(mut key: Key) -> Key {
    key.optional = true;
    key
}

const fn integer(min: u64, max: u64, unit: &'static str) -> Kind {
    Kind::Integer { min, max, unit }
}

/// Every key, in the order of the documentation.
#[rustfmt::skip]
pub const KEYS: [Key; 62] = [
    key("cluster_name", Kind::Name, None,
        "Name of the cluster. Nodes and clients that use a different name are rejected."),
    key("node_id", Kind::Name, None,
        "Name of this node, unique in the cluster. It cannot change after the data directory is created."),
    key("peers", Kind::Addresses, Some(""),
        "Addresses of all nodes that form a new cluster, including this one. Use the same list on every node. Empty: a \
         single-node cluster. They form it at their first start after `kritad init`, or on `kritactl cluster create`. \
         In a variable or flag, separate the addresses with commas."),
    key("join", Kind::Addresses, Some(""),
        "Addresses of members of an existing cluster to join; one is enough. Leave peers empty. Ignored once the node \
         has joined."),
    key("data_directory", Kind::Path, None,
        "Directory for all persistent data. Each node needs its own."),
    optional(key("encryption_key_file", Kind::Path, None,
        "File with the master key for encryption at rest: 32 bytes in hexadecimal or base64. Further lines hold \
         earlier keys, during a rotation. Once a node has started with a key, it cannot start without one.")),
    optional(key("encryption_key_command", Kind::Secret, None,
        "Shell command that prints the master key, in place of encryption_key_file. It runs at each start and reload, \
         and every 15 minutes.")),
    key("encryption_data_key", integer(1, 999_999_999, "key number"), Some("1"),
        "Number of the data key that encrypts new files. Raise it to make the node generate a new data key. Lowering \
         it has no effect."),
    key("port", integer(1, 65_535, "port"), Some("8080"),
        "Port for both client and node-to-node traffic."),
    key("bind_address", Kind::IpOrAuto, Some("auto"),
        "IP address to listen on. auto: the IP address in advertised_address (so a node advertised as 127.0.0.1 is \
         reachable only locally), or all IPv4 and IPv6 addresses if advertised_address is a host name. 0.0.0.0 means \
         all IPv4 addresses, \"::\" all IPv6 addresses."),
    key("advertised_address", Kind::AddressOrAuto, Some("auto"),
        "Address at which clients and other nodes reach this node. If peers is set, it must be one of them. auto: the \
         only entry in peers with this node's port; without peers, bind_address or 127.0.0.1. Required to join a \
         cluster on other machines."),
    optional(key("zone", Kind::Name, None,
        "Failure domain of this node, such as a rack or a data centre. The replicas of a shard are spread across \
         zones.")),
    key("capacity", integer(1, 1 << 20, "parts"), Some("100"),
        "Placement weight: the node stores data in proportion to its capacity relative to the other nodes."),
    key("tls_cert_path", Kind::Path, Some("certs"),
        "Directory that contains ca.crt, node.crt and node.key."),
    optional(key("token", Kind::Secret, None,
        "Admin token in plain text. Prefer token_sha256, which stores only its digest. If both are set, they must \
         match.")),
    optional(key("token_sha256", Kind::Digest, None,
        "SHA-256 digest of the admin token, in hexadecimal. init writes this key.")),
    key("insecure", Kind::Boolean, Some("false"),
        "Disable TLS, and require no token unless one is configured. Use it only for testing on one machine."),
    key("console", Kind::Boolean, Some("true"),
        "Serve the admin console at /ui. The REST API that it uses stays available either way."),
    key("cors_origins", Kind::Origins, Some(""),
        "Origins of the web pages that may call the REST API (CORS), such as https://shop.example or \
         capacitor://localhost. Empty: none. In a variable or flag, separate the origins with commas."),
    key("jwt_issuers", Kind::Issuers, Some(""),
        "Issuers whose JWTs authenticate clients. Each has issuer and audience, and optionally jwks_url or jwks_file, \
         ca_file and token_file. Empty: none. In a variable or flag, write the list in JSON."),
    key("cores", Kind::OrAuto(&Kind::Integer { min: 1, max: 1024, unit: "cores" }), Some("auto"),
        "Number of CPU cores to use. auto: all cores available to the process, or as many as pin_cpus lists."),
    key("pin_cpus", Kind::Pinning, Some("auto"),
        "Pin each core's thread to one CPU. auto: only if the node seems to have its CPUs to itself. on: always, on \
         CPUs that the node chooses. A list names the CPU of each core."),
    key("io_backend", Kind::OneOf(&["auto", "io_uring", "poll"]), Some("auto"),
        "How the node performs I/O. io_uring: the fastest; the node does not start without it. poll: epoll and thread \
         pools, with the same durability and files. auto: io_uring if it is available, and otherwise poll."),
    key("shards", Kind::OrAuto(&Kind::Integer { min: 1, max: 4096, unit: "shards" }), Some("auto"),
        "Number of shards in a new cluster. auto: one per core of the cluster, which then split and merge \
         automatically. It must be the same on all initial peers, and has no effect after the cluster is formed."),
    key("replication_factor", integer(1, 7, "replicas"), Some("3"),
        "Number of replicas per shard in a new cluster, at most one per node. It must be the same on every node. \
         Changes have no effect after the cluster is formed."),
    key("election_timeout_ms", integer(100, 60_000, "milliseconds"), Some("750"),
        "Raft election timeout. A follower starts an election after a random time between this value and twice this \
         value without a message from the leader, or sooner if the leader refuses connections."),
    key("heartbeat_interval_ms", integer(10, 10_000, "milliseconds"), Some("100"),
        "Interval between Raft heartbeats. It must be at most half of election_timeout_ms."),
    key("evict_when_slow", Kind::Boolean, Some("true"),
        "Transfer this node's leaderships and fail /readyz while its peers find it much slower than the others. Set it \
         to false on a node whose hardware is slower by design."),
    key("leader_lease", Kind::OneOf(&["auto", "true", "false"]), Some("auto"),
        "Let this node's leaders serve reads locally while they hold a lease. false: a quorum confirms every read. \
         auto: true only on a physical x86 machine. With true, a leader whose virtual machine was paused can serve \
         stale reads."),
    key("leader_lease_ms", Kind::OrAuto(&Kind::Integer { min: 1, max: 60_000, unit: "milliseconds" }), Some("auto"),
        "Duration of a leader lease. It must be less than election_timeout_ms reduced by max_clock_drift_percent. \
         auto: a third of election_timeout_ms, or all of it if a third is less than 2.5 heartbeat intervals, reduced by \
         twice that percentage. Only that short lease lets followers replace a crashed leader within the election \
         timeout. Set a longer one on all nodes if the round trip to a majority exceeds 75 ms."),
    key("max_clock_drift_percent", integer(1, 40, "percent"), Some("10"),
        "Maximum difference between the clock rates of two nodes. Leader leases are safe only within this bound."),
    key("auto_join", Kind::Boolean, Some("false"),
        "Run under an orchestrator that gives all nodes the same peers or join. A node that is not in peers joins \
         through them, and join may list the node itself. A node that starts with the data directory of a removed \
         member erases it and joins as a new member."),
    key("wait_for_order", Kind::Boolean, Some("false"),
        "Do not form or join a cluster automatically: a new node waits for `kritactl cluster create` or `kritactl node \
         join`, and ignores peers and join."),
    key("feature_version_max", Kind::OrAuto(&Kind::Integer {
            min: FEATURE_PREVIOUS as u64, max: FEATURE_MAX as u64, unit: "feature version",
        }), Some("auto"),
        "Highest feature version that this node enables. auto: the highest that it supports. The cluster moves to the \
         highest version that all nodes enable and never goes back, so set this before an upgrade that you may want to \
         roll back."),
    key("segment_bytes", Kind::Bytes { min: 4 * MIB, max: GIB }, Some("64MiB"),
        "Size of one log segment file, a multiple of 1 MiB. Each core preallocates a few segments."),
    key("disk_reserve_bytes", Kind::OrAuto(&Kind::Bytes { min: MIB, max: 1024 * GIB }), Some("auto"),
        "Free space to reserve on the file system of data_directory. Below it, puts are rejected until you delete keys \
         (deletes may use the reserve) or enlarge the disk. auto: 256 MiB, or one segment per core if that is more. \
         With a smaller reserve, deletes may be unable to free space on a full disk."),
    key("memory_bytes", Kind::OrAuto(&Kind::Bytes { min: 256 * MIB, max: 65536 * GIB }), Some("auto"),
        "The node's memory limit, which it divides among storage, requests, connections and replication. The next four \
         sizes are reduced if they do not fit. auto: the cgroup's limit, or the machine's memory."),
    key("memtable_bytes", Kind::OrAuto(&Kind::Bytes { min: MIB, max: 1024 * GIB }), Some("auto"),
        "Memory for memtables, which hold recent writes until they are flushed to sorted runs. Total for all cores. \
         auto: 1/16 of memory_bytes, at least 16 MiB and at most 2 GiB."),
    key("block_cache_bytes", Kind::OrAuto(&Kind::Bytes { min: MIB, max: 1024 * GIB }), Some("auto"),
        "Memory for caching blocks of sorted runs. Total for all cores. auto: 1/8 of memory_bytes, at least 16 \
         MiB."),
    key("filter_bytes", Kind::OrAuto(&Kind::Bytes { min: MIB, max: 1024 * GIB }), Some("auto"),
        "Memory for the filters that avoid disk reads for missing keys, about 10 bits per key. The rest are read \
         through the block cache. Total for all cores. auto: 1/16 of memory_bytes, at least 16 MiB."),
    key("value_cache_bytes", Kind::OrAuto(&Kind::Bytes { min: 0, max: 1024 * GIB }), Some("auto"),
        "Memory for caching values longer than inline_value_bytes. Total for all cores. auto: 1/8 of \
         memory_bytes, at least 16 MiB."),
    key("inline_value_bytes", Kind::Bytes { min: 512, max: 32 * 1024 }, Some("32KiB"),
        "Longest value that is stored in key order and compressed. A longer one stays in the log, so it is rewritten \
         less often. Lower this only for values that do not compress and are not scanned."),
key("checkpoint_after_bytes", Kind::Bytes { min: MIB, max: 1024 * GIB }, Some("256MiB"),
        "Log growth after which a core writes checkpoints. A larger value means fewer checkpoints and longer crash \
         recovery."),
    key("scrub_bytes_per_second", Kind::Bytes { min: 0, max: 1024 * GIB }, Some("8MiB"),
        "Rate of the background scrub, which reads and verifies all stored data to find corruption while it can still \
         be repaired. Total for all cores. 0: scrub only on request."),
    key("request_timeout_ms", integer(10, TIMEOUT_MS_MAX as u64, "milliseconds"), Some("5000"),
        "Timeout for requests that do not specify one."),
    key("snapshot_ttl_ms", integer(1_000, 300_000, "milliseconds"), Some("300000"),
        "How long this node keeps a snapshot's view of a shard after its last read. Use the same value on all nodes."),
    key("connections_max", integer(16, 1_000_000, "connections"), Some("10000"),
        "Maximum number of client connections, total for all cores. Further connections are closed immediately. \
         An HTTP/2 or gRPC connection takes the memory of five others, so as few as a fifth of this number may fit. \
         Connections from other nodes are exempt."),
    key("connections_per_address_max", integer(0, 1_000_000, "connections"), Some("0"),
        "Maximum number of connections from one client IP address. Further connections get an error. Connections from \
         other nodes are exempt. 0: no limit, which clients behind a proxy or NAT may need."),
    key("handshakes_per_address_max", integer(0, 1_000_000, "per second"), Some("0"),
        "Maximum number of new connections per second from one IP address. Further connections are closed immediately. \
         This also applies to other nodes, which connect from each of their cores to each core of this node, so allow \
         more than the product of the two core counts. 0: no limit."),
    optional(key("log_file", Kind::Path, None,
        "File to write the log to. Unset: standard error.")),
    key("log_level", Kind::LogLevel, Some("info"),
        "Log level in RUST_LOG syntax, optionally per target, as in info,krita_node=debug. RUST_LOG takes precedence."),
    key("log_format", Kind::OneOf(&["text", "json"]), Some("text"),
        "Log format. text: human-readable lines. json: one JSON object per line, for log collectors."),
    optional(key("audit_file", Kind::Path, None,
        "File to write the audit log to: one line of JSON for each denied request and each administrative action. \
         Unset: no audit log.")),
    key("audit_writes", Kind::Boolean, Some("false"),
        "Also record every write in the audit log, with its keys but without values."),
    key("audit_reads", Kind::Prefixes, Some(""),
        "Also record every request that reads keys with one of these prefixes. \"*\": all keys. In a variable or flag, \
         separate the prefixes with commas."),
    key("audit_strict", Kind::Boolean, Some("true"),
        "Always true: a node rejects the requests that need an audit record while the audit log fails or is far \
         behind."),
    key("audit_file_bytes", Kind::Bytes { min: 64 * 1024, max: 1024 * GIB }, Some("64MiB"),
        "Size at which the audit log is rotated. The current file is renamed with the suffix .1, the previous .1 \
         becomes .2, and so on."),
    key("audit_files", integer(1, 1000, "files"), Some("10"),
        "Number of audit log files to keep, including the current one. Older files are deleted."),
    optional(key("trace_endpoint", Kind::Url, None,
        "URL of the OpenTelemetry collector that receives traces by OTLP/HTTP, such as http://localhost:4318. The \
         default path is /v1/traces. Unset: no tracing.")),
    optional(key("trace_headers", Kind::Secret, None,
        "HTTP headers for the collector, such as credentials, as name=value,name=value. Values may be \
         percent-encoded.")),
    key("trace_requests_per_second_max", integer(1, 100_000, "per second"), Some("1000"),
        "Maximum number of requests that this node traces per second. Further requests are served without spans."),
    key("trace_keys", Kind::Boolean, Some("false"),
        "Add the key of a single-key request to its span. Spans never contain values."),
];

impl Key {
    /// The key with this name.
    pub fn by_name(name: &str) -> Option<&'static Key> {
        KEYS.iter().find(|key| key.name == name)
    }

    /// Describes the valid values, for the manual.
    pub fn form(&self) -> String {
        match self.kind {
            Kind::Name => {
                format!("name of at most {NAME_BYTES_MAX} letters, digits, \".\", \"_\" and \"-\"")
            }
            Kind::LogLevel => "off, error, warn, info, debug or trace".to_owned(),
            Kind::OneOf(words) => words.join(" or "),
            Kind::Secret => "secret string".to_owned(),
            Kind::Digest => "64 hexadecimal digits".to_owned(),
            Kind::Path => "path".to_owned(),
            Kind::AddressOrAuto => "auto, or host:port".to_owned(),
            Kind::IpOrAuto => "auto, or an IP address".to_owned(),
            Kind::Addresses => format!("list of at most {MEMBERS_MAX} host:port addresses"),
            Kind::Origins => format!("list of at most {ORIGINS_MAX} origins"),
            Kind::Prefixes => {
                format!("list of at most {PREFIXES_MAX} prefixes, without commas or outer spaces")
            }
            Kind::Url => "http:// or https:// URL, without credentials or a query".to_owned(),
            Kind::Issuers => format!("list of at most {} issuers", jwt::ISSUERS_MAX),
            Kind::Pinning => Pinning::FORM.to_owned(),
            Kind::Boolean => "true or false".to_owned(),
            Kind::Integer { min, max, unit } => format!("{min} to {max} ({unit})"),
            Kind::Bytes { min, max } => format!("{} to {} (bytes)", show_bytes(min), show_bytes(max)),
            Kind::OrAuto(&kind) => format!("auto, or {}", Self { kind, ..*self }.form()),
        }
    }

    /// Describes the valid values, in a form that can follow the word "expected" in an error message.
    pub(super) fn wanted(&self) -> String {
        let units = "in bytes or with the unit KiB, MiB or GiB";
        match self.kind {
            Kind::Name | Kind::Secret | Kind::Path | Kind::Addresses | Kind::Origins | Kind::Prefixes => {
                format!("a {}", self.form())
            }
            Kind::Issuers => format!("a {}, each with issuer and audience", self.form()),
            Kind::Url => format!("an {}", self.form()),
            Kind::Bytes { min, max } => format!("{} to {}, {units}", show_bytes(min), show_bytes(max)),
            Kind::OrAuto(&kind) => format!("auto, or {}", Self { kind, ..*self }.wanted()),
            Kind::LogLevel
            | Kind::OneOf(_)
            | Kind::Digest
            | Kind::AddressOrAuto
            | Kind::IpOrAuto
            | Kind::Pinning
            | Kind::Boolean
            | Kind::Integer { .. } => self.form(),
        }
    }

    /// Validates a value. The error describes what is expected. An optional key may be empty.
    pub(super) fn check(&self, text: &str) -> Result<(), String> {
        if self.optional && text.is_empty() {
            return Ok(());
        }
        if self.kind == Kind::Path {
            check_local(text).map_err(|expected| expected.to_string())?;
        }
        let fits = match self.kind {
            Kind::Name => {
                let letter = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
                (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(letter)
            }
            Kind::LogLevel => log_level::filter(text).is_some(),
            Kind::OneOf(words) => words.contains(&text),
            Kind::Secret | Kind::Path => !text.trim().is_empty() && !text.contains(['\n', '\r', '\0']),
            Kind::Digest => TokenDigest::from_hex(text).is_ok(),
            Kind::AddressOrAuto => text == "auto" || is_address(text),
            Kind::IpOrAuto => text == "auto" || text.parse::<std::net::IpAddr>().is_ok(),
            Kind::Addresses => {
                let list = split_addresses(text);
                if let Some(other) = list.iter().find(|address| !is_address(address)) {
                    return Err(format!("host:port for each address, but found {other}"));
                }
                list.len() <= MEMBERS_MAX
            }
            Kind::Prefixes => split_addresses(text).len() <= PREFIXES_MAX,
            Kind::Origins => {
                let list = split_addresses(text);
                if let Some(other) = list.iter().find(|origin| !is_origin(origin)) {
                    return Err(format!(
                        "each origin as scheme://host[:port] in lower case, without a path, a wildcard or a default \
                         port, but found {other}"
                    ));
                }
                list.len() <= ORIGINS_MAX
            }
            Kind::Issuers => return jwt::parse(text).map(drop),
            Kind::Url => complete_url(text).is_some(),
            Kind::Pinning => Pinning::parse(text).is_some(),
            Kind::Boolean => matches!(text, "true" | "false"),
            Kind::Integer { min, max, .. } => within(text.parse().ok(), min, max),
            Kind::Bytes { min, max } => within(parse_bytes(text), min, max),
            Kind::OrAuto(&kind) => text == "auto" || Self { kind, ..*self }.check(text).is_ok(),
        };
        if fits { Ok(()) } else { Err(self.wanted()) }
    }
}

/// The key most similar to `name`, if any is similar enough.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let name: String = name.chars().take(64).collect::<String>().to_ascii_lowercase().replace('-', "_");
    // The user may have written the name of the environment variable instead of the key.
    let name = name.strip_prefix("krita_").unwrap_or(&name);
    let likely = |key: &&Key| {
        let distance = strsim::levenshtein(name, key.name);
        (distance <= 2.max(key.name.len() / 3)).then_some((distance, key.name))
    };
    KEYS.iter().filter_map(|key| likely(&key)).min().map(|(_, name)| name)
}

pub(super) fn split_addresses(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|address| !address.is_empty()).map(str::to_owned).collect()
}

/// Parses `host:port`. The host is a name, an IPv4 address, or an IPv6 address in brackets.
pub(super) fn split_address(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok().filter(|port| *port != 0 && !text.ends_with('+'))?;
    let bare = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').filter(|host| host.parse::<std::net::Ipv6Addr>().is_ok())?,
        None => host,
    };
    let letter = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let named = (1..=253).contains(&host.len()) && host.bytes().all(letter);
    (named || bare.len() != host.len()).then_some((bare, port))
}

fn is_address(text: &str) -> bool {
    split_address(text).is_some()
}

fn within(number: Option<u64>, min: u64, max: u64) -> bool {
    number.is_some_and(|number| (min..=max).contains(&number))
}

fn show_bytes(bytes: u64) -> String {
    for (unit, name) in [(GIB, "GiB"), (MIB, "MiB"), (1024, "KiB")] {
        if bytes >= unit && bytes.is_multiple_of(unit) {
            return format!("{} {name}", bytes / unit);
        }
    }
    bytes.to_string()
}
