//! What each token uses of one core, whether the core is busy, and what the core has recently run out of.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::Instant;

use super::windows::Load;
use super::work::Resource;
use crate::tenant::Tenant;

/// The period over which the use of a core is measured.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// How long a token counts as active after its last request.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// How long a core reports a resource as limiting after the last rejection for it.
const PRESSURE_LASTS: Duration = Duration::from_secs(5);

/// The counters and gauges of one governor.
#[derive(Clone, Copy, Default, Debug)]
pub struct Statistics {
    /// The requests in the queue.
    pub waiting: usize,
    /// The core's window, in units of cost.
    pub window: u64,
    /// The cost of the admitted requests that have not ended.
    pub in_flight: u64,
    /// The time that admitted requests have spent in the queue.
    pub waited: Duration,
    /// The rejected requests, in the order of [`Resource::ALL`].
    pub rejected: [u64; Resource::ALL.len()],
    /// Set while the core rejects requests or pushes back.
    pub pressure: Option<Pressure>,
}

/// The resource and the token with the most recent rejections. Sharing is fair, so that token also uses the most.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pressure {
    /// The limiting resource.
    pub resource: Resource,
    /// The token that demands it.
    pub tenant: Tenant,
    /// How often the token was rejected since its overload began.
    pub rejected: u64,
    /// How long ago that was.
    pub lasted: Duration,
}

/// One token's use of the core.
#[derive(Default)]
pub(super) struct Account {
    pub(super) load: Load,
    /// The cost of the work that has started since the last review.
    used: Cell<u64>,
    active_at: Cell<Instant>,
}

impl Account {
    #[inline]
    pub(super) fn begin(&self, cost: u64) {
        self.load.begin(cost);
        self.used.update(|used| used + cost);
    }

    /// The token with the lowest rank goes first. A slow request counts for as long as it runs, so an estimate of its
    /// cost need not be right.
    pub(super) fn rank(&self) -> (u64, u64) {
        (self.load.get(), self.used.get())
    }
}

#[derive(Default)]
pub(super) struct Accounts {
    active: RefCell<BTreeMap<Tenant, Rc<Account>>>,
    /// The account of the latest request, which saves most lookups. It is also in `active`.
    latest: RefCell<Option<(Tenant, Rc<Account>)>>,
    reviewed_at: Cell<Instant>,
    /// The core's total time in tasks at that review, and whether that was most of the time since the one before.
    busy: Cell<Duration>,
    is_core_busy: Cell<bool>,
    waited: Cell<Duration>,
    rejected: [Cell<u64>; Resource::ALL.len()],
    recent_rejections: RefCell<BTreeMap<(Resource, Tenant), Rejections>>,
}

struct Rejections {
    began: Instant,
    count: u64,
    reported_until: Instant,
}

impl Accounts {
    #[inline]
    pub(super) fn of(&self, tenant: Tenant) -> Rc<Account> {
        let mut latest = self.latest.borrow_mut();
        if let Some((known, account)) = &*latest
            && *known == tenant
        {
            return account.clone();
        }
        let account = self.active.borrow_mut().entry(tenant).or_default().clone();
        *latest = Some((tenant, account.clone()));
        account
    }

    pub(super) fn len(&self) -> u64 {
        self.active.borrow().len() as u64
    }

    #[inline]
    pub(super) fn is_core_busy(&self) -> bool {
        self.is_core_busy.get()
    }

    pub(super) fn begin_turn(&self) {
        self.active.borrow().values().for_each(|account| account.load.begin_turn());
    }

    /// Forgets idle tokens, and measures how busy the core is.
    pub(super) fn review(&self, now: Instant, busy: impl FnOnce() -> Duration) {
        if now < self.reviewed_at.get() + REVIEW_INTERVAL {
            return;
        }
        // Half suffices, because a core with a CPU quota is also stopped while it waits for I/O.
        let elapsed = now.since(self.reviewed_at.replace(now));
        let busy = busy();
        self.is_core_busy.set(busy.saturating_sub(self.busy.replace(busy)) > elapsed / 2);
        self.latest.take();
        self.active.borrow_mut().retain(|_, account| {
            if account.used.take() > 0 || account.load.open() > 0 {
                account.active_at.set(now);
            }
            now < account.active_at.get() + ACTIVE_FOR
        });
    }

    pub(super) fn record_wait(&self, wait: Duration) {
        self.waited.update(|waited| waited + wait);
    }

    pub(super) fn record_rejection(&self, resource: Resource, tenant: Tenant, now: Instant) {
        self.rejected[resource as usize].update(|count| count + 1);
        self.record_pressure(resource, tenant, 1, now);
    }

    pub(super) fn record_pressure(&self, resource: Resource, tenant: Tenant, rejected: u64, now: Instant) {
        let mut recent = self.recent_rejections.borrow_mut();
        if recent.get(&(resource, tenant)).is_none_or(|rejections| rejections.reported_until <= now) {
            recent.retain(|_, rejections| now < rejections.reported_until);
        }
        let rejections = recent.entry((resource, tenant)).or_insert(Rejections {
            began: now,
            count: 0,
            reported_until: now,
        });
        rejections.count += rejected;
        rejections.reported_until = now + PRESSURE_LASTS;
    }

    pub(super) fn statistics(&self, now: Instant) -> Statistics {
        let recent = self.recent_rejections.borrow();
        let pressures = recent.iter().filter(|(_, rejections)| now < rejections.reported_until).map(
            |(&(resource, tenant), rejections)| Pressure {
                resource,
                tenant,
                rejected: rejections.count,
                lasted: now.since(rejections.began),
            },
        );
        Statistics {
            waited: self.waited.get(),
            rejected: self.rejected.each_ref().map(Cell::get),
            // Any other shortage also fills the connections, and is then the cause.
            pressure: pressures.max_by_key(|it| (it.resource != Resource::Connection, it.rejected)),
            ..Statistics::default()
        }
    }
}
