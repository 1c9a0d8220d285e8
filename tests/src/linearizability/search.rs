//! The search for an order: Wing & Gong's depth-first search with Lowe's memoization, without recursion.

use std::collections::BTreeSet;

use super::Limits;
use super::register::{Call, Problem, Register, Step};

/// How a search ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Found {
    /// A valid order exists.
    Order,
    /// No order exists.
    Nothing,
    /// The search exceeded its step limit.
    TooHard,
}

/// The longest order that a failed search reached, as positions in [`Problem::calls`], and the register after it.
pub(super) struct Longest {
    pub(super) order: Vec<usize>,
    pub(super) register: Register,
}

/// Searches for a valid order. Returns the result and the number of steps.
pub(super) fn search(problem: &Problem, limits: Limits) -> (Found, u64) {
    let mut search = Search::new(problem, limits);
    let found = search.run();
    (found, search.steps)
}

/// Searches, and returns the longest order found. Slower than [`search`].
pub(super) fn search_longest(problem: &Problem, limits: Limits) -> Longest {
    let mut search = Search::new(problem, limits);
    search.longest = Some(Longest { order: Vec::new(), register: Register::ABSENT });
    search.run();
    search.longest.expect("set above, and only replaced since")
}

/// Calls and returns in time order, as a circular doubly linked list. An operation can be removed and reinserted in
/// constant time. Entry 0 is the sentinel.
struct Timeline {
    next: Vec<u32>,
    previous: Vec<u32>,
    /// The operation, and whether this is its return.
    entries: Vec<(u32, bool)>,
    /// The positions of each operation's entries: the call and, if the outcome is known, the return.
    positions: Vec<(u32, Option<u32>)>,
}

const HEAD: u32 = 0;

impl Timeline {
    fn new(problem: &Problem) -> Self {
        // At equal times, calls come before returns. So an operation that starts as another ends is concurrent with it.
        let mut events = Vec::with_capacity(2 * problem.calls.len());
        for (position, call) in problem.calls.iter().enumerate() {
            let position = u32::try_from(position).expect("fewer than 2^32 operations");
            events.push((call.invoked_at, false, position));
            if let Some(at) = call.responded_at {
                events.push((at, true, position));
            }
        }
        events.sort_unstable();
        let count = u32::try_from(events.len() + 1).expect("fewer than 2^32 events");
        let mut positions = vec![(HEAD, None); problem.calls.len()];
        let mut entries = vec![(u32::MAX, false)];
        for (entry, (_, is_return, position)) in (1..count).zip(events) {
            entries.push((position, is_return));
            let place = &mut positions[position as usize];
            if is_return {
                place.1 = Some(entry);
            } else {
                place.0 = entry;
            }
        }
        let next = (0..count).map(|entry| (entry + 1) % count).collect();
        let previous = (0..count).map(|entry| (entry + count - 1) % count).collect();
        Self { next, previous, entries, positions }
    }

    fn unlink(&mut self, entry: u32) {
        let (previous, next) = (self.previous[entry as usize], self.next[entry as usize]);
        self.next[previous as usize] = next;
        self.previous[next as usize] = previous;
    }

    fn link(&mut self, entry: u32) {
        let (previous, next) = (self.previous[entry as usize], self.next[entry as usize]);
        self.next[previous as usize] = entry;
        self.previous[next as usize] = entry;
    }

    fn lift(&mut self, call: usize) {
        let (invocation, response) = self.positions[call];
        self.unlink(invocation);
        if let Some(response) = response {
            self.unlink(response);
        }
    }

    /// Undoes the last `lift` that has not been undone.
    fn put_back(&mut self, call: usize) {
        let (invocation, response) = self.positions[call];
        if let Some(response) = response {
            self.link(response);
        }
        self.link(invocation);
    }
}

/// The operations whose responses report a version. Tracks the lowest such version among the operations that are not
/// ordered yet.
struct Stated {
    /// Pairs of a version and an operation, in ascending order.
    by_version: Vec<(u64, usize)>,
    /// Each operation's position in `by_version`.
    positions: Vec<Option<usize>>,
    /// Every operation before this position is ordered.
    first_left: usize,
}

impl Stated {
    fn new(problem: &Problem) -> Self {
        let stated = |(position, call): (usize, &Call)| {
            let version = call.step.stated_version()?;
            call.responded_at.map(|_| (version, position))
        };
        let mut by_version: Vec<(u64, usize)> = problem.calls.iter().enumerate().filter_map(stated).collect();
        by_version.sort_unstable();
        let mut positions = vec![None; problem.calls.len()];
        for (place, &(_, position)) in by_version.iter().enumerate() {
            positions[position] = Some(place);
        }
        Self { by_version, positions, first_left: 0 }
    }

    /// Returns the lowest version stated by an operation that is not `ordered`.
    fn lowest_left(&mut self, ordered: &[bool]) -> u64 {
        while let Some(&(version, position)) = self.by_version.get(self.first_left) {
            if !ordered[position] {
                return version;
            }
            self.first_left += 1;
        }
        u64::MAX
    }

    fn put_back(&mut self, call: usize) {
        if let Some(place) = self.positions[call] {
            self.first_left = self.first_left.min(place);
        }
    }
}

/// Which operations the scan considers. Operations with a known outcome come first, so that an unknown write is tried
/// only after all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pass {
    Known,
    Unknown,
}

/// The result of trying one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    /// The operation becomes the next one in the order.
    Chosen,
    /// The operation does not fit here, or leads to a state that was already visited.
    Passed,
    /// The operation fits and changes nothing, but leads to no valid order. This proves that no other choice leads to a
    /// valid order either.
    DeadEnd,
}

/// One chosen operation, and the state that it was applied to.
struct Choice {
    call: usize,
    /// The operation leaves the register unchanged. Every valid order from here can begin with it, so there is no
    /// alternative to try.
    without_alternative: bool,
    register_before: Register,
    needed_before: Option<Register>,
}

struct Search<'a> {
    problem: &'a Problem,
    limits: Limits,
    timeline: Timeline,
    ordered: Vec<bool>,
    /// The number of operations with a known outcome that are not ordered yet.
    known_left: usize,
    /// The known operations that state a version, sorted by that version. Versions grow, so the register's version must
    /// not exceed the lowest remaining one.
    stated: Stated,
    choices: Vec<Choice>,
    register: Register,
    /// If the last ordered operation is a write with an unknown outcome, the register before that write. The next
    /// operation must then be one that needs the write.
    needed: Option<Register>,
    /// Identifies the set of ordered operations: the XOR of a pseudo-random 128-bit number for each. A collision is far
    /// less likely than a memory fault.
    set: u128,
    entered: BTreeSet<u128>,
    steps: u64,
    longest: Option<Longest>,
}

impl<'a> Search<'a> {
    fn new(problem: &'a Problem, limits: Limits) -> Self {
        Self {
            problem,
            limits,
            timeline: Timeline::new(problem),
            ordered: vec![false; problem.calls.len()],
            known_left: problem.known(),
            stated: Stated::new(problem),
            choices: Vec::new(),
            register: Register::ABSENT,
            needed: None,
            set: 0,
            entered: BTreeSet::new(),
            steps: 0,
            longest: None,
        }
    }

    fn run(&mut self) -> Found {
        let mut pass = Pass::Known;
        let mut entry = self.timeline.next[HEAD as usize];
        while self.known_left > 0 {
            let (call, is_return) = self.timeline.entries[entry as usize];
            let over = entry == HEAD || is_return;
            if over && pass == Pass::Known {
                // An operation invoked after this return cannot be ordered before it, so the pass ends.
                (pass, entry) = (Pass::Unknown, self.timeline.next[HEAD as usize]);
                continue;
            }
            let attempt = match over {
                true => Attempt::DeadEnd,
                false if self.pass_of(call as usize) == pass => self.choose(call as usize),
                false => Attempt::Passed,
            };
            match attempt {
                Attempt::Chosen => (pass, entry) = (Pass::Known, self.timeline.next[HEAD as usize]),
                Attempt::Passed => entry = self.timeline.next[entry as usize],
                Attempt::DeadEnd => {
                    self.record_longest();
                    let Some(undone) = self.undo_to_alternative() else { return Found::Nothing };
                    pass = self.pass_of(undone);
                    entry = self.timeline.next[self.timeline.positions[undone].0 as usize];
                }
            }
            if self.steps > self.limits.steps_max {
                return Found::TooHard;
            }
        }
        Found::Order
    }

    fn pass_of(&self, call: usize) -> Pass {
        match self.problem.calls[call].responded_at {
            Some(_) => Pass::Known,
            None => Pass::Unknown,
        }
    }

    /// Appends the operation to the order, if it fits and leads to an unvisited state.
    fn choose(&mut self, call: usize) -> Attempt {
        self.steps += 1;
        let step = self.problem.calls[call].step;
        if self.problem.calls[call].twin_before.is_some_and(|twin| !self.ordered[twin]) {
            return Attempt::Passed;
        }
        if self.needed.is_some_and(|without| fits_as_well(step, without)) {
            return Attempt::Passed;
        }
        let Some(register) = step.apply(self.register) else { return Attempt::Passed };
        let known = self.problem.calls[call].responded_at.is_some();
        let needed = (!known).then_some(self.register);
        let without_alternative = step.observes_only() && register == self.register;
        let set = self.set ^ scatter(call as u64);
        self.order(call, true);
        let possible = register.version <= self.stated.lowest_left(&self.ordered);
        if !possible || !self.enter(set, register, needed) {
            self.order(call, false);
            return if without_alternative { Attempt::DeadEnd } else { Attempt::Passed };
        }
        let (register_before, needed_before) = (self.register, self.needed);
        self.choices.push(Choice { call, without_alternative, register_before, needed_before });
        self.timeline.lift(call);
        (self.set, self.register, self.needed) = (set, register, needed);
        Attempt::Chosen
    }

    fn order(&mut self, call: usize, ordered: bool) {
        let known = usize::from(self.problem.calls[call].responded_at.is_some());
        self.ordered[call] = ordered;
        if ordered {
            self.known_left -= known;
        } else {
            self.known_left += known;
            self.stated.put_back(call);
        }
    }

    /// Memoizes a search state. Returns false if it was already visited.
    fn enter(&mut self, set: u128, register: Register, needed: Option<Register>) -> bool {
        let place = set ^ fingerprint(register, 1) ^ needed.map_or(0, |needed| fingerprint(needed, 2));
        if self.entered.len() < self.limits.cache_entries_max {
            self.entered.insert(place)
        } else {
            !self.entered.contains(&place)
        }
    }

    /// Backtracks through the most recent choice that may have an alternative.
    fn undo_to_alternative(&mut self) -> Option<usize> {
        loop {
            let choice = self.choices.pop()?;
            self.timeline.put_back(choice.call);
            self.order(choice.call, false);
            self.set ^= scatter(choice.call as u64);
            (self.register, self.needed) = (choice.register_before, choice.needed_before);
            if !choice.without_alternative {
                return Some(choice.call);
            }
        }
    }

    fn record_longest(&mut self) {
        let Some(longest) = &mut self.longest else { return };
        // Omit a trailing unknown write, because no operation has needed it yet.
        let useful = self.choices.len() - usize::from(self.needed.is_some());
        if useful > longest.order.len() {
            longest.order = self.choices[..useful].iter().map(|choice| choice.call).collect();
            longest.register = self.needed.unwrap_or(self.register);
        }
    }
}

/// Whether `step` could be ordered before an unknown write just as well as after it. `without` is the register before
/// that write. The step must be possible there, and must either overwrite the write, or leave the register unchanged
/// without revealing its version.
fn fits_as_well(step: Step, without: Register) -> bool {
    match step.apply(without) {
        None => false,
        Some(after) => !step.observes_only() || after == without,
    }
}

/// Maps a small number to 128 pseudo-random bits (two rounds of SplitMix64, Steele et al. 2014).
fn scatter(number: u64) -> u128 {
    let mix = |mut bits: u64| {
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    };
    let high = mix(number.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(0x9e37_79b9_7f4a_7c15));
    let low = mix(high ^ mix(number ^ 0xd1b5_4a32_d192_ed03));
    u128::from(high) << 64 | u128::from(low)
}

fn fingerprint(register: Register, salt: u64) -> u128 {
    let value = match register.value {
        None => 0,
        Some(value) => value.number() + 1,
    };
    let small = (value << 3) | (u64::from(register.exact) << 2) | salt;
    scatter(small ^ 1 << 62).rotate_left(17) ^ scatter(register.version ^ (salt << 61)).rotate_left(71)
}
