//! Serves requests that read or change the cluster metadata. They are routed to the leader of shard 0 like writes to a
//! data shard, so this runs on core 0.
//!
//! A change states its goal without versions. The leader derives a conditional command from its current state, and
//! derives it again if the state changes before the command is applied. A change with an id is applied at most once;
//! see `repeats`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::lock::Mutex;
use krita_net::gossip::Health;
use krita_node_failure::Failure;
use krita_node_limits::rates::Ledger;
use krita_node_metadata::change::{ChangeRequest, MetaChange};
use krita_node_metadata::change_access::AccessChange;
use krita_node_metadata::permissions::Permissions;
use krita_node_metadata::planner::preconditions;
use krita_node_metadata::{
    Command, Effect, Grant, Member, MemberState, MetaState, NodeDescription, NodeNumber, Refusal, Rights,
    Setting, ShardNumber, StartTransfer, TransferKind, TransferPlan, resharding,
};
use krita_node_request::topology::view::View;
use krita_node_request::{MetaView, RunningConfig};
use krita_node_security::auth::{TOKEN_RANDOM_BYTES, Token};
use krita_node_shard::handles::{Handles, LogClock};
use krita_proto::error::ErrorCode;
use krita_proto::routing::VALUE_BYTES_MAX;
use krita_proto::safeguards::Safeguard;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime};
use prost::Message;

use crate::host::{MetaGroup, ShardRequests};
use crate::leader_transfers::LeaderTransfers;
use crate::meta_leader::planning::Rebalancer;
use crate::repeats::{self, Attempt};
use crate::requirements::{self, SafeguardSurvey};
use crate::tag_driver::TagDriver;
use crate::version_floor;

/// A change fails after this many version conflicts.
const ATTEMPTS_MAX: u32 = 5;

/// How long a change waits for a read barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a dry run waits for the size of a shard.
const INSPECT_TIMEOUT_MS: u32 = 1_000;

pub struct MetaService {
    runtime: Runtime,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    running: Rc<RunningConfig>,
    rebalancer: Rebalancer,
    leader_transfers: LeaderTransfers,
    safeguards: SafeguardSurvey,
    tag_driver: Rc<TagDriver>,
    rates: RefCell<Ledger>,
    /// Set while a node is being admitted. Nodes join one at a time, because the checks for each must see the previous
    /// admission.
    is_admitting: Cell<bool>,
    /// Held by a rebalance from the lookup of its id until that is recorded.
    rebalancing: Mutex<()>,
    /// Two requirements may each leave a quorum, but not together.
    requiring: Mutex<()>,
}

/// The outcome of a change that consists of one command.
struct Committed {
    reply: v1::ClusterChangeReply,
    /// Another attempt has made the change.
    is_repeated: bool,
}

impl MetaService {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            running: handles.running.clone(),
            rebalancer: Rebalancer::new(handles),
            leader_transfers: LeaderTransfers::new(handles),
            safeguards: SafeguardSurvey::new(handles),
            tag_driver: Rc::new(TagDriver::new(handles)),
            rates: RefCell::default(),
            is_admitting: Cell::new(false),
            rebalancing: Mutex::new(()),
            requiring: Mutex::new(()),
        }
    }

    /// The driver of the attempts to turn on hash tags that this service starts.
    pub fn tag_driver(&self) -> &Rc<TagDriver> {
        &self.tag_driver
    }

    /// A linearizable read of the metadata.
    pub async fn read(
        &self,
        group: &impl MetaGroup,
        read: v1::ClusterRead,
        deadline: Instant,
    ) -> Result<v1::ClusterReadReply, Failure> {
        group.read_barrier(deadline).await?;
        let (state, served_by) = group
            .local_state()
            .ok_or_else(|| Failure::not_ready("shard 0 (cluster metadata) is not open on this node"))?;
        // A view without prefixes is that of the monitor permission, which includes the usage of all rates.
        let sees_all_rates = read.access_view.as_ref().is_none_or(|view| view.key_prefixes.is_empty());
        let zones = (read.without_shards && !read.only_quotas).then(|| {
            let config = self.running.config();
            let lease = config.lease_within(config.promise()).unwrap_or_default();
            self.meta.observed().round_trips.report(&state, lease.as_millis() as u32)
        });
        let visible = visible_state(&state, read);
        let is_visible =
            |name: &str| visible.tokens.binary_search_by(|it| it.name.as_str().cmp(name)).is_ok();
        let rates = state.rates().filter(|(name, _)| sees_all_rates || is_visible(name));
        let rates =
            rates.map(|(name, rate)| self.rates.borrow().usage(name, rate, self.runtime.now())).collect();
        let reply = v1::ClusterReadReply { state: Some(visible), served_by: Some(served_by), rates, zones };
        if reply.encoded_len() > VALUE_BYTES_MAX {
            let message = "the cluster metadata is too large for one response: request it without the shards";
            return Err(Failure::new(ErrorCode::ResourceExhausted, message));
        }
        Ok(reply)
    }

    /// Executes a change, and returns once it is committed and applied.
    pub async fn change(
        &self,
        host: &(impl MetaGroup + ShardRequests),
        ChangeRequest { mut change, id }: ChangeRequest,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let mut secret = self.generate_secret(&mut change);
        let required = requirements::turned_on_by(&change);
        let issuer_warning = self.issuer_warning(&change);
        let mut reply = match change {
            MetaChange::Rebalance { dry_run: true } => self.rebalancer.rebalance(host, true).await?,
            MetaChange::Rebalance { dry_run: false } => self.rebalance(host, id).await?,
            MetaChange::AdvanceVersions(floor) => {
                version_floor::advance(host, floor).await?;
                reply_of(Effect::Changed)
            }
            MetaChange::Setting(Setting::HashTags, 1) => {
                let start = async || Ok(self.commit_once(host, &change, id).await?.reply);
                let reply = self.tag_driver.enable(host, start).await?;
                // Even a request that only found the check in progress must not start it again after a cancellation.
                if let Attempt::First(Some(record)) = self.recall(host, id)? {
                    repeats::record(host, record).await?;
                }
                reply
            }
            MetaChange::ReportRates(report) => {
                let state = host.require_leader()?;
                let rate_grants =
                    self.rates.borrow_mut().record(&report, |token| state.rate_of(token), self.runtime.now());
                v1::ClusterChangeReply { rate_grants, ..Default::default() }
            }
            MetaChange::Lead(shard, node) => {
                self.leader_transfers.check_target(node)?;
                let reply = self.commit_once(host, &change, id).await?.reply;
                // This moves the leadership to the current preferred leader, so a late attempt undoes nothing.
                let has_moved = self.leader_transfers.complete(host, shard).await?;
                v1::ClusterChangeReply { changed: reply.changed || has_moved, ..reply }
            }

            MetaChange::Setting(..) | MetaChange::Trial(_) if required.is_some() => {
                self.require(host, &change, id, required.expect("the guard has checked it")).await?
            }
            MetaChange::Join(_) => self.admit(host, &change).await?,
            MetaChange::Trial(_) => {
                let Committed { reply, is_repeated } = self.commit_once(host, &change, id).await?;
                if !is_repeated {
                    self.check_disk_space(host, &change).await?;
                }
                reply
            }
            MetaChange::Access(ref access) => {
                let Committed { reply, is_repeated } = self.commit_once(host, &change, id).await?;
                // Such a token needs a unique digest, but no secret authenticates as it.
                if host.local_state().is_some_and(|(state, _)| access.is_for_jwts(&state)) {
                    secret = None;
                }
                if is_repeated && secret.is_some() {
                    return Err(Failure::unknown_outcome(
                        "another attempt has made this change, and only its response has the secret: rotate the token \
                         to get a new one",
                    ));
                }
                reply
            }
            change => self.commit_once(host, &change, id).await?.reply,
        };
        reply.findings.extend(issuer_warning);
        let local = host.local_state();
        Ok(v1::ClusterChangeReply {
            applied_index: local.as_ref().map_or(0, |(state, _)| state.applied_index()),
            served_by: local.map(|(_, served_by)| served_by),
            secret: secret.map(|secret| secret.reveal().to_owned()).unwrap_or_default(),
            ..reply
        })
    }

    /// Commits a change, if there is one, and returns the records of restores and of the standby.
    pub async fn backup_state(
        &self,
        group: &impl MetaGroup,
        change: Option<MetaChange>,
        deadline: Instant,
    ) -> Result<v1::BackupStepReply, Failure> {
        // Each change can be repeated, so an unknown outcome only calls for a retry.
        let retryable = |failure: Failure| match failure.code == ErrorCode::UnknownOutcome {
            true => Failure::unavailable(failure.message),
            false => failure,
        };
        match change {
            Some(change) => drop(self.commit(group, &change).await.map_err(retryable)?),
            None => group.read_barrier(deadline).await?,
        }
        let state = group.require_leader()?;
        let state = v1::MetaSnapshot {
            record_slices: state.record_slices(),
            ..state.with_backup_records(Default::default())
        };
        Ok(v1::BackupStepReply { state: Some(state), ..Default::default() })
    }

    /// Turns a requirement on, or tries that.
    async fn require(
        &self,
        group: &impl MetaGroup,
        change: &MetaChange,
        id: Option<v1::ChangeId>,
        safeguard: Safeguard,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let _turn = self.requiring.lock().await;
        let state = group.require_leader()?;
        // The retry of an applied change must not fail because the nodes that it has stopped do not respond.
        let (lacking, reply) = match self.recall(group, id)? {
            Attempt::First(_) => {
                let lacking = self.safeguards.check(&state, safeguard).await?;
                (lacking, self.commit_once(group, change, id).await?.reply)
            }
            Attempt::Repeated(reply) => (Vec::new(), reply),
        };
        if !matches!(change, MetaChange::Trial(_)) {
            self.safeguards.await_exits(&state, safeguard).await?;
        }
        let findings = lacking.iter().map(|member| {
            format!(
                "{} lacks {}, and cannot run without {}",
                member.node.node_id,
                safeguard.name(),
                safeguard.keys()
            )
        });
        Ok(v1::ClusterChangeReply { findings: findings.collect(), ..reply })
    }

    /// Warns of a token for an issuer that this node does not know, which is usually misspelled.
    fn issuer_warning(&self, change: &MetaChange) -> Option<String> {
        let MetaChange::Access(AccessChange::CreateToken(_, terms, _)) = change else { return None };
        let (named, config) = (&terms.jwt.as_ref()?.issuer, self.running.config());
        let known = Vec::from_iter(config.jwt_issuers.iter().map(|it| &it.issuer));
        (!known.contains(&named))
            .then(|| format!("no JWT matches this token until jwt_issuers lists {named:?}; it has {known:?}"))
    }

    /// Starts the steps of a new plan. They are several commands, so the id is recorded after the last.
    async fn rebalance(
        &self,
        group: &impl MetaGroup,
        id: Option<v1::ChangeId>,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        let _turn = self.rebalancing.lock().await;
        // No command will check the id, so the lookup must see the records of earlier leaders.
        if id.is_some() {
            group.read_barrier(self.runtime.now() + BARRIER_TIMEOUT).await?;
        }
        let record = match self.recall(group, id)? {
            Attempt::First(record) => record,
            Attempt::Repeated(reply) => return Ok(reply),
        };
        let reply = self.rebalancer.rebalance(group, false).await?;
        if let Some(record) = record {
            repeats::record(group, v1::MetaChangeRecord { changed: reply.changed, ..record }).await?;
        }
        Ok(reply)
    }

    fn recall(&self, group: &impl MetaGroup, id: Option<v1::ChangeId>) -> Result<Attempt, Failure> {
        let state = group.require_leader()?;
        repeats::recall(&state, id, self.clock.now_ms())
    }

    /// Executes a change that consists of one command, and has no id.
    pub(super) async fn commit(
        &self,
        group: &impl MetaGroup,
        change: &MetaChange,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        Ok(self.commit_once(group, change, None).await?.reply)
    }

    /// Executes a change that consists of one command, unless another attempt with this id has done so.
    async fn commit_once(
        &self,
        group: &impl MetaGroup,
        change: &MetaChange,
        id: Option<v1::ChangeId>,
    ) -> Result<Committed, Failure> {
        let (is_trial, first) =
            (matches!(change, MetaChange::Trial(..)), |reply| Committed { reply, is_repeated: false });
        let mut last = Failure::unavailable("the cluster metadata changed concurrently too often: retry");
        let (mut attempts, mut is_confirmed) = (0, false);
        while attempts < ATTEMPTS_MAX {
            let state = group.require_leader()?;
            let record = match repeats::recall(&state, id, self.clock.now_ms())? {
                Attempt::First(record) => record.filter(|_| !is_trial),
                Attempt::Repeated(reply) => return Ok(Committed { reply, is_repeated: true }),
            };
            // Skip these checks if the cluster name is wrong, because the command's own rejection is then the more
            // useful error.
            if let MetaChange::Join(join) = change
                && join.cluster_name == state.cluster_name()
            {
                check_no_live_duplicate(&state, &join.node, &self.meta.gossip_view())?;
                check_no_quorum_loss(&state, &join.node)?;
            }
            let Some(mut command) = change.command(&state, self.clock.now_ms())? else {
                // Confirm the state first. A new or deposed leader may have a stale one, in which a revocation would
                // find nothing to remove.
                if !is_confirmed {
                    group.read_barrier(self.runtime.now() + BARRIER_TIMEOUT).await?;
                    is_confirmed = true;
                    continue;
                }
                // There may be something to change by the time that a late attempt arrives.
                if let Some(record) = record
                    && !repeats::record(group, record).await?
                {
                    attempts += 1;
                    continue;
                }
                return Ok(first(v1::ClusterChangeReply::default()));
            };
            if let Command::StartTransfer(StartTransfer { plan: TransferPlan::Split { node, .. }, .. }) =
                &mut command
            {
                // The new shard begins with this one replica, and only gossip knows which nodes are slow or stalled.
                let gossip = self.meta.gossip_view();
                let is_healthy = |node: NodeNumber| {
                    gossip.nodes().all(|(_, it)| {
                        it.profile.node_number != node.0 || it.vitals.health == Health::Healthy
                    })
                };
                *node = resharding::emptiest_node(&state, is_healthy).unwrap_or(*node);
            }
            if is_trial {
                let apply = |()| MetaState::clone(&state).apply(state.applied_index() + 1, &command);
                let tried = state.check_proposal(&command).and_then(apply);
                tried.map_err(|refusal| refused(&refusal))?;
                let mut reply = v1::ClusterChangeReply::default();
                if let Command::StartTransfer(start) = &command {
                    reply.steps = resharding::steps(&state, start);
                }
                return Ok(first(reply));
            }
            match group.propose_once(&command, record).await? {
                Ok(effect) => return Ok(first(reply_of(effect))),
                // The next round finds the id. That happens at most once, so it need not count as an attempt.
                Err(Refusal::Repeated) => {}
                Err(refusal @ Refusal::Version { .. }) => {
                    last = refused(&refusal);
                    attempts += 1;
                }
                Err(refusal) => return Err(refused(&refusal)),
            }
        }
        Err(last)
    }

    /// Fails the dry run of a split or merge whose job would fail for lack of disk space. An unavailable shard is not
    /// an error here, because the job would wait for it.
    async fn check_disk_space(
        &self,
        host: &(impl MetaGroup + ShardRequests),
        trial: &MetaChange,
    ) -> Result<(), Failure> {
        let Some((_, state)) = host.leader_state() else { return Ok(()) };
        let Some(Command::StartTransfer(start)) = trial.command(&state, self.clock.now_ms())? else {
            return Ok(());
        };
        let transfer = state.planned_transfer(&start).map_err(|refusal| refused(&refusal))?;
        let inspect = async |shard: ShardNumber| {
            let request = v1::Transfer { shard: shard.0, timeout_ms: INSPECT_TIMEOUT_MS, action: None };
            host.send_request(&request).await.ok()
        };
        let free_bytes = match transfer.kind {
            TransferKind::Split => {
                preconditions::free_bytes_for_split(&state, &transfer, &self.meta.observed().free_bytes)
            }
            TransferKind::Merge | TransferKind::Shift => {
                inspect(transfer.target).await.map(|reply| reply.free_bytes)
            }
        };
        let source = inspect(transfer.source).await;
        let needed_bytes =
            source.map(|reply| preconditions::needed_bytes(&state, &transfer, reply.stored_bytes));
        match free_bytes.zip(needed_bytes).filter(|(free, needed)| free <= needed) {
            Some((free, needed)) => Err(Failure::new(
                ErrorCode::ResourceExhausted,
                format!(
                    "{}: it needs more than {needed} bytes beyond the reserve, and has {free}",
                    preconditions::NO_SPACE
                ),
            )),
            None => Ok(()),
        }
    }

    async fn admit(
        &self,
        group: &impl MetaGroup,
        join: &MetaChange,
    ) -> Result<v1::ClusterChangeReply, Failure> {
        if self.is_admitting.replace(true) {
            return Err(Failure::unavailable("another node is joining the cluster: retry"));
        }
        let admitted = match group.read_barrier(self.runtime.now() + BARRIER_TIMEOUT).await {
            Ok(()) => self.commit(group, join).await,
            Err(failure) => Err(failure),
        };
        self.is_admitting.set(false);
        admitted
    }

    /// Generates the secret of a token for which the client has sent no digest.
    fn generate_secret(&self, change: &mut MetaChange) -> Option<Token> {
        let MetaChange::Access(change) = change else { return None };
        let digest = change.missing_digest()?;
        let mut random = [0; TOKEN_RANDOM_BYTES];
        for part in random.chunks_mut(size_of::<u64>()) {
            part.copy_from_slice(&self.runtime.random_u64().to_le_bytes());
        }
        let secret = Token::generate(&random);
        *digest = secret.digest().to_bytes();
        Some(secret)
    }
}

/// The part of the metadata that a read requests. A client that administers only some prefixes sees only the roles,
/// tokens, feeds and indexes that it could delete, the quotas that concern it, and no digests.
fn visible_state(state: &MetaState, read: v1::ClusterRead) -> v1::MetaSnapshot {
    let mut message = match read.only_quotas {
        true => v1::MetaSnapshot { quotas: state.quotas.all().to_vec(), ..Default::default() },
        false => state.to_message(),
    };
    if read.without_shards {
        message.shards.clear();
    }
    let shows_digests = read.with_digests && read.access_view.is_none();
    if let Some(view) = read.access_view {
        let administered = view.key_prefixes.into_iter();
        let administered: Vec<Grant> =
            administered.map(|key_prefix| Grant { key_prefix, rights: Rights::ADMINISTER }).collect();
        let viewer = Permissions::of(&administered);
        let is_visible = |change: AccessChange| {
            change.affected_grants(state).is_some_and(|grants| viewer.govern(grants.iter()))
        };
        message.roles.retain(|role| is_visible(AccessChange::DeleteRole(role.name.clone())));
        message.tokens.retain(|token| is_visible(AccessChange::RevokeToken(token.name.clone())));
        message.feeds.retain(|feed| viewer.may(Rights::ADMINISTER, &feed.prefix));
        message.indexes.retain(|index| viewer.may(Rights::ADMINISTER, &index.prefix));
        message.hidden_indexes.clear();
        message.quotas.retain(|quota| {
            view.quota_prefixes
                .iter()
                .any(|own| own.starts_with(&quota.prefix) || quota.prefix.starts_with(own))
        });
        message.last_index_id = 0;
    }
    for token in message.tokens.iter_mut().filter(|_| !shows_digests) {
        token.digest.clear();
        token.previous_digest.clear();
        token.earlier.iter_mut().for_each(|secret| secret.digest.clear());
    }
    message
}

fn refused(refusal: &Refusal) -> Failure {
    let code = match refusal {
        Refusal::Version { .. } | Refusal::RoleInUse(_) => ErrorCode::ConditionFailed,
        _ => ErrorCode::InvalidArgument,
    };
    Failure::new(code, refusal.to_string())
}

/// Rejects a join while the member that it would replace still responds. A node with a member's name and address but a
/// different data directory is taken to be that member after a wipe, and the old identity is retired. If the old
/// identity still responds, two nodes share one configuration, and the wrong one would be retired.
fn check_no_live_duplicate(state: &MetaState, node: &NodeDescription, view: &View) -> Result<(), Failure> {
    let is_duplicate = |member: &&Member| {
        let standing = view.standing(member.node.node_uuid);
        member.state != MemberState::Retired
            && (&member.node.node_id, &member.node.address) == (&node.node_id, &node.address)
            && member.node.node_uuid != node.node_uuid
            && standing.is_some_and(|standing| standing.down_since().is_none())
    };
    match state.members().find(is_duplicate) {
        None => Ok(()),
        Some(member) => Err(Failure::invalid(format!(
            "member {} is also named \"{}\" at {} and is still responding: give this node a unique node_id and \
             address. If this node is that member and has lost its data, it will be admitted within seconds",
            member.number, node.node_id, node.address
        ))),
    }
}

/// Rejects a wiped node if retiring its old identity, which is permanent, would cost a shard its quorum. The old disk
/// might just be unmounted, so it must stay usable until an operator confirms the loss.
fn check_no_quorum_loss(state: &MetaState, node: &NodeDescription) -> Result<(), Failure> {
    let is_itself = |number: NodeNumber| {
        state.member(number).is_none_or(|member| member.node.node_uuid == node.node_uuid)
    };
    let old = match state.replaced_member(node) {
        Ok(Some(old)) if !is_itself(old) => old,
        // Reject the duplicate here. By the time the command is applied, the member with that name may have been
        // reported as down, and would be mistaken for the old identity.
        Err(ref refusal @ Refusal::DuplicateNodeId { holder, .. }) if !is_itself(holder) => {
            return Err(refused(refusal));
        }
        Ok(_) | Err(_) => return Ok(()),
    };
    let loss = state.loss_with(old, |member| member.state == MemberState::Retired);
    if loss.shards.is_empty() {
        return Ok(());
    }
    let lost: Vec<String> = loss.nodes.iter().map(|number| format!("--lost {number}")).collect();
    Err(Failure::invalid(format!(
        "{} has an empty data directory, and without its old data {} shards would permanently lose their quorum. If \
         the disk is just not mounted, mount it and restart the node; if the disk is lost, run kritactl shard recover \
         {} to continue with the remaining replicas",
        node.node_id,
        loss.shards.len(),
        lost.join(" "),
    )))
}

fn reply_of(effect: Effect) -> v1::ClusterChangeReply {
    let changed = v1::ClusterChangeReply { changed: true, ..Default::default() };
    match effect {
        Effect::Changed => changed,
        Effect::Unchanged => v1::ClusterChangeReply::default(),
        Effect::Joined { number, .. } => v1::ClusterChangeReply { node_number: number.0, ..changed },
        Effect::AlreadyMember { number } => {
            v1::ClusterChangeReply { node_number: number.0, ..Default::default() }
        }
        Effect::JobStarted { job, .. } => v1::ClusterChangeReply { job: job.0, ..changed },
    }
}
