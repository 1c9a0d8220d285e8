//! Conditions on array elements, and the report of conditions that fail because of a type.

use krita_json::{
    Aggregation, Aggregator, Field, Filter, IndexFields, Path, Projection, TermKind, order_term,
};
use krita_proto::v1;

use crate::{filter, path};

#[test]
fn a_condition_holds_if_it_holds_for_any_element() {
    let value =
        br#"{"tags": ["gift", 7, [1]], "none": [], "one": "gift", "a[]": 1, "contains": [2], "time": 3,
        "lines": [{"sku": "a", "n": 1}, 5, {"sku": "x", "s\u006bu": "b", "n": 9, "to": [{"c": "DE"}]}]}"#;
    for (text, matches) in [
        (r#"tags contains "gift""#, true),
        ("tags contains 7.0", true),
        ("tags contains 1", false),
        ("tags[][] = 1", true),
        (r#"tags = "gift""#, false),
        (r#"one contains "gift""#, false),
        (r#"tags[] != "gift""#, true),
        (r#"tags not contains "gift""#, false),
        ("missing not contains 1", true),
        ("exists none and not exists none[]", true),
        (r#"lines[].sku = "a" and lines[].n > 5"#, true),
        (r#"lines[].sku = "x""#, false),
        (r#"lines.sku = "a""#, false),
        (r#"lines[].to[].c in ("FR", "DE")"#, true),
        (r#""a[]" = 1 and contains contains 2 and time = 3"#, true),
    ] {
        assert_eq!(filter(text).matches(value), matches, "{text}");
    }
}

#[test]
fn no_element_hides_the_elements_after_it() {
    let index = IndexFields::new(TermKind::Instant, vec![path("tags[]")]).unwrap();
    let count = Aggregation::default().count_of(path("tags[]"));
    let plain = br#"{"tags": ["red"]}"#;
    for element in [
        r#"{"$serde_json::private::RawValue": "{}"}"#,
        r#"[{"a": {"\u0024serde_json::private::RawValue": 1}}]"#,
        r#"{"$serde_json::private::Number": "x"}"#,
        r#"{"\ud800": 1e999999999}"#,
        &crate::nested(10_000, "[]"),
    ] {
        let value = format!(r#"{{"tags": [ {element} , "red" ]}}"#).into_bytes();
        assert_eq!(
            (index.terms(&value), index.identities(&value)),
            (index.terms(plain), index.identities(plain))
        );
        assert!(filter(r#"tags contains "red""#).matches(&value));
        let mut aggregator = Aggregator::new(&count, None);
        assert_eq!(aggregator.add(&value), Ok(true));
        assert_eq!(aggregator.groups().to_partial().groups[0].values[0].count, 2);
    }
}

#[test]
fn earlier_releases_cannot_misread_an_element_path() {
    let wire = path("lines[].sku").to_wire();
    assert!(Path::from_wire(&v1::JsonPath { text: String::new(), ..wire.clone() }).is_err());
    assert!(Path::from_wire(&v1::JsonPath { names: vec!["a".to_owned()], ..wire }).is_err());
}

#[test]
fn element_paths_round_trip_and_are_bounded() {
    for field in [Field::new("not").elements().member("a"), Field::new("a[]").elements().elements()] {
        let built = field.contains(1);
        assert_eq!(filter(&built.to_string()), built);
        assert_eq!(Filter::from_wire(&built.to_wire()), Ok(built));
    }
    assert!(Path::parse(&format!("a{}", "[]".repeat(16))).is_err());
    let conditions = |count| Filter::any((0..count).map(|n| Field::new("a").contains(n))).validate();
    assert!(conditions(32).is_ok() && conditions(33).is_err());
    assert!(Projection::new(vec![path("a[]")]).is_err());
    assert_eq!(order_term(br#"{"a": 1}"#, &path("a[]")), None);
}

#[test]
fn mismatches_name_conditions_that_fail_because_of_a_type() {
    let value = br#"{"s": "61", "n": 1, "z": null, "list": ["x", true], "t": "2026-01-01T00:00:00Z"}"#;
    for (text, expected) in [
        ("s > 60 and s < 70", "s number string"),
        (r#"list = "x""#, "list string array"),
        ("s contains 1", "s array string"),
        ("missing = 1 or list.sku = 1", "list object array"),
        ("s.sku = 1", ""),
        ("missing.sku = 1", ""),
        ("list contains 1", "list[] number string"),
        (r#"s > time "2026-01-01T00:00:00Z""#, "s time string"),
        (r#"n starts_with "1""#, "n string number"),
        (r#"t > time "2026-01-01T00:00:00Z" or n = 2 or z = 1 or n = null or missing = 1"#, ""),
        (r#"list contains false or s in (1, "2") or not s != 1"#, ""),
        ("s > 60 or n = 1", ""),
    ] {
        let mismatches = filter(text).type_mismatches(value);
        let found =
            mismatches.iter().map(|it| format!("{} {} {}", it.field, it.expected.name(), it.found.name()));
        assert_eq!(found.collect::<String>(), expected, "{text}");
    }
}
