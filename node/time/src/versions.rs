//! The versions by which a node orders writes after their causes. All cores share them.
//!
//! Relaxed ordering suffices: a core raises a value before it sends the message that depends on it, and the mesh orders
//! that message.
//!
//! Watches and restores order writes by version, but after an election one shard's clock can be seconds ahead of the
//! others. A client therefore passes the highest version that it knows to its next write as a **floor**, and the write
//! commits above it. This is a Lamport clock, like the cluster time of MongoDB's drivers.
//!
//! Both numbers belong to the node, not to a request. A response thus covers whatever it reveals, even a delete or a
//! count, and a floor covers every write that the node makes for a request. Followers apply the entries that a snapshot
//! holds on the leader, and floors from those would take other shards past the cut. So followers report only when they
//! are polled.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The versions only grow, and start at 0. The alignment keeps their writes from evicting other shared data.
#[derive(Default, Debug)]
#[repr(align(64))]
pub struct NodeVersions {
    latest: AtomicU64,
    /// `floor <= latest`.
    floor: AtomicU64,
    /// The highest version that a follower on this node has applied.
    followed: AtomicU64,
}

impl NodeVersions {
    /// The highest version that this node knows. It covers every write that a reply of this node can reveal.
    #[inline]
    pub fn latest(&self) -> u64 {
        self.latest.load(Relaxed)
    }

    /// The version above which this node's writes must commit, including those that it forwards.
    #[inline]
    pub fn floor(&self) -> u64 {
        self.floor.load(Relaxed)
    }

    /// Records a version that a leader on this node has applied, or that another node has reported.
    #[inline]
    pub fn observe(&self, version: u64) {
        if version > self.latest() {
            self.latest.fetch_max(version, Relaxed);
        }
    }

    /// Records a version that a follower has applied. It may be that of a snapshot's cut in progress, so responses
    /// report it only after [`Self::observe_followers`].
    #[inline]
    pub fn follow(&self, version: u64) {
        if version > self.followed.load(Relaxed) {
            self.followed.fetch_max(version, Relaxed);
        }
    }

    /// Raises the latest version to what the followers have applied.
    pub fn observe_followers(&self) {
        self.observe(self.followed.load(Relaxed));
    }

    /// Raises the floor. A client's version must have been validated.
    #[inline]
    pub fn raise_floor(&self, version: u64) {
        self.observe(version);
        if version > self.floor() {
            self.floor.fetch_max(version, Relaxed);
        }
    }
}
