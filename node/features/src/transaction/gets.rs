//! Reads keys for a transaction, with one batch for each shard. A read for update takes one for each slice of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_proto::v1;
use krita_runtime::join_all;
use prost::Message as _;

/// Sends batches like `template` in parallel, and merges their replies as if one batch had read all keys.
pub(super) async fn get_all<F: Future<Output = Result<v1::BatchReply, Failure>>>(
    ring: &ShardRing,
    keys: &[&Bytes],
    template: v1::Batch,
    send: impl Fn(v1::Batch) -> F,
) -> Result<v1::BatchReply, Failure> {
    let mut batches: BTreeMap<(SliceNumber, ShardNumber), Vec<usize>> = BTreeMap::new();
    for (index, position) in keys.iter().map(|key| ring.position(key)).enumerate() {
        // A node rejects a read for update that does not name its part of the ring.
        let slice = match template.lock {
            Some(_) => SliceNumber::at(position, ring.slice_count()),
            None => SliceNumber::NONE,
        };
        batches.entry((slice, ring.shard_at(position))).or_default().push(index);
    }
    let get = |index: &usize| {
        let get = v1::OperationGet { key: keys[*index].clone(), shared: false };
        v1::Operation { operation: Some(v1::operation::Operation::Get(get)) }
    };
    let requests = batches.iter().map(|((slice, _), indexes)| {
        send(v1::Batch { shard: slice.0, operations: indexes.iter().map(get).collect(), ..template.clone() })
    });
    let (mut merged, mut results) = (v1::BatchReply::default(), BTreeMap::new());
    for (indexes, reply) in batches.values().zip(join_all(requests).await) {
        let mut reply = reply.map_err(|failure| {
            let index = indexes.get(failure.operation as usize).filter(|_| failure.contended);
            Failure { operation: index.map_or(0, |index| *index as u32), ..failure }
        })?;
        results.extend(indexes.iter().copied().zip(std::mem::take(&mut reply.results)));
        merged = v1::BatchReply { stale: merged.stale || reply.stale, ..reply };
    }
    // Each batch has checked only its own size, so check the total.
    if batches.len() > 1
        && results.values().map(v1::OperationResult::encoded_len).sum::<usize>() > ENTRY_BYTES_MAX
    {
        return Err(Failure::invalid("the values are too large for one response: get fewer keys"));
    }
    Ok(v1::BatchReply { results: results.into_values().collect(), ..merged })
}
