//! Feature versions, which make rolling upgrades safe.
//!
//! A cluster has one feature version, which rises only when every member supports the next one. Anything that an older
//! release cannot read or execute is a [`Feature`], and must not be used before the cluster has reached its version.
//! Only the features that the previous release lacks are listed. [`old_logs`](crate::old_logs) has the earlier versions
//! that replay needs.
//!
//! A version itself is a plain `u32`, because a peer may report one that this release does not know.

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $version:literal,)*) => {
        /// A capability that every member must support before any member uses it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])* #[doc = concat!("\n\nFeature version ", $version, ".")] $name,)*
        }

        impl Feature {
            /// All features, in the order of their versions.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The feature version from which a cluster has this feature.
            #[inline]
            pub const fn version(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }
        }
    };
}

// Never change the version of a released feature. Add a new feature at the end, with a version that no release has
// used.
features! {
    /// After a plain batch with a retry key or a request ID has failed on a shard, nodes send its writes separately.
    SeparateFailures = 24,
    /// Every leader compares the bound of a purge with the commits of jobs, so a range delete can delete queues.
    PurgesByCommit = 24,
    /// Only a lock's own operations change its lease. Range deletes spare leases and queues.
    ProtectedLeases = 24,
    /// All cells of a spread counter expire and are overwritten together.
    WholeCounters = 24,
    /// Cursors are encrypted with a key in the metadata, and encryption at rest is required once all members have it.
    DefaultProtections = 24,
    /// Leaders prove their reads, cuts write no marker, and the cursor of a count contains its snapshot.
    ConsistentReads = 24,
}

/// The lowest feature version whose logs this release replays: members, the shard map, settings and jobs.
pub const FEATURE_MIN: u32 = 1;

/// The feature version of the previous release. A node does no data work before its cluster has reached it.
pub const FEATURE_PREVIOUS: u32 = 23;

/// The highest feature version that this release supports: that of the last [`Feature`].
pub const FEATURE_MAX: u32 = Feature::ALL[Feature::ALL.len() - 1].version();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_sorted_by_version_without_gaps() {
        let mut versions: Vec<u32> = Feature::ALL.iter().map(|feature| feature.version()).collect();
        versions.dedup();
        assert_eq!(versions, (FEATURE_PREVIOUS + 1..=FEATURE_MAX).collect::<Vec<_>>());
    }
}
