//! Starts a core's listeners and main tasks, and dispatches the messages from the other cores of its node.

use std::io::ErrorKind;
use std::rc::Rc;

use krita_node_failure::NodeFailure;
use krita_node_features::writes::log_pressure::LogPressure;
use krita_node_request::core_messages::CoreMessage;
use krita_runtime::TaskClass;

use crate::event_loop::Core;
use crate::lifecycle::front_ends::{self, FrontEnds};
use crate::lifecycle::peer_frames;

/// What the operator can do about a failure to listen.
fn advice(kind: ErrorKind) -> &'static str {
    match kind {
        // Behind NAT, as in most clouds, a machine does not have the address by which others know it.
        ErrorKind::AddrNotAvailable => {
            "this machine has no such address: set bind_address to one of its addresses, or to 0.0.0.0 for all of them"
        }
        ErrorKind::PermissionDenied => "choose a port of 1024 or higher, which needs no privileges",
        _ => "is another node already using this port?",
    }
}

impl Core {
    /// Starts the tasks that run until the core ends.
    pub(super) async fn start(self: &Rc<Self>) -> Result<(), NodeFailure> {
        self.router.connect(self);
        self.governor
            .start(Rc::new(LogPressure::new(&self.handles(), self.replication.catch_up_pacer.clone())));
        let config = self.node.config();
        let address = config.bind_address;
        let listener = self.runtime.listen(address).await.map_err(|error| {
            NodeFailure(format!("cannot listen on {address}: {error}; {}", advice(error.kind())))
        })?;
        let front_ends = front_ends::start(self);
        self.runtime.spawn(TaskClass::Foreground, "accept", front_ends.clone().accept_connections(listener));
        if let Some(address) = config.bind_address_ipv6 {
            match self.runtime.listen(address).await {
                Ok(listener) => {
                    let accept = front_ends.clone().accept_connections(listener);
                    self.runtime.spawn(TaskClass::Foreground, "accept", accept);
                }
                // Many machines have no IPv6.
                Err(error) if self.node.is_first_core() => {
                    tracing::info!(%address, %error, "cannot listen on IPv6; continuing with IPv4 only")
                }
                Err(_) => {}
            }
        }
        let core = self.clone();
        self.runtime.spawn(TaskClass::Control, "emit", core.emit_rounds());
        let core = self.clone();
        self.runtime.spawn(TaskClass::Control, "mesh", core.receive_from_cores(front_ends));
        if self.mesh.cores() > 1 {
            self.runtime.spawn(TaskClass::Control, "mesh-rounds", self.mesh.clone().send_rounds());
        }
        Ok(())
    }

    async fn receive_from_cores(self: Rc<Self>, front_ends: FrontEnds) {
        while !self.lifecycle.is_ending() {
            let message = self.mesh.receive().await;
            self.on_core_message(&front_ends, message);
        }
    }

    fn on_core_message(self: &Rc<Self>, front_ends: &FrontEnds, message: CoreMessage) {
        match message {
            CoreMessage::Identity(_) => {}
            CoreMessage::Connection { handoff, prefix } => match self.runtime.attach(handoff) {
                Ok(stream) => front_ends.spawn_connection(stream, prefix),
                Err(error) => tracing::warn!(%error, "lost a connection while moving it to another core"),
            },
            CoreMessage::Request(request) => self.on_request_from_core(*request),
            CoreMessage::NodeRequest { from, ticket, request } => {
                self.on_node_request_from_core(from, ticket, *request);
            }
            CoreMessage::PeerRequest(request) => peer_frames::serve_relayed(self, *request),
            CoreMessage::Reply { ticket, kind, body } => {
                if let Some(responder) = self.mesh.redeem_ticket(ticket) {
                    responder.body(kind, body);
                }
            }
            CoreMessage::Batch(batch) => {
                batch.into_iter().for_each(|message| self.on_core_message(front_ends, message));
            }
            CoreMessage::Abandoned { from, tickets } => self.mesh.set_abandoned(from, tickets),
            CoreMessage::Leaders(row) => self.leader_links.table.learn(row),
            CoreMessage::Raft { node_number, messages } => self.step_messages(node_number, messages),
            CoreMessage::Steps { node_number, batch } => {
                peer_frames::receive_steps(self, node_number, *batch)
            }
            CoreMessage::Promise { node_number, promise } => {
                self.peers.set_promise(node_number, promise);
                self.replication.timing.apply();
            }
            CoreMessage::Remembered { from, remembered } => {
                self.repair.lost_writes.on_report(from, &remembered)
            }
            CoreMessage::Scraped(samples) => self.cluster.scraper.on_scraped(samples),
            CoreMessage::GossipView(view) => self.cluster.gossip.set_view(view),
            CoreMessage::PeerSummary(summary) => self.peers.set_summary(summary),
            CoreMessage::SpaceRequested => self.replication.disk_space.request_space(),
            CoreMessage::Serve(serve) => self.begin_serving(serve),
            CoreMessage::Meta(state) => {
                // A message that waited for a full queue can arrive after a newer one.
                let known = self.meta.applied_index();
                if state.applied_index() >= known {
                    self.meta.set(state);
                    self.replication.metadata.reload(&**self);
                }
            }
            CoreMessage::Reload(reload) => self.apply_reload(&reload),
            CoreMessage::Finish => self.lifecycle.finish(),
            CoreMessage::FormingStatus { state, problems } => {
                self.replicas.set_status(state, problems);
            }
        }
    }
}
