//! Records how a transaction, a read for update or a query spends its time, so that a slow one can say why.
//!
//! The explanation travels at the end of the response, as `Header.explanation`. It therefore reaches the core that
//! lists the request as slow, wherever the request was executed. A fast request sends nothing.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};
use prost::Message as _;

use crate::metrics::{SLOW, stage_us, truncated};

/// The client's latency also includes forwarding, so a request explains itself well before it counts as slow.
const EXPLAINED_AFTER: Duration = SLOW.checked_div(2).expect("the divisor is not 0");

/// More than the distinct stages of any request.
const STAGES_MAX: usize = 8;

pub struct Timeline {
    runtime: Runtime,
    began: Instant,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// The time of each stage before `since`. The names of the unused ones are empty.
    stages: [(&'static str, Duration); STAGES_MAX],
    /// The position of the current stage, and when it began.
    current: usize,
    since: Instant,
    coordinator: Option<ShardNumber>,
    participants: Vec<ShardNumber>,
    waited_for: Option<Bytes>,
}

impl Timeline {
    /// Starts in the stage `queue`, at the request's arrival.
    pub(crate) fn new(runtime: &Runtime, began: Instant) -> Self {
        let mut state = State { since: began, ..State::default() };
        state.stages[0].0 = "queue";
        Self { runtime: runtime.clone(), began, state: RefCell::new(state) }
    }

    /// Ends the current stage, and begins or resumes this one.
    pub(crate) fn enter(&self, stage: &'static str) {
        let (now, state) = (self.runtime.now(), &mut *self.state.borrow_mut());
        state.stages[state.current].1 += now.since(state.since);
        let position = state.stages.iter().position(|(name, _)| *name == stage || name.is_empty());
        (state.current, state.since) = (position.unwrap_or(STAGES_MAX - 1), now);
        state.stages[state.current].0 = stage;
    }

    /// Records the shards of the latest attempt.
    pub fn set_shards(&self, coordinator: ShardNumber, participants: impl Iterator<Item = ShardNumber>) {
        let state = &mut *self.state.borrow_mut();
        (state.coordinator, state.participants) = (Some(coordinator), participants.collect());
    }

    /// The number of shards of the latest attempt.
    pub fn shard_count(&self) -> usize {
        1 + self.state.borrow().participants.len()
    }

    /// Records that the request has waited for the lock of this key.
    pub fn set_waited_for(&self, key: &[u8]) {
        self.state.borrow_mut().waited_for = Some(truncated(key));
    }

    /// Appends the explanation to the response, if the request was slow.
    #[inline]
    pub(crate) fn append_to(&self, response: Bytes) -> Bytes {
        match self.runtime.now().since(self.began) < EXPLAINED_AFTER {
            true => response,
            false => {
                let header = v1::Header { explanation: Some(self.explain()), ..Default::default() };
                [&response[..], &header.encode_to_vec()].concat().into()
            }
        }
    }

    #[cold]
    fn explain(&self) -> v1::Explanation {
        let State { stages, current, since, coordinator, participants, waited_for } =
            &mut *self.state.borrow_mut();
        stages[*current].1 += self.runtime.now().since(*since);
        let used = stages.iter().filter(|(name, _)| !name.is_empty());
        v1::Explanation {
            stages: used
                .map(|(name, took)| v1::StageTime { stage: (*name).to_owned(), took_us: stage_us(*took) })
                .collect(),
            shards: coordinator.iter().chain(&*participants).map(|shard| shard.0).collect(),
            waited_for: waited_for.take(),
            token: String::new(),
        }
    }
}

/// The explanation at the end of a response, which is empty if there is none.
#[cold]
pub(crate) fn explanation_in(response: &[u8]) -> v1::Explanation {
    v1::Header::decode(response).ok().and_then(|header| header.explanation).unwrap_or_default()
}
