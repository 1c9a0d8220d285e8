//! Load from some clients must not disturb others: a thousand idle connections, and responses that are never read.
//! `krita-simulation` has more such tests, in virtual time.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_tests::native::{Native, NativeConnection};
use krita_tests::process::{Cluster, StopOnDrop, TestDirectory, wait_until};
use kritaclient::blocking::Client;
use kritaclient::protocol::message::{Request, Response};

/// Connections that are held open against one node.
const CONNECTIONS: u64 = 1000;

/// The memory bound for an idle connection's TLS and frame buffers. The measured size is 130 KiB.
const CONNECTION_BYTES_MAX: u64 = 192 << 10;

/// The number and size of the unread responses, 1 GiB in total.
const UNREAD: usize = 256;
const UNREAD_BYTES: usize = 4 << 20;

/// The memory bound for the unread responses on any node. A connection can queue 64 MiB of responses, while another 64
/// MiB is being read and encoded. The total is doubled for memory that the allocator retains.
const UNREAD_BYTES_MAX: u64 = 256 << 20;

/// A step that takes this long has hung, even on a busy machine.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);

/// A background client that writes and reads continuously. None of its calls may fail.
struct BackgroundClient {
    rounds: AtomicU64,
    /// The peak memory use of any node.
    peak_bytes: AtomicU64,
}

impl BackgroundClient {
    /// Waits until the client has written and read `rounds` more keys.
    #[track_caller]
    fn await_rounds(&self, rounds: u64) {
        let goal = self.rounds.load(Ordering::Relaxed) + rounds;
        let done = || (self.rounds.load(Ordering::Relaxed) >= goal).then_some(());
        wait_until("the other client makes progress", HANG_TIMEOUT, done)
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

fn with_background_client(cluster: &Cluster, work: impl FnOnce(&BackgroundClient)) {
    let client = Client::connect(cluster.client_options()).expect("the cluster serves");
    let (other, is_over) = (
        BackgroundClient { rounds: AtomicU64::new(0), peak_bytes: AtomicU64::new(0) },
        AtomicBool::new(false),
    );
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let round = other.rounds.load(Ordering::Relaxed);
                let (key, value) = (format!("other-{}", round % 200), round.to_string());
                client.put(key.clone(), value.clone()).unwrap_or_else(|error| panic!("put {key}: {error}"));
                let read = client.get(key.clone()).unwrap_or_else(|error| panic!("get {key}: {error}"));
                assert_eq!(read.map(|entry| entry.value), Some(Bytes::from(value)));
                other.rounds.store(round + 1, Ordering::Relaxed);
            }
        });
        scope.spawn(|| {
            let sample = || {
                let most = cluster.numbers().map(|node| cluster.anonymous_bytes(node)).max();
                other.peak_bytes.fetch_max(most.unwrap_or(0), Ordering::Relaxed);
                is_over.load(Ordering::Relaxed).then_some(())
            };
            wait_until("the test is over", 3 * HANG_TIMEOUT, sample)
                .unwrap_or_else(|error| panic!("{error}"));
        });
        work(&other);
    });
}

fn get(key: &str) -> Request {
    Request::Get(v1::Get { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() })
}

#[test]
fn idle_connections_use_bounded_memory_and_stay_usable() {
    let cluster = Cluster::start_automatic(3);
    let native = Native::of(&cluster, 1);
    with_background_client(&cluster, |other| {
        other.await_rounds(200);
        let before = cluster.anonymous_bytes(1);
        let open = |_| native.open().unwrap_or_else(|error| panic!("the node takes it: {error}"));
        let mut held: Vec<NativeConnection> = (0..CONNECTIONS).map(open).collect();
        other.await_rounds(200);
        let each = cluster.anonymous_bytes(1).saturating_sub(before) / CONNECTIONS;
        println!("a connection takes {each} bytes");
        assert!(each <= CONNECTION_BYTES_MAX, "a connection takes {each} bytes");
        for connection in &mut held {
            // Retry, because a leader may be changing. If the node has closed the connection, every retry fails.
            let answer = || connection.ask(&get("capital:France")).ok();
            let answer = wait_until("it is answered", HANG_TIMEOUT / 4, answer);
            assert!(matches!(answer, Ok(Response::Get(reply)) if reply.value == "Paris"));
        }
    });
}

/// A node must limit the total size of pending responses. If it limits only their number, it reads and encodes all
/// values at once, uses 500 MiB to 1.8 GiB more, and loses its peer connections.
#[test]
#[ignore = "long suite"]
fn unread_responses_use_bounded_memory_and_block_no_other_client() {
    // Disable the cache, so that every value is read from disk.
    let settings = [("KRITA_VALUE_CACHE_BYTES", "0")];
    let cluster = Cluster::start_in(TestDirectory::new("load"), 3, &settings);
    let client = Client::connect(cluster.client_options()).expect("the cluster serves");
    let keys: Vec<String> = (0..8).map(|number| format!("large-{number}")).collect();
    for key in &keys {
        client.put(key.clone(), vec![7; UNREAD_BYTES]).expect("it is written");
    }
    with_background_client(&cluster, |other| {
        other.await_rounds(200);
        let before = other.peak_bytes.swap(0, Ordering::Relaxed);
        let mut silent = Native::of(&cluster, 1).open().expect("the node takes it");
        for number in 0..UNREAD {
            silent.send(&get(&keys[number % keys.len()])).expect("requests are short");
        }
        other.await_rounds(1_000);
        // Now read the responses. Each is an error or a complete value, and the connection may close early.
        let answers = (0..UNREAD).map_while(|_| silent.receive().ok());
        let whole = answers.inspect(|answer| {
            let is_whole = |reply: &v1::GetReply| reply.value.len() == UNREAD_BYTES;
            assert!(!matches!(answer, Ok(Response::Get(reply)) if !is_whole(reply)), "a value was cut");
        });
        println!("{} of {UNREAD} answers came", whole.count());
        let grown = other.peak_bytes.load(Ordering::Relaxed).saturating_sub(before);
        println!("a node took {} MiB more", grown >> 20);
        assert!(grown <= UNREAD_BYTES_MAX, "a node took {} MiB more", grown >> 20);
    });
}
