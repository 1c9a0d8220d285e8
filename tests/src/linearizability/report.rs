//! Explains in a few lines why a history is not linearizable.
//!
//! A binary search finds the earliest unexplained response by truncating the history. Operations without a response at
//! the cut are unknown, so a longer history only adds constraints. The report shows the end of the longest valid order,
//! and the operations that cannot follow it.

use std::fmt;

use bytes::Bytes;

use super::register::{Problem, Register, Step};
use super::search::{Found, Longest, search, search_longest};
use super::{Limits, Violation};
use crate::history::{Action, Nanoseconds, Operation, escape};

/// The maximum number of operations in each list of the report.
const SHOWN_MAX: usize = 8;

/// Builds the report for one key's operations, which are sorted by invocation and known not to be linearizable.
pub(super) fn explain(key: &Bytes, operations: &[&Operation], limits: Limits) -> Violation {
    let until = first_unexplained(operations, limits);
    let problem = Problem::new(operations, until);
    let longest = search_longest(&problem, limits);
    let mut ordered = vec![false; problem.calls.len()];
    for &call in &longest.order {
        ordered[call] = true;
    }
    let operation = |call: usize| operations[problem.calls[call].source].clone();
    // The candidates for the next operation are those invoked before the first remaining return.
    let left = || (0..problem.calls.len()).filter(|&call| !ordered[call]);
    let first_return = left().filter_map(|call| problem.calls[call].responded_at).min();
    let next = left().filter(|&call| first_return.is_none_or(|at| problem.calls[call].invoked_at <= at));
    let (stuck, open): (Vec<usize>, Vec<usize>) =
        next.partition(|&call| problem.calls[call].responded_at.is_some());
    let culprit = operations
        .iter()
        .find(|operation| operation.responded_at == Some(until))
        .expect("the history was truncated at a response");
    let skipped = longest.order.len().saturating_sub(SHOWN_MAX);
    let reason = |call: usize| why_not(problem.calls[call].step, longest.register).to_owned();
    Violation {
        key: key.clone(),
        operations: operations.len(),
        culprit: (*culprit).clone(),
        explained: longest.order[skipped..].iter().map(|&call| operation(call)).collect(),
        ordered: longest.order.len(),
        register: describe(operations, &problem, &longest),
        stuck: stuck.iter().take(SHOWN_MAX).map(|&call| (operation(call), reason(call))).collect(),
        open: open.iter().take(SHOWN_MAX).map(|&call| operation(call)).collect(),
    }
}

/// Returns the time of the earliest response at which the history stops being linearizable.
fn first_unexplained(operations: &[&Operation], limits: Limits) -> Nanoseconds {
    let known = |operation: &&Operation| Problem::new(&[operation], Nanoseconds::MAX).known() > 0;
    let mut answers: Vec<Nanoseconds> =
        operations.iter().filter(|operation| known(operation)).filter_map(|it| it.responded_at).collect();
    answers.sort_unstable();
    answers.dedup();
    // The first failing response is in [low, high]. The last response is known to fail.
    let (mut low, mut high) = (0, answers.len() - 1);
    while low < high {
        let middle = low + (high - low) / 2;
        match search(&Problem::new(operations, answers[middle]), limits).0 {
            Found::Nothing => high = middle,
            Found::Order | Found::TooHard => low = middle + 1,
        }
    }
    answers[low]
}

/// Describes the register at the end of the longest order.
fn describe(operations: &[&Operation], problem: &Problem, longest: &Longest) -> String {
    let bound = if longest.register.exact { "" } else { "at least " };
    let version = longest.register.version;
    if longest.register.value.is_none() {
        return format!("absent, last changed at version {bound}{version}");
    }
    let written = longest.order.iter().rev().find_map(|&call| match problem.calls[call].step {
        Step::Put { .. } => match &operations[problem.calls[call].source].action {
            Action::Put { value, .. } => Some(escape(value)),
            Action::Get | Action::Delete { .. } => None,
        },
        Step::Read { .. } | Step::Delete { .. } | Step::Failed { .. } => None,
    });
    format!("at {}, version {bound}{version}", written.expect("only a put makes a value"))
}

fn why_not(step: Step, register: Register) -> &'static str {
    match (step.apply(register), step) {
        (Some(_), _) => "possible here, but then others have no explanation",
        (None, Step::Read { value, .. }) if value != register.value => "reads something else",
        (None, Step::Read { .. }) => "reads another version",
        (None, Step::Put { version, .. } | Step::Delete { version, .. })
            if version.is_some_and(|version| version > 0 && version <= register.version) =>
        {
            "its version is not above the register's"
        }
        (None, Step::Put { .. } | Step::Delete { .. }) => "its condition, or what it found, does not fit",
        (None, Step::Failed { .. }) => "its condition holds, or it reports another version",
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "not linearizable: key {} ({} operations)", escape(&self.key), self.operations)?;
        writeln!(f, "  the earliest response that nothing explains:")?;
        writeln!(f, "    {}", self.culprit)?;
        match self.ordered {
            0 => writeln!(f, "  nothing can come first")?,
            ordered => {
                let shown = self.explained.len();
                writeln!(
                    f,
                    "  the longest order that explains what came before (last {shown} of {ordered}):"
                )?;
            }
        }
        for operation in &self.explained {
            writeln!(f, "    {operation}")?;
        }
        writeln!(f, "  leaves the register {}; what may come next, but cannot:", self.register)?;
        for (operation, reason) in &self.stuck {
            writeln!(f, "    {operation}: {reason}")?;
        }
        if !self.open.is_empty() {
            writeln!(f, "  and these unknown writes do not help:")?;
        }
        for operation in &self.open {
            writeln!(f, "    {operation}")?;
        }
        Ok(())
    }
}
