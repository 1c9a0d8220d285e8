//! Copies a shard as of one moment, on top of what earlier moments gave: only what has changed travels.
//!
//! A key is unchanged only if both its version and its checksum match the earlier copy. The version alone proves
//! nothing: after a data directory was rolled back, together with its clock, a version can name another value.

use std::path::Path;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kritaclient::blocking::Snapshot;
use kritaclient::{Error, SnapshotPage, v1, value_checksum};

use super::manifest::{PART, ShardCopy, Span, path_of};
use super::merged::Merged;
use super::part::{PartWriter, Record};
use super::unwritable;
use crate::failure::Failure;

/// A part that has reached this length, or has taken this long, is closed. A copy that is broken off loses no more than
/// that of each shard: a busy cluster may hold a moment for two seconds only.
const PART_BYTES: u64 = 64 << 20;
const PART_TIME: Duration = Duration::from_millis(500);

/// The cluster at one moment.
pub(super) trait Moment {
    fn applied_index(&self, shard: u32) -> u64;
    fn page(&self, shard: u32, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error>;
}

impl Moment for Snapshot {
    fn applied_index(&self, shard: u32) -> u64 {
        self.applied_index(shard)
    }

    fn page(&self, shard: u32, start: Bytes, values_since: u64) -> Result<SnapshotPage, Error> {
        self.page(shard, start, values_since)
    }
}

/// A shard that is being copied.
pub(super) struct Copying<'c, M> {
    pub(super) moment: &'c M,
    pub(super) shard: u32,
    pub(super) folder: &'c Path,
    /// Hears how many keys more were gone over.
    pub(super) at: &'c (dyn Fn(u64) + Sync),
    /// Hears of every step that need not be done again.
    pub(super) save: &'c (dyn Fn(&ShardCopy) -> Result<(), Failure> + Sync),
}

/// The result of copying a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Copied {
    pub(super) keys: u64,
    /// The shard has lost changes that the earlier copy has.
    pub(super) was_rolled_back: bool,
}

impl<M: Moment> Copying<'_, M> {
    /// Brings the copy up to date with the snapshot.
    pub(super) fn run(&self, copy: &mut ShardCopy) -> Result<Copied, Failure> {
        let earlier = copy.clone();
        let paths = earlier.parts.iter().map(|part| (path_of(self.folder, part), part));
        let mut before = Merged::new(paths.collect(), false).map_err(without_them)?;
        let mut out = Output { folder: self.folder, shard: self.shard, part: None };
        let version = self.moment.applied_index(self.shard);
        let mut was_rolled_back = earlier.spans.iter().any(|span| span.applied_index > version);
        let mut needs_all_values = was_rolled_back;
        let mut keys = 0;
        let mut start = Bytes::new();
        let mut began = Instant::now();
        loop {
            let (span, until) = earlier.span_at(&start)?;
            let is_fresh = span.is_some_and(|span| span.is_fresh);
            let since = span.filter(|_| !needs_all_values).map_or(0, |span| span.applied_index);
            let page = self.moment.page(self.shard, start, since)?;
            let (mut next, keys_before) = (page.next, keys);
            for item in page.items {
                if until.as_ref().is_some_and(|until| item.key >= *until) {
                    // From here on less is known.
                    next = until;
                    break;
                }
                while let Some(gone) = before.next_before(Some(&item.key)).map_err(without_them)? {
                    out.write(copy, &Record::removed(gone.key, gone.version))?;
                }
                let deadline_ms = match item.deadline {
                    // Its holder would not know of a restored lease.
                    Some(deadline) if deadline.lease => continue,
                    deadline => deadline.map_or(0, |deadline| deadline.at_ms),
                };
                let known = before.peek(&item.key);
                let same = known.filter(|known| is_same(known, &item, is_fresh));
                was_rolled_back |= same.is_none() && item.checksum.is_some();
                // An older kritactl copies a key without its deadline.
                let is_unchanged = same.is_some_and(|same| same.deadline_ms == deadline_ms);
                if item.omitted && !is_unchanged {
                    if since == 0 {
                        return Err(inconsistent(&item.key));
                    }
                    // The value is needed after all, and probably those of the following keys too.
                    (needs_all_values, next) = (true, Some(item.key));
                    break;
                }
                if known.is_some() {
                    before.next_before(None).map_err(without_them)?;
                }
                keys += 1;
                if !is_unchanged {
                    out.write(
                        copy,
                        &Record { deadline_ms, ..Record::new(item.key, item.version, item.value) },
                    )?;
                }
            }
            while let Some(gone) = before.next_before(next.as_deref()).map_err(without_them)? {
                out.write(copy, &Record::removed(gone.key, gone.version))?;
            }
            (self.at)(keys - keys_before);
            if next.is_none() || out.bytes() >= PART_BYTES || began.elapsed() >= PART_TIME {
                began = Instant::now();
                out.close(copy)?;
                copy.spans = earlier.spans_behind(next.as_ref(), version)?;
                (self.save)(copy)?;
            }
            match next {
                Some(next) => start = next,
                None => return Ok(Copied { keys, was_rolled_back }),
            }
        }
    }
}

/// Whether the earlier copy's record is provably the key's current one. Older releases report no checksum with an
/// omitted value; then only a record that this command has copied itself can be trusted.
fn is_same(known: &Record, item: &v1::ScanItem, is_fresh: bool) -> bool {
    let checksum = if item.omitted { item.checksum } else { Some(value_checksum(&item.key, &item.value)) };
    known.version == item.version && checksum.map_or(is_fresh, |checksum| checksum == known.checksum)
}

/// An earlier part cannot be read.
fn without_them(failure: Failure) -> Failure {
    let reason = failure.message().unwrap_or_default();
    Failure::Refused(format!(
        "{reason}; `kritactl backup create --full` makes a full backup, which needs no earlier files"
    ))
}

fn inconsistent(key: &[u8]) -> Failure {
    let key = crate::output::shown(key);
    Failure::Refused(format!("cannot copy key {key}: the node omitted its value"))
}

impl ShardCopy {
    /// The span that contains `start`, and its end; `None` if the copy does not have the keys from there on.
    fn span_at(&self, start: &Bytes) -> Result<(Option<&Span>, Option<Bytes>), Failure> {
        for span in &self.spans {
            let end = span.end.as_deref().map(from_base64).transpose()?;
            if end.as_ref().is_none_or(|end| start < end) {
                return Ok((Some(span), end));
            }
        }
        Ok((None, None))
    }

    /// The spans after all keys before `end` were copied anew.
    fn spans_behind(&self, end: Option<&Bytes>, applied_index: u64) -> Result<Vec<Span>, Failure> {
        let mut spans =
            vec![Span { end: end.map(|end| BASE64_STANDARD.encode(end)), applied_index, is_fresh: true }];
        let Some(copied_to) = end else { return Ok(spans) };
        for span in &self.spans {
            let end = span.end.as_deref().map(from_base64).transpose()?;
            if end.is_none_or(|end| end > *copied_to) {
                spans.push(span.clone());
            }
        }
        Ok(spans)
    }
}

fn from_base64(text: &str) -> Result<Bytes, Failure> {
    let bytes = BASE64_STANDARD.decode(text);
    bytes.map(Bytes::from).map_err(|error| Failure::Refused(format!("the manifest is corrupt: {error}")))
}

/// The part that is being written.
struct Output<'c> {
    folder: &'c Path,
    shard: u32,
    part: Option<PartWriter>,
}

impl Output<'_> {
    fn write(&mut self, copy: &ShardCopy, record: &Record) -> Result<(), Failure> {
        let named = |error| unwritable(self.folder, &error);
        let writer = match &mut self.part {
            Some(writer) => writer,
            None => {
                let file = format!("{PART}{:04}-{:04}", self.shard, copy.parts.len() + 1);
                self.part.insert(PartWriter::create(self.folder, file, &record.key).map_err(named)?)
            }
        };
        writer.write(record).map_err(named)
    }

    fn bytes(&self) -> u64 {
        self.part.as_ref().map_or(0, |writer| writer.bytes)
    }

    fn close(&mut self, copy: &mut ShardCopy) -> Result<(), Failure> {
        let finished = self.part.take().map(PartWriter::finish).transpose();
        copy.parts.extend(finished.map_err(|error| unwritable(self.folder, &error))?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
