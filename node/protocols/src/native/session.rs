//! What the native front end keeps for each connection.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;

use krita_net::{FrameSender, Reservation};
use krita_node_request::access::{Caller, Guard, Origin};
use krita_node_request::responder::ReplySink;
use krita_node_request::validated::long_poll::LongPoll;
use krita_node_service::bundles::Bundles;
use krita_node_service::chain::Connection;
use krita_node_service::in_flight::{InFlight, LargeSink, LongPollSink, REQUEST_BYTES};
use krita_proto::frame::FrameKind;
use krita_proto::v1;

/// The state of one accepted connection.
pub(super) struct Session {
    pub(super) sender: FrameSender,
    pub(super) in_flight: Rc<InFlight>,
    /// The memory reservation of the frame that is being handled. It is moved to the frame's request.
    pub(super) reserved: Cell<Option<Reservation>>,
    /// The connection's sink or, while the requests of a bundle are started, that of the bundle.
    pub(super) sink: Rc<dyn ReplySink>,
    pub(super) bundles: Rc<Bundles>,
    /// The authenticated sender. For a peer it is [`Caller::Node`], because the peer has already authorized the
    /// requests that it forwards.
    pub(super) caller: Caller,
    pub(super) guard: Guard,
    pub(super) address: Option<SocketAddr>,
    /// Set if the other end is a node.
    pub(super) peer: Option<Peer>,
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

impl Connection for Session {
    fn caller(&self) -> &Caller {
        &self.caller
    }

    #[inline]
    fn origin(&self) -> Origin {
        Origin::native(self.address)
    }

    #[inline]
    fn sink(&self, kind: FrameKind, bytes: usize) -> Rc<dyn ReplySink> {
        let is_client = self.peer.is_none();
        // Long polls have their own limits. As open requests, they could fill the connection's limit, and cause its
        // other requests to be held up or rejected.
        let may_wait = LongPoll::has_kind(kind) || kind == FrameKind::QueuePartition;
        let sink: Rc<dyn ReplySink> = match may_wait {
            true => Rc::new(LongPollSink { inner: self.sink.clone(), in_flight: self.in_flight.clone() }),
            false => self.plain_sink(),
        };
        // A client's long poll keeps a copy of what it needs, and not the frame.
        if bytes < REQUEST_BYTES || (may_wait && is_client) {
            return sink;
        }
        // A peer's bytes do not count towards the connection's limit, or its large forwarded requests could cause its
        // transaction steps to be rejected.
        LargeSink::new(sink, &self.in_flight, if is_client { bytes } else { 0 }, self.reserved.take())
    }

    #[inline]
    fn plain_sink(&self) -> Rc<dyn ReplySink> {
        self.in_flight.begin();
        self.sink.clone()
    }

    fn is_crowded(&self) -> bool {
        self.in_flight.is_crowded()
    }
}
