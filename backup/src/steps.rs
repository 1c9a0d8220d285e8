//! Sends the `BackupStep` requests: reads the records of shard 0, and walks the ring for a step of every shard.

use bytes::Bytes;
use krita_proto::restore::RECORD_KEY_BYTES;
use krita_proto::ring::HashRange;
use krita_proto::v1::{self, backup_step::Step};
use kritaclient::blocking::Client;
use kritaclient::{Error, ErrorCode};

use crate::storage::in_parallel;
use crate::{BackupError, SHARDS_AT_ONCE};

/// Like [`Client::cluster_status`], but waits for a slow cluster. That call gives each node only a second.
pub(crate) fn cluster_status(client: &Client) -> Result<v1::ClusterStatusReply, Error> {
    const RETRIES: usize = 20;
    let is_late = |error: &Error| error.code() == ErrorCode::DeadlineExceeded;
    // This waits for a node within the client's timeout, so only a cluster that has responded gets the retries.
    client.cluster_id()?;
    let mut attempts = std::iter::repeat_with(|| client.cluster_status()).take(RETRIES);
    attempts.find(|status| !status.as_ref().is_err_and(is_late)).unwrap_or_else(|| client.cluster_status())
}

/// The records of restores and of the standby.
pub(crate) fn read_state(client: &Client) -> Result<v1::MetaSnapshot, Error> {
    let missing = || Error::new(ErrorCode::Internal, "the response lacks the records of shard 0");
    client.backup_step(Step::ReadState(true), 0)?.state.ok_or_else(missing)
}

/// A part of the ring, which is walked by one thread.
pub(crate) struct Lane {
    pub(crate) number: u32,
    pub(crate) range: HashRange,
}

/// Runs `walk` for lanes that cover the ring, in parallel. Returns the results in the order of the ring.
pub(crate) fn in_lanes<T: Send>(
    walk: impl Fn(Lane) -> Result<T, BackupError> + Sync,
) -> Result<Vec<T>, BackupError> {
    let count = SHARDS_AT_ONCE as u32;
    in_parallel(
        (1..=count).map(|number| Lane { number, range: HashRange::of_slice(number, count) }).collect(),
        walk,
    )
}

impl Lane {
    /// Calls `step` with a record key until it has covered the lane. It returns the `next` of its reply.
    pub(crate) fn walk(
        &self,
        mut step: impl FnMut(Bytes) -> Result<Bytes, BackupError>,
    ) -> Result<(), BackupError> {
        let mut first = self.range.first().to_be_bytes().to_vec();
        first.resize(RECORD_KEY_BYTES, 0);
        let mut start = Bytes::from(first);
        while self.contains(&start) {
            start = step(start)?;
        }
        Ok(())
    }

    pub(crate) fn contains(&self, record_key: &[u8]) -> bool {
        position_of(record_key).is_some_and(|position| self.range.contains(position))
    }
}

pub(crate) fn position_of(record_key: &[u8]) -> Option<u64> {
    record_key.first_chunk().copied().map(u64::from_be_bytes)
}
