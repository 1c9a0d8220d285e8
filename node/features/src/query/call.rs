//! The terms on which the coordinator reads a page: the client's call, the rules for this read, and its deadlines.
//! Plain data.

use std::cell::RefCell;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::tracer::StageRecorder;
use krita_proto::marks::Marks;
use krita_runtime::Instant;

/// Once a page has made progress, it starts no further round after this time or after a third of its timeout.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);

/// What all reads for one request of a client share.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub deadline: Instant,
    pub stages: &'a StageRecorder,
    /// Called when the page must wait for a shard.
    pub on_wait: &'a dyn Fn(),
}

/// When a read of a page stops without a result. By default, only a failure stops it.
#[derive(Clone, Copy, Default)]
pub(super) struct Rules<'a> {
    /// The core's marks, if the shards must prove that the page shows one point in time.
    pub(super) marks: Option<&'a RefCell<Marks>>,
    /// The page is useless unless it is the last that the caller needs.
    pub(super) only_last: bool,
    /// Another snapshot can replace the request's, so the read does not wait for a view whose node is unreachable.
    pub(super) may_restart: bool,
}

/// Why a read has no page.
#[derive(Debug)]
pub(super) enum NoPage {
    Failed(Failure),
    /// The proofs do not show one point in time.
    Changed,
    /// The page is not the last, or probably will not be.
    Long,
}

/// The deadlines of one read of a page.
#[derive(Clone, Copy)]
pub(super) struct Times {
    /// The time after which a page that has made progress starts no further round; see [`PAGE_TIME_MAX`].
    pub(super) close_at: Instant,
    /// A shard that fails after this time is read without a quorum.
    pub(super) fall_back_at: Option<Instant>,
    /// The deadline of confirmed reads, which leaves time to fall back.
    pub(super) confirm_by: Instant,
    /// The deadline by which the shards must respond.
    pub(super) deadline: Instant,
    /// How long after `deadline` the shards' responses may arrive. The client's timeout ends one more `grace` later.
    pub(super) grace: Duration,
}

impl From<Failure> for NoPage {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl NoPage {
    /// The failure of a read whose rules have allowed no other end.
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::Failed(failure) => failure,
            Self::Changed | Self::Long => unreachable!("the rules of the read do not allow {self:?}"),
        }
    }
}

impl Times {
    /// `search` is how long the read searches for a leader, if it may then fall back.
    pub(super) fn new(now: Instant, timeout: Duration, search: Option<Duration>) -> Self {
        let grace = timeout / 20;
        let deadline = now + (timeout - 2 * grace);
        Self {
            close_at: now + PAGE_TIME_MAX.min(timeout / 3),
            fall_back_at: search.map(|search| now + search.min(timeout / 2)),
            confirm_by: if search.is_some() { now + timeout * 2 / 3 } else { deadline },
            deadline,
            grace,
        }
    }
}
