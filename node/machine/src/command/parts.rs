//! The step that carries several independent writes in one log entry: the parts of a batch. Since feature version 17.
//!
//! The command has the operations of all parts, one part after the other. `crate::parts` applies them.
//!
//! ```text
//! size  field, little-endian
//!    1  step: 62
//!    2  number of parts, 1 to 1,024; then for each:
//!    2    number of operations, at least 1
//!    8    the anchor
//!    1    flags: 1 = it has a request id, 2 = it has a fingerprint, 4 = it has patches
//!   32    with flag 1: the request id, as in the header of a command
//!   32    with flag 2: the fingerprint (see `fingerprint`)
//!    4    with flag 4: the digest of the request, and then step 60 or 61 (see `patch`)
//! ```

use bytes::{BufMut, BytesMut};
use krita_proto::batch::PART_OVERHEAD_BYTES;
use krita_proto::ring::HashRange;
use krita_proto::routing::BATCH_PARTS_MAX;

use super::fingerprint::{FINGERPRINT_BYTES, Fingerprint, take_fingerprint};
use super::patch::{self, PatchStep};
use super::step::Step;
use super::{
    CommandError, DIGEST_BYTES, FORMAT_FINGERPRINT, FORMAT_SCOPED, Operation, Reader, RequestId, WriteCommand,
};
use crate::idempotency_records::RecordKey;

/// The step number of [`Parts`].
pub(super) const STEP: u8 = 62;

const HAS_REQUEST_ID: u8 = 1;
const HAS_FINGERPRINT: u8 = 2;
const HAS_PATCHES: u8 = 4;

const PART_HEADER_BYTES: usize = 2 + 8 + 1;
const REQUEST_ID_BYTES: usize = 4 * 8;

// The positions of the patches fit in the overhead that a request allows for each operation.
const _: () = assert!(
    PART_HEADER_BYTES + REQUEST_ID_BYTES + FINGERPRINT_BYTES + DIGEST_BYTES + 4 <= PART_OVERHEAD_BYTES,
    "senders reserve enough for a part"
);

/// The parts of a command, in the order of their operations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parts(pub Vec<PartHeader>);

/// What a write has besides its operations. The fields are those of a command that carries only this write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PartHeader {
    /// The number of operations.
    pub operations: u16,
    /// The ring position whose owner stores the outcome.
    pub anchor: u64,
    /// The request id. Its session is 0 if the part has none.
    pub request: RequestId,
    /// Set if the write has an idempotency key.
    pub fingerprint: Option<Fingerprint>,
    /// If the write has patches: the digest of the request, and what the leader has resolved them to.
    pub patches: Option<(u32, PatchStep)>,
}

impl Parts {
    /// The keys of the parts' idempotency records, in ascending order.
    pub(super) fn record_keys(&self) -> Vec<RecordKey> {
        let key_of = |part: &PartHeader| {
            part.fingerprint.map(|fingerprint| RecordKey::new(part.anchor, fingerprint.id))
        };
        let mut keys: Vec<RecordKey> = self.0.iter().filter_map(key_of).collect();
        keys.sort_unstable();
        keys
    }

    pub(super) fn check(&self, operations: &[Operation]) -> Result<(), CommandError> {
        let is_valid = (1..=BATCH_PARTS_MAX).contains(&self.0.len())
            && self.0.iter().all(|part| part.operations > 0)
            && self.0.iter().map(|part| usize::from(part.operations)).sum::<usize>() == operations.len()
            // Each part reads its record from the state before the command, so it would not see an earlier part's.
            && self.record_keys().is_sorted_by(|a, b| a < b);
        if !is_valid {
            return Err(CommandError::InvalidParts);
        }
        self.0.iter().filter_map(|part| part.patches.as_ref()).try_for_each(|(_, step)| step.check())
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        2 + self.0.iter().map(PartHeader::encoded_bytes).sum::<usize>()
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(STEP);
        out.put_u16_le(self.0.len() as u16);
        self.0.iter().for_each(|part| part.encode(out));
    }

    /// Reads the fields that follow the step number.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        reader.list("number of parts", PartHeader::decode).map(Self)
    }
}

impl PartHeader {
    /// The bytes that the part takes in a command, without its operations.
    pub fn encoded_bytes(&self) -> usize {
        PART_HEADER_BYTES
            + if self.has_request_id() { REQUEST_ID_BYTES } else { 0 }
            + self.fingerprint.map_or(0, |_| FINGERPRINT_BYTES)
            + self.patches.as_ref().map_or(0, |(_, step)| DIGEST_BYTES + 1 + step.fields_bytes())
    }

    fn has_request_id(&self) -> bool {
        self.request != RequestId::default()
    }

    fn encode(&self, out: &mut BytesMut) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.put_u16_le(self.operations);
        out.put_u64_le(self.anchor);
        out.put_u8(
            flag(self.has_request_id(), HAS_REQUEST_ID)
                | flag(self.fingerprint.is_some(), HAS_FINGERPRINT)
                | flag(self.patches.is_some(), HAS_PATCHES),
        );
        if self.has_request_id() {
            out.put_u64_le(self.request.session);
            out.put_u64_le(self.request.sequence);
            out.put_u64_le(self.request.lowest_unacknowledged);
            out.put_u64_le(self.request.register_until_ms);
        }
        if let Some(fingerprint) = &self.fingerprint {
            fingerprint.encode(out);
        }
        if let Some((digest, step)) = &self.patches {
            out.put_u32_le(*digest);
            step.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let (operations, anchor) = (reader.u16("part's number of operations")?, reader.u64("part's anchor")?);
        let flags = reader.u8("part's flags")?;
        let mut part =
            Self { operations, anchor, request: RequestId::default(), fingerprint: None, patches: None };
        if flags & HAS_REQUEST_ID != 0 {
            part.request = RequestId {
                session: reader.u64("session")?,
                sequence: reader.u64("sequence")?,
                lowest_unacknowledged: reader.u64("lowest unacknowledged sequence")?,
                register_until_ms: reader.u64("registration limit")?,
            };
        }
        let is_known = flags & !(HAS_REQUEST_ID | HAS_FINGERPRINT | HAS_PATCHES) == 0;
        if !is_known || part.has_request_id() != (flags & HAS_REQUEST_ID != 0) {
            return Err(CommandError::InvalidParts);
        }
        if flags & HAS_FINGERPRINT != 0 {
            part.fingerprint = Some(take_fingerprint(reader)?);
        }
        if flags & HAS_PATCHES != 0 {
            let (digest, step) = (reader.u32("digest of the request")?, reader.u8("part's step")?);
            if !patch::STEPS.contains(&step) {
                return Err(CommandError::InvalidParts);
            }
            part.patches = Some((digest, PatchStep::decode(step, reader)?));
        }
        Ok(part)
    }
}

impl WriteCommand {
    /// Returns each of this command's `parts` as the command that would carry it alone. The offsets of the values still
    /// refer to this command's payload.
    pub(crate) fn split<'a>(&'a self, parts: &'a Parts) -> impl Iterator<Item = Self> + 'a {
        let mut rest = &self.operations[..];
        parts.0.iter().map(move |part| {
            let (operations, after) = rest.split_at(usize::from(part.operations));
            rest = after;
            Self {
                format: if part.fingerprint.is_some() { FORMAT_FINGERPRINT } else { FORMAT_SCOPED },
                log_time_ms: self.log_time_ms,
                request: part.request,
                operations: operations.to_vec(),
                step: part.patches.as_ref().map(|(_, step)| Box::new(Step::Patch(step.clone()))),
                request_digest: part.patches.as_ref().map_or(0, |(digest, _)| *digest),
                counter_note: None,
                scope: Some(HashRange::at(part.anchor)),
                fingerprint: part.fingerprint.map(Box::new),
                clearance: None,
                omits_prepared: false,
                protects_leases: self.protects_leases,
            }
        })
    }
}
