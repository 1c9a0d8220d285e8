//! Remembers when a request first arrived, if it timed out waiting for a lock. A client limits the time of each
//! attempt, and without this record its retry would go to the end of the queue.

use std::cell::RefCell;
use std::collections::BTreeMap;

use krita_node_machine::command::RequestId;

/// The most requests that are remembered on one core.
const REQUESTS_MAX: usize = 1_024;
const EVICTED_TOGETHER: usize = 64;

/// Identifies a request across its retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Retried {
    Write { session: u64, sequence: u64 },
    ReadForUpdate { owner: u64 },
}

impl Retried {
    /// Identifies a write by its request ID. Returns `None` for a write without a session.
    pub(super) fn write(id: RequestId) -> Option<Self> {
        (id.session != 0).then_some(Self::Write { session: id.session, sequence: id.sequence })
    }
}

#[derive(Default)]
pub(super) struct Seniority {
    began_ms: RefCell<BTreeMap<Retried, u64>>,
}

impl Seniority {
    /// The start time of a request that arrives now: that of its previous attempt, if there was one.
    pub(super) fn resume(&self, request: Option<Retried>, now_ms: u64) -> u64 {
        request.and_then(|request| self.began_ms.borrow_mut().remove(&request)).unwrap_or(now_ms)
    }

    /// Records a request that timed out. At the limit, evicts the oldest records, whose clients have most likely left.
    pub(super) fn suspend(&self, request: Option<Retried>, began_ms: u64) {
        let mut requests = self.began_ms.borrow_mut();
        requests.extend(request.map(|request| (request, began_ms)));
        if requests.len() > REQUESTS_MAX {
            // Many go at once, so that a flood does not pay for a search with each request.
            let mut by_age: Vec<_> =
                requests.iter().map(|(request, began_ms)| (*began_ms, *request)).collect();
            for (_, request) in by_age.select_nth_unstable(EVICTED_TOGETHER).0 {
                requests.remove(request);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(owner: u64) -> Option<Retried> {
        Some(Retried::ReadForUpdate { owner })
    }

    #[test]
    fn retry_keeps_the_start_time_of_the_first_attempt() {
        let seniority = Seniority::default();
        seniority.suspend(request(1), 100);
        assert_eq!([2, 1, 1].map(|owner| seniority.resume(request(owner), 900)), [900, 100, 900]);
    }

    #[test]
    fn oldest_record_is_evicted_at_the_limit() {
        let seniority = Seniority::default();
        (0..=REQUESTS_MAX as u64).for_each(|owner| seniority.suspend(request(owner), 5_000 - owner));
        assert_eq!(
            [0, REQUESTS_MAX as u64].map(|owner| seniority.resume(request(owner), 9_000)),
            [5_000, 9_000]
        );
    }
}
