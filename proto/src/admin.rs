//! Converts between the numbers in cluster metadata messages and their names, for all user interfaces.

use std::collections::BTreeMap;

use crate::ordering::CollectTree as _;
use crate::ring::HashRange;
use crate::v1;

impl v1::MetaQuota {
    /// Whether writes that store a value under the prefix are rejected.
    pub fn is_exceeded(&self) -> bool {
        self.used_bytes >= self.limit_bytes
    }
}

/// One setting of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SettingRow {
    /// Its number, which never changes.
    pub number: u32,
    /// Its name.
    pub name: &'static str,
    /// The lowest value.
    pub least: u64,
    /// The value in a cluster that has not set it.
    pub default: u64,
    /// The highest value.
    pub most: u64,
}

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Every cluster setting, ordered by number. All are integers; `docs/reference/cluster_settings.md` describes them.
pub const SETTINGS: [SettingRow; 21] = [
    SettingRow { number: 1, name: "replication_factor", least: 1, default: 3, most: 7 },
    SettingRow { number: 2, name: "replace_after_ms", least: 1_000, default: 300_000, most: 30 * DAY_MS },
    SettingRow { number: 3, name: "meta_replace_after_ms", least: 1_000, default: 30_000, most: 30 * DAY_MS },
    SettingRow { number: 4, name: "meta_voters", least: 1, default: 3, most: 7 },
    SettingRow { number: 5, name: "moves_max", least: 1, default: 64, most: 1024 },
    SettingRow { number: 6, name: "moves_per_node_max", least: 1, default: 4, most: 256 },
    SettingRow { number: 7, name: "move_bytes_per_second_max", least: 0, default: 64 << 20, most: 1 << 40 },
    SettingRow { number: 8, name: "read_fallback", least: 0, default: 0, most: 1 },
    SettingRow { number: 9, name: "balance", least: 0, default: 1, most: 1 },
    SettingRow { number: 10, name: "history_retain_ms", least: 1_000, default: 3_600_000, most: 30 * DAY_MS },
    SettingRow { number: 11, name: "history_disk_percent", least: 1, default: 10, most: 90 },
    SettingRow { number: 12, name: "auto_shard", least: 0, default: 0, most: 1 },
    SettingRow { number: 14, name: "shard_bytes_max", least: 1 << 10, default: 4 << 30, most: 1 << 40 },
    SettingRow { number: 15, name: "shard_load_max", least: 1, default: 20_000, most: 1_000_000_000 },
    SettingRow { number: 16, name: "replication_factor_min", least: 0, default: 0, most: 7 },
    SettingRow {
        number: 17,
        name: "idempotency_retain_ms",
        least: 1_000,
        default: DAY_MS,
        most: 30 * DAY_MS,
    },
    SettingRow {
        number: 18,
        name: "idempotency_records_max",
        least: 0,
        default: 1_000_000_000_000,
        most: 1_000_000_000_000,
    },
    SettingRow { number: 19, name: "balance_cores", least: 0, default: 0, most: 1 },
    SettingRow { number: HASH_TAGS, name: "hash_tags", least: 0, default: 0, most: 1 },
    SettingRow { number: REQUIRE_ENCRYPTION, name: "require_encryption", least: 0, default: 0, most: 1 },
    SettingRow { number: REQUIRE_AUDIT, name: "require_audit", least: 0, default: 0, most: 1 },
];

/// The number of the setting `hash_tags`. Unlike the others, it describes how the cluster stores its keys, so a backup
/// does not carry it to another cluster.
pub const HASH_TAGS: u32 = 20;

/// The number of the setting `require_encryption`.
pub const REQUIRE_ENCRYPTION: u32 = 21;

/// The number of the setting `require_audit`.
pub const REQUIRE_AUDIT: u32 = 22;

impl SettingRow {
    /// The setting with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|row| row.name == name)
    }

    /// Returns the setting's value in a cluster's state.
    pub fn value_in(&self, state: &v1::MetaSnapshot) -> u64 {
        let set = state.settings.iter().find(|set| set.setting == self.number);
        set.map_or(self.default, |set| set.value)
    }
}

/// The permissions that a grant can include: their names and bits.
pub const RIGHTS: [(&str, u32); 6] =
    [("read", 1), ("write", 2), ("admin", 4), ("monitor", 8), ("backup", 16), ("create", 32)];

/// The bit of a permission.
pub fn right_named(name: &str) -> Option<u32> {
    RIGHTS.iter().find(|right| right.0 == name).map(|right| right.1)
}

/// The names of the permissions in a grant.
pub fn rights_names(rights: u32) -> Vec<&'static str> {
    RIGHTS.iter().filter(|right| rights & right.1 != 0).map(|right| right.0).collect()
}

/// Describes the JWTs that authenticate as a token.
pub fn describe_jwts(binding: &crate::v1::JwtBinding) -> String {
    let claims = Vec::from_iter(binding.claims.iter().map(|it| format!("{}={:?}", it.name, it.value)));
    let note = if binding.manage_tokens { " (may manage tokens)" } else { "" };
    format!("JWTs of {} with {}{note}", binding.issuer, claims.join(" and "))
}

/// Extracts the node number from a replica id, which packs a generation, a shard and a node.
pub fn node_of_replica(replica_id: u64) -> u32 {
    (replica_id & 0xffff) as u32
}

/// The member with this node id or number.
pub fn find_member<'a>(state: &'a v1::MetaSnapshot, named: &str) -> Option<&'a v1::MetaMember> {
    let has_name = |member: &&v1::MetaMember| member.node.as_ref().is_some_and(|node| node.node_id == named);
    // A retired member keeps its name until it is removed, so a name can occur twice. Prefer the newer member, which is
    // the live one.
    let by_name = state.members.iter().filter(has_name).max_by_key(|member| member.node_number);
    let number = named.parse::<u32>().ok();
    by_name.or_else(|| state.members.iter().find(|member| Some(member.node_number) == number))
}

/// A member's name.
pub fn member_name(state: &v1::MetaSnapshot, number: u32) -> String {
    let member = state.members.iter().find(|member| member.node_number == number);
    let name = member.and_then(|member| member.node.as_ref()).map(|node| node.node_id.clone());
    name.filter(|name| !name.is_empty()).unwrap_or_else(|| format!("node {number}"))
}

/// What a job does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobAim {
    /// A replica of a shard moves from one member to another, or is added or removed.
    Move {
        /// The shard whose replica moves.
        shard: u32,
        /// The member that loses a replica.
        from: Option<String>,
        /// The member that gains a replica.
        to: Option<String>,
        /// Why the job was started.
        reason: &'static str,
    },
    /// All replicas leave a member, which stays in the cluster.
    Drain(String),
    /// All replicas leave a member, which is then removed.
    Decommission(String),
    /// The job is a transfer, which [`TransferAim`] describes, or has a kind that this release does not know.
    Unknown,
}

impl JobAim {
    /// What a job in a cluster's state does.
    pub fn of(state: &v1::MetaSnapshot, job: &v1::MetaJob) -> Self {
        use v1::meta_job::Kind;
        match &job.kind {
            Some(Kind::Change(change)) => {
                let member = |id: u64| (id != 0).then(|| member_name(state, node_of_replica(id)));
                let (from, to) = (member(change.leaves), member(change.enters));
                Self::Move { shard: change.shard, from, to, reason: reason(change.reason) }
            }
            Some(Kind::Drain(number)) => Self::Drain(member_name(state, *number)),
            Some(Kind::Decommission(number)) => Self::Decommission(member_name(state, *number)),
            Some(Kind::Transfer(_)) | None => Self::Unknown,
        }
    }
}

/// Describes a job that moves a hash range between shards.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TransferAim {
    /// `split`, `merge` or `shift`.
    pub kind: &'static str,
    /// The shard that loses the range.
    pub source: u32,
    /// The shard that receives the hash range.
    pub target: u32,
    /// The range that moves.
    pub hash_range: HashRange,
    /// `copying` until the shard map changes, then `purging`; `None` once the job has ended.
    pub phase: Option<&'static str>,
    /// Why the job was started.
    pub reason: &'static str,
}

impl TransferAim {
    /// Describes a job; `None` if it is not a transfer, or is of an unknown kind.
    pub fn of(job: &v1::MetaJob) -> Option<Self> {
        let Some(v1::meta_job::Kind::Transfer(transfer)) = &job.kind else { return None };
        let kind = match transfer.kind {
            1 => "split",
            2 => "merge",
            3 => "shift",
            _ => return None,
        };
        let reason = match transfer.reason.map_or(0, |reason| reason.cause) {
            1 => "asked for",
            2 => "size",
            3 => "load",
            4 => "fewer shards than cores",
            5 => "small and idle",
            6 => "balance",
            _ => "unknown reason",
        };
        let phase = if transfer.phase == 1 { "copying" } else { "purging" };
        Some(Self {
            kind,
            source: transfer.source,
            target: transfer.target,
            hash_range: HashRange::new(transfer.first, transfer.last)?,
            phase: is_active(job).then_some(phase),
            reason,
        })
    }
}

impl v1::ClusterStatusReply {
    /// Returns the placement of each data shard: first those that own a hash range, in ring order, then the others.
    /// Unlike the field `shards`, which lists slices, it uses real shard numbers.
    pub fn places(&self) -> impl Iterator<Item = &v1::ShardPlace> {
        let plain = self.shards.iter().filter(|_| self.ranges.is_empty());
        plain.chain(self.ranges.iter().filter_map(|range| range.place.as_ref())).chain(&self.empty_shards)
    }

    /// Returns mutable references to the placements that [`Self::places`] returns.
    pub fn places_mut(&mut self) -> impl Iterator<Item = &mut v1::ShardPlace> {
        let is_plain = self.ranges.is_empty();
        let plain = self.shards.iter_mut().filter(move |_| is_plain);
        let ranged = self.ranges.iter_mut().filter_map(|range| range.place.as_mut());
        plain.chain(ranged).chain(&mut self.empty_shards)
    }

    /// The hash range of each shard that owns one.
    pub fn hash_ranges(&self) -> BTreeMap<u32, HashRange> {
        if self.ranges.is_empty() {
            let count = u32::try_from(self.shards.len()).unwrap_or(u32::MAX);
            return (1..=count).map(|slice| (slice, HashRange::of_slice(slice, count))).collect_tree();
        }
        let entry = |range: &v1::ShardRange| {
            Some((range.place.as_ref()?.shard, HashRange::from_wire(range.hash_range.as_ref()?)?))
        };
        self.ranges.iter().filter_map(entry).collect_tree()
    }
}

/// Whether a job is running or being cancelled.
pub fn is_active(job: &v1::MetaJob) -> bool {
    matches!(job.state, 1 | 2)
}

fn reason(number: u32) -> &'static str {
    match number {
        1 => "repair",
        2 => "node leaves",
        3 => "replication factor",
        4 => "zones",
        5 => "balance",
        6 => "meta group",
        7 => "leftover",
        8 => "asked for",
        _ => "unknown reason",
    }
}

/// The state of a job, in words.
pub fn job_state(job: &v1::MetaJob) -> &'static str {
    match job.state {
        1 => "running",
        2 => "cancelling",
        3 => "done",
        4 => "cancelled",
        5 => "failed",
        _ => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> v1::MetaSnapshot {
        let member = |(number, name): (u32, &str)| v1::MetaMember {
            node_number: number,
            node: Some(v1::MetaNode { node_id: name.into(), ..Default::default() }),
            ..Default::default()
        };
        let members = [(1, "a"), (2, "b"), (3, "7"), (4, "b")].map(member).to_vec();
        v1::MetaSnapshot { members, ..Default::default() }
    }

    #[test]
    fn member_is_found_by_name_then_by_number() {
        let state = state();
        let found = |named: &str| find_member(&state, named).map(|member| member.node_number);
        assert_eq!((found("a"), found("2"), found("c")), (Some(1), Some(2), None));
        assert_eq!(found("7"), Some(3), "a name that looks like a number");
        assert_eq!(found("b"), Some(4), "of two members with one name, the newer wins");
        assert_eq!((member_name(&state, 1), member_name(&state, 9)), ("a".to_owned(), "node 9".to_owned()));
    }

    #[test]
    fn move_job_is_described_by_member_names() {
        let (enters, leaves) = ((9 << 36) | (5 << 16) | 2, (5 << 16) | 9);
        let change = v1::MetaChange { shard: 5, enters, leaves, reason: 8, ..Default::default() };
        let kind = Some(v1::meta_job::Kind::Change(change));
        let job = v1::MetaJob { job: 7, state: 1, kind, ..Default::default() };
        let (from, to) = (Some("node 9".to_owned()), Some("b".to_owned()));
        assert_eq!(JobAim::of(&state(), &job), JobAim::Move { shard: 5, from, to, reason: "asked for" });
        assert_eq!(job_state(&job), "running");
    }

    #[test]
    fn transfer_has_a_phase_until_its_job_ends() {
        let reason = Some(v1::MetaTransferReason { cause: 2, ..Default::default() });
        let transfer =
            v1::MetaTransfer { kind: 1, source: 3, target: 9, first: 4, last: 7, reason, phase: 2 };
        let kind = Some(v1::meta_job::Kind::Transfer(transfer));
        let aim = |state| TransferAim::of(&v1::MetaJob { state, kind, ..Default::default() }).unwrap();
        assert_eq!((aim(1).kind, aim(1).reason, aim(1).phase), ("split", "size", Some("purging")));
        assert_eq!(aim(3).phase, None);
    }

    #[test]
    fn cluster_status_places_use_shard_numbers_instead_of_slice_numbers() {
        let place = |shard| v1::ShardPlace { shard, ..Default::default() };
        let numbers =
            |status: &v1::ClusterStatusReply| status.places().map(|it| it.shard).collect::<Vec<_>>();
        let mut status = v1::ClusterStatusReply { shards: vec![place(1), place(2)], ..Default::default() };
        status.empty_shards.push(place(3));
        assert_eq!((numbers(&status), status.hash_ranges()[&2].share()), (vec![1, 2, 3], 0.5));
        status
            .ranges
            .push(v1::ShardRange { hash_range: Some(HashRange::ALL.to_wire()), place: Some(place(7)) });
        assert_eq!((numbers(&status), status.hash_ranges()), (vec![7, 3], [(7, HashRange::ALL)].into()));
    }

    /// These strings appear in the JSON output of `kritactl` and REST, so they must not change.
    #[test]
    fn released_job_states_and_reasons_are_unchanged() {
        let states = [1, 2, 3, 4, 5].map(|state| job_state(&v1::MetaJob { state, ..Default::default() }));
        assert_eq!(states, ["running", "cancelling", "done", "cancelled", "failed"]);
        let reasons = (1..=8).map(reason).collect::<Vec<_>>().join(", ");
        let released =
            "repair, node leaves, replication factor, zones, balance, meta group, leftover, asked for";
        assert_eq!(reasons, released);
    }

    #[test]
    fn settings_have_ascending_numbers_and_valid_defaults() {
        assert!(SETTINGS.is_sorted_by(|one, next| one.number < next.number));
        assert!(SETTINGS.iter().all(|row| (row.least..=row.most).contains(&row.default)));
        let set = v1::MetaSettingValue { setting: 5, value: 7, version: 1 };
        let state = v1::MetaSnapshot { settings: vec![set], ..Default::default() };
        let value = |name| SettingRow::named(name).map(|row| row.value_in(&state));
        assert_eq!((value("moves_max"), value("balance"), value("nothing")), (Some(7), Some(1), None));
    }
}
