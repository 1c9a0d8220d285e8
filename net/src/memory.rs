//! The memory budget of one core for requests and responses in flight, shared by all protocols and by peers.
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

/// How long a message waits for memory before it is rejected. Well below the default request timeout, so that the
/// client can still retry.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// Bytes that a connection may have in flight in each direction without a reservation.
pub const UNMETERED_BYTES: usize = 64 << 10;

/// The largest message of the small lanes. A full scan page fits.
const SMALL_BYTES_MAX: usize = 2 << 20;

/// The owner of the memory that is not charged to a token. It is not limited to a share.
pub const NO_OWNER: u64 = 0;

/// With this factor, one owner gets three quarters of a lane, and two get three sevenths each.
pub const SHARE_FACTOR: usize = 3;

/// The class of traffic to which a reservation is charged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Requests of up to 2 MiB.
    SmallRequests,
    /// Requests larger than 2 MiB.
    LargeRequests,
    /// Responses of up to 2 MiB.
    SmallResponses,
    /// Responses larger than 2 MiB.
    LargeResponses,
    /// Pages that REST and gRPC scans have buffered.
    Scans,
    /// Raft messages, snapshot chunks and other traffic between nodes.
    Peers,
}

impl Lane {
    /// All lanes.
    pub const ALL: [Self; 6] = [
        Self::SmallRequests,
        Self::LargeRequests,
        Self::SmallResponses,
        Self::LargeResponses,
        Self::Scans,
        Self::Peers,
    ];

    /// The lane of a request of this size.
    pub fn of_request(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::SmallRequests } else { Self::LargeRequests }
    }

    /// The lane of a response of this size.
    pub fn of_response(bytes: usize) -> Self {
        if bytes <= SMALL_BYTES_MAX { Self::SmallResponses } else { Self::LargeResponses }
    }

    /// The lane's label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::SmallRequests => "small_requests",
            Self::LargeRequests => "large_requests",
            Self::SmallResponses => "small_responses",
            Self::LargeResponses => "large_responses",
            Self::Scans => "scans",
            Self::Peers => "peers",
        }
    }

    /// Returns how much of `limit` is set aside for this lane. Other lanes cannot borrow those bytes.
    fn guaranteed_bytes(self, limit: usize) -> usize {
        match self {
            Self::SmallRequests | Self::SmallResponses => limit / 8,
            Self::LargeRequests | Self::LargeResponses | Self::Scans | Self::Peers => 0,
        }
    }
}

/// One owner's handle to the budget of one core. Clones share the budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    state: Arc<Mutex<State>>,
    owner: u64,
}

/// The state of a budget, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct MemoryStatistics {
    /// The limit, in bytes.
    pub limit_bytes: usize,
    /// Messages that are waiting for memory now.
    pub waiting: usize,
    /// Messages that were rejected since the start.
    pub rejected: u64,
}

#[derive(Default, Debug)]
struct State {
    limit: usize,
    lanes: [LaneState; Lane::ALL.len()],
    next_ticket: u64,
    rejected: u64,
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
    /// A budget of `limit_bytes`.
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            state: Arc::new(Mutex::new(State { limit: limit_bytes, ..State::default() })),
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
            self.state().rejected += 1;
        }
        admitted
    }

    /// Reserves `bytes` for a caller that cannot wait, ahead of any queue. Returns `None` if the message must be
    /// rejected.
    pub fn try_reserve(&self, lane: Lane, bytes: usize) -> Option<Reservation> {
        self.change(|state| {
            if !state.fits(lane, self.owner, bytes) {
                state.rejected += 1;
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

    /// The state of the whole budget.
    pub fn statistics(&self) -> MemoryStatistics {
        let state = self.state();
        let waiting = state.lanes.iter().map(|lane| lane.waiting).sum();
        MemoryStatistics { limit_bytes: state.limit, waiting, rejected: state.rejected }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a change of the memory in use, then wakes the next waiter of each lane if its message now fits.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let wakers = Lane::ALL.map(|lane| {
            let (owner, &Waiter { bytes, .. }) = state.lanes[lane as usize].next()?;
            if !state.fits(lane, owner, bytes) {
                return None;
            }
            state.lanes[lane as usize].owners.get_mut(&owner)?.waiters.front_mut()?.waker.take()
        });
        drop(state);
        wakers.into_iter().flatten().for_each(Waker::wake);
        result
    }
}

impl State {
    fn fits(&self, lane: Lane, owner: u64, bytes: usize) -> bool {
        let others = Lane::ALL.into_iter().filter(|other| *other != lane);
        let others =
            others.map(|other| self.lanes[other as usize].used.max(other.guaranteed_bytes(self.limit)));
        let capacity = self.limit.saturating_sub(others.sum()).max(lane.guaranteed_bytes(self.limit));
        let state = &self.lanes[lane as usize];
        state.used == 0 || state.fits_below(capacity, owner, bytes)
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
