//! The [`version_floor`] fields of one link: the sending node's floor in requests that can write, and the peer's
//! latest version in responses.

use std::cell::Cell;

use krita_proto::frame::{Flags, Frame, FrameKind};
use krita_proto::version_floor;

use crate::{FrameSender, SendError};

#[derive(Default)]
pub(super) struct Floors {
    pub(super) floor: Cell<u64>,
    /// The highest version in any response.
    pub(super) reported: Cell<u64>,
}

impl Floors {
    /// Queues a request with the floor, if there is one.
    pub(super) fn send(
        &self,
        sender: &FrameSender,
        kind: FrameKind,
        flags: Flags,
        correlation: u64,
        body: &[u8],
    ) -> Result<(), SendError> {
        let floor = self.floor.get();
        match FrameSender::can_carry(floor, body) {
            true => sender.send_with_version(kind, flags.with_node_floor(), correlation, floor, body),
            false => sender.send_body(kind, flags, correlation, body),
        }
    }

    pub(super) fn on_response(&self, frame: &mut Frame) {
        if let Some(version) = version_floor::take(&mut frame.body) {
            self.reported.update(|reported| reported.max(version));
        }
    }
}
