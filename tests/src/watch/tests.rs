//! One correct history, and the ways to break it that the checker must notice.

use super::*;

struct History {
    writes: Vec<Write>,
    stream: Stream,
    state: Vec<v1::ScanItem>,
}

fn change(kind: ChangeKind, key: &'static str, value: &'static str, version: u64) -> v1::Change {
    let (key, value) = (key.into(), value.into());
    let (transaction, ends_transaction) = (version, true);
    v1::Change { kind: kind.into(), key, value, version, transaction, ends_transaction, ..Default::default() }
}

/// A transfer at version 10, a put at 20, and its deletion at 30.
fn history() -> History {
    let write = |effects: Vec<(&'static str, Effect)>, outcome| Write {
        sent: Duration::from_secs(1),
        effects: effects.into_iter().map(|(key, effect)| (key.into(), effect)).collect(),
        outcome,
    };
    let item = |key: &'static str, value: &'static str| v1::ScanItem {
        key: key.into(),
        value: value.into(),
        version: 10,
        ..Default::default()
    };
    let events = vec![
        Event::Resolved(5),
        Event::Change(v1::Change { ends_transaction: false, ..change(ChangeKind::Put, "a", "-3", 10) }),
        Event::Change(change(ChangeKind::Put, "b", "3", 10)),
        Event::Change(change(ChangeKind::Put, "c", "x", 20)),
        Event::Change(change(ChangeKind::Delete, "c", "", 30)),
        Event::Resolved(40),
    ];
    History {
        writes: vec![
            write(vec![("a", Effect::Put("-3".into())), ("b", Effect::Update)], Outcome::Committed),
            write(vec![("c", Effect::Put("x".into()))], Outcome::Applied(20)),
            write(vec![("c", Effect::Delete)], Outcome::Applied(30)),
        ],
        stream: Stream { opened: Some(Duration::ZERO), events, is_caught_up: true, ..Stream::default() },
        state: vec![item("a", "-3"), item("b", "3")],
    }
}

impl History {
    fn change(&mut self, position: usize) -> &mut v1::Change {
        match &mut self.stream.events[position] {
            Event::Change(change) => change,
            Event::Resolved(_) => panic!("event {position} is not a change"),
        }
    }

    fn check(self) -> Result<(), String> {
        check(&self.writes, std::slice::from_ref(&self.stream), &self.state)?;
        check_total(&self.stream, &["a".into(), "b".into()])
    }
}

#[track_caller]
fn assert_caught(expected: &str, corrupt: impl FnOnce(&mut History)) {
    let mut history = history();
    corrupt(&mut history);
    let problem = history.check().expect_err("the history is wrong");
    assert!(problem.contains(expected), "{problem}");
}

#[test]
fn a_correct_history_passes() {
    assert_eq!(history().check(), Ok(()));
}

#[test]
fn checker_detects_changes_missing_from_a_stream() {
    assert_caught("is missing in", |it| drop(it.stream.events.drain(3..5)));
    // The watch misses a write that began after the watch, because the write's version is below the watch's starting
    // version.
    assert_caught("sent at", |it| drop(it.stream.events.splice(..3, [Event::Resolved(15)])));
}

#[test]
fn repeated_and_reordered_events_are_caught() {
    assert_caught("does not raise", |it| it.stream.events.insert(4, it.stream.events[3].clone()));
    assert_caught("out of order", |it| it.stream.events[1..4].rotate_right(1));
    assert_caught("resolved version", |it| it.stream.events.insert(3, Event::Resolved(20)));
    assert_caught("outside the range", |it| it.stream.end = "c".into());
}

#[test]
fn checker_detects_transactions_that_are_not_delivered_intact() {
    assert_caught("has ended", |it| it.change(1).ends_transaction = true);
    assert_caught("interrupts", |it| it.change(2).ends_transaction = false);
    assert_caught("is open", |it| it.change(4).ends_transaction = false);
    assert_caught("the accounts are", |it| {
        (it.change(2).value, it.state[1].value) = ("4".into(), "4".into())
    });
}

#[test]
fn resolved_version_ends_an_initial_state_that_has_no_end_marker() {
    let put = change(ChangeKind::Put, "a", "1", 10);
    let initial = Event::Change(v1::Change { initial: true, transaction: 0, ends_transaction: false, ..put });
    let later = Event::Change(change(ChangeKind::Put, "b", "2", 20));
    let check = |events| order::check(&Stream { origin: Origin::Initial, events, ..Stream::default() });
    assert_eq!(check(vec![initial.clone(), Event::Resolved(15), later.clone()]), Ok(()));
    assert!(check(vec![initial, later]).is_err_and(|problem| problem.contains("interrupts")));
}

#[test]
fn checker_detects_changes_that_match_no_write() {
    assert_caught("no write", |it| drop(it.writes.remove(1)));
    assert_caught("no write", |it| (it.change(3).value, it.change(3).value_omitted) = (Bytes::new(), true));
    assert_caught("differs from its write", |it| it.change(3).version = 21);
    assert_caught("without a deadline", |it| it.change(4).kind = ChangeKind::Expire.into());
}

#[test]
fn checker_detects_a_stream_that_disagrees_with_the_final_state() {
    assert_caught("the key is absent", |it| drop(it.state.pop()));
    assert_caught("does not end with", |it| it.state[1].value = "4".into());
    assert_caught("does not end with", |it| {
        it.stream.origin = Origin::Initial;
        it.state.push(v1::ScanItem { key: "old".into(), version: 1, ..Default::default() });
    });
}

#[test]
fn checker_detects_watchers_that_disagree_about_a_change() {
    let (first, mut second) = (history(), history());
    second.change(3).transaction = 7;
    let problem =
        check(&first.writes, &[first.stream, second.stream], &first.state).expect_err("they differ");
    assert!(problem.contains("two watchers"), "{problem}");
}
