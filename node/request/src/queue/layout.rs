//! The keys of a queue's partition: `NAME/{TAG}/AREA/ITEM.kq`. They are part of the disk format, and
//! `docs/internals/disk_format.md` lists their values. A key that does not have exactly this form is not part of a
//! queue.

use std::fmt;

use bytes::Bytes;
use krita_node_machine::command::step::KeyRange;
use krita_proto::keys::prefix_end;
use krita_proto::queue::{
    CLAIM_DIGITS, ID_DIGITS, PARTITIONS, is_claim, is_hex, partition_prefix, split_prefix,
};

/// The end of every key of a partition. A leader tests it for each key that it applies, so that test must be cheap.
pub const SUFFIX: &[u8; 3] = b".kq";

/// The prefix of the keys that list the partitions in use. It is followed by a partition's prefix and by [`SUFFIX`], so
/// each key is on its partition's shard, whose leader notices a change to it.
pub const REGISTRY: &[u8] = b"~queues/";

/// The number of hexadecimal digits of a time in a key.
pub const TIME_DIGITS: usize = 12;

/// The number of hexadecimal digits of a *place*, which orders the keys that a partition's leader creates.
pub const PLACE_DIGITS: usize = CLAIM_DIGITS;

/// The number of hexadecimal digits of the *name* of a job in [`Area::Sent`], which is also the start of a place.
pub const NAME_DIGITS: usize = 14;

/// The number of leases that a partition can have. No place starts with a number that high.
pub const SLOTS: u16 = 0x8000;

/// A range of a partition's keys that have the same purpose. Each variant names the form of its items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Area {
    /// `ID`: a job that was sent, and that the leader has not moved yet.
    New,
    /// `PLACE`: a job that can be claimed.
    Ready,
    /// `TIME PLACE`: a job that becomes ready at that time.
    Delayed,
    /// `GROUP-PLACE`: a job that waits for an earlier job of its group.
    Blocked,
    /// `CLAIM`: a job in flight.
    Claimed,
    /// `CLAIM`: a key whose TTL is the visibility timeout.
    Timer,
    /// `CLAIM`: the result that an ack or a nack has left for the leader.
    Result,
    /// `PLACE ID`: a dead letter.
    Dead,
    /// `GROUP`: exists while a job of the group is ready, delayed or claimed.
    Group,
    /// `GROUP`: never stored. Sends lock it, so that the versions of a group's jobs follow the order of their commits.
    Order,
    /// `GROUP-ID`: a deduplication id, with the window as its TTL.
    Deduplication,
    /// The numbers of ready, delayed, blocked and dead jobs.
    Counts,
    /// The partition's copy of the queue's settings.
    Settings,
    /// Exists while the queue has reached its maximum depth.
    Full,
    /// Exists while a restore writes the partition's keys.
    Paused,
    /// Exists once the partition indexes its jobs by id. While the index is being built, it holds the next key to read.
    Index,
    /// `ID`: the area and the item of a job that is ready, delayed, blocked or dead.
    Id,
    /// `ID`: the cancellation or the new time that a client has left for the leader.
    Edit,
    /// `ID`: the id of the job that was kept when the job with this id was dropped as its duplicate.
    Alias,
    /// The local partitions that a fixed one lists.
    Members,
    /// How a local partition is listed. A send to it expects the version of this key.
    Gate,
    /// `NAME`: a plain job, which stays there while it waits and while it is first delivered.
    Sent,
    /// `SLOT`: the jobs in [`Area::Sent`] that one step has delivered.
    Lease,
    /// The number of older jobs that wait in [`Area::Sent`].
    Tally,
}

/// The name of each area, indexed by [`Area`].
const AREAS: [(Area, &str); 24] = [
    (Area::New, "new"),
    (Area::Ready, "ready"),
    (Area::Delayed, "delayed"),
    (Area::Blocked, "blocked"),
    (Area::Claimed, "claimed"),
    (Area::Timer, "timer"),
    (Area::Result, "result"),
    (Area::Dead, "dead"),
    (Area::Group, "group"),
    (Area::Order, "order"),
    (Area::Deduplication, "dedup"),
    (Area::Counts, "counts"),
    (Area::Settings, "settings"),
    (Area::Full, "full"),
    (Area::Paused, "paused"),
    (Area::Index, "index"),
    (Area::Id, "id"),
    (Area::Edit, "edit"),
    (Area::Alias, "alias"),
    (Area::Members, "members"),
    (Area::Gate, "gate"),
    (Area::Sent, "sent"),
    (Area::Lease, "lease"),
    (Area::Tally, "tally"),
];

impl Area {
    fn name(self) -> &'static [u8] {
        AREAS[self as usize].1.as_bytes()
    }

    fn allows(self, item: &str) -> bool {
        match self {
            Self::New | Self::Id | Self::Edit | Self::Alias => is_hex(item.as_bytes(), ID_DIGITS),
            Self::Sent => is_hex(item.as_bytes(), NAME_DIGITS),
            Self::Lease => is_hex(item.as_bytes(), CLAIM_DIGITS - NAME_DIGITS),
            Self::Ready => is_hex(item.as_bytes(), PLACE_DIGITS),
            Self::Delayed => is_hex(item.as_bytes(), TIME_DIGITS + PLACE_DIGITS),
            Self::Blocked => {
                item.split_once('-').is_some_and(|(_, place)| is_hex(place.as_bytes(), PLACE_DIGITS))
            }
            Self::Claimed | Self::Timer | Self::Result => is_claim(item.as_bytes()),
            Self::Dead => is_hex(item.as_bytes(), PLACE_DIGITS + ID_DIGITS),
            Self::Group | Self::Order | Self::Deduplication => !item.is_empty(),
            Self::Paused => item.is_empty() || item == krita_proto::queue_restore::RESTORED_ITEM,
            Self::Counts
            | Self::Settings
            | Self::Full
            | Self::Index
            | Self::Members
            | Self::Gate
            | Self::Tally => item.is_empty(),
        }
    }
}

/// The claim of a job that is leased under its key in [`Area::Sent`]. It is displayed as a receipt has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseClaim {
    /// The lease; below [`SLOTS`].
    pub slot: u16,
    /// The job. No job has the name 0, so that claim stands for the whole lease.
    pub name: u64,
}

impl LeaseClaim {
    /// Returns `None` for the claim of a job in [`Area::Claimed`].
    pub fn parse(claim: &str) -> Option<Self> {
        let (slot, name) = claim.split_at_checked(CLAIM_DIGITS - NAME_DIGITS)?;
        Some(Self { slot: u16::from_str_radix(slot, 16).ok()?.checked_sub(SLOTS)?, name: parse_name(name)? })
    }
}

impl fmt::Display for LeaseClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}{:014x}", SLOTS + self.slot, self.name)
    }
}

/// Builds the keys of one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    queue: String,
    partition: u32,
    prefix: Bytes,
}

/// The parts of a key that has the form of a partition's key. Only [`Layout::of_prefix`] validates the prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParsedKey<'a> {
    pub prefix: &'a [u8],
    pub area: Area,
    pub item: &'a str,
}

impl Layout {
    /// `queue` must be a valid name.
    pub fn new(queue: &str, partition: u32) -> Self {
        Self { queue: queue.to_owned(), partition, prefix: partition_prefix(queue, partition) }
    }

    /// The layouts of the fixed partitions of a queue, in order.
    pub fn fixed(queue: &str) -> impl Iterator<Item = Self> {
        (0..PARTITIONS).map(move |partition| Self::new(queue, partition))
    }

    /// Returns the layout that has this prefix, if there is one.
    pub fn of_prefix(prefix: &[u8]) -> Option<Self> {
        split_prefix(prefix).map(|(queue, partition)| Self::new(queue, partition))
    }

    /// Returns the layout whose [`Self::registration`] is `key`, if there is one.
    pub fn of_registration(key: &[u8]) -> Option<Self> {
        Self::of_prefix(key.strip_prefix(REGISTRY)?.strip_suffix(SUFFIX)?)
    }

    pub fn queue(&self) -> &str {
        &self.queue
    }

    pub fn partition(&self) -> u32 {
        self.partition
    }

    pub fn is_local(&self) -> bool {
        self.partition >= PARTITIONS
    }

    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    pub fn key(&self, area: Area, item: &str) -> Bytes {
        [&self.prefix[..], area.name(), b"/", item.as_bytes(), SUFFIX].concat().into()
    }

    /// The key of a job in [`Area::Sent`].
    pub fn sent_key(&self, name: u64) -> Bytes {
        self.key(Area::Sent, &format!("{name:014x}"))
    }

    /// The key that holds the job of a claim.
    pub fn claimed_key(&self, claim: &str) -> Bytes {
        LeaseClaim::parse(claim).map_or_else(|| self.key(Area::Claimed, claim), |it| self.sent_key(it.name))
    }

    /// The key whose TTL is the visibility timeout of a lease.
    pub fn lease_timer(&self, slot: u16) -> Bytes {
        self.key(Area::Timer, &LeaseClaim { slot, name: 0 }.to_string())
    }

    /// The keys of an area whose items start with `item_prefix`.
    pub fn range(&self, area: Area, item_prefix: &str) -> KeyRange {
        with_prefix([&self.prefix[..], area.name(), b"/", item_prefix.as_bytes()].concat().into())
    }

    /// The item of one of this partition's keys; `None` for any other key.
    pub fn item<'a>(&self, key: &'a [u8]) -> Option<&'a str> {
        parse(key).filter(|parsed| self.prefix == parsed.prefix).map(|parsed| parsed.item)
    }

    /// The key that lists the partition in the registry.
    pub fn registration(&self) -> Bytes {
        [REGISTRY, &self.prefix[..], &SUFFIX[..]].concat().into()
    }
}

/// Splits a key into its parts.
pub fn parse(key: &[u8]) -> Option<ParsedKey<'_>> {
    let mut parts = key.strip_suffix(SUFFIX)?.rsplitn(3, |byte| *byte == b'/');
    let (item, name, before) = (std::str::from_utf8(parts.next()?).ok()?, parts.next()?, parts.next()?);
    let (area, _) = *AREAS.iter().find(|(_, known)| known.as_bytes() == name)?;
    area.allows(item).then(|| ParsedKey { prefix: &key[..=before.len()], area, item })
}

/// Reads the item of a key in [`Area::Sent`].
pub fn parse_name(item: &str) -> Option<u64> {
    u64::from_str_radix(item, 16).ok().filter(|_| item.len() == NAME_DIGITS)
}

/// The range of all keys with a prefix.
pub fn with_prefix(prefix: Bytes) -> KeyRange {
    KeyRange { end: prefix_end(&prefix), start: prefix }
}

/// A group or a deduplication id as it appears in keys: in hexadecimal, so that it contains no separator.
pub fn label(text: &str) -> String {
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    text.bytes().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

#[cfg(test)]
mod tests {
    use krita_proto::placement::KeyPlacement;

    use super::*;

    #[test]
    fn areas_are_indexed_by_their_discriminant() {
        assert!(AREAS.iter().enumerate().all(|(index, (area, _))| *area as usize == index));
    }

    #[test]
    fn keys_lead_back_to_their_partition_and_share_its_position() {
        for layout in ["emails", "a/b", "eu/{ann}/mail", "a/{b}"]
            .into_iter()
            .flat_map(Layout::fixed)
            .chain([Layout::new("emails", 99)])
        {
            let key = layout.key(Area::Group, &label("a/{b}"));
            let parsed = parse(&key).unwrap();
            assert_eq!((parsed.area, parsed.item), (Area::Group, "612f7b627d"));
            assert_eq!(Layout::of_prefix(parsed.prefix).as_ref(), Some(&layout));
            assert_eq!(Layout::of_registration(&layout.registration()).as_ref(), Some(&layout));
            assert_eq!(krita_proto::queue_restore::pause_key(&key), Some(layout.key(Area::Paused, "")));
            let position = |key: &[u8]| KeyPlacement::HashTag.position(key);
            assert_eq!([position(&key), position(&layout.registration())], [position(layout.prefix()); 2]);
        }
    }

    #[test]
    fn other_keys_belong_to_no_partition() {
        let layout = Layout::new("emails", 0);
        for key in [layout.key(Area::Ready, "7"), layout.key(Area::Counts, "x"), "a.kq".into(), ".kq".into()]
        {
            assert_eq!(parse(&key), None, "{key:?}");
        }
        assert_eq!(Layout::of_prefix(b"emails/{00000000.0}/"), None);
        assert_eq!(layout.item(&Layout::new("emails", 1).key(Area::Counts, "")), None);
    }
}
