//! Heartbeat rounds, on which both leases and confirmed reads are based.
//!
//! Everything that the leader sends from the start of one round until the next carries the round's number. A response
//! proves that its sender still followed the leader after the round started. So when a quorum has acknowledged round r
//! or a later one,
//!
//! - no other leader was elected before round r started, so reads that arrived before that may be served;
//! - each voter of the quorum received a message after the start, and supports no other candidate for an election
//!   timeout from then on. So the leader may serve reads locally until start + lease. Counting from the arrival of a
//!   *response* would claim time that no voter has promised.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::{Index, ReadToken, Round, Time};

/// The maximum number of rounds whose start time is retained. If the quorum lags by more rounds, the leader has no
/// lease.
const ROUNDS_MAX: usize = 64;

/// The rounds of one leader.
pub(crate) struct Rounds {
    newest: Round,
    /// When each round started, oldest first.
    started: VecDeque<(Round, Time)>,
    /// Rounds up to this one cannot grant a lease, because the leader was quiesced or paused after they started.
    void_through: Round,
}

impl Rounds {
    pub(crate) fn new() -> Self {
        Rounds { newest: Round(0), started: VecDeque::new(), void_through: Round(0) }
    }

    pub(crate) fn newest(&self) -> Round {
        self.newest
    }

    pub(crate) fn start(&mut self, now: Time) -> Round {
        self.newest = self.newest.next();
        self.started.push_back((self.newest, now));
        if self.started.len() > ROUNDS_MAX {
            self.started.pop_front();
        }
        self.newest
    }

    /// Returns when the lease expires, given that a quorum has acknowledged round `confirmed`.
    pub(crate) fn lease_until(&self, confirmed: Round, lease: Duration) -> Option<Time> {
        if confirmed <= self.void_through {
            return None;
        }
        let (_, started) = self.started.iter().find(|(round, _)| *round == confirmed)?;
        Some(started.after(lease))
    }

    /// Forgets the rounds before `confirmed`, which are no longer needed.
    pub(crate) fn forget_before(&mut self, confirmed: Round) {
        while self.started.front().is_some_and(|(round, _)| *round < confirmed) {
            self.started.pop_front();
        }
    }

    /// Ends the lease. Only rounds that start after this call can grant a new lease.
    pub(crate) fn void(&mut self) {
        self.void_through = self.newest;
    }
}

/// Reads that wait for a quorum's confirmation, grouped by round: while one round is in flight, new reads wait
/// together for the next.
pub(crate) struct Reads {
    /// Reads that arrived since the last round started.
    waiting: Vec<ReadToken>,
    /// Reads that wait for a quorum, with their round and their read index, in the order of rounds.
    confirming: VecDeque<(Round, Index, Vec<ReadToken>)>,
    count: usize,
}

impl Reads {
    pub(crate) fn new() -> Self {
        Reads { waiting: Vec::new(), confirming: VecDeque::new(), count: 0 }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn wait(&mut self, token: ReadToken) {
        self.waiting.push(token);
        self.count += 1;
    }

    /// Whether the waiting reads need a new round to be started for them.
    pub(crate) fn want_round(&self) -> bool {
        !self.waiting.is_empty() && self.confirming.is_empty()
    }

    /// Assigns the waiting reads to a new round. They are served at `commit` once it is confirmed.
    pub(crate) fn round_started(&mut self, round: Round, commit: Index) {
        if !self.waiting.is_empty() {
            self.confirming.push_back((round, commit, std::mem::take(&mut self.waiting)));
        }
    }

    /// Returns the reads that may be served now that a quorum has acknowledged `round` or a later one, each with the
    /// index that must be applied first.
    pub(crate) fn confirmed(&mut self, round: Round) -> Vec<(ReadToken, Index)> {
        let mut done = Vec::new();
        while self.confirming.front().is_some_and(|(needed, _, _)| *needed <= round) {
            if let Some((_, index, tokens)) = self.confirming.pop_front() {
                self.count -= tokens.len();
                done.extend(tokens.into_iter().map(|token| (token, index)));
            }
        }
        done
    }

    /// Takes all pending reads, to fail them.
    pub(crate) fn take_all(&mut self) -> Vec<ReadToken> {
        self.count = 0;
        let mut tokens: Vec<ReadToken> =
            std::mem::take(&mut self.confirming).into_iter().flat_map(|(_, _, tokens)| tokens).collect();
        tokens.append(&mut self.waiting);
        tokens
    }
}
