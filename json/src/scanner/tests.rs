//! Compares the scalar path with `serde_json`, and the vector path with the scalar one.

use fearless_simd::Level;
use proptest::prelude::*;
use serde_json::Value;

use super::*;

/// Checks that all paths agree on a text, and so do this CPU's best instructions and its baseline.
fn check(text: &str) {
    let mut members = Vec::new();
    let scalar = visit_scalar(text, &mut |member| members.push(member)).map(|()| members);
    assert_eq!(scalar.is_some(), serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok(), "{text:?}");
    for level in [Level::new(), Level::baseline()].into_iter().filter(|_| text.starts_with('{')) {
        let mut members = Vec::new();
        let vector = vector::visit_at(level, text, &mut |member| {
            assert!(crate::is_json(member.quoted_name.as_bytes()) && crate::is_json(member.value.as_bytes()));
            members.push(member);
        });
        assert_eq!(vector.map(|()| members), scalar, "{text:?}");
    }
}

/// Checks that the deserializer builds the same tree as `serde_json`, except for the last digit of a float.
fn check_tree(text: &str) {
    fn is_same(one: &Value, other: &Value) -> bool {
        match (one, other) {
            (Value::Number(one), Value::Number(other)) if other.is_f64() => {
                one.as_f64().zip(other.as_f64()).is_some_and(|(a, b)| (a - b).abs() <= 1e-12 * a.abs())
            }
            (Value::Array(one), Value::Array(other)) => {
                one.len() == other.len() && one.iter().zip(other).all(|(a, b)| is_same(a, b))
            }
            (Value::Object(one), Value::Object(other)) => {
                one.keys().eq(other.keys()) && one.values().zip(other.values()).all(|(a, b)| is_same(a, b))
            }
            _ => one == other,
        }
    }
    match (deserialize::<Value>(text.as_bytes()), serde_json::from_str::<Value>(text)) {
        (Ok(ours), Ok(theirs)) => assert!(is_same(&ours, &theirs), "{text:?}"),
        (ours, theirs) => assert_eq!(ours.is_ok(), theirs.is_ok(), "{text:?}"),
    }
}

#[test]
fn agrees_with_serde_on_all_short_sequences_of_tokens() {
    let tokens = ["", "{", "}", "[", "]", ",", ":", "\"a\":", "\"a\"", "0", "1", "-", ".", "e", " "];
    // The step has no factor in common with the numbers of tokens and paddings.
    let step = if std::env::var_os("KRITA_LONG").is_some() { 1 } else { 13 };
    for number in (0..tokens.len().pow(5)).step_by(step) {
        let text: String = (0..5).map(|at| tokens[number / tokens.len().pow(at) % tokens.len()]).collect();
        check(&text);
        check(&format!("[{text}]"));
        check_tree(&text);
        // A block ends before or inside the tokens.
        let padding = " ".repeat(54 + number % 7);
        check(&format!("{{{padding}{text}}}"));
        check(&format!("{{\"\":{padding}{text}}}"));
    }
}

#[test]
fn agrees_with_serde_after_any_edit_of_one_character() {
    let text = concat!(
        r#"{"a\n": [true, {"b":null,"c":{}}, [], -10.5E+3], "#,
        r#""é long name": "\ud800 \\ \/ text", "d":false,"e":"x"} "#
    );
    for (at, character) in text.char_indices() {
        let (before, after) = (&text[..at], &text[at + character.len_utf8()..]);
        check(before);
        check(&format!("{before}{after}"));
        for other in '\0'..='\u{ff}' {
            check(&format!("{before}{other}{after}"));
            check(&format!("{before}{other}{character}{after}"));
        }
    }
}

#[test]
fn members_have_no_surrounding_whitespace() {
    let mut members = Vec::new();
    visit_members(r#"{ "a" : [ 1 ] , "\u0062":2 }"#, |it| {
        members.push((it.quoted_name, it.is_escaped, it.value))
    });
    assert_eq!(members, [(r#""a""#, false, "[ 1 ]"), (r#""\u0062""#, true, "2")]);
}

#[test]
fn every_construct_may_straddle_two_blocks() {
    let strings = r#""\\" "\"" "\\\"" "\u00e9" "\u00e" "\x""#;
    let others = r#"10 01 0 1e5 1e -0.5 - true tru null1 [[],{}] [1,] {"a"} 1,1"#;
    for value in strings.split(' ').chain(others.split(' ')) {
        for length in 0..2 * vector::BLOCK_BYTES {
            check(&format!(r#"{{"{}":{value},"\"z":{value}}}"#, "n".repeat(length)));
        }
    }
}

#[test]
fn nesting_has_no_limit() {
    let text = format!(r#"{{"a":{}1{},"b":2}}"#, r#"[{"x":"#.repeat(500), "}]".repeat(500));
    check(&text);
    check(&text.replacen("}]", "]}", 1));
}

/// Earlier releases decoded and encoded strings with `serde_json`. Index terms and group keys must not change.
#[test]
fn strings_convert_as_in_earlier_releases() {
    struct Contents;
    impl serde::de::Visitor<'_> for Contents {
        type Value = Vec<u8>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a string")
        }

        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
            Ok(bytes.to_vec())
        }
    }
    let pieces = r#"udc00 é \" \\ \/ \b\f\n\r\t \u0000 \u00E9 \ud7ff \ud800 \uDBFF \udc00 \udfff \ue000 "#;
    let pieces: Vec<&str> = pieces.split(' ').collect();
    for number in 0..pieces.len().pow(3) {
        let text: String = (0..3).map(|at| pieces[number / pieces.len().pow(at) % pieces.len()]).collect();
        let quoted = format!("\"{text}\"");
        let mut reference = serde_json::Deserializer::from_str(&quoted);
        let expected = serde::Deserializer::deserialize_bytes(&mut reference, Contents).unwrap();
        assert_eq!(unquote(&quoted), expected, "{quoted}");
        assert_eq!(unquote_text(&quoted).map(String::from), serde_json::from_str(&quoted).ok(), "{quoted}");
    }
    let text: String = ('\0'..'\u{200}').chain(['\u{2028}', '\u{10ffff}']).collect();
    assert_eq!(quote(&text), Value::from(text).to_string());
}

#[test]
fn errors_name_the_mistake_and_its_position() {
    for (text, expected) in [
        (&b"{\"a\": [1,\n  2 3]}"[..], "unexpected `3` at line 2 column 5"),
        (b"[1] x", "unexpected `x` at line 1 column 5"),
        (b"{\"a\": 1", "the text ends early at line 1 column 8"),
        (b"\"C:\\dir\"", "invalid escape at line 1 column 4"),
        (b"\"a\tb\"", "unexpected character U+0009 at line 1 column 3"),
        (b"\"\xff\"", "invalid UTF-8 at line 1 column 2"),
    ] {
        assert_eq!(RawJson::parse(text).unwrap_err().to_string(), expected);
        assert_eq!(deserialize::<Value>(text).unwrap_err().to_string(), expected);
    }
    let error = deserialize::<Vec<u8>>(b"[1, null]").unwrap_err();
    assert_eq!(error.to_string(), "invalid type: null, expected u8 at line 1 column 8");
}

#[test]
fn only_raw_fields_have_any_depth() {
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    assert!(deserialize::<Value>(deep.as_bytes()).is_err());
    let elements: Vec<RawJson<'_>> = deserialize(deep.as_bytes()).unwrap();
    assert_eq!(elements[0].as_str(), &deep[1..deep.len() - 1]);
    assert_eq!(RawJson::parse(deep.as_bytes()).unwrap().elements(), Some(elements));
}

fn json() -> impl Strategy<Value = String> {
    let string = r#""([a-z ,:{}\[\]é]|\\["\\n]|\\u00[0-9a-f]{2}){0,40}""#;
    let scalar = prop_oneof![string, r"-?(0|[1-9][0-9]{0,70})(\.[0-9]{1,3})?(e[+-]?[0-9])?|true|false|null"];
    scalar.prop_recursive(4, 40, 6, move |inner| {
        let members = prop::collection::vec((string, "[ \n\t]{0,2}", inner), 0..6);
        (members, any::<bool>()).prop_map(|(members, is_object)| {
            let item = |(name, space, value): &(String, String, String)| match is_object {
                true => format!("{space}{name}{space}:{space}{value}{space}"),
                false => format!("{space}{value}"),
            };
            let items = members.iter().map(item).collect::<Vec<_>>().join(",");
            if is_object { format!("{{{items}}}") } else { format!("[{items}]") }
        })
    })
}

proptest! {
    #[test]
    fn paths_agree_on_documents_and_their_mutations(
        (first, second) in (json(), json()),
        edits in prop::collection::vec((any::<prop::sample::Index>(), r#"[{}\[\]:,"\\0-9e. \x00\n]{0,2}"#), 20),
    ) {
        let text = format!(r#"{{"first":{first},"second":{second}}}"#);
        prop_assert!(visit_members(&text, |_| ()).is_some());
        check(&text);
        for (at, replacement) in edits {
            let at = text.floor_char_boundary(at.index(text.len()));
            let edited = format!("{}{replacement}{}", &text[..at], &text[text.ceil_char_boundary(at + 1)..]);
            check(&edited);
            check_tree(&edited);
        }
    }
}
