//! Accepts the connections of one core, moves each to the core that its client names, and passes it to the front end of
//! its protocol.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_net::{AcceptFailure, AcceptOptions, Accepted, TlsConfig, accept};
use krita_node_failure::Failure;
use krita_node_limits::addresses::ConnectionSlot;
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::metrics;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::{CoreMesh, Lifecycle};
use krita_node_service::backend::{Backend, PeerHandler};
use krita_node_service::chain::{Chain, Submitter};
use krita_node_service::gateway::Gateway;
use krita_node_service::handles::Handles;
use krita_proto::error::ErrorCode;
use krita_runtime::{Runtime, Stream, TaskClass, timeout};

use crate::connection_gate::ConnectionGate;
use crate::http::HttpFrontEnd;
use crate::http_auth::Authenticator;
use crate::native::NativeFrontEnd;

/// How long an HTTP connection stays open if its address has too many connections, so that the client can read the
/// error.
const SURPLUS_LIFETIME_MAX: Duration = Duration::from_secs(5);

/// The pause after the operating system has failed to accept a connection.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The front ends of one core. The listener's own tasks keep it alive, so the backend does not have to own it.
pub struct Listener<B, P> {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    mesh: Rc<CoreMesh>,
    tls: Option<TlsConfig>,
    connection_gate: Rc<ConnectionGate>,
    chain: Rc<Chain>,
    metrics: Rc<CoreMetrics>,
    native: NativeFrontEnd<B, P>,
    http: Rc<HttpFrontEnd>,
}

impl<B: Backend + 'static, P: PeerHandler + 'static> Listener<B, P> {
    /// The protocols get no backend, so their requests cannot avoid the chain.
    pub fn new(handles: &Handles<'_>, gateway: Gateway, submitter: Submitter<B>, peers: P) -> Rc<Self> {
        let (floors, gateway) = (gateway.floors().clone(), Rc::new(gateway));
        let connection_gate = Rc::new(ConnectionGate::new(handles, gateway.clone()));
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            mesh: handles.mesh.clone(),
            tls: handles.tls.cloned(),
            chain: handles.chain.clone(),
            metrics: handles.metrics.clone(),
            native: NativeFrontEnd::new(handles, connection_gate.clone(), floors, submitter, peers),
            http: Rc::new(HttpFrontEnd::new(
                handles,
                Authenticator::new(handles, gateway, connection_gate.clone()),
            )),
            connection_gate,
        })
    }

    /// The HTTP front end, which must be closed before the core ends.
    pub fn http(&self) -> &Rc<HttpFrontEnd> {
        &self.http
    }

    /// Reserves `needed()` file descriptors, so that client connections cannot use them up. Runs until the core ends.
    pub async fn reserve_descriptors(self: Rc<Self>, needed: impl Fn() -> u64) {
        self.connection_gate.reserve_descriptors(&self.lifecycle, needed).await;
    }

    /// Accepts connections until the core ends.
    pub async fn accept_connections(self: Rc<Self>, socket: krita_runtime::Listener) {
        while !self.lifecycle.is_ending() {
            match socket.accept().await {
                Ok(stream) => self.spawn_connection(stream, Bytes::new()),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    self.runtime.sleep(ACCEPT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Serves a connection in a task of its own. `received` holds the bytes that another core has read from it.
    pub fn spawn_connection(self: &Rc<Self>, stream: Stream, received: Bytes) {
        let Some(slot) = self.connection_gate.admit_connection(stream.peer_address()) else { return };
        // A connection that another core handed over was already counted against the handshake limit there.
        if received.is_empty() && !self.connection_gate.admit_handshake(stream.peer_address()) {
            return;
        }
        self.metrics.connections_open.update(|open| open + 1);
        metrics::count(&self.metrics.connections_accepted);
        let listener = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "connection", async move {
            listener.serve(stream, received, slot).await;
            listener.metrics.connections_open.update(|open| open - 1);
        });
    }

    async fn serve(&self, stream: Stream, received: Bytes, slot: ConnectionSlot) {
        let address = stream.peer_address();
        let options = AcceptOptions::new(self.tls.clone(), self.runtime.core(), self.mesh.cores());
        let accepted = accept(&self.runtime, stream, received, &options).await;
        match accepted {
            Ok(Accepted::Here(incoming)) => self.native.serve(*incoming, slot).await,
            Ok(Accepted::Http(mut connection)) => {
                let Some(_slot) = self.connection_gate.admit_http_client(slot, address, connection.version)
                else {
                    return;
                };
                match self.connection_gate.admit_address(address) {
                    Ok(_address_slot) => self.http.serve(*connection).await,
                    Err(_) => {
                        connection.is_surplus = true;
                        // Close the connection soon, because the client may be within the limit when it reconnects.
                        // Writes that have begun continue.
                        let _late =
                            timeout(&self.runtime, SURPLUS_LIFETIME_MAX, self.http.serve(*connection)).await;
                    }
                }
            }
            Ok(Accepted::Elsewhere { core, stream, received }) => {
                let handoff = stream.detach();
                self.mesh.send(core, CoreMessage::Connection { handoff, prefix: received });
            }
            Err(error) if error.failure.is_health_probe() => tracing::debug!("{error}"),
            Err(error) => {
                if matches!(error.failure, AcceptFailure::NotANode) {
                    let failure = Failure::new(ErrorCode::PermissionDenied, error.failure.to_string());
                    self.chain.record_rejected_connection(None, error.peer, &failure);
                }
                self.connection_gate.report_failed_handshake(&error);
            }
        }
    }
}
