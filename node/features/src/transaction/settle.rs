//! Resolves a write whose outcome the client does not know. An entry with the write's request id or fingerprint returns
//! the recorded outcome or, if there is none, ensures that the write is never applied.
//!
//! An unknown session that can no longer register proves nothing by itself: the write may have been applied and its
//! session evicted. A session is kept for [`IDLE_MS`] of log time after its last use, so "not applied" is certain in
//! two cases:
//!
//! - The write is recent, and this replica has led the shard since it was sent, without a jump in log time. Every entry
//!   since then has this leader's time, which has gained at most [`STEP_MS`] on real time. The shard must also have
//!   received no hash range meanwhile: the write may have gone to the previous owner, which had another log time.
//! - The session's registration ended recently in log time. It could register up to [`REGISTER_WINDOW_MAX_MS`] before
//!   that, and would still be known, whichever replica led. Sessions move with their range, and a transfer raises the
//!   log time, so this holds across shards too.
//!
//! Only the current owner of the write's anchor can tell.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_machine::command::step::Step;
use krita_node_machine::sessions::{IDLE_MS, REGISTER_WINDOW_MAX_MS};
use krita_node_machine::{FailedOperation, Outcome};
use krita_node_request::responder::Responder;
use krita_node_request::validated::{ClientRequest, Settle, request_id};
use krita_node_time::clock::STEP_MS;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::transaction::host::{LocalShards, Shard};

/// An applied write is remembered for at least this long after it was sent, unless log time jumps.
const REMEMBERED_FOR: Duration = Duration::from_secs(45);

const _: () = assert!(1_000 * REMEMBERED_FOR.as_secs() + STEP_MS < IDLE_MS, "see the module comment");

/// Responds with whether the write was applied. If it was not, it never will be.
pub async fn settle_write(
    host: impl LocalShards,
    shard: ShardNumber,
    settle: Settle,
    deadline: Instant,
    responder: Responder,
) {
    match outcome(&host, shard, &settle, deadline).await {
        Ok(reply) => responder.message(&reply),
        Err(failure) => responder.fail(&failure),
    }
}

async fn outcome(
    host: &impl LocalShards,
    shard: ShardNumber,
    settle: &Settle,
    deadline: Instant,
) -> Result<v1::SettleReply, Failure> {
    let began = host.now();
    // Add the timeout to the age. It bounds how long this request was in transit, because the client does not wait
    // longer.
    let age = settle.age.map(|age| age + deadline.since(began));
    let sent_at = age.filter(|age| *age < REMEMBERED_FOR).map(|age| began - age);
    // Digest 0 matches any write.
    let request = ClientRequest {
        id: request_id(&settle.request_id),
        digest: 0,
        scope: Some(HashRange::at(settle.position)),
        fingerprint: settle.fingerprint,
        counter_note: None,
        clearance: None,
    };
    let operation = if settle.divides { FailedOperation::Divided } else { FailedOperation::Settled };
    let step = Step::Refuse { operation, current_version: 0 };
    // Settling is idempotent, so every failure is retryable.
    let outcome = host.execute(shard, request, Vec::new(), step, deadline).await;
    let outcome = outcome.map_err(|failure| failure.retryable(&failure.message))?;
    let (served_by, never_registered) =
        host.with_shard(shard, |shard| (shard.served_by(), never_registered(shard, settle, sent_at)))?;
    // Around the change to hash tags, the write may have gone to the owner of another position.
    let is_uncertain =
        host.with_shard(shard, |shard| shard.machine().is_anchor_uncertain(&settle.key, settle.position))?;
    if is_uncertain && !matches!(outcome, Outcome::Applied(_)) {
        return Err(Failure::not_owner());
    }
    let reply = v1::SettleReply { served_by: Some(served_by), ..Default::default() };
    match &outcome {
        Outcome::Applied(results) => {
            let version = results.iter().map(|result| result.version).max().unwrap_or(0);
            Ok(v1::SettleReply { applied: true, version, ..reply })
        }
        Outcome::ConditionFailed { operation: FailedOperation::Settled, .. } => Ok(reply),
        Outcome::ConditionFailed { operation: FailedOperation::Divided, .. } => {
            Ok(v1::SettleReply { divided: true, ..reply })
        }
        Outcome::ConditionFailed { .. }
        | Outcome::AddFailed { .. }
        | Outcome::PatchFailed { .. }
        | Outcome::UniqueViolation { .. } => Ok(v1::SettleReply { failed: true, ..reply }),
        Outcome::SessionUnknown if never_registered && !settle.divides => Ok(reply),
        _ => Err(host.refusal(shard, &outcome)),
    }
}

/// Whether the session has certainly never registered on the shard, and no longer can.
fn never_registered(shard: &dyn Shard, settle: &Settle, sent_at: Option<Instant>) -> bool {
    let (machine, id) = (shard.machine(), &settle.request_id);
    let (until_ms, log_time_ms) = (id.register_until_ms, machine.log_time_ms());
    // The range may have moved to another shard since the entry was applied, together with the session.
    let owns_anchor = machine.ownership().owns(HashRange::at(settle.position));
    if until_ms >= log_time_ms || !owns_anchor || machine.knows_session(settle.position, id.session) {
        return false;
    }
    let ended_recently = until_ms != 0 && log_time_ms - until_ms <= IDLE_MS - REGISTER_WINDOW_MAX_MS;
    let is_transfer_recent = log_time_ms - machine.sessions().transferred_ms() <= IDLE_MS;
    ended_recently
        || (!is_transfer_recent && sent_at.is_some_and(|sent_at| shard.has_steady_log_time_since(sent_at)))
}
