//! Watches with a filter or with previous values.

use krita_proto::v1::ChangeKind;

use super::*;

const OPEN: &str = r#"{"open":true}"#;
const CLOSED: &str = r#"{"open":false}"#;

fn filtered(request: v1::Watch) -> v1::Watch {
    v1::Watch { filter: Some(krita_json::Filter::parse("open = true").unwrap().to_wire()), ..request }
}

/// Writes a key, or deletes it if the value is empty.
fn set(world: &World, key: &'static str, value: &'static str) -> u64 {
    world.fake.commit(&[(key.into(), (!value.is_empty()).then(|| value.into()))].into())
}

/// Polls both nodes in turn until the watch has resolved `version`.
async fn changes_through(world: &World, mut request: v1::Watch, version: u64) -> Vec<v1::Change> {
    let (mut changes, mut node) = (Vec::new(), 0);
    loop {
        let reply = world.poll_on(node, v1::Watch { wait_ms: 0, ..request.clone() }).await.unwrap();
        assert_eq!(reply.selected, request.filter.is_some() || request.previous);
        changes.extend(reply.changes);
        if reply.resolved_version >= version {
            return changes;
        }
        (request, node) = (after(&request, &reply.cursor), 1 - node);
    }
}

fn kinds(changes: &[v1::Change]) -> Vec<(&str, ChangeKind)> {
    changes.iter().map(|change| (str::from_utf8(&change.key).unwrap(), change.kind())).collect()
}

#[test]
fn filter_applies_to_the_initial_state_and_reports_keys_that_leave() {
    run(async |world| {
        set(&world, "a1", OPEN);
        set(&world, "a2", CLOSED);
        let request = filtered(watch_from("a", From::Initial(true)));
        let initial = world.poll(request.clone()).await;
        assert_eq!(kinds(&initial.changes), [("a1", ChangeKind::Put)]);
        let writes = [("a2", CLOSED), ("a1", CLOSED), ("a1", ""), ("a2", OPEN), ("a2", ""), ("a3", "text")];
        let versions = writes.map(|(key, value)| set(&world, key, value));
        let changes = changes_through(&world, after(&request, &initial.cursor), versions[5]).await;
        assert_eq!(
            kinds(&changes),
            [("a1", ChangeKind::Leave), ("a2", ChangeKind::Put), ("a2", ChangeKind::Delete)]
        );
    });
}

#[test]
fn last_match_ends_the_initial_state_even_if_other_keys_follow() {
    run(async |world| {
        let values = [OPEN, OPEN, CLOSED, CLOSED, CLOSED, OPEN, CLOSED, CLOSED, CLOSED];
        let keys = (0..values.len()).map(|number| Bytes::from(format!("a{number}")));
        let version = world.fake.commit(&keys.zip(values.map(|value| Some(Bytes::from(value)))).collect());
        for changes_max in 1..=4 {
            let request = v1::Watch { changes_max, ..filtered(watch_from("a", From::Initial(true))) };
            let changes = changes_through(&world, request, version).await;
            assert_eq!(kinds(&changes), ["a0", "a1", "a5"].map(|key| (key, ChangeKind::Put)));
            let marks: Vec<bool> = changes.iter().map(|change| change.ends_transaction).collect();
            assert_eq!(marks, [false, false, true], "with pages of {changes_max}");
        }
    });
}

#[test]
fn change_from_before_previous_values_were_recorded_is_delivered() {
    run(async |world| {
        let first = set(&world, "a1", OPEN);
        let last = set(&world, "a1", CLOSED);
        let request = v1::Watch { previous: true, ..filtered(watch_from("a", From::AfterVersion(first))) };
        let changes = changes_through(&world, request, last).await;
        assert_eq!((kinds(&changes), &changes[0].previous), (vec![("a1", ChangeKind::Leave)], &None));
    });
}

#[test]
fn only_a_watcher_that_asks_gets_previous_values() {
    run(async |world| {
        set(&world, "a1", OPEN);
        let asking = world.start(v1::Watch { previous: true, ..watch("a") }).await;
        let plain = world.start(watch("a")).await;
        let version = set(&world, "a1", CLOSED);
        let previous = Some(v1::PreviousValue { existed: true, value: OPEN.into() });
        for (request, expected) in [(&asking, &previous), (&plain, &None), (&asking, &previous)] {
            assert_eq!(&changes_through(&world, request.clone(), version).await[0].previous, expected);
        }
    });
}

#[test]
fn transaction_ends_at_its_last_match_even_if_many_other_changes_follow() {
    run(async |world| {
        let request = world.start(filtered(watch("a"))).await;
        let value = |number| Some(Bytes::from(if number == 0 { OPEN } else { CLOSED }));
        let writes = (0..1_100).map(|number| (Bytes::from(format!("a{number:04}")), value(number)));
        let version = world.fake.commit(&writes.collect());
        let reply = world.poll(request.clone()).await;
        assert!(matches!(&reply.changes[..], [only] if only.ends_transaction), "{reply:?}");
        let idle = world.poll(v1::Watch { wait_ms: 100, ..after(&request, &reply.cursor) }).await;
        assert!(
            idle.changes.is_empty() && idle.resolved_version >= version,
            "the cursor advances without matches"
        );
    });
}
