//! Golden files: each line `> INPUT` is followed by its output and an empty line. Lines with `#` are comments.
//! `KRITA_BLESS=1 cargo test -p krita-json` updates the outputs; review the difference.

#![allow(clippy::disallowed_methods, reason = "golden files are in the source tree")]

pub(crate) fn check(name: &str, output_of: impl Fn(&str) -> String) {
    let file = format!("{}/tests/golden/{name}", env!("CARGO_MANIFEST_DIR"));
    let expected = std::fs::read_to_string(&file).unwrap();
    let mut actual = String::new();
    for line in expected.lines() {
        if let Some(input) = line.strip_prefix("> ") {
            actual += &format!("{line}\n{}\n\n", output_of(input));
        } else if line.starts_with('#') {
            actual += &format!("{line}\n");
        }
    }
    actual.pop();
    if std::env::var_os("KRITA_BLESS").is_some() {
        return std::fs::write(file, actual).unwrap();
    }
    for (number, (actual, expected)) in (1..).zip(actual.lines().zip(expected.lines())) {
        assert_eq!(actual, expected, "{name}:{number}");
    }
    assert_eq!(actual.len(), expected.len(), "{name}");
}
