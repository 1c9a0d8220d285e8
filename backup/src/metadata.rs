//! Roles, tokens, cluster settings, feeds, indexes and quotas in a backup: how they are read, stored and restored.
//!
//! A token is stored as the digests of its secrets, never as a secret. A restore only adds: it never replaces a role or
//! token that the target cluster already has. For an index, only the definition is stored.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use krita_proto::restore::Lineage;
use krita_proto::v1::{self, cluster_change::Change};
use kritaclient::Error;
use kritaclient::admin::{HASH_TAGS, SettingRow, all_settings};
use kritaclient::blocking::Client;
use serde::{Deserialize, Serialize};

use crate::BackupError;

mod mirror;

pub(crate) use mirror::{Build, BuildState};

pub(crate) const NO_HASH_TAGS: &str = "it is unique per hash tag, which requires hash_tags";

/// Why a restore or a standby cannot read the metadata.
pub(crate) const NOT_ADMIN: &str = "the token lacks the admin permission on all keys";

/// The same for a backup, which needs fewer permissions.
pub(crate) const NO_BACKUP_PERMISSION: &str = "the token lacks the backup permission";

/// The part of a cluster's state that applications depend on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Metadata {
    roles: BTreeMap<String, Vec<Grant>>,
    tokens: BTreeMap<String, Token>,
    /// The cluster settings that were set explicitly.
    settings: BTreeMap<String, u64>,
    #[serde(default)]
    feeds: Vec<Feed>,
    #[serde(default)]
    indexes: BTreeMap<String, Index>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    quotas: Vec<Quota>,
    /// Whether continuous backup was enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) continuous_backup: bool,
    /// The state with which the cluster was last promoted, if it has been a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) promoted_from: Option<Lineage>,
    /// The identity of each unique index, and in the archive also its state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    builds: BTreeMap<String, Build>,
    /// Whether the source cluster has hash tags; false if the metadata was read from a backup.
    #[serde(skip)]
    has_hash_tags: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Index {
    prefix: Base64,
    /// The path of the indexed field: JSON member names, outermost first. Empty if `fields` is set, so that a release
    /// without `fields` fails to restore the index, instead of restoring a different one.
    field: Vec<String>,
    /// The fields of a compound, element or unique index, in text form.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    unique: bool,
    /// The index is unique per tag, and also serves queries across tags. Releases before 0.5.0 do not record this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    global_entries: bool,
}

impl Index {
    fn from_wire(wire: v1::MetaIndex) -> Self {
        let global_entries =
            kritaclient::json::IndexKind::of(&wire).is_per_tag && wire.unique && !wire.per_tag;
        let v1::MetaIndex { prefix, field, fields, unique, .. } = wire;
        Self { prefix: Base64(prefix), field, fields, unique, global_entries }
    }

    fn to_wire(&self, name: &str) -> v1::MetaIndex {
        let Self { prefix: Base64(prefix), field, fields, unique, global_entries } = self.clone();
        v1::MetaIndex {
            name: name.to_owned(),
            prefix,
            field,
            fields,
            unique,
            global_entries,
            ..Default::default()
        }
    }

    /// Whether both accept the same writes. An earlier release neither records nor creates global entries on request,
    /// so a standby that compared those would replace such an index again and again.
    fn is_declared_like(&self, other: &Self) -> bool {
        *self == Self { global_entries: self.global_entries, ..other.clone() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Feed {
    prefix: Base64,
    retain_ms: u64,
}

/// A storage quota. Its usage is not stored, because the cluster measures it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Quota {
    prefix: Base64,
    limit_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Grant {
    key_prefix: Base64,
    /// The bits of `MetaGrant.rights`.
    rights: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Token {
    digest: Base64,
    roles: Vec<String>,
    grants: Vec<Grant>,
    created_ms: u64,
    /// The expiry time in milliseconds since 1970, or 0 if the token does not expire.
    expires_ms: u64,
    /// Rotated secrets that are still valid, the newest first.
    previous: Vec<PreviousSecret>,
    /// In request units per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rate: Option<u32>,
    /// An older release skips this, and restores a token whose secret nobody has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    jwt: Option<JwtBinding>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct JwtBinding {
    issuer: String,
    /// Names and values.
    claims: Vec<(String, String)>,
    manage_tokens: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct PreviousSecret {
    digest: Base64,
    until_ms: u64,
}

/// Bytes that are encoded as base64 in JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Base64(Bytes);

/// What a restore will change, and what it leaves alone.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Plan {
    /// The changes to apply, in order. Roles come before the tokens that use them.
    pub(super) changes: Vec<Change>,
    /// One message for each object in the backup that is not restored.
    pub(super) skipped: Vec<String>,
    /// Whether one of those is an index, or has no counterpart of the same name in the cluster.
    pub(super) is_incomplete: bool,
    /// The tokens to restore that the cluster does not have yet.
    pub(super) new_tokens: Vec<String>,
}

/// How many objects of each kind a restore adds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[allow(missing_docs, reason = "each field names its kind")]
pub struct Counts {
    pub roles: usize,
    pub tokens: usize,
    pub settings: usize,
    pub feeds: usize,
    pub indexes: usize,
    pub quotas: usize,
}

impl Metadata {
    /// Whether it has rules that reject writes: unique indexes or quotas.
    pub(super) fn has_constraints(&self) -> bool {
        self.indexes.values().any(|index| index.unique) || !self.quotas.is_empty()
    }
    /// Reads the cluster's current metadata; `None` if the client's token may not.
    pub(super) fn read(client: &Client) -> Result<Option<Self>, BackupError> {
        match client.export_cluster() {
            Ok(state) => {
                let promoted_from = crate::standby::promoted_from(client)?;
                Ok(Some(Self { promoted_from, ..Self::of(state) }))
            }
            Err(Error::Denied(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn of(state: v1::MetaSnapshot) -> Self {
        // A value with version 0 was derived from the configuration when the cluster was formed.
        let explicit = state.settings.iter().filter(|set| set.version != 0 && set.setting != HASH_TAGS);
        let named = |set: &v1::MetaSettingValue| {
            let row = all_settings().iter().find(|row| row.number == set.setting)?;
            Some((row.name.to_owned(), set.value))
        };
        Self {
            settings: explicit.filter_map(named).collect_tree(),
            feeds: state
                .feeds
                .into_iter()
                .map(|feed| Feed { prefix: Base64(feed.prefix), retain_ms: feed.retain_ms })
                .collect(),
            builds: state
                .indexes
                .iter()
                .filter(|index| index.unique)
                .map(|index| (index.name.clone(), Build { id: index.id, state: BuildState::Unfinished }))
                .collect_tree(),
            indexes: state
                .indexes
                .into_iter()
                .map(|index| (index.name.clone(), Index::from_wire(index)))
                .collect_tree(),
            quotas: state
                .quotas
                .into_iter()
                .map(|quota| Quota { prefix: Base64(quota.prefix), limit_bytes: quota.limit_bytes })
                .collect(),
            has_hash_tags: state.settings.iter().any(|set| set.setting == HASH_TAGS && set.value == 1),
            continuous_backup: state.archive.is_some(),
            promoted_from: None,
            roles: state
                .roles
                .into_iter()
                .map(|role| (role.name, grants_from_wire(role.grants)))
                .collect_tree(),
            tokens: state
                .tokens
                .into_iter()
                .map(|token| (token.name.clone(), Token::from_wire(token)))
                .collect_tree(),
        }
    }

    /// Whether these are the fields of an index per hash tag, which this cluster cannot have.
    pub(crate) fn lacks_tags_for(&self, fields: &[String]) -> bool {
        fields.last().is_some_and(|last| last == kritaclient::json::TAG_FIELD) && !self.has_hash_tags
    }

    pub(super) fn has_tokens(&self) -> bool {
        !self.tokens.is_empty()
    }

    pub(super) fn drop_tokens(&mut self) {
        self.tokens.clear();
    }

    /// Drops the secrets that the same cluster no longer had at a later time, and returns the names of the tokens that
    /// are dropped whole. A rotated token gets its later secrets, unless its permissions differ.
    pub(super) fn revoke_as(&mut self, later: &Self, later_ms: u64) -> Vec<String> {
        let is_revoked = |name: &String, token: &mut Token| match later.tokens.get(name) {
            // A backup reads its metadata some time after its snapshot.
            None => token.created_ms <= later_ms,
            Some(next)
                if (&next.roles, &next.grants, &next.jwt) == (&token.roles, &token.grants, &token.jwt) =>
            {
                token.clone_from(next);
                false
            }
            Some(next) => {
                token.previous.retain(|secret| next.previous.contains(secret));
                next.digest != token.digest
            }
        };
        self.tokens.extract_if(.., is_revoked).map(|(name, _)| name).collect()
    }

    /// Plans the changes that add this metadata to a cluster whose current metadata is `present`.
    pub(super) fn plan(&self, present: &Self) -> Plan {
        let mut plan = Plan::default();
        let mut conflicting = BTreeSet::new();
        for (name, grants) in &self.roles {
            if present.roles.get(name).is_some_and(|other| other != grants) {
                conflicting.insert(name);
                plan.skipped.push(format!("role {name:?} is not restored: a different role has this name"));
            } else {
                let role = v1::ClusterRole { name: name.clone(), grants: grants_to_wire(grants) };
                plan.changes.push(Change::CreateRole(role));
            }
        }
        for (name, token) in &self.tokens {
            let reason = match token.roles.iter().find(|role| conflicting.contains(role)) {
                // Skip the token. Otherwise it would use the cluster's role of the same name, and get permissions that
                // it never had.
                Some(role) => format!("its role {role:?} is not restored"),
                None if present.tokens.get(name).is_some_and(|other| other != token) => {
                    "a different token has this name".to_owned()
                }
                None => {
                    plan.changes.push(Change::RestoreToken(token.to_wire(name)));
                    plan.new_tokens.extend((!present.tokens.contains_key(name)).then(|| name.clone()));
                    continue;
                }
            };
            plan.is_incomplete |= !present.tokens.contains_key(name);
            plan.skipped.push(format!("token {name:?} is not restored: {reason}"));
        }
        // The backups of earlier releases have this setting, which every cluster now sets for itself.
        for (name, value) in self.settings.iter().filter(|(name, _)| *name != "client_level_min") {
            let reason = match (SettingRow::named(name), present.settings.get(name)) {
                (None, _) => "this release has no such setting".to_owned(),
                (Some(_), Some(other)) if other != value => {
                    format!("it has been set to {other} in this cluster")
                }
                (Some(row), _) => {
                    plan.changes
                        .push(Change::Setting(v1::ClusterSetting { setting: row.number, value: *value }));
                    continue;
                }
            };
            plan.is_incomplete |= !present.settings.contains_key(name);
            plan.skipped.push(format!("setting {name} = {value} is not restored: {reason}"));
        }
        for Feed { prefix, retain_ms } in &self.feeds {
            match present.feeds.iter().any(|other| other.prefix == *prefix && other.retain_ms != *retain_ms) {
                true => plan.skipped.push(format!(
                    "feed {:?} is not restored: it has another retention in this cluster",
                    String::from_utf8_lossy(&prefix.0)
                )),
                false => plan.changes.push(Change::CreateFeed(v1::MetaFeed {
                    prefix: prefix.0.clone(),
                    retain_ms: *retain_ms,
                })),
            }
        }
        self.plan_indexes(present, &mut plan);
        self.plan_quotas(present, &mut plan);
        plan
    }

    fn plan_quotas(&self, present: &Self, plan: &mut Plan) {
        for quota @ Quota { prefix: Base64(prefix), limit_bytes } in &self.quotas {
            let reason = if present.quotas.iter().any(|other| other.prefix == quota.prefix && other != quota)
            {
                "it has another limit in this cluster"
            } else {
                let quota = v1::MetaSetQuota { prefix: prefix.clone(), limit_bytes: *limit_bytes };
                plan.changes.push(Change::SetQuota(quota));
                continue;
            };
            plan.skipped
                .push(format!("quota {:?} is not restored: {reason}", String::from_utf8_lossy(prefix)));
        }
    }

    fn plan_indexes(&self, present: &Self, plan: &mut Plan) {
        for (name, index) in &self.indexes {
            let reason = if index.field.is_empty() && index.fields.is_empty() {
                "an older kritactl made the backup, and could not store its fields; create it again"
            } else if present.lacks_tags_for(&index.fields) {
                NO_HASH_TAGS
            } else if present.indexes.get(name).is_some_and(|other| !other.is_declared_like(index)) {
                "a different index has this name"
            } else {
                plan.changes.push(Change::CreateIndex(index.to_wire(name)));
                continue;
            };
            plan.is_incomplete = true;
            plan.skipped.push(format!("index {name:?} is not restored: {reason}"));
        }
    }
}

impl Plan {
    pub(super) fn counts(&self) -> Counts {
        let count =
            |is_kind: fn(&Change) -> bool| self.changes.iter().filter(|change| is_kind(change)).count();
        Counts {
            roles: count(|change| matches!(change, Change::CreateRole(_))),
            tokens: count(|change| matches!(change, Change::RestoreToken(_))),
            settings: count(|change| matches!(change, Change::Setting(_))),
            feeds: count(|change| matches!(change, Change::CreateFeed(_))),
            indexes: count(|change| matches!(change, Change::CreateIndex(_))),
            quotas: count(|change| matches!(change, Change::SetQuota(_))),
        }
    }
}

impl Token {
    fn from_wire(token: v1::MetaToken) -> Self {
        let newest =
            v1::MetaPreviousSecret { digest: token.previous_digest, until_ms: token.previous_until_ms };
        let previous =
            std::iter::once(newest).chain(token.earlier).filter(|secret| !secret.digest.is_empty());
        Self {
            digest: Base64(token.digest),
            roles: token.roles,
            grants: grants_from_wire(token.grants),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
            rate: (token.rate != 0).then_some(token.rate),
            jwt: token.jwt.map(|jwt| JwtBinding {
                issuer: jwt.issuer,
                claims: jwt.claims.into_iter().map(|claim| (claim.name, claim.value)).collect(),
                manage_tokens: jwt.manage_tokens,
            }),
            previous: previous
                .map(|secret| PreviousSecret { digest: Base64(secret.digest), until_ms: secret.until_ms })
                .collect(),
        }
    }

    fn to_wire(&self, name: &str) -> v1::MetaToken {
        let mut previous = self.previous.iter().map(|secret| v1::MetaPreviousSecret {
            digest: secret.digest.0.clone(),
            until_ms: secret.until_ms,
        });
        let newest = previous.next().unwrap_or_default();
        v1::MetaToken {
            name: name.to_owned(),
            digest: self.digest.0.clone(),
            roles: self.roles.clone(),
            grants: grants_to_wire(&self.grants),
            created_ms: self.created_ms,
            expires_ms: self.expires_ms,
            rate: self.rate.unwrap_or(0),
            jwt: self.jwt.clone().map(|jwt| v1::JwtBinding {
                issuer: jwt.issuer,
                claims: jwt.claims.into_iter().map(|(name, value)| v1::JwtClaim { name, value }).collect(),
                manage_tokens: jwt.manage_tokens,
            }),
            previous_digest: newest.digest,
            previous_until_ms: newest.until_ms,
            earlier: previous.collect(),
            ..v1::MetaToken::default()
        }
    }
}

fn grants_from_wire(grants: Vec<v1::MetaGrant>) -> Vec<Grant> {
    let grant = |grant: v1::MetaGrant| Grant { key_prefix: Base64(grant.key_prefix), rights: grant.rights };
    grants.into_iter().map(grant).collect()
}

fn grants_to_wire(grants: &[Grant]) -> Vec<v1::MetaGrant> {
    let grant =
        |grant: &Grant| v1::MetaGrant { key_prefix: grant.key_prefix.0.clone(), rights: grant.rights };
    grants.iter().map(grant).collect()
}

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self(BASE64_STANDARD.decode(text)?.into()))
    }
}

impl From<Base64> for String {
    fn from(bytes: Base64) -> Self {
        BASE64_STANDARD.encode(bytes.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(prefix: &'static [u8]) -> v1::MetaRole {
        let grants = vec![v1::MetaGrant { key_prefix: prefix.into(), rights: 3 }];
        v1::MetaRole { name: "shop".to_owned(), version: 4, grants }
    }

    fn token(digest: u8) -> v1::MetaToken {
        v1::MetaToken {
            name: "app".to_owned(),
            digest: vec![digest; 32].into(),
            roles: vec!["shop".to_owned()],
            created_ms: 5,
            expires_ms: 900,
            previous_digest: vec![8; 32].into(),
            previous_until_ms: 70,
            earlier: vec![v1::MetaPreviousSecret { digest: vec![9; 32].into(), until_ms: 60 }],
            ..v1::MetaToken::default()
        }
    }

    fn metadata(roles: Vec<v1::MetaRole>, tokens: Vec<v1::MetaToken>, moves_max: Option<u64>) -> Metadata {
        let formed = v1::MetaSettingValue { setting: 1, value: 5, version: 0 };
        let set = moves_max.map(|value| v1::MetaSettingValue { setting: 5, value, version: 7 });
        let settings = std::iter::once(formed).chain(set).collect();
        Metadata::of(v1::MetaSnapshot { roles, tokens, settings, ..Default::default() })
    }

    fn backed_up() -> Metadata {
        let json = serde_json::to_string(&metadata(vec![role(b"a/\xff")], vec![token(1)], Some(9))).unwrap();
        serde_json::from_str(&json).unwrap()
    }

    #[test]
    fn jwt_binding_is_mirrored_and_restored() {
        let claims = vec![v1::JwtClaim { name: "sub".into(), value: "pay".into() }];
        let jwt = Some(v1::JwtBinding { issuer: "i".into(), claims, manage_tokens: true });
        let bound = v1::MetaToken { jwt, ..token(1) };
        let json = serde_json::to_string(&metadata(Vec::new(), vec![bound.clone()], None)).unwrap();
        let stored: Metadata = serde_json::from_str(&json).unwrap();
        let empty = metadata(Vec::new(), Vec::new(), None);
        let expected = [Change::RestoreToken(bound)];
        assert_eq!(stored.plan(&empty).changes, expected);
        assert_eq!(stored.mirror_access(&empty), expected);
    }

    #[test]
    fn restore_into_an_empty_cluster_adds_all_metadata() {
        let plan = backed_up().plan(&metadata(vec![], vec![], None));
        let expected = [
            Change::CreateRole(v1::ClusterRole { name: "shop".to_owned(), grants: role(b"a/\xff").grants }),
            Change::RestoreToken(token(1)),
            Change::Setting(v1::ClusterSetting { setting: 5, value: 9 }),
        ];
        assert_eq!(
            plan,
            Plan { changes: expected.to_vec(), new_tokens: vec!["app".to_owned()], ..Plan::default() }
        );
    }

    #[test]
    fn token_is_restored_with_its_rate() {
        let limited = v1::MetaToken { rate: 50, ..token(1) };
        let json = serde_json::to_string(&metadata(vec![], vec![limited.clone()], None)).unwrap();
        let plan = serde_json::from_str::<Metadata>(&json).unwrap().plan(&metadata(vec![], vec![], None));
        assert_eq!(plan.changes, [Change::RestoreToken(limited)]);
    }

    #[test]
    fn secret_that_was_revoked_or_rotated_later_is_not_restored() {
        let restored = |later: Vec<v1::MetaToken>, later_ms| {
            let mut stored = metadata(vec![], vec![token(1)], None);
            let revoked = stored.revoke_as(&metadata(vec![], later, None), later_ms);
            (stored.plan(&metadata(vec![], vec![], None)).changes, revoked)
        };
        let (kept, dropped) =
            (|digest| (vec![Change::RestoreToken(token(digest))], vec![]), (vec![], vec!["app".to_owned()]));
        assert_eq!(restored(vec![token(1)], 9), kept(1));
        assert_eq!(restored(vec![token(2)], 9), kept(2));
        assert_eq!(restored(vec![], 4), kept(1), "the token is newer than that metadata");
        assert_eq!(restored(vec![], 9), dropped);
        assert_eq!(restored(vec![v1::MetaToken { roles: vec![], ..token(2) }], 9), dropped);
    }

    #[test]
    fn a_repeated_restore_has_no_conflicts() {
        let plan = backed_up().plan(&backed_up());
        assert_eq!(
            (plan.counts(), plan.skipped.len()),
            (Counts { roles: 1, tokens: 1, settings: 1, feeds: 0, indexes: 0, quotas: 0 }, 0)
        );
    }

    #[test]
    fn a_token_is_not_attached_to_a_different_role_of_the_same_name() {
        let plan = backed_up().plan(&metadata(vec![role(b"")], vec![], None));
        assert_eq!(
            (plan.counts(), plan.skipped.len()),
            (Counts { roles: 0, tokens: 0, settings: 1, feeds: 0, indexes: 0, quotas: 0 }, 2)
        );
    }

    #[test]
    fn existing_tokens_and_settings_are_not_replaced() {
        let plan = backed_up().plan(&metadata(vec![role(b"a/\xff")], vec![token(2)], Some(3)));
        assert!(!plan.is_incomplete && plan.new_tokens.is_empty());
        assert_eq!(
            (plan.counts(), plan.skipped.len()),
            (Counts { roles: 1, tokens: 0, settings: 0, feeds: 0, indexes: 0, quotas: 0 }, 2)
        );
    }

    #[test]
    fn feed_is_restored_unless_the_cluster_has_it_with_another_retention() {
        let with_feed = |retain_ms| {
            let feeds = vec![Feed { prefix: Base64("pay/".into()), retain_ms }];
            Metadata { feeds, ..metadata(vec![], vec![], None) }
        };
        let planned = |present| {
            let plan = with_feed(60_000).plan(&present);
            (plan.counts().feeds, plan.skipped.len())
        };
        assert_eq!([planned(metadata(vec![], vec![], None)), planned(with_feed(90_000))], [(1, 0), (0, 1)]);
    }

    #[test]
    fn quota_is_restored_unless_the_cluster_has_another_limit() {
        let with_quota = |limit_bytes, used_bytes| {
            let quotas =
                vec![v1::MetaQuota { prefix: "a/".into(), limit_bytes, used_bytes, ..Default::default() }];
            Metadata::of(v1::MetaSnapshot { quotas, ..Default::default() })
        };
        let stored: Metadata = serde_json::from_value(serde_json::json!(with_quota(10, 3))).unwrap();
        let planned = [with_quota(10, 7), with_quota(20, 3), metadata(vec![], vec![], None)].map(|present| {
            let plan = stored.plan(&present);
            (plan.counts().quotas, plan.skipped.len())
        });
        assert_eq!(planned, [(1, 0), (0, 1), (1, 0)]);
    }

    fn with_index(field: &str) -> Metadata {
        let index = v1::MetaIndex {
            id: 7,
            name: "i".to_owned(),
            prefix: "a/".into(),
            field: vec![field.to_owned()],
            ..Default::default()
        };
        Metadata::of(v1::MetaSnapshot { indexes: vec![index], ..Default::default() })
    }

    #[test]
    fn index_is_restored_unless_its_name_is_taken() {
        let stored: Metadata =
            serde_json::from_str(&serde_json::to_string(&with_index("x")).unwrap()).unwrap();
        let planned = [with_index("x"), with_index("y"), metadata(vec![], vec![], None)].map(|present| {
            let plan = stored.plan(&present);
            (plan.counts().indexes, plan.skipped.len())
        });
        assert_eq!(planned, [(1, 0), (0, 1), (1, 0)]);
    }

    #[test]
    fn compound_unique_index_is_restored_exactly_or_not_at_all() {
        let (name, fields) = ("i".to_owned(), vec!["x".to_owned(), "y[]".to_owned()]);
        let index = v1::MetaIndex { name, prefix: "a/".into(), fields, unique: true, ..Default::default() };
        let cluster = |indexes| Metadata::of(v1::MetaSnapshot { indexes, ..Default::default() });
        let mut json = serde_json::to_value(cluster(vec![index.clone()])).unwrap();
        let plan = |json: &serde_json::Value| {
            serde_json::from_value::<Metadata>(json.clone()).unwrap().plan(&cluster(vec![]))
        };
        assert_eq!(plan(&json).changes, [Change::CreateIndex(index)]);
        assert!(!plan(&json).is_incomplete);
        // This is all that an older kritactl reads or writes.
        json["indexes"]["i"].as_object_mut().unwrap().retain(|name, _| name == "prefix" || name == "field");
        assert_eq!(json["indexes"]["i"]["field"], serde_json::json!([]));
        assert_eq!(plan(&json).skipped.len(), 1);
    }

    #[test]
    fn restore_and_standby_keep_the_form_of_an_index_per_tag() {
        let cluster = |indexes| Metadata {
            has_hash_tags: true,
            ..Metadata::of(v1::MetaSnapshot { indexes, ..Default::default() })
        };
        for (unique, per_tag) in [(true, true), (true, false), (false, true)] {
            let (name, fields) = ("i".to_owned(), vec!["n".to_owned(), "{tag}".to_owned()]);
            let index = v1::MetaIndex { name, prefix: "a/".into(), fields, unique, ..Default::default() };
            let with_form = |per_tag| cluster(vec![v1::MetaIndex { per_tag, ..index.clone() }]);
            let stored: Metadata = serde_json::from_value(serde_json::json!(with_form(per_tag))).unwrap();
            let created = [Change::CreateIndex(v1::MetaIndex { global_entries: !per_tag, ..index.clone() })];
            assert_eq!(stored.plan(&cluster(vec![])).changes, created);
            assert_eq!(stored.mirror(&cluster(vec![])), created);
            assert!(stored.mirror(&with_form(!per_tag)).is_empty());
        }
    }

    #[test]
    fn backup_without_an_indexes_field_is_readable() {
        let stored: Metadata =
            serde_json::from_str(r#"{"roles": {}, "tokens": {}, "settings": {}}"#).unwrap();
        assert_eq!(stored.plan(&with_index("x")), Plan::default());
    }
}
