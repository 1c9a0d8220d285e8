//! Counts a shard's idempotency records, in total and by token, and stores how far the sweeper has come.
//!
//! ```text
//! size  the machine's section, little-endian
//!    8  number of records
//!   24  only if a token has records: the last key of the last sweep
//!   20  for each such token, by rising tag: the tag (4), its records (8) and their bytes (8)
//! ```
//!
//! Records have tags from feature version 16 on, so the section keeps its short form until then.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::ByteReader;

use super::{RECORD_KEY_BYTES, Record, RecordKey};
use crate::command::fingerprint::TokenTag;
use crate::{MachineError, TRUNCATED};

/// The maximum size of the encoded section, in bytes.
pub(crate) const SECTION_BYTES_MAX: usize = 8 + RECORD_KEY_BYTES + TOKENS_MAX * (4 + 8 + 8);

/// The maximum number of tokens that are counted separately. The records of any further tokens count only toward the
/// total.
const TOKENS_MAX: usize = 8192;

/// The assumed size of a record that is not counted for a token.
const TYPICAL_RECORD_BYTES: u64 = 60;

/// The counts of a shard's idempotency records, including obsolete ones.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Ledger {
    records: u64,
    /// The usage of each token. No usage is zero, and none exceeds what the token really stores.
    tokens: BTreeMap<TokenTag, Usage>,
    /// The last key of the last sweep. It is the lowest possible key while `tokens` is empty.
    swept_to: RecordKey,
}

/// The number and size of one token's idempotency records.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Usage {
    /// The number of records.
    pub records: u64,
    /// The approximate size of the records on disk.
    pub bytes: u64,
}

impl Ledger {
    /// The number of records.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// The approximate size of the records on disk.
    pub fn bytes(&self) -> u64 {
        let (mut uncounted, mut bytes) = (self.records, 0_u64);
        for usage in self.tokens.values() {
            uncounted = uncounted.saturating_sub(usage.records);
            bytes = bytes.saturating_add(usage.bytes);
        }
        bytes.saturating_add(uncounted.saturating_mul(TYPICAL_RECORD_BYTES))
    }

    /// The tokens that have records.
    pub fn tokens(&self) -> impl Iterator<Item = (TokenTag, Usage)> {
        self.tokens.iter().map(|(token, usage)| (*token, *usage))
    }

    /// The number of records that count toward a token's limit. If the token cannot be counted separately, all of the
    /// shard's records count.
    pub fn records_of(&self, token: TokenTag) -> u64 {
        match self.can_count(token) {
            true => self.tokens.get(&token).map_or(0, |usage| usage.records),
            false => self.records,
        }
    }

    /// The key at which a new leader resumes sweeping.
    pub fn swept_to(&self) -> RecordKey {
        self.swept_to
    }

    pub(super) fn add(&mut self, record: &Record) {
        self.records = self.records.saturating_add(1);
        if self.can_count(record.token()) {
            let usage = self.tokens.entry(record.token()).or_default();
            usage.records = usage.records.saturating_add(1);
            usage.bytes = usage.bytes.saturating_add(record.stored_bytes());
        }
    }

    pub(super) fn remove(&mut self, record: &Record) {
        self.records = self.records.saturating_sub(1);
        let Some(usage) = self.tokens.get_mut(&record.token()) else { return };
        usage.records -= 1;
        usage.bytes = usage.bytes.saturating_sub(record.stored_bytes());
        if usage.records == 0 {
            self.tokens.remove(&record.token());
        }
        if self.tokens.is_empty() {
            self.swept_to = RecordKey::default();
        }
    }

    pub(super) fn set_swept_to(&mut self, key: RecordKey) {
        if !self.tokens.is_empty() {
            self.swept_to = key;
        }
    }

    /// Encodes the ledger's section of the machine state; `None` if there are no records.
    pub fn encode(&self) -> Option<Bytes> {
        if *self == Self::default() {
            return None;
        }
        let mut out = BytesMut::new();
        out.put_u64_le(self.records);
        if !self.tokens.is_empty() {
            out.put_slice(self.swept_to.as_bytes());
        }
        for (token, usage) in &self.tokens {
            out.put_u32_le(token.0);
            out.put_u64_le(usage.records);
            out.put_u64_le(usage.bytes);
        }
        Some(out.freeze())
    }

    /// Reads what [`Self::encode`] returned.
    pub fn decode(section: Option<&Bytes>) -> Result<Self, MachineError> {
        const INVALID: MachineError = MachineError("its counts of idempotency records are invalid");
        let Some(section) = section else { return Ok(Self::default()) };
        let mut reader = ByteReader::new(section);
        let mut ledger = Self { records: reader.u64().ok_or(TRUNCATED)?, ..Self::default() };
        if !reader.is_empty() {
            let key = reader.take(RECORD_KEY_BYTES).ok_or(TRUNCATED)?;
            ledger.swept_to = RecordKey::of_item(key).ok_or(INVALID)?;
        }
        while !reader.is_empty() {
            let token = TokenTag(reader.u32().ok_or(TRUNCATED)?);
            let usage =
                Usage { records: reader.u64().ok_or(TRUNCATED)?, bytes: reader.u64().ok_or(TRUNCATED)? };
            if usage.records == 0 || !ledger.can_count(token) {
                return Err(INVALID);
            }
            ledger.tokens.insert(token, usage);
        }
        if ledger.encode().as_ref() == Some(section) { Ok(ledger) } else { Err(INVALID) }
    }

    fn can_count(&self, token: TokenTag) -> bool {
        token != TokenTag::NONE && (self.tokens.len() < TOKENS_MAX || self.tokens.contains_key(&token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Outcome;
    use crate::command::fingerprint::{Fingerprint, FingerprintId};

    fn record(token: u32) -> Record {
        let fingerprint =
            Fingerprint { id: FingerprintId([1; 16]), digest: 1, retain_ms: 1, token: TokenTag(token) };
        Record::new(RecordKey::first_at(1), &fingerprint, 1, 1, &Outcome::Applied(Vec::new()))
    }

    #[test]
    fn ledger_keeps_its_released_encoding_until_a_record_has_a_token_tag() {
        let mut ledger = Ledger::default();
        ledger.add(&record(0));
        ledger.set_swept_to(RecordKey::first_at(9));
        assert_eq!(ledger.encode().unwrap()[..], [1, 0, 0, 0, 0, 0, 0, 0]);
        ledger.add(&record(7));
        ledger.set_swept_to(RecordKey::first_at(9));
        let section = ledger.encode().unwrap();
        assert_eq!(Ledger::decode(Some(&section)).as_ref(), Ok(&ledger));
        for length in [0, 7, 8 + RECORD_KEY_BYTES, section.len() - 1] {
            assert!(Ledger::decode(Some(&section.slice(..length))).is_err(), "{length}");
        }
        ledger.remove(&record(7));
        ledger.remove(&record(0));
        assert_eq!(ledger.encode(), None);
    }

    #[test]
    fn tokens_beyond_the_limit_are_counted_only_in_the_total() {
        let (mut ledger, last) = (Ledger::default(), TOKENS_MAX as u32 + 1);
        (1..=last).for_each(|token| ledger.add(&record(token)));
        assert_eq!([1, last].map(|token| ledger.records_of(TokenTag(token))), [1, u64::from(last)]);
        assert_eq!(ledger.encode().unwrap().len(), SECTION_BYTES_MAX);
        (1..=last).for_each(|token| ledger.remove(&record(token)));
        assert_eq!(ledger, Ledger::default());
    }
}
