//! Request ids, which make a retried write apply at most once (Ongaro, "Consensus: Bridging Theory and Practice",
//! §6.3).
//!
//! A client has one session per slice: a random id and an increasing sequence number. The shard records the outcome of
//! every sequence number from the lowest unacknowledged one. The first write registers the session, but only until a
//! log time that is fixed when the session is opened. So a retry that arrives after the shard has expired the session
//! cannot register it again and apply twice.
//!
//! A write that is a long poll stays unacknowledged for its whole wait, which would fill the window of the writes after
//! it. Such writes get further sessions of their own.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::v1;

use crate::protocol::Timestamp;

/// The maximum distance between a session's lowest unacknowledged and newest sequence numbers. It bounds what a shard
/// must record.
pub const WINDOW: u64 = 256;

/// How long a new session may take to be registered, in milliseconds of log time. It bounds how long the first write
/// may wait for a leader. Shards allow 30 s, which leaves a margin for clock skew.
pub const REGISTRATION_MS: u64 = 20_000;

/// The idle time after which a session is replaced, in milliseconds of log time. Shards expire a session after ten
/// minutes.
const IDLE_MS: u64 = 540_000;

/// The minimum age at which a session that is blocked by slow writes is replaced. It limits the number of abandoned
/// sessions that the shard retains.
const BLOCKED_AGE_MS_MIN: u64 = 1_000;

/// An unregistered session takes no new writes this close to its registration deadline, because they would arrive too
/// late.
const REGISTRATION_MARGIN_MS: u64 = 10_000;

/// The maximum number of long-poll sessions per slice.
const POLL_SESSIONS_MAX: u8 = 64;

/// An estimate of the cluster's log time: the last reported value plus the local time elapsed since.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogClock {
    reported_ms: u64,
    at: Timestamp,
}

impl LogClock {
    /// Records a log time reported by a server. The estimate never decreases: the nodes' times differ slightly, and the
    /// highest is the safe one to use.
    pub fn learn(&mut self, log_time_ms: u64, now: Timestamp) {
        if log_time_ms > self.estimate(now) {
            *self = Self { reported_ms: log_time_ms, at: now };
        }
    }

    /// Returns the estimated log time, or 0 if no server has reported one.
    pub fn estimate(&self, now: Timestamp) -> u64 {
        if self.reported_ms == 0 { 0 } else { self.reported_ms.saturating_add(now.since(self.at)) }
    }
}

/// The keys whose writes share a session: a slice, or one shard's part of a divided slice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionScope {
    /// The slice.
    pub slice: u32,
    /// The distance from the first ring position of the slice to the first position of the part.
    pub offset: u64,
}

impl SessionScope {
    /// Returns the scope of a slice that is not divided.
    pub fn of_slice(slice: u32) -> Self {
        Self { slice, offset: 0 }
    }
}

/// One write's sequence number in a session. It is not `Clone`, because it must be ended exactly once.
#[derive(PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The slice.
    pub shard: u32,
    scope: SessionScope,
    /// Selects one of the scope's sessions: 1 to `POLL_SESSIONS_MAX` for long polls, the others for ordinary writes.
    lane: u8,
    session: u64,
    sequence: u64,
    /// The session's lowest unacknowledged sequence number when the write began. It remains a valid lower bound.
    lowest_unacknowledged: u64,
    register_until_ms: u64,
}

#[derive(Debug)]
struct Session {
    id: u64,
    /// A write in this session has succeeded, so the shard has registered it.
    is_registered: bool,
    register_until_ms: u64,
    /// The log time when the session's last write began.
    used_ms: u64,
    next_sequence: u64,
    /// The sequence numbers of the writes in progress. Each is below `next_sequence`, and `next_sequence - first <=
    /// WINDOW`.
    outstanding: BTreeSet<u64>,
}

impl Session {
    fn lowest_unacknowledged(&self) -> u64 {
        self.outstanding.first().copied().unwrap_or(self.next_sequence)
    }

    /// Whether a few slow writes block the session: the window is full, although at least half of its writes have
    /// ended.
    fn is_blocked(&self, log_time_ms: u64) -> bool {
        let is_full = self.next_sequence - self.lowest_unacknowledged() >= WINDOW;
        let is_due = log_time_ms + REGISTRATION_MS >= self.register_until_ms + BLOCKED_AGE_MS_MIN;
        is_full && is_due && self.outstanding.len() as u64 <= WINDOW / 2
    }
}

/// The sessions of one client.
#[derive(Debug, Default)]
pub struct Sessions {
    clock: LogClock,
    /// The latest report, even if it is not the highest.
    latest: LogClock,
    /// A separate log time estimate for each slice whose shard has rejected a session. That shard's time may differ
    /// greatly from `clock`.
    shard_clocks: BTreeMap<u32, LogClock>,
    /// The current sessions, by scope and lane.
    by_scope: BTreeMap<(SessionScope, u8), Session>,
}

impl Sessions {
    /// Records a log time reported by a server.
    pub fn learn_log_time(&mut self, log_time_ms: u64, now: Timestamp) {
        self.clock.learn(log_time_ms, now);
        self.latest = LogClock { reported_ms: log_time_ms, at: now };
    }

    /// The log time by the latest report, or 0 if there is none. It is for deadlines, which a clock that was once ahead
    /// must not extend forever.
    pub fn log_time_ms(&self, now: Timestamp) -> u64 {
        self.latest.estimate(now)
    }

    /// Allocates a sequence number for a write to a slice. Returns `None` if the window is full; try again after a
    /// write has ended. `random` must be 64 unpredictable bits, and becomes the id if a session is opened.
    pub fn begin(&mut self, slice: u32, now: Timestamp, random: u64) -> Option<Ticket> {
        self.begin_write(SessionScope::of_slice(slice), 0, now, random)
    }

    /// Like [`Sessions::begin`], for any scope. The write is a long poll unless `wait_ms` is 0.
    pub fn begin_write(
        &mut self,
        scope: SessionScope,
        wait_ms: u32,
        now: Timestamp,
        random: u64,
    ) -> Option<Ticket> {
        let mut lanes = if wait_ms == 0 { 0..=0 } else { 1..=POLL_SESSIONS_MAX };
        lanes.find_map(|lane| self.begin_in(scope, lane, now, random))
    }

    /// Allocates a sequence number for an ordinary write, in the first of `sessions` sessions whose window has space.
    #[cfg(feature = "tokio")]
    pub(crate) fn begin_in_any(
        &mut self,
        scope: SessionScope,
        sessions: u8,
        now: Timestamp,
        random: u64,
    ) -> Option<Ticket> {
        let mut lanes = std::iter::once(0).chain(POLL_SESSIONS_MAX + 1..POLL_SESSIONS_MAX + sessions);
        lanes.find_map(|lane| self.begin_in(scope, lane, now, random))
    }

    fn begin_in(&mut self, scope: SessionScope, lane: u8, now: Timestamp, random: u64) -> Option<Ticket> {
        let clock = self.shard_clocks.get(&scope.slice).unwrap_or(&self.clock);
        let log_time_ms = clock.estimate(now);
        let is_usable = self.by_scope.get(&(scope, lane)).is_some_and(|session| {
            let is_fresh = log_time_ms + REGISTRATION_MARGIN_MS < session.register_until_ms;
            let is_known = is_fresh || (session.is_registered && log_time_ms < session.used_ms + IDLE_MS);
            is_known && !session.is_blocked(log_time_ms)
        });
        if !is_usable {
            let session = Session {
                // 0 means "no session" on the wire.
                id: random.max(1),
                is_registered: false,
                register_until_ms: log_time_ms + REGISTRATION_MS,
                used_ms: log_time_ms,
                next_sequence: 1,
                outstanding: BTreeSet::new(),
            };
            if scope.offset != 0 {
                // Splits and merges change the parts of divided slices, so drop the idle sessions of such parts.
                self.by_scope
                    .retain(|(other, _), old| other.offset == 0 || log_time_ms < old.used_ms + IDLE_MS);
            }
            self.by_scope.insert((scope, lane), session);
        }
        let session = self.by_scope.get_mut(&(scope, lane))?;
        let lowest_unacknowledged = session.lowest_unacknowledged();
        if session.next_sequence - lowest_unacknowledged >= WINDOW {
            return None;
        }
        let sequence = session.next_sequence;
        session.next_sequence += 1;
        session.used_ms = log_time_ms;
        session.outstanding.insert(sequence);
        let register_until_ms = session.register_until_ms;
        Some(Ticket {
            shard: scope.slice,
            scope,
            lane,
            session: session.id,
            sequence,
            lowest_unacknowledged,
            register_until_ms,
        })
    }

    /// Returns the request id for an attempt. The session and sequence number are the same for every attempt. A later
    /// attempt may acknowledge more sequence numbers, or no longer request registration.
    pub fn request_id(&self, ticket: &Ticket) -> v1::RequestId {
        let current = self.current(ticket);
        v1::RequestId {
            coordinate_by_key: false,
            separable: false,
            session: ticket.session,
            sequence: ticket.sequence,
            lowest_unacknowledged: current
                .map_or(ticket.lowest_unacknowledged, Session::lowest_unacknowledged),
            register_until_ms: match current {
                Some(session) if session.is_registered => 0,
                Some(_) | None => ticket.register_until_ms,
            },
        }
    }

    /// Records that a write was applied, which means that the session is registered.
    pub fn succeeded(&mut self, ticket: &Ticket) {
        if let Some(session) = self.current_mut(ticket) {
            session.is_registered = true;
        }
    }

    /// Records that the shard rejected the session and reported its log time. Later writes use a new session based on
    /// that time, even if it is earlier than the client's estimate.
    pub fn refused(&mut self, ticket: &Ticket, log_time_ms: u64, now: Timestamp) {
        self.shard_clocks.insert(ticket.shard, LogClock { reported_ms: log_time_ms, at: now });
        if self.current(ticket).is_some() {
            self.by_scope.remove(&(ticket.scope, ticket.lane));
        }
    }

    /// Records that a write's outcome is unknown. Later writes use a new session, so that the shard retains its record
    /// of this write.
    pub fn leave(&mut self, ticket: &Ticket) {
        if self.current(ticket).is_some() {
            self.by_scope.remove(&(ticket.scope, ticket.lane));
        }
    }

    /// Releases the sequence number of a write that will not be sent again.
    pub fn end(&mut self, ticket: &Ticket) {
        if let Some(session) = self.current_mut(ticket) {
            session.outstanding.remove(&ticket.sequence);
        }
    }

    fn current(&self, ticket: &Ticket) -> Option<&Session> {
        self.by_scope.get(&(ticket.scope, ticket.lane)).filter(|session| session.id == ticket.session)
    }

    fn current_mut(&mut self, ticket: &Ticket) -> Option<&mut Session> {
        self.by_scope.get_mut(&(ticket.scope, ticket.lane)).filter(|session| session.id == ticket.session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.learn_log_time(1_000_000, Timestamp(0));
        sessions
    }

    #[test]
    fn session_requests_registration_until_a_write_succeeds() {
        let mut sessions = sessions();
        let first = sessions.begin(1, Timestamp(500), 77).unwrap();
        let second = sessions.begin(1, Timestamp(600), 78).unwrap();
        let id = sessions.request_id(&first);
        assert_eq!((id.session, id.sequence, id.lowest_unacknowledged), (77, 1, 1));
        assert_eq!(id.register_until_ms, 1_000_500 + REGISTRATION_MS);
        assert_eq!(
            sessions.request_id(&second).register_until_ms,
            1_000_500 + REGISTRATION_MS,
            "the deadline is fixed when the session opens"
        );
        sessions.succeeded(&first);
        sessions.end(&first);
        let id = sessions.request_id(&second);
        assert_eq!((id.sequence, id.lowest_unacknowledged, id.register_until_ms), (2, 2, 0));
        let elsewhere = sessions.begin(2, Timestamp(600), 79).unwrap();
        assert_eq!(sessions.request_id(&elsewhere).session, 79, "one session per shard");
    }

    #[test]
    fn unregistered_session_is_replaced_without_changing_request_ids() {
        let mut sessions = sessions();
        let old = sessions.begin(1, Timestamp(0), 77).unwrap();
        let before = sessions.request_id(&old);
        let new = sessions.begin(1, Timestamp(REGISTRATION_MS), 78).unwrap();
        assert_eq!(sessions.request_id(&new).session, 78);
        assert_eq!(sessions.request_id(&old), before);
        sessions.succeeded(&old);
        sessions.end(&old);
        let id = sessions.request_id(&new);
        assert_eq!((id.session, id.sequence, id.register_until_ms), (78, 1, 1_000_000 + 2 * REGISTRATION_MS));
    }

    #[test]
    fn idle_session_is_replaced() {
        let mut sessions = sessions();
        let mut now = 0;
        let mut begin = |idle_ms: u64, random| {
            now += idle_ms;
            let ticket = sessions.begin(1, Timestamp(now), random).unwrap();
            sessions.succeeded(&ticket);
            sessions.end(&ticket);
            ticket.session
        };
        assert_eq!((begin(0, 77), begin(IDLE_MS - 1, 78), begin(IDLE_MS - 1, 79)), (77, 77, 77));
        assert_eq!((begin(IDLE_MS, 80), begin(1, 81)), (80, 80));
    }

    #[test]
    fn window_bounds_the_span_of_sequence_numbers() {
        let mut sessions = sessions();
        let slow = sessions.begin(1, Timestamp(0), 77).unwrap();
        sessions.succeeded(&slow);
        for _ in 1..WINDOW {
            let quick = sessions.begin(1, Timestamp(0), 78).unwrap();
            sessions.end(&quick);
        }
        assert_eq!(sessions.begin(1, Timestamp(BLOCKED_AGE_MS_MIN - 1), 78), None);
        let now = Timestamp(BLOCKED_AGE_MS_MIN);
        let next = sessions.begin(1, now, 78).unwrap();
        assert_eq!((next.session, next.sequence), (78, 1), "one slow write does not block the others");
        let _others: Vec<Ticket> = (1..WINDOW).map(|_| sessions.begin(1, now, 79).unwrap()).collect();
        assert_eq!(sessions.begin(1, now, 79), None);
        assert!(sessions.begin(2, now, 79).is_some(), "other shards have windows of their own");
        sessions.end(&next);
        sessions.end(&slow);
        let next = sessions.begin(1, now, 79).unwrap();
        let id = sessions.request_id(&next);
        assert_eq!((id.session, id.sequence, id.lowest_unacknowledged), (78, WINDOW + 1, 2));
    }

    #[test]
    fn long_polls_do_not_fill_the_window_of_other_writes() {
        let mut sessions = sessions();
        let polls: Vec<_> = (0..3 * WINDOW)
            .map(|n| sessions.begin_write(SessionScope::of_slice(1), 9, Timestamp(0), 100 + n).unwrap())
            .collect();
        assert_eq!(polls.iter().map(|poll| poll.session).collect::<BTreeSet<_>>().len(), 3);
        let write = sessions.begin(1, Timestamp(0), 77).unwrap();
        assert_eq!((write.session, write.sequence), (77, 1));
    }

    #[test]
    fn repeated_rejections_of_a_session_open_only_one_new_session() {
        let mut sessions = sessions();
        let first = sessions.begin(1, Timestamp(0), 77).unwrap();
        let second = sessions.begin(1, Timestamp(0), 78).unwrap();
        sessions.refused(&first, 2_000_000, Timestamp(0));
        let again = sessions.begin(1, Timestamp(0), 80).unwrap();
        sessions.refused(&second, 2_000_000, Timestamp(0));
        assert_eq!(sessions.request_id(&again).session, 80, "a late rejection of the old session is ignored");
        assert_eq!(sessions.begin(1, Timestamp(0), 81).unwrap().session, 80);
    }

    #[test]
    fn session_uses_the_log_time_of_a_lagging_shard() {
        let mut sessions = sessions();
        let first = sessions.begin(1, Timestamp(0), 77).unwrap();
        sessions.refused(&first, 900_000, Timestamp(5));
        let second = sessions.begin(1, Timestamp(6), 78).unwrap();
        assert_eq!(sessions.request_id(&second).register_until_ms, 900_001 + REGISTRATION_MS);
        let elsewhere = sessions.begin(2, Timestamp(6), 79).unwrap();
        assert_eq!(sessions.request_id(&elsewhere).register_until_ms, 1_000_006 + REGISTRATION_MS);
    }

    #[test]
    fn log_time_estimate_is_monotonic() {
        let mut clock = LogClock::default();
        assert_eq!(clock.estimate(Timestamp(9)), 0);
        clock.learn(100, Timestamp(10));
        clock.learn(90, Timestamp(20));
        assert_eq!(clock.estimate(Timestamp(20)), 110);
        clock.learn(500, Timestamp(20));
        assert_eq!(clock.estimate(Timestamp(30)), 510);
    }
}
