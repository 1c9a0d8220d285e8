//! Evaluates an ordered query on a value. One pass finds the fields of the filter and the field of the order.

use smallvec::SmallVec;

use crate::document::find_fields;
use crate::scalar::Value;
use crate::{Filter, Path, Term, TermKind};

/// An optional filter, and the field by which its matches are sorted.
#[derive(Debug)]
pub struct OrderedFilter<'a> {
    filter: Option<&'a Filter>,
    terms: TermKind,
    /// The stems of all fields, sorted and distinct.
    stems: Vec<Path>,
    /// For each stem of the filter, its position in `stems`.
    filter_stems: Vec<usize>,
    /// The position of the order's field in `stems`.
    order_stem: usize,
}

impl<'a> OrderedFilter<'a> {
    /// `order_by` must not [have elements](Path::has_elements).
    pub fn new(filter: Option<&'a Filter>, order_by: &Path, terms: TermKind) -> Self {
        let of_filter = filter.map(Filter::stems).unwrap_or_default();
        let stems = Path::stems(of_filter.iter().chain([order_by]));
        let filter_stems = of_filter.iter().map(|stem| stem.stem_position(&stems)).collect();
        let order_stem = order_by.stem_position(&stems);
        Self { filter, terms, stems, filter_stems, order_stem }
    }

    /// Returns the term by which `value` sorts, if it matches the filter and has one.
    pub fn term_of_match(&self, value: &[u8]) -> Option<Term> {
        let mut found: SmallVec<Option<&str>, 8> = std::iter::repeat_n(None, self.stems.len()).collect();
        find_fields(value, &self.stems, &mut found)?;
        let is_match =
            self.filter.is_none_or(|filter| filter.holds_for(self.filter_stems.iter().map(|at| found[*at])));
        let text = found[self.order_stem].filter(|_| is_match)?;
        Some(self.terms.encode(&Value::of_field(text)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::order_term;

    #[test]
    fn one_pass_agrees_with_the_filter_and_the_term() {
        let values = [
            r#"{"a": 1, "m": {"at": "2026-01-01T12:30:00+01:00"}, "z": [1, 2]}"#,
            r#"{"a": 2, "m": {"at": 5}, "z": [3]}"#,
            r#"{"a": 1, "m": 7}"#,
            "not JSON",
        ];
        for text in ["a = 1", "z[] = 3", "m.at > 4 or m = 7"] {
            let filter = Filter::parse(text).unwrap();
            for field in ["a", "m", "m.at"].map(|field| Path::parse(field).unwrap()) {
                let ordered = OrderedFilter::new(Some(&filter), &field, TermKind::Instant);
                for value in values.map(str::as_bytes) {
                    let expected = order_term(value, &field).filter(|_| filter.matches(value));
                    assert_eq!(ordered.term_of_match(value), expected, "{text}, ordered by {field}");
                }
            }
        }
    }
}
