//! Plans the changes that give a standby the metadata of its primary. Unlike a restore, this also replaces and deletes.

use krita_proto::restore::{MIRRORED_SETTINGS, is_site_local};
use krita_proto::v1::{self, cluster_change::Change};
use kritaclient::admin::SettingRow;
use kritaclient::blocking::Client;
use serde::{Deserialize, Serialize};

use super::{Feed, Index, Metadata, Quota, Token, grants_to_wire};

/// The build of a unique index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Build {
    /// The id of the index, which is at least the log time of its creation.
    pub(crate) id: u64,
    pub(crate) state: BuildState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BuildState {
    /// The build is not known to have ended.
    Unfinished,
    Ready,
    Failed,
}

impl Metadata {
    /// Adds the outcomes of the builds that the cluster can report now.
    pub(crate) fn with_builds(mut self, client: &Client) -> Self {
        let indexes = self.has_unfinished_build().then(|| client.list_indexes().unwrap_or_default());
        for index in indexes.iter().flatten().filter(|index| index.is_ready || index.has_failed) {
            if let Some(build) = self.builds.get_mut(&index.name) {
                build.state = if index.has_failed { BuildState::Failed } else { BuildState::Ready };
            }
        }
        self
    }

    pub(crate) fn has_unfinished_build(&self) -> bool {
        self.builds.values().any(|build| build.state == BuildState::Unfinished)
    }

    /// `None` if the index is not unique, or an earlier release has stored the metadata.
    pub(crate) fn build_of(&self, index: &str) -> Option<Build> {
        self.builds.get(index).copied()
    }

    /// The changes, in order, that turn `present` into this metadata.
    pub(crate) fn mirror(&self, present: &Self) -> Vec<Change> {
        let mut changes = self.mirror_access(present);
        for row in MIRRORED_SETTINGS.iter().copied().filter_map(SettingRow::named) {
            let found = present.settings.get(row.name).copied().unwrap_or(row.default);
            let value = self.settings.get(row.name).copied().unwrap_or(row.default);
            if found != value {
                changes.push(Change::Setting(v1::ClusterSetting { setting: row.number, value }));
            }
        }
        // A feed that is briefly deleted would lose its history.
        let has_feed = |all: &Self, feed: &Feed| all.feeds.iter().any(|it| it.prefix == feed.prefix);
        let deleted = present.feeds.iter().filter(|feed| !has_feed(self, feed));
        changes.extend(deleted.map(|feed| Change::DeleteFeed(feed.prefix.0.clone())));
        changes.extend(lacking(&self.feeds, &present.feeds).map(|feed| {
            let wire = v1::MetaFeed { prefix: feed.prefix.0.clone(), retain_ms: feed.retain_ms };
            if has_feed(present, feed) { Change::UpdateFeed(wire) } else { Change::CreateFeed(wire) }
        }));
        let deleted =
            present.quotas.iter().filter(|quota| self.quotas.iter().all(|it| it.prefix != quota.prefix));
        changes.extend(deleted.map(|quota| Change::DeleteQuota(quota.prefix.0.clone())));
        changes.extend(lacking(&self.quotas, &present.quotas).map(|Quota { prefix, limit_bytes }| {
            Change::SetQuota(v1::MetaSetQuota { prefix: prefix.0.clone(), limit_bytes: *limit_bytes })
        }));
        changes.extend(present.indexes_not_in(self).map(Change::DropIndex));
        changes.extend(self.indexes_not_in(present).map(Change::CreateIndex));
        changes
    }

    /// Replaces roles and tokens in place, so that their clients keep working. Secrets are revoked first, so that
    /// none of them gains the new permissions of its role.
    pub(crate) fn mirror_access(&self, present: &Self) -> Vec<Change> {
        let keeps_role = |name: &String| is_site_local(name, &[]) || self.roles.contains_key(name);
        let keeps_token = |name: &String, token: &Token| match self.tokens.get(name) {
            // A local token would block the deletion of its role, and with it the follower.
            _ if is_site_local(name, &token.roles) => token.roles.iter().all(keeps_role),
            Some(wanted) => wanted.created_ms == token.created_ms && wanted.roles == token.roles,
            None => false,
        };
        let revoked = present.tokens.iter().filter(|(name, token)| !keeps_token(name, token));
        let mut changes: Vec<_> = revoked.map(|(name, _)| Change::RevokeToken(name.clone())).collect();
        changes
            .extend(present.roles.keys().filter(|name| !keeps_role(name)).cloned().map(Change::DeleteRole));
        let mut new_tokens = Vec::new();
        for (name, token) in self.tokens.iter().filter(|(name, token)| !is_site_local(name, &token.roles)) {
            match present.tokens.get(name).filter(|found| keeps_token(name, found)) {
                Some(found) if found == token || is_site_local(name, &found.roles) => {}
                Some(_) => changes.push(Change::RestoreToken(token.to_wire(name))),
                None => new_tokens.push(Change::RestoreToken(token.to_wire(name))),
            }
        }
        for (name, grants) in &self.roles {
            if !is_site_local(name, &[]) && present.roles.get(name) != Some(grants) {
                changes.push(Change::CreateRole(v1::ClusterRole {
                    name: name.clone(),
                    grants: grants_to_wire(grants),
                }));
            }
        }
        changes.extend(new_tokens);
        changes
    }

    fn indexes_not_in(&self, other: &Self) -> impl Iterator<Item = v1::MetaIndex> {
        let has =
            |name: &str, index: &Index| other.indexes.get(name).is_some_and(|it| it.is_declared_like(index));
        self.indexes
            .iter()
            .filter(move |(name, index)| !has(name, index))
            .map(|(name, index)| index.to_wire(name))
    }
}

/// The items that `others` lacks.
fn lacking<'a, T: PartialEq>(items: &'a [T], others: &'a [T]) -> impl Iterator<Item = &'a T> {
    items.iter().filter(|item| !others.contains(item))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// One role, and one token that has it.
    fn metadata(role: &str, rights: u32, token: &str) -> Metadata {
        let terms = json!({
            "digest": "", "roles": [role], "grants": [], "created_ms": 1, "expires_ms": 0, "previous": []
        });
        let roles = json!({ role: [{ "key_prefix": "", "rights": rights }] });
        serde_json::from_value(json!({ "roles": roles, "tokens": { token: terms }, "settings": {} })).unwrap()
    }

    #[test]
    fn role_is_replaced_in_one_step() {
        let [present, wanted] = [1, 3].map(|rights| metadata("clerk", rights, "ann"));
        assert!(matches!(wanted.mirror(&present)[..], [Change::CreateRole(_)]));
    }

    #[test]
    fn local_token_is_revoked_only_with_its_role() {
        let present = metadata("clerk", 1, "standby-west");
        assert!(matches!(metadata("clerk", 3, "standby-east").mirror(&present)[..], [Change::CreateRole(_)]));
        let changes = metadata("standby-role", 1, "ann").mirror(&present);
        assert!(matches!(changes[..], [Change::RevokeToken(_), Change::DeleteRole(_)]));
    }

    #[test]
    fn setting_that_only_the_standby_has_returns_to_its_default() {
        let wanted = metadata("clerk", 1, "ann");
        let row = SettingRow::named("idempotency_retain_ms").unwrap();
        let with = |value| Metadata { settings: [(row.name.to_owned(), value)].into(), ..wanted.clone() };
        assert!(matches!(&wanted.mirror(&with(1_000))[..], [Change::Setting(it)] if it.value == row.default));
        assert!(wanted.mirror(&with(row.default)).is_empty());
    }
}
