//! Serves the `Idempotency-Key` of REST and gRPC, on the core that receives the request: attaches the key's receipt to
//! each write, and claims the key unless the shard's leader does. `krita_node_machine::receipts` describes the design.

use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use krita_net::http::{HeaderMap, HeaderName};
use krita_node_api::access::{Caller, Idempotency, IdempotencyScope};
use krita_node_api::request::long_poll::{LongPoll, to_milliseconds};
use krita_node_api::request::receipt::{encode_claims, prepend, prepend_unclaimed, prepend_waived};
use krita_node_api::request::{ShardOperation, malformed};
use krita_node_base::failure::Failure;
use krita_node_machine::command::receipt::{Receipt, ReceiptId, TokenTag};
use krita_node_meta::Setting;
use krita_node_meta::TagPhase;
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::placement::hash_tag;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message;
use ring::digest::{SHA256, digest};
use twox_hash::XxHash3_64;

use crate::batch_plan::Failures;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

#[cfg(test)]
mod tests;

/// The name of the HTTP header or gRPC metadata that carries the idempotency key.
pub(super) const KEY_HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// The header or metadata that selects the key's [`IdempotencyScope`].
const SCOPE_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-scope");

/// The header or metadata that sets the key's retention, in seconds.
const TTL_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-ttl");

/// The bounds of that retention. It is meant for random keys, which are useless once their call has ended.
pub(super) const TTL_SECONDS_MIN: u32 = 60;
pub(super) const TTL_SECONDS_MAX: u32 = 3_600;

/// The header or metadata with which a retry cancels its write, unless that already has an outcome.
const CANCEL_HEADER: HeaderName = HeaderName::from_static("krita-idempotency-cancel");

/// The longest idempotency key, in bytes.
pub(super) const KEY_BYTES_MAX: usize = 255;

/// A request that is ready for the executor.
pub(super) struct Prepared {
    pub(super) caller: Caller,
    pub(super) body: Bytes,
    pub(super) limit: Option<Duration>,
}

/// The fields of a write that its receipt and its claim depend on.
struct Summary {
    /// A digest of all fields that must be identical in a retry.
    digest: u64,
    /// Whether the write names a key with a hash tag.
    has_tagged_key: bool,
    /// Whether the write is one operation, which no split can divide, so that its leader can claim the key.
    is_single: bool,
    /// Whether the scope `key` applies. Released clients rely on the claim of every other request.
    may_waive_claim: bool,
    /// Whether the scope `unique` applies. A part of a batch follows its batch instead.
    is_whole: bool,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
}

/// Returns the caller with the idempotency key from `headers` attached, if there is one.
#[inline]
pub(super) fn attach_key(gateway: &Gateway, caller: Caller, headers: &HeaderMap) -> Result<Caller, Failure> {
    let scope = scope_of(headers)?;
    let retain_ms = retain_ms_of(headers)?;
    let cancels = match headers.get(CANCEL_HEADER).map(|value| value.as_bytes().trim_ascii()) {
        None | Some(b"false") => false,
        Some(b"true") if headers.contains_key(KEY_HEADER) => true,
        Some(_) => {
            return Err(Failure::invalid(
                "Krita-Idempotency-Cancel must be `true` or `false`, and requires the write's Idempotency-Key",
            ));
        }
    };
    if !headers.contains_key(KEY_HEADER) {
        return Ok(caller);
    }
    let name = gateway.authorizer().name_of(&caller);
    let id = id_of(&name, key_of(headers)?);
    Ok(caller.with_key(Idempotency::Key(id, TokenTag::of(&name), scope, retain_ms), cancels))
}

/// The slices of the cluster from which this one was restored, if they differ from the ring's. A write with an
/// idempotency key is grouped, anchored and hashed by them, so that its retry finds the restored record.
#[derive(Clone, Copy)]
pub(super) struct RestoredSlices {
    pub(super) count: u32,
    placement: KeyPlacement,
}

impl RestoredSlices {
    pub(super) fn of_key(self, key: &[u8]) -> SliceNumber {
        SliceNumber(self.placement.slice_of(key, self.count))
    }
}

/// Returns the slices that this caller's writes must use instead of the ring's.
pub(super) fn restored_slices(gateway: &Gateway, caller: &Caller) -> Option<RestoredSlices> {
    caller.idempotency()?;
    let state = gateway.meta().state();
    let (count, ring) = state.as_ref().map(|state| (state.record_slices(), state.map().ring()))?;
    (count != ring.slice_count()).then(|| RestoredSlices { count, placement: ring.placement() })
}

/// Attaches the receipt to a write, and cancels the write if the caller asks for that. A read is returned as it is.
pub(super) async fn prepare(
    gateway: &Gateway,
    caller: &Caller,
    kind: FrameKind,
    body: Bytes,
    limit: Option<Duration>,
) -> Result<Prepared, Failure> {
    let prepared = attach_receipt(gateway, caller, kind, body, limit).await?;
    // A standby must not decide, because its follower may still copy the write.
    let is_writable =
        || gateway.meta().state().as_ref().is_some_and(|state| state.standby.admit(0, 0).is_ok());
    if caller.cancels() && is_writable() {
        Box::pin(cancel(gateway, kind, &prepared)).await?;
    }
    Ok(prepared)
}

/// Records a refusal at the write's anchor, unless a record is there. The write then runs like any retry: it finds the
/// record, and responds with that.
async fn cancel(gateway: &Gateway, kind: FrameKind, write: &Prepared) -> Result<(), Failure> {
    let Some(Idempotency::Claimed(receipt)) = write.caller.idempotency() else { return Ok(()) };
    let checked = check(gateway, &write.caller, kind, &write.body);
    let audit =
        |failure: &Failure| gateway.auditor().record_request(&write.caller, kind, &write.body, Err(failure));
    let Some(anchor) = checked.inspect_err(audit)? else { return Ok(()) };
    let settle = v1::Settle {
        shard: SliceNumber::at(anchor, gateway.slice_count()?).0,
        position: Some(anchor),
        timeout_ms: to_milliseconds(gateway.deadline(0, write.limit).left(gateway.runtime())?),
        ..Default::default()
    };
    gateway
        .execute_for_key(FrameKind::Settle, prepend(receipt, &settle.encode_to_vec()))
        .await
        .inspect_err(audit)
}

/// Attaches the receipt, and claims the caller's key or leaves that to the leader.
async fn attach_receipt(
    gateway: &Gateway,
    caller: &Caller,
    kind: FrameKind,
    body: Bytes,
    limit: Option<Duration>,
) -> Result<Prepared, Failure> {
    let unchanged = |body| Ok(Prepared { caller: caller.clone(), body, limit });
    let (id, token, scope, retain_ms) = match caller.idempotency() {
        None => return unchanged(body),
        Some(Idempotency::Claimed(receipt)) => return unchanged(prepend(receipt, &body)),
        Some(Idempotency::Key(id, token, scope, retain_ms)) => (*id, *token, *scope, *retain_ms),
    };
    let Some(summary) = summarize(kind, &body, restored_slices(gateway, caller))? else {
        return unchanged(body);
    };
    let receipt = receipt_for(gateway, id, token, retain_ms, &summary)?;
    let caller = caller.with_idempotency(Idempotency::Claimed(receipt));
    if waives_claim(gateway, scope, &summary)? {
        return Ok(Prepared { caller, body: prepend_waived(&receipt, &body), limit });
    }
    // Only the claim reveals that hash tags have moved the anchor, so it must precede a cancel.
    if summary.is_single && !caller.cancels() {
        return Ok(Prepared { caller, body: prepend_unclaimed(&receipt, &body), limit });
    }
    let (began, deadline) = (gateway.runtime().now(), gateway.deadline(summary.timeout_ms, limit));
    let body = prepend(&receipt, &body);
    // Check the request before the claim, so that an invalid or denied request neither consumes its idempotency key nor
    // counts against the limit on keys.
    let claimed = match check(gateway, &caller, kind, &body) {
        Ok(_) => claim(gateway, &receipt, deadline).await,
        Err(failure) => Err(failure),
    };
    claimed.inspect_err(|failure| gateway.auditor().record_request(&caller, kind, &body, Err(failure)))?;
    let limit = match LongPoll::has_kind(kind) {
        // The time that a long poll waits does not count against its timeout.
        true => limit.map(|limit| limit.saturating_sub(gateway.runtime().now().since(began))),
        false => Some(deadline.left(gateway.runtime())?),
    };
    Ok(Prepared { caller, body, limit })
}

/// Claims the caller's idempotency key for an authorized, non-atomic batch, unless its scope waives that. Returns the
/// caller with the receipt attached, for executing the batch's parts.
pub(super) async fn claim_batch(
    gateway: &Gateway,
    caller: &Caller,
    operations: &[v1::Operation],
    request_id: Option<v1::RequestId>,
    deadline: Deadline,
) -> Result<Caller, Failure> {
    let Some(Idempotency::Key(id, token, scope, retain_ms)) =
        caller.idempotency().filter(|_| has_writes(operations))
    else {
        return Ok(caller.clone());
    };
    // This batch leaves `shard` at 0, so its digest differs from the digests of its parts, which each name a slice.
    let digest =
        digest_of(FrameKind::Batch, &v1::Batch { operations: operations.to_vec(), ..Default::default() });
    let summary = Summary {
        digest,
        has_tagged_key: has_tagged_key(operations),
        is_single: false,
        may_waive_claim: false,
        is_whole: true,
        request_id,
        timeout_ms: 0,
    };
    let receipt = receipt_for(gateway, *id, *token, *retain_ms, &summary)?;
    let is_waived = waives_claim(gateway, *scope, &summary)?;
    // The leader of a part checks the disk space for its record, but only a claim checks a limit on their number.
    let limit = Setting::IdempotencyRecordsMax;
    let is_limited = limit.allows(gateway.setting(limit).saturating_add(1));
    if !is_waived || is_limited {
        claim(gateway, &receipt, deadline).await?;
    }
    Ok(caller.with_idempotency(Idempotency::Claimed(receipt)))
}

/// Returns the caller for the parts of a claimed batch. The digest of their receipt includes the mode, and that of the
/// claim does not. Digests are stored, so the derivation must never change.
pub(super) fn for_parts(caller: &Caller, failures: Failures) -> Caller {
    match (caller.idempotency(), failures) {
        (Some(Idempotency::Claimed(receipt)), Failures::Separate) => {
            caller.with_idempotency(Idempotency::Claimed(Receipt { digest: receipt.digest ^ 1, ..*receipt }))
        }
        (_, Failures::Separate | Failures::Together) => caller.clone(),
    }
}

/// Returns the caller for one write of a claimed batch whose writes are applied separately.
pub(super) fn for_one_write(caller: &Caller, key: &[u8]) -> Caller {
    caller.with_idempotency(Idempotency::Claimed(receipt_of_write(caller, key)))
}

/// Derives the receipt of such a write from its key. Receipts are stored, so the derivation must never change.
pub(super) fn receipt_of_write(caller: &Caller, key: &[u8]) -> Receipt {
    let Some(Idempotency::Claimed(receipt)) = caller.idempotency() else {
        unreachable!("a batch is claimed before its parts are sent")
    };
    let id = hash_to_id(&[&receipt.id.0[..], &receipt.digest.to_le_bytes(), key].concat());
    Receipt { id, ..*receipt }
}

/// Returns the caller for one of the transactions of a request that has several. Each has its own key, derived from the
/// client's. Receipts are stored, so the derivation must never change.
pub(super) fn for_round(caller: &Caller, round: u32) -> Caller {
    let Some(Idempotency::Key(id, token, scope, retain_ms)) = caller.idempotency() else {
        return caller.clone();
    };
    let id = hash_to_id(&[&id.0[..], &round.to_le_bytes()].concat());
    let scope = if *scope == IdempotencyScope::Key { IdempotencyScope::Token } else { *scope };
    caller.with_idempotency(Idempotency::Key(id, *token, scope, *retain_ms))
}

/// The error for a range delete with an idempotency key.
pub(super) fn not_for_range_deletes() -> Failure {
    Failure::invalid(
        "a range delete cannot have an idempotency key, because it is not atomic: remove the key; a repeated range \
         delete also deletes the keys that were written in between",
    )
}

fn key_of(headers: &HeaderMap) -> Result<&str, Failure> {
    let mut values = headers.get_all(KEY_HEADER).iter();
    let key = values.next().and_then(|value| value.to_str().ok()).map_or("", str::trim);
    // The IETF draft for this header puts the key in quotes.
    let key = key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(key);
    match (1..=KEY_BYTES_MAX).contains(&key.len()) && values.next().is_none() {
        true => Ok(key),
        false => Err(Failure::invalid(format!(
            "Idempotency-Key must be given once, and be 1 to {KEY_BYTES_MAX} printable ASCII characters"
        ))),
    }
}

fn scope_of(headers: &HeaderMap) -> Result<IdempotencyScope, Failure> {
    let mut values = headers.get_all(SCOPE_HEADER).iter();
    match (values.next().map(|value| value.as_bytes().trim_ascii()), values.next()) {
        (None | Some(b"token"), None) => Ok(IdempotencyScope::Token),
        (Some(b"key"), None) => Ok(IdempotencyScope::Key),
        (Some(b"unique"), None) => Ok(IdempotencyScope::Unique),
        _ => Err(Failure::invalid(
            "Krita-Idempotency-Scope must be given at most once, and be `token`, `key` or `unique`",
        )),
    }
}

fn retain_ms_of(headers: &HeaderMap) -> Result<Option<u32>, Failure> {
    let mut values = headers.get_all(TTL_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str().ok().and_then(|text| text.trim().parse::<u32>().ok()), values.next()) {
        (Some(seconds @ TTL_SECONDS_MIN..=TTL_SECONDS_MAX), None) => Ok(Some(seconds * 1_000)),
        _ => Err(Failure::invalid(format!(
            "Krita-Idempotency-TTL must be given at most once, and be {TTL_SECONDS_MIN} to {TTL_SECONDS_MAX} seconds"
        ))),
    }
}

/// Whether a write in this scope goes without a claim. Its receipt is the same either way.
fn waives_claim(gateway: &Gateway, scope: IdempotencyScope, summary: &Summary) -> Result<bool, Failure> {
    let name = match scope {
        IdempotencyScope::Key if summary.may_waive_claim => "key",
        IdempotencyScope::Unique if summary.is_whole => "unique",
        IdempotencyScope::Token | IdempotencyScope::Key | IdempotencyScope::Unique => return Ok(false),
    };
    // Turning on hash tags would separate the write from its record, which only a claim could reveal to a retry.
    if summary.has_tagged_key && tag_phase(gateway) != TagPhase::On {
        return Err(Failure::invalid(format!(
            "Krita-Idempotency-Scope: {name} cannot be used for a key with braces while hash tags are off; if this is \
             a retry after a restore, check whether the write was applied before you send it in the default scope",
        )));
    }
    Ok(true)
}

pub(super) fn tag_phase(gateway: &Gateway) -> TagPhase {
    gateway.meta().state().as_ref().map_or(TagPhase::Off, |state| state.tag_phase())
}

/// Derives the receipt id of a token's key. The hash is cryptographic, so that no client can choose a key that collides
/// with another token's key.
fn id_of(token_name: &str, key: &str) -> ReceiptId {
    hash_to_id(format!("{token_name}\n{key}").as_bytes())
}

fn hash_to_id(bytes: &[u8]) -> ReceiptId {
    let hash = digest(&SHA256, bytes);
    ReceiptId(*hash.as_ref().first_chunk().expect("SHA-256 is longer than an id"))
}

/// Returns the summary of a write, or `None` if the request is not a write.
fn summarize(
    kind: FrameKind,
    body: &Bytes,
    slices: Option<RestoredSlices>,
) -> Result<Option<Summary>, Failure> {
    let body = body.clone();
    let mut is_single = matches!(kind, FrameKind::Put | FrameKind::Delete);
    let mut is_atomic_without_jobs = false;
    let (timeout_ms, request_id, digest, has_tagged_key) = match kind {
        FrameKind::Put => {
            let mut put = v1::Put { trace: false, ..v1::Put::decode(body).map_err(malformed)? };
            (take(&mut put.timeout_ms), put.request_id.take(), digest_of(kind, &put), is_tagged(&put.key))
        }
        FrameKind::Delete => {
            let mut delete = v1::Delete { trace: false, ..v1::Delete::decode(body).map_err(malformed)? };
            (
                take(&mut delete.timeout_ms),
                delete.request_id.take(),
                digest_of(kind, &delete),
                is_tagged(&delete.key),
            )
        }
        FrameKind::Acquire => {
            let mut acquire =
                v1::Acquire { wait_ms: 0, ticket: 0, ..v1::Acquire::decode(body).map_err(malformed)? };
            (
                take(&mut acquire.timeout_ms),
                acquire.request_id.take(),
                digest_of(kind, &acquire),
                is_tagged(&acquire.key),
            )
        }
        FrameKind::Batch => {
            let mut batch = v1::Batch::decode(body).map_err(malformed)?;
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
        FrameKind::Transact => {
            let mut transact =
                v1::Transact { lock_owner: None, ..v1::Transact::decode(body).map_err(malformed)? };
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
        FrameKind::DeleteRange => return Err(not_for_range_deletes()),
        _ => return Ok(None),
    };
    let may_waive_claim = is_single || is_atomic_without_jobs;
    let is_whole = is_single || matches!(kind, FrameKind::Transact | FrameKind::Acquire);
    Ok(Some(Summary { digest, has_tagged_key, is_single, may_waive_claim, is_whole, request_id, timeout_ms }))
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
fn digest_of(kind: FrameKind, message: &impl Message) -> u64 {
    XxHash3_64::oneshot_with_seed(kind as u64, &message.encode_to_vec())
}

fn receipt_for(
    gateway: &Gateway,
    id: ReceiptId,
    token: TokenTag,
    retain_ms: Option<u32>,
    summary: &Summary,
) -> Result<Receipt, Failure> {
    if summary.request_id.is_some_and(|id| id.session != 0) {
        return Err(Failure::invalid(
            "a write must not have both an idempotency key and a request id: remove one",
        ));
    }
    let retain_ms = retain_ms
        .unwrap_or_else(|| gateway.setting(Setting::IdempotencyRetainMs).try_into().unwrap_or(u32::MAX));
    Ok(Receipt { id, digest: placed_digest(summary, tag_phase(gateway))?, retain_ms, token })
}

/// Returns the digest that a write's receipt stores. Turning on hash tags moves the anchor of a write with a tagged key
/// away from its record. The digest therefore changes too, so that a retry fails at its claim instead of being applied
/// again. Digests are stored, so this function must never change.
fn placed_digest(summary: &Summary, phase: TagPhase) -> Result<u64, Failure> {
    match (summary.has_tagged_key, phase) {
        (false, _) | (true, TagPhase::Off | TagPhase::Checking) => Ok(summary.digest),
        (true, TagPhase::Fencing) => {
            Err(Failure::unavailable("hash tags are being turned on; this attempt was not applied: retry"))
        }
        (true, TagPhase::On) => Ok(!summary.digest),
    }
}

/// Validates and authorizes a write with the same checks that its execution applies. Returns its anchor, which is the
/// position of its record; `None` for a part of a batch that only reads.
fn check(gateway: &Gateway, caller: &Caller, kind: FrameKind, body: &Bytes) -> Result<Option<u64>, Failure> {
    let placement = gateway.ring()?.placement();
    if LongPoll::has_kind(kind) {
        let poll = LongPoll::decode(kind, body, Duration::ZERO)?;
        gateway.authorizer().authorize_access(caller, poll.access())?;
        return Ok(if let LongPoll::Acquire(acquire, _) = poll {
            Some(placement.position(&acquire.key))
        } else {
            None
        });
    }
    let decoded = gateway.backend().decode(kind, body, false, Duration::ZERO);
    let mut request = decoded.expect("a write is a request to one shard")?;
    gateway.authorizer().authorize(caller, &mut request)?;
    Ok(match request.operation {
        ShardOperation::Write(write) if write.changes_data() => Some(write.anchor(placement)),
        ShardOperation::Transact(transaction) if transaction.changes_data() => Some(transaction.position),
        _ => None,
    })
}

async fn claim(gateway: &Gateway, receipt: &Receipt, deadline: Deadline) -> Result<(), Failure> {
    gateway
        .execute_for_key(FrameKind::Batch, encode_claims(&[*receipt], deadline.left(gateway.runtime())?))
        .await
}
