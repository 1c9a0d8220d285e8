//! Computes the index ranges that contain all matches of a filter.
//!
//! A time's text and its canonical spelling start with dates that are at most a day apart. So where a condition
//! compares one of them and the index holds the other, the range grows by a day at each end. If all stored times are
//! spelled in UTC, it grows only to whole seconds.

use super::{Comparison, Filter, Junction, Node, Predicate};
use crate::scalar::Value;
use crate::time::{Date, SECONDS_BYTES, Spelling};
use crate::{Path, Scalar, Term, TermKind, TermRange};

/// How an index encodes times, and how its values spell them.
#[derive(Clone, Copy)]
struct Times {
    kind: TermKind,
    spelling: Spelling,
}

impl Filter {
    /// Returns sorted, disjoint ranges such that every matching value has a text term for `path` in one of them. Other
    /// values may too, so the caller must still apply the filter. An empty list means that nothing can match.
    ///
    /// Returns `None` if the filter does not restrict the field to scalars, so that an index on it would miss matches.
    pub fn term_ranges(&self, path: &Path) -> Option<Vec<TermRange>> {
        self.ranges_of(path, TermKind::Text, Spelling::Any)
    }

    /// Like [`Filter::term_ranges`], for either kind of term.
    pub(crate) fn ranges_of(
        &self,
        path: &Path,
        kind: TermKind,
        spelling: Spelling,
    ) -> Option<Vec<TermRange>> {
        of_node(&self.root, path, Times { kind, spelling })
    }

    /// Whether the filter consists only of equalities on these fields, which their terms decide exactly.
    pub(crate) fn only_fixes(&self, fields: &[Path]) -> bool {
        let nodes = match &self.root {
            Node::List(Junction::And, nodes) => &nodes[..],
            Node::List(Junction::Or, _) | Node::Condition(..) | Node::Not(_) => {
                std::slice::from_ref(&self.root)
            }
        };
        nodes.iter().all(|node| {
            let Node::Condition(path, predicate) = node else { return false };
            let constants = match predicate {
                Predicate::Compare(Comparison::Equal, constant) => std::slice::from_ref(constant),
                Predicate::OneOf(constants) => &constants[..],
                Predicate::Compare(..) | Predicate::StartsWith(_) | Predicate::Exists => return false,
            };
            fields.contains(path) && !path.has_elements() && constants.iter().all(has_own_term)
        })
    }
}

/// Whether only equal values have the constant's term. Long values share terms, and so do the spellings of a time.
fn has_own_term(constant: &Scalar) -> bool {
    let value = constant.value();
    let term = Term::encode(&value);
    let may_be_time =
        Term::may_be_time(term.as_bytes()) && matches!(&value, Value::String(text) if text.contains(&b':'));
    !constant.is_time() && !term.may_be_truncated() && !may_be_time
}

fn of_node(node: &Node, indexed: &Path, times: Times) -> Option<Vec<TermRange>> {
    match node {
        Node::Condition(path, predicate) if path == indexed => of_predicate(predicate, times).map(normalize),
        // A negation can hold for a value that lacks the field, and therefore has no term.
        Node::Condition(..) | Node::Not(_) => None,
        Node::List(Junction::And, nodes) => {
            let operands = nodes.iter().filter_map(|node| of_node(node, indexed, times));
            if indexed.has_elements() {
                // Each operand may hold for another element, so no element need be in the intersection.
                operands.min_by_key(|ranges| (!ranges.iter().all(TermRange::is_single_term), ranges.len()))
            } else {
                operands.reduce(|a, b| intersect(&a, &b))
            }
        }
        Node::List(Junction::Or, nodes) => {
            let ranges: Option<Vec<_>> = nodes.iter().map(|node| of_node(node, indexed, times)).collect();
            Some(normalize(ranges?.concat()))
        }
    }
}

fn of_predicate(predicate: &Predicate, times: Times) -> Option<Vec<TermRange>> {
    match predicate {
        Predicate::Compare(comparison, constant) => of_constant(*comparison, constant, times),
        Predicate::OneOf(constants) => {
            let ranges: Option<Vec<_>> =
                constants.iter().map(|constant| of_constant(Comparison::Equal, constant, times)).collect();
            Some(ranges?.concat())
        }
        Predicate::StartsWith(prefix) => Some(of_text_range(TermRange::of_string_prefix(prefix), times)),
        // `exists` also matches arrays and objects, which have no term.
        Predicate::Exists => None,
    }
}

fn of_constant(comparison: Comparison, constant: &Scalar, times: Times) -> Option<Vec<TermRange>> {
    let value = constant.value();
    if constant.is_time() {
        let range = of_comparison(comparison, &value)?;
        return Some(match times.kind {
            TermKind::Instant => {
                intersect(&[range], &[TermRange::of_dates(Date::BEFORE_FIRST, Date::AFTER_LAST)])
            }
            TermKind::Text => {
                // Even a range without a valid date can contain an instant: one just outside the calendar.
                let (first, after) = dates_in(&range);
                vec![TermRange::of_dates(first.previous(), after)]
            }
        });
    }
    if comparison == Comparison::Equal {
        return Some(vec![TermRange::single(times.kind.encode(&value))]);
    }
    Some(of_text_range(of_comparison(comparison, &value)?, times))
}

/// Returns the ranges with the terms of all values whose text term is in `range`.
fn of_text_range(range: TermRange, times: Times) -> Vec<TermRange> {
    let dates = match times.kind {
        TermKind::Text => None,
        TermKind::Instant => Some(dates_in(&range)).filter(|(first, after)| first < after),
    };
    let widened = dates.map(|(first, after)| match times.spelling {
        Spelling::Utc => range.clone().truncated(SECONDS_BYTES),
        Spelling::Any => TermRange::of_dates(first.previous(), after),
    });
    [range].into_iter().chain(widened).collect()
}

/// Returns the first date with which a string in `range` can start, and the day after the last.
fn dates_in(range: &TermRange) -> (Date, Date) {
    let first = Date::first_where(|date| TermRange::of_dates(date, date).end > range.start);
    (first, Date::first_where(|date| TermRange::of_dates(date, date).start >= range.end))
}

fn of_comparison(comparison: Comparison, value: &Value<'_>) -> Option<TermRange> {
    let term = Term::encode(value);
    let truncated = term.may_be_truncated();
    let (equal, same_type) = (TermRange::single(term), TermRange::of_type(value));
    let (start, end) = match comparison {
        Comparison::Equal => (equal.start, equal.end),
        // `!=` also matches arrays and objects, which have no term.
        Comparison::NotEqual => return None,
        Comparison::Less if !truncated => (same_type.start, equal.start),
        Comparison::Less | Comparison::LessOrEqual => (same_type.start, equal.end),
        Comparison::Greater if !truncated => (equal.end, same_type.end),
        Comparison::Greater | Comparison::GreaterOrEqual => (equal.start, same_type.end),
    };
    Some(TermRange { start, end })
}

/// Sorts `ranges`, drops empty ones and merges those that overlap. Adjacent ranges are not merged, so that a
/// single-term range is still recognized as one.
fn normalize(mut ranges: Vec<TermRange>) -> Vec<TermRange> {
    ranges.retain(|range| range.start < range.end);
    ranges.sort();
    let mut merged: Vec<TermRange> = Vec::with_capacity(ranges.len());
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.end <= last.end => {}
            Some(last) if range.start < last.end => last.end = range.end,
            Some(_) | None => merged.push(range),
        }
    }
    merged
}

/// Returns the intersection of two lists of ranges. Both lists, and the result, are sorted and disjoint.
fn intersect(mut left: &[TermRange], mut right: &[TermRange]) -> Vec<TermRange> {
    let mut common = Vec::new();
    while let (Some(a), Some(b)) = (left.first(), right.first()) {
        let (start, end) = ((&a.start).max(&b.start), (&a.end).min(&b.end));
        if start < end {
            common.push(TermRange { start: start.clone(), end: end.clone() });
        }
        if a.end <= b.end {
            left = &left[1..];
        } else {
            right = &right[1..];
        }
    }
    common
}
