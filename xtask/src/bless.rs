//! `cargo xtask bless`: regenerates the golden files, the generated pages and code, and the recorded costs. It runs
//! only the tests that write them, with `KRITA_BLESS=1`.

use std::path::Path;
use std::process::Command;

use clap::{Args, ValueEnum};

use crate::nextest::{self, Run};
use crate::steps::{Steps, cargo, target};

/// What to regenerate.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Regenerate only these files.
    #[arg(value_enum)]
    files: Vec<Files>,
    /// Add the slow ones: the corruption matrix, and the costs of gRPC and of large clusters.
    #[arg(long)]
    long: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Files {
    /// The Rust types of the .proto files.
    Proto,
    /// The reference pages, and the clients' retry rules.
    Pages,
    /// Scripts, expected output, and the examples for fuzzing.
    Golden,
    /// tests/golden/costs.txt, and the page on round trips.
    Costs,
    /// The TypeScript client's types for the REST API.
    Typescript,
}

/// The tests that write files: a test program, and a part of their names. An entry that matches no test fails.
const WRITERS: [(Files, &str, &str); 17] = [
    (Files::Pages, "protocol", "documentation::"),
    (Files::Pages, "krita_node_config", "configuration_reference"),
    (Files::Pages, "krita_node_request", "metrics_reference"),
    (Files::Pages, "command_lines", "reference::"),
    (Files::Golden, "scenarios", "scripts::"),
    (Files::Golden, "krita_node_features", "transaction::scripts::"),
    (Files::Golden, "json", ""),
    (Files::Golden, "inputs", ""),
    (Files::Golden, "processes", "configurations::"),
    (Files::Golden, "processes", "inspector::"),
    (Files::Golden, CORRUPTION.0, CORRUPTION.1),
    (Files::Costs, "performance", "cost::instructions_"),
    (Files::Costs, "performance", "cost::transfers_share"),
    (Files::Costs, "performance", "counts::claim_of"),
    (Files::Costs, "performance", "round_trips::operations"),
    (Files::Costs, "performance", "scale::throughput"),
    (Files::Costs, "processes", "system_calls::"),
];

/// This test writes its file only after all its cases, so it needs `--long`.
const CORRUPTION: (&str, &str) = ("clusters", "corruption::corruption_on_one_node");

/// Returns whether every step passed.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let mut steps = Steps::default();
    let is_wanted = |files| options.files.is_empty() || options.files.contains(&files);
    // The tests compile these types, so they come first.
    if is_wanted(Files::Proto) {
        steps.run("proto", &mut proto(root));
    }
    let (environment, ignored) = if options.long {
        (&[("KRITA_BLESS", "1"), ("KRITA_LONG", "1")][..], "all")
    } else {
        (&[("KRITA_BLESS", "1")][..], "default")
    };
    for (files, program, tests) in WRITERS {
        if is_wanted(files) && (options.long || (program, tests) != CORRUPTION) {
            let filter = format!("binary({program}) & test(/{tests}.*/)");
            let run = Run { name: &format!("{program} {tests}"), profile: "long", environment };
            nextest::run_as(
                root,
                &mut steps,
                &run,
                &["--workspace", "--run-ignored", ignored, "-E", &filter],
            );
        }
    }
    if is_wanted(Files::Typescript) {
        let npm = |arguments: &[&str]| {
            let mut npm = Command::new("npm");
            npm.args(arguments).current_dir(root.join("clients/typescript"));
            npm.env("KRITAD", target(root).join("debug/kritad"));
            npm
        };
        if steps.run("programs", &mut cargo(root, &["build", "-p", "krita"]))
            && steps.run("npm", &mut npm(&["ci"]))
        {
            steps.run("typescript", &mut npm(&["run", "generate"]));
        }
    }
    steps.summary(false)
}

/// The generator of the protobuf types. It is outside the workspace, so it is built only for this command.
pub(crate) fn proto(root: &Path) -> Command {
    let mut command = cargo(root, &["run", "--quiet", "--manifest-path", "proto/generator/Cargo.toml"]);
    command.env("CARGO_TARGET_DIR", target(root).join("generator"));
    command
}
