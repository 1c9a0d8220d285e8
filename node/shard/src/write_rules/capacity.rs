//! Limits what each token may store for idempotency keys, and measures how near the tokens are to their limits.
//!
//! The state machine enforces `idempotency_records_max`. Disk space differs between replicas, so the leader enforces
//! the limit on disk space, with a dynamic threshold as in shared-memory switches (Choudhury and Hahne, 1998): a
//! token's records on this core may take as much space as is still free. A token thus never takes all the remaining
//! space, and the token with the most data is rejected first.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::TokenTag;
use krita_node_machine::idempotency_records::Ledger;
use krita_node_metadata::MetaState;
use krita_proto::error::ErrorCode;
use krita_runtime::Instant;

/// The node logs a warning about a token that has used this fraction of a limit. The alert `KritaIdempotencyNearLimit`
/// uses the same threshold.
const WARNING_FRACTION: f64 = 0.7;

const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The tokens' use of one core's disk.
#[derive(Default)]
pub struct Capacity {
    /// Bytes of idempotency records per token, summed over this core's replicas at the last measurement.
    bytes: RefCell<BTreeMap<TokenTag, u64>>,
    warn_at: Cell<Instant>,
}

/// The token that is nearest to a limit.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Fullest {
    pub token: TokenTag,
    /// The used fraction of the limit, from 0 to 1. At 1, the token's new keys are rejected.
    pub fraction: f64,
}

impl Capacity {
    /// Adds up the ledgers of the core's replicas.
    pub fn measure<'a>(&self, ledgers: impl Iterator<Item = &'a Ledger>) {
        let mut bytes = BTreeMap::<TokenTag, u64>::new();
        for (token, usage) in ledgers.flat_map(Ledger::tokens) {
            let sum = bytes.entry(token).or_default();
            *sum = sum.saturating_add(usage.bytes);
        }
        self.bytes.replace(bytes);
    }

    /// Fails if a token may not bind a new key on a shard whose disks have this much spare space.
    pub fn check_binding(&self, token: TokenTag, spare_bytes: u64) -> Result<(), Failure> {
        if self.bytes.borrow().get(&token).is_none_or(|bytes| *bytes <= spare_bytes) {
            return Ok(());
        }
        Err(Failure::new(
            ErrorCode::ResourceExhausted,
            "cannot accept a new idempotency key: this token's keys take more disk space than is still free; add disk \
             space, or retry once its older keys have expired; nothing was applied",
        ))
    }

    /// Fails if a token may not store the first outcome of a bound key. Checking bindings is not enough: outcomes can
    /// be large and can all go to one shard, while their bindings are on other cores. The threshold is higher than for
    /// bindings, so that bindings are normally rejected first. Without any spare space, the rules for a full disk apply
    /// instead.
    pub(super) fn check_outcome(&self, token: TokenTag, spare_bytes: u64) -> Result<(), Failure> {
        if spare_bytes == 0 { Ok(()) } else { self.check_binding(token, spare_bytes.saturating_mul(2)) }
    }

    /// Returns the token that uses the most disk space. A token reaches its limit when its records are as large as the
    /// remaining spare space.
    pub fn fullest_by_disk(&self, spare_bytes: u64) -> Fullest {
        let bytes = self.bytes.borrow();
        let largest = bytes.iter().max_by_key(|(_, bytes)| **bytes);
        largest.map_or_else(Fullest::default, |(token, bytes)| {
            Fullest::new(*token, *bytes, bytes.midpoint(spare_bytes))
        })
    }

    /// Logs which token is near a limit, because metrics do not name tokens.
    pub fn warn(&self, now: Instant, fullest: Fullest, limit: &str, state: &MetaState) {
        if fullest.fraction < WARNING_FRACTION || now < self.warn_at.get() {
            return;
        }
        self.warn_at.set(now + WARNING_INTERVAL);
        let names = state.tokens().keys().map(|name| format!("token:{name}"));
        let mut names = names.chain(["admin", "anyone"].map(str::to_owned));
        let caller = names.find(|name| TokenTag::of(name) == fullest.token);
        tracing::warn!(
            caller = caller.as_deref().unwrap_or("unknown"),
            limit,
            percent = (100.0 * fullest.fraction) as u64,
            "a token's idempotency keys are near their limit"
        );
    }
}

/// The error of a token that has reached `idempotency_records_max`.
pub fn at_capacity(shard: krita_node_metadata::ShardNumber) -> Failure {
    let message = format!(
        "cannot accept a new idempotency key: this token has reached the setting idempotency_records_max on shard \
         {shard}; raise it, or retry once older keys have expired; nothing was applied"
    );
    Failure::new(ErrorCode::ResourceExhausted, message)
}

impl Fullest {
    fn new(token: TokenTag, used: u64, limit: u64) -> Self {
        Self { token, fraction: (used as f64 / limit.max(1) as f64).min(1.0) }
    }

    /// The token with the most records on a shard.
    pub fn by_records(ledger: &Ledger, records_max: u64) -> Self {
        let largest = ledger.tokens().max_by_key(|(_, usage)| usage.records);
        largest.map_or_else(Self::default, |(token, usage)| Self::new(token, usage.records, records_max))
    }

    pub fn max(self, other: Self) -> Self {
        if other.fraction > self.fraction { other } else { self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bindings_are_rejected_before_outcomes_and_after_the_warning() {
        let (capacity, token) = (Capacity::default(), TokenTag(1));
        capacity.bytes.replace(BTreeMap::from([(token, 1_000), (TokenTag(2), 10)]));
        let at = |spare| {
            let is_near = capacity.fullest_by_disk(spare).fraction >= WARNING_FRACTION;
            [
                is_near,
                capacity.check_binding(token, spare).is_err(),
                capacity.check_outcome(token, spare).is_err(),
            ]
        };
        assert_eq!(at(2_000), [false, false, false]);
        assert_eq!(at(1_000), [true, false, false]);
        assert_eq!(at(999), [true, true, false]);
        assert_eq!(at(499), [true, true, true]);
        assert_eq!(at(0), [true, true, false]);
        assert!(capacity.check_binding(TokenTag(2), 499).is_ok());
    }
}
