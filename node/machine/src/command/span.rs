//! A *span delete*: the short form of a write that deletes adjacent keys, each on the condition of its version.
//!
//! The entry has only the first key, the last key and a digest. Before it applies the entry, each replica lists the
//! keys that it owns in that span. All replicas find the same keys and versions. If those match the digest, the replica
//! applies the [original write](WriteCommand::expand), so locks, watches, indexes and quotas see ordinary deletes.
//! Otherwise it applies the step, which loses the race, and the leader proposes the write in full.
//!
//! ```text
//! size  field, little-endian; since feature version 22
//!    1  step: 29
//!    2  number of keys
//!   32  SHA-256 of the keys and their versions
//!    -  the range from the first key through the last, as in `step`
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::keys::successor;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::step::{KeyRange, Step};
use super::{CommandError, Condition, Operation, Reader, RequestId, WriteCommand};

/// The most keys in a span.
pub const SPAN_KEYS_MAX: usize = 1_024;

pub(super) const STEP: u8 = 29;

/// Identifies adjacent keys and their versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span {
    range: KeyRange,
    count: u16,
    /// It must resist collisions, or a client could delete keys that it has not named.
    digest: Bytes,
}

impl Span {
    /// The span of keys with these versions; `None` unless there are 1 to [`SPAN_KEYS_MAX`], in ascending order.
    pub fn of(keys: &[(Bytes, u64)]) -> Option<Self> {
        if keys.len() > SPAN_KEYS_MAX || !keys.is_sorted_by(|one, next| one.0 < next.0) {
            return None;
        }
        let range = KeyRange { start: keys.first()?.0.clone(), end: successor(&keys.last()?.0) };
        let mut digest = Context::new(&SHA256);
        for (key, version) in keys {
            digest.update(&(key.len() as u32).to_le_bytes());
            digest.update(key);
            digest.update(&version.to_le_bytes());
        }
        Some(Self {
            range,
            count: keys.len() as u16,
            digest: Bytes::copy_from_slice(digest.finish().as_ref()),
        })
    }

    /// The range from the first key through the last.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The number of keys.
    pub fn count(&self) -> usize {
        self.count.into()
    }

    pub(super) fn fields_bytes(&self) -> usize {
        2 + SHA256_OUTPUT_LEN + self.range.encoded_bytes()
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u8(STEP);
        out.put_u16_le(self.count);
        out.put_slice(&self.digest);
        self.range.encode(out);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let count = reader.u16("number of keys")?;
        if usize::from(count) > SPAN_KEYS_MAX {
            return Err(CommandError::StepCount(count.into()));
        }
        let digest = reader.slice(SHA256_OUTPUT_LEN, "digest of the keys")?;
        Ok(Self { count, digest, range: KeyRange::decode(reader)? })
    }
}

impl WriteCommand {
    /// The span that the command deletes, if it is a span delete.
    #[inline]
    pub fn span(&self) -> Option<&Span> {
        if let Some(Step::DeleteSpan(span)) = self.step() { Some(span) } else { None }
    }

    /// The write for which a span delete stands, if `keys` are the keys and versions from which it was made.
    pub fn expand(&self, keys: &[(Bytes, u64)]) -> Option<Self> {
        if Span::of(keys)? != *self.span()? {
            return None;
        }
        let deletes =
            keys.iter().map(|(key, version)| Operation::delete(key.clone(), Condition::IfVersion(*version)));
        let write = Self::new(self.log_time_ms, RequestId::default(), deletes.collect()).ok()?;
        Some(write.clocked())
    }
}
