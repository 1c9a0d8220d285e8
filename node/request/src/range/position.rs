//! Positions in a query's order, and the cursor that carries one from page to page. Plain data.
//!
//! A *sort key* is the key, or with `order_by` the term followed by the key. It is never empty. A cursor is base64url
//! without padding, of these bytes:
//!
//! | Bytes | Field |
//! |---|---|
//! | varies | The last sort key that the page covered |
//! | 4 | CRC-32, big-endian, of the query's range, filter and order, and of the sort key |
//!
//! If the sort key may be an instant term of a time, the checksum also covers a marker. A cursor therefore never
//! continues in an order that differs from that of its page.
//!
//! The filter may have rejected that sort key. So once the cluster has a [`CursorKey`], the bytes are sealed with it,
//! and the text begins with `s_`. Plain cursors stay valid, because a cursor never expires.

use std::cmp::Reverse;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use krita_engine::Direction;
use krita_json::TERM_BYTES_MAX;
use krita_node_failure::Failure;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::routing::KEY_BYTES_MAX;

const SEALED: &str = "s_";
const CURSOR_TEXT_MAX: usize =
    (TERM_BYTES_MAX + KEY_BYTES_MAX + 4 + CursorKey::OVERHEAD_BYTES).div_ceil(3) * 4;

/// How far a query has read. Positions of the same query compare in the order in which it returns keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Position {
    Start,
    /// Just after this sort key, in an ascending query.
    Ascending(Bytes),
    /// Just after this sort key, in a descending query.
    Descending(Reverse<Bytes>),
    End,
}

/// Encodes and decodes the cursors of one query.
#[derive(Clone)]
pub struct CursorCodec {
    direction: Direction,
    /// The checksum state after hashing the query. Each cursor adds its sort key to a copy.
    query: crc32fast::Hasher,
    key: Option<CursorKey>,
}

impl Position {
    pub fn after(direction: Direction, sort_key: Bytes) -> Self {
        match direction {
            Direction::Forward => Self::Ascending(sort_key),
            Direction::Backward => Self::Descending(Reverse(sort_key)),
        }
    }

    /// Decodes a sort key into a position. Returns `None` for an empty sort key, which stands for the start or the end
    /// of the range.
    pub fn from_wire(direction: Direction, sort_key: Bytes) -> Option<Self> {
        (!sort_key.is_empty()).then(|| Self::after(direction, sort_key))
    }

    pub fn to_wire(&self) -> Bytes {
        match self {
            Self::Start | Self::End => Bytes::new(),
            Self::Ascending(sort_key) | Self::Descending(Reverse(sort_key)) => sort_key.clone(),
        }
    }
}

impl CursorCodec {
    /// Creates the codec of one query. `identity` encodes everything that determines the query's sort keys and their
    /// order.
    pub fn new(direction: Direction, identity: &[u8]) -> Self {
        let mut query = crc32fast::Hasher::new();
        query.update(identity);
        Self { direction, query, key: None }
    }

    /// Seals the cursors with the cluster's key, if it has one.
    #[must_use]
    pub fn sealed(self, key: Option<CursorKey>) -> Self {
        Self { key, ..self }
    }

    /// The codec for sort keys that mean something else among text terms.
    pub fn for_instant_terms(&self) -> Self {
        let mut query = self.query.clone();
        query.update(b"instant terms");
        Self { direction: self.direction, query, key: self.key }
    }

    /// Encodes a position as a cursor. The end of the range is the empty cursor.
    pub fn encode(&self, position: &Position) -> String {
        assert_ne!(*position, Position::Start, "every page advances");
        let sort_key = position.to_wire();
        let plain = [&sort_key[..], &self.checksum(&sort_key)].concat();
        match &self.key {
            _ if sort_key.is_empty() => String::new(),
            Some(key) => format!("{SEALED}{}", URL_SAFE_NO_PAD.encode(key.seal(plain))),
            None => URL_SAFE_NO_PAD.encode(plain),
        }
    }

    /// Decodes a cursor. The empty cursor is the start. A forged cursor does no harm, because it can only narrow the
    /// query's range.
    pub fn decode(&self, text: &str) -> Result<Position, Failure> {
        if text.is_empty() {
            return Ok(Position::Start);
        }
        let bytes =
            |text: &str| (text.len() <= CURSOR_TEXT_MAX).then(|| URL_SAFE_NO_PAD.decode(text).ok())?;
        // A plain cursor can begin with the marker too, so it is tried first.
        let position = bytes(text).and_then(|plain| self.parse(&plain));
        match (position, text.strip_prefix(SEALED), &self.key) {
            (None, Some(_), None) => {
                return Err(Failure::unavailable("this node does not have the key for cursors yet"));
            }
            (None, Some(sealed), Some(key)) => bytes(sealed).and_then(|it| self.parse(&key.open(&it)?)),
            (position, ..) => position,
        }
        .ok_or_else(|| {
            Failure::invalid(
                "the cursor must come from a query with the same cluster, range, filter and order",
            )
        })
    }

    fn parse(&self, bytes: &[u8]) -> Option<Position> {
        let (sort_key, checksum) = bytes.split_last_chunk()?;
        let sort_key = (self.checksum(sort_key) == *checksum).then(|| Bytes::copy_from_slice(sort_key))?;
        Position::from_wire(self.direction, sort_key)
    }

    fn checksum(&self, sort_key: &[u8]) -> [u8; 4] {
        let mut checksum = self.query.clone();
        checksum.update(sort_key);
        checksum.finalize().to_be_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_cursor_round_trips() {
        let codec = CursorCodec::new(Direction::Backward, b"query").sealed(Some(CursorKey([1; 64])));
        let position =
            Position::after(Direction::Backward, vec![0xff; TERM_BYTES_MAX + KEY_BYTES_MAX].into());
        assert_eq!(codec.decode(&codec.encode(&position)).unwrap(), position);
        assert_eq!(codec.encode(&Position::End), "");
    }

    #[test]
    fn sealed_cursor_hides_its_key_and_plain_ones_stay_valid() {
        let codec = |key: Option<u8>| {
            CursorCodec::new(Direction::Forward, b"query").sealed(key.map(|it| CursorKey([it; 64])))
        };
        let position = Position::after(Direction::Forward, "session/secret".into());
        let [plain, sealed] = [None, Some(1)].map(|key| codec(key).encode(&position));
        let bytes = URL_SAFE_NO_PAD.decode(&sealed[SEALED.len()..]).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
        for text in [&plain, &sealed] {
            assert_eq!(codec(Some(1)).decode(text).unwrap(), position);
        }
        assert!(codec(Some(2)).decode(&sealed).is_err() && codec(None).decode(&sealed).is_err());
    }

    #[test]
    fn corrupt_cursors_are_rejected() {
        let codec = CursorCodec::new(Direction::Forward, b"query");
        let text = codec.encode(&Position::after(Direction::Forward, "key".into()));
        let without_key = URL_SAFE_NO_PAD.encode(codec.checksum(b""));
        for corrupt in [&text[1..], &text[..text.len() - 2], "!", "AA", &without_key, &"A".repeat(1 << 20)] {
            assert!(codec.decode(corrupt).is_err());
        }
    }
}
