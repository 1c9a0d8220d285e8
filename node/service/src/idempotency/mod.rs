//! Derives the fingerprints of an idempotency key, on the core that receives a REST or gRPC request, and decides who
//! binds the key. `krita_node_machine::idempotency_records` describes the design.

use std::mem::take;

use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
use krita_node_metadata::Setting;
use krita_node_metadata::TagPhase;
use krita_node_request::MetaView;
use krita_node_request::access::{Caller, Idempotency, IdempotencyScope};
use krita_node_request::header::{Fingerprints, Request};
use krita_node_request::message::Message;
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::placement::hash_tag;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use ring::digest::{SHA256, digest};
use twox_hash::XxHash3_64;

/// The fields of a write that its fingerprint and its binding depend on.
pub struct Summary {
    /// A digest of all fields that must be identical in a retry.
    pub digest: u64,
    /// Whether the write names a key with a hash tag.
    has_tagged_key: bool,
    /// Whether the write is one operation, which no split can divide, so that its leader can bind the key.
    is_single: bool,
    /// Whether the scope `key` applies. Released clients rely on the binding of every other request.
    may_waive_binding: bool,
    /// Whether the scope `unique` applies. A part of a batch follows its batch instead.
    is_whole: bool,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
}

/// The slices of the cluster from which this one was restored, if they differ from the ring's. A write with an
/// idempotency key is grouped, anchored and hashed by them, so that its retry finds the restored record.
#[derive(Clone, Copy)]
pub struct RestoredSlices {
    pub count: u32,
    placement: KeyPlacement,
}

impl RestoredSlices {
    pub(super) fn of_key(self, key: &[u8]) -> SliceNumber {
        SliceNumber(self.placement.slice_of(key, self.count))
    }
}

/// Returns the slices that this caller's writes must use instead of the ring's.
pub(super) fn restored_slices(meta: &MetaView, caller: &Caller) -> Option<RestoredSlices> {
    caller.idempotency()?;
    let state = meta.state();
    let (count, ring) = state.as_ref().map(|state| (state.record_slices(), state.map().ring()))?;
    (count != ring.slice_count()).then(|| RestoredSlices { count, placement: ring.placement() })
}

/// Attaches the fingerprint of the caller's idempotency key to a write. If this node must bind the key, returns the
/// write's `timeout_ms`.
#[inline]
pub(super) fn identify(meta: &MetaView, request: &mut Request) -> Result<Option<u32>, Failure> {
    match request.header.caller.idempotency() {
        None => Ok(None),
        Some(&idempotency) => attach_fingerprint(meta, request, idempotency),
    }
}

fn attach_fingerprint(
    meta: &MetaView,
    request: &mut Request,
    idempotency: Idempotency,
) -> Result<Option<u32>, Failure> {
    use v1::IdempotencyClaim::{Claimed, Unclaimed, Waived};
    let Request { header, message } = request;
    let (fingerprint, binding, binding_timeout_ms) = match idempotency {
        Idempotency::Bound(fingerprint) => (fingerprint, Claimed, None),
        Idempotency::Key(id, token, scope, retain_ms) => {
            let original = header.original.as_deref().unwrap_or(&*message);
            let Some(summary) = summarize(original, restored_slices(meta, &header.caller))? else {
                return Ok(None);
            };
            let fingerprint = fingerprint_for(meta, id, token, retain_ms, &summary)?;
            if waives_binding(meta, scope, &summary)? {
                (fingerprint, Waived, None)
            } else if summary.is_single && !header.caller.cancels() {
                // Only the binding reveals that hash tags have moved the anchor, so it must precede a cancel.
                (fingerprint, Unclaimed, None)
            } else {
                (fingerprint, Claimed, Some(summary.timeout_ms))
            }
        }
    };
    header.identity = Some(Fingerprints::one(fingerprint, binding));
    Ok(binding_timeout_ms)
}

/// Returns the fingerprint of a non-atomic batch with an idempotency key, and whether the key must be bound.
pub(super) fn identify_batch(
    meta: &MetaView,
    caller: &Caller,
    operations: &[v1::Operation],
    request_id: Option<v1::RequestId>,
) -> Result<Option<(Fingerprint, bool)>, Failure> {
    let Some(Idempotency::Key(id, token, scope, retain_ms)) =
        caller.idempotency().filter(|_| has_writes(operations))
    else {
        return Ok(None);
    };
    // This batch leaves `shard` at 0, so its digest differs from the digests of its parts, which each name a slice.
    let digest =
        digest_of(FrameKind::Batch, &v1::Batch { operations: operations.to_vec(), ..Default::default() });
    let summary = Summary {
        digest,
        has_tagged_key: has_tagged_key(operations),
        is_single: false,
        may_waive_binding: false,
        is_whole: true,
        request_id,
        timeout_ms: 0,
    };
    let fingerprint = fingerprint_for(meta, *id, *token, *retain_ms, &summary)?;
    let is_waived = waives_binding(meta, *scope, &summary)?;
    // The leader of a part checks the disk space for its record, but only a binding checks a limit on their number.
    let limit = Setting::IdempotencyRecordsMax;
    let is_limited = limit.allows(meta.setting(limit).saturating_add(1));
    Ok(Some((fingerprint, !is_waived || is_limited)))
}

/// Returns the caller for the parts of a bound batch whose writes may be separated. The digest of their fingerprint
/// shows that, and the digest of the binding does not. Digests are stored, so the derivation must never change.
pub(super) fn for_separable_parts(caller: &Caller) -> Caller {
    let Some(Idempotency::Bound(fingerprint)) = caller.idempotency() else { return caller.clone() };
    caller
        .with_idempotency(Idempotency::Bound(Fingerprint { digest: fingerprint.digest ^ 1, ..*fingerprint }))
}

/// Returns the caller for one write of a bound batch whose writes are applied separately.
pub fn for_one_write(caller: &Caller, key: &[u8]) -> Caller {
    caller.with_idempotency(Idempotency::Bound(fingerprint_of_write(caller, key)))
}

/// Derives the fingerprint of such a write from its key. Fingerprints are stored, so the derivation must never change.
pub(super) fn fingerprint_of_write(caller: &Caller, key: &[u8]) -> Fingerprint {
    let Some(Idempotency::Bound(fingerprint)) = caller.idempotency() else {
        unreachable!("a batch is bound before its parts are sent")
    };
    let id = hash_to_id(&[&fingerprint.id.0[..], &fingerprint.digest.to_le_bytes(), key].concat());
    Fingerprint { id, ..*fingerprint }
}

/// Returns the caller for one of the transactions of a request that has several. Each has its own key, derived from the
/// client's. Fingerprints are stored, so the derivation must never change.
pub fn for_round(caller: &Caller, round: u32) -> Caller {
    let Some(Idempotency::Key(id, token, scope, retain_ms)) = caller.idempotency() else {
        return caller.clone();
    };
    let id = hash_to_id(&[&id.0[..], &round.to_le_bytes()].concat());
    let scope = if *scope == IdempotencyScope::Key { IdempotencyScope::Token } else { *scope };
    caller.with_idempotency(Idempotency::Key(id, *token, scope, *retain_ms))
}

/// The error for a range delete with an idempotency key.
pub fn not_for_range_deletes() -> Failure {
    Failure::invalid(
        "a range delete cannot have an idempotency key, because it is not atomic: remove the key; a repeated range \
         delete also deletes the keys that were written in between",
    )
}

/// Whether a write in this scope goes without a binding. Its fingerprint is the same either way.
pub fn waives_binding(meta: &MetaView, scope: IdempotencyScope, summary: &Summary) -> Result<bool, Failure> {
    let name = match scope {
        IdempotencyScope::Key if summary.may_waive_binding => "key",
        IdempotencyScope::Unique if summary.is_whole => "unique",
        IdempotencyScope::Token | IdempotencyScope::Key | IdempotencyScope::Unique => return Ok(false),
    };
    // Turning on hash tags would separate the write from its record, which only a binding could reveal to a retry.
    if summary.has_tagged_key && tag_phase(meta) != TagPhase::On {
        return Err(Failure::invalid(format!(
            "Krita-Idempotency-Scope: {name} cannot be used for a key with braces while hash tags are off; if this is \
             a retry after a restore, check whether the write was applied before you send it in the default scope",
        )));
    }
    Ok(true)
}

pub fn tag_phase(meta: &MetaView) -> TagPhase {
    meta.state().as_ref().map_or(TagPhase::Off, |state| state.tag_phase())
}

/// Derives the fingerprint id of a token's key. The hash is cryptographic, so that no client can choose a key that
/// collides with another token's key.
pub fn id_of(token_name: &str, key: &str) -> FingerprintId {
    hash_to_id(format!("{token_name}\n{key}").as_bytes())
}

fn hash_to_id(bytes: &[u8]) -> FingerprintId {
    let hash = digest(&SHA256, bytes);
    FingerprintId(*hash.as_ref().first_chunk().expect("SHA-256 is longer than an id"))
}

/// Returns the summary of a write, or `None` if the request is not a write.
pub fn summarize(message: &Message, slices: Option<RestoredSlices>) -> Result<Option<Summary>, Failure> {
    let kind = message.kind();
    let mut is_single = matches!(kind, FrameKind::Put | FrameKind::Delete);
    let mut is_atomic_without_jobs = false;
    let (timeout_ms, request_id, digest, has_tagged_key) = match message {
        Message::Put(put) => {
            let mut put = v1::Put { trace: false, ..put.clone() };
            (take(&mut put.timeout_ms), put.request_id.take(), digest_of(kind, &put), is_tagged(&put.key))
        }
        Message::Delete(delete) => {
            let mut delete = v1::Delete { trace: false, ..delete.clone() };
            (
                take(&mut delete.timeout_ms),
                delete.request_id.take(),
                digest_of(kind, &delete),
                is_tagged(&delete.key),
            )
        }
        Message::Acquire(acquire) => {
            let mut acquire = v1::Acquire { wait_ms: 0, ticket: 0, ..v1::Acquire::clone(acquire) };
            (
                take(&mut acquire.timeout_ms),
                acquire.request_id.take(),
                digest_of(kind, &acquire),
                is_tagged(&acquire.key),
            )
        }
        Message::Batch(batch) => {
            let mut batch = v1::Batch::clone(batch);
            if !has_writes(&batch.operations) {
                return Ok(None);
            }
            if let Some((slices, key)) = slices.zip(batch.operations[0].key()) {
                batch.shard = slices.of_key(key).0;
            }
            is_single = batch.operations.len() == 1 && batch.parts.is_empty();
            (
                take(&mut batch.timeout_ms),
                batch.request_id.take(),
                digest_of(kind, &batch),
                has_tagged_key(&batch.operations),
            )
        }
        Message::Transact(transact) => {
            let mut transact = v1::Transact { lock_owner: None, ..v1::Transact::clone(transact) };
            if !has_writes(&transact.described_operations()) {
                return Ok(None);
            }
            is_atomic_without_jobs =
                !transact.operations.iter().any(|it| matches!(it.operation, Some(Kind::Send(_))));
            if let Some((slices, anchor)) = slices.zip(transact.position) {
                let slice = SliceNumber::at(anchor, slices.count);
                transact.shard = slice.0;
                transact.position.take_if(|anchor| *anchor == slice.range(slices.count).first());
            }
            (
                take(&mut transact.timeout_ms),
                transact.request_id.take(),
                digest_of(kind, &transact),
                has_tagged_key(&transact.operations)
                    || transact.once.as_ref().is_some_and(|it| is_tagged(&it.key)),
            )
        }
        Message::DeleteRange(_) => return Err(not_for_range_deletes()),
        _ => return Ok(None),
    };
    let may_waive_binding = is_single || is_atomic_without_jobs;
    let is_whole = is_single || matches!(kind, FrameKind::Transact | FrameKind::Acquire);
    Ok(Some(Summary {
        digest,
        has_tagged_key,
        is_single,
        may_waive_binding,
        is_whole,
        request_id,
        timeout_ms,
    }))
}

fn is_tagged(key: &[u8]) -> bool {
    hash_tag(key).is_some()
}

fn has_tagged_key(operations: &[v1::Operation]) -> bool {
    operations.iter().filter_map(v1::Operation::key).any(|key| is_tagged(key))
}

pub(super) fn has_writes(operations: &[v1::Operation]) -> bool {
    let is_read = |kind: &Kind| matches!(kind, Kind::Get(_) | Kind::Check(_) | Kind::CheckRange(_));
    !operations.iter().filter_map(|operation| operation.operation.as_ref()).all(is_read)
}

/// Computes the digest of a request. Digests are stored, so this function must never change.
pub fn digest_of(kind: FrameKind, message: &impl prost::Message) -> u64 {
    XxHash3_64::oneshot_with_seed(kind as u64, &message.encode_to_vec())
}

fn fingerprint_for(
    meta: &MetaView,
    id: FingerprintId,
    token: TokenTag,
    retain_ms: Option<u32>,
    summary: &Summary,
) -> Result<Fingerprint, Failure> {
    if summary.request_id.is_some_and(|id| id.session != 0) {
        return Err(Failure::invalid(
            "a write must not have both an idempotency key and a request id: remove one",
        ));
    }
    let retain_ms = retain_ms
        .unwrap_or_else(|| meta.setting(Setting::IdempotencyRetainMs).try_into().unwrap_or(u32::MAX));
    Ok(Fingerprint { id, digest: placed_digest(summary, tag_phase(meta))?, retain_ms, token })
}

/// Returns the digest that a write's fingerprint stores. Turning on hash tags moves the anchor of a write with a tagged
/// key away from its record. The digest therefore changes too, so that a retry fails at its binding instead of being
/// applied again. Digests are stored, so this function must never change.
pub fn placed_digest(summary: &Summary, phase: TagPhase) -> Result<u64, Failure> {
    match (summary.has_tagged_key, phase) {
        (false, _) | (true, TagPhase::Off | TagPhase::Checking) => Ok(summary.digest),
        (true, TagPhase::Fencing) => {
            Err(Failure::unavailable("hash tags are being turned on; this attempt was not applied: retry"))
        }
        (true, TagPhase::On) => Ok(!summary.digest),
    }
}
