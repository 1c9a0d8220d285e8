//! The text forms of filters and paths, and their error messages.

use krita_json::{Filter, Path};
use proptest::prelude::*;

use crate::generate::{awkward_path, config};
use crate::{golden, path};

#[test]
fn filters_parse_or_report_the_error_position() {
    golden::check("syntax.txt", |text| match Filter::parse(text) {
        Ok(filter) => filter.to_string(),
        Err(error) => error.annotate(text),
    });
}

#[test]
fn error_column_counts_characters_across_lines() {
    let column = |text| Filter::parse(text).unwrap_err().column();
    assert_eq!(column(""), Some(1));
    assert_eq!(column("\u{e9}\u{e9} = 1\nand b == 2"), Some(14));
    assert_eq!(column("a = \"x\ny\""), Some(7));
}

#[test]
fn deep_nesting_is_rejected_without_recursion() {
    for opening in ["(", "not "] {
        let text = opening.repeat(100_000);
        let error = Filter::parse(&text).unwrap_err();
        assert_eq!(error.column(), Some(32 * opening.len() + 1));
        assert!(error.annotate(&text).len() < 300);
    }
}

#[test]
fn path_list_is_split_only_at_unquoted_commas() {
    assert_eq!(Path::parse_list(r#"a.b, "c,d" ,not"#), Ok(vec![path("a.b"), path(r#""c,d""#), path("not")]));
    for (text, column) in [("", 1), ("a,", 3), ("a b", 3), ("a..b", 3), ("a. b", 3), ("a[0]", 2)] {
        assert_eq!(Path::parse_list(text).unwrap_err().column(), Some(column), "{text}");
        assert!(Path::parse(text).is_err());
    }
}

proptest! {
    #![proptest_config(config(300))]

    #[test]
    fn paths_round_trip(path in awkward_path()) {
        prop_assert_eq!(&Path::parse(&path.to_string())?, &path);
        prop_assert_eq!(&Path::from_wire(&path.to_wire())?, &path);
    }
}
