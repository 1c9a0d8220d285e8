//! An exclusive lock in a [`Folder`]: a file lock in a directory, and a lease in a bucket.
//!
//! A lease is an object that its holder rewrites every few seconds with a conditional write, and empties to release it.
//! Another process takes it over once it has seen the same contents for [`Timing::expiry`], so clocks need not agree.
//! If the holder ran on the same machine and has exited, there is no need to wait.
//!
//! Some servers reject the condition of a write, and some ignore it. So each new holder probes the server before it
//! relies on the lease. Without conditions, it waits for the writes of its rivals to arrive, and the last writer wins
//! (Fischer's algorithm). That excludes only the rivals whose writes are quicker than the wait.
//!
//! A paused holder can lose its lease without noticing. So a holder must call [`Lock::confirm`] before a destructive
//! step, and must not overwrite files that a later holder may depend on.

use std::fs::{self, File, TryLockError};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Bucket, Error, ErrorKind, Folder, Place, Precondition, directory, join, unique_id};
use crate::Observer;

/// How often a write of the lease is tried if an earlier write of the same holder, which timed out, gets in its way.
const WRITE_ATTEMPTS_MAX: u32 = 3;

#[derive(Clone, Copy)]
struct Timing {
    renewal: Duration,
    expiry: Duration,
    poll: Duration,
    /// How long a new holder waits for its rivals' writes, on a server without conditional writes.
    settling: Duration,
}

const TIMING: Timing = Timing {
    renewal: Duration::from_secs(3),
    expiry: Duration::from_secs(30),
    poll: Duration::from_millis(500),
    settling: Duration::from_secs(2),
};

/// A held lock. Dropping it releases it.
pub(crate) struct Lock(Held);

enum Held {
    File { _open: File },
    Lease { lease: Arc<Lease>, renewer: Option<(Sender<()>, JoinHandle<()>)> },
}

impl Folder {
    /// Takes the lock whose file has this name. Fails with [`ErrorKind::Locked`] if a live process holds it; `activity`
    /// says what that process does, such as "backup". After a crash on another machine, this waits for half a minute.
    pub(crate) fn lock(&self, name: &str, activity: &str) -> Result<Lock, Error> {
        self.lock_with(name, activity, TIMING)
    }

    fn lock_with(&self, name: &str, activity: &str, timing: Timing) -> Result<Lock, Error> {
        let busy = Error::new(ErrorKind::Locked, format!("another {activity} is in progress in {self}"));
        match &self.place {
            Place::Prefix(bucket, prefix) => {
                let lease = Lease::acquire(bucket.clone(), join(prefix, name), timing, self.observer())?;
                let lease = Arc::new(lease.ok_or_else(|| busy.clone())?);
                // From here on, an error releases the lease.
                let lock = lease.clone().keep_renewing(timing.renewal);
                if !lease.probe_conditions()? {
                    self.observer().warn(&format!(
                        "the server of {self} has no conditional writes, so its lock is unreliable; do not start \
                         another {activity} to it until this one ends"
                    ));
                    thread::sleep(timing.settling);
                    lock.confirm()
                        .map_err(|error| if error.kind() == ErrorKind::Locked { busy } else { error })?;
                }
                Ok(lock)
            }
            Place::Directory(path) => {
                self.shared.volume.check()?;
                let path = path.join(name);
                let file =
                    directory::private_file(&path).map_err(|error| directory::unwritable(&path, &error))?;
                match file.try_lock() {
                    Ok(()) => {}
                    Err(TryLockError::WouldBlock) => return Err(busy),
                    // Some network shares do not support locks. A backup without a lock is better than no backup.
                    Err(TryLockError::Error(error)) => self.observer().note(&format!(
                        "cannot lock {self} ({error}); do not start another {activity} to it until this one ends"
                    )),
                }
                Ok(Lock(Held::File { _open: file }))
            }
        }
    }
}

impl Lock {
    /// Fails if the lock is known to be lost. Sends no request.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match &self.0 {
            Held::Lease { lease, .. } if lease.is_lost.load(Ordering::Relaxed) => Err(lease.lost()),
            Held::Lease { .. } | Held::File { .. } => Ok(()),
        }
    }

    /// Succeeds only if no other process has held the lock between its acquisition and this call.
    pub(crate) fn confirm(&self) -> Result<(), Error> {
        match &self.0 {
            Held::Lease { lease, .. } => lease.write(Holder::renewed),
            Held::File { .. } => Ok(()),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Held::Lease { lease, renewer } = &mut self.0
            && let Some((stop, thread)) = renewer.take()
        {
            drop(stop);
            thread.join().expect("the renewer does not panic");
            // A lease that cannot be released expires.
            let _ = lease.write(|_| Bytes::new());
        }
    }
}

struct Lease {
    bucket: Arc<Bucket>,
    key: String,
    /// Locked during a write, so that the holder's writes do not conflict with each other.
    holder: Mutex<Holder>,
    is_lost: AtomicBool,
}

/// The contents of a lease.
#[derive(Serialize, Deserialize)]
struct Holder {
    /// Unique for each acquisition.
    id: String,
    renewals: u64,
    process_id: u32,
    /// Identifies the running kernel and the namespace of `process_id`; `None` if they are unknown.
    process_space: Option<String>,
}

impl Lease {
    /// Returns `None` if another holder is alive.
    fn acquire(
        bucket: Arc<Bucket>,
        key: String,
        timing: Timing,
        observer: &dyn Observer,
    ) -> Result<Option<Self>, Error> {
        let mut holder = Holder {
            id: unique_id(),
            renewals: 0,
            process_id: std::process::id(),
            process_space: process_space(),
        };
        let is_free =
            |contents: &Bytes| contents.is_empty() || Holder::of(contents).is_some_and(Holder::has_exited);
        let mut first_seen: Option<(Bytes, Instant)> = None;
        let mut is_announced = false;
        let precondition = loop {
            // The time is taken before the read, so that a slow read cannot make a lease seem expired.
            let now = Instant::now();
            let Some((contents, revision)) = Error::unless_missing(bucket.read(&key))? else {
                break Precondition::Absent;
            };
            let (first, since) = first_seen.get_or_insert_with(|| (contents.clone(), Instant::now()));
            let unchanged_for = now.saturating_duration_since(*since);
            if is_free(&contents) || *first == contents && unchanged_for >= timing.expiry {
                break Precondition::Unchanged(revision);
            }
            if *first != contents {
                return Ok(None);
            }
            if unchanged_for > timing.renewal * 2 && !std::mem::replace(&mut is_announced, true) {
                let (url, seconds) = (bucket.url_of(&key), timing.expiry.as_secs());
                observer.note(&format!("waiting up to {seconds} s for the abandoned lock {url} to expire"));
            }
            thread::sleep(timing.poll);
        };
        let is_acquired = bucket.put_if(&key, holder.renewed(), precondition)?;
        Ok(is_acquired.then(|| Self {
            bucket,
            key,
            holder: Mutex::new(holder),
            is_lost: AtomicBool::new(false),
        }))
    }

    fn probe_conditions(&self) -> Result<bool, Error> {
        let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        self.bucket.probe_conditions(&self.key, &holder.renewed())
    }

    fn keep_renewing(self: Arc<Self>, interval: Duration) -> Lock {
        let (lease, (stop, stopped)) = (self, mpsc::channel());
        let renewed = lease.clone();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                // A lost lease is recorded in `is_lost`. After any other error, the next renewal may succeed.
                let _ = renewed.write(Holder::renewed);
            }
        });
        Lock(Held::Lease { lease, renewer: Some((stop, thread)) })
    }

    /// Replaces the lease's contents if it is still ours. It reads the lease first, which also detects a takeover on a
    /// server that ignores conditional writes.
    fn write(&self, contents: impl Fn(&mut Holder) -> Bytes) -> Result<(), Error> {
        let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let found = Error::unless_missing(self.bucket.read(&self.key))?;
            let ours =
                found.filter(|(found, _)| Holder::of(found).is_some_and(|found| found.id == holder.id));
            let Some((_, revision)) = ours.filter(|_| !self.is_lost.load(Ordering::Relaxed)) else { break };
            if self.bucket.put_if(&self.key, contents(&mut holder), Precondition::Unchanged(revision))? {
                return Ok(());
            }
        }
        self.is_lost.store(true, Ordering::Relaxed);
        Err(self.lost())
    }

    fn lost(&self) -> Error {
        let url = self.bucket.url_of(&self.key);
        Error::new(
            ErrorKind::Locked,
            format!("cannot continue: another process has taken over the lock {url}"),
        )
    }
}

impl Holder {
    fn of(contents: &[u8]) -> Option<Self> {
        serde_json::from_slice(contents).ok()
    }

    fn renewed(&mut self) -> Bytes {
        self.renewals += 1;
        serde_json::to_vec(self).expect("it has only strings and numbers").into()
    }

    fn has_exited(self) -> bool {
        self.process_space.is_some() && self.process_space == process_space() && is_gone(self.process_id)
    }
}

#[cfg(unix)]
fn is_gone(process_id: u32) -> bool {
    use nix::{errno::Errno, sys::signal::kill, unistd::Pid};
    // Without a signal, `kill` only checks that the process exists.
    i32::try_from(process_id).is_ok_and(|id| kill(Pid::from_raw(id), None) == Err(Errno::ESRCH))
}

#[cfg(not(unix))]
fn is_gone(_process_id: u32) -> bool {
    false
}

fn process_space() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

#[cfg(test)]
mod tests {
    use super::super::Keys;
    use super::super::tests::{Scratch, in_memory};
    use super::*;

    const NEVER: Duration = Duration::from_secs(3_600);
    const SOON: Duration = Duration::from_millis(5);

    fn lock(folder: &Folder, renewal: Duration, expiry: Duration) -> Result<Lock, ErrorKind> {
        folder
            .lock_with(".lock", "test", Timing { renewal, expiry, poll: SOON, settling: SOON })
            .map_err(|error| error.kind())
    }

    #[test]
    fn live_holder_excludes_others_until_it_releases_the_lock() {
        let scratch = Scratch::new();
        for folder in [scratch.folder(Keys::default()), in_memory(Keys::default())] {
            let first = lock(&folder, SOON, NEVER).unwrap();
            assert_eq!(lock(&folder, NEVER, NEVER).err(), Some(ErrorKind::Locked));
            first.confirm().unwrap();
            drop(first);
            lock(&folder, NEVER, NEVER).unwrap();
        }
    }

    #[test]
    fn paused_holder_loses_its_lease_and_leaves_its_successor_alone() {
        let folder = in_memory(Keys::default());
        let paused = lock(&folder, NEVER, NEVER).unwrap();
        let successor = lock(&folder, NEVER, SOON).unwrap();
        assert_eq!(paused.confirm().unwrap_err().kind(), ErrorKind::Locked);
        assert!(paused.check().is_err());
        drop(paused);
        successor.confirm().unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_a_holder_on_this_machine_is_known_to_have_exited() {
        // Linux never assigns this process ID.
        let unused = i32::MAX as u32;
        let has_exited = |process_id, process_space| {
            Holder { id: unique_id(), renewals: 1, process_id, process_space }.has_exited()
        };
        assert!(has_exited(unused, process_space()));
        assert!(!has_exited(std::process::id(), process_space()));
        assert!(!has_exited(unused, Some("elsewhere".to_owned())) && !has_exited(unused, None));
    }
}
