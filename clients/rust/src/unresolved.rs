//! The writes whose outcome this client does not know, by id, so that `Client::resolve` can resolve them.

use std::collections::VecDeque;
use std::time::Duration;

use krita_proto::v1;

use crate::error::{Detail, WriteId};
use crate::protocol::Timestamp;
use crate::protocol::retry::milliseconds;

/// The maximum number of recorded writes. The oldest are evicted first.
const WRITES_MAX: usize = 4096;

/// A reading of two clocks. The monotonic clock stops during a suspend, and the wall clock can be set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Clocks {
    pub(crate) monotonic: Timestamp,
    /// The time since the Unix epoch.
    pub(crate) wall: Duration,
}

impl Clocks {
    /// Returns the milliseconds since `earlier`, by the clock that has advanced more. Overestimating a write's age only
    /// leaves its outcome unknown. Underestimating it could report an applied write as not applied.
    pub(crate) fn since(self, earlier: Self) -> u64 {
        let wall = self.wall.saturating_sub(earlier.wall);
        self.monotonic.since(earlier.monotonic).max(milliseconds(wall))
    }
}

/// A write with an unknown outcome.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct UnresolvedWrite {
    pub(crate) slice: u32,
    /// The write's anchor.
    pub(crate) position: Option<u64>,
    /// The anchor if it is a key with a hash tag, and otherwise empty. `slice` is then 0, and `position` is `None`.
    pub(crate) key: bytes::Bytes,
    pub(crate) id: v1::RequestId,
    /// When the write was first sent, or an earlier time.
    pub(crate) sent_at: Clocks,
}

impl WriteId {
    fn of(write: &UnresolvedWrite) -> Self {
        Self { session: write.id.session, sequence: write.id.sequence }
    }
}

/// The most recent writes with an unknown outcome.
#[derive(Default)]
pub(crate) struct UnresolvedWrites {
    /// Each write with the message of its first error, oldest first.
    writes: VecDeque<(String, UnresolvedWrite)>,
}

impl UnresolvedWrites {
    /// Records a write, and attaches its id to its error.
    pub(crate) fn add(&mut self, mut detail: Detail, write: UnresolvedWrite) -> Detail {
        let id = WriteId::of(&write);
        detail.message += &format!(" (write {} of session {:016x})", id.sequence, id.session);
        detail.write_id = Some(Box::new(id));
        if self.writes.len() == WRITES_MAX {
            self.writes.pop_front();
        }
        self.writes.push_back((detail.message.clone(), write));
        detail
    }

    /// Returns the write with this id, with the message of its first error.
    pub(crate) fn find(&self, id: WriteId) -> Option<&(String, UnresolvedWrite)> {
        self.writes.iter().rev().find(|(_, write)| WriteId::of(write) == id)
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;

    use super::*;
    use crate::error::Error;

    #[test]
    fn write_age_includes_the_time_that_the_machine_was_suspended() {
        let at =
            |monotonic, wall| Clocks { monotonic: Timestamp(monotonic), wall: Duration::from_millis(wall) };
        let sent = at(5_000, 1_000_000);
        assert_eq!(at(6_500, 1_001_500).since(sent), 1_500);
        assert_eq!(at(6_500, 4_601_500).since(sent), 3_601_500, "the machine was suspended for an hour");
        assert_eq!(at(6_500, 900_000).since(sent), 1_500, "the wall clock was set back");
    }

    #[test]
    fn unresolved_write_can_be_found_from_its_error_until_it_is_evicted() {
        let mut writes = UnresolvedWrites::default();
        let write = |sequence| UnresolvedWrite {
            slice: 3,
            key: bytes::Bytes::new(),
            position: None,
            id: v1::RequestId { session: 0xfeed, sequence, lowest_unacknowledged: 1, ..Default::default() },
            sent_at: Clocks { monotonic: Timestamp(sequence), wall: Duration::ZERO },
        };
        let error = Error::new(ErrorCode::UnknownOutcome, "no answer");
        let details: Vec<Detail> =
            (0..=WRITES_MAX as u64).map(|number| writes.add(error.detail().clone(), write(number))).collect();
        assert_eq!(details[7].message, "no answer (write 7 of session 000000000000feed)");
        let id = |sequence| WriteId { session: 0xfeed, sequence };
        assert_eq!(Error::UnknownOutcome(details[7].clone()).write_id(), Some(id(7)));
        assert_eq!(writes.find(id(7)).map(|(_, write)| write), Some(&write(7)));
        assert_eq!(writes.find(id(0)), None, "forgotten");
        assert_eq!(error.write_id(), None);
    }
}
