//! Chooses the number of a new shard, and with it the shard's cores.
//!
//! A node assigns a shard to a core by the shard's number modulo the node's core count. So the replicas of a shard have
//! the same core number on nodes of equal size, and the cores fill evenly only if the remainders are evenly used.

use std::collections::BTreeSet;

use krita_proto::ordering::CollectTree as _;

use crate::map::Shard;
use crate::settings::Setting;
use crate::state::MetaState;
use crate::types::{MAP_SHARDS_MAX, ShardNumber};

/// The maximum number of candidates from which a split chooses the number of its new shard, without and with
/// `balance_cores`. The choice is part of the state machine, so neither may change.
const NUMBERS_TRIED_MAX: u32 = 64;
const BALANCED_NUMBERS_TRIED_MAX: u32 = 1024;

/// How many shards are on each core number, for each distinct core count of the members.
pub(crate) struct CoreOccupancy {
    /// One list per core count, indexed by the remainder of a shard's number.
    sizes: Vec<Vec<usize>>,
}

impl CoreOccupancy {
    pub(crate) fn new(state: &MetaState, shards: impl Iterator<Item = ShardNumber>) -> Self {
        let core_counts: BTreeSet<u32> =
            state.members().map(|member| member.node.cores.max(1)).collect_tree();
        let sizes = core_counts.into_iter().map(|cores| vec![0; cores as usize]).collect();
        let mut occupancy = Self { sizes };
        for shard in shards {
            occupancy.counts_mut(shard).for_each(|count| *count += 1);
        }
        occupancy
    }

    /// How many shards are on the cores of this number, summed over the core counts.
    pub(crate) fn at(&self, shard: ShardNumber) -> usize {
        self.sizes.iter().map(|counts| counts[shard.0 as usize % counts.len()]).sum()
    }

    /// Like [`Self::at`] for a shard that is counted, but without that shard.
    pub(crate) fn beside(&self, shard: ShardNumber) -> usize {
        self.at(shard) - self.sizes.len()
    }

    /// Stops counting a shard.
    pub(crate) fn remove(&mut self, shard: ShardNumber) {
        self.counts_mut(shard).for_each(|count| *count -= 1);
    }

    fn counts_mut(&mut self, shard: ShardNumber) -> impl Iterator<Item = &mut usize> {
        self.sizes.iter_mut().map(move |counts| {
            let remainder = shard.0 as usize % counts.len();
            &mut counts[remainder]
        })
    }
}

/// The lowest unused number that puts a new shard on the cores with the fewest shards; `None` if none is left. No
/// number is skipped until a merge has happened.
pub(crate) fn number_for_split(state: &MetaState) -> Option<ShardNumber> {
    let is_in_use = |shard: &Shard| shard.arc_start.is_some() || shard.transfer.is_some();
    let in_use = state.map().shards().filter(|(_, shard)| is_in_use(shard)).map(|(number, _)| number);
    let occupancy = CoreOccupancy::new(state, in_use);
    let tried_max = match state.settings().get(Setting::BalanceCores) {
        0 => NUMBERS_TRIED_MAX,
        _ => BALANCED_NUMBERS_TRIED_MAX,
    };
    let tried = state.members().map(|member| member.node.cores).max()?.min(tried_max);
    let first = state.map().next_number().0;
    let candidates = (first..(first + tried).min(MAP_SHARDS_MAX as u32)).map(ShardNumber);
    candidates.min_by_key(|number| occupancy.at(*number))
}
