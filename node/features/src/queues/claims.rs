//! The claims of one partition that are in flight, and the rules by which a step distributes jobs among requests.

use std::collections::{BTreeMap, BTreeSet};

use krita_node_failure::Failure;
use krita_proto::v1;

use crate::queues::store::Store;

/// The ids by which a claim is looked up.
pub(super) struct ClaimIds {
    pub(super) job: String,
    pub(super) receive: u64,
}

impl ClaimIds {
    pub(super) fn of(job: &v1::StoredJob) -> Self {
        Self { job: job.id.clone(), receive: job.receive_id }
    }
}

/// A claim in flight.
struct Claim {
    /// The log time at which it needs the leader.
    due_ms: u64,
    /// `None` until the job of a claim that was loaded is read.
    ids: Option<ClaimIds>,
}

#[derive(Default)]
pub(super) struct Claims {
    by_name: BTreeMap<String, Claim>,
    by_time: BTreeSet<(u64, String)>,
}

impl Claims {
    pub(super) fn insert(&mut self, name: String, due_ms: u64, ids: Option<ClaimIds>) {
        self.set(&name, None);
        self.by_time.insert((due_ms, name.clone()));
        self.by_name.insert(name, Claim { due_ms, ids });
    }

    /// Changes when a claim needs the leader, if it exists. `None` removes it.
    pub(super) fn set(&mut self, name: &str, due_ms: Option<u64>) {
        let Some((owned, claim)) = self.by_name.remove_entry(name) else { return };
        self.by_time.remove(&(claim.due_ms, owned));
        if let Some(due_ms) = due_ms {
            self.insert(name.to_owned(), due_ms, claim.ids);
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.by_name.contains_key(name)
    }

    pub(super) fn count(&self) -> usize {
        self.by_name.len()
    }

    /// The claim that needs the leader first, and when.
    pub(super) fn first_due(&self) -> Option<&(u64, String)> {
        self.by_time.first()
    }

    /// Returns the names of the claims that `is_wanted` selects.
    pub(super) async fn select(
        &mut self,
        store: &Store,
        mut is_wanted: impl FnMut(&ClaimIds) -> bool,
    ) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        for (name, claim) in &mut self.by_name {
            if claim.ids.is_none() {
                claim.ids = store.message(store.layout.claimed_key(name)).await?.as_ref().map(ClaimIds::of);
            }
            if claim.ids.as_ref().is_some_and(&mut is_wanted) {
                names.push(name.clone());
            }
        }
        Ok(names)
    }
}

/// Distributes the jobs of one step among the requests for claims, in their order.
pub(super) struct Grants<'a> {
    requests: &'a [v1::QueueClaim],
    /// How many more jobs each request takes.
    left: Vec<u32>,
    /// No earlier request takes more.
    current: usize,
}

impl<'a> Grants<'a> {
    pub(super) fn new(requests: &'a [v1::QueueClaim]) -> Self {
        Self { requests, left: requests.iter().map(|request| request.jobs_max).collect(), current: 0 }
    }

    /// Returns the position of the request that gets the job, and records that request in the job. An isolated
    /// job goes only to a request whose client gets no other job.
    pub(super) fn assign(&mut self, job: &mut v1::StoredJob) -> Option<usize> {
        self.current += self.left[self.current..].iter().take_while(|left| **left == 0).count();
        let position = (self.current..self.requests.len()).find(|position| {
            let (request, left) = (self.requests[*position], self.left[*position]);
            left > 0 && (!job.isolated || (left == request.jobs_max && !request.shared))
        })?;
        let left = &mut self.left[position];
        job.prefetched = *left <= self.requests[position].prefetch && !job.isolated;
        job.receive_id = self.requests[position].receive_id;
        *left = if job.isolated { 0 } else { *left - 1 };
        Some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_job_gets_a_request_of_its_own() {
        let request = |shared| v1::QueueClaim { jobs_max: 2, prefetch: 1, shared, ..Default::default() };
        let requests = [request(false), request(true), request(false)];
        let mut grants = Grants::new(&requests);
        let assigned = [false, true, true, false, false, false, false].map(|isolated| {
            let mut job = v1::StoredJob { isolated, ..Default::default() };
            grants.assign(&mut job).map(|position| (position, job.prefetched))
        });
        let (started, prefetched) = (|at| Some((at, false)), |at| Some((at, true)));
        assert_eq!(assigned, [started(0), started(2), None, prefetched(0), started(1), prefetched(1), None]);
    }
}
