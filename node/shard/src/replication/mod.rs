//! The components that do the I/O and the background work for the Raft replicas of one core.
//!
//! `core::emit`, `core::tick` and `core::step` drive the replicas, and call these components. None of them knows the
//! core; each holds only the handles and the other components that it uses.

use std::rc::Rc;

use crate::handles::Handles;
use crate::replication::admin_commands::AdminCommands;
use crate::replication::catch_up_pacer::CatchUpPacer;
use crate::replication::checkpointer::Checkpointer;
use crate::replication::disk_space::DiskSpaceMonitor;
use crate::replication::group_commit::GroupCommit;
use crate::replication::leader_balancer::LeaderBalancer;
use crate::replication::log_reader::LogReader;
use crate::replication::membership::ReplicaMembership;
use crate::replication::metadata::MetadataPublisher;
use crate::replication::node_removal::NodeRemoval;
use crate::replication::read_errors::ReadErrors;
use crate::replication::rebuilder::Rebuilder;
use crate::replication::snapshot_receiver::SnapshotReceiver;
use crate::replication::snapshot_sender::SnapshotSender;
use crate::replication::suspects::SuspectTracker;
use crate::replication::timing::RaftTiming;
use crate::storage::open::ReplicaOpener;

pub mod admin_commands;
pub mod catch_up_pacer;
pub mod checkpointer;
pub mod copies;
pub mod disk_space;
pub mod group_commit;
pub mod health_monitor;
pub mod leader_balancer;
pub mod log_reader;
pub mod membership;
pub mod metadata;
pub mod node_removal;
pub mod read_errors;
pub mod rebuilder;
mod retention;
pub mod seed_receiver;
pub mod snapshot_receiver;
pub mod snapshot_sender;
mod snapshot_space;
pub mod stall_monitor;
pub mod suspects;
#[cfg(test)]
mod tests;
pub mod timing;

/// The replication components of one core.
pub struct Replication {
    pub admin_commands: Rc<AdminCommands>,
    pub catch_up_pacer: Rc<CatchUpPacer>,
    pub checkpointer: Rc<Checkpointer>,
    pub disk_space: Rc<DiskSpaceMonitor>,
    pub group_commit: Rc<GroupCommit>,
    pub leader_balancer: Rc<LeaderBalancer>,
    pub log_reader: Rc<LogReader>,
    pub membership: Rc<ReplicaMembership>,
    pub metadata: MetadataPublisher,
    pub node_removal: Rc<NodeRemoval>,
    pub read_errors: Rc<ReadErrors>,
    pub rebuilder: Rc<Rebuilder>,
    pub snapshot_receiver: Rc<SnapshotReceiver>,
    pub snapshot_sender: Rc<SnapshotSender>,
    pub suspects: Rc<SuspectTracker>,
    pub timing: Rc<RaftTiming>,
}

impl Replication {
    /// Builds the components. It starts no task.
    pub fn new(handles: &Handles<'_>, opener: Rc<ReplicaOpener>) -> Self {
        let runtime = || handles.runtime.clone();
        let node = || handles.node.clone();
        let lifecycle = || handles.lifecycle.clone();
        let running = || handles.running.clone();
        let replicas = || handles.replicas.clone();
        let peers = || handles.peers.clone();
        let suspects = Rc::new(SuspectTracker::new(runtime(), lifecycle(), replicas(), peers()));
        let read_errors = ReadErrors::new(handles, suspects.clone());
        let timing =
            Rc::new(RaftTiming::new(runtime(), running(), replicas(), handles.mesh.clone(), peers()));
        let disk_space = Rc::new(DiskSpaceMonitor::new(runtime(), node(), lifecycle(), replicas(), peers()));
        let node_removal = Rc::new(NodeRemoval::new(runtime(), node(), replicas()));
        let snapshot_receiver = Rc::new(SnapshotReceiver::new(handles, disk_space.clone()));
        let snapshot_sender = Rc::new(SnapshotSender::new(runtime(), lifecycle(), replicas(), peers()));
        let (meta, metrics) = (handles.meta.clone(), handles.metrics.clone());
        let checkpointer =
            Checkpointer::new(runtime(), lifecycle(), replicas(), meta, peers(), suspects.clone());
        let group_commit =
            GroupCommit::new(runtime(), lifecycle(), replicas(), peers(), metrics, disk_space.clone());
        let leader_balancer = LeaderBalancer::new(runtime(), lifecycle(), running(), replicas(), peers());
        Self {
            admin_commands: Rc::new(AdminCommands::new(runtime(), replicas())),
            catch_up_pacer: Rc::new(CatchUpPacer::new(handles)),
            checkpointer: Rc::new(checkpointer),
            group_commit: Rc::new(group_commit),
            leader_balancer: Rc::new(leader_balancer),
            log_reader: Rc::new(LogReader::new(runtime(), replicas(), read_errors.clone())),
            read_errors,
            membership: Rc::new(ReplicaMembership::new(
                handles,
                opener,
                timing.clone(),
                snapshot_receiver.clone(),
            )),
            metadata: MetadataPublisher::new(
                handles,
                timing.clone(),
                snapshot_sender.clone(),
                node_removal.clone(),
            ),
            rebuilder: Rc::new(Rebuilder::new(
                handles,
                disk_space.clone(),
                suspects.clone(),
                snapshot_receiver.clone(),
            )),
            disk_space,
            node_removal,
            snapshot_receiver,
            snapshot_sender,
            suspects,
            timing,
        }
    }
}
