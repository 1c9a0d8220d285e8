//! Defines the curves, their points, and the cluster and workload at each point.

use std::time::Duration;

use clap::ValueEnum;

/// The parameter that a curve varies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Curve {
    /// The number of clients, each with one operation in flight.
    Clients,
    /// Bytes of each value.
    Values,
    /// Shards of the cluster.
    Shards,
    /// Nodes of the cluster.
    Nodes,
    /// Keys in the cluster.
    Data,
}

/// A cluster, its data and its clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Setting {
    /// The number of nodes. Each has one core.
    pub(crate) nodes: u16,
    pub(crate) shards: u64,
    pub(crate) keys: u64,
    /// The size of each value, in bytes.
    pub(crate) value_size: u64,
    pub(crate) clients: u64,
}

/// The values of the parameters that a curve does not vary.
pub(crate) const BASELINE: Setting =
    Setting { nodes: 3, shards: 64, keys: 100_000, value_size: 100, clients: 64 };

/// The limit on the total size of all values. Larger values therefore get fewer keys.
const VALUE_BYTES_MAX: u64 = 128 << 20;

impl Setting {
    /// Whether both settings can be measured on the same cluster.
    pub(crate) fn has_cluster_of(self, other: Self) -> bool {
        (self.nodes, self.shards) == (other.nodes, other.shards)
    }

    /// Whether both settings can be measured on the same data.
    pub(crate) fn has_data_of(self, other: Self) -> bool {
        (self.keys, self.value_size) == (other.keys, other.value_size)
    }

    /// How long a new cluster needs to balance its leaders, at about 15 transfers per second.
    pub(crate) fn balancing_time(self) -> Duration {
        Duration::from_secs(self.shards / 15)
    }

    /// The warm-up in seconds. It grows with the amount of data, because loading many keys leaves background work to
    /// finish.
    pub(crate) fn warm_up(self) -> u64 {
        1 + self.keys / 1_000_000
    }
}

impl Curve {
    /// The slowest curves come last.
    pub(crate) const ALL: [Self; 5] = [Self::Clients, Self::Values, Self::Shards, Self::Nodes, Self::Data];

    /// The name on the command line, in the table and in the chart's file name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Values => "values",
            Self::Shards => "shards",
            Self::Nodes => "nodes",
            Self::Data => "data",
        }
    }

    /// The title of the x axis.
    pub(crate) fn axis(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Values => "size of a value",
            Self::Shards => "shards",
            Self::Nodes => "nodes",
            Self::Data => "keys",
        }
    }

    /// Describes the parameters that stay constant.
    pub(crate) fn conditions(self) -> String {
        let Setting { nodes, shards, keys, value_size, clients } = BASELINE;
        let nodes = (self != Self::Nodes).then(|| format!("{nodes} nodes"));
        let shards = (self != Self::Shards).then(|| format!("{shards} shards"));
        let keys = match self {
            Self::Data => None,
            Self::Values => Some(format!("{} keys of at most {} MiB", grouped(keys), VALUE_BYTES_MAX >> 20)),
            Self::Clients | Self::Shards | Self::Nodes => Some(format!("{} keys", grouped(keys))),
        };
        let values = (self != Self::Values).then(|| format!("values of {value_size} B"));
        let clients = (self != Self::Clients).then(|| format!("{clients} clients"));
        let parts: Vec<String> = [nodes, shards, keys, values, clients].into_iter().flatten().collect();
        format!("{}; all on one machine", parts.join(", "))
    }

    /// The parameter's values, in ascending order.
    pub(crate) fn points(self, keys_max: u64) -> Vec<u64> {
        match self {
            Self::Clients | Self::Shards => powers(1, 4, 1024),
            Self::Values => powers(16, 4, 1 << 20),
            Self::Nodes => (1..=5).collect(),
            Self::Data => powers(10_000, 10, keys_max),
        }
    }

    /// The cluster and workload at a point.
    pub(crate) fn setting(self, x: u64) -> Setting {
        match self {
            Self::Clients => Setting { clients: x, ..BASELINE },
            Self::Values => {
                Setting { value_size: x, keys: (VALUE_BYTES_MAX / x.max(1)).min(BASELINE.keys), ..BASELINE }
            }
            Self::Shards => Setting { shards: x, ..BASELINE },
            Self::Nodes => Setting { nodes: u16::try_from(x).unwrap_or(u16::MAX), ..BASELINE },
            Self::Data => Setting { keys: x, ..BASELINE },
        }
    }

    /// A point's position on the logarithmic x axis. Node counts grow linearly, so they are exponentiated to be evenly
    /// spaced.
    pub(crate) fn position(self, x: u64) -> f64 {
        // The conversion is exact up to 2^53.
        let x = x as f64;
        if self == Self::Nodes { x.exp2() } else { x }
    }

    /// A point's label on the x axis.
    pub(crate) fn label(self, x: u64) -> String {
        match self {
            Self::Values if x >= 1 << 20 => format!("{} MiB", x >> 20),
            Self::Values if x >= 1 << 10 => format!("{} KiB", x >> 10),
            Self::Values => format!("{x} B"),
            Self::Clients | Self::Shards | Self::Nodes | Self::Data => grouped(x),
        }
    }
}

/// Returns the geometric sequence from `first` up to `last`, with the ratio `factor`.
fn powers(first: u64, factor: u64, last: u64) -> Vec<u64> {
    std::iter::successors(Some(first), |x| x.checked_mul(factor)).take_while(|x| *x <= last).collect()
}

/// Selects at most `most` evenly spaced points. If `most` is at least two, the first and last points are included.
pub(crate) fn thinned(points: &[u64], most: Option<u32>) -> Vec<u64> {
    let most = most.map_or(points.len(), |most| most as usize).min(points.len());
    match most {
        0 | 1 => points.iter().take(most).copied().collect(),
        _ => (0..most).map(|number| points[number * (points.len() - 1) / (most - 1)]).collect(),
    }
}

/// Formats a number with thousands separators.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_curve_has_the_expected_endpoints_and_number_of_points() {
        let ends = |curve: Curve| {
            let points = curve.points(10_000_000);
            (points.len(), curve.label(points[0]), curve.label(points[points.len() - 1]))
        };
        let is = |count, first: &str, last: &str| (count, first.to_owned(), last.to_owned());
        assert_eq!(ends(Curve::Clients), is(6, "1", "1,024"));
        assert_eq!(ends(Curve::Values), is(9, "16 B", "1 MiB"));
        assert_eq!(ends(Curve::Shards), is(6, "1", "1,024"));
        assert_eq!(ends(Curve::Nodes), is(5, "1", "5"));
        assert_eq!(ends(Curve::Data), is(4, "10,000", "10,000,000"));
        assert_eq!(Curve::Data.points(2_000_000), [10_000, 100_000, 1_000_000]);
    }

    #[test]
    fn thinning_keeps_the_first_and_last_point() {
        let points = [1, 4, 16, 64, 256, 1024];
        assert_eq!(thinned(&points, None), points);
        assert_eq!(thinned(&points, Some(9)), points);
        assert_eq!(thinned(&points, Some(3)), [1, 16, 1024]);
        assert_eq!(thinned(&points, Some(2)), [1, 1024]);
        assert_eq!(thinned(&points, Some(1)), [1]);
    }

    #[test]
    fn curve_varies_only_its_own_parameter() {
        assert_eq!(Curve::Clients.setting(64), BASELINE);
        assert_eq!(Curve::Shards.setting(64), BASELINE);
        assert_eq!(Curve::Nodes.setting(3), BASELINE);
        assert_eq!(Curve::Data.setting(100_000), BASELINE);
        assert_eq!(Curve::Values.setting(100), BASELINE);
        assert_eq!(Curve::Values.setting(1 << 20).keys, 128);
        assert!(
            Curve::Clients.setting(1).has_cluster_of(BASELINE)
                && !Curve::Nodes.setting(1).has_cluster_of(BASELINE)
        );
        assert!(!Curve::Values.setting(16).has_data_of(BASELINE));
    }
}
