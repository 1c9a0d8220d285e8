//! What a restore must know about the keys of queues. `docs/internals/disk_format.md` describes them.
//!
//! A restore writes a partition's keys one by one, and gives them new versions. So it pauses the partition meanwhile,
//! and stores the version of each new job, which is its place in the order of commits, in that job.

use bytes::Bytes;
use prost::Message as _;

use crate::queue_keys::split_area;
use crate::v1;

/// The item of the [`restored_key`].
pub const RESTORED_ITEM: &str = "since";

/// Returns the key that pauses the partition to which `key` belongs, if it belongs to one.
pub fn pause_key(key: &[u8]) -> Option<Bytes> {
    split_area(key).map(|(prefix, _)| [prefix, &b"paused/.kq"[..]].concat().into())
}

/// Returns the key that records when a restore last began to write into the partition to which `key` belongs.
///
/// A restored job has the version at which it was first sent, so only this key's version tells a purge that the job
/// has returned after the purge's bound.
pub fn restored_key(key: &[u8]) -> Option<Bytes> {
    split_area(key)
        .map(|(prefix, _)| [prefix, &b"paused/"[..], RESTORED_ITEM.as_bytes(), &b".kq"[..]].concat().into())
}

/// If a backup's key holds a job that its leader had not moved yet, returns the value to restore instead.
pub fn with_commit_version(key: &[u8], value: &[u8], version: u64) -> Option<Bytes> {
    split_area(key).filter(|(_, area)| *area == b"new")?;
    let job = v1::StoredJob::decode(value).ok()?;
    Some(v1::StoredJob { sent_at_ms: commit_version(&job, version), ..job }.encode_to_vec().into())
}

/// The version at which a new job was sent, given the version of its key.
pub fn commit_version(job: &v1::StoredJob, key_version: u64) -> u64 {
    if job.sent_at_ms == 0 { key_version } else { job.sent_at_ms.min(key_version) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::partition_prefix;

    fn key(tail: &str) -> Vec<u8> {
        [&partition_prefix("a/{b}", 3)[..], tail.as_bytes()].concat()
    }

    #[test]
    fn only_the_keys_of_a_partition_have_a_pause_key() {
        assert_eq!(pause_key(&key("ready/7.kq")).unwrap(), key("paused/.kq"));
        assert_eq!(pause_key(&key("ready/7")), None);
        assert_eq!(pause_key(b"mail/{00000000.0}/ready/7.kq"), None);
    }

    #[test]
    fn new_job_keeps_its_first_version_through_several_restores() {
        let once = with_commit_version(&key("new/7.kq"), b"", 5).unwrap();
        let twice = with_commit_version(&key("new/7.kq"), &once, 8).unwrap();
        assert_eq!(commit_version(&v1::StoredJob::decode(twice).unwrap(), 9), 5);
        assert_eq!(with_commit_version(&key("ready/7.kq"), b"", 5), None);
    }
}
