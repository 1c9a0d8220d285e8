//! Turns the patches of a batch into puts, or into a rejection, from the values that the leader has applied.

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::command::patch::{PatchStep, Rejection};
use krita_node_machine::command::step::Step;
use krita_node_machine::expiry::has_expired;
use krita_node_request::validated::patch::resolve as resolve_patch;
use krita_node_request::validated::{Action, Condition, KeyOperation, KeyOperationExt as _, Write};
use krita_node_shard::replica::patch::Attempt;
use krita_node_shard::replica::reads::{AsOf, value_of};
use krita_node_shard::replica::source::ReadSource;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_runtime::Instant;

/// The bytes of keys, values and patches that are processed before other tasks get their turn.
const SLICE_BYTES: usize = 32 << 10;

/// Reads the patched keys as of `log_time_ms`, the log time that a command would get now. The conditions of `write`
/// must all be on versions.
pub(super) async fn resolve(
    source: &Rc<ReadSource>,
    write: &Write,
    log_time_ms: u64,
    deadline: Instant,
) -> Result<Attempt, Failure> {
    let as_of = AsOf::now(source);
    let mut entry_bytes: usize = write.operations.iter().map(KeyOperation::entry_bytes).sum();
    let (mut operations, mut patches, mut slice_bytes) = (Vec::new(), Vec::new(), 0);
    for (position, operation) in (0..).zip(&write.operations) {
        let Action::Patch(patch, options) = &operation.action else {
            operations.extend((!matches!(operation.action, Action::Get)).then(|| operation.clone()));
            continue;
        };
        if slice_bytes > SLICE_BYTES {
            source.runtime.pause().await;
            slice_bytes = 0;
        }
        if source.runtime.now() >= deadline {
            return Err(Failure::deadline());
        }
        let stored = value_of(source, as_of, &operation.key).await?;
        let live = stored.filter(|stored| !has_expired(stored.deadline, log_time_ms));
        let version = live.as_ref().map_or(0, |live| live.version);
        slice_bytes += operation.entry_bytes() + live.as_ref().map_or(0, |live| live.value.len());

        let other_bytes = entry_bytes - patch.len();
        let value = live.as_ref().map(|live| &live.value[..]);
        let result =
            resolve_patch(value, patch, options.as_deref(), ENTRY_BYTES_MAX.saturating_sub(other_bytes))
                .map_err(|error| Failure { operation: position, ..Failure::invalid(error.to_string()) })?;
        let result = match operation.condition.as_ref().is_none_or(|condition| condition.holds(version)) {
            true => result.map_err(Rejection::Value),
            false => Err(Rejection::Condition),
        };

        let (key, condition) = (operation.key.clone(), Some(Condition::Version(version)));
        let write_position = u16::try_from(operations.len()).expect("a batch has fewer operations");
        match result {
            Ok(action) => {
                entry_bytes = other_bytes + action.value().map_or(0, |value| value.len());
                operations.push(KeyOperation { key, action, condition });
                patches.push(write_position);
            }
            Err(reason) => {
                let step = Step::Patch(PatchStep::Reject { operation: write_position, reason });
                let operations = vec![KeyOperation { key, action: Action::Check, condition }];
                return Ok(Attempt { operations, step, clearance: None });
            }
        }
    }
    Ok(Attempt { operations, step: Step::Patch(PatchStep::Apply(patches)), clearance: None })
}
