//! Restores and standby clusters, with a shop that uses every guarantee at once.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

mod contents;
mod drill;
mod incidents;
mod operators;
mod protection;
mod shop;
mod standby;
mod upgrade;

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_tests::process::{Cluster, CommandResult, end, wait_until};
use kritaclient::blocking::Client;
use serde_json::Value;

const OK: i32 = 0;
const FAILED: i32 = 1;
const WAIT_MAX: Duration = Duration::from_secs(120);

/// A cluster, and the location to which it is archived.
struct Site {
    client: Client,
    location: String,
    cluster: Cluster,
}

/// A running `kritactl`. Dropping it kills it.
struct Daemon {
    child: Child,
    log: std::path::PathBuf,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        end(&mut self.child);
        if thread::panicking() {
            println!("{}:\n{}", self.log.display(), fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

impl Site {
    fn of(cluster: Cluster) -> Self {
        let mut options = cluster.client_options().timeout(WAIT_MAX);
        // The checks also read a standby that is loading.
        options.unguarded = true;
        let client = Client::connect(options).unwrap();
        Self { client, location: cluster.profile().join("backups").display().to_string(), cluster }
    }

    fn beside(&self, nodes: u16, shards: u32) -> Self {
        Self::of(self.cluster.start_beside(nodes, shards))
    }

    fn control(&self, arguments: &[&str]) -> CommandResult {
        self.cluster.control(1, arguments)
    }

    fn spawn(&self, arguments: &[&str]) -> Daemon {
        self.spawn_command(
            &mut self.cluster.control_command(1, self.cluster.token(), arguments),
            arguments[1],
        )
    }

    fn spawn_command(&self, command: &mut Command, name: &str) -> Daemon {
        let log = self.cluster.profile().join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log).unwrap();
        Daemon {
            child: command
                .stdin(Stdio::null())
                .stdout(file.try_clone().unwrap())
                .stderr(file)
                .spawn()
                .unwrap(),
            log,
        }
    }

    /// Starts the archiver, and waits until the present can be restored.
    fn archive(&self) -> Daemon {
        let archiver = self.spawn(&["backup", "continuous", &self.location]);
        self.await_window();
        archiver
    }

    fn await_window(&self) -> Value {
        let wanted_ms = now_ms();
        poll("the archive covers the present", || {
            let listed = self.control(&["-o", "json", "backup", "list", &self.location]);
            let items = (listed.code == Some(OK)).then(|| listed.json_lines())?;
            items.into_iter().find(|it| it["state"] == "window" && it["to_ms"].as_u64() >= Some(wanted_ms))
        })
    }

    /// Starts the follower, and waits until this cluster has the primary's present data.
    fn follow(&self, primary: &Self, flags: &[&str]) -> Daemon {
        let follower = self.spawn(&[&["standby", "follow", &primary.location], flags].concat());
        self.await_catch_up();
        follower
    }

    fn await_catch_up(&self) {
        let wanted_ms = now_ms();
        poll("the standby has caught up", || {
            let status = self.control(&["-o", "json", "standby", "status"]).expect(OK).json_lines().remove(0);
            (status["mode"] == "following" && status["as_of_ms"].as_u64() >= Some(wanted_ms)).then_some(())
        });
    }

    fn promote_instead_of(&self, primary: &Self) -> CommandResult {
        self.control(&["standby", "promote", "--primary", primary.cluster.profile().to_str().unwrap()])
    }
}

/// Like `wait_until`, for a check that starts a process.
fn poll<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let slowly = || {
        thread::sleep(Duration::from_millis(200));
        check()
    };
    wait_until(what, WAIT_MAX, slowly).unwrap()
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}
