//! Settles writes whose outcome their clients did not learn: an entry under the write's own request id says how it
//! ended, and if it has not been applied by then, it never will be.
//!
//! A session that the shard does not know, and that can no longer begin, says nothing by itself: the write may have
//! been applied, and its session forgotten. It was not if log time has passed the session's last use by [`IDLE_MS`] at
//! most. So nothing is said of a write that was sent before this replica led the shard, or before log time made a step:
//! when a clock was set right, it may have run for an hour within a moment. Otherwise every entry since the write was
//! sent has this leader's time, which has gained [`STEP_MS`] at most on what has passed.
//!
//! Log time alone says it of the first write of a session, whoever led meanwhile: the session could begin up to
//! [`REGISTER_WINDOW_MAX_MS`] before the end of its registration, and was then remembered for [`IDLE_MS`].

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::{Instant, Runtime};

use crate::base::clock::STEP_MS;
use crate::base::failure::Failure;
use crate::core::Core;
use crate::machine::Outcome;
use crate::machine::command::TRANSACTIONS_SINCE;
use crate::machine::command::step::Step;
use crate::machine::sessions::{IDLE_MS, REGISTER_WINDOW_MAX_MS};
use crate::replica::refusals::SETTLED;
use crate::replica::request::{ClientRequest, Settle, request_id};
use crate::replica::responder::Responder;

/// A write that was applied is remembered for longer than this after it was sent, whatever other sessions want room, if
/// log time has made no step since.
const SURELY_REMEMBERED: Duration = Duration::from_secs(45);

const _: () = assert!(1_000 * SURELY_REMEMBERED.as_secs() + STEP_MS < IDLE_MS, "the module has the reason");

impl<R: Runtime> Core<R> {
    /// Says whether a write was applied. If not, it never will be.
    pub(crate) async fn settle_write(
        self: Rc<Self>,
        shard: u32,
        settle: Settle,
        deadline: Instant,
        responder: Responder,
    ) {
        if self.stamp().feature < TRANSACTIONS_SINCE {
            let message = "cannot settle writes until every node supports it: the cluster is being upgraded";
            return responder.fail(&Failure::not_ready(message));
        }
        let began = self.runtime.now();
        // Nobody waits for the answer after the deadline, so the request was not under way for longer than until then.
        let sent_before = settle.age.map(|age| age + deadline.since(began));
        // However it was asked for.
        let request = ClientRequest { id: request_id(&settle.request_id), digest: 0 };
        let step = Step::Refuse { operation: SETTLED, current_version: 0 };
        let outcome = match self.propose_step(shard, request, Vec::new(), step, deadline).await {
            Ok(outcome) => outcome,
            // Settling twice does no harm.
            Err(failure) => return responder.fail(&Failure::unavailable(failure.message)),
        };
        let Some((served_by, may_be_forgotten, failure)) = self.replicas.inspect(shard, |replica| {
            let (until_ms, log_time_ms) =
                (settle.request_id.register_until_ms, replica.machine.log_time_ms());
            // A copy that is on its way may still begin a session that nobody knows yet.
            let may_begin = until_ms >= log_time_ms;
            let knows_session = replica.machine.knows_session(request.id.session);
            let would_be_known =
                until_ms != 0 && log_time_ms.saturating_sub(until_ms) <= IDLE_MS - REGISTER_WINDOW_MAX_MS;
            let is_remembered = would_be_known
                || sent_before.is_some_and(|time| {
                    time < SURELY_REMEMBERED && replica.has_even_time_since(began - time)
                });
            (replica.served_by, may_begin || knows_session || !is_remembered, replica.refusal_of(&outcome))
        }) else {
            return responder.fail(&Failure::unavailable("the shard is no longer on this core"));
        };
        let answer = |applied, version| v1::SettleReply { applied, version, served_by: Some(served_by) };
        match &outcome {
            Outcome::Applied(results) => {
                let version = results.iter().map(|result| result.version).max().unwrap_or(0);
                responder.message(&answer(true, version));
            }
            Outcome::ConditionFailed { .. } => responder.message(&answer(false, 0)),
            // It came too late to begin its session, as it would now; and had it been applied, that would be known.
            Outcome::SessionUnknown if !may_be_forgotten => responder.message(&answer(false, 0)),
            _ => responder.fail(&failure),
        }
    }
}
