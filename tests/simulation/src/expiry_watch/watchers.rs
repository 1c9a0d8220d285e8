//! Watchers that send each request to a random node. They drop replies, stop in the middle of a reply and resume from
//! a change's cursor, go back to older cursors, and sleep for seconds.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::watch::From;
use krita_tests::data::key_on;
use krita_tests::watch::{Event, Origin, Stream};
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::writers::{self, Writers};
use crate::money;
use crate::scenario::client::{Client, put};
use crate::scenario::clocks::Clocks;
use crate::scenario::{LOAD, Phase, World};

/// Which keys one watcher watches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Watches all keys, including those of the other workload. This watcher may start late, so that other watches are
    /// the ones that start recordings.
    Everything,
    /// Watches the prefix of the bank's keys.
    Bank,
    /// Runs one short watch after another, each on a prefix, a range or one key.
    Roaming,
}

pub(super) const ROLES: [Role; 4] = [Role::Everything, Role::Bank, Role::Roaming, Role::Roaming];

const TIMEOUT_MS: u32 = 1_000;

/// The streams that the watchers have received, and the final state that they must reach.
#[derive(Default)]
pub(super) struct Watchers {
    streams: RefCell<Vec<Stream>>,
    end: RefCell<Option<End>>,
}

/// The state after the last change.
struct End {
    state: Vec<v1::ScanItem>,
    /// An upper bound on the versions of all writes.
    version: u64,
}

/// One watch in progress.
struct Watch {
    stream: Stream,
    from: Option<From>,
    /// True if it is unknown whether the server recorded the watch's starting point.
    may_be_unrecorded: bool,
    pause_ms_max: u64,
}

impl Watchers {
    pub(super) async fn work(self: Rc<Self>, mut client: Client, role: Role, writers: Rc<Writers>) {
        if role == Role::Everything && client.random().chance(0.7) {
            client.pause(0, LOAD.as_millis() as u64).await;
        }
        loop {
            let mut watch = self.plan(&client, role, &writers);
            let until = client.now() + Duration::from_millis(client.random().between(300, 5_000));
            // A roaming watch that is still open when the faults end continues to the end of the run.
            while !(role == Role::Roaming && client.phase() == Phase::Faults && client.now() > until) {
                if watch.poll(&mut client).await.is_err() {
                    break;
                }
                if self.has_caught_up(&watch.stream) {
                    watch.stream.is_caught_up = true;
                    return self.streams.borrow_mut().push(watch.stream);
                }
            }
            self.streams.borrow_mut().push(watch.stream);
        }
    }

    /// Waits until no key has a deadline, and records the state that the watchers must reach.
    pub(super) async fn read_final_state(self: Rc<Self>, mut client: Client) {
        self.await_final_state(&mut client).await;
    }

    pub(super) async fn await_final_state(&self, client: &mut Client) {
        let (shard_count, mut version) = (client.world.shard_count, 0);
        for key in (1..=shard_count).map(|shard| key_on("end/", shard, shard_count, 0)) {
            version = loop {
                if let Ok(result) = client.apply(&key, put(&key, Bytes::new(), None, None)).await {
                    break version.max(result.version);
                }
            };
        }
        loop {
            match money::scan(&mut client.worker, shard_count, Default::default()).await {
                Ok((state, _)) if state.iter().all(|item| item.deadline.is_none()) => {
                    return *self.end.borrow_mut() = Some(End { state, version });
                }
                Ok(_) | Err(_) => client.sleep(Duration::from_millis(300)).await,
            }
        }
    }

    pub(super) fn streams(&self) -> Vec<Stream> {
        self.streams.borrow().clone()
    }

    /// An upper bound on the versions of all writes, once the final state is known.
    pub(super) fn final_version(&self) -> Option<u64> {
        self.end.borrow().as_ref().map(|end| end.version)
    }

    pub(super) fn final_state(&self) -> Option<Vec<v1::ScanItem>> {
        self.end.borrow().as_ref().map(|end| end.state.clone())
    }

    /// Whether the stream is past the last write, and contains an expiry for every key that it delivered with a
    /// deadline.
    fn has_caught_up(&self, stream: &Stream) -> bool {
        let Some(version) = self.end.borrow().as_ref().map(|end| end.version) else { return false };
        let is_swept =
            |change: &&v1::Change| change.kind() != v1::ChangeKind::Put || change.deadline.is_none();
        matches!(stream.events.last(), Some(Event::Resolved(resolved)) if *resolved >= version)
            && stream.replay().values().all(is_swept)
    }

    fn plan(&self, client: &Client, role: Role, writers: &Writers) -> Watch {
        let prefix = |name: &str| (Bytes::from(format!("{name}/")), Bytes::from(format!("{name}0")));
        let first = client.random().index(writers::ITEMS - 3);
        let (start, end) = match (role, client.random().below(3)) {
            (Role::Everything, _) => (Bytes::new(), Bytes::new()),
            (Role::Bank, _) => prefix("bank"),
            (Role::Roaming, 0) => {
                prefix(client.pick(&["bank", "item", "item/{sale}", "count", "ttl", "lock"]))
            }
            (Role::Roaming, 1) => (writers::item(first), writers::item(first + 3)),
            (Role::Roaming, _) => (writers::item(first), [&writers::item(first)[..], b"\0"].concat().into()),
        };
        let recent = writers.recent_version(client.random().index(60));
        let (origin, from, may_be_unrecorded) = match (client.random().below(8), recent) {
            (0 | 1, Some(version)) => {
                let is_recorded = self.streams.borrow().iter().any(|earlier| {
                    let is_early_enough = earlier
                        .covered_versions()
                        .is_some_and(|(after, through)| after <= version && after < through);
                    (&earlier.start, &earlier.end) == (&start, &end) && is_early_enough
                });
                (Origin::After(version), Some(From::AfterVersion(version)), !is_recorded)
            }
            (2, _) => (Origin::Now, Some(From::SinceMs(client.random().between(1, 3_000))), true),
            (3 | 4, _) => (Origin::Now, None, false),
            _ => (Origin::Initial, Some(From::Initial(true)), false),
        };
        let stream = Stream { start, end, origin, ..Stream::default() };
        Watch { stream, from, may_be_unrecorded, pause_ms_max: client.pick(&[0, 50, 200, 3_000]) }
    }
}

impl Watch {
    /// Sends one request. An error ends the watch.
    async fn poll(&mut self, client: &mut Client) -> Result<(), ErrorCode> {
        let is_faulty = client.phase() == Phase::Faults;
        let wait_ms = client.pick(&[0, 100, 500, 1_500]);
        let request = Request::Watch(v1::Watch {
            start: self.stream.start.clone(),
            end: self.stream.end.clone(),
            from: self.from.clone(),
            wait_ms,
            changes_max: if is_faulty { client.pick(&[0, 0, 0, 1, 2, 7]) } else { 0 },
            timeout_ms: TIMEOUT_MS,
            ..Default::default()
        });
        let limit = Duration::from_millis((wait_ms + TIMEOUT_MS + 300).into());
        match client.worker.lane.send_to_any_node(&request, limit).await {
            Ok(Response::Watch(_)) if is_faulty && client.random().chance(0.05) => {}
            Ok(Response::Watch(reply)) => self.consume(client, reply),
            Ok(other) => panic!("unexpected response to a watch: {other:?}"),
            Err(Attempt::Refused(error)) if !is_transient(client, error.code) => {
                if error.code == ErrorCode::HistoryGone && self.may_be_gone(client) {
                    client.count("watches whose history was gone");
                } else {
                    client.violation(format!(
                        "{} failed at {:?}: {}",
                        self.stream.name(),
                        self.from,
                        error.to_error()
                    ));
                    client.sleep(LOAD).await;
                }
                return Err(error.code);
            }
            Err(attempt) => {
                tracing::debug!(watch = self.stream.name(), ?attempt, "history");
                client.pause(10, 100).await;
            }
        }
        if is_faulty && client.random().chance(0.03) {
            self.rewind(client);
        }
        client.pause(0, if is_faulty { self.pause_ms_max } else { 100 }).await;
        Ok(())
    }

    /// Whether a `HistoryGone` error is legitimate for this watch. By default, retention and recordings last far longer
    /// than a run, unless log time jumps or a disk fills up.
    fn may_be_gone(&self, client: &Client) -> bool {
        let World { clocks, has_bad_disk, history_retain_ms, .. } = *client.world;
        self.may_be_unrecorded
            || clocks == Clocks::MajorityWrong
            || has_bad_disk
            || history_retain_ms.is_some()
    }

    fn consume(&mut self, client: &Client, reply: v1::WatchReply) {
        let v1::WatchReply { mut changes, mut cursor, mut resolved_version, unavailable_shards, .. } = reply;
        let versions: Vec<_> = changes.iter().map(|change| (&change.key, change.version)).collect();
        tracing::debug!(
            watch = self.stream.name(),
            ?versions,
            resolved_version,
            ?unavailable_shards,
            "history"
        );
        if !unavailable_shards.is_empty() {
            client.count("pauses for an unavailable shard");
        }
        if !changes.is_empty() && client.phase() == Phase::Faults && client.random().chance(0.3) {
            client.count("resumes from a change");
            changes.truncate(1 + client.random().index(changes.len()));
            (cursor, resolved_version) = (changes[changes.len() - 1].cursor.clone(), 0);
        }
        self.stream.events.extend(changes.into_iter().map(Event::Change));
        self.stream.events.extend((resolved_version != 0).then_some(Event::Resolved(resolved_version)));
        if self.stream.opened.is_none() && self.stream.covered_versions().is_some() {
            self.stream.opened = Some(client.now());
        }
        // A paused watch returns its starting point as a cursor before any shard has checked that point.
        self.may_be_unrecorded &=
            self.stream.covered_versions().is_none_or(|(after, through)| through <= after);
        self.from = Some(From::Cursor(cursor));
    }

    /// Forgets the latest events, like a client that restarts from a saved cursor.
    fn rewind(&mut self, client: &Client) {
        let position = self.stream.events.len().saturating_sub(client.random().index(40));
        if let Some(Event::Change(change)) = self.stream.events.get(position)
            && !change.initial
        {
            client.count("rewinds");
            self.from = Some(From::Cursor(change.cursor.clone()));
            self.stream.events.truncate(position + 1);
        }
    }
}

/// Whether a client retries the request after this error.
pub(super) fn is_transient(client: &Client, code: ErrorCode) -> bool {
    matches!(kritaclient::Error::new(code, ""), kritaclient::Error::Unavailable(_))
        || code == ErrorCode::Corruption && client.world.has_bad_disk
}
