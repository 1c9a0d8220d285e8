//! Token management. `docs/operate/security.md` describes the permissions.

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::admin::right_named;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use crate::cluster::unexpected;
use crate::protocol::message::{Request, Response};
use crate::{Client, Result};

/// The permissions of a new token. The server rejects a token with no permissions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TokenPermissions {
    /// Roles whose permissions the token inherits.
    pub roles: Vec<String>,
    /// Key prefixes that the token may read and list. None may be empty; see [`Self::ALL_KEYS`].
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

/// All attributes of a new token. Start from the default, or convert [`TokenPermissions`].
#[derive(Clone, PartialEq, Debug, Default)]
#[non_exhaustive]
pub struct TokenOptions {
    /// Its roles, basic permissions and lifetime.
    pub permissions: TokenPermissions,
    /// Key prefixes in which the token may add keys, but not change, expire or delete them.
    pub create: Vec<Bytes>,
    /// Whether the token may create backups and run the archiver.
    pub backup: bool,
    /// Its limit in request units per second.
    pub rate: Option<NonZeroU32>,
    /// The JWTs that authenticate as the token, instead of a secret.
    pub jwt: Option<JwtBinding>,
}

impl From<TokenPermissions> for TokenOptions {
    fn from(permissions: TokenPermissions) -> Self {
        Self { permissions, ..Self::default() }
    }
}

/// The JWTs that authenticate as a token.
#[derive(Clone, PartialEq, Debug)]
pub struct JwtBinding(v1::JwtBinding);

impl JwtBinding {
    /// The JWTs of `issuer` that have all of 1 to 8 claims, such as `("sub", "payments")`. An array matches if it
    /// contains the value. A name that starts with a slash is a JSON Pointer.
    pub fn new<S: Into<String>>(issuer: &str, claims: impl IntoIterator<Item = (S, S)>) -> Self {
        let claims =
            claims.into_iter().map(|(name, value)| v1::JwtClaim { name: name.into(), value: value.into() });
        Self(v1::JwtBinding { issuer: issuer.to_owned(), claims: claims.collect(), manage_tokens: false })
    }

    /// Sets whether their holders may create and rotate tokens, given the admin permission. By default, they may not.
    #[must_use]
    pub fn manage_tokens(mut self, is_allowed: bool) -> Self {
        self.0.manage_tokens = is_allowed;
        self
    }
}

impl TokenPermissions {
    /// Stands for all keys in a list of prefixes. It is longer than any key, so no real prefix equals it.
    pub const ALL_KEYS: &'static [u8] = crate::RangeDelete::END_OF_KEYS;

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
        self.create_token_with(name, permissions.into()).await
    }

    /// Like [`Client::create_token`], but the token also gets the backup permission: it may read all keys and metadata,
    /// and run the archiver. `permissions` may be empty.
    ///
    /// # Errors
    /// The name is taken, this client lacks the admin permission on all keys, or the feature version is below 21.
    pub async fn create_backup_token(&self, name: &str, permissions: TokenPermissions) -> Result<String> {
        self.create_token_with(name, TokenOptions { backup: true, ..permissions.into() }).await
    }

    /// Like [`Client::create_token`], with more options. The secret is empty for a token that is bound to JWTs.
    ///
    /// # Errors
    /// The name is taken, or this client may not grant these permissions.
    pub async fn create_token_with(&self, name: &str, mut options: TokenOptions) -> Result<String> {
        let TokenPermissions { read, write, admin, .. } = &mut options.permissions;
        for prefix in [read, write, admin, &mut options.create].into_iter().flatten() {
            if prefix.is_empty() {
                let message = "a prefix must not be empty: for all keys, pass TokenPermissions::ALL_KEYS";
                return Err(crate::Error::invalid(message));
            } else if &prefix[..] == TokenPermissions::ALL_KEYS {
                prefix.clear();
            }
        }
        Ok(self.create_token_with_warnings(name, options).await?.secret)
    }

    /// Like [`Client::create_token_with`], but returns the whole response, and an empty prefix means all keys.
    #[doc(hidden)]
    pub async fn create_token_with_warnings(
        &self,
        name: &str,
        options: TokenOptions,
    ) -> Result<v1::ClusterChangeReply> {
        let TokenOptions { permissions, create, backup, rate, jwt } = options;
        let more =
            create.into_iter().map(|it| ("create", it)).chain(backup.then(|| ("backup", Bytes::new())));
        let more = more.map(|(name, key_prefix)| v1::MetaGrant {
            key_prefix,
            rights: right_named(name).expect("the permission table has this name"),
        });
        let token = v1::ClusterToken {
            name: name.to_owned(),
            digest: Bytes::new(),
            grants: permissions.grants().into_iter().chain(more).collect(),
            roles: permissions.roles,
            lifetime_ms: permissions.lifetime.map_or(0, |lifetime| milliseconds(lifetime).max(1)),
            rate: rate.map_or(0, NonZeroU32::get),
            jwt: jwt.map(|binding| binding.0),
        };
        self.change_cluster(Change::CreateToken(token)).await
    }

    /// Like [`Client::rotate_token`], but the token, which may have expired, is then valid for `lifetime`. The old
    /// secret does not outlast the old expiry. The new one is empty for a token that is bound to JWTs.
    ///
    /// # Errors
    /// The token does not exist, or this client may not manage it.
    pub async fn renew_token(&self, name: &str, keep: Duration, lifetime: Duration) -> Result<String> {
        let rotation = v1::ClusterRotation {
            name: name.to_owned(),
            digest: Bytes::new(),
            keep_ms: milliseconds(keep),
            lifetime_ms: milliseconds(lifetime).max(1),
        };
        Ok(self.change_cluster(Change::RotateToken(rotation)).await?.secret)
    }

    /// Replaces a token's secret and returns the new one. The old secret stays valid for `keep`.
    ///
    /// # Errors
    /// The token does not exist, or this client may not manage it.
    pub async fn rotate_token(&self, name: &str, keep: Duration) -> Result<String> {
        let (name, keep_ms) = (name.to_owned(), milliseconds(keep));
        let rotation = v1::ClusterRotation { name, digest: Bytes::new(), keep_ms, ..Default::default() };
        Ok(self.change_cluster(Change::RotateToken(rotation)).await?.secret)
    }

    /// Limits a token to `rate` request units per second in the whole cluster. Calls beyond the rate wait,
    /// and fail with `RATE_LIMITED` if that would exceed their timeout.
    ///
    /// # Errors
    /// The token does not exist, or this client lacks the admin permission on all keys.
    pub async fn set_token_rate(&self, name: &str, rate: NonZeroU32) -> Result<()> {
        let rate = v1::ClusterTokenRate { name: name.to_owned(), rate: rate.get() };
        self.change_cluster(Change::SetTokenRate(rate)).await.map(drop)
    }

    /// Removes a token's rate limit.
    ///
    /// # Errors
    /// The same as for [`Client::set_token_rate`].
    pub async fn remove_token_rate(&self, name: &str) -> Result<()> {
        let rate = v1::ClusterTokenRate { name: name.to_owned(), rate: 0 };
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
