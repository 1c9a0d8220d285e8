//! Data loss faults. A crashed replica may restart as a suspect with an older disk image, a shorter log, another hard
//! state, a corrupt state machine or an empty disk. A running replica may detect that its state is corrupt. Suspects
//! are always a minority. These faults use a separate random generator, so that they do not change the other runs.

use std::collections::BTreeSet;

use krita_raft::*;

use super::chance::Random;
use super::{Event, MILLISECOND, Node, World};
use crate::common::Disk;

/// The state of the data loss faults.
pub(super) struct DataLoss {
    chance: Random,
    /// The replicas that will lose data at their next restart.
    forgetting: BTreeSet<ReplicaId>,
    /// Messages from these replicas are delayed, so that they arrive after the sender's data loss.
    delayed_senders: BTreeSet<ReplicaId>,
}

/// A step of a fault scenario that is designed to make a data loss matter.
pub(super) enum Scenario {
    /// The replica crashes, and restarts shortly with data loss.
    Forget,
    /// The replica crashes and restarts with data loss, and is then partitioned from all replicas except `to`.
    Defect { to: ReplicaId },
    /// The replica crashes and stays down for two seconds.
    Crash,
    /// The replica is partitioned from all others.
    Isolate,
    /// All links work again, and all disks are fast.
    End,
}

/// How many earlier states of a disk are kept.
const PAST_MAX: usize = 6;

impl World {
    /// A world with data loss faults.
    pub(crate) fn forgetful(seed: u64, verbose: bool) -> Self {
        let mut world = World::new(seed, verbose);
        let chance = Random(seed.wrapping_mul(0xa076_1d64_78bd_642f));
        world.amnesia =
            Some(DataLoss { chance, forgetting: BTreeSet::new(), delayed_senders: BTreeSet::new() });
        world
    }

    /// Sometimes saves an image of the disk, to which a later fault may revert.
    pub(super) fn remember(&mut self, id: ReplicaId) {
        let Some(amnesia) = &mut self.amnesia else { return };
        if self.healed || !amnesia.chance.chance(1) {
            return;
        }
        let node = self.nodes.get_mut(&id).unwrap();
        let image = node.disk().clone();
        node.past.push_back(image);
        if node.past.len() > PAST_MAX {
            node.past.pop_front();
        }
    }

    /// Whether the suspects would still be a minority of the voters if `id` became suspect too.
    fn may_be_suspect(&self, id: ReplicaId) -> bool {
        let suspects = |other: &&ReplicaId| **other != id && self.nodes[*other].disk().suspect.is_some();
        let may = |half: &BTreeSet<ReplicaId>| {
            let others = half.iter().filter(suspects).count();
            !half.contains(&id) || others < half.len().saturating_sub(1) / 2
        };
        self.configurations_in_effect()
            .iter()
            .all(|current| may(&current.voters) && may(&current.voters_outgoing))
    }

    /// Whether the assumptions of `survey.rs` hold for a replica that starts with the configuration `initial`, unless
    /// its disk has a newer one. Only a minority loses data, so some voter has each committed entry.
    pub(super) fn may_survey(&self, id: ReplicaId, initial: &Configuration) -> bool {
        let node = &self.nodes[&id];
        let own = node.disk.membership();
        let known = if own.configuration == Configuration::default() { initial } else { &own.configuration };
        let in_memory =
            self.nodes.values().filter_map(|it| Some(it.replica.as_ref()?.raft.membership().clone()));
        let mut memberships = self.nodes.values().map(|it| it.disk().membership()).chain(in_memory);
        let misses_promotion = memberships.any(|other| {
            (other.set_by.term, other.set_by.index) > (own.set_by.term, own.set_by.index)
                && other.configuration.all_voters().any(|voter| !known.is_voter(voter))
        });
        !(node.has_lost_vote_or_membership && misses_promotion)
    }

    /// Randomly makes a restarting replica lose data.
    pub(super) fn may_forget(&mut self, id: ReplicaId) {
        let allowed = self.may_be_suspect(id);
        let Some(amnesia) = self.amnesia.as_mut().filter(|_| !self.healed && allowed) else { return };
        let chance = &mut amnesia.chance;
        if !amnesia.forgetting.remove(&id) && !chance.chance(50) {
            return;
        }
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk_before_loss.get_or_insert(node.disk.clone());
        let hard_states = [node.disk.hard_state, HardState::default()];
        let disk = &mut node.disk;
        let vote_and_members =
            |disk: &Disk| (disk.hard_state.term, disk.hard_state.vote, disk.configuration());
        let before = vote_and_members(disk);
        disk.suspect = Some(disk.suspect.unwrap_or(Suspicion::LostWrites));
        match chance.below(5) {
            0 => *disk = Disk { has_run: true, suspect: Some(Suspicion::LostWrites), ..Disk::default() },
            1 | 2 if !node.past.is_empty() => {
                let image = node.past[chance.below(node.past.len() as u64) as usize].clone();
                let suspect = Some(image.suspect.unwrap_or(Suspicion::LostWrites));
                *disk = Disk { suspect, ..image };
                if chance.chance(60) {
                    disk.hard_state = hard_states[chance.below(2) as usize];
                }
            }
            3 => {
                disk.checkpoint.digest ^= 1;
                disk.suspect = Some(Suspicion::NeedsSnapshot);
            }
            _ => {
                let first = disk.checkpoint.applied.0;
                let after = first + chance.below(disk.last().0 - first + 1);
                disk.truncate(Index(after));
                disk.hard_state = hard_states[chance.below(2) as usize];
            }
        }
        node.has_lost_vote_or_membership |= vote_and_members(disk) != before;
        self.totals.data_losses += 1;
        let text = format!("{id} has lost data: {:?} {:?}", disk.suspect, disk.hard_state);
        let text = format!("{text}, log {}..={}", disk.start.index, disk.last());
        self.trace(|| text);
    }

    /// Randomly makes a running replica, usually the leader, detect corruption.
    pub(super) fn may_corrupt(&mut self, id: ReplicaId) {
        let allowed = self.may_be_suspect(id);
        let now = self.clock(id);
        let Some(amnesia) = self.amnesia.as_mut().filter(|_| !self.healed && allowed) else { return };
        let chance = &mut amnesia.chance;
        let (happens, all) = (chance.chance(15), chance.chance(70));
        self.pump(id);
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(replica) = node.replica.as_mut().filter(|_| happens) else { return };
        // Writes in flight may still be acknowledged.
        node.disk_before_loss.get_or_insert(replica.disk_soon());
        node.reinstated_disks.extend(std::mem::take(&mut node.is_reinstated).then(|| replica.disk_soon()));
        let suspicion = if all { Suspicion::NeedsSnapshot } else { Suspicion::LostWrites };
        let suspicion = if replica.disk.suspect == Some(Suspicion::NeedsSnapshot) {
            Suspicion::NeedsSnapshot
        } else {
            suspicion
        };
        if suspicion == Suspicion::NeedsSnapshot {
            replica.machine.digest ^= 2;
            replica.disk.checkpoint.digest ^= 2;
            node.proposals.clear();
            node.reads.clear();
            node.reads_ready.clear();
        }
        replica.disk.suspect = Some(suspicion);
        replica.raft.become_suspect(now, suspicion);
        self.totals.corruptions += 1;
        self.trace(|| format!("{id} detects corruption: {suspicion:?}"));
        self.pump(id);
    }

    /// Sometimes starts a fault scenario that targets the leader.
    pub(super) fn may_start_scenario(&mut self) {
        let leads = |node: &Node| {
            node.replica.as_ref().is_some_and(|replica| replica.raft.status().role == RoleKind::Leader)
        };
        let Some(leader) = self.nodes.iter().find(|(_, node)| leads(node)).map(|(id, _)| *id) else { return };
        let Some(replica) = &self.nodes[&leader].replica else { return };
        let mut others = replica.raft.configuration().voters.clone();
        others.remove(&leader);
        let others: Vec<ReplicaId> = others.into_iter().collect();
        let Some(amnesia) = self.amnesia.as_mut().filter(|_| !self.healed) else { return };
        let chance = &mut amnesia.chance;
        if others.len() < 2 || !chance.chance(40) {
            return;
        }
        let first = chance.below(others.len() as u64) as usize;
        let others: Vec<ReplicaId> = others[first..].iter().chain(&others[..first]).copied().collect();
        let victims = &others[..others.len() / 2];
        match chance.chance(60) {
            true => self.slow_disk_scenario(leader, victims),
            false => self.transfer_scenario(leader, victims, others[others.len() - 1]),
        }
    }

    /// Slows down all disks except the victims', so that commits depend on the victims. Then the victims lose data, and
    /// the leader may fail.
    fn slow_disk_scenario(&mut self, leader: ReplicaId, victims: &[ReplicaId]) {
        self.trace(|| format!("slow disk scenario: leader {leader}, {victims:?} will lose data"));
        let Some(DataLoss { chance, delayed_senders, .. }) = &mut self.amnesia else { return };
        let slow_leader = chance.chance(40);
        if chance.chance(50) {
            delayed_senders.extend(victims);
        }
        for (id, node) in &mut self.nodes {
            let is_slow = !victims.contains(id) && (*id != leader || slow_leader);
            node.write_time = if is_slow { 300 + chance.below(2000) } else { 1 } * MILLISECOND;
        }
        let forget = 50 + chance.below(700);
        let fate = forget + chance.below(900);
        let (crashes, is_cut) = (chance.chance(50), chance.chance(50));
        for victim in victims {
            self.at(forget * MILLISECOND, *victim, Event::Scenario(Scenario::Forget));
        }
        if crashes {
            self.at(fate * MILLISECOND, leader, Event::Scenario(Scenario::Crash));
        } else if is_cut {
            self.at(fate * MILLISECOND, leader, Event::Scenario(Scenario::Isolate));
        }
        self.at(3000 * MILLISECOND, leader, Event::Scenario(Scenario::End));
    }

    /// The leader transfers leadership but does not learn that it succeeded. Then the victims lose the new term, and
    /// can reach only the old leader.
    fn transfer_scenario(&mut self, leader: ReplicaId, victims: &[ReplicaId], successor: ReplicaId) {
        self.trace(|| format!("transfer scenario: {leader} to {successor}, {victims:?} will lose data"));
        let now = self.clock(leader);
        for node in self.nodes.values_mut() {
            node.write_time = MILLISECOND;
        }
        if let Some(replica) = &mut self.nodes.get_mut(&leader).unwrap().replica {
            let _ = replica.raft.transfer_leadership(now, successor);
        }
        self.pump(leader);
        let Some(DataLoss { chance, .. }) = &mut self.amnesia else { return };
        let isolate = chance.below(1 + 2 * self.delay_max / MILLISECOND);
        let defect = isolate + 50 + chance.below(300);
        self.at(isolate * MILLISECOND, leader, Event::Scenario(Scenario::Isolate));
        for victim in victims {
            self.at(defect * MILLISECOND, *victim, Event::Scenario(Scenario::Defect { to: leader }));
        }
        self.at((defect + 2000) * MILLISECOND, leader, Event::Scenario(Scenario::End));
    }

    /// Just before the faults stop, makes a follower lose data. Its leader stays in place, and must detect the loss.
    pub(super) fn forget_last(&mut self) {
        let follows = |node: &Node| {
            node.replica.as_ref().is_some_and(|replica| replica.raft.status().role == RoleKind::Follower)
        };
        let followers: Vec<ReplicaId> =
            self.nodes.iter().filter(|(_, node)| follows(node)).map(|(id, _)| *id).collect();
        let Some(amnesia) = &mut self.amnesia else { return };
        if followers.is_empty() || amnesia.chance.chance(30) {
            return;
        }
        let victim = followers[amnesia.chance.below(followers.len() as u64) as usize];
        amnesia.forgetting.insert(victim);
        self.crash(victim);
        self.may_forget(victim);
    }

    /// Executes one step of a scenario.
    pub(super) fn run_scenario_step(&mut self, id: ReplicaId, step: Scenario) {
        if self.healed {
            return;
        }
        let others: Vec<ReplicaId> = self.nodes.keys().copied().filter(|other| *other != id).collect();
        match step {
            Scenario::Forget | Scenario::Defect { .. } => {
                let Some(amnesia) = &mut self.amnesia else { return };
                amnesia.forgetting.insert(id);
                amnesia.delayed_senders.remove(&id);
                let restart = 1 + amnesia.chance.below(8);
                self.crash(id);
                self.at(restart * MILLISECOND, id, Event::Restart);
                if let Scenario::Defect { to } = step {
                    self.cut.extend(others.into_iter().flat_map(|other| [(id, other), (other, id)]));
                    self.cut.remove(&(id, to));
                    self.cut.remove(&(to, id));
                }
            }
            Scenario::Crash => {
                self.crash(id);
                self.at(2000 * MILLISECOND, id, Event::Restart);
            }
            Scenario::Isolate => {
                self.cut.extend(others.into_iter().flat_map(|other| [(id, other), (other, id)]));
            }
            Scenario::End => {
                self.trace(|| "the scenario ends".to_string());
                self.cut.clear();
                for node in self.nodes.values_mut() {
                    node.write_time = MILLISECOND;
                }
            }
        }
    }

    /// Returns the extra delay of a message that `from` sends.
    pub(super) fn lag(&mut self, from: ReplicaId) -> u64 {
        let amnesia = self.amnesia.as_mut().filter(|_| !self.healed);
        let amnesia = amnesia.filter(|amnesia| amnesia.delayed_senders.contains(&from));
        amnesia.map_or(0, |amnesia| amnesia.chance.below(600) * MILLISECOND)
    }

    /// Records that a suspect has been healed: from now on, the durability check uses its actual disk.
    pub(super) fn record_healed(&mut self, id: ReplicaId) {
        self.totals.healed += 1;
        let Some(amnesia) = &mut self.amnesia else { return };
        let delay = amnesia.chance.below(300) * MILLISECOND;
        let node = self.nodes.get_mut(&id).unwrap();
        if let Some(replica) = &mut node.replica {
            // A leader that heals a replica also supplies a commit index.
            replica.may_lower_commit &= node.is_reinstated;
        }
        node.disk_before_loss = None;
        node.is_reinstated = false;
        node.reinstated_disks.clear();
        node.has_lost_vote_or_membership = false;
        let incarnation = node.incarnation;
        self.checks.durability_again();
        self.at(delay, id, Event::ClearSuspectMark { incarnation });
    }
}
