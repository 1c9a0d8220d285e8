//! Compares the scalar path with `serde_json`, and the vector path with the scalar one.

use fearless_simd::Level;
use proptest::prelude::*;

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

#[test]
fn agrees_with_serde_on_all_short_sequences_of_tokens() {
    let tokens = ["", "{", "}", "[", "]", ",", ":", "\"a\":", "\"a\"", "0", "1", "-", ".", "e", " "];
    for number in 0..tokens.len().pow(5) {
        let text: String = (0..5).map(|at| tokens[number / tokens.len().pow(at) % tokens.len()]).collect();
        check(&text);
        check(&format!("[{text}]"));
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
            check(&format!("{}{replacement}{}", &text[..at], &text[text.ceil_char_boundary(at + 1)..]));
        }
    }
}
