//! What a shard's leader does outside a transfer: it purges leftovers.

use std::time::Duration;

use krita_engine::Slot;
use krita_node_base::failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::transfer::{Purge, TransferAction};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_proto::keys::successor;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::transfer::RETRY_INTERVAL;
use crate::transfer::export::page_from;
use crate::transfer::leader::{Leader, pin};
use crate::transfer::pacing::{rest_after, rest_for_garbage};
use crate::transfer::sender::Phase;

/// Whether the shard has leftovers to delete. A shard that owns nothing is removed instead, unless it has reopened its
/// transfer.
pub(super) fn must_purge(ownership: &Ownership) -> bool {
    ownership.leftovers().is_some() && (ownership.range().is_some() || *ownership.stage() == Stage::None)
}

/// Deletes the keys that the shard does not own, until none is left or a round fails.
pub(super) async fn purge<R: Runtime>(leader: &Leader<R>) {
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
async fn purge_page<R: Runtime>(leader: &Leader<R>) -> Result<Option<Duration>, Failure> {
    let began = leader.now();
    let (ownership, view) = leader.inspect(|replica, machine| (machine.ownership().clone(), pin(replica)))?;
    let Some(leftovers) = ownership.leftovers() else { return Ok(None) };
    let (id, phase) = (ownership.last_transfer(), Phase::Purging.name().to_owned());
    let progress = v1::TransferProgress { job: id.0, phase, ..Default::default() };
    leader.change(|replica| replica.transfer_mut().set_progress(Some(progress)))?;
    let page = page_from(&view?, &leftovers.next).await?;
    let (keys, slots): (Vec<_>, Vec<_>) =
        page.items.into_iter().filter(|(key, _)| !ownership.owns_key(key)).unzip();
    let log_bytes = slots.iter().flat_map(Slot::extents).map(|extent| u64::from(extent.length)).sum();
    let (count, next) = (keys.len(), page.examined_to.as_deref().map(successor).unwrap_or_default());
    let purge = TransferAction::Purge(Purge { round: leftovers.round, next, keys });
    if leader.commit(id, purge).await? == Outcome::Finished {
        leader.transfers.metrics.transfers.count_purged(count);
    }
    let pressure = leader.inspect(|replica, _| replica.store().garbage_pressure())?;
    Ok(Some(rest_after(leader.now().since(began), 0) + rest_for_garbage(log_bytes, pressure)))
}
