//! Drives an attempt to turn on hash tags, on the leader of shard 0. See `krita_node_machine::tags`.
//!
//! The data shards follow the attempt's phase by themselves. The driver only collects their reports, and advances or
//! ends the attempt, so any new leader resumes it. The reason for a refusal names keys, and is therefore not stored in
//! the metadata, which monitoring tokens can read.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use krita_node_failure::Failure;
use krita_node_metadata::{MetaState, ShardNumber, TagPhase};
use krita_node_request::Lifecycle;
use krita_node_request::rejection::shown;
use krita_node_shard::handles::{Handles, LogClock};
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_proto::v1::hash_tag_report::State;
use krita_runtime::{Backoff, Instant, Runtime, TaskClass};

use crate::host::{MetaGroup, ShardRequests};

const SHARDS_AT_ONCE: usize = 256;
const INSPECT_TIMEOUT_MS: u32 = 1_000;

/// The pause between two rounds doubles while the attempt is in one phase.
const ROUND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// An attempt ends if its shards are not all fenced within this time, because a fence rejects writes.
const FENCING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an operator's request waits for the attempt, and how often it checks it.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// How long the reason for a refusal is kept for the operator's next request.
const REFUSAL_KEPT: Duration = Duration::from_secs(600);

/// The most keys that a refusal lists.
const EXAMPLES_MAX: usize = 10;

pub struct TagDriver {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    clock: Rc<LogClock>,
    is_running: Cell<bool>,
    /// What the attempt was waiting for in its last round.
    waits_for: RefCell<Option<String>>,
    /// Why and when the last attempt failed, until a request has returned it.
    refusal: RefCell<Option<(Failure, Instant)>>,
}

/// The report of each shard that owns a range; `None` if the shard is unavailable.
type Reports = Vec<(ShardNumber, Option<v1::HashTagReport>)>;

/// What the driver does after a round.
#[derive(Debug)]
enum Verdict {
    Advance(TagPhase),
    Wait(String),
    Refuse(Failure),
}

impl TagDriver {
    pub(crate) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            clock: handles.clock.clone(),
            is_running: Cell::new(false),
            waits_for: RefCell::default(),
            refusal: RefCell::default(),
        }
    }

    /// Starts the driver's task if an attempt is in progress, and this core leads shard 0.
    pub fn tick(self: &Rc<Self>, host: &(impl MetaGroup + ShardRequests + Clone + 'static)) {
        let attempt = host.leader_state().map_or(0, |(_, state)| state.tag_switch.attempt);
        if attempt != 0 && !self.is_running.replace(true) {
            self.runtime.spawn(
                TaskClass::Foreground,
                "drive-hash-tags",
                self.clone().run(host.clone(), attempt),
            );
        }
    }

    /// Serves a request to turn on hash tags: calls `start` unless an attempt is in progress, and waits briefly for the
    /// result. If there is none yet, the reply says what the attempt is waiting for.
    pub(super) async fn enable(
        &self,
        group: &impl MetaGroup,
        start: impl AsyncFn() -> Result<v1::ClusterChangeReply, Failure>,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let (until, mut has_begun) = (self.runtime.now() + REQUEST_WAIT, false);
        loop {
            let state = group.require_leader()?;
            match state.tag_phase() {
                TagPhase::On => {
                    return Ok(v1::ClusterChangeReply { changed: has_begun, ..Default::default() });
                }
                // The task is about to store the reason.
                TagPhase::Off if self.is_running.get() => {}
                TagPhase::Off => match self.refusal.take() {
                    Some((failure, at)) if self.runtime.now() < at + REFUSAL_KEPT => return Err(failure),
                    _ if has_begun => return Err(Failure::invalid("turning on hash_tags was cancelled")),
                    _ => has_begun = start().await.map(|_| true)?,
                },
                TagPhase::Checking | TagPhase::Fencing => has_begun = true,
            }
            if self.runtime.now() >= until {
                let pending =
                    self.waits_for.borrow().clone().unwrap_or_else(|| "starting the check".to_owned());
                return Ok(v1::ClusterChangeReply { pending, ..Default::default() });
            }
            self.runtime.sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Runs until the attempt has ended, or this node no longer leads.
    async fn run(self: Rc<Self>, host: impl MetaGroup + ShardRequests, attempt: u64) {
        let (mut fencing_since, mut rounds) = (None, 0);
        while !self.lifecycle.is_ending()
            && !self.lifecycle.is_stopping()
            && let Some((_, state)) =
                host.leader_state().filter(|(_, state)| state.tag_switch.attempt == attempt)
        {
            let reports = inspect_all(&host, &state).await;
            let now = self.runtime.now();
            let is_late = state.tag_phase() == TagPhase::Fencing
                && *fencing_since.get_or_insert(now) + FENCING_TIMEOUT <= now;
            let command = |phase| state.tag_command(phase, self.clock.now_ms());
            match decide(&state, &reports, is_late) {
                Verdict::Advance(phase) => {
                    host.try_command(&command(phase)).await;
                    rounds = 0;
                }
                Verdict::Wait(reason) => *self.waits_for.borrow_mut() = Some(reason),
                Verdict::Refuse(failure) => {
                    if host.try_command(&command(TagPhase::Off)).await {
                        // The failure may name keys, so only the operator's request receives it.
                        tracing::warn!(code = %failure.code, "cannot turn on hash_tags");
                        *self.refusal.borrow_mut() = Some((failure, now));
                        break;
                    }
                }
            }
            rounds += 1;
            self.runtime.sleep(ROUND_BACKOFF.delay(rounds)).await;
        }
        *self.waits_for.borrow_mut() = None;
        self.is_running.set(false);
    }
}

async fn inspect_all(host: &impl ShardRequests, state: &MetaState) -> Reports {
    let inspections = state.map().ring().shards().map(|(shard, _)| async move {
        let request = v1::Transfer { shard: shard.0, timeout_ms: INSPECT_TIMEOUT_MS, action: None };
        (shard, host.send_request(&request).await.ok().and_then(|reply| reply.hash_tags))
    });
    stream::iter(inspections).buffered(SHARDS_AT_ONCE).collect().await
}

/// Decides how the attempt in `state` continues. `is_late` says that it has been fencing for too long.
fn decide(state: &MetaState, reports: &Reports, is_late: bool) -> Verdict {
    // A shard can be on already if a forced recovery of shard 0 has lost the end of an earlier attempt.
    let is_current = |report: &&v1::HashTagReport| {
        report.attempt == state.tag_switch.attempt || report.state() == State::On
    };
    let current = || reports.iter().filter_map(|(_, report)| report.as_ref()).filter(is_current);
    let examples: BTreeSet<&[u8]> =
        current().flat_map(|report| &report.examples).map(|key| &key[..]).collect_tree();
    if !examples.is_empty() {
        return Verdict::Refuse(tagged_keys_exist(examples));
    }
    let count = |states: &[State]| current().filter(|report| states.contains(&report.state())).count();
    let (total, unavailable) = (reports.len(), reports.iter().find(|(_, report)| report.is_none()));
    if state.tag_phase() == TagPhase::Fencing {
        return match count(&[State::Fenced, State::On]) {
            fenced if fenced == total => Verdict::Advance(TagPhase::On),
            _ if is_late => Verdict::Refuse(Failure::unavailable(
                "cannot turn on hash_tags: a shard was unavailable or changed its leader; nothing has changed: retry",
            )),
            fenced => Verdict::Wait(format!("{fenced} of {total} shards have switched")),
        };
    }
    let searched = count(&[State::Waiting, State::Clean, State::On]);
    Verdict::Wait(match unavailable {
        Some((shard, _)) => format!("waiting for shard {shard}, which is unavailable"),
        None if state.transfers().next().is_some() => "waiting for splits and merges to end".to_owned(),
        None if searched < total => {
            let hint = match state.archive.state() {
                Some(_) => "; a shard that had such keys also waits for continuous backup to catch up",
                None => "",
            };
            format!("{searched} of {total} shards have been searched for keys with a tag{hint}")
        }
        None if count(&[State::Waiting]) > 0 => {
            "waiting up to a minute, until no client can retry an earlier write".to_owned()
        }
        None => return Verdict::Advance(TagPhase::Fencing),
    })
}

fn tagged_keys_exist(examples: BTreeSet<&[u8]>) -> Failure {
    let examples: Vec<String> = examples.into_iter().take(EXAMPLES_MAX).map(shown).collect();
    Failure::invalid(format!(
        "cannot turn on hash_tags: keys that contain a {{tag}} are stored or in use, for example {}. Stop using such \
         keys, export and delete them, turn on hash_tags, and then import them",
        examples.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::{apply, formed, resharding_state};

    use super::*;

    fn state_in(phases: &[TagPhase]) -> MetaState {
        let mut state = resharding_state(formed(3, 2, 3));
        for phase in phases {
            let command = state.tag_command(*phase, 0);
            apply(&mut state, &command).expect("the phases are in order");
        }
        state
    }

    fn reports(attempt: u64, states: [Option<State>; 2]) -> Reports {
        let report = |state: State| v1::HashTagReport { state: state as i32, attempt, examples: Vec::new() };
        (1..).map(ShardNumber).zip(states.map(|state| state.map(report))).collect()
    }

    #[test]
    fn phase_advances_only_if_every_shard_is_ready_in_this_attempt() {
        let (checking, fencing) =
            (state_in(&[TagPhase::Checking]), state_in(&[TagPhase::Checking, TagPhase::Fencing]));
        for (state, ready, next) in
            [(checking, State::Clean, TagPhase::Fencing), (fencing, State::Fenced, TagPhase::On)]
        {
            let verdict = |attempt, other| decide(&state, &reports(attempt, [Some(ready), other]), false);
            let attempt = state.tag_switch.attempt;
            assert!(matches!(verdict(attempt, Some(ready)), Verdict::Advance(phase) if phase == next));
            assert!(matches!(verdict(attempt - 1, Some(ready)), Verdict::Wait(_)));
            for other in [None, Some(State::Off), Some(State::Searching), Some(State::Waiting)] {
                assert!(matches!(verdict(attempt, other), Verdict::Wait(_)), "{other:?}");
            }
        }
    }

    #[test]
    fn fencing_does_not_wait_indefinitely() {
        let state = state_in(&[TagPhase::Checking, TagPhase::Fencing]);
        let reports = reports(state.tag_switch.attempt, [Some(State::Fenced), None]);
        assert!(matches!(decide(&state, &reports, true), Verdict::Refuse(_)));
    }

    #[test]
    fn refusal_names_the_keys_even_while_another_shard_is_unavailable() {
        let state = state_in(&[TagPhase::Checking]);
        let mut reports = reports(state.tag_switch.attempt, [Some(State::Searching), None]);
        reports[0].1.as_mut().expect("it has responded").examples = vec!["cart/{ann}".into()];
        let Verdict::Refuse(failure) = decide(&state, &reports, false) else { panic!("a key has a tag") };
        assert!(failure.message.contains("\"cart/{ann}\""), "{}", failure.message);
    }
}
