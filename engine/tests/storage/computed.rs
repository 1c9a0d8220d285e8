//! Values that are computed when an entry is applied, and so are not in the log.

use bytes::Bytes;
use krita_engine::inspect::inspect_log;
use krita_engine::{Change, Deadline, Index, Store, value_checksum};

use crate::common::{SHARD, State, World, checkpoint, content, entry, write_entries};
use crate::inspect::image;

async fn apply_computed(store: &Store) {
    write_entries(store, SHARD, vec![entry(1, 1, &[])]).await;
    let (key, value) = (Bytes::from_static(b"counter"), Bytes::from_static(b"42"));
    store.apply(
        SHARD,
        Index(1),
        [Change::Computed { checksum: value_checksum(&key, &value), key, value, deadline: Deadline::NONE }],
    );
}

#[test]
fn checkpoint_upgrades_the_log_format_to_persist_a_computed_value() {
    let world = World::new(1);
    let store = world.with_shard();
    world.run(async move {
        apply_computed(&store).await;
        assert!(!store.inlines_values());
        checkpoint(&store).await;
        store.close().await;
    });
    let report = inspect_log(&image(&world), None, &mut |_| Ok(())).unwrap();
    assert!(!report.findings.has_corruption(), "{:?}", report.findings);
    let (store, _) = world.open();
    assert!(store.inlines_values());
    let expected = State::from([("counter".into(), (Index(1), "42".into()))]);
    assert_eq!(world.run(async move { content(&store, SHARD).await }), expected);
}

#[test]
fn an_inline_value_is_returned_only_if_it_matches_its_checksum() {
    let world = World::new(1);
    let store = world.with_shard();
    world.run(async move {
        apply_computed(&store).await;
        let mut slot = store.slot_now(SHARD, b"counter").unwrap();
        assert_eq!(slot.inline_value(b"counter"), Some(&b"42"[..]));
        slot.checksum ^= 1;
        assert_eq!(slot.inline_value(b"counter"), None);
    });
}
