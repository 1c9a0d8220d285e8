//! What each token uses of one core, which tokens flood it, and what the core has recently run out of.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_runtime::Instant;

use super::windows::{Load, Sharing};
use super::work::{Kind, Resource};
use crate::tenant::Tenant;

/// How often the tokens' use of a busy core is compared.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// A token's recent use covers about this many reviews, which evens out batches.
const RECENT_REVIEWS: u64 = 8;

/// How long a token counts as active after its last request.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
const ACTIVE_REVIEWS: u32 = (ACTIVE_FOR.as_millis() / REVIEW_INTERVAL.as_millis()) as u32;

/// A token that uses less between two reviews is not flooding.
const FLOOD_COST_MIN: u64 = 64;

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
    /// Set while the core rejects requests.
    pub pressure: Option<Pressure>,
}

/// The resource and the token with the most recent rejections. Sharing is fair, so that token also uses the most.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pressure {
    /// The limiting resource.
    pub resource: Resource,
    /// The token that demands it.
    pub tenant: Tenant,
    /// The token's rejections since its overload began.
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
    /// A decaying sum of what it used per review interval.
    used_recently: Cell<u64>,
    active_at: Cell<Instant>,
    /// For how many more reviews the token counts as interactive; 0 if it has lately only consumed jobs.
    interactive_reviews: Cell<u32>,
}

impl Account {
    #[inline]
    pub(super) fn begin(&self, kind: Kind, cost: u64) {
        if !matches!(kind, Kind::Receive | Kind::Commit) {
            self.interactive_reviews.set(ACTIVE_REVIEWS);
        }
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
    flooding: RefCell<Vec<Tenant>>,
    reviewed_at: Cell<Instant>,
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

    /// Whether a token needs protection from the busiest one. Short rounds cost throughput, which matters more to a
    /// queue worker than some milliseconds of latency. The cluster's own requests do not count as a token.
    pub(super) fn sharing(&self) -> Sharing {
        let active = self.active.borrow();
        let tokens = || active.iter().filter(|(tenant, _)| **tenant != Tenant::default());
        let busiest = tokens().max_by_key(|(_, it)| it.used_recently.get() + it.used.get()).map(|it| it.0);
        let is_shared =
            tokens().any(|(tenant, it)| Some(tenant) != busiest && it.interactive_reviews.get() > 0);
        if is_shared { Sharing::Shared } else { Sharing::Alone }
    }

    #[inline]
    pub(super) fn is_flooding(&self, tenant: Tenant) -> bool {
        let flooding = self.flooding.borrow();
        !flooding.is_empty() && flooding.contains(&tenant)
    }

    pub(super) fn is_any_flooding(&self) -> bool {
        !self.flooding.borrow().is_empty()
    }

    pub(super) fn begin_turn(&self) {
        self.active.borrow().values().for_each(|account| account.load.begin_turn());
    }

    /// Forgets idle tokens, and finds the flooding ones. A token floods the core if its requests queue up, or if it
    /// takes more than its share of a congested core.
    pub(super) fn review(
        &self,
        now: Instant,
        was_congested: impl FnOnce() -> bool,
        is_backlogged: impl Fn(Tenant) -> bool,
    ) {
        if now < self.reviewed_at.get() + REVIEW_INTERVAL {
            return;
        }
        // A core with little load reviews rarely.
        let intervals = now.since(self.reviewed_at.replace(now)).div_duration_f64(REVIEW_INTERVAL);
        self.latest.take();
        let was_congested = was_congested();
        let is_shared = self.sharing() == Sharing::Shared;
        let mut active = self.active.borrow_mut();
        let share =
            active.values().map(|account| account.used.get()).sum::<u64>() / active.len().max(1) as u64;
        let mut flooding = Vec::new();
        active.retain(|tenant, account| {
            let used = account.used.take();
            account.used_recently.update(|sum| sum - sum / RECENT_REVIEWS + (used as f64 / intervals) as u64);
            account.interactive_reviews.update(|left| left.saturating_sub(1));
            let dominates = is_shared && used > share.max(FLOOD_COST_MIN);
            // Moving a flood out of the foreground ends the congestion, which must not move it back.
            if is_backlogged(*tenant) || (dominates && (was_congested || self.is_flooding(*tenant))) {
                flooding.push(*tenant);
            }
            if used > 0 || account.load.open() > 0 {
                account.active_at.set(now);
            }
            now < account.active_at.get() + ACTIVE_FOR
        });
        self.flooding.replace(flooding);
    }

    pub(super) fn record_wait(&self, wait: Duration) {
        self.waited.update(|waited| waited + wait);
    }

    pub(super) fn record_rejection(&self, resource: Resource, tenant: Tenant, now: Instant) {
        self.rejected[resource as usize].update(|count| count + 1);
        let mut recent = self.recent_rejections.borrow_mut();
        if recent.get(&(resource, tenant)).is_none_or(|rejections| rejections.reported_until <= now) {
            recent.retain(|_, rejections| now < rejections.reported_until);
        }
        let rejections = recent.entry((resource, tenant)).or_insert(Rejections {
            began: now,
            count: 0,
            reported_until: now,
        });
        rejections.count += 1;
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one review interval, in which the tokens from 1 upwards start this work.
    fn sharing_after(accounts: &Accounts, work: &[(Kind, u64)]) -> Sharing {
        for (token, &(kind, cost)) in (1..).zip(work) {
            accounts.of(Tenant::from_wire(token)).begin(kind, cost);
        }
        let sharing = accounts.sharing();
        accounts.review(accounts.reviewed_at.get() + REVIEW_INTERVAL, || true, |_| false);
        sharing
    }

    #[test]
    fn rounds_are_short_unless_all_smaller_tokens_are_workers() {
        let sharing = |work| sharing_after(&Accounts::default(), work);
        assert_eq!(sharing(&[(Kind::Write, 500)]), Sharing::Alone);
        assert_eq!(sharing(&[(Kind::Write, 500), (Kind::Receive, 4), (Kind::Commit, 100)]), Sharing::Alone);
        assert_eq!(sharing(&[(Kind::Write, 500), (Kind::Receive, 4), (Kind::Read, 1)]), Sharing::Shared);
        assert_eq!(sharing(&[(Kind::Read, 1), (Kind::Receive, 500)]), Sharing::Shared);
    }

    #[test]
    fn one_read_of_a_worker_shortens_the_rounds_only_briefly() {
        let accounts = Accounts::default();
        let sharing = |kind| sharing_after(&accounts, &[(Kind::Write, 500), (kind, 1)]);
        assert_eq!(sharing(Kind::Read), Sharing::Shared);
        assert_eq!((1..100).find(|_| sharing(Kind::Commit) == Sharing::Alone), Some(ACTIVE_REVIEWS));
    }

    #[test]
    fn use_over_a_long_time_does_not_make_a_token_the_busiest() {
        let accounts = Accounts::default();
        accounts.of(Tenant::from_wire(1)).begin(Kind::Read, 500);
        accounts.review(Instant::default() + 500 * REVIEW_INTERVAL, || false, |_| false);
        assert_eq!(sharing_after(&accounts, &[(Kind::Read, 1), (Kind::Receive, 100)]), Sharing::Shared);
    }

    #[test]
    fn only_a_lasting_flood_of_a_worker_shortens_the_rounds() {
        let accounts = Accounts::default();
        for acks in [0, 0, 300].repeat(10) {
            assert_eq!(sharing_after(&accounts, &[(Kind::Write, 200), (Kind::Commit, acks)]), Sharing::Alone);
        }
        let flood = [(); 4].map(|()| sharing_after(&accounts, &[(Kind::Write, 1), (Kind::Commit, 500)]));
        assert_eq!(flood[3], Sharing::Shared);
        assert!(accounts.is_flooding(Tenant::from_wire(2)));
    }
}
