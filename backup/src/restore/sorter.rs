//! An external merge sort that keeps the last record of each key, in bounded memory.
//!
//! Records that do not fit in the buffer go to sorted **runs** in temporary files. A file is unlinked as soon as it is
//! open, and encrypted with a key that exists only in memory. So a killed command leaves nothing behind, and the data
//! of an encrypted backup never reaches a disk in the clear.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, Write};
use std::iter::once;
use std::path::{Path, PathBuf};

use age::pq::Identity;
use age::{Decryptor, Encryptor};
use bytes::Bytes;

use crate::BackupError;
use crate::part::Record;
use crate::storage::unique_id;

/// The memory of one sorter's buffer.
const BUFFER_BYTES_MAX: usize = 1 << 20;
const RECORD_OVERHEAD_BYTES: usize = 128;

/// How many runs are merged at once.
const FAN_IN: usize = 8;

/// The value length of a tombstone in a run.
const REMOVED: u32 = u32::MAX;

/// Records in key order, at most one per key, including tombstones.
pub(crate) type Records<'a> = Box<dyn Iterator<Item = Result<Record, BackupError>> + 'a>;

/// Collects records. Only their keys, values and deadlines are preserved.
pub(crate) struct Sorter {
    buffer: Vec<Record>,
    buffered_bytes: usize,
    buffer_bytes_max: usize,
    /// Oldest first. Levels never increase, and fewer than [`FAN_IN`] runs have the same level.
    runs: Vec<Run>,
}

/// The result of a [`Sorter`]. It can be read several times.
pub(crate) struct Sorted(Storage);

enum Storage {
    Memory(Vec<Record>),
    File(Box<Run>),
}

struct Run {
    file: File,
    key: Identity,
    records: u64,
    /// How often its records have been merged.
    level: u32,
}

impl Sorter {
    pub(crate) fn new() -> Self {
        Self { buffer: Vec::new(), buffered_bytes: 0, buffer_bytes_max: BUFFER_BYTES_MAX, runs: Vec::new() }
    }

    /// Adds a record, which overrides the earlier ones of its key.
    pub(crate) fn push(&mut self, record: Record) -> Result<(), BackupError> {
        self.buffered_bytes += RECORD_OVERHEAD_BYTES + record.bytes();
        self.buffer.push(record);
        if self.buffered_bytes >= self.buffer_bytes_max {
            self.spill()?;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Sorted, BackupError> {
        if self.runs.is_empty() {
            return Ok(Sorted(Storage::Memory(self.take_buffer())));
        }
        self.spill()?;
        while self.runs.len() > 1 {
            self.merge_newest()?;
        }
        Ok(Sorted(Storage::File(Box::new(self.runs.remove(0)))))
    }

    fn take_buffer(&mut self) -> Vec<Record> {
        let mut records = std::mem::take(&mut self.buffer);
        self.buffered_bytes = 0;
        // The sort is stable, and `dedup_by` keeps the first of equal keys.
        records.reverse();
        records.sort_by(|one, other| one.key.cmp(&other.key));
        records.dedup_by(|one, other| one.key == other.key);
        records
    }

    fn spill(&mut self) -> Result<(), BackupError> {
        let run = Run::write(self.take_buffer().into_iter().map(Ok), 0)?;
        self.runs.push(run);
        while self.runs.last_chunk::<FAN_IN>().is_some_and(|runs| runs[0].level == runs[FAN_IN - 1].level) {
            self.merge_newest()?;
        }
        Ok(())
    }

    fn merge_newest(&mut self) -> Result<(), BackupError> {
        let mut runs = self.runs.split_off(self.runs.len().saturating_sub(FAN_IN));
        let level = runs[0].level + 1;
        let merged = merge(runs.iter_mut().map(Run::read).collect::<Result<_, _>>()?);
        self.runs.push(Run::write(merged, level)?);
        Ok(())
    }
}

impl Sorted {
    /// Reads the records from the beginning.
    pub(crate) fn read(&mut self) -> Result<Records<'_>, BackupError> {
        match &mut self.0 {
            Storage::Memory(records) => Ok(Box::new(records.iter().cloned().map(Ok))),
            Storage::File(run) => run.read(),
        }
    }
}

/// Merges streams, oldest first. For each key, the last stream that has it wins.
pub(crate) fn merge(mut streams: Vec<Records<'_>>) -> Records<'_> {
    if streams.len() <= 1 {
        return streams.pop().unwrap_or_else(|| Box::new(std::iter::empty()));
    }
    let mut newer = merge(streams.split_off(streams.len() / 2)).peekable();
    let mut older = merge(streams).peekable();
    Box::new(std::iter::from_fn(move || match (older.peek(), newer.peek()) {
        (Some(Ok(old)), Some(Ok(new))) => match old.key.cmp(&new.key) {
            std::cmp::Ordering::Less => older.next(),
            std::cmp::Ordering::Equal => older.next().and(newer.next()),
            std::cmp::Ordering::Greater => newer.next(),
        },
        (Some(Err(_)), _) | (_, None) => older.next(),
        (_, Some(_)) => newer.next(),
    }))
}

impl Run {
    fn write(
        records: impl Iterator<Item = Result<Record, BackupError>>,
        level: u32,
    ) -> Result<Self, BackupError> {
        let key = Identity::generate();
        let encryptor = Encryptor::with_recipients(once(&key.to_public() as &dyn age::Recipient));
        let encryptor = encryptor.map_err(|error| io::Error::other(error.to_string()));
        let mut out = encryptor.and_then(|it| it.wrap_output(unnamed_file()?)).map_err(failure)?;
        let mut count = 0;
        for record in records {
            write_record(&mut out, &record?).map_err(failure)?;
            count += 1;
        }
        Ok(Self { file: out.finish().map_err(failure)?, key, records: count, level })
    }

    fn read(&mut self) -> Result<Records<'_>, BackupError> {
        self.file.rewind().map_err(failure)?;
        let decryptor = Decryptor::new_buffered(BufReader::new(&self.file));
        let input = decryptor.and_then(|it| it.decrypt(once(&self.key as &dyn age::Identity)));
        let mut input = input.map_err(|error| io::Error::other(error.to_string())).map_err(failure)?;
        Ok(Box::new((0..self.records).map(move |_| read_record(&mut input).map_err(failure))))
    }
}

fn write_record(out: &mut impl Write, record: &Record) -> io::Result<()> {
    let length = |bytes: &Bytes| u32::try_from(bytes.len()).expect("a record is smaller than 4 GiB");
    let lengths =
        u64::from(length(&record.key)) << 32 | u64::from(record.value.as_ref().map_or(REMOVED, length));
    out.write_all([lengths, record.deadline_ms].map(u64::to_le_bytes).as_flattened())?;
    out.write_all(&record.key)?;
    out.write_all(record.value.as_deref().unwrap_or_default())
}

/// The lengths can be trusted, because the decryption has authenticated them.
fn read_record(input: &mut impl Read) -> io::Result<Record> {
    let mut header = [[0; 8]; 2];
    input.read_exact(header.as_flattened_mut())?;
    let [lengths, deadline_ms] = header.map(u64::from_le_bytes);
    let (key_length, value_length) =
        ((lengths >> 32) as usize, Some(lengths as u32).filter(|it| *it != REMOVED));
    let mut bytes = vec![0; key_length + value_length.unwrap_or(0) as usize];
    input.read_exact(&mut bytes)?;
    let mut value = Bytes::from(bytes);
    let key = value.split_to(key_length);
    Ok(Record { deadline_ms, value: value_length.map(|_| value), ..Record::removed(key, 0) })
}

/// Prefers `/var/tmp`, because `/tmp` is often in memory.
fn directory() -> PathBuf {
    let is_chosen = std::env::var_os("TMPDIR").is_some_and(|path| !path.is_empty());
    let on_disk = Path::new("/var/tmp");
    if !is_chosen && on_disk.is_dir() { on_disk.to_owned() } else { std::env::temp_dir() }
}

fn unnamed_file() -> io::Result<File> {
    let path = directory().join(format!("kritactl-{}", unique_id()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn failure(error: io::Error) -> BackupError {
    BackupError::Refused(format!(
        "cannot use a temporary file in {}: {error}; set TMPDIR to a writable directory with enough space",
        directory().display()
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Overwrites 211 keys many times. Every fifth record is a tombstone, and some values are empty.
    fn record(number: u64) -> Record {
        let value = (!number.is_multiple_of(5)).then(|| "secret".repeat(number as usize % 3).into());
        Record {
            deadline_ms: number,
            value,
            ..Record::removed(format!("key/{}", number * 89 % 211).into(), 0)
        }
    }

    #[test]
    fn last_record_of_each_key_wins_in_memory_and_across_levels_of_runs() {
        for (count, buffer_bytes_max) in [(0, 4_000), (500, BUFFER_BYTES_MAX), (30, 4_000), (2_500, 4_000)] {
            let (mut sorter, mut expected) = (Sorter { buffer_bytes_max, ..Sorter::new() }, BTreeMap::new());
            for record in (0..count).map(record) {
                expected.insert(record.key.clone(), record.clone());
                sorter.push(record).unwrap();
                assert!(sorter.buffered_bytes < buffer_bytes_max && sorter.runs.len() < 2 * FAN_IN);
            }
            let mut sorted = sorter.finish().unwrap();
            for _pass in 0..2 {
                assert!(sorted.read().unwrap().map(Result::unwrap).eq(expected.values().cloned()), "{count}");
            }
        }
    }

    #[test]
    fn run_holds_no_readable_data() {
        let mut run = Run::write((0..100).map(record).map(Ok), 0).unwrap();
        let mut stored = Vec::new();
        run.file.rewind().and_then(|()| run.file.read_to_end(&mut stored)).unwrap();
        assert!(stored.len() > 2_000 && !stored.windows(6).any(|bytes| bytes == b"secret"));
    }

    #[test]
    fn merge_reports_the_error_of_either_stream() {
        for position in 0..2 {
            let mut streams: Vec<Records<'_>> = vec![Box::new(once(Ok(record(1))))];
            streams.insert(position, Box::new(once(Err(BackupError::Refused(String::new())))));
            assert!(merge(streams).next().unwrap().is_err());
        }
    }
}
