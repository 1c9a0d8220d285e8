//! Reads the unique values of keys from a pinned view of a shard, in bounded memory.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_engine::{Direction, PinnedView, ReadError, ScanPage, Slot};
use krita_net::Pool;
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::expiry::has_expired;
use krita_node_machine::indexes::{Definition, LiveIndexes};
use krita_node_machine::spaces::{CLAIMS, INDEXES};
use krita_node_machine::unique::{Claim, Demand, Demands, UniqueValue, VALUE_BYTES};
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::replica::source::ReadSource;

/// The most values that are read concurrently.
pub(super) const READS_AT_ONCE: usize = 16;

/// A task yields after parsing a value of this size.
const YIELD_BYTES: u64 = 32 << 10;

/// The version and the unique values of one key.
#[derive(Default)]
pub(super) struct KeyState {
    /// 0 if the key is absent or has expired.
    pub(super) version: u64,
    /// None of an index in which the key has too many.
    pub(super) values: BTreeSet<UniqueValue>,
}

/// The keys of a shard at one log index.
pub(super) struct KeyView {
    source: Rc<ReadSource>,
    keys: PinnedView,
    /// The log time at which expiry is evaluated.
    log_time_ms: u64,
    reading: Pool,
    indexes: Arc<LiveIndexes>,
    /// See [`Self::with_prepared`].
    prepared: Vec<Claim>,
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
pub async fn read_claims(
    view: &PinnedView,
    start: &[u8],
    end: Option<&[u8]>,
    count: usize,
) -> Result<Vec<Claim>, Failure> {
    let items = view.scan_space(CLAIMS, start, end, count, usize::MAX).await.map_err(failure)?;
    let claims: Option<Vec<Claim>> = items.iter().map(|(item, _)| Claim::decode(item)).collect();
    claims.ok_or_else(malformed)
}

/// Like [`read_claims`], for the claims on one value. If it has none, the filters of the runs usually show that.
pub(super) async fn read_claims_on(
    view: &PinnedView,
    value: &UniqueValue,
    start: &[u8],
    count: usize,
) -> Result<Vec<Claim>, Failure> {
    let mut scan = view.probe(CLAIMS, &value.claims_from(0)[..VALUE_BYTES], start).await;
    let mut claims = Vec::new();
    while claims.len() < count
        && let Some((item, slot)) = scan.next().await.map_err(failure)?
    {
        claims.extend(
            slot.map(|_| Claim::decode(&Bytes::copy_from_slice(item)).ok_or_else(malformed)).transpose()?,
        );
    }
    Ok(claims)
}

impl KeyView {
    pub(super) fn pin(replica: &Replica, log_time_ms: u64, reading: &Pool) -> Result<Self, Failure> {
        Ok(Self {
            source: replica.source().clone(),
            keys: pin(replica)?,
            log_time_ms,
            reading: reading.clone(),
            indexes: led_machine(replica)?.indexes().shared().clone(),
            prepared: Vec::new(),
        })
    }

    /// Records the prepared rivals of `demands`. The machine must be at the view's log index, or a transaction could
    /// finish in between, and be neither here nor among the entries.
    pub(super) fn with_prepared(self, machine: &Machine, demands: &Demands) -> Self {
        Self { prepared: machine.prepared_rivals(demands), ..self }
    }

    /// Whether the shard stores a claim on the value, other than one of the key `own`.
    pub(super) async fn is_claimed(&self, value: &UniqueValue, own: Option<&Bytes>) -> Result<bool, Failure> {
        let claims = read_claims_on(&self.keys, value, &[], 2).await?;
        Ok(claims.len() > 1 || claims.iter().any(|claim| Some(&claim.key) != own))
    }

    /// The claims that other keys imply on the wanted values of probed indexes: by having the value, even if they have
    /// expired, or by having prepared it.
    pub(super) async fn rivals(&self, demands: &Demands) -> Result<Vec<Claim>, Failure> {
        let probes =
            stream::iter(demands.probes()).map(|(demand, prefix)| self.stored_rivals(demand, prefix));
        let mut rivals = Vec::new();
        for found in probes.buffered(READS_AT_ONCE).collect::<Vec<_>>().await {
            rivals.append(&mut found?);
        }
        // These come last, because a challenge waits for their locks.
        rivals.extend_from_slice(&self.prepared);
        Ok(rivals)
    }

    async fn stored_rivals(&self, demand: &Demand, prefix: &[u8]) -> Result<Vec<Claim>, Failure> {
        let (mut entries, mut rivals) = (self.keys.probe(INDEXES, prefix, &[]).await, Vec::new());
        while let Some((entry, stamp)) = entries.next().await.map_err(failure)? {
            let key = &entry[prefix.len()..];
            let Some(index) =
                self.indexes.get(demand.value.index).filter(|_| stamp.is_some() && key != demand.key)
            else {
                continue;
            };
            // The entry may be stale, and long values can share a term.
            let has_value = |json: &[u8]| {
                UniqueValue::all([&index.definition], key, json).is_ok_and(|all| all.contains(&demand.value))
            };
            match self.keys.get_many(&[key]).await.map_err(failure)?.remove(0) {
                Some(slot) if self.with_value(key, &slot, has_value).await? => {
                    rivals.push(Claim::implied(demand.value, Bytes::copy_from_slice(key)));
                }
                _ => self.source.store.record_stale_lookup(self.source.shard, key),
            }
        }
        Ok(rivals)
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
    async fn state(
        &self,
        key: &[u8],
        slot: Option<&Slot>,
        indexes: &[Definition],
    ) -> Result<KeyState, Failure> {
        let Some(slot) = slot.filter(|slot| self.is_live(slot)) else { return Ok(KeyState::default()) };
        let covering = indexes.iter().filter(|index| index.covers(key));
        let mut values = BTreeSet::new();
        for index in covering {
            values.extend(
                self.with_value(key, slot, |json| UniqueValue::all([index], key, json))
                    .await?
                    .unwrap_or_default(),
            );
        }
        Ok(KeyState { version: slot.version.0, values })
    }

    pub(super) fn is_live(&self, slot: &Slot) -> bool {
        !has_expired(slot.deadline, self.log_time_ms)
    }

    /// Passes a key's value to `parse`, within the memory for reading.
    pub(super) async fn with_value<T>(
        &self,
        key: &[u8],
        slot: &Slot,
        parse: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, Failure> {
        let _memory = self.reading.take(slot.value_length()).await;
        let parsed = parse(&self.source.value(key, slot).await.map_err(failure)?);
        if slot.value_length() >= YIELD_BYTES {
            self.source.runtime.pause().await;
        }
        Ok(parsed)
    }
}

fn malformed() -> Failure {
    Failure::unavailable("a stored claim on a unique value is malformed")
}

fn failure(error: ReadError) -> Failure {
    read_failure(&error)
}
