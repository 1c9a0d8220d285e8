//! Merges a slice's parts into one sorted stream. For each key, the latest part that has it wins.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::PathBuf;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use super::part::{BUFFER_BYTES, Part, PartReader, Record};
use crate::failure::Failure;

/// The most parts that are read with large buffers at once. The others get small buffers, to limit memory use.
const LARGE_BUFFERS_MAX: usize = 64;
const SMALL_BUFFER_BYTES: usize = 16 * 1024;

/// The read state of one part.
struct Run {
    path: PathBuf,
    /// The part's reader. It is `None` until the merge reaches the part's first key, and again after the part's last
    /// key.
    reader: Option<PartReader>,
    /// The record that has been read but not yet returned.
    head: Option<Record>,
}

/// The live records of a slice, in key order. Removed keys are skipped.
pub(super) struct Merged {
    runs: Vec<Run>,
    /// The next key of each unfinished run. Among equal keys, the latest run comes first.
    heads: BinaryHeap<Reverse<(Bytes, Reverse<usize>)>>,
    wants_values: bool,
    /// The number of runs that have a reader.
    being_read: usize,
    next: Option<Record>,
}

impl Merged {
    /// Merges `parts`, which are ordered oldest first, each with its path.
    pub(super) fn new(parts: Vec<(PathBuf, &Part)>, wants_values: bool) -> Result<Self, Failure> {
        let (runs, heads) = (Vec::new(), BinaryHeap::new());
        let mut merged = Self { runs, heads, wants_values, being_read: 0, next: None };
        for (index, (path, part)) in parts.into_iter().enumerate() {
            let first = BASE64_STANDARD.decode(&part.first_key);
            let first = first.map_err(|error| {
                Failure::Refused(format!("the manifest is corrupt: invalid first key: {error}"))
            })?;
            merged.heads.push(Reverse((first.into(), Reverse(index))));
            merged.runs.push(Run { path, reader: None, head: None });
        }
        merged.next = merged.find()?;
        Ok(merged)
    }

    /// Returns the next record if its key is before `end`. `None` means no bound.
    pub(super) fn next_before(&mut self, end: Option<&[u8]>) -> Result<Option<Record>, Failure> {
        let is_before = |record: &Record| end.is_none_or(|end| record.key[..] < *end);
        if !self.next.as_ref().is_some_and(is_before) {
            return Ok(None);
        }
        let next = self.find()?;
        Ok(std::mem::replace(&mut self.next, next))
    }

    /// Returns the next record if its key is `key`.
    pub(super) fn peek(&self, key: &[u8]) -> Option<&Record> {
        self.next.as_ref().filter(|record| record.key[..] == *key)
    }

    fn find(&mut self) -> Result<Option<Record>, Failure> {
        while let Some(Reverse((key, Reverse(index)))) = self.heads.pop() {
            let latest = self.advance(index, &key)?;
            // Skip the older records of the same key.
            while let Some(Reverse((same, Reverse(index)))) = self.heads.peek().cloned()
                && same == key
            {
                self.heads.pop();
                self.advance(index, &same)?;
            }
            if latest.value.is_some() {
                return Ok(Some(latest));
            }
        }
        Ok(None)
    }

    /// Returns the head of a run, which must have this key, and reads the run's next record.
    fn advance(&mut self, index: usize, key: &Bytes) -> Result<Record, Failure> {
        let run = &mut self.runs[index];
        let unreadable = |path: &PathBuf, reason: String| {
            Failure::Refused(format!("cannot read {}: {reason}", path.display()))
        };
        let read_error = |error: std::io::Error| unreadable(&run.path, error.to_string());
        let mut reader = match run.reader.take() {
            Some(reader) => reader,
            None => {
                let is_one_of_few = self.being_read < LARGE_BUFFERS_MAX;
                let buffer_bytes = if is_one_of_few { BUFFER_BYTES } else { SMALL_BUFFER_BYTES };
                let mut reader =
                    PartReader::open(&run.path, self.wants_values, buffer_bytes).map_err(read_error)?;
                self.being_read += 1;
                run.head = reader.next().map_err(read_error)?;
                reader
            }
        };
        let head = run.head.take().filter(|head| head.key == *key);
        let head = head.ok_or_else(|| unreadable(&run.path, "it does not match the manifest".to_owned()))?;
        run.head = reader.next().map_err(read_error)?;
        match &run.head {
            None => self.being_read -= 1,
            Some(next) if next.key <= head.key => {
                return Err(unreadable(&run.path, "its keys are out of order".to_owned()));
            }
            Some(next) => {
                self.heads.push(Reverse((next.key.clone(), Reverse(index))));
                run.reader = Some(reader);
            }
        }
        Ok(head)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::part::PartWriter;
    use super::*;

    /// A number of parts that exceeds the number of large buffers.
    const PARTS: usize = LARGE_BUFFERS_MAX + 10;

    #[test]
    fn merge_keeps_no_file_open() {
        let folder = std::env::temp_dir().join(format!("krita-backup-merged-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        // The key ranges of all parts overlap, and each part also has one unique key.
        let keys = |index: usize| [format!("a{index:03}"), "b".to_owned(), "c".to_owned()];
        let parts: Vec<Part> = (0..PARTS)
            .map(|index| {
                let file = format!("shard-0001-{index:04}");
                let mut writer = PartWriter::create(&folder, file, keys(index)[0].as_bytes()).unwrap();
                for key in keys(index) {
                    let value = vec![index as u8; 1000].into();
                    writer.write(&Record::new(key.into(), index as u64, value)).unwrap();
                }
                writer.finish().unwrap()
            })
            .collect();
        for wants_values in [true, false] {
            let paths = parts.iter().map(|part| (folder.join(&part.file), part)).collect();
            let mut merged = Merged::new(paths, wants_values).unwrap();
            for index in 0..PARTS {
                let found = merged.next_before(None).unwrap().unwrap();
                assert_eq!((found.key, found.version), (keys(index)[0].clone().into(), index as u64));
            }
            let open = fs::read_dir("/proc/self/fd").into_iter().flatten();
            let open = open.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
            assert_eq!(open.filter(|file| file.starts_with(&folder)).count(), 0);
            for key in ["b", "c"] {
                let found = merged.next_before(None).unwrap().unwrap();
                assert_eq!((&found.key[..], found.version), (key.as_bytes(), PARTS as u64 - 1));
                assert_eq!(found.value.unwrap().len(), if wants_values { 1000 } else { 0 });
            }
            assert_eq!(merged.next_before(None).unwrap(), None);
            assert_eq!(merged.being_read, 0);
        }
        fs::remove_dir_all(&folder).unwrap();
    }
}
