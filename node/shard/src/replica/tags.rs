//! What a shard's leader has found out about hash tags in its term, and its reports about them.
//! `krita_node_cluster::hash_tags` does the work, on the replica's core.

use bytes::Bytes;
use krita_node_machine::Machine;
use krita_node_machine::tags::TagCheck;
use krita_node_metadata::{Setting, Settings};
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::hash_tag_report::State;
use krita_raft::Index;
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::key_sample::ByteSampler;

/// The results of a leader's scans.
#[derive(Default)]
pub struct TagFindings {
    pub search: Option<TagSearch>,
    pub census: Option<ByteCensus>,
}

/// The result of a search for keys with a hash tag.
pub struct TagSearch {
    /// The attempt to turn on hash tags for which the shard was searched.
    pub attempt: u64,
    /// Some of the tagged keys; empty if the shard has none.
    pub examples: Vec<Bytes>,
    /// The version of the history's last change to a tagged key; 0 = none.
    pub history_version: u64,
    /// From this time on, no client can retry a write that preceded the attempt.
    pub quiet_at: Instant,
}

/// How the bytes of a shard that is too large are distributed.
pub struct ByteCensus {
    pub sample: ByteSampler,
    /// The shard's range, as [`krita_node_machine::ownership::Ownership::range`] returned it.
    pub range: Option<HashRange>,
    /// The applied index when the census began.
    pub applied: Index,
    /// When the census may be repeated.
    pub due_at: Instant,
}

impl Replica {
    /// `None` unless the replica leads.
    pub fn tag_findings(&self) -> Option<&TagFindings> {
        self.role.as_ref().map(|role| &role.tags)
    }

    /// This term's finished search for an attempt.
    pub fn tag_search(&self, attempt: u64) -> Option<&TagSearch> {
        self.tag_findings()?.search.as_ref().filter(|search| search.attempt == attempt)
    }

    /// This term's census of the shard's current range.
    pub fn byte_census(&self) -> Option<&ByteCensus> {
        let range = self.state.machine.data()?.ownership().range();
        self.tag_findings()?.census.as_ref().filter(|census| census.range == range)
    }

    /// How far the shard has come in turning on hash tags.
    pub fn tag_report(&self, now: Instant) -> v1::HashTagReport {
        let machine = self.state.machine.data();
        let (state, attempt, examples) = match machine.and_then(Machine::tag_check) {
            None if machine.is_some_and(Machine::has_hash_tags) => (State::On, 0, Vec::new()),
            None => (State::Off, 0, Vec::new()),
            Some(TagCheck::Fenced { attempt }) => (State::Fenced, *attempt, Vec::new()),
            Some(TagCheck::Observing { attempt, seen }) => {
                let search = self.tag_search(*attempt);
                let stored = search.into_iter().flat_map(|search| &search.examples);
                let examples: Vec<Bytes> = stored.chain(seen).cloned().collect();
                let state = match search.filter(|_| examples.is_empty()) {
                    None => State::Searching,
                    Some(search) if now < search.quiet_at => State::Waiting,
                    Some(_) => State::Clean,
                };
                (state, *attempt, examples)
            }
        };
        v1::HashTagReport { state: state as i32, attempt, examples }
    }

    /// The hash tags that alone exceed `shard_bytes_max` or `shard_load_max`. Empty unless the replica leads.
    pub fn oversized_tags(&self, settings: &Settings) -> Vec<v1::OversizedTag> {
        if !self.led_machine().is_some_and(Machine::has_hash_tags) {
            return Vec::new();
        }
        let (shard, bytes_max) = (self.shard().0, settings.get(Setting::ShardBytesMax));
        let large = self.byte_census().map(|census| census.sample.large_tags(bytes_max)).unwrap_or_default();
        let large = large.into_iter().map(|(key_prefix, bytes)| v1::OversizedTag {
            shard,
            key_prefix,
            bytes,
            requests_per_second: 0,
        });
        let hot = self.state.source.load.hot_tags(settings.get(Setting::ShardLoadMax));
        let hot = hot.into_iter().map(|(key_prefix, requests_per_second)| v1::OversizedTag {
            shard,
            key_prefix,
            bytes: 0,
            requests_per_second,
        });
        large.chain(hot).collect()
    }
}
