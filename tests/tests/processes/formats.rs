//! What each format of the commands looks like, whatever they print.

use krita_tests::process::Answer;
use serde_json::Value;

/// All of them.
pub(crate) const FORMATS: [&str; 5] = ["text", "table", "json", "yaml", "raw"];

/// Looks whether what a command has printed is in the format that was asked for.
pub(crate) fn is_in_format(name: &str, format: &str, answer: &Answer) {
    let text = answer.text();
    let what = format!("{program} -o {format}: {answer:?}", program = name);
    if answer.code != Some(0) && text.is_empty() {
        return assert!(!answer.stderr.is_empty(), "a refusal has a reason: {what}");
    }
    // A write that was acknowledged has nothing to add in raw form.
    assert!(
        !text.is_empty() || (format == "raw" && ["put", "patch", "touch", "delete"].contains(&name)),
        "{what}"
    );
    match format {
        "json" => text.lines().for_each(|line| {
            serde_json::from_str::<Value>(line).unwrap_or_else(|error| panic!("{error}: {what}"));
        }),
        "yaml" => {
            let value: Value =
                serde_saphyr::from_str(&text).unwrap_or_else(|error| panic!("{error}: {what}"));
            assert!(value.is_object() || value.is_array(), "{what}");
        }
        "table" => {
            let title = text.lines().next().expect("a table has a line");
            assert!(!title.chars().any(char::is_lowercase), "headings are capitals: {what}");
        }
        _text_or_raw => {}
    }
}
