//! The model: a versioned register, and one key's operations in the form in which they are searched.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::history::{Action, Condition, Nanoseconds, Operation, Outcome};

/// Identifies a value by its number within one [`Problem`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ValueId(u32);

impl ValueId {
    /// Returns the value's number.
    pub(super) fn number(self) -> u64 {
        u64::from(self.0)
    }
}

/// The ID shared by all written values that appear in no response and no condition, because the checker cannot
/// distinguish them.
const UNSEEN: ValueId = ValueId(0);

/// What the register holds after some operations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Register {
    /// The value; `None` = absent.
    pub(super) value: Option<ValueId>,
    /// The version of the last change if `exact`; otherwise a lower bound.
    pub(super) version: u64,
    /// True if `version` is the exact version, and false if it is only a lower bound.
    pub(super) exact: bool,
}

impl Register {
    /// The register before the first operation.
    pub(super) const ABSENT: Self = Self { value: None, version: 0, exact: true };

    /// Returns the register with its version fixed to `version`, or `None` if that is impossible.
    fn pinned(self, version: u64) -> Option<Self> {
        let possible = if self.exact { version == self.version } else { version >= self.version };
        possible.then_some(Self { version, exact: true, ..self })
    }

    /// Returns the register after a change. `version` is the new version, if the response reports it.
    fn changed(self, value: Option<ValueId>, version: Option<u64>) -> Option<Self> {
        match version {
            Some(version) => (version > self.version).then_some(Self { value, version, exact: true }),
            None => Some(Self { value, version: self.version.saturating_add(1), exact: false }),
        }
    }
}

/// A write's condition, with values replaced by their IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Requirement {
    None,
    Version(u64),
    Value(ValueId),
}

impl Requirement {
    /// If the requirement holds, returns the register with any version that the requirement reveals.
    fn met_by(self, register: Register) -> Option<Register> {
        match self {
            Self::None => Some(register),
            Self::Version(0) => register.value.is_none().then_some(register),
            Self::Version(version) => register.value.and_then(|_| register.pinned(version)),
            Self::Value(value) => (register.value == Some(value)).then_some(register),
        }
    }

    /// Whether the requirement may fail for the register.
    fn may_fail(self, register: Register) -> bool {
        match self {
            Self::None => false,
            Self::Version(0) => register.value.is_some(),
            Self::Version(version) => {
                register.value.is_none() || !register.exact || register.version != version
            }
            Self::Value(value) => register.value != Some(value),
        }
    }
}

/// One operation with its response: what it requires of the register, and how it changes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Step {
    Read { value: Option<ValueId>, version: Option<u64> },
    Put { value: ValueId, requirement: Requirement, version: Option<u64>, existed: Option<bool> },
    Delete { requirement: Requirement, version: Option<u64>, existed: Option<bool> },
    Failed { requirement: Requirement, current_version: Option<u64> },
}

impl Step {
    /// Returns the register after the operation, or `None` if its response is impossible in this state.
    pub(super) fn apply(self, register: Register) -> Option<Register> {
        let existed_fits =
            |existed: Option<bool>| existed.is_none_or(|existed| existed == register.value.is_some());
        match self {
            Self::Read { value: None, .. } => register.value.is_none().then_some(register),
            Self::Read { value, version } if register.value == value => match version {
                Some(version) => register.pinned(version),
                None => Some(register),
            },
            Self::Read { .. } => None,
            Self::Put { value, requirement, version, existed } => {
                let register = requirement.met_by(register).filter(|_| existed_fits(existed))?;
                register.changed(Some(value), version)
            }
            Self::Delete { requirement, version, existed } => {
                let register = requirement.met_by(register).filter(|_| existed_fits(existed))?;
                match register.value {
                    Some(_) => register.changed(None, version),
                    // The key is absent, so the delete changes nothing and creates no version.
                    None => version.is_none_or(|version| version == 0).then_some(register),
                }
            }
            Self::Failed { requirement, current_version } => {
                if !requirement.may_fail(register)
                    || current_version.map(Requirement::Version) == Some(requirement)
                {
                    return None;
                }
                match current_version {
                    None => Some(register),
                    Some(0) => register.value.is_none().then_some(register),
                    Some(version) => register.value.and_then(|_| register.pinned(version)),
                }
            }
        }
    }

    /// The register's version directly after the operation, if the response reports one.
    pub(super) fn stated_version(self) -> Option<u64> {
        let version = match self {
            Self::Read { value: None, .. } => None,
            Self::Read { version, .. } | Self::Put { version, .. } | Self::Delete { version, .. } => version,
            Self::Failed { current_version, .. } => current_version,
        };
        // Version 0 means that the key is absent. It does not reveal the version at which the key was deleted.
        version.filter(|&version| version > 0)
    }

    /// Whether the operation never writes.
    pub(super) fn observes_only(self) -> bool {
        matches!(self, Self::Read { .. } | Self::Failed { .. })
    }
}

/// One operation that takes part in the search.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) step: Step,
    pub(super) invoked_at: Nanoseconds,
    /// When the response arrived. `None` for a write that may take effect at any time, or never.
    pub(super) responded_at: Option<Nanoseconds>,
    /// The call's position in the list of operations from which the problem was built.
    pub(super) source: usize,
    /// For a write with an unknown outcome, the latest earlier such write that has the same effect.
    pub(super) twin_before: Option<usize>,
}

/// One key's operations, in the order of their invocation, in the form in which they are searched.
pub(super) struct Problem {
    pub(super) calls: Vec<Call>,
}

impl Problem {
    /// Builds the problem from the operations (sorted by invocation) as of the time `until`. An operation without a
    /// response by then is unknown, and one that certainly had no effect is omitted.
    pub(super) fn new(operations: &[&Operation], until: Nanoseconds) -> Self {
        assert!(operations.is_sorted_by_key(|operation| operation.invoked_at));
        let numbers = Numbers::new(operations, until);
        let mut twins: BTreeMap<Step, usize> = BTreeMap::new();
        let mut calls: Vec<Call> = Vec::with_capacity(operations.len());
        for (source, operation) in operations.iter().enumerate() {
            if operation.invoked_at > until {
                break;
            }
            let answered = answered_at(operation, until);
            let Some(step) = numbers.step(operation, answered.is_some()) else { continue };
            let twin_before = match answered {
                Some(_) => None,
                None => twins.insert(step, calls.len()),
            };
            let invoked_at = operation.invoked_at;
            calls.push(Call { step, invoked_at, responded_at: answered, source, twin_before });
        }
        Self { calls }
    }

    /// Returns how many operations have a known outcome, and so must be in the order.
    pub(super) fn known(&self) -> usize {
        self.calls.iter().filter(|call| call.responded_at.is_some()).count()
    }
}

/// When an operation's definite outcome arrived, if that was no later than `until`.
fn answered_at(operation: &Operation, until: Nanoseconds) -> Option<Nanoseconds> {
    match operation.outcome {
        Outcome::Unknown => None,
        _ => operation.responded_at.filter(|&at| at <= until),
    }
}

/// Assigns an ID to each value.
struct Numbers<'a> {
    numbers: BTreeMap<&'a Bytes, ValueId>,
}

impl<'a> Numbers<'a> {
    /// Numbers the values that appear in a response or a condition.
    fn new(operations: &[&'a Operation], until: Nanoseconds) -> Self {
        let mut seen = BTreeSet::new();
        for operation in operations {
            if let Action::Put { condition: Condition::IfValue(value), .. }
            | Action::Delete { condition: Condition::IfValue(value) } = &operation.action
            {
                seen.insert(value);
            }
            if let (Outcome::Read { value: Some(value), .. }, Some(_)) =
                (&operation.outcome, answered_at(operation, until))
            {
                seen.insert(value);
            }
        }
        // 0 is reserved for `UNSEEN`.
        let numbers = seen.into_iter().zip(1..).map(|(value, number)| (value, ValueId(number))).collect();
        Self { numbers }
    }

    fn number(&self, value: &Bytes) -> ValueId {
        self.numbers.get(value).copied().unwrap_or(UNSEEN)
    }

    fn requirement(&self, condition: &Condition) -> Requirement {
        match condition {
            Condition::None => Requirement::None,
            Condition::IfVersion(version) => Requirement::Version(*version),
            Condition::IfValue(value) => Requirement::Value(self.number(value)),
        }
    }

    /// Converts an operation to a step. `None` if it neither changes nor observes the register.
    fn step(&self, operation: &Operation, answered: bool) -> Option<Step> {
        let outcome = if answered { &operation.outcome } else { &Outcome::Unknown };
        let (version, existed) = match (&operation.action, outcome) {
            (_, Outcome::NotApplied) | (Action::Get, Outcome::Unknown) => return None,
            (Action::Get, Outcome::Read { value, version }) => {
                let value = value.as_ref().map(|value| self.number(value));
                return Some(Step::Read { value, version: *version });
            }
            (
                Action::Put { condition, .. } | Action::Delete { condition },
                Outcome::ConditionFailed { current_version },
            ) => {
                let requirement = self.requirement(condition);
                return Some(Step::Failed { requirement, current_version: *current_version });
            }
            (Action::Put { .. } | Action::Delete { .. }, Outcome::Written { version, existed }) => {
                (*version, *existed)
            }
            (Action::Put { .. }, Outcome::Unknown) => (None, None),
            // An unknown delete of an absent key changes nothing, so only the case of an existing key matters.
            (Action::Delete { .. }, Outcome::Unknown) => (None, Some(true)),
            (Action::Get, Outcome::Written { .. } | Outcome::ConditionFailed { .. })
            | (Action::Put { .. } | Action::Delete { .. }, Outcome::Read { .. }) => {
                panic!("the response does not match the request: {operation}")
            }
        };
        match &operation.action {
            Action::Get => None,
            Action::Put { value, condition } => {
                let (value, requirement) = (self.number(value), self.requirement(condition));
                Some(Step::Put { value, requirement, version, existed })
            }
            Action::Delete { condition } => {
                Some(Step::Delete { requirement: self.requirement(condition), version, existed })
            }
        }
    }
}
