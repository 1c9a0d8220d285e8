//! Tests of the steps that turn on hash tags, and of transfers with tagged keys.

use krita_proto::placement::KeyPlacement;

use super::*;
use crate::command::parts::{PartHeader, Parts};
use crate::command::step::TransactionId;
use crate::command::tags::{TagAction, TagStep};

const ATTEMPT: u64 = 9;

impl Shard {
    /// Returns whether the step has taken effect.
    fn tag_step(&mut self, action: TagAction, attempt: u64) -> bool {
        let tag_step = TagStep { action, attempt, shard: ShardNumber(self.number), slice_count: SLICES };
        self.apply(&step(Vec::new(), Step::Tags(tag_step))) == Outcome::Finished
    }

    fn fence(&mut self) -> bool {
        self.tag_step(TagAction::Observe, ATTEMPT) && self.tag_step(TagAction::Fence, ATTEMPT)
    }

    fn accepts(&mut self, key: &Bytes) -> bool {
        matches!(self.write(put(key)), Outcome::Applied(_))
    }
}

/// A key that is in the first slice without hash tags, and in the second with them.
fn moved_key() -> Bytes {
    let slices =
        |key: &Bytes| [KeyPlacement::WholeKey, KeyPlacement::HashTag].map(|it| it.slice_of(key, SLICES));
    (0..).map(|number| Bytes::from(format!("k/{{{number}}}"))).find(|key| slices(key) == [1, 2]).unwrap()
}

#[test]
fn tagged_write_during_the_check_is_applied_and_prevents_the_fence() {
    let [mut shard, _] = plain_shards();
    assert!(shard.tag_step(TagAction::Observe, ATTEMPT) && shard.accepts(&moved_key()));
    assert!(!shard.tag_step(TagAction::Fence, ATTEMPT));
    assert!(shard.tag_step(TagAction::Lift, ATTEMPT));
    assert!(shard.machine.tag_check().is_none() && shard.machine.ownership().is_plain());
}

#[test]
fn transaction_that_has_prepared_a_tagged_key_prevents_the_fence() {
    let [mut shard, _] = plain_shards();
    let transaction =
        TransactionId { deadline_ms: NOW_MS + 5_000, coordinator: ShardNumber(2), ..Default::default() };
    let prepared = shard.apply(&step(vec![put(&moved_key())], Step::Prepare(transaction)));
    assert!(matches!(prepared, Outcome::Prepared { .. }) && !shard.fence());
}

#[test]
fn fence_rejects_only_tagged_keys_until_its_own_attempt_lifts_it() {
    let ([mut old_owner, mut new_owner], [plain]) = (plain_shards(), keys_in(slice(1)));
    assert!(old_owner.fence() && new_owner.fence());
    assert!(
        !old_owner.accepts(&moved_key()) && !new_owner.accepts(&moved_key()) && old_owner.accepts(&plain)
    );
    assert!(
        !old_owner.machine.ownership().owns_key(&moved_key()),
        "a read must not find the key absent here"
    );
    assert!(
        !old_owner.tag_step(TagAction::Observe, ATTEMPT - 1)
            && !old_owner.tag_step(TagAction::Lift, ATTEMPT - 1)
    );
    assert!(old_owner.tag_step(TagAction::Lift, ATTEMPT) && old_owner.accepts(&moved_key()));
}

#[test]
fn fence_rejects_only_the_part_of_a_batch_that_has_a_tagged_key() {
    let ([_, mut shard], [plain]) = (plain_shards(), keys_in(slice(2)));
    assert!(shard.fence());
    let keys = [moved_key(), plain];
    let part = |key: &Bytes| {
        let anchor = KeyPlacement::HashTag.position(key);
        PartHeader { operations: 1, anchor, request: RequestId::default(), fingerprint: None, patches: None }
    };
    let parts = Step::Parts(Parts(keys.iter().map(part).collect()));
    let outcome = shard.apply(&step(keys.iter().map(put).collect(), parts));
    let Outcome::Parts(outcomes) = outcome else { panic!("{outcome:?}") };
    assert!(matches!(outcomes[..], [Outcome::NotOwner, Outcome::Applied(_)]), "{outcomes:?}");
}

#[test]
fn enabled_shards_accept_a_tagged_key_only_at_its_tag() {
    let mut shards = plain_shards();
    for shard in &mut shards {
        assert!(shard.fence() && shard.tag_step(TagAction::Enable, 0));
        assert!(
            !shard.tag_step(TagAction::Lift, ATTEMPT) && !shard.tag_step(TagAction::Observe, ATTEMPT + 1)
        );
    }
    assert_eq!(shards.each_mut().map(|shard| shard.accepts(&moved_key())), [false, true]);
    let anchors = [KeyPlacement::WholeKey, KeyPlacement::HashTag].map(|it| it.position(&moved_key()));
    assert_eq!(
        anchors.map(|anchor| shards[0].machine.is_anchor_uncertain(&moved_key(), anchor)),
        [true, false]
    );
}

#[test]
fn shard_that_has_lost_its_fence_purges_misplaced_keys() {
    let [mut shard, _] = plain_shards();
    assert!(shard.accepts(&moved_key()) && shard.tag_step(TagAction::Enable, 0));
    shard.purge();
    assert!(shard.engine.keys.is_empty());
}

#[test]
fn transfer_journals_and_moves_a_key_by_its_tag() {
    let [mut target, mut source] = plain_shards()
        .map(|shard| Shard { machine: Machine::new().with_placement(KeyPlacement::HashTag), ..shard });
    begin(1, slice(2), &mut source, &mut target);
    assert!(source.accepts(&moved_key()));
    complete(1, slice(2), &mut source, &mut target);
    assert!(target.engine.keys.contains_key(&moved_key()) && !source.accepts(&moved_key()));
}
