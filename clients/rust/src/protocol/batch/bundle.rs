//! Combines the groups of one shard into a **bundle**, which costs one request and one log entry. On the wire it is a
//! `Batch` with parts. It is unrelated to the message `v1::Bundle`, which carries requests for many shards of a node.
//!
//! Each group of a bundle keeps its own request id and its own outcome, so a group that the bundle could not execute is
//! retried alone, with the same id. Chunks of writes need no separate outcomes, and are joined into one group instead.
//! That spares the shard a session record for each slice.

use krita_proto::batch::{ANY_SLICE, Size, bundle};
use krita_proto::error::ErrorCode;
use krita_proto::ring::Ring;
use krita_proto::v1;

use super::{Group, GroupLimit, chunks_at_once};
use crate::protocol::call::CallKind;
use crate::protocol::message::ServerError;

/// The groups that are sent as one request. There is at least one.
#[derive(Clone, PartialEq, Debug)]
pub struct Bundle {
    groups: Vec<Group>,
}

/// The outcome of one group in the reply to a bundle. The caller treats an error like the response to an attempt that
/// sent the group alone.
pub type PartResult = Result<v1::BatchReply, ServerError>;

/// Returns the requests for the groups of one plan.
pub fn bundles(groups: Vec<Group>, ring: &Ring) -> Vec<Bundle> {
    let mut groups: Vec<Group> =
        groups.into_iter().flat_map(|group| group.divide(ring).unwrap_or_else(|| vec![group])).collect();
    if ring.is_plain() {
        return groups.into_iter().map(|group| Bundle { groups: vec![group] }).collect();
    }
    let GroupLimit { operations, bytes } =
        if groups.iter().all(|group| group.is_chunk) { GroupLimit::CHUNK } else { GroupLimit::ATOMIC };
    // A bundle takes its request ids in the order of the slices, so that bundles never wait for each other's.
    groups.sort_by_key(|group| group.shard);
    let describe = |group: &Group| {
        let shard = group.operations.first().and_then(v1::Operation::key).map(|key| ring.shard_of(key));
        (shard, Size { operations: group.operations.len(), bytes: group.bytes })
    };
    let mut bundles: Vec<Bundle> =
        bundle(groups, Size { operations, bytes }, describe).into_iter().map(Bundle::new).collect();
    // Sorting by position in the caller's list interleaves the shards.
    bundles.sort_by_key(|bundle| bundle.groups[0].positions.first().copied());
    bundles
}

/// Like [`at_once`](super::at_once), for bundles.
pub fn bundles_at_once(bundles: &[Bundle]) -> usize {
    let chunks = bundles.iter().filter(|bundle| bundle.groups[0].is_chunk);
    chunks_at_once(chunks.map(|bundle| bundle.groups.iter().map(|group| group.bytes).sum()).collect())
}

impl Bundle {
    fn new(groups: Vec<Group>) -> Self {
        let bundle = Self { groups };
        if bundle.groups.iter().all(|group| group.is_chunk && group.has_writes) {
            bundle.join()
        } else {
            bundle
        }
    }

    /// Makes one group of chunks of writes, or of gets. Its shard then reads all keys at one instant.
    pub(crate) fn join(self) -> Self {
        let joined = self.groups.into_iter().reduce(|mut joined, group| {
            joined.positions.extend(group.positions);
            joined.operations.extend(group.operations);
            joined.has_value_conditions |= group.has_value_conditions;
            Group { spans_slices: true, bytes: joined.bytes + group.bytes, ..joined }
        });
        Self { groups: Vec::from_iter(joined) }
    }

    /// The groups. If there is only one, send [`Group::to_request`] instead of [`Bundle::to_request`].
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Takes the groups.
    pub fn into_groups(self) -> Vec<Group> {
        self.groups
    }

    /// The kind of the call that sends the bundle.
    pub fn kind(&self) -> CallKind {
        self.anchor_group().kind()
    }

    /// The slice by which the bundle is routed: that of its anchor.
    pub fn slice(&self) -> u32 {
        self.anchor_group().shard
    }

    /// Returns the request. `request_ids` has an id for each group with writes, and `None` for each other group.
    pub fn to_request(
        &self,
        request_ids: impl IntoIterator<Item = Option<v1::RequestId>>,
        consistency: i32,
    ) -> v1::Batch {
        let mut batch = v1::Batch { shard: ANY_SLICE, consistency, ..v1::Batch::default() };
        for (group, request_id) in self.groups.iter().zip(request_ids) {
            batch.push_part(group.operations.iter().cloned()).request_id = request_id;
        }
        batch
    }

    /// Returns the outcome of each group. All are unknown if the reply does not match the request.
    pub fn results(&self, mut reply: v1::BatchReply) -> Vec<PartResult> {
        let unknown = |message: &str| {
            let (code, message) = (ErrorCode::UnknownOutcome as u32, message.to_owned());
            ServerError::new(v1::Error { code, message, ..Default::default() })
        };
        let lengths: Vec<usize> = self.groups.iter().map(|group| group.operations.len()).collect();
        let Some(parts) = reply.take_parts(&lengths) else {
            return vec![Err(unknown("the response does not match the parts of the batch")); lengths.len()];
        };
        let (stale, applied_index) = (reply.stale, reply.applied_index);
        let mut outcomes = Vec::with_capacity(parts.len());
        for v1::BatchPartReply { results, error, omitted } in parts {
            outcomes.push(match error {
                Some(error) => Err(ServerError::new(error)),
                // The group's writes were applied, and a retry with the same id returns their results with the values.
                None if !omitted.is_empty() => Err(unknown("the values did not fit in the response")),
                None => Ok(v1::BatchReply { results, stale, applied_index, ..Default::default() }),
            });
        }
        outcomes
    }

    fn anchor_group(&self) -> &Group {
        self.groups.iter().find(|group| group.has_writes).unwrap_or(&self.groups[0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::batch::{plan_atomic, plan_chunks};
    use crate::types::Operation;

    const SLICES: u32 = 64;

    /// Three shards, the last two of which share a slice.
    fn ring() -> Ring {
        Ring::new(SLICES, vec![(0, 1), (1 << 62, 2), ((1 << 63) + (1 << 57), 3)]).unwrap()
    }

    fn puts(count: usize) -> Vec<Operation> {
        (0..count).map(|number| Operation::put(format!("k{number}"), "v")).collect()
    }

    fn chunks(operations: &[Operation]) -> Vec<Bundle> {
        bundles(plan_chunks(operations, SLICES).groups, &ring())
    }

    fn keys(group: &Group) -> impl Iterator<Item = &[u8]> {
        group.operations.iter().map(|operation| &operation.key().unwrap()[..])
    }

    /// Checks that each operation is in one bundle, and that each bundle is on one shard.
    fn check(bundles: &[Bundle], operations: &[Operation]) {
        let mut positions = Vec::new();
        for bundle in bundles {
            let shard = ring().shard_of(keys(&bundle.groups[0]).next().unwrap());
            for group in &bundle.groups {
                assert!(
                    keys(group).eq(group.positions.iter().map(|position| &operations[*position].key()[..]))
                );
                assert!(keys(group).all(|key| ring().shard_of(key) == shard));
                assert_eq!(ring().slice_of(keys(group).next().unwrap()), group.shard);
                positions.extend(group.positions.iter().copied());
            }
        }
        positions.sort_unstable();
        assert!(positions.into_iter().eq(0..operations.len()));
    }

    #[test]
    fn chunk_of_writes_is_one_group_per_shard_up_to_the_chunk_size() {
        let (few, many) = (puts(100), puts(5_000));
        let bundles = chunks(&few);
        check(&bundles, &few);
        assert_eq!(bundles.iter().map(|bundle| bundle.groups.len()).collect::<Vec<_>>(), [1, 1, 1]);
        assert!(bundles.iter().all(|bundle| bundle.groups[0].to_request(0).shard == ANY_SLICE));
        let bundles = chunks(&many);
        check(&bundles, &many);
        assert!(bundles.len() < 16 && bundles.iter().all(|bundle| bundle.groups[0].fits(GroupLimit::CHUNK)));
    }

    #[test]
    fn groups_of_a_batch_stay_separate_in_the_request_of_their_shard() {
        let operations = puts(1_000);
        let bundles = bundles(plan_atomic(&operations, SLICES).groups, &ring());
        check(&bundles, &operations);
        let parts = bundles.iter().map(|bundle| bundle.to_request(std::iter::repeat(None), 0).parts.len());
        assert_eq!((bundles.len(), parts.sum::<usize>()), (3, SLICES as usize + 1));
        assert!(bundles.iter().all(|bundle| bundle.groups.is_sorted_by_key(|group| group.shard)));
    }

    #[test]
    fn joined_chunk_is_divided_by_shard_after_a_split() {
        let operations = puts(100);
        let one_shard = Ring::new(SLICES, vec![(0, 1)]).unwrap();
        let joined = bundles(plan_chunks(&operations, SLICES).groups, &one_shard).remove(0);
        assert_eq!(joined.groups[0].divide(&one_shard), None);
        let groups = joined.groups[0].divide(&ring()).unwrap();
        assert!(groups.len() == 3 && groups.iter().all(|group| group.spans_slices));
        check(
            &groups.into_iter().map(|group| Bundle { groups: vec![group] }).collect::<Vec<_>>(),
            &operations,
        );
    }
}
