//! A sample of one core's metrics in the form that is sent between cores, and the merging of the samples of all cores.

use super::Times;
use super::table::{Id, Kind, METRICS};

/// One series of a metric: its label values, and its value or buckets.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Series {
    /// The index of the metric in the table.
    #[prost(uint32, tag = "1")]
    metric: u32,
    #[prost(string, repeated, tag = "2")]
    pub labels: Vec<String>,
    /// The value; for a histogram, the sum of its times in seconds.
    #[prost(double, tag = "3")]
    pub value: f64,
    /// For a histogram, the count in each bucket. The counts are not cumulative.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) buckets: Vec<u64>,
}

/// All series of one core.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CoreSample {
    #[prost(message, repeated, tag = "1")]
    series: Vec<Series>,
    /// A sequence number that is higher in each newer sample of the same core.
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
}

impl CoreSample {
    /// Creates an empty sample with this sequence number. A higher number means a newer sample.
    pub fn numbered(sequence: u64) -> Self {
        Self { series: Vec::new(), sequence }
    }

    /// Returns a copy without the per-replica series.
    pub fn without_shards(&self) -> Self {
        let is_of_shard = |series: &Series| METRICS[series.metric as usize].labels.contains(&"shard");
        let series = self.series.iter().filter(|series| !is_of_shard(series)).cloned().collect();
        Self { series, sequence: self.sequence }
    }

    /// Adds a series with an integer value.
    pub fn add(&mut self, id: Id, labels: &[&str], value: u64) {
        // Prometheus uses f64 too, which is exact up to 2^53.
        self.add_fraction(id, labels, value as f64);
    }

    /// Adds a series with a floating-point value.
    pub fn add_fraction(&mut self, id: Id, labels: &[&str], value: f64) {
        debug_assert_eq!(labels.len(), id.metric().labels.len(), "{}", id.metric().name);
        debug_assert_ne!(id.metric().kind, Kind::Histogram, "{}", id.metric().name);
        self.push(id, labels, value, Vec::new());
    }

    /// Adds a series of a histogram.
    pub(crate) fn add_times(&mut self, id: Id, labels: &[&str], times: &Times) {
        debug_assert_eq!(id.metric().kind, Kind::Histogram, "{}", id.metric().name);
        self.push(id, labels, times.sum_us.get() as f64 / 1e6, times.buckets());
    }

    fn push(&mut self, id: Id, labels: &[&str], value: f64, buckets: Vec<u64>) {
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        self.series.push(Series { metric: id as u32, labels, value, buckets });
    }

    /// Adds the series of another core. Series with the same metric and labels are summed.
    pub fn merge(&mut self, other: Self) {
        self.series.extend(other.series);
        self.sort();
        self.series.dedup_by(|next, kept| {
            let is_same = next.metric == kept.metric && next.labels == kept.labels;
            if is_same {
                kept.value += next.value;
                for (kept, next) in kept.buckets.iter_mut().zip(&next.buckets) {
                    *kept += next;
                }
            }
            is_same
        });
    }

    fn sort(&mut self) {
        self.series.sort_by(|a, b| (a.metric, &a.labels).cmp(&(b.metric, &b.labels)));
    }

    /// The series of a metric.
    pub fn of(&self, id: Id) -> impl Iterator<Item = &Series> {
        self.series.iter().filter(move |series| series.metric == id as u32)
    }

    /// The value of one series.
    pub fn value(&self, id: Id, labels: &[&str]) -> Option<f64> {
        self.of(id).find(|series| series.labels == labels).map(|series| series.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use std::time::Duration;

    #[test]
    fn merge_sums_series_with_equal_labels() {
        let core = |busy: f64| {
            let times = Times::new();
            times.record(Duration::from_micros(70));
            let mut sample = CoreSample::default();
            sample.add(Id::LogWrites, &[], 2);
            sample.add_fraction(Id::CoreBusy, &[if busy > 1.0 { "1" } else { "0" }], busy);
            sample.add_times(Id::LogWriteTimes, &[], &times);
            CoreSample::decode(&sample.encode_to_vec()[..]).unwrap()
        };
        let mut whole = core(0.5);
        whole.merge(core(1.5));
        assert_eq!(whole.value(Id::LogWrites, &[]), Some(4.0));
        assert_eq!(whole.value(Id::CoreBusy, &["0"]), Some(0.5));
        assert_eq!(whole.value(Id::CoreBusy, &["1"]), Some(1.5));
        let times = whole.of(Id::LogWriteTimes).next().unwrap();
        assert_eq!((times.buckets[1], times.buckets.iter().sum::<u64>()), (2, 2));
    }
}
