//! What reads and writes see of keys with a TTL.

use super::*;

#[test]
fn get_of_an_unexpired_key_reports_its_deadline_without_a_log_entry() {
    run(async |shard| {
        let sent_ms = shard.now_ms();
        shard.write(put_for("a", 1_000)).await;
        shard.pass(500).await;
        let (applied, now_ms) = (shard.applied(), shard.now_ms());
        let expected =
            v1::Deadline { at_ms: sent_ms + 1_000, remaining_ms: sent_ms + 1_000 - now_ms, lease: false };
        assert_eq!((shard.get("a").await.deadline, shard.applied()), (Some(expected), applied));
    });
}

#[test]
fn expired_key_does_not_reappear_when_the_clock_steps_back() {
    run(async |shard| {
        let before_ms = shard.now_ms();
        shard.write(put_for("a", 1_000)).await;
        shard.pass(1_000).await;
        assert!(!shard.get("a").await.found);
        let logged_ms = shard.replica(|replica| replica.machine().log_time_ms());
        assert!(logged_ms >= before_ms + 1_000, "any successor has a log time past the deadline");
        shard.set_clock(before_ms);
        assert!(!shard.get("a").await.found);
    });
}

#[test]
fn reads_of_expired_keys_share_one_log_entry() {
    run(async |shard| {
        shard.write_all(vec![put_for("a", 100), put_for("b", 100)]).await.unwrap();
        shard.pass(200).await;
        let applied = shard.applied();
        for get in ["a", "b", "a"].map(|key| shard.send_get(key)) {
            assert!(!get.result::<v1::GetReply>().await.unwrap().found);
        }
        assert!(!shard.get("b").await.found);
        assert_eq!(shard.applied(), applied + 1);
    });
}

#[test]
fn writes_treat_an_expired_key_as_absent() {
    run(async |shard| {
        let keys = ["create", "replace", "delete", "touch", "add", "keep", "get"];
        let version = shard.write_all(keys.map(|key| put_for(key, 100)).into()).await.unwrap()[0].version;
        shard.checkpoint().await;
        shard.pass(100).await;
        assert_eq!(shard.fail_condition(at_version(version, put("replace"))).await, 0);
        let operations = vec![
            at_version(0, put("create")),
            operation("delete", Action::Delete),
            operation("touch", Action::Touch { ttl_ms: None }),
            operation("get", Action::Get),
            put_with("keep", Expiry::Keep),
            add("add", 100),
        ];
        let results = shard.write_all(operations).await.unwrap();
        assert!(results.iter().all(|result| !result.existed));
        assert_eq!((&results[5].value[..], shard.deadline("keep").await), (&b"1"[..], None));
    });
}

#[test]
fn expired_counter_in_a_batch_does_not_affect_an_add_to_another_key() {
    run(async |shard| {
        shard.write_all(vec![add("expired", 100), add("live", 60_000)]).await.unwrap();
        shard.write(add("live", 60_000)).await;
        shard.pass(200).await;
        let results = shard.write_all(vec![add("expired", 100), add("live", 60_000)]).await.unwrap();
        assert_eq!((&results[0].value[..], &results[1].value[..]), (&b"1"[..], &b"3"[..]));
    });
}

#[test]
fn only_a_plain_put_and_persist_remove_the_deadline() {
    run(async |shard| {
        shard.write(add("a", 60_000)).await;
        let first = shard.deadline("a").await;
        assert!(first.is_some());
        shard.pass(10).await;
        for keeps in [add("a", 5), put_with("a", Expiry::Keep)] {
            shard.write(keeps).await;
            assert_eq!(shard.deadline("a").await, first);
        }
        for removes in [put("a"), operation("a", Action::Touch { ttl_ms: None })] {
            shard.write(put_for("a", 60_000)).await;
            shard.write(removes).await;
            assert_eq!(shard.deadline("a").await, None);
        }
    });
}

#[test]
fn touch_of_keys_on_disk_keeps_values_and_changes_versions() {
    run(async |shard| {
        shard.fill(5_000, Expiry::After { ttl_ms: 60_000 }).await;
        shard.checkpoint().await;
        let before = shard.get("k00007").await;
        let touch = |number| operation(format!("k{number:05}"), Action::Touch { ttl_ms: Some(HOUR_MS) });
        assert!(
            shard
                .write_all((0..5_000).map(touch).collect())
                .await
                .unwrap()
                .iter()
                .all(|result| result.existed)
        );
        let after = shard.get("k00007").await;
        assert!(after.value == before.value && after.version > before.version);
        assert!(after.deadline.unwrap().remaining_ms > 60_000);
        assert_eq!(shard.queued(Queue::Ttls).await, 5_000, "each has replaced its item");
    });
}

#[test]
fn duplicate_put_keeps_the_deadline_and_must_have_the_same_ttl() {
    run(async |shard| {
        let register_until_ms = shard.now_ms() + 10_000;
        let id = v1::RequestId {
            session: 7,
            sequence: 1,
            lowest_unacknowledged: 1,
            register_until_ms,
            ..Default::default()
        };
        let send = |ttl_ms| shard.send_write(id, vec![put_for("a", ttl_ms)]).result::<v1::BatchReply>();
        let (first, deadline) = (send(1_000).await.unwrap(), shard.deadline("a").await);
        shard.pass(500).await;
        assert_eq!((send(1_000).await.unwrap(), shard.deadline("a").await), (first, deadline));
        assert_eq!(ErrorCode::from_number(send(2_000).await.unwrap_err().code), ErrorCode::InvalidArgument);
    });
}

/// The page that pins a snapshot's view.
fn snapshot_page(items_max: u32) -> v1::Scan {
    v1::Scan { scan_id: 9, of_moment: true, keep: true, items_max, ..v1::Scan::default() }
}

#[test]
fn later_page_omits_a_key_that_expired_before_the_scan() {
    run(async |shard| {
        shard.write_all(vec![put("a"), put_for("b", 100), put_for("c", 1_000)]).await.unwrap();
        shard.pass(200).await;
        let first = snapshot_page(1);
        let applied_index = shard.scan(first.clone()).await.applied_index;
        shard.pass(1_000).await;
        let page = shard.scan(v1::Scan { start: "a\0".into(), applied_index, ..first }).await;
        assert_eq!((keys_of(&page), page.held), (vec!["c"], true), "the view keeps its time");
    });
}

#[test]
fn empty_pages_make_progress_through_expired_keys() {
    run(async |shard| {
        shard.fill(25_000, Expiry::At { at_ms: 1 }).await;
        shard.write(put("z")).await;
        let applied_index = shard.scan(snapshot_page(500)).await.applied_index;
        let next = v1::Scan { applied_index, ..snapshot_page(500) };
        let page = shard.scan(next.clone()).await;
        assert!(page.items.is_empty() && page.more, "the work of one page is bounded");
        let page = shard.scan(next).await;
        assert_eq!((keys_of(&page), page.more), (vec!["z"], false));
        assert_eq!(
            keys_of(&shard.scan(v1::Scan::default()).await),
            ["z"],
            "without a view, a page must not be empty"
        );
    });
}

#[test]
fn scans_that_share_a_view_each_make_progress() {
    run(async |shard| {
        shard.fill(41_500, Expiry::At { at_ms: 1 }).await;
        shard.write(put("k20999x")).await;
        let first = snapshot_page(500);
        let again = v1::Scan { applied_index: shard.scan(first.clone()).await.applied_index, ..first };
        assert!(shard.scan(again.clone()).await.items.is_empty());
        let other = shard.scan(v1::Scan { start: "k21000".into(), ..again.clone() }).await;
        assert!(other.items.is_empty() && other.more);
        assert_eq!(keys_of(&shard.scan(again).await), ["k20999x"]);
    });
}

#[test]
fn invalid_expiries_are_rejected() {
    use v1::expiry::Expiry as Wire;
    use v1::operation::Operation as Kind;
    let key = Bytes::from("a");
    let put = |expiry| {
        let expiry = Some(v1::Expiry { expiry });
        Kind::PutExpiring(v1::OperationPutExpiring { key: key.clone(), expiry, ..Default::default() })
    };
    let touch = |ttl_ms, persist| {
        Kind::Touch(v1::OperationTouch { key: key.clone(), ttl_ms, persist, condition: None })
    };
    let renew = |ttl_ms| Kind::Renew(v1::OperationRenew { key: key.clone(), version: 1, ttl_ms });
    let operations = |kind| vec![v1::Operation { operation: Some(kind) }];
    let batch =
        |kind| decode(&v1::Batch { shard: SHARD.0, operations: operations(kind), ..Default::default() });
    let invalid_puts =
        [Wire::TtlMs(0), Wire::TtlMs(u64::MAX), Wire::AtMs(0), Wire::AtMs(u64::MAX), Wire::KeepTtl(false)];
    let add = Kind::Add(v1::OperationAdd { key: key.clone(), ttl_ms: Some(0), ..Default::default() });
    let others = [put(None), touch(None, false), touch(Some(1), true), touch(Some(0), false), renew(99), add];
    for kind in invalid_puts.map(Some).map(put).into_iter().chain(others) {
        assert_eq!(batch(kind.clone()).unwrap_err().code, ErrorCode::InvalidArgument, "{kind:?}");
    }
    assert!(batch(renew(100)).is_ok());
    assert!(
        decode(&v1::Transact { shard: SHARD.0, operations: operations(renew(100)), ..Default::default() })
            .is_err()
    );
}
