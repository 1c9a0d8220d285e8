//! The memory ledger of one core: the budget for messages in flight, and the pools of working memory.
//!
//! A request reserves its full size before its body is read, so an admitted request never waits for memory again and
//! half-read requests cannot deadlock. What does not fit waits in a FIFO queue for at most [`WAIT_MAX`] and is then
//! rejected with a retryable error.
//!
//! The budget is divided into [`Lane`]s, which borrow from each other:
//!
//! - Each lane has its own queue, so small messages do not wait behind large ones, and responses do not wait behind
//!   the requests that produce them.
//! - Each of the two small lanes is guaranteed an eighth of the limit.
//! - An empty lane admits one message of any size, so the largest value works with any limit.
//! - Replication traffic is charged but never delayed. It reduces what clients may use, down to the guarantees above.
//!
//! Within a lane, the budget is shared between *owners*, which are the tokens of clients:
//!
//! - Each owner has its own queue, and the owner that holds the least is served first.
//! - An owner may hold only [`SHARE_FACTOR`] times what stays free, so some memory is always left for another owner
//!   (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998). Its first
//!   message is exempt.
//!
//! Working memory is in further lanes, the [`Pool`]s, which borrow from each other in the same way. They have their own
//! limit, so that the requests in flight cannot take the memory that they need to finish. A task may wait for one
//! pool while it holds another: an empty lane admits any reservation, so a waiter depends only on its own lane.
//!
//! A reservation can be attached to bytes that another core drops, so the state is behind a mutex. Small requests
//! never take it: each connection has an allowance of [`UNMETERED_BYTES`].

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use krita_runtime::{Instant, Runtime};

use crate::connection::FRAME_BYTES_PER_SECOND_MIN;

mod lanes;

pub use lanes::Lane;

/// How long a message waits for memory before it is rejected. Well below the default request timeout, so that the
/// client can still retry.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// Bytes that a connection may have in flight in each direction without a reservation.
pub const UNMETERED_BYTES: usize = 64 << 10;

/// The owner of the memory that is not charged to a token. It is not limited to a share.
pub const NO_OWNER: u64 = 0;

/// With this factor, one owner gets three quarters of a lane, and two get three sevenths each.
pub const SHARE_FACTOR: usize = 3;

/// One owner's handle to the budget of one core. Clones share the budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    state: Arc<Mutex<State>>,
    owner: u64,
}

/// One lane of working memory.
#[derive(Clone, Debug)]
pub struct Pool {
    budget: MemoryBudget,
    lane: Lane,
}

impl Pool {
    /// Waits until `bytes` fit, in the order of arrival. The caller must hold nothing of this pool.
    pub async fn take(&self, bytes: u64) -> Reservation {
        let reserved = self.budget.reserve_until(self.lane, bytes as usize, std::future::pending).await;
        reserved.expect("the wait has no time limit")
    }

    /// Like [`Self::take`], but returns `None` instead of waiting.
    pub fn try_take(&self, bytes: u64) -> Option<Reservation> {
        let mut reservation = self.budget.empty(self.lane);
        reservation.try_resize(bytes as usize).then_some(reservation)
    }
}

/// The state of a budget, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct MemoryStatistics {
    /// The limit, in bytes.
    pub limit_bytes: usize,
    /// The limit of all pools together, in bytes.
    pub pool_limit_bytes: usize,
    /// Messages that are waiting for memory now.
    pub waiting: usize,
    /// Messages that were rejected since the start.
    pub rejected: u64,
}

#[derive(Default, Debug)]
struct State {
    limit: usize,
    pool_limit: usize,
    lanes: [LaneState; Lane::COUNT],
    next_ticket: u64,
    rejected: u64,
    /// The rejections of each owner since [`MemoryBudget::take_rejections`].
    unreported: BTreeMap<u64, u32>,
    /// The waiters of all lanes.
    waiting: usize,
}

#[derive(Default, Debug)]
struct LaneState {
    /// The total bytes reserved in this lane.
    used: usize,
    /// The owners that hold or await memory. Their bytes add up to `used`, and their waiters to `waiting`.
    owners: BTreeMap<u64, OwnerState>,
    waiting: usize,
    /// How many times a message of this lane had to wait or was rejected.
    shortages: u64,
}

#[derive(Default, Debug)]
struct OwnerState {
    used: usize,
    /// Sorted by ticket.
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    ticket: u64,
    bytes: usize,
    waker: Option<Waker>,
}

impl MemoryBudget {
    /// A budget of `limit_bytes` for messages. Only their caps limit the pools, until [`Self::set_pool_limit`].
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            state: Arc::new(Mutex::new(State {
                limit: limit_bytes,
                pool_limit: usize::MAX,
                ..State::default()
            })),
            owner: NO_OWNER,
        }
    }

    /// Returns a handle whose reservations count against the share of `owner`.
    #[must_use]
    pub fn for_owner(&self, owner: u64) -> Self {
        Self { state: self.state.clone(), owner }
    }

    /// Changes the limit. Existing reservations stay valid.
    pub fn set_limit(&self, limit_bytes: usize) {
        self.change(|state| state.limit = limit_bytes);
    }

    /// Changes the limit of all pools together. Existing reservations stay valid.
    pub fn set_pool_limit(&self, limit_bytes: usize) {
        self.change(|state| state.pool_limit = limit_bytes);
    }

    /// Returns a handle to one of [`Lane::POOLS`].
    pub fn pool(&self, lane: Lane) -> Pool {
        assert!(lane.is_pool(), "a message must not wait without a time limit");
        Pool { budget: self.clone(), lane }
    }

    /// Reserves `bytes`, waiting for its turn in the lane for at most `wait_max`. Returns `None` if the
    /// message must be rejected. Dropping the future leaves the queue.
    pub async fn reserve(
        &self,
        clock: &Runtime,
        lane: Lane,
        bytes: usize,
        wait_max: Duration,
    ) -> Option<Reservation> {
        self.reserve_until(lane, bytes, || clock.sleep(wait_max)).await
    }

    /// Like [`Self::reserve`], but the wait ends when `timer` completes. The timer is started only if the caller has to
    /// wait.
    pub(crate) async fn reserve_until<T: Future<Output = ()>>(
        &self,
        lane: Lane,
        bytes: usize,
        timer: impl FnOnce() -> T,
    ) -> Option<Reservation> {
        let mut reservation = self.empty(lane);
        if reservation.try_resize(bytes) {
            return Some(reservation);
        }
        let queued = Queued::join(self, lane, bytes);
        let mut timer = pin!(timer());
        let admitted = poll_fn(|context| match queued.poll(context.waker()) {
            Poll::Ready(reservation) => Poll::Ready(Some(reservation)),
            Poll::Pending => timer.as_mut().poll(context).map(|()| None),
        })
        .await;
        if admitted.is_none() {
            self.state().reject(lane, self.owner);
        }
        admitted
    }

    /// Reserves `bytes` for a caller that cannot wait, ahead of any queue. Returns `None` if the message must be
    /// rejected.
    pub fn try_reserve(&self, lane: Lane, bytes: usize) -> Option<Reservation> {
        self.change(|state| {
            if !state.fits(lane, self.owner, bytes) {
                state.reject(lane, self.owner);
                state.lanes[lane as usize].shortages += 1;
                return None;
            }
            state.lanes[lane as usize].add(self.owner, bytes);
            Some(Reservation { budget: self.clone(), lane, bytes })
        })
    }

    /// Charges `bytes` even if that exceeds the limit, for memory that is already in use or must not be delayed.
    pub fn charge(&self, lane: Lane, bytes: usize) -> Reservation {
        self.change(|state| state.lanes[lane as usize].add(self.owner, bytes));
        Reservation { budget: self.clone(), lane, bytes }
    }

    /// Returns an empty reservation, which the caller can grow later.
    pub fn empty(&self, lane: Lane) -> Reservation {
        Reservation { budget: self.clone(), lane, bytes: 0 }
    }

    /// Whether `bytes` would fit now.
    pub fn has_capacity(&self, lane: Lane, bytes: usize) -> bool {
        self.state().fits(lane, self.owner, bytes)
    }

    /// Whether `bytes` would fit, and be within the owner's share, if the lane could hold only `capacity` bytes.
    pub fn fits_below(&self, lane: Lane, capacity: usize, bytes: usize) -> bool {
        self.state().lanes[lane as usize].fits_below(capacity, self.owner, bytes)
    }

    /// Bytes that are reserved in a lane.
    pub fn used_bytes(&self, lane: Lane) -> usize {
        self.state().lanes[lane as usize].used
    }

    /// Bytes that this owner has reserved in a lane.
    pub(crate) fn owned_bytes(&self, lane: Lane) -> usize {
        self.state().lanes[lane as usize].used_by(self.owner)
    }

    /// Returns how many messages of each owner were rejected since the last call.
    pub fn take_rejections(&self) -> BTreeMap<u64, u32> {
        std::mem::take(&mut self.state().unreported)
    }

    /// The state of the whole budget.
    pub fn statistics(&self) -> MemoryStatistics {
        let state = self.state();
        let waiting = Lane::IN_FLIGHT.iter().map(|lane| state.lanes[*lane as usize].waiting).sum();
        MemoryStatistics {
            limit_bytes: state.limit,
            pool_limit_bytes: state.pool_limit,
            waiting,
            rejected: state.rejected,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a change of the memory in use, then wakes the next waiter of each lane if its message now fits.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        if state.waiting == 0 {
            return result;
        }
        let wakers = Lane::IN_FLIGHT.into_iter().chain(Lane::POOLS).filter_map(|lane| {
            let (owner, &Waiter { bytes, .. }) = state.lanes[lane as usize].next()?;
            if !state.fits(lane, owner, bytes) {
                return None;
            }
            state.lanes[lane as usize].owners.get_mut(&owner)?.waiters.front_mut()?.waker.take()
        });
        let wakers: Vec<Waker> = wakers.collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

impl State {
    fn fits(&self, lane: Lane, owner: u64, bytes: usize) -> bool {
        let state = &self.lanes[lane as usize];
        state.used == 0 || state.fits_below(self.capacity(lane), owner, bytes)
    }

    /// The bytes that the other lanes leave for this one.
    fn capacity(&self, lane: Lane) -> usize {
        let limit = if lane.is_pool() { self.pool_limit } else { self.limit };
        let others = |group: &[Lane]| -> usize {
            let others = group.iter().filter(|other| **other != lane);
            others.map(|other| self.lanes[*other as usize].used.max(other.guaranteed_bytes(limit))).sum()
        };
        let mut left = limit.saturating_sub(others(lane.group()));
        if Lane::LONG_LIVED.contains(&lane) {
            left = left.min((limit / 8 * 5).saturating_sub(others(&Lane::LONG_LIVED)));
        }
        left.clamp(lane.guaranteed_bytes(limit), lane.bytes_max(limit))
    }

    /// Counts a rejected message. The users of the other pools continue without the memory.
    fn reject(&mut self, lane: Lane, owner: u64) {
        if !lane.is_pool() || lane == Lane::Streams {
            self.rejected += 1;
            *self.unreported.entry(owner).or_default() += 1;
        }
    }
}

impl LaneState {
    fn fits_below(&self, capacity: usize, owner: u64, bytes: usize) -> bool {
        let own = self.used_by(owner);
        let is_within_share = |free: usize| {
            owner == NO_OWNER || own == 0 || own.saturating_add(bytes) <= free.saturating_mul(SHARE_FACTOR)
        };
        capacity.checked_sub(self.used.saturating_add(bytes)).is_some_and(is_within_share)
    }

    fn used_by(&self, owner: u64) -> usize {
        self.owners.get(&owner).map_or(0, |state| state.used)
    }

    fn add(&mut self, owner: u64, bytes: usize) {
        self.used += bytes;
        self.update(owner, |state| state.used += bytes);
    }

    fn remove(&mut self, owner: u64, bytes: usize) {
        self.used -= bytes;
        self.update(owner, |state| state.used -= bytes);
    }

    fn update(&mut self, owner: u64, update: impl FnOnce(&mut OwnerState)) {
        let state = self.owners.entry(owner).or_default();
        update(state);
        if state.used == 0 && state.waiters.is_empty() {
            self.owners.remove(&owner);
        }
    }

    /// The waiter whose turn it is, with its owner: the oldest of the owner that holds the least.
    fn next(&self) -> Option<(u64, &Waiter)> {
        if self.waiting == 0 {
            return None;
        }
        let first = self
            .owners
            .iter()
            .filter_map(|(owner, state)| Some((*owner, state.used, state.waiters.front()?)));
        first.min_by_key(|(_, used, waiter)| (*used, waiter.ticket)).map(|(owner, _, waiter)| (owner, waiter))
    }
}

/// A position in a lane's queue. Dropping it leaves the queue.
struct Queued<'a> {
    budget: &'a MemoryBudget,
    lane: Lane,
    bytes: usize,
    ticket: u64,
}

impl<'a> Queued<'a> {
    fn join(budget: &'a MemoryBudget, lane: Lane, bytes: usize) -> Self {
        let mut state = budget.state();
        state.next_ticket += 1;
        state.waiting += 1;
        let ticket = state.next_ticket;
        state.lanes[lane as usize].shortages += 1;
        state.lanes[lane as usize].waiting += 1;
        let waiter = Waiter { ticket, bytes, waker: None };
        state.lanes[lane as usize].update(budget.owner, |owner| owner.waiters.push_back(waiter));
        Self { budget, lane, bytes, ticket }
    }

    fn poll(&self, waker: &Waker) -> Poll<Reservation> {
        let mut state = self.budget.state();
        let fits = state.fits(self.lane, self.budget.owner, self.bytes);
        let lane = &mut state.lanes[self.lane as usize];
        if fits && lane.next().is_some_and(|(_, waiter)| waiter.ticket == self.ticket) {
            lane.add(self.budget.owner, self.bytes);
            return Poll::Ready(Reservation {
                budget: self.budget.clone(),
                lane: self.lane,
                bytes: self.bytes,
            });
        }
        lane.update(self.budget.owner, |owner| {
            let position = self.position(owner);
            owner.waiters[position].waker = Some(waker.clone());
        });
        Poll::Pending
    }

    fn position(&self, owner: &OwnerState) -> usize {
        let found = owner.waiters.binary_search_by_key(&self.ticket, |waiter| waiter.ticket);
        found.expect("a waiter stays queued until it is dropped")
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.budget.change(|state| {
            state.waiting -= 1;
            let lane = &mut state.lanes[self.lane as usize];
            lane.waiting -= 1;
            lane.update(self.budget.owner, |owner| drop(owner.waiters.remove(self.position(owner))));
        });
    }
}

/// Reserved memory, returned to the budget when dropped.
#[derive(Debug)]
pub struct Reservation {
    budget: MemoryBudget,
    lane: Lane,
    bytes: usize,
}

impl Reservation {
    /// The reserved size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size. Shrinking always succeeds. Growing fails if the bytes do not fit, or it is a waiter's turn.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            self.shrink_to(bytes);
            return true;
        }
        let mut state = self.budget.state();
        let (owner, more, lane) = (self.budget.owner, bytes - self.bytes, &state.lanes[self.lane as usize]);
        let has_turn = lane.next().is_none_or(|(next, _)| lane.used_by(owner) < lane.used_by(next));
        let fits = has_turn && state.fits(self.lane, owner, more);
        if fits {
            state.lanes[self.lane as usize].add(owner, more);
            self.bytes = bytes;
        }
        fits
    }

    /// The size to which the reservation can grow now. It is below the current size if other lanes need the memory.
    pub fn capacity(&self) -> usize {
        let state = self.budget.state();
        state.capacity(self.lane).saturating_sub(state.lanes[self.lane as usize].used - self.bytes)
    }

    /// Changes the size even if that exceeds the limit, for memory that is already in use.
    pub fn set(&mut self, bytes: usize) {
        if bytes <= self.bytes {
            return self.shrink_to(bytes);
        }
        self.budget.state().lanes[self.lane as usize].add(self.budget.owner, bytes - self.bytes);
        self.bytes = bytes;
    }

    /// Shrinks the reservation to `bytes`, and returns the excess to the budget.
    pub fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        if freed > 0 {
            self.bytes = bytes;
            self.budget.change(|state| state.lanes[self.lane as usize].remove(self.budget.owner, freed));
        }
    }

    /// Holds the reservation until the last slice of the returned bytes is dropped.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        Bytes::from_owner(Attached { bytes, _reservation: self })
    }

    /// Merges `other` into this reservation if it has the same lane, owner and budget. Otherwise returns `other`.
    pub(crate) fn merge(&mut self, mut other: Self) -> Option<Self> {
        if (self.lane, self.budget.owner) != (other.lane, other.budget.owner)
            || !Arc::ptr_eq(&self.budget.state, &other.budget.state)
        {
            return Some(other);
        }
        self.bytes += std::mem::take(&mut other.bytes);
        None
    }

    fn shortages(&self) -> u64 {
        self.budget.state().lanes[self.lane as usize].shortages
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

struct Attached<B> {
    bytes: B,
    _reservation: Reservation,
}

impl<B: AsRef<[u8]>> AsRef<[u8]> for Attached<B> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

/// Detects a client that reads a response slowly while other responses need its memory. A slow client that delays no
/// other client is left alone.
pub(crate) struct ReadPace {
    /// The time after which the client counts as slow. Each byte sent moves it forward.
    due: Instant,
    shortages: u64,
}

impl ReadPace {
    /// Starts to watch a response that holds `reservation`. The minimum rate applies from `due` on.
    pub(crate) fn new(reservation: &Reservation, due: Instant) -> Self {
        Self { due, shortages: reservation.shortages() }
    }

    /// Records that `bytes` were sent. Returns whether the client must be disconnected.
    pub(crate) fn is_too_slow(&mut self, reservation: &Reservation, bytes: usize, now: Instant) -> bool {
        self.due = self.due + transfer_time_max(bytes);
        reservation.lane != Lane::Peers && now > self.due && reservation.shortages() > self.shortages
    }
}

/// How long `bytes` take at the minimum transfer rate.
pub(crate) fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 * 1_000_000 / FRAME_BYTES_PER_SECOND_MIN as u64)
}
