//! The member table, which excludes this node, and the probe order.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use krita_runtime::Instant;

use super::member::{Change, Member, NodeUuid, Record, State, VitalsNews};
use super::options::Options;
use super::random::Random;

/// All members by uuid, including those that are gone.
#[derive(Clone, Debug)]
pub(super) struct Table {
    me: NodeUuid,
    members: BTreeMap<NodeUuid, Member>,
    /// The probe order. Each member that is not gone appears in it once. The order is shuffled after each round.
    order: Vec<NodeUuid>,
    next: usize,
    /// The number of members that are not gone.
    present: usize,
}

impl Table {
    pub(super) fn new(me: NodeUuid) -> Self {
        Self { me, members: BTreeMap::new(), order: Vec::new(), next: 0, present: 0 }
    }

    pub(super) fn get(&self, uuid: NodeUuid) -> Option<&Member> {
        self.members.get(&uuid)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the members whose UUID is greater than `after`, or all members for `None`.
    pub(super) fn after(&self, after: Option<NodeUuid>) -> impl Iterator<Item = &Member> {
        let from = after.map_or(Unbounded, Excluded);
        self.members.range((from, Unbounded)).map(|(_, member)| member)
    }

    /// The number of nodes in the cluster that are not gone, including this one.
    pub(super) fn nodes(&self) -> usize {
        self.present + 1
    }

    /// Returns the sorted UUIDs of the members that are in one of `states`.
    pub(super) fn in_states(&self, states: &[State]) -> Vec<NodeUuid> {
        let wanted = |member: &&Member| states.contains(&member.state);
        self.members.values().filter(wanted).map(|member| member.uuid).collect()
    }

    /// Merges a record. Returns `None` if the record is refused, because its node has been gone for too long or the
    /// table is full.
    pub(super) fn merge(
        &mut self,
        now: Instant,
        record: &Record,
        options: &Options,
        random: &mut Random,
    ) -> Option<Change> {
        debug_assert_ne!(record.uuid, self.me);
        let Some(member) = self.members.get_mut(&record.uuid) else {
            return self.insert(now, record, options, random);
        };
        let was_gone = member.state.is_gone();
        let change = member.merge(now, record);
        match (was_gone, member.state.is_gone()) {
            (false, true) => self.present -= 1,
            (true, false) => self.schedule(record.uuid, random),
            (false, false) | (true, true) => {}
        }
        Some(change)
    }

    fn insert(
        &mut self,
        now: Instant,
        record: &Record,
        options: &Options,
        random: &mut Random,
    ) -> Option<Change> {
        let gone = record.state.is_gone();
        if gone && record.gone_for >= options.tombstone_ttl {
            return None;
        }
        if self.members.len() >= options.members_max && (gone || !self.forget_oldest_gone()) {
            return None;
        }
        self.members.insert(record.uuid, Member::new(now, record));
        if !gone {
            self.schedule(record.uuid, random);
        }
        Some(Change { before: None, status: true, profile: true, vitals: true, stale: false })
    }

    /// Counts a new or returning member, and inserts it at a random position in the probe order.
    fn schedule(&mut self, uuid: NodeUuid, random: &mut Random) {
        self.present += 1;
        // The member may still be in `order` if it was gone only briefly.
        if !self.order.contains(&uuid) {
            let at = random.below(self.order.len() + 1);
            self.order.insert(at, uuid);
        }
    }

    fn forget_oldest_gone(&mut self) -> bool {
        let gone = self.members.values().filter_map(|member| Some((member.gone_at?, member.uuid)));
        let Some((_, oldest)) = gone.min() else { return false };
        self.members.remove(&oldest);
        true
    }

    /// Removes the members that have been gone for `tombstone_ttl`, and returns them.
    pub(super) fn forget(&mut self, now: Instant, options: &Options) -> Vec<NodeUuid> {
        let expired = |member: &&Member| {
            member.gone_at.is_some_and(|gone_at| now.since(gone_at) >= options.tombstone_ttl)
        };
        let expired: Vec<NodeUuid> =
            self.members.values().filter(expired).map(|member| member.uuid).collect();
        for uuid in &expired {
            self.members.remove(uuid);
        }
        expired
    }

    pub(super) fn merge_vitals(&mut self, news: &VitalsNews) -> bool {
        self.members.get_mut(&news.uuid).is_some_and(|member| member.merge_vitals(news.vitals))
    }

    /// Records the time of a member's last message.
    pub(super) fn record_contact(&mut self, uuid: NodeUuid, now: Instant) {
        if let Some(member) = self.members.get_mut(&uuid) {
            member.last_seen_at = Some(now);
        }
    }

    /// Records a successful probe, and whether the ack came directly or through a helper.
    pub(super) fn reached(&mut self, uuid: NodeUuid, directly: bool, now: Instant) {
        if let Some(member) = self.members.get_mut(&uuid) {
            member.unreached_since = (!directly).then(|| member.unreached_since.unwrap_or(now));
        }
    }

    /// Returns the next member to probe. Each member is probed once per round, in an order that changes from round to
    /// round.
    pub(super) fn next_in_turn(&mut self, random: &mut Random) -> Option<NodeUuid> {
        for _ in 0..2 {
            while let Some(&uuid) = self.order.get(self.next) {
                self.next += 1;
                if self.members.get(&uuid).is_some_and(|member| !member.state.is_gone()) {
                    return Some(uuid);
                }
            }
            let members = &self.members;
            self.order.retain(|uuid| members.get(uuid).is_some_and(|member| !member.state.is_gone()));
            let all = self.order.len();
            random.choose(&mut self.order, all);
            self.next = 0;
        }
        None
    }

    /// The next alive member on the ring of UUIDs. Probing it gives every node a constant monitor.
    pub(super) fn next_on_ring(&self) -> Option<NodeUuid> {
        let after = self.members.range((Excluded(self.me), Unbounded));
        let from_start = self.members.range(..self.me);
        let alive = |member: &&Member| member.state == State::Alive;
        after.chain(from_start).map(|(_, member)| member).find(alive).map(|member| member.uuid)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::super::member::{Profile, StampedVitals};
    use super::*;

    fn record(random: &mut Random) -> Record {
        let states = [State::Alive, State::Suspect, State::Dead, State::Left];
        Record {
            uuid: NodeUuid([1 + u8::try_from(random.below(12)).expect("fits a byte"); 16]),
            incarnation: random.next() % 4,
            state: states[random.below(4)],
            profile: Arc::new(Profile { address: "a:1".into(), ..Profile::default() }),
            vitals: StampedVitals::default(),
            accusers: Vec::new(),
            gone_for: Duration::from_secs(random.next() % 100),
        }
    }

    fn check(table: &Table) {
        let present = table.members.values().filter(|member| !member.state.is_gone()).count();
        assert_eq!(present, table.present, "`present` counts the members that are not gone");
        for member in table.members.values().filter(|member| !member.state.is_gone()) {
            let times = table.order.iter().filter(|uuid| **uuid == member.uuid).count();
            assert_eq!(times, 1, "each member is in the probe order once");
        }
    }

    #[test]
    fn every_member_is_probed_once_per_round() {
        for seed in 0..200 {
            let mut random = Random::new(seed);
            let mut table = Table::new(NodeUuid([0; 16]));
            let options =
                Options { members_max: 8, tombstone_ttl: Duration::from_secs(60), ..Options::default() };
            for second in 0..200 {
                let now = Instant::from_nanoseconds(second * 1_000_000_000);
                let received = record(&mut random);
                table.merge(now, &received, &options, &mut random);
                if random.below(4) == 0 {
                    table.next_in_turn(&mut random);
                }
                if random.below(10) == 0 {
                    table.forget(now, &options);
                }
                assert!(table.members.len() <= options.members_max, "seed {seed}: the table is bounded");
                check(&table);
            }
            // From any starting position, twice as many probes as there are members include one full round.
            let all = table.nodes() - 1;
            let mut seen: Vec<NodeUuid> = Vec::new();
            for _ in 0..all * 2 {
                seen.extend(table.next_in_turn(&mut random));
            }
            let wanted = table.in_states(&[State::Alive, State::Suspect]);
            assert!(
                wanted.iter().all(|uuid| seen.contains(uuid)),
                "seed {seed}: every member is probed within two rounds"
            );
        }
    }
}
