//! Read errors that pass, on several nodes at once. No byte on any disk is wrong, so the shard must serve all its data
//! afterwards.

use std::ops::Range;
use std::time::Duration;

use krita_engine::ShardId;
use krita_runtime::sim::ReadFault;
use krita_runtime::{Mesh, Runtime};

use super::Outcome;
use super::divergence::open_log;
use super::spot::{self, Location};
use super::world::{TARGET, World, small_keys};
use crate::workload::WriteCondition;

/// Long enough for a replica to be quarantined, and to accept a snapshot.
const OUTAGE: Duration = Duration::from_secs(6);

/// Long enough for a starting node to consider a rebuild of its log twice.
const LONG_OUTAGE: Duration = Duration::from_secs(40);

/// The time limit for a node that waits for its log to obey a stop.
const STOPS_WITHIN: Duration = Duration::from_secs(4);

/// Which nodes cannot read, and what else happens meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutage {
    /// All nodes fail to read.
    Everywhere,
    /// Both followers fail to read, and the leader offers them snapshots.
    OnFollowers,
    /// One node is down, and the other two fail to read.
    BesideDeadNode,
    /// All nodes fail to read, and are restarted before the outage ends.
    AcrossRestart,
    /// All nodes start while one batch that they must replay is unreadable.
    InLogAtStart,
    /// Likewise on so many nodes, for much longer. On a single node, it is a bad sector.
    LongInLogAtStart(usize),
    /// All nodes wait for such a batch, and are stopped and started again during each phase of that wait.
    StoppedAtStart,
    /// So many nodes have stored a mark for a read error, as earlier releases did at once.
    StoredMarks(usize),
}

impl World {
    /// See [`super::survive_read_outage`].
    pub(super) fn survive(&mut self, outage: ReadOutage) {
        let (unreadable_logs, duration) = match outage {
            ReadOutage::InLogAtStart => (3, OUTAGE),
            ReadOutage::LongInLogAtStart(count) => (count, LONG_OUTAGE),
            ReadOutage::StoppedAtStart => (3, LONG_OUTAGE),
            _ => (0, OUTAGE),
        };
        (0..unreadable_logs).for_each(|position| self.write_after_checkpoint(position));
        // A restart empties the caches.
        self.kill(0..3);
        let passes_after = (unreadable_logs > 1).then_some(duration);
        (0..unreadable_logs).for_each(|position| self.fail_replay(position, passes_after));
        if let ReadOutage::StoredMarks(count) = outage {
            (0..count).for_each(|position| self.store_mark(position));
        }
        let running = if outage == ReadOutage::BesideDeadNode { 2 } else { 3 };
        (0..running).for_each(|position| self.cluster.boot(position));
        if outage == ReadOutage::StoppedAtStart {
            // For 20 s, a node only retries the read. It then also asks whether its peers can rebuild the log.
            [4, 23].into_iter().for_each(|seconds| self.restart_after(Duration::from_secs(seconds)));
        }
        self.settle(duration, None);
        if unreadable_logs == 0 && !matches!(outage, ReadOutage::StoredMarks(_)) {
            let spared = self.leader_of_target().filter(|_| outage == ReadOutage::OnFollowers);
            self.fail_reads(outage, (0..running).filter(|position| Some(*position) != spared).collect());
        }
        self.everything_serves(0);
        (running..3).for_each(|position| self.cluster.boot(position));
        assert_eq!(self.wait_for_outcome(0), Outcome::Heals { restarts: 0 }, "{outage:?}");
        if unreadable_logs == 1 {
            // The bad sector may delay the next start too.
            return;
        }
        // Alone, a node cannot be healed, so it shows the marks that it has stored.
        self.kill(0..3);
        for position in 0..3 {
            self.cluster.boot(position);
            self.settle(Duration::from_secs(3), None);
            assert_eq!(self.suspects(position), 0, "{outage:?}");
            self.kill(position..position + 1);
        }
    }

    fn fail_reads(&mut self, outage: ReadOutage, victims: Vec<usize>) {
        let disks: Vec<_> =
            victims.iter().map(|it| self.simulation.disk(self.cluster.nodes[*it].host)).collect();
        for disk in &disks {
            for path in disk.files().into_iter().filter(|path| path.starts_with("/data/log-000")) {
                let length = disk.read(&path).map_or(0, |bytes| bytes.len() as u64);
                disk.fail_reads_of(path, 0..length, ReadFault::Permanent);
            }
        }
        // Every replica looks the key up to apply the condition.
        self.script(OUTAGE, None, |mut worker| async move {
            drop(worker.put(&small_keys(TARGET)[50], WriteCondition::Version(0)).await);
        });
        self.settle(OUTAGE, None);
        assert!(victims.iter().all(|victim| self.suspects(*victim) > 0), "{outage:?}: a read has not failed");
        if outage == ReadOutage::AcrossRestart {
            self.kill(0..3);
            (0..3).for_each(|position| self.cluster.boot(position));
            self.simulation.run_for(OUTAGE);
            assert_eq!(self.cluster.take_failures().len(), 3, "no node starts without its log");
        }
        for disk in &disks {
            disk.files().into_iter().for_each(|path| disk.clear_read_faults(path));
        }
        if outage == ReadOutage::AcrossRestart {
            (0..3).for_each(|position| self.cluster.boot(position));
        }
    }

    fn fail_replay(&self, position: usize, passes_after: Option<Duration>) {
        let disk = self.simulation.disk(self.cluster.nodes[position].host);
        let spot =
            spot::find(&disk, Location::ReplayBatch, &self.target()).expect("a batch awaits its replay");
        let fault = if passes_after.is_some() { ReadFault::Permanent } else { ReadFault::UntilWritten };
        disk.fail_reads_of(&spot.path, spot.offset..spot.offset + 1, fault);
        let Some(duration) = passes_after else { return };
        self.simulation.spawn_on(self.client, move |runtime| async move {
            runtime.sleep(duration).await;
            disk.clear_read_faults(&spot.path);
        });
    }

    fn restart_after(&mut self, wait: Duration) {
        self.settle(wait, None);
        (0..3).for_each(|position| self.cluster.stop(position));
        self.settle(STOPS_WITHIN, None);
        assert!((0..3).all(|position| self.is_gone(position)), "a node ignores a stop after {wait:?}");
        (0..3).for_each(|position| self.cluster.boot(position));
    }

    fn kill(&mut self, positions: Range<usize>) {
        positions.for_each(|position| self.cluster.kill(position));
        self.settle(Duration::from_millis(200), None);
    }

    fn store_mark(&mut self, position: usize) {
        let host = self.cluster.nodes[position].host;
        self.simulation.boot(host, 1, |runtime: Runtime, _: Mesh<()>| async move {
            let store = open_log(runtime).await.expect("the log is intact");
            let mark = "damaged: /data/log-000/run-1-2: Input/output error (os error 5)";
            store.mark_suspect(ShardId(TARGET), mark).await.expect("the disk works");
            store.close().await;
        });
        self.settle(Duration::from_secs(1), None);
        self.simulation.kill(host);
        self.settle(Duration::from_millis(200), None);
    }
}
