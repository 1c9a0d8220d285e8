//! What the leader of shard 0 adds to the cluster's events (`krita_node_metadata::events`): the facts that only gossip
//! knows, and a line in the node's log. Runs on core 0.

use krita_node_metadata::{Command, Effect, MemberState, MetaState, NodeNumber, Outcome, events};
use krita_node_request::topology::view::{Standing, View};
use krita_proto::events::EventKind;
use krita_proto::v1;

/// The most processes in one command, which keeps it within the size limit.
const PROCESSES_MAX: usize = 256;

/// The most restarts that one round of the leader records.
const RESTARTS_MAX: usize = 16;

/// The time and the event of a command that the leader is about to propose.
pub fn annotation(state: &MetaState, gossip: &View, command: &Command, at_ms: u64) -> v1::MetaAnnotation {
    let mut event = events::describe(state, command, at_ms);
    if let (Some(event), Command::ReportDown { number, down_since_ms: 1.., .. }) = (&mut event, command) {
        let reason = match state.member(*number).and_then(|member| gossip.standing(member.node.node_uuid)) {
            Some(Standing::Left { .. }) => "it was shut down",
            Some(Standing::Up { .. }) if gossip.is_failing(number.0) => "its disk is stalled",
            Some(Standing::Up { .. } | Standing::Suspect { .. } | Standing::Dead { .. }) | None => {
                "it stopped responding"
            }
        };
        reason.clone_into(&mut event.reason);
    }
    v1::MetaAnnotation { at_ms, event, change: None }
}

/// Logs the event of a command, if the command took effect. The log has it even before the cluster records events.
pub fn log(command: &Command, event: &v1::ClusterEvent, outcome: &Outcome) {
    // This event stands in for that of the command which raised the version, and which has been logged.
    if matches!(command, Command::RecordProcesses(_)) && event.kind == EventKind::FeatureRaised.name() {
        return;
    }
    let job = match outcome {
        Err(_) | Ok(Effect::Unchanged | Effect::AlreadyMember { .. }) => return,
        Ok(Effect::Changed | Effect::Joined { .. }) => (event.job != 0).then_some(event.job),
        Ok(Effect::JobStarted { job, .. }) => Some(job.0),
    };
    let v1::ClusterEvent { kind, message, duration_ms, .. } = event;
    let (shard, node) = (event.shards.first(), event.nodes.first());
    let reason = Some(&event.reason).filter(|reason| !reason.is_empty());
    if kind == EventKind::ShardRecovered.name() {
        tracing::warn!(name: "data_loss", event = kind, node, shard, reason, "{message}");
    } else if event.warning {
        tracing::warn!(event = kind, node, shard, job, duration_ms, reason, "{message}");
    } else {
        tracing::info!(event = kind, node, shard, job, duration_ms, reason, "{message}");
    }
}

/// The commands that record the members' new processes. This detects a restart that is too quick for the member to be
/// reported as down. A command carries one event, so only the first processes of members share a command.
pub(super) fn process_commands(state: &MetaState, gossip: &View) -> Vec<Command> {
    let members =
        state.members().filter(|member| state.records_events() && member.state != MemberState::Retired);
    let processes = members.filter_map(|member| {
        let sighting = gossip.nodes.get(&member.node.node_uuid)?;
        Some(v1::MetaProcess {
            node_number: member.number.0,
            boot_id: sighting.profile.boot_id,
            incarnation: sighting.incarnation,
            release: sighting.profile.software_version.clone(),
        })
    });
    let (first, restarted): (Vec<_>, Vec<_>) = processes
        .filter(|process| state.events.is_new(process))
        .partition(|process| state.events.process(NodeNumber(process.node_number)).is_none());
    let first = first.chunks(PROCESSES_MAX).take(1).map(<[_]>::to_vec);
    let restarted = restarted.into_iter().take(RESTARTS_MAX).map(|process| vec![process]);
    first.chain(restarted).map(Command::RecordProcesses).collect()
}
