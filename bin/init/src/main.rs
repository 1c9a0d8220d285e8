//! `init`: writes krita.yaml, certificates and a token to the current directory, and loads example data. It does the
//! same as `kritad init`.

use std::process::ExitCode;

use krita_server::arguments::{InitCommand, InitNode};

// This dependency only selects the features of others.
use krita_features as _;

#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

fn main() -> ExitCode {
    let build = krita_server::Build { version: krita_version::SEMVER, console: krita_console::FILES };
    let arguments: InitCommand = krita_cli::start::parse(krita_version::VERSION);
    let result = match &arguments.node {
        None => krita_server::init::run(&arguments.init),
        Some(InitNode::Node(node)) => krita_server::node::run(node, build),
    };
    krita_server::finish("init", result)
}
