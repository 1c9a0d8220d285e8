//! The leader's side of writes. Start with `pipeline`, which has the whole path.
//!
//! | Module | Job |
//! |---|---|
//! | `pipeline` | Takes a write through its stages: deduplicate, lock, resolve, admit, propose |
//! | `log_pressure` | Tells the governor when a large write may start, and why writes are slow |
//! | `deduplicator` | Finds the other copies of a request, so that no response contradicts them |
//! | `idempotency` | Commits the bindings of idempotency keys, reads their records, and deletes old ones |
//! | `conditions` | Resolves conditions on values to conditions on versions |
//! | `patch` | Resolves JSON merge patches to puts |
//! | `batch_parts` | Takes the independent parts of a batch through the stages, and proposes them as one entry |
//! | `divided_batches` | Executes a batch whose keys belong to several shards |
//! | `range_delete` | Lists a page of a range's keys, and deletes them in batches |
//! | `spans` | Finds the deletes of adjacent keys, whose entries need not list them |

use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_shard::handles::Handles;
use krita_node_shard::replication::disk_space::DiskSpaceMonitor;
use krita_node_shard::write_rules::WriteRules;

use crate::unique::UniqueChecker;

pub mod batch_parts;
pub(crate) mod conditions;
pub mod deduplicator;
pub mod divided_batches;
mod idempotency;
pub mod log_pressure;
mod patch;
pub mod pipeline;
pub mod range_delete;
mod spans;
pub mod testing;
#[cfg(test)]
mod tests;

/// The components of one core that both the pipeline and the coordinator of transactions call.
pub struct Stages {
    pub deduplicator: deduplicator::Deduplicator,
    pub records: Rc<idempotency::IdempotencyRecords>,
    pub(crate) patcher: patch::Patcher,
    pub unique: UniqueChecker,
    pub write_rules: Rc<WriteRules>,
}

impl Stages {
    pub fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>) -> Rc<Self> {
        let write_rules = Rc::new(WriteRules::new(handles, disk_space));
        let records = Rc::new(idempotency::IdempotencyRecords::new(handles, write_rules.clone()));
        let deduplicator = deduplicator::Deduplicator::new(handles, records.clone());
        Rc::new(Self {
            deduplicator,
            records,
            patcher: patch::Patcher::new(handles),
            unique: UniqueChecker::new(handles),
            write_rules,
        })
    }
}

fn closed() -> Failure {
    Failure::not_ready("the shard is not open on this node")
}
