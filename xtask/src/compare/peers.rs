//! Runs MongoDB and PostgreSQL through the program in `benches/peers`, which has their drivers. That program starts the
//! servers, runs one payment workload for each line that it reads, and stops the servers at the end of its input.

#![allow(clippy::disallowed_methods, reason = "it starts real servers in real folders")]

use std::cell::RefCell;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use clap::Args;
use serde_json::Value;

use super::Target;
use crate::servers::Load;
use crate::steps::{self, succeed};

/// The workloads that MongoDB and PostgreSQL can run.
pub(super) const WORKLOADS: [&str; 4] = ["transfer", "pay", "pay-merchant", "pay-merchant-fee"];

/// The options that locate the programs.
#[derive(Args, Debug)]
pub(super) struct PeerOptions {
    /// The path of mongod.
    #[arg(long, default_value = "mongod", value_name = "PATH")]
    mongod: PathBuf,
    /// Take initdb, pg_basebackup and postgres from this directory instead of PATH.
    #[arg(long, value_name = "FOLDER")]
    postgresql: Option<PathBuf>,
    /// Use this build of the program in `benches/peers` instead of building it.
    #[arg(long, value_name = "PATH")]
    peers: Option<PathBuf>,
}

impl PeerOptions {
    /// Returns the program of `benches/peers`. Builds it unless `--peers` is set.
    fn program(&self, root: &Path) -> Result<PathBuf, String> {
        if let Some(program) = &self.peers {
            return Ok(program.clone());
        }
        let target = steps::target(root).join("peers");
        let manifest = "--manifest-path=benches/peers/Cargo.toml";
        succeed(steps::cargo(root, &["build", "--release", manifest]).env("CARGO_TARGET_DIR", &target))?;
        Ok(target.join("release/krita-peers"))
    }
}

/// A running MongoDB or PostgreSQL cluster. Dropping it stops the servers.
pub(super) struct Peer {
    name: &'static str,
    child: Child,
    output: RefCell<BufReader<ChildStdout>>,
}

impl Peer {
    /// Starts the servers with their data in `directory`, and waits until they are ready.
    pub(super) fn start(
        root: &Path,
        target: Target,
        options: &PeerOptions,
        directory: &Path,
        port: u16,
    ) -> Result<Self, String> {
        let (program, name) = (options.program(root)?, target.name());
        let mut command = Command::new(&program);
        command.args(["--payments", name, "--base-port", &port.to_string()]);
        command.arg("--directory").arg(directory).arg("--mongod").arg(&options.mongod);
        if let Some(folder) = &options.postgresql {
            let folder =
                folder.canonicalize().map_err(|error| format!("no {}: {error}", folder.display()))?;
            command.arg("--postgresql").arg(folder);
        }
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("cannot start {}: {error}", program.display()))?;
        let output = RefCell::new(BufReader::new(child.stdout.take().expect("stdout is piped")));
        let peer = Self { name, child, output };
        let advice = "install it, name it with --mongod or --postgresql, or leave it out of --targets";
        peer.read_line().ok_or_else(|| format!("cannot start {name}: {advice}"))?;
        Ok(peer)
    }

    /// Runs a payment workload, and returns its results. It fails if the final balances are wrong.
    pub(super) fn run(&self, load: Load<'_>) -> Result<Value, String> {
        let Load { operation, clients, keys, warm_up, seconds, .. } = load;
        let method = load.method.map(|method| format!("--method {method}")).unwrap_or_default();
        let period = format!("--warm-up {warm_up} --seconds {seconds}");
        let mut input = self.child.stdin.as_ref().expect("stdin is piped");
        let sent = writeln!(input, "{operation} {method} --clients {clients} --keys {keys} {period}");
        let line = sent.ok().and_then(|()| self.read_line());
        let line = line.ok_or_else(|| format!("{} under {operation} failed", self.name))?;
        serde_json::from_str(&line).map_err(|error| format!("krita-peers printed no JSON: {error}"))
    }

    /// Returns `None` if the program has exited. It has then printed the reason.
    fn read_line(&self) -> Option<String> {
        self.output.borrow_mut().by_ref().lines().next()?.ok()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // This closes the program's input first. Killing it would leave its servers running.
        let _status = self.child.wait();
    }
}
