//! Predicts which requests the queue would reject, so that a front end can reject them before it spends time on them.
//!
//! This concerns only a flow that has already proven to hold overload, so the queue still absorbs a burst.
//!
//! Rejections on arrival must not sustain themselves. They also hit bursts that the queue would absorb, and a client
//! that resends at once keeps its connection late. So they confirm the overload only while the queue rarely empties.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use krita_runtime::Instant;

use super::work::{Lane, Resource, Work};
use crate::tenant::Tenant;

/// How long a flow counts as overloaded after that was last confirmed.
const OVERLOAD_LASTS: Duration = Duration::from_secs(2);

/// The same while its requests are late.
const CATCH_UP_MAX: Duration = Duration::from_secs(6);

/// A flow whose queue is empty for this much of a period has spare capacity.
const IDLE_MAX: Duration = Duration::from_millis(200);

/// The time over which a flow's throughput is measured.
const PERIOD: Duration = Duration::from_millis(600);

/// A flow may queue what it starts in a period divided by this, which is a little less than the longest wait.
const WAITING_DIVISOR: usize = 4;
const WAITING_MIN: usize = 16;

/// One of this many late requests is treated as fresh, so that a client that resends at once still makes progress.
const LATE_SAMPLE: u64 = 64;

/// How long a request has waited before its front end read it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Age {
    /// The front end keeps up with its connections.
    Fresh,
    /// The front end has fallen behind. It must catch up before any result can be timely.
    Late,
}

/// The overloaded flows of one core. Work that has begun has none.
#[derive(Default)]
pub(super) struct Excess {
    flows: RefCell<BTreeMap<(Tenant, Lane), Flow>>,
}

struct Flow {
    resource: Resource,
    confirmed_at: Instant,
    /// A period after the last late request.
    late_until: Instant,
    reviewed_at: Instant,
    /// How long the queue was empty in this period, and in the one before.
    idle: Duration,
    idle_before: Duration,
    /// A period after the last rejection on arrival.
    floods_until: Instant,
    period_ends: Instant,
    /// The requests that have started in this period, and in the one before.
    started: usize,
    started_before: usize,
    late: u64,
}

impl Excess {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.flows.borrow().is_empty()
    }

    pub(super) fn has_flow_of(&self, tenant: Tenant) -> bool {
        self.flows.borrow().keys().any(|(owner, _)| *owner == tenant)
    }

    /// Whether the token's queue is short only because its requests are rejected on arrival.
    pub(super) fn is_flooding(&self, tenant: Tenant, now: Instant) -> bool {
        self.flows.borrow().iter().any(|((owner, _), flow)| *owner == tenant && now < flow.floods_until)
    }

    pub(super) fn record_overload(&self, work: &Work, resource: Resource, now: Instant) {
        let Some(key) = key_of(work) else { return };
        let mut flows = self.flows.borrow_mut();
        let flow = flows.entry(key).or_insert(Flow {
            resource,
            confirmed_at: now,
            late_until: now,
            reviewed_at: now,
            idle: Duration::ZERO,
            idle_before: Duration::ZERO,
            floods_until: now,
            period_ends: now + PERIOD,
            started: 0,
            started_before: 0,
            late: 0,
        });
        flow.resource = resource;
        flow.confirmed_at = now;
    }

    #[inline]
    pub(super) fn record_start(&self, work: &Work) {
        let mut flows = self.flows.borrow_mut();
        if let Some(flow) = key_of(work).and_then(|key| flows.get_mut(&key)) {
            flow.started += 1;
        }
    }

    /// Forgets the flows that have recovered, and begins new periods.
    pub(super) fn review(&self, now: Instant, has_waiters: impl Fn(&Work) -> bool) {
        self.flows.borrow_mut().retain(|&(tenant, lane), flow| {
            let is_late = now < flow.late_until;
            if !is_late && !has_waiters(&Work { tenant, lane, units: 0, bytes: 0, has_begun: false }) {
                flow.idle += now.since(flow.reviewed_at);
            }
            flow.reviewed_at = now;
            if flow.period_ends <= now {
                flow.period_ends = now + PERIOD;
                flow.started_before = std::mem::take(&mut flow.started);
                flow.idle_before = std::mem::take(&mut flow.idle);
            }
            now < flow.confirmed_at + if is_late { CATCH_UP_MAX } else { OVERLOAD_LASTS }
        });
    }

    /// Returns the limiting resource if the work must be rejected. Its flow has `waiting` requests in the queue.
    pub(super) fn screen(&self, work: &Work, age: Age, waiting: usize, now: Instant) -> Option<Resource> {
        let mut flows = self.flows.borrow_mut();
        let flow = flows.get_mut(&key_of(work)?)?;
        if age == Age::Late {
            flow.late += 1;
            flow.late_until = now + PERIOD;
        }
        let resource = if waiting >= WAITING_MIN.max(flow.started.max(flow.started_before) / WAITING_DIVISOR)
        {
            if flow.idle.max(flow.idle_before) < IDLE_MAX {
                flow.confirmed_at = now;
            }
            flow.resource
        } else if age == Age::Late && !flow.late.is_multiple_of(LATE_SAMPLE) {
            Resource::Cpu
        } else {
            return None;
        };
        flow.floods_until = now + PERIOD;
        Some(resource)
    }
}

#[inline]
fn key_of(work: &Work) -> Option<(Tenant, Lane)> {
    (!work.has_begun && !work.lane.kind.is_urgent()).then_some((work.tenant, work.lane))
}
