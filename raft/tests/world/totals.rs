//! Counts what happened in simulated runs.

/// Event counts for one run, or summed over many runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) elections: u64,
    pub(crate) crashes: u64,
    pub(crate) writes_acknowledged: u64,
    pub(crate) reads_done: u64,
    pub(crate) reads_leased: u64,
    pub(crate) snapshots: u64,
    pub(crate) truncations: u64,
    pub(crate) quiescences: u64,
    pub(crate) transfers: u64,
    pub(crate) log_loads: u64,
    pub(crate) data_losses: u64,
    pub(crate) corruptions: u64,
    pub(crate) healed: u64,
    pub(crate) reinstated: u64,
    pub(crate) changes: u64,
    pub(crate) changes_over: u64,
    pub(crate) joins: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, other: &Totals) {
        self.elections += other.elections;
        self.crashes += other.crashes;
        self.writes_acknowledged += other.writes_acknowledged;
        self.reads_done += other.reads_done;
        self.reads_leased += other.reads_leased;
        self.snapshots += other.snapshots;
        self.truncations += other.truncations;
        self.quiescences += other.quiescences;
        self.transfers += other.transfers;
        self.log_loads += other.log_loads;
        self.data_losses += other.data_losses;
        self.corruptions += other.corruptions;
        self.healed += other.healed;
        self.reinstated += other.reinstated;
        self.changes += other.changes;
        self.changes_over += other.changes_over;
        self.joins += other.joins;
    }
}
