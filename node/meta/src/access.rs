//! Roles and tokens: who may do what, as shard 0 replicates it. [`super::permissions`] judges by it.

use bytes::Bytes;

use crate::refusal::Refusal;
use crate::types::{NAME_BYTES_MAX, Version};

/// Most roles of a cluster.
pub(crate) const ROLES_MAX: usize = 256;
/// Most tokens of a cluster.
pub(crate) const TOKENS_MAX: usize = 4096;
/// Most grants of a role.
pub const GRANTS_MAX: usize = 64;
/// Most roles of a token.
pub const TOKEN_ROLES_MAX: usize = 16;
/// Most grants that a token has beside its roles: with more, a state would not fit its bound.
pub const TOKEN_GRANTS_MAX: usize = 8;
/// Longest key prefix of a grant, in bytes.
pub(crate) const PREFIX_BYTES_MAX: usize = 256;

/// What a grant allows, as bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rights(u32);

impl Rights {
    /// To read keys.
    pub const READ: Self = Self(1);
    /// To write and delete keys.
    pub const WRITE: Self = Self(2);
    /// All of that, and to manage roles and tokens that go no further. On all keys: to change the cluster, too.
    pub const ADMINISTER: Self = Self(4);
    /// To see how the cluster is: status, health, metrics. No keys, so it is granted on all of them alone.
    pub const MONITOR: Self = Self(8);

    const ALL: u32 = 15;

    /// Reads them from their bits; `None` for no right or an unknown one.
    pub fn from_bits(bits: u32) -> Option<Self> {
        (1..=Self::ALL).contains(&bits).then_some(Self(bits))
    }

    /// For a message.
    pub fn bits(self) -> u32 {
        self.0
    }

    /// Both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// These without those of `other`; `None`: none is left.
    #[must_use]
    pub fn without(self, other: Self) -> Option<Self> {
        Self::from_bits(self.0 & !other.0)
    }

    /// Whether all of `other` is granted. Who administers may do the rest, too.
    pub fn include(self, other: Self) -> bool {
        self.0 & other.0 == other.0 || self.0 & Self::ADMINISTER.0 != 0
    }
}

/// Rights on all keys that begin with a prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Grant {
    /// Empty = every key.
    pub key_prefix: Bytes,
    /// What is granted.
    pub rights: Rights,
}

/// What a token may do. Sorted by prefix; each prefix once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessRole {
    /// When it last changed.
    pub version: Version,
    /// What it grants.
    pub grants: Vec<Grant>,
}

/// Who a client is. The secret itself is never here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// When it last changed.
    pub version: Version,
    /// When it was last used, to the hour, in log time; 0 = never, as far as is known.
    pub last_used_ms: u64,
    /// What whoever made it said.
    pub terms: TokenTerms,
}

/// What is said of a token when it is made or changed. Times are log times in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TokenTerms {
    /// SHA-256 of the secret.
    pub digest: [u8; 32],
    /// Names of roles, sorted, each once.
    pub roles: Vec<String>,
    /// What it may do beside its roles; as in a role.
    pub grants: Vec<Grant>,
    /// When it was made.
    pub created_ms: u64,
    /// From when on it is good for nothing; 0 = never.
    pub expires_ms: u64,
    /// Secrets before this one that are good, too: the newest first, a few at most.
    pub previous: Vec<PreviousSecret>,
}

/// So many secrets of a token that have been replaced may be good at a time.
pub(crate) const PREVIOUS_MAX: usize = 4;

/// A secret that has been replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PreviousSecret {
    /// Its SHA-256.
    pub digest: [u8; 32],
    /// Until when it is good.
    pub until_ms: u64,
}

impl TokenTerms {
    /// Whether they are what feature version 2 could say.
    pub(crate) fn are_plain(&self) -> bool {
        let Self { digest: _, roles: _, grants, created_ms, expires_ms, previous } = self;
        grants.is_empty() && *created_ms == 0 && *expires_ms == 0 && previous.is_empty()
    }

    /// The digests by which it is known.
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
    let monitors = |grant: &Grant| grant.rights.bits() & Rights::MONITOR.bits() != 0;
    if grants.iter().any(|grant| monitors(grant) && !grant.key_prefix.is_empty()) {
        return Err(Refusal::Invalid("the monitor permission must be granted without a key prefix"));
    }
    Ok(())
}

pub(crate) fn check_terms(terms: &TokenTerms) -> Result<(), Refusal> {
    let TokenTerms { roles, grants, .. } = terms;
    if roles.is_empty() && grants.is_empty() {
        return Err(Refusal::Invalid("a token must have at least one role or grant"));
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
    check_each_grant(grants)
}
