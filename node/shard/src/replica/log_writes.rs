//! A replica's use of its write-ahead log: which log of the core it is in, and how many of its writes are in flight.
//! Owned by the replica; `replication::group_commit` performs the writes.

use krita_runtime::Notify;

/// One replica's writes to its log.
pub struct LogWrites {
    position: usize,
    generation: u64,
    /// The number of `Ready` values that wait for a log write.
    pending: usize,
    flushed: Notify,
}

impl LogWrites {
    pub(super) fn new(position: usize, generation: u64) -> Self {
        Self { position, generation, pending: 0, flushed: Notify::new() }
    }

    /// The position of the log among the logs of this core.
    pub fn position(&self) -> usize {
        self.position
    }

    /// The generation of the shard's assignment to the log, which checkpoints record.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn has_pending_writes(&self) -> bool {
        self.pending > 0
    }

    /// Notified when the last pending write completes.
    pub(crate) fn flushed(&self) -> &Notify {
        &self.flushed
    }

    /// Records that a `Ready` waits for a log write.
    pub(crate) fn write_queued(&mut self) {
        self.pending += 1;
    }

    pub(super) fn write_completed(&mut self) {
        self.pending -= 1;
        if self.pending == 0 {
            self.flushed.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn flush_is_signaled_only_when_the_last_pending_write_completes() {
        let mut log = LogWrites::new(0, 1);
        log.write_queued();
        log.write_queued();
        let states = [(); 2].map(|()| {
            log.write_completed();
            (log.has_pending_writes(), log.flushed().notified().now_or_never().is_some())
        });
        assert_eq!(states, [(true, false), (false, true)]);
    }
}
