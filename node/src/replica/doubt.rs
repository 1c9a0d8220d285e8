//! Why a replica is suspect, as its store notes it.

use krita_raft::Suspicion;

use crate::meta::META_SHARD;

/// Prefixes of a reason: whether the replica's state is damaged. The store's own reasons have neither.
const DAMAGED: &str = "damaged: ";

const FORGETFUL: &str = "forgetful: ";

/// Longest reason that is kept, in bytes.
const REASON_BYTES_MAX: usize = 400;

/// Why a replica is suspect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Doubt {
    /// Nothing is applied or read until a snapshot is installed.
    pub(crate) is_quarantined: bool,
    pub(crate) reason: String,
    /// The store has noted it.
    pub(crate) is_durable: bool,
}

impl Doubt {
    pub(crate) fn new(suspicion: Suspicion, reason: &str) -> Self {
        let end = reason.floor_char_boundary(REASON_BYTES_MAX);
        let is_quarantined = suspicion == Suspicion::NeedsSnapshot;
        Self { is_quarantined, reason: reason[..end].to_owned(), is_durable: false }
    }

    /// Reads the store's note. `is_state_damaged`: the store has just found damage.
    pub(crate) fn restored(text: &str, is_state_damaged: bool) -> Self {
        let (is_damaged, reason) = match text.strip_prefix(DAMAGED) {
            Some(reason) => (true, reason),
            None => (is_state_damaged, text.strip_prefix(FORGETFUL).unwrap_or(text)),
        };
        let suspicion = if is_damaged { Suspicion::NeedsSnapshot } else { Suspicion::Forgetful };
        Self { is_durable: true, ..Self::new(suspicion, reason) }
    }

    /// The text for the store's note.
    pub(crate) fn text(&self) -> String {
        format!("{}{}", if self.is_quarantined { DAMAGED } else { FORGETFUL }, self.reason)
    }

    pub(crate) fn suspicion(&self) -> Suspicion {
        if self.is_quarantined { Suspicion::NeedsSnapshot } else { Suspicion::Forgetful }
    }
}

/// The note for a replica that lost entries but whose state is good.
pub(crate) fn forgetful_text(reason: &str) -> String {
    Doubt::new(Suspicion::Forgetful, reason).text()
}

/// Describes the keys of a shard, for reports of lost data.
pub(crate) fn key_range(shard: u32, shard_count: u32) -> String {
    if shard == META_SHARD.0 {
        return "the cluster's members, shard map, settings and jobs".to_owned();
    }
    let bound = |shard: u32| (u128::from(shard) << 64).div_ceil(u128::from(shard_count.max(1)));
    let (first, end) = (bound(shard.saturating_sub(1)), bound(shard));
    format!("keys with an XXH3-64 hash from {first:016x} to {:016x}", end.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_noted_is_what_is_restored() {
        for suspicion in [Suspicion::Forgetful, Suspicion::NeedsSnapshot] {
            let doubt = Doubt { is_durable: true, ..Doubt::new(suspicion, "its end is missing") };
            assert_eq!(Doubt::restored(&doubt.text(), false), doubt);
            assert_eq!(doubt.suspicion(), suspicion);
        }
        assert!(Doubt::restored("run-1-2: corruption at byte 4096", true).is_quarantined);
        assert!(!Doubt::restored("segment-1: corruption at byte 4096", false).is_quarantined);
        assert!(!Doubt::restored(&forgetful_text("lost"), false).is_quarantined);
        assert!(Doubt::new(Suspicion::Forgetful, &"é".repeat(400)).text().len() < 512);
    }

    #[test]
    fn the_range_of_a_shard_holds_the_hashes_of_its_keys() {
        assert_eq!(key_range(1, 1), "keys with an XXH3-64 hash from 0000000000000000 to ffffffffffffffff");
        assert_eq!(key_range(2, 4), "keys with an XXH3-64 hash from 4000000000000000 to 7fffffffffffffff");
        assert_eq!(key_range(3, 3), "keys with an XXH3-64 hash from aaaaaaaaaaaaaaab to ffffffffffffffff");
    }
}
