//! Recognizes the repeated attempts of a change of the metadata, on the leader of shard 0.
//!
//! The state machine refuses a second command with one id (`krita_node_metadata::change_ids`). This module turns its
//! records into responses, and records the changes that have no command of their own.

use krita_node_failure::Failure;
use krita_node_metadata::change_ids::Standing;
use krita_node_metadata::{Command, MetaState};
use krita_proto::old_logs;
use krita_proto::v1;

use crate::host::MetaGroup;

/// How far the time in an id may be ahead. An id from the distant future would never be forgotten.
const AHEAD_MS_MAX: u64 = 30_000;

/// What to do with an attempt.
pub(super) enum Attempt {
    /// Execute it, and propose its command with this record. There is none if the change has no id that can be stored.
    First(Option<v1::MetaChangeRecord>),
    /// Change nothing, and send this reply.
    Repeated(v1::ClusterChangeReply),
}

/// Looks up a change's id. The state may be stale: a command with a record is checked again when it is applied.
pub(super) fn recall(state: &MetaState, id: Option<v1::ChangeId>, now_ms: u64) -> Result<Attempt, Failure> {
    // A cluster that waits for its upgrade can retire a node, and its older members cannot store the id.
    let Some(id) = id.filter(|_| state.feature >= old_logs::CHANGE_IDS) else {
        return Ok(Attempt::First(None));
    };
    // After the clocks have been set back, all remembered ids may be further ahead than a new one may otherwise be.
    let remembered_from_ms = state.change_ids.remembered_from_ms();
    match state.change_ids.standing(id) {
        Standing::Applied(v1::MetaChangeRecord { changed, job, .. }) => {
            Ok(Attempt::Repeated(v1::ClusterChangeReply { changed, job, ..Default::default() }))
        }
        Standing::New if id.time_ms <= remembered_from_ms.max(now_ms + AHEAD_MS_MAX) => {
            let v1::ChangeId { time_ms, random } = id;
            Ok(Attempt::First(Some(v1::MetaChangeRecord { time_ms, random, ..Default::default() })))
        }
        Standing::New | Standing::Forgotten => Err(Failure {
            log_time_ms: remembered_from_ms.max(now_ms),
            ..Failure::unknown_outcome(
                "the time in the change ID is too old or in the future; this attempt was not applied, but an earlier \
                 one may have been",
            )
        }),
    }
}

/// Records a change that is complete, so that no later attempt executes it. Returns false if another attempt was first.
pub(super) async fn record(group: &impl MetaGroup, record: v1::MetaChangeRecord) -> Result<bool, Failure> {
    let nothing = Command::RecordProcesses(Vec::new());
    Ok(group.propose_once(&nothing, Some(record)).await?.is_ok())
}
