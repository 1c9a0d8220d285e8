//! Admission control for connections. It limits the number and the memory of all connections, and each address's
//! connections, handshakes and invalid tokens. Each core has an [`ConnectionGate`]; the counts are shared by the node
//! (`krita_node_limits::addresses`).
//!
//! Other nodes are exempt from the connection limits, so that clients cannot make a shard lose its quorum. Only the
//! limit on handshakes also applies to nodes.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use krita_net::http::HttpVersion;
use krita_net::{AcceptError, AcceptFailure};
use krita_node_config::CONNECTION_BYTES;
use krita_node_failure::Failure;
use krita_node_limits::addresses::{AddressSlot, ConnectionSlot};
use krita_node_request::access::Caller;
use krita_node_request::metrics;
use krita_node_request::metrics::{CoreMetrics, Limit};
use krita_node_request::{Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_security::auth::Token;
use krita_node_security::jwt::{self, JwtError};
use krita_node_service::chain::{NEW_KEY_INTERVAL, NEW_KEY_WAIT_MAX};
use krita_node_service::gateway::Gateway;
use krita_node_service::handles::Handles;
use krita_node_telemetry::log_throttle::LogThrottle;
use krita_proto::error::ErrorCode;
use krita_runtime::{Instant, Runtime, timeout};

/// The buffers and header tables of an HTTP/2 connection, which h2 keeps until the connection closes.
const HTTP2_BUFFER_BYTES: u64 = 64 << 10;

/// How many invalid tokens an address may send before its rejections are delayed. An address's count of invalid tokens
/// falls by one per second.
const FREE_FAILURES: u32 = 32;

/// Each invalid token beyond the free ones lengthens the delay of a rejection by this much, up to a maximum. Clients
/// abort a handshake after 2 s. One that never saw its rejection would not load its rotated token, and would keep
/// the delay up with its retries.
const DELAY_STEP: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The maximum wait for a new token to reach this core, and the interval between checks for it.
const NEW_TOKEN_WAIT_MAX: Duration = Duration::from_millis(750);
const NEW_TOKEN_INTERVAL: Duration = Duration::from_millis(25);

/// The timeout of the read that shows whether this core lacks a JWT's token.
const METADATA_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a core reports the file descriptors that its storage and peers need.
const DESCRIPTORS_INTERVAL: Duration = Duration::from_secs(1);

/// Decides which connections and credentials one core accepts.
pub(super) struct ConnectionGate {
    runtime: Runtime,
    node: Rc<LocalNode>,
    running: Rc<RunningConfig>,
    gateway: Rc<Gateway>,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    /// When this core may read the cluster's metadata again.
    next_read_at: Cell<Instant>,
    /// When the newest successful read began, and the applied index that it returned.
    last_read: Cell<Option<(Instant, u64)>>,
    /// Limits the log lines about rejected clients.
    log_throttle: LogThrottle,
}

impl ConnectionGate {
    pub(super) fn new(handles: &Handles<'_>, gateway: Rc<Gateway>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            running: handles.running.clone(),
            gateway,
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            next_read_at: Cell::new(handles.runtime.now()),
            last_read: Cell::new(None),
            log_throttle: LogThrottle::default(),
        }
    }

    /// Counts a connection that has not identified itself yet, until the returned slot is dropped. `None`: there are
    /// too many connections.
    pub(super) fn admit_connection(&self, address: Option<SocketAddr>) -> Option<ConnectionSlot> {
        let input = self.node.input();
        let limit = self.client_limit().saturating_add(input.descriptors.handshakes_max());
        self.report_if_full(input.addresses.take_slot(limit), address)
    }

    /// Counts an identified connection against the client limit. `None`: there are too many clients.
    pub(super) fn admit_client(
        &self,
        slot: ConnectionSlot,
        address: Option<SocketAddr>,
    ) -> Option<ConnectionSlot> {
        let slot = slot.for_client(self.client_limit());
        self.report_if_full(slot.and_then(|slot| self.charge(slot, CONNECTION_BYTES)), address)
    }

    /// Like [`Self::admit_client`], for a connection that speaks HTTP.
    pub(super) fn admit_http_client(
        &self,
        slot: ConnectionSlot,
        address: Option<SocketAddr>,
        version: HttpVersion,
    ) -> Option<ConnectionSlot> {
        let slot = self.admit_client(slot, address)?;
        match version {
            HttpVersion::One => Some(slot),
            HttpVersion::Two => self.report_if_full(self.charge(slot, HTTP2_BUFFER_BYTES), address),
        }
    }

    /// Whether a new connection may begin its handshake.
    pub(super) fn admit_handshake(&self, address: Option<SocketAddr>) -> bool {
        let per_second_max = self.running.config().handshakes_per_address_max;
        let (Some(address), 1..) = (address, per_second_max) else { return true };
        let is_admitted =
            self.node.input().addresses.admit_handshake(address, self.runtime.now(), per_second_max);
        if !is_admitted {
            self.report_limit(Limit::Handshakes, Some(address));
            metrics::count(&self.metrics.connections_refused);
        }
        is_admitted
    }

    /// Counts a client's connection against the limit of its address, until the returned slot is dropped.
    ///
    /// # Errors
    /// The address has too many connections. The rejected connection is not counted, even while it stays open, so that
    /// retrying clients do not lock each other out.
    pub(super) fn admit_address(&self, address: Option<SocketAddr>) -> Result<Option<AddressSlot>, Failure> {
        let address_slot = self.node.input().addresses.enter(address);
        let limit = self.running.config().connections_per_address_max;
        if limit == 0 || address_slot.as_ref().is_none_or(|address_slot| address_slot.count() <= limit) {
            return Ok(address_slot);
        }
        self.report_limit(Limit::ConnectionsPerAddress, address);
        Err(too_many_connections())
    }

    /// Rejects a client or a node that names another cluster.
    pub(super) fn check_cluster_name(&self, theirs: &[u8]) -> Result<(), Failure> {
        let ours = &self.node.config().cluster_name;
        if theirs == ours.as_bytes() {
            return Ok(());
        }
        let theirs = String::from_utf8_lossy(theirs);
        Err(Failure::new(ErrorCode::WrongCluster, format!("this is cluster {ours:?}, not {theirs:?}")))
    }

    /// Authenticates a token. A valid token is accepted at once. The rejection of an invalid token is delayed if its
    /// address has sent many invalid ones.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        address: Option<SocketAddr>,
    ) -> Result<Caller, Failure> {
        let result = self.await_token(token).await;
        // A JWT's signature cannot be guessed. An admin token may have two dots too, but is not JSON in base64.
        let is_jwt = || token.starts_with("eyJ") && jwt::has_form(token);
        // When a token expires, all of a client's requests in flight are rejected. A delay would use up their timeouts.
        let is_invalid = |failure: &Failure| {
            failure.code == ErrorCode::Unauthenticated
                && !token.is_empty()
                && !is_jwt()
                && !self.gateway.chain().is_genuine(token)
        };
        if let (Some(address), true) = (address, result.as_ref().is_err_and(is_invalid)) {
            let failures = self.node.input().addresses.fail(address, self.runtime.now());
            if failures > FREE_FAILURES {
                self.report_limit(Limit::WrongTokens, Some(address));
                self.runtime.sleep(DELAY_MAX.min(DELAY_STEP * (failures - FREE_FAILURES).min(1000))).await;
            }
        }
        result
    }

    /// Counts that a client has reached a limit, and logs it, rate-limited.
    pub(super) fn report_limit(&self, limit: Limit, address: Option<SocketAddr>) {
        self.metrics.count_limit(limit);
        if self.log_throttle.admit(limit.name(), self.runtime.now()).is_some() {
            let limit = limit.name();
            tracing::warn!(
                limit,
                address = address.map(tracing::field::display),
                "a client reached a limit; see the metric krita_client_limits_total"
            );
        }
    }

    /// Counts a failed handshake and logs its cause. The log is rate-limited, because health probes fail the handshake
    /// every few seconds.
    pub(super) fn report_failed_handshake(&self, error: &AcceptError) {
        let cause = error.failure.cause();
        self.metrics.count_failed_handshake(cause);
        match (self.log_throttle.admit(cause, self.runtime.now()), &error.failure) {
            (None, _) => tracing::debug!(cause, "{error}"),
            (Some(suppressed), AcceptFailure::Http | AcceptFailure::TlsVersion) => {
                tracing::warn!(cause, suppressed, "{error}");
            }
            (Some(suppressed), _) => tracing::info!(cause, suppressed, "{error}"),
        }
    }

    /// Reserves the file descriptors that the core's storage and peers need, until the core ends.
    pub(super) async fn reserve_descriptors(&self, lifecycle: &Lifecycle, needed: impl Fn() -> u64) {
        let descriptors = &self.node.input().descriptors;
        let Some(limit) = descriptors.limit() else { return };
        let (mut usage, mut has_warned) = (descriptors.of_core(), false);
        while !lifecycle.is_ending() {
            usage.report(needed());
            let (admitted, connections_max) = (self.client_limit(), self.running.config().connections_max);
            if self.node.is_first_core()
                && admitted < connections_max
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::info!(
                    limit,
                    admitted,
                    connections_max,
                    "the open file limit allows fewer client connections than connections_max; raise it with \
                     LimitNOFILE or ulimit -n"
                );
            }
            self.runtime.sleep(DESCRIPTORS_INTERVAL).await;
        }
    }

    /// Authenticates a token. A well-formed but unknown token may have just been created, so this waits briefly for
    /// newer metadata.
    async fn await_token(&self, token: &str) -> Result<Caller, Failure> {
        let mut until = None;
        loop {
            match self.gateway.chain().authenticate(token) {
                Err(failure)
                    if failure.code == ErrorCode::Unauthenticated
                        && Token::has_form(token)
                        && !self.gateway.chain().is_genuine(token)
                        && self.runtime.now()
                            < *until.get_or_insert_with(|| self.runtime.now() + NEW_TOKEN_WAIT_MAX) =>
                {
                    self.runtime.sleep(NEW_TOKEN_INTERVAL).await;
                }
                Err(_) if jwt::has_form(token) => return Box::pin(self.await_jwt(token)).await,
                result => return result,
            }
        }
    }

    /// Authenticates a rejected JWT again, once its key or its token has had time to arrive.
    async fn await_jwt(&self, token: &str) -> Result<Caller, Failure> {
        let (began, mut has_current_tokens) = (self.runtime.now(), false);
        let result = loop {
            let Some(error) = self.gateway.chain().jwt_error(token) else {
                break self.gateway.chain().authenticate(token);
            };
            let (error, wait_max) = match error {
                JwtError::NoKey(_) | JwtError::KeysNotCurrent => (error, NEW_KEY_WAIT_MAX),
                JwtError::Unbound(_) if has_current_tokens => (error, NEW_TOKEN_WAIT_MAX),
                JwtError::Unbound(_) | JwtError::TokensNotCurrent => {
                    has_current_tokens = self.has_metadata_of(began).await;
                    if has_current_tokens {
                        // The token may have arrived during the read.
                        continue;
                    }
                    (JwtError::TokensNotCurrent, NEW_TOKEN_WAIT_MAX)
                }
                JwtError::Invalid(_) | JwtError::Misspelled { .. } => (error, Duration::ZERO),
            };
            if self.runtime.now() >= began + wait_max {
                break Err(error.into());
            }
            self.runtime.sleep(NEW_KEY_INTERVAL).await;
        };
        if let (Err(_), Some(verifier)) = (&result, &self.node.input().jwts) {
            verifier.count_rejection();
        }
        result
    }

    /// Whether this core is known to have all metadata that was committed at `time`. A node that has restarted or is
    /// cut off may lack a token for any length of time. Callers share the reads, which bounds the load on shard 0.
    async fn has_metadata_of(&self, time: Instant) -> bool {
        let needed_index =
            || self.last_read.get().filter(|(began, _)| *began >= time).map(|(_, index)| index);
        let now = self.runtime.now();
        if needed_index().is_none() && now >= self.next_read_at.get() {
            self.next_read_at.set(now + NEW_KEY_INTERVAL);
            let reading = self.gateway.metadata_index(METADATA_TIMEOUT.as_millis() as u32);
            if let Ok(Some(index)) = timeout(&self.runtime, METADATA_TIMEOUT, reading).await {
                self.last_read.update(|last| last.max(Some((now, index))));
            }
        }
        needed_index().is_some_and(|index| self.meta.applied_index() >= index)
    }

    /// How many client connections the node admits: `connections_max`, or fewer if descriptors are short.
    fn client_limit(&self) -> u32 {
        self.node.input().descriptors.clients_max(self.running.config().connections_max)
    }

    fn charge(&self, slot: ConnectionSlot, bytes: u64) -> Option<ConnectionSlot> {
        let bytes_max = self.running.config().connection_memory_bytes(self.client_limit());
        let slot = slot.charge(bytes, bytes_max);
        if slot.is_none()
            && let Some(suppressed) = self.log_throttle.admit("connection memory", self.runtime.now())
        {
            tracing::warn!(
                bytes_max,
                suppressed,
                "cannot admit a client: the memory for connections is full, and an HTTP/2 or gRPC connection takes \
                 five times as much as another; raise memory_bytes or connections_max"
            );
        }
        slot
    }

    fn report_if_full(
        &self,
        slot: Option<ConnectionSlot>,
        address: Option<SocketAddr>,
    ) -> Option<ConnectionSlot> {
        if slot.is_none() {
            self.report_limit(Limit::Connections, address);
            metrics::count(&self.metrics.connections_refused);
        }
        slot
    }
}

/// The error for a client whose address has too many connections.
pub(super) fn too_many_connections() -> Failure {
    Failure::at_limit(
        "too many connections from this address; close some, or raise connections_per_address_max",
    )
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use krita_node_request::access::testing::{FakeVerifier, state_with_jwt_tokens};
    use krita_node_service::testing::ADMIN_TOKEN;
    use krita_proto::v1;
    use krita_runtime::join_all;

    use super::*;
    use crate::testing::run;

    const JWT: &str = r#"..{"iss":"i","sub":"pay","exp":1}"#;

    fn metadata(applied_index: u64) -> v1::ClusterReadReply {
        let state = Some(v1::MetaSnapshot { applied_index, ..Default::default() });
        v1::ClusterReadReply { state, ..Default::default() }
    }

    fn address(host: u8) -> Option<SocketAddr> {
        Some(SocketAddr::from(([127, 0, 0, host], 1)))
    }

    #[test]
    fn nodes_can_still_connect_when_the_client_limit_is_reached() {
        run("connections_max: 16", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            let client = || connection_gate.admit_client(connection_gate.admit_connection(None)?, None);
            let clients: Vec<ConnectionSlot> = std::iter::from_fn(client).take(100).collect();
            assert_eq!((clients.len(), server.metrics.connections_refused.get()), (16, 1));
            assert!(connection_gate.admit_connection(None).is_some());
        });
    }

    #[test]
    fn http2_connections_are_limited_by_the_memory_that_they_keep() {
        for (setting, expected) in
            [("", [4096, 819, 4096]), ("connections_max: 10000", [10_000, 2000, 10_000])]
        {
            run(&format!("memory_bytes: 512MiB\n{setting}"), async move |server| {
                let connection_gate = crate::testing::connection_gate(&server);
                let admitted = [HttpVersion::One, HttpVersion::Two, HttpVersion::One].map(|version| {
                    let client = || {
                        connection_gate.admit_http_client(
                            connection_gate.admit_connection(None)?,
                            None,
                            version,
                        )
                    };
                    Vec::from_iter(std::iter::from_fn(client).take(20_000)).len()
                });
                assert_eq!(admitted, expected);
            });
        }
    }

    #[test]
    fn connections_are_limited_per_address() {
        run("connections_per_address_max: 1", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            let first = connection_gate.admit_address(address(1)).unwrap();
            assert_eq!(connection_gate.admit_address(address(1)).err().unwrap().code, ErrorCode::Overloaded);
            assert!(connection_gate.admit_address(address(2)).is_ok());
            drop(first);
            assert!(connection_gate.admit_address(address(1)).is_ok());
        });
    }

    #[test]
    fn handshakes_are_limited_per_address() {
        run("handshakes_per_address_max: 2", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            assert_eq!(
                [1, 1, 1, 2].map(|host| connection_gate.admit_handshake(address(host))),
                [true, true, false, true]
            );
        });
    }

    #[test]
    fn repeated_invalid_tokens_delay_rejections_but_not_valid_logins() {
        run("", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            let is_delayed = async |token| {
                let began = server.runtime().now();
                let _result = connection_gate.authenticate(token, address(1)).await;
                server.runtime().now().since(began) >= DELAY_STEP
            };
            for _ in 0..FREE_FAILURES {
                assert!(!is_delayed("wrong").await);
            }
            assert!(is_delayed("wrong").await);
            assert!(is_delayed("not.a.jwt").await);
            assert!(!is_delayed("eyJ9.e30.AA").await);
            assert!(!is_delayed(ADMIN_TOKEN).await);
        });
    }

    #[test]
    fn authentication_waits_for_a_newly_created_token() {
        run("", async |server| {
            let (connection_gate, token) =
                (crate::testing::connection_gate(&server), Token::generate(&[7; 32]));
            let create = async {
                server.runtime().sleep(NEW_TOKEN_WAIT_MAX / 2).await;
                server.authorizer.replace_admin(Some(token.digest()));
            };
            let (caller, ()) = join(connection_gate.authenticate(token.reveal(), None), create).await;
            assert!(caller.is_ok());
        });
    }

    #[test]
    fn jwt_without_a_token_is_denied_only_by_current_metadata() {
        run("", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            FakeVerifier::install(&server.authorizer);
            server.load_newest_metadata();
            let own = server.handles().meta.applied_index();
            for (index, expected) in [
                (Some(own), ErrorCode::Unauthenticated),
                (None, ErrorCode::NotReady),
                (Some(own + 1), ErrorCode::NotReady),
            ] {
                index.into_iter().for_each(|index| server.backend.respond(&metadata(index)));
                let failure = connection_gate.authenticate(JWT, None).await.unwrap_err();
                assert_eq!(failure.code, expected, "{index:?}");
            }
        });
    }

    #[test]
    fn jwts_that_wait_for_their_token_share_one_read() {
        run("", async |server| {
            let connection_gate = crate::testing::connection_gate(&server);
            FakeVerifier::install(&server.authorizer);
            server.backend.respond(&metadata(1));
            let create = async {
                server.runtime().sleep(NEW_TOKEN_WAIT_MAX / 2).await;
                server.authorizer.follow(&state_with_jwt_tokens(&[("pay", "sub", "pay")]));
            };
            let logins = join_all((0..20).map(|_| connection_gate.authenticate(JWT, None)));
            assert!(join(logins, create).await.0.iter().all(Result::is_ok));
            assert_eq!(server.backend.executed().len(), 1);
        });
    }
}
