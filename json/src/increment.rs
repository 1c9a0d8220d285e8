//! Exact increments of numeric fields, which a patch applies after its merge.

use std::collections::BTreeMap;
use std::fmt;

use krita_proto::v1;

use crate::document::is_object;
use crate::error::check_limit;
use crate::scanner::{quote, unquote, visit_members};
use crate::{Error, NUMBER_DIGITS_MAX, Number, Path, merge_patch};

/// The maximum number of increments in a patch.
pub const INCREMENTS_MAX: usize = 64;

/// An exact addition to one field, with optional bounds on the sum. A missing field counts as 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Increment {
    path: Path,
    delta: Number,
    at_least: Option<Number>,
    at_most: Option<Number>,
}

/// The increments of one patch: at most [`INCREMENTS_MAX`], of fields that do not contain each other.
///
/// The text form is a list such as `stock.left=-1,at_least=0,sold=1`. A bound applies to the increment before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Increments(
    /// Sorted by the names of their paths.
    Vec<Increment>,
);

/// Why valid increments cannot be applied to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncrementError {
    /// The field holds something else, or something on its path is not an object.
    #[error("an incremented field is not a number")]
    NotANumber,
    /// The sum violates a bound.
    #[error("an incremented field would be out of bounds")]
    OutOfBounds,
    /// The field or the sum exceeds [`NUMBER_DIGITS_MAX`].
    #[error("an incremented field would have more than {limit} digits", limit = NUMBER_DIGITS_MAX)]
    TooManyDigits,
}

impl Increment {
    /// Adds `delta`, which may be negative, to the field at `path`.
    pub fn new(path: Path, delta: impl Into<Number>) -> Self {
        Self { path, delta: delta.into(), at_least: None, at_most: None }
    }

    /// Requires the sum to be at least `bound`.
    #[must_use]
    pub fn at_least(self, bound: impl Into<Number>) -> Self {
        Self { at_least: Some(bound.into()), ..self }
    }

    /// Requires the sum to be at most `bound`.
    #[must_use]
    pub fn at_most(self, bound: impl Into<Number>) -> Self {
        Self { at_most: Some(bound.into()), ..self }
    }

    /// Parses the wire form.
    pub fn from_wire(wire: &v1::FieldIncrement) -> Result<Self, Error> {
        let path = wire.path.as_ref().ok_or_else(|| Error::new("an increment must have a path"))?;
        let bound = |text: &Option<String>| text.as_deref().map(Number::parse).transpose();
        Ok(Self {
            path: Path::from_wire(path)?,
            delta: Number::parse(&wire.delta)?,
            at_least: bound(&wire.at_least)?,
            at_most: bound(&wire.at_most)?,
        })
    }

    fn to_wire(&self) -> v1::FieldIncrement {
        v1::FieldIncrement {
            path: Some(self.path.to_wire()),
            delta: self.delta.to_string(),
            at_least: self.at_least.as_ref().map(Number::to_string),
            at_most: self.at_most.as_ref().map(Number::to_string),
        }
    }

    fn validate(&self) -> Result<(), Error> {
        let Self { path, at_least, at_most, .. } = self;
        path.validate()?;
        if path.has_elements() {
            return Err(Error::new(format!("cannot increment {path}: the path must not enter an array")));
        }
        if at_least.as_ref().zip(at_most.as_ref()).is_some_and(|(lowest, highest)| lowest > highest) {
            return Err(Error::new(format!(
                "cannot increment {path}: at_least must not be greater than at_most"
            )));
        }
        Ok(())
    }

    /// Adds to the JSON text of the field.
    fn sum(&self, field: Option<&str>) -> Result<Number, IncrementError> {
        let field = field.unwrap_or("0");
        if !field.starts_with(|c: char| c == '-' || c.is_ascii_digit()) {
            return Err(IncrementError::NotANumber);
        }
        let sum = Number::parse(field).and_then(|number| number.checked_add(&self.delta));
        let sum = sum.map_err(|_| IncrementError::TooManyDigits)?;
        let is_within = self.at_least.as_ref().is_none_or(|bound| sum >= *bound)
            && self.at_most.as_ref().is_none_or(|bound| sum <= *bound);
        if is_within { Ok(sum) } else { Err(IncrementError::OutOfBounds) }
    }
}

impl Increments {
    /// Validates a list of increments.
    pub fn new(increments: impl IntoIterator<Item = Increment>) -> Result<Self, Error> {
        let mut increments: Vec<Increment> = increments.into_iter().take(INCREMENTS_MAX + 1).collect();
        check_limit("a patch", increments.len(), INCREMENTS_MAX, "increments")?;
        increments.iter().try_for_each(Increment::validate)?;
        increments.sort_by(|one, other| one.path.names().cmp(other.path.names()));
        match increments.windows(2).find(|pair| pair[1].path.names().starts_with(pair[0].path.names())) {
            Some(pair) => Err(Error::new(format!(
                "cannot increment both {} and {}: the fields must be different, and not contain each other",
                pair[0].path, pair[1].path
            ))),
            None => Ok(Self(increments)),
        }
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut increments: Vec<Increment> = Vec::new();
        for item in split_outside_quotes(text) {
            let (name, number) = item
                .rsplit_once('=')
                .ok_or_else(|| Error::new("an increment must be written as FIELD=DELTA, such as stock=-1"))?;
            let number = Number::parse(number.trim())?;
            let bound = match name.trim() {
                "at_least" => increments.last_mut().map(|increment| &mut increment.at_least),
                "at_most" => increments.last_mut().map(|increment| &mut increment.at_most),
                field if resembles_bound(field) => {
                    return Err(Error::new(format!(
                        "write a bound as at_least or at_most; to increment a field named {field}, put it in double \
                         quotes"
                    )));
                }
                field => {
                    let path = Path::parse(field).map_err(|error| Error::new(format!("{field}: {error}")))?;
                    increments.push(Increment::new(path, number));
                    continue;
                }
            };
            match bound {
                Some(bound @ None) => *bound = Some(number),
                Some(Some(_)) | None => {
                    return Err(Error::new(
                        "a bound must follow its increment once, as in stock=-1,at_least=0",
                    ));
                }
            }
        }
        Self::new(increments)
    }

    /// Validates the wire form.
    pub fn from_wire(wire: &[v1::FieldIncrement]) -> Result<Self, Error> {
        check_limit("a patch", wire.len(), INCREMENTS_MAX, "increments")?;
        Self::new(wire.iter().map(Increment::from_wire).collect::<Result<Vec<_>, _>>()?)
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> Vec<v1::FieldIncrement> {
        self.0.iter().map(Increment::to_wire).collect()
    }

    /// Returns the increments.
    pub fn into_vec(self) -> Vec<Increment> {
        self.0
    }

    /// Applies all increments to a value, or none. Other fields keep their text, and missing objects are created.
    pub fn apply(&self, value: Vec<u8>) -> Result<Vec<u8>, IncrementError> {
        if self.0.is_empty() {
            return Ok(value);
        }
        let text = str::from_utf8(&value).map_err(|_| IncrementError::NotANumber)?;
        let patch = patch_of_sums(text, 0, &self.0)?;
        merge_patch(Some(&value), patch.as_bytes()).map_err(|_| IncrementError::NotANumber)
    }
}

impl fmt::Display for Increments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Increment { path, delta, at_least, at_most }) in self.0.iter().enumerate() {
            let (separator, field) = (if index == 0 { "" } else { "," }, path.to_string());
            let mark = if resembles_bound(&field) { "\"" } else { "" };
            write!(f, "{separator}{mark}{field}{mark}={delta}")?;
            at_least.iter().try_for_each(|bound| write!(f, ",at_least={bound}"))?;
            at_most.iter().try_for_each(|bound| write!(f, ",at_most={bound}"))?;
        }
        Ok(())
    }
}

/// Whether `name` is some spelling of a bound. Taking `at-least` for a field would silently drop the bound.
fn resembles_bound(name: &str) -> bool {
    matches!(name.replace(['_', '-'], "").to_ascii_lowercase().as_str(), "atleast" | "atmost")
}

/// Returns the merge patch that sets each field to its sum. The first `depth` names of every path lead to `object`, and
/// each path has at least one more.
fn patch_of_sums(object: &str, depth: usize, increments: &[Increment]) -> Result<String, IncrementError> {
    let mut members = BTreeMap::new();
    let visited = visit_members(object, |member| {
        members.insert(unquote(member.quoted_name), member.value);
    });
    if visited.is_none() || !is_object(object) {
        return Err(IncrementError::NotANumber);
    }
    let mut changes = Vec::new();
    for group in increments.chunk_by(|one, other| one.path.names()[depth] == other.path.names()[depth]) {
        let names = group[0].path.names();
        let member = members.get(names[depth].as_bytes()).copied();
        let change = match names.len() == depth + 1 {
            true => group[0].sum(member)?.to_string(),
            false => patch_of_sums(member.unwrap_or("{}"), depth + 1, group)?,
        };
        changes.push(format!("{}:{change}", quote(&names[depth])));
    }
    Ok(format!("{{{}}}", changes.join(",")))
}

/// Splits at the commas that are not inside a JSON string.
fn split_outside_quotes(text: &str) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.split(move |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = is_quoted && c == '\\' && !is_escaped;
        c == ',' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(value: &str, increments: &str) -> Result<String, IncrementError> {
        let result = Increments::parse(increments).unwrap().apply(value.into());
        result.map(|value| String::from_utf8(value).unwrap())
    }

    #[test]
    fn sums_are_exact_and_other_fields_keep_their_text() {
        for (value, increments, expected) in [
            (r#"{"a":0.1,"b":1e2}"#, "a=0.2", r#"{"a":0.3,"b":1e2}"#),
            (r#"{"a":19.90}"#, "a=-1", r#"{"a":18.90}"#),
            (r#"{"a":9223372036854775807}"#, "a=1", r#"{"a":9223372036854775808}"#),
            (r#"{"a":{"x":1}}"#, "b.c=5,a.y=-2,a.x=1", r#"{"a":{"x":2,"y":-2},"b":{"c":5}}"#),
            (r#"{"a":1,"a":5}"#, "a=1", r#"{"a":6}"#),
            (r#"{"x,=y":1}"#, r#""x,=y"=1,"at_most"=2"#, r#"{"x,=y":2,"at_most":2}"#),
        ] {
            assert_eq!(apply(value, increments).as_deref(), Ok(expected), "{increments}");
        }
    }

    #[test]
    fn bounds_are_inclusive_and_apply_to_the_sum() {
        let increments = "n=-3,at_least=0,at_most=10";
        assert!(apply(r#"{"n":3}"#, increments).is_ok() && apply(r#"{"n":13.0}"#, increments).is_ok());
        for value in [r#"{"n":2.99}"#, r#"{"n":14}"#, "{}"] {
            assert_eq!(apply(value, increments), Err(IncrementError::OutOfBounds), "{value}");
        }
    }

    #[test]
    fn only_numbers_inside_objects_are_incremented() {
        for value in [r#"{"a":{"n":"1"}}"#, r#"{"a":{"n":null}}"#, r#"{"a":[1]}"#, r#"{"a":null}"#, "7"] {
            assert_eq!(apply(value, "a.n=1"), Err(IncrementError::NotANumber), "{value}");
        }
        assert_eq!(apply(r#"{"n":1e999999}"#, "n=1"), Err(IncrementError::TooManyDigits));
    }

    #[test]
    fn invalid_increments_are_rejected() {
        let many: Vec<String> = (0..=INCREMENTS_MAX).map(|n| format!("f{n}=1")).collect();
        let wrong =
            ["", "a", "a=x", "a=1,a=2", "a.b=1,a=1", "at_least=0", "a=1,at_least=2,at_most=1", "a[]=1"];
        for text in wrong.into_iter().chain([many.join(",").as_str()]) {
            assert!(Increments::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn misspelled_bound_is_not_a_field() {
        for name in ["atleast", "at-least", "atMost", "AT_MOST"] {
            assert!(Increments::parse(&format!("a=-1,{name}=0")).is_err(), "{name}");
            let quoted = Increments::parse(&format!("a=-1,\"{name}\"=0")).unwrap();
            assert_eq!(Increments::parse(&quoted.to_string()), Ok(quoted));
        }
    }

    #[test]
    fn text_and_wire_forms_round_trip() {
        let increments = Increments::parse(r#"b."c,d"=-1.50,at_least=0,"at_least"=1,at_most=9"#).unwrap();
        assert_eq!(Increments::parse(&increments.to_string()).as_ref(), Ok(&increments));
        assert_eq!(Increments::from_wire(&increments.to_wire()), Ok(increments));
    }
}
