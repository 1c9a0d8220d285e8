//! Serves `ListLocks` for all front ends of one core: collects the locks from every shard's leader, merges them oldest
//! first, and removes the keys that the client may not read.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::ordering::SortCold as _;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

use super::Chain;
use super::survey::Survey;
use crate::backend::Backend;

/// The number of rows if the request has no limit.
const ROWS_DEFAULT: u32 = 100;

/// The maximum number of rows in a response, and in the reply of one shard.
pub const ROWS_MAX: u32 = 1_000;

/// The maximum number of listings in progress on one core.
const LISTINGS_MAX: usize = 4;

/// Lists the locks of the whole cluster, for a client that waits no longer than `limit`. Shards that do not respond are
/// named in the response.
pub(super) async fn list(
    chain: &Rc<Chain>,
    backend: &dyn Backend,
    caller: &Caller,
    request: &v1::ListLocks,
    limit: Option<Duration>,
) -> Result<v1::ListLocksReply, Failure> {
    let deadline = chain.deadline(request.timeout_ms, limit);
    let survey = Survey::begin(chain, backend, deadline, &chain.lock_listings, LISTINGS_MAX)?;
    let shards = survey.all_shards();
    if let Some(shard) = request.involving_shard.map(ShardNumber).filter(|shard| !shards.contains(shard)) {
        return Err(Failure::invalid(format!(
            "there is no shard {shard}: `kritactl shard list` shows the shards"
        )));
    }
    let mut listing = Listing::new(request);
    let rows = listing.rows_per_shard();
    let mut results = survey.send_to_shards(shards, rows as usize, |shard, timeout_ms| {
        let step = Some(v1::transaction_step::Step::ListLocks(rows));
        v1::TransactionStep { shard: shard.0, step, timeout_ms, ..Default::default() }
    });
    while let Some((shard, reply)) = results.next().await {
        listing.add(shard, reply.map(|reply| reply.locks));
    }
    let mut reply = listing.finish();
    for lock in &mut reply.locks {
        lock.key = lock.key.take().filter(|key| chain.may_read(caller, key));
    }
    Ok(reply)
}

/// The oldest locks of the shards that have responded so far.
struct Listing {
    /// The maximum number of rows. Invariant: `reply.locks.len() <= limit <= ROWS_MAX`.
    limit: u32,
    involving_shard: Option<ShardNumber>,
    reply: v1::ListLocksReply,
}

impl Listing {
    fn new(request: &v1::ListLocks) -> Self {
        let limit = if request.limit == 0 { ROWS_DEFAULT } else { request.limit.min(ROWS_MAX) };
        Self {
            limit,
            involving_shard: request.involving_shard.map(ShardNumber),
            reply: v1::ListLocksReply::default(),
        }
    }

    /// Returns how many rows to request from each shard. Requesting one more than the limit reveals a truncation.
    /// Shards do not apply the filter, so a filtered listing requests the maximum.
    fn rows_per_shard(&self) -> u32 {
        if self.involving_shard.is_some() { ROWS_MAX } else { ROWS_MAX.min(self.limit + 1) }
    }

    /// Merges a shard's rows into the listing. `locks` is `None` if the shard did not respond.
    fn add(&mut self, shard: ShardNumber, locks: Option<Vec<v1::LockInfo>>) {
        let Some(mut locks) = locks else { return self.reply.unreachable_shards.push(shard.0) };
        self.reply.truncated |= locks.len() >= self.rows_per_shard() as usize;
        locks.retain(|lock| self.involving_shard.is_none_or(|shard| involves(lock, shard)));
        let merged = &mut self.reply.locks;
        merged.append(&mut locks);
        merged.sort_cold_by_key(|lock| (Reverse(lock.age_ms), lock.shard));
        self.reply.truncated |= merged.len() > self.limit as usize;
        merged.truncate(self.limit as usize);
    }

    fn finish(mut self) -> v1::ListLocksReply {
        self.reply.unreachable_shards.sort_unstable();
        self.reply
    }
}

/// Whether the shard coordinates the row's transaction or participates in it. A read for update has no coordinator, and
/// is not a transaction yet.
fn involves(lock: &v1::LockInfo, shard: ShardNumber) -> bool {
    lock.coordinator_shard == shard.0
        || lock.participants.contains(&shard.0)
        || (lock.shard == shard.0 && lock.coordinator_shard != 0)
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;
    use krita_runtime::join_all;

    use super::*;
    use crate::testing::{READER_TOKEN, run};

    fn lock(shard: u32, coordinator_shard: u32, age_ms: u64) -> v1::LockInfo {
        v1::LockInfo { shard, coordinator_shard, age_ms, ..Default::default() }
    }

    fn ages(reply: &v1::ListLocksReply) -> Vec<u64> {
        reply.locks.iter().map(|lock| lock.age_ms).collect()
    }

    #[test]
    fn oldest_locks_are_kept_up_to_the_limit() {
        let mut listing = Listing::new(&v1::ListLocks { limit: 2, ..Default::default() });
        listing.add(ShardNumber(1), Some(vec![lock(1, 3, 30), lock(1, 3, 10)]));
        assert!(!listing.reply.truncated);
        listing.add(ShardNumber(2), Some(vec![lock(2, 3, 20)]));
        assert_eq!((ages(&listing.reply), listing.reply.truncated), (vec![30, 20], true));
    }

    #[test]
    fn filter_selects_the_transactions_of_a_shard() {
        let mut listing = Listing::new(&v1::ListLocks { involving_shard: Some(2), ..Default::default() });
        let committed = v1::LockInfo { participants: vec![2], ..lock(1, 1, 40) };
        listing.add(ShardNumber(1), Some(vec![committed, lock(1, 2, 30), lock(1, 3, 25)]));
        listing.add(ShardNumber(2), Some(vec![lock(2, 3, 20), lock(2, 0, 10)]));
        assert_eq!(ages(&listing.finish()), [40, 30, 20]);
    }

    #[test]
    fn listing_hides_forbidden_keys_and_reports_unreachable_shards() {
        run("", async |server| {
            for key in ["shop/1", "bank/1"] {
                let locks = vec![v1::LockInfo { key: Some(key.into()), ..Default::default() }];
                server.backend.respond(&v1::TransactionStepReply { locks, ..Default::default() });
            }
            let reader = server.authorizer.authenticate(READER_TOKEN).unwrap();
            let request = v1::ListLocks::default();
            let reply = list(&server.chain, &server.backend, &reader, &request, None).await.unwrap();
            let keys: Vec<_> = reply.locks.into_iter().map(|lock| lock.key).collect();
            assert_eq!((keys, reply.unreachable_shards), (vec![Some("shop/1".into()), None], vec![3, 4]));
        });
    }

    #[test]
    fn number_of_concurrent_lock_listings_is_limited() {
        run("", async |server| {
            let (gateway, admin, request) = (server.gateway(), server.admin(), v1::ListLocks::default());
            let results = join_all((0..=LISTINGS_MAX).map(|_| gateway.execute(&admin, &request))).await;
            let errors: Vec<_> = results.into_iter().filter_map(|result| Some(result.err()?.code)).collect();
            assert_eq!(errors, [ErrorCode::Overloaded]);
        });
    }
}
