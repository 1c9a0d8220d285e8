//! Resolves a client's host names, so that slow or absent DNS does not separate it from nodes that it has reached.
//!
//! Every connection attempt starts a lookup, unless one is running for that name. The lookup outlives the attempt, so a
//! late answer serves the next one. If the lookup is slow or fails, the attempt uses the last answer.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long an attempt waits for a new answer if it has an earlier one.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(100);

/// The most names that are remembered, and so the most threads.
const NAMES_MAX: usize = 1024;

/// The last successful answer, or else the last error. The channel is open while a lookup runs.
type Answer = watch::Receiver<Result<Vec<SocketAddr>, String>>;

pub(crate) struct Resolver {
    refresh_wait: Duration,
    /// By `host:port`, with the start of the last lookup.
    names: Mutex<BTreeMap<String, (Answer, Instant)>>,
}

impl Resolver {
    pub(crate) fn new(connect_timeout: Duration) -> Self {
        Self { refresh_wait: REFRESH_WAIT_MAX.min(connect_timeout / 4), names: Mutex::default() }
    }

    /// Returns the addresses of `host:port`. For a name that has never resolved, it waits as long as `lookup` blocks.
    pub(crate) async fn resolve(
        &self,
        name: &str,
        lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = name.parse() {
            return Ok(vec![literal]);
        }
        let mut answer = self.refresh(name, lookup)?;
        let limit = if answer.borrow().is_ok() { self.refresh_wait } else { Duration::MAX };
        let _ended_or_slow = timeout(limit, answer.changed()).await;
        answer.borrow().clone().map_err(io::Error::other)
    }

    /// Starts a lookup, unless one is running.
    fn refresh(
        &self,
        name: &str,
        lookup: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Answer> {
        let is_running = |answer: &Answer| answer.has_changed().is_ok();
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let idle = names.iter().filter(|(_, (answer, _))| !is_running(answer));
            let oldest = idle.min_by_key(|(_, (_, began))| *began).map(|(name, _)| name.clone());
            names.remove(&oldest.ok_or_else(|| io::Error::other("too many name lookups are running"))?);
        }
        let last = match names.get(name) {
            Some((answer, _)) if is_running(answer) => return Ok(answer.clone()),
            Some((answer, _)) => answer.borrow().clone(),
            None => Err("the host name has not been resolved".to_owned()),
        };
        let ((sender, answer), owned) = (watch::channel(last.clone()), name.to_owned());
        // On tokio's blocking pool, a hanging lookup would delay the shutdown of the application's runtime.
        std::thread::Builder::new().name("krita-names".to_owned()).spawn(move || {
            let _client_gone =
                sender.send(lookup(&owned).or_else(|error| last.map_err(|_| error.to_string())));
        })?;
        names.insert(name.to_owned(), (answer.clone(), Instant::now()));
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 1).into()]
    }

    #[tokio::test]
    async fn last_answer_serves_while_lookups_hang_or_fail() {
        let resolver = Resolver::new(Duration::from_millis(4));
        // Each round has the known address, and the late answer of its lookup.
        for (known, late) in [(None, Some(1)), (Some(1), None), (Some(1), Some(2)), (Some(2), None)] {
            let (sender, receiver) = mpsc::channel::<Option<u8>>();
            let lookup = move |_: &str| receiver.recv().unwrap().map(address).ok_or(io::Error::other("down"));
            let found = timeout(REFRESH_WAIT_MAX, resolver.resolve("slow:1", lookup)).await;
            assert_eq!(found.ok().map(Result::unwrap), known.map(address));
            assert_eq!(resolver.resolve("fast:1", |_| Ok(address(9))).await.unwrap(), address(9));

            let mut running = resolver.refresh("slow:1", |_| unreachable!("a lookup is running")).unwrap();
            sender.send(late).unwrap();
            while running.changed().await.is_ok() {}
        }
    }
}
