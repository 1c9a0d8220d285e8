//! `cargo xtask test --changed`: lints and tests the crates that a change touches, and their dependents. The simulation
//! and process tests are only linted; the full suite runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::nextest::{self, Test};
use crate::steps::{Steps, cargo};

/// `SOURCE` is the crate with the source checks, and `CLUSTERS` is the crate with the simulation tests. `NOT_CLUSTERS`
/// is the nextest filter that omits the process tests.
const SOURCE: &str = "krita-tests";
const CLUSTERS: &str = "krita-simulation";
const NOT_CLUSTERS: &str = "not (binary(database) | binary(processes))";

/// Files that affect how every crate is built or linted.
const GLOBAL_FILES: [&str; 5] =
    ["Cargo.toml", "Cargo.lock", "clippy.toml", "rustfmt.toml", ".cargo/config.toml"];

/// Documents that tests compare with the code, and the crates of those tests.
const DOCUMENTS: [(&str, &str); 9] = [
    ("docs/operate/upgrades.md", "krita-node-metadata"),
    ("docs/reference/cluster_settings.md", "krita-node-metadata"),
    ("docs/reference/metrics.md", "krita-node-request"),
    ("docs/reference/configuration.md", "krita-node-config"),
    ("docs/internals/disk_format.md", "krita-engine"),
    ("docs/internals/wire_protocol.md", "krita-proto"),
    ("docs/reference/cluster_settings.md", "krita-proto"),
    ("docs/reference/error_codes.md", "krita-proto"),
    ("docs/reference/limits.md", "krita-proto"),
];

/// Returns the files with uncommitted changes, or else those of the last commit, relative to the project's root.
///
/// # Errors
/// git failed.
pub(crate) fn files(root: &Path) -> Result<Vec<String>, String> {
    let uncommitted = git(root, &["status", "--porcelain", "--untracked-files=all", "--no-renames"])?;
    let mut files: Vec<String> =
        uncommitted.lines().filter_map(|line| line.get(3..)).map(str::to_owned).collect();
    if files.is_empty() {
        let committed = git(root, &["diff", "--name-only", "--no-renames", "HEAD~1"])?;
        files = committed.lines().map(str::to_owned).collect();
    }
    Ok(files)
}

fn git(root: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = std::process::Command::new("git").args(arguments).current_dir(root).output();
    let output = output.map_err(|error| format!("git: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => {
            Err(format!("git {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
        }
    }
}

/// The workspace's crates by name, each with its directory and its dependencies within the workspace.
type Crates = BTreeMap<String, (String, BTreeSet<String>)>;

fn crates(root: &Path) -> Result<Crates, String> {
    let output = cargo(root, &["metadata", "--format-version=1", "--no-deps"]).output();
    let output = output.map_err(|error| format!("cargo metadata: {error}"))?;
    let metadata: serde_json::Value =
        serde_json::from_slice(&output.stdout).map_err(|error| format!("cargo metadata: {error}"))?;
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let row = |package: &serde_json::Value| {
        let manifest = text(&package["manifest_path"]);
        let folder = Path::new(&manifest).parent()?.strip_prefix(root).ok()?.to_str()?.to_owned();
        let dependencies = package["dependencies"].as_array()?.iter();
        let ours = dependencies.filter(|dependency| !dependency["path"].is_null());
        Some((text(&package["name"]), (folder, ours.map(|dependency| text(&dependency["name"])).collect())))
    };
    Ok(packages.filter_map(row).collect())
}

/// Returns the crates that contain these files, and all their dependents.
fn affected(crates: &Crates, files: &[String]) -> BTreeSet<String> {
    let contains = |folder: &String, file: &String| Path::new(file).starts_with(folder);
    if files.iter().any(|file| GLOBAL_FILES.contains(&file.as_str())) {
        return crates.keys().cloned().collect();
    }
    let mut affected: BTreeSet<String> = BTreeSet::new();
    for file in files {
        let containing = crates.iter().filter(|(_, (folder, _))| contains(folder, file));
        affected.extend(containing.max_by_key(|(_, (folder, _))| folder.len()).map(|(name, _)| name.clone()));
    }
    loop {
        let depends_on_affected = |dependencies: &BTreeSet<String>| !dependencies.is_disjoint(&affected);
        let dependents = crates.iter().filter(|(_, (_, dependencies))| depends_on_affected(dependencies));
        let dependents: Vec<String> = dependents.map(|(name, _)| name.clone()).collect();
        let before = affected.len();
        affected.extend(dependents);
        if affected.len() == before {
            return affected;
        }
    }
}

/// Lints and tests the affected crates.
pub(crate) fn run(root: &Path, steps: &mut Steps) -> Vec<Test> {
    let found = files(root).and_then(|files| Ok((affected(&crates(root)?, &files), files)));
    let (mut names, files) = match found {
        Ok(found) => found,
        Err(error) => {
            steps.not_run("tests", &error);
            return Vec::new();
        }
    };
    names.insert(SOURCE.to_owned());
    // A changed document affects only the crate that tests it, not that crate's dependents.
    let documents = DOCUMENTS.iter().filter(|(path, _)| files.iter().any(|file| file == path));
    names.extend(documents.map(|(_, name)| (*name).to_owned()));
    println!("\naffected: {}", names.iter().map(String::as_str).collect::<Vec<_>>().join(", "));
    let linted: Vec<&str> = names.iter().flat_map(|name| ["-p", name]).collect();
    let clippy = [&["clippy", "--all-targets"], &linted[..], &["--", "-D", "warnings"]].concat();
    steps.run("clippy", &mut cargo(root, &clippy));
    let tested: Vec<&str> =
        names.iter().filter(|name| *name != CLUSTERS).flat_map(|name| ["-p", name]).collect();
    nextest::run(root, steps, &[&tested[..], &["-E", NOT_CLUSTERS]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_affects_dependent_crates() {
        let row = |name: &str, folder: &str, on: &[&str]| {
            (name.to_owned(), (folder.to_owned(), on.iter().map(|name| (*name).to_owned()).collect()))
        };
        let crates = Crates::from([
            row("proto", "proto", &[]),
            row("raft", "raft", &[]),
            row("node", "node", &["proto", "raft"]),
            row("server", "bin/server", &["node"]),
        ]);
        let affected =
            |file: &str| affected(&crates, &[file.to_owned()]).into_iter().collect::<Vec<_>>().join(" ");
        assert_eq!(affected("raft/src/lib.rs"), "node raft server");
        assert_eq!(affected("bin/server/src/main.rs"), "server");
        assert_eq!(affected("README.md"), "");
        assert_eq!(affected("Cargo.lock"), "node proto raft server");
    }
}
