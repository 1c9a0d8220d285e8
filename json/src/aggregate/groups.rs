//! The state of an aggregation's groups: adding fields, merging partial results, and the final result.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use krita_proto::v1;

use super::{Aggregation, Function, GROUPS_BYTES_MAX, GROUPS_MAX};
use crate::decimal::Decimal;
use crate::document::is_json;
use crate::scalar::Value;
use crate::scanner::{quote, unquote_text};
use crate::{Error, Number};

/// Ends each field of a group's key. JSON text never contains it.
const KEY_TERMINATOR: char = '\0';

/// What a group and each of its measures count toward the size, besides their text.
const OVERHEAD_BYTES: usize = 24;

/// A number in a key has no exponent, unless that is at least this large.
const PLAIN_EXPONENT_MAX: usize = 40;

/// A partial result.
#[derive(Clone, Debug)]
pub struct Groups {
    functions: Vec<Function>,
    key_fields: usize,
    /// The position in `groups` of each key. A key consists of the terminated, canonical texts of its fields.
    positions: BTreeMap<String, usize>,
    groups: Vec<Group>,
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Group {
    rows: u64,
    /// One for each function.
    states: Vec<State>,
}

/// One measure of one group.
#[derive(Clone, Debug, Default)]
struct State {
    /// The number of fields that have contributed.
    count: u64,
    sum: Number,
    /// The JSON text of the minimum or maximum; empty if there is none.
    extreme: String,
    /// The canonical spelling of `extreme`, if that is a time.
    extreme_time: Option<Value<'static>>,
}

impl Groups {
    /// The result of no values.
    pub fn new(aggregation: &Aggregation) -> Self {
        Self {
            functions: aggregation.measures.iter().map(|(function, _)| *function).collect(),
            key_fields: aggregation.group_fields.len(),
            positions: BTreeMap::new(),
            groups: Vec::new(),
            bytes: 0,
        }
    }

    /// The size that [`GROUPS_BYTES_MAX`] limits: the text of the keys, minimums and maximums, the digits of very long
    /// sums, and 24 bytes for each group and each of its measures.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the partial result of other values.
    ///
    /// # Errors
    /// A limit is exceeded, or `partial` does not belong to this aggregation. The groups are then incomplete.
    pub fn merge(&mut self, partial: &v1::Aggregates) -> Result<(), Error> {
        let is_field = |text: &String| text.trim_ascii() == text.as_str() && is_json(text.as_bytes());
        let mut key = String::new();
        for group in &partial.groups {
            let is_valid = (group.key.len(), group.values.len()) == (self.key_fields, self.functions.len())
                && group.key.iter().chain(group.values.iter().map(|value| &value.json)).all(is_field);
            if !is_valid {
                return Err(Error::new("a partial result does not match its aggregation"));
            }
            key.clear();
            group.key.iter().try_for_each(|text| push_key(&mut key, text))?;
            let position = self.add_rows(&key, group.count)?;
            for (measure, value) in group.values.iter().enumerate().filter(|(_, value)| value.count > 0) {
                self.update(position, measure, &value.json, value.count)?;
            }
        }
        Ok(())
    }

    /// Returns the partial result for [`Groups::merge`].
    pub fn to_partial(&self) -> v1::Aggregates {
        self.to_wire(State::to_partial)
    }

    /// Returns the final result, sorted by key. Without fields to group by, it has exactly one group.
    pub fn finish(mut self) -> v1::Aggregates {
        if self.key_fields == 0 {
            self.add_rows("", 0).expect("the only group is within the limits");
        }
        let mut result = self.to_wire(State::to_final);
        // The sort is stable, so different spellings of one instant stay in the order of their text.
        result
            .groups
            .sort_by(|a, b| a.key.iter().map(|text| rank(text)).cmp(b.key.iter().map(|text| rank(text))));
        result
    }

    /// Counts rows of the group with this key, and returns the group's position.
    pub(super) fn add_rows(&mut self, key: &str, rows: u64) -> Result<usize, Error> {
        if let Some(&position) = self.positions.get(key) {
            self.groups[position].rows = self.groups[position].rows.saturating_add(rows);
            return Ok(position);
        }
        if self.groups.len() == GROUPS_MAX {
            return Err(Error::new(format!(
                "an aggregation must have at most {GROUPS_MAX} groups: narrow the range or the filter, or group by \
                 fewer fields"
            )));
        }
        self.resize(0, key.len() + OVERHEAD_BYTES * (1 + self.functions.len()))?;
        self.positions.insert(key.to_owned(), self.groups.len());
        self.groups.push(Group { rows, states: vec![State::default(); self.functions.len()] });
        Ok(self.groups.len() - 1)
    }

    /// Adds a field's valid JSON text to a measure of the group at `position`. Returns the size of that measure.
    pub(super) fn add_field(&mut self, position: usize, measure: usize, text: &str) -> Result<usize, Error> {
        self.update(position, measure, text, 1)
    }

    /// Like [`Groups::add_field`], for a text that stands for `count` fields.
    fn update(&mut self, position: usize, measure: usize, text: &str, count: u64) -> Result<usize, Error> {
        let state = &mut self.groups[position].states[measure];
        let before = state.bytes();
        state.add(self.functions[measure], text, count)?;
        let after = state.bytes();
        self.resize(before, after)?;
        Ok(OVERHEAD_BYTES + after)
    }

    fn resize(&mut self, removed: usize, added: usize) -> Result<(), Error> {
        self.bytes = self.bytes + added - removed;
        if self.bytes > GROUPS_BYTES_MAX {
            return Err(Error::new(format!(
                "the groups of an aggregation must have at most {GROUPS_BYTES_MAX} bytes: narrow the range or the \
                 filter, or use fewer or shorter fields"
            )));
        }
        Ok(())
    }

    fn to_wire(&self, value_of: fn(&State, Function) -> v1::MeasureValue) -> v1::Aggregates {
        let groups = self.positions.iter().map(|(key, position)| {
            let Group { rows, states } = &self.groups[*position];
            v1::AggregateGroup {
                key: key.split_terminator(KEY_TERMINATOR).map(str::to_owned).collect(),
                count: *rows,
                values: states.iter().zip(&self.functions).map(|(state, of)| value_of(state, *of)).collect(),
            }
        });
        v1::Aggregates { groups: groups.collect() }
    }
}

impl State {
    fn add(&mut self, function: Function, text: &str, count: u64) -> Result<(), Error> {
        // As in SQL, every function ignores null.
        if text == "null" {
            return Ok(());
        }
        match function {
            Function::Count => {}
            Function::Sum | Function::Average if is_number(text) => {
                self.sum = self.sum.checked_add(&Number::parse(text)?)?;
            }
            Function::Sum | Function::Average => return Err(wrong_type(function, "a number")),
            Function::Min | Function::Max => self.offer(function, text)?,
        }
        self.count = self.count.saturating_add(count);
        Ok(())
    }

    /// Makes `text` the extreme if it is beyond the current one.
    fn offer(&mut self, function: Function, text: &str) -> Result<(), Error> {
        let value =
            Value::of_field(text).ok_or_else(|| wrong_type(function, "a boolean, a number or a string"))?;
        let (time, extreme) = (value.to_time(), Value::of_field(&self.extreme));
        // Otherwise "990.00" would be greater than 5000.
        if extreme.as_ref().is_some_and(|extreme| !extreme.has_type_of(&value)) {
            return Err(wrong_type(function, "values of one type"));
        }
        let wanted = if function == Function::Min { Ordering::Less } else { Ordering::Greater };
        let replaces = extreme.is_none_or(|extreme| {
            let ordering =
                time.as_ref().unwrap_or(&value).cmp(self.extreme_time.as_ref().unwrap_or(&extreme));
            // Among equal values, the choice must not depend on their order.
            ordering == wanted || (ordering.is_eq() && text < self.extreme.as_str())
        });
        if replaces {
            text.clone_into(&mut self.extreme);
            self.extreme_time = time;
        }
        Ok(())
    }

    fn bytes(&self) -> usize {
        self.extreme.len() + self.sum.excess_digits()
    }

    fn to_partial(&self, function: Function) -> v1::MeasureValue {
        let json = match function {
            Function::Count => self.count.to_string(),
            Function::Sum | Function::Average => self.sum.to_string(),
            Function::Min | Function::Max if self.extreme.is_empty() => "null".to_owned(),
            Function::Min | Function::Max => self.extreme.clone(),
        };
        v1::MeasureValue { json, count: self.count, rounded: false }
    }

    fn to_final(&self, function: Function) -> v1::MeasureValue {
        if function != Function::Average {
            return self.to_partial(function);
        }
        let (json, rounded) = match self.sum.divide(self.count) {
            Some(quotient) => (quotient.value.to_string(), quotient.rounded),
            None => ("null".to_owned(), false),
        };
        v1::MeasureValue { json, count: self.count, rounded }
    }
}

/// Appends a field's valid JSON text to a key, in the spelling that all equal scalars share.
pub(super) fn push_key(key: &mut String, text: &str) -> Result<(), Error> {
    if is_number(text) {
        push_number(key, text)?;
    } else if text.starts_with('"') && text.contains('\\') {
        // A string with an unpaired surrogate keeps its spelling.
        let canonical = unquote_text(text).map(|string| quote(&string));
        key.push_str(&canonical.map_or(Cow::Borrowed(text), Cow::Owned));
    } else {
        key.push_str(text);
    }
    key.push(KEY_TERMINATOR);
    Ok(())
}

/// Appends a number without trailing zeros in its fraction.
fn push_number(key: &mut String, text: &str) -> Result<(), Error> {
    if text.len() <= PLAIN_EXPONENT_MAX && text.bytes().all(|byte| byte.is_ascii_digit()) {
        key.push_str(text);
        return Ok(());
    }
    let number = Decimal::new(text);
    let (count, magnitude) = (number.digits().count(), number.exponent().unsigned_abs() as usize);
    if count == 0 && number.sign().is_ne() {
        return Err(Error::new("cannot group by a number whose exponent exceeds 32 bits"));
    }
    let is_plain = magnitude < PLAIN_EXPONENT_MAX;
    let (leading_zeros, integer_digits) = match (is_plain, number.exponent() < 0) {
        (true, true) => (magnitude, 1),
        (true, false) => (0, magnitude + 1),
        (false, _) => (0, 1),
    };
    if number.sign().is_lt() {
        key.push('-');
    }
    let digits = std::iter::repeat_n(0, leading_zeros).chain(number.digits()).chain(std::iter::repeat(0));
    for (position, digit) in digits.take(integer_digits.max(leading_zeros + count)).enumerate() {
        if position == integer_digits {
            key.push('.');
        }
        key.push(char::from(b'0' + digit));
    }
    if !is_plain {
        write!(key, "e{}", number.exponent()).expect("a string accepts any text");
    }
    Ok(())
}

fn wrong_type(function: Function, wanted: &str) -> Error {
    Error::new(format!("{function} needs {wanted}; correct the value, or exclude it with a filter"))
}

fn is_number(text: &str) -> bool {
    matches!(text.as_bytes().first(), Some(b'-' | b'0'..=b'9'))
}

/// The place of a key's field in the result: scalars as in `order_by`, and then arrays and objects.
fn rank(text: &str) -> (bool, Option<Value<'_>>) {
    let value = Value::of_field(text);
    (value.is_none(), value.map(|value| value.to_time().unwrap_or(value)))
}
