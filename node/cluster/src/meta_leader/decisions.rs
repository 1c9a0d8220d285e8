//! Describes the planner's steps for a dry run, the log and the audit log. `state` is always the state for which the
//! step was planned.

use krita_node_metadata::planner::sharding::shards_wanted;
use krita_node_metadata::planner::{Step, factor};
use krita_node_metadata::{
    Enters, MetaState, Setting, StartTransfer, TransferCause, TransferPlan, TransferReason, node_of,
};
use krita_node_security::audit::AuditEvent;

pub(super) fn step_text(state: &MetaState, step: &Step) -> String {
    match step {
        Step::Change(start) => {
            let enters = match start.enters {
                Enters::Nobody => String::new(),
                Enters::NewOn(node) => format!(", to node {node}"),
                Enters::Existing(id) => format!(", to node {}", node_of(id)),
            };
            let leaves = start.leaves.map(|id| format!(", from node {}", node_of(id)));
            format!("shard {}{}{enters}: {:?}", start.shard, leaves.unwrap_or_default(), start.reason)
        }
        Step::Transfer(start) => transfer_text(state, start),
        Step::PreferLeader { shard, replica, .. } => {
            format!("transfer leadership of shard {shard} to node {}", node_of(*replica))
        }
        Step::Activate { number, .. } => format!("activate node {number}"),
        Step::Remove { number, .. } => format!("remove node {number}"),
    }
}

/// The audit event for a step that changes a hash range or a floating replication factor.
pub(super) fn audit_event(state: &MetaState, step: &Step) -> Option<AuditEvent> {
    match step {
        Step::Change(start) => {
            Some(AuditEvent::new("replication factor", factor::describe_change(state, start)?))
        }
        Step::Transfer(start) => Some(AuditEvent::new("automatic sharding", transfer_text(state, start))),
        Step::PreferLeader { .. } | Step::Activate { .. } | Step::Remove { .. } => None,
    }
}

fn transfer_text(state: &MetaState, start: &StartTransfer) -> String {
    let StartTransfer { source, plan, reason: TransferReason { cause, bytes, load }, .. } = *start;
    let action = match plan {
        TransferPlan::Split { position, .. } => format!("split shard {source} at {position:016x}"),
        TransferPlan::Merge { target, .. } => format!("merge shard {source} into shard {target}"),
        TransferPlan::Shift { position, target, .. } => {
            format!("shift the boundary between shards {source} and {target} to {position:016x}")
        }
    };
    let above =
        |setting: Setting| format!("it is above {} = {}", setting.name(), state.settings().get(setting));
    let counts = format!(
        "the cluster has {} shards and needs {}",
        state.map().ring().shard_count(),
        shards_wanted(state)
    );
    let balances_cores = state.settings().get(Setting::BalanceCores) == 1;
    let why = match cause {
        TransferCause::Cores | TransferCause::Idle | TransferCause::Balance if balances_cores => {
            format!("the {} shards do not divide evenly among the cores", state.map().ring().shard_count())
        }
        TransferCause::Operator => "an operator requested it".to_owned(),
        TransferCause::Size => above(Setting::ShardBytesMax),
        TransferCause::Load => above(Setting::ShardLoadMax),
        TransferCause::Cores => counts,
        TransferCause::Idle => format!("both are small and idle, and {counts}"),
        TransferCause::Balance => "nodes hold unequal shares, and no replica move helps".to_owned(),
    };
    format!("{action}: {why} (shard {source} has {bytes} bytes and {load} requests per second)")
}
