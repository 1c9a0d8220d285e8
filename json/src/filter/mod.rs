//! Filters: conditions on the fields of a JSON value, combined with `and`, `or` and `not`.
//!
//! This file defines filters, their limits and their evaluation. `field` builds filters in Rust, `wire` and `syntax`
//! convert them to and from protobuf and text, `ranges` derives which index ranges to read, `ordered` evaluates one
//! together with an order, and `mismatch` explains why a value does not match.

mod field;
mod mismatch;
mod ordered;
mod ranges;
mod syntax;
mod wire;

use std::cell::OnceCell;
use std::cmp::Ordering;
use std::ops::{BitAnd, BitOr, Not};

use smallvec::SmallVec;

pub use field::Field;
pub use mismatch::{FieldType, TypeMismatch};
pub use ordered::OrderedFilter;

use crate::document::{find_fields, visit_matches};
use crate::error::check_limit;
use crate::scalar::Value;
use crate::{
    Error, FILTER_BYTES_MAX, FILTER_CONDITIONS_MAX, FILTER_CONSTANTS_MAX, FILTER_DEPTH_MAX,
    FILTER_ELEMENT_CONDITIONS_MAX, Path, Scalar,
};

/// A condition on a JSON value. Build it from [`Field`]s with `&`, `|` and `!`, or parse its text form.
///
/// A condition is always true or false, never unknown. A condition on a missing field is false, so its negation is
/// true.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    root: Node,
    /// The stems of the paths in `root`, sorted and distinct.
    stems: Vec<Path>,
}

impl Filter {
    /// Holds if all `filters` hold. An empty list always holds.
    pub fn all(filters: impl IntoIterator<Item = Self>) -> Self {
        Self::new(Node::join(Junction::And, filters.into_iter().map(|filter| filter.root)))
    }

    /// Holds if at least one of `filters` does.
    pub fn any(filters: impl IntoIterator<Item = Self>) -> Self {
        Self::new(Node::join(Junction::Or, filters.into_iter().map(|filter| filter.root)))
    }

    /// Holds if both filters do.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self::all([self, other])
    }

    /// Holds if either filter does.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self::any([self, other])
    }

    /// Checks that the filter is within the limits. [`Filter::parse`] and [`Filter::from_wire`] already check this, but
    /// the builders do not.
    pub fn validate(&self) -> Result<(), Error> {
        Size::default().add_node(&self.root, 1)
    }

    /// Returns whether `value` is JSON and satisfies the filter.
    pub fn matches(&self, value: &[u8]) -> bool {
        self.fields(value).is_some_and(|fields| self.root.holds(&self.stems, &fields))
    }

    /// Returns the fields that the conditions name, sorted and distinct.
    pub fn paths(&self) -> Vec<&Path> {
        let mut paths = Vec::new();
        self.root.collect_paths(&mut paths);
        paths.sort();
        paths.dedup();
        paths
    }

    /// The fields that the filter reads, sorted and distinct.
    pub(crate) fn stems(&self) -> &[Path] {
        &self.stems
    }

    /// Like [`Filter::matches`], given the valid JSON text at each of the [stems](Filter::stems).
    pub(crate) fn holds_for<'a>(&self, texts: impl Iterator<Item = Option<&'a str>>) -> bool {
        let fields: SmallVec<_, 4> = texts.map(|text| text.map(FieldValue::new)).collect();
        self.root.holds(&self.stems, &fields)
    }

    /// Returns the field at each of `self.stems`, or `None` if `value` is not JSON.
    fn fields<'a>(&self, value: &'a [u8]) -> Option<SmallVec<Option<FieldValue<'a>>, 4>> {
        let mut found: SmallVec<Option<&'a str>, 4> = std::iter::repeat_n(None, self.stems.len()).collect();
        find_fields(value, &self.stems, &mut found)?;
        // Decoding takes time in proportion to a field's length, so it must not be repeated for each condition.
        Some(found.into_iter().map(|text| text.map(FieldValue::new)).collect())
    }

    fn new(root: Node) -> Self {
        let mut paths = Vec::new();
        root.collect_paths(&mut paths);
        Self { stems: Path::stems(paths), root }
    }

    fn validated(root: Node) -> Result<Self, Error> {
        let filter = Self::new(root);
        filter.validate()?;
        Ok(filter)
    }
}

impl BitAnd for Filter {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.and(other)
    }
}

impl BitOr for Filter {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.or(other)
    }
}

impl Not for Filter {
    type Output = Self;

    fn not(self) -> Self {
        Self { root: Node::Not(Box::new(self.root)), stems: self.stems }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Node {
    Condition(Path, Predicate),
    /// Operands joined by `and` or `or`. The list never has exactly one operand, and no operand is a list with the same
    /// junction, so each filter has only one text form.
    List(Junction, Vec<Node>),
    Not(Box<Node>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Junction {
    And,
    Or,
}

impl Node {
    fn join(junction: Junction, nodes: impl IntoIterator<Item = Self>) -> Self {
        let mut operands = Vec::new();
        for node in nodes {
            match node {
                Self::List(inner, nodes) if inner == junction => operands.extend(nodes),
                Self::Condition(..) | Self::List(..) | Self::Not(_) => operands.push(node),
            }
        }
        match <[Self; 1]>::try_from(operands) {
            Ok([only]) => only,
            Err(operands) => Self::List(junction, operands),
        }
    }

    /// Evaluates the node. `fields[i]` is the field at `stems[i]`, or `None` if it is missing. `stems` is sorted.
    fn holds(&self, stems: &[Path], fields: &[Option<FieldValue<'_>>]) -> bool {
        match self {
            Self::Condition(path, predicate) => match &fields[path.stem_position(stems)] {
                Some(array) if path.has_elements() => {
                    visit_matches(array.text, path, &mut |text| predicate.holds(&FieldValue::new(text)))
                }
                Some(field) => predicate.holds(field),
                None => false,
            },
            Self::List(Junction::And, nodes) => nodes.iter().all(|node| node.holds(stems, fields)),
            Self::List(Junction::Or, nodes) => nodes.iter().any(|node| node.holds(stems, fields)),
            Self::Not(node) => !node.holds(stems, fields),
        }
    }

    fn collect_paths<'a>(&'a self, paths: &mut Vec<&'a Path>) {
        match self {
            Self::Condition(path, _) => paths.push(path),
            Self::List(_, nodes) => nodes.iter().for_each(|node| node.collect_paths(paths)),
            Self::Not(node) => node.collect_paths(paths),
        }
    }
}

/// A field that exists.
struct FieldValue<'a> {
    text: &'a str,
    /// The field's value, or `None` if it is an array or an object.
    scalar: Option<Value<'a>>,
    time: OnceCell<Option<Value<'static>>>,
}

impl<'a> FieldValue<'a> {
    fn new(text: &'a str) -> Self {
        Self { text, scalar: Value::of_field(text), time: OnceCell::new() }
    }

    /// The field's canonical spelling, if it is a time.
    fn time(&self) -> Option<&Value<'a>> {
        self.time.get_or_init(|| self.scalar.as_ref()?.to_time()).as_ref()
    }
}

/// What a condition requires of a field that exists.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Predicate {
    Compare(Comparison, Scalar),
    /// The field must equal one of these constants, which are sorted by value, with the times last.
    OneOf(Vec<Scalar>),
    StartsWith(String),
    Exists,
}

impl Predicate {
    fn one_of(mut constants: Vec<Scalar>) -> Self {
        constants.sort_by(|a, b| (a.is_time(), a.value()).cmp(&(b.is_time(), b.value())));
        Self::OneOf(constants)
    }

    fn holds(&self, field: &FieldValue<'_>) -> bool {
        let scalar = field.scalar.as_ref();
        match self {
            Self::Compare(comparison, constant) => {
                let scalar = if constant.is_time() { field.time() } else { scalar };
                let constant = constant.value();
                match scalar.filter(|value| value.has_type_of(&constant)) {
                    Some(value) => comparison.accepts(value.cmp(&constant)),
                    None => *comparison == Comparison::NotEqual,
                }
            }
            Self::OneOf(constants) => {
                let (plain, times) = constants.split_at(constants.partition_point(|it| !it.is_time()));
                let is_among = |constants: &[Scalar], value: Option<&Value<'_>>| {
                    value.is_some_and(|value| constants.binary_search_by(|it| it.value().cmp(value)).is_ok())
                };
                is_among(plain, scalar) || !times.is_empty() && is_among(times, field.time())
            }
            Self::StartsWith(prefix) => {
                matches!(scalar, Some(Value::String(text)) if text.starts_with(prefix.as_bytes()))
            }
            Self::Exists => true,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    /// Whether the comparison holds, given the `ordering` of the field relative to the constant.
    fn accepts(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

/// The size of a filter so far. Its methods fail as soon as a limit is exceeded.
#[derive(Default)]
struct Size {
    conditions: usize,
    element_conditions: usize,
    constants: usize,
    bytes: usize,
}

impl Size {
    fn add_node(&mut self, node: &Node, depth: usize) -> Result<(), Error> {
        check_depth(depth)?;
        match node {
            Node::Condition(path, predicate) => self.add_condition(path, predicate),
            // `true` and `false` count as conditions, so that the number of nodes is bounded.
            Node::List(_, nodes) if nodes.is_empty() => self.count_condition(),
            Node::List(_, nodes) => nodes.iter().try_for_each(|node| self.add_node(node, depth + 1)),
            Node::Not(node) => self.add_node(node, depth + 1),
        }
    }

    fn add_condition(&mut self, path: &Path, predicate: &Predicate) -> Result<(), Error> {
        self.count_condition()?;
        path.validate()?;
        self.element_conditions += usize::from(path.has_elements());
        check_limit(
            "a filter",
            self.element_conditions,
            FILTER_ELEMENT_CONDITIONS_MAX,
            "conditions on elements",
        )?;
        self.add_bytes(path.bytes())?;
        match predicate {
            Predicate::Compare(_, constant) => self.add_constant(constant),
            Predicate::OneOf(constants) => {
                constants.iter().try_for_each(|constant| self.add_constant(constant))
            }
            Predicate::StartsWith(prefix) => self.add_constant(&prefix.into()),
            Predicate::Exists => Ok(()),
        }
    }

    fn count_condition(&mut self) -> Result<(), Error> {
        self.conditions += 1;
        check_limit("a filter", self.conditions, FILTER_CONDITIONS_MAX, "conditions")
    }

    fn add_constant(&mut self, constant: &Scalar) -> Result<(), Error> {
        constant.validate()?;
        self.constants += 1;
        check_limit("a filter", self.constants, FILTER_CONSTANTS_MAX, "constants")?;
        self.add_bytes(constant.bytes())
    }

    fn add_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes += bytes;
        check_limit("a filter", self.bytes, FILTER_BYTES_MAX, "bytes of names and constants")
    }
}

fn check_depth(depth: usize) -> Result<(), Error> {
    check_limit("a filter", depth, FILTER_DEPTH_MAX, "levels of nesting")
}
