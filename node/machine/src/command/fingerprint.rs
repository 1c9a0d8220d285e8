//! What a command carries for an idempotency key: a fingerprint, or a step that binds a key or deletes old records.
//! [`crate::fingerprints`] describes what they do.
//!
//! ```text
//! size  a fingerprint, little-endian
//!   16  id
//!    8  digest of the whole request
//!    4  retention in milliseconds
//!    4  the token's tag; 0 before feature version 16
//!
//! size  a step
//!    1  90 = binding, 91 = sweep; since feature version 20: 92 = bindings; since 21: 93 = delete, 94 = restore
//!    8  binding: the number of records from which the shard rejects a token's new key
//!    -  sweep and delete: number of records (2), then the key of each (24), rising
//!    -  restore: number of records (2), then the key (24), length (4) and value of each, by rising key
//!    -  bindings: the limit as for a binding (8), number of fingerprints (2), then each fingerprint (32), by rising
//!      binding key
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use krita_engine::ByteReader;
use krita_proto::ring::HashRange;
use twox_hash::XxHash3_64;

use super::step::Step;
use super::transfer::TransferAction;
use super::unique::UniqueStep;
use super::{CommandError, FORMAT_BINDING, FORMAT_FINGERPRINT, Reader, WriteCommand};
use crate::idempotency_records::{RECORD_KEY_BYTES, Record, RecordKey};

/// The length of an encoded [`Fingerprint`].
pub const FINGERPRINT_BYTES: usize = ID_BYTES + 8 + 4 + 4;

/// The most records that one sweep deletes.
pub const SWEEP_RECORDS_MAX: usize = 1024;

/// The most idempotency keys that one command binds.
pub const BINDINGS_MAX: usize = 128;

/// The length of a [`FingerprintId`].
pub const ID_BYTES: usize = 16;

pub(super) const STEPS: RangeInclusive<u8> = BINDING..=RESTORE;

const BINDING: u8 = 90;
const SWEEP: u8 = 91;
const BINDINGS: u8 = 92;
const DELETE: u8 = 93;
const RESTORE: u8 = 94;

/// A hash of an idempotency key and the name of its token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FingerprintId(pub [u8; ID_BYTES]);

/// A hash of a token's name. A shard counts idempotency records per tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct TokenTag(pub u32);

/// Deduplication data that lets a shard apply a command only once, even if it is proposed several times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fingerprint {
    /// Identifies the idempotency key.
    pub id: FingerprintId,
    /// A hash of the client's whole request.
    pub digest: u64,
    /// How long the outcome is stored, in milliseconds of log time.
    pub retain_ms: u32,
    /// The token that sent the request. The record counts toward this token's limit.
    pub token: TokenTag,
}

/// Maintains the idempotency records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IdempotencyStep {
    /// Binds an idempotency key: stores the command's fingerprint, and changes no data.
    Binding {
        /// The shard rejects a new binding if the fingerprint's token has this many records.
        records_max: u64,
    },
    /// Deletes each listed record if it is obsolete. The keys are in ascending order.
    Sweep(Vec<RecordKey>),
    /// Like [`Self::Sweep`], but also deletes live records, whose writes a restore is about to replace.
    Delete(Vec<RecordKey>),
    /// Stores the records of a backup, which are in ascending order, whatever the tokens' limits are.
    Restore(Vec<Record>),
    /// Binds each of these idempotency keys that is new. The outcome has a part for each fingerprint: `Finished` if
    /// this command has stored its binding, and `Over` if not.
    Bindings {
        /// As for [`Self::Binding`].
        records_max: u64,
        /// The fingerprints, in ascending order of their [`Fingerprint::binding_key`].
        fingerprints: Vec<Fingerprint>,
    },
}

impl TokenTag {
    /// The tag of the fingerprints in old logs and records, which have none.
    pub const NONE: Self = Self(0);

    /// The tag for a caller, given its name as the audit log shows it. Tags are stored, so this function must never
    /// change.
    pub fn of(name: &str) -> Self {
        Self((XxHash3_64::oneshot(name.as_bytes()) as u32).max(1))
    }
}

impl Fingerprint {
    /// The ring position at which the binding of this idempotency key is stored.
    pub fn binding_position(&self) -> u64 {
        u128::from_le_bytes(self.id.0) as u64
    }

    /// The key of the record that is the binding of this idempotency key.
    pub fn binding_key(&self) -> RecordKey {
        RecordKey::new(self.binding_position(), self.id)
    }

    /// Appends [`FINGERPRINT_BYTES`] bytes.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.id.0);
        out.put_u64_le(self.digest);
        out.put_u32_le(self.retain_ms);
        out.put_u32_le(self.token.0);
    }

    /// Reads a fingerprint from the front of `bytes`; `None` if they are too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        Some(Self {
            id: FingerprintId(reader.array()?),
            digest: reader.u64()?,
            retain_ms: reader.u32()?,
            token: TokenTag(reader.u32()?),
        })
    }
}

impl WriteCommand {
    /// Adds a fingerprint to the command. The shard that owns `anchor` stores it. Requires feature version 15.
    #[must_use]
    pub fn with_fingerprint(self, fingerprint: Fingerprint, anchor: u64) -> Self {
        let (scope, fingerprint) = (Some(HashRange::at(anchor)), Some(Box::new(fingerprint)));
        Self { format: FORMAT_FINGERPRINT, scope, fingerprint, ..self }
    }

    /// Makes a write with a fingerprint also bind its idempotency key, whatever the token's limit is. Requires feature
    /// version 20.
    #[must_use]
    pub fn with_binding(self) -> Self {
        assert!(
            self.fingerprint.is_some() && self.step.is_none(),
            "only a write with a fingerprint binds its key"
        );
        Self { format: FORMAT_BINDING, ..self }
    }

    /// The key of the binding that a write stores besides its record. If both have the same key, the record is the
    /// binding.
    #[inline]
    pub(crate) fn binding_key(&self) -> Option<RecordKey> {
        let (fingerprint, key) = self.fingerprint().filter(|_| self.format == FORMAT_BINDING)?;
        Some(fingerprint.binding_key()).filter(|binding| *binding != key)
    }

    /// The command's fingerprint, and the key of its record.
    #[inline]
    pub fn fingerprint(&self) -> Option<(&Fingerprint, RecordKey)> {
        let fingerprint = self.fingerprint.as_deref()?;
        Some((fingerprint, RecordKey::new(self.scope?.first(), fingerprint.id)))
    }

    /// Whether the records that the command reads are those of fingerprints, and not those of a sweep or an import.
    #[inline]
    pub fn reads_idempotency_records(&self) -> bool {
        self.fingerprint.is_some()
            || matches!(
                self.step(),
                Some(Step::Parts(_) | Step::Fingerprint(IdempotencyStep::Bindings { .. }))
            )
    }

    /// The keys of the idempotency records that the command reads when it is applied, in ascending order. The command
    /// changes no other records.
    #[inline]
    pub fn record_keys(&self) -> Vec<RecordKey> {
        if let Some((_, key)) = self.fingerprint() {
            return self
                .binding_key()
                .map_or_else(|| vec![key], |binding| vec![key.min(binding), key.max(binding)]);
        }
        if let Some(Step::Fingerprint(IdempotencyStep::Bindings { fingerprints, .. })) = self.step() {
            return fingerprints.iter().map(Fingerprint::binding_key).collect();
        }
        if let Some(Step::Fingerprint(IdempotencyStep::Restore(records))) = self.step() {
            return records.iter().map(Record::key).collect();
        }
        if let Some(Step::Fingerprint(IdempotencyStep::Sweep(keys) | IdempotencyStep::Delete(keys))) =
            self.step()
        {
            return keys.clone();
        }
        if let Some(Step::Parts(parts)) = self.step() {
            return parts.record_keys();
        }
        if let Some(TransferAction::Import(import)) = self.transfer().map(|step| &step.action) {
            return import.records.iter().map(Record::key).collect();
        }
        Vec::new()
    }
}

impl IdempotencyStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        match self {
            Self::Restore(records)
                if records.len() > krita_proto::restore::STEP_RECORDS_MAX
                    || !records.is_sorted_by(|a, b| a.key() < b.key()) =>
            {
                Err(CommandError::InvalidFingerprint)
            }
            Self::Sweep(keys) | Self::Delete(keys)
                if keys.len() > SWEEP_RECORDS_MAX || !keys.is_sorted_by(|a, b| a < b) =>
            {
                Err(CommandError::InvalidFingerprint)
            }
            // Each binding is checked against the state before the command, so a key must not occur twice.
            Self::Bindings { fingerprints, .. }
                if fingerprints.len() > BINDINGS_MAX
                    || !fingerprints.is_sorted_by(|a, b| a.binding_key() < b.binding_key()) =>
            {
                Err(CommandError::InvalidFingerprint)
            }
            Self::Sweep(_)
            | Self::Delete(_)
            | Self::Restore(_)
            | Self::Binding { .. }
            | Self::Bindings { .. } => Ok(()),
        }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Binding { .. } => 8,
            Self::Restore(records) => 2 + records.iter().map(idempotency_bytes).sum::<usize>(),
            Self::Sweep(keys) | Self::Delete(keys) => 2 + keys.len() * RECORD_KEY_BYTES,
            Self::Bindings { fingerprints, .. } => 8 + 2 + fingerprints.len() * FINGERPRINT_BYTES,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Binding { records_max } => {
                out.put_u8(BINDING);
                out.put_u64_le(*records_max);
            }
            Self::Restore(records) => {
                out.put_u8(RESTORE);
                put_records(out, records);
            }
            Self::Sweep(keys) | Self::Delete(keys) => {
                out.put_u8(if matches!(self, Self::Sweep(_)) { SWEEP } else { DELETE });
                out.put_u16_le(keys.len() as u16);
                keys.iter().for_each(|key| out.put_slice(key.as_bytes()));
            }
            Self::Bindings { records_max, fingerprints } => {
                out.put_u8(BINDINGS);
                out.put_u64_le(*records_max);
                out.put_u16_le(fingerprints.len() as u16);
                fingerprints.iter().for_each(|fingerprint| fingerprint.encode(out));
            }
        }
    }

    pub(super) fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        if kind == BINDING {
            return Ok(Self::Binding { records_max: reader.u64("limit of records")? });
        }
        if kind == RESTORE {
            return take_records(reader).map(Self::Restore);
        }
        if kind == BINDINGS {
            let records_max = reader.u64("limit of records")?;
            let fingerprints = (0..reader.u16("number of fingerprints")?).map(|_| take_fingerprint(reader));
            return Ok(Self::Bindings { records_max, fingerprints: fingerprints.collect::<Result<_, _>>()? });
        }
        let keys = reader.list("number of records", take_record_key)?;
        Ok(if kind == SWEEP { Self::Sweep(keys) } else { Self::Delete(keys) })
    }
}

/// Whether a command with this step may have a fingerprint. Only a command that completes a client's request may.
pub(super) fn allows_fingerprint(step: Option<&Step>) -> bool {
    matches!(
        step,
        None | Some(
            Step::Patch(_)
                | Step::Decide { .. }
                | Step::Refuse { .. }
                | Step::RefuseAdd { .. }
                | Step::Unique(UniqueStep::Refuse { .. })
                | Step::Fingerprint(IdempotencyStep::Binding { .. })
        )
    )
}

pub(super) fn take_fingerprint(reader: &mut Reader<'_>) -> Result<Fingerprint, CommandError> {
    Fingerprint::decode(&reader.slice(FINGERPRINT_BYTES, "fingerprint")?)
        .ok_or(CommandError::InvalidFingerprint)
}

/// The encoded length of one record in a list.
pub(super) fn idempotency_bytes(record: &Record) -> usize {
    RECORD_KEY_BYTES + 4 + record.value().len()
}

pub(super) fn put_records(out: &mut BytesMut, records: &[Record]) {
    out.put_u16_le(records.len() as u16);
    for record in records {
        out.put_slice(record.key().as_bytes());
        out.put_u32_le(record.value().len() as u32);
        out.put_slice(record.value());
    }
}

pub(super) fn take_records(reader: &mut Reader<'_>) -> Result<Vec<Record>, CommandError> {
    reader.list("number of idempotency records", |reader| {
        let (key, length) = (take_record_key(reader)?, reader.u32("record's length")? as usize);
        Record::decode(key, reader.slice(length, "record")?).ok_or(CommandError::InvalidFingerprint)
    })
}

fn take_record_key(reader: &mut Reader<'_>) -> Result<RecordKey, CommandError> {
    RecordKey::of_item(&reader.slice(RECORD_KEY_BYTES, "record's key")?)
        .ok_or(CommandError::InvalidFingerprint)
}
