//! The drivers, one for each database and protocol.

pub mod etcd;
pub mod grpc;
mod hints;
mod link;
pub mod native;
pub mod nats;
pub mod redis;
pub mod rest;
mod retries;
mod safe_retries;
pub mod token;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kritaclient::{Options, Security};

use self::token::Token;
use crate::Failure;
use crate::target::{Caller, Problem};

/// The settings with which a driver connects to its database.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// `host:port` of every node.
    pub nodes: Vec<String>,
    /// Advertised node addresses that this client cannot reach. Requests for those nodes go through one of `nodes`.
    pub unreachable: Vec<String>,
    /// The cluster's name; Krita only.
    pub cluster_name: String,
    /// The token; Krita only.
    pub token: Arc<Token>,
    /// The CA certificate as PEM; `None` for plain text.
    pub ca_pem: Option<Vec<u8>>,
    /// The cluster's log time in milliseconds, and when it was read; Krita only.
    pub log_time: (u64, Instant),
    /// Whether each put has a new idempotency key; Krita over REST only.
    pub has_idempotency_keys: bool,
    /// The scope of those keys, if it is not the default.
    pub idempotency_scope: Option<String>,
    /// Whether calls follow routing hints; Krita over gRPC or REST only.
    pub follows_hints: bool,
    /// Whether read-modify-write always locks its keys; Krita's native protocol only.
    pub reads_for_update: bool,
    /// Whether requests use HTTP/2; Krita over REST only.
    pub uses_http2: bool,
}

impl ClientSettings {
    /// Takes the settings from the options of a Krita client.
    pub fn of(options: &Options) -> Self {
        Self {
            cluster_name: options.cluster_name.clone(),
            token: Token::of(options),
            ca_pem: match &options.security {
                Security::Tls { ca_pem } => Some(ca_pem.clone()),
                Security::Insecure => None,
            },
            ..Self::of_endpoints(&options.nodes)
        }
    }

    /// Returns the settings for a database other than Krita.
    pub fn of_endpoints(endpoints: &[String]) -> Self {
        Self {
            nodes: endpoints.to_vec(),
            unreachable: Vec::new(),
            cluster_name: String::new(),
            token: Arc::default(),
            ca_pem: None,
            has_idempotency_keys: false,
            idempotency_scope: None,
            follows_hints: false,
            reads_for_update: false,
            uses_http2: false,
            log_time: (0, Instant::now()),
        }
    }

    /// Returns the node address for a connection, in round-robin order. Callers add their thread's number to `number`,
    /// so that threads start at different nodes.
    fn node(&self, number: usize) -> &str {
        &self.nodes[number % self.nodes.len()]
    }
}

/// How long one request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long connecting may take. With many clients, the handshakes queue up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Fails a request that takes longer than [`REQUEST_TIMEOUT`]. That time starts after the caller's own timeout, if it
/// has one, so that a late response still reveals the outcome.
async fn with_timeout<T>(
    caller: Caller,
    future: impl Future<Output = Result<T, Problem>>,
) -> Result<T, Problem> {
    let own = Duration::from_millis(caller.timeout_ms().unwrap_or(0).into());
    match tokio::time::timeout(own + REQUEST_TIMEOUT, future).await {
        Ok(result) => result,
        Err(_) => Err(Problem::unknown("TIMEOUT")),
    }
}

/// Runs one thread's work on tokio, with tasks that stay on the thread.
///
/// # Errors
/// The executor cannot start, or `work` fails.
pub fn on_tokio<R>(work: impl Future<Output = Result<R, Failure>>) -> Result<R, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::new(format!("cannot start an executor: {error}")))?;
    tokio::task::LocalSet::new().block_on(&runtime, work)
}
