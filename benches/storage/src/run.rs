//! Runs phases as child processes, and reuses loaded stores for the commands that only read.

use std::fs;
use std::io::{BufRead, BufReader, Lines};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use krita_runtime::glommio::{NodeOptions, block_on};

use crate::phase::{self, Outcome, Phase, Task, Written};
use crate::stores::krita::OpenKrita;
#[cfg(feature = "rocksdb")]
use crate::stores::rocksdb::OpenRocksdb;
use crate::stores::{Budget, Failure, StoreKind};
use crate::work::Work;

/// A marker file next to a store's directory. It means that the store was loaded, and not written since.
const LOADED: &str = "loaded.json";

/// The stores to compare, and their location.
#[derive(Clone, Debug)]
pub struct Bench {
    /// The parent directory of all stores.
    pub directory: PathBuf,
    /// The stores to measure, in the order in which the tables list them.
    pub stores: Vec<StoreKind>,
    /// Keep loaded stores for the next command.
    pub keep: bool,
}

impl Bench {
    fn store_directory(&self, store: StoreKind, work: Work) -> PathBuf {
        self.directory.join(format!("{}-{}-{}", store.name(), work.keys, work.value_bytes))
    }

    /// Describes a phase for one store and workload.
    pub fn phase(&self, store: StoreKind, work: Work, budget: Budget, task: Task) -> Phase {
        Phase { store, directory: self.store_directory(store, work).join("data"), work, budget, task }
    }

    /// Loads a store, unless an earlier command left it loaded. The marker file records the cost of the load.
    pub fn load(&self, store: StoreKind, work: Work, budget: Budget) -> Result<Written, Failure> {
        let directory = self.store_directory(store, work);
        let marker = directory.join(LOADED);
        if let Ok(text) = fs::read_to_string(&marker)
            && let Ok((loaded, written)) = serde_json::from_str::<(Work, Written)>(&text)
            && loaded == work
        {
            return Ok(written);
        }
        remove(&directory)?;
        fs::create_dir_all(&directory)?;
        eprintln!("{}: loading {} keys with values of {} bytes", store.name(), work.keys, work.value_bytes);
        let Outcome::Written(written) = run_child(&self.phase(store, work, budget, Task::Load))? else {
            return Err("the load returned an unexpected outcome".into());
        };
        fs::write(marker, serde_json::to_string(&(work, &written))?)?;
        Ok(written)
    }

    /// Removes the marker file. Call this before writing to a loaded store.
    pub fn mark_modified(&self, store: StoreKind, work: Work) -> Result<(), Failure> {
        Ok(fs::remove_file(self.store_directory(store, work).join(LOADED))?)
    }

    /// Removes a store, unless `keep` is set and the store is unmodified since its load.
    pub fn finish(&self, store: StoreKind, work: Work) -> Result<(), Failure> {
        let directory = self.store_directory(store, work);
        if self.keep && directory.join(LOADED).exists() {
            return Ok(());
        }
        remove(&directory)
    }
}

fn remove(directory: &Path) -> Result<(), Failure> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// The child process of a phase. Dropping it kills the process.
pub struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    /// Starts the child process for a phase.
    pub fn start(phase: &Phase) -> Result<Self, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("phase").arg(serde_json::to_string(phase)?).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().ok_or("stdout was piped")?;
        Ok(Self { child, lines: BufReader::new(stdout).lines() })
    }

    /// Reads the next outcome from the process.
    pub fn next(&mut self) -> Result<Outcome, Failure> {
        match self.lines.next() {
            Some(line) => Ok(serde_json::from_str(&line?)?),
            None => Err(format!("a phase ended without an outcome: {}", self.child.wait()?).into()),
        }
    }

    /// Kills the process with SIGKILL, to simulate a crash.
    pub fn kill(mut self) -> Result<(), Failure> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a phase in a process of its own.
pub fn run_child(phase: &Phase) -> Result<Outcome, Failure> {
    let mut running = Running::start(phase)?;
    let outcome = running.next()?;
    let status = running.child.wait()?;
    if status.success() { Ok(outcome) } else { Err(format!("a phase failed: {status}").into()) }
}

/// Runs a phase in this process, which is the child.
pub fn run_here(phase: &Phase) -> Result<(), Failure> {
    let outcome = match phase.store {
        StoreKind::Krita => {
            let main =
                |runtime| async move { phase::run(&OpenKrita { runtime, work: phase.work }, phase).await };
            block_on(NodeOptions::default(), main)?
        }
        #[cfg(feature = "rocksdb")]
        StoreKind::Rocksdb | StoreKind::RocksdbBlobs => {
            let blobs = phase.store == StoreKind::RocksdbBlobs;
            pollster::block_on(phase::run(&OpenRocksdb { blobs, values: phase.work.values }, phase))
        }
        #[cfg(not(feature = "rocksdb"))]
        StoreKind::Rocksdb | StoreKind::RocksdbBlobs => Err("built without the feature rocksdb".into()),
    };
    phase::send_outcome(&outcome?)
}

/// Summarizes a store's settings.
pub fn settings(store: StoreKind, budget: Budget) -> Result<String, Failure> {
    Ok(match store {
        StoreKind::Krita => OpenKrita::settings(budget),
        #[cfg(feature = "rocksdb")]
        StoreKind::Rocksdb => OpenRocksdb::settings(budget),
        #[cfg(feature = "rocksdb")]
        StoreKind::RocksdbBlobs => {
            OpenRocksdb::settings(budget) + "; values of 64 bytes and more in blob files with collection"
        }
        #[cfg(not(feature = "rocksdb"))]
        StoreKind::Rocksdb | StoreKind::RocksdbBlobs => {
            return Err("built without the feature rocksdb".into());
        }
    })
}
