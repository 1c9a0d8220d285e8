//! Caches the payloads that recovery has read until they are applied. Many shards share a log, and without this cache,
//! each shard would read most of the log again for its own entries.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::types::Index;

/// The memory overhead of a cached payload.
const OVERHEAD_BYTES: usize = 64;

/// The cached payloads of consecutive entries of one shard.
#[derive(Default)]
pub(crate) struct Replayed {
    first: Index,
    payloads: VecDeque<Bytes>,
}

impl Replayed {
    /// Caches the payload of the shard's last entry, if it fits into `budget` and directly follows the cached ones.
    pub(crate) fn keep(&mut self, index: Index, payload: &[u8], budget: &mut usize) {
        let needed = payload.len() + OVERHEAD_BYTES;
        if needed > *budget || !(self.payloads.is_empty() || index == self.end()) {
            return;
        }
        if self.payloads.is_empty() {
            self.first = index;
        }
        *budget -= needed;
        self.payloads.push_back(Bytes::copy_from_slice(payload));
    }

    fn end(&self) -> Index {
        Index(self.first.0 + self.payloads.len() as u64)
    }

    pub(crate) fn get(&self, index: Index) -> Option<&Bytes> {
        let position = index.0.checked_sub(self.first.0)?;
        self.payloads.get(usize::try_from(position).ok()?)
    }

    /// Drops the payloads after `index`.
    pub(crate) fn truncate_after(&mut self, index: Index) {
        let kept = (index.0 + 1).saturating_sub(self.first.0);
        self.payloads.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }

    /// Drops the payloads up to and including `index`.
    pub(crate) fn applied(&mut self, index: Index) {
        while self.first <= index && self.payloads.pop_front().is_some() {
            self.first = self.first.next();
        }
        if self.payloads.is_empty() {
            self.payloads = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replayed_payloads_stay_cached_until_applied_or_truncated() {
        let (mut replayed, mut budget) = (Replayed::default(), 1_000);
        for index in 5..9 {
            replayed.keep(Index(index), &[index as u8], &mut budget);
        }
        assert_eq!(budget, 1_000 - 4 * (1 + OVERHEAD_BYTES));
        let known = |replayed: &Replayed| {
            (0..12)
                .filter_map(|index| replayed.get(Index(index)))
                .map(|payload| payload[0])
                .collect::<Vec<_>>()
        };
        assert_eq!(known(&replayed), [5, 6, 7, 8]);
        replayed.truncate_after(Index(6));
        replayed.keep(Index(8), &[0], &mut budget);
        assert_eq!(known(&replayed), [5, 6], "nothing is cached after a gap");
        replayed.keep(Index(7), &[17], &mut budget);
        replayed.applied(Index(5));
        assert_eq!(known(&replayed), [6, 17]);
        replayed.keep(Index(8), &[0; 1_000], &mut budget);
        assert_eq!(known(&replayed), [6, 17], "the budget is exhausted");
        replayed.applied(Index(20));
        assert_eq!(known(&replayed), []);
        replayed.truncate_after(Index(3));
        replayed.keep(Index(21), &[21], &mut budget);
        assert_eq!(known(&replayed), []);
        assert_eq!(replayed.get(Index(21)).map(|payload| payload[0]), Some(21));
    }
}
