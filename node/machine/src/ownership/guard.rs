//! Rejects commands for hash ranges that the shard does not own, and finds the session table for each accepted command.

use krita_proto::ring::HashRange;
use krita_proto::sharding::SliceNumber;

use crate::command::step::Step;
use crate::command::unique::UniqueStep;
use crate::command::{RequestId, WriteCommand};
use crate::ownership::Ownership;
use crate::sessions::{SessionRequest, UNSLICED};
use crate::{Machine, Outcome};

impl Machine {
    /// The machine of an empty shard with an explicit hash range, as opposed to a plain shard (see [`Ownership`]).
    pub fn owning(slice_count: u32, range: Option<HashRange>) -> Self {
        Self { ownership: Ownership::new(slice_count, range), ..Self::default() }
    }

    /// What the shard owns.
    #[inline]
    pub fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// The outcome that a request had when it was applied, if the shard owns the request's
    /// [anchor](WriteCommand::anchor) and still remembers the outcome. `digest` is the digest of the current request; 0
    /// = unknown.
    pub fn remembered(&self, anchor: u64, request: RequestId, digest: u32) -> Option<Outcome> {
        self.sessions.remembered(self.slice_of_owned(anchor)?, request, digest)
    }

    /// Whether a request may have been applied although [`Self::remembered`] finds nothing.
    pub fn may_have_forgotten(&self, anchor: u64, request: RequestId) -> bool {
        let slice = self.slice_of_owned(anchor);
        slice.is_none_or(|slice| self.sessions.may_have_forgotten(slice, request, self.log_time_ms))
    }

    /// Whether the shard owns the anchor, and knows this session in the anchor's slice.
    pub fn knows_session(&self, anchor: u64, session: u64) -> bool {
        self.slice_of_owned(anchor).is_some_and(|slice| self.sessions.knows(slice, session))
    }

    /// The slice whose sessions deduplicate a command that has passed [`Self::check_ownership`].
    #[inline]
    pub(crate) fn session_slice(&self, command: &WriteCommand) -> SliceNumber {
        if self.ownership.is_plain() {
            return UNSLICED;
        }
        let anchor = command.anchor(self.placement());
        self.ownership.session_slice(anchor.expect("a command without an anchor is rejected"))
    }

    #[inline]
    /// The parts of the command that sessions need.
    pub fn session_request(&self, command: &WriteCommand) -> SessionRequest {
        SessionRequest::of(command, self.session_slice(command))
    }

    /// Returns the outcome with which this shard must respond instead of applying the command; `None` if it may apply
    /// the command.
    #[inline(never)]
    pub(crate) fn check_ownership(&self, command: &WriteCommand) -> Option<Outcome> {
        let owns_scope = command.scope().is_none_or(|scope| self.ownership.owns(scope));
        let owns_all = || {
            owns_scope && command.operations().iter().all(|operation| self.ownership.owns_key(&operation.key))
        };
        let is_allowed = match command.step() {
            None
            | Some(Step::Patch(_) | Step::Decide { .. } | Step::Refuse { .. } | Step::RefuseAdd { .. })
            | Some(Step::Unique(UniqueStep::Refuse { .. })) => {
                let has_anchor = command.scope().is_some() || !command.operations().is_empty();
                if has_anchor && owns_all() {
                    return None;
                }
                // An earlier copy of the command may have been applied before some of its keys moved to another shard.
                let remembered = |anchor| self.remembered(anchor, command.request(), command.digest());
                return Some(
                    command.anchor(self.placement()).and_then(remembered).unwrap_or(Outcome::NotOwner),
                );
            }
            Some(Step::Prepare(transaction)) => self.transactions.is_prepared(transaction) || owns_all(),
            // These steps require a scope. Without one, the sender could not tell which part of the ring it has locked.
            Some(Step::Freeze(transaction) | Step::PrepareRanges { transaction, .. }) => {
                self.transactions.is_prepared(transaction) || (command.scope().is_some() && owns_all())
            }
            Some(
                Step::History(_)
                | Step::AdvanceClock(_)
                | Step::Index(_)
                | Step::Expire(_)
                | Step::CheckpointLeases { .. }
                | Step::Fingerprint(_)
                | Step::Fence(_)
                | Step::DeleteSpan(_)
                | Step::Skip(_)
                | Step::Adopt(_)
                | Step::Tags(_),
            ) => owns_scope,
            // The positions of claims are checked when the step is applied.
            Some(Step::Unique(_) | Step::Queue) => owns_all(),
            // Each part is checked when it is applied.
            Some(Step::Parts(_)) => true,
            // These steps need no check: a locked range cannot move, and decisions stay with their coordinator.
            Some(Step::Finish { .. } | Step::Settle(_) | Step::Forget(_) | Step::Transfer(_)) => true,
        };
        (!is_allowed).then_some(Outcome::NotOwner)
    }

    fn slice_of_owned(&self, anchor: u64) -> Option<SliceNumber> {
        self.ownership.owns(HashRange::at(anchor)).then(|| self.ownership.session_slice(anchor))
    }
}
