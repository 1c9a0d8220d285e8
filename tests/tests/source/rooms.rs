//! The rooms of `node`: its folders, each of which uses only those above it.
//!
//! What a file imports is looked at, and which methods of `Core` and `Replica` it calls on them: their `impl` blocks
//! stand in the room that they serve.

use std::collections::{BTreeMap, BTreeSet};

use krita_tests::source::{SourceFile, assert_none, files};

/// From the leaves up; what is for says `node/src/lib.rs`.
const ROOMS: [&str; 19] = [
    "base",
    "machine",
    "identity",
    "meta",
    "planner",
    "config",
    "operation",
    "metrics",
    "peers",
    "replica",
    "core",
    "storage",
    "replication",
    "repair",
    "transaction",
    "requests",
    "cluster",
    "server",
    "node",
];

/// What may be used from below, by whom, and why.
const EXCEPTIONS: [(&str, &[&str], &str); 4] = [
    ("core/mod.rs", &["server::doors"], "a core holds what serves its HTTP connections, to end them"),
    (
        "requests/router.rs",
        &["recover_shard", "read_meta", "change_meta"],
        "a request on the cluster's state takes the way of all others, and ends with who leads it",
    ),
    (
        "requests/ask.rs",
        &["answer_cluster_status", "answer_node_request"],
        "callers over HTTP ask for the node's state by the messages of native clients",
    ),
    ("cluster/starting.rs", &["begin_serving"], "a node serves as soon as it has its cluster"),
];

const NODE: &str = "node/src/";

fn is_excepted(path: &str, what: &str) -> bool {
    EXCEPTIONS.iter().any(|(by, names, _)| *by == path && names.contains(&what))
}

fn rank(room: &str) -> Option<usize> {
    ROOMS.iter().position(|known| *known == room)
}

/// The files of all rooms, by their path below `node/src`, without tests.
fn sources() -> BTreeMap<String, String> {
    let code = |file: &SourceFile| {
        let path = file.path.strip_prefix(NODE)?.to_owned();
        let is_product = path.contains('/') && !path.ends_with("tests.rs") && !path.contains("/tests/");
        let lines = file.product_code().into_iter().map(|(_, line)| line);
        is_product.then(|| (path, lines.collect::<Vec<_>>().join("\n")))
    };
    files(&[".rs"]).iter().filter_map(code).collect()
}

/// The names behind each place where `before` stands.
fn names_behind<'code>(code: &'code str, before: &str) -> Vec<&'code str> {
    let name = |rest: &'code str| {
        let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
        &rest[..end.unwrap_or(rest.len())]
    };
    code.match_indices(before).map(|(at, _)| name(&code[at + before.len()..])).collect()
}

/// The methods of cores and replicas, by name, with the room that each stands in.
fn methods(sources: &BTreeMap<String, String>) -> BTreeMap<String, BTreeSet<usize>> {
    let mut methods: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
    for (path, code) in sources {
        let room = path.split('/').next().and_then(rank);
        for kind in ["Core", "Replica"] {
            for block in code.split(&format!("\nimpl<R: Runtime> {kind}<R> {{")).skip(1) {
                let block = block.split("\n}").next().unwrap_or_default();
                for name in names_behind(block, " fn ") {
                    methods.entry(name.to_owned()).or_default().extend(room);
                }
            }
        }
    }
    methods
}

#[test]
fn every_folder_is_a_room() {
    let unknown: BTreeSet<String> = sources()
        .into_keys()
        .filter_map(|path| path.split('/').next().map(str::to_owned))
        .filter(|room| rank(room).is_none())
        .map(|room| format!("{NODE}{room}: a new room; give it its place in tests/tests/source/rooms.rs"))
        .collect();
    assert_none(&unknown.into_iter().collect::<Vec<_>>());
}

#[test]
fn rooms_use_only_those_above_them() {
    let sources = sources();
    let methods = methods(&sources);
    assert!(methods.len() > 200, "the methods of cores are found: {}", methods.len());
    let mut findings = BTreeSet::new();
    for (path, code) in &sources {
        let Some(own) = path.split('/').next().and_then(rank) else { continue };
        let below = |room: &&str| rank(room).is_some_and(|room| room > own);
        if code.contains("crate::{") {
            findings.insert(format!(
                "{NODE}{path}: crate::{{...}} hides its rooms: name each in a line of its own"
            ));
        }
        for room in names_behind(code, "crate::").into_iter().filter(below) {
            for within in names_behind(code, &format!("crate::{room}::")) {
                if !is_excepted(path, &format!("{room}::{within}")) {
                    findings.insert(format!("{NODE}{path} uses {room}::{within}, which stands below it"));
                }
            }
        }
        // The others know neither.
        if own < rank("replica").expect("a room") {
            continue;
        }
        for receiver in ["self.", "core.", "replica.", "self.clone().", "core.clone()."] {
            for name in names_behind(code, receiver) {
                let Some(rooms) = methods.get(name).filter(|rooms| rooms.len() == 1) else { continue };
                let is_call = code.contains(&format!("{receiver}{name}("));
                if is_call && rooms.iter().all(|room| *room > own) && !is_excepted(path, name) {
                    findings.insert(format!("{NODE}{path} calls {name}, which stands in a room below it"));
                }
            }
        }
    }
    assert_none(&findings.into_iter().collect::<Vec<_>>());
}
