//! The condition of one operation in a request. The leader reduces it to a condition on one version, which a log entry
//! can carry.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::v1;

/// No key ever has this version.
pub const VERSION_NEVER: u64 = u64::MAX;

/// The maximum number of versions in a condition.
const VERSIONS_MAX: usize = 1024;

/// What must hold for the whole write to be applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The key has this version; 0 means that the key must not exist.
    Version(u64),
    /// The key does not have this version; 0 means that the key must exist.
    NotVersion(u64),
    /// The key exists and has this value. Before the leader proposes the write, it reduces this condition to one on a
    /// version, as it does for version lists.
    Value(Bytes),
    /// The key has one of these versions, none of which is 0.
    VersionIn(Box<[u64]>),
    /// The key has none of these versions.
    VersionNotIn(Box<[u64]>),
    /// The key still has this version, which the coordinator read to compute the operation. No client sends it. Its
    /// failure is not a result of the request: the coordinator reads the key again.
    Unchanged(u64),
    /// Like `Unchanged`, but the key may have any version except 0. Requires feature version 24.
    Present,
}

impl Condition {
    /// Decodes `if_version_in`.
    pub(crate) fn version_in(list: v1::VersionList) -> Result<Self, Failure> {
        match list.versions.contains(&0) {
            true => {
                Err(Failure::invalid("if_version_in must not contain 0: use if_version for an absent key"))
            }
            false => bounded(list).map(Self::VersionIn),
        }
    }

    /// Decodes `if_version_not_in`.
    pub(crate) fn version_not_in(list: v1::VersionList) -> Result<Self, Failure> {
        match list.versions[..] {
            [version] => Ok(Self::NotVersion(version)),
            _ => bounded(list).map(Self::VersionNotIn),
        }
    }

    /// The condition for another node. One that only a coordinator sets becomes its plain equivalent.
    pub fn to_wire(&self) -> v1::Condition {
        use v1::condition::Condition as Wire;
        let list = |versions: &[u64]| v1::VersionList { versions: versions.to_vec() };
        let condition = match self {
            Self::Version(version) | Self::Unchanged(version) => Wire::IfVersion(*version),
            Self::NotVersion(version) => Wire::IfVersionNotIn(list(&[*version])),
            Self::Value(value) => Wire::IfValue(value.clone()),
            Self::VersionIn(versions) => Wire::IfVersionIn(list(versions)),
            Self::VersionNotIn(versions) => Wire::IfVersionNotIn(list(versions)),
            Self::Present => Wire::IfVersionNotIn(list(&[0])),
        };
        v1::Condition { condition: Some(condition) }
    }

    /// Whether the leader must read the key to reduce this condition to one on a single version.
    pub(crate) fn is_unresolved(&self) -> bool {
        match self {
            Self::Value(_) | Self::VersionIn(_) | Self::VersionNotIn(_) => true,
            Self::Version(_) | Self::NotVersion(_) | Self::Unchanged(_) | Self::Present => false,
        }
    }

    /// Whether the client sent this condition as a list of versions.
    pub(crate) fn is_list(&self) -> bool {
        match self {
            Self::NotVersion(_) | Self::VersionIn(_) | Self::VersionNotIn(_) => true,
            Self::Version(_) | Self::Value(_) | Self::Unchanged(_) | Self::Present => false,
        }
    }

    /// Reduces a version list to a condition on one version. `found` is the key's version from a linearizable read,
    /// even if the key has expired. Versions are never reused, so afterwards the key can only have `found`, a version
    /// that the client cannot know, or no version. A concurrent write therefore fails the reduced condition only if it
    /// makes the original one false.
    pub fn resolve_list(self, found: u64) -> Self {
        match self {
            Self::VersionIn(versions) if versions.contains(&found) => Self::Version(found),
            Self::VersionIn(_) => Self::Version(VERSION_NEVER),
            Self::VersionNotIn(versions) => match (versions.contains(&found), versions.contains(&0)) {
                (true, true) => Self::Version(VERSION_NEVER),
                (true, false) => Self::NotVersion(found),
                (false, true) => Self::NotVersion(0),
                (false, false) => Self::NotVersion(VERSION_NEVER),
            },
            Self::Version(_) | Self::NotVersion(_) | Self::Value(_) | Self::Unchanged(_) | Self::Present => {
                self
            }
        }
    }

    /// Whether any condition holds for a live key with this version and value, or for version 0.
    pub fn holds_for(&self, version: u64, value: &[u8]) -> bool {
        match self {
            Self::Value(expected) => version != 0 && expected[..] == *value,
            Self::VersionIn(versions) => versions.contains(&version),
            Self::VersionNotIn(versions) => !versions.contains(&version),
            Self::Version(_) | Self::NotVersion(_) | Self::Unchanged(_) | Self::Present => {
                self.holds(version)
            }
        }
    }

    /// Whether a resolved condition holds for a key with this version.
    pub fn holds(&self, version: u64) -> bool {
        match self {
            Self::Version(expected) | Self::Unchanged(expected) => version == *expected,
            Self::NotVersion(excluded) => version != *excluded,
            Self::Present => version != 0,
            Self::Value(_) | Self::VersionIn(_) | Self::VersionNotIn(_) => {
                unreachable!("the leader has resolved the condition")
            }
        }
    }
}

fn bounded(list: v1::VersionList) -> Result<Box<[u64]>, Failure> {
    match list.versions.len() {
        ..=VERSIONS_MAX => Ok(list.versions.into()),
        count => Err(Failure::invalid(format!(
            "a condition must list at most {VERSIONS_MAX} versions, not {count}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(versions: &[u64]) -> v1::VersionList {
        v1::VersionList { versions: versions.to_vec() }
    }

    /// A rejected write must violate its condition at the read or when it is applied. An accepted write must meet its
    /// condition when it is applied.
    #[test]
    fn version_list_conditions_are_linearizable_under_concurrent_writes() {
        const NEWER: u64 = 9;
        let lists: [&[u64]; 6] = [&[], &[0], &[5], &[0, 5], &[4, 5], &[0, 4, 5]];
        for (versions, is_excluded) in lists.into_iter().flat_map(|list| [(list, true), (list, false)]) {
            let condition = match is_excluded {
                true => Condition::version_not_in(list(versions)).unwrap(),
                false if versions.contains(&0) => continue,
                false => Condition::version_in(list(versions)).unwrap(),
            };
            let is_met = |version| versions.contains(&version) != is_excluded;
            for (read, applied) in
                [0, 5, 6].into_iter().flat_map(|read| [(read, read), (read, 0), (read, NEWER)])
            {
                match condition.clone().resolve_list(read).holds(applied) {
                    true => assert!(is_met(applied), "{condition:?} {read} {applied}"),
                    false => assert!(!is_met(read) || !is_met(applied), "{condition:?} {read} {applied}"),
                }
            }
        }
    }

    #[test]
    fn invalid_version_lists_are_rejected() {
        assert!(Condition::version_in(list(&[5, 0])).is_err());
        assert!(Condition::version_in(list(&[5; VERSIONS_MAX])).is_ok());
        assert!(Condition::version_not_in(list(&[5; VERSIONS_MAX + 1])).is_err());
    }
}
