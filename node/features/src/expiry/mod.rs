//! The tasks of one core that act on deadlines. `krita_node_machine::expiry` describes the design.
//!
//! The [`Sweeper`] deletes expired keys and ends leases. [`return_postponed_reads`] hands the reads that stopped at an
//! expiring key back to their replicas.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_request::metrics::table::Id;
use krita_node_shard::handles::{Handles, LeaderHandle};
use krita_node_shard::replica::expiry::PostponedReads;

mod sweeper;

pub use sweeper::Sweeper;

/// Returns a task that runs until the core ends. It is separate from the sweeper, which waits for the disk.
pub fn return_postponed_reads(
    handles: &Handles<'_>,
    reads: Rc<PostponedReads>,
) -> impl Future<Output = ()> + use<> {
    let (lifecycle, replicas) = (handles.lifecycle.clone(), handles.replicas.clone());
    let (leader, metrics) = (LeaderHandle::new(handles), handles.metrics.clone());
    async move {
        while !lifecycle.is_ending() {
            for (shard, read, postponed) in reads.take().await {
                metrics.add(Id::ExpiryReadWaits, 1);
                // Check the replica again: since the read was confirmed, a snapshot may have replaced a corrupt state
                // with an older one.
                if replicas.inspect(shard, |replica| replica.is_leader() && replica.lifecycle().may_serve())
                    == Some(true)
                {
                    leader.with_stamp(shard, |replica, stamp| replica.postpone(stamp, read, postponed));
                } else {
                    read.fail(Failure::unavailable("the shard's leader changed during the read: retry"));
                }
            }
        }
    }
}

pub mod testing;
#[cfg(test)]
mod tests;
