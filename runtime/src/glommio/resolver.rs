//! Runs the lookups of the process's [`Names`], and persists their answers. Each lookup has its own thread, so a dead
//! name delays no other.

use std::io::{self, Write as _};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::{fs, thread};

use super::os::unpin_thread;
use crate::Runtime;
use crate::names::Names;

pub(super) static RESOLVER: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));

/// Loads the last known addresses of host names from a file, and keeps it current, so that this process can restart
/// without DNS. The file may be missing or corrupt. After a call with `None`, it is no longer written. Blocks.
pub fn set_address_file(path: Option<PathBuf>) {
    RESOLVER.set_file(path);
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

pub(super) struct Resolver {
    lookup: Box<Lookup>,
    names: Names,
    /// Locked while the file is written.
    file: Mutex<Option<PathBuf>>,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { lookup: Box::new(lookup), names: Names::default(), file: Mutex::default() })
    }

    /// See [`Names::resolve`].
    pub(super) async fn resolve(
        self: &Arc<Self>,
        clock: &Runtime,
        name: &str,
    ) -> io::Result<Vec<SocketAddr>> {
        let start_lookup = || {
            let (resolver, owned) = (Arc::clone(self), name.to_owned());
            let builder = thread::Builder::new().name("krita-names".into());
            if let Err(error) = builder.spawn(move || resolver.look_up(&owned)) {
                self.names.record(name, Err(error));
            }
        };
        self.names.resolve(clock, name, start_lookup).await
    }

    fn look_up(&self, name: &str) {
        unpin_thread();
        if self.names.record(name, (self.lookup)(name))
            && let Err(error) = self.save()
        {
            tracing::warn!(%error, "cannot save the addresses of peers, so a restart will need DNS");
        }
    }

    fn set_file(&self, path: Option<PathBuf>) {
        self.names.load(&path.as_ref().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default());
        *self.file.lock().unwrap_or_else(PoisonError::into_inner) = path;
    }

    fn save(&self) -> io::Result<()> {
        let guard = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(path) = &*guard else { return Ok(()) };
        let temporary = path.with_extension("new");
        let mut file = fs::File::create(&temporary)?;
        file.write_all(self.names.encode().as_bytes())?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        fs::File::open(path.with_file_name("."))?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{NodeOptions, block_on};
    use super::*;
    use crate::timeout;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 1).into()]
    }

    /// Each lookup of `slow:1` waits for an answer from the channel, and fails once that is closed.
    fn resolver() -> (Arc<Resolver>, flume::Sender<Vec<SocketAddr>>) {
        let (answers, receiver) = flume::unbounded();
        let lookup = move |name: &str| match name {
            "slow:1" => receiver.recv().map_err(io::Error::other),
            _ => Ok(address(9)),
        };
        (Resolver::new(lookup), answers)
    }

    /// Returns `None` after an error or a timeout.
    fn resolve(resolver: &Arc<Resolver>, name: &str, limit: Duration) -> Option<Vec<SocketAddr>> {
        let attempt =
            |runtime| async move { timeout(&runtime, limit, resolver.resolve(&runtime, name)).await };
        block_on(NodeOptions::default(), attempt).unwrap().ok()?.ok()
    }

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn hanging_lookup_delays_no_other_name() {
        let (resolver, _answers) = resolver();
        assert_eq!(resolve(&resolver, "slow:1", Duration::from_millis(1)), None);
        assert_eq!(resolve(&resolver, "fast:1", LONG), Some(address(9)));
    }

    #[test]
    fn last_answer_serves_while_lookups_hang_or_fail() {
        let (resolver, answers) = resolver();
        answers.send(address(1)).unwrap();
        assert_eq!(resolve(&resolver, "slow:1", LONG), Some(address(1)));
        assert_eq!(resolve(&resolver, "slow:1", LONG), Some(address(1)), "the second lookup hangs");
        answers.send(address(2)).unwrap();
        assert!((0..300).any(|_| resolve(&resolver, "slow:1", LONG) == Some(address(2))));
        drop(answers);
        resolver.look_up("slow:1");
        assert_eq!(resolve(&resolver, "slow:1", LONG), Some(address(2)));
    }

    #[test]
    fn addresses_survive_a_restart_and_replace_a_corrupt_file() {
        let path = std::env::temp_dir().join(format!("krita-addresses-{}", std::process::id()));
        fs::write(&path, "slow:1 nonsense\n\0").unwrap();
        let ((before, answers), (after, _)) = (resolver(), resolver());
        before.set_file(Some(path.clone()));
        answers.send(address(1)).unwrap();
        assert_eq!(resolve(&before, "slow:1", LONG), Some(address(1)));
        before.save().unwrap();
        before.set_file(None);
        after.set_file(Some(path.clone()));
        assert_eq!(resolve(&after, "slow:1", LONG), Some(address(1)));
        fs::remove_file(path).unwrap();
    }
}
