//! Computes the index ranges that contain all matches of a filter.

use super::{Comparison, Filter, Junction, Node, Predicate};
use crate::{Path, Scalar, Term, TermRange};

impl Filter {
    /// Returns sorted, disjoint ranges such that every matching value has a term for `path` in one of them. Other
    /// values may too, so the caller must still apply the filter. An empty list means that nothing can match.
    ///
    /// Returns `None` if the filter does not restrict the field to scalars, so that an index on it would miss matches.
    pub fn term_ranges(&self, path: &Path) -> Option<Vec<TermRange>> {
        of_node(&self.root, path)
    }
}

fn of_node(node: &Node, indexed: &Path) -> Option<Vec<TermRange>> {
    match node {
        Node::Condition(path, predicate) if path == indexed => of_predicate(predicate).map(normalize),
        // A negation can hold for a value that lacks the field, and therefore has no term.
        Node::Condition(..) | Node::Not(_) => None,
        Node::List(Junction::And, nodes) => {
            nodes.iter().filter_map(|node| of_node(node, indexed)).reduce(|a, b| intersect(&a, &b))
        }
        Node::List(Junction::Or, nodes) => {
            let ranges: Option<Vec<_>> = nodes.iter().map(|node| of_node(node, indexed)).collect();
            Some(normalize(ranges?.concat()))
        }
    }
}

fn of_predicate(predicate: &Predicate) -> Option<Vec<TermRange>> {
    match predicate {
        Predicate::Compare(comparison, constant) => Some(vec![of_comparison(*comparison, constant)?]),
        Predicate::OneOf(constants) => Some(
            constants.iter().map(|constant| TermRange::single(Term::encode(&constant.value()))).collect(),
        ),
        Predicate::StartsWith(prefix) => Some(vec![TermRange::of_string_prefix(prefix)]),
        // `exists` also matches arrays and objects, which have no term.
        Predicate::Exists => None,
    }
}

fn of_comparison(comparison: Comparison, constant: &Scalar) -> Option<TermRange> {
    let value = constant.value();
    let term = Term::encode(&value);
    let truncated = term.may_be_truncated();
    let (equal, same_type) = (TermRange::single(term), TermRange::of_type(&value));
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
