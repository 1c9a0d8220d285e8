//! Decides by which placement a request reads a range inside a hash tag. Plain data.
//!
//! The range's changes from before the cluster turned on hash tags can be on any shard, and later ones are on the tag's
//! shard. Only a watch that has passed all of the former may ignore the other shards. Its cursors say so: a version
//! could not, because the version of an idle shard can be arbitrarily old.

use krita_node_failure::Failure;
use krita_node_machine::versions::version_at;
use krita_proto::error::ErrorCode;
use krita_proto::placement::KeyPlacement;
use krita_proto::v1::watch::From;

use super::ClusterInfo;
use super::cursor::CursorCodec;
use super::range::WatchRange;

/// How one request reads its range.
pub(super) struct WatchPlacement {
    pub(super) placement: KeyPlacement,
    pub(super) codec: CursorCodec,
    /// True if hash tags are on, but the watch must still read all shards.
    pub(super) precedes_tags: bool,
}

impl WatchPlacement {
    /// `current` is the cluster's placement, as far as this core knows.
    ///
    /// # Errors
    /// `HistoryGone` if a watch of one tagged key starts before hash tags were turned on. Such a watch has had a
    /// recording only on the key's former shard.
    pub(super) fn of(
        range: &WatchRange,
        from: Option<&From>,
        cluster: ClusterInfo,
        current: KeyPlacement,
    ) -> Result<Self, Failure> {
        let codec = CursorCodec::new(cluster.id, range).sealed(cluster.cursor_key);
        if !range.is_inside_tag() {
            return Ok(Self { placement: current, codec, precedes_tags: false });
        }
        let is_by_tag = match from {
            // The node that issued the cursor may know a newer map than this one.
            Some(From::Cursor(cursor)) => codec.decode(cursor).is_err(),
            _ if !current.uses_tags() => false,
            Some(From::AfterVersion(version)) => *version >= version_at(cluster.tags_since_ms),
            Some(From::SinceMs(age_ms)) => {
                cluster.log_time_ms.saturating_sub(*age_ms) >= cluster.tags_since_ms
            }
            Some(From::Initial(_)) | None => true,
        };
        if is_by_tag {
            return Ok(Self {
                placement: KeyPlacement::HashTag,
                codec: codec.for_tag(),
                precedes_tags: false,
            });
        }
        if current.uses_tags() && range.single_key().is_some() {
            let message = "cannot read this key's changes from before hash tags were turned on; start a new watch with \
                           the initial state";
            return Err(Failure::new(ErrorCode::HistoryGone, message));
        }
        Ok(Self { placement: KeyPlacement::WholeKey, codec, precedes_tags: current.uses_tags() })
    }
}
