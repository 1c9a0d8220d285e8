//! Keeps an attempt that its client has abandoned from taking effect later.
//!
//! A network or a proxy can deliver a request long after its client has succeeded with a retry. Request IDs, change IDs
//! and cursors make such a copy harmless. For requests that have none of these, or whose record expires, the client
//! states the log time at which it will stop waiting, and a node rejects the request after that.
//!
//! The client learns log time from responses, so its estimate is never ahead, and its own clock may be wrong.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::message::Message;

use crate::backend::Backend;

/// A later deadline counts as this far ahead. No request takes so long.
const LEFT_MS_MAX: u64 = 24 * 3_600_000;

/// Like [`time_left`], for a message that may have a deadline as a field.
#[inline]
pub(super) fn admit_message<B: Backend + ?Sized>(
    backend: &B,
    message: &Message,
) -> Result<Option<Duration>, Failure> {
    let deadline_ms = match message {
        Message::ReceiveJobs(receive) => receive.attempt_deadline_ms,
        Message::ShardOrder(order) => order.attempt_deadline_ms,
        Message::BackupStep(step) => step.attempt_deadline_ms,
        _ => return Ok(None),
    };
    time_left(backend, deadline_ms)
}

/// Rejects an attempt that is past its deadline; 0 = none. Otherwise returns the time that is left.
pub(super) fn time_left<B: Backend + ?Sized>(
    backend: &B,
    deadline_ms: u64,
) -> Result<Option<Duration>, Failure> {
    if deadline_ms == 0 {
        return Ok(None);
    }
    let now_ms = backend.now_ms();
    if now_ms >= deadline_ms {
        let failure =
            Failure::unavailable("the request arrived after its deadline, and was not applied: retry");
        return Err(Failure { log_time_ms: now_ms, ..failure });
    }
    Ok(Some(Duration::from_millis((deadline_ms - now_ms).min(LEFT_MS_MAX))))
}
