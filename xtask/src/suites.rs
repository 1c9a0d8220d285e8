//! Which test programs belong to which suite. A test's crate and folder decide that, and never its name.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::steps::{cargo, text_of};

/// The extended suite's crates: the tools around the database.
const EXTENDED_CRATES: [&str; 6] =
    ["krita-backup", "krita-bench", "krita-cli", "krita-fuzz", "krita-toolkit", "xtask"];

/// Its test targets in other crates.
const EXTENDED_TARGETS: [&str; 3] = ["performance", "processes", "source"];

/// Returns the nextest filter for the extended suite.
pub(crate) fn extended() -> String {
    let crates = EXTENDED_CRATES.map(|name| format!("package({name})"));
    let targets = EXTENDED_TARGETS.map(|name| format!("binary({name})"));
    [&crates[..], &targets[..]].concat().join(" | ")
}

/// Returns cargo's arguments for all other tests. Unlike a filter, they keep cargo from compiling the extended suite.
pub(crate) fn default(root: &Path) -> Result<Vec<String>, String> {
    let metadata = text_of(&mut cargo(root, &["metadata", "--format-version=1", "--no-deps"]))?;
    Ok(select(&serde_json::from_str::<Value>(&metadata).map_err(|error| format!("cargo metadata: {error}"))?))
}

fn select(metadata: &Value) -> Vec<String> {
    let name = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
    let mut selection = BTreeSet::from(["--workspace".to_owned(), "--lib".to_owned()]);
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let targets = package["targets"].as_array().into_iter().flatten();
        let tested: Vec<&Value> = targets.filter(|target| target["test"] == true).collect();
        // `--lib` would also select a library that has `test = false`.
        if tested.is_empty() || EXTENDED_CRATES.contains(&name(package).as_str()) {
            selection.insert(format!("--exclude={}", name(package)));
            continue;
        }
        for target in tested.into_iter().filter(|target| !EXTENDED_TARGETS.contains(&name(target).as_str())) {
            if let Some(kind @ ("test" | "bin" | "example")) = target["kind"][0].as_str() {
                selection.insert(format!("--{kind}={}", name(target)));
            }
        }
    }
    selection.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn default_suite_has_every_target_that_the_extended_suite_lacks() {
        let target = |kind: &str, name: &str, test: bool| json!({"kind": [kind], "name": name, "test": test});
        let tests = [target("lib", "a", true), target("test", "new", true), target("test", "source", true)];
        let metadata = json!({"packages": [
            {"name": "krita-tests", "targets": tests},
            {"name": "krita-fuzz", "targets": [target("test", "inputs", true)]},
            {"name": "krita-python", "targets": [target("cdylib", "native", false)]},
        ]});
        let expected = "--exclude=krita-fuzz --exclude=krita-python --lib --test=new --workspace";
        assert_eq!(select(&metadata).join(" "), expected);
    }
}
