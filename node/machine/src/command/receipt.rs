//! What a command carries for an idempotency key: a receipt, or a step that claims a key or deletes old records.
//! [`crate::receipts`] describes what they do.
//!
//! ```text
//! size  a receipt, little-endian
//!   16  id
//!    8  digest of the whole request
//!    4  retention in milliseconds
//!    4  the token's tag; 0 before feature version 16
//!
//! size  a step
//!    1  90 = claim, 91 = sweep; since feature version 20: 92 = claims; since 21: 93 = delete, 94 = restore
//!    8  claim: the number of records from which the shard rejects a token's new key
//!    -  sweep and delete: number of records (2), then the key of each (24), rising
//!    -  restore: number of records (2), then the key (24), length (4) and value of each, by rising key
//!    -  claims: the limit as for a claim (8), number of receipts (2), then each receipt (32), by rising claim key
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use krita_engine::ByteReader;
use krita_proto::ring::HashRange;
use twox_hash::XxHash3_64;

use super::step::Step;
use super::transfer::TransferAction;
use super::unique::UniqueStep;
use super::{CommandError, FORMAT_CLAIMING, FORMAT_RECEIPT, Reader, WriteCommand};
use crate::receipts::{RECORD_KEY_BYTES, Record, RecordKey};

/// The length of an encoded [`Receipt`].
pub const RECEIPT_BYTES: usize = ID_BYTES + 8 + 4 + 4;

/// The most records that one sweep deletes.
pub const SWEEP_RECORDS_MAX: usize = 1024;

/// The most idempotency keys that one command claims.
pub const CLAIMS_MAX: usize = 128;

/// The length of a [`ReceiptId`].
pub const ID_BYTES: usize = 16;

pub(super) const STEPS: RangeInclusive<u8> = CLAIM..=RESTORE;

const CLAIM: u8 = 90;
const SWEEP: u8 = 91;
const CLAIMS: u8 = 92;
const DELETE: u8 = 93;
const RESTORE: u8 = 94;

/// A hash of an idempotency key and the name of its token.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReceiptId(pub [u8; ID_BYTES]);

/// A hash of a token's name. A shard counts idempotency records per tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct TokenTag(pub u32);

/// Deduplication data that lets a shard apply a command only once, even if it is proposed several times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// Identifies the idempotency key.
    pub id: ReceiptId,
    /// A hash of the client's whole request.
    pub digest: u64,
    /// How long the outcome is stored, in milliseconds of log time.
    pub retain_ms: u32,
    /// The token that sent the request. The record counts toward this token's limit.
    pub token: TokenTag,
}

/// Maintains the idempotency records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReceiptStep {
    /// Claims an idempotency key: stores the command's receipt, and changes no data.
    Claim {
        /// The shard rejects a new claim if the receipt's token has this many records.
        records_max: u64,
    },
    /// Deletes each listed record if it is obsolete. The keys are in ascending order.
    Sweep(Vec<RecordKey>),
    /// Like [`Self::Sweep`], but also deletes live records, whose writes a restore is about to replace.
    Delete(Vec<RecordKey>),
    /// Stores the records of a backup, which are in ascending order, whatever the tokens' limits are.
    Restore(Vec<Record>),
    /// Claims each of these idempotency keys that is new. The outcome has a part for each receipt: `Finished` if this
    /// command has stored its claim, and `Over` if not.
    Claims {
        /// As for [`Self::Claim`].
        records_max: u64,
        /// The receipts, in ascending order of their [`Receipt::claim_key`].
        receipts: Vec<Receipt>,
    },
}

impl TokenTag {
    /// The tag of the receipts in old logs and records, which have none.
    pub const NONE: Self = Self(0);

    /// The tag for a caller, given its name as the audit log shows it. Tags are stored, so this function must never
    /// change.
    pub fn of(name: &str) -> Self {
        Self((XxHash3_64::oneshot(name.as_bytes()) as u32).max(1))
    }
}

impl Receipt {
    /// The ring position at which the claim of this idempotency key is stored.
    pub fn claim_position(&self) -> u64 {
        u128::from_le_bytes(self.id.0) as u64
    }

    /// The key of the record that is the claim of this idempotency key.
    pub fn claim_key(&self) -> RecordKey {
        RecordKey::new(self.claim_position(), self.id)
    }

    /// Appends [`RECEIPT_BYTES`] bytes.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.id.0);
        out.put_u64_le(self.digest);
        out.put_u32_le(self.retain_ms);
        out.put_u32_le(self.token.0);
    }

    /// Reads a receipt from the front of `bytes`; `None` if they are too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        Some(Self {
            id: ReceiptId(reader.array()?),
            digest: reader.u64()?,
            retain_ms: reader.u32()?,
            token: TokenTag(reader.u32()?),
        })
    }
}

impl WriteCommand {
    /// Adds a receipt to the command. The shard that owns `anchor` stores it. Requires feature version 15.
    #[must_use]
    pub fn with_receipt(self, receipt: Receipt, anchor: u64) -> Self {
        let (scope, receipt) = (Some(HashRange::at(anchor)), Some(Box::new(receipt)));
        Self { format: FORMAT_RECEIPT, scope, receipt, ..self }
    }

    /// Makes a write with a receipt also claim its idempotency key, whatever the token's limit is. Requires feature
    /// version 20.
    #[must_use]
    pub fn with_claim(self) -> Self {
        assert!(self.receipt.is_some() && self.step.is_none(), "only a write with a receipt claims its key");
        Self { format: FORMAT_CLAIMING, ..self }
    }

    /// The key of the claim that a write stores besides its record. If both have the same key, the record is the claim.
    #[inline]
    pub(crate) fn claim_key(&self) -> Option<RecordKey> {
        let (receipt, key) = self.receipt().filter(|_| self.format == FORMAT_CLAIMING)?;
        Some(receipt.claim_key()).filter(|claim| *claim != key)
    }

    /// The command's receipt, and the key of its record.
    #[inline]
    pub fn receipt(&self) -> Option<(&Receipt, RecordKey)> {
        let receipt = self.receipt.as_deref()?;
        Some((receipt, RecordKey::new(self.scope?.first(), receipt.id)))
    }

    /// Whether the records that the command reads are those of receipts, and not those of a sweep or an import.
    #[inline]
    pub fn reads_receipts(&self) -> bool {
        self.receipt.is_some()
            || matches!(self.step(), Some(Step::Parts(_) | Step::Receipt(ReceiptStep::Claims { .. })))
    }

    /// The keys of the idempotency records that the command reads when it is applied, in ascending order. The command
    /// changes no other records.
    #[inline]
    pub fn record_keys(&self) -> Vec<RecordKey> {
        if let Some((_, key)) = self.receipt() {
            return self.claim_key().map_or_else(|| vec![key], |claim| vec![key.min(claim), key.max(claim)]);
        }
        if let Some(Step::Receipt(ReceiptStep::Claims { receipts, .. })) = self.step() {
            return receipts.iter().map(Receipt::claim_key).collect();
        }
        if let Some(Step::Receipt(ReceiptStep::Restore(records))) = self.step() {
            return records.iter().map(Record::key).collect();
        }
        if let Some(Step::Receipt(ReceiptStep::Sweep(keys) | ReceiptStep::Delete(keys))) = self.step() {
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

impl ReceiptStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        match self {
            Self::Restore(records)
                if records.len() > krita_proto::restore::STEP_RECORDS_MAX
                    || !records.is_sorted_by(|a, b| a.key() < b.key()) =>
            {
                Err(CommandError::InvalidReceipt)
            }
            Self::Sweep(keys) | Self::Delete(keys)
                if keys.len() > SWEEP_RECORDS_MAX || !keys.is_sorted_by(|a, b| a < b) =>
            {
                Err(CommandError::InvalidReceipt)
            }
            // Each claim is checked against the state before the command, so a key must not occur twice.
            Self::Claims { receipts, .. }
                if receipts.len() > CLAIMS_MAX
                    || !receipts.is_sorted_by(|a, b| a.claim_key() < b.claim_key()) =>
            {
                Err(CommandError::InvalidReceipt)
            }
            Self::Sweep(_)
            | Self::Delete(_)
            | Self::Restore(_)
            | Self::Claim { .. }
            | Self::Claims { .. } => Ok(()),
        }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Claim { .. } => 8,
            Self::Restore(records) => 2 + records.iter().map(idempotency_bytes).sum::<usize>(),
            Self::Sweep(keys) | Self::Delete(keys) => 2 + keys.len() * RECORD_KEY_BYTES,
            Self::Claims { receipts, .. } => 8 + 2 + receipts.len() * RECEIPT_BYTES,
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Claim { records_max } => {
                out.put_u8(CLAIM);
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
            Self::Claims { records_max, receipts } => {
                out.put_u8(CLAIMS);
                out.put_u64_le(*records_max);
                out.put_u16_le(receipts.len() as u16);
                receipts.iter().for_each(|receipt| receipt.encode(out));
            }
        }
    }

    pub(super) fn decode(kind: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        if kind == CLAIM {
            return Ok(Self::Claim { records_max: reader.u64("limit of records")? });
        }
        if kind == RESTORE {
            return take_records(reader).map(Self::Restore);
        }
        if kind == CLAIMS {
            let records_max = reader.u64("limit of records")?;
            let receipts = (0..reader.u16("number of receipts")?).map(|_| take_receipt(reader));
            return Ok(Self::Claims { records_max, receipts: receipts.collect::<Result<_, _>>()? });
        }
        let keys = (0..reader.u16("number of records")?).map(|_| take_record_key(reader));
        keys.collect::<Result<_, _>>().map(if kind == SWEEP { Self::Sweep } else { Self::Delete })
    }
}

/// Whether a command with this step may have a receipt. Only a command that completes a client's request may.
pub(super) fn allows_receipt(step: Option<&Step>) -> bool {
    matches!(
        step,
        None | Some(
            Step::Patch(_)
                | Step::Decide { .. }
                | Step::Refuse { .. }
                | Step::RefuseAdd { .. }
                | Step::Unique(UniqueStep::Refuse { .. })
                | Step::Receipt(ReceiptStep::Claim { .. })
        )
    )
}

pub(super) fn take_receipt(reader: &mut Reader<'_>) -> Result<Receipt, CommandError> {
    Receipt::decode(&reader.slice(RECEIPT_BYTES, "receipt")?).ok_or(CommandError::InvalidReceipt)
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
    let records = (0..reader.u16("number of idempotency records")?).map(|_| {
        let (key, length) = (take_record_key(reader)?, reader.u32("record's length")? as usize);
        Record::decode(key, reader.slice(length, "record")?).ok_or(CommandError::InvalidReceipt)
    });
    records.collect()
}

fn take_record_key(reader: &mut Reader<'_>) -> Result<RecordKey, CommandError> {
    RecordKey::of_item(&reader.slice(RECORD_KEY_BYTES, "record's key")?).ok_or(CommandError::InvalidReceipt)
}
