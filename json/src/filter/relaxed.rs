//! Weakens a filter to one that a cluster without conditions on elements and times can evaluate.

use super::{Comparison, Filter, Junction, Node, Predicate};
use crate::scalar::Value;
use crate::time::Date;
use crate::{Path, Scalar};

impl Filter {
    /// Returns a filter without a [required feature](Filter::required_feature) that matches all values that this one
    /// matches, and possibly others.
    #[must_use]
    pub fn relaxed(&self) -> Self {
        Self::new(relax(&self.root))
    }
}

fn relax(node: &Node) -> Node {
    match node {
        _ if !node.is_rich() => node.clone(),
        Node::List(junction, nodes) => Node::join(*junction, nodes.iter().map(relax)),
        Node::Condition(path, Predicate::Compare(comparison, time)) if !path.has_elements() => {
            Node::join(Junction::And, bounds_on_text(path, *comparison, time))
        }
        Node::Condition(..) | Node::Not(_) => Node::List(Junction::And, Vec::new()),
    }
}

/// Returns conditions on a time's text, which an index can serve. Its date is at most a day from its date in UTC.
fn bounds_on_text(path: &Path, comparison: Comparison, time: &Scalar) -> Vec<Node> {
    let Value::String(canonical) = time.value() else { return Vec::new() };
    let Some(date) = Date::parse(&canonical) else { return Vec::new() };
    let bound = |comparison, date: Date| {
        let text: String = date.spelling().into_iter().map(char::from).collect();
        Node::Condition(path.clone(), Predicate::Compare(comparison, text.into()))
    };
    let lower = bound(Comparison::GreaterOrEqual, date.previous());
    let upper = bound(Comparison::Less, date.next().next());
    match comparison {
        Comparison::Equal => vec![lower, upper],
        Comparison::NotEqual => Vec::new(),
        Comparison::Less | Comparison::LessOrEqual => vec![upper],
        Comparison::Greater | Comparison::GreaterOrEqual => vec![lower],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relaxed_filter_keeps_what_an_older_cluster_can_check() {
        for (text, relaxed) in [
            (r#"b = 1 and a >= time "2026-03-01T00:30:00+01:00""#, r#"b = 1 and a >= "2026-02-27""#),
            (r#"a = time "2026-12-31T12:00:00Z""#, r#"a >= "2026-12-30" and a < "2027-01-02""#),
            (r#"not b = 1 and not a < time "2026-12-31T12:00:00Z""#, "not b = 1"),
            ("b = 1 or a[] = 2", "b = 1 or true"),
        ] {
            assert_eq!(Filter::parse(text).unwrap().relaxed(), Filter::parse(relaxed).unwrap(), "{text}");
        }
    }
}
