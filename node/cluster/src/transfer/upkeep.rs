//! What a shard's leader does without an order: it purges leftovers, and abandons a corrupt copy.

use std::time::Duration;

use krita_engine::Slot;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::transfer::{Purge, TransferAction, TransferId};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_node_request::metrics::table::Id;
use krita_proto::keys::successor;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::transfer::RETRY_INTERVAL;
use crate::transfer::export::page_from;
use crate::transfer::leader::{Leader, pin};
use crate::transfer::pacing::rest_for_garbage;
use crate::transfer::sender::Phase;

/// Above this average size, keys are purged in batches. They are few, and the log's garbage collection must keep up.
const PACED_KEY_BYTES: u64 = 16 << 10;
/// How long a purge waits for the merge that frees its space. The merge may not fit on the disk.
const MERGE_WAIT_MAX: Duration = Duration::from_secs(300);

/// Whether the shard has leftovers to delete. A shard that owns nothing is removed instead, unless it has reopened its
/// transfer.
pub(super) fn must_purge(ownership: &Ownership) -> bool {
    ownership.leftovers().is_some() && (ownership.range().is_some() || *ownership.stage() == Stage::None)
}

/// Ends a split on its new shard. The driver then cancels the job, and removes that shard.
pub(super) async fn abandon(leader: &Leader, id: TransferId) {
    let abandoned = leader.commit(id, TransferAction::Abandon).await;
    leader.term.record_attempt("cancel a split whose copy is corrupt", abandoned.as_ref().err());
    leader.rest(RETRY_INTERVAL).await;
}

/// Deletes the keys that the shard does not own, until none is left or a round fails.
pub(super) async fn purge(leader: &Leader) {
    leader.transfers.runtime.set_class(TaskClass::Background);
    loop {
        let purged = purge_page(leader).await;
        leader.term.record_attempt("delete the keys of a moved range", purged.as_ref().err());
        match purged {
            Ok(Some(rest)) => leader.rest(rest).await,
            Ok(None) => return,
            Err(failure) => {
                tracing::debug!(shard = leader.shard().0, reason = %failure.message, "cannot purge leftovers now");
                return leader.rest(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns how long to rest; `None` if there are no leftovers.
async fn purge_page(leader: &Leader) -> Result<Option<Duration>, Failure> {
    let (ownership, view) = leader.inspect(|replica, machine| (machine.ownership().clone(), pin(replica)))?;
    let Some(leftovers) = ownership.leftovers() else { return Ok(None) };
    let (id, phase) = (ownership.last_transfer(), Phase::Purging.name().to_owned());
    let progress = v1::TransferProgress { job: id.0, phase, ..Default::default() };
    leader.change(|replica| replica.transfer.set_progress(Some(progress)))?;
    let has_large_values = leader.inspect(|replica, _| {
        let (store, shard) = (replica.store(), replica.engine_shard());
        store.data_bytes(shard) > store.keys_estimate(shard) * PACED_KEY_BYTES
    })?;
    if !has_large_values {
        drop(view);
        return purge_all(leader, id).await.map(|()| None);
    }
    let page = page_from(&view?, &leftovers.next).await?;
    let (keys, slots): (Vec<_>, Vec<_>) =
        page.items.into_iter().filter(|(key, _)| !ownership.owns_key(key)).unzip();
    let log_bytes = slots.iter().flat_map(Slot::extents).map(|extent| u64::from(extent.length)).sum();
    let (count, next) = (keys.len(), page.examined_to.as_deref().map(successor).unwrap_or_default());
    let purge = TransferAction::Purge(Purge { round: leftovers.round, next, keys });
    if leader.commit(id, purge).await? == Outcome::Finished {
        leader.transfers.metrics.add(Id::TransferKeysPurged, count as u64);
    }
    let pressure = leader.inspect(|replica, _| replica.store().garbage_pressure())?;
    Ok(Some(rest_for_garbage(log_bytes, pressure)))
}

/// Deletes all leftovers with one entry. Then waits for this replica's merge, because the planner trusts the shard's
/// size once the purge has ended.
async fn purge_all(leader: &Leader, id: TransferId) -> Result<(), Failure> {
    let (store, shard) = leader.inspect(|replica, _| (replica.store().clone(), replica.engine_shard()))?;
    let (keys_before, until) = (store.keys_estimate(shard), leader.now() + MERGE_WAIT_MAX);
    leader.commit(id, TransferAction::PurgeAll).await?;
    while leader.inspect(|_, _| store.has_predicate_tombstones(shard))? && leader.now() < until {
        leader.rest(RETRY_INTERVAL).await;
    }
    leader
        .transfers
        .metrics
        .add(Id::TransferKeysPurged, keys_before.saturating_sub(store.keys_estimate(shard)));
    Ok(())
}
