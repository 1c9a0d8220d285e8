//! Reads the unique values of keys from a pinned view of a shard, in bounded memory.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_engine::{Direction, PinnedView, ReadError, ScanPage, Slot};
use krita_net::Pool;
use krita_node_base::failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::expiry::has_expired;
use krita_node_machine::indexes::Definition;
use krita_node_machine::spaces::CLAIMS;
use krita_node_machine::unique::{Claim, UniqueValue};
use krita_node_replica::replica::Replica;
use krita_node_replica::replica::reads::read_failure;
use krita_node_replica::replica::source::ReadSource;

/// The most values that are read concurrently.
pub(super) const READS_AT_ONCE: usize = 16;

/// A task yields after parsing a value of this size.
const YIELD_BYTES: usize = 32 << 10;

/// The version and the unique values of one key.
#[derive(Default)]
pub(super) struct KeyState {
    /// 0 if the key is absent or has expired.
    pub(super) version: u64,
    pub(super) values: BTreeSet<UniqueValue>,
    /// The key has too many values in some index, and `values` has none of those.
    pub(super) overflows: bool,
}

/// The keys of a shard at one log index.
pub(super) struct KeyView {
    source: Rc<ReadSource>,
    keys: PinnedView,
    /// The log time at which expiry is evaluated.
    log_time_ms: u64,
    reading: Pool,
}

/// The state machine of a replica that leads its shard, and has applied the entries of earlier leaders.
pub(super) fn led_machine(replica: &Replica) -> Result<&Machine, Failure> {
    replica.led_machine().ok_or_else(|| match replica.is_leader() {
        true => Failure::unavailable(format!("the leader of shard {} is not ready yet", replica.shard())),
        false => replica.group().not_leader(),
    })
}

/// Pins the replica's current state.
pub(super) fn pin(replica: &Replica) -> Result<PinnedView, Failure> {
    replica.store().pinned(replica.engine_shard()).map_err(failure)
}

/// Reads the first claims from `start` up to `end`. The list is shorter than `count` only if there are no more.
pub(crate) async fn read_claims(
    view: &PinnedView,
    start: &[u8],
    end: Option<&[u8]>,
    count: usize,
) -> Result<Vec<Claim>, Failure> {
    let items = view.scan_space(CLAIMS, start, end, count, usize::MAX).await.map_err(failure)?;
    let claims: Option<Vec<Claim>> = items.iter().map(|(item, _)| Claim::decode(item)).collect();
    claims.ok_or_else(|| Failure::unavailable("a stored claim on a unique value is malformed"))
}

impl KeyView {
    pub(super) fn pin(replica: &Replica, log_time_ms: u64, reading: &Pool) -> Result<Self, Failure> {
        Ok(Self {
            source: replica.source().clone(),
            keys: pin(replica)?,
            log_time_ms,
            reading: reading.clone(),
        })
    }

    /// Whether the shard stores any claim on the value.
    pub(super) async fn is_claimed(&self, value: &UniqueValue) -> Result<bool, Failure> {
        let (start, end) = (value.claims_from(0), value.claims_from(u64::MAX));
        Ok(!read_claims(&self.keys, &start, Some(&end), 1).await?.is_empty())
    }

    /// The first stored keys of a range.
    pub(super) async fn page(
        &self,
        range: &KeyRange,
        count: usize,
    ) -> Result<ScanPage<(Bytes, Slot)>, Failure> {
        self.keys.page(range.to_scan(Direction::Forward), count).await.map_err(failure)
    }

    /// The state of each key in those of `indexes` that cover it.
    pub(super) async fn states(
        &self,
        keys: &[Bytes],
        indexes: &[Definition],
    ) -> Result<Vec<KeyState>, Failure> {
        // Each slot is dropped after its use, because it can hold a long value.
        let reads = stream::iter(keys).map(async |key| {
            let slots = self.keys.get_many(&[key]).await.map_err(failure)?;
            self.state(key, slots[0].as_ref(), indexes).await
        });
        reads.buffered(READS_AT_ONCE).collect::<Vec<_>>().await.into_iter().collect()
    }

    /// The state of a key that has this slot.
    pub(super) async fn state(
        &self,
        key: &[u8],
        slot: Option<&Slot>,
        indexes: &[Definition],
    ) -> Result<KeyState, Failure> {
        let Some(slot) = slot.filter(|slot| !has_expired(slot.deadline, self.log_time_ms)) else {
            return Ok(KeyState::default());
        };
        let _memory = self.reading.take(slot.value_length()).await;
        let json = self.source.value(key, slot).await.map_err(failure)?;
        let mut state = KeyState { version: slot.version.0, ..KeyState::default() };
        for index in indexes.iter().filter(|index| index.covers(key)) {
            match UniqueValue::all([index], key, &json) {
                Ok(values) => state.values.extend(values),
                Err(_) => state.overflows = true,
            }
            if json.len() >= YIELD_BYTES {
                self.source.runtime.pause().await;
            }
        }
        Ok(state)
    }
}

fn failure(error: ReadError) -> Failure {
    read_failure(&error)
}
