//! Tests watches inside one hash tag, also across the change to hash tags.

use super::*;

const TAG: &str = "order/{ann}/";

impl World {
    /// Makes every shard unavailable except the one that owns this key.
    fn keep_only_shard_of(&self, key: &str) {
        let owner = self.fake.ring().shard_of(key.as_bytes());
        self.fake.0.down.replace((1..=SHARD_COUNT).filter(|shard| *shard != owner.0).collect());
    }
}

#[test]
fn watch_inside_a_tag_needs_no_other_shard() {
    run(async |world| {
        world.fake.turn_on_tags();
        world.keep_only_shard_of(TAG);
        let version = world.fake.put("order/{ann}/1");
        let initial = world.poll(watch_from(TAG, From::Initial(true))).await;
        assert_eq!((keys(&initial), initial.resolved_version), (vec!["order/{ann}/1"], version));
        let next = after(&watch(TAG), &initial.cursor);
        let reply = world.poll_during(next.clone(), || _ = world.fake.put("order/{ann}/2")).await;
        assert_eq!((keys(&reply), &reply.unavailable_shards), (vec!["order/{ann}/2"], &vec![]));
        for request in [next, watch_from(TAG, From::AfterVersion(version))] {
            assert_eq!(keys(&world.poll_on(1, request).await.unwrap()), ["order/{ann}/2"]);
        }
        assert_eq!(world.poll_on(0, watch("order/{ann")).await, Err(ErrorCode::Unavailable));
    });
}

#[test]
fn watches_of_many_tags_share_a_bounded_number_of_tails() {
    run(async |world| {
        world.fake.turn_on_tags();
        let prefixes: Vec<_> = (100..200).map(|user| format!("order/{{{user}}}/")).collect();
        let mut requests = Vec::new();
        for prefix in &prefixes {
            requests.push(world.start(watch(prefix)).await);
        }
        assert!(world.hubs[0].tails.borrow().iter().count() <= 4 * SHARD_COUNT as usize);
        prefixes.iter().for_each(|key| _ = world.fake.put(key));
        for (prefix, request) in prefixes.iter().zip(requests) {
            assert_eq!(keys(&world.poll(request).await), [prefix]);
        }
    });
}

#[test]
fn cursor_from_before_tags_reads_all_shards_until_it_has_caught_up() {
    run(async |world| {
        let mut request = v1::Watch { changes_max: 3, ..world.start(watch(TAG)).await };
        let names: Vec<_> = (10..20).map(|number| format!("{TAG}{number}")).collect();
        names[..8].iter().for_each(|key| _ = world.fake.put(key));
        world.fake.turn_on_tags();
        world.fake.put(&names[8]);
        let mut seen = Vec::new();
        while seen.len() < 9 {
            let reply = world.poll(request.clone()).await;
            assert!(!reply.changes.is_empty(), "changes are missing after {seen:?}");
            seen.extend(keys(&reply).into_iter().map(str::to_owned));
            request = after(&request, &reply.cursor);
        }
        assert_eq!(seen, names[..9]);
        let request = world.start(v1::Watch { wait_ms: 0, ..request }).await;
        world.keep_only_shard_of(TAG);
        world.fake.put(&names[9]);
        assert_eq!(keys(&world.poll(request).await), [&names[9]]);
    });
}

#[test]
fn version_from_before_tags_reads_all_shards() {
    run(async |world| {
        let version = world.fake.put("other");
        let names = ["1", "2", "3"].map(|number| format!("{TAG}{number}"));
        names.iter().for_each(|key| _ = world.fake.put(key));
        world.fake.turn_on_tags();
        let (cluster, request) =
            (ClusterInfo { tags_since_ms: 5, ..CLUSTER }, watch_from(TAG, From::AfterVersion(version)));
        let reply = world.hubs[0]
            .poll(&world.fake, cluster, request, RecordDelivery::Omit, &Default::default())
            .await
            .unwrap();
        assert_eq!(keys(&v1::WatchReply::decode(reply).unwrap()), names);
    });
}

#[test]
fn node_with_an_old_map_resumes_a_cursor_of_a_tag() {
    run(async |world| {
        let old_ring = world.fake.ring();
        world.fake.turn_on_tags();
        let request = world.start(watch(TAG)).await;
        world.fake.put("order/{ann}/1");
        world.fake.0.ring.replace(old_ring);
        assert_eq!(keys(&world.poll_on(1, request).await.unwrap()), ["order/{ann}/1"]);
    });
}

#[test]
fn cursor_of_one_tagged_key_from_before_tags_fails() {
    run(async |world| {
        let key = |key: &str| v1::Watch { end: successor(key.as_bytes()), ..watch(key) };
        let (tagged, plain) = (world.start(key("a{b}")).await, world.start(key("ab")).await);
        world.fake.turn_on_tags();
        world.fake.put("ab");
        assert_eq!(world.poll_on(0, tagged).await, Err(ErrorCode::HistoryGone));
        assert_eq!(keys(&world.poll(plain).await), ["ab"]);
    });
}
