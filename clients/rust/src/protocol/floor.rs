//! The highest version that any node has reported to a client. Its writes carry it, and commit above it, so that
//! watches and restores order them after everything that the client has seen. All its connections share one floor.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use krita_proto::frame::FrameKind;

#[derive(Clone, Default, Debug)]
pub(crate) struct VersionFloor(Arc<AtomicU64>);

impl VersionFloor {
    /// The floor that a request of this kind carries; 0 = none.
    pub(super) fn for_request(&self, kind: FrameKind) -> u64 {
        use FrameKind::{
            Acquire, Batch, Bundle, ChangeQueue, Delete, DeleteRange, Put, ReceiveJobs, Transact,
        };
        let may_write = matches!(
            kind,
            Put | Delete | Batch | Bundle | Transact | DeleteRange | Acquire | ReceiveJobs | ChangeQueue
        );
        if may_write { self.0.load(Relaxed) } else { 0 }
    }

    /// Records a node's report. `checked` is the floor that the node has checked before it responded, or 0.
    pub(super) fn observe(&self, reported: u64, checked: u64) {
        if reported < checked {
            // The floor stems from another cluster or a lost history, and would hide all real versions.
            let _changed_since = self.0.compare_exchange(checked, reported, Relaxed, Relaxed);
        }
        self.0.fetch_max(reported, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_falls_only_if_a_node_has_refuted_it() {
        let floor = VersionFloor::default();
        for (reported, checked, expected) in
            [(9, 0, 9), (5, 0, 9), (7, 6, 9), (4, 9, 4), (3, 9, 4), (6, 9, 6)]
        {
            floor.observe(reported, checked);
            assert_eq!([FrameKind::Put, FrameKind::Get].map(|kind| floor.for_request(kind)), [expected, 0]);
        }
    }
}
