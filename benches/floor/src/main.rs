//! A minimal replicated store that shows the lowest possible cost of a durable put on Krita's runtime.
//!
//! It serves SET and GET over RESP. Each of three nodes has one log. The single leader batches all pending puts, sends
//! the batch to each follower in one frame, and replies once it is durable on two nodes. It has no elections and no
//! recovery, and its only index is a hash map. It is not a database: a restart loses all data.
//!
//! `cargo xtask compare --targets krita,floor` runs it beside Krita.

#![allow(clippy::disallowed_methods, reason = "it is measured on the real machine")]

mod follower;
mod leader;
mod log;
mod resp;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use krita_runtime::glommio::{NodeOptions, block_on};

#[global_allocator]
static ALLOCATOR: krita_runtime::allocator::Allocator = krita_runtime::allocator::Allocator;

/// Run one node. Without `--followers`, it is a follower.
#[derive(Parser, Debug)]
#[command(version)]
struct Arguments {
    /// The port to listen on, at 127.0.0.1.
    #[arg(long)]
    port: u16,
    /// The log file, which is overwritten.
    #[arg(long)]
    log: PathBuf,
    /// The ports of this leader's two followers.
    #[arg(long, value_delimiter = ',')]
    followers: Vec<u16>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, arguments.port));
    let ended = block_on(NodeOptions::default(), |runtime| async move {
        let log = log::Log::create(&runtime, &arguments.log).await?;
        match arguments.followers.as_slice() {
            [] => follower::run(runtime, address, log).await,
            ports => leader::run(runtime, address, log, ports).await,
        }
    });
    match ended {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => failed(&error),
        Err(error) => failed(&error),
    }
}

fn failed(error: &dyn std::error::Error) -> ExitCode {
    eprintln!("krita-floor: {error}");
    ExitCode::FAILURE
}
