//! The cluster's events: a bounded list of what has happened, and why. Part of shard 0's state.
//!
//! The leader attaches an *annotation* to each command that it proposes: its log time, and the event that [`describe`]
//! derives from the command. A replica stores the event if the command takes effect. An event is therefore atomic with
//! its change, a duplicate command adds none, and replicas of different releases store the same text. An event's id is
//! the index of its log entry.
//!
//! A full list evicts the oldest event of its largest category, so a long resharding displaces only its own events.
//! Within the category `health`, it evicts from the node with the most events, so a flapping node does the same.

mod describe;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use describe::describe;
use krita_proto::events::{EVENTS_MAX, EventKind};
use krita_proto::old_logs;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;

use crate::refusal::{Effect, Outcome};
use crate::state::MetaState;
use crate::types::{JobNumber, NodeNumber, Version};

/// The events, and what the leader needs to detect a restart. Cloning it is cheap, because every command copies the
/// state.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EventLog {
    /// In the order of their ids; at most [`EVENTS_MAX`].
    events: Arc<Vec<Arc<v1::ClusterEvent>>>,
    /// How many events have been evicted.
    dropped: u64,
    /// The last known process of each member.
    processes: Arc<BTreeMap<NodeNumber, v1::MetaProcess>>,
}

impl EventLog {
    /// The events, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &v1::ClusterEvent> {
        self.events.iter().map(Arc::as_ref)
    }

    /// How many events have been evicted.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// The last recorded process of a member.
    pub fn process(&self, node: NodeNumber) -> Option<&v1::MetaProcess> {
        self.processes.get(&node)
    }

    /// Whether `process` is the member's first, or started after the recorded one. Gossip on a new leader may still
    /// report an earlier process, which has a lower incarnation.
    pub fn is_new(&self, process: &v1::MetaProcess) -> bool {
        let known = self.process(NodeNumber(process.node_number));
        known.is_none_or(|known| known.boot_id != process.boot_id && known.incarnation < process.incarnation)
    }

    /// `None` if nothing has been recorded, so that the snapshots of earlier feature versions are unchanged.
    pub(crate) fn to_wire(&self) -> Option<v1::MetaEvents> {
        (*self != Self::default()).then(|| v1::MetaEvents {
            events: self.iter().cloned().collect(),
            dropped: self.dropped,
            processes: self.processes.values().cloned().collect(),
        })
    }

    /// `None` if the message is not valid.
    pub(crate) fn from_wire(wire: v1::MetaEvents) -> Option<Self> {
        let is_valid = wire.events.len() <= EVENTS_MAX && wire.events.is_sorted_by(|a, b| a.id < b.id);
        let processes = wire.processes.into_iter().map(|process| (NodeNumber(process.node_number), process));
        is_valid.then(|| Self {
            events: Arc::new(wire.events.into_iter().map(Arc::new).collect()),
            dropped: wire.dropped,
            processes: Arc::new(processes.collect_tree()),
        })
    }

    fn push(&mut self, event: v1::ClusterEvent) {
        let events = Arc::make_mut(&mut self.events);
        events.push(Arc::new(event));
        if events.len() > EVENTS_MAX {
            events.remove(position_to_evict(events));
            self.dropped += 1;
        }
    }
}

/// The position of the oldest event of the largest category, and for `health`, of the node that has the most.
fn position_to_evict(events: &[Arc<v1::ClusterEvent>]) -> usize {
    let oldest = oldest_of_largest_group(events.iter().map(|event| event.category.as_str()).enumerate());
    let health = EventKind::NodeLost.category();
    if events[oldest].category != health {
        return oldest;
    }
    let of_health = events.iter().enumerate().filter(|(_, event)| event.category == health);
    oldest_of_largest_group(of_health.map(|(at, event)| (at, event.nodes.first().map_or("", String::as_str))))
}

/// Takes ascending positions with their groups. Of equally large groups, the one with the oldest event is chosen.
fn oldest_of_largest_group<'a>(members: impl Iterator<Item = (usize, &'a str)>) -> usize {
    let mut groups: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for (position, group) in members {
        groups.entry(group).or_insert((0, position)).0 += 1;
    }
    let largest = groups.into_values().max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest)));
    largest.map_or(0, |(_, oldest)| oldest)
}

fn names_deleted_prefix(event: &v1::ClusterEvent, feeds: &[crate::Feed]) -> bool {
    let Some(prefix) = &event.prefix else { return false };
    let is = |kind: EventKind| event.kind == kind.name();
    // An event has only the start of a long prefix.
    let has_feed = || feeds.iter().any(|feed| feed.prefix.starts_with(prefix));
    is(EventKind::RangeDeleted) || ((is(EventKind::FeedChanged) || is(EventKind::FeedDeleted)) && !has_feed())
}

impl MetaState {
    /// Whether the cluster records events and the times of jobs.
    pub fn records_events(&self) -> bool {
        self.feature >= old_logs::EVENTS
    }

    /// The events whose id is above `after`, for a client.
    pub fn events_after(&self, after: u64) -> v1::EventList {
        v1::EventList {
            events: self.events.iter().filter(|event| event.id > after).cloned().collect(),
            dropped: self.events.dropped,
            recording: self.records_events(),
        }
    }

    /// Whether an event names the prefix of a range delete or of a deleted feed.
    pub fn has_deleted_prefixes(&self) -> bool {
        self.events.iter().any(|event| names_deleted_prefix(event, self.feeds()))
    }

    /// Removes those prefixes from the events, because they can be parts of deleted keys.
    pub fn erase_deleted_prefixes(&mut self) {
        let feeds = self.feeds().to_vec();
        for event in
            Arc::make_mut(&mut self.events.events).iter_mut().filter(|it| names_deleted_prefix(it, &feeds))
        {
            Arc::make_mut(event).prefix = None;
        }
    }

    /// Applies the annotation of the command that was just applied with this outcome.
    pub(crate) fn annotate(&mut self, outcome: &Outcome, annotation: v1::MetaAnnotation) {
        let started: Option<JobNumber> = match outcome {
            Err(_) | Ok(Effect::Unchanged | Effect::AlreadyMember { .. }) => return,
            Ok(Effect::Changed | Effect::Joined { .. }) => None,
            Ok(Effect::JobStarted { job, .. }) => Some(*job),
        };
        let (id, at_ms) = (self.applied_index, annotation.at_ms);
        for job in self.jobs.values_mut().filter(|job| job.version == Version(id)) {
            if Some(job.number) == started {
                job.started_ms = at_ms;
            } else if job.state.has_ended() {
                // The clock of an earlier leader may have been ahead.
                job.ended_ms = at_ms.max(job.started_ms);
            }
        }
        if let Some(event) = annotation.event {
            let job = started.map_or(event.job, |job| job.0);
            self.events.push(v1::ClusterEvent { id, at_ms, job, ..event });
        }
    }

    /// Applies [`crate::Command::RecordProcesses`].
    pub(crate) fn record_processes(&mut self, processes: &[v1::MetaProcess]) -> Effect {
        let mut effect = Effect::Unchanged;
        for process in processes {
            let number = NodeNumber(process.node_number);
            if self.members.contains_key(&number) && self.events.is_new(process) {
                Arc::make_mut(&mut self.events.processes).insert(number, process.clone());
                effect = Effect::Changed;
            }
        }
        if effect == Effect::Changed {
            Arc::make_mut(&mut self.events.processes).retain(|number, _| self.members.contains_key(number));
        }
        effect
    }
}
