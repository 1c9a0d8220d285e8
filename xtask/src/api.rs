//! `cargo xtask api`: checks with cargo-semver-checks that the Rust client keeps its released API.
//!
//! That tool reads the rustdoc JSON of one crate, and ignores what the crate re-exports from others. Checking those
//! crates one by one would also freeze the parts that only nodes use, and would miss a removed re-export. So this
//! module links their JSON into the client's, and the tool sees what a program sees.

#![allow(clippy::disallowed_methods, reason = "it reads and writes real files")]

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::steps::{Steps, cargo, succeed, target};

/// The latest release. It has the whole API of every release since c25210a.
const BASELINE: &str = "59a6f54";

/// The package and library names of the crates that define the API, each after its dependencies.
const CRATES: [(&str, &str); 3] =
    [("krita-proto", "krita_proto"), ("krita-json", "krita_json"), ("krita-client", "kritaclient")];

/// Structs of `krita-proto` that a program cannot name, but whose fields and methods it can use on a returned value.
const RETURNED: [(&str, &str); 5] = [
    ("error", "ErrorRow"),
    ("frame", "Frame"),
    ("placement", "PlacedRange"),
    ("queue", "QueueError"),
    ("ring", "Ring"),
];

/// The flags with which cargo-semver-checks itself runs rustdoc.
const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-private-items \
    --document-hidden-items --cap-lints=allow";

/// Each crate numbers its items from 0. In the linked crate, it gets a range of this size.
const IDS_PER_CRATE: u64 = 1 << 24;

/// Runs the check by itself. A skip counts as a failure.
pub(crate) fn run(root: &Path) -> bool {
    let mut steps = Steps::default();
    step(root, &mut steps);
    steps.summary(false)
}

/// Runs the check as a step, or records why it cannot run.
pub(crate) fn step(root: &Path, steps: &mut Steps) {
    let works = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
    if std::env::var("KRITA_RELEASED").is_ok_and(|value| value == "none") {
        println!("\nKRITA_RELEASED=none omits the API check");
    } else if !works(&mut cargo(root, &["semver-checks", "--version"])) {
        steps.skipped(["cannot check the API: run `cargo install --locked cargo-semver-checks`".to_owned()]);
    } else if !works(Command::new("git").args(["cat-file", "-e", BASELINE]).current_dir(root)) {
        steps.skipped([format!("cannot check the API: git history lacks commit {BASELINE}")]);
    } else {
        let advise = |error| eprintln!("{error}; see docs/internals/client_compatibility.md");
        steps.work("api", || check(root).map_err(advise).is_ok());
    }
}

fn check(root: &Path) -> Result<(), Box<dyn Error>> {
    let work = root.join(target(root)).join("api");
    let (released, archive) = (work.join(BASELINE), work.join("source.tar"));
    fs::create_dir_all(&released)?;
    succeed(Command::new("git").args(["archive", BASELINE, "-o"]).arg(&archive).current_dir(root))?;
    succeed(Command::new("tar").arg("-xf").arg(&archive).current_dir(&released))?;
    // Without a release type, a new version number would permit breaks.
    let mut compare = cargo(root, &["semver-checks", "--release-type=minor"]);
    for (side, source) in [("baseline", released.as_path()), ("current", root)] {
        let path = work.join(format!("{side}.json"));
        fs::write(&path, link(document(source, &work.join("target"))?)?.to_string())?;
        compare.arg(format!("--{side}-rustdoc")).arg(path);
    }
    Ok(succeed(&mut compare)?)
}

/// Returns the rustdoc JSON of each of [`CRATES`] in the workspace at `source`.
fn document(source: &Path, target: &Path) -> Result<Vec<Value>, Box<dyn Error>> {
    // Both trees share their compiled dependencies. Cargo would also take one tree's own crates for the other's,
    // because it compares only relative paths and modification times, so those are cleaned first.
    for arguments in [&["clean"][..], &["doc", "--no-deps"]] {
        let mut command = cargo(source, arguments);
        command.args(["--quiet", "--locked"]).args(CRATES.map(|(package, _)| format!("--package={package}")));
        command.env("CARGO_TARGET_DIR", target).env("CARGO_INCREMENTAL", "0");
        command.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0");
        succeed(command.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;
    }
    let read = |name| Ok(serde_json::from_slice(&fs::read(target.join(format!("doc/{name}.json")))?)?);
    CRATES.iter().map(|(_, library)| read(library)).collect()
}

/// Returns the last crate, with the items of the others as if they were in its private modules.
fn link(mut crates: Vec<Value>) -> Result<Value, Box<dyn Error>> {
    let (mut index, mut paths) = (json!({}), json!({}));
    // The new id for each kind and path. Dependencies come first, so a definition precedes the references to it.
    let mut known = BTreeMap::new();
    for (position, library) in (0..).zip(&mut crates) {
        let first = position * IDS_PER_CRATE;
        let mut imported = BTreeMap::new();
        for (id, summary) in library["paths"].as_object().ok_or("rustdoc's JSON has no paths")? {
            let (id, name) = (id.parse::<u64>()?, json!([summary["kind"], summary["path"]]).to_string());
            if summary["crate_id"] == 0 {
                known.insert(name, first + id);
            } else if let Some(definition) = known.get(&name) {
                imported.insert(id, *definition);
                continue;
            }
            paths[(first + id).to_string()] = summary.clone();
        }
        let new_id = |id| imported.get(&id).copied().unwrap_or(first + id);
        renumber(&mut library["root"], &new_id);
        for item in library["index"].as_object_mut().ok_or("rustdoc's JSON has no index")?.values_mut() {
            for field in ["id", "inner", "links", "visibility"] {
                renumber(&mut item[field], &new_id);
            }
            let slot = &mut index[item["id"].to_string()];
            if slot.is_null() {
                *slot = item.take();
            }
        }
    }
    let mut client = crates.pop().expect("the client is the last crate");
    let exports = index[client["root"].to_string()]["inner"]["module"]["items"].as_array_mut();
    let exports = exports.ok_or("rustdoc's JSON has no root module")?;
    let returned =
        RETURNED.map(|(module, name)| json!(["struct", ["krita_proto", module, name]]).to_string());
    exports.extend(returned.iter().filter_map(|name| known.get(name)).map(|id| json!(id)));
    qualify_methods(&mut index, &paths);
    (client["index"], client["paths"]) = (index, paths);
    Ok(client)
}

/// Adds the type argument to the names of the methods in a block such as `impl Typed<Client, C>`. The tool pairs
/// methods by name, so it would report the differences between two such blocks as breaks.
fn qualify_methods(index: &mut Value, paths: &Value) {
    let qualify = |item: &Value| {
        let block = item.pointer("/inner/impl").filter(|block| block["trait"].is_null())?;
        let argument = block.pointer("/for/resolved_path/args/angle_bracketed/args/0/type")?;
        let id = argument.pointer("/borrowed_ref/type").unwrap_or(argument).pointer("/resolved_path/id")?;
        let path = paths[id.to_string()]["path"].as_array()?;
        // The rest of the path names private modules, which may change.
        let module = if path.contains(&json!("blocking")) { "blocking::" } else { "" };
        Some((format!("{module}{}", path.last()?.as_str()?), block["items"].as_array()?.clone()))
    };
    let blocks: Vec<_> =
        index.as_object().expect("the index is a map").values().filter_map(qualify).collect();
    for (argument, methods) in blocks {
        for method in methods {
            let name = &mut index[method.to_string()]["name"];
            *name = format!("<{argument}>::{}", name.as_str().expect("a method has a name")).into();
        }
    }
}

/// Replaces every number in `value`. Rustdoc writes constants and lengths as strings, so they all are ids.
fn renumber(value: &mut Value, new_id: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(id) => *id = new_id(id.as_u64().expect("ids are unsigned")).into(),
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, new_id)),
        Value::Object(fields) => fields.values_mut().for_each(|value| renumber(value, new_id)),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reexport_leads_to_the_definition_in_the_other_crate() {
        let summary = |crate_id| json!({"crate_id": crate_id, "kind": "struct", "path": ["proto", "Put"]});
        let proto = json!({"root": 0, "paths": {"1": summary(0)}, "index": {"1": {"id": 1, "name": "Put"}}});
        let client = json!({"root": 0, "paths": {"2": summary(7)}, "index": {
            "0": {"id": 0, "inner": {"module": {"items": [1]}}},
            "1": {"id": 1, "inner": {"use": {"id": 2}}},
        }});
        let linked = link(vec![proto, client]).unwrap();
        let item = |id: &Value| &linked["index"][id.to_string()];
        let export = item(&item(&linked["root"])["inner"]["module"]["items"][0]);
        assert_eq!(item(&export["inner"]["use"]["id"])["name"], "Put");
    }
}
