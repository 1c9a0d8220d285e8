//! Real nodes on failing disks: full file systems, flipped bits, deleted files and read-only directories. Clients write
//! throughout. No acknowledged write may be lost, no wrong value may be read, and the cluster must recover without an
//! operator. Each cluster uses both I/O backends.
//!
//! The small file systems are image files, which are unmounted even if the test fails. Mounting requires root; without
//! it, those tests print `SKIP` and pass.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes and file systems")]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_runtime::IoBackend;
use krita_tests::process::{Cluster, StopOnDrop, Stopwatch, TestDirectory, wait_until};
use kritaclient::blocking::Client;
use kritaclient::{Error, Operation, WriteOptions};

/// The time limit for each step on a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The documented time for writes to resume once disk space is available.
const RESUME_MAX: Duration = Duration::from_secs(5);

/// The bound that the test enforces, which allows for a busy machine.
const RESUME_TOLERATED: Duration = Duration::from_secs(10);

/// The writer threads, each with its own keys.
const WRITERS: u64 = 4;

/// The number of keys per writer.
const KEYS: u64 = 200;

const VALUE_BYTES: usize = 4 << 10;

/// The disk reserve of nodes on a small file system.
const RESERVE_BYTES: u64 = 16 << 20;

/// The reserve when three nodes share a disk. Each of their logs may need its own segment to free space.
const SHARED_RESERVE_BYTES: u64 = 4 * RESERVE_BYTES;

const MIB: u64 = 1 << 20;

/// Runs an external program.
fn system(program: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(arguments).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{program} {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}

fn plain(path: &Path) -> &str {
    path.to_str().expect("paths of tests are plain")
}

fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// Whether this process can mount a file system. If not, prints the reason.
fn can_mount() -> bool {
    let directory = TestDirectory::new("mount");
    let tried = match is_root() {
        false => Err("that takes root".to_owned()),
        // Root in a container may lack the permission or a loop device.
        true => system("losetup", &["--find"])
            .and_then(|()| system("mount", &["-t", "tmpfs", "tmpfs", plain(directory.path())]))
            .and_then(|()| system("umount", &[plain(directory.path())])),
    };
    if let Err(error) = &tried {
        println!("SKIP: no file system can be mounted: {error}");
    }
    tried.is_ok()
}

/// A small ext4 file system in an image file. Unmounted and removed when dropped.
struct SmallDisk {
    mount: PathBuf,
    // The directory that holds the image. It is a field so that it is removed only after the unmount.
    _directory: TestDirectory,
}

impl SmallDisk {
    fn new(bytes: u64) -> Self {
        let directory = TestDirectory::new("disk");
        let (image, mount) = (directory.path().join("image"), directory.path().join("mount"));
        let file = File::create(&image).expect("an image can be made");
        file.set_len(bytes).expect("an image can be sparse");
        fs::create_dir(&mount).expect("a mount point can be made");
        let made = system("mkfs.ext4", &["-q", "-F", "-m", "0", plain(&image)]);
        let mounted = made.and_then(|()| system("mount", &["-o", "loop", plain(&image), plain(&mount)]));
        mounted.unwrap_or_else(|error| panic!("{error}"));
        Self { mount, _directory: directory }
    }

    fn path(&self) -> &Path {
        &self.mount
    }

    /// Fills the disk except for `leave_bytes`. Dropping the result frees the space.
    fn fill(&self, leave_bytes: u64) -> Ballast {
        let path = self.mount.join("ballast");
        let ballast = Ballast { path: path.clone() };
        let length = self.free_bytes().saturating_sub(leave_bytes);
        system("fallocate", &["-l", &length.to_string(), plain(&path)])
            .unwrap_or_else(|error| panic!("{error}"));
        ballast
    }

    fn free_bytes(&self) -> u64 {
        let output = Command::new("stat").args(["-f", "-c", "%a %S", plain(&self.mount)]).output();
        let text = String::from_utf8(output.expect("stat runs").stdout).expect("stat writes numbers");
        let numbers: Vec<u64> = text.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let [blocks, block_bytes] = numbers[..] else { panic!("stat printed {text:?}") };
        blocks * block_bytes
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A killed process may briefly keep the file system busy.
        let unmounted = wait_until("it is unmounted", Duration::from_secs(10), || {
            system("umount", &[plain(&self.mount)]).ok()
        });
        if unmounted.is_err() {
            // A lazy unmount completes when the last user is gone.
            let _ = system("umount", &["-l", plain(&self.mount)]);
        }
    }
}

/// A file that occupies disk space.
struct Ballast {
    path: PathBuf,
}

impl Drop for Ballast {
    fn drop(&mut self) {
        // If the file system is gone, so is the file.
        let _ = fs::remove_file(&self.path);
    }
}

/// A read-only bind mount over a directory, so that nothing in it can be created, changed or removed by path.
struct ReadOnly {
    path: PathBuf,
}

impl ReadOnly {
    fn new(path: &Path) -> Self {
        let path = path.to_owned();
        let mount = |arguments: &[&str]| {
            system("mount", arguments).unwrap_or_else(|error| panic!("{error}"));
        };
        // A new bind mount is writable until it is remounted, and the node could open a file in that window. So prepare
        // the mount elsewhere: a bind mount of a read-only mount is read-only from the start.
        let aside = TestDirectory::new("read-only");
        mount(&["--bind", plain(&path), plain(aside.path())]);
        let read_only = Self { path };
        mount(&["-o", "remount,bind,ro", plain(aside.path())]);
        mount(&["--bind", plain(aside.path()), plain(&read_only.path)]);
        let unmounted = system("umount", &[plain(aside.path())]);
        unmounted.unwrap_or_else(|error| panic!("{error}"));
        read_only
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        // Unmount lazily, because a process may have opened files through it.
        let _ = system("umount", &["-l", plain(&self.path)]);
    }
}

/// The SplitMix64 finalizer: a bijection that scrambles 64-bit numbers.
const fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The value of a key's `generation`th put: the generation, then pseudo-random bytes.
fn value(key: u64, generation: u64) -> Bytes {
    let mut bytes = generation.to_le_bytes().to_vec();
    let mut state = mix(key) ^ generation;
    while bytes.len() < VALUE_BYTES {
        state = state.wrapping_add(1);
        bytes.extend_from_slice(&mix(state).to_le_bytes());
    }
    bytes.into()
}

fn key(number: u64) -> String {
    format!("fault-{number:05}")
}

/// The write progress of a key that has a single writer.
#[derive(Clone, Copy, Default, Debug)]
struct Known {
    /// The last put that was acknowledged.
    acknowledged: u64,
    /// The last put that was begun, and may have been applied.
    attempted: u64,
}

/// The writers, and the outcomes of their writes.
struct Workload {
    clients: Vec<Client>,
    known: Vec<Mutex<Known>>,
    is_done: AtomicBool,
    written: AtomicU64,
    disk_full: AtomicU64,
    unavailable: AtomicU64,
    unknown: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn quick() -> WriteOptions {
    WriteOptions { timeout: Some(Duration::from_secs(3)), ..WriteOptions::default() }
}

impl Workload {
    fn new(cluster: &Cluster) -> Self {
        let client = |_| Client::connect(cluster.client_options()).unwrap_or_else(|error| panic!("{error}"));
        Self {
            clients: (0..WRITERS).map(client).collect(),
            known: (0..WRITERS * KEYS).map(|_| Mutex::default()).collect(),
            is_done: AtomicBool::new(false),
            written: AtomicU64::new(0),
            disk_full: AtomicU64::new(0),
            unavailable: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
        }
    }

    /// Puts the next generation of a key.
    fn put(&self, client: &Client, number: u64) -> Result<(), Error> {
        let known = &self.known[number as usize];
        let generation = {
            let mut known = known.lock().expect("no writer panics meanwhile");
            known.attempted += 1;
            known.attempted
        };
        let result = client.put_with(key(number), value(number, generation), quick());
        match &result {
            Ok(_) => {
                count(&self.written);
                known.lock().expect("no writer panics meanwhile").acknowledged = generation;
            }
            Err(error) if error.code() == ErrorCode::ResourceExhausted => count(&self.disk_full),
            Err(Error::Unavailable(_)) => count(&self.unavailable),
            Err(Error::UnknownOutcome(_)) => count(&self.unknown),
            Err(error) => panic!("no fault explains this error: {error}"),
        }
        result.map(drop)
    }

    /// Overwrites this writer's keys until `is_done` is set.
    fn work(&self, writer: u64) {
        let client = &self.clients[writer as usize];
        for round in 0.. {
            if self.is_done.load(Ordering::Relaxed) {
                return;
            }
            // Ignore the result, because `put` counts its own failures.
            let _ = self.put(client, writer * KEYS + round % KEYS);
        }
    }

    /// Runs `act` while the writers work.
    fn busy<T>(&self, act: impl FnOnce() -> T) -> T {
        self.is_done.store(false, Ordering::Relaxed);
        thread::scope(|scope| {
            // Stop the threads even if `act` panics.
            let _stop = StopOnDrop(&self.is_done);
            for writer in 0..WRITERS {
                scope.spawn(move || self.work(writer));
            }
            act()
        })
    }

    /// Waits until `more` further writes are acknowledged.
    fn await_writes(&self, more: u64, limit: Duration) -> Duration {
        let watch = Stopwatch::start();
        let enough = self.written.load(Ordering::Relaxed) + more;
        let waited = wait_until("writes are acknowledged", limit, || {
            (self.written.load(Ordering::Relaxed) >= enough).then_some(())
        });
        waited.unwrap_or_else(|error| panic!("{error}: {}", self.text()));
        watch.elapsed()
    }

    /// Asserts that a key holds its last acknowledged value, or a later one that was attempted.
    fn check(&self, client: &Client, number: u64) {
        let before = *self.known[number as usize].lock().expect("no writer panics meanwhile");
        let found = wait_until("a read is answered", WAIT_MAX, || match client.get(key(number)) {
            Ok(found) => Some(found),
            Err(Error::Unavailable(_)) => None,
            Err(error) => panic!("{}: {error}", key(number)),
        });
        let found = found.unwrap_or_else(|error| panic!("{}: {error}", key(number)));
        let after = *self.known[number as usize].lock().expect("no writer panics meanwhile");
        let Some(found) = found else {
            assert_eq!(before.acknowledged, 0, "{} is lost: {before:?}", key(number));
            return;
        };
        let generation = found.value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        assert!((before.acknowledged..=after.attempted).contains(&generation), "{generation} of {before:?}");
        assert!(found.value == value(number, generation), "{} has a wrong value", key(number));
    }

    fn check_all(&self) {
        (0..WRITERS * KEYS).for_each(|number| self.check(&self.clients[0], number));
    }

    fn text(&self) -> String {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        format!(
            "{} writes acknowledged, {} rejected by a full disk, {} unavailable, {} unknown",
            of(&self.written),
            of(&self.disk_full),
            of(&self.unavailable),
            of(&self.unknown)
        )
    }
}

/// Asserts that the nodes are healthy, the replicas are equal, and every key is correct.
fn assert_healed(cluster: &Cluster, workload: &Workload) {
    cluster.await_health(WAIT_MAX);
    cluster.await_equal_replicas(&workload.clients[0], WAIT_MAX);
    workload.check_all();
    println!("{}", workload.text());
}

#[test]
fn full_disk_rejects_puts_until_space_is_freed() {
    /// The size of the values that grow the data.
    const GROWTH_BYTES: usize = 256 << 10;
    /// How many of the large values are put concurrently, and how many are put before the disk is filled.
    const GROWTH_AT_ONCE: u64 = 32;
    const GROWTH_BEFORE: u64 = 4 * GROWTH_AT_ONCE;
    if !can_mount() {
        return;
    }
    let disk = SmallDisk::new(768 * MIB);
    let directory = TestDirectory::at(disk.path().join("cluster"));
    fs::create_dir(directory.path()).expect("the small disk is writable");
    let reserve = SHARED_RESERVE_BYTES.to_string();
    let mut cluster =
        Cluster::start_mixed(directory, IoBackend::Uring, &[("KRITA_DISK_RESERVE_BYTES", &reserve)]);
    let workload = Workload::new(&cluster);
    let client = Client::connect(cluster.client_options()).unwrap_or_else(|error| panic!("{error}"));
    workload.busy(|| {
        workload.await_writes(2 * WRITERS * KEYS, WAIT_MAX);
        for number in 0..100 {
            client.put(format!("spare-{number}"), "x").unwrap_or_else(|error| panic!("{error}"));
        }
        // Overwrites reuse the space of dead values, so only new keys need more space.
        let grown = AtomicU64::new(0);
        let grow = || {
            let first = grown.fetch_add(GROWTH_AT_ONCE, Ordering::Relaxed);
            let pair = |number| (Bytes::from(format!("grown-{number}")), Bytes::from(vec![7; GROWTH_BYTES]));
            let written = client.put_many((first..first + GROWTH_AT_ONCE).map(pair).collect());
            written
                .into_iter()
                .filter_map(Result::err)
                .find(|error| error.code() == ErrorCode::ResourceExhausted)
        };
        let (refused, ballast) = thread::scope(|scope| {
            let growing = scope.spawn(|| wait_until("values are refused", WAIT_MAX, grow));
            let has_grown = wait_until("the data grows", WAIT_MAX, || {
                (grown.load(Ordering::Relaxed) >= GROWTH_BEFORE).then_some(())
            });
            has_grown.unwrap_or_else(|error| panic!("{error}"));
            // Fill the disk while puts are in flight, leaving less space than they need. They must not block other
            // requests permanently.
            let ballast = disk.fill(SHARED_RESERVE_BYTES * 3 / 8);
            (growing.join().expect("nothing panics there"), ballast)
        });
        println!("{}", refused.unwrap_or_else(|error| panic!("{error}: {}", workload.text())));
        // Reads and deletes still work on all shards.
        (0..WRITERS * KEYS).step_by(7).for_each(|number| workload.check(&client, number));
        for number in 0..100 {
            let deleted = client.delete(format!("spare-{number}"));
            assert!(deleted.unwrap_or_else(|error| panic!("{error}")).existed);
        }
        assert!(cluster.numbers().all(|node| cluster.is_running(node)), "a full disk ends no node");
        drop(ballast);
        let resumed = workload.await_writes(WRITERS, WAIT_MAX);
        println!("writes resumed {resumed:.2?} after space was freed (wanted: {RESUME_MAX:?})");
        assert!(resumed <= RESUME_TOLERATED, "writes resumed only after {resumed:.2?}");
        workload.await_writes(WRITERS * KEYS / 4, WAIT_MAX);
    });
    assert_healed(&cluster, &workload);
}

#[test]
#[ignore = "long suite"]
fn deletes_free_space_on_a_full_disk() {
    /// The test fills the disk in batches of this many values.
    const BATCH: u64 = 64;
    const DELETES_AT_ONCE: usize = 256;
    if !can_mount() {
        return;
    }
    let disk = SmallDisk::new(400 * MIB);
    let directory = TestDirectory::at(disk.path().join("cluster"));
    fs::create_dir(directory.path()).expect("the small disk is writable");
    let reserve = SHARED_RESERVE_BYTES.to_string();
    let cluster =
        Cluster::start_mixed(directory, IoBackend::Uring, &[("KRITA_DISK_RESERVE_BYTES", &reserve)]);
    let client = Client::connect(cluster.client_options()).unwrap_or_else(|error| panic!("{error}"));
    let pair = |number: u64| (Bytes::from(key(number)), value(number, 1));
    let mut count = 0;
    let mut fill = || {
        let written = client.put_many((count..count + BATCH).map(pair).collect());
        match written.into_iter().find_map(Result::err) {
            None => {
                count += BATCH;
                None
            }
            Some(error) if error.code() == ErrorCode::ResourceExhausted => Some(error),
            Some(Error::Unavailable(_) | Error::UnknownOutcome(_)) => None,
            Some(error) => panic!("no full disk explains this error: {error}"),
        }
    };
    let full =
        wait_until("the disk is full", 2 * WAIT_MAX, &mut fill).unwrap_or_else(|error| panic!("{error}"));
    // Once every log has detected the full disk, transactions are rejected too: they cannot use the space reserved for
    // deletes.
    let both = || ["left", "right"].map(|key| Operation::put(key, vec![0; VALUE_BYTES])).into();
    let refused = wait_until("a transaction is refused as well", WAIT_MAX, || {
        // Compaction can free space after the first rejection, and overwriting two keys would not use it up.
        fill()?;
        let refused = client.commit(Vec::new(), both()).err()?;
        (refused.code() == ErrorCode::ResourceExhausted).then_some(())
    });
    refused.unwrap_or_else(|error| panic!("{error}"));
    println!("{count} values of {VALUE_BYTES} bytes: {full}");
    // Delete two thirds of the keys, and those of the rejected batch.
    let kept = |number: u64| number.is_multiple_of(3) && number < count;
    let mut to_delete: Vec<u64> = (0..count + BATCH).filter(|number| !kept(*number)).collect();
    let deleted = wait_until("the deletes are taken", 2 * WAIT_MAX, || {
        let some = to_delete.split_off(to_delete.len().saturating_sub(DELETES_AT_ONCE));
        let results = client.batch(some.iter().map(|number| Operation::delete(key(*number))).collect());
        to_delete.extend(
            some.iter().zip(results).filter(|(_, result)| result.is_err()).map(|(number, _)| *number),
        );
        to_delete.is_empty().then_some(())
    });
    deleted.unwrap_or_else(|error| panic!("{error}: {} are left", to_delete.len()));
    let watch = Stopwatch::start();
    let resumed = wait_until("compaction has freed space", WAIT_MAX, || client.put("probe", "x").ok());
    resumed.unwrap_or_else(|error| panic!("{error}, with {} bytes free", disk.free_bytes()));
    println!("writes resumed {:.2?} after the last delete", watch.elapsed());
    for first in (0..count + BATCH).step_by(BATCH as usize) {
        let numbers = first..first + BATCH;
        let found = client.get_many(numbers.clone().map(|number| key(number).into()).collect());
        for (number, found) in numbers.zip(found) {
            let found = found.unwrap_or_else(|error| panic!("{}: {error}", key(number)));
            let expected = kept(number).then(|| value(number, 1));
            assert!(found.map(|entry| entry.value) == expected, "{} is not as it was left", key(number));
        }
    }
    cluster.await_health(WAIT_MAX);
    cluster.await_equal_replicas(&client, WAIT_MAX);
}

#[test]
#[ignore = "long suite"]
fn one_full_disk_of_three_does_not_stop_writes() {
    [IoBackend::Uring, IoBackend::Poll].into_iter().for_each(fill_one_disk);
}

fn fill_one_disk(odd: IoBackend) {
    if !can_mount() {
        return;
    }
    let disk = SmallDisk::new(400 * MIB);
    let reserve = RESERVE_BYTES.to_string();
    let directory = TestDirectory::new("cluster");
    let mut cluster = Cluster::start_mixed(directory, odd, &[("KRITA_DISK_RESERVE_BYTES", &reserve)]);
    cluster.stop(1, WAIT_MAX);
    let moved = disk.path().join("data");
    let copied = system("cp", &["-a", plain(cluster.data_directory(1)), plain(&moved)]);
    copied.unwrap_or_else(|error| panic!("{error}"));
    cluster.set_data_directory(1, moved);
    cluster.start_node(1);
    cluster.await_health(WAIT_MAX);
    let workload = Workload::new(&cluster);
    workload.busy(|| {
        workload.await_writes(WRITERS * KEYS, WAIT_MAX);
        let ballast = disk.fill(RESERVE_BYTES / 2);
        // The node hands over its leaderships, and then writes succeed again.
        let resumed = workload.await_writes(4 * WRITERS * KEYS, WAIT_MAX);
        println!("{} writes within {resumed:.2?} of the disk being full", 4 * WRITERS * KEYS);
        // On a busy machine, the node may briefly become a leader again.
        let is_undisturbed = (0..5).any(|_| {
            let before = workload.disk_full.load(Ordering::Relaxed);
            workload.await_writes(2 * WRITERS * KEYS, WAIT_MAX);
            workload.disk_full.load(Ordering::Relaxed) == before
        });
        assert!(is_undisturbed, "two disks of three have free space");
        assert!(cluster.is_running(1), "a full disk ends no node");
        drop(ballast);
        workload.await_writes(WRITERS * KEYS, WAIT_MAX);
    });
    assert_healed(&cluster, &workload);
}

/// Returns a node's data files whose names start with `prefix`, largest first.
fn files_of(cluster: &Cluster, node: u16, prefix: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for log in fs::read_dir(cluster.data_directory(node)).expect("a node has a data directory").flatten() {
        for file in fs::read_dir(log.path()).into_iter().flatten().flatten() {
            let length = file.metadata().map_or(0, |metadata| metadata.len());
            if file.file_name().to_string_lossy().starts_with(prefix) {
                files.push((std::cmp::Reverse(length), file.path()));
            }
        }
    }
    files.sort();
    files.into_iter().map(|(_, path)| path).collect()
}

/// Flips a bit in up to `flips` nonzero blocks of a file. Returns the number of nonzero blocks.
fn flip_bits(path: &Path, flips: u64) -> std::io::Result<u64> {
    const BLOCK: usize = 4096;
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let mut block = [0; BLOCK];
    let mut used = Vec::new();
    for start in (0..length.saturating_sub(BLOCK as u64 - 1)).step_by(BLOCK) {
        file.read_exact_at(&mut block, start)?;
        if block.iter().any(|byte| *byte != 0) {
            used.push(start);
        }
    }
    for flip in 0..flips.min(used.len() as u64) {
        let start = used[(mix(flip ^ length) % used.len() as u64) as usize];
        file.read_exact_at(&mut block, start)?;
        let at = block.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
        file.write_all_at(&[block[at] ^ 4], start + at as u64)?;
    }
    file.sync_all()?;
    Ok(used.len() as u64)
}

/// Starts a cluster, and writes enough that it has both segments and runs.
fn busy_cluster(odd: IoBackend) -> (Cluster, Workload) {
    let settings = [
        // Disable the value cache, so that no value is served from memory for long.
        ("KRITA_VALUE_CACHE_BYTES", "0"),
        ("KRITA_CHECKPOINT_AFTER_BYTES", "4MiB"),
    ];
    let cluster = Cluster::start_mixed(TestDirectory::new("cluster"), odd, &settings);
    let workload = Workload::new(&cluster);
    workload.busy(|| workload.await_writes(10 * WRITERS * KEYS, 2 * WAIT_MAX));
    (cluster, workload)
}

#[test]
#[ignore = "long suite"]
fn flipped_bits_are_never_served_and_are_repaired() {
    [IoBackend::Uring, IoBackend::Poll].into_iter().for_each(flip_bits_of_one_node);
}

fn flip_bits_of_one_node(odd: IoBackend) {
    let (mut cluster, workload) = busy_cluster(odd);
    for prefix in ["segment-", "run-"] {
        let mut corrupted = 0;
        for path in files_of(&cluster, 2, prefix).iter().take(4) {
            match flip_bits(path, 3) {
                Ok(used) => {
                    println!("flipped 3 bits among {used} used blocks of {}", path.display());
                    corrupted += usize::from(used > 0);
                }
                // The node may just have removed the file.
                Err(error) => println!("{}: {error}", path.display()),
            }
        }
        assert!(corrupted > 0, "there is a {prefix} file to damage");
        workload.check_all();
        workload.busy(|| workload.await_writes(WRITERS * KEYS, WAIT_MAX));
        workload.check_all();
    }
    // The node may have exited on detecting the corruption. Either way, it must recover after a restart.
    cluster.kill_or_find_ended(2);
    cluster.start_node(2);
    assert_healed(&cluster, &workload);
}

#[test]
#[ignore = "long suite"]
fn deleted_data_files_lose_no_writes() {
    let (mut cluster, workload) = busy_cluster(IoBackend::Uring);
    for prefix in ["run-", "segment-"] {
        // The node itself may just have removed the first files in the list.
        let mut files = files_of(&cluster, 3, prefix).into_iter();
        let path = files.find(|path| fs::remove_file(path).is_ok());
        println!("removed {}", path.expect("there is a file to remove").display());
        workload.busy(|| workload.await_writes(WRITERS * KEYS, WAIT_MAX));
        workload.check_all();
        // The node may or may not have noticed and exited. It now restarts without the file.
        cluster.kill_or_find_ended(3);
        cluster.start_node(3);
        assert_healed(&cluster, &workload);
    }
}

#[test]
#[ignore = "long suite"]
fn read_only_directory_stops_at_most_one_node() {
    [IoBackend::Uring, IoBackend::Poll].into_iter().for_each(make_one_directory_read_only);
}

fn make_one_directory_read_only(odd: IoBackend) {
    if !can_mount() {
        return;
    }
    let (mut cluster, workload) = busy_cluster(odd);
    let directory = cluster.data_directory(1).join("log-000");
    let read_only = ReadOnly::new(&directory);
    workload.busy(|| workload.await_writes(10 * WRITERS * KEYS, 2 * WAIT_MAX));
    workload.check_all();
    let ended = cluster.kill_or_find_ended(1);
    assert_ne!(ended, Some(Some(0)), "a node that fails must exit with an error");
    // The node refuses to start, without corrupting its data.
    cluster.start_node(1);
    let refused = wait_until("the node refuses to start", WAIT_MAX, || cluster.ended(1));
    assert!(matches!(refused, Ok(Some(code)) if code != 0), "{refused:?}");
    drop(read_only);
    cluster.start_node(1);
    assert_healed(&cluster, &workload);
}

#[test]
fn test_disk_can_be_filled_made_read_only_and_removed() {
    if !can_mount() {
        return;
    }
    let disk = SmallDisk::new(32 * MIB);
    let path = disk.path().to_owned();
    let ballast = disk.fill(MIB);
    assert!(disk.free_bytes() <= MIB);
    drop(ballast);
    assert!(disk.free_bytes() > 8 * MIB);
    let read_only = ReadOnly::new(disk.path());
    assert!(File::create(path.join("new")).and_then(|mut file| file.write_all(b"x")).is_err());
    drop(read_only);
    assert!(File::create(path.join("new")).is_ok());
    drop(disk);
    assert!(!path.exists());
}
