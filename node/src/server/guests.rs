//! Limits against clients that ask for too much: how many connections all have, and how many an address has, how often
//! it connects, and how often it shows a token that is not good. What keeps to them pays next to nothing.
//!
//! Other nodes are let in whatever their address and however many clients there are, so that neither costs a quorum.
//! Only their handshakes count like those of anybody else.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use krita_net::{AcceptError, AcceptFailure};
use krita_proto::error::ErrorCode;
use krita_runtime::Runtime;

use crate::base::addresses::{Place, Seat};
use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::metrics::{self, Limit};

/// An address may show so many tokens that are not good before its refusals are held back. One is forgotten each
/// second.
const FAILURES_FREE: u32 = 32;

/// Each further one is held back for so much longer, up to a bound.
const DELAY_STEP: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(5);

/// How often a core reports the file descriptors that its storage and peers need.
const DESCRIPTORS_INTERVAL: Duration = Duration::from_secs(1);

/// Descriptors of one core that do not depend on the data: its rings, manifests, and files being written.
const DESCRIPTORS_PER_CORE: u64 = 16;

/// Connections between a core and one core of another node: a regular and an express link in each direction.
const DESCRIPTORS_PER_PEER_CORE: u64 = 4;

impl<R: Runtime> Core<R> {
    /// How many client connections the node admits: `connections_max`, or fewer if file descriptors are short.
    fn client_limit(&self) -> u32 {
        self.node.input().descriptors.clients_max(self.running.config().connections_max)
    }

    /// Keeps the node's descriptor reserve up to date until the core ends.
    pub(crate) async fn report_descriptors(self: Rc<Self>) {
        let Some(limit) = self.node.input().descriptors.limit() else { return };
        let (mut usage, mut has_warned) = (self.node.input().descriptors.of_core(), false);
        while !self.lifecycle.is_ending() {
            usage.report(self.descriptors_needed());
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

    fn descriptors_needed(&self) -> u64 {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref() else { return DESCRIPTORS_PER_CORE };
        let statistics = serving.logs.iter().map(|log| log.store.statistics());
        let files: u64 = statistics.map(|statistics| statistics.segments + statistics.runs).sum();
        let cores_of = |number| self.peers.cores_of(number).unwrap_or(self.mesh.cores());
        let peer_cores: u64 = serving.cluster.others().map(|member| u64::from(cores_of(member.number))).sum();
        DESCRIPTORS_PER_CORE + files + peer_cores * DESCRIPTORS_PER_PEER_CORE
    }

    /// Counts a failed handshake and logs its cause, rate-limited: probes repeat every few seconds.
    pub(crate) fn report_failed_handshake(&self, error: &AcceptError) {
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

    /// Counts a connection until it is known whose it is. `None`: there are too many.
    pub(crate) fn receive_stranger(&self, address: Option<SocketAddr>) -> Option<Place> {
        let most = self.client_limit().saturating_add(self.node.input().descriptors.handshakes_max());
        self.unless_full(self.node.input().addresses.take_place(most), address)
    }

    /// Counts the same connection as a client's from now on. `None`: clients have as many as they may.
    pub(crate) fn receive_client(&self, place: Place, address: Option<SocketAddr>) -> Option<Place> {
        self.unless_full(place.for_client(self.client_limit()), address)
    }

    fn unless_full(&self, place: Option<Place>, address: Option<SocketAddr>) -> Option<Place> {
        if place.is_none() {
            self.tell_limit(Limit::Connections, address);
            metrics::count(&self.metrics.connections_refused);
        }
        place
    }

    /// Whether a new connection may begin its handshake.
    pub(crate) fn may_shake_hands(&self, address: Option<SocketAddr>) -> bool {
        let each_second_max = self.running.config().handshakes_per_address_max;
        let (Some(address), 1..) = (address, each_second_max) else { return true };
        let may = self.node.input().addresses.shake_hands(address, self.runtime.now(), each_second_max);
        if !may {
            self.tell_limit(Limit::Handshakes, Some(address));
        }
        may
    }

    /// Counts a client's connection for as long as the seat is kept.
    ///
    /// # Errors
    /// Its address has as many as it may. This one does not count, however long it takes to say so: those who try again
    /// must not keep the room from each other.
    pub(crate) fn take_seat(&self, address: Option<SocketAddr>) -> Result<Option<Seat>, Failure> {
        let seat = self.node.input().addresses.enter(address);
        let most = self.running.config().connections_per_address_max;
        if most == 0 || seat.as_ref().is_none_or(|seat| seat.count() <= most) {
            return Ok(seat);
        }
        self.tell_limit(Limit::ConnectionsPerAddress, address);
        Err(too_many())
    }

    /// Lets in whoever shows a good token, at once. Others wait for their refusal, the longer the more of them there
    /// were from their address.
    pub(crate) async fn admit_guest(
        &self,
        token: &str,
        address: Option<SocketAddr>,
    ) -> Result<Caller, Failure> {
        let admitted = self.admit_token(token).await;
        let is_wrong = |failure: &Failure| failure.code == ErrorCode::Unauthenticated && !token.is_empty();
        if let (Some(address), true) = (address, admitted.as_ref().is_err_and(is_wrong)) {
            let failures = self.node.input().addresses.fail(address, self.runtime.now());
            if failures > FAILURES_FREE {
                self.tell_limit(Limit::WrongTokens, Some(address));
                self.runtime.sleep(DELAY_MAX.min(DELAY_STEP * (failures - FAILURES_FREE).min(1000))).await;
            }
        }
        admitted
    }

    /// Counts that somebody reached a limit.
    pub(crate) fn tell_limit(&self, limit: Limit, address: Option<SocketAddr>) {
        self.metrics.count_limit(limit);
        if self.log_throttle.admit(limit.name(), self.runtime.now()).is_some() {
            let limit = limit.name();
            tracing::warn!(
                limit,
                ?address,
                "a client reached a limit; see the metric krita_client_limits_total"
            );
        }
    }
}

/// What a client hears whose address has too many connections.
pub(crate) fn too_many() -> Failure {
    Failure::overloaded(
        "too many connections from this address; close some, or raise connections_per_address_max",
    )
}
