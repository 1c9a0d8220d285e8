//! What valgrind's callgrind counts while a test of the calling program runs once more under it: instructions and
//! allocations, both of the nodes of a simulated cluster alone. Neither depends on the clock or on what else the
//! machine does.
//!
//! `valgrind` must be in the path; it is Debian's package of that name.

#![allow(clippy::disallowed_methods, reason = "it runs a real process and reads what that leaves")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::TestDirectory;

/// Crates whose work counts, and those whose does not although it goes on in between. The others (the standard
/// library, `bytes`, `prost`, `krita_proto`) work for whoever calls them. Only nodes use hyper, which has a task for
/// each HTTP/2 request.
const NODES: [&str; 6] = ["krita_node::", "krita_engine::", "krita_net::", "krita_raft::", "hyper::", "h2::"];
const OTHERS: [&str; 4] = ["krita_runtime::sim", "krita_simulation::", "krita_tests::", "kritaclient::"];

/// Callers of an allocation that are told apart: more than there are between it and the crate that wants it.
const CALLERS: usize = 16;

/// What the nodes did in one stage.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Stage {
    /// Instructions of the nodes' tasks, with what these call of the simulated disk and network.
    pub instructions: u64,
    /// Allocations and reallocations, by the function that wanted them.
    pub allocations: BTreeMap<String, u64>,
}

/// Runs a test of this program under callgrind, and returns what was counted in each of its stages. `boundary` is a
/// function, neither generic nor inlined, that the test calls where a stage begins and where it ends. `None` if there
/// is no valgrind.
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
    let said =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
    // A file ends at each call: the first before the first stage, the second with it, the third before the next one.
    let parts = (2..).step_by(2).map(|number| directory.path().join(format!("stage.{number}")));
    Some(parts.take_while(|path| path.exists()).map(|path| read(&path)).collect())
}

/// Reads one file in callgrind's format: `fn=` names the caller, `cfn=` the callee, `calls=` how often it was called;
/// the line behind that holds what these calls cost, with all that they called in turn.
fn read(path: &Path) -> Stage {
    let text = fs::read(path).expect("callgrind has left its figures");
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
            // The simulator polls a task of a node.
            if caller.contains("krita_runtime::sim") && is_of_a_node(callee) == Some(true) {
                stage.instructions += cost;
            }
            if let Some(function) = who_allocates(callee) {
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

/// The function of a node that wants memory, if `function` is the allocator with its callers, innermost first.
fn who_allocates(function: &str) -> Option<&str> {
    let mut names = function.split('\'');
    names.next().filter(|name| name.contains("__rdl_") && !name.contains("dealloc"))?;
    names.find_map(|name| is_of_a_node(name).map(|is_it| is_it.then_some(name))).flatten()
}

/// Whether a function belongs to the nodes, or to what is around them; `None` if it works for either.
fn is_of_a_node(function: &str) -> Option<bool> {
    // Generic functions name several crates: the first is their own.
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
    fn allocations_belong_to_the_innermost_crate_that_is_no_helper() {
        let of_a_node =
            "__rustc::__rdl_alloc'bytes::copy'krita_proto::encode'krita_node::reply'krita_runtime::sim::step";
        assert_eq!(who_allocates(of_a_node), Some("krita_node::reply"));
        let of_the_network =
            "__rustc::__rdl_alloc'krita_runtime::sim::send'krita_net::write'krita_runtime::sim::step";
        assert_eq!(who_allocates(of_the_network), None);
        assert_eq!(who_allocates("__rustc::__rdl_dealloc'krita_node::reply"), None);
        assert_eq!(who_allocates("malloc"), None);
    }
}
