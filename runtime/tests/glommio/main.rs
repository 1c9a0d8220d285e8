//! Tests of the production runtime: files, sockets, cores and resource limits. Most run on both I/O backends.
#![cfg(feature = "glommio")]
#![allow(missing_docs)]

mod event_loop;
mod hung_core;
mod limits;

use std::cell::{Cell, RefCell};
use std::fs;
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::io::{AsyncReadExt, AsyncWriteExt};
use krita_runtime::glommio::{NodeOptions, Signal, block_on, signals, start};
use krita_runtime::{
    BLOCK_SIZE, Buffer, CoreId, File, Handoff, IoBackend, Mesh, OpenOptions, Runtime, TaskClass, timeout,
};

/// A new directory in the target directory, which is on a real disk. It is removed afterwards.
struct Directory(PathBuf);

impl Directory {
    fn new(name: &str, backend: IoBackend) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
            "{name}-{}-{}",
            backend.name(),
            std::process::id()
        ));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Defines the tests `uring::NAME` and `poll::NAME` for each function that takes a backend.
macro_rules! on_both_backends {
    ($($test:ident,)*) => {
        mod uring {
            $(#[test] fn $test() { super::$test(krita_runtime::IoBackend::Uring) })*
        }
        mod poll {
            $(#[test] fn $test() { super::$test(krita_runtime::IoBackend::Poll) })*
        }
    };
}
use on_both_backends;

fn options(backend: IoBackend) -> NodeOptions {
    NodeOptions { ring_depth: 256, io_backend: Some(backend), ..NodeOptions::default() }
}

fn two_cores(backend: IoBackend) -> NodeOptions {
    NodeOptions { cores: 2, ..options(backend) }
}

fn reading_the_core_statistics_does_not_reset_them(backend: IoBackend) {
    run(backend, async |runtime| {
        runtime.pause().await;
        runtime.sleep(Duration::from_millis(1)).await;
        runtime.count_entry(3);
        let (first, second) = (runtime.core_statistics(), runtime.core_statistics());
        assert!(first.task_polls > 0 && first.rounds > 0);
        assert_eq!((second.entries, second.keys, second.sends), (1, 3, 0));
        assert_eq!((second.task_polls, second.busy), (first.task_polls, first.busy));
    });
}

fn file_error_keeps_its_error_number(backend: IoBackend) {
    let directory = Directory::new("error-number", backend);
    run(backend, async |runtime| {
        let opened = runtime.open(&directory.0.join("missing"), OpenOptions::default()).await;
        let error = opened.err().expect("the file does not exist");
        let source = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<io::Error>());
        assert_eq!(source.and_then(io::Error::raw_os_error), Some(libc::ENOENT), "{error:?}");
    });
}

/// Runs a test on one core, and fails it if it hangs.
fn run<Fut: Future<Output = ()>>(backend: IoBackend, test: impl FnOnce(Runtime) -> Fut) {
    block_on(options(backend), |runtime| async move {
        let limit = runtime.clone();
        timeout(&limit, Duration::from_secs(60), test(runtime)).await.expect("the test does not hang");
    })
    .unwrap();
}

const DURABLE: OpenOptions = OpenOptions { write: true, create: true, durable_writes: true };

fn filled(file: &File, length: usize, seed: u8) -> Buffer {
    let mut buffer = file.buffer(length);
    for (index, byte) in buffer.iter_mut().enumerate() {
        *byte = pattern(seed, index);
    }
    buffer
}

fn pattern(seed: u8, index: usize) -> u8 {
    seed.wrapping_add((index % 251) as u8)
}

fn unaligned_reads_return_written_data(backend: IoBackend) {
    let directory = Directory::new("round-trip", backend);
    run(backend, |runtime| async move {
        let path = directory.0.join("data");
        let file = runtime.open(&path, DURABLE).await.unwrap();
        file.write_at(filled(&file, 4 * BLOCK_SIZE, 7), 0).await.unwrap();
        file.write_at(filled(&file, BLOCK_SIZE, 9), 4 * BLOCK_SIZE as u64).await.unwrap();
        file.sync_data().await.unwrap();
        assert_eq!(file.length().await.unwrap(), 5 * BLOCK_SIZE as u64);

        let reader = runtime.open(&path, OpenOptions::default()).await.unwrap();
        for (position, length) in [(0, 1), (1, 10), (4095, 2), (4096, 4096), (100, 12_000), (0, 16_384)] {
            let bytes = reader.read_at(position, length).await.unwrap();
            let expected: Vec<u8> = (0..length).map(|index| pattern(7, position as usize + index)).collect();
            assert_eq!(bytes, expected, "{length} bytes at {position}");
        }
        let tail = reader.read_at(5 * BLOCK_SIZE as u64 - 3, 100).await.unwrap();
        assert_eq!(tail, [pattern(9, 4093), pattern(9, 4094), pattern(9, 4095)].as_slice());
        assert!(reader.read_at(5 * BLOCK_SIZE as u64, 1).await.unwrap().is_empty());
        assert!(reader.read_at(1 << 40, 4096).await.unwrap().is_empty());
        assert!(reader.read_at(10, 0).await.unwrap().is_empty());
    });
}

fn a_file_whose_length_is_not_aligned_can_be_read(backend: IoBackend) {
    let directory = Directory::new("unaligned", backend);
    let path = directory.0.join("data");
    let content: Vec<u8> = (0..10_001).map(|index| pattern(3, index)).collect();
    fs::write(&path, &content).unwrap();
    run(backend, |runtime| async move {
        let file = runtime.open(&path, OpenOptions::default()).await.unwrap();
        assert_eq!(file.length().await.unwrap(), 10_001);
        assert_eq!(file.read_at(0, 20_000).await.unwrap(), content);
        assert_eq!(file.read_at(9_000, 1_001).await.unwrap(), content[9_000..]);
        assert_eq!(file.read_at(9_000, 500).await.unwrap(), content[9_000..9_500]);
        assert_eq!(file.read_at(10_000, 5).await.unwrap(), content[10_000..]);
        assert!(file.read_at(10_001, 5).await.unwrap().is_empty());
    });
}

fn durable_writes_use_o_dsync_and_o_direct(backend: IoBackend) {
    let directory = Directory::new("flags", backend);
    run(backend, |runtime| async move {
        let path = directory.0.join("data");
        let _file = runtime.open(&path, DURABLE).await.unwrap();
        let flags = fs::read_dir("/proc/self/fd")
            .unwrap()
            .filter_map(Result::ok)
            .find(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == path))
            .map(|entry| fs::read_to_string(Path::new("/proc/self/fdinfo").join(entry.file_name())).unwrap())
            .expect("the file is open");
        let flags = flags.lines().find_map(|line| line.strip_prefix("flags:")).unwrap().trim().to_owned();
        let flags = i32::from_str_radix(&flags, 8).unwrap();
        assert_eq!(flags & libc::O_SYNC, libc::O_DSYNC, "{flags:o}");
        assert_eq!(flags & libc::O_DIRECT, libc::O_DIRECT, "{flags:o}");
    });
}

fn dropped_write_still_completes(backend: IoBackend) {
    let directory = Directory::new("abandoned", backend);
    run(backend, |runtime| async move {
        let path = directory.0.join("data");
        let file = runtime.open(&path, DURABLE).await.unwrap();
        for position in 0..32 {
            let buffer = filled(&file, BLOCK_SIZE, position as u8);
            let mut write = Box::pin(file.write_at(buffer, position * BLOCK_SIZE as u64));
            // Poll the write once to start it, then drop it.
            let poll = std::future::poll_fn(|context| std::task::Poll::Ready(write.as_mut().poll(context)));
            assert!(poll.await.is_pending());
        }
        drop(file);
        let reader = runtime.open(&path, OpenOptions::default()).await.unwrap();
        while reader.length().await.unwrap() < 32 * BLOCK_SIZE as u64 {
            runtime.sleep(Duration::from_millis(1)).await;
        }
        // The file length may briefly cover an earlier block whose write has not completed.
        for position in 0..32_u64 {
            let expected: Vec<u8> = (0..BLOCK_SIZE).map(|index| pattern(position as u8, index)).collect();
            while reader.read_at(position * BLOCK_SIZE as u64, BLOCK_SIZE).await.unwrap() != expected {
                runtime.sleep(Duration::from_millis(1)).await;
            }
        }
    });
}

fn files_in_a_directory_can_be_created_listed_renamed_and_removed(backend: IoBackend) {
    let directory = Directory::new("directories", backend);
    run(backend, |runtime| async move {
        let deep = directory.0.join("a/b/c");
        runtime.create_directory(&deep).await.unwrap();
        runtime.create_directory(&deep).await.unwrap();
        for name in ["two", "one", "three"] {
            runtime.open(&deep.join(name), DURABLE).await.unwrap();
        }
        runtime.sync_directory(&deep).await.unwrap();
        runtime.rename(&deep.join("two"), &deep.join("one")).await.unwrap();
        let names = runtime.list_directory(&deep).await.unwrap();
        assert_eq!(names, ["one", "three"].map(PathBuf::from));
        runtime.remove_file(&deep.join("one")).await.unwrap();
        let kind = runtime.remove_file(&deep.join("one")).await.unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::NotFound);
        let missing = deep.join("missing");
        let kind = runtime.open(&missing, OpenOptions::default()).await.err().unwrap().kind();
        assert_eq!(kind, io::ErrorKind::NotFound);
        assert_eq!(runtime.list_directory(&missing).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(runtime.available_bytes(&deep).await.unwrap() > 0);
    });
}

fn small_file_replacement_round_trips(backend: IoBackend) {
    let directory = Directory::new("small", backend);
    run(backend, |runtime| async move {
        let path = directory.0.join("identity");
        let kind = runtime.read_small_file(&path, 10).await.unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::NotFound);
        runtime.replace_small_file(&path, b"first").await.unwrap();
        runtime.replace_small_file(&path, b"second one").await.unwrap();
        assert_eq!(runtime.read_small_file(&path, 10).await.unwrap(), b"second one");
        let kind = runtime.read_small_file(&path, 9).await.unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::InvalidData);
        assert_eq!(runtime.list_directory(&directory.0).await.unwrap(), [PathBuf::from("identity")]);
    });
}

fn directory_lock_is_exclusive(backend: IoBackend) {
    let directory = Directory::new("lock", backend);
    run(backend, |runtime| async move {
        runtime.lock_directory(&directory.0).await.unwrap();
        let kind = runtime.lock_directory(&directory.0).await.unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::WouldBlock);
        // Another process cannot take the lock either.
        let status = Command::new("flock").arg("-n").arg(directory.0.join("lock")).arg("true").status();
        if let Ok(status) = status {
            assert!(!status.success());
        }
    });
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn listening_port_cannot_be_bound_by_another_socket(backend: IoBackend) {
    let taken = TcpListener::bind(local(0)).unwrap();
    run(backend, |runtime| async move {
        let kind = runtime.listen(taken.local_addr().unwrap()).await.err().unwrap().kind();
        assert_eq!(kind, io::ErrorKind::AddrInUse);
        let ours = runtime.listen(local(0)).await.unwrap();
        let other = runtime.listen(local(0)).await.unwrap();
        assert_ne!(ours.local_address(), other.local_address());
        // Binding the port fails both for a plain socket and for one that enables port sharing.
        let kind = TcpListener::bind(ours.local_address()).unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::AddrInUse);
        let sharing = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        sharing.set_reuse_port(true).unwrap();
        assert_eq!(sharing.bind(&ours.local_address().into()).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        // The port is free again once the listener is gone.
        let address = ours.local_address();
        drop(ours);
        TcpListener::bind(address).unwrap();
    });
}

/// Messages between the two cores of the hand-off test.
enum Message {
    Listening(SocketAddr),
    Connection(Handoff),
    Done,
}

fn connections_move_between_cores(backend: IoBackend) {
    const CONNECTIONS: usize = 20;
    async fn main(runtime: Runtime, mesh: Mesh<Message>) {
        if runtime.core() == CoreId(0) {
            let listener = runtime.listen(local(0)).await.unwrap();
            mesh.send(CoreId(1), Message::Listening(listener.local_address())).ok().unwrap();
            for _ in 0..CONNECTIONS {
                let mut stream = listener.accept().await.unwrap();
                assert!(stream.peer_address().is_some());
                let mut hello = [0; 5];
                stream.read_exact(&mut hello).await.unwrap();
                assert_eq!(&hello, b"hello");
                mesh.send(CoreId(1), Message::Connection(stream.detach())).ok().unwrap();
            }
            assert!(matches!(mesh.receive().await, Message::Done));
        } else {
            let Message::Listening(address) = mesh.receive().await else { panic!("the address comes first") };
            let client = runtime.clone();
            runtime.spawn(TaskClass::Foreground, "clients", async move {
                for _ in 0..CONNECTIONS {
                    let limit = Duration::from_secs(5);
                    let mut stream = client.connect(&address.to_string(), limit).await.unwrap();
                    stream.write_all(b"hello").await.unwrap();
                    let payload: Vec<u8> = (0..300_000).map(|index| pattern(1, index)).collect();
                    let (mut reading, mut writing) = stream.split();
                    let mut echoed = vec![0; payload.len()];
                    let (written, read) = futures_util::future::join(
                        writing.write_all(&payload),
                        reading.read_exact(&mut echoed),
                    )
                    .await;
                    written.unwrap();
                    read.unwrap();
                    assert_eq!(echoed, payload);
                    writing.close().await.unwrap();
                    assert_eq!(reading.read(&mut echoed).await.unwrap(), 0);
                }
            });
            for _ in 0..CONNECTIONS {
                let Message::Connection(handoff) = mesh.receive().await else { panic!("connections follow") };
                let mut stream = runtime.attach(handoff).unwrap();
                let mut buffer = vec![0; 64 << 10];
                loop {
                    let length = stream.read(&mut buffer).await.unwrap();
                    if length == 0 {
                        break;
                    }
                    stream.write_all(&buffer[..length]).await.unwrap();
                }
                stream.close().await.unwrap();
            }
            mesh.send(CoreId(0), Message::Done).ok().unwrap();
        }
    }
    start(two_cores(backend), main).unwrap().join().unwrap();
}

fn all_cores_accept_on_one_socket(backend: IoBackend) {
    let served: Arc<[AtomicU64; 2]> = Arc::default();
    let counters = Arc::clone(&served);
    let main = move |runtime: Runtime, mesh: Mesh<SocketAddr>| {
        let served = Arc::clone(&counters);
        async move {
            let listener = runtime.listen(local(0)).await.unwrap();
            let other = CoreId(1 - runtime.core().0);
            mesh.send(other, listener.local_address()).unwrap();
            assert_eq!(mesh.receive().await, listener.local_address());
            let core = usize::from(runtime.core().0);
            let address = listener.local_address().to_string();
            let counters = Arc::clone(&served);
            runtime.spawn(TaskClass::Foreground, "accept", async move {
                loop {
                    let mut stream = listener.accept().await.unwrap();
                    counters[core].fetch_add(1, Ordering::Relaxed);
                    stream.write_all(&[1]).await.unwrap();
                }
            });
            for _ in 0..50 {
                let mut stream = runtime.connect(&address, Duration::from_secs(5)).await.unwrap();
                assert_eq!(stream.read(&mut [0; 4]).await.unwrap(), 1);
            }
            // Wait for the other core, because a core that ends early also closes its connections.
            mesh.send(other, local(1)).unwrap();
            mesh.receive().await;
        }
    };
    start(two_cores(backend), main).unwrap().join().unwrap();
    assert_eq!(served.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>(), 100);
}

fn connecting_fails_in_bounded_time(backend: IoBackend) {
    run(backend, |runtime| async move {
        let closed = TcpListener::bind(local(0)).unwrap().local_addr().unwrap().to_string();
        let kind = runtime.connect(&closed, Duration::from_secs(5)).await.err().unwrap().kind();
        assert_eq!(kind, io::ErrorKind::ConnectionRefused);
        // A full backlog drops connection attempts without an answer.
        let full = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        full.bind(&local(0).into()).unwrap();
        full.listen(0).unwrap();
        let address = full.local_addr().unwrap().as_socket().unwrap().to_string();
        let mut held = Vec::new();
        let error = loop {
            let before = runtime.now();
            match runtime.connect(&address, Duration::from_millis(200)).await {
                Ok(stream) => held.push(stream),
                Err(error) => {
                    let waited = runtime.now().since(before);
                    assert!(waited >= Duration::from_millis(200) && waited < Duration::from_secs(5));
                    break error;
                }
            }
            assert!(held.len() < 10);
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let error = runtime.connect("no-such-name.invalid:1", Duration::from_secs(10)).await.err();
        assert!(error.is_some());
        assert!(runtime.connect("no port", Duration::from_secs(10)).await.is_err());
    });
}

fn connect_resolves_host_names(backend: IoBackend) {
    run(backend, |runtime| async move {
        let listener = runtime.listen(local(0)).await.unwrap();
        let address = format!("localhost:{}", listener.local_address().port());
        runtime.connect(&address, Duration::from_secs(10)).await.unwrap();
        listener.accept().await.unwrap();
    });
}

fn mesh_preserves_order_under_backpressure(backend: IoBackend) {
    const MESSAGES: u64 = 100_000;
    let options = NodeOptions { mesh_queue_length: 64, ..two_cores(backend) };
    let main = |runtime: Runtime, mesh: Mesh<u64>| async move {
        let other = CoreId(1 - runtime.core().0);
        let sender = mesh.clone();
        let pausing = runtime.clone();
        let (sent, all_sent) = oneshot::channel();
        runtime.spawn(TaskClass::Foreground, "sender", async move {
            let mut full = 0_u64;
            for number in 0..MESSAGES {
                let mut message = number;
                while let Err(back) = sender.send(other, message) {
                    full += 1;
                    message = back.0;
                    pausing.pause().await;
                }
            }
            assert!(full > 0, "a queue of 64 must sometimes be full");
            sent.send(()).unwrap();
        });
        for expected in 0..MESSAGES {
            let received = match mesh.try_receive() {
                Some(received) => received,
                None => mesh.receive().await,
            };
            assert_eq!(received, expected);
        }
        // A core's tasks are dropped when its main future returns.
        all_sent.await.unwrap();
    };
    start(options, main).unwrap().join().unwrap();
}

fn send_to_a_full_mesh_queue_returns_the_message(backend: IoBackend) {
    let options = NodeOptions { mesh_queue_length: 2, ..options(backend) };
    start(options, |runtime: Runtime, mesh: Mesh<&'static str>| async move {
        assert_eq!(mesh.cores(), 1);
        mesh.send(runtime.core(), "one").unwrap();
        mesh.send(runtime.core(), "two").unwrap();
        assert_eq!(mesh.send(runtime.core(), "three").unwrap_err().0, "three");
        assert_eq!(mesh.receive().await, "one");
        assert_eq!(mesh.try_receive(), Some("two"));
        assert_eq!(mesh.try_receive(), None);
    })
    .unwrap()
    .join()
    .unwrap();
}

fn sleeps_timeouts_and_clocks_work(backend: IoBackend) {
    run(backend, |runtime| async move {
        let before = runtime.now();
        let never = timeout(&runtime, Duration::from_millis(50), std::future::pending::<()>()).await;
        assert!(never.is_err());
        let waited = runtime.now().since(before);
        assert!(waited >= Duration::from_millis(49) && waited < Duration::from_secs(2), "{waited:?}");
        timeout(&runtime, Duration::from_secs(5), runtime.sleep(Duration::from_millis(1))).await.unwrap();
        runtime.sleep(Duration::ZERO).await;
        assert!(timeout(&runtime, Duration::from_millis(1), runtime.sleep(Duration::MAX)).await.is_err());
        let year_2020 = 1_577_836_800_000;
        assert!(runtime.wall_clock().0 > year_2020);
        assert_ne!(runtime.random_u64(), runtime.random_u64());
    });
}

fn sleeps_stay_precise_with_thousands_of_timers(backend: IoBackend) {
    run(backend, |runtime| async move {
        for number in 0..5000_u64 {
            let long = runtime.sleep(Duration::from_secs(60) + Duration::from_micros(number));
            runtime.spawn(TaskClass::Foreground, "sleeper", long);
        }
        let before = runtime.now();
        for _ in 0..100 {
            runtime.sleep(Duration::from_micros(100)).await;
            runtime.pause().await;
        }
        let took = runtime.now().since(before);
        assert!(took >= Duration::from_millis(10) && took < Duration::from_secs(5), "{took:?}");
        // Shorter sleeps complete before longer ones that started earlier.
        let order = Rc::new(RefCell::new(Vec::new()));
        for milliseconds in [60, 20, 40, 1] {
            let (own, order) = (runtime.clone(), Rc::clone(&order));
            runtime.spawn(TaskClass::Foreground, "sleeper", async move {
                own.sleep(Duration::from_millis(milliseconds)).await;
                order.borrow_mut().push(milliseconds);
            });
        }
        while order.borrow().len() < 4 {
            runtime.sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(*order.borrow(), [1, 20, 40, 60]);
    });
}

fn join_reports_the_panic_message_and_the_core_that_panicked(backend: IoBackend) {
    let main = |runtime: Runtime, _: Mesh<()>| async move {
        if runtime.core() == CoreId(1) {
            runtime.spawn(TaskClass::Background, "doomed", async { panic!("injected panic") });
        }
        // The other core waits indefinitely.
        std::future::pending::<()>().await;
    };
    let error = start(two_cores(backend), main).unwrap().join().unwrap_err();
    assert_eq!(error.core, CoreId(1));
    assert!(error.to_string().contains("injected panic"), "{error}");
}

fn cores_progress_however_short_their_rounds_are(backend: IoBackend) {
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for nanoseconds in [0, 1, 1_000, 10_000, 100_000].repeat(20) {
            let options =
                NodeOptions { preempt_after: Duration::from_nanos(nanoseconds), ..two_cores(backend) };
            let main = |runtime: Runtime, _| async move { runtime.sleep(Duration::from_millis(1)).await };
            start::<(), _, _>(options, main).unwrap().join().unwrap();
        }
        done.send(()).unwrap();
    });
    is_done.recv_timeout(Duration::from_secs(60)).expect("all cores run");
}

fn watchdog_detects_a_stalled_core(backend: IoBackend) {
    run(backend, |runtime| async move {
        runtime.sleep(Duration::from_millis(300)).await;
        // A busy machine may add a stall, or delay the watchdog so that it misses one. So allow several attempts.
        let mut seen = Vec::new();
        for _ in 0..10 {
            let before = runtime.core_statistics();
            std::thread::sleep(Duration::from_millis(700));
            runtime.sleep(Duration::from_millis(300)).await;
            let after = runtime.core_statistics();
            assert!(before.beats > 0);
            assert!(after.beats > before.beats);
            if after.stalls == before.stalls + 1 {
                return assert!(after.stall_longest >= Duration::from_millis(300), "{after:?}");
            }
            seen.push(after.stalls - before.stalls);
        }
        panic!("one stall was never counted exactly once: {seen:?}");
    });
}

#[test]
fn sigterm_and_sighup_are_delivered_to_the_signal_queue() {
    let signals = signals().unwrap();
    run(IoBackend::Uring, |runtime| async move {
        for (number, expected) in [(libc::SIGTERM, Signal::Terminate), (libc::SIGHUP, Signal::Hangup)] {
            assert_eq!(signals.try_next(), None);
            let mut kill = Command::new("kill");
            kill.arg(format!("-{number}")).arg(std::process::id().to_string());
            assert!(kill.status().unwrap().success());
            assert_eq!(timeout(&runtime, Duration::from_secs(5), signals.next()).await, Ok(expected));
        }
    });
}

fn foreground_and_background_tasks_both_progress_under_load(backend: IoBackend) {
    let finished = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&finished);
    let main = move |runtime: Runtime, mesh: Mesh<u64>| {
        let finished = Arc::clone(&counter);
        async move {
            let end = runtime.now() + Duration::from_secs(4);
            let other = CoreId(1 - runtime.core().0);
            let left = Rc::new(Cell::new(0_u64));
            let done = Rc::new(RefCell::new(None));
            for task in 0..200_u64 {
                let class = if task % 4 == 0 { TaskClass::Background } else { TaskClass::Foreground };
                let (own, left, done) = (runtime.clone(), Rc::clone(&left), Rc::clone(&done));
                let (mesh, finished) = (mesh.clone(), Arc::clone(&finished));
                left.set(left.get() + 1);
                runtime.spawn(class, "load", async move {
                    let mut rounds = 0;
                    while own.now() < end {
                        spin(&own, Duration::from_micros(20));
                        rounds += 1;
                        match (task + rounds) % 3 {
                            0 => own.pause().await,
                            1 => own.sleep(Duration::from_micros(own.random_u64() % 2000)).await,
                            _ => drop(mesh.send(other, rounds)),
                        }
                    }
                    finished.fetch_add(1, Ordering::Relaxed);
                    left.set(left.get() - 1);
                    if left.get() == 0
                        && let Some(done) = done.borrow_mut().take()
                    {
                        let done: oneshot::Sender<()> = done;
                        let _ = done.send(());
                    }
                });
            }
            let (sender, all_done) = oneshot::channel();
            *done.borrow_mut() = Some(sender);
            let receiver = mesh.clone();
            runtime.spawn(TaskClass::Foreground, "drain", async move {
                loop {
                    receiver.receive().await;
                }
            });
            all_done.await.unwrap();
            let health = runtime.core_statistics();
            assert!(health.beats > 0);
        }
    };
    start(two_cores(backend), main).unwrap().join().unwrap();
    assert_eq!(finished.load(Ordering::Relaxed), 400);
}

fn spin(clock: &Runtime, duration: Duration) {
    let end = clock.now() + duration;
    while clock.now() < end {
        std::hint::spin_loop();
    }
}

on_both_backends! {
    reading_the_core_statistics_does_not_reset_them,
    file_error_keeps_its_error_number,
    unaligned_reads_return_written_data,
    a_file_whose_length_is_not_aligned_can_be_read,
    durable_writes_use_o_dsync_and_o_direct,
    dropped_write_still_completes,
    files_in_a_directory_can_be_created_listed_renamed_and_removed,
    small_file_replacement_round_trips,
    directory_lock_is_exclusive,
    listening_port_cannot_be_bound_by_another_socket,
    connections_move_between_cores,
    all_cores_accept_on_one_socket,
    connecting_fails_in_bounded_time,
    connect_resolves_host_names,
    mesh_preserves_order_under_backpressure,
    send_to_a_full_mesh_queue_returns_the_message,
    sleeps_timeouts_and_clocks_work,
    sleeps_stay_precise_with_thousands_of_timers,
    join_reports_the_panic_message_and_the_core_that_panicked,
    cores_progress_however_short_their_rounds_are,
    watchdog_detects_a_stalled_core,
    foreground_and_background_tasks_both_progress_under_load,
}
