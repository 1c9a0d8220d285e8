//! Runs servers as child processes.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};

/// How long a server may take to become ready.
const READY_MAX: Duration = Duration::from_secs(120);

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
