//! Lets a leader serve writes and gets while its log is stalled at an entry that it cannot skip. Owned by the replica;
//! `repair::ranges` feeds it the committed entries.
//!
//! A write is committed as usual, and a [`DryRun`] computes its outcome. Nothing else is stored or replicated: after a
//! drop, or once the block is readable, every replica applies the whole log in order, with the same outcomes. A new
//! leader repeats the dry run. Any request that this module does not serve still fails, so none sees a partial state.
//!
//! A get is linearizable because the dry run includes every entry of earlier terms, and every entry of this term whose
//! outcome a client may know. Raft confirms the leadership after the get has arrived.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_engine::Space;
use krita_node_api::request::{Action, KeyOperation, Write};
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_node_base::wire::Payload;
use krita_node_machine::Outcome;
use krita_node_machine::command::{Expiry, WriteCommand};
use krita_node_machine::dry_run::{DryRun, Ended, KeyState};
use krita_node_machine::expiry::has_expired;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::v1;
use krita_raft::Position;
use krita_runtime::Instant;

use crate::replica::Replica;
use crate::replica::expiry::ReadTime;
use crate::replica::proposals::EntryOutcome;
use crate::replica::reads::{AsOf, FOUND_BYTES, PendingRead, Read, Stopped, values_of};
use crate::replica::source::ReadSource;

/// Gets whose keys the dry run knows, as of their arrival.
pub struct StalledGets {
    source: Rc<ReadSource>,
    served_by: v1::ServedBy,
    /// A key without a state is read from the store.
    keys: Vec<(Bytes, Option<KeyState>)>,
    applied: krita_engine::Index,
    /// The log time of the dry run, and that of the leader's clock.
    log_time_ms: u64,
    now_ms: u64,
    confirmed: oneshot::Receiver<Result<AsOf, Failure>>,
}

/// A dry run of the unapplied entries.
pub(crate) struct Lookahead {
    pub(crate) run: DryRun,
    /// The last entry that is included. It is committed.
    pub(crate) through: Position,
}

impl Lookahead {
    /// `None` if the stalled entry may still be skipped, which would change later outcomes.
    pub(crate) fn new(replica: &Replica) -> Option<Self> {
        let machine = replica.machine().data().filter(|_| !replica.may_skip(replica.applied().next()))?;
        let lost = replica.damage.lost.iter().filter(|it| it.space == Space::DATA);
        Some(Self {
            run: DryRun::new(machine.clone(), lost.map(|it| it.keys.clone()).collect()),
            through: Position { index: replica.applied(), term: replica.state.applied_term },
        })
    }

    /// Whether the write needs nothing from the applied state, and the dry run can compute its outcome.
    pub(crate) fn accepts(&self, write: &Write) -> bool {
        let enforced = self.run.machine().enforced();
        let accepts = |it: &KeyOperation| {
            let is_plain = match it.action {
                Action::Put(_) | Action::Delete | Action::Add { .. } | Action::Check => true,
                Action::PutExpiring(_, expiry) => !matches!(expiry, Expiry::Lease { .. }),
                Action::Get | Action::Patch(..) | Action::Touch { .. } | Action::Renew { .. } => false,
            };
            is_plain
                && !enforced.cover(&it.key)
                && !self.is_locked(&it.key)
                && (is_blind(it) || self.run.get(&it.key) != Some(KeyState::Unknown))
        };
        !self.run.is_full()
            && write.receipt.is_none()
            && !write.needs_resolving()
            && write.operations.iter().all(accepts)
    }

    fn is_locked(&self, key: &[u8]) -> bool {
        let transactions = self.run.machine().transactions();
        transactions.locks().writer(key).is_some() || transactions.oldest_lock(key).is_some()
    }

    fn advance(
        &mut self,
        at: Position,
        command: Option<&WriteCommand>,
        inputs: &BTreeMap<Bytes, KeyState>,
    ) -> Result<Option<Outcome>, Ended> {
        assert_eq!(at.index, self.through.index.next(), "entries are included in order, each once");
        if at.term != self.through.term {
            if at.term.follows_recovery(self.through.term) {
                return Err(Ended);
            }
            self.run.start_term();
        }
        self.through = at;
        command.map_or(Ok(None), |command| self.run.apply(at.index.0, command, inputs))
    }
}

impl Replica {
    /// The dry run, if it starts at the applied state of this leader.
    #[inline]
    pub(crate) fn lookahead(&self) -> Option<&Lookahead> {
        let unapplied = self.damage.unapplied.as_ref()?;
        let is_valid = unapplied.origin == (self.raft().term(), self.applied())
            && self.is_leader()
            && self.lifecycle.may_serve();
        unapplied.lookahead.as_ref().filter(|_| is_valid)
    }

    /// Whether the log is stalled, and a dry run includes every entry whose outcome a client may know.
    #[inline]
    pub fn is_looking_ahead(&self) -> bool {
        self.lookahead().is_some_and(|it| {
            it.through.term == self.raft().term() && it.through.index >= self.damage.revealed
        })
    }

    /// Passes the next committed entry to the dry run, and replies to its write. Returns whether the next may follow.
    pub(crate) fn look_ahead(
        &mut self,
        at: Position,
        command: Option<&WriteCommand>,
        inputs: &BTreeMap<Bytes, KeyState>,
    ) -> bool {
        // A cut holds back the outcomes of the entries from its marker on.
        let may_continue = self.lookahead().is_some()
            && self.role.as_ref().is_some_and(|role| at.index < role.cuts.held_after());
        let Some(unapplied) = self.damage.unapplied.as_mut().filter(|_| may_continue) else { return false };
        let Some(lookahead) = &mut unapplied.lookahead else { return false };
        let Ok(outcome) = lookahead.advance(at, command, inputs) else {
            unapplied.lookahead = None;
            return false;
        };
        self.state.source.peers.versions().observe(lookahead.run.machine().version());
        self.damage.revealed = self.damage.revealed.max(at.index);
        // An entry of an earlier term may precede a step that skips it.
        if at.term == self.raft().term()
            && let Some(outcome) = outcome.filter(|it| !matches!(it, Outcome::Locked(_) | Outcome::LostRace))
            && let Some(proposal) = self.proposals.take_unapplied(at.term, at.index)
        {
            // Only a locked write needs its payload.
            self.replier().complete(proposal, &Payload(Bytes::new()), Some(EntryOutcome::Write(outcome)));
        }
        true
    }

    /// Starts to read keys through the dry run; `None` if there is none, or it does not know all of them.
    pub fn stalled_gets<'a>(
        &mut self,
        now: Instant,
        deadline: Instant,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Option<StalledGets> {
        let lookahead = self.lookahead().filter(|_| self.is_looking_ahead())?;
        let keys: Vec<_> = keys.map(|key| (key.clone(), lookahead.run.get(key))).collect();
        let source = self.state.source.clone();
        if keys.iter().any(|(key, state)| {
            *state == Some(KeyState::Unknown)
                || lookahead.is_locked(key)
                || source.owned.check_key(key).is_err()
        }) {
            return None;
        }
        let log_time_ms = lookahead.run.machine().log_time_ms();
        let (sender, confirmed) = oneshot::channel();
        self.reads.confirm_independent(
            &mut self.group,
            now,
            PendingRead { read: Read::Barrier(sender), deadline },
        );
        Some(StalledGets {
            source,
            served_by: self.group.served_by(),
            keys,
            applied: krita_engine::Index(self.applied().0),
            log_time_ms,
            now_ms: self.state.log_time_now(now),
            confirmed,
        })
    }
}

impl StalledGets {
    /// Replies to a batch of gets.
    pub async fn reply_to_batch(self, responder: Responder) {
        let served_by = Some(self.served_by);
        let results = self.read(&responder).await;
        responder.result(results.map(|results| v1::BatchReply { results, served_by, ..Default::default() }));
    }

    pub(super) async fn reply_to_get(self, responder: Responder) {
        let served_by = Some(self.served_by);
        let results = self.read(&responder).await;
        responder.result(results.map(|mut results| {
            let v1::OperationResult { version, existed, value, deadline } = results.remove(0);
            v1::GetReply { found: existed, value, version, served_by, deadline, ..Default::default() }
        }));
    }

    async fn read(self, responder: &Responder) -> Result<Vec<v1::OperationResult>, Failure> {
        let Self { source, keys, applied, log_time_ms, now_ms, confirmed, .. } = self;
        let as_of = confirmed.await.map_err(|_| Failure::unavailable("the shard was closed"))??;
        let unwritten: Vec<&[u8]> = keys.iter().filter(|it| it.1.is_none()).map(|it| &it.0[..]).collect();
        let stored = values_of(&source, as_of, &ReadTime::default(), &unwritten, Some(responder)).await;
        let mut stored = stored.map_err(Stopped::into_failure)?.into_iter();
        if source.store.applied(source.shard) != Some(applied) {
            return Err(Failure::unavailable("the shard has resumed applying its log: retry"));
        }
        let mut results = Vec::with_capacity(keys.len());
        for (_, state) in keys {
            let state = state.or_else(|| {
                stored.next().flatten().map(|it| KeyState::Present(it.version, it.deadline, it.value))
            });
            let mut result = v1::OperationResult::default();
            if let Some(KeyState::Present(version, deadline, value)) = state
                && !has_expired(deadline, log_time_ms)
            {
                // A later leader with a slower clock could still return the key.
                if has_expired(deadline, now_ms) {
                    return Err(Failure::unavailable(
                        "a key is expiring while the shard's log is stalled: retry",
                    ));
                }
                let deadline = source.deadline_to_wire(deadline, &ReadTime::stale(log_time_ms));
                result = v1::OperationResult { version, existed: true, value, deadline };
            }
            results.push(result);
        }
        if results.iter().map(|it| it.value.len() + FOUND_BYTES as usize).sum::<usize>() > ENTRY_BYTES_MAX {
            return Err(Failure::invalid(
                "the values read by the batch are too large for one response: get fewer keys",
            ));
        }
        Ok(results)
    }
}

/// Whether the operation replaces its key without reading it.
pub(crate) fn is_blind(operation: &KeyOperation) -> bool {
    operation.condition.is_none()
        && (matches!(operation.action, Action::Put(_))
            || matches!(operation.action, Action::PutExpiring(_, expiry) if expiry != Expiry::Keep))
}
