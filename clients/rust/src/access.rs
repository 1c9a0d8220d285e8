//! Token management. `docs/operate/security.md` describes the permissions.

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::admin::right_named;
use krita_proto::released::v1;
use krita_proto::released::v1::cluster_change::Change;

use crate::cluster::unexpected;
use crate::core::wire::{Request, Response};
use crate::{Client, Result};

/// The permissions of a new token. The server rejects a token with no permissions.
///
/// [`TokenPermissions`] and `TokenRights` name the same type.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TokenRights {
    /// Roles whose permissions the token inherits.
    pub roles: Vec<String>,
    /// Key prefixes that the token may read and list. An empty prefix matches all keys.
    pub read: Vec<Bytes>,
    /// Key prefixes that the token may write and delete.
    pub write: Vec<Bytes>,
    /// Key prefixes that the token may read and write, and within which it may manage roles and tokens.
    pub admin: Vec<Bytes>,
    /// Whether the token may read the cluster's status.
    pub monitor: bool,
    /// How long the token is valid. `None` means until it is revoked.
    pub lifetime: Option<Duration>,
}

pub use self::TokenRights as TokenPermissions;

impl TokenPermissions {
    /// Converts the permissions, except the roles, into protocol messages.
    fn grants(&self) -> Vec<v1::MetaGrant> {
        let everything = [Bytes::new()];
        let monitor: &[Bytes] = if self.monitor { &everything } else { &[] };
        let named = [
            ("read", self.read.as_slice()),
            ("write", &self.write),
            ("admin", &self.admin),
            ("monitor", monitor),
        ];
        let grants = named.into_iter().flat_map(|(name, prefixes)| {
            let rights = right_named(name).expect("the permission table has this name");
            prefixes.iter().map(move |prefix| v1::MetaGrant { key_prefix: prefix.clone(), rights })
        });
        grants.collect()
    }
}

impl Client {
    /// Creates a token and returns its secret. The secret cannot be retrieved later. The name is not secret.
    ///
    /// # Errors
    /// The name is taken, or this client may not grant these permissions.
    pub async fn create_token(&self, name: &str, permissions: TokenPermissions) -> Result<String> {
        self.create_token_with(name, permissions, None).await
    }

    /// Like [`Client::create_token`], but the token also gets the backup permission: it may read all keys and metadata,
    /// and run the archiver. `permissions` may be empty.
    ///
    /// # Errors
    /// The name is taken, this client lacks the admin permission on all keys, or the feature version is below 21.
    pub async fn create_backup_token(&self, name: &str, permissions: TokenPermissions) -> Result<String> {
        let backup = right_named("backup").map(|rights| v1::MetaGrant { key_prefix: Bytes::new(), rights });
        self.create_token_with(name, permissions, backup).await
    }

    async fn create_token_with(
        &self,
        name: &str,
        permissions: TokenPermissions,
        extra: Option<v1::MetaGrant>,
    ) -> Result<String> {
        let token = v1::ClusterToken {
            name: name.to_owned(),
            digest: Bytes::new(),
            grants: permissions.grants().into_iter().chain(extra).collect(),
            roles: permissions.roles,
            lifetime_ms: permissions.lifetime.map_or(0, |lifetime| milliseconds(lifetime).max(1)),
            rate: 0,
        };
        Ok(self.change_cluster(Change::CreateToken(token)).await?.secret)
    }

    /// Replaces a token's secret and returns the new one. The old secret stays valid for `keep`.
    ///
    /// # Errors
    /// The token does not exist, or this client may not manage it.
    pub async fn rotate_token(&self, name: &str, keep: Duration) -> Result<String> {
        let (name, keep_ms) = (name.to_owned(), milliseconds(keep));
        let rotation = v1::ClusterRotation { name, digest: Bytes::new(), keep_ms };
        Ok(self.change_cluster(Change::RotateToken(rotation)).await?.secret)
    }

    /// Limits a token to `rate` request units per second in the whole cluster, or removes its limit with `None`. Calls
    /// beyond the rate wait, and fail with `RATE_LIMITED` if that would exceed their timeout.
    ///
    /// # Errors
    /// The token does not exist, or this client lacks the admin permission on all keys.
    pub async fn set_token_rate(&self, name: &str, rate: Option<NonZeroU32>) -> Result<()> {
        let rate = v1::ClusterTokenRate { name: name.to_owned(), rate: rate.map_or(0, NonZeroU32::get) };
        self.change_cluster(Change::SetTokenRate(rate)).await.map(drop)
    }

    /// Returns the tokens that have a rate, with their recent usage.
    ///
    /// # Errors
    /// This client has neither the monitor permission nor an admin permission.
    pub async fn token_rates(&self) -> Result<Vec<v1::RateUsage>> {
        let read = Request::ClusterRead(v1::ClusterRead { without_shards: true, ..Default::default() });
        match self.cluster().read_from_any_node(read, self.default_timeout()).await? {
            Response::ClusterRead(reply) => Ok(reply.rates),
            other => Err(unexpected(&other)),
        }
    }

    /// Revokes a token. All nodes reject it within seconds.
    ///
    /// # Errors
    /// The token does not exist, or this client may not manage it.
    pub async fn revoke_token(&self, name: &str) -> Result<()> {
        self.change_cluster(Change::RevokeToken(name.to_owned())).await.map(drop)
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_permissions_convert_to_protocol_grants() {
        let permissions = TokenPermissions {
            read: vec!["a/".into()],
            write: vec!["a/".into(), "b/".into()],
            monitor: true,
            ..TokenPermissions::default()
        };
        let grants: Vec<(Bytes, u32)> =
            permissions.grants().into_iter().map(|grant| (grant.key_prefix, grant.rights)).collect();
        assert_eq!(grants, [("a/".into(), 1), ("a/".into(), 2), ("b/".into(), 2), (Bytes::new(), 8)]);
    }
}
