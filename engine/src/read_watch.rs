//! Finds the shards of one log whose reads of runs, values or entries hang or keep failing.
//!
//! The node calls [`Store::watch_reads`] about twice a second. Time is counted in those *rounds*, so a read needs no
//! clock or timer, and a pause of the whole process makes no read late.
//!
//! - A read *hangs* once it has been in flight for [`STALL_ROUNDS`]. The time for which the disk has served older
//!   reads does not count, because a long queue is overload and not a fault.
//! - A little later, its caller gets an error, and frees its memory and its place in the admission windows. The read
//!   itself stays in flight. A shard starts no further read while it has many of those.
//! - A read that has hung or failed is repeated in every round until it succeeds promptly. The fault thus outlasts the
//!   requests that found it, which end when the replica stops leading.
//!
//! The errors of a bad sector do not count here. They are reported as corruption, and that repair repeats the read.
//! A disk may retry such a sector for longer than the timeout, so a late error is kept for the caller's next attempt.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_runtime::{DirectFile, File, Runtime, TaskClass};

use crate::error::{IoFailure, ReadError, is_unreadable};
use crate::store::Store;
use crate::types::ShardId;

/// A fault is reported once it has lasted for this many rounds.
const STALL_ROUNDS: usize = 6;

/// The caller of a read waits for this many rounds.
const TIMEOUT_ROUNDS: usize = 10;

/// A working disk completes at least this many reads in a round.
const READS_PER_ROUND_MIN: usize = 8;

/// A shard starts no read while this many of its reads are in flight after their timeout.
const ABANDONED_MAX: usize = 16;

/// The late error of a bad sector is kept for this many rounds.
const BAD_SECTOR_ROUNDS: usize = 120;

/// A repeated read that takes longer does not end its fault, unless it has waited behind others.
const PROMPT: Duration = Duration::from_secs(1);

/// The result of one round.
#[derive(Default)]
pub struct ReadHealth {
    /// The shards with a lasting fault, each with a description for operators.
    pub faults: BTreeMap<ShardId, String>,
    /// Whether a read has succeeded since the previous round.
    pub has_progress: bool,
}

/// The bytes that a read requests.
#[derive(Clone)]
pub(crate) struct ReadPlace {
    pub(crate) shard: ShardId,
    pub(crate) path: PathBuf,
    pub(crate) position: u64,
    pub(crate) length: usize,
}

/// The reads of one log.
#[derive(Default)]
pub(crate) struct ReadWatch {
    /// By their numbers, so the oldest is first.
    in_flight: RefCell<BTreeMap<u64, InFlight>>,
    next_number: Cell<u64>,
    /// The first unresolved fault of each shard.
    faults: RefCell<BTreeMap<ShardId, Fault>>,
    /// The reads that have met a bad sector after their timeout, each with its error and its age in rounds.
    bad_sectors: RefCell<Vec<(ReadPlace, ReadError, usize)>>,
    has_progress: Cell<bool>,
}

struct InFlight {
    file: Weak<dyn DirectFile>,
    place: ReadPlace,
    rounds: usize,
    /// How many reads were in flight when this one began.
    ahead: usize,
    /// `None` after the timeout.
    caller: Option<oneshot::Sender<Result<Bytes, ReadError>>>,
}

struct Fault {
    /// The read is repeated on the same descriptor, because an error such as `ESTALE` belongs to that.
    file: Weak<dyn DirectFile>,
    place: ReadPlace,
    /// `None` if the read has hung.
    error: Option<ReadError>,
    rounds: usize,
    /// How many of the shard's reads were in flight after their timeout, in the last round.
    abandoned: usize,
    is_repeating: bool,
}

impl Store {
    /// Ends a round of watching the log's reads. Without these calls, no read times out.
    pub fn watch_reads(&self) -> ReadHealth {
        self.inner.run_caches.reads.end_round(&self.inner.runtime)
    }

    /// Starts one read of a shard's runs, so that a fault of the disk is found before a request needs them.
    pub fn test_read(&self, shard: ShardId) {
        let Some(file) = self.with(shard, |state| state.run_files().next().cloned()).flatten() else {
            return;
        };
        let inner = self.inner.clone();
        self.inner.runtime.spawn(TaskClass::Foreground, "test read", async move {
            if let Err(error) = file.read_head().await {
                inner.report_index(shard, &error);
            }
        });
    }
}

impl ReadPlace {
    fn failed(&self, error: &io::Error) -> ReadError {
        ReadError::Io {
            file: self.path.clone(),
            cause: IoFailure::of_read(error, self.position, self.length),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        let end = |it: &Self| it.position + it.length as u64;
        self.path == other.path && self.position <= other.position && end(other) <= end(self)
    }

    fn timed_out(&self) -> ReadError {
        self.failed(&io::Error::new(io::ErrorKind::TimedOut, "the disk does not complete reads"))
    }
}

impl Fault {
    fn new(file: Weak<dyn DirectFile>, place: ReadPlace, error: Option<ReadError>) -> Self {
        Self { file, place, error, rounds: 0, abandoned: 0, is_repeating: false }
    }
}

impl ReadWatch {
    /// Reads up to `place.length` bytes in a task of its own, so the future may be dropped.
    pub(crate) async fn read(
        self: &Rc<Self>,
        runtime: &Runtime,
        class: TaskClass,
        file: &File,
        place: ReadPlace,
    ) -> Result<Bytes, ReadError> {
        // A read of only a part of those bytes may succeed, so it goes to the disk.
        if let Some((_, error, _)) = self.bad_sectors.borrow().iter().find(|(bad, ..)| place.covers(bad)) {
            return Err(error.clone());
        }
        if self.faults.borrow().get(&place.shard).is_some_and(|fault| fault.abandoned >= ABANDONED_MAX) {
            return Err(place.timed_out());
        }
        let (caller, result) = oneshot::channel();
        let read = file.read_at(place.position, place.length);
        let number = self.next_number.replace(self.next_number.get() + 1);
        let ahead = self.in_flight.borrow().len();
        self.in_flight.borrow_mut().insert(
            number,
            InFlight { file: Rc::downgrade(file), place, rounds: 0, ahead, caller: Some(caller) },
        );
        let watch = self.clone();
        runtime.spawn(class, "disk read", async move { watch.complete(number, read.await) });
        result.await.unwrap_or(Err(ReadError::Closed))
    }

    fn complete(&self, number: u64, result: io::Result<Bytes>) {
        let InFlight { file, place, caller, .. } =
            self.in_flight.borrow_mut().remove(&number).expect("a read completes once");
        let result = result.inspect(|_| self.has_progress.set(true)).map_err(|error| {
            let failed = place.failed(&error);
            if !is_unreadable(&error) {
                let mut faults = self.faults.borrow_mut();
                faults.entry(place.shard).or_insert_with(|| Fault::new(file, place, Some(failed.clone())));
            } else if caller.is_none() {
                self.bad_sectors.borrow_mut().push((place, failed.clone(), 0));
            }
            failed
        });
        // The caller may have been cancelled.
        drop(caller.map(|caller| caller.send(result)));
    }

    fn end_round(self: &Rc<Self>, runtime: &Runtime) -> ReadHealth {
        let hung = self.age_reads();
        self.bad_sectors.borrow_mut().retain_mut(|(.., rounds)| {
            *rounds += 1;
            *rounds < BAD_SECTOR_ROUNDS
        });
        let mut health = ReadHealth { has_progress: self.has_progress.take(), ..ReadHealth::default() };
        let mut due = Vec::new();
        for (shard, fault) in self.faults.borrow_mut().iter_mut() {
            fault.rounds += 1;
            fault.abandoned = hung.get(shard).copied().unwrap_or(0);
            if hung.contains_key(shard) {
                fault.rounds = fault.rounds.max(STALL_ROUNDS);
            } else if !std::mem::replace(&mut fault.is_repeating, true) {
                due.push((fault.file.upgrade(), fault.place.clone()));
            }
            if fault.rounds >= STALL_ROUNDS {
                let hangs = || format!("a read of {} hangs", fault.place.path.display());
                health.faults.insert(*shard, fault.error.as_ref().map_or_else(hangs, ToString::to_string));
            }
        }
        for (file, place) in due {
            runtime.spawn(
                TaskClass::Foreground,
                "repeated read",
                self.clone().repeat(runtime.clone(), file, place),
            );
        }
        health
    }

    /// Returns the shards that have a hung read, each with the number of its reads that are past their timeout.
    fn age_reads(&self) -> BTreeMap<ShardId, usize> {
        let mut hung = BTreeMap::new();
        for (still_ahead, read) in self.in_flight.borrow_mut().values_mut().enumerate() {
            read.rounds += 1;
            let rounds = read.rounds.saturating_sub((read.ahead - still_ahead) / READS_PER_ROUND_MIN);
            if rounds >= TIMEOUT_ROUNDS
                && let Some(caller) = read.caller.take()
            {
                drop(caller.send(Err(read.place.timed_out())));
            }
            if rounds >= STALL_ROUNDS {
                *hung.entry(read.place.shard).or_default() += usize::from(read.caller.is_none());
                let mut faults = self.faults.borrow_mut();
                faults
                    .entry(read.place.shard)
                    .or_insert_with(|| Fault::new(read.file.clone(), read.place.clone(), None));
            }
        }
        hung
    }

    /// `file` is `None` if it has been closed, which ends its fault.
    async fn repeat(self: Rc<Self>, runtime: Runtime, file: Option<File>, place: ReadPlace) {
        let queue_seconds = self.in_flight.borrow().len() / (2 * READS_PER_ROUND_MIN);
        let due = runtime.now() + PROMPT + Duration::from_secs(queue_seconds as u64);
        let result = match file {
            Some(file) => file.read_at(place.position, place.length).await.map(drop),
            None => Ok(()),
        };
        let mut faults = self.faults.borrow_mut();
        if result.map_or_else(|error| is_unreadable(&error), |()| runtime.now() < due) {
            faults.remove(&place.shard);
        } else if let Some(fault) = faults.get_mut(&place.shard) {
            fault.is_repeating = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{DiskControl, FileFault, Simulation, SimulationOptions};
    use krita_runtime::{OpenOptions, join_all};

    use super::*;

    const SHARD: ShardId = ShardId(1);
    const ROUND: Duration = Duration::from_millis(500);

    struct World {
        runtime: Runtime,
        disk: DiskControl,
        file: File,
        watch: Rc<ReadWatch>,
    }

    fn run(test: impl AsyncFnOnce(World) + 'static) {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node1");
        let disk = simulation.disk(host);
        simulation.block_on(host, |runtime| async move {
            let options = OpenOptions { create: true, ..OpenOptions::default() };
            let file = runtime.open("/run".as_ref(), options).await.unwrap();
            test(World { runtime, disk, file, watch: Rc::default() }).await;
        });
    }

    impl World {
        async fn read(&self) -> Result<Bytes, ReadError> {
            let place = ReadPlace { shard: SHARD, path: "/run".into(), position: 0, length: 1 };
            self.watch.read(&self.runtime, TaskClass::Foreground, &self.file, place).await
        }

        /// Returns the fault that the last of these rounds reports.
        async fn fault_after(&self, rounds: usize) -> Option<String> {
            let mut fault = None;
            for _ in 0..rounds {
                self.runtime.sleep(ROUND).await;
                fault = self.watch.end_round(&self.runtime).faults.remove(&SHARD);
            }
            fault
        }
    }

    #[test]
    fn failed_read_is_a_fault_until_it_succeeds_without_any_request() {
        run(async |world| {
            world.disk.set_file_fault("/", Some(FileFault::ReadsFail(116)));
            assert!(world.read().await.is_err());
            assert_eq!(world.fault_after(STALL_ROUNDS - 1).await, None);
            assert!(world.fault_after(100).await.unwrap().contains("(os error 116)"));
            world.disk.set_file_fault("/", None);
            assert_eq!(world.fault_after(2).await, None);
        });
    }

    #[test]
    fn hung_reads_time_out_and_their_number_is_bounded() {
        run(async |world| {
            world.disk.set_file_fault("/", Some(FileFault::ReadsHang));
            let reads = join_all((0..ABANDONED_MAX).map(|_| world.read()));
            let (results, fault) = futures_util::future::join(reads, world.fault_after(TIMEOUT_ROUNDS)).await;
            assert!(results.iter().all(Result::is_err));
            assert_eq!(fault.as_deref(), Some("a read of /run hangs"));
            assert!(world.read().await.is_err());
            assert_eq!(world.watch.in_flight.borrow().len(), ABANDONED_MAX);
            world.disk.set_file_fault("/", None);
            assert_eq!(world.fault_after(2).await, None);
            assert!(world.read().await.is_ok());
        });
    }

    #[test]
    fn bad_sector_that_fails_after_the_timeout_is_reported_to_the_next_read() {
        run(async |world| {
            world.disk.set_file_fault("/", Some(FileFault::ReadsFail(5)));
            world.disk.slow(ROUND * 20);
            let (first, fault) = futures_util::future::join(world.read(), world.fault_after(45)).await;
            assert!(first.unwrap_err().into_corruption().is_err() && fault.is_none());
            assert!(world.read().await.unwrap_err().into_corruption().is_ok());
        });
    }

    #[test]
    fn fault_ends_when_its_file_is_closed() {
        run(async |mut world| {
            world.disk.set_file_fault("/run", Some(FileFault::ReadsFail(116)));
            assert!(world.read().await.is_err() && world.fault_after(STALL_ROUNDS).await.is_some());
            let options = OpenOptions { create: true, ..OpenOptions::default() };
            world.file = world.runtime.open("/other".as_ref(), options).await.unwrap();
            assert_eq!(world.fault_after(3).await, None);
        });
    }

    #[test]
    fn disk_that_stays_very_slow_does_not_recover_between_its_reads() {
        run(async |world| {
            world.disk.slow(ROUND * 7);
            let (read, fault) = futures_util::future::join(world.read(), world.fault_after(60)).await;
            assert!(read.is_ok() && fault.is_some());
        });
    }

    #[test]
    fn long_queue_that_advances_is_no_fault() {
        run(async |World { file, .. }| long_queue_advances(&file));
    }

    fn long_queue_advances(file: &File) {
        let watch = ReadWatch::default();
        for ahead in 0..50 * READS_PER_ROUND_MIN {
            let place = ReadPlace { shard: SHARD, path: "/run".into(), position: 0, length: 1 };
            watch.in_flight.borrow_mut().insert(
                ahead as u64,
                InFlight { file: Rc::downgrade(file), place, rounds: 0, ahead, caller: None },
            );
        }
        for number in 0..40 * READS_PER_ROUND_MIN {
            assert!(!number.is_multiple_of(READS_PER_ROUND_MIN) || watch.age_reads().is_empty());
            watch.complete(number as u64, Ok(Bytes::new()));
        }
        let hung = (0..STALL_ROUNDS).map(|_| watch.age_reads()).last();
        assert!(hung.is_some_and(|hung| hung.contains_key(&SHARD)), "the queue has stopped");
    }
}
