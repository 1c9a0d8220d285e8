//! Resolves host names for all cores, so that slow or absent DNS does not separate nodes that have met before.
//!
//! Every connection attempt starts a lookup, unless one is running for that name. A lookup has its own thread and
//! outlives the attempt, so a dead name delays no other, and a late answer serves the next attempt. If the lookup is
//! slow or fails, the attempt uses the last answer. An outdated answer is safe: the handshake identifies the peer.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, Write as _};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use super::helper::unpin_thread;
use crate::{Clock, timeout};

/// How long an attempt waits for a new answer if it has an earlier one.
const REFRESH_WAIT: Duration = Duration::from_millis(100);

/// The most names that are remembered, and so the most threads.
const NAMES_MAX: usize = 1024;

pub(super) static RESOLVER: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));

/// Loads the last known addresses of host names from a file, and keeps it current, so that this process can restart
/// without DNS. The file may be missing or corrupt. After a call with `None`, it is no longer written. Blocks.
pub fn set_address_file(path: Option<PathBuf>) {
    RESOLVER.set_file(path);
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Disconnects when a lookup has ended.
type Completion = flume::Receiver<Infallible>;

pub(super) struct Resolver {
    lookup: Box<Lookup>,
    /// By `host:port`. Cores take this lock, so it is never held during I/O.
    names: Mutex<BTreeMap<String, Name>>,
    /// Locked before `names`, and while the file is written.
    file: Mutex<Option<PathBuf>>,
}

#[derive(Default)]
struct Name {
    /// The last successful answer.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<String>,
    running: Option<Completion>,
    used_at: Option<Instant>,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { lookup: Box::new(lookup), names: Mutex::default(), file: Mutex::default() })
    }

    /// Returns at least one address. For a name that has never resolved, it waits as long as the lookup takes.
    pub(super) async fn resolve(
        self: &Arc<Self>,
        clock: &impl Clock,
        name: &str,
    ) -> io::Result<Vec<SocketAddr>> {
        let completion = self.refresh(name)?;
        if self.known(name).is_ok() {
            let _ended_or_slow = timeout(clock, REFRESH_WAIT, completion.recv_async()).await;
        } else {
            let _ended = completion.recv_async().await;
        }
        self.known(name)
    }

    fn known(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let reason = match lock(&self.names).get(name) {
            Some(Name { addresses, .. }) if !addresses.is_empty() => return Ok(addresses.clone()),
            Some(Name { error: Some(error), .. }) => error.clone(),
            Some(_) | None => format!("{name} does not resolve to an IP address"),
        };
        Err(io::Error::new(io::ErrorKind::NotFound, reason))
    }

    /// Starts a lookup, unless one is running.
    fn refresh(self: &Arc<Self>, name: &str) -> io::Result<Completion> {
        let mut names = lock(&self.names);
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let idle = names.iter().filter(|(_, it)| it.running.is_none());
            let evicted = idle.min_by_key(|(_, it)| (!it.addresses.is_empty(), it.used_at));
            let evicted =
                evicted.ok_or_else(|| io::Error::other("too many name lookups are running"))?.0.clone();
            names.remove(&evicted);
        }
        let entry = names.entry(name.to_owned()).or_default();
        entry.used_at = Some(Instant::now());
        if let Some(running) = &entry.running {
            return Ok(running.clone());
        }
        let ((sender, completion), resolver, name) = (flume::bounded(0), Arc::clone(self), name.to_owned());
        thread::Builder::new().name("krita-names".into()).spawn(move || {
            unpin_thread();
            let has_changed = resolver.look_up(&name);
            drop(sender);
            if has_changed && let Err(error) = resolver.save() {
                tracing::warn!(%error, "cannot save the addresses of peers, so a restart will need DNS");
            }
        })?;
        Ok(entry.running.insert(completion).clone())
    }

    /// Runs a lookup, and records its result. Returns whether the answer has a new address.
    fn look_up(&self, name: &str) -> bool {
        let answer = (self.lookup)(name);
        let mut names = lock(&self.names);
        let entry = names.get_mut(name).expect("a name is not evicted during its lookup");
        entry.running = None;
        match answer {
            Ok(addresses) => {
                let has_changed = addresses.iter().any(|it| !entry.addresses.contains(it));
                (entry.addresses, entry.error) = (addresses, None);
                has_changed
            }
            Err(error) => {
                if entry.error.replace(error.to_string()).is_none() && !entry.addresses.is_empty() {
                    drop(names);
                    tracing::warn!(name, %error, "cannot resolve a host name, using its last known address");
                }
                false
            }
        }
    }

    fn set_file(&self, path: Option<PathBuf>) {
        let text = path.as_ref().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        *lock(&self.file) = path;
        let mut names = lock(&self.names);
        for (name, addresses) in text.lines().filter_map(|line| line.split_once(' ')).take(NAMES_MAX) {
            let addresses = addresses.split(' ').filter_map(|it| it.parse().ok()).collect();
            names.entry(name.to_owned()).or_insert(Name { addresses, ..Name::default() });
        }
    }

    fn save(&self) -> io::Result<()> {
        let guard = lock(&self.file);
        let Some(path) = &*guard else { return Ok(()) };
        let mut text = Vec::new();
        for (name, entry) in lock(&self.names).iter().filter(|(_, it)| !it.addresses.is_empty()) {
            let addresses: Vec<String> = entry.addresses.iter().map(ToString::to_string).collect();
            writeln!(text, "{name} {}", addresses.join(" "))?;
        }
        let temporary = path.with_extension("new");
        let mut file = fs::File::create(&temporary)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        fs::File::open(path.with_file_name("."))?.sync_all()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::super::{NodeOptions, block_on};
    use super::*;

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
        for last in [1, 2] {
            let completion = resolver.refresh("slow:1").unwrap();
            answers.send(address(last)).unwrap();
            completion.recv().unwrap_err();
            assert_eq!(resolve(&resolver, "slow:1", LONG), Some(address(last)));
        }
        drop(answers);
        resolver.refresh("slow:1").unwrap().recv().unwrap_err();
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
