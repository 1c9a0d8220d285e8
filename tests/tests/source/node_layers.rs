//! The layers of the shard, features, cluster and wiring crates: each folder may use only lower layers, and only the
//! top three may refer to `Core`.
//!
//! The checks read the source text: the imports of a file, and its calls to methods of `Core` and `Replica`, whose
//! `impl` blocks can be in several folders.

use std::collections::{BTreeMap, BTreeSet};

use krita_tests::source::{SourceFile, assert_none, files};

/// The layers, from the lowest to the highest. The `lib.rs` of each crate describes them.
const LAYERS: [&str; 26] = [
    "peers",
    "replica",
    "handles",
    "storage",
    "replication",
    "repair",
    "write_rules",
    "transaction",
    "snapshots",
    "changes",
    "query",
    "expiry",
    "unique",
    "writes",
    "indexing",
    "queues",
    "hosts",
    "cluster",
    "erasure",
    "transfer",
    "hash_tags",
    "quotas",
    "backup",
    "event_loop",
    "routing",
    "lifecycle",
];

/// The layers that implement `Core`. All others consist of components.
const WIRING: [&str; 3] = ["event_loop", "routing", "lifecycle"];

const ROOTS: [&str; 4] = ["node/shard/src/", "node/features/src/", "node/cluster/src/", "node/wiring/src/"];

/// Source text by path below one of the [`ROOTS`].
type Sources = BTreeMap<String, String>;

#[test]
fn every_folder_is_a_layer() {
    let sources = sources();
    let folders: BTreeSet<&str> = sources.keys().map(|path| folder(path)).collect();
    assert_eq!(folders, BTreeSet::from(LAYERS), "update LAYERS and the table in lib.rs");
}

#[test]
fn layers_use_only_lower_layers() {
    let findings: Vec<String> = upward_uses(&sources())
        .iter()
        .map(|(path, name)| format!("{path} uses {name}, which belongs to a higher layer"))
        .collect();
    assert_none(&findings);
}

#[test]
fn lower_layers_do_not_refer_to_the_core_type() {
    let findings: Vec<String> = sources()
        .iter()
        .filter(|(path, code)| !WIRING.contains(&folder(path)) && names_core(code))
        .map(|(path, _)| format!("{path} names Core: pass it the handles that it needs, or define a trait"))
        .collect();
    assert_none(&findings);
}

/// Fails if the headers of the `impl` blocks change so that the parser misses them.
#[test]
fn the_parser_finds_every_impl_block() {
    for (path, code) in sources() {
        for header in code.lines().filter(|line| line.starts_with("impl") && !line.contains(" for ")) {
            let is_relevant = header.contains(" Core<") || header.contains(" Replica<");
            assert!(!is_relevant || IMPL_HEADERS.contains(&header), "{path}: cannot parse `{header}`");
        }
    }
}

#[test]
fn parser_detects_deliberate_layering_violations() {
    let block = |method: &str| format!("\nimpl<R: Runtime> Core<R> {{\n    fn {method}\n}}");
    let sources = Sources::from([
        ("peers/a.rs".to_owned(), "use crate::cluster::Gossip;\nuse crate::{query, peers};".to_owned()),
        ("event_loop/b.rs".to_owned(), block("low(&self) { self.high() }")),
        ("lifecycle/c.rs".to_owned(), block("high(&self) { crate::peers::a(self.low()) }")),
    ]);
    let expected =
        [("peers/a.rs", "crate::{...}"), ("peers/a.rs", "cluster::Gossip"), ("event_loop/b.rs", "high")];
    assert_eq!(upward_uses(&sources), expected.map(|(path, name)| (path.to_owned(), name.to_owned())).into());
    assert!(names_core("core: Rc<Core<R>>,"));
    assert!(!names_core("mesh: CoreMesh<R>, request: RequestFromCore<R>,"));
}

const IMPL_HEADERS: [&str; 2] = ["impl<R: Runtime> Core<R> {", "impl<R: Runtime> Replica<R> {"];

/// The files of all layers, without comments, tests and test helpers.
fn sources() -> Sources {
    let code = |file: &SourceFile| {
        let path = ROOTS.iter().find_map(|root| file.path.strip_prefix(root))?.to_owned();
        // The components at the top of the cluster crate are one layer.
        let is_component = file.path.starts_with("node/cluster/") && rank(folder(&path)).is_none();
        let path = if is_component { format!("cluster/{path}") } else { path };
        let lines = file.product_code().into_iter().map(|(_, line)| line);
        (path.contains('/') && !file.is_test()).then(|| (path, lines.collect::<Vec<_>>().join("\n")))
    };
    files(&[".rs"]).iter().filter_map(code).collect()
}

fn folder(path: &str) -> &str {
    path.split('/').next().unwrap_or_default()
}

fn rank(layer: &str) -> Option<usize> {
    LAYERS.iter().position(|known| *known == layer)
}

fn is_identifier(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn names_core(code: &str) -> bool {
    code.match_indices("Core<").any(|(at, _)| !code[..at].ends_with(is_identifier))
}

/// The identifier after each occurrence of `prefix`.
fn names_after<'code>(code: &'code str, prefix: &str) -> Vec<&'code str> {
    let name = |rest: &'code str| rest.split(|letter| !is_identifier(letter)).next().unwrap_or_default();
    code.match_indices(prefix).map(|(at, _)| name(&code[at + prefix.len()..])).collect()
}

/// The methods of `Core` and `Replica`, with the ranks of the layers that define a method of that name.
fn methods(sources: &Sources) -> BTreeMap<&str, BTreeSet<usize>> {
    let mut methods: BTreeMap<&str, BTreeSet<usize>> = BTreeMap::new();
    for (path, code) in sources {
        for block in IMPL_HEADERS.iter().flat_map(|header| code.split(header).skip(1)) {
            for name in names_after(block.split("\n}").next().unwrap_or_default(), " fn ") {
                methods.entry(name).or_default().extend(rank(folder(path)));
            }
        }
    }
    methods
}

/// Each file that uses a higher layer, with the module or method that it uses.
fn upward_uses(sources: &Sources) -> BTreeSet<(String, String)> {
    let methods = methods(sources);
    let mut uses = BTreeSet::new();
    for (path, code) in sources {
        let Some(own) = rank(folder(path)) else { continue };
        let mut report = |name: String| uses.insert((path.clone(), name));
        // A grouped import would hide its layers from this parser.
        if code.contains("crate::{") {
            report("crate::{...}".to_owned());
        }
        for layer in names_after(code, "crate::").into_iter().filter(|layer| rank(layer) > Some(own)) {
            for item in names_after(code, &format!("crate::{layer}::")) {
                report(format!("{layer}::{item}"));
            }
        }
        // In a component, `self` and `core` are other types, whose methods may have the same names.
        let receivers: &[&str] = match folder(path) {
            layer if WIRING.contains(&layer) => {
                &["self.", "core.", "replica.", "core()?.", "self.clone().", "core.clone()."]
            }
            "replica" => &["self.", "replica."],
            _ => &["replica."],
        };
        for receiver in receivers {
            for name in names_after(code, receiver) {
                let is_higher =
                    methods.get(name).is_some_and(|layers| layers.iter().all(|layer| *layer > own));
                if is_higher && code.contains(&format!("{receiver}{name}(")) {
                    report(name.to_owned());
                }
            }
        }
    }
    uses
}
