//! Derives each token's permissions from the roles and tokens in the metadata.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_node_security::auth::TokenDigest;
use krita_proto::keys::prefix_end;

use crate::access::{Grant, Rights, TokenTerms};
use crate::state::MetaState;

/// The maximum number of prefixes that an error message lists.
const NAMED_MAX: usize = 3;

/// The union of a set of grants.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Permissions {
    rights: BTreeMap<Bytes, Rights>,
}

impl Permissions {
    /// Merges the grants.
    pub fn of<'a>(grants: impl IntoIterator<Item = &'a Grant>) -> Self {
        let mut rights: BTreeMap<Bytes, Rights> = BTreeMap::new();
        for Grant { key_prefix, rights: granted } in grants {
            rights
                .entry(key_prefix.clone())
                .and_modify(|known| *known = known.and(*granted))
                .or_insert(*granted);
        }
        Self { rights }
    }

    /// The grants of some tokens: those of their roles, and their own.
    pub fn of_tokens<'a>(state: &'a MetaState, tokens: impl IntoIterator<Item = &'a TokenTerms>) -> Self {
        Self::of(tokens.into_iter().flat_map(|terms| {
            let roles = terms.roles.iter().filter_map(|name| state.role(name));
            roles.flat_map(|role| &role.grants).chain(&terms.grants)
        }))
    }

    /// Returns one grant per key prefix, sorted by prefix.
    pub fn grants(self) -> Vec<Grant> {
        self.rights.into_iter().map(|(key_prefix, rights)| Grant { key_prefix, rights }).collect()
    }

    /// Each prefix with what is granted on it.
    pub fn by_prefix(&self) -> impl Iterator<Item = (&[u8], Rights)> {
        self.rights.iter().map(|(prefix, rights)| (&prefix[..], *rights))
    }

    /// Whether the permission is granted on the key.
    pub fn may(&self, wanted: Rights, key: &[u8]) -> bool {
        self.with(wanted).any(|prefix| key.starts_with(prefix))
    }

    /// Whether the permission is granted on all keys.
    pub fn may_everywhere(&self, wanted: Rights) -> bool {
        self.rights.get(&b""[..]).is_some_and(|rights| rights.include(wanted))
    }

    /// Whether the permission is granted on every key in `start..end`. An empty `end` is unbounded.
    pub fn may_range(&self, wanted: Rights, start: &[u8], end: &[u8]) -> bool {
        let mut from = start.to_vec();
        loop {
            if !end.is_empty() && from.as_slice() >= end {
                return true;
            }
            // Choose the shortest prefix that covers `from`, because it reaches furthest into the range.
            let Some(prefix) = self.with(wanted).find(|prefix| from.starts_with(prefix)) else {
                return false;
            };
            from = prefix_end(prefix).into();
            if from.is_empty() {
                return true;
            }
        }
    }

    /// Whether these permissions include admin on the prefix of every given grant.
    pub fn govern<'a>(&self, mut grants: impl Iterator<Item = &'a Grant>) -> bool {
        grants.all(|grant| self.may(Rights::ADMINISTER, &grant.key_prefix))
    }

    /// The prefixes on which a permission is granted.
    pub fn with(&self, wanted: Rights) -> impl Iterator<Item = &Bytes> {
        self.rights.iter().filter(move |(_, rights)| rights.include(wanted)).map(|(prefix, _)| prefix)
    }

    /// Describes the keys on which a permission is granted, for an error message.
    pub fn describe(&self, wanted: Rights) -> String {
        let prefixes: Vec<String> =
            self.with(wanted).map(|prefix| format!("{:?}", String::from_utf8_lossy(prefix))).collect();
        match prefixes.len() {
            0 => "no keys".to_owned(),
            count if count > NAMED_MAX => {
                format!(
                    "keys that begin with {} or {} others",
                    prefixes[..NAMED_MAX].join(", "),
                    count - NAMED_MAX
                )
            }
            _ => format!("keys that begin with {}", prefixes.join(" or ")),
        }
    }
}

/// A token's secret, with its permissions.
#[derive(Clone, Debug)]
pub struct KnownSecret {
    /// The token's name.
    pub token: Rc<str>,
    /// The union of the token's direct grants and those of its roles.
    pub permissions: Rc<Permissions>,
    /// The token's last use, as recorded in the metadata.
    pub last_used_ms: u64,
    /// Request units per second; 0 = no limit.
    pub rate: u32,
    /// Whether the token is bound to JWTs, so that no secret may authenticate as it.
    pub is_for_jwts: bool,
    digest: TokenDigest,
    /// When the secret expires; 0 = never.
    pub until_ms: u64,
}

/// An index of all tokens by the digests of their secrets.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Keyed by the first bytes of the digest. Lookup timing can leak at most those bytes, which are part of a hash and
    /// reveal nothing about the secret.
    known: BTreeMap<[u8; 8], Vec<KnownSecret>>,
}

impl Access {
    /// The tokens of this state.
    pub fn of(state: &MetaState) -> Self {
        let mut access = Self::default();
        for (name, token) in state.tokens() {
            let terms = &token.terms;
            let secret = |digest: [u8; 32], until_ms: u64| KnownSecret {
                token: name.as_str().into(),
                permissions: Rc::default(),
                last_used_ms: token.last_used_ms,
                rate: terms.rate,
                is_for_jwts: terms.jwt.is_some(),
                digest: TokenDigest::from_bytes(digest),
                until_ms,
            };
            let permissions = Rc::new(Permissions::of_tokens(state, [terms]));
            let previous = terms.previous.iter().map(|previous| {
                let ends = [previous.until_ms, terms.expires_ms].into_iter().filter(|end| *end != 0).min();
                (previous.digest, ends.unwrap_or(0))
            });
            for (digest, until_ms) in std::iter::once((terms.digest, terms.expires_ms)).chain(previous) {
                let known = KnownSecret { permissions: permissions.clone(), ..secret(digest, until_ms) };
                access.known.entry(known.digest.first_bytes()).or_default().push(known);
            }
        }
        access
    }

    /// Looks up a secret; `None` if it is unknown or has expired.
    pub fn find(&self, digest: &TokenDigest, now_ms: u64) -> Option<&KnownSecret> {
        let alike = self.known.get(&digest.first_bytes())?;
        alike.iter().find(|known| known.digest == *digest && (known.until_ms == 0 || now_ms < known.until_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permissions(grants: &[(&'static [u8], Rights)]) -> Permissions {
        let grants: Vec<Grant> = grants
            .iter()
            .map(|(prefix, rights)| Grant { key_prefix: Bytes::from_static(prefix), rights: *rights })
            .collect();
        Permissions::of(&grants)
    }

    #[test]
    fn permission_applies_only_under_its_prefix() {
        let some = permissions(&[(b"a/", Rights::READ), (b"a/b", Rights::WRITE), (b"c", Rights::ADMINISTER)]);
        for (wanted, key, is_granted) in [
            (Rights::READ, "a/x", true),
            (Rights::READ, "a", false),
            (Rights::WRITE, "a/x", false),
            (Rights::WRITE, "a/bx", true),
            (Rights::READ, "a/bx", true),
            (Rights::WRITE, "cx", true),
            (Rights::ADMINISTER, "cx", true),
            (Rights::ADMINISTER, "a/b", false),
            (Rights::READ, "b", false),
        ] {
            assert_eq!(some.may(wanted, key.as_bytes()), is_granted, "{wanted:?} {key}");
        }
        assert!(!some.may_everywhere(Rights::READ));
        assert!(permissions(&[(b"", Rights::ADMINISTER)]).may_everywhere(Rights::MONITOR));
        assert_eq!(some.describe(Rights::READ), r#"keys that begin with "a/" or "c""#);
    }

    #[test]
    fn range_may_span_adjacent_prefixes() {
        let some = permissions(&[(b"a", Rights::READ), (b"b", Rights::READ), (b"d\xff", Rights::READ)]);
        for (start, end, is_granted) in [
            (&b"a"[..], &b"b"[..], true),
            (b"a", b"c", true),
            (b"abc", b"b1", true),
            (b"a", b"c\0", false),
            (b"a", b"d\xff", false),
            (b"d\xff", b"e", true),
            (b"d\xff", b"e\0", false),
            (b"a", b"", false),
            (b"", b"a", false),
            (b"x", b"x", true),
        ] {
            assert_eq!(some.may_range(Rights::READ, start, end), is_granted, "{start:?} to {end:?}");
        }
        assert!(permissions(&[(b"", Rights::READ)]).may_range(Rights::READ, b"", b""));
        assert!(permissions(&[(b"\xff", Rights::READ)]).may_range(Rights::READ, b"\xff\x01", b""));
    }
}
