//! Sends `Transfer` requests to the leader of a shard on any node, and decodes its report.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_machine::command::{Operation, WriteCommand};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_proto::v1::transfer::Action;
use prost::Message;

use crate::host::ShardRequests;
use crate::transfer::sender::Phase;
use crate::transfer::upkeep::must_purge;

/// The base timeout of a request. It grows with the request's size, so that a large value can cross a slow link.
const TIMEOUT_MS: u32 = 2_000;
const BYTES_PER_MS: usize = 256;
/// The base timeout of a seed's chunk. It is long, because a failure restarts the seed.
const SEED_TIMEOUT_MS: u32 = 10_000;

/// How long a long poll waits: half of its timeout.
pub(super) fn poll_duration(timeout: Duration) -> Duration {
    timeout / 2
}

/// One shard of one transfer.
pub(super) struct Remote<'a, H> {
    pub(super) host: &'a H,
    pub(super) shard: ShardNumber,
    pub(super) id: TransferId,
}

/// A shard's state, as its leader has confirmed it. `TransferReply` describes the fields.
#[derive(Clone, Default, Debug)]
pub(super) struct Report {
    pub(super) ownership: Ownership,
    pub(super) ready_indexes: Vec<u64>,
    pub(super) stored_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) is_in_use: bool,
    /// Whether the shard has turned on hash tags permanently.
    pub(super) has_hash_tags: bool,
    pub(super) progress: Option<v1::TransferProgress>,
}

impl<H: ShardRequests> Remote<'_, H> {
    pub(super) async fn inspect(&self) -> Result<Report, Failure> {
        self.send(None, TIMEOUT_MS).await
    }

    /// Returns once the shard has taken over, or after a second.
    pub(super) async fn await_take_over(&self) -> Result<Report, Failure> {
        self.send(Some(Action::AwaitTakeOver(self.id.0)), TIMEOUT_MS).await
    }

    /// Succeeds if the shard has no range locks and no freezes. It then grants none for a short time.
    pub(super) async fn drain(&self) -> Result<Report, Failure> {
        self.send(Some(Action::Drain(self.id.0)), TIMEOUT_MS).await
    }

    /// Succeeds if the step has taken effect. Repeating it is safe.
    pub(super) async fn commit(
        &self,
        slice_count: u32,
        action: TransferAction,
        puts: Vec<Operation>,
    ) -> Result<Report, Failure> {
        let step = TransferStep { id: self.id, shard: self.shard, slice_count, action };
        // The shard's leader sets the log time.
        let command = WriteCommand::of_transfer(0, step, puts)
            .map_err(|error| Failure::invalid(error.to_string()))?
            .encode();
        let timeout_ms = TIMEOUT_MS + (command.len() / BYTES_PER_MS) as u32;
        self.send(Some(Action::Command(command)), timeout_ms).await
    }

    /// Succeeds if the chunk is written, or if the shard no longer needs it.
    pub(super) async fn seed(&self, chunk: v1::SeedChunk) -> Result<Report, Failure> {
        let timeout_ms = SEED_TIMEOUT_MS + (chunk.encoded_len() / BYTES_PER_MS) as u32;
        self.send(Some(Action::Seed(chunk)), timeout_ms).await
    }

    async fn send(&self, action: Option<Action>, timeout_ms: u32) -> Result<Report, Failure> {
        Report::from_wire(
            self.host.send_request(&v1::Transfer { shard: self.shard.0, timeout_ms, action }).await?,
        )
    }
}

impl Report {
    /// The shard's stage in transfer `id`. If the shard has started a later transfer, this one counts as ended by a
    /// reset.
    pub(super) fn stage(&self, id: TransferId) -> &Stage {
        match self.ownership.last_transfer().cmp(&id) {
            std::cmp::Ordering::Less => &Stage::None,
            std::cmp::Ordering::Equal => self.ownership.stage(),
            std::cmp::Ordering::Greater => &Stage::Reset,
        }
    }

    /// Whether a transfer's target owns the range. Unlike [`Ownership::owns`], this is false for a plain shard.
    pub(super) fn has_taken_over(&self, range: HashRange) -> bool {
        self.ownership.range().is_some_and(|owned| owned.covers(range))
    }

    pub(super) fn is_purging(&self) -> bool {
        must_purge(&self.ownership)
            || self.progress.as_ref().is_some_and(|it| it.phase == Phase::Purging.name())
    }

    fn from_wire(reply: v1::TransferReply) -> Result<Self, Failure> {
        let ownership = Ownership::decode(Some(&reply.ownership).filter(|encoded| !encoded.is_empty()))
            .map_err(|error| Failure::unavailable(format!("cannot decode a shard's report: {error}")))?;
        Ok(Self {
            ownership,
            ready_indexes: reply.ready_indexes,
            stored_bytes: reply.stored_bytes,
            free_bytes: reply.free_bytes,
            is_in_use: reply.in_use,
            has_hash_tags: reply.hash_tags.is_some_and(|it| it.state() == v1::hash_tag_report::State::On),
            progress: reply.progress,
        })
    }
}

/// Estimates how many of a shard's bytes belong to a part of its range, assuming that keys are spread evenly.
pub(super) fn share_of(bytes: u64, part: HashRange, whole: HashRange) -> u64 {
    // The product is below 2^128, and the quotient is at most `bytes`.
    (u128::from(bytes) * part.width().min(whole.width()) / whole.width()) as u64
}
