//! Opens a log: reads the manifest and its checkpoints, then replays the log from each shard's replay position.
//!
//! Recovery time depends on how much was written since the checkpoints, not on the size of the data.
//!
//! Nothing on disk changes until everything has been read and evaluated. Corruption makes only the affected shards
//! suspect (see `salvage`). A log is rejected if its manifest is lost, or if the directory holds something else.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt};
use krita_runtime::{CollectTree as _, OpenOptions, Runtime, is_flush_unsupported};

use crate::chain::{End, Expected, UsedSegment, WalkItem, Walker};
use crate::checkpoint::{self, CheckpointIdentity};
use crate::epochs::Epochs;
use crate::error::{CorruptState, Corruption, OpenError, ReadError, is_unreadable};
use crate::format::{BLOCK, CHECKPOINT_PREFIX, MANIFEST_PREFIX, SEGMENT_PREFIX, number_after};
use crate::log::Head;
use crate::manifest::{LogIdentity, Manifest, MetaLocation, ShardRecord};
use crate::replay::Replaying;
use crate::run::{self, RUN_PREFIX, RunCaches, RunFile, RunIdentity, RunRecord};
use crate::salvage::{EvaluatedShard, evaluate, write_header};
use crate::segment::{SEGMENT_OPEN, SegmentFile, SegmentHeader, Segments};
use crate::shard::{EntryLocation, Shard};
use crate::spaces;
use crate::types::{CheckpointMeta, LogPosition, Options, SegmentId, ShardId};

/// A shard's runs, newest first, or the corruption found in one of them.
type Opened = Result<Vec<Rc<RunFile>>, Corruption>;

/// How many runs are opened at the same time.
const RUNS_AT_ONCE: usize = 16;

/// The longest payload that is reported in a [`CorruptState`]. A membership change is far shorter.
const SHORT_BYTES_MAX: u64 = 64 << 10;

/// The state of a log after recovery.
pub(crate) struct Recovered {
    pub(crate) manifest: Manifest,
    pub(crate) segments: Segments,
    pub(crate) head: Head,
    /// Each shard with the manifest's record of it.
    pub(crate) shards: BTreeMap<ShardId, (Shard, ShardRecord)>,
    pub(crate) epochs: Rc<Epochs>,
    pub(crate) run_caches: Rc<RunCaches>,
    pub(crate) next_number: u64,
}

/// Opens a log, or creates one.
pub(crate) async fn recover(runtime: &Runtime, options: &Options) -> Result<Recovered, OpenError> {
    let directory = &options.directory;
    let failed = |error| OpenError::io(directory, error);
    runtime.create_directory(directory).await.map_err(failed)?;
    // The names of newly created directories must be durable as well.
    for ancestor in directory.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        match runtime.sync_directory(ancestor).await {
            Err(error) if !is_flush_unsupported(&error) => return Err(OpenError::io(ancestor, error)),
            Ok(()) | Err(_) => {}
        }
    }
    let manifest = match Manifest::load(runtime, directory).await? {
        Some(manifest) => manifest,
        None => {
            refuse_foreign(runtime, directory).await?;
            let identity = LogIdentity {
                log: options.log,
                nonce: runtime.random_u64(),
                segment_bytes: options.segment_bytes,
            };
            Manifest::create(runtime, directory, identity).await.map_err(failed)?
        }
    };
    if manifest.identity.log != options.log {
        let what =
            format!("the directory contains {}, but {} was expected", manifest.identity.log, options.log);
        return Err(OpenError::Mismatch { path: directory.clone(), what });
    }
    let run_caches = RunCaches::new(options.block_cache_bytes, options.filter_bytes);
    let (nonce, epochs) = (manifest.identity.nonce, Rc::default());
    let newest_known = SegmentId(0);
    let recovery = Recovery { runtime, options, nonce, manifest, epochs, run_caches, newest_known };
    recovery.run().await
}

/// Fails unless the directory is empty. Existing files belong to another program, or to a log that lost its manifest.
async fn refuse_foreign(runtime: &Runtime, directory: &Path) -> Result<(), OpenError> {
    let names = runtime.list_directory(directory).await.map_err(|error| OpenError::io(directory, error))?;
    let harmless = |name: &PathBuf| {
        // Allow an incomplete first manifest, and the contents of a new file system.
        number_after(name, MANIFEST_PREFIX).is_some() || name.file_name().is_some_and(|it| it == "lost+found")
    };
    let is_of_a_log = |name: &&PathBuf| {
        [SEGMENT_PREFIX, CHECKPOINT_PREFIX, RUN_PREFIX].iter().any(|prefix| {
            let name = name.file_name().map(|name| name.to_string_lossy());
            name.is_some_and(|name| name.starts_with(prefix))
        })
    };
    if let Some(orphan) = names.iter().find(is_of_a_log) {
        let what = format!("{} exists, but the manifest is missing", orphan.display());
        let file = directory.join(format!("{MANIFEST_PREFIX}1"));
        return Err(OpenError::ManifestLost(Corruption {
            file,
            offset: 0,
            what,
            sequences: None,
            unreadable_bytes: None,
        }));
    }
    match names.into_iter().find(|name| !harmless(name)) {
        Some(name) => {
            let name = name.file_name().unwrap_or(name.as_os_str()).to_string_lossy().into_owned();
            let what = format!("the directory contains {name} but no log manifest; use an empty directory");
            Err(OpenError::Mismatch { path: directory.to_owned(), what })
        }
        None => Ok(()),
    }
}

/// A log while it is being opened.
pub(crate) struct Recovery<'a> {
    pub(crate) runtime: &'a Runtime,
    pub(crate) options: &'a Options,
    pub(crate) nonce: u64,
    pub(crate) manifest: Manifest,
    epochs: Rc<Epochs>,
    run_caches: Rc<RunCaches>,
    /// The newest segment that any durable data can refer to.
    newest_known: SegmentId,
}

/// The segment files, classified by their state.
struct SegmentFiles {
    used: BTreeMap<SegmentId, UsedSegment>,
    spare: VecDeque<SegmentFile>,
    /// Files whose header is invalid, and their lengths.
    unidentified: Vec<(SegmentFile, u64)>,
    /// The files of segments in use that are shorter than the segment size.
    short: Vec<SegmentFile>,
    /// Reconstructed headers, which will overwrite the invalid ones.
    headers: Vec<(SegmentFile, SegmentHeader)>,
    orphans: Vec<PathBuf>,
    next_file: u32,
}

impl Recovery<'_> {
    async fn run(mut self) -> Result<Recovered, OpenError> {
        let mut found = self.find_segments().await?;
        self.identify(&mut found).await?;
        let mut replaying = self.load_checkpoints(self.manifest.shards()).await?;
        self.newest_known = self.newest_referred(&replaying);
        let end = self.scan(&found, &mut replaying).await?;
        // Check this now, while recovery has not yet changed the disk.
        if self.options.refuses_corrupt_state {
            self.refuse_corrupt(&found, &replaying).await?;
        }
        let evaluated: Vec<EvaluatedShard> =
            replaying.into_values().map(|shard| evaluate(shard, self.manifest.version())).collect();
        let orphans = self.orphans(&evaluated, &mut found).await?;
        self.finish(found, end, evaluated, orphans).await
    }

    /// Returns the newest segment that any durable data can refer to.
    pub(crate) fn newest_known(&self) -> SegmentId {
        self.newest_known
    }

    fn walker(&self) -> Walker<'_> {
        Walker {
            runtime: self.runtime,
            directory: &self.options.directory,
            log: self.options.log,
            nonce: self.nonce,
            segment_bytes: self.manifest.identity.segment_bytes,
            unreadable_is_corrupt: self.options.unreadable_is_corrupt && !self.options.refuses_unreadable_log,
        }
    }

    async fn find_segments(&self) -> Result<SegmentFiles, OpenError> {
        let directory = &self.options.directory;
        let names = self.runtime.list_directory(directory).await.map_err(|e| OpenError::io(directory, e))?;
        let mut found = SegmentFiles {
            used: BTreeMap::new(),
            spare: VecDeque::new(),
            unidentified: Vec::new(),
            short: Vec::new(),
            headers: Vec::new(),
            orphans: Vec::new(),
            next_file: 1,
        };
        for name in names {
            let Some(number) = number_after(&name, SEGMENT_PREFIX).and_then(|n| u32::try_from(n).ok()) else {
                continue;
            };
            found.next_file = found.next_file.max(number + 1);
            self.find_segment(number, &mut found).await?;
        }
        Ok(found)
    }

    async fn find_segment(&self, number: u32, found: &mut SegmentFiles) -> Result<(), OpenError> {
        let path = Segments::path(&self.options.directory, number);
        let failed = |error| OpenError::io(&path, error);
        let file = self.runtime.open(&path, SEGMENT_OPEN).await.map_err(failed)?;
        let length = file.length().await.map_err(failed)?;
        let block = match file.read_at(0, BLOCK as usize).await {
            Err(error) if self.walker().unreadable_is_corrupt && is_unreadable(&error) => Bytes::new(),
            read => read.map_err(failed)?,
        };
        let file = SegmentFile { number, file };
        if let Some(version) = SegmentHeader::other_version(&block, self.nonce) {
            let what = OpenError::other_version(version);
            return Err(OpenError::Mismatch { path, what });
        }
        let has_full_length = length >= u64::from(self.manifest.identity.segment_bytes);
        // A header is a misdirected write if it names another file, or a segment that another file holds.
        let header = SegmentHeader::decode(&block, self.nonce).filter(|header| {
            (header.log, header.file) == (self.options.log, number)
                && !found.used.contains_key(&header.segment)
        });
        let Some(header) = header else {
            found.unidentified.push((file, length));
            return Ok(());
        };
        if header.segment == SegmentId(0) || self.manifest.is_gone(header.segment) {
            if has_full_length {
                found.spare.push_back(file);
            } else {
                found.orphans.push(path);
            }
            return Ok(());
        }
        if !has_full_length {
            tracing::error!(path = %path.display(), length, segment = %header.segment, "a segment file is too short");
            found.short.push(file.clone());
        }
        found.used.insert(header.segment, UsedSegment { file, header: Some(header), length });
        Ok(())
    }

    /// Classifies the files with invalid headers. Each either holds a segment in use, or was being created or reused
    /// when the node crashed.
    async fn identify(&self, found: &mut SegmentFiles) -> Result<(), OpenError> {
        let generations = self.manifest.generations();
        let mut unknown = Vec::new();
        let has_full_length = |length| length >= u64::from(self.manifest.identity.segment_bytes);
        for (file, length) in std::mem::take(&mut found.unidentified) {
            let identified = self.walker().identify(&file).await?;
            match identified {
                Some((segment, header))
                    if !self.manifest.is_gone(segment) && !found.used.contains_key(&segment) =>
                {
                    tracing::error!(log = %self.options.log, file = file.number, %segment, "corrupt segment header");
                    found.headers.extend(header.map(|header| (file.clone(), header)));
                    if !has_full_length(length) {
                        found.short.push(file.clone());
                    }
                    found.used.insert(segment, UsedSegment { file, header, length });
                }
                Some(_) | None => unknown.push((file, has_full_length(length))),
            }
        }
        let missing: Vec<SegmentId> =
            generations.into_iter().filter(|segment| !found.used.contains_key(segment)).collect();
        for segment in &missing {
            tracing::error!(log = %self.options.log, %segment, "the file of a segment in use is missing");
        }
        for (file, has_full_length) in unknown {
            match (missing.is_empty(), has_full_length) {
                (true, true) => found.spare.push_back(file),
                (true, false) => {
                    found.orphans.push(Segments::path(&self.options.directory, file.number));
                }
                // This file may hold the missing segment, so leave it unchanged.
                (false, true | false) => {}
            }
        }
        Ok(())
    }

    /// Removes files that nothing refers to. An interrupted merge or installation may have left gigabytes of them.
    async fn remove(&self, orphans: &[PathBuf]) -> io::Result<()> {
        for orphan in orphans {
            match self.runtime.remove_file(orphan).await {
                // A previous store in this process may have just deleted the file.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        self.runtime.sync_directory(&self.options.directory).await
    }

    /// Fails unless there is space for one segment, counting spares; with less, even compaction could not run. A log
    /// that has used its reserve still opens, and reports that it is full.
    async fn check_free_space(&self, found: &SegmentFiles) -> Result<(), OpenError> {
        let path = self.options.directory.clone();
        let free = self.runtime.available_bytes(&path).await.map_err(|error| OpenError::io(&path, error))?;
        let segment = u64::from(self.manifest.identity.segment_bytes);
        let available = free.saturating_add(found.spare.len() as u64 * segment);
        let needed = self.options.reserve_bytes.min(segment);
        if available < needed {
            return Err(OpenError::NoSpace { path, available, needed });
        }
        Ok(())
    }

    /// Opens every shard's runs concurrently, and reads the metadata. It reads only the runs' filters and block
    /// indexes, not their slots.
    async fn load_checkpoints(
        &self,
        records: BTreeMap<ShardId, ShardRecord>,
    ) -> Result<BTreeMap<ShardId, Replaying>, OpenError> {
        let sound = records.values().filter(|record| !record.is_abandoned());
        let all = sound.flat_map(|record| record.runs.iter().map(|run| (record.shard, run.file)));
        let all: Vec<(ShardId, RunRecord)> = all.collect();
        let opening = all.iter().map(|(shard, run)| async move {
            let (log, number, nonce) = (self.options.log, run.number, self.nonce);
            let identity = RunIdentity {
                log,
                shard: *shard,
                space: run.space,
                number,
                nonce,
                prefix_of: self.options.prefix_of,
            };
            RunFile::open(
                self.runtime,
                &self.options.directory,
                identity,
                *run,
                &self.run_caches,
                self.options.decode_predicate,
            )
            .await
        });
        // Await all opens even if one fails, because in-flight I/O must not be dropped.
        let opened: Vec<_> = stream::iter(opening).buffered(RUNS_AT_ONCE).collect().await;
        let mut runs: BTreeMap<ShardId, Opened> = BTreeMap::new();
        for ((shard, _), run) in all.iter().zip(opened) {
            let run = self.damage(run)?;
            let of_shard = runs.entry(*shard).or_insert_with(|| Ok(Vec::new()));
            match (of_shard.as_mut(), run) {
                (Ok(runs), Ok(run)) => runs.push(run),
                (Ok(_), Err(corruption)) => *of_shard = Err(corruption),
                (Err(_), _) => {}
            }
        }
        let mut replaying = BTreeMap::new();
        for (id, record) in records {
            let runs = runs.remove(&id).unwrap_or_else(|| Ok(Vec::new()));
            replaying.insert(id, self.load_checkpoint(record, runs).await?);
        }
        Ok(replaying)
    }

    async fn load_checkpoint(&self, record: ShardRecord, runs: Opened) -> Result<Replaying, OpenError> {
        let directory = &self.options.directory;
        let meta = match &record.meta {
            MetaLocation::Inline { .. } => Ok(record.inline_meta().unwrap_or_default()),
            MetaLocation::File(file, _) => {
                let (log, shard, number, nonce) = (self.options.log, record.shard, file.number, self.nonce);
                let identity = CheckpointIdentity { log, shard, number, nonce };
                self.damage(checkpoint::read(self.runtime, directory, identity, *file).await)?
            }
        };
        let known = (record.applied, record.term, record.generation);
        let corruption = |what: String| Corruption {
            file: directory.clone(),
            offset: 0,
            what,
            sequences: None,
            unreadable_bytes: None,
        };
        let meta = meta.and_then(|meta| {
            let right = (meta.applied, meta.term, meta.generation) == known;
            let what =
                || corruption(format!("the checkpoint of {} does not match the manifest", record.shard));
            if right { Ok(meta) } else { Err(what()) }
        });
        let mut damaged = record.is_abandoned().then(|| {
            let since = record.suspect.as_deref().unwrap_or_default();
            corruption(format!("{} was marked as corrupt earlier: {since}", record.shard))
        });
        let misplaced = || corruption(format!("the run files of {} do not match the manifest", record.shard));
        let runs = runs.and_then(|files| run::assemble(&record.runs, files).ok_or_else(misplaced));
        let (runs, meta) = match (runs, meta) {
            (Ok(runs), Ok(meta)) => (runs, meta),
            (Err(found), meta) => {
                damaged.get_or_insert(found);
                (Vec::new(), meta.unwrap_or_else(|_| meta_from_manifest(&record)))
            }
            (Ok(_), Err(found)) => {
                damaged.get_or_insert(found);
                (Vec::new(), meta_from_manifest(&record))
            }
        };
        let indexes = spaces::restore(self.runtime, &self.epochs, runs, &record.floors);
        let mut shard = Shard::new(record.replica, record.tail.hard_state, meta, None, indexes);
        shard.suspect.clone_from(&record.suspect);
        shard.settled = record.tail.settled;
        if damaged.is_some() {
            shard.runs_unread = record.runs.iter().map(|run| run.file).collect();
        }
        shard.damaged = damaged;
        Ok(Replaying::new(shard, record))
    }

    /// Fails if a checkpoint is newly found to be corrupt. A missing file does not cause a failure, because deleting
    /// the file is how an operator agrees to discard the replica.
    async fn refuse_corrupt(
        &self,
        found: &SegmentFiles,
        shards: &BTreeMap<ShardId, Replaying>,
    ) -> Result<(), OpenError> {
        let mut damaged = Vec::new();
        for Replaying { shard, record, loss, .. } in shards.values().filter(|shard| !shard.record.damaged) {
            // Unreadable batches may become readable again, but the verdict on their gap would be final.
            let gap = loss.as_ref().filter(|_| self.walker().unreadable_is_corrupt).map(|it| &it.corruption);
            let Some(corruption) = gap.or(shard.damaged.as_ref()).cloned() else { continue };
            let opened = self.runtime.open(&corruption.file, OpenOptions::default()).await;
            if opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                continue;
            }
            let mut newest_after_checkpoint = BTreeMap::new();
            for (kind, entry) in shard.newest_after_checkpoint() {
                newest_after_checkpoint.insert(kind, self.short_payload(found, entry).await);
            }
            let configuration = shard.checkpoint.configuration.clone();
            damaged.push(CorruptState {
                shard: record.shard,
                replica: record.replica,
                configuration,
                machine: shard.checkpoint.machine.clone(),
                newest_after_checkpoint,
                corruption,
            });
        }
        if damaged.is_empty() { Ok(()) } else { Err(OpenError::StateCorrupt(damaged)) }
    }

    /// Reads a replayed entry's payload from disk, if it is short. It may not have been retained in memory.
    async fn short_payload(&self, found: &SegmentFiles, entry: &EntryLocation) -> Option<Bytes> {
        if entry.payload.length() > SHORT_BYTES_MAX {
            return None;
        }
        let mut payload = BytesMut::new();
        for extent in entry.payload.as_slice() {
            let segment = &found.used.get(&extent.segment)?.file.file;
            let read = segment.read_at(u64::from(extent.offset), extent.length as usize).await.ok()?;
            payload.extend_from_slice(&read);
        }
        (payload.len() as u64 == entry.payload.length()).then(|| payload.freeze())
    }

    /// Separates corruption, which affects one shard, from I/O errors, which fail the recovery.
    fn damage<T>(&self, read: Result<T, ReadError>) -> Result<Result<T, Corruption>, OpenError> {
        let read = read.map_err(|error| match self.options.unreadable_is_corrupt {
            true => error.into_corruption().map_or_else(|other| other, ReadError::Corruption),
            false => error,
        });
        match read {
            Ok(read) => Ok(Ok(read)),
            Err(ReadError::Corruption(corruption) | ReadError::Lost(corruption)) => Ok(Err(corruption)),
            Err(ReadError::Io { file, cause }) => {
                Err(OpenError::Io { path: file, source: io::Error::other(cause) })
            }
            Err(
                error @ (ReadError::UnknownShard(_)
                | ReadError::Compacted { .. }
                | ReadError::Stale
                | ReadError::Closed),
            ) => Err(OpenError::io(&self.options.directory, io::Error::other(error.to_string()))),
        }
    }

    fn newest_referred(&self, shards: &BTreeMap<ShardId, Replaying>) -> SegmentId {
        let replays = shards.values().map(|shard| shard.record.tail.replay.segment);
        let runs = shards.values().flat_map(|shard| shard.shard.index.files());
        let slots = runs.filter_map(|run| run.segments().last_key_value().map(|(segment, _)| *segment));
        replays.chain(slots).chain(self.manifest.generations()).max().unwrap_or_default()
    }

    /// Follows the chain of batches from the first segment that a shard needs to the end of the log.
    async fn scan(
        &self,
        found: &SegmentFiles,
        shards: &mut BTreeMap<ShardId, Replaying>,
    ) -> Result<End, OpenError> {
        let tails = || shards.values().map(|shard| shard.record.tail);
        let newest = found.used.keys().next_back().copied().unwrap_or_default();
        let oldest = tails().map(|tail| tail.replay.segment).min().unwrap_or(newest);
        let durable =
            tails().map(|tail| tail.hard_state_sequence.max(tail.replay.sequence.saturating_sub(1)));
        let expected = Expected { oldest, newest: self.newest_known, sequence: durable.max().unwrap_or(0) };
        // Memtables and caches are still empty, so replayed payloads can use their budgets.
        let options = self.options;
        let mut budget = options.memtable_bytes + options.block_cache_bytes + options.value_cache_bytes;
        let mut visit = |met: WalkItem<'_>| match met {
            WalkItem::Gap(gap) => {
                tracing::error!(log = %self.options.log, corruption = %gap.corruption, "a part of the log is missing");
                shards.values_mut().for_each(|shard| shard.meet(gap));
            }
            WalkItem::Batch(checked, records) => {
                let place =
                    LogPosition { sequence: checked.header.sequence, segment: checked.header.segment };
                for (record, payload) in records {
                    if let Some(shard) = shards.get_mut(&record.shard) {
                        shard.replay(record, payload, place, &mut budget);
                    }
                }
            }
        };
        self.walker().walk(&found.used, expected, &mut visit).await
    }

    async fn orphans(
        &self,
        shards: &[EvaluatedShard],
        found: &mut SegmentFiles,
    ) -> Result<Vec<PathBuf>, OpenError> {
        let directory = &self.options.directory;
        let names = self.runtime.list_directory(directory).await.map_err(|e| OpenError::io(directory, e))?;
        let mut orphans = std::mem::take(&mut found.orphans);
        // A reused file would keep its data key, or stay plaintext.
        let outdated = found.spare.iter().filter(|spare| spare.file.lacks_current_key());
        orphans.extend(outdated.map(|spare| Segments::path(directory, spare.number)));
        found.spare.retain(|spare| !spare.file.lacks_current_key());
        for name in names {
            let evaluated = |shard| shards.iter().find(|evaluated| evaluated.record.shard == shard);
            let record = |shard| evaluated(shard).map(|evaluated| &evaluated.record);
            let current = if let Some((shard, number)) = checkpoint::parse_name(&name) {
                record(shard).is_some_and(|record| match record.meta {
                    MetaLocation::File(file, _) => file.number == number,
                    MetaLocation::Inline { .. } => false,
                })
            } else if let Some((shard, number)) = run::parse_name(&name) {
                record(shard).is_some_and(|record| record.runs.iter().any(|run| run.file.number == number))
            } else {
                continue;
            };
            if !current {
                orphans.extend(name.file_name().map(|name| directory.join(name)));
            }
        }
        Ok(orphans)
    }

    /// Finishes opening the log. This is the first step of recovery that may change the disk.
    async fn finish(
        self,
        found: SegmentFiles,
        end: End,
        mut evaluated: Vec<EvaluatedShard>,
        orphans: Vec<PathBuf>,
    ) -> Result<Recovered, OpenError> {
        let directory = &self.options.directory;
        let failed = |error| OpenError::io(directory, error);
        // After a kill, the log's tail and a new segment's length and name may be only in a cache. Make them durable
        // before relying on them.
        self.runtime.sync_directory(directory).await.map_err(failed)?;
        self.manifest.secure(self.runtime).await.map_err(failed)?;
        // Delete unused files first, because the steps below may need their space.
        self.manifest.remove_others(self.runtime).await.map_err(failed)?;
        self.remove(&orphans).await.map_err(failed)?;
        self.check_free_space(&found).await?;
        let tail = found.used.values().rev().take(2).map(|segment| &segment.file);
        for segment in tail.chain(&found.spare) {
            segment.file.sync_data().await.map_err(failed)?;
        }
        for (file, header) in &found.headers {
            write_header(file, header, self.nonce).await.map_err(failed)?;
        }
        let mut segments = Segments {
            used: found.used.into_iter().map(|(id, segment)| (id, segment.file)).collect_tree(),
            spare: found.spare,
            next_file: found.next_file,
        };
        let chain = end.chain;
        let head = match self.salvage(&mut segments, &end, &mut evaluated).await.map_err(failed)? {
            Some(head) => head,
            None => match segments.used.get(&chain.segment) {
                Some(file) => Head {
                    segment: chain.segment,
                    file: file.clone(),
                    offset: chain.offset,
                    sequence: chain.sequence,
                    previous: chain.previous,
                    sealed: false,
                },
                None => self.begin_segment(&mut segments, SegmentId(1), 1, 0).await.map_err(failed)?,
            },
        };
        // Extend short files only now: until the suspect marks are durable, a file's length may be the only evidence of
        // lost data.
        for file in &found.short {
            self.lengthen(file).await.map_err(failed)?;
        }
        let shards: BTreeMap<_, _> = evaluated
            .into_iter()
            .map(|evaluated| (evaluated.record.shard, (evaluated.shard, evaluated.record)))
            .collect_tree();
        let used_numbers = shards.values().flat_map(|(_, record)| {
            let meta = match record.meta {
                MetaLocation::File(file, _) => file.number,
                MetaLocation::Inline { .. } => 0,
            };
            record.runs.iter().map(|run| run.file.number).chain([meta])
        });
        let name = |path: &PathBuf| checkpoint::parse_name(path).or_else(|| run::parse_name(path));
        let orphan_numbers = orphans.iter().filter_map(name).map(|(_, number)| number);
        let next_number = used_numbers.chain(orphan_numbers).max().unwrap_or(0) + 1;
        let (manifest, epochs, run_caches) = (self.manifest, self.epochs, self.run_caches);
        Ok(Recovered { manifest, segments, head, shards, epochs, run_caches, next_number })
    }
}

/// The part of a checkpoint's metadata that the manifest holds.
fn meta_from_manifest(record: &ShardRecord) -> CheckpointMeta {
    let (applied, term, generation) = (record.applied, record.term, record.generation);
    let (MetaLocation::Inline { configuration, .. } | MetaLocation::File(_, configuration)) =
        record.meta.clone();
    record.inline_meta().unwrap_or(CheckpointMeta {
        applied,
        term,
        generation,
        configuration,
        machine: Bytes::new(),
    })
}
