//! The cluster's settings: typed, each with its bounds and its default.

use std::collections::BTreeMap;

use krita_node_security::safeguards::Requirement;
use krita_proto::admin::{HASH_TAGS, REQUIRE_AUDIT, REQUIRE_ENCRYPTION, SETTINGS, SettingRow};
use krita_proto::old_logs;
use krita_proto::safeguards::{Safeguard, Safeguards};

use crate::types::Version;

/// The highest `idempotency_records_max` that members accept if they do not support [`old_logs::TOKEN_TAGS`].
const RECORDS_MAX_BEFORE_TOKEN_TAGS: u64 = 1_000_000_000;

/// The settings of the cluster that are whole numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Setting {
    /// Replicas of each data shard; a smaller cluster has fewer.
    ReplicationFactor = 1,
    /// A node that has been down for this long has its replicas rebuilt elsewhere, in milliseconds.
    ReplaceAfterMs = 2,
    /// A meta group voter that has been down for this long is replaced, in milliseconds.
    MetaReplaceAfterMs = 3,
    /// Voters of the meta group; odd.
    MetaVoters = 4,
    /// The maximum number of concurrent replica changes in the cluster.
    MovesMax = 5,
    /// The maximum number of concurrent replica changes on one node, as source or target.
    MovesPerNodeMax = 6,
    /// The rate at which a node sends data for moves, in bytes per second; 0 = no limit.
    MoveBytesPerSecondMax = 7,
    /// What a read does without a quorum. 0: it fails; 1: it may return a stale value, marked as stale.
    ReadFallback = 8,
    /// Whether replicas move to balance the nodes. At 0, they move only for repair and on request.
    Balance = 9,
    /// How long changes are retained for watches, in milliseconds, unless a feed asks for longer.
    HistoryRetainMs = 10,
    /// The size limit of a node's change history, as a percentage of its free disk space.
    HistoryDiskPercent = 11,
    /// 0: shards split and merge only on request; 1: also automatically.
    AutoShard = 12,
    /// The lowest client level that may connect. At level 2, a shard boundary may be inside a slice.
    ClientLevelMin = 13,
    /// The size at which a shard is split, in bytes.
    ShardBytesMax = 14,
    /// The load at which a shard is split, in requests per second.
    ShardLoadMax = 15,
    /// The lower bound of a floating replication factor; 0 = the factor does not float.
    ReplicationFactorMin = 16,
    /// How long an idempotency key is remembered, in milliseconds.
    IdempotencyRetainMs = 17,
    /// A shard rejects a token's new idempotency keys once the token has this many records on it.
    IdempotencyRecordsMax = 18,
    /// 1: a shard boundary may be anywhere, and automatic sharding gives all cores an equal share. It stays 1.
    BalanceCores = 19,
    /// 1: keys are placed by their hash tags. Only [`crate::Command::SetTagPhase`] changes it.
    HashTags = HASH_TAGS as isize,
    /// 1: a node without encryption at rest gets no data, and backups must be encrypted.
    RequireEncryption = REQUIRE_ENCRYPTION as isize,
    /// 1: a node without an audit log gets no data.
    RequireAudit = REQUIRE_AUDIT as isize,
}

impl Setting {
    /// All settings, ordered by number.
    pub const ALL: [Self; 22] = [
        Self::ReplicationFactor,
        Self::ReplaceAfterMs,
        Self::MetaReplaceAfterMs,
        Self::MetaVoters,
        Self::MovesMax,
        Self::MovesPerNodeMax,
        Self::MoveBytesPerSecondMax,
        Self::ReadFallback,
        Self::Balance,
        Self::HistoryRetainMs,
        Self::HistoryDiskPercent,
        Self::AutoShard,
        Self::ClientLevelMin,
        Self::ShardBytesMax,
        Self::ShardLoadMax,
        Self::ReplicationFactorMin,
        Self::IdempotencyRetainMs,
        Self::IdempotencyRecordsMax,
        Self::BalanceCores,
        Self::HashTags,
        Self::RequireEncryption,
        Self::RequireAudit,
    ];

    /// The setting's number in commands and snapshots. It never changes.
    pub fn number(self) -> u32 {
        self as u32
    }

    /// The settings that require a safeguard of every node.
    pub const REQUIREMENTS: [(Self, Safeguard); 2] =
        [(Self::RequireEncryption, Safeguard::Encryption), (Self::RequireAudit, Safeguard::AuditLog)];

    /// The setting with this number.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|setting| setting.number() == number)
    }

    /// The lowest feature version at which all members know the setting and allow this value.
    pub fn feature(self, value: u64) -> u32 {
        match self {
            Self::IdempotencyRecordsMax if value > RECORDS_MAX_BEFORE_TOKEN_TAGS && self.allows(value) => {
                old_logs::TOKEN_TAGS
            }
            Self::ReplicationFactor
            | Self::ReplaceAfterMs
            | Self::MetaReplaceAfterMs
            | Self::MetaVoters
            | Self::MovesMax
            | Self::MovesPerNodeMax
            | Self::MoveBytesPerSecondMax
            | Self::ReadFallback
            | Self::Balance => 1,
            Self::HashTags => old_logs::HASH_TAGS,
            Self::RequireEncryption | Self::RequireAudit => old_logs::REQUIREMENTS,
            Self::HistoryRetainMs | Self::HistoryDiskPercent => old_logs::WATCH,
            Self::AutoShard
            | Self::ClientLevelMin
            | Self::ShardBytesMax
            | Self::ShardLoadMax
            | Self::ReplicationFactorMin
            | Self::IdempotencyRetainMs
            | Self::IdempotencyRecordsMax => old_logs::SHARDING,
            Self::BalanceCores => old_logs::CORE_BALANCE,
        }
    }

    fn row(self) -> &'static SettingRow {
        // Old logs and checkpoints have this setting, so the state machine knows it, but users do not.
        const RETIRED: &[SettingRow] =
            &[SettingRow { number: 13, name: "client_level_min", least: 1, default: 1, most: 2 }];
        let row = SETTINGS.iter().chain(RETIRED).find(|row| row.number == self.number());
        row.expect("every setting has its row")
    }

    /// The name that operators use.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// The setting's description, as in `docs/reference/cluster_settings.md`.
    pub fn description(self) -> &'static str {
        match self {
            Self::ReplicationFactor => "Replicas of each data shard, each on a different node",
            Self::ReplaceAfterMs => "How long a node can be down before its replicas are rebuilt elsewhere",
            Self::MetaReplaceAfterMs => {
                "How long a node can be down before it is replaced in shard 0, which stores the cluster's metadata"
            }
            Self::MetaVoters => "Voting replicas of shard 0; must be odd",
            Self::MovesMax => "Concurrent replica moves in the cluster",
            Self::MovesPerNodeMax => "Concurrent replica moves per node",
            Self::MoveBytesPerSecondMax => {
                "The rate at which each node sends data to new replicas; 0 is unlimited"
            }
            Self::ReadFallback => "1 allows stale reads when no leader is reachable",
            Self::Balance => "0 moves replicas and leaders only for repairs and on request",
            Self::HistoryRetainMs => {
                "How long changes to watched keys are retained, unless a feed asks for longer"
            }
            Self::HistoryDiskPercent => {
                "The size limit of the change history on each node, as a percentage of its free disk space"
            }
            Self::AutoShard => {
                "1 splits and merges shards automatically; a cluster that is formed without `shards` starts with 1"
            }
            Self::ClientLevelMin => "2 allows shard boundaries inside slices",
            Self::ShardBytesMax => "The size at which a shard is split automatically",
            Self::ShardLoadMax => "The requests per second at which a shard is split automatically",
            Self::ReplicationFactorMin => {
                "The fewest replicas that a shard is reduced to when nodes are lost: 3, 5 or 7; 0 never reduces them"
            }
            Self::IdempotencyRetainMs => "How long an idempotency key and its response are remembered",
            Self::IdempotencyRecordsMax => {
                "The idempotency records of a token on a shard from which its new keys are rejected; a write takes two"
            }
            Self::BalanceCores => {
                "1 makes `auto_shard` use all cores evenly; a cluster that is formed without `shards` starts with 1"
            }
            Self::HashTags => {
                "1 keeps keys with the same `{tag}` on one shard; new clusters start with 1, and it cannot return to 0"
            }
            Self::RequireEncryption => {
                "1 stops and rejects nodes without a master key, and unencrypted backups"
            }
            Self::RequireAudit => "1 stops and rejects nodes without an audit log",
        }
    }

    /// The minimum, default and maximum values.
    pub fn bounds(self) -> (u64, u64, u64) {
        let row = self.row();
        (row.least, row.default, row.most)
    }

    /// What [`Self::allows`] accepts, for an error message.
    pub(crate) fn allowed_values(self) -> String {
        if self == Self::ReplicationFactorMin {
            return "0, 3, 5 or 7".to_owned();
        }
        let (lowest, _, highest) = self.bounds();
        let parity = if self == Self::MetaVoters { " and odd" } else { "" };
        format!("{lowest} to {highest}{parity}")
    }

    /// Whether the setting may have this value.
    pub fn allows(self, value: u64) -> bool {
        let (lowest, _, highest) = self.bounds();
        let odd_enough = self != Self::MetaVoters || value % 2 == 1;
        let survives_a_failure = self != Self::ReplicationFactorMin || matches!(value, 0 | 3 | 5 | 7);
        (lowest..=highest).contains(&value) && odd_enough && survives_a_failure
    }
}

/// The values of all settings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// Only the settings that have been set explicitly.
    pub set: BTreeMap<Setting, (u64, Version)>,
    /// The zones that should lead, the most preferred first.
    pub leader_zones: Vec<String>,
}

impl Settings {
    /// The current value, or the default.
    pub fn get(&self, setting: Setting) -> u64 {
        let (_, default, _) = setting.bounds();
        self.set.get(&setting).map_or(default, |(value, _)| *value)
    }

    /// The minimum number of replicas to which a data shard may shrink: the lower bound of the replication factor if it
    /// floats, and otherwise the factor itself.
    pub fn replicas_min(&self) -> u64 {
        match (self.get(Setting::ReplicationFactorMin), self.get(Setting::ReplicationFactor)) {
            (0, factor) => factor,
            (floor, factor) => floor.min(factor),
        }
    }

    /// The safeguards that every node must have.
    pub fn requirement(&self) -> Requirement {
        let version = Setting::REQUIREMENTS.iter().map(|(setting, _)| self.version(*setting).0).max();
        let is_required = |safeguard| {
            Setting::REQUIREMENTS.iter().any(|(setting, it)| *it == safeguard && self.get(*setting) == 1)
        };
        Requirement::new(version.unwrap_or(0), Safeguards::matching(is_required))
    }

    /// The version at which any setting was last set; 0 = never.
    pub fn epoch(&self) -> Version {
        self.set.values().map(|(_, version)| *version).max().unwrap_or(Version(0))
    }

    /// The version at which this setting was last set; 0 = never.
    pub fn version(&self, setting: Setting) -> Version {
        self.set.get(&setting).map_or(Version(0), |(_, version)| *version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_an_even_meta_voter_count_says_that_it_must_be_odd() {
        let refusal = crate::Refusal::SettingValue { setting: Setting::MetaVoters, value: 4 };
        assert_eq!(refusal.to_string(), "meta_voters must be 1 to 7 and odd, not 4");
    }

    #[test]
    fn default_record_limit_allows_5000_idempotent_writes_per_second_per_shard() {
        let (_, _, longest_ms) = Setting::IdempotencyRetainMs.bounds();
        assert!(u32::try_from(longest_ms).is_ok(), "a fingerprint stores the retention in 32 bits");
        assert!(Settings::default().get(Setting::IdempotencyRecordsMax) > 2 * 5_000 * (longest_ms / 1_000));
    }

    #[test]
    fn higher_idempotency_record_limit_requires_a_newer_feature_version() {
        let features =
            [1_000_000_000, 1_000_000_001].map(|value| Setting::IdempotencyRecordsMax.feature(value));
        assert_eq!(features, [15, 16]);
    }

    #[test]
    fn descriptions_match_the_manual() {
        let page = include_str!("../../../docs/reference/cluster_settings.md");
        let page = page.replace("[stale reads](../develop/consistency.md#stale-reads)", "stale reads");
        for setting in Setting::ALL.into_iter().filter(|setting| *setting != Setting::ClientLevelMin) {
            assert!(page.contains(&format!("| {} |", setting.description())), "{}", setting.name());
        }
    }
}
