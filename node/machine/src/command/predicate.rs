//! Narrows the range lock of a query to the writes that could change its result, like a precision lock (Jordan,
//! Banerjee and Batman, "Precision Locks", SIGMOD 1981).
//!
//! Such a write either stores a value that matches the query's filter, or changes a key that matches already. The state
//! machine does not read stored values, so the leader lists those keys. Every replica evaluates the filter, so a change
//! of what a filter matches needs a feature version.
//!
//! ```text
//! size  field, little-endian
//!    4  length of the filter; 0 = the range has no predicate, and nothing follows; then the filter's protobuf message
//!    4  number of matching keys; then 8 for each: its hash
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_json::{Filter, Path, Projection};
/// Identifies a key, and does not place it. It must ignore hash tags, or all keys of a tag would collide.
use krita_proto::routing::ring_position as key_hash;
use krita_proto::v1;
use prost::Message as _;

use super::patch::PatchOptions;
use super::{Action, CommandError, Operation, Reader};

/// A query's filter, and the keys of one shard that match it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Predicate {
    filter: Filter,
    encoded: Bytes,
    /// The hashes of the keys, sorted. A collision only blocks a write needlessly.
    keys: Vec<u64>,
}

/// What a write leaves in its key.
#[derive(Clone, Copy, Debug)]
pub enum Written<'a> {
    /// This value, or one that no filter can distinguish from it.
    Value(&'a [u8]),
    /// No value.
    Nothing,
    /// A value that depends on the stored one.
    Unknown,
}

impl<'a> Written<'a> {
    /// The result of an action. A patch counts as nothing, because it is checked again once it has become a put.
    pub fn of<V>(action: &'a Action<V>, bytes: fn(&V) -> &Bytes) -> Self {
        match action {
            Action::Put(value) | Action::PutExpiring(value, _) => Self::Value(&bytes(value)[..]),
            // A filter tests only fields, and no sum has any.
            Action::Add { .. } => Self::Value(b"0"),
            Action::Touch { .. } => Self::Unknown,
            Action::Delete | Action::Patch(..) | Action::Renew { .. } | Action::Check | Action::Get => {
                Self::Nothing
            }
        }
    }

    /// The result of an operation in the log.
    pub fn by(operation: &'a Operation) -> Self {
        Self::of(&operation.action, |put| &put.value)
    }
}

impl Predicate {
    /// Creates a predicate without keys. Returns `None` if the filter is invalid.
    pub fn new(wire: &v1::Filter) -> Option<Self> {
        Self::parse(wire.encode_to_vec().into())
    }

    /// Sets the keys that match.
    #[must_use]
    pub fn with_keys<'a>(self, keys: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut keys: Vec<u64> = keys.map(key_hash).collect();
        keys.sort_unstable();
        Self { keys, ..self }
    }

    /// The query's filter.
    pub fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Whether a write inside the query's range could change its result.
    pub fn covers(&self, key: &[u8], written: Written<'_>) -> bool {
        let matches_now = self.keys.binary_search(&key_hash(key)).is_ok();
        matches_now
            || match written {
                Written::Value(value) => self.filter.matches(value),
                Written::Nothing => false,
                Written::Unknown => true,
            }
    }

    /// Like [`Self::covers`], for an advisory lock, which never sees the result of a patch. It does not matter that a
    /// TTL change could keep an expiring match alive, because the commit validates the query.
    pub fn covers_request(&self, key: &[u8], action: &Action<Bytes>) -> bool {
        let written = if let Action::Patch(patch, options) = action {
            // An unrelated patch can still create a key, and a negated condition matches a missing field.
            if self.ignores(patch, options.as_deref()) { Written::Value(b"{}") } else { Written::Unknown }
        } else if action.keeps_value() {
            Written::Nothing
        } else {
            Written::of(action, |value| value)
        };
        self.covers(key, written)
    }

    /// Whether a patch names none of the top-level fields that the filter reads.
    fn ignores(&self, patch: &[u8], options: Option<&PatchOptions>) -> bool {
        let mut read: Vec<&String> = self.filter.paths().into_iter().map(|path| &path.names()[0]).collect();
        read.dedup();
        let fields: Result<Vec<Path>, _> = read.iter().map(|name| Path::new([name.as_str()])).collect();
        let merged = fields.and_then(Projection::new).ok().and_then(|fields| fields.apply(patch));
        let increments = options.into_iter().flat_map(|options| options.increments.to_wire());
        let mut incremented = increments.filter_map(|increment| increment.path);
        merged.is_some_and(|merged| merged == b"{}")
            && incremented.all(|path| path.names.first().is_some_and(|name| !read.contains(&name)))
    }

    fn parse(encoded: Bytes) -> Option<Self> {
        let filter = Filter::from_wire(&v1::Filter::decode(encoded.clone()).ok()?).ok()?;
        (!encoded.is_empty()).then_some(Self { filter, encoded, keys: Vec::new() })
    }
}

pub(super) fn encoded_bytes(predicate: &Option<Predicate>) -> usize {
    4 + predicate.as_ref().map_or(0, |it| it.encoded.len() + 4 + 8 * it.keys.len())
}

pub(super) fn encode(predicate: Option<&Predicate>, out: &mut BytesMut) {
    let Some(Predicate { encoded, keys, .. }) = predicate else { return out.put_u32_le(0) };
    out.put_u32_le(encoded.len() as u32);
    out.put_slice(encoded);
    out.put_u32_le(keys.len() as u32);
    keys.iter().for_each(|key| out.put_u64_le(*key));
}

pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Option<Predicate>, CommandError> {
    let length = reader.u32("length of a filter")? as usize;
    if length == 0 {
        return Ok(None);
    }
    let predicate = Predicate::parse(Bytes::copy_from_slice(&reader.slice(length, "filter")?));
    let count = reader.u32("number of matching keys")?;
    let keys = (0..count).map(|_| reader.u64("hash of a key")).collect::<Result<Vec<u64>, _>>()?;
    let predicate = predicate.filter(|_| keys.is_sorted()).ok_or(CommandError::InvalidPredicate)?;
    Ok(Some(Predicate { keys, ..predicate }))
}

#[cfg(test)]
mod tests {
    use krita_json::Increments;
    use krita_proto::counter::Addition;

    use super::*;

    #[test]
    fn request_is_covered_only_if_it_could_change_the_matches() {
        let filter = Filter::parse("a.n=1").unwrap();
        let plain = Predicate::new(&filter.to_wire()).unwrap().with_keys([&b"match"[..]].into_iter());
        let negated = Predicate::new(&(!filter).to_wire()).unwrap();
        let patch = |text: &'static str| Action::Patch(Bytes::from(text), None);
        let increment = |text: &str| {
            let options = PatchOptions { ttl_ms: None, increments: Increments::parse(text).unwrap() };
            Action::Patch(Bytes::from("{}"), Some(Box::new(options)))
        };
        let add = Action::Add { addition: Addition::new(1, None, None), return_value: false, ttl_ms: None };
        for (action, expected) in [
            (patch(r#"{"b":1}"#), [false, true]),
            (patch(r#"{"a":{"n":1}}"#), [true, true]),
            (patch(r#"{"a":null}"#), [true, true]),
            (increment("b=1"), [false, true]),
            (increment("a.n=1"), [true, true]),
            (add, [false, true]),
            (Action::Touch { ttl_ms: None }, [false, false]),
        ] {
            assert_eq!(
                [&plain, &negated].map(|it| it.covers_request(b"other", &action)),
                expected,
                "{action:?}"
            );
            assert!(plain.covers_request(b"match", &action), "{action:?}");
        }
    }
}
