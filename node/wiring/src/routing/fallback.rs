//! Reads that fall back to a stale read when no leader confirms them, on the core that received them. That happens
//! for the consistency level `available`, and for linearizable reads if the setting `read_fallback` is on.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::metrics::table::Id;
use krita_node_request::responder::Responder;
use krita_node_request::validated::ShardRequest;
use krita_node_service::backend::decode_failure;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::TaskClass;

use crate::event_loop::Core;

/// The pause between attempts to reach a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The minimum interval between log lines about reads that fell back.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// For `OUTAGE_DURATION` after a read fell back, the search for a leader is limited to `OUTAGE_SEARCH_MAX`.
const OUTAGE_DURATION: Duration = Duration::from_secs(5);
const OUTAGE_SEARCH_MAX: Duration = Duration::from_millis(500);

impl Core {
    /// Whether a read of this consistency level may fall back to any replica when no leader confirms it.
    #[inline]
    pub(super) fn may_fall_back(&self, consistency: v1::Consistency) -> bool {
        match consistency {
            v1::Consistency::Linearizable | v1::Consistency::PerKey => {
                self.replication.metadata.reads_fall_back()
            }
            v1::Consistency::Available => true,
            v1::Consistency::Any => false,
        }
    }

    /// Tries a linearizable read for three quarters of the timeout, and then a stale read.
    pub(crate) fn read_or_fall_back(self: &Rc<Self>, request: ShardRequest, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "read-or-fall-back", async move {
            match core.confirmed_or_any(request).await {
                Ok((kind, body)) => responder.body(kind, body),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn confirmed_or_any(
        self: &Rc<Self>,
        mut request: ShardRequest,
    ) -> Result<(FrameKind, Bytes), Failure> {
        let began = self.runtime.now();
        let (deadline, until) = (began + request.timeout, began + request.timeout * 3 / 4);
        // A slow leader may use the whole time until `until`. Only the search for a leader may end earlier.
        let search_until = until.min(began + self.leader_search_max());
        request.set_consistency(v1::Consistency::Linearizable);
        let failure = loop {
            let left = until.since(self.runtime.now());
            let failure = match self.router.answer_to(ShardRequest { timeout: left, ..request.clone() }).await
            {
                Ok((FrameKind::Error, body)) => decode_failure(&body),
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            if !failure.is_transient() && failure.code != ErrorCode::DeadlineExceeded {
                return Err(failure);
            }
            if self.runtime.now() + RETRY_INTERVAL >= search_until {
                break failure;
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
            request.reroute(self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?.ring())?;
        };
        self.record_fallback(request.shard, &failure);
        let left = deadline.since(self.runtime.now()).max(RETRY_INTERVAL);
        request.set_consistency(v1::Consistency::Any);
        self.router.answer_to(ShardRequest { timeout: left, ..request }).await
    }

    /// The time limit for finding a leader. It is short during an outage, or a scan of many shards would never end.
    pub(super) fn leader_search_max(&self) -> Duration {
        let now = self.runtime.now();
        let has_just_failed = self.fell_back_at.get().is_some_and(|last| now.since(last) < OUTAGE_DURATION);
        if has_just_failed { OUTAGE_SEARCH_MAX } else { Duration::MAX }
    }

    pub(super) fn record_fallback(&self, shard: ShardNumber, failure: &Failure) {
        self.metrics.add(Id::ReadsFallenBack, 1);
        let now = self.runtime.now();
        if self.fell_back_at.get().is_none_or(|last| now.since(last) >= LOG_INTERVAL) {
            self.fell_back_at.set(Some(now));
            tracing::warn!(
                shard = shard.0,
                reason = failure.logged(),
                "serving a possibly stale read without a quorum"
            );
        }
    }
}
