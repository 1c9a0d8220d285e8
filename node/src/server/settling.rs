//! Settles a write that came over HTTP. It may have been of one key, or an atomic batch: whoever asks names any of its
//! keys, and need not know which shard decided.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use krita_proto::routing::shard_of;
use krita_proto::v1;
use krita_runtime::Runtime;

use crate::access::Caller;
use crate::base::failure::Failure;
use crate::replica::request::check_key;
use crate::server::gateway::Gateway;

/// Tells the sessions of atomic batches from those of other writes.
const ATOMIC: u64 = 0x6b72_6974_615f_7478;

/// The id by which shards know an atomic batch. An ordinary batch has one id on many shards, each of which answers for
/// its own part: none of them may be taken for the whole.
pub(crate) fn atomic_id(id: v1::RequestId) -> v1::RequestId {
    let session = id.session ^ ATOMIC;
    v1::RequestId { session: if session == 0 { ATOMIC } else { session }, ..id }
}

/// The shard that decides an atomic batch under this id. It follows from the session alone: whoever settles it by any
/// key, or sends it again in another order, meets the same shard.
pub(crate) fn home_of(id: &v1::RequestId, shard_count: u32) -> u32 {
    shard_of(&id.session.to_be_bytes(), shard_count)
}

/// Says whether a write was applied; if not, it never will be. The request names a shard, or one of the write's keys.
/// `atomic` says whether it was an atomic batch, if that is known.
pub(crate) async fn settle<R: Runtime>(
    gateway: &Rc<Gateway<R>>,
    caller: &Caller,
    request: v1::Settle,
    atomic: Option<bool>,
    limit: Option<Duration>,
) -> Result<v1::SettleReply, Failure> {
    let shard_count = gateway.shard_count()?;
    let id = request.request_id.unwrap_or_default();
    if request.shard != 0 || id.session == 0 || atomic == Some(false) {
        return gateway.execute_within(caller, &request, limit).await;
    }
    check_key(&request.key)?;
    let decided_as = atomic_id(id);
    let home = home_of(&decided_as, shard_count);
    let whole = v1::Settle { shard: home, request_id: Some(decided_as), ..request.clone() };
    if atomic == Some(true) {
        return gateway.execute_within(caller, &whole, limit).await;
    }
    let is_unknown = |failure: &Failure| failure.code == ErrorCode::UnknownOutcome;
    let deadline = gateway.deadline(request.timeout_ms, limit);
    let own = gateway.execute_within(caller, &request, limit).await;
    if own.as_ref().map_or_else(|failure| !is_unknown(failure), |own| own.applied) {
        return own;
    }
    let left = deadline.left(gateway.runtime())?;
    match gateway.execute_within(caller, &whole, Some(left)).await {
        Ok(whole) if whole.applied => Ok(whole),
        Ok(_) => own,
        Err(failure) if is_unknown(&failure) && own.is_ok() => Err(Failure::unknown_outcome(
            "cannot determine the outcome: a single-key write with this id was not applied and never will be, but an \
             atomic batch may have been applied and its record expired. Pass atomic=false or atomic=true",
        )),
        Err(failure) => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_atomic_batch_has_an_id_of_its_own() {
        let id = v1::RequestId { session: 7, sequence: 1, ..v1::RequestId::default() };
        assert_eq!(atomic_id(id).sequence, 1);
        assert_ne!(atomic_id(id).session, id.session);
        assert_ne!(atomic_id(v1::RequestId { session: ATOMIC, ..id }).session, 0);
    }
}
