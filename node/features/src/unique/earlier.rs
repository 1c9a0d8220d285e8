//! Chooses the earlier claims that the reply to a registration lists.
//!
//! One challenge of a key answers for all its claims on a value, so the claimant needs only the first. The repeats,
//! which lost messages leave behind, are listed only so that it can remove them. They must not truncate the reply:
//! while their key has the value, only a claimant that has seen every other key removes them.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_machine::command::unique::STEP_CLAIMS_MAX;
use krita_node_machine::unique::{Claim, UniqueValue};
use krita_proto::v1;

/// The most first claims, and the most repeats, in one reply.
const FIRST_MAX: usize = 6 * STEP_CLAIMS_MAX;
const REPEATS_MAX: usize = 2 * STEP_CLAIMS_MAX;

#[derive(Default)]
pub(super) struct EarlierClaims {
    listed: Vec<Bytes>,
    /// The value and key of each listed claim.
    known: BTreeSet<(UniqueValue, Bytes)>,
    is_truncated: bool,
}

impl EarlierClaims {
    pub(super) fn add(&mut self, claim: &Claim) {
        let pair = (claim.value, claim.key.clone());
        if self.known.contains(&pair) {
            if self.listed.len() - self.known.len() < REPEATS_MAX {
                self.listed.push(claim.encode());
            }
        } else if self.known.len() < FIRST_MAX {
            self.known.insert(pair);
            self.listed.push(claim.encode());
        } else {
            self.is_truncated = true;
        }
    }

    /// Whether a key that has claimed one of the values is missing.
    pub(super) fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    /// The reply to a registration at `version`.
    pub(super) fn into_reply(self, version: u64) -> v1::ClaimStepReply {
        v1::ClaimStepReply {
            version,
            earlier: self.listed,
            truncated: self.is_truncated,
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(key: usize, version: u64) -> Claim {
        let encoded = [&[0; 32][..], &version.to_be_bytes()[..], key.to_string().as_bytes()].concat();
        Claim::decode(&Bytes::from(encoded)).unwrap()
    }

    #[test]
    fn repeated_claims_hide_no_other_key() {
        let mut earlier = EarlierClaims::default();
        (1..5000).for_each(|version| earlier.add(&claim(0, version)));
        earlier.add(&claim(1, 5000));
        let reply = earlier.into_reply(5001);
        assert_eq!((reply.truncated, reply.earlier.len()), (false, REPEATS_MAX + 2));
        assert_eq!(reply.earlier.last(), Some(&claim(1, 5000).encode()));
    }

    #[test]
    fn reply_is_truncated_once_a_key_is_missing() {
        let mut earlier = EarlierClaims::default();
        (0..FIRST_MAX).for_each(|key| earlier.add(&claim(key, 1)));
        assert!(!earlier.is_truncated());
        earlier.add(&claim(FIRST_MAX, 1));
        assert!(earlier.into_reply(2).truncated);
    }
}
