//! The requests that wait for admission on one core.
//!
//! A token has one *flow* for each lane, and a second for work that has begun. A flow keeps the order of arrival. The
//! flows of a token take turns, so a full lane delays no other, and a flood of one kind of request starves no other.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use krita_node_failure::Failure;
use krita_runtime::Instant;

use super::Permit;
use super::work::{Kind, Lane, Work};
use crate::tenant::Tenant;

/// A flow that has not emptied for this long holds overload, and not a burst.
const BURST_MAX: Duration = Duration::from_secs(1);

/// The longest wait in such a flow. Rejecting at once would only make clients without a backoff send more.
const WAIT_MAX: Duration = Duration::from_millis(200);

/// The longest wait of a large write. It is expensive to send again, and a few dozen of them, as from one import,
/// already take this long. So such a flow holds overload only once it has had to reject one.
const LARGE_WAIT_MAX: Duration = Duration::from_secs(2);

/// A token whose requests wait this long sends more than the core admits.
const BACKLOG_WAIT: Duration = Duration::from_millis(100);

/// A flow of work that has begun starts this many requests in its turn, and any other flow one. Otherwise new scans
/// would take the place of the later pages of earlier ones.
const BEGUN_PER_TURN: u64 = 8;

type Resume = Box<dyn FnOnce(Result<Permit, &Failure>)>;

/// A lane, and whether the work has begun.
type FlowKey = (Lane, bool);

pub(super) struct Waiter {
    pub(super) work: Work,
    pub(super) arrived: Instant,
    /// After this time, the request has too little of its timeout left to start.
    pub(super) expires: Instant,
    pub(super) resume: Resume,
}

pub(super) struct Queue {
    /// No token and no flow is empty.
    tokens: BTreeMap<Tenant, Flows>,
    /// The sum of the tokens' lengths.
    len: usize,
    len_max: usize,
    /// When each flow last rejected a waiter for its age. A flow that empties briefly still holds overload.
    rejected_at: BTreeMap<(Tenant, FlowKey), Instant>,
}

#[derive(Default)]
struct Flows {
    flows: BTreeMap<FlowKey, Flow>,
    len: usize,
    /// The flow whose turn has ended last.
    last_turn: Option<FlowKey>,
}

struct Flow {
    waiters: VecDeque<Waiter>,
    created: Instant,
    /// The requests that have started in the current turn.
    started: u64,
    has_rejected: bool,
}

/// The flows of one token that may still start a request, in the order of their turns.
pub(super) struct Rotation {
    tenant: Tenant,
    flows: VecDeque<FlowKey>,
}

impl Rotation {
    pub(super) fn tenant(&self) -> Tenant {
        self.tenant
    }
}

impl Queue {
    pub(super) fn new(len_max: usize) -> Self {
        Self { tokens: BTreeMap::new(), len: 0, len_max, rejected_at: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether `work` would overtake a request of its own flow.
    #[inline]
    pub(super) fn has_flow_of(&self, work: &Work) -> bool {
        !self.is_empty() && self.flow_of(work).is_some()
    }

    fn flow_of(&self, work: &Work) -> Option<&Flow> {
        self.tokens.get(&work.tenant)?.flows.get(&(work.lane, work.has_begun))
    }

    /// A token may hold only as much as stays free, which always leaves space for another token, and urgent work.
    pub(super) fn is_full_for(&self, work: &Work) -> bool {
        let own = self.tokens.get(&work.tenant).filter(|_| !work.lane.kind.is_urgent());
        self.len + own.map_or(0, |token| token.len) >= self.len_max
    }

    /// A few large writes, lock requests or reports can wait long by design, so their waits prove no flood.
    pub(super) fn is_backlogged(&self, tenant: Tenant, now: Instant) -> bool {
        let is_slow = |Flow { waiters, .. }: &Flow| {
            !matches!(waiters[0].work.lane.kind, Kind::LargeWrite | Kind::Lock | Kind::Report)
                && waiters[0].arrived + BACKLOG_WAIT <= now
        };
        self.tokens
            .get(&tenant)
            .is_some_and(|it| 3 * it.len >= self.len_max || it.flows.values().any(is_slow))
    }

    /// Returns whether the waiter is the first of its flow.
    pub(super) fn push(&mut self, waiter: Waiter) -> bool {
        let Work { tenant, lane, has_begun, .. } = waiter.work;
        let token = self.tokens.entry(tenant).or_default();
        let empty =
            Flow { waiters: VecDeque::new(), created: waiter.arrived, started: 0, has_rejected: false };
        let flow = token.flows.entry((lane, has_begun)).or_insert(empty);
        flow.waiters.push_back(waiter);
        token.len += 1;
        self.len += 1;
        flow.waiters.len() == 1
    }

    pub(super) fn rotations(&self) -> impl Iterator<Item = Rotation> {
        self.tokens.iter().map(|(tenant, token)| {
            let mut flows: VecDeque<_> = token.flows.keys().copied().collect();
            flows.rotate_left(flows.partition_point(|flow| Some(*flow) <= token.last_turn));
            Rotation { tenant: *tenant, flows }
        })
    }

    /// Removes the token's next waiter that may start or has expired. A flow without one drops out of `rotation`.
    pub(super) fn pop(
        &mut self,
        rotation: &mut Rotation,
        now: Instant,
        mut may_start: impl FnMut(&Work) -> bool,
    ) -> Option<Waiter> {
        let token = self.tokens.get_mut(&rotation.tenant)?;
        loop {
            let key = *rotation.flows.front()?;
            let Some(flow) = token
                .flows
                .get_mut(&key)
                .filter(|flow| flow.waiters[0].expires < now || may_start(&flow.waiters[0].work))
            else {
                rotation.flows.pop_front();
                continue;
            };
            let waiter = flow.waiters.pop_front().expect("no flow is empty");
            flow.has_rejected |= waiter.expires < now;
            flow.started += 1;
            if !waiter.work.has_begun || flow.started == BEGUN_PER_TURN || flow.waiters.is_empty() {
                flow.started = 0;
                token.last_turn = Some(key);
                rotation.flows.rotate_left(1);
            }
            if flow.waiters.is_empty() {
                token.flows.remove(&key);
            }
            token.len -= 1;
            self.len -= 1;
            if token.len == 0 {
                self.tokens.remove(&rotation.tenant);
            }
            return Some(waiter);
        }
    }

    /// Removes the waiters that have waited too long, or for half of their timeout.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<Waiter> {
        let mut overdue = Vec::new();
        self.rejected_at.retain(|_, at| now < *at + BURST_MAX);
        self.tokens.retain(|tenant, token| {
            let before = overdue.len();
            token.flows.retain(|key @ (lane, _), flow| {
                let wait_max = if self.rejected_at.contains_key(&(*tenant, *key)) {
                    WAIT_MAX
                } else if lane.kind == Kind::LargeWrite && !flow.has_rejected {
                    LARGE_WAIT_MAX
                } else if now < flow.created + BURST_MAX {
                    BURST_MAX
                } else {
                    WAIT_MAX
                };
                let waiting = flow.waiters.len();
                let too_old = flow.waiters.partition_point(|waiter| waiter.arrived + wait_max <= now);
                if too_old > 0 {
                    self.rejected_at.insert((*tenant, *key), now);
                }
                overdue.extend(flow.waiters.drain(..too_old));
                // Timeouts differ, so the expired waiters need not be the first.
                let is_expired = |waiter: &Waiter| waiter.expires < now;
                if flow.waiters.iter().any(is_expired) {
                    let expired: VecDeque<_>;
                    (expired, flow.waiters) = flow.waiters.drain(..).partition(is_expired);
                    overdue.extend(expired);
                }
                flow.has_rejected |= flow.waiters.len() < waiting;
                !flow.waiters.is_empty()
            });
            token.len -= overdue.len() - before;
            token.len > 0
        });
        self.len -= overdue.len();
        assert!(self.tokens.is_empty() == self.is_empty(), "the lengths match the flows");
        overdue
    }
}
