//! Tests the encoding and order of index terms, and that a filter's ranges contain the terms of all its matches.

use krita_json::{Field, Filter, Scalar, TERM_BYTES_MAX, Term, TermRange, term_of};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::generate::{self, config, scalar, small_number, string};
use crate::{filter, golden, nested, path};

fn document(field: impl std::fmt::Display) -> Vec<u8> {
    format!(r#"{{"a":{field}}}"#).into_bytes()
}

fn term(field: impl std::fmt::Display) -> Term {
    term_of(&document(field), &path("a")).unwrap()
}

/// Whether a lookup in an index on `a` finds the value, regardless of the key under which it is stored. Also true if
/// the filter cannot use the index.
fn is_found(filter: &Filter, value: &[u8]) -> bool {
    filter.term_ranges(&path("a")).is_none_or(|ranges| {
        let Some(term) = term_of(value, &path("a")) else { return false };
        let entries = [&b""[..], b"\0", b"\xff\xff"].map(|key| [term.as_bytes(), key].concat());
        ranges.iter().any(|range| entries.iter().all(|entry| range.contains(entry)))
    })
}

/// Expands `<ff>` to that byte, and `<ff*3>` to three of them.
fn expand(input: &str) -> Vec<u8> {
    let mut parts = input.split(['<', '>']);
    let mut bytes = Vec::new();
    while let Some(text) = parts.next() {
        bytes.extend(text.bytes());
        if let Some(escape) = parts.next() {
            let (byte, count) = escape.split_once('*').unwrap_or((escape, "1"));
            bytes.extend(vec![u8::from_str_radix(byte, 16).unwrap(); count.parse().unwrap()]);
        }
    }
    bytes
}

#[test]
fn term_encoding_matches_golden_file() {
    golden::check("terms.txt", |input| {
        let (field, value) = input.split_once(' ').unwrap();
        let Some(term) = term_of(&expand(value), &path(field)) else { return "none".to_owned() };
        let runs = term.as_bytes().chunk_by(|a, b| a == b).map(|run| match run.len() {
            length @ ..8 => vec![format!("{:02x}", run[0]); length].join(" "),
            length => format!("{:02x}*{length}", run[0]),
        });
        runs.collect::<Vec<_>>().join(" ")
    });
}

#[test]
fn terms_sort_correctly_across_types_and_extreme_numbers() {
    let ascending = r#"null false true -1e99999999999 -1e999999999 -10 -9.5 -1e-999999999 -1e-99999999999 0
        1e-99999999999 1e-999999999 0.1 0.10000000000000001 9007199254740992 9007199254740993 1e999999999
        1e99999999999 "" "\u0000" "1" "\ud7ff" "\ud800" "\ue000" "\ud800\udc00""#;
    let terms: Vec<Term> = ascending.split_whitespace().map(term).collect();
    assert!(terms.is_sorted_by(|a, b| a < b));
    assert!(terms.iter().all(|term| TermRange::all().contains(term.as_bytes())));
}

#[test]
fn index_lookup_agrees_with_the_filter_on_edge_case_values() {
    let (long, digits) = ("x".repeat(400), "7".repeat(700));
    let deep = format!(r#"{{"b":{},"a":1}}"#, nested(10_000, "0"));
    let cases = [
        ("a = 1", document("1.0"), true),
        ("a = 1.0", document("10e-1"), true),
        ("a = 0", document("-0.0"), true),
        ("a = 1", document(r#""1""#), false),
        (r#"a = "1""#, document("1"), false),
        ("a = 9007199254740993", document("9007199254740993"), true),
        ("a = 9007199254740993", document("9007199254740992"), false),
        ("a > 9007199254740992", document("9007199254740993"), true),
        ("a > 9e999999999", document("1e99999999999999999999"), true),
        ("a > 0 and a < 1e-999999999", document("1e-99999999999999999999"), true),
        ("a = 2", document(r#"1, "a": 2"#), true),
        ("a = 1", document(r#"1, "\u0061": 2"#), false),
        ("a = 1", deep.into_bytes(), true),
        ("a != 1", document("[1]"), true),
        ("not a = 1", b"{}".to_vec(), true),
        ("a = 1 or b = 1", br#"{"b":1}"#.to_vec(), true),
        (&format!(r#"a = "{long}1""#), document(format!(r#""{long}1""#)), true),
        (&format!(r#"a = "{long}1""#), document(format!(r#""{long}2""#)), false),
        (&format!(r#"a > "{long}1" and a < "{long}3""#), document(format!(r#""{long}2""#)), true),
        (&format!(r#"a starts_with "{long}""#), document(format!(r#""{long}2""#)), true),
        (&format!("a > {digits}1 and a < {digits}3"), document(format!("{digits}2")), true),
        (&format!("a > -{digits}3 and a < -{digits}1"), document(format!("-{digits}2")), true),
    ];
    for (text, value, matches) in cases {
        assert_eq!(filter(text).matches(&value), matches, "{text}");
        assert!(!matches || is_found(&filter(text), &value), "{text}");
    }
}

#[test]
fn filter_yields_the_narrowest_index_ranges() {
    let ranges = |text| filter(text).term_ranges(&path("a"));
    let singles = |text| ranges(text).unwrap().iter().map(TermRange::is_single_term).collect::<Vec<_>>();
    assert_eq!(singles("a = -1 and b > 2"), [true]);
    assert_eq!(singles("a in (true, false, 1, 1.0, 2) and a != 2"), [true; 4]);
    assert_eq!(singles(r#"a >= "x" and a <= "x""#), [true]);
    assert_eq!(singles(r#"a > 1 or a > 2 or a starts_with """#), [false, false]);
    for text in ["a = 1 and a = 2", "a in ()", "false", "a < null", r#"a > 1 and a < "x""#] {
        assert_eq!(ranges(text), Some(Vec::new()), "{text}");
    }
    for text in ["b = 1", "a.b = 1", "exists a", "a != 1", "not a = 1", "a = 1 or b = 1", "true"] {
        assert_eq!(ranges(text), None, "{text}");
    }
    for outside in ["1", "3", "true", r#""2""#] {
        assert!(!is_found(&filter("a > 1 and a < 3"), &document(outside)));
    }
}

#[test]
fn term_split_rejects_bytes_that_do_not_start_with_a_term() {
    let overlong = [&[7][..], &[1; TERM_BYTES_MAX - 1], &[0]].concat();
    for bytes in
        [&b""[..], b"\0", b"\x08", b"\x07abc", b"\x06\x80\0\0\0", b"\x04\x7f\xff\xff\xff\0", &overlong]
    {
        assert_eq!(Term::split(bytes), None);
    }
}

proptest! {
    #![proptest_config(config(1000))]

    #[test]
    fn number_terms_sort_by_value((a, a_text) in small_number(), (b, b_text) in small_number()) {
        prop_assert_eq!(term(&a_text).cmp(&term(&b_text)), a.cmp(&b));
        let is_less = Field::new("a").less_than(Scalar::number(&b_text).unwrap());
        prop_assert_eq!(is_less.matches(&document(&a_text)), a < b);
    }

    #[test]
    fn string_terms_sort_by_code_point_up_to_truncation(a in string(), b in string()) {
        let kept = |text: &str| text.bytes().take(TERM_BYTES_MAX - 2).collect::<Vec<_>>();
        prop_assert_eq!(term(Scalar::from(&a)).cmp(&term(Scalar::from(&b))), kept(&a).cmp(&kept(&b)));
        prop_assert_eq!(Field::new("a").less_than(&b).matches(&document(Scalar::from(&a))), a < b);
    }

    #[test]
    fn terms_sort_in_the_same_order_as_filter_comparisons(a in scalar(), b in scalar()) {
        let (value, a_term, b_term) = (document(&a), term(&a), term(&b));
        let is_truncated = a_term == b_term && a_term.as_bytes().len() == TERM_BYTES_MAX;
        prop_assert_eq!(Field::new("a").equals(b.clone()).matches(&value) || is_truncated, a_term == b_term);
        if Field::new("a").less_than(b).matches(&value) {
            prop_assert!(a_term < b_term || is_truncated);
        }
    }

    #[test]
    fn term_encoding_is_self_delimiting(value in scalar(), key: Vec<u8>) {
        let term = term(value).into_bytes();
        let entry = [&term[..], &key].concat();
        prop_assert_eq!(Term::split(&entry), Some((&term[..], &key[..])));
    }
}

proptest! {
    #![proptest_config(config(300))]

    #[test]
    fn index_ranges_contain_every_value_that_matches_the_filter(
        filter in generate::filter(generate::known_path()),
        documents in vec(generate::document(), 3),
        fields in vec(scalar(), 20),
    ) {
        let ranges = filter.term_ranges(&path("a")).unwrap_or_default();
        prop_assert!(ranges.iter().all(|range| range.start < range.end));
        prop_assert!(ranges.is_sorted_by(|a, b| a.end <= b.start));
        for value in documents.into_iter().map(String::into_bytes).chain(fields.iter().map(document)) {
            prop_assert!(!filter.matches(&value) || is_found(&filter, &value), "{}", value.escape_ascii());
        }
    }
}
