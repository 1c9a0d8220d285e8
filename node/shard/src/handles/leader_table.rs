//! Which nodes lead the shards that the other cores of this node own. Each core has a table, and sends the others its
//! own row whenever that changes. A row may be outdated, so it only selects the first attempt of a request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use krita_node_request::core_messages::CoreLeaders;
use krita_proto::sharding::ShardNumber;
use krita_runtime::CoreId;

/// The latest row of each core.
#[derive(Default)]
pub struct LeaderTable(RefCell<BTreeMap<CoreId, Arc<CoreLeaders>>>);

/// What a core has reported about one of its shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reported {
    /// The number of the leader's node.
    Leader(u32),
    NoReplica,
    /// The replica knows no leader, or the core has not reported yet.
    Unknown,
}

impl LeaderTable {
    pub fn get(&self, owner: CoreId, shard: ShardNumber) -> Reported {
        let rows = self.0.borrow();
        let Some(row) = rows.get(&owner) else { return Reported::Unknown };
        match row.leaders.binary_search_by_key(&shard, |(shard, _)| *shard) {
            Ok(position) => row.leaders[position].1.map_or(Reported::Unknown, Reported::Leader),
            Err(_) => Reported::NoReplica,
        }
    }

    /// Records this core's replicas, in ascending order. Returns the new row for the other cores, if it has changed.
    pub fn update_own<I: Iterator<Item = (ShardNumber, Option<u32>)>>(
        &self,
        core: CoreId,
        leaders: impl Fn() -> I,
    ) -> Option<Arc<CoreLeaders>> {
        let sequence = match self.0.borrow().get(&core) {
            Some(row) if row.leaders.iter().copied().eq(leaders()) => return None,
            Some(row) => row.sequence + 1,
            None => 0,
        };
        let row = Arc::new(CoreLeaders { core, sequence, leaders: leaders().collect() });
        self.learn(row.clone());
        Some(row)
    }

    /// Installs a core's row. A message that waited for a full queue can arrive after a newer one, and is ignored.
    pub fn learn(&self, row: Arc<CoreLeaders>) {
        let mut rows = self.0.borrow_mut();
        if rows.get(&row.core).is_none_or(|known| known.sequence < row.sequence) {
            rows.insert(row.core, row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_cores_learn_each_change_once_and_in_order() {
        let (owner, other) = (LeaderTable::default(), LeaderTable::default());
        let report = |leader| {
            owner.update_own(CoreId(1), || [(ShardNumber(2), leader), (ShardNumber(4), None)].into_iter())
        };
        let known = || [2, 3, 4].map(|shard| other.get(CoreId(1), ShardNumber(shard)));
        assert_eq!(known(), [Reported::Unknown; 3]);
        let older = report(Some(7)).unwrap();
        assert!(report(Some(7)).is_none());
        other.learn(report(Some(8)).unwrap());
        other.learn(older);
        assert_eq!(known(), [Reported::Leader(8), Reported::NoReplica, Reported::Unknown]);
    }
}
