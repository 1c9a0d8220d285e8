//! Plans the changes that give a standby the metadata of its primary. Unlike a restore, this also replaces and deletes.

use kritaclient::admin::SettingRow;
use kritaclient::v1::{self, cluster_change::Change};

use super::{Feed, Grant, Index, Metadata, Quota, Token, grants_to_wire};

/// Roles and tokens with this prefix belong to one site, and are neither copied nor deleted.
const LOCAL_PREFIX: &str = "standby-";

/// The settings that applications depend on. The others, such as the replication factor, belong to each site.
const SHARED_SETTINGS: [&str; 4] =
    ["history_retain_ms", "idempotency_records_max", "idempotency_retain_ms", "read_fallback"];

impl Metadata {
    /// The changes, in order, that turn `present` into this metadata.
    pub(crate) fn mirror(&self, present: &Self) -> Vec<Change> {
        let mut changes = self.mirror_access(present);
        for (name, value) in SHARED_SETTINGS.into_iter().filter_map(|name| self.settings.get_key_value(name))
        {
            let row = SettingRow::named(name).filter(|_| present.settings.get(name) != Some(value));
            changes.extend(
                row.map(|row| Change::Setting(v1::ClusterSetting { setting: row.number, value: *value })),
            );
        }
        changes.extend(
            lacking(&present.feeds, &self.feeds).map(|feed| Change::DeleteFeed(feed.prefix.0.clone())),
        );
        changes.extend(lacking(&self.feeds, &present.feeds).map(|Feed { prefix, retain_ms }| {
            Change::CreateFeed(v1::MetaFeed { prefix: prefix.0.clone(), retain_ms: *retain_ms })
        }));
        changes.extend(
            lacking(&present.quotas, &self.quotas).map(|it| Change::DeleteQuota(it.prefix.0.clone())),
        );
        changes.extend(lacking(&self.quotas, &present.quotas).map(|Quota { prefix, limit_bytes }| {
            Change::SetQuota(v1::MetaSetQuota { prefix: prefix.0.clone(), limit_bytes: *limit_bytes })
        }));
        changes.extend(present.indexes_not_in(self).map(Change::DropIndex));
        changes.extend(self.indexes_not_in(present).map(Change::CreateIndex));
        changes
    }

    /// A role that differs is replaced together with its tokens, because no order of grants and revocations reaches
    /// every role. So no token ever has a permission that it never had on the primary.
    fn mirror_access(&self, present: &Self) -> Vec<Change> {
        let role = |(name, grants): (&String, &Vec<_>)| v1::ClusterRole {
            name: name.clone(),
            grants: grants_to_wire(grants),
        };
        let revoked = present.tokens_not_in(self).map(|(name, _)| Change::RevokeToken(name.clone()));
        let deleted = present.roles_not_in(self).map(|(name, _)| Change::DeleteRole(name.clone()));
        let created = self.roles_not_in(present).map(role).map(Change::CreateRole);
        let restored =
            self.tokens_not_in(present).map(|(name, token)| Change::RestoreToken(token.to_wire(name)));
        revoked.chain(deleted).chain(created).chain(restored).collect()
    }

    fn roles_not_in(&self, other: &Self) -> impl Iterator<Item = (&String, &Vec<Grant>)> {
        self.roles
            .iter()
            .filter(|(name, it)| !name.starts_with(LOCAL_PREFIX) && other.roles.get(*name) != Some(it))
    }

    fn tokens_not_in(&self, other: &Self) -> impl Iterator<Item = (&String, &Token)> {
        let is_local = |name: &String| name.starts_with(LOCAL_PREFIX);
        self.tokens.iter().filter(move |(name, token)| {
            let has_other_role = token.roles.iter().any(|role| self.roles.get(role) != other.roles.get(role));
            let is_shared = !is_local(name) && !token.roles.iter().any(is_local);
            is_shared && (has_other_role || other.tokens.get(*name) != Some(token))
        })
    }

    fn indexes_not_in(&self, other: &Self) -> impl Iterator<Item = v1::MetaIndex> {
        self.indexes.iter().filter(|(name, index)| other.indexes.get(*name) != Some(index)).map(
            |(name, index)| {
                let Index { prefix, field, fields, unique } = index.clone();
                v1::MetaIndex {
                    name: name.clone(),
                    prefix: prefix.0,
                    field,
                    fields,
                    unique,
                    ..Default::default()
                }
            },
        )
    }
}

/// The items that `others` lacks.
fn lacking<'a, T: PartialEq>(items: &'a [T], others: &'a [T]) -> impl Iterator<Item = &'a T> {
    items.iter().filter(|item| !others.contains(item))
}
