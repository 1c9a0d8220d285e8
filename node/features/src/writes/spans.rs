//! Finds the writes that the leader can log as a [span delete](krita_node_machine::command::span), such as the batches
//! of a range delete. Their entries are short, and their keys need no tombstones on disk.

use krita_node_machine::command::span::{SPAN_KEYS_MAX, Span};
use krita_node_request::validated::{Action, Condition, KeyOperation, Write};
use krita_node_shard::handles::ReplicaSet;
use krita_node_shard::replica::read_ahead::Listing;
use krita_proto::sharding::ShardNumber;

/// With fewer keys, the entry would be no shorter.
const KEYS_MIN: usize = 4;

/// A replica applies nothing while it lists a span, so a span with many tombstones or foreign keys is logged in full.
const PAGES_MAX: usize = 40;

/// Whether the write consists of conditional deletes, and has no outcome to record.
#[inline]
pub(super) fn is_candidate(write: &Write) -> bool {
    (KEYS_MIN..=SPAN_KEYS_MAX).contains(&write.operations.len())
        && write.request_id.session == 0
        && write.fingerprint.is_none()
        && write.operations.iter().all(|operation| deleted_version(operation).is_some())
}

/// The span of a candidate, if it has exactly the write's keys now. The replicas check that again.
pub(super) async fn find(replicas: &ReplicaSet, shard: ShardNumber, write: &Write) -> Option<Span> {
    let keys = write.operations.iter().map(|it| Some((it.key.clone(), deleted_version(it)?)));
    let keys: Vec<_> = keys.collect::<Option<_>>()?;
    let span = Span::of(&keys)?;
    let (view, ownership) = replicas.inspect(shard, |replica| {
        Some((
            replica.store().pinned(replica.engine_shard()).ok()?,
            replica.led_machine()?.ownership().clone(),
        ))
    })??;
    let listing = Listing::read(&view, &span, &ownership, PAGES_MAX).await.ok()??;
    (listing.keys == keys).then_some(span)
}

fn deleted_version(operation: &KeyOperation) -> Option<u64> {
    let Some(Condition::Version(version)) = operation.condition else { return None };
    matches!(operation.action, Action::Delete).then_some(version)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_engine::ShardId;
    use krita_node_machine::command::WriteCommand;
    use krita_node_machine::command::history::HistoryStep;
    use krita_node_machine::command::step::Step;
    use krita_node_machine::ownership::Ownership;
    use krita_proto::error::ErrorCode;
    use krita_proto::ring::HashRange;
    use krita_proto::v1;
    use krita_proto::v1::IdempotencyClaim;

    use super::*;
    use crate::expiry::testing::{Log, Pending, SHARD, at_version, operation};
    use crate::writes::testing::{Leader, batch_of, key_in, run};

    const STORED: ShardId = ShardId(SHARD.0);

    fn put(key: &Bytes) -> KeyOperation {
        operation(key.clone(), Action::Put("1".into()))
    }

    /// Stores 20 keys in a run, with values that do not compress. Returns them in order, and their version.
    async fn load(leader: &Leader) -> (Vec<Bytes>, u64) {
        let mut keys: Vec<_> = (0..20).map(|number| key_in(1, number)).collect();
        keys.sort();
        let context = &leader.shard.context;
        context.store().enable_slices().await.unwrap();
        let value = || (0..3_000).flat_map(|_| context.runtime.random_u64().to_le_bytes()).collect();
        let puts = keys.iter().map(|key| operation(key.clone(), Action::Put(value())));
        let version = leader.shard.write_all(puts.collect()).await.unwrap()[0].version;
        leader.shard.checkpoint().await;
        (keys, version)
    }

    fn delete<'a>(leader: &Leader, keys: impl IntoIterator<Item = &'a Bytes>, version: u64) -> Pending {
        let deletes = keys.into_iter().map(|key| at_version(version, operation(key.clone(), Action::Delete)));
        leader.submit(batch_of(deletes.collect()), IdempotencyClaim::Claimed)
    }

    /// For each of the last entries, whether it is a span delete.
    async fn last_spans(leader: &Leader, count: u64) -> Vec<bool> {
        let store = leader.shard.context.store();
        let last = store.last_index(STORED).unwrap();
        let entries =
            store.read_entries(STORED, krita_engine::Index(last.0 + 1 - count), last, 1 << 20).await;
        entries
            .unwrap()
            .iter()
            .map(|it| WriteCommand::decode(&it.payload).unwrap().span().is_some())
            .collect()
    }

    async fn keys_after_checkpoint(leader: &Leader) -> Vec<Bytes> {
        leader.shard.checkpoint().await;
        let items = leader.shard.context.store().scan(STORED, b"", None, 100).await.unwrap();
        items.into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn adjacent_spans_write_no_run_and_spare_their_neighbors() {
        run(async |leader| {
            let (keys, version) = load(&leader).await;
            let written = || leader.shard.context.store().statistics().run_bytes_written;
            let before = written();
            for batch in keys[1..19].chunks(6) {
                let reply = delete(&leader, batch, version).result::<v1::BatchReply>().await.unwrap();
                assert_eq!(reply.results.iter().filter(|it| it.existed && it.version > version).count(), 6);
            }
            assert_eq!(last_spans(&leader, 3).await, [true; 3]);
            leader.shard.checkpoint().await;
            assert_eq!(written(), before);
            assert_eq!(keys_after_checkpoint(&leader).await, [keys[0].clone(), keys[19].clone()]);
        });
    }

    #[test]
    fn history_records_each_key_of_a_span() {
        run(async |leader| {
            let (keys, version) = load(&leader).await;
            for step in [HistoryStep::Record, HistoryStep::RecordPrevious] {
                leader.shard.step(Vec::new(), Step::History(step(vec![Default::default()]))).await;
            }
            delete(&leader, &keys, version).result::<v1::BatchReply>().await.unwrap();
            assert_eq!(last_spans(&leader, 1).await, [true]);
            assert_eq!(leader.shard.replica(|it| it.led_machine().unwrap().history().changes_total()), 20);
        });
    }

    #[test]
    fn keys_with_others_between_them_are_logged_in_full() {
        run(async |leader| {
            let (keys, version) = load(&leader).await;
            delete(&leader, keys.iter().step_by(2), version).result::<v1::BatchReply>().await.unwrap();
            assert_eq!(last_spans(&leader, 2).await, [false; 2]);
            assert_eq!(keys_after_checkpoint(&leader).await.len(), 10);
        });
    }

    #[test]
    fn key_that_is_written_after_the_leaders_check_survives() {
        for is_new in [true, false] {
            run(async move |leader| {
                let (mut keys, version) = load(&leader).await;
                let raced = keys[7].clone();
                if is_new {
                    leader.shard.write(operation(keys.remove(7), Action::Delete)).await;
                }
                leader.shard.log.set(Log::Stalled);
                let _put = leader.submit(batch_of(vec![put(&raced)]), IdempotencyClaim::Claimed);
                let deleting = delete(&leader, &keys, version);
                leader.shard.pass(100).await;
                leader.shard.log.set(Log::Running);
                let failure =
                    deleting.result::<v1::BatchReply>().await.err().map(|it| (it.error_code(), it.operation));
                assert_eq!(failure, (!is_new).then_some((ErrorCode::ConditionFailed, 7)));
                assert_eq!(last_spans(&leader, 2).await, [true, false]);
                assert_eq!(keys_after_checkpoint(&leader).await, if is_new { vec![raced] } else { keys });
            });
        }
    }

    #[test]
    fn span_that_meets_a_lock_excises_nothing() {
        run(async |leader| {
            let (keys, version) = load(&leader).await;
            leader.shard.prepare(1, put(&keys[7])).await;
            let span = Span::of(&keys.iter().map(|key| (key.clone(), version)).collect::<Vec<_>>()).unwrap();
            leader.shard.write(put(&"other".into())).await;
            let outcome = leader.shard.step(Vec::new(), Step::DeleteSpan(span)).await;
            assert!(matches!(outcome, krita_node_machine::Outcome::Locked(_)), "{outcome:?}");
            assert_eq!(keys_after_checkpoint(&leader).await.len(), 21);
        });
    }

    #[test]
    fn listing_omits_the_keys_of_other_shards() {
        run(async |leader| {
            let (keys, version) = load(&leader).await;
            let keys: Vec<_> = keys.into_iter().map(|key| (key, version)).collect();
            let position = Ownership::default().placement().position(&keys[7].0);
            let ownership = Ownership::new(2, Some(HashRange::at(position)));
            let view = leader.shard.context.store().pinned(STORED).unwrap();
            let listing = Listing::read(&view, &Span::of(&keys).unwrap(), &ownership, PAGES_MAX).await;
            assert_eq!(listing.unwrap().unwrap().keys, keys[7..8]);
        });
    }
}
