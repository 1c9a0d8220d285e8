//! Watchers with a filter, under faults. Each keeps a view of the matching documents, from the changes that it receives
//! on random nodes. Writers put, patch and delete those documents, alone and in transactions, and let some expire.
//!
//! Every change is checked against the view. In the end, each view must equal the result of a query with that filter.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1::operation::Operation as Wire;
use krita_proto::v1::watch::From;
use krita_proto::v1::{self, ChangeKind};
use kritaclient::json::Increments;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{ErrorCode, Filter};

use super::watchers::{Watchers, is_transient};
use crate::scenario::client::{Client, put};
use crate::scenario::clocks::Clocks;
use crate::scenario::{Harness, LOAD, Phase, Running, World};
use crate::trace::{self, EventLog};
use crate::{Counts, RECOVERS_WITHIN};

const WRITERS: usize = 3;
const WATCHERS: usize = 2;
const DOCUMENTS: usize = 12;
const TIMEOUT_MS: u32 = 1_000;

/// The version and the value of each matching document.
type View = BTreeMap<Bytes, (u64, Bytes)>;

/// Runs one seed. `shown`: the nodes' logs go to standard error, filtered by `RUST_LOG`.
///
/// # Errors
/// The violations, as text.
pub fn run(seed: u64, shown: bool) -> Result<Counts, String> {
    let event_log = EventLog::default();
    trace::listen(&event_log, shown, || run_on(Harness::new(seed, event_log.clone())))
}

pub(crate) fn run_on(mut harness: Harness) -> Result<Counts, String> {
    if run_phases(&mut harness, &Rc::default()).is_continue() {
        harness.check_cluster();
    }
    harness.verdict()
}

fn run_phases(harness: &mut Harness, end: &Rc<End>) -> ControlFlow<()> {
    let (writing, watching) = (Running::default(), Running::default());
    harness.start();
    for _ in 0..WRITERS {
        harness.spawn(&writing, write);
    }
    for _ in 0..WATCHERS {
        harness.spawn(&watching, |client| Watcher::default().work(client, end.clone()));
    }
    harness.run_faults()?;
    harness.world.phase.set(Phase::Quiet);
    harness.await_end(&writing, "a call of a client does not end")?;
    harness.run.nemesis.settle(RECOVERS_WITHIN);
    harness.require("keys do not expire, or the query fails", End::read, end.clone())?;
    harness.await_end(&watching, "a filtered view does not reach the query's result")
}

fn filter() -> Filter {
    Filter::parse("level >= 2").expect("the filter is valid")
}

/// Only document 0 can be too large for the history to keep a copy.
fn document(number: usize) -> Bytes {
    format!("doc/{number:02}").into()
}

async fn write(mut client: Client) {
    while client.phase() < Phase::Quiet {
        let first = client.random().index(DOCUMENTS);
        let (one, other) = (plan_write(&client, first), plan_write(&client, (first + 5) % DOCUMENTS));
        let is_applied = match client.random().chance(0.3) {
            true => client.transact(vec![one, other]).await.is_ok(),
            false => client.apply(&document(first), one).await.is_ok(),
        };
        client.add("watched writes", is_applied.into());
        client.pause(0, 100).await;
    }
}

fn plan_write(client: &Client, number: usize) -> Wire {
    let key = document(number);
    match client.random().below(10) {
        0 | 1 => Wire::Delete(v1::OperationDelete { key, condition: None }),
        2..=4 => {
            let increments =
                Increments::parse(client.pick(&["level=1", "level=-1"])).expect("it is valid").to_wire();
            Wire::PatchExtended(v1::OperationPatchExtended { key, increments, ..Default::default() })
        }
        _ => {
            let filler = "x".repeat(client.pick(&[0, 0, 3_000, if number == 0 { 66_000 } else { 600 }]));
            let value = format!(r#"{{"level":{},"filler":"{filler}"}}"#, client.random().below(4));
            let ttl_ms = client.random().chance(0.2).then(|| client.random().between(1, 1_000));
            put(&key, value.into(), ttl_ms, None)
        }
    }
}

/// The state after the last change.
#[derive(Default)]
struct End {
    keys: Watchers,
    result: RefCell<Option<View>>,
}

impl End {
    /// Waits until no key has a deadline, and then runs the query.
    async fn read(self: Rc<Self>, mut client: Client) {
        self.keys.await_final_state(&mut client).await;
        let (mut result, mut cursor) = (View::new(), String::new());
        loop {
            let query = v1::Query {
                prefix: "doc/".into(),
                filter: Some(filter().to_wire()),
                cursor: cursor.clone(),
                ..Default::default()
            };
            let Ok(Response::Query(page)) = client.read(1, Request::Query(query.into())).await else {
                client.pause(10, 100).await;
                continue;
            };
            result.extend(page.items.into_iter().map(|item| (item.key, (item.version, item.value))));
            cursor = page.cursor;
            if cursor.is_empty() {
                return *self.result.borrow_mut() = Some(result);
            }
        }
    }
}

#[derive(Default)]
struct Watcher {
    view: View,
    /// `None` until the watch has started.
    cursor: Option<String>,
    resolved_version: u64,
}

impl Watcher {
    /// Follows the changes until the view equals the query's result. It may have to wait for the last expiries.
    async fn work(mut self, mut client: Client, end: Rc<End>) {
        client.pause(0, LOAD.as_millis() as u64 / 2).await;
        while end.keys.final_version().is_none_or(|version| self.resolved_version < version)
            || end.result.borrow().as_ref() != Some(&self.view)
        {
            self.poll(&mut client).await;
            client.pause(0, client.pick(&[0, 50, 500])).await;
        }
    }

    async fn poll(&mut self, client: &mut Client) {
        let (is_faulty, wait_ms) = (client.phase() == Phase::Faults, client.pick(&[0, 100, 1_000]));
        let request = Request::Watch(v1::Watch {
            start: "doc/".into(),
            end: "doc0".into(),
            from: Some(self.cursor.clone().map_or(From::Initial(true), From::Cursor)),
            wait_ms,
            changes_max: if is_faulty { client.pick(&[0, 0, 1, 3]) } else { 0 },
            timeout_ms: TIMEOUT_MS,
            filter: Some(filter().to_wire()),
            previous: true,
            ..Default::default()
        });
        let limit = Duration::from_millis((wait_ms + TIMEOUT_MS + 300).into());
        match client.worker.lane.send_to_any_node(&request, limit).await {
            Ok(Response::Watch(reply)) => self.consume(client, reply),
            Ok(other) => panic!("unexpected response to a watch: {other:?}"),
            Err(Attempt::Refused(error)) if !is_transient(client, error.code) => {
                if error.code != ErrorCode::HistoryGone || !may_lose_history(client) {
                    client.violation(format!("a filtered watch failed: {}", error.to_error()));
                    client.sleep(LOAD).await;
                }
                *self = Self::default();
            }
            Err(_) => client.pause(10, 100).await,
        }
    }

    fn consume(&mut self, client: &Client, mut reply: v1::WatchReply) {
        if !reply.changes.is_empty() && client.phase() == Phase::Faults && client.random().chance(0.3) {
            reply.changes.truncate(1 + client.random().index(reply.changes.len()));
            (reply.cursor, reply.resolved_version) =
                (reply.changes[reply.changes.len() - 1].cursor.clone(), 0);
        }
        for change in reply.changes {
            if let Err(problem) = self.check(client, &change) {
                client.violation(format!(
                    "the change of {:?} at version {} {problem}",
                    change.key, change.version
                ));
            }
            client.add("keys that left a filter", (change.kind() == ChangeKind::Leave).into());
            match change.kind() == ChangeKind::Put && !change.value_omitted {
                true => self.view.insert(change.key, (change.version, change.value)),
                false => self.view.remove(&change.key),
            };
        }
        (self.cursor, self.resolved_version) = (Some(reply.cursor), reply.resolved_version);
    }

    fn check(&self, client: &Client, change: &v1::Change) -> Result<(), &'static str> {
        let has_value = matches!(change.kind(), ChangeKind::Put | ChangeKind::Leave) && !change.value_omitted;
        if has_value && filter().matches(&change.value) != (change.kind() == ChangeKind::Put) {
            return Err("has the wrong kind");
        }
        let Some(previous) = &change.previous else {
            let may_be_unknown = change.key == document(0) || may_lose_history(client);
            return if may_be_unknown { Ok(()) } else { Err("lacks its previous value") };
        };
        if change.kind() != ChangeKind::Put && !filter().matches(&previous.value) {
            return Err("is delivered although neither value matches");
        }
        match self.view.get(&change.key) {
            Some((_, value)) if *value != previous.value => Err("has another previous value than the view"),
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether recordings may end early in this run, or stored values may be unreadable.
fn may_lose_history(client: &Client) -> bool {
    let World { clocks, has_bad_disk, history_retain_ms, .. } = *client.world;
    clocks == Clocks::MajorityWrong || has_bad_disk || history_retain_ms.is_some()
}
