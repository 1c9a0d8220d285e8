//! Keeps the keys of queues out of a copy that merges or renames keys, which would duplicate, reorder or lose jobs.

use krita_proto::queue_keys::QueueKey;

/// Whether a copy leaves out a key, given its old and its new name.
///
/// # Errors
/// The key belongs to a queue, and the user has not passed `--skip-queues`.
pub fn is_skipped(names: &[&[u8]], skip_queues: bool) -> Result<bool, String> {
    match names.iter().find_map(|name| QueueKey::parse(name)) {
        Some(QueueKey { queue, .. }) if !skip_queues => Err(format!(
            "cannot copy the queue \"{queue}\" key by key: leave out all queues with --skip-queues, and restore it in \
             place with `kritactl backup restore --prefix {queue}/`"
        )),
        found => Ok(found.is_some()),
    }
}
