//! Enforces the layering: which crates may depend on which, and which code may call the operating system.
//!
//! `bin → node → {engine, net, raft} → {runtime, proto}`; the clients use only `proto` and `json`. Only
//! `runtime/src/glommio` uses glommio, clocks, files, sockets and threads, apart from the startup checks in
//! `runtime/src/host`. Only `runtime` has `unsafe` code.
//! Tests may call the operating system. Product code above the runtime may not, or a simulation would not replay.

use std::collections::BTreeMap;

use krita_tests::source::{SourceFile, assert_none, files, names};

/// Each crate, the workspace crates that it may depend on, and the reason for excluding the others.
const MAY_DEPEND_ON: [(&str, &[&str], &str); 39] = [
    ("proto", &[], "every client and server depends on it"),
    ("json", &["proto"], "nodes and clients must agree on what a filter and a patch mean"),
    ("runtime", &[], "it abstracts the operating system, and knows nothing about Krita"),
    ("raft", &[], "consensus is replayed and tested on its own"),
    ("engine", &["runtime"], "storage knows shards and records, but no elections and no peers"),
    ("net", &["proto", "runtime"], "connections know frames, but neither storage nor consensus"),
    ("node/failure", &["proto"], "every part of a node reports failures"),
    (
        "node/security",
        &["node-failure", "proto", "runtime"],
        "credentials know nothing about shards or requests",
    ),
    (
        "node/limits",
        &["node-failure", "node-security", "proto", "runtime"],
        "limits count work, and know nothing about its contents",
    ),
    ("node/telemetry", &["node-limits", "proto", "runtime"], "any part of a node may report"),
    ("node/time", &["runtime"], "time knows nothing about shards or requests"),
    (
        "node/machine",
        &["engine", "json", "proto"],
        "applying a command must not depend on clocks, Raft or peers",
    ),
    (
        "node/metadata",
        &["json", "node-failure", "node-machine", "node-security", "proto", "raft", "runtime"],
        "the metadata and the planner are pure: they use neither the store nor the network",
    ),
    (
        "node/config",
        &[
            "engine",
            "node-limits",
            "node-metadata",
            "node-security",
            "node-telemetry",
            "node-time",
            "proto",
            "runtime",
        ],
        "the configuration is plain data",
    ),
    (
        "node/request",
        &[
            "engine",
            "json",
            "net",
            "node-config",
            "node-failure",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-security",
            "node-telemetry",
            "node-time",
            "proto",
            "raft",
            "runtime",
        ],
        "the protocols and the shards both depend on it",
    ),
    (
        "node/service",
        &[
            "json",
            "net",
            "node-failure",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-request",
            "node-security",
            "node-time",
            "proto",
            "runtime",
        ],
        "it reaches replicas and storage only through its backend traits",
    ),
    (
        "node/protocols",
        &[
            "json",
            "net",
            "node-config",
            "node-failure",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-request",
            "node-security",
            "node-service",
            "node-telemetry",
            "node-time",
            "proto",
            "runtime",
        ],
        "a protocol only decodes and encodes",
    ),
    (
        "node/shard",
        &[
            "engine",
            "net",
            "node-config",
            "node-failure",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-request",
            "node-security",
            "node-telemetry",
            "node-time",
            "proto",
            "raft",
            "runtime",
        ],
        "replicas know neither protocols nor routing",
    ),
    (
        "node/features",
        &[
            "engine",
            "json",
            "net",
            "node-config",
            "node-failure",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-request",
            "node-security",
            "node-service",
            "node-shard",
            "node-telemetry",
            "node-time",
            "proto",
            "raft",
            "runtime",
        ],
        "features know neither protocols nor the router",
    ),
    (
        "node/cluster",
        &[
            "engine",
            "json",
            "net",
            "node-config",
            "node-failure",
            "node-features",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-request",
            "node-security",
            "node-shard",
            "node-telemetry",
            "node-time",
            "proto",
            "raft",
            "runtime",
        ],
        "it reaches the router only through its host traits",
    ),
    (
        "node/wiring",
        &[
            "engine",
            "net",
            "node-cluster",
            "node-config",
            "node-failure",
            "node-features",
            "node-limits",
            "node-machine",
            "node-metadata",
            "node-protocols",
            "node-request",
            "node-security",
            "node-service",
            "node-shard",
            "node-telemetry",
            "node-time",
            "proto",
            "raft",
            "runtime",
        ],
        "a node combines all parts of the server, and needs no client",
    ),
    ("clients/rust", &["json", "proto"], "clients run anywhere: they speak the protocol, and see no server"),
    (
        "clients/python",
        &["client", "cli", "features"],
        "the Python package is the Rust client and its command, in Python's terms",
    ),
    ("bin/toolkit", &["client", "net", "proto"], "the server, the CLI and backups all depend on it"),
    ("backup", &["client", "proto", "toolkit"], "backups are a library, and only a client of the cluster"),
    (
        "bin/client",
        &["backup", "client", "engine", "net", "proto", "runtime", "toolkit"],
        "commands over the client library, the codecs of files, the checks of the host, and what makes certificates",
    ),
    ("bin/server", &["client", "net", "node", "proto", "runtime", "toolkit"], "share code through toolkit"),
    ("node/console", &[], "it only holds files, and changes to them must not recompile the server"),
    ("bin/version", &[], "it changes with each commit, so only programs may depend on it"),
    (
        "bin/krita",
        &["cli", "console", "features", "runtime", "server", "version"],
        "thin mains: the work is in the libraries",
    ),
    (
        "bin/init",
        &["cli", "console", "features", "runtime", "server", "version"],
        "a thin main: the work is in the libraries",
    ),
    (
        "benches/load",
        &["cli", "client", "features", "net", "proto", "runtime", "version"],
        "the load generator is only a client",
    ),
    ("tests", &["client", "engine", "net", "proto", "runtime"], "these tests start real nodes as processes"),
    (
        "tests/simulation",
        &["client", "engine", "net", "node", "node-request", "proto", "raft", "runtime", "tests"],
        "simulated clusters see everything",
    ),
    ("bin/features", &["runtime"], "it only unifies the features of third-party crates"),
    (
        "tests/fuzz",
        &[
            "cli",
            "client",
            "engine",
            "json",
            "net",
            "node",
            "proto",
            "raft",
            "runtime",
            "simulation",
            "tests",
        ],
        "it tests the parsers of all crates",
    ),
    ("tests/fuzz/libfuzzer", &["fuzz"], "it only passes the fuzz targets to libFuzzer"),
    ("proto/generator", &[], "it generates code for the other crates"),
    ("xtask", &[], "it builds the rest, so it cannot need it"),
];

/// The directories whose crates must not depend on tokio.
const ON_OUR_RUNTIME: [&str; 6] = ["proto", "runtime", "raft", "engine", "net", "node"];

/// The dependencies that a manifest names, each with its section.
fn dependencies(manifest: &SourceFile) -> Vec<(String, String)> {
    let mut section = String::new();
    let mut found = Vec::new();
    for line in manifest.text.lines().map(str::trim) {
        if let Some(header) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = header.to_owned();
            if let Some((parent, name)) = header.rsplit_once('.').filter(|it| it.0.ends_with("dependencies"))
            {
                found.push((parent.to_owned(), name.to_owned()));
            }
        } else if section.ends_with("dependencies")
            && !line.starts_with('#')
            && let Some((name, _)) = line.split_once('=')
        {
            let name = name.split('.').next().expect("a split has a first part").trim();
            found.push((section.clone(), name.trim_matches('"').to_owned()));
        }
    }
    found
}

fn manifests() -> BTreeMap<String, SourceFile> {
    let crate_of = |file: SourceFile| {
        let folder = file.path.strip_suffix("/Cargo.toml")?.to_owned();
        Some((folder, file))
    };
    files(&["Cargo.toml"]).into_iter().filter_map(crate_of).collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let manifests = manifests();
    let mut findings = Vec::new();
    for (folder, allowed, reason) in MAY_DEPEND_ON {
        let manifest = manifests.get(folder).unwrap_or_else(|| panic!("{folder} has no Cargo.toml"));
        for (section, name) in dependencies(manifest) {
            let Some(ours) = name.strip_prefix("krita-") else { continue };
            // A crate names itself to enable its features in its own tests.
            let is_for_tests = (ours == "features" || ours == folder.trim_start_matches("bin/"))
                && section == "dev-dependencies";
            if !allowed.contains(&ours) && !is_for_tests {
                findings.push(format!("{folder}/Cargo.toml: [{section}] names {name}: {reason}"));
            }
        }
    }
    for folder in manifests.keys().filter(|folder| !folder.starts_with("benches")) {
        if !MAY_DEPEND_ON.iter().any(|(known, ..)| known == folder) {
            findings.push(format!("{folder}: a new crate; add its row to tests/tests/source/layers.rs"));
        }
    }
    assert_none(&findings);
}

#[test]
fn crates_and_modules_are_named_for_their_contents() {
    const VAGUE: [&str; 4] = ["api", "base", "context", "core"];
    let mut findings = Vec::new();
    for file in files(&[".rs"]) {
        let declared = file.text.lines().filter_map(|line| {
            let (before, rest) = line.trim_start().split_once("mod ")?;
            rest.split([';', ' ']).next().filter(|_| before.is_empty() || before.starts_with("pub"))
        });
        for name in file.path.split(['/', '.']).chain(declared).filter(|name| VAGUE.contains(name)) {
            findings.push(format!("{}: `{name}` says nothing: name it for what it holds", file.path));
        }
    }
    assert_none(&findings);
}

#[test]
fn raft_depends_on_nothing() {
    let manifest = &manifests()["raft"];
    let findings: Vec<String> = dependencies(manifest)
        .into_iter()
        .filter(|(section, _)| !section.ends_with("dev-dependencies"))
        .map(|(_, name)| format!("raft/Cargo.toml names {name}: consensus is std only, hand it plain data"))
        .collect();
    assert_none(&findings);
}

#[test]
fn backups_know_no_command_line_or_terminal() {
    let sections = &manifests()["backup"].text;
    let manifest: String = sections.split("\n[").filter(|it| !it.starts_with("dev-dependencies]")).collect();
    // The toolkit's feature `documents` brings in clap.
    for name in ["clap", "indicatif", "documents"] {
        assert!(!manifest.contains(name), "backup/Cargo.toml names {name}: parse and print in bin/client");
    }
}

#[test]
fn only_the_runtime_depends_on_an_executor() {
    let mut findings = Vec::new();
    for (folder, manifest) in manifests() {
        for (section, name) in dependencies(&manifest) {
            if name.starts_with("glommio") && folder != "runtime" {
                findings.push(format!("{folder}/Cargo.toml: [{section}] names {name}: use krita-runtime"));
            }
            if name.starts_with("tokio")
                && ON_OUR_RUNTIME.iter().any(|top| folder.split('/').next() == Some(top))
            {
                findings.push(format!("{folder}/Cargo.toml: [{section}] names {name}: use krita-runtime"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn only_the_runtime_has_unsafe_code() {
    let mut findings = Vec::new();
    for (folder, manifest) in manifests() {
        if !["runtime", "bin/features"].contains(&folder.as_str())
            && !manifest.text.contains("[lints]\nworkspace = true")
        {
            findings
                .push(format!("{folder}/Cargo.toml: add `[lints] workspace = true`, which forbids unsafe"));
        }
    }
    for file in files(&[".rs"]).iter().filter(|file| !file.path.starts_with("runtime/")) {
        for (number, line) in file.code() {
            if names(&line, "unsafe") {
                let path = &file.path;
                findings.push(format!("{path}:{number}: unsafe: move it into runtime, with its reason"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn only_the_runtime_crate_refers_to_glommio() {
    let mut findings = Vec::new();
    for file in files(&[".rs"]) {
        let path = &file.path;
        let in_glommio = path == "runtime/src/glommio.rs" || path.starts_with("runtime/src/glommio/");
        let is_main = ["bin/server/", "tests/", "benches/"].iter().any(|it| path.starts_with(it));
        for (number, line) in file.product_code() {
            let through_seam = line.contains("krita_runtime::glommio");
            let declares = path == "runtime/src/lib.rs" && line.trim() == "pub mod glommio;";
            let allowed = in_glommio || declares || (is_main && through_seam);
            if names(&line, "glommio") && !allowed {
                let advice = "take a krita_runtime::Runtime; only mains choose";
                findings.push(format!("{path}:{number}: glommio: {advice}"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn product_code_does_not_refer_to_the_simulator() {
    let mut findings = Vec::new();
    for file in files(&[".rs"]) {
        let path = &file.path;
        if path.starts_with("runtime/") || path.starts_with("tests/") {
            continue;
        }
        for (number, line) in file.product_code() {
            if line.contains("krita_runtime::sim") {
                let advice = "take a krita_runtime::Runtime";
                findings.push(format!("{path}:{number}: the simulator in product code: {advice}"));
            }
        }
    }
    assert_none(&findings);
}

/// The names that only the glommio part of the runtime may use, each with its replacement for other code.
const MACHINE: [(&str, &str); 14] = [
    ("thread::spawn", "Spawn; helper threads live in runtime"),
    ("thread::scope", "Spawn; helper threads live in runtime"),
    ("thread::Builder", "Spawn; helper threads live in runtime"),
    ("thread::sleep", "Clock::sleep"),
    ("std::fs", "Disk"),
    ("fs::File", "Disk"),
    ("TcpStream", "Network"),
    ("TcpListener", "Network"),
    ("UdpSocket", "Network"),
    ("ToSocketAddrs", "Network::connect, which resolves names off the core"),
    ("std::time::Instant", "krita_runtime::Instant and Clock::now"),
    ("SystemTime", "Clock::wall_clock"),
    ("std::env", "the configuration, which the mains hand down"),
    ("std::process", "an error that the main turns into an exit code"),
];

#[test]
fn product_code_does_not_call_the_operating_system() {
    let mut findings = Vec::new();
    for file in files(&[".rs"]) {
        let path = &file.path;
        let outside_nodes = ["backup/", "bin/", "clients/", "tests/", "xtask/", "benches/"];
        if outside_nodes
            .iter()
            .chain(&["proto/generator/", "runtime/src/glommio", "runtime/src/host"])
            .any(|start| path.starts_with(start))
        {
            continue;
        }
        for (number, line) in file.product_code() {
            for (name, instead) in MACHINE {
                // A filter's constant can be made from a time that the application has read.
                let converts = path == "json/src/scalar.rs" && name == "SystemTime" && !line.contains("now");
                if names(&line, name) && !converts {
                    findings.push(format!("{path}:{number}: {name}: use {instead}"));
                }
            }
        }
    }
    assert_none(&findings);
}
