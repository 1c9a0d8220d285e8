//! Compound terms, and that the ranges of an index contain every match, in the promised order.

use krita_json::{
    Document, Field, Filter, INDEX_ELEMENTS_MAX, IndexFields, Path, RangeOrder, Scalar, Spelling, TermKind,
    order_term,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use crate::generate::{config, time};
use crate::{filter, golden, path};

fn index(fields: &str) -> IndexFields {
    IndexFields::new(TermKind::Instant, Path::parse_list(fields).unwrap()).unwrap()
}

#[test]
fn compound_terms_match_golden_file() {
    golden::check("compound_terms.txt", |input| {
        let (fields, value) = input.split_once(' ').unwrap();
        let terms = index(fields).terms(value.as_bytes());
        let terms: Vec<String> = terms.iter().map(|term| format!("{term:02x?}").replace(',', "")).collect();
        if terms.is_empty() { "none".to_owned() } else { terms.join(" ") }
    });
}

#[test]
fn value_without_the_first_field_still_affects_the_spelling() {
    let mut spelling = Spelling::Utc;
    let value = br#"{"b": "2026-01-01T12:00:00+01:00"}"#;
    assert!(index("a,b").stored_terms_with_spelling(b"k", value, &mut spelling).is_empty());
    assert_eq!(spelling, Spelling::Any);
}

#[test]
fn cached_members_give_the_same_terms() {
    let large = format!(r#"{{"a": 1, "d": "{}"}}"#, "x".repeat(100_000));
    let nested = r#"{"c": [2, 1], "a": 1, "b": {"c": "x"}, "\u0061": 2}"#;
    for value in [nested, large.as_str(), r#"{"a": 1} x"#, r#"{"a": 1, "b"}"#, "{}", "[1]", ""] {
        let mut document = Document::new(value.as_bytes());
        for index in ["a", "b.c,a,b", "a,c[],d"].map(index) {
            document.cache_members();
            let terms = index.stored_terms_of_document(b"k", &document, &mut Spelling::Any);
            assert_eq!(terms, index.stored_terms(b"k", value.as_bytes()), "{value:.60}");
        }
    }
}

#[test]
fn invalid_fields_are_rejected() {
    for fields in ["a,a", "a[],b[]", "a,b,c,d,e,f,g,h,i"] {
        assert!(IndexFields::new(TermKind::Instant, Path::parse_list(fields).unwrap()).is_err(), "{fields}");
    }
    for paths in [vec![], vec![path("a[]")], vec![path("a"), path("b")]] {
        assert!(IndexFields::new(TermKind::Text, paths).is_err());
    }
}

#[test]
fn a_value_with_too_many_elements_has_one_term_that_queries_find() {
    let value =
        |count| format!(r#"{{"a": null, "b": {:?}, "c": true}}"#, Vec::from_iter(0..count)).into_bytes();
    let index = index("a,b[],c");
    assert_eq!((INDEX_ELEMENTS_MAX, index.terms(&value(256)).len()), (256, 256));
    let terms = index.terms(&value(257));
    assert_eq!(terms, [[1, 8, 3]]);
    for text in ["a = null", "a = null and b[] > 5", "a = null and b contains 5 and c = true"] {
        assert!(index.access(Some(&filter(text)), None).unwrap().first_term(&terms).is_some(), "{text}");
    }
}

#[test]
fn access_reports_fixed_fields_and_order() {
    use RangeOrder::{Field, FieldThenOthers, Key, Unordered};
    for (fields, text, order_by, expected) in [
        ("a,b", "a = 1 and b = 2", "", Some((1, 2, Key, true))),
        ("a,b", "a in (1, 2) and b in (3, 4)", "", Some((4, 2, Key, false))),
        ("a,b", "a = 1", "", Some((1, 1, Unordered, false))),
        ("a,b", "a = 1 and b > 2", "b", Some((1, 1, Field, true))),
        ("a,b", "a in (1, 2)", "b", Some((2, 1, Field, false))),
        ("a,b", "a > 1", "b", Some((1, 0, Unordered, false))),
        ("a,b", "true", "a", Some((1, 0, FieldThenOthers, true))),
        ("a,b", "b = 1", "b", None),
        ("a,b", "a = 1 and a = 2", "", Some((0, 1, Unordered, false))),
        ("a[],b", "a contains 1 and a contains 2", "b", Some((2, 1, Field, false))),
        ("a,b", r#"a = "2026-01-01T00:00:00+01:00""#, "b", Some((1, 1, Field, true))),
        ("a,b", r#"a = time "2026-01-01T00:00:00+01:00""#, "b", Some((1, 1, Field, true))),
    ] {
        let access = index(fields).access(Some(&filter(text)), Path::parse(order_by).ok().as_ref());
        let found = access.map(|it| (it.ranges.len(), it.fixed, it.order, it.sequential));
        assert_eq!(found, expected, "{text}");
    }
}

#[test]
fn text_range_over_utc_times_grows_only_to_whole_seconds() {
    let (index, filter) =
        (index("a"), filter(r#"a >= "2026-03-01T09:00:10Z" and a < "2026-03-01T09:00:20Z""#));
    let access = index.access_with_spelling(Some(&filter), None, Spelling::Utc).unwrap();
    let terms = |second| index.terms(format!(r#"{{"a":"2026-03-01T09:00:{second}Z"}}"#).as_bytes());
    let is_read = ["09.9", "10", "20.5", "21"].map(|second| access.first_term(&terms(second)).is_some());
    assert_eq!(is_read, [false, true, true, false]);
}

#[test]
fn ranges_are_widened_only_near_times() {
    for text in [r#"a starts_with "order""#, r#"a > "m""#, r#"a starts_with "10001""#, "a < 5"] {
        let access = index("a").access(Some(&filter(text)), None).unwrap();
        assert_eq!(Some(access.ranges), filter(text).term_ranges(&path("a")), "{text}");
    }
    let text_index = IndexFields::new(TermKind::Text, vec![path("a")]).unwrap();
    for (index, text) in
        [(index("a"), r#"a starts_with "2026-03-01""#), (text_index, r#"a = time "2026-03-01T09:00:00Z""#)]
    {
        let access = index.access(Some(&filter(text)), None).unwrap();
        let is_read = ["02-27", "02-28", "03-02", "03-03"].map(|day| {
            access
                .first_term(&index.terms(format!(r#"{{"a": "2026-{day}T12:00:00Z"}}"#).as_bytes()))
                .is_some()
        });
        assert_eq!(is_read, [false, true, true, false], "{text}");
    }
}

/// A time, the start of one, or a string next to one.
fn near_time() -> impl Strategy<Value = String> {
    (time(), prop_oneof![Just(500), 0..30usize], select(&["", "", "", " ", "9", "~"][..]))
        .prop_map(|((_, text), length, tail)| format!("{}{tail}", &text[..length.min(text.len())]))
}

fn constant() -> impl Strategy<Value = Scalar> {
    prop_oneof![
        time().prop_map(|(_, text)| Scalar::time(&text).unwrap()),
        near_time().prop_map(Scalar::from),
        (0..2).prop_map(Scalar::from),
    ]
}

fn condition(fields: &'static [&'static str]) -> impl Strategy<Value = Filter> {
    (select(fields), 0..8, vec(constant(), 1..4), near_time()).prop_map(|(field, kind, values, prefix)| {
        let (field, value) = (Field::from(path(field)), values[0].clone());
        match kind {
            0 => field.equals(value),
            1 => field.less_than(value),
            2 => field.at_most(value),
            3 => field.greater_than(value),
            4 => field.at_least(value),
            5 => field.starts_with(prefix),
            _ => field.one_of(values.into_iter().chain([0.into()])),
        }
    })
}

fn document() -> impl Strategy<Value = String> {
    let scalar = prop_oneof![
        2 => time().prop_map(|(_, text)| format!("{text:?}")),
        1 => near_time().prop_map(|text| format!("{text:?}")),
        2 => select(&["0", "0", "1", "{}"][..]).prop_map(str::to_owned),
    ];
    vec(scalar, 2..6)
        .prop_map(|it| format!(r#"{{"a": {}, "b": {}, "c": [{}]}}"#, it[0], it[1], it[2..].join(",")))
}

proptest! {
    #![proptest_config(config(400))]

    #[test]
    fn both_kinds_of_terms_find_every_match(filter in condition(&["a"]), values in vec(document(), 30)) {
        for kind in [TermKind::Text, TermKind::Instant] {
            let index = IndexFields::new(kind, vec![path("a")])?;
            let access = index.access(Some(&filter), None).unwrap();
            for value in values.iter().filter(|value| filter.matches(value.as_bytes())) {
                prop_assert!(access.first_term(&index.terms(value.as_bytes())).is_some(), "{kind:?} {value}");
            }
        }
    }

    #[test]
    fn ranges_for_the_reported_spelling_find_every_match(filter in condition(&["a"]), texts in vec(near_time(), 60)) {
        let index = index("a");
        let texts = texts.iter().flat_map(|text| [text.clone(), text.replace(['t', ' '], "T")]);
        for value in texts.map(|text| format!(r#"{{"a":"{text}"}}"#)).filter(|value| filter.matches(value.as_bytes())) {
            let mut spelling = Spelling::Utc;
            let terms = index.stored_terms_with_spelling(b"", value.as_bytes(), &mut spelling);
            let access = index.access_with_spelling(Some(&filter), None, spelling).unwrap();
            prop_assert!(access.first_term(&terms).is_some(), "{spelling:?} {value}");
        }
    }

#[test]
    fn compound_ranges_find_every_match_in_the_promised_order(
        fields in select(&["a,b", "c[]", "a,c[]", "c[],b", "a,b,c[]"][..]),
        conditions in vec(condition(&["a", "a", "b", "c[]", "c[]"]), 1..4),
        order_by in select(&["", "a", "b"][..]),
        values in vec(document(), 30),
    ) {
        let (index, filter, order_by) = (index(fields), Filter::all(conditions), Path::parse(order_by).ok());
        let Some(access) = index.access(Some(&filter), order_by.as_ref()) else { return Ok(()) };
        prop_assert!(access.ranges.is_sorted_by(|a, b| a.start < a.end && a.end <= b.start));
        let mut entries = Vec::new();
        for (key, value) in (0u8..).zip(&values).filter(|(_, value)| filter.matches(value.as_bytes())) {
            let sort_term = order_by.as_ref().map(|path| order_term(value.as_bytes(), path));
            if sort_term == Some(None) {
                continue;
            }
            let terms = index.terms(value.as_bytes());
            let found = terms.iter().filter(|term| access.contains(term)).count();
            prop_assert!(found == 1 || found > 1 && access.may_repeat, "{found} entries of {value}");
            let term = access.first_term(&terms).unwrap();
            let entry = [term, &[key]].concat();
            prop_assert_eq!(index.split(&entry), Some((term, &[key][..])));
            entries.push((entry, sort_term, key));
        }
        entries.sort();
        for pair in entries.windows(2) {
            let range = |at: usize| access.ranges.iter().position(|range| range.contains(&pair[at].0));
            let is_ordered = match access.order {
                RangeOrder::Key | RangeOrder::Field => (&pair[0].1, pair[0].2) < (&pair[1].1, pair[1].2),
                RangeOrder::FieldThenOthers => pair[0].1 <= pair[1].1,
                RangeOrder::FieldAsText | RangeOrder::Unordered => true,
            };
            prop_assert!(is_ordered || !access.sequential && range(0) != range(1));
        }
    }
}

#[test]
fn index_implies_only_equalities_that_its_terms_decide() {
    let (fields, long) = (index("a,b,c[]"), format!("a = \"{}\"", "x".repeat(400)));
    let implied = ["a = 1", r#"a in ("12345", null) and b = true"#, "a = 1 and a = 2"];
    let others =
        ["a > 1", "a = 1 and d = 2", "a = 1 or a = 2 and b = 3", "a = 1 and b = 1 and c[] = 1", &long];
    for text in implied.into_iter().chain(others).chain([r#"a = "2026-01-01T12:00:00Z""#]) {
        let filter = filter(text);
        let access = fields.access(Some(&filter), None).unwrap();
        assert_eq!(fields.implies(&access, &filter), implied.contains(&text), "{text}");
    }
}
