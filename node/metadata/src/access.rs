//! Roles and tokens, as shard 0 replicates them. [`super::permissions`] authorizes requests against them.

use bytes::Bytes;
use krita_proto::v1::JwtBinding;

use crate::refusal::Refusal;
use crate::types::{NAME_BYTES_MAX, Version};

/// The maximum number of roles in a cluster.
pub(crate) const ROLES_MAX: usize = 256;
/// The maximum number of tokens in a cluster.
pub(crate) const TOKENS_MAX: usize = 4096;
/// The maximum number of grants in a role.
pub const GRANTS_MAX: usize = 64;
/// The maximum number of roles that a token has.
pub const TOKEN_ROLES_MAX: usize = 16;
/// The maximum number of direct grants of a token. With more, a snapshot of the metadata could exceed its size limit.
pub const TOKEN_GRANTS_MAX: usize = 8;
/// The maximum length of a grant's key prefix, in bytes.
pub(crate) const PREFIX_BYTES_MAX: usize = 256;
/// The maximum number of claims in a token's JWT binding.
pub const CLAIMS_MAX: usize = 8;
/// The maximum length of a binding's issuer and claims together, which the size of a snapshot limits.
const BINDING_BYTES_MAX: usize = 1024;
/// The highest rate of a token, in request units per second.
pub const RATE_MAX: u32 = 1_000_000_000;

/// A bit set of permissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rights(u32);

impl Rights {
    /// Read keys.
    pub const READ: Self = Self(1);
    /// Write and delete keys.
    pub const WRITE: Self = Self(2);
    /// Implies all other permissions, and allows managing roles and tokens within the prefix. If granted on all keys,
    /// it also allows changing the cluster.
    pub const ADMINISTER: Self = Self(4);
    /// Read the cluster's status, health and metrics. It concerns no keys, so it is granted only with the empty prefix.
    pub const MONITOR: Self = Self(8);
    /// Read all metadata, enable continuous backup and report its progress. It implies [`Self::READ`] and
    /// [`Self::MONITOR`], and is granted only with the empty prefix.
    pub const BACKUP: Self = Self(16);
    /// Add keys that do not exist, without an expiry. [`Self::WRITE`] implies it.
    pub const CREATE: Self = Self(32);

    const ALL: u32 = 63;

    /// Decodes a bit set; `None` if it is empty or has an unknown bit.
    pub fn from_bits(bits: u32) -> Option<Self> {
        (1..=Self::ALL).contains(&bits).then_some(Self(bits))
    }

    /// The wire form.
    pub fn bits(self) -> u32 {
        self.0
    }

    /// The union of the two sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Removes the permissions in `other`; `None` if none is left.
    #[must_use]
    pub fn without(self, other: Self) -> Option<Self> {
        Self::from_bits(self.0 & !other.0)
    }

    /// Whether all permissions in `other` are granted or implied.
    pub fn include(self, other: Self) -> bool {
        let implied = if self.lists(Self::WRITE) { Self::CREATE.0 } else { 0 };
        let missing = other.0 & !(self.0 | implied);
        missing == 0
            || self.lists(Self::ADMINISTER)
            || self.lists(Self::BACKUP) && missing & !(Self::READ.0 | Self::MONITOR.0) == 0
    }

    /// Whether any permission in `other` is granted explicitly.
    pub fn lists(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Permissions on all keys that begin with a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Grant {
    /// The prefix of the keys to which the grant applies; empty = every key.
    pub key_prefix: Bytes,
    /// The granted permissions.
    pub rights: Rights,
}

/// A named set of grants that tokens can share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessRole {
    /// The version at which the role last changed.
    pub version: Version,
    /// The grants, sorted by prefix, without duplicates.
    pub grants: Vec<Grant>,
}

/// A client's credential. Only the digest of its secret is stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// The version at which the token last changed.
    pub version: Version,
    /// The log time of its last use, accurate to an hour; 0 = no use has been recorded.
    pub last_used_ms: u64,
    /// Its secrets, permissions and expiry.
    pub terms: TokenTerms,
}

/// The attributes that are set when a token is created or rotated. Times are log times, in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TokenTerms {
    /// SHA-256 of the secret.
    pub digest: [u8; 32],
    /// The names of the token's roles, sorted, without duplicates.
    pub roles: Vec<String>,
    /// Direct grants, in addition to those of its roles. Sorted by prefix, without duplicates.
    pub grants: Vec<Grant>,
    /// When it was created.
    pub created_ms: u64,
    /// When it expires; 0 = never.
    pub expires_ms: u64,
    /// Replaced secrets that may still be valid, newest first.
    pub previous: Vec<PreviousSecret>,
    /// Request units per second; 0 = no limit.
    pub rate: u32,
    /// The JWTs that authenticate as this token. It then has no secret, and `digest` only identifies it.
    pub jwt: Option<Box<JwtBinding>>,
}

/// The maximum number of a token's replaced secrets that are valid at the same time.
pub(crate) const PREVIOUS_MAX: usize = 4;

/// A secret that has been replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PreviousSecret {
    /// Its SHA-256.
    pub digest: [u8; 32],
    /// When it expires.
    pub until_ms: u64,
}

impl TokenTerms {
    /// Whether feature version 2 can express these terms.
    pub(crate) fn are_plain(&self) -> bool {
        let Self { digest: _, roles: _, grants, created_ms, expires_ms, previous, rate, jwt } = self;
        grants.is_empty()
            && *created_ms == 0
            && *expires_ms == 0
            && previous.is_empty()
            && *rate == 0
            && jwt.is_none()
    }

    /// The digests of the current and previous secrets.
    pub(crate) fn digests(&self) -> impl Iterator<Item = [u8; 32]> {
        std::iter::once(self.digest).chain(self.previous.iter().map(|previous| previous.digest))
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(Refusal::Invalid("a name must be 1 to 128 bytes long"));
    }
    Ok(())
}

pub(crate) fn check_grants(grants: &[Grant]) -> Result<(), Refusal> {
    if grants.is_empty() || grants.len() > GRANTS_MAX {
        return Err(Refusal::Invalid("a role must have 1 to 64 grants"));
    }
    check_each_grant(grants)
}

fn check_each_grant(grants: &[Grant]) -> Result<(), Refusal> {
    if grants.iter().any(|grant| grant.key_prefix.len() > PREFIX_BYTES_MAX) {
        return Err(Refusal::Invalid("a key prefix must be at most 256 bytes long"));
    }
    if grants.windows(2).any(|pair| pair[0].key_prefix >= pair[1].key_prefix) {
        return Err(Refusal::Invalid("grants must be sorted by prefix, without duplicates"));
    }
    let has_prefix =
        |rights| grants.iter().any(|grant| grant.rights.lists(rights) && !grant.key_prefix.is_empty());
    if has_prefix(Rights::BACKUP) {
        return Err(Refusal::Invalid("the backup permission must be granted without a key prefix"));
    }
    if has_prefix(Rights::MONITOR) {
        return Err(Refusal::Invalid("the monitor permission must be granted without a key prefix"));
    }
    Ok(())
}

pub(crate) fn check_terms(terms: &TokenTerms) -> Result<(), Refusal> {
    let TokenTerms { roles, grants, .. } = terms;
    if roles.is_empty() && grants.is_empty() {
        return Err(Refusal::Invalid("a token must have at least one role or grant"));
    }
    if terms.rate > RATE_MAX {
        return Err(Refusal::Invalid("a rate must be at most 1,000,000,000 request units per second"));
    }
    if roles.len() > TOKEN_ROLES_MAX {
        return Err(Refusal::Invalid("a token must have at most 16 roles"));
    }
    if roles.windows(2).any(|pair| pair[0] >= pair[1]) {
        return Err(Refusal::Invalid("a token's roles must be sorted, without duplicates"));
    }
    if grants.len() > TOKEN_GRANTS_MAX {
        return Err(Refusal::Invalid("a token must have at most 8 direct grants; use a role for up to 64"));
    }
    terms.jwt.as_deref().map_or(Ok(()), check_binding)?;
    check_each_grant(grants)
}

fn check_binding(binding: &JwtBinding) -> Result<(), Refusal> {
    // Without a claim, every customer of a public issuer would match.
    if !(1..=CLAIMS_MAX).contains(&binding.claims.len()) {
        return Err(Refusal::Invalid("a token for JWTs must name 1 to 8 claims, such as the subject"));
    }
    let texts = || binding.claims.iter().flat_map(|it| [&it.name, &it.value]).chain([&binding.issuer]);
    if texts().any(|text| text.is_empty() || text.contains(char::is_control)) {
        return Err(Refusal::Invalid("an issuer or a claim must not be empty or contain control characters"));
    }
    if texts().map(String::len).sum::<usize>() > BINDING_BYTES_MAX {
        return Err(Refusal::Invalid("the issuer and the claims must be at most 1,024 bytes long in total"));
    }
    Ok(())
}
