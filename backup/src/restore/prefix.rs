//! Restores the keys of one prefix into a live cluster, in place or under another prefix.
//!
//! The keys are first sorted into a temporary file, so every problem with them shows before the first write. They are
//! then compared with the cluster twice: to count the differences, and to write them. The cells of spread counters
//! are left out on both sides, and follow at the end.
//!
//! Only ordinary writes are used. Advancing the cluster's versions, as a restore of all keys does, would end every
//! watch and the continuous backup. It is also not needed: a write always gives its key a higher version.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_toolkit::counters::{Counters, replace};
use krita_toolkit::queues::is_skipped;
use krita_toolkit::scan::ResumingScan;
use krita_toolkit::shown;
use kritaclient::blocking::Client;
use kritaclient::v1::ClusterRestore;
use kritaclient::{BatchOperation, Error, ErrorCode, ReadOptions, Record as Live, ScanOptions};

use super::counters::differences;
use super::queues::Pauses;
use super::quotas::{Budgets, Pass, Retrying};
use super::reconcile::{Cluster, Counts, Policy, Postponed, apply, compare};
use super::sorter::{Sorted, Sorter};
use super::source::{Choice, Source};
use super::{Mode, RestoreOptions, Restored, note_expired, nothing_restored, record};
use crate::part::Record;
use crate::{BackupError, Total};

/// The keys per page and shard when the cluster is scanned.
const PAGE_KEYS: u32 = 256;

/// Which keys are restored, and where to.
#[derive(Debug)]
pub struct Prefixes {
    from: Bytes,
    /// Equal to `from` if and only if the restore is in place.
    to: Bytes,
}

impl Prefixes {
    /// Restores the keys that start with `from` in place, or under the prefix `into`.
    pub fn new(from: Bytes, into: Option<Bytes>) -> Result<Self, BackupError> {
        if into.as_ref() == Some(&from) {
            return Err(BackupError::Invalid(
                "--into must differ from --prefix; omit it to restore in place".to_owned(),
            ));
        }
        let to = into.unwrap_or_else(|| from.clone());
        match from.len().max(to.len()) <= KEY_BYTES_MAX {
            true => Ok(Self { from, to }),
            false => Err(BackupError::Invalid(format!("a prefix must have at most {KEY_BYTES_MAX} bytes"))),
        }
    }

    fn is_in_place(&self) -> bool {
        self.from == self.to
    }

    /// Returns the restored name of a key that starts with `from`.
    fn rename(&self, key: &[u8]) -> Result<Bytes, BackupError> {
        let renamed = [&self.to[..], &key[self.from.len()..]].concat();
        match renamed.len() {
            1..=KEY_BYTES_MAX => Ok(renamed.into()),
            length => Err(BackupError::Refused(format!(
                "cannot restore the key that starts with \"{}\": it would have {length} bytes, and a key must have 1 \
                 to {KEY_BYTES_MAX}; choose another prefix for --into",
                shown(&key[..key.len().min(100)])
            ))),
        }
    }

    /// Returns whether the target prefix has keys. Fails if it must have none, or if the token may not read it.
    fn check_target(&self, client: &Client, mode: Mode) -> Result<bool, BackupError> {
        let first = client
            .scan(ScanOptions::prefix(self.to.clone()).keys_only().per_key().limit(1))
            .next()
            .transpose()?;
        if first.is_some() && !self.is_in_place() && mode == Mode::IntoEmpty {
            return Err(self.not_empty("already has keys", ", or --resume after an interrupted restore"));
        }
        Ok(first.is_some())
    }

    fn not_empty(&self, what: &str, more_advice: &str) -> BackupError {
        BackupError::Refused(format!(
            "cannot restore into \"{}\": the prefix {what}; choose another one, or use --mix to overwrite keys of the \
             same name{more_advice}",
            shown(&self.to)
        ))
    }
}

/// A restore of a prefix that has been verified and compared with the cluster, but has changed nothing yet.
pub struct PrefixPlan<'a> {
    restore: PrefixRestore<'a>,
    wanted: Wanted,
    budgets: Budgets,
    report: Restored<Counts>,
}

/// The keys to restore, under their new names.
struct Wanted {
    keys: Sorted,
    counters: Counters,
}

impl<'a> PrefixPlan<'a> {
    /// Reads all chosen files, and the cluster's keys under the target prefix.
    pub fn new(
        choice: Choice,
        prefixes: Prefixes,
        options: RestoreOptions,
        client: &'a Client,
    ) -> Result<Self, BackupError> {
        // Verifying can take hours, so the target is checked both before and after it.
        prefixes.check_target(client, options.mode).map_err(nothing_restored)?;
        let source = Source::open(choice, options).map_err(nothing_restored)?;
        let pauses = Pauses::new(client, options.on_timeout);
        PrefixRestore { prefixes, source, options, client, pauses }.plan().map_err(nothing_restored)
    }

    /// What [`Self::apply`] would do.
    pub fn report(&self) -> &Restored<Counts> {
        &self.report
    }

    /// Whether the plan overwrites keys, or changes the prefix in place.
    pub fn is_destructive(&self) -> bool {
        let counts = &self.report.counts;
        counts.overwritten + counts.deleted > 0 || counts.writes() > 0 && self.restore.prefixes.is_in_place()
    }

    /// Compares again and writes the differences, unless this is a dry run. It is not atomic, but safe to repeat.
    pub fn apply(self) -> Result<Restored<Counts>, BackupError> {
        let Self { restore, mut wanted, budgets, mut report } = self;
        let (client, observer) = (restore.client, restore.source.observer());
        if !restore.options.dry_run && report.counts.writes() > 0 {
            let event = ClusterRestore { of_prefix: true, ..restore.source.report() };
            record(client, observer, event);
            report.counts = restore.write(&mut wanted, &budgets, report.counts.total())?;
            record(client, observer, ClusterRestore { keys: Some(report.keys), ..event });
        } else if !restore.options.dry_run {
            // An earlier restore may have been killed after its last key, with queues still paused.
            restore.pauses.end()?;
        }
        if let conflicts @ 1.. = report.counts.conflicts {
            observer.warn(&format!(
                "{conflicts} keys were written during the restore, and keep those values; to replace them, stop the \
                 writers and run the command again with {}",
                restore.flags_to_repeat()
            ));
        }
        Ok(report)
    }
}

/// What planning and writing both need.
struct PrefixRestore<'a> {
    prefixes: Prefixes,
    source: Source,
    options: RestoreOptions,
    client: &'a Client,
    pauses: Pauses<'a>,
}

impl<'a> PrefixRestore<'a> {
    /// Sorts the keys to restore, and counts how they differ from the cluster. Changes nothing.
    fn plan(self) -> Result<PrefixPlan<'a>, BackupError> {
        let (Prefixes { from, to }, observer) = (&self.prefixes, self.source.observer());
        let has_keys = self.prefixes.check_target(self.client, self.options.mode)?;
        if hex::encode(self.client.cluster_id()?) != self.source.manifest.cluster_id {
            let name = shown(self.source.manifest.cluster_name.as_bytes());
            observer.warn(&format!("the backup was taken from another cluster, named \"{name}\""));
        }
        if !self.prefixes.is_in_place() && !from.is_empty() && to.starts_with(from) {
            observer.note(
                "the new prefix is inside the old one, so readers of the old one will also see the copies",
            );
        }
        if to.is_empty() && has_keys {
            observer.warn("the prefix is empty, so the restore can change EVERY key in the cluster");
        }
        let (mut wanted, keys) = self.sort_keys()?;
        if keys == 0 {
            let reason =
                format!("no key to restore has the prefix \"{}\" as of {}", shown(from), self.source.time());
            if !has_keys || self.policy() != Policy::Replace {
                return Err(BackupError::Refused(format!("{reason}; check the prefix and the time")));
            }
            observer.warn(&format!("{reason}, so the restore only deletes keys"));
        }
        let quotas = match self.client.storage_quotas() {
            // A cluster without support for quotas shows its metadata only to some tokens.
            Err(Error::Denied(_)) => Vec::new(),
            quotas => quotas?,
        };
        let mut budgets = Budgets::new(quotas, to);
        let (progress, mut counts) = (observer.begin("comparing", Total::UnknownKeys), Counts::default());
        let mut live = Counters::default();
        compare(wanted.keys.read()?, self.scan(&mut live), self.policy(), &mut counts, |steps, counts| {
            for step in &steps {
                counts.add(step);
                budgets.add(step);
            }
            progress(counts.total());
            Ok(())
        })?;
        for counters in [&wanted.counters, &live] {
            counters.check_selected_by(to).map_err(BackupError::Refused)?;
        }
        differences(&wanted.counters, &live, self.policy(), &mut counts);
        if self.policy() == Policy::Keep && counts.kept > 0 {
            return Err(self
                .prefixes
                .not_empty(&format!("has {} keys that this restore has not written", counts.kept), ""));
        }
        budgets.check(observer)?;
        Ok(PrefixPlan { wanted, budgets, report: self.source.restored(keys, counts), restore: self })
    }

    /// Returns the keys to restore, and their number.
    fn sort_keys(&self) -> Result<(Wanted, u64), BackupError> {
        let mut state = self.source.state(self.prefixes.from.clone())?;
        let progress = self.source.observer().begin("reading", Total::UnknownKeys);
        let read = Mutex::new((Sorter::new(), Counters::default(), 0));
        let totals = state.read(self.source.times(self.client)?, |chunk| {
            let (sorter, counters, count) = &mut *read.lock().unwrap_or_else(PoisonError::into_inner);
            *count += chunk.len() as u64;
            progress(*count);
            for record in chunk {
                let key = self.prefixes.rename(&record.key)?;
                if self.policy() != Policy::Replace
                    && is_skipped(&[&record.key[..], &key[..]], self.options.skip_queues)
                        .map_err(BackupError::Refused)?
                {
                    *count -= 1;
                    continue;
                }
                let value = record.value.as_deref().unwrap_or_default();
                if !self.pauses.add_restored(&key)
                    && !counters.take(&key, value, record.deadline_ms).map_err(BackupError::Refused)?
                {
                    sorter.push(Record { key, ..record })?;
                }
            }
            Ok(())
        })?;
        drop(state);
        let (sorter, counters, keys) = read.into_inner().unwrap_or_else(PoisonError::into_inner);
        let wanted = Wanted { keys: sorter.finish()?, counters };
        drop(progress);
        note_expired(totals.expired, self.source.observer());
        Ok((wanted, keys))
    }

    fn write(&self, wanted: &mut Wanted, budgets: &Budgets, total: u64) -> Result<Counts, BackupError> {
        let mut passes: Vec<_> = budgets.passes().into_iter().map(|pass| (pass, Counts::default())).collect();
        let mut counts = Counts::default();
        let written = self.pauses.begin().map_err(BackupError::from).and_then(|()| {
            for (pass, counts) in &mut passes {
                self.free_space(*pass, &mut wanted.keys, counts)?;
            }
            self.write_differences(wanted, total, &mut counts)?;
            Ok(self.pauses.end()?)
        });
        for (pass, written) in passes {
            pass.correct(written, &mut counts);
        }
        written.map(|()| counts).map_err(|failure| {
            let (done, flags) = (counts.writes(), self.flags_to_repeat());
            failure.with_outcome(&format!("{done} keys were changed; run the command again with {flags}"))
        })
    }

    fn free_space(&self, pass: Pass, wanted: &mut Sorted, counts: &mut Counts) -> Result<(), BackupError> {
        let progress = self.source.observer().begin("freeing space", Total::UnknownKeys);
        compare(
            wanted.read()?,
            self.scan(&mut Counters::default()),
            self.policy(),
            counts,
            |steps, counts| {
                let steps = steps.into_iter().filter(|step| pass.includes(step)).collect();
                // The ordinary pass finds the postponed writes again.
                apply(
                    &Retrying(self.client),
                    steps,
                    self.options.on_timeout,
                    counts,
                    &mut Postponed::default(),
                )?;
                progress(counts.writes());
                Ok(())
            },
        )
    }

    fn write_differences(
        &self,
        wanted: &mut Wanted,
        total: u64,
        counts: &mut Counts,
    ) -> Result<(), BackupError> {
        let progress = self.source.observer().begin("restoring", Total::Keys(total));
        let (cluster, mut postponed) = (Retrying(self.client), Postponed::default());
        let mut live = Counters::default();
        compare(wanted.keys.read()?, self.scan(&mut live), self.policy(), counts, |steps, counts| {
            apply(&cluster, steps, self.options.on_timeout, counts, &mut postponed)?;
            progress(counts.total());
            Ok(())
        })?;
        let mut with_counters = *counts;
        let replaced = differences(&wanted.counters, &live, self.policy(), &mut with_counters);
        replace(self.client, replaced.into_iter(), true, self.options.on_timeout)?;
        *counts = with_counters;
        Ok(postponed.finish(&cluster, self.options.on_timeout, counts)?)
    }

    /// Reads the cluster's keys, except those that pause queues, and the cells of spread counters. Adds the partitions
    /// that it finds to `pauses`, and the cells to `counters`.
    fn scan(&self, counters: &mut Counters) -> impl Iterator<Item = Result<(Bytes, Live), Error>> {
        let range = ScanOptions::prefix(self.prefixes.to.clone()).per_key();
        ResumingScan::new(self.client, ScanOptions { page_items: PAGE_KEYS, ..range }).filter_map(
            move |item| {
                let Ok((key, found)) = &item else { return Some(item) };
                if self.policy() == Policy::Replace && self.pauses.add(key) {
                    return None;
                }
                let deadline_ms = found.deadline.map_or(0, |deadline| deadline.at_ms());
                match counters.take(key, &found.value, deadline_ms) {
                    Ok(is_cell) => (!is_cell).then_some(item),
                    Err(reason) => Some(Err(Error::new(ErrorCode::InvalidArgument, reason))),
                }
            },
        )
    }

    fn policy(&self) -> Policy {
        match (self.options.mode, self.prefixes.is_in_place()) {
            (Mode::Mix, _) => Policy::Merge,
            (Mode::IntoEmpty | Mode::Resume, true) => Policy::Replace,
            (Mode::IntoEmpty | Mode::Resume, false) => Policy::Keep,
        }
    }

    /// The flags that make another run restore the same state, although `10m ago` or `latest` have moved on.
    fn flags_to_repeat(&self) -> String {
        let resume = if self.policy() == Policy::Keep { " --resume" } else { "" };
        format!("--at {}{resume}", self.source.time())
    }
}

impl Cluster for Client {
    fn write(&self, operations: Vec<BatchOperation>) -> Vec<Result<(), Error>> {
        self.run_batch(operations).into_iter().map(|result| result.map(drop)).collect()
    }

    fn read(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Live>, Error>> {
        let reads = self.read_records_with(keys, ReadOptions::default().per_key());
        reads.into_iter().map(|read| read.map(|read| read.record)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(from: &'static str, into: &'static str) -> Result<Prefixes, BackupError> {
        Prefixes::new(from.into(), Some(into.into()))
    }

    #[test]
    fn only_the_leading_prefix_is_replaced_even_if_the_two_overlap() {
        for (from, into, renamed) in [("a/", "a/a/", "a/a/a/1"), ("a/a/", "a/", "a/1"), ("", "b/", "b/a/a/1")]
        {
            assert_eq!(prefixes(from, into).unwrap().rename(b"a/a/1").unwrap(), renamed);
        }
        assert!(matches!(prefixes("a/", "a/"), Err(BackupError::Invalid(_))));
    }

    #[test]
    fn renamed_key_must_be_neither_empty_nor_too_long() {
        let longer = prefixes("a", "bb").unwrap();
        assert!(
            longer.rename(&[b'a'; KEY_BYTES_MAX - 1]).is_ok()
                && longer.rename(&[b'a'; KEY_BYTES_MAX]).is_err()
        );
        assert!(prefixes("a", "").unwrap().rename(b"a").is_err());
    }
}
