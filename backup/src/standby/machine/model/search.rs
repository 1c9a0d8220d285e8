//! Visits every reachable state, breadth first, and checks the fourth rule in those where no command runs.
//!
//! A step depends only on the world and on one process. So worlds and processes are numbered, each step is computed
//! once, and a state is a few numbers. States are compared in full, not by a fingerprint.

#![allow(clippy::disallowed_types, reason = "these tables have a fixed hasher, and are never iterated")]

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::rc::Rc;

use krita_proto::v1::ClusterMode;

use super::world::{Actor, Event, Job, NAMES, Site, World};
use super::{Bounds, Bug, Command, Rule};
use crate::standby::OnDivergence;
use crate::standby::machine::advice::{Other, Remedy};
use crate::standby::machine::demotion::{Demotion, Guard, Undo};
use crate::standby::machine::following::Following;
use crate::standby::machine::promotion::{Kind, Promoting, Step};
use crate::standby::machine::{Flow, Lifetime};

/// The operators come first. A service in slot n runs at site n % 2.
const SLOTS: [&str; 6] = ["operator 1", "operator 2", "follower 1", "follower 2", "archiver 1", "archiver 2"];
const OPERATORS: usize = 2;
/// An operator who runs no command.
const NOBODY: u32 = u32::MAX;
/// How many commands may be needed to get back to a primary with a standby.
const REMEDIES_MAX: usize = 5;

type Table<K, V> = HashMap<K, V, BuildHasherDefault<Mixer>>;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    world: u32,
    actors: [u32; SLOTS.len()],
    commands: u8,
    writes: u8,
    faults: u8,
}

/// Each names a slot or a site.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Action {
    Start(usize),
    Step(usize),
    /// A step whose call has its effect, and then fails.
    Interrupt(usize),
    Kill(usize),
    Undergo(Event, usize),
}

#[derive(Clone)]
struct Outcome {
    world: u32,
    /// `None` if the process has ended.
    actor: Option<u32>,
    /// What the process prints when it pauses or ends; `None` if it continues.
    pause: Option<Rc<str>>,
}

pub(super) struct Search<'a> {
    bounds: &'a Bounds,
    bug: Option<Bug>,
    worlds: Numbering<World>,
    actors: Numbering<Actor>,
    outcomes: Table<(u32, u32, Action), Outcome>,
    /// What each slot has after its process has ended.
    restarted: [u32; SLOTS.len()],
    recoveries: Table<State, Result<(), Rule>>,
    /// Those that have had the checks that depend on no running service.
    checked_worlds: Table<u32, ()>,
}

impl<'a> Search<'a> {
    /// Returns the number of states, or the first broken rule with a shortest path to it.
    pub(super) fn run(bounds: &'a Bounds, bug: Option<Bug>) -> Result<usize, (Rule, String)> {
        let mut search = Self {
            bounds,
            bug,
            worlds: Numbering::new(),
            actors: Numbering::new(),
            outcomes: Table::default(),
            restarted: [NOBODY; SLOTS.len()],
            recoveries: Table::default(),
            checked_worlds: Table::default(),
        };
        let first = search.set_up();
        let mut seen = Table::default();
        seen.insert(first, ());
        let mut queue = vec![(first, 0, Action::Start(0))];
        let mut visited = 0;
        while let Some(&(state, ..)) = queue.get(visited) {
            if let Err(rule) = search.check(state) {
                return Err((rule, search.describe(&queue, visited)));
            }
            for (action, next) in search.successors(state) {
                if seen.insert(next, ()).is_none() {
                    queue.push((next, visited, action));
                }
            }
            visited += 1;
        }
        Ok(visited)
    }

    /// Lets west become the standby of east, and runs the commands that precede the search.
    fn set_up(&mut self) -> State {
        let Bounds { commands, writes, faults, service_flag, history, .. } = *self.bounds;
        for (site, name) in NAMES.into_iter().enumerate() {
            let follower = Job::Follow(Following::new(service_flag, Lifetime::Service));
            let guard = Job::Guard(Guard::Look { cluster_id: name.to_owned() });
            for (slot, job) in [(OPERATORS + site, follower), (OPERATORS + 2 + site, guard)] {
                self.restarted[slot] =
                    self.actors.number(Actor { name: SLOTS[slot], site, job, has_wrong_location: false });
            }
        }
        let mut state = State {
            world: self.worlds.number(World::new()),
            actors: self.restarted,
            commands,
            writes,
            faults,
        };
        self.settle(&mut state);
        for &(command, site) in history {
            assert_eq!(&*self.execute(&mut state, command, site), "");
            self.act(&mut state, Action::Undergo(Event::Write, site));
            self.settle(&mut state);
        }
        state
    }

    fn successors(&mut self, state: State) -> Vec<(Action, State)> {
        let bounds = self.bounds;
        let mut found = Vec::new();
        if let Some(slot) = (0..OPERATORS).find(|slot| state.commands > 0 && state.actors[*slot] == NOBODY) {
            for &(command, site) in bounds.menu {
                let mut next = State { commands: state.commands - 1, ..state };
                next.actors[slot] = self.start(command, site, slot);
                found.push((Action::Start(slot), next));
            }
        }
        let after_fault =
            (state.faults > 0).then_some(State { faults: state.faults.saturating_sub(1), ..state });
        let after_write =
            (state.writes > 0).then_some(State { writes: state.writes.saturating_sub(1), ..state });
        let possible = Vec::from_iter(
            bounds.events.iter().filter(|it| after_fault.is_some() && self.may_occur(**it, state)),
        );
        let mut add = |action, paid: Option<State>| {
            let Some(paid) = paid else { return };
            let mut next = paid;
            self.act(&mut next, action);
            if next != paid {
                found.push((action, next));
            }
        };
        for slot in 0..SLOTS.len() {
            let is_stopped =
                (OPERATORS..OPERATORS + 2).contains(&slot) && !bounds.followers.contains(&(slot % 2));
            if state.actors[slot] != NOBODY && !is_stopped {
                add(Action::Step(slot), Some(state));
                add(Action::Kill(slot), Some(state));
                add(Action::Interrupt(slot), after_fault.filter(|_| bounds.interrupts_calls));
            }
        }
        for site in 0..NAMES.len() {
            add(Action::Undergo(Event::Write, site), after_write);
            add(Action::Undergo(Event::Archive, site), Some(state));
            add(Action::Undergo(Event::Return, site), (state.faults < bounds.faults).then_some(state));
            possible.iter().for_each(|event| add(Action::Undergo(**event, site), after_fault));
        }
        found
    }

    /// A forced recovery after a promotion's last census is one of the new primary, so its loss is accepted.
    fn may_occur(&self, event: Event, state: State) -> bool {
        let mut jobs =
            state.actors[..OPERATORS].iter().filter(|it| **it != NOBODY).map(|it| &self.actors.get(*it).job);
        let is_late =
            |step| matches!(step, Step::Commit(_) | Step::Mark(_) | Step::CheckCommit(_) | Step::Promote(_));
        let is_decided = |job: &Job| matches!(job, Job::Promote(it) if is_late(it.step));
        !matches!(event, Event::RollBackData | Event::RollBackRole | Event::RollBackDemotion)
            || !jobs.any(is_decided)
    }

    fn start(&mut self, command: Command, site: usize, slot: usize) -> u32 {
        let job = match command {
            Command::Demote => Job::Demote(Demotion::Begin),
            Command::Undo => Job::Undo(Undo::Begin { is_forced: false }),
            Command::ForceUndo => Job::Undo(Undo::Begin { is_forced: true }),
            Command::Promote(kind) => Job::Promote(Promoting::new(kind, false)),
            Command::PromoteIncomplete(kind) => Job::Promote(Promoting::new(kind, true)),
            Command::SwitchWithWrongLocation => Job::Promote(Promoting::new(Kind::Planned, false)),
            Command::Follow(flag) => Job::Follow(Following::new(flag, Lifetime::OneRole)),
        };
        let has_wrong_location = command == Command::SwitchWithWrongLocation;
        self.actors.number(Actor { name: SLOTS[slot], site, job, has_wrong_location })
    }

    /// Returns what the process has printed, if it pauses or ends.
    fn act(&mut self, state: &mut State, action: Action) -> Option<Rc<str>> {
        let actor = match action {
            Action::Step(slot) | Action::Interrupt(slot) => state.actors[slot],
            Action::Start(_) | Action::Kill(_) | Action::Undergo(..) => NOBODY,
        };
        let key = (state.world, actor, action);
        let outcome = self.outcomes.get(&key).cloned().unwrap_or_else(|| {
            let outcome = self.compute(key);
            self.outcomes.insert(key, outcome.clone());
            outcome
        });
        state.world = outcome.world;
        if let Action::Step(slot) | Action::Interrupt(slot) | Action::Kill(slot) = action {
            state.actors[slot] = outcome.actor.unwrap_or(self.restarted[slot]);
        }
        outcome.pause
    }

    fn compute(&mut self, (before, actor, action): (u32, u32, Action)) -> Outcome {
        let mut world = self.worlds.get(before).clone();
        let mut outcome = Outcome { world: before, actor: None, pause: None };
        match action {
            Action::Start(_) => unreachable!("a start does not change the world"),
            Action::Undergo(event, site) => world.undergo(event, site, self.bug),
            Action::Kill(slot) => world.end(SLOTS[slot]),
            Action::Step(slot) | Action::Interrupt(slot) => {
                let mut actor = self.actors.get(actor).clone();
                let flow = world.step(&mut actor, action == Action::Interrupt(slot), self.bug);
                if matches!(flow, Ok(Flow::Done(())) | Err(_)) {
                    assert!(slot < OPERATORS || matches!(actor.job, Job::Guard(_)), "a service has exited");
                    world.end(actor.name);
                } else {
                    outcome.actor = Some(self.actors.number(actor));
                }
                outcome.pause = match flow {
                    Ok(Flow::Continue) => None,
                    Ok(Flow::Idle | Flow::Done(())) => Some("".into()),
                    Ok(Flow::Wait(note)) => Some(note.into()),
                    Ok(Flow::Retry(failure)) | Err(failure) => Some(failure.to_string().into()),
                };
            }
        }
        if world != *self.worlds.get(before) {
            outcome.world = self.worlds.number(world);
        }
        outcome
    }

    /// Commands can be killed in every state, so those without a command cover all that an operator can find.
    fn check(&mut self, state: State) -> Result<(), Rule> {
        self.worlds.get(state.world).broken.map_or(Ok(()), Err)?;
        if state.actors[..OPERATORS] != [NOBODY; OPERATORS] {
            return Ok(());
        }
        let mut state = State { commands: 0, writes: 0, faults: 0, ..state };
        if self.checked_worlds.insert(state.world, ()).is_none() {
            for site in 0..NAMES.len() {
                self.check_retraction(state, site)?;
                self.check_salvage(state, site)?;
            }
        }
        self.run_services(&mut state);
        self.recoveries.get(&state).copied().unwrap_or_else(|| {
            let result = self.recover(state);
            self.recoveries.insert(state, result);
            result
        })
    }

    /// Once a site follows again, no marker is left for an archiver that starts later.
    fn check_retraction(&mut self, mut state: State, site: usize) -> Result<(), Rule> {
        if self.worlds.get(state.world).sites.iter().any(Site::is_lost) {
            return Ok(());
        }
        self.act(&mut state, Action::Kill(OPERATORS + site));
        let is_following = self.run_to_pause(&mut state, OPERATORS + site).is_empty();
        let is_threatened = self.worlds.get(state.world).sites[1 - site].is_threatened();
        if is_following && is_threatened { Err(Rule::HealthyPrimaryStays) } else { Ok(()) }
    }

    /// The advice keeps what a lost site has archived, even if no follower runs as a service.
    fn check_salvage(&mut self, mut state: State, site: usize) -> Result<(), Rule> {
        let world = self.worlds.get(state.world);
        let other = &world.sites[1 - site];
        if !other.is_lost() || world.forced > u8::from(other.has_started_empty()) {
            return Ok(());
        }
        let archived = other.archived();
        if let Some((remedy, _)) = remedy_at(world, site) {
            self.apply(&mut state, remedy, site);
        }
        let has_all = archived & !self.worlds.get(state.world).sites[site].data == 0;
        if has_all { Ok(()) } else { Err(Rule::AdviceKeepsArchivedWrites) }
    }

    /// An operator starts at either site, and does what its status says. Whatever is lost stays lost.
    fn recover(&mut self, start: State) -> Result<(), Rule> {
        'orders: for order in [[0, 1], [1, 0]] {
            let mut state = start;
            for _ in 0..=REMEDIES_MAX {
                self.settle(&mut state);
                let world = self.worlds.get(state.world).clone();
                world.broken.map_or(Ok(()), Err)?;
                let roles = [0, 1].map(|site| role_of(&world, site));
                let is_intact = world.sites.iter().all(|site| !site.is_lost() && !site.is_location_lost);
                if is_intact && roles == [Other::Primary; 2] && !world.is_unmarked {
                    return Err(Rule::OldPrimaryDemotesItself);
                }
                if is_intact && world.forced > 0 && self.worlds.get(start.world).forced == 0 {
                    return Err(Rule::StatusLeadsBack);
                }
                let is_following = |site: usize| {
                    let role = &world.sites[site].role;
                    role.progress.owner == SLOTS[OPERATORS + site]
                        && role
                            .progress
                            .position
                            .is_some_and(|it| it.version == world.sites[1 - site].version)
                };
                let is_protected = (0..2).any(is_following);
                if roles.iter().filter(|it| **it == Other::Primary).count() == 1
                    && (is_protected || !is_intact)
                {
                    continue 'orders;
                }
                let (remedy, site) = order
                    .into_iter()
                    .find_map(|site| remedy_at(&world, site))
                    .ok_or(Rule::StatusLeadsBack)?;
                // The applications may use either of two primaries.
                let site = if let Remedy::DemoteUnused { .. } = remedy { order[0] } else { site };
                self.apply(&mut state, remedy, site);
            }
            return Err(Rule::StatusLeadsBack);
        }
        Ok(())
    }

    /// Runs the advised command, and then again with the flags that its refusal names.
    fn apply(&mut self, state: &mut State, remedy: Remedy, site: usize) {
        let (mut command, site) = match remedy {
            Remedy::Demote | Remedy::DemoteUnused { .. } => (Command::Demote, site),
            Remedy::Salvage if self.bug == Some(Bug::NoSalvage) => (Command::ForceUndo, site),
            Remedy::Salvage => {
                self.execute(state, Command::Follow(OnDivergence::Refuse), site);
                let is_loaded = self.worlds.get(state.world).sites[site].role.is_standby();
                (if is_loaded { Command::Promote(Kind::Forced) } else { Command::ForceUndo }, site)
            }
            Remedy::Undo => (Command::Undo, site),
            Remedy::ForceUndo => (Command::ForceUndo, site),
            Remedy::Follow => (Command::Follow(OnDivergence::Refuse), site),
            Remedy::Switch => (Command::Promote(Kind::Planned), site),
            Remedy::SwitchThere => (Command::Promote(Kind::Planned), 1 - site),
            Remedy::ForcePromotion => (Command::Promote(Kind::Forced), site),
        };
        for _ in 0..3 {
            let message = self.execute(state, command, site);
            let mut world = self.worlds.get(state.world).clone();
            // After one ordinary forced promotion, the runbook's flag must suffice, unless it was used before.
            let is_ordinary =
                world.forced <= 1 && !world.is_unmarked && !world.sites[site].role.is_flag_spent();
            let code = message.split_once("--replace-data ").filter(|_| !is_ordinary);
            command = match (command, code) {
                (Command::Follow(_), Some((_, code))) => {
                    world.waive(site);
                    state.world = self.worlds.number(world);
                    Command::Follow(OnDivergence::Replace(code.parse().unwrap()))
                }
                _ if message.contains("add --discard-data") => Command::Follow(OnDivergence::Discard),
                _ if message.contains("--allow-incomplete") => Command::PromoteIncomplete(Kind::Offline),
                _ if message.contains("--offline") => Command::Promote(Kind::Offline),
                _ => return,
            };
        }
    }

    /// Runs one command beside the archivers, and returns its last message.
    fn execute(&mut self, state: &mut State, command: Command, site: usize) -> Rc<str> {
        state.actors[0] = self.start(command, site, 0);
        let mut message = self.run_to_pause(state, 0);
        if state.actors[0] != NOBODY {
            self.act(state, Action::Undergo(Event::Archive, 1 - site));
            message = self.run_to_pause(state, 0);
            self.act(state, Action::Kill(0));
        }
        message
    }

    fn settle(&mut self, state: &mut State) {
        (0..3).for_each(|_| self.run_services(state));
    }

    fn run_services(&mut self, state: &mut State) {
        for slot in OPERATORS..SLOTS.len() {
            self.act(state, Action::Undergo(Event::Archive, 1 - slot % 2));
            self.run_to_pause(state, slot);
        }
    }

    fn run_to_pause(&mut self, state: &mut State, slot: usize) -> Rc<str> {
        (0..100).find_map(|_| self.act(state, Action::Step(slot))).expect("no process spins")
    }

    fn describe(&self, queue: &[(State, usize, Action)], mut at: usize) -> String {
        let mut lines = vec![format!("{:?}", self.worlds.get(queue[at].0.world))];
        while at > 0 {
            let (_, parent, action) = queue[at];
            lines.push(match action {
                Action::Step(slot) | Action::Interrupt(slot) => {
                    let Actor { site, job, .. } = self.actors.get(queue[parent].0.actors[slot]);
                    format!("{action:?} at {}: {job:?}", NAMES[*site])
                }
                Action::Start(_) | Action::Kill(_) | Action::Undergo(..) => format!("{action:?}"),
            });
            at = parent;
        }
        lines.reverse();
        lines.join("\n")
    }
}

fn role_of(world: &World, site: usize) -> Other {
    match world.sites[site].role.mode {
        _ if world.sites[site].is_lost() => Other::Lost,
        ClusterMode::Primary => Other::Primary,
        ClusterMode::Demoted => Other::Demoted,
        ClusterMode::Loading | ClusterMode::Following => Other::Standby,
    }
}

/// The line of a site's status that applies.
fn remedy_at(world: &World, site: usize) -> Option<(Remedy, usize)> {
    let other = role_of(world, 1 - site);
    let remedy = world.sites[site].role.advice().into_iter().find(|it| it.if_other == other)?.remedy;
    let other_can_undo = other == Other::Demoted && !world.sites[1 - site].role.is_replaced();
    let applies = !(world.sites[site].is_lost() || remedy == Remedy::ForceUndo && other_can_undo);
    applies.then_some((remedy, site))
}

/// Gives equal values the same number.
struct Numbering<T> {
    values: Vec<Rc<T>>,
    numbers: Table<Rc<T>, u32>,
}

impl<T: Hash + Eq> Numbering<T> {
    fn new() -> Self {
        Self { values: Vec::new(), numbers: Table::default() }
    }

    fn number(&mut self, value: T) -> u32 {
        *self.numbers.entry(Rc::new(value)).or_insert_with_key(|value| {
            self.values.push(value.clone());
            self.values.len() as u32 - 1
        })
    }

    fn get(&self, number: u32) -> &T {
        &self.values[number as usize]
    }
}

/// Multiplicative hashing. This crate's tests are not optimized, and the standard hasher would dominate their time.
#[derive(Default)]
struct Mixer(u64);

impl Hasher for Mixer {
    fn write(&mut self, mut bytes: &[u8]) {
        while let [a, b, c, d, rest @ ..] = bytes {
            self.write_u64(*a as u64 | (*b as u64) << 8 | (*c as u64) << 16 | (*d as u64) << 24);
            bytes = rest;
        }
        while let [byte, rest @ ..] = bytes {
            self.write_u64(*byte as u64);
            bytes = rest;
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ self.0 >> 32 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }
}
