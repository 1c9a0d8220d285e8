//! Balances leaderships over all cores of the cluster, for `balance_cores`.
//!
//! A *chain* passes one leadership from a core to another replica's core, which passes on one of its own, and so on,
//! until it reaches a core that leads at least two shards fewer than the first. Each chain lowers the sum of the
//! squared counts. When none is left, no other choice of leaders is more even (Harvey, Ladner, Lovász and Tamir,
//! "Semi-matchings for bipartite graphs and load balancing", 2006).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use krita_proto::ordering::SortCold as _;

use crate::planner::leaders::{can_lead, may_lead};
use crate::planner::table::Table;

/// A node's index, and the number of one of its cores.
type Core = (u32, usize);

/// Plans at most one chain for each core.
pub(super) fn balance(table: &mut Table<'_>) {
    let mut leaders = Leaders::new(table);
    leaders.replace_unavailable(table);
    let mut starts: Vec<Core> = leaders.led.keys().copied().filter(|(at, _)| can_lead(table, *at)).collect();
    starts.sort_cold_by_key(|core| Reverse(leaders.count(*core)));
    for start in starts {
        if table.is_leader_limit_reached() {
            return;
        }
        // The chain is listed from its end. If the limit cuts it short, what remains is a shorter chain.
        for (row, to) in leaders.chain(table, start) {
            leaders.hand_over(table, row, to);
        }
    }
}

struct Leaders {
    /// The rows of the shards that each core leads.
    led: BTreeMap<Core, Vec<usize>>,
    /// The cores that a failed search has reached. Searches start at ever emptier cores, so no later chain uses them.
    exhausted: BTreeSet<Core>,
}

impl Leaders {
    fn new(table: &Table<'_>) -> Self {
        let mut rows: Vec<usize> =
            (0..table.rows.len()).filter(|row| table.rows[*row].footprint.range.is_some()).collect();
        // Chains prefer the shards that changed longest ago, so that a leader whom an operator has just chosen stays.
        rows.sort_by_cached_key(|row| table.shard(*row).version);
        let mut led: BTreeMap<Core, Vec<usize>> = BTreeMap::new();
        for row in rows {
            led.entry(core(table, row, table.rows[row].leader)).or_default().push(row);
        }
        Self { led, exhausted: BTreeSet::new() }
    }

    fn count(&self, core: Core) -> usize {
        self.led.get(&core).map_or(0, Vec::len)
    }

    /// Gives each shard whose preferred leader cannot lead to the replica on the emptiest core.
    fn replace_unavailable(&mut self, table: &mut Table<'_>) {
        for row in 0..table.rows.len() {
            if !table.may_move(row) || can_lead(table, table.rows[row].leader) {
                continue;
            }
            let able = table.rows[row].holders.iter().copied().filter(|at| may_lead(table, row, *at));
            let emptiest =
                able.min_by_key(|at| (self.count(core(table, row, *at)), table.nodes[*at as usize].leaders));
            if let Some(to) = emptiest {
                self.hand_over(table, row, to);
            }
        }
    }

    /// The shortest chain from a core, as (row, new leader's node) from the last link to the first; empty if none.
    fn chain(&mut self, table: &mut Table<'_>, start: Core) -> Vec<(usize, u32)> {
        let count = self.count(start);
        if count < 2 || self.exhausted.contains(&start) {
            return Vec::new();
        }
        // For each core, the shard whose leadership it would receive, and the core that would give it.
        let mut reached: BTreeMap<Core, (usize, Core)> = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(from) = queue.pop_front() {
            let rows = self.led.get(&from).map_or(&[][..], Vec::as_slice);
            table.operations += rows.len() as u64;
            for row in rows.iter().copied().filter(|row| table.may_move(*row)) {
                for at in table.rows[row].holders.iter().copied().filter(|at| may_lead(table, row, *at)) {
                    let to = core(table, row, at);
                    if to == start || reached.contains_key(&to) || self.exhausted.contains(&to) {
                        continue;
                    }
                    reached.insert(to, (row, from));
                    if self.count(to) + 2 <= count {
                        return trace(&reached, to);
                    }
                    queue.push_back(to);
                }
            }
        }
        self.exhausted.extend(reached.into_keys().chain([start]));
        Vec::new()
    }

    fn hand_over(&mut self, table: &mut Table<'_>, row: usize, to: u32) {
        self.led.entry(core(table, row, table.rows[row].leader)).or_default().retain(|led| *led != row);
        self.led.entry(core(table, row, to)).or_default().push(row);
        table.lead(row, to);
    }
}

fn core(table: &Table<'_>, row: usize, at: u32) -> Core {
    (at, table.assigned_core(row, at))
}

fn trace(reached: &BTreeMap<Core, (usize, Core)>, mut end: Core) -> Vec<(usize, u32)> {
    let mut chain = Vec::new();
    while let Some((row, from)) = reached.get(&end) {
        chain.push((*row, end.0));
        end = *from;
    }
    chain
}
