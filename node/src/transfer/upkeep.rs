//! What a shard's leader does outside a transfer: it purges leftovers, and follows the map after a forced recovery.

use std::time::Duration;

use krita_proto::keys::successor;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_raft::Term;
use krita_runtime::Runtime;

use crate::base::failure::Failure;
use crate::machine::Outcome;
use crate::machine::command::transfer::{Purge, TransferAction, TransferId};
use crate::machine::ownership::Ownership;
use crate::meta::{MetaState, ShardNumber};
use crate::replica::Replica;
use crate::transfer::export::page_from;
use crate::transfer::leader::{Leader, pin};
use crate::transfer::pacing::rest_after;
use crate::transfer::sender::Phase;
use crate::transfer::{RETRY_INTERVAL, Transfers};

/// Makes a shard own what the map says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Reset {
    /// The last job that this map knows. A shard that has seen a later transfer ignores the reset.
    id: TransferId,
    owned: Option<HashRange>,
}

impl<R: Runtime> Transfers<R> {
    /// The reset of a shard whose forced recovery has discarded steps of a finished transfer.
    pub(super) fn needed_reset(&self, replica: &Replica<R>, ownership: &Ownership) -> Option<Reset> {
        if !replica.raft().term().follows_recovery(Term(0)) {
            return None;
        }
        difference(self.meta.state().as_deref()?, ShardNumber(replica.shard()), ownership)
    }
}

/// Compares a shard with any version of the metadata, however old. In that version, each of the shard's transfers has
/// ended, is running, or has a higher id than every job; only the first case allows a comparison.
fn difference(state: &MetaState, shard: ShardNumber, ownership: &Ownership) -> Option<Reset> {
    let (map, id) = (state.map(), TransferId(state.jobs_numbered));
    if map.shard(shard)?.transfer.is_some() || id.0 == 0 || ownership.last_transfer() > id {
        return None;
    }
    let slice_count = map.ring().slice_count();
    let actual = match ownership.is_plain() {
        true => (shard.0 <= slice_count).then(|| HashRange::of_slice(shard.0, slice_count)),
        false => ownership.range(),
    };
    let owned = map.range_of(shard);
    (actual != owned || ownership.stage().moving_range().is_some()).then_some(Reset { id, owned })
}

pub(super) async fn reset<R: Runtime>(leader: &Leader<R>, Reset { id, owned }: Reset) {
    match leader.commit(id, TransferAction::Reset(owned)).await {
        Ok(Outcome::Finished) => {
            tracing::warn!(
                shard = leader.shard(),
                ?owned,
                "reset the hash range to the map's after a forced recovery"
            );
        }
        Ok(_) | Err(_) => leader.rest(RETRY_INTERVAL).await,
    }
}

/// Whether the shard has leftovers to delete. One that owns nothing is removed instead.
pub(super) fn must_purge(ownership: &Ownership) -> bool {
    ownership.leftovers().is_some() && ownership.range().is_some()
}

/// Deletes the keys that the shard does not own, until none is left or a round fails.
pub(super) async fn purge<R: Runtime>(leader: &Leader<R>) {
    loop {
        match purge_page(leader).await {
            Ok(Some(rest)) => leader.rest(rest).await,
            Ok(None) => return,
            Err(failure) => {
                tracing::debug!(shard = leader.shard(), reason = %failure.message, "cannot purge leftovers now");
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
    leader.change(|replica| replica.set_transfer_progress(Some(progress)))?;
    let page = page_from(&view?, &leftovers.next).await?;
    let keys: Vec<_> =
        page.items.into_iter().map(|(key, _)| key).filter(|key| !ownership.owns_key(key)).collect();
    let (count, next) = (keys.len(), page.examined_to.as_deref().map(successor).unwrap_or_default());
    let purge = TransferAction::Purge(Purge { round: leftovers.round, next, keys });
    if leader.commit(id, purge).await? == Outcome::Finished {
        leader.transfers.metrics.transfers.count_purged(count);
    }
    Ok(Some(rest_after(leader.now().since(began), 0)))
}
