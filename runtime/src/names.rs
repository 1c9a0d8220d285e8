//! The last known addresses of host names, so that slow or absent DNS does not separate nodes that have met before. All
//! cores of a process share them. The runtime supplies the lookups.
//!
//! Every connection attempt starts a lookup, unless one is running for that name. A lookup outlives the attempt, so a
//! late answer serves the next one. If the lookup is slow or fails, the attempt uses the last answer. An outdated
//! answer is safe: the handshake identifies the peer.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;

use crate::{Instant, Runtime, timeout};

/// How long an attempt waits for a new answer if it has an earlier one.
const REFRESH_WAIT: Duration = Duration::from_millis(100);

/// The most names that are remembered, and so the most lookups that run at once.
const NAMES_MAX: usize = 1024;

/// By `host:port`. Cores take this lock, so it is never held during I/O.
#[derive(Default)]
pub(crate) struct Names(Mutex<BTreeMap<String, Name>>);

#[derive(Default)]
struct Name {
    /// The last successful answer.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<String>,
    /// The attempts that wait for the running lookup. Empty if none is running.
    waiters: Vec<oneshot::Sender<()>>,
    used_at: Instant,
}

impl Names {
    /// Returns at least one address. For a name that has never resolved, it waits as long as the lookup takes.
    /// `start_lookup` must lead to a call of [`Self::record`].
    pub(crate) async fn resolve(
        &self,
        clock: &Runtime,
        name: &str,
        start_lookup: impl FnOnce(),
    ) -> io::Result<Vec<SocketAddr>> {
        let (waiter, completion) = oneshot::channel();
        if self.add_waiter(name, waiter, clock.now())? {
            start_lookup();
        }
        if self.known(name).is_ok() {
            let _ended_or_slow = timeout(clock, REFRESH_WAIT, completion).await;
        } else {
            let _ended = completion.await;
        }
        self.known(name)
    }

    /// Records the result of a lookup. Returns whether it has a new address.
    pub(crate) fn record(&self, name: &str, answer: io::Result<Vec<SocketAddr>>) -> bool {
        let mut names = self.lock();
        let entry = names.entry(name.to_owned()).or_default();
        entry.waiters.clear();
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

    /// Returns whether the caller must start a lookup.
    fn add_waiter(&self, name: &str, waiter: oneshot::Sender<()>, now: Instant) -> io::Result<bool> {
        let mut names = self.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let idle = names.iter().filter(|(_, it)| it.waiters.is_empty());
            let evicted = idle.min_by_key(|(_, it)| (!it.addresses.is_empty(), it.used_at));
            let evicted =
                evicted.ok_or_else(|| io::Error::other("too many name lookups are running"))?.0.clone();
            names.remove(&evicted);
        }
        let entry = names.entry(name.to_owned()).or_default();
        let is_idle = entry.waiters.is_empty();
        entry.used_at = now;
        entry.waiters.retain(|waiter| !waiter.is_canceled());
        entry.waiters.push(waiter);
        Ok(is_idle)
    }

    fn known(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let reason = match self.lock().get(name) {
            Some(Name { addresses, .. }) if !addresses.is_empty() => return Ok(addresses.clone()),
            Some(Name { error: Some(error), .. }) => error.clone(),
            Some(_) | None => format!("{name} does not resolve to an IP address"),
        };
        Err(io::Error::new(io::ErrorKind::NotFound, reason))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Name>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(feature = "glommio")]
impl Names {
    /// One line for each name that has resolved.
    pub(crate) fn encode(&self) -> String {
        let line = |(name, entry): (&String, &Name)| {
            let addresses: Vec<String> = entry.addresses.iter().map(ToString::to_string).collect();
            format!("{name} {}\n", addresses.join(" "))
        };
        self.lock().iter().filter(|(_, it)| !it.addresses.is_empty()).map(line).collect()
    }

    /// Adds the names of an earlier [`Self::encode`], and skips what is corrupt.
    pub(crate) fn load(&self, text: &str) {
        let mut names = self.lock();
        for (name, addresses) in text.lines().filter_map(|line| line.split_once(' ')).take(NAMES_MAX) {
            let addresses = addresses.split(' ').filter_map(|it| it.parse().ok()).collect();
            names.entry(name.to_owned()).or_insert(Name { addresses, ..Name::default() });
        }
    }
}
