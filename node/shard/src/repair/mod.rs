//! Detects corrupt, diverged and truncated replicas on one core, and starts their repair from other replicas.
//!
//! | Component | Detects | Response |
//! |---|---|---|
//! | [`Scrubber`] | checksum errors in data that no request reads | the engine queues them for the [`Repairer`] |
//! | [`Repairer`] | | fetches the value from a peer, checkpoints, or quarantines the replica |
//! | [`RangeRepairer`] | | fetches the key range of a bad block from a peer |
//! | [`DivergenceChecker`] | a replica whose state hash differs from the majority's | quarantines it |
//! | [`LostWriteDetector`] | a log that has lost writes that peers remember | marks its replicas suspect |

use std::rc::Rc;

use crate::handles::Handles;
use crate::replication::Replication;

mod divergence;
mod lost_writes;
mod ranges;
mod repairer;
mod scrubber;

pub use divergence::DivergenceChecker;
pub use lost_writes::LostWriteDetector;
pub use ranges::RangeRepairer;
pub use repairer::Repairer;
pub use scrubber::Scrubber;

/// The repair components of one core.
pub struct Repair {
    pub scrubber: Rc<Scrubber>,
    pub repairer: Rc<Repairer>,
    pub ranges: Rc<RangeRepairer>,
    pub divergence: Rc<DivergenceChecker>,
    pub lost_writes: Rc<LostWriteDetector>,
}

impl Repair {
    /// Builds the components. It starts no task.
    pub fn new(handles: &Handles<'_>, replication: &Replication) -> Self {
        let Replication { suspects, read_errors, checkpointer, snapshot_sender, .. } = replication;
        let ranges = RangeRepairer::new(handles, checkpointer.clone(), snapshot_sender.clone());
        let runtime = || handles.runtime.clone();
        let lifecycle = || handles.lifecycle.clone();
        let replicas = || handles.replicas.clone();
        let peers = || handles.peers.clone();
        let (node, mesh, counters) = (handles.node.clone(), handles.mesh.clone(), handles.counters.clone());
        let divergence = DivergenceChecker::new(
            runtime(),
            lifecycle(),
            replicas(),
            peers(),
            counters.clone(),
            suspects.clone(),
        );
        let lost_writes =
            LostWriteDetector::new(runtime(), node, lifecycle(), replicas(), mesh, peers(), suspects.clone());
        Self {
            scrubber: Rc::new(Scrubber::new(runtime(), lifecycle(), handles.running.clone(), counters)),
            repairer: Rc::new(Repairer::new(
                runtime(),
                lifecycle(),
                replicas(),
                read_errors.clone(),
                ranges.clone(),
            )),
            ranges,
            divergence: Rc::new(divergence),
            lost_writes: Rc::new(lost_writes),
        }
    }
}
