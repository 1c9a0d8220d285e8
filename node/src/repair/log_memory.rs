//! What this core remembers of the logs of other nodes: how far each said that it is durable.
//!
//! A log that lost its end may look whole: the disk never wrote its last batches though it said so, or its files were
//! replaced. A replica cannot tell that it lost entries. But every burst says how far the sender's logs are durable,
//! so peers know, and tell the node in their hello when it has restarted. Acknowledgements travel in such bursts: a
//! leader that relies on one remembers the batch that it rests on.
//!
//! Memory is kept lazily in a small file, so that it outlives most restarts of its own. It is a safeguard against disks
//! that lie, not a part of Raft: to lose it, or an old one, is harmless.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::LogMark;
use krita_proto::v1;
use krita_raft::Suspicion;
use krita_runtime::{CoreId, Runtime};

use crate::config::Config;
use crate::context::messages::CoreMessage;
use crate::core::Core;
use crate::peers::log_memory::LogMemory;

/// How often memory goes to its file, if it has changed.
const KEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Largest file that is read, and most logs of one node that are remembered.
const FILE_BYTES_MAX: usize = 1 << 20;

/// How much of it is kept that comes before this core serves.
const EARLY_MAX: usize = 4096;

fn path(config: &Config, core: CoreId) -> PathBuf {
    config.data_directory.join(format!("peer-logs-{}", core.0))
}

/// Why a log must have lost something, if it must: a peer remembers more of it than was found.
fn objection(found: LogMark, remembered: LogMark, was_replaced: bool) -> Option<String> {
    if found.nonce != remembered.nonce {
        return (!was_replaced).then(|| "its files were replaced".to_owned());
    }
    (remembered.sequence > found.sequence).then(|| {
        format!(
            "it ends at batch {}, but batch {} was reported as durable",
            found.sequence, remembered.sequence
        )
    })
}

impl<R: Runtime> Core<R> {
    /// Takes up what an earlier process of this node remembered.
    pub(crate) async fn recall_logs(&self) {
        let path = path(self.node.config(), self.runtime.core());
        let Ok(file) = self.runtime.read_small_file(&path, FILE_BYTES_MAX).await else { return };
        match LogMemory::decode(&file) {
            Some(memory) => self.peers.set_memory(memory),
            None => {
                tracing::warn!(path = %path.display(), "ignoring a corrupt file of peer log positions")
            }
        }
    }

    /// Keeps what is remembered in a file, lazily.
    pub(crate) async fn keep_memory(self: Rc<Self>) {
        let path = path(self.node.config(), self.runtime.core());
        let mut kept = LogMemory::default();
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(KEEP_INTERVAL).await;
            let memory = self.peers.memory();
            if memory != kept && !self.lifecycle.is_ending() {
                match self.runtime.replace_small_file(&path, &memory.encode()).await {
                    Ok(()) => kept = memory,
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot save the log positions of the peers")
                    }
                }
            }
        }
    }

    /// A peer says what it remembers of this node's logs. Must be heard before anything else that it says.
    pub(crate) fn on_remembered(self: &Rc<Self>, from: u32, remembered: &v1::RememberedLogs) {
        if remembered.boot_id == self.node.input().boot_id {
            return;
        }
        if !self.replicas.is_serving() {
            let mut early = self.early_memory.borrow_mut();
            if early.len() < EARLY_MAX {
                early.push((from, remembered.clone()));
            }
            return;
        }
        let mut elsewhere: BTreeMap<CoreId, Vec<v1::LogMark>> = BTreeMap::new();
        for mark in &remembered.logs {
            let Some(owner) = self.core_of_log(mark.log) else { continue };
            match owner == self.runtime.core() {
                true => self.hold_against(from, mark),
                false => elsewhere.entry(owner).or_default().push(*mark),
            }
        }
        for (core, logs) in elsewhere.into_iter().filter(|(core, _)| core.0 < self.mesh.cores()) {
            let remembered = Box::new(v1::RememberedLogs { logs, ..remembered.clone() });
            self.mesh.send(core, CoreMessage::Remembered { from, remembered });
        }
    }

    /// Hears what was said before this core served: it is said once.
    pub(crate) fn hear_early_memory(self: &Rc<Self>) {
        for (from, remembered) in self.early_memory.take() {
            self.on_remembered(from, &remembered);
        }
    }

    fn core_of_log(&self, log: u32) -> Option<CoreId> {
        let log = u16::try_from(log).ok()?;
        let guard = self.replicas.serving();
        let cluster = &guard.as_ref()?.cluster;
        (log < cluster.logs_total).then(|| cluster.core_of_log(log))
    }

    fn hold_against(self: &Rc<Self>, from: u32, mark: &v1::LogMark) {
        let remembered = LogMark { nonce: mark.nonce, sequence: mark.sequence };
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let position = serving.logs.iter().position(|log| u32::from(log.number) == mark.log);
        let Some((position, log)) = position.map(|position| (position, &serving.logs[position])) else {
            return;
        };
        let Some(what) = objection(log.found, remembered, log.was_replaced) else { return };
        let reason = format!("log {} has lost its latest writes, according to node {from}: {what}", mark.log);
        let of_this_log = serving.replicas.values_mut().filter(|replica| replica.log == position);
        // Several peers remember, and each says so at every connection; once in a life is enough, healed or not.
        for replica in of_this_log.filter(|replica| !replica.lifecycle().has_been_suspect()) {
            self.replication.suspects.suspect_replica(replica, Suspicion::Forgetful, &reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_ends_early_or_was_replaced_is_objected_to() {
        let at = |nonce, sequence| LogMark { nonce, sequence };
        assert_eq!(objection(at(1, 9), at(1, 9), false), None);
        assert_eq!(objection(at(1, 9), at(1, 8), false), None);
        assert!(objection(at(1, 9), at(1, 10), false).is_some());
        assert!(objection(at(2, 9), at(1, 1), false).is_some());
        assert_eq!(objection(at(2, 9), at(1, 1), true), None, "this node knows");
    }
}
