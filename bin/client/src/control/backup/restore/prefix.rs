//! Restores the keys of one prefix into a live cluster, in place or under another prefix.
//!
//! The keys are first sorted into a temporary file, so every problem with them shows before the first write. They are
//! then compared with the cluster twice: to count the differences, and to write them.
//!
//! Only ordinary writes are used. Advancing the cluster's versions, as a restore of all keys does, would end every
//! watch and the continuous backup. It is also not needed: a write always gives its key a higher version.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_toolkit::chunks::OnTimeout;
use krita_toolkit::scan::ResumingScan;
use kritaclient::blocking::Client;
use kritaclient::{BatchOperation, Error, ReadOptions, Record as Live, ScanOptions};
use serde_json::json;

use super::super::part::Record;
use super::super::with_outcome;
use super::queues::Pauses;
use super::reconcile::{Cluster, Counts, Policy, Postponed, Step, apply, compare};
use super::sorter::{Sorted, Sorter};
use super::source::Source;
use super::{Mode, NOTHING_RESTORED, RestoreArguments, note_expired, record};
use crate::confirm::confirm;
use crate::data::arguments::key_bytes;
use crate::failure::Failure;
use crate::note;
use crate::output::{Printer, insert_bytes, shown};
use crate::progress::Progress;

/// The keys per page and shard when the cluster is scanned.
const PAGE_KEYS: u32 = 256;

/// Which keys are restored, and where to.
#[derive(Debug)]
pub(super) struct Prefixes {
    from: Bytes,
    /// Equal to `from` if and only if the restore is in place.
    to: Bytes,
}

impl Prefixes {
    /// Returns `None` if the arguments have no prefix.
    pub(super) fn of(arguments: &RestoreArguments) -> Result<Option<Self>, Failure> {
        let decode =
            |text: &Option<String>| text.as_ref().map(|text| key_bytes(text, arguments.base64)).transpose();
        decode(&arguments.prefix)?.map(|from| Self::new(from, decode(&arguments.into)?)).transpose()
    }

    fn new(from: Bytes, into: Option<Bytes>) -> Result<Self, Failure> {
        if into.as_ref() == Some(&from) {
            return Err(Failure::Usage(
                "--into must differ from --prefix; omit it to restore in place".to_owned(),
            ));
        }
        let to = into.unwrap_or_else(|| from.clone());
        match from.len().max(to.len()) <= KEY_BYTES_MAX {
            true => Ok(Self { from, to }),
            false => Err(Failure::Usage(format!("a prefix must have at most {KEY_BYTES_MAX} bytes"))),
        }
    }

    fn is_in_place(&self) -> bool {
        self.from == self.to
    }

    /// Returns the restored name of a key that starts with `from`.
    fn rename(&self, key: &[u8]) -> Result<Bytes, Failure> {
        let renamed = [&self.to[..], &key[self.from.len()..]].concat();
        match renamed.len() {
            1..=KEY_BYTES_MAX => Ok(renamed.into()),
            length => Err(Failure::Refused(format!(
                "cannot restore the key that starts with \"{}\": it would have {length} bytes, and a key must have 1 \
                 to {KEY_BYTES_MAX}; choose another prefix for --into",
                shown(&key[..key.len().min(100)])
            ))),
        }
    }

    /// Returns whether the target prefix has keys. Fails if it must have none, or if the token may not read it.
    pub(super) fn check_target(&self, client: &Client, mode: Mode) -> Result<bool, Failure> {
        let first =
            client.scan(ScanOptions::prefix(self.to.clone()).keys_only().limit(1)).next().transpose()?;
        if first.is_some() && !self.is_in_place() && mode == Mode::IntoEmpty {
            return Err(self.not_empty("already has keys", ", or --resume after an interrupted restore"));
        }
        Ok(first.is_some())
    }

    fn not_empty(&self, what: &str, more_advice: &str) -> Failure {
        Failure::Refused(format!(
            "cannot restore into \"{}\": the prefix {what}; choose another one, or use --mix to overwrite keys of the \
             same name{more_advice}",
            shown(&self.to)
        ))
    }

    fn description(&self) -> String {
        let from = match self.from.is_empty() {
            true => "EVERY key".to_owned(),
            false => format!("prefix \"{}\"", shown(&self.from)),
        };
        match self.is_in_place() {
            true => format!("{from} in place"),
            false => format!("{from} into \"{}\"", shown(&self.to)),
        }
    }
}

/// One restore of a prefix.
pub(super) struct PrefixRestore<'a> {
    pub(super) prefixes: Prefixes,
    pub(super) source: &'a Source,
    pub(super) arguments: &'a RestoreArguments,
    pub(super) client: &'a Client,
    pub(super) on_timeout: OnTimeout,
}

impl PrefixRestore<'_> {
    pub(super) fn run(&self, print: &mut Printer<'_>) -> Result<(), Failure> {
        let pauses = Pauses::new(self.client, self.on_timeout);
        let (mut wanted, keys, mut counts) =
            self.plan(&pauses).map_err(|failure| with_outcome(failure, NOTHING_RESTORED))?;
        if !self.arguments.dry_run && counts.writes() > 0 {
            if !self.arguments.yes && (self.prefixes.is_in_place() || counts.overwritten > 0) {
                note::say(format_args!("{}", self.summary("would restore", &counts)));
                confirm(&format!("restore {}", self.prefixes.description()))?;
            }
            let restore = kritaclient::v1::ClusterRestore { of_prefix: true, ..self.source.report() };
            record(self.client, restore);
            counts = self.write(&mut wanted, counts.total(), &pauses)?;
            record(self.client, kritaclient::v1::ClusterRestore { keys: Some(keys), ..restore });
        } else if !self.arguments.dry_run {
            pauses.end()?;
        }
        if counts.conflicts > 0 {
            note::say(format_args!(
                "warning: {} keys were written during the restore, and keep those values; to replace them, stop the \
                 writers and run the command again with {}",
                counts.conflicts,
                self.flags_to_repeat()
            ));
        }
        let verb = if self.arguments.dry_run { "would restore" } else { "restored" };
        print.result(
            |out| writeln!(out, "{}", self.summary(verb, &counts)),
            || {
                let mut object = json!({ "backup": self.source.backup.to_string(), "taken_at": self.source.time(),
                                         "keys": keys, "dry_run": self.arguments.dry_run, "changes": counts });
                let fields = object.as_object_mut().expect("it is an object");
                insert_bytes(fields, "prefix", &self.prefixes.from);
                insert_bytes(fields, "into", &self.prefixes.to);
                object
            },
        )?;
        Ok(())
    }

    /// Returns the keys to restore, their number, and how they differ from the cluster. Changes nothing.
    fn plan(&self, pauses: &Pauses<'_>) -> Result<(Sorted, u64, Counts), Failure> {
        let Prefixes { from, to } = &self.prefixes;
        let has_keys = self.prefixes.check_target(self.client, self.arguments.mode())?;
        if hex::encode(self.client.cluster_id()?) != self.source.manifest.cluster_id {
            let name = shown(self.source.manifest.cluster_name.as_bytes());
            note::say(format_args!("warning: the backup was taken from another cluster, named \"{name}\""));
        }
        if !self.prefixes.is_in_place() && !from.is_empty() && to.starts_with(from) {
            note::say(
                "note: the new prefix is inside the old one, so readers of the old one will also see the copies",
            );
        }
        if to.is_empty() && has_keys {
            note::say("warning: the prefix is empty, so the restore can change EVERY key in the cluster");
        }
        let (mut wanted, keys) = self.sort_keys(pauses)?;
        if keys == 0 {
            let reason =
                format!("no key to restore has the prefix \"{}\" as of {}", shown(from), self.source.time());
            if !has_keys || self.policy() != Policy::Replace {
                return Err(Failure::Refused(format!("{reason}; check the prefix and the time")));
            }
            note::say(format_args!("warning: {reason}, so the restore only deletes keys"));
        }
        let (progress, mut counts) = (Progress::of_unknown("comparing"), Counts::default());
        compare(wanted.read()?, self.scan(pauses), self.policy(), &mut counts, |steps, counts| {
            steps.iter().for_each(|step| counts.add(step));
            progress.at(counts.total());
            Ok(())
        })?;
        if self.policy() == Policy::Keep && counts.kept > 0 {
            return Err(self
                .prefixes
                .not_empty(&format!("has {} keys that this restore has not written", counts.kept), ""));
        }
        Ok((wanted, keys, counts))
    }

    /// Returns the keys to restore under their new names, and their number.
    fn sort_keys(&self, pauses: &Pauses<'_>) -> Result<(Sorted, u64), Failure> {
        let mut state = self.source.state(self.prefixes.from.clone())?;
        let (progress, sorter) = (Progress::of_unknown("reading"), Mutex::new((Sorter::new(), 0)));
        let totals = state.read(self.source.times(self.client)?, |chunk| {
            let (sorter, count) = &mut *sorter.lock().unwrap_or_else(PoisonError::into_inner);
            *count += chunk.len() as u64;
            progress.at(*count);
            for record in chunk {
                let key = self.prefixes.rename(&record.key)?;
                if !pauses.add(&key) {
                    sorter.push(Record { key, ..record })?;
                }
            }
            Ok(())
        })?;
        drop(state);
        let sorted = sorter.into_inner().unwrap_or_else(PoisonError::into_inner).0.finish()?;
        drop(progress);
        note_expired(totals.expired);
        Ok((sorted, totals.keys))
    }

    fn write(&self, wanted: &mut Sorted, total: u64, pauses: &Pauses<'_>) -> Result<Counts, Failure> {
        let (progress, mut counts) = (Progress::of_keys("restoring", total), Counts::default());
        let mut postponed = Postponed::default();
        let write = |steps: Vec<Step>, counts: &mut Counts| {
            apply(self.client, steps, self.on_timeout, counts, &mut postponed)?;
            progress.at(counts.total());
            Ok(())
        };
        let (wanted, paused) = (wanted.read()?, pauses.begin().map_err(Failure::from));
        let compared =
            paused.and_then(|()| compare(wanted, self.scan(pauses), self.policy(), &mut counts, write));
        let finish = |()| postponed.finish(self.client, self.on_timeout, &mut counts).map_err(Failure::from);
        compared.and_then(finish).and_then(|()| pauses.end().map_err(Failure::from)).map_err(|failure| {
            let (done, flags) = (counts.writes(), self.flags_to_repeat());
            with_outcome(failure, &format!("{done} keys were changed; run the command again with {flags}"))
        })?;
        Ok(counts)
    }

    /// Reads the cluster's keys, except those that pause queues. Adds the partitions that it finds to `pauses`.
    fn scan(&self, pauses: &Pauses<'_>) -> impl Iterator<Item = Result<(Bytes, Live), Error>> {
        let range = ScanOptions::prefix(self.prefixes.to.clone());
        ResumingScan::new(self.client, ScanOptions { page_items: PAGE_KEYS, ..range })
            .filter(move |item| !item.as_ref().is_ok_and(|(key, _)| pauses.add(key)))
    }

    fn policy(&self) -> Policy {
        match (self.arguments.mode(), self.prefixes.is_in_place()) {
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

    fn summary(&self, verb: &str, counts: &Counts) -> String {
        let Counts { created, overwritten, deleted, unchanged, kept, leases, conflicts } = *counts;
        let others = [(kept + conflicts, "other keys"), (leases, "leases")]
            .into_iter()
            .filter(|(count, _)| *count > 0);
        let others: String = others.map(|(count, what)| format!(", {count} {what} left alone")).collect();
        format!(
            "{verb} {} as of {}: {created} created, {overwritten} overwritten, {deleted} deleted, {unchanged} \
             unchanged{others}",
            self.prefixes.description(),
            self.source.time()
        )
    }
}

impl Cluster for Client {
    fn write(&self, operations: Vec<BatchOperation>) -> Vec<Result<(), Error>> {
        self.run_batch(operations).into_iter().map(|result| result.map(drop)).collect()
    }

    fn read(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Live>, Error>> {
        let reads = self.read_records_with(keys, ReadOptions::default());
        reads.into_iter().map(|read| read.map(|read| read.record)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(from: &'static str, into: &'static str) -> Result<Prefixes, Failure> {
        Prefixes::new(from.into(), Some(into.into()))
    }

    #[test]
    fn only_the_leading_prefix_is_replaced_even_if_the_two_overlap() {
        for (from, into, renamed) in [("a/", "a/a/", "a/a/a/1"), ("a/a/", "a/", "a/1"), ("", "b/", "b/a/a/1")]
        {
            assert_eq!(prefixes(from, into).unwrap().rename(b"a/a/1").unwrap(), renamed);
        }
        assert_eq!(prefixes("a/", "a/").unwrap_err().exit_code(), 2);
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
