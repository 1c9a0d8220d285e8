//! Runs servers as child processes, and measures their CPU time.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// How long a server may take to become ready.
const READY_MAX: Duration = Duration::from_secs(120);

/// The unit of CPU time in `/proc`.
const TICK: Duration = Duration::from_millis(10);

/// Servers are idle if they use at most a tenth of a CPU for this long.
const IDLE_PERIOD: Duration = Duration::from_millis(500);

/// A server, which is stopped when it is dropped.
#[derive(Debug)]
pub struct Server {
    child: Child,
    stop: Signal,
}

impl Server {
    /// Starts a server that will listen on `port`, with its output in `log`. The signal `stop` must end it and its
    /// children quickly.
    pub fn start(command: &mut Command, port: u16, log: &Path, stop: Signal) -> Result<Self> {
        let unused = TcpListener::bind(("127.0.0.1", port));
        drop(unused.with_context(|| format!("port {port} is in use; choose others with --base-port"))?);
        Self::spawn(command, log, stop)
    }

    /// Like [`Server::start`], for a program without a port.
    pub fn spawn(command: &mut Command, log: &Path, stop: Signal) -> Result<Self> {
        let log = fs::File::create(log)?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        Ok(Self { child: child.with_context(|| format!("cannot start {:?}", command.get_program()))?, stop })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if kill_process(Pid::from_child(&self.child), self.stop).is_ok() {
            let _status = self.child.wait();
        }
    }
}

/// Repeats `attempt` until it succeeds, for a limited time.
pub async fn when_ready<T>(what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < READY_MAX => tokio::time::sleep(Duration::from_millis(100)).await,
            result => return result.with_context(|| format!("{what} is not ready")),
        }
    }
}

/// Runs a program to its end.
pub fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot start {:?}", command.get_program()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?} failed: {errors}", command.get_program());
    Ok(())
}

/// Returns the CPU time that the servers and their children have used.
pub fn cpu_time(servers: &[Server]) -> Result<Duration> {
    let is_server = |pid: &str| servers.iter().any(|server| pid.parse() == Ok(server.child.id()));
    let ticks = |stat: String| {
        // After the name: the state, the parent, and later the user and system times, also of exited children.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let times = fields.get(11..15)?.iter().flat_map(|ticks| ticks.parse::<u32>());
        (is_server(stat.split_once(' ')?.0) || is_server(fields[1])).then(|| times.sum::<u32>())
    };
    let stats = fs::read_dir("/proc")?.flatten().flat_map(|it| fs::read_to_string(it.path().join("stat")));
    Ok(TICK * stats.filter_map(ticks).sum())
}

/// Waits for a limited time until the servers are idle, and returns their CPU time until then.
pub async fn wait_until_idle(servers: &[Server]) -> Result<Duration> {
    let began = Instant::now();
    loop {
        let used = cpu_time(servers)?;
        tokio::time::sleep(IDLE_PERIOD).await;
        if cpu_time(servers)? <= used + IDLE_PERIOD / 10 || began.elapsed() > READY_MAX {
            return Ok(used);
        }
    }
}
