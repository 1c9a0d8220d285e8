//! What the native front end keeps for each connection.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use krita_net::{FrameSender, Reservation};
use krita_node_api::access::{Caller, Origin};
use krita_node_api::metrics::FrontEnd;
use krita_node_api::responder::{ReplySink, Responder};
use krita_node_api::tracer::Span;
use krita_node_base::rates::Charge;
use krita_proto::v1;

use crate::bundles::Bundles;
use crate::in_flight::InFlight;
use crate::throttle::charge_response;

/// The state of one accepted connection.
pub(super) struct Session {
    pub(super) sender: FrameSender,
    pub(super) in_flight: Rc<InFlight>,
    /// The memory reservation of the frame that is being handled. It is moved to the frame's request.
    pub(super) reserved: Cell<Option<Reservation>>,
    /// The charge of the frame that is being handled, if its token has a rate. It is moved to the frame's sink.
    pub(super) charge: Cell<Option<Charge>>,
    /// The connection's sink or, while the requests of a bundle are started, that of the bundle.
    pub(super) sink: Rc<dyn ReplySink>,
    pub(super) bundles: Rc<Bundles>,
    /// The authenticated sender. For a peer it is [`Caller::Node`], because the peer has already authorized the
    /// requests that it forwards.
    pub(super) caller: Caller,
    pub(super) address: Option<SocketAddr>,
    /// Set if the other end is a node.
    pub(super) peer: Option<Peer>,
    /// The span of the current frame, if it is traced. It is moved to the frame's responder.
    pub(super) span: Cell<Option<Box<Span>>>,
}

/// The node at the other end of a connection.
pub(super) struct Peer {
    pub(super) identity: v1::NodeIdentity,
    /// The node's number, once it is known to be a member.
    pub(super) number: Cell<Option<u32>>,
    /// True if the node connected before this core was serving. The hello reply then did not say which core owns each
    /// shard.
    pub(super) is_early: bool,
}

impl Session {
    pub(super) fn front_end(&self) -> FrontEnd {
        if self.peer.is_some() { FrontEnd::Peer } else { FrontEnd::Native }
    }

    pub(super) fn audited_caller(&self) -> Caller {
        self.caller.clone().at(Origin::native(self.address))
    }

    /// The sink for the response to the frame that is being handled.
    #[inline]
    pub(super) fn frame_sink(&self) -> Rc<dyn ReplySink> {
        match self.charge.take() {
            None => self.sink.clone(),
            Some(charge) => charge_response(self.sink.clone(), charge),
        }
    }

    /// A responder for a frame that is rejected without being decoded.
    pub(super) fn plain_responder(&self, correlation: u64) -> Responder {
        self.in_flight.begin();
        Responder::new(self.sink.clone(), correlation, false)
    }
}
