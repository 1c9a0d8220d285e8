//! `cargo xtask set-version`: sets the release number in every file that states it.
//!
//! The chart's `appVersion` is its default image tag. If it lagged behind, the chart would start an older server with
//! settings that only the new one supports.

#![allow(clippy::disallowed_methods, reason = "it edits real files")]

use std::fs;
use std::path::Path;

use crate::package::write;
use crate::steps::{cargo, succeed};

/// The version of the workspace.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The files that state the version, each with the text around it. `*` stands for the version.
const PLACES: [(&str, &str); 9] = [
    ("Cargo.toml", "\nversion = \"*\""),
    ("Cargo.toml", "\", version = \"=*\""),
    ("CITATION.cff", "\nversion: *\n"),
    ("deploy/helm/krita/Chart.yaml", "\nversion: *\nappVersion: \"*\""),
    ("clients/java/pom.xml", "\n  <version>*</version>"),
    ("package.json", "\n  \"version\": \"*\""),
    ("clients/typescript/package.json", "\n  \"version\": \"*\""),
    ("clients/typescript/package-lock.json", "\n  \"version\": \"*\""),
    ("clients/typescript/package-lock.json", "\"kritaclient\",\n      \"version\": \"*\""),
];

/// The workspaces whose lock files list Krita's crates.
const WORKSPACES: [&str; 3] = [".", "benches/peers", "tests/fuzz/libfuzzer"];

/// Sets the version. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, version: &str) -> bool {
    set(root, version).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

/// Accepts only three numbers, because Cargo, Debian and Python each write a pre-release differently.
pub(crate) fn parse(text: &str) -> Result<String, String> {
    let numbers: Result<Vec<u32>, _> = text.split('.').map(str::parse).collect();
    match numbers.as_deref() {
        Ok([major, minor, patch]) => Ok(format!("{major}.{minor}.{patch}")),
        _ => Err("the version must be three numbers, such as 1.2.3".to_owned()),
    }
}

/// Checks that the source may be released under this tag.
pub(crate) fn check_tag(root: &Path, tag: &str) -> Result<(), String> {
    check_places(root)?;
    check_names(tag, &read(root, "CHANGELOG.md")?)
}

fn check_names(tag: &str, changelog: &str) -> Result<(), String> {
    if tag.strip_prefix('v') != Some(VERSION) {
        return Err(format!("cannot release version {VERSION} as {tag}: run `cargo xtask set-version`"));
    }
    // Otherwise, unreleased changes could ship under the number of the previous release.
    match changelog.lines().find_map(|line| line.strip_prefix("## ")?.split(' ').next()) {
        Some(VERSION) => Ok(()),
        _ => Err(format!("the first section of CHANGELOG.md must be `## {VERSION}`")),
    }
}

fn check_places(root: &Path) -> Result<(), String> {
    for (path, pattern) in PLACES {
        let expected = pattern.replace('*', VERSION);
        if !read(root, path)?.contains(&expected) {
            return Err(format!("{path} must contain {expected:?}"));
        }
    }
    Ok(())
}

fn set(root: &Path, version: &str) -> Result<(), String> {
    check_places(root)?;
    for (path, pattern) in PLACES {
        let [old, new] = [VERSION, version].map(|version| pattern.replace('*', version));
        write(&root.join(path), &read(root, path)?.replace(&old, &new))?;
    }
    WORKSPACES
        .iter()
        .try_for_each(|folder| succeed(&mut cargo(&root.join(folder), &["update", "--workspace"])))
}

fn read(root: &Path, path: &str) -> Result<String, String> {
    fs::read_to_string(root.join(path)).map_err(|error| format!("cannot read {path}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_state_the_same_version() {
        assert_eq!(check_places(&crate::root()), Ok(()));
    }

    #[test]
    fn version_is_three_numbers() {
        assert_eq!(parse("1.20.3").as_deref(), Ok("1.20.3"));
        assert!(["", "1.2", "v1.2.3", "1.2.3-rc1", "1.2.3.4"].iter().all(|text| parse(text).is_err()));
    }

    #[test]
    fn tag_must_match_the_version_and_the_first_section_of_the_changelog() {
        let (tag, changelog) = (format!("v{VERSION}"), format!("## {VERSION}\n"));
        assert_eq!(check_names(&tag, &changelog), Ok(()));
        assert!(check_names("v0.0.1", &changelog).is_err());
        assert!(check_names(&tag, &format!("## Unreleased\n{changelog}")).is_err());
    }
}
