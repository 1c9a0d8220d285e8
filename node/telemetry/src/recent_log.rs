//! The most recent log records of a node, for support bundles. The program's logger adds them from any thread, and
//! core 0 reads them on request.
//!
//! Warnings and errors have their own buffer, so that a burst of ordinary records does not evict them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use krita_proto::v1;
use prost::Message as _;

/// The size of each of the two buffers, as encoded.
const BUFFER_BYTES_MAX: usize = 512 << 10;

/// A bounded list of log records. Clones share it.
#[derive(Clone, Default, Debug)]
pub struct RecentLog(Arc<Mutex<Buffers>>);

/// One record, in the forms in which it may leave the node.
#[derive(Debug)]
pub struct Record {
    /// The form that names no key.
    pub redacted: v1::LogRecord,
    /// The form for callers that may read all keys, if it differs.
    pub with_keys: Option<v1::LogRecord>,
    /// Whether it is a warning or an error.
    pub is_warning: bool,
}

#[derive(Default, Debug)]
struct Buffers {
    added: u64,
    ordinary: Buffer,
    warnings: Buffer,
}

#[derive(Default, Debug)]
struct Buffer {
    /// Each record with its position among all that were added.
    records: VecDeque<(u64, Arc<Record>)>,
    /// The sum of the records' sizes; at most [`BUFFER_BYTES_MAX`].
    bytes: usize,
}

impl RecentLog {
    /// Adds a record, and evicts the oldest ones of its kind if their buffer is full.
    pub fn add(&self, record: Record) {
        let mut buffers = self.lock();
        buffers.added += 1;
        let position = buffers.added;
        let buffer = if record.is_warning { &mut buffers.warnings } else { &mut buffers.ordinary };
        buffer.bytes += record.bytes();
        buffer.records.push_back((position, Arc::new(record)));
        while buffer.bytes > BUFFER_BYTES_MAX
            && let Some((_, oldest)) = buffer.records.pop_front()
        {
            buffer.bytes -= oldest.bytes();
        }
    }

    /// The records, oldest first.
    pub fn read(&self, with_keys: bool) -> Vec<v1::LogRecord> {
        // Copy only pointers under the lock, because a core that logs waits for it.
        let mut records: Vec<(u64, Arc<Record>)> = {
            let buffers = self.lock();
            buffers.ordinary.records.iter().chain(&buffers.warnings.records).cloned().collect()
        };
        records.sort_unstable_by_key(|(position, _)| *position);
        let form = |record: &Record| {
            record.with_keys.as_ref().filter(|_| with_keys).unwrap_or(&record.redacted).clone()
        };
        records.iter().map(|(_, record)| form(record)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Buffers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Record {
    fn bytes(&self) -> usize {
        self.redacted.encoded_len() + self.with_keys.as_ref().map_or(0, v1::LogRecord::encoded_len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_ordinary_records_is_bounded_and_evicts_no_warning() {
        let log = RecentLog::default();
        for time_ms in 0..2_000 {
            let redacted = v1::LogRecord { time_ms, message: "x".repeat(1_000), ..Default::default() };
            log.add(Record { redacted, with_keys: None, is_warning: [7, 1_998].contains(&time_ms) });
        }
        let times: Vec<u64> = log.read(false).iter().map(|record| record.time_ms).collect();
        assert!(times.is_sorted() && (500..530).contains(&times.len()), "{}", times.len());
        assert_eq!((times[0], &times[times.len() - 2..]), (7, &[1_998, 1_999][..]));
    }
}
