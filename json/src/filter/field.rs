//! Builds filters in Rust. Names and constants stay data, so user input cannot change a filter's structure.

use super::{Comparison, Filter, Node, Predicate};
use crate::{Error, Path, Scalar};

/// A field of a JSON object, from which to build conditions. No condition holds if the field is missing.
///
/// Numbers compare by exact value, and strings by code point. A time ([`Scalar::time`] or a `SystemTime`) compares by
/// instant with strings in RFC 3339 form. If the field's type differs from the constant's, only [`Field::not_equals`]
/// holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field(Path);

impl Field {
    /// The top-level member with exactly this name. For a nested field, use [`Field::member`] or [`Field::parse`].
    pub fn new(name: impl Into<String>) -> Self {
        Self(Path::unchecked(name.into()))
    }

    /// The field at a path in text form, such as `address.city` or `lines[].sku`.
    pub fn parse(path: &str) -> Result<Self, Error> {
        Path::parse(path).map(Self)
    }

    /// The member of this field with exactly this name.
    #[must_use]
    pub fn member(mut self, name: impl Into<String>) -> Self {
        self.0.push_unchecked(name.into());
        self
    }

    /// Any element of this field, which is an array: `field[]`. A condition holds if it holds for some element. Two
    /// conditions may hold for different elements.
    #[must_use]
    pub fn elements(mut self) -> Self {
        self.0.push_elements_unchecked();
        self
    }

    /// Holds if the field is an array with an element that equals `value`.
    pub fn contains(&self, value: impl Into<Scalar>) -> Filter {
        self.clone().elements().equals(value)
    }

    /// `field = value`
    pub fn equals(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::Equal, value.into()))
    }

    /// `field != value`
    pub fn not_equals(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::NotEqual, value.into()))
    }

    /// `field < value`
    pub fn less_than(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::Less, value.into()))
    }

    /// `field <= value`
    pub fn at_most(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::LessOrEqual, value.into()))
    }

    /// `field > value`
    pub fn greater_than(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::Greater, value.into()))
    }

    /// `field >= value`
    pub fn at_least(&self, value: impl Into<Scalar>) -> Filter {
        self.condition(Predicate::Compare(Comparison::GreaterOrEqual, value.into()))
    }

    /// Holds if the field equals one of `values`.
    pub fn one_of(&self, values: impl IntoIterator<Item: Into<Scalar>>) -> Filter {
        self.condition(Predicate::one_of(values.into_iter().map(Into::into).collect()))
    }

    /// Holds if the field is a string that starts with `prefix`.
    pub fn starts_with(&self, prefix: impl Into<String>) -> Filter {
        self.condition(Predicate::StartsWith(prefix.into()))
    }

    /// Holds if the field exists, even if it is null.
    pub fn exists(&self) -> Filter {
        self.condition(Predicate::Exists)
    }

    fn condition(&self, predicate: Predicate) -> Filter {
        Filter::new(Node::Condition(self.0.clone(), predicate))
    }
}

impl From<Path> for Field {
    fn from(path: Path) -> Self {
        Self(path)
    }
}
