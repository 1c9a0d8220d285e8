//! Lets a component of one core run at most one background task for each shard.

use std::cell::RefCell;
use std::collections::BTreeSet;

use krita_proto::sharding::ShardNumber;

use crate::handles::ReplicaSet;
use crate::replica::Replica;

/// The shards that have a task of one component.
#[derive(Default)]
pub struct ShardTasks {
    running: RefCell<BTreeSet<ShardNumber>>,
}

impl ShardTasks {
    /// Calls `task_of` for each replica whose shard has no task, and returns the new tasks. The caller must spawn each
    /// of them, and each must call [`Self::finish`] at its end.
    ///
    /// `task_of` must not spawn the task itself: a task may start at once, and the replicas are borrowed meanwhile.
    #[must_use]
    pub fn begin<T>(&self, replicas: &ReplicaSet, mut task_of: impl FnMut(&Replica) -> Option<T>) -> Vec<T> {
        let (mut running, mut tasks) = (self.running.borrow_mut(), Vec::new());
        for replica in replicas.serving().iter().flat_map(|serving| serving.replicas.values()) {
            if !running.contains(&replica.shard())
                && let Some(task) = task_of(replica)
            {
                running.insert(replica.shard());
                tasks.push(task);
            }
        }
        tasks
    }

    /// Records that the shard's task has ended.
    pub fn finish(&self, shard: ShardNumber) {
        self.running.borrow_mut().remove(&shard);
    }
}
