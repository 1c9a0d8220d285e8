//! Checks of the commands' output formats, independent of the content.

use krita_tests::process::CommandResult;
use serde_json::Value;

/// All values of `--output`.
pub(crate) const FORMATS: [&str; 5] = ["text", "table", "json", "yaml", "raw"];

/// Asserts that a command's output is valid in the requested format.
pub(crate) fn assert_format(name: &str, format: &str, answer: &CommandResult) {
    let text = answer.text();
    let what = format!("{program} -o {format}: {answer:?}", program = name);
    if answer.code != Some(0) && text.is_empty() {
        return assert!(!answer.stderr.is_empty(), "a refusal has a reason: {what}");
    }
    // A successful write prints nothing in the raw format.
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
