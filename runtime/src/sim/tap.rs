//! Lets a test observe the traffic of a simulation: the bytes on its connections, the messages between cores, and the
//! open sockets. Observing changes nothing in the run.

use std::rc::Rc;

use super::network::Side;
use super::world::World;
use super::{HostId, NetworkControl};
use crate::CoreId;

/// A core of a host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Endpoint {
    /// The host.
    pub host: HostId,
    /// The core.
    pub core: CoreId,
}

/// The two ends of a connection, as one of them sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Socket {
    /// The connection's number. Both ends have the same, and it is never reused.
    pub connection: u64,
    /// Whether this end opened the connection.
    pub is_outbound: bool,
    /// The core that owns this end.
    pub local: Endpoint,
    /// The core that owns the other end. It changes when that core hands the stream to another.
    pub remote: Endpoint,
}

/// An observer of traffic; see [`NetworkControl::set_tap`].
pub trait Tap {
    /// A socket has accepted these bytes for sending.
    fn on_write(&self, socket: Socket, bytes: &[u8]);

    /// Another core of the same process has sent a mesh message to this core.
    fn on_mesh_message(&self, to: Endpoint);
}

impl NetworkControl {
    /// Reports all later traffic to `tap`, which replaces any earlier one.
    pub fn set_tap(&self, tap: Rc<dyn Tap>) {
        *self.world.network.tap.borrow_mut() = Some(tap);
    }

    /// The connected sockets of all hosts that their processes have not closed. A connection has up to two.
    pub fn sockets(&self) -> Vec<Socket> {
        let connections = self.world.network.connections.borrow();
        let ends = connections.values().flat_map(|connection| Side::BOTH.map(|side| (connection, side)));
        ends.filter(|(connection, side)| connection.with(*side, |here, _| here.open))
            .map(|(connection, side)| connection.socket(side))
            .collect()
    }
}

impl World {
    /// Calls `report` with the tap, if there is one.
    pub(crate) fn tap(&self, report: impl FnOnce(&dyn Tap)) {
        if let Some(tap) = &*self.network.tap.borrow() {
            report(tap.as_ref());
        }
    }
}
