//! The table of counts: one row for each quantity, one column for each size of cluster, and the targets.

use std::fmt;
use std::time::Duration;

use super::{Counts, Size};

const SOCKETS_MAX: f64 = 2_000.0;

/// The measurements of several sizes. It is displayed as a Markdown table.
#[derive(Clone, Debug)]
pub struct Table {
    columns: Vec<Counts>,
    reference: Counts,
}

struct Row {
    name: &'static str,
    decimals: usize,
    value: fn(&Counts) -> f64,
    target: Target,
}

/// The bound on the values of a row.
#[derive(Clone, Copy)]
enum Target {
    /// The row is only for information.
    None,
    AtMost(f64),
    /// At most one request for each node, including the client's own.
    PerNode,
    /// At most one for each shard that owns a key of the batch.
    PerShard,
    /// [`SOCKETS_MAX`], and no more new sockets than a link from each core to each other node needs, plus one link for
    /// gossip. A small cluster meets the second bound only if the number grows linearly.
    LinearSockets,
    /// At most twice the delay on the reference cluster. The writers cannot resolve a delay that is shorter than one
    /// put, so that much is always allowed.
    TwiceReferenceDelay,
}

#[rustfmt::skip]
const ROWS: &[Row] = &[
    row("Shards", Target::None, |it| it.shards as f64),
    row("Requests for a put", Target::AtMost(1.0), |it| it.operations.put as f64),
    row("Requests for a scan inside one tag", Target::AtMost(1.0), |it| it.operations.tagged_scan as f64),
    row("Requests for a query inside one tag", Target::AtMost(1.0), |it| it.operations.tagged_query as f64),
    row("Requests to start a watch inside one tag", Target::AtMost(1.0), |it| it.tagged_watch.requests_to_start as f64),
    row("Requests for a page of an untagged scan", Target::PerNode, |it| it.operations.untagged_scan as f64),
    row("Requests for a page of an untagged query", Target::PerNode, |it| it.operations.untagged_query as f64),
    row("Requests for a batch of 100 puts", Target::PerShard, |it| it.operations.batch as f64),
    row("Shards that this batch writes to", Target::None, |it| it.operations.batch_shards as f64),
    row("Log entries for a batch of 100 puts", Target::PerShard, |it| it.operations.batch_entries as f64),
    row("Log entries for a put", Target::AtMost(1.0), |it| it.operations.put_entries as f64),
    row("Log entries for a transaction inside one tag, with a scan", Target::AtMost(2.0), |it| it.operations.transaction_entries as f64),
    row("Open polls for a watch inside one tag", Target::AtMost(1.0), |it| it.tagged_watch.open_polls as f64),
    row("Open polls for an untagged watch", Target::PerNode, |it| it.untagged_watch.open_polls as f64),
    row("Open polls for such a watch on every core of a node", Target::None, |it| it.watches_of_node.open_polls as f64),
    row("Sockets per node, idle", Target::AtMost(SOCKETS_MAX), |it| it.idle.sockets as f64),
    row("Sockets per node, after a query from every core", Target::LinearSockets, |it| it.sockets_after_queries as f64),
    row("Idle messages per core per second, sent", IDLE_MESSAGES, |it| it.idle.sent_per_second),
    row("Idle messages per core per second, received", IDLE_MESSAGES, |it| it.idle.received_per_second),
    row("Idle messages after those queries, sent", IDLE_MESSAGES, |it| it.idle_after_queries.sent_per_second),
    row("Idle messages after those queries, received", IDLE_MESSAGES, |it| it.idle_after_queries.received_per_second),
    row("Idle mesh messages per core per second, received", Target::None, |it| it.idle.mesh_per_second),
    row("Busiest core's share of the ring / the mean", Target::AtMost(1.15), |it| it.busiest_share).precise(),
    row("Latency of a put, in simulated ms", Target::None, |it| milliseconds(it.puts.undisturbed)).precise(),
    row("Longest delay of a put by a snapshot, in simulated ms", Target::TwiceReferenceDelay, |it| milliseconds(it.puts.delay())).precise(),
];

const IDLE_MESSAGES: Target = Target::AtMost(200.0);

const fn row(name: &'static str, target: Target, value: fn(&Counts) -> f64) -> Row {
    Row { name, decimals: 0, value, target }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

impl Row {
    const fn precise(self) -> Self {
        Self { decimals: 2, ..self }
    }
}

impl Table {
    /// The cluster with which the others are compared.
    const REFERENCE: Size = Size { nodes: 3, cores: 1 };

    /// Builds the table from one call of `measure` for each size, and one for 3 × 1 if that is not among them.
    pub fn new(sizes: &[Size], mut measure: impl FnMut(Size) -> Counts) -> Self {
        let reference = measure(Self::REFERENCE);
        let column = |size: &Size| if *size == Self::REFERENCE { reference.clone() } else { measure(*size) };
        Self { columns: sizes.iter().map(column).collect(), reference }
    }

    /// Describes each value that misses its target.
    pub fn misses(&self) -> Vec<String> {
        let mut misses = Vec::new();
        for counts in &self.columns {
            for Row { name, decimals, value, target } in ROWS {
                let (size, value) = (counts.size, value(counts));
                let Some(max) = target.max(counts, &self.reference) else { continue };
                if value > max {
                    misses.push(format!("{size}: {name}: {value:.decimals$}, above {max:.decimals$}"));
                } else if value == 0.0 && size.nodes > 1 && !matches!(target, Target::TwiceReferenceDelay) {
                    misses.push(format!("{size}: {name}: nothing was counted"));
                }
            }
        }
        misses
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sizes: String = self.columns.iter().map(|counts| format!(" {} |", counts.size)).collect();
        writeln!(f, "| Nodes × cores |{sizes} Target |")?;
        writeln!(f, "|---|{}---|", "--:|".repeat(self.columns.len()))?;
        for Row { name, decimals, value, target } in ROWS {
            let cell = |counts| format!(" {:.decimals$} |", value(counts));
            writeln!(f, "| {name} |{} {target} |", self.columns.iter().map(cell).collect::<String>())?;
        }
        Ok(())
    }
}

impl Target {
    /// The largest value that meets the target.
    fn max(self, counts: &Counts, reference: &Counts) -> Option<f64> {
        let (nodes, cores) = (f64::from(counts.size.nodes), f64::from(counts.size.cores));
        match self {
            Self::None => None,
            Self::AtMost(max) => Some(max),
            Self::PerNode => Some(nodes),
            Self::PerShard => Some(counts.operations.batch_shards as f64),
            Self::LinearSockets => {
                Some(SOCKETS_MAX.min(counts.idle.sockets as f64 + 2.0 * (nodes - 1.0) * (cores + 1.0)))
            }
            Self::TwiceReferenceDelay => {
                Some(milliseconds(reference.puts.undisturbed.max(2 * reference.puts.delay())))
            }
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => Ok(()),
            Self::AtMost(max) => write!(f, "≤ {max}"),
            Self::PerNode => f.write_str("≤ 1 per node"),
            Self::PerShard => f.write_str("≤ 1 per shard"),
            Self::LinearSockets => write!(f, "≤ {SOCKETS_MAX}, and linear"),
            Self::TwiceReferenceDelay => write!(f, "≤ twice that at {}, or one put", Table::REFERENCE),
        }
    }
}
