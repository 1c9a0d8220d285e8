//! A minimal stand-in for the node, for tests that write for a long time.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_engine::{
    CheckpointMeta, EntryRecord, LogError, Options, RecoveredShard, ReplicaId, ShardId, Store, Term, open,
};
use krita_runtime::sim::Random;

use super::*;

pub const SHARDS: u32 = 3;

pub fn with(options: Options, world: &World) -> (Store, Vec<RecoveredShard>) {
    let opened = world.simulation.block_on(world.host, |runtime| open(runtime, options));
    opened.unwrap_or_else(|error| panic!("the log opens: {error}"))
}

/// Drives a store as a node does: writes entries in order, and takes checkpoints when they are due.
#[derive(Clone)]
pub struct Node {
    pub store: Store,
    pub state: Rc<std::cell::RefCell<State>>,
}

impl Node {
    pub fn create(options: Options, world: &World) -> Self {
        let (store, _) = with(options, world);
        let created = store.clone();
        world.run(async move {
            for shard in 1..=SHARDS {
                let replica = ReplicaId(u64::from(shard));
                created.create_shard(ShardId(shard), replica, CheckpointMeta::default()).await.unwrap();
            }
        });
        Self { store, state: Rc::default() }
    }

    /// Returns the shard of a key, which depends on the key's first letter. One model state can therefore hold the keys
    /// of all shards.
    pub fn shard(key: &[u8]) -> ShardId {
        ShardId(1 + u32::from(key[0]) % SHARDS)
    }

    pub async fn write(&self, operation: Operation) {
        self.write_all(vec![operation]).await;
    }

    /// Writes operations together, each as an entry, and applies them.
    pub async fn write_all(&self, operations: Vec<Operation>) {
        self.try_write_all(operations, false).await.unwrap();
    }

    /// Like [`Node::write_all`], for a disk that may be full.
    pub async fn try_write_all(
        &self,
        operations: Vec<Operation>,
        may_use_reserve: bool,
    ) -> Result<(), LogError> {
        let mut entries: BTreeMap<ShardId, Vec<EntryRecord>> = BTreeMap::new();
        for operation in operations {
            let (Operation::Put(key, _) | Operation::Delete(key)) = &operation;
            let shard = Self::shard(key);
            let entries = entries.entry(shard).or_default();
            let index = self.store.last_index(shard).unwrap().0 + 1 + entries.len() as u64;
            entries.push(entry(index, 1, &[operation]));
        }
        let mut batch = self.store.batch();
        batch.may_use_reserve(may_use_reserve);
        for (shard, entries) in &entries {
            entries.iter().for_each(|entry| batch.entry(*shard, entry.clone()));
        }
        self.store.write(batch).await?;
        for (shard, record) in
            entries.iter().flat_map(|(shard, entries)| entries.iter().map(|entry| (*shard, entry)))
        {
            let changes = changes(record.index, &record.payload, &mut self.state.borrow_mut(), false);
            self.store.apply(shard, record.index, changes);
        }
        Ok(())
    }

    pub async fn checkpoint(&self, shard: ShardId) {
        let applied = self.store.applied(shard).unwrap();
        let meta = CheckpointMeta { applied, term: Term(1), ..CheckpointMeta::default() };
        let taken = self.store.checkpoint(shard, meta).await;
        taken.unwrap_or_else(|error| panic!("{error}: {:?}", self.store.statistics()));
    }

    pub async fn checkpoint_all(&self) {
        for shard in self.store.shards() {
            self.checkpoint(shard).await;
        }
    }

    pub async fn checkpoint_due(&self) {
        if let Some(shard) = self.store.checkpoint_due(|_| true) {
            self.checkpoint(shard).await;
        }
    }

    pub async fn check(&self) {
        let mut found = State::new();
        for shard in self.store.shards() {
            found.extend(content(&self.store, shard).await);
        }
        let state = self.state.borrow().clone();
        assert_eq!(found.len(), state.len());
        assert!(found == state, "every value is what was written last");
    }
}

pub fn key(number: u64) -> String {
    format!("{}{number:05}", ['a', 'b', 'c'][(number % 3) as usize])
}

pub fn value(random: &Random, length: u64) -> Bytes {
    vec![random.next() as u8; length as usize].into()
}
