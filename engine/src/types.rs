//! Plain data that crosses the engine's boundary: identifiers, entries, hard state, options. Nothing here does I/O.

mod options;

use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use serde::Serialize;

pub use self::options::{Budgets, LiveValueSearch, Options};

macro_rules! number {
    ($(#[$meta:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number!(
    /// A shard of the keyspace; shard 0 is the meta group.
    ShardId(u32),
    "shard"
);
number!(
    /// One replica of a shard. Numbers are never reused.
    ReplicaId(u64),
    "replica"
);
number!(
    /// A Raft term.
    Term(u64),
    "term"
);
number!(
    /// The position of an entry in its shard's log. The first entry has index 1.
    Index(u64),
    "index"
);
number!(
    /// One log of a node. A core owns one or more logs.
    LogId(u16),
    "log"
);
number!(
    /// One use of a segment file. Files are reused, but IDs only increase, so a stale pointer into a recycled file
    /// cannot resolve to new data.
    SegmentId(u64),
    "segment"
);
number!(
    /// One of a shard's key spaces: [`Space::DATA`], or a secondary space from 1 to 7. A secondary space is an ordered
    /// map with inline values and no versions. It is checkpointed, pinned and sent in snapshots with the shard's data.
    /// Spaces 1 to 3 are tuned for queues, and 4 to 7 for random writes.
    Space(u8),
    "space"
);

impl Space {
    /// The shard's own keys.
    pub const DATA: Self = Self(0);

    /// Whether this is a valid secondary space.
    pub const fn is_secondary(self) -> bool {
        matches!(self.0, 1..=7)
    }

    /// Whether this secondary space is tuned as a queue, whose keys are added near its end and removed by trimming.
    /// The runs of the other spaces are merged like those of the data, which suits writes in any order and short scans.
    pub(crate) const fn is_queue(self) -> bool {
        matches!(self.0, 1..=3)
    }

    /// Whether this secondary space is tuned as a table, which is read by key and can be as large as the data. Its runs
    /// have Bloom filters, and disk space is set aside to merge them.
    pub(crate) const fn is_table(self) -> bool {
        self.0 == 6
    }
}

impl Index {
    /// The next index.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The index before this one; zero stays zero.
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// The longest value of a put that can be stored inline.
pub const INLINE_DATA_BYTES_MAX: usize = 32 << 10;

/// The longest value that must be stored inline: a computed one, or one in a secondary [`Space`].
pub const INLINE_VALUE_BYTES_MAX: usize = 4096;

/// Given an entry's kind and payload, returns the position in the payload of each key and value that the entry writes.
pub type RegionsOf = fn(kind: u8, payload: &[u8]) -> Vec<KeyRegion>;

/// Returns the prefix by which readers [probe](crate::PinnedView::probe) for a key of a secondary space, if they do.
/// Runs store Bloom filters of these prefixes, so the function is a disk format: its result for a key must never
/// change.
pub type PrefixOf = for<'a> fn(Space, key: &'a [u8]) -> Option<&'a [u8]>;

/// A key and its value's region inside an entry's payload, in bytes from the payload's start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyRegion {
    /// Where the key starts.
    pub key_offset: u32,
    /// Its length.
    pub key_length: u32,
    /// Where the value's region `[crc32 u32 LE][value]` starts.
    pub offset: u32,
    /// Its length.
    pub length: u32,
}

/// What Raft must remember of a shard besides its entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize)]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The replica that this replica voted for in `term`.
    pub vote: Option<u64>,
    /// The commit index, which is written lazily. After recovery: `checkpoint.applied <= commit <= last_index`.
    pub commit: Index,
}

/// Everything in a checkpoint except the index itself.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct CheckpointMeta {
    /// The last entry that the checkpoint contains; 0 for a new shard.
    pub applied: Index,
    /// The term of that entry.
    pub term: Term,
    /// The membership as of `applied`; opaque here.
    pub configuration: Bytes,
    /// The state machine's own part (sessions, state hash, log time); opaque here.
    pub machine: Bytes,
    /// The ownership generation. If a shard is found in two logs, the one with the higher generation owns it; the
    /// node decides that.
    pub generation: u64,
}

/// One entry of a shard's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryRecord {
    /// Its index.
    pub index: Index,
    /// The term in which it was proposed.
    pub term: Term,
    /// Raft's kind of entry; opaque here.
    pub kind: u8,
    /// The entry's contents: at most [`PAYLOAD_BYTES_MAX`] bytes.
    pub payload: Bytes,
}

/// Longest payload of an entry: 16 MiB of user data and 64 KiB of overhead.
pub const PAYLOAD_BYTES_MAX: usize = (16 << 20) + (64 << 10);

/// Longest key in bytes.
pub const KEY_BYTES_MAX: usize = 4096;

/// Longest key of a secondary [`Space`], in bytes. Such a key usually contains a data key.
pub const SPACE_KEY_BYTES_MAX: usize = KEY_BYTES_MAX + 3072;

/// A shard as it was found on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveredShard {
    /// Which shard.
    pub shard: ShardId,
    /// Which replica of it is here.
    pub replica: ReplicaId,
    /// Its hard state; `commit` is limited to the entries that are here.
    pub hard_state: HardState,
    /// The checkpoint from which the index was loaded; `applied` is 0 if there was none yet.
    pub checkpoint: CheckpointMeta,
    /// The terms of the entries after the checkpoint. Each pair holds the first index of a sequence of entries with the
    /// same term, and that term.
    pub terms: Vec<(Index, Term)>,
    /// The last entry, or `checkpoint.applied` if there is none after it.
    pub last_index: Index,
    /// Why this replica is suspect, if it may have lost acknowledged data. See [`crate::Store::mark_suspect`].
    pub suspect: Option<String>,
    /// Whether the checkpoint is corrupt or missing. The shard refuses reads, checkpoints and outgoing snapshots until
    /// a snapshot at any index is installed. `checkpoint` has the index and term, but may lack the machine state. If it
    /// lacks the configuration, or the format is below 7, the shard is `suspect`. The entries are recovered as usual.
    pub is_state_corrupt: bool,
}

/// When a key expires. The engine stores it with the key and never interprets it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Deadline {
    /// The log time at which the key expires, in milliseconds; 0 if it never does.
    pub at_ms: u64,
    /// The TTL of a lease in milliseconds; 0 if the key is not a lease.
    pub lease_ms: u32,
}

impl Deadline {
    /// The key never expires.
    pub const NONE: Self = Self { at_ms: 0, lease_ms: 0 };

    /// Whether this is [`Deadline::NONE`].
    pub const fn is_none(self) -> bool {
        self.at_ms == 0 && self.lease_ms == 0
    }

    /// Whether the key is a lease.
    pub const fn is_lease(self) -> bool {
        self.lease_ms != 0
    }
}

/// What a state machine needs to know of an existing key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyState {
    /// The version with which the key was last changed.
    pub version: Index,
    /// When it expires.
    pub deadline: Deadline,
}

/// The result of looking up a key's state without I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StateNow {
    /// The key's state, or none if the key is absent.
    Known(Option<KeyState>),
    /// The state is on disk: load it with [`crate::Store::prefetch`].
    Unknown,
}

/// How much disk space is left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Headroom {
    /// Enough for several segments.
    Ample,
    /// Little space is left, so writers should slow down.
    Low,
    /// Only the reserve is left. Writes that make the log grow will be refused.
    Full,
}

/// What an entry did to one key, for [`crate::Store::apply`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets the key to a value in the entry's payload.
    Put {
        /// The key.
        key: Bytes,
        /// Where in the payload the region `[crc32 u32 LE][value]` starts.
        payload_offset: u32,
        /// The length of the region: that of the value plus 4.
        payload_length: u32,
        /// The region's checksum, which later reads check.
        checksum: u32,
        /// The value itself.
        value: Bytes,
        /// Whether to add the value to the cache, because it may be read soon.
        should_cache: bool,
        /// When the key expires.
        deadline: Deadline,
    },
    /// The key now has a value that was computed when the entry was applied. It is not in the payload, so it is always
    /// stored inline. Until the next checkpoint, only replaying the entry restores it.
    Computed {
        /// The key.
        key: Bytes,
        /// See [`value_checksum`].
        checksum: u32,
        /// The value: at most [`INLINE_DATA_BYTES_MAX`] bytes. More than [`INLINE_VALUE_BYTES_MAX`] need format 6.
        value: Bytes,
        /// When the key expires.
        deadline: Deadline,
    },
    /// The key is deleted.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// The key keeps its value, and gets a new deadline and the entry's version. The key must exist, and its slot must
    /// be available from [`crate::Store::slot_now`].
    Touch {
        /// The key.
        key: Bytes,
        /// When the key expires.
        deadline: Deadline,
    },
    /// Like [`Change::Touch`], but the key also keeps its version.
    Renew {
        /// The key.
        key: Bytes,
        /// When the key expires.
        deadline: Deadline,
    },
    /// A key of a secondary space now has this value. Ignored below the space's floor.
    Insert {
        /// A secondary space.
        space: Space,
        /// At most [`SPACE_KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// At most [`INLINE_VALUE_BYTES_MAX`] bytes.
        value: Bytes,
    },
    /// A key of a secondary space is deleted, if it exists.
    Remove {
        /// A secondary space.
        space: Space,
        /// At most [`SPACE_KEY_BYTES_MAX`] bytes.
        key: Bytes,
    },
    /// Raises the floor of a secondary space: all keys below it are deleted permanently, without tombstones. Ignored if
    /// the floor is already as high.
    Trim {
        /// A secondary space.
        space: Space,
        /// The new floor: at most [`SPACE_KEY_BYTES_MAX`] bytes.
        below: Bytes,
    },
    /// Deletes the present keys of a space that satisfy a predicate. It needs format 6, and causes a rewrite of the
    /// space's other keys in the background. The caller deletes derived entries in the same log entry.
    DeleteWhere {
        /// The data, or a secondary space that is not a queue.
        space: Space,
        /// Bytes that [`Options::decode_predicate`] accepts.
        predicate: Bytes,
    },
    /// Deletes the present keys of a range, without reading or writing any. It needs format 7. The caller deletes
    /// derived entries in the same log entry.
    DeleteRange {
        /// The data, or a secondary space.
        space: Space,
        /// The keys to delete.
        keys: crate::KeyRange,
    },
}

/// A range of bytes in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct Extent {
    /// Which segment, by its number.
    pub segment: SegmentId,
    /// Where in the segment it starts, in bytes.
    pub offset: u32,
    /// Its length in bytes; never 0.
    pub length: u32,
}

/// The location of a region of bytes: one extent, or several if it was written in chunks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Extents {
    /// The region is contiguous, which is the usual case.
    One(Extent),
    /// The extents of a region that was written in chunks, in order; never empty.
    Many(Rc<[Extent]>),
}

impl Extents {
    pub(crate) fn from_vec(extents: Vec<Extent>) -> Self {
        debug_assert!(!extents.is_empty());
        match extents.as_slice() {
            [one] => Self::One(*one),
            _ => Self::Many(extents.into()),
        }
    }

    /// The extents in order.
    pub fn as_slice(&self) -> &[Extent] {
        match self {
            Self::One(extent) => std::slice::from_ref(extent),
            Self::Many(extents) => extents,
        }
    }

    /// Their total length.
    pub fn length(&self) -> u64 {
        self.as_slice().iter().map(|extent| u64::from(extent.length)).sum()
    }

    /// The `length` bytes at `offset` in the region; `None` if they are empty or out of bounds.
    pub fn part(&self, offset: u32, length: u32) -> Option<Self> {
        if let Self::One(whole) = self {
            let is_within = length > 0 && offset.checked_add(length).is_some_and(|end| end <= whole.length);
            return is_within.then(|| Self::One(Extent { offset: whole.offset + offset, length, ..*whole }));
        }
        let (mut skip, mut want) = (offset, length);
        let mut parts = Vec::new();
        for extent in self.as_slice() {
            if want == 0 {
                break;
            }
            if skip >= extent.length {
                skip -= extent.length;
                continue;
            }
            let take = (extent.length - skip).min(want);
            parts.push(Extent { segment: extent.segment, offset: extent.offset + skip, length: take });
            want -= take;
            skip = 0;
        }
        (want == 0 && !parts.is_empty()).then(|| Self::from_vec(parts))
    }
}

/// A value, or its location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SlotContent {
    /// An inline value.
    Inline(Rc<[u8]>),
    /// The location of the region `[crc32 u32 LE][value]` in the log.
    InLog(Extents),
}

impl SlotContent {
    /// The length of the value, with its checksum if it is in the log.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Inline(value) => value.len() as u64,
            Self::InLog(region) => region.length(),
        }
    }

    /// The length of an inline value; 0 for one in the log.
    pub fn inline_bytes(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::InLog(_) => 0,
        }
    }

    /// Whether a value has several extents, or is too long to be inline. Such values are few, so each layer of an
    /// index lists them for garbage collection.
    pub(crate) fn is_large(extents: &[Extent]) -> bool {
        match extents {
            [] => false,
            [one] => one.length as usize > INLINE_DATA_BYTES_MAX + VALUE_CHECKSUM_BYTES as usize,
            _ => true,
        }
    }

    #[inline]
    pub(crate) fn extents(&self) -> &[Extent] {
        match self {
            Self::Inline(_) => &[],
            Self::InLog(region) => region.as_slice(),
        }
    }
}

/// What the index holds for a key. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Slot {
    /// The version with which the key was last changed; see [`crate::Store::apply_at`].
    pub version: Index,
    /// The value's checksum ([`value_checksum`]). The log also stores a checksum before the value, but only this copy
    /// detects a lost or misdirected write that leaves an intact older value of the same key in place.
    pub checksum: u32,
    /// The value, or where it is.
    pub content: SlotContent,
    /// When the key expires.
    pub deadline: Deadline,
}

impl Slot {
    /// The slot of a key of a secondary space that has an empty value.
    pub fn empty(key: &[u8]) -> Self {
        let content = SlotContent::Inline(Rc::new([]));
        Self { version: Index(0), checksum: value_checksum(key, &[]), content, deadline: Deadline::NONE }
    }

    /// The key's version and deadline.
    pub fn state(&self) -> KeyState {
        KeyState { version: self.version, deadline: self.deadline }
    }

    /// Whether both slots refer to the same copy of a value. A touch or a renewal changes a slot, but not the copy that
    /// it refers to.
    pub(crate) fn has_same_copy(&self, other: &Self) -> bool {
        self.checksum == other.checksum && self.content == other.content
    }

    /// The length of the value in bytes.
    pub fn value_length(&self) -> u64 {
        self.borrowed().value_length()
    }

    /// The value, if it is inline and matches its checksum. [`crate::Store::value`] reads any value, and reports
    /// corruption.
    pub fn inline_value(&self, key: &[u8]) -> Option<&[u8]> {
        self.borrowed().inline_value(key)
    }

    /// The value's extents in the log; empty if it is inline.
    pub fn extents(&self) -> &[Extent] {
        self.content.extents()
    }
}

/// Length of the checksum in front of every stored value.
pub const VALUE_CHECKSUM_BYTES: u32 = 4;

/// The checksum of a key and its value, made where the value enters the cluster and checked before it is returned:
/// crc32 over the key's length (u32 LE), the key and the value.
pub fn value_checksum(key: &[u8], value: &[u8]) -> u32 {
    let length = u32::try_from(key.len()).unwrap_or(u32::MAX);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&length.to_le_bytes());
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// One item of a snapshot. Items ascend by space, then by key.
///
/// The keys of a secondary space have version 0. If the space has a floor, its first item is not a key but that floor,
/// with [`SnapshotItem::FLOOR_VERSION`] and an empty value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotItem {
    /// The key's space.
    pub space: Space,
    /// The key.
    pub key: Bytes,
    /// The version with which it was last changed.
    pub version: Index,
    /// When it expires.
    pub deadline: Deadline,
    /// See [`value_checksum`].
    pub checksum: u32,
    /// The value.
    pub value: Bytes,
}

impl SnapshotItem {
    /// Marks the item that carries the floor of a secondary space.
    pub const FLOOR_VERSION: Index = Index(1);

    pub(crate) fn floor(space: Space, key: Bytes) -> Self {
        let (version, checksum) = (Self::FLOOR_VERSION, value_checksum(&key, &[]));
        Self { space, key, version, deadline: Deadline::NONE, checksum, value: Bytes::new() }
    }

    pub(crate) fn is_floor(&self) -> bool {
        self.space != Space::DATA && self.version == Self::FLOOR_VERSION
    }
}

/// A position in the log: a batch's sequence number, and the segment that holds the batch or an earlier segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LogPosition {
    pub(crate) sequence: u64,
    pub(crate) segment: SegmentId,
}
