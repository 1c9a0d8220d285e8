//! Reads the state at one point of a window: a base, overridden by the last archived change of each key.

use super::chunk::{self, Chunk, Chunks};
use super::doubt::Doubt;
use super::point::{AHEAD_MS_MAX, FAR_AHEAD_MS, Point, VERSIONS_PER_MS, Window, is_far_ahead};
use super::timeline::{Base, Head, Timeline};
use crate::Total;
use crate::manifest::corrupt;
use crate::metadata::Metadata;
use crate::part::Record;
use crate::storage::{Error, ErrorKind, Folder, StoredFile, in_parallel};

/// The chunks that are fetched together end with the one that reaches either limit.
const BATCH_CHUNKS_MAX: usize = 32;
const BATCH_BYTES_MAX: u64 = 8 << 20;

/// One restorable state.
#[derive(Clone)]
pub(crate) struct Recovery {
    timeline: Timeline,
    base: Base,
    point: Point,
}

impl Recovery {
    /// `point` must be inside the timeline's window.
    pub(super) fn new(timeline: &Timeline, point: Point) -> Self {
        let base = timeline.bases.iter().rfind(|base| base.usable_from.version <= point.version);
        Self { timeline: timeline.clone(), base: base.expect("a window starts at a base").clone(), point }
    }

    pub(super) fn at_time(timeline: &Timeline, window: &Window, time_ms: u64) -> Result<Self, Error> {
        let nominal = time_ms.saturating_add(1).saturating_mul(VERSIONS_PER_MS) - 1;
        let mut version = nominal;
        let mut chunks =
            Chunks::after(&timeline.folder, nominal.saturating_sub(FAR_AHEAD_MS * VERSIONS_PER_MS))?;
        while let Some(chunk) = chunks.next()?.filter(|chunk| chunk.end.time_ms <= time_ms) {
            // A time that was once the window's end must still give that state, so that a restore of it can be resumed.
            if chunk.end.time_ms == time_ms || is_far_ahead(chunk.end) && chunk.end.version > nominal {
                version = chunk.end.version;
            }
        }
        if time_ms >= window.to.time_ms {
            version = window.to.version;
        }
        let version = version.clamp(window.from.version, window.to.version);
        Ok(Self::new(timeline, Point { version, time_ms }))
    }

    /// Moves to the present end of the timeline, and returns whether that is a later point. It finds no new base.
    pub(super) fn extend(&mut self) -> Result<bool, Error> {
        self.timeline.refresh()?;
        let end = self.timeline.window().expect("a refresh only extends the window").to;
        Ok(std::mem::replace(&mut self.point, end) != end)
    }

    /// The keys at an earlier version, or else at the start of the window. The point keeps its time.
    pub(crate) fn rewound_to(&self, version: u64) -> Self {
        let version = version.clamp(self.timeline.bases[0].usable_from.version, self.point.version);
        Self::new(&self.timeline, Point { version, ..self.point })
    }

    pub(crate) fn point(&self) -> Point {
        self.point
    }

    pub(crate) fn timeline_name(&self) -> String {
        self.timeline.folder.name()
    }

    /// The id of the archived cluster, in hexadecimal.
    pub(crate) fn cluster_id(&self) -> &str {
        &self.timeline.description.cluster_id
    }

    /// A time before which every acknowledged write has at most this version, which must not be after the point.
    pub(crate) fn time_at(&self, version: u64) -> u64 {
        let time_ms = (version / VERSIONS_PER_MS).saturating_sub(AHEAD_MS_MAX).min(self.point.time_ms);
        if is_far_ahead(self.point) { 0 } else { time_ms }
    }

    /// The base has every change up to this version.
    pub(crate) fn base_version(&self) -> u64 {
        self.base.after
    }

    /// Why the point's time may be wrong.
    pub(crate) fn doubt(&self) -> Option<Doubt> {
        self.timeline.doubt_at(self.point.time_ms)
    }

    /// The backup to which the changes apply. It may already contain some of them.
    pub(crate) fn base(&self) -> Folder {
        self.timeline.backup_of(&self.base)
    }

    /// Switches to the previous base, which gives the same state with more changes. Returns false if there is none.
    pub(crate) fn use_earlier_base(&mut self) -> bool {
        let earlier = self.timeline.bases.iter().take_while(|base| **base != self.base).last().cloned();
        earlier.map(|base| self.base = base).is_some()
    }

    /// The changes from the base to the point, in version order.
    pub(crate) fn changes(&self) -> Result<Changes, Error> {
        self.changes_after(self.base.after)
    }

    /// Like [`Self::changes`], from any version of the timeline.
    pub(crate) fn changes_after(&self, version: u64) -> Result<Changes, Error> {
        let chain = Chain::new(&self.timeline, version, self.point.version)?;
        Ok(Changes { chain, fetched: Vec::new().into_iter().flatten() })
    }

    /// The roles, tokens, settings, feeds, indexes and quotas at the point; `None` if the timeline has none.
    pub(crate) fn metadata(&self) -> Result<Option<Metadata>, Error> {
        let folder = &self.timeline.folder;
        let Some(stored) = self.metadata_file()? else { return Ok(None) };
        let parsed = serde_json::from_slice(&chunk::read_named(folder, stored)?);
        parsed.map(Some).map_err(|error| corrupt(&folder.child(&stored.file), &error.to_string()))
    }

    /// Checks that the metadata and the changes are complete and intact, and can be decrypted. Does not check the base.
    pub(crate) fn verify(&self) -> Result<(), Error> {
        self.metadata()?;
        self.verify_chunks(|chunk| chunk.read(&self.timeline.folder).map(drop))
    }

    /// Like [`Recovery::verify`], but decrypts nothing, and so needs no key.
    pub(super) fn verify_checksums(&self) -> Result<(), Error> {
        let folder = &self.timeline.folder;
        self.metadata_file()?.map(|stored| chunk::read_stored(folder, stored)).transpose()?;
        self.verify_chunks(|chunk| chunk::read_stored(&chunk.folder(folder), &chunk.stored).map(drop))
    }

    pub(super) fn metadata_file(&self) -> Result<Option<&StoredFile>, Error> {
        self.timeline.check_metadata(self.point.time_ms)?;
        let metadata = &self.timeline.metadata;
        let applicable = metadata.iter().rfind(|(from_ms, _)| *from_ms <= self.point.time_ms);
        Ok(applicable.or(metadata.first()).map(|(_, stored)| stored))
    }

    fn verify_chunks(&self, verify: impl Fn(&Chunk) -> Result<(), Error> + Sync) -> Result<(), Error> {
        let mut chain = Chain::new(&self.timeline, self.base.after, self.point.version)?;
        let progress = self.timeline.folder.observer().begin("verifying changes", Total::PerMille);
        while let Some(batch) = chain.next_batch()? {
            in_parallel(batch, |(_, chunk)| verify(&chunk))?;
            progress(chain.per_mille());
        }
        Ok(())
    }
}

/// A stream of changes, which holds one batch of chunks in memory.
pub(crate) struct Changes {
    chain: Chain,
    fetched: std::iter::Flatten<std::vec::IntoIter<Vec<Record>>>,
}

impl Changes {
    /// See [`Chain::per_mille`].
    pub(crate) fn per_mille(&self) -> u64 {
        self.chain.per_mille()
    }

    /// Returns the next change. A record without a value is a delete, an expiry or the grant of a lease.
    pub(crate) fn next(&mut self) -> Result<Option<Record>, Error> {
        loop {
            if let Some(record) = self.fetched.next() {
                return Ok(Some(record));
            }
            let Some(batch) = self.chain.next_batch()? else { return Ok(None) };
            let Chain { folder, through, .. } = &self.chain;
            let read = |(after, chunk): (u64, Chunk)| -> Result<_, Error> {
                let mut records = chunk.read(folder)?;
                records.retain(|record| after < record.version && record.version <= *through);
                Ok(records)
            };
            self.fetched = in_parallel(batch, read)?.into_iter().flatten();
        }
    }
}

/// Selects chunks that cover a range of versions without a gap. Chunks overlap if a write was retried, or if two
/// archivers ran at once.
pub(super) struct Chain {
    folder: Folder,
    head: Head,
    chunks: Chunks,
    after: u64,
    /// The chunks returned so far cover the range up to this version.
    covered: u64,
    through: u64,
}

impl Chain {
    pub(super) fn new(timeline: &Timeline, after: u64, through: u64) -> Result<Self, Error> {
        let folder = timeline.folder.clone();
        let chunks = Chunks::between(&folder, after, timeline.head.end.version)?;
        Ok(Self { folder, head: timeline.head, chunks, after, covered: after, through })
    }

    /// How much of the range the chunks returned so far cover, from 0 to 1,000.
    pub(super) fn per_mille(&self) -> u64 {
        let step = self.through.saturating_sub(self.after).div_ceil(1_000).max(1);
        ((self.covered - self.after) / step).min(1_000)
    }

    /// Returns the next chunks, each with the version after which its changes are new.
    pub(super) fn next_batch(&mut self) -> Result<Option<Vec<(u64, Chunk)>>, Error> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_CHUNKS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some((after, chunk)) = self.next()?
        {
            bytes += chunk.stored.bytes;
            batch.push((after, chunk));
        }
        Ok((!batch.is_empty()).then_some(batch))
    }

    pub(super) fn next(&mut self) -> Result<Option<(u64, Chunk)>, Error> {
        // The head vouches for the versions after `head.after`.
        if self.covered >= self.through.min(self.head.after) {
            return Ok(None);
        }
        let mut resumes_after = self.head.after;
        while let Some(chunk) = self.chunks.next()? {
            if chunk.after > self.covered {
                resumes_after = resumes_after.min(chunk.after);
            } else if chunk.end.version > self.covered {
                return Ok(Some((std::mem::replace(&mut self.covered, chunk.end.version), chunk)));
            }
        }
        let (folder, covered) = (&self.folder, self.covered);
        let message =
            format!("{folder}: the changes after version {covered} up to {resumes_after} are missing");
        Err(Error::new(ErrorKind::NotFound, message))
    }
}
