//! Reads the commit from git. Without git, or in a source archive, the version is only the release number.

use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let release = env!("CARGO_PKG_VERSION");
    let (version, semver) = match commit().as_deref().and_then(|commit| commit.split_once(' ')) {
        Some((hash, date)) => (format!("{release} ({hash} {date})"), format!("{release}+{hash}")),
        None => (release.to_owned(), release.to_owned()),
    };
    println!("cargo::rustc-env=KRITA_VERSION={version}");
    println!("cargo::rustc-env=KRITA_SEMVER={semver}");
}

/// The abbreviated hash and the date of the commit.
fn commit() -> Option<String> {
    // An archive may have been unpacked inside another repository, which does not track this file.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // Git appends to this log on every commit and checkout.
    println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", "logs/HEAD"])?);
    git(&["log", "-1", "--abbrev=10", "--format=%h %cs"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !text.is_empty()).then_some(text)
}
