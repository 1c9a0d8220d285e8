//! Lists the files in `src` for `lib.rs`. They are embedded unchanged, so a build needs no Node.js.

#![allow(clippy::disallowed_methods, reason = "a build script reads and writes files")]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The types that a node serves. Others, such as type declarations and editor backups, are omitted.
const EXTENSIONS: [&str; 7] = ["css", "html", "ico", "js", "json", "png", "svg"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=src");
    let mut paths = Vec::new();
    find_files(Path::new("src"), "", &mut paths)?;
    paths.sort();
    let mut table = String::from("&[\n");
    for path in paths {
        let content = format!("include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/src/\", {path:?}))");
        writeln!(table, "    ({path:?}, {content}),").expect("writing to a string cannot fail");
    }
    let directory = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(directory.join("files.rs"), table + "]\n")
}

/// Adds the files below `directory` to `paths`, each with `prefix` before its name.
fn find_files(directory: &Path, prefix: &str, paths: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }
        if entry.file_type()?.is_dir() {
            find_files(&entry.path(), &format!("{prefix}{name}/"), paths)?;
        } else if name.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension)) {
            paths.push(format!("{prefix}{name}"));
        }
    }
    Ok(())
}
