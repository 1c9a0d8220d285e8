//! For how long leaders may rely on what this node promised, also in earlier lives.
//!
//! A voter that has heard from a leader votes for nobody else for an `election_timeout`, and the leader's lease rests
//! on that. A node that starts again with a shorter one must still keep the promise that it gave by the longer one. So
//! the longest that counts stands in the data directory, as a number of milliseconds.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::lock::Mutex;
use krita_runtime::{Disk, Runtime};

use crate::base::failure::NodeFailure;
use crate::core::Core;
use crate::peers::PROMISE_UNSAID;

const FILE: &str = "promised-ms";
const FILE_BYTES_MAX: usize = 64;

/// What core 0 knows of the node's promises.
#[derive(Default)]
pub(crate) struct Promises {
    /// The longest election time-out by which this life has gone.
    longest: Cell<Duration>,
    /// What the file says, or less; `None`: it was not read yet. Whoever writes the file holds this.
    written: Mutex<Option<Duration>>,
}

impl Promises {
    /// The longest promise that leaders may rely on, durably. Before that the node promises nothing.
    async fn recall<D: Disk>(&self, disk: &D, directory: &Path, own: Duration) -> io::Result<Duration> {
        self.longest.set(own.max(self.longest.get()));
        let mut written = self.written.lock().await;
        let before = read(disk, directory).await;
        let promised = before.unwrap_or(PROMISE_UNSAID).max(own);
        if before != Some(promised) {
            write(disk, directory, promised).await?;
        }
        *written = Some(promised);
        Ok(promised)
    }

    /// Before the node goes by another `election_timeout`.
    async fn promise<D: Disk>(&self, disk: &D, directory: &Path, promised: Duration) -> io::Result<()> {
        self.longest.set(promised.max(self.longest.get()));
        let mut written = self.written.lock().await;
        if written.is_some_and(|before| before < promised) {
            write(disk, directory, promised).await?;
            *written = Some(promised);
        }
        Ok(())
    }

    /// Once the promises of earlier lives are over.
    async fn forget_earlier<D: Disk>(&self, disk: &D, directory: &Path) -> io::Result<()> {
        let mut written = self.written.lock().await;
        let longest = self.longest.get();
        if written.is_some_and(|before| longest < before) {
            // Noted first: a write that fails may have happened.
            *written = Some(longest);
            write(disk, directory, longest).await?;
        }
        Ok(())
    }
}

fn path(directory: &Path) -> PathBuf {
    directory.join(FILE)
}

async fn read<D: Disk>(disk: &D, directory: &Path) -> Option<Duration> {
    let file = disk.read_small_file(&path(directory), FILE_BYTES_MAX).await.ok()?;
    let milliseconds = std::str::from_utf8(&file).ok()?.trim().parse().ok()?;
    Some(Duration::from_millis(milliseconds))
}

async fn write<D: Disk>(disk: &D, directory: &Path, promised: Duration) -> io::Result<()> {
    disk.replace_small_file(&path(directory), format!("{}\n", promised.as_millis()).as_bytes()).await
}

impl<R: Runtime> Core<R> {
    /// Core 0, before the node serves: the longest promise that leaders may rely on, durably.
    pub(crate) async fn recall_promise(&self) -> Result<Duration, NodeFailure> {
        let own = self.running.config().election_timeout;
        let recalled = self.promises.recall(&self.runtime, self.data_directory(), own).await;
        recalled.map_err(|error| self.cannot_promise(&error))
    }

    /// Core 0, before the node goes by another `election_timeout`.
    pub(crate) async fn promise(&self, election_timeout: Duration) -> Result<(), NodeFailure> {
        let promised = self.promises.promise(&self.runtime, self.data_directory(), election_timeout).await;
        promised.map_err(|error| self.cannot_promise(&error))
    }

    /// Core 0, once it serves: forgets the promises of earlier lives when their time is over.
    pub(crate) async fn forget_earlier_promises(&self) {
        self.runtime.sleep(self.running.promised()).await;
        if self.promises.forget_earlier(&self.runtime, self.data_directory()).await.is_err() {
            tracing::warn!(
                "cannot clear the previous election timeout on disk; after the next restart this node may wait longer \
                 than necessary before it votes"
            );
        }
    }

    fn data_directory(&self) -> &Path {
        &self.node.config().data_directory
    }

    fn cannot_promise(&self, error: &io::Error) -> NodeFailure {
        NodeFailure(format!("cannot write {}: {error}", path(self.data_directory()).display()))
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    #[test]
    fn the_file_never_says_less_than_this_life_has_promised() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node");
        simulation.block_on(host, async |disk| {
            let directory = Path::new("/data");
            disk.create_directory(directory).await.expect("a folder");
            let milliseconds = Duration::from_millis;
            let said = async || read(&disk, directory).await;

            let first = Promises::default();
            assert_eq!(first.recall(&disk, directory, milliseconds(2000)).await.unwrap(), milliseconds(2000));

            // A shorter time-out follows: the old promise counts until its time is over.
            let second = Promises::default();
            second.promise(&disk, directory, milliseconds(200)).await.unwrap();
            assert_eq!(said().await, Some(milliseconds(2000)), "nothing was read yet");
            assert_eq!(second.recall(&disk, directory, milliseconds(300)).await.unwrap(), milliseconds(2000));
            second.forget_earlier(&disk, directory).await.unwrap();
            assert_eq!(said().await, Some(milliseconds(300)));

            // Longer than what counts now, though not than what counted once.
            second.promise(&disk, directory, milliseconds(900)).await.unwrap();
            assert_eq!(said().await, Some(milliseconds(900)));
            second.promise(&disk, directory, milliseconds(400)).await.unwrap();
            second.forget_earlier(&disk, directory).await.unwrap();
            assert_eq!(said().await, Some(milliseconds(900)));
        });
    }
}
