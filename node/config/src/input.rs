//! The inputs with which the program starts, reloads and stops a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use krita_node_limits::addresses::Addresses;
use krita_node_limits::descriptors::Descriptors;
use krita_node_limits::rates::Rates;
use krita_node_security::audit::AuditLog;
use krita_node_security::encryption::NodeEncryption;
use krita_node_security::jwt::JwtVerifier;
use krita_node_security::safeguards::NodeSafeguards;
use krita_node_telemetry::recent_log::RecentLog;
use krita_node_telemetry::spans::SpanQueue;
use krita_node_time::pulses::Pulses;
use krita_node_time::versions::NodeVersions;

use crate::Config;

/// The inputs of a node, which all of its cores share.
#[derive(Debug)]
pub struct NodeInput {
    /// The validated configuration.
    pub config: Config,
    /// The certificates, unless the node runs with `insecure`.
    pub certificates: Option<Certificates>,
    /// The keys and the progress of encryption at rest.
    pub encryption: NodeEncryption,
    /// The safeguards that the node lacks, and those that its cluster requires.
    pub safeguards: NodeSafeguards,
    /// Allows the node to form a cluster if its data directory is empty; `None` = only an operator's command does.
    pub grant: Option<Arc<dyn FormationGrant>>,
    /// A random id that differs for each start of the process.
    pub boot_id: u64,
    /// Requests a graceful shutdown.
    pub stop: StopSignal,
    /// The most recent log records, which the program's logger adds.
    pub recent_log: RecentLog,
    /// A command for the operator to try, which is logged when the node first serves; empty = none.
    pub hint: String,
    /// The machine's host name, if it is known.
    pub host_name: Option<String>,
    /// Where the audit log is written.
    pub audit: AuditLog,
    /// The counters for each client address.
    pub addresses: Addresses,
    /// The limiters of the tokens with a rate.
    pub rates: Rates,
    /// The highest known version, and the floor of writes.
    pub versions: NodeVersions,
    /// The signs of life of the cores.
    pub pulses: Pulses,
    /// The process's file descriptors.
    pub descriptors: Descriptors,
    /// Where the spans of traced requests are queued.
    pub spans: SpanQueue,
    /// Verifies JWTs; `None` = all are rejected.
    pub jwts: Option<Arc<dyn JwtVerifier>>,
    /// The version and the console files, which the program supplies.
    pub build: Build,
}

/// The permission to form one cluster. It is stored outside the data directory, so that a node can distinguish its
/// first start from the loss of its volume.
pub trait FormationGrant: std::fmt::Debug + Send + Sync {
    /// Durably withdraws the permission from all later starts. It may block, because no core serves yet.
    ///
    /// # Errors
    /// The permission may still exist, so the node must not serve.
    fn use_up(&self) -> std::io::Result<()>;
}

/// The parts of a node that the executable supplies. They are not in the libraries, so a new commit does not recompile
/// those.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    /// The release and, if it is known, the commit: `0.2.0+3be08e4f2a`.
    pub version: &'static str,
    /// What the node serves below `/ui`.
    pub console: ConsoleFiles,
}

/// The files of the admin console: each path, such as `lib/api.js`, with its content.
pub type ConsoleFiles = &'static [(&'static str, &'static [u8])];

/// The result of reloading changed files while the node runs.
#[derive(Clone, Debug)]
pub enum Reload {
    /// The configuration and its certificates are valid.
    Accepted {
        /// The whole configuration, including keys that require a restart.
        config: Box<Config>,
        /// The reloaded certificates, unless the node runs with `insecure`.
        certificates: Option<Certificates>,
    },
    /// The configuration or a certificate is invalid; the string gives the reason. The node keeps its current
    /// configuration.
    Refused(String),
}

/// The certificate set of a node, as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificates {
    /// `ca.crt`
    pub ca: Vec<u8>,
    /// `node.crt`
    pub certificate: Vec<u8>,
    /// `node.key`
    pub key: Vec<u8>,
    /// When the node's certificate expires, in seconds since 1970, if that is known.
    pub expiry: Option<u64>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Certificates(hidden)")
    }
}

/// Requests that all cores of a node hand over their leaderships and stop. Any thread may set it.
#[derive(Clone, Default, Debug)]
pub struct StopSignal(Arc<AtomicU8>);

/// The bits of a [`StopSignal`], one for each kind of request.
const STOP: u8 = 1;

const STOP_AFTER_FAILURE: u8 = 2;

const STOP_AND_ERASE: u8 = 4;

const STOP_AND_REJOIN: u8 = 8;

impl StopSignal {
    /// Requests a graceful shutdown.
    pub fn stop(&self) {
        self.0.fetch_or(STOP, Ordering::AcqRel);
    }

    /// Requests a graceful shutdown, after which the program erases the data directory.
    pub fn stop_and_erase(&self) {
        self.0.fetch_or(STOP_AND_ERASE, Ordering::AcqRel);
    }

    /// Requests a shutdown, after which the program erases the data directory and starts again as a new node.
    pub fn stop_and_rejoin(&self) {
        self.0.fetch_or(STOP_AND_REJOIN, Ordering::AcqRel);
    }

    /// Requests a fast shutdown, because a core has failed.
    pub fn stop_after_failure(&self) {
        self.0.fetch_or(STOP_AFTER_FAILURE, Ordering::AcqRel);
    }

    /// Whether a graceful shutdown without erasure of the data was requested.
    pub fn is_clean(&self) -> bool {
        self.0.load(Ordering::Acquire) == STOP
    }

    /// Whether the program must erase the data directory after the node has stopped.
    pub fn erases(&self) -> bool {
        self.0.load(Ordering::Acquire) & (STOP_AND_ERASE | STOP_AND_REJOIN) != 0
    }

    /// Whether the program must start again after it has erased the data directory. Any other request prevents that.
    pub fn rejoins(&self) -> bool {
        self.0.load(Ordering::Acquire) == STOP_AND_REJOIN
    }

    /// Whether any kind of shutdown has been requested.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire) != 0
    }
}
