//! Counts the instructions and allocations of a simulated cluster's nodes, by running one test of the calling program
//! again under valgrind's callgrind. Neither count depends on the clock or on the machine's load.
//!
//! `valgrind` must be in the path; it is Debian's package of that name.

#![allow(clippy::disallowed_methods, reason = "it runs a real process and reads its output files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::TestDirectory;

/// The crates whose work is counted, and those whose work is excluded. Work in any other crate (the standard library,
/// `bytes`, `prost`, `krita_proto`) is attributed to its caller. Only nodes use hyper, which has a task for each HTTP/2
/// request.
const NODES: [&str; 6] = ["krita_node", "krita_engine::", "krita_net::", "krita_raft::", "hyper::", "h2::"];
const OTHERS: [&str; 4] = ["krita_runtime::sim", "krita_simulation::", "krita_tests::", "kritaclient::"];

/// The depth of the call stack recorded for an allocation. It must reach the crate that requested the memory.
const CALLERS: usize = 16;

/// What the nodes did in one stage.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Stage {
    /// Instructions of the nodes' tasks, including their calls into the simulated disk and network.
    pub instructions: u64,
    /// Allocations and reallocations, by the function that requested them.
    pub allocations: BTreeMap<String, u64>,
}

/// Runs a test of this program under callgrind, and returns the counts for each of its stages, or `None` if valgrind is
/// not installed. `boundary` names a function that the test calls at the start and end of each stage. That function
/// must be neither generic nor inlined.
///
/// # Panics
/// If the test fails.
pub fn count(test: &str, boundary: &str) -> Option<Vec<Stage>> {
    Command::new("valgrind").arg("--version").output().ok()?;
    let directory = TestDirectory::new("callgrind");
    let program = std::env::current_exe().expect("a running program has a path");
    let mut command = Command::new("valgrind");
    command.args(["--tool=callgrind", "--compress-strings=no", "--compress-pos=no"]);
    command.arg(format!("--callgrind-out-file={}", directory.path().join("stage").display()));
    command.arg(format!("--dump-before=*{boundary}*"));
    command.args(["alloc", "realloc"].map(|name| format!("--separate-callers{CALLERS}=*__rdl_{name}*")));
    command.arg(program).args(["--exact", test, "--test-threads=1"]);
    let output = command.output().expect("valgrind starts");
    let printed =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    // Callgrind ends a file at each call of `boundary`. Even-numbered files hold the stages, and odd-numbered files the
    // work before each stage.
    let parts = (2..).step_by(2).map(|number| directory.path().join(format!("stage.{number}")));
    Some(parts.take_while(|path| path.exists()).map(|path| read(&path)).collect())
}

/// Parses one file in callgrind's format: `fn=` names the caller, `cfn=` the callee, and `calls=` the number of calls.
/// The next line has the inclusive cost of those calls.
fn read(path: &Path) -> Stage {
    let text = fs::read(path).expect("callgrind has written its output");
    let text = String::from_utf8_lossy(&text);
    let (mut stage, mut caller, mut callee) = (Stage::default(), "", "");
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            caller = name;
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            let cost = lines.next().and_then(|line| number(line, 1)).expect("a call has a cost");
            // The simulator polls a task of a node. The compiler may inline that call into the task's tracing span.
            let is_simulator = caller.contains("krita_runtime::sim") || caller.contains("Span>::in_scope");
            if is_simulator && is_node_code(callee) == Some(true) {
                stage.instructions += cost;
            }
            if let Some(function) = allocating_function(callee) {
                let count = number(calls, 0).expect("calls are counted");
                *stage.allocations.entry(function.to_owned()).or_default() += count;
            }
        }
    }
    stage
}

fn number(line: &str, position: usize) -> Option<u64> {
    line.split(' ').nth(position)?.parse().ok()
}

/// Returns the node function that requested the memory. `function` must name the allocator followed by its callers,
/// innermost first.
fn allocating_function(function: &str) -> Option<&str> {
    let mut names = function.split('\'');
    names.next().filter(|name| name.contains("__rdl_") && !name.contains("dealloc"))?;
    names.find_map(|name| is_node_code(name).map(|is_it| is_it.then_some(name))).flatten()
}

/// Whether a function belongs to a node or to the test harness. `None` for a library that both use.
fn is_node_code(function: &str) -> Option<bool> {
    // The name of a generic function mentions several crates. The first of them defines the function.
    let first = |crates: &[&str]| crates.iter().filter_map(|name| function.find(name)).min();
    match (first(&NODES), first(&OTHERS)) {
        (None, None) => None,
        (node, other) => Some(node.unwrap_or(usize::MAX) < other.unwrap_or(usize::MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_attributed_to_the_innermost_non_library_crate() {
        let of_a_node =
            "__rustc::__rdl_alloc'bytes::copy'krita_proto::encode'krita_node::reply'krita_runtime::sim::step";
        assert_eq!(allocating_function(of_a_node), Some("krita_node::reply"));
        let of_the_network =
            "__rustc::__rdl_alloc'krita_runtime::sim::send'krita_net::write'krita_runtime::sim::step";
        assert_eq!(allocating_function(of_the_network), None);
        assert_eq!(allocating_function("__rustc::__rdl_dealloc'krita_node::reply"), None);
        assert_eq!(allocating_function("malloc"), None);
    }
}
