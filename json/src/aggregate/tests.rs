//! Tests of aggregations, from values to the final result.

use proptest::prelude::*;

use super::*;
use crate::Filter;

fn path(text: &str) -> Path {
    Path::parse(text).unwrap()
}

fn partial(aggregation: &Aggregation, values: &[impl AsRef<str>]) -> Result<Groups, Error> {
    let mut aggregator = Aggregator::new(aggregation, None);
    values.iter().try_for_each(|value| aggregator.add(value.as_ref().as_bytes()).map(drop))?;
    Ok(aggregator.groups().clone())
}

/// One line per group: its key, its count and its values.
fn lines(aggregation: &Aggregation, values: &[&str]) -> Vec<String> {
    let line = |group: v1::AggregateGroup| {
        let values: Vec<_> = group.values.into_iter().map(|value| value.json).collect();
        format!("{} x{} {}", group.key.join(","), group.count, values.join(" ")).trim().to_owned()
    };
    partial(aggregation, values).unwrap().finish().groups.into_iter().map(line).collect()
}

fn every_function(field: &str) -> Aggregation {
    let field = || path(field);
    Aggregation::default().count_of(field()).sum(field()).min(field()).max(field()).average(field())
}

#[test]
fn measures_ignore_only_null_and_missing_fields() {
    let values = [r#"{"a":1.10}"#, r#"{"a":2.20}"#, r#"{"a":null}"#, "7"];
    assert_eq!(lines(&every_function("a"), &values), ["x4 2 3.30 1.10 2.20 1.65"]);
    let none = Aggregation::default;
    for (aggregation, value) in [
        (none().sum(path("a")), r#"{"a":"990.00"}"#),
        (none().average(path("a[]")), r#"{"a":[1,true]}"#),
        (none().min(path("a")), r#"{"a":[9]}"#),
        (none().max(path("a")), r#"{"a":{}}"#),
        (none().max(path("a[]")), r#"{"a":[5000,"990.00"]}"#),
        (none().sum(path("a[].n")), r#"{"a":{"n":7}}"#),
        (none().sum(path("a[].b[]")), r#"{"a":[{"b":[1]},{"b":7}]}"#),
        (none().group_by(path("a[]")), r#"{"a":"gift"}"#),
        (none().sum(path(".")), "12,50"),
        (none().group_by(path("a")), "not JSON"),
    ] {
        let error = Aggregator::new(&aggregation, None).add_of_key(b"pay/2", value.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("pay/2"), "{error}");
    }
    assert_eq!(lines(&none().count_of(path("a")), &[r#"{"a":[9]}"#, "not JSON"]), ["x2 1"]);
    assert_eq!(lines(&none().sum(path("a[][]")), &[r#"{"a":[ [1], null ]}"#, r#"{"a":null}"#]), ["x2 1"]);
    assert_eq!(lines(&every_function("a"), &[]), ["x0 0 0 null null null"]);
    assert!(lines(&every_function("a").group_by(path("b")), &[]).is_empty());
}

#[test]
fn times_compare_as_instants_and_keep_their_spelling() {
    let values = [r#"{"t":"2026-01-01T12:00:00Z"}"#, r#"{"t":"2026-01-01T12:30:00+01:00"}"#];
    let aggregation = Aggregation::default().min(path("t")).max(path("t"));
    assert_eq!(lines(&aggregation, &values), [r#"x2 "2026-01-01T12:30:00+01:00" "2026-01-01T12:00:00Z""#]);
}

#[test]
fn equal_scalars_are_one_group_and_missing_fields_join_null() {
    let keys =
        ["1", "1.0", "10e-1", "100", "1e2", "-0.0", "-0.050", "2e50", r#""a""#, r#""\u0061""#, "null", "[1]"];
    let values = keys.map(|key| format!(r#"{{"k":{key}}}"#));
    let values: Vec<&str> = values.iter().map(String::as_str).chain(["{}"]).collect();
    assert_eq!(
        lines(&Aggregation::default().group_by(path("k")), &values),
        ["null x2", "-0.05 x1", "0 x1", "1 x3", "100 x2", "2e50 x1", r#""a" x2"#, "[1] x1"]
    );
}

#[test]
fn groups_by_elements_read_the_measures_of_the_same_element() {
    let orders = [
        r#"{"fee":1,"lines":[{"sku":"a","n":2},{"sku":"b","n":3}]}"#,
        r#"{"lines":[{"sku":"a","n":5}]}"#,
        "{}",
    ];
    let sums = Aggregation::default().sum(path("lines[].n")).sum(path("fee"));
    assert_eq!(lines(&sums, &orders), ["x3 10 1"]);
    let by_sku = sums.group_by(path("lines[].sku"));
    assert_eq!(lines(&by_sku, &orders), [r#""a" x2 7 1"#, r#""b" x1 3 1"#]);
    assert_eq!(Aggregation::from_wire(&by_sku.to_wire()).as_ref(), Ok(&by_sku));
    assert!(by_sku.clone().sum(path("refunds[].n")).validate().is_err());
    assert!(by_sku.group_by(path("lines[].tags[]")).validate().is_err());
}

#[test]
fn only_matches_of_the_filter_are_added() {
    let (aggregation, filter) =
        (Aggregation::default().sum(path("b")), Filter::parse("a = 1 and c = 2").unwrap());
    let mut aggregator = Aggregator::new(&aggregation, Some(&filter));
    assert_eq!(aggregator.add(br#"{"a":1,"b":5,"c":2}"#), Ok(true));
    assert_eq!(aggregator.add(br#"{"a":2,"b":1,"c":1}"#), Ok(false));
    assert_eq!(aggregator.groups().to_partial().groups[0].values[0].json, "5");
}

#[test]
fn limits_fail_instead_of_dropping_data() {
    let by_key = Aggregation::default().group_by(path("k"));
    let values: Vec<_> = (0..=GROUPS_MAX).map(|key| format!(r#"{{"k":{key}}}"#)).collect();
    assert!(partial(&by_key, &values[1..]).is_ok());
    assert!(partial(&by_key, &values).unwrap_err().to_string().contains("10000 groups"));
    assert!(partial(&by_key, &[format!(r#"{{"k":"{}"}}"#, "x".repeat(GROUPS_BYTES_MAX))]).is_err());
    assert!(partial(&every_function("k"), &[r#"{"k":1e999999999}"#]).is_err());
}

#[test]
fn malformed_partial_results_are_rejected() {
    let aggregation = Aggregation::default().group_by(path("k"));
    for key in [vec![], vec![String::new()], vec![r#""\"#.to_owned()], vec![" 1".to_owned()]] {
        let groups = vec![v1::AggregateGroup { key, count: 1, values: Vec::new() }];
        assert!(Groups::new(&aggregation).merge(&v1::Aggregates { groups }).is_err());
    }
}

proptest! {
    #[test]
    fn result_does_not_depend_on_order_or_division(picks in prop::collection::vec((0..8usize, 0..8usize), 0..24)) {
        const FIELDS: [&str; 8] = ["1", "1.0", "-2.50", "1e40", "null", "true", r#""x""#, r#""\u0078""#];
        let value = |(k, a): (usize, usize)| {
            format!(r#"{{"k":{},"a":{},"b":{}}}"#, FIELDS[k], FIELDS[a % 5], FIELDS[6 + a % 2])
        };
        let values: Vec<_> = picks.into_iter().map(value).collect();
        let aggregation = every_function("a").min(path("b")).max(path("b")).group_by(path("k"));
        let mut merged = Groups::new(&aggregation);
        for chunk in values.chunks(5).rev() {
            merged.merge(&partial(&aggregation, chunk).unwrap().to_partial()).unwrap();
        }
        prop_assert_eq!(merged.finish(), partial(&aggregation, &values).unwrap().finish());
    }
}
