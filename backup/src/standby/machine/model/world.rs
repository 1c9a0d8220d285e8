//! Two clusters and their locations, reduced to what the roles depend on, and the first three rules.
//!
//! A write is one bit. Time and the epochs advance only when a mode changes, which keeps the world finite. That makes
//! more epochs equal than they really are, so the machine's checks of epochs are weaker here, never stronger.

use krita_proto::restore::Lineage;
use krita_proto::v1::ClusterMode;

use super::{Bug, Rule};
use crate::error::refused;
use crate::standby::batches::Position;
use crate::standby::machine::demotion::{Demotion, Guard, Undo};
use crate::standby::machine::following::{self, Following};
use crate::standby::machine::lineage::{self, Consent, Survey};
use crate::standby::machine::promotion::{Kind, Promoting, Step};
use crate::standby::machine::role::{Context, DISPLACED, Handover, Holder, Marker, Role};
use crate::standby::machine::{Flow, Lifetime, Process, Rollback, Side, Sites};
use crate::{BackupError, Observer};

pub(super) const NAMES: [&str; 2] = ["east", "west"];
/// The id of a cluster that has lost its disks and started again.
const EMPTY: &str = "empty";

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct World {
    pub sites: [Site; 2],
    now_ms: u64,
    /// The writes that any site has acknowledged.
    written: u8,
    /// The writes whose loss an operator has accepted.
    waived: u8,
    /// How often an operator has forced a promotion, an undo or a recovery, or a site has lost its disks.
    pub forced: u8,
    /// Whether an operator has accepted two primaries, and the loss of writes.
    is_split_accepted: bool,
    /// Whether one of those events has left no marker.
    pub is_unmarked: bool,
    pub broken: Option<Rule>,
}

#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Site {
    id: &'static str,
    pub role: Role,
    pub data: u8,
    /// The writes that the site had at its last promotion, or has accepted since.
    received: u8,
    pub version: u64,
    /// Whether some shard admits writes. After a demotion, that lasts until the fence.
    is_open: bool,
    is_down: bool,
    is_demoted_by_operator: bool,
    /// Whether a promotion holds the role, and has never been suspended.
    is_promoting: bool,
    /// The writes that a forced recovery has lost, and what a census would show.
    rolled_back: u8,
    census: Option<Rollback>,
    /// The role before the last commit or planned promotion, to which a forced recovery of shard 0 can return.
    earlier_role: Option<Box<Role>>,
    /// The role before the last demotion, to which that recovery can also return.
    primary_role: Option<Box<Role>>,
    /// The site's location: the last timeline of each cluster, oldest first, and the highest marker.
    timelines: Vec<Timeline>,
    marker: Option<Marker>,
    pub is_location_lost: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Timeline {
    cluster_id: &'static str,
    promoted_from: Option<Lineage>,
    data: u8,
    version: u64,
    end_ms: u64,
}

/// What happens at a site without a step of the machine.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Event {
    Write,
    /// The archiver stores all changes. An archiver that is slow or down is one that does not do so.
    Archive,
    LoseSite,
    LoseLocation,
    /// The site and its location are back.
    Return,
    LoseDisks,
    RollBackData,
    RollBackRole,
    /// Like `RollBackRole`, but the old primary also forgets its demotion. Its data shards keep their fences.
    RollBackDemotion,
    /// The holder of the role is suspended for longer than its lease.
    ExpireLease,
}

/// A running `kritactl`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Actor {
    pub name: &'static str,
    pub site: usize,
    pub job: Job,
    pub has_wrong_location: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Job {
    Demote(Demotion),
    Undo(Undo),
    Promote(Promoting),
    Follow(Following),
    Guard(Guard),
}

/// One step's access to the world.
struct Call<'a> {
    world: &'a mut World,
    /// As it was before the step.
    actor: &'a Actor,
    bug: Option<Bug>,
    /// Whether the call fails after it has had its effect, or a part of it.
    is_interrupted: bool,
    has_succeeded: bool,
}

impl Site {
    /// As status puts it: lost, or started empty.
    pub(super) fn is_lost(&self) -> bool {
        self.is_down || self.id == EMPTY
    }

    /// The writes that the site has archived before it was lost.
    pub(super) fn archived(&self) -> u8 {
        self.timelines.first().filter(|_| !self.is_location_lost).map_or(0, |it| it.data)
    }

    pub(super) fn has_started_empty(&self) -> bool {
        self.id == EMPTY
    }

    /// Whether the archiver would demote the site.
    pub(super) fn is_threatened(&self) -> bool {
        let context = Context { actor: "", location: "", cluster_id: self.id, now_ms: 0 };
        self.marker.is_some_and(|marker| self.role.clone().supersede(marker, context))
    }
}

impl World {
    /// East has one write, and west is a new cluster.
    pub(super) fn new() -> Self {
        let [east, west] = NAMES.map(|id| Site { id, ..Site::default() });
        Self {
            sites: [Site { data: 1, version: 1, is_open: true, ..east }, west],
            written: 1,
            ..Self::default()
        }
    }

    /// Changes nothing if the event is impossible.
    pub(super) fn undergo(&mut self, event: Event, at: usize, bug: Option<Bug>) {
        // The manual requires the marker of the switch that is rolled back.
        let has_marker = |site: &Site| {
            site.marker.is_some() && site.marker.map(|it| it.at_ms) == site.role.progress.superseded_ms
        };
        let is_marked = match &self.sites[at].role.progress.promoted_from {
            Some(from) if self.sites[at].role.mode == ClusterMode::Primary => {
                self.sites[1 - at].marker.is_some_and(|it| it.version >= from.version)
            }
            Some(_) | None => has_marker(&self.sites[at]),
        };
        let can_roll_back = is_marked && self.sites[at].earlier_role.is_some() && self.forced == 0;
        let is_other_lost = self.sites[1 - at].is_lost();
        let site = &mut self.sites[at];
        let is_possible = match event {
            Event::Write => site.is_open && !site.is_lost(),
            // An empty cluster has only one state to archive.
            Event::Archive if site.timelines.last().is_some_and(|it| it.cluster_id == EMPTY) => false,
            Event::Archive => !site.is_down && !site.is_location_lost && !site.role.is_standby(),
            Event::LoseSite => !is_other_lost,
            Event::LoseDisks => !is_other_lost && site.role.mode == ClusterMode::Primary,
            Event::RollBackData => site.role.is_standby() && site.data != 0,
            Event::RollBackRole => can_roll_back,
            Event::RollBackDemotion => can_roll_back && site.primary_role.is_some(),
            Event::LoseLocation | Event::Return | Event::ExpireLease => true,
        };
        match event {
            _ if !is_possible => {}
            Event::Write => {
                site.data |= self.written + 1;
                site.version += 1;
                site.received = site.data;
                self.written |= site.data;
            }
            Event::Archive => {
                let Site { id: cluster_id, data, version, .. } = *site;
                let promoted_from = site.role.progress.promoted_from.clone();
                site.timelines.retain(|timeline| timeline.cluster_id != cluster_id);
                site.timelines.push(Timeline {
                    cluster_id,
                    promoted_from,
                    data,
                    version,
                    end_ms: self.now_ms + 1,
                });
            }
            Event::LoseSite => site.is_down = true,
            Event::LoseLocation => site.is_location_lost = true,
            Event::Return => (site.is_down, site.is_location_lost) = (false, false),
            Event::LoseDisks => {
                *site = Site {
                    id: EMPTY,
                    received: site.received,
                    is_location_lost: site.is_location_lost,
                    timelines: site.timelines.clone(),
                    marker: site.marker,
                    ..Site::default()
                };
                self.forced += 1;
            }
            Event::RollBackData => {
                site.rolled_back |= 1 << site.data.ilog2();
                site.data &= !site.rolled_back;
                // This site was the primary, and a standby follows its primary through a forced recovery.
                if site.census == Some(Rollback::Role) {
                    self.waived |= site.rolled_back;
                }
                site.census = site.census.or(Some(Rollback::Data)).filter(|_| bug != Some(Bug::NoCensus));
            }
            Event::RollBackRole | Event::RollBackDemotion => {
                let primary_role = site.primary_role.take().filter(|_| event == Event::RollBackDemotion);
                site.role = *primary_role.or(site.earlier_role.take()).unwrap();
                site.is_open = false;
                site.census = Some(Rollback::Role);
                self.forced += 1;
            }
            Event::ExpireLease => {
                site.role.release(&site.role.progress.owner.clone());
                site.is_promoting = false;
            }
        }
        self.check();
    }

    /// The lease ends at once. That loses no order, because every other process may be slow to notice.
    pub(super) fn end(&mut self, name: &str) {
        for site in self.sites.iter_mut().filter(|site| site.role.progress.owner == name) {
            forget_owner(&mut site.role);
            site.is_promoting = false;
        }
    }

    pub(super) fn step(
        &mut self,
        actor: &mut Actor,
        is_interrupted: bool,
        bug: Option<Bug>,
    ) -> Result<Flow<()>, BackupError> {
        let before = actor.clone();
        if let Job::Follow(follower) = &mut actor.job {
            // The flag of a service is left over, so it expresses no consent.
            if follower.lifetime == Lifetime::OneRole {
                self.record_consent(follower, actor.site);
            }
            if let (Some(Bug::FlagCoversAll), following::Step::Claim(_, survey), Consent::Discard(_)) =
                (bug, &follower.step, &follower.consent)
            {
                let Site { id, role, .. } = &self.sites[actor.site];
                follower.consent =
                    Consent::Replace(lineage::Site { cluster_id: id, role }.consent_code(&survey.cluster_id));
            }
        }
        let call = &mut Call { world: self, actor: &before, bug, is_interrupted, has_succeeded: false };
        let flow = match &mut actor.job {
            Job::Demote(process) => process.step(call).map(without_output),
            Job::Undo(process) => process.step(call),
            Job::Promote(Promoting { step: Step::Confirm { .. }, .. })
                if bug == Some(Bug::NoConfirmation) =>
            {
                Ok(Flow::Done(()))
            }
            Job::Promote(process) => process.step(call).map(without_output),
            Job::Follow(process) => process.step(call),
            Job::Guard(process) => process.step(call),
        };
        // The command now prints "no write is lost, and the old primary is read-only", whatever was forced.
        if let (Job::Promote(Promoting { kind: Kind::Planned, .. }), Ok(Flow::Done(()))) = (&actor.job, &flow)
        {
            let other = &self.sites[1 - actor.site];
            let has_all = other.data & !self.sites[actor.site].received == 0;
            self.require(!other.is_open && has_all, Rule::NoWriteLost);
        }
        // No site accepts writes here and the undo is refused, so the message must name the way out.
        if let (Job::Promote(Promoting { step: Step::CheckCommit(_), .. }), Err(failure)) =
            (&actor.job, &flow)
        {
            self.require(failure.to_string().contains("--accept-data-loss"), Rule::StatusLeadsBack);
        }
        self.check();
        flow
    }

    /// An operator passes a code for this site.
    pub(super) fn waive(&mut self, at: usize) {
        self.waived |= self.sites[at].data;
    }

    /// What `--discard-data` means: an operator has demoted the site, and discards the writes that only it has.
    fn record_consent(&mut self, follower: &Following, at: usize) {
        if follower.consent == Consent::Unbound && self.sites[at].is_demoted_by_operator {
            let other = &self.sites[1 - at];
            self.waived |= if other.id != EMPTY { self.sites[at].data & !other.data } else { 0 };
        }
    }

    fn check(&mut self) {
        // A site that has started empty is a new cluster, which knows nothing of the pair.
        let mut writers = self.sites.iter().filter(|site| site.is_open && site.id != EMPTY);
        let has_two = writers.clone().count() == 2;
        let has_lost = writers.any(|site| site.data != self.written);
        self.require(self.is_split_accepted || !has_two, Rule::OneWriter);
        self.require(self.is_split_accepted || !has_lost, Rule::NoWriteLost);
    }

    fn require(&mut self, holds: bool, rule: Rule) {
        self.broken = self.broken.or((!holds).then_some(rule));
    }
}

impl Call<'_> {
    fn once<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, BackupError>) -> Result<T, BackupError> {
        assert!(!self.has_succeeded, "a step with two calls hides the orders between them: {:?}", self.actor);
        let output = work(self)?;
        if std::mem::take(&mut self.is_interrupted) {
            return unavailable();
        }
        self.has_succeeded = true;
        Ok(output)
    }

    fn index(&self, side: Side) -> usize {
        if side == Side::Own { self.actor.site } else { 1 - self.actor.site }
    }

    fn site(&mut self, side: Side) -> Result<&mut Site, BackupError> {
        let at = self.index(side);
        Some(&mut self.world.sites[at]).filter(|site| !site.is_down).map_or_else(unavailable, Ok)
    }

    fn held_site(&mut self) -> Result<&mut Site, BackupError> {
        let name = self.actor.name;
        let site = self.site(Side::Own)?;
        if site.role.progress.owner == name { Ok(site) } else { refused(DISPLACED) }
    }

    /// The site whose location the process reads.
    fn location(&mut self) -> Result<&mut Site, BackupError> {
        let at = self.index(if matches!(self.actor.job, Job::Guard(_)) { Side::Own } else { Side::Peer });
        let site = &mut self.world.sites[at];
        if site.is_location_lost || self.actor.has_wrong_location { unavailable() } else { Ok(site) }
    }

    fn timeline(&mut self, cluster_id: &str) -> Result<Timeline, BackupError> {
        let found = self.location()?.timelines.iter().find(|it| it.cluster_id == cluster_id);
        found.cloned().map_or_else(|| refused("no window"), Ok)
    }

    fn promotion(&self) -> Option<(Kind, Step)> {
        if let Job::Promote(it) = &self.actor.job { Some((it.kind, it.step)) } else { None }
    }

    /// Stores a changed role, and checks the rules that concern the change itself.
    fn store(&mut self, at: usize, mut role: Role) {
        let promotion = self.promotion();
        let world = &mut *self.world;
        let mut before = world.sites[at].role.clone();
        let is_promoted = before.is_standby() && role.mode == ClusterMode::Primary;
        let is_planned = matches!(promotion, Some((Kind::Planned, _)));
        let is_overruled = role.progress.overruled_ms > before.progress.overruled_ms;
        let (site, other) = (&world.sites[at], &world.sites[1 - at]);
        // The recovery has accepted the loss of the commit, so an undo can come before the archiver's check.
        let is_blind_undo = matches!(self.actor.job, Job::Undo(_)) && site.census == Some(Rollback::Role);
        let is_displacing = site.is_promoting && matches!(self.actor.job, Job::Follow(_));
        // An offline promotion cannot rely on the marker of an abandoned one, which the follower may be retracting.
        let is_marked = !matches!(promotion, Some((Kind::Offline, _)))
            && other.marker.map(|it| it.version) >= role.progress.promoted_from.as_ref().map(|it| it.version);
        world.require(!is_displacing, Rule::PromotionIsNotDisplaced);
        world.require(!self.actor.has_wrong_location, Rule::WrongLocationChangesNothing);
        world.forced += u8::from(is_promoted && !is_planned || is_overruled);
        world.is_split_accepted |= is_promoted && !is_planned || is_overruled || is_blind_undo;
        world.is_unmarked |= is_promoted && !is_marked || is_overruled;

        if role.mode == before.mode {
            role.epoch = before.epoch;
        }
        world.now_ms += 2 * u64::from(role.mode != before.mode || is_overruled);
        if let Some(lease) = role.progress.lease.as_mut().filter(|lease| lease.until_ms > 0) {
            lease.until_ms = if self.bug == Some(Bug::NoLease) { 0 } else { u64::MAX };
        }
        let site = &mut world.sites[at];
        site.is_promoting = matches!(promotion, Some((_, Step::Claim { .. })));
        site.is_open |= role.mode == ClusterMode::Primary && !matches!(self.actor.job, Job::Follow(_));
        if is_promoted {
            site.received = site.data;
        }
        let is_by_operator = matches!(self.actor.job, Job::Demote(_) | Job::Promote(_));
        site.is_demoted_by_operator =
            role.mode == ClusterMode::Demoted && (site.is_demoted_by_operator || is_by_operator);
        forget_owner(&mut before);
        if role.mode != before.mode {
            site.primary_role =
                (is_planned && role.mode == ClusterMode::Demoted).then(|| Box::new(before.clone()));
        }
        let is_decisive = matches!(promotion, Some((Kind::Planned, Step::Commit(_) | Step::Promote(_))));
        site.earlier_role = is_decisive.then(|| Box::new(before));
        site.role = role;
    }

    /// Follows `Follower::advance`.
    fn apply(&mut self, timeline: &Timeline) -> Result<(), BackupError> {
        let is_interrupted = self.is_interrupted;
        let site = self.held_site()?;
        let role = &mut site.role;
        let name = timeline.promoted_from.as_ref().map_or(0, |it| it.version).to_string();
        let position =
            role.progress.position.filter(|_| role.progress.source_cluster_id == timeline.cluster_id);
        if position.is_some_and(|position| position.version > timeline.version) {
            return refused("the archive ends before the standby's data");
        }
        let discarded = site.data & !timeline.data;
        let is_load = position.is_none() || role.progress.timeline != name || site.census.is_some();
        if is_load {
            role.epoch += u64::from(!role.is_standby());
            role.begin_load(timeline.cluster_id.to_owned(), name, timeline.end_ms);
            site.primary_role = None;
            site.data &= timeline.data;
            site.version = site.version.max(timeline.version);
            site.rolled_back = 0;
            site.census = None;
            site.is_demoted_by_operator = false;
            site.earlier_role = None;
        }
        role.as_of_ms = timeline.end_ms;
        if !(is_load && is_interrupted) {
            site.data = timeline.data & !site.rolled_back;
            role.mode = ClusterMode::Following;
            role.progress.position = Some(Position { version: timeline.version, skip: 0 });
            role.progress.has_indexes = true;
            role.progress.pending = role.progress.position.filter(|_| is_interrupted);
        }
        self.world.require(discarded & !self.world.waived == 0, Rule::NoDiscardWithoutConsent);
        Ok(())
    }
}

impl Sites for Call<'_> {
    fn update<T>(
        &mut self,
        side: Side,
        change: impl Fn(&mut Role, Context<'_>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        // A process may read its role after the step has failed, also by its own check of a reply.
        let is_diagnosis = std::mem::take(&mut self.has_succeeded);
        self.once(|call| {
            let now_ms = call.world.now_ms + 2;
            let site = call.site(side)?;
            let (cluster_id, mut role) = (site.id, site.role.clone());
            let context = Context { actor: call.actor.name, location: "", cluster_id, now_ms };
            if call.bug == Some(Bug::OfferCountsAsCommit) && matches!(call.actor.job, Job::Follow(_)) {
                role.progress.handover_stage = Handover::Committed;
            }
            let output = change(&mut role, context)?;
            role.progress.has_leftover_flag &= call.bug != Some(Bug::FlagIsNotRecorded);
            let is_dropped =
                call.bug == Some(Bug::NoCommit) && matches!(call.promotion(), Some((_, Step::Commit(_))));
            if role != call.site(side)?.role && !is_dropped {
                assert!(
                    !is_diagnosis,
                    "a step with two calls hides the orders between them: {:?}",
                    call.actor
                );
                call.store(call.index(side), role);
            }
            Ok(output)
        })
    }

    fn fence(&mut self, side: Side, epoch: u64) -> Result<u64, BackupError> {
        self.once(|call| {
            let site = call.site(side)?;
            site.is_open &= site.role.mode == ClusterMode::Primary || epoch < site.role.epoch;
            Ok(site.version)
        })
    }

    fn is_empty(&mut self) -> Result<bool, BackupError> {
        self.once(|call| Ok(call.site(Side::Own)?.data == 0))
    }

    fn rollback(&mut self) -> Result<Option<Rollback>, BackupError> {
        self.once(|call| Ok(call.site(Side::Own)?.census))
    }

    fn survey(&mut self, source_id: &str) -> Result<Option<Survey>, BackupError> {
        self.once(|call| {
            let own = &call.world.sites[call.actor.site];
            let is_searching =
                own.role.mode == ClusterMode::Demoted && call.bug != Some(Bug::OnlyNewestTimeline);
            let own_id = own.id;
            let timelines = &call.location()?.timelines;
            let mut surveys = timelines.iter().rev().map(|timeline| Survey {
                cluster_id: timeline.cluster_id.to_owned(),
                promoted_from: timeline.promoted_from.clone(),
                end_ms: timeline.end_ms,
                ..Survey::default()
            });
            Ok(surveys.next().map(|newest| Survey {
                has_source: timelines.iter().any(|it| it.cluster_id == source_id),
                successor: surveys.find(|it| is_searching && it.is_promoted_from(own_id)).map(Box::new),
                ..newest
            }))
        })
    }

    fn archived_version(&mut self, source_id: &str) -> Result<u64, BackupError> {
        self.once(|call| match (call.bug, call.promotion()) {
            (Some(Bug::NoLocationCheck), Some((_, Step::CheckLocation { position }))) => Ok(position),
            _ => Ok(call.timeline(source_id)?.version),
        })
    }

    fn catch_up(&mut self, source_id: &str, checked: Option<Rollback>) -> Result<(), BackupError> {
        self.once(|call| {
            let site = call.site(Side::Own)?;
            if site.role.is_standby() && site.census == Some(Rollback::Role) && checked != site.census {
                return refused("shard 0 was recovered");
            }
            call.timeline(source_id).and_then(|timeline| call.apply(&timeline))
        })
    }

    fn copy_unversioned(&mut self) -> Result<(), BackupError> {
        self.once(|call| call.site(Side::Peer).map(drop).and(call.held_site().map(drop)))
    }

    fn await_indexes(&mut self) -> Result<(), BackupError> {
        self.once(|call| call.site(Side::Own).map(drop))
    }

    fn advance_versions(&mut self, floor: u64) -> Result<(), BackupError> {
        self.once(|call| call.held_site().map(|site| site.version = site.version.max(floor)))
    }

    fn read_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError> {
        let is_found = cluster_id != EMPTY && self.bug != Some(Bug::NoMarker);
        self.once(|call| Ok(call.location()?.marker.filter(|_| is_found)))
    }

    fn write_marker(&mut self, _: &str, marker: Marker) -> Result<(), BackupError> {
        self.once(|call| {
            // A later promotion writes another marker.
            call.world.now_ms = call.world.now_ms.max(marker.at_ms);
            call.location().map(|site| site.marker = site.marker.max(Some(marker)))
        })
    }

    fn read_own_marker(&mut self, cluster_id: &str) -> Result<Option<Marker>, BackupError> {
        let is_found = self.world.sites[self.actor.site].id != EMPTY && self.bug != Some(Bug::NoRetraction);
        self.once(|call| Ok(call.location()?.marker.filter(|_| is_found && cluster_id != EMPTY)))
    }

    fn retract_markers(&mut self, _: &str, last: Marker) -> Result<(), BackupError> {
        self.once(|call| {
            call.location().map(|site| site.marker = site.marker.filter(|it| it.at_ms > last.at_ms))
        })
    }

    /// The world has no third site.
    fn read_foreign_markers(&mut self, _: &str) -> Result<Vec<Marker>, BackupError> {
        if self.bug != Some(Bug::NoLocationCheck) {
            self.once(|call| call.location().map(drop))?;
        }
        Ok(Vec::new())
    }

    fn observer(&self) -> &dyn Observer {
        &()
    }
}

/// The next process of the same name is another one.
fn forget_owner(role: &mut Role) {
    role.progress.owner.clear();
    if let Some(lease) = &mut role.progress.lease {
        lease.until_ms = 0;
        lease.holder = Holder::Follower;
    }
}

fn unavailable<T>() -> Result<T, BackupError> {
    Err(BackupError::Unavailable("unreachable".to_owned()))
}

fn without_output<T>(flow: Flow<T>) -> Flow<()> {
    match flow {
        Flow::Continue => Flow::Continue,
        Flow::Idle => Flow::Idle,
        Flow::Wait(note) => Flow::Wait(note),
        Flow::Retry(failure) => Flow::Retry(failure),
        Flow::Done(_) => Flow::Done(()),
    }
}
