//! Compares the manual's upgrade page with the code.

use crate::FEATURE_MAX;

const UPGRADES: &str = include_str!("../../../../docs/operate/upgrades.md");

#[test]
fn upgrade_page_names_the_highest_feature_version() {
    let (procedure, notes) = UPGRADES.split_once("\n## Release notes\n").expect("the page has release notes");
    let rows = procedure.lines().skip_while(|line| !line.starts_with("| Feature |"));
    let last_row = rows.take_while(|line| line.starts_with('|')).last().expect("the page has a table");
    assert!(last_row.ends_with(&format!("| {FEATURE_MAX} |")), "{last_row}");
    let (_, newest) = notes.split_once("Feature version ").expect("the notes name a feature version");
    assert_eq!(newest.split([',', '.']).next(), Some(FEATURE_MAX.to_string().as_str()));
}
