//! Decides whether a history is linearizable: whether some order of its operations explains every response, with each
//! operation taking effect at one instant between its invocation and its response.
//!
//! Keys are independent registers, so each key is searched separately (Herlihy & Wing 1990: linearizability is local).
//! The search is Wing & Gong's ("Testing and verifying concurrent objects", 1993): choose an operation that no
//! unordered operation precedes in real time, apply it to the register, continue, and backtrack at a dead end. Lowe's
//! memoization ("Testing for linearizability", 2017) keeps it fast: the search never visits the same set of ordered
//! operations with the same register state twice. A linked list of calls and returns, as in P-compositional checkers
//! (Horn & Kroening 2015), makes choosing and backtracking cheap. The search uses an explicit stack.
//!
//! The register has a value and a version. The version grows with every change, including a delete. After a write whose
//! version no client saw, only a lower bound is known, until a later response reports the exact version.
//!
//! A write with an unknown outcome may take effect at any time after its invocation, or never. Two rules keep such
//! writes from making the search explode, without missing any valid order:
//!
//! - An unknown write that the next operation does not need can be moved after that operation, or omitted if that
//!   operation overwrites it. So it is tried only directly before an operation that fails without it.
//! - Among unknown writes with the same effect, the one invoked first can replace any other.

mod register;
mod report;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::history::{History, Nanoseconds, Operation, Outcome, escape};
use register::Problem;
use search::Found;

/// Bounds the work for one key. Reaching a limit never causes a wrong verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of operations tried for one key. Beyond it, the verdict is [`Verdict::Undetermined`].
    pub steps_max: u64,
    /// The maximum number of memoized states for one key. Beyond it, the search continues without adding more.
    pub cache_entries_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { steps_max: 50_000_000, cache_entries_max: 4_000_000 }
    }
}

/// What a check found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Every key's history is linearizable.
    Linearizable(Effort),
    /// The first key, in key order, whose history is not linearizable.
    Violation(Box<Violation>),
    /// No violation was found, but this key exceeded [`Limits::steps_max`].
    Undetermined {
        /// The key.
        key: Bytes,
        /// How many operations it has.
        operations: usize,
    },
}

/// What a check cost.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Effort {
    /// Keys checked.
    pub keys: usize,
    /// Operations checked, which excludes those that certainly had no effect.
    pub operations: usize,
    /// How many of the checked operations are writes with an unknown outcome.
    pub unknown: usize,
    /// Search steps, each of which tries one operation.
    pub steps: u64,
}

/// Why a key's history is not linearizable. Its `Display` is a report of a few lines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The key.
    pub key: Bytes,
    /// The number of operations on the key.
    pub operations: usize,
    /// The operation with the earliest response that no order explains.
    pub culprit: Operation,
    /// The last few operations of the longest order that explains the earlier responses.
    pub explained: Vec<Operation>,
    /// The length of the longest order that explains the earlier responses.
    pub ordered: usize,
    /// A description of the register after that longest order.
    pub register: String,
    /// The candidates for the next operation, each with the reason why it does not fit.
    pub stuck: Vec<(Operation, String)>,
    /// A few of the writes with an unknown outcome that are not in the order.
    pub open: Vec<Operation>,
}

/// Checks a history with the default limits. Every key is absent at its beginning.
pub fn check(history: &History) -> Verdict {
    check_with(history, Limits::default())
}

/// Checks a history. Every key is absent at its beginning.
pub fn check_with(history: &History, limits: Limits) -> Verdict {
    let mut keys: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
    for operation in &history.operations {
        if let (Outcome::Unknown, None) | (_, Some(_)) = (&operation.outcome, operation.responded_at) {
            keys.entry(&operation.key).or_default().push(operation);
        } else {
            panic!("a response has no time: {operation}");
        }
    }
    let mut effort = Effort::default();
    let mut undetermined = None;
    for (key, mut operations) in keys {
        operations.sort_by_key(|operation| operation.invoked_at);
        let problem = Problem::new(&operations, Nanoseconds::MAX);
        effort.keys += 1;
        effort.operations += problem.calls.len();
        effort.unknown += problem.calls.len() - problem.known();
        let (found, steps) = search::search(&problem, limits);
        effort.steps += steps;
        match found {
            Found::Order => {}
            Found::Nothing => return Verdict::Violation(Box::new(report::explain(key, &operations, limits))),
            Found::TooHard if undetermined.is_none() => {
                let (key, operations) = (key.clone(), problem.calls.len());
                undetermined = Some(Verdict::Undetermined { key, operations });
            }
            Found::TooHard => {}
        }
    }
    undetermined.unwrap_or(Verdict::Linearizable(effort))
}

/// Checks a history and panics with the report unless it is linearizable.
///
/// # Panics
/// If it is not linearizable, or if the check exceeds the default limits.
#[track_caller]
pub fn assert_linearizable(history: &History) -> Effort {
    match check(history) {
        Verdict::Linearizable(effort) => effort,
        verdict => panic!("{verdict}"),
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable(effort) => write!(
                f,
                "linearizable: {} operations ({} unknown) on {} keys in {} steps",
                effort.operations, effort.unknown, effort.keys, effort.steps
            ),
            Self::Violation(violation) => violation.fmt(f),
            Self::Undetermined { key, operations } => write!(
                f,
                "undetermined: key {} with {operations} operations takes too many steps; use more keys, fewer \
                 clients or fewer unknown outcomes per key",
                escape(key)
            ),
        }
    }
}
