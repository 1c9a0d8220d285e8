//! Detects logs of one core that have lost their latest writes, by comparing them with what peers remember.
//!
//! A truncated log can look intact: the disk acknowledged batches that it never wrote, or the files were replaced.
//! The node cannot detect that alone. But every burst of Raft messages carries the durable position of the sender's
//! logs, so peers know those positions and report them in their hello after the node restarts. Acknowledgements travel
//! in the same bursts, so a leader that relies on one remembers the batch that it depends on.
//!
//! Each core saves the positions of its peers' logs lazily in a small file, so that they survive most restarts. This
//! is a safeguard against faulty disks and not a part of Raft: a missing or outdated file is harmless.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::LogMark;
use krita_node_request::core_messages::CoreMessage;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode};
use krita_proto::v1;
use krita_raft::Suspicion;
use krita_runtime::{CoreId, Runtime};

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::peers::log_memory::LogMemory;
use crate::replication::suspects::SuspectTracker;

/// How often the peers' positions are saved, if they have changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The largest file that is loaded.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The maximum number of reports that wait until the core serves.
const EARLY_REPORTS_MAX: usize = 4096;

/// Checks this core's logs against the reports of peers, and persists the positions of the peers' logs.
pub struct LostWriteDetector {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    mesh: Rc<CoreMesh>,
    peers: Rc<Peers>,
    suspects: Rc<SuspectTracker>,
    /// Reports that arrived before the core served, with the sender's node number. A peer does not repeat them.
    early_reports: RefCell<Vec<(u32, v1::RememberedLogs)>>,
}

impl LostWriteDetector {
    pub fn new(
        runtime: Runtime,
        node: Rc<LocalNode>,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        mesh: Rc<CoreMesh>,
        peers: Rc<Peers>,
        suspects: Rc<SuspectTracker>,
    ) -> Self {
        Self { runtime, node, lifecycle, replicas, mesh, peers, suspects, early_reports: RefCell::default() }
    }

    /// Loads the positions of the peers' logs that an earlier process saved.
    pub async fn load_positions(&self) {
        let path = self.path();
        let Ok(file) = self.runtime.read_small_file(&path, FILE_BYTES_MAX).await else { return };
        match LogMemory::decode(&file) {
            Some(memory) => self.peers.set_memory(memory),
            None => {
                tracing::warn!(path = %path.display(), "ignoring a corrupt file of peer log positions")
            }
        }
    }

    /// Saves the positions of the peers' logs periodically until the core ends.
    pub async fn save_positions(self: Rc<Self>) {
        let path = self.path();
        let mut saved = LogMemory::default();
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(SAVE_INTERVAL).await;
            let memory = self.peers.memory();
            if memory != saved && !self.lifecycle.is_ending() {
                let written = self.runtime.replace_small_file(&path, &memory.encode()).await;
                self.replicas.task_failures().record(
                    self.runtime.now(),
                    "save the peers' log positions",
                    None,
                    written.as_ref().err(),
                );
                match written {
                    Ok(()) => saved = memory,
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot save the log positions of the peers")
                    }
                }
            }
        }
    }

    /// Checks a peer's report of this node's log positions. Call it before handling any other message of that peer.
    pub fn on_report(&self, from: u32, report: &v1::RememberedLogs) {
        if report.boot_id == self.node.input().boot_id {
            return;
        }
        if !self.replicas.is_serving() {
            let mut early = self.early_reports.borrow_mut();
            if early.len() < EARLY_REPORTS_MAX {
                early.push((from, report.clone()));
            }
            return;
        }
        let mut other_cores: BTreeMap<CoreId, Vec<v1::LogMark>> = BTreeMap::new();
        for mark in &report.logs {
            let Some(owner) = self.core_of_log(mark.log) else { continue };
            match owner == self.runtime.core() {
                true => self.check_log(from, mark),
                false => other_cores.entry(owner).or_default().push(*mark),
            }
        }
        for (core, logs) in other_cores.into_iter().filter(|(core, _)| core.0 < self.mesh.cores()) {
            let remembered = Box::new(v1::RememberedLogs { logs, ..report.clone() });
            self.mesh.send(core, CoreMessage::Remembered { from, remembered });
        }
    }

    /// Checks the reports that arrived before the core served.
    pub fn check_early_reports(&self) {
        for (from, report) in self.early_reports.take() {
            self.on_report(from, &report);
        }
    }

    fn path(&self) -> PathBuf {
        self.node.config().data_directory.join(format!("peer-logs-{}", self.runtime.core().0))
    }

    fn core_of_log(&self, log: u32) -> Option<CoreId> {
        let log = u16::try_from(log).ok()?;
        let guard = self.replicas.serving();
        let cluster = &guard.as_ref()?.cluster;
        (log < cluster.logs_total).then(|| cluster.core_of_log(log))
    }

    /// Marks all replicas of a log as suspect if it has lost writes.
    fn check_log(&self, from: u32, mark: &v1::LogMark) {
        let reported = LogMark { nonce: mark.nonce, sequence: mark.sequence };
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let mut logs = serving.logs.iter().enumerate();
        let Some((position, log)) = logs.find(|(_, log)| u32::from(log.number) == mark.log) else { return };
        let Some(what) = evidence_of_loss(log.found, reported, log.was_replaced) else { return };
        let reason = format!("log {} has lost its latest writes, according to node {from}: {what}", mark.log);
        let of_this_log = serving.replicas.values_mut().filter(|replica| replica.log.position() == position);
        // Each peer repeats its report on every connection, but one repair per process is enough.
        for replica in of_this_log.filter(|replica| !replica.lifecycle().has_been_suspect()) {
            // The writes were lost before this process started. A sole replica that is newer has none of them, and no
            // leader would ever clear its mark.
            if !(serving.created.contains(&replica.shard()) && replica.group().is_alone()) {
                self.suspects.suspect_replica(replica, Suspicion::LostWrites, &reason);
            }
        }
    }
}

/// Describes the loss if a peer reports a later position than recovery found. `was_replaced` is true if this node
/// replaced the log's files itself, and has already marked its replicas.
fn evidence_of_loss(found: LogMark, reported: LogMark, was_replaced: bool) -> Option<String> {
    if found.nonce != reported.nonce {
        return (!was_replaced).then(|| "its files were replaced".to_owned());
    }
    (reported.sequence > found.sequence).then(|| {
        format!(
            "it ends at batch {}, but batch {} was reported as durable",
            found.sequence, reported.sequence
        )
    })
}

#[cfg(test)]
mod tests {
    use krita_proto::sharding::ShardNumber;

    use super::*;
    use crate::handles::testing::{self, TestContext};

    fn detector(context: &TestContext) -> LostWriteDetector {
        LostWriteDetector::new(
            context.runtime.clone(),
            context.node.clone(),
            context.lifecycle.clone(),
            context.replicas.clone(),
            context.mesh.clone(),
            context.peers.clone(),
            context.suspects(),
        )
    }

    /// A report of a log with another nonce, as seen during an earlier process of this node.
    fn report_of_replaced(log: u32) -> v1::RememberedLogs {
        let logs = vec![v1::LogMark { log, nonce: 99, sequence: 1 }];
        v1::RememberedLogs { node_number: 1, boot_id: 77, logs }
    }

    fn is_suspect(context: &TestContext) -> bool {
        let is_suspect =
            context.replicas.inspect(ShardNumber(1), |replica| replica.lifecycle().suspect_mark().is_some());
        is_suspect.expect("the replica exists")
    }

    #[test]
    fn truncated_or_replaced_log_is_detected_as_having_lost_writes() {
        let at = |nonce, sequence| LogMark { nonce, sequence };
        assert_eq!(evidence_of_loss(at(1, 9), at(1, 9), false), None);
        assert_eq!(evidence_of_loss(at(1, 9), at(1, 8), false), None);
        assert!(evidence_of_loss(at(1, 9), at(1, 10), false).is_some());
        assert!(evidence_of_loss(at(2, 9), at(1, 1), false).is_some());
        assert_eq!(evidence_of_loss(at(2, 9), at(1, 1), true), None, "this node replaced it");
    }

    #[test]
    fn an_early_report_is_checked_once_the_core_serves() {
        testing::run(async |context| {
            let detector = detector(&context);
            detector.on_report(2, &report_of_replaced(0));
            context.serve(3).await;
            assert!(!is_suspect(&context));
            detector.check_early_reports();
            assert!(is_suspect(&context));
        });
    }

    #[test]
    fn late_report_spares_only_a_sole_replica_that_was_created_after_the_start() {
        for (nodes, is_created, expected) in [(1, true, false), (1, false, true), (3, true, true)] {
            testing::run(async move |context| {
                context.serve(nodes).await;
                if is_created {
                    context.replicas.serving_mut().as_mut().unwrap().created.insert(ShardNumber(1));
                }
                detector(&context).on_report(2, &report_of_replaced(0));
                assert_eq!(is_suspect(&context), expected, "{nodes} nodes, created: {is_created}");
            });
        }
    }

    #[test]
    fn a_report_about_the_current_process_is_ignored() {
        testing::run(async |context| {
            context.serve(3).await;
            let boot_id = context.node.input().boot_id;
            detector(&context).on_report(2, &v1::RememberedLogs { boot_id, ..report_of_replaced(0) });
            assert!(!is_suspect(&context));
        });
    }

    #[test]
    fn a_report_is_forwarded_to_the_core_that_owns_the_log() {
        testing::run(async |context| {
            context.serve(3).await;
            detector(&context).on_report(2, &report_of_replaced(1));
            let CoreMessage::Remembered { from, remembered } = context.other_core.receive().await else {
                panic!("expected the report");
            };
            assert_eq!((from, *remembered), (2, report_of_replaced(1)));
            assert!(!is_suspect(&context));
        });
    }
}
