//! Checks that the history of one key is linearizable, for a register that can expire.
//!
//! A write with a TTL may expire from `sent + ttl` on, and must have expired by `received + ttl`. Expiry is a step of
//! the register like any other, so one search finds keys that expire early, stay too long, or return.
//!
//! The search is Lowe's just-in-time linearization ("Testing for linearizability", 2017): it keeps every state that
//! the register can be in, and linearizes pending operations only when one of them returns.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// One request on the key. Requests that are known not to have been applied are left out.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// When the first attempt was sent.
    pub sent: Duration,
    /// When the outcome was received. Ignored if it is unknown.
    pub received: Duration,
    /// What was requested.
    pub action: Action,
    /// The request's condition.
    pub condition: Condition,
    /// What the client received.
    pub outcome: Outcome,
}

/// A number, followed by filler. An add fails on a value with filler.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Value {
    /// The number. Each put in a run writes a different one.
    pub number: i64,
    /// The length of the filler.
    pub filler_bytes: usize,
}

/// What an operation does if its condition holds.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// A get, a wait, a check, or the key's part of a scan.
    Read,
    /// A read from a snapshot. It may see a key after its deadline, because a snapshot does not wait for an older lock.
    ReadSnapshot,
    /// A put, which replaces the deadline.
    Put(Value, Option<Duration>),
    /// A put that keeps the deadline.
    PutKeepingTtl(Value),
    /// Adds 1. The TTL applies if this creates the key.
    Increment(Option<Duration>),
    /// Replaces the deadline of an existing key.
    Touch(Option<Duration>),
    /// A delete.
    Delete,
}

/// The condition of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Unconditional.
    None,
    /// The key has this version; 0 = it is absent.
    Version(u64),
    /// The key has this value.
    Value(Value),
}

/// The result of reading an existing key.
#[derive(Clone, Copy, Debug)]
pub struct Item {
    /// The value.
    pub value: Value,
    /// The version.
    pub version: u64,
    /// The deadline, in log time.
    pub deadline_ms: Option<u64>,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// A read returned this.
    Found(Option<Item>),
    /// The operation was applied.
    Applied(Reply),
    /// The condition did not hold.
    ConditionFailed,
    /// An add found a value with filler.
    NotAnInteger,
    /// The operation may be applied at any later time, or never.
    Unknown,
}

/// The details of an applied operation, as far as its response has them.
#[derive(Clone, Copy, Default, Debug)]
pub struct Reply {
    /// The key's new version.
    pub version: Option<u64>,
    /// Whether the key existed before.
    pub existed: Option<bool>,
    /// The sum of an add.
    pub sum: Option<i64>,
}

/// How far the nodes' clock errors may move an expiry. [`Duration::MAX`] disables the check in that direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// How much earlier than `sent + ttl` a key may expire.
    pub early: Duration,
    /// How much later than `received + ttl` a key may expire.
    pub late: Duration,
}

/// Checks the operations on one key, which is absent at first. `tolerance` gives the clock errors during an operation:
/// `early` applies to the TTL that it sets, and `late` to the key that it finds.
///
/// # Errors
/// The first operation that no order explains, with the operations before it and the states that were possible.
pub fn check(
    operations: &[Operation],
    tolerance: impl Fn(Range<Duration>) -> Tolerance,
) -> Result<(), String> {
    let is_conclusive = |operation: &&Operation| !operation.may_fail_by_chance(operations);
    let operations: Vec<Operation> = operations.iter().filter(is_conclusive).copied().collect();
    let mut returns: Vec<usize> =
        (0..operations.len()).filter(|index| operations[*index].end() < Duration::MAX).collect();
    returns.sort_by_key(|index| operations[*index].received);
    let mut unreturned: BTreeSet<usize> = (0..operations.len()).collect();
    let mut branches = BTreeSet::from([Branch::default()]);
    for (position, &returning) in returns.iter().enumerate() {
        let now = operations[returning].received;
        let pending = unreturned.iter().map(|index| (*index, &operations[*index]));
        let pending: Vec<_> = pending.filter(|(_, operation)| operation.sent <= now).collect();
        let next = linearize(&branches, &pending, returning, now, &tolerance);
        if next.is_empty() {
            let recent =
                returns[position.saturating_sub(8)..position].iter().map(|index| &operations[*index]);
            let concurrent = pending.iter().filter(|(index, _)| *index != returning).map(|(_, it)| *it);
            let context: String = recent.chain(concurrent).map(|it| format!("\n  beside {it:?}")).collect();
            let states: BTreeSet<_> = branches.iter().map(|branch| branch.state).collect();
            return Err(format!("no order explains {:?}{context}\n  from {states:?}", operations[returning]));
        }
        branches = next;
        unreturned.remove(&returning);
    }
    Ok(())
}

/// One way to order the operations so far.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Branch {
    state: Option<Stored>,
    /// The pending operations that have already taken effect.
    linearized: BTreeSet<usize>,
}

/// An existing key. Its version is unknown until a response shows it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Stored {
    value: Value,
    version: Option<u64>,
    expiry: Option<Expiry>,
}

/// When a key expires. Its deadline in log time is unknown until a read shows it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Expiry {
    earliest: Duration,
    latest: Duration,
    ttl: Duration,
    deadline_ms: Option<u64>,
}

/// Extends each branch with every valid order of pending operations that ends with the operation `returning`.
fn linearize(
    branches: &BTreeSet<Branch>,
    pending: &[(usize, &Operation)],
    returning: usize,
    now: Duration,
    tolerance: &impl Fn(Range<Duration>) -> Tolerance,
) -> BTreeSet<Branch> {
    let (mut seen, mut complete) = (branches.clone(), BTreeSet::new());
    let mut open: Vec<Branch> = branches.iter().cloned().collect();
    while let Some(mut branch) = open.pop() {
        if branch.linearized.remove(&returning) {
            complete.insert(branch);
            continue;
        }
        let may_expire = branch.state.and_then(|it| it.expiry).is_some_and(|it| it.earliest <= now);
        let expired = may_expire.then(|| Branch { state: None, linearized: branch.linearized.clone() });
        let waiting = pending.iter().filter(|(index, _)| !branch.linearized.contains(index));
        let stepped = waiting.filter_map(|(index, operation)| {
            let state = operation.apply(branch.state, tolerance(operation.sent..operation.end()))?;
            Some(Branch { state, linearized: branch.linearized.iter().copied().chain([*index]).collect() })
        });
        open.extend(stepped.chain(expired).filter(|next| seen.insert(next.clone())));
    }
    complete
}

impl Operation {
    fn end(&self) -> Duration {
        if matches!(self.outcome, Outcome::Unknown) { Duration::MAX } else { self.received }
    }

    /// Whether a concurrent write explains this failed condition. A condition on the value is a read followed by a
    /// version check, so any concurrent write can make it fail.
    fn may_fail_by_chance(&self, operations: &[Operation]) -> bool {
        let interferes = |other: &Operation| {
            matches!(other.outcome, Outcome::Applied(_) | Outcome::Unknown)
                && other.sent <= self.received
                && self.sent <= other.end()
        };
        matches!((self.condition, self.outcome), (Condition::Value(_), Outcome::ConditionFailed))
            && operations.iter().any(interferes)
    }

    /// The state after this operation, or `None` if its outcome is impossible in `state`.
    fn apply(&self, state: Option<Stored>, tolerance: Tolerance) -> Option<Option<Stored>> {
        let is_overdue = state
            .and_then(|it| it.expiry)
            .is_some_and(|it| it.latest.saturating_add(tolerance.late) < self.sent);
        if is_overdue && !matches!(self.action, Action::ReadSnapshot) {
            return None;
        }
        let holds = match self.condition {
            Condition::None => true,
            Condition::Version(version) => state.map_or(Some(0), |it| it.version) == Some(version),
            Condition::Value(value) => state.is_some_and(|it| it.value == value),
        };
        match self.outcome {
            Outcome::Found(None) => state.is_none().then_some(None),
            Outcome::Found(Some(item)) => state?.read_as(item, self.received).map(Some),
            Outcome::ConditionFailed => (!holds).then_some(state),
            Outcome::NotAnInteger => (state?.value.filler_bytes > 0).then_some(state),
            Outcome::Applied(reply) => self.write(state, reply, tolerance).filter(|_| holds),
            Outcome::Unknown => self.write(state, Reply::default(), tolerance).filter(|_| holds),
        }
    }

    fn write(&self, state: Option<Stored>, reply: Reply, tolerance: Tolerance) -> Option<Option<Stored>> {
        // The response to a transaction has no version. The participants apply the transaction later, and the TTL
        // counts from then.
        let applied_by = if reply.version.is_some() { self.received } else { Duration::MAX };
        let after = |ttl: Duration| Expiry {
            earliest: (self.sent + ttl).saturating_sub(tolerance.early),
            latest: applied_by.saturating_add(ttl),
            ttl,
            deadline_ms: None,
        };
        if reply.existed.is_some_and(|existed| existed != state.is_some()) {
            return None;
        }
        let (value, expiry) = match (self.action, state) {
            (Action::Read | Action::ReadSnapshot, _) => return Some(state),
            (Action::Delete, _) | (Action::Touch(_), None) => return Some(None),
            (Action::Put(value, ttl), _) => (value, ttl.map(after)),
            (Action::PutKeepingTtl(value), _) => (value, state.and_then(|it| it.expiry)),
            (Action::Touch(ttl), Some(stored)) => (stored.value, ttl.map(after)),
            (Action::Increment(ttl), None) => (Value { number: 1, filler_bytes: 0 }, ttl.map(after)),
            (Action::Increment(_), Some(stored)) if stored.value.filler_bytes > 0 => return None,
            (Action::Increment(_), Some(Stored { value, expiry, .. })) => {
                (Value { number: value.number + 1, ..value }, expiry)
            }
        };
        let grows = reply.version.zip(state.and_then(|it| it.version)).is_none_or(|(new, old)| new > old);
        let is_possible = grows && reply.sum.is_none_or(|sum| sum == value.number);
        is_possible.then_some(Some(Stored { value, version: reply.version, expiry }))
    }
}

impl Stored {
    /// Returns this state, refined by what the read has revealed, or `None` if the read contradicts the state.
    fn read_as(self, item: Item, received: Duration) -> Option<Self> {
        let expiry = match (self.expiry, item.deadline_ms) {
            (None, None) => None,
            (Some(expiry), Some(read)) if expiry.deadline_ms.is_none_or(|known| known == read) => {
                let latest = expiry.latest.min(received.saturating_add(expiry.ttl));
                Some(Expiry { latest, deadline_ms: Some(read), ..expiry })
            }
            _ => return None,
        };
        let matches = self.value == item.value && self.version.is_none_or(|known| known == item.version);
        matches.then_some(Self { value: self.value, version: Some(item.version), expiry })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXACT: Tolerance = Tolerance { early: Duration::ZERO, late: Duration::ZERO };
    const TTL: Option<Duration> = Some(Duration::from_millis(100));
    const FIVE: Value = Value { number: 5, filler_bytes: 0 };
    const SIX: Value = Value { number: 6, filler_bytes: 0 };

    /// An operation that takes 10 ms.
    fn at(sent_ms: u64, action: Action, outcome: Outcome) -> Operation {
        let (sent, received) = (Duration::from_millis(sent_ms), Duration::from_millis(sent_ms + 10));
        Operation { sent, received, action, condition: Condition::None, outcome }
    }

    fn write(sent_ms: u64, action: Action) -> Operation {
        at(sent_ms, action, Outcome::Applied(Reply::default()))
    }

    fn found(sent_ms: u64, value: Value, deadline_ms: Option<u64>) -> Operation {
        let item = Item { value, version: value.number.unsigned_abs(), deadline_ms };
        at(sent_ms, Action::Read, Outcome::Found(Some(item)))
    }

    fn absent(sent_ms: u64) -> Operation {
        at(sent_ms, Action::Read, Outcome::Found(None))
    }

    /// Whether the operations are legal after a put that expires between 100 and 110 ms.
    fn is_legal(operations: &[Operation]) -> bool {
        let applied = Outcome::Applied(Reply { version: Some(5), ..Reply::default() });
        check(&[&[at(0, Action::Put(FIVE, TTL), applied)], operations].concat(), |_| EXACT).is_ok()
    }

    #[test]
    fn key_must_expire_one_ttl_after_its_put() {
        assert!(is_legal(&[absent(90)]) && is_legal(&[found(110, FIVE, Some(1)), absent(121)]));
        assert!(!is_legal(&[absent(89)]), "early");
        assert!(!is_legal(&[found(111, FIVE, Some(1))]), "late");
    }

    #[test]
    fn expired_key_never_reappears_even_with_wrong_clocks() {
        let any = Tolerance { early: Duration::MAX, late: Duration::MAX };
        let put = write(0, Action::Put(FIVE, TTL));
        assert!(check(&[put, absent(20), found(25, FIVE, Some(1))], |_| any).is_ok(), "concurrent reads");
        assert!(check(&[put, absent(20), found(31, FIVE, Some(1))], |_| any).is_err());
        let touched = Outcome::Applied(Reply { existed: Some(true), ..Reply::default() });
        assert!(check(&[put, absent(20), at(31, Action::Touch(None), touched)], |_| any).is_err());
    }

    #[test]
    fn add_and_keep_ttl_put_preserve_the_deadline_but_put_and_touch_replace_it() {
        for keeps in [Action::PutKeepingTtl(SIX), Action::Increment(TTL)] {
            let then = |read| is_legal(&[found(20, FIVE, Some(1)), write(40, keeps), read]);
            assert!(then(found(60, SIX, Some(1))) && then(absent(95)));
            assert!(!then(found(60, SIX, None)) && !then(found(60, SIX, Some(2))));
        }
        assert!(!is_legal(&[write(40, Action::Put(SIX, None)), absent(500)]));
        assert!(!is_legal(&[write(40, Action::Touch(TTL)), absent(120)]));
    }

    #[test]
    fn conditions_treat_an_expired_key_as_absent() {
        let create = |sent_ms, outcome| Operation {
            condition: Condition::Version(0),
            ..at(sent_ms, Action::Put(SIX, None), outcome)
        };
        let applied = Outcome::Applied(Reply::default());
        assert!(is_legal(&[create(50, Outcome::ConditionFailed), create(200, applied)]));
        assert!(!is_legal(&[create(50, applied)]) && !is_legal(&[create(200, Outcome::ConditionFailed)]));
    }

    #[test]
    fn put_without_a_version_must_expire_within_one_ttl_of_its_first_read() {
        let then = |read| is_legal(&[write(20, Action::Put(SIX, TTL)), found(500, SIX, Some(1)), read]);
        assert!(then(found(610, SIX, Some(1))) && !then(found(611, SIX, Some(1))));
    }

    #[test]
    fn write_with_an_unknown_outcome_may_apply_late_but_only_once() {
        let unknown = at(20, Action::Put(SIX, TTL), Outcome::Unknown);
        assert!(is_legal(&[unknown, absent(500), found(900, SIX, Some(1))]));
        assert!(!is_legal(&[unknown, found(300, SIX, Some(1)), absent(500), found(900, SIX, Some(1))]));
    }
}
