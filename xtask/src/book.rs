//! `cargo xtask book`: builds the manual with mdBook, and generates the API references beside it. `docs/book/` has
//! the site's settings and scripts. A test generates the CLI reference, which is a page of the manual.

#![allow(clippy::disallowed_methods, reason = "it runs real programs")]

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::steps::{cargo, succeed, target};

/// The options of `cargo xtask book`.
#[derive(clap::Args, Debug)]
pub(crate) struct Options {
    /// Skip the API references. The pages need only mdBook and Node.js.
    #[arg(long)]
    pages_only: bool,
    /// Take the OpenAPI document from this server program, instead of building one.
    #[arg(long, value_name = "PATH")]
    kritad: Option<PathBuf>,
}

/// Builds the site, and prints where it is.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    build(root, options).inspect_err(|error| eprintln!("cannot build the site: {error}")).is_ok()
}

fn build(root: &Path, options: &Options) -> Result<(), String> {
    let target = root.join(target(root));
    let site = target.join("book");
    // mdBook empties its destination, so it runs first.
    succeed(tool(root, "mdbook", &["build", "--dest-dir"]).arg(&site))
        .map_err(|error| format!("{error}; the site needs mdBook 0.5 and Node.js"))?;
    if !options.pages_only {
        let api = site.join("api");
        typescript(root, &target.join("book-node"), &api.join("typescript"))?;
        python(root, &target.join("book-python"), &api.join("python"))?;
        rust(root, &target, &api.join("rust"))?;
        rest(root, options.kritad.as_deref(), &api.join("rest"))?;
    }
    println!("open {}", site.join("index.html").display());
    Ok(())
}

/// Installs the tools outside `docs/`, all of which mdBook copies into the site.
fn typescript(root: &Path, tools: &Path, output: &Path) -> Result<(), String> {
    std::fs::create_dir_all(tools).map_err(|error| format!("{}: {error}", tools.display()))?;
    succeed(tool(root, "cp", &[".npmrc", "package.json", "package-lock.json"]).arg(tools))?;
    succeed(tool(root, "npm", &["ci", "--no-audit", "--no-fund"]).current_dir(tools))?;
    succeed(tool(root, tools.join("node_modules/.bin/typedoc"), &["--out"]).arg(output))
}

fn python(root: &Path, environment: &Path, output: &Path) -> Result<(), String> {
    let python = environment.join("bin/python");
    succeed(tool(root, "python3", &["-m", "venv"]).arg(environment))?;
    succeed(&mut tool(
        root,
        &python,
        &["-m", "pip", "install", "--quiet", "pdoc==16.0.0", "typing-extensions"],
    ))?;
    succeed(tool(root, &python, &["python_reference.py"]).arg(output))
}

fn rust(root: &Path, target: &Path, output: &Path) -> Result<(), String> {
    // Otherwise the site would include every crate that was documented earlier.
    succeed(&mut cargo(root, &["clean", "--doc"]))?;
    succeed(&mut cargo(root, &["doc", "--locked", "--no-deps", "--lib", "--package", "krita-client"]))?;
    std::fs::rename(target.join("doc"), output).map_err(|error| format!("{}: {error}", output.display()))
}

/// Only a running node has the OpenAPI document, so this starts a temporary one.
fn rest(root: &Path, kritad: Option<&Path>, output: &Path) -> Result<(), String> {
    let mut server = kritad
        .map_or_else(|| cargo(root, &["run", "--package", "krita", "--bin", "kritad", "--"]), Command::new);
    server.args(["demo", "--temporary", "--", "node"]);
    succeed(server.arg(root.join("docs/book/rest_reference.js")).arg(output))
}

/// A command that runs in `docs/book/`.
fn tool(root: &Path, program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(root.join("docs/book"));
    command
}
