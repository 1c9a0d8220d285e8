//! Starts the databases of a comparison. They all run at the same time.

#![allow(clippy::disallowed_methods, reason = "it starts real servers in real folders")]

use std::fs;
use std::path::Path;
use std::process::Command;

use super::peers::Peer;
use super::{Options, Target};
use crate::servers::{Krita, Servers, check_port_free, spawn, wait_for};

/// The number of ports reserved for each target. No target needs this many.
const PORTS_EACH: u16 = 20;

/// A running database of the comparison.
pub(super) struct Cluster {
    pub(super) target: Target,
    pub(super) database: Database,
}

/// The servers of a cluster, by the program that sends their load.
pub(super) enum Database {
    /// `krita-bench`.
    Servers(Servers),
    /// `benches/peers`.
    Peer(Peer),
}

impl Cluster {
    /// Returns the servers, if `krita-bench` can connect to them.
    pub(super) fn servers(&self) -> Result<&Servers, String> {
        match &self.database {
            Database::Servers(servers) => Ok(servers),
            Database::Peer(_) => Err(format!("{} runs only payment workloads", self.target.name())),
        }
    }
}

/// Starts all targets, and waits until they are ready.
pub(super) fn start(
    root: &Path,
    directory: &Path,
    programs: &Path,
    options: &Options,
) -> Result<Vec<Cluster>, String> {
    let mut started: Vec<Cluster> = Vec::new();
    for (position, &target) in (0u16..).zip(&options.targets) {
        let port = options.server_options.base_port + position * PORTS_EACH;
        (port..port + PORTS_EACH).try_for_each(check_port_free)?;
        let folder = directory.join(target.name());
        let start_krita = |shards| {
            let krita = Krita { nodes: 3, shards, segment: "64MiB" };
            krita.start(&folder, programs, port, &options.server_options)
        };
        let database = match target {
            Target::Krita
            | Target::KritaGrpc
            | Target::KritaGrpcHints
            | Target::KritaRest
            | Target::KritaRestHints => {
                match started.iter().find(|other| other.target.database() == Target::Krita) {
                    Some(other) => Database::Servers(other.servers()?.share()),
                    None => Database::Servers(start_krita(options.fixed_shards())?),
                }
            }
            Target::KritaAuto => Database::Servers(start_krita(None)?),
            Target::Etcd => Database::Servers(start_etcd(&folder, &options.etcd, port)?),
            Target::Nats => Database::Servers(start_nats(&folder, &options.nats, port)?),
            Target::Redis => Database::Servers(start_redis(&folder, &options.redis, port)?),
            Target::Mongodb | Target::Postgresql => {
                Database::Peer(Peer::start(root, target, &options.peer_options, directory, port)?)
            }
        };
        started.push(Cluster { target, database });
    }
    Ok(started)
}

fn start_etcd(folder: &Path, program: &Path, port: u16) -> Result<Servers, String> {
    let numbers = [0, 1, 2];
    let client = |number: u16| format!("http://127.0.0.1:{}", port + number);
    let peer = |number: u16| format!("http://127.0.0.1:{}", port + 10 + number);
    let all = numbers.map(|number| format!("n{number}={}", peer(number))).join(",");
    let mut processes = Vec::new();
    for number in numbers {
        let mut command = Command::new(program);
        command.args(["--name", &format!("n{number}"), "--data-dir", "data"]);
        command.args(["--listen-client-urls", &client(number), "--advertise-client-urls", &client(number)]);
        command.args(["--listen-peer-urls", &peer(number), "--initial-advertise-peer-urls", &peer(number)]);
        command.args(["--initial-cluster", &all, "--initial-cluster-state", "new"]);
        // Raise the quota: etcd retains every version, so it would soon reach its default of 2 GiB.
        command.args(["--quota-backend-bytes", "8589934592", "--log-level", "error"]);
        let package = "; it is Debian's package etcd-server, or name it with --etcd";
        processes.push(spawn(&mut command, &folder.join(format!("n{number}")), package)?);
    }
    for number in numbers {
        let request = b"GET /health HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        wait_for(port + number, request, "\"health\":\"true\"")?;
    }
    let endpoints = numbers.map(|number| format!("127.0.0.1:{}", port + number)).join(",");
    Ok(Servers::new(vec!["--endpoints".to_owned(), endpoints], processes))
}

fn start_nats(folder: &Path, program: &Path, port: u16) -> Result<Servers, String> {
    let numbers = [0, 1, 2];
    let routes = numbers.map(|number| format!("nats://127.0.0.1:{}", port + 10 + number)).join(",");
    let mut processes = Vec::new();
    for number in numbers {
        let (listen, monitor, cluster) = (port + number, port + 5 + number, port + 10 + number);
        let text = format!(
            "server_name: n{number}\nlisten: \"127.0.0.1:{listen}\"\nhttp: \"127.0.0.1:{monitor}\"\n\
             jetstream {{ store_dir: data, sync_interval: always }}\n\
             cluster {{ name: measured, listen: \"127.0.0.1:{cluster}\", routes: [{routes}] }}\n"
        );
        let node = folder.join(format!("n{number}"));
        let written = fs::create_dir_all(&node).and_then(|()| fs::write(node.join("nats.conf"), text));
        written.map_err(|error| format!("cannot write {}: {error}", node.display()))?;
        let package = "; it is Debian's package nats-server, or name it with --nats";
        processes.push(spawn(Command::new(program).args(["--config", "nats.conf"]), &node, package)?);
    }
    for number in numbers {
        let request = b"GET /healthz HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        wait_for(port + 5 + number, request, "\"status\":\"ok\"")?;
    }
    let endpoints = numbers.map(|number| format!("127.0.0.1:{}", port + number)).join(",");
    Ok(Servers::new(vec!["--endpoints".to_owned(), endpoints], processes))
}

fn start_redis(folder: &Path, program: &Path, port: u16) -> Result<Servers, String> {
    let mut command = Command::new(program);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    let package = "; it is Debian's package redis-server, or name it with --redis";
    let processes = vec![spawn(&mut command, folder, package)?];
    wait_for(port, b"PING\r\n", "+PONG")?;
    Ok(Servers::new(vec!["--endpoints".to_owned(), format!("127.0.0.1:{port}")], processes))
}
