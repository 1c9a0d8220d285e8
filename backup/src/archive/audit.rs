//! Checks periodically that the recovery point can still be restored: its base, its chunks and its metadata.
//!
//! Most audits only list files. Some also read them, and verify their checksums. Both intervals grow with the archive,
//! which bounds the average rate of requests and of bytes. An audit needs no key, and runs on a thread of its own.
//!
//! Earlier times also need the records of older bases and of doubts. An audit rewrites those from memory.

use std::collections::BTreeSet;

use super::doubt::Doubt;
use super::recovery::{Chain, Recovery};
use super::timeline::{Base, Timeline, read_checked, write_checked};
use crate::listing::DAMAGED;
use crate::storage::{Error, ErrorKind};
use crate::verifier::{Verifier, read_if_all_exist};

const LIST_INTERVAL_MS: u64 = 10_000;
const LIST_MS_PER_FILE: u64 = 5;

const READ_INTERVAL_MS: u64 = 20_000;
const READ_MS_PER_FILE: u64 = 250;
const READ_BYTES_PER_MS: u64 = 100;

/// One check of the files that the archiver has written.
pub(super) struct Audit {
    /// The timeline as the archiver knows it.
    expected: Timeline,
    reads_files: bool,
    /// Whether the last audit that passed found the location marked as damaged.
    was_marked: bool,
}

/// The files that a restore of the recovery point needs.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Extent {
    files: u64,
    bytes: u64,
    /// Whether the location is marked as damaged, although these files are intact.
    is_marked: bool,
}

/// Decides when an audit is due.
pub(super) struct Auditor {
    listed_ms: u64,
    read_ms: u64,
    /// `None` until an audit has passed.
    extent: Option<Extent>,
}

impl Auditor {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { listed_ms: 0, read_ms: now_ms, extent: None }
    }

    /// Returns the audit to start now, if any.
    pub(super) fn due(&mut self, timeline: &Timeline, now_ms: u64) -> Option<Audit> {
        let Extent { files, bytes, is_marked: was_marked } = self.extent.unwrap_or_default();
        if now_ms.abs_diff(self.listed_ms) < LIST_INTERVAL_MS + files * LIST_MS_PER_FILE {
            return None;
        }
        let read_interval_ms = READ_INTERVAL_MS + files * READ_MS_PER_FILE + bytes / READ_BYTES_PER_MS;
        let reads_files = self.extent.is_some() && now_ms.abs_diff(self.read_ms) >= read_interval_ms;
        (self.listed_ms, self.read_ms) = (now_ms, if reads_files { now_ms } else { self.read_ms });
        Some(Audit { expected: timeline.clone(), reads_files, was_marked })
    }

    pub(super) fn passed(&mut self, extent: Extent) {
        self.extent = Some(extent);
    }
}

impl Audit {
    /// An error for which [`Error::is_about_file`] holds means damage.
    pub(super) fn run(self) -> Result<Extent, Error> {
        let Timeline { folder, head, bases, .. } = &self.expected;
        let Some(base) = bases.last() else { return self.expected.loss().map_or(Ok(Extent::default()), Err) };
        let location = folder.parent().parent().silent();
        let found = Timeline::read(&location, &folder.name(), &BTreeSet::from([base.backup.clone()]))?;
        let found =
            found.filter(|it| it.bases.contains(base) && base.usable_from.version <= head.end.version);
        let lost = || Error::new(ErrorKind::NotFound, format!("{folder}: its last base is not usable"));
        // The stored head may be older than a chunk that is lost.
        let mut timeline = Timeline { head: *head, ..found.ok_or_else(lost)? };
        self.repair_records(&mut timeline)?;
        timeline.check_metadata(u64::MAX)?;
        let (backup, mut extent) =
            (timeline.backup_of(base), Extent { is_marked: location.has(DAMAGED)?, ..Extent::default() });
        let mut count =
            |bytes: u64| extent = Extent { files: extent.files + 1, bytes: extent.bytes + bytes, ..extent };
        read_if_all_exist(&backup)?.parts().for_each(|part| count(part.bytes));
        let mut chain = Chain::new(&timeline, base.after, head.end.version)?;
        while let Some((_, chunk)) = chain.next()? {
            count(chunk.stored.bytes);
        }
        // `verify`, or this archiver before a restart, may have found what a listing cannot show.
        if self.reads_files || (extent.is_marked && !self.was_marked) {
            Verifier::default().check_restorable(&backup)?;
            Recovery::new(&timeline, head.end).verify_checksums()?;
        }
        Ok(extent)
    }

    fn repair_records(&self, found: &mut Timeline) -> Result<(), Error> {
        let Timeline { folder, bases, doubts, .. } = &self.expected;
        let report =
            |what: &str| folder.observer().warn(&format!("{folder}: rewrote the damaged record of {what}"));
        for base in bases.iter().filter(|_| !found.problems.is_empty()) {
            // A missing record may have been pruned.
            if read_checked::<Base>(folder, &base.file())
                .is_err_and(|error| error.kind() == ErrorKind::Corrupt)
            {
                write_checked(folder, &base.file(), base)?;
                report("a base");
            }
        }
        for (position, doubt) in doubts.iter().enumerate() {
            // A doubt that was corrupt at the archiver's start has no end, but it had ended when the next one began.
            let until_ms = doubt.until_ms.or(doubts.get(position + 1).map(|next| next.from_ms));
            let doubt = Doubt { until_ms, ..*doubt };
            // Only the archiver writes an open doubt, because it may be closing it now.
            if until_ms.is_some_and(|until_ms| until_ms <= found.head.end.time_ms)
                && !found.doubts.contains(&doubt)
            {
                found.put_doubt(doubt)?;
                report("a clock error");
            }
        }
        Ok(())
    }
}
