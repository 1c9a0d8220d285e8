//! Runs [`krita_tests::atomic_reads`] on three real nodes.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use futures_util::FutureExt as _;
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::ring_position;
use krita_tests::atomic_reads::{AtomicReads, Database};
use krita_tests::native::{Native, NativeConnection};
use krita_tests::process::{Cluster, StopOnDrop};
use kritaclient::ErrorCode;
use kritaclient::protocol::message::{Request, Response};

/// The clients of the workload.
pub(crate) struct Readers {
    nodes: [Native; 3],
    slice_count: u32,
}

struct Connections<'a> {
    cluster: &'a Readers,
    open: [Option<NativeConnection>; 3],
    draws: u64,
    events: BTreeSet<&'static str>,
    is_over: &'a AtomicBool,
}

impl Readers {
    pub(crate) fn new(cluster: &Cluster, slice_count: u32) -> Self {
        Self { nodes: [1, 2, 3].map(|node| Native::of(cluster, node)), slice_count }
    }

    /// Runs the clients until `faults` returns, and checks what they have observed.
    pub(crate) fn run_during(&self, faults: impl FnOnce()) {
        let workload = AtomicReads::default();
        let is_over = AtomicBool::new(false);
        let run = |role: u64| {
            let mut db = Connections {
                cluster: self,
                open: [None, None, None],
                draws: role << 32,
                events: BTreeSet::new(),
                is_over: &is_over,
            };
            let ended = match role {
                0 => workload.write(&mut db).now_or_never(),
                1 => workload.stamp(&mut db).now_or_never(),
                _ => workload.read(&mut db).now_or_never(),
            };
            ended.expect("every call blocks its thread");
            db.events
        };
        let events: BTreeSet<&str> = thread::scope(|scope| {
            let stop = StopOnDrop(&is_over);
            let clients = [0, 1, 2, 3].map(|role| scope.spawn(move || run(role)));
            faults();
            drop(stop);
            clients.into_iter().flat_map(|client| client.join().expect("the client ends")).collect()
        });
        workload.check().unwrap_or_else(|violation| panic!("{violation}"));
        for event in ["atomic reads", "validations", "writes with range checks", "expiries"] {
            assert!(events.contains(event), "the run had no {event}");
        }
    }
}

impl Connections<'_> {
    /// Tries the nodes in turn, but only while the request is known not to have been applied.
    fn ask(&mut self, request: &Request) -> Option<Response> {
        let first = self.below(3);
        for node in (first..first + 3).map(|node| node % 3) {
            let connection = self.open[node].take().or_else(|| self.cluster.nodes[node].open().ok());
            let Some(mut connection) = connection else { continue };
            connection.send(request).ok()?;
            let response = connection.receive().ok()?;
            self.open[node] = Some(connection);
            if !response.as_ref().is_err_and(|error| error.code == ErrorCode::NotLeader) {
                return response.ok();
            }
        }
        None
    }
}

impl Database for Connections<'_> {
    async fn read(&mut self, _: u32, request: Request) -> Option<Response> {
        self.ask(&request)
    }

    async fn write(&mut self, _: u32, request: Request) -> Option<Response> {
        self.ask(&request)
    }

    async fn pause_ms(&mut self, milliseconds: u64) {
        thread::sleep(Duration::from_millis(milliseconds));
    }

    fn slice_of(&self, key: &[u8]) -> u32 {
        KeyPlacement::HashTag.slice_of(key, self.cluster.slice_count)
    }

    fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        ring_position(&self.draws.to_le_bytes()) as usize % bound
    }

    fn count(&mut self, event: &'static str) {
        self.events.insert(event);
    }

    fn is_running(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }
}
