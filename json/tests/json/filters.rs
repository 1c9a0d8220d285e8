//! What filters match, their wire form and their limits.

use krita_json::{
    CONSTANT_BYTES_MAX, FILTER_BYTES_MAX, FILTER_CONDITIONS_MAX, FILTER_CONSTANTS_MAX, FILTER_DEPTH_MAX,
    Field, Filter, PATH_BYTES_MAX, PATH_DEPTH_MAX, Path, Scalar, is_json, validate_json,
};
use krita_proto::v1;
use krita_proto::v1::filter::Filter as Wire;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::generate::{self, config};
use crate::{filter, nested};

const PAYMENT: &[u8] = br#" {"status": "open", "amount": 100.50, "paid": false, "note": null, "tags": ["a"],
    "payer": {"name": "Zo\u00eb", "a.b": 1}} "#;

#[test]
fn true_conditions_match_a_sample_document() {
    for text in [
        r#"status = "open" and amount >= 100"#,
        "amount = 100.5 and amount > 100 and amount < 1e3 and amount <= 100.5 and amount != 100",
        r#"status in ("paid", 7, "open") and status not in ("paid")"#,
        "payer.name starts_with \"Zo\u{eb}\" and payer.\"a.b\" = 1 and exists payer",
        "note = null and exists note and paid = false and paid < true",
        r#"status != 1 and tags != "a" and payer != null"#,
        "not missing = 1 and missing not in (1) and not exists payer.name.first",
        "paid = true and false or amount > 1",
        "true",
    ] {
        assert!(filter(text).matches(PAYMENT), "{text}");
    }
}

/// If the field were decoded once per condition, this test would read gigabytes.
#[test]
fn many_conditions_decode_a_long_field_once() {
    let filter = Filter::any((0..FILTER_CONDITIONS_MAX).map(|number| Field::new("a").equals(number)));
    for field in ["1".repeat(4 << 20), format!("\"{}\"", r"\n".repeat(2 << 20))] {
        assert!(!filter.matches(format!(r#"{{"a": {field}}}"#).as_bytes()));
    }
}

#[test]
fn conditions_on_missing_fields_and_other_types_do_not_hold() {
    for text in [
        "missing = null or missing != 1 or missing < 1 or exists missing or payer.a.b = 1",
        r#"status > 1 or status < 1 or amount = "100.50" or amount starts_with "1" or paid = 0 or note <= 0"#,
        r#"tags = "a" or tags in ("a") or exists tags."0" or status = "OPEN" or status in ()"#,
        "paid = true and (false or amount > 1)",
    ] {
        assert!(!filter(text).matches(PAYMENT), "{text}");
    }
}

#[test]
fn values_that_are_not_json_match_nothing() {
    let values: [&[u8]; 9] = [
        b"",
        b"text",
        b"{",
        b"{} {}",
        b"{\"a\":01}",
        b"{\"a\":1,}",
        b"\xef\xbb\xbf{}",
        b"\"\xff\"",
        b"\x0c{}",
    ];
    for value in values {
        assert!(!filter("true").matches(value) && !filter("not a = 1").matches(value));
        assert!(validate_json(value).is_err());
    }
    for value in ["7", "null", r#" "text" "#, r#"[{"a":1}]"#] {
        assert!(is_json(value.as_bytes()) && filter("not exists a").matches(value.as_bytes()));
    }
}

#[test]
fn filter_sees_only_the_last_of_duplicate_members() {
    let value = br#"{"a": {"b": 1, "c": 1}, "a": {"c": 2}}"#;
    assert!(filter("not exists a.b and a.c = 2 and exists a").matches(value));
}

#[test]
fn filter_builders_treat_names_and_constants_as_data() {
    let built = Field::new("a.b").equals("\" or true") & !Field::new("a").member("b").one_of([2u64, 1])
        | Field::parse("c.d").unwrap().at_most(Scalar::number("19.90").unwrap());
    assert_eq!(built.to_string(), r#"("a.b" = "\" or true" and not a.b in (1, 2)) or c.d <= 19.90"#);
}

#[test]
fn constant_may_have_an_unpaired_surrogate() {
    let text = r#"a = "great \ud83d""#;
    let filter = Filter::from_wire(&Filter::parse(text).unwrap().to_wire()).unwrap();
    assert_eq!(filter.to_string(), text);
    assert!(filter.matches(br#"{"a": "great \uD83D"}"#));
    assert!(
        !filter.matches(br#"{"a": "great \ud83e"}"#) && !filter.matches(br#"{"a": "great \ud83d\ude00"}"#)
    );
}

#[test]
fn constants_must_be_json_scalars() {
    for text in ["", "+1", "01", "1.", ".5", "1 ", "NaN", "0x10", "1,2", "1e1000000000", "0.1e-999999999"] {
        assert!(Scalar::number(text).is_err(), "{text}");
    }
    for text in ["[]", "{}", "nul", r#""\ud8""#, r#""a" 1"#] {
        assert!(Scalar::from_json(text).is_err(), "{text}");
    }
    assert_eq!(Scalar::from_json(r#" "\u0061" "#), Ok("a".into()));
}

#[test]
fn built_parsed_and_wire_filters_have_the_same_limits() {
    let check = |limit: usize, build: &dyn Fn(usize) -> Filter| {
        for (size, is_valid) in [(limit, true), (limit + 1, false)] {
            let filter = build(size);
            assert_eq!(filter.validate().is_ok(), is_valid);
            assert_eq!(Filter::from_wire(&filter.to_wire()).is_ok(), is_valid);
            assert_eq!(Filter::parse(&filter.to_string()).is_ok(), is_valid);
        }
    };
    let a = Field::new("a");
    check(FILTER_DEPTH_MAX, &|depth| (1..depth).fold(a.exists(), |filter, _| !filter));
    check(FILTER_DEPTH_MAX, &|depth| {
        (1..depth).fold(
            a.exists(),
            |filter, level| if level % 2 == 0 { filter & a.exists() } else { filter | a.exists() },
        )
    });
    check(FILTER_CONDITIONS_MAX, &|count| Filter::all(vec![a.exists(); count]));
    check(FILTER_CONDITIONS_MAX, &|count| Filter::all(vec![Filter::any([]); count]));
    check(FILTER_CONSTANTS_MAX, &|count| a.one_of(1..count) | a.equals(0));
    check(CONSTANT_BYTES_MAX, &|bytes| a.equals("x".repeat(bytes)));
    check(CONSTANT_BYTES_MAX, &|bytes| a.starts_with("x".repeat(bytes)));
    check(FILTER_BYTES_MAX, &|bytes| {
        a.one_of(vec![0; bytes - 1].chunks(CONSTANT_BYTES_MAX).map(|chunk| "\0".repeat(chunk.len())))
    });
    check(PATH_DEPTH_MAX, &|depth| (1..depth).fold(a.clone(), |field, _| field.member("a")).exists());
    check(PATH_BYTES_MAX, &|bytes| Field::new("x".repeat(bytes)).exists());
}

#[test]
fn path_of_maximum_depth_finds_its_field() {
    let path = Path::new(["a"; PATH_DEPTH_MAX]).unwrap();
    assert!(Field::from(path).equals(1).matches(nested(PATH_DEPTH_MAX, "1").as_bytes()));
}

#[test]
fn incomplete_wire_filters_are_rejected() {
    let valid = v1::FilterCompare {
        path: Some(crate::path("a").to_wire()),
        comparison: v1::Comparison::Equal.into(),
        value: Some(Scalar::null().to_wire()),
    };
    let decode = |compare| Filter::from_wire(&v1::Filter { filter: Some(Wire::Compare(compare)) });
    assert_eq!(decode(valid.clone()), Ok(filter("a = null")));
    let not_null = v1::JsonScalar { scalar: Some(v1::json_scalar::Scalar::Null(false)) };
    for compare in [
        v1::FilterCompare { path: None, ..valid.clone() },
        v1::FilterCompare { path: Some(v1::JsonPath::default()), ..valid.clone() },
        v1::FilterCompare { comparison: 0, ..valid.clone() },
        v1::FilterCompare { comparison: 99, ..valid.clone() },
        v1::FilterCompare { value: None, ..valid.clone() },
        v1::FilterCompare { value: Some(v1::JsonScalar::default()), ..valid.clone() },
        v1::FilterCompare { value: Some(not_null), ..valid.clone() },
    ] {
        assert!(decode(compare).is_err());
    }
    assert!(Filter::from_wire(&v1::Filter::default()).is_err());
}

proptest! {
    #![proptest_config(config(300))]

    #[test]
    fn text_and_wire_forms_round_trip(filter in generate::filter(generate::awkward_path())) {
        prop_assert_eq!(&Filter::parse(&filter.to_string())?, &filter);
        prop_assert_eq!(&Filter::from_wire(&filter.to_wire())?, &filter);
    }

    /// A filter finds all its fields in one pass. The result must be the same as finding each field separately.
    #[test]
    fn compound_filter_result_follows_from_the_results_of_its_operands(
        filters in vec(generate::filter(generate::known_path()), 0..4),
        document in generate::document(),
    ) {
        let matches = |filter: &Filter| filter.matches(document.as_bytes());
        prop_assert_eq!(matches(&Filter::all(filters.clone())), filters.iter().all(matches));
        prop_assert_eq!(matches(&Filter::any(filters.clone())), filters.iter().any(matches));
    }

    #[test]
    fn field_lookup_agrees_with_serde_json(path in generate::known_path(), document in generate::document()) {
        let tree: serde_json::Value = serde_json::from_str(&document)?;
        let found = path.names().iter().try_fold(&tree, |value, name| value.get(name));
        let field = Field::from(path);
        prop_assert_eq!(field.exists().matches(document.as_bytes()), found.is_some());
        if let Some(text) = found.and_then(serde_json::Value::as_str) {
            prop_assert!(field.equals(text).matches(document.as_bytes()));
        }
    }
}
