//! Merge patches.

use krita_json::{PATCH_DEPTH_MAX, PatchError, merge_patch, validate_patch};
use proptest::prelude::*;
use serde_json::Value;

use crate::generate::{config, document};
use crate::nested;

fn patched(target: &str, patch: &str) -> String {
    String::from_utf8(merge_patch(Some(target.as_bytes()), patch.as_bytes()).unwrap()).unwrap()
}

/// The pseudocode of RFC 7396, section 2.
fn reference(target: Option<Value>, patch: Value) -> Value {
    let Value::Object(patch) = patch else { return patch };
    let mut members = target.and_then(|target| target.as_object().cloned()).unwrap_or_default();
    for (name, value) in patch {
        let before = members.remove(&name);
        if !value.is_null() {
            members.insert(name, reference(before, value));
        }
    }
    members.into()
}

#[test]
fn merge_patch_reproduces_the_examples_of_rfc_7396() {
    for (target, patch, result) in [
        (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
        (r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#),
        (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
        (r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
        (r#"["a","b"]"#, r#"["c","d"]"#, r#"["c","d"]"#),
        (r#"{"a":"b"}"#, r#"["c"]"#, r#"["c"]"#),
        (r#"{"a":"foo"}"#, "null", "null"),
        (r#"{"a":"foo"}"#, r#""bar""#, r#""bar""#),
        (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"e":null,"a":1}"#),
        ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
        ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
    ] {
        assert_eq!(patched(target, patch), result);
    }
}

#[test]
fn untouched_members_keep_their_text_and_order() {
    let target =
        r#"{"z": 12345678901234567890.10, "n": 1, "\u0079": {"b": 1E400, "a": [ -0 ]}, "x": {"k": 0.10}}"#;
    let result = concat!(
        r#"{"z":12345678901234567890.10,"n":2.50,"\u0079":{"b": 1E400, "a": [ -0 ]},"#,
        r#""x":{"k":0.10,"j":1},"c":1,"b":2}"#
    );
    assert_eq!(patched(target, r#"{"c": 1, "x": {"j": 1}, "b": 2, "n": 2.50}"#), result);
}

#[test]
fn patching_a_duplicate_member_drops_earlier_occurrences() {
    let target = r#"{"a":{"x":1},"b":1,"\u0061":{"y":2},"b":2}"#;
    assert_eq!(patched(target, r#"{"a":null}"#), r#"{"b":1,"b":2}"#);
    assert_eq!(patched(target, r#"{"a":null,"a":{"z":3}}"#), r#"{"b":1,"\u0061":{"y":2,"z":3},"b":2}"#);
}

#[test]
fn patching_an_absent_value_creates_it_without_null_members() {
    assert_eq!(merge_patch(None, br#"{"a":null,"b":[null]}"#).unwrap(), br#"{"b":[null]}"#);
}

#[test]
fn patching_a_non_json_value_fails() {
    for target in [&b""[..], b"text", b"{\"a\":", b"\"\xff\""] {
        assert_eq!(merge_patch(Some(target), b"{}"), Err(PatchError::NotJson));
        assert_eq!(merge_patch(Some(target), b"1"), Err(PatchError::NotJson));
    }
}

#[test]
fn invalid_patch_error_takes_precedence_over_invalid_value_error() {
    for patch in [&b""[..], b"{a:1}", b"\"\xff\"", nested(PATCH_DEPTH_MAX + 1, "1").as_bytes()] {
        let error = validate_patch(patch).unwrap_err();
        assert_eq!(merge_patch(Some(b"text"), patch), Err(PatchError::InvalidPatch(error)));
    }
}

#[test]
fn patch_depth_limit_ignores_arrays_and_the_target_value() {
    let patch = nested(PATCH_DEPTH_MAX, &format!("[{}]", nested(1000, "1")));
    assert_eq!(patched(&nested(1000, "0"), &patch), patch);
}

proptest! {
    #![proptest_config(config(500))]

    #[test]
    fn merge_patch_result_matches_the_rfc_pseudocode(target in document(), patch in document()) {
        let tree = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        let result = patched(&target, &patch);
        prop_assert_eq!(tree(&result), reference(Some(tree(&target)), tree(&patch)));
        prop_assert_eq!(patched(&result, &patch), result, "a patch is idempotent");
    }
}

#[test]
fn only_aggregates_accept_the_whole_value() {
    let whole = || krita_json::Path::parse(".").unwrap();
    assert!(krita_json::Increments::parse(".=1").is_err());
    assert!(krita_json::Projection::new(vec![whole()]).is_err());
    assert!(krita_json::IndexFields::new(krita_json::TermKind::Instant, vec![whole()]).is_err());
    assert!(krita_json::Filter::parse(". = 1").is_err());
    assert!(krita_json::Aggregation::default().sum(whole()).validate().is_ok());
}
