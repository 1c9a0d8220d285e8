//! Load from some clients leaves the others undisturbed: a thousand connections that are held open, and answers that
//! nobody reads. `krita-simulation` has more, in virtual time.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_tests::native::{Held, Native};
use krita_tests::process::{Cluster, Ending, TestDirectory, wait_until};
use kritaclient::blocking::Client;
use kritaclient::core::message::{Request, Response};

/// Connections that are held open against one node.
const CONNECTIONS: u64 = 1000;

/// What an idle connection may take of a node's memory: buffers of TLS and of frames. 130 KiB were seen.
const CONNECTION_BYTES_MAX: u64 = 192 << 10;

/// Answers that nobody reads: 1 GiB of them.
const UNREAD: usize = 256;
const UNREAD_BYTES: usize = 4 << 20;

/// What they may take of any node's memory. 64 MiB of a connection's answers may wait for room in its queue; the same
/// again for what is being read and encoded, and twice that for what the allocator keeps.
const UNREAD_BYTES_MAX: u64 = 256 << 20;

/// Nothing here takes as long, however busy the machine is, unless it hangs.
const HANGS: Duration = Duration::from_secs(180);

/// Another client, which writes and reads all the time. None of its calls may fail.
struct Other {
    rounds: AtomicU64,
    /// The most that any node held meanwhile.
    peak_bytes: AtomicU64,
}

impl Other {
    /// Waits until it has written and read so many keys more.
    #[track_caller]
    fn goes_on(&self, rounds: u64) {
        let goal = self.rounds.load(Ordering::Relaxed) + rounds;
        let done = || (self.rounds.load(Ordering::Relaxed) >= goal).then_some(());
        wait_until("the other client goes on", HANGS, done).unwrap_or_else(|error| panic!("{error}"));
    }
}

fn beside_another_client(cluster: &Cluster, work: impl FnOnce(&Other)) {
    let client = Client::connect(cluster.client_options()).expect("the cluster serves");
    let (other, is_over) =
        (Other { rounds: AtomicU64::new(0), peak_bytes: AtomicU64::new(0) }, AtomicBool::new(false));
    thread::scope(|scope| {
        let _ending = Ending(&is_over);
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
            let look = || {
                let most = cluster.numbers().map(|node| cluster.anonymous_bytes(node)).max();
                other.peak_bytes.fetch_max(most.unwrap_or(0), Ordering::Relaxed);
                is_over.load(Ordering::Relaxed).then_some(())
            };
            wait_until("the test is over", 3 * HANGS, look).unwrap_or_else(|error| panic!("{error}"));
        });
        work(&other);
    });
}

fn get(key: &str) -> Request {
    Request::Get(v1::Get { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() })
}

#[test]
fn a_thousand_idle_connections_cost_little_and_each_is_answered() {
    let cluster = Cluster::start_automatic(3);
    let native = Native::of(&cluster, 1);
    beside_another_client(&cluster, |other| {
        other.goes_on(200);
        let before = cluster.anonymous_bytes(1);
        let open = |_| native.open().unwrap_or_else(|error| panic!("the node takes it: {error}"));
        let mut held: Vec<Held> = (0..CONNECTIONS).map(open).collect();
        other.goes_on(200);
        let each = cluster.anonymous_bytes(1).saturating_sub(before) / CONNECTIONS;
        println!("a connection takes {each} bytes");
        assert!(each <= CONNECTION_BYTES_MAX, "a connection takes {each} bytes");
        for connection in &mut held {
            // The shard may just be led by another node; a connection that has ended stays so.
            let answer = || connection.ask(&get("capital:France")).ok();
            let answer = wait_until("it is answered", HANGS / 4, answer);
            assert!(matches!(answer, Ok(Response::Get(reply)) if reply.value == "Paris"));
        }
    });
}

/// When a connection's requests were bounded by number alone, all values were read and encoded at once, whatever their
/// size: nodes took 500 MiB to 1.8 GiB more, and lost their connections to each other.
#[test]
fn answers_that_nobody_reads_take_little_and_keep_nobody_waiting() {
    // Each is read from the disk.
    let settings = [("KRITA_VALUE_CACHE_BYTES", "0")];
    let cluster = Cluster::start_in(TestDirectory::new("load"), 3, &settings);
    let client = Client::connect(cluster.client_options()).expect("the cluster serves");
    let keys: Vec<String> = (0..8).map(|number| format!("large-{number}")).collect();
    for key in &keys {
        client.put(key.clone(), vec![7; UNREAD_BYTES]).expect("it is written");
    }
    beside_another_client(&cluster, |other| {
        other.goes_on(200);
        let before = other.peak_bytes.swap(0, Ordering::Relaxed);
        let mut silent = Native::of(&cluster, 1).open().expect("the node takes it");
        for number in 0..UNREAD {
            silent.send(&get(&keys[number % keys.len()])).expect("requests are short");
        }
        other.goes_on(1_000);
        // At last it reads: errors or whole values, and perhaps the end of the connection before the last of them.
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
