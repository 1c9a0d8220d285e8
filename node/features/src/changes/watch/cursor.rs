//! The position of a watch, and its text form. A cursor names no shard and no node, so any node can resume it.
//!
//! The text is base64url without padding. Numbers are big-endian.
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | The phase: 1 following, 2 completing, 3 scanning, 4 scanning with a sealed key |
//! | 4 | The start of the cluster ID; inverted if the watch reads only the shard of its hash tag |
//! | 8 | A version |
//! | varies | Following: `skip` (4). Completing: `skip` (4) and `until` (8). Scanning: the next key |
//! | 4 | CRC-32 of the watch's range and of the bytes above |

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _, Bytes};
use krita_node_failure::Failure;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_metadata::identity::ClusterId;
use krita_node_request::validated::long_poll::WATCH_CURSOR_TEXT_MAX;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::error::ErrorCode;

use super::range::WatchRange;

const FOLLOWING: u8 = 1;
const COMPLETING: u8 = 2;
const SCANNING: u8 = 3;
const SCANNING_SEALED: u8 = 4;

/// A place in the ordered changes of one range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Position {
    /// Every change up to this version has been delivered.
    pub(super) after: u64,
    /// How many of the range's changes at version `after + 1` have also been delivered.
    pub(super) skip: u32,
}

/// The phase of a watch, with its position in that phase.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The watch is scanning the initial state. It has yet to deliver the keys from `next_key` on whose version is at
    /// most `version`.
    Scanning { version: u64, next_key: Bytes },
    /// The watch is delivering the rest of the initial state: the changes made during the scan, which ended at version
    /// `until`.
    Completing { position: Position, until: u64 },
    /// The watch is delivering the changes after its starting point.
    Following(Position),
}

/// Encodes and decodes the cursors of one range in one cluster.
#[derive(Clone)]
pub(super) struct CursorCodec {
    cluster: u32,
    /// A checksum state that already includes the range.
    range: crc32fast::Hasher,
    key: Option<CursorKey>,
}

impl Position {
    /// The position after all changes up to this version.
    pub(super) fn after(version: u64) -> Self {
        Self { after: version, skip: 0 }
    }
}

impl Phase {
    /// The version after which changes remain to be delivered.
    pub(super) fn version(&self) -> u64 {
        match self {
            Self::Scanning { version, .. } => *version,
            Self::Completing { position, .. } | Self::Following(position) => position.after,
        }
    }
}

impl CursorCodec {
    pub(super) fn new(cluster: ClusterId, range: &WatchRange) -> Self {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&(range.start.len() as u64).to_be_bytes());
        checksum.update(&range.start);
        checksum.update(&(range.end.len() as u64).to_be_bytes());
        checksum.update(&range.end);
        Self { cluster: (&cluster.0[..]).get_u32(), range: checksum, key: None }
    }

    /// Seals the next key of a scan, which the receiver has not seen, with the cluster's key if it has one.
    pub(super) fn sealed(self, key: Option<CursorKey>) -> Self {
        Self { key, ..self }
    }

    /// The codec of a watch that reads only the shard of its hash tag. Neither codec accepts the other's cursors.
    pub(super) fn for_tag(self) -> Self {
        Self { cluster: !self.cluster, ..self }
    }

    pub(super) fn encode(&self, phase: &Phase) -> String {
        let mut bytes = Vec::with_capacity(36);
        bytes.put_u8(match phase {
            Phase::Following(_) => FOLLOWING,
            Phase::Completing { .. } => COMPLETING,
            Phase::Scanning { .. } if self.key.is_some() => SCANNING_SEALED,
            Phase::Scanning { .. } => SCANNING,
        });
        bytes.put_u32(self.cluster);
        bytes.put_u64(phase.version());
        match phase {
            Phase::Following(position) => bytes.put_u32(position.skip),
            Phase::Completing { position, until } => {
                bytes.put_u32(position.skip);
                bytes.put_u64(*until);
            }
            Phase::Scanning { next_key, .. } => match &self.key {
                Some(key) => bytes.put_slice(&key.seal(next_key.to_vec())),
                None => bytes.put_slice(next_key),
            },
        }
        bytes.put_u32(self.checksum(&bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// # Errors
    /// `InvalidArgument` if the text is not a cursor for this range, and `HistoryGone` if it comes from another
    /// cluster.
    pub(super) fn decode(&self, text: &str) -> Result<Phase, Failure> {
        let (cluster, tag, mut phase) = self.parse(text).ok_or_else(invalid_cursor)?;
        if cluster != self.cluster {
            return Err(Failure::new(
                ErrorCode::HistoryGone,
                "cannot resume the watch: the cursor is from another cluster, or from before a restore",
            ));
        }
        if let (SCANNING_SEALED, Phase::Scanning { next_key, .. }) = (tag, &mut phase) {
            let key = self
                .key
                .ok_or_else(|| Failure::unavailable("this node does not have the key for cursors yet"))?;
            *next_key = key.open(next_key).ok_or_else(invalid_cursor)?.into();
        }
        Ok(phase)
    }

    fn parse(&self, text: &str) -> Option<(u32, u8, Phase)> {
        let bytes = URL_SAFE_NO_PAD.decode((text.len() <= WATCH_CURSOR_TEXT_MAX).then_some(text)?).ok()?;
        let (mut rest, checksum) = bytes.split_last_chunk::<4>()?;
        if u32::from_be_bytes(*checksum) != self.checksum(rest) {
            return None;
        }
        let (tag, cluster) = (rest.try_get_u8().ok()?, rest.try_get_u32().ok()?);
        let version = rest.try_get_u64().ok()?;
        let phase = match tag {
            FOLLOWING => Phase::Following(Position { after: version, skip: rest.try_get_u32().ok()? }),
            COMPLETING => Phase::Completing {
                position: Position { after: version, skip: rest.try_get_u32().ok()? },
                until: rest.try_get_u64().ok().filter(|until| *until >= version)?,
            },
            SCANNING | SCANNING_SEALED => {
                Phase::Scanning { version, next_key: rest.copy_to_bytes(rest.len()) }
            }
            _ => return None,
        };
        (rest.is_empty() && version <= VERSION_MAX).then_some((cluster, tag, phase))
    }

    fn checksum(&self, bytes: &[u8]) -> u32 {
        let mut checksum = self.range.clone();
        checksum.update(bytes);
        checksum.finalize()
    }
}

pub(super) fn invalid_cursor() -> Failure {
    Failure::invalid("invalid cursor: pass it exactly as a watch of the same keys returned it")
}

#[cfg(test)]
mod tests {
    use krita_proto::routing::KEY_BYTES_MAX;

    use proptest::prelude::*;

    use super::*;
    use crate::changes::watch::range::tests::{any_key, prefix};

    fn codec(cluster: u8, range: &str) -> CursorCodec {
        CursorCodec::new(ClusterId([cluster; 16]), &prefix(range))
    }

    fn any_phase() -> impl Strategy<Value = Phase> {
        let position = || (0..=VERSION_MAX, any::<u32>()).prop_map(|(after, skip)| Position { after, skip });
        prop_oneof![
            position().prop_map(Phase::Following),
            position().prop_map(|position| Phase::Completing { position, until: position.after + 7 }),
            (0..=VERSION_MAX, any_key())
                .prop_map(|(version, key)| Phase::Scanning { version, next_key: key.into() }),
        ]
    }

    #[test]
    fn cursor_is_bound_to_its_range_and_cluster() {
        let text = codec(1, "a").encode(&Phase::Following(Position::after(7)));
        assert_eq!(text.len(), 28);
        assert_eq!(codec(1, "b").decode(&text).unwrap_err().code, ErrorCode::InvalidArgument);
        assert_eq!(codec(2, "a").decode(&text).unwrap_err().code, ErrorCode::HistoryGone);
    }

    #[test]
    fn longest_cursor_is_accepted_and_hides_its_key_if_sealed() {
        let phase = Phase::Scanning { version: 7, next_key: vec![b'a'; KEY_BYTES_MAX + 1].into() };
        let (plain, sealed) = (codec(1, "a"), codec(1, "a").sealed(Some(CursorKey([1; 64]))));
        for (issuer, shows_key) in [(&plain, true), (&sealed, false)] {
            let text = issuer.encode(&phase);
            assert_eq!(sealed.decode(&text).unwrap(), phase);
            assert_eq!(text.contains("YWFhYWFh"), shows_key);
        }
    }

    proptest! {
        #[test]
        fn cursors_round_trip(phase in any_phase()) {
            let codec = codec(1, "a");
            let text = codec.encode(&phase);
            prop_assert!(text.starts_with('A'), "a command line must not take it for an option");
            prop_assert_eq!(codec.decode(&text).unwrap(), phase);
        }

        #[test]
        fn truncated_or_altered_cursors_are_invalid(phase in any_phase(), at in any::<prop::sample::Index>()) {
            let codec = codec(1, "a");
            let mut text = codec.encode(&phase);
            let at = at.index(text.len());
            prop_assert_eq!(codec.decode(&text[..at]).unwrap_err().code, ErrorCode::InvalidArgument);
            let other = if &text[at..=at] == "x" { "y" } else { "x" };
            text.replace_range(at..=at, other);
            prop_assert_eq!(codec.decode(&text).unwrap_err().code, ErrorCode::InvalidArgument);
        }
    }
}
