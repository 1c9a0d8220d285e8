//! Merges a slice's parts into one sorted stream. For each key, the latest part that has it wins.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use crate::part::{Part, PartReader, Record};
use crate::storage::{Error, ErrorKind, Folder, StoredFile};

/// The read state of one part.
struct Run {
    folder: Folder,
    stored: StoredFile,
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
    next: Option<Record>,
}

impl Merged {
    /// Merges these parts of `backup`, which are ordered oldest first.
    pub(super) fn new<'p>(
        backup: &Folder,
        parts: impl IntoIterator<Item = &'p Part>,
        wants_values: bool,
    ) -> Result<Self, Error> {
        let mut merged = Self { runs: Vec::new(), heads: BinaryHeap::new(), wants_values, next: None };
        for (index, part) in parts.into_iter().enumerate() {
            let first = BASE64_STANDARD.decode(&part.first_key);
            let first = first.map_err(|error| {
                Error::new(ErrorKind::Corrupt, format!("the manifest is corrupt: invalid first key: {error}"))
            })?;
            merged.heads.push(Reverse((first.into(), Reverse(index))));
            let (folder, stored) = (part.folder(backup), part.file_for(wants_values));
            merged.runs.push(Run { folder, stored, reader: None, head: None });
        }
        merged.next = merged.find()?;
        Ok(merged)
    }

    /// Returns the next record if its key is before `end`. `None` means no bound.
    pub(super) fn next_before(&mut self, end: Option<&[u8]>) -> Result<Option<Record>, Error> {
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

    fn find(&mut self) -> Result<Option<Record>, Error> {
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
    fn advance(&mut self, index: usize, key: &Bytes) -> Result<Record, Error> {
        let run = &mut self.runs[index];
        let file = || run.folder.child(&run.stored.file);
        let corrupt = |reason| Error::new(ErrorKind::Corrupt, format!("cannot read {}: {reason}", file()));
        let read_error = |error| Error::of_reading(file(), error);
        let mut reader = match run.reader.take() {
            Some(reader) => reader,
            None => {
                let opened = PartReader::of(run.folder.reader(&run.stored)?, self.wants_values);
                let mut reader = opened.map_err(read_error)?;
                run.head = reader.next().map_err(read_error)?;
                reader
            }
        };
        let head = run.head.take().filter(|head| head.key == *key);
        let head = head.ok_or_else(|| corrupt("it does not match the manifest"))?;
        run.head = reader.next().map_err(read_error)?;
        match &run.head {
            None => {}
            Some(next) if next.key <= head.key => return Err(corrupt("its keys are out of order")),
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

    use super::*;
    use crate::part::PartWriter;
    use crate::storage::Keys;
    use crate::storage::tests::Scratch;

    const PARTS: usize = 74;

    #[test]
    fn merge_keeps_no_file_open() {
        let scratch = Scratch::new();
        let folder = scratch.folder(Keys::default());
        // The key ranges of all parts overlap, and each part also has one unique key.
        let keys = |index: usize| [format!("a{index:03}"), "b".to_owned(), "c".to_owned()];
        let parts: Vec<Part> = (0..PARTS)
            .map(|index| {
                let label = format!("0001-{index:04}");
                let mut writer = PartWriter::create(&folder, &label, keys(index)[0].as_bytes()).unwrap();
                for key in keys(index) {
                    let value = vec![index as u8; 1000].into();
                    writer.write(&Record::new(key.into(), index as u64, value)).unwrap();
                }
                writer.finish().unwrap()
            })
            .collect();
        for wants_values in [true, false] {
            let mut merged = Merged::new(&folder, &parts, wants_values).unwrap();
            for index in 0..PARTS {
                let found = merged.next_before(None).unwrap().unwrap();
                assert_eq!((found.key, found.version), (keys(index)[0].clone().into(), index as u64));
            }
            let open = fs::read_dir("/proc/self/fd").into_iter().flatten();
            let open = open.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
            assert_eq!(open.filter(|file| file.starts_with(scratch.join(""))).count(), 0);
            for key in ["b", "c"] {
                let found = merged.next_before(None).unwrap().unwrap();
                assert_eq!((&found.key[..], found.version), (key.as_bytes(), PARTS as u64 - 1));
                assert_eq!(found.value.unwrap().len(), if wants_values { 1000 } else { 0 });
            }
            assert_eq!(merged.next_before(None).unwrap(), None);
            assert!(merged.runs.iter().all(|run| run.reader.is_none()));
        }
    }
}
