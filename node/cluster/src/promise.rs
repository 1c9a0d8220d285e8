//! Persists the longest election timeout on which a leader's lease may rely. Used on core 0.
//!
//! A voter that has received a leader's message promises not to vote for another node for one `election_timeout`. A
//! node that restarts with a shorter timeout must still keep the promises that it made with the longer one. So the data
//! directory stores the longest timeout that may still apply, in milliseconds.

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use futures_util::lock::Mutex;
use krita_node_failure::NodeFailure;
use krita_node_request::RunningConfig;
use krita_node_shard::handles::Handles;
use krita_node_shard::peers::ELECTION_TIMEOUT_ASSUMED;
use krita_runtime::Runtime;

const FILE: &str = "promised-ms";
const FILE_BYTES_MAX: usize = 64;

pub struct Promises {
    runtime: Runtime,
    running: Rc<RunningConfig>,
    path: PathBuf,
    /// The longest election timeout that this process has used.
    longest: Cell<Duration>,
    /// A lower bound on the timeout in the file; `None` until the file has been read. Locked while the file is written.
    persisted: Mutex<Option<Duration>>,
}

impl Promises {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            running: handles.running.clone(),
            path: handles.node.config().data_directory.join(FILE),
            longest: Cell::default(),
            persisted: Mutex::default(),
        }
    }

    /// Persists and returns the longest election timeout of this process and earlier ones. Must complete before the
    /// node makes its first promise.
    pub(super) async fn recover(&self) -> Result<Duration, NodeFailure> {
        let configured = self.running.config().election_timeout;
        self.longest.set(configured.max(self.longest.get()));
        let mut persisted = self.persisted.lock().await;
        let stored = self.read().await;
        let longest = stored.unwrap_or(ELECTION_TIMEOUT_ASSUMED).max(configured);
        if stored != Some(longest) {
            self.write(longest).await?;
        }
        *persisted = Some(longest);
        Ok(longest)
    }

    /// Persists a reloaded timeout if it is the longest. Must complete before the node uses that timeout.
    pub async fn extend(&self, timeout: Duration) -> Result<(), NodeFailure> {
        self.longest.set(timeout.max(self.longest.get()));
        let mut persisted = self.persisted.lock().await;
        if persisted.is_some_and(|stored| stored < timeout) {
            self.write(timeout).await?;
            *persisted = Some(timeout);
        }
        Ok(())
    }

    /// Waits until the promises of earlier processes have expired, then lowers the stored timeout to that of this
    /// process.
    pub async fn expire_earlier(self: Rc<Self>) {
        self.runtime.sleep(self.running.promised()).await;
        let mut persisted = self.persisted.lock().await;
        let longest = self.longest.get();
        if persisted.is_some_and(|stored| longest < stored) {
            // Lower the bound first, because a write that fails may still have taken effect.
            *persisted = Some(longest);
            if self.write(longest).await.is_err() {
                tracing::warn!(
                    "cannot clear the previous election timeout on disk; after the next restart this node may wait \
                     longer than necessary before it votes"
                );
            }
        }
    }

    async fn read(&self) -> Option<Duration> {
        let file = self.runtime.read_small_file(&self.path, FILE_BYTES_MAX).await.ok()?;
        let milliseconds = std::str::from_utf8(&file).ok()?.trim().parse().ok()?;
        Some(Duration::from_millis(milliseconds))
    }

    async fn write(&self, timeout: Duration) -> Result<(), NodeFailure> {
        let text = format!("{}\n", timeout.as_millis());
        let written = self.runtime.replace_small_file(&self.path, text.as_bytes()).await;
        written.map_err(|error| NodeFailure(format!("cannot write {}: {error}", self.path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::run_with_config;

    const CONFIGURED: &str = "election_timeout_ms: 1000";

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    #[test]
    fn a_longer_timeout_of_an_earlier_run_applies_until_it_expires() {
        run_with_config(CONFIGURED, async |fixture| {
            let promises = Rc::new(Promises::new(&fixture.handles()));
            promises.write(ms(2000)).await.unwrap();
            assert_eq!(promises.recover().await.unwrap(), ms(2000));
            assert_eq!(promises.read().await, Some(ms(2000)));
            promises.clone().expire_earlier().await;
            assert_eq!(promises.read().await, Some(ms(1000)));
        });
    }

    #[test]
    fn the_file_keeps_the_longest_timeout_of_this_run() {
        run_with_config(CONFIGURED, async |fixture| {
            let promises = Rc::new(Promises::new(&fixture.handles()));
            promises.recover().await.unwrap();
            promises.extend(ms(3000)).await.unwrap();
            promises.extend(ms(400)).await.unwrap();
            promises.clone().expire_earlier().await;
            assert_eq!(promises.read().await, Some(ms(3000)));
        });
    }

    #[test]
    fn a_reload_before_recovery_does_not_overwrite_the_file() {
        run_with_config(CONFIGURED, async |fixture| {
            let promises = Promises::new(&fixture.handles());
            promises.write(ms(2000)).await.unwrap();
            promises.extend(ms(200)).await.unwrap();
            assert_eq!(promises.read().await, Some(ms(2000)));
        });
    }
}
