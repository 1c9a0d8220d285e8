//! How the manifest and Raft snapshots describe runs: as a list of files, each with its *placement*.

use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::ByteReader;

use super::{Run, RunFile, RunRecord, Slice};
use crate::format::{DiskFields as _, length_u32, put_string};
use crate::range::KeyRange;
use crate::types::Index;

/// The flags of an encoded placement.
const CONTINUES_RUN: u8 = 1;
const HAS_SINCE: u8 = 2;

/// What the manifest records of a run's file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PlacedFile {
    pub(crate) file: RunRecord,
    pub(crate) placement: Placement,
}

/// A file's part in its run. The default, a whole file that starts a run, is the only one below format 7.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Placement {
    /// Whether the file belongs to the same run as the previous file of the list.
    pub(crate) continues_run: bool,
    /// The ranges of the file's slices; empty if the file is whole.
    pub(crate) ranges: Vec<KeyRange>,
    /// See [`RunFile::since`]. Only the manifest has it, from the frame after the one that publishes the file.
    pub(crate) since: Option<Index>,
}

impl Placement {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.continues_run) | self.since.map_or(0, |_| HAS_SINCE));
        out.extend(self.since.iter().flat_map(|since| since.0.to_le_bytes()));
        out.extend_from_slice(&length_u32(self.ranges.len()).to_le_bytes());
        for range in &self.ranges {
            put_string(out, &range.start);
            put_string(out, range.end.as_deref().unwrap_or_default());
        }
    }

    pub(crate) fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let flags = reader.u8().filter(|flags| *flags <= CONTINUES_RUN | HAS_SINCE)?;
        let continues_run = flags & CONTINUES_RUN != 0;
        let since = if flags & HAS_SINCE == 0 { None } else { Some(Index(reader.u64()?)) };
        let ranges = (0..reader.u32()?).map(|_| {
            let start = Bytes::copy_from_slice(reader.string()?);
            let end = Some(Bytes::copy_from_slice(reader.string()?)).filter(|end| !end.is_empty());
            Some(KeyRange { start, end }).filter(|range| !range.forward().is_empty())
        });
        Some(Self { continues_run, since, ranges: ranges.collect::<Option<_>>()? })
    }

    /// The slices of a file with this placement; `None` if a range is outside the file.
    pub(crate) fn slices(&self, file: Rc<RunFile>) -> Option<Vec<Slice>> {
        let whole = Slice::whole(file);
        if self.ranges.is_empty() {
            return Some(vec![whole]);
        }
        self.ranges.iter().map(|range| whole.within(range)).collect()
    }
}

impl Run {
    /// The placement of each of the run's files.
    pub(crate) fn placements(&self) -> impl Iterator<Item = (&Rc<RunFile>, Placement)> {
        let partial: Vec<_> = self.slices().iter().filter(|slice| !slice.is_whole()).collect();
        self.files().iter().enumerate().map(move |(position, file)| {
            let own = partial.iter().filter(|slice| Rc::ptr_eq(slice.file(), file));
            let ranges = own.map(|slice| slice.range().clone()).collect();
            (file, Placement { continues_run: position > 0, ranges, since: None })
        })
    }
}

/// Describes runs for the manifest.
pub(crate) fn records<'a>(runs: impl IntoIterator<Item = &'a Rc<Run>>) -> Vec<PlacedFile> {
    let files = runs.into_iter().flat_map(|run| run.placements());
    files
        .map(|(file, placement)| PlacedFile {
            file: file.record,
            placement: Placement { since: file.since(), ..placement },
        })
        .collect()
}

/// The inverse of [`records`], given the opened files in the same order. `None` if the placements do not fit them.
pub(crate) fn assemble(records: &[PlacedFile], files: Vec<Rc<RunFile>>) -> Option<Vec<Rc<Run>>> {
    let mut runs: Vec<Vec<Slice>> = Vec::new();
    for (PlacedFile { placement, .. }, file) in records.iter().zip(files) {
        if !placement.continues_run {
            runs.push(Vec::new());
        }
        file.restore_since(placement.since);
        runs.last_mut()?.extend(placement.slices(file)?);
    }
    runs.into_iter().map(Run::new).collect()
}
