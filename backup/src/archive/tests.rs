//! Runs the archiver against a fake cluster with a fake clock, and reads and prunes what it stores.

mod clocks;
mod damage;
mod following;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use krita_proto::v1::HeldLease;
use kritaclient::{Error as ClusterError, ErrorCode, v1};

use super::archiver::{Archiver, lock};
use super::audit::{Audit, Extent};
use super::chunk::{Chunk, Chunks};
use super::point::VERSIONS_PER_MS;
use super::source::{Page, Source};
use super::*;
use crate::BackupError;
use crate::change_log::Change;
use crate::listing::{backups_in, free_name};
use crate::manifest::{MANIFEST, Manifest, SUMS, Span};
use crate::metadata::Metadata;
use crate::part::{Record, encode_part};
use crate::storage::tests::{Scratch, in_memory, key_pair, reopened};
use crate::storage::{ErrorKind, Keys, sha256_of};

/// Ten seconds before a full hour, so that the chunks span two folders.
const START_MS: u64 = 1_800_000_000_000 - 10_000;
const BASE_INTERVAL: Duration = Duration::from_secs(20);
const PART: &str = "shard-1";

#[derive(Default)]
struct World {
    now_ms: u64,
    /// How far the cluster's clock is ahead of the archiver's.
    skew_ms: i64,
    /// The highest version issued or promised.
    clock: u64,
    history: Vec<Record>,
    /// The history is complete after this version.
    floor: u64,
    applied_index: u64,
    enabled_ms: u64,
    setting: u64,
    leases: Vec<HeldLease>,
    promotion_version: Option<u64>,
    reported: v1::MetaArchiveProgress,
    withdrawals: u32,
    /// Replaces `BASE_INTERVAL`.
    base_interval: Option<Duration>,
}

#[derive(Clone)]
struct Fake {
    world: Rc<RefCell<World>>,
    position: u64,
    backup: Option<String>,
    audited: Option<Result<Extent, Error>>,
}

impl World {
    fn version(&mut self) -> u64 {
        self.clock = self.clock.max(self.now_ms * VERSIONS_PER_MS);
        self.clock
    }

    fn write(&mut self) {
        self.clock = self.version() + 1;
        let key = format!("secret/{}", self.history.len() % 7);
        self.history.push(Record::new(key.into(), self.clock, "secret".into()));
    }
}

impl Source for Fake {
    fn check_cluster(&self) -> Result<(), ClusterError> {
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.world.borrow().now_ms
    }

    fn local_ms(&self) -> u64 {
        self.now_ms().saturating_add_signed(-self.world.borrow().skew_ms)
    }

    fn sleep(&mut self, duration: Duration) {
        self.world.borrow_mut().now_ms += duration.as_millis() as u64;
    }

    fn follow(&mut self, after: Option<u64>) -> Result<(), ClusterError> {
        self.position = after.unwrap_or_else(|| self.world.borrow_mut().version());
        Ok(())
    }

    fn next_page(&mut self) -> Result<Page, ClusterError> {
        let mut world = self.world.borrow_mut();
        if self.position < world.floor {
            return Err(ClusterError::new(ErrorCode::HistoryGone, "gone"));
        }
        let changes = world.history.iter().filter(|it| it.version > self.position).cloned();
        let changes = changes.map(Change::Complete).collect();
        self.position = world.version();
        Ok(Page { changes, resolved: self.position, pause: None })
    }

    fn current_point(&mut self) -> Result<Point, ClusterError> {
        let mut world = self.world.borrow_mut();
        Ok(Point { version: world.version(), time_ms: world.now_ms })
    }

    fn state(&mut self) -> Result<v1::MetaSnapshot, ClusterError> {
        let World { applied_index, enabled_ms, setting, .. } = *self.world.borrow();
        let settings = vec![v1::MetaSettingValue { value: setting, ..Default::default() }];
        Ok(v1::MetaSnapshot {
            applied_index,
            settings,
            archive: Some(v1::MetaArchive { enabled_ms, ..Default::default() }),
            ..Default::default()
        })
    }

    fn metadata(&mut self) -> Result<Metadata, BackupError> {
        Ok(metadata(self.world.borrow().setting))
    }

    fn promotion_version(&mut self) -> Result<Option<u64>, BackupError> {
        Ok(self.world.borrow().promotion_version)
    }

    fn leases(&mut self) -> Result<Vec<HeldLease>, BackupError> {
        Ok(self.world.borrow().leases.clone())
    }

    fn report(&mut self, progress: v1::MetaArchiveProgress) -> Result<(), ClusterError> {
        let mut world = self.world.borrow_mut();
        world.withdrawals +=
            u32::from(progress.recovery_point_ms == krita_proto::restore::WITHDRAWN_POINT_MS);
        (world.reported, world.applied_index) = (progress, world.applied_index + 1);
        Ok(())
    }

    fn start_backup(&mut self, location: &Folder) {
        self.backup = Some(back_up(location, self.now_ms(), None));
    }

    fn ended_backup(&mut self) -> Option<Result<String, BackupError>> {
        self.backup.take().map(Ok)
    }

    fn start_audit(&mut self, audit: Audit) {
        self.audited = Some(audit.run());
    }

    fn ended_audit(&mut self) -> Option<Result<Extent, Error>> {
        self.audited.take()
    }
}

fn metadata(setting: u64) -> Metadata {
    serde_json::from_value(
        serde_json::json!({ "roles": {}, "tokens": {}, "settings": { "secret": setting } }),
    )
    .unwrap()
}

/// Adds a backup with one part, and returns its name.
fn back_up(location: &Folder, time_ms: u64, builds_on: Option<&str>) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms);
    let backup = location.child(&free_name(location, time, &[""]).unwrap());
    let mut manifest = Manifest::new("c".to_owned(), String::new(), 1);
    manifest.taken_at = humantime::format_rfc3339_seconds(time).to_string();
    manifest.record_slices = Some(1);
    let file = builds_on.map_or(PART.to_owned(), |name| format!("{name}/{PART}"));
    let part = serde_json::json!({ "file": file, "first_key": "", "bytes": 4, "sha256": sha256_of(b"data") });
    manifest.shards[0].parts.push(serde_json::from_value(part).unwrap());
    let applied_index = backups_in(location).unwrap().complete.len() as u64;
    manifest.shards[0].spans.push(Span {
        end: None,
        applied_index,
        applied_index_min: None,
        is_fresh: false,
    });
    let text = manifest.encode(location.keys()).unwrap();
    backup.create().unwrap();
    backup.replace(PART, "data".into()).unwrap();
    backup.replace(MANIFEST, text.clone()).unwrap();
    backup.replace(SUMS, manifest.sums(&text)).unwrap();
    backup.name()
}

struct Scene {
    location: Folder,
    world: Rc<RefCell<World>>,
}

impl Scene {
    fn new(location: Folder) -> Self {
        Self {
            location,
            world: Rc::new(RefCell::new(World {
                now_ms: START_MS,
                enabled_ms: START_MS,
                ..World::default()
            })),
        }
    }

    /// Runs a new archiver for some seconds, and then kills it. `each_step` changes the cluster.
    fn archive(&self, seconds: u64, each_step: impl Fn(&mut World)) {
        let fake = Fake { world: self.world.clone(), position: 0, backup: None, audited: None };
        let until_ms = fake.now_ms() + seconds * 1_000;
        let interval = self.world.borrow().base_interval.unwrap_or(BASE_INTERVAL);
        let mut archiver =
            Archiver::new(self.location.clone(), lock(&self.location).unwrap(), fake, interval);
        while self.world.borrow().now_ms < until_ms {
            each_step(&mut self.world.borrow_mut());
            archiver.step().unwrap();
            self.world.borrow_mut().now_ms += 1;
        }
    }

    fn open(&self) -> Archive {
        Archive::open(&self.location).unwrap()
    }

    fn chunks(&self) -> Vec<Chunk> {
        let mut chunks = Chunks::after(&self.open().timelines[0].folder, 0).unwrap();
        std::iter::from_fn(|| chunks.next().unwrap()).collect()
    }

    /// Checks that a time can be restored with exactly the changes from its base up to that time.
    fn check(&self, time_ms: u64) {
        let archive = self.open();
        let recovery = archive.at_time(time_ms, OnDoubt::Refuse).unwrap().unwrap();
        recovery.verify().unwrap();
        assert!(Manifest::read(&recovery.base()).is_ok());
        let mut bases = archive.timelines.iter().flat_map(|timeline| &timeline.bases);
        let after = bases.find(|base| base.backup == recovery.base().name()).unwrap().after;
        let mut expected = self.world.borrow().history.clone();
        expected.retain(|it| it.version > after && it.version / VERSIONS_PER_MS <= time_ms);
        let mut changes = recovery.changes().unwrap();
        assert_eq!(std::iter::from_fn(|| changes.next().unwrap()).collect::<Vec<_>>(), expected);
    }

    fn problems(&self) -> Vec<ErrorKind> {
        self.open().verify().flat_map(|checked| checked.unwrap().1).map(|error| error.kind()).collect()
    }

    fn prune(&self, since_ms: u64) -> prune::Pruned {
        let planned = prune::prune_locked(&self.location, since_ms, None).unwrap();
        let lock = self.location.lock(".lock", "test").unwrap();
        assert_eq!(prune::prune_locked(&self.location, since_ms, Some(&lock)).unwrap(), planned);
        planned
    }
}

#[test]
fn restarts_leave_one_window_in_which_every_time_can_be_restored() {
    let scene = Scene::new(in_memory(Keys::default()));
    for _ in 0..5 {
        scene.archive(9, World::write);
    }
    let [Window { from, to, .. }] = scene.open().windows()[..] else { panic!("one window") };
    assert!(from.time_ms < START_MS + 3_000 && to.time_ms + 3_000 > scene.world.borrow().now_ms);
    assert_eq!(scene.world.borrow().reported.recovery_point_ms, to.time_ms);
    assert!(scene.open().timelines[0].bases.len() > 1 && scene.problems().is_empty());
    (from.time_ms..=to.time_ms).step_by(1_777).chain([to.time_ms]).for_each(|time_ms| scene.check(time_ms));
    let outside = [from.time_ms - 1, to.time_ms + 1]
        .map(|time_ms| scene.open().at_time(time_ms, OnDoubt::Refuse).unwrap().err());
    let nearest = [Outside { before: None, after: Some(from) }, Outside { before: Some(to), after: None }];
    assert_eq!(outside, nearest.map(Some));
}

#[test]
fn idle_cluster_keeps_a_fresh_recovery_point_without_new_chunks() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(5, World::write);
    scene.archive(5, |_| ());
    let chunks = scene.chunks();
    scene.archive(60, |_| ());
    let to = scene.open().windows()[0].to;
    assert!(scene.chunks() == chunks && to.time_ms + 4_000 > scene.world.borrow().now_ms);
    scene.archive(8, World::write);
    [to.time_ms, to.time_ms + 5_000].into_iter().for_each(|time_ms| scene.check(time_ms));
}

#[test]
fn each_loss_of_changes_starts_a_timeline_and_is_reported() {
    let losses: [fn(&mut World); 3] = [
        |world| world.enabled_ms = world.now_ms,
        |world| world.floor = world.version(),
        |world| world.applied_index = 0,
    ];
    for lose in losses {
        let scene = Scene::new(in_memory(Keys::default()));
        scene.archive(15, World::write);
        assert_eq!(scene.world.borrow().reported.last_gap_ms, 0);
        lose(&mut scene.world.borrow_mut());
        scene.archive(8, World::write);
        let [first, second] = &scene.open().windows()[..] else { panic!("two windows") };
        assert!(scene.world.borrow().reported.last_gap_ms > first.to.time_ms);
        let outside = Outside { before: Some(first.to), after: Some(second.from) };
        assert_eq!(scene.open().at_time(first.to.time_ms + 1, OnDoubt::Refuse).unwrap().err(), Some(outside));
        scene.check(second.to.time_ms);
    }
}

#[test]
fn versions_that_are_far_ahead_are_found_by_the_times_of_the_chunks() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.world.borrow_mut().clock = (START_MS + 60_000) * VERSIONS_PER_MS;
    scene.archive(12, World::write);
    let end = scene.chunks()[3].end;
    assert_eq!(
        scene.open().at_time(end.time_ms + 500, OnDoubt::Refuse).unwrap().unwrap().point().version,
        end.version
    );
}

#[test]
fn time_of_the_latest_state_still_gives_that_state_after_the_window_has_grown() {
    let scene = Scene::new(in_memory(Keys::default()));
    let write_ahead = |world: &mut World| {
        world.clock = world.clock.max((world.now_ms + 500) * VERSIONS_PER_MS);
        world.write();
    };
    scene.archive(7, write_ahead);
    let point = scene.open().latest().unwrap().unwrap().point();
    scene.archive(7, write_ahead);
    assert!(scene.open().windows()[0].to.time_ms > point.time_ms);
    assert_eq!(scene.open().at_time(point.time_ms, OnDoubt::Refuse).unwrap().unwrap().point(), point);
}

#[test]
fn corrupt_base_file_is_an_error_and_not_an_empty_archive() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(7, World::write);
    let timeline = scene.open().timelines.remove(0);
    timeline.folder.replace(&timeline.bases[0].file(), "changed".into()).unwrap();
    assert_eq!(scene.open().latest().err().map(|error| error.kind()), Some(ErrorKind::Corrupt));
}

#[test]
fn metadata_is_that_of_the_requested_time() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(18, |world| world.setting = u64::from(world.now_ms > START_MS + 8_000));
    let at = |ms| scene.open().at_time(START_MS + ms, OnDoubt::Refuse).unwrap().unwrap().metadata().unwrap();
    assert_eq!([at(7_000), at(13_000)], [Some(metadata(0)), Some(metadata(1))]);
    assert_eq!(scene.open().timelines[0].metadata.len(), 2);
}

#[test]
fn overlapping_chunks_of_a_second_archiver_change_nothing() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(15, World::write);
    let (chunks, history) = (scene.chunks(), scene.world.borrow().history.clone());
    let (after, end) =
        (chunks[1].after + 500_000, Point { version: chunks[3].after + 500_000, ..chunks[2].end });
    let records = encode_part(history.iter().filter(|it| after < it.version && it.version <= end.version));
    Chunk::write(&scene.open().timelines[0].folder, after, end, &records).unwrap();
    scene.check(scene.open().windows()[0].to.time_ms);
}

#[test]
fn missing_and_changed_chunks_are_found_before_a_restore() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(15, World::write);
    let chunk = &scene.chunks()[2];
    let folder = chunk.folder(&scene.open().timelines[0].folder);
    let error = || scene.open().latest().unwrap().unwrap().verify().unwrap_err().kind();
    folder.replace(&chunk.stored.file, "krita-b3".into()).unwrap();
    assert_eq!((scene.problems(), error()), (vec![ErrorKind::Corrupt], ErrorKind::Corrupt));
    folder.remove(vec![chunk.stored.file.clone()]).unwrap();
    assert_eq!((scene.problems(), error()), (vec![ErrorKind::NotFound], ErrorKind::NotFound));
    scene.check(scene.chunks()[1].end.time_ms - 1);
}

#[test]
fn a_public_key_is_enough_to_archive_and_to_continue() {
    let (scratch, (public, secret)) = (Scratch::new(), key_pair());
    let mut scene = Scene::new(in_memory(Keys::default()));
    for _ in 0..2 {
        scene.location =
            reopened(&scene.location, Keys::for_writing(std::slice::from_ref(&public), &[], None).unwrap());
        scene.archive(5, World::write);
    }
    scene.location = reopened(&scene.location, Keys::default());
    assert!(lock(&scene.location).is_err(), "a job that has lost its flags must not publish the data");
    assert_eq!(scene.problems(), []);
    assert_eq!(scene.open().latest().unwrap().unwrap().verify().unwrap_err().kind(), ErrorKind::Key);
    scene.location = reopened(&scene.location, Keys::for_reading(&[scratch.file("key", secret)]).unwrap());
    let [Window { to, is_encrypted: true, .. }] = scene.open().windows()[..] else { panic!("one window") };
    scene.check(to.time_ms);
}

#[test]
fn prune_keeps_every_time_since_the_limit() {
    let scratch = Scratch::new();
    let scene = Scene::new(scratch.folder(Keys::default()));
    scene.archive(5, World::write);
    scene.world.borrow_mut().floor = (START_MS + 5_000) * VERSIONS_PER_MS;
    scene.archive(55, World::write);
    let (since_ms, to) = (START_MS + 40_000, scene.open().windows()[1].to);
    let pruned = scene.prune(since_ms);
    assert!(pruned.backups.len() == 2 && pruned.chunks > 10, "{pruned:?}");
    assert_eq!((scene.open().timelines.len(), scene.problems()), (1, vec![]));
    [since_ms, to.time_ms].into_iter().for_each(|time_ms| scene.check(time_ms));
    assert_eq!(scene.prune(since_ms), prune::Pruned::default());
    scene.prune(to.time_ms + 3_600_000);
    scene.check(to.time_ms);
    scene.archive(3, World::write);
    assert_eq!(scene.open().windows().len(), 1);
}

#[test]
fn prune_keeps_dependencies_and_completes_an_interrupted_run() {
    let location = in_memory(Keys::default());
    let hidden = back_up(&location, START_MS - 9_000, None);
    let unneeded = back_up(&location, START_MS - 5_000, None);
    let full = back_up(&location, START_MS, None);
    let newest = back_up(&location, START_MS + 5_000, Some(&full));
    location.replace(".deleting", format!("{hidden}\n").into()).unwrap();
    location.child(&hidden).remove(vec![SUMS.to_owned()]).unwrap();
    let listed = || backups_in(&location).unwrap().complete.iter().map(Folder::name).collect::<Vec<_>>();
    assert_eq!(listed(), [&*unneeded, &full, &newest]);
    assert_eq!(Scene::new(location.clone()).prune(START_MS + 60_000).backups, [hidden, unneeded]);
    assert_eq!(listed(), [full, newest]);
}

const MUCH_LATER_MS: u64 = START_MS + 3_600_000;

fn corrupt(backup: &Folder) {
    backup.replace(PART, "dada".into()).unwrap();
}

#[test]
fn prune_keeps_the_last_intact_backup() {
    for damage in [corrupt, |backup: &Folder| backup.remove(vec![PART.to_owned()]).unwrap()] {
        let scene = Scene::new(in_memory(Keys::default()));
        let [oldest, _intact, full] =
            [0, 1_000, 2_000].map(|ms| back_up(&scene.location, START_MS + ms, None));
        back_up(&scene.location, START_MS + 3_000, Some(&full));
        damage(&scene.location.child(&full));
        assert_eq!(scene.prune(MUCH_LATER_MS).backups, [oldest]);
    }
}

#[test]
fn interrupted_prune_is_not_completed_without_an_intact_backup() {
    let location = in_memory(Keys::default());
    let [hidden, newest] = [0, 1_000].map(|ms| back_up(&location, START_MS + ms, None));
    location.replace(".deleting", format!("{hidden}\n").into()).unwrap();
    corrupt(&location.child(&newest));
    assert_eq!(prune::prune_locked(&location, START_MS, None).unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn prune_keeps_the_newest_data_despite_a_future_dated_backup() {
    let scene = Scene::new(in_memory(Keys::default()));
    let [_future, older, _newest] =
        [MUCH_LATER_MS, START_MS, START_MS + 1_000].map(|ms| back_up(&scene.location, ms, None));
    assert_eq!(scene.prune(START_MS + 60_000).backups, [older]);
}

#[test]
fn prune_keeps_the_base_and_the_changes_before_a_corrupt_base() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(55, World::write);
    let timeline = scene.open().timelines.remove(0);
    let [first, _, last] = &timeline.bases[..] else { panic!("three bases") };
    corrupt(&timeline.backup_of(last));
    assert_eq!(scene.prune(MUCH_LATER_MS).backups, [&*first.backup]);
    scene.check(last.usable_from.time_ms - 1_000);
}

#[test]
fn prune_keeps_the_window_before_one_that_has_lost_changes() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(5, World::write);
    scene.world.borrow_mut().floor = (START_MS + 5_000) * VERSIONS_PER_MS;
    scene.archive(15, World::write);
    let (windows, last) = (scene.open().windows(), scene.open().timelines.remove(1));
    let lost = chunk::last_before(&last.folder, last.head.after).unwrap().unwrap();
    lost.folder(&last.folder).remove(vec![lost.stored.file]).unwrap();
    scene.prune(MUCH_LATER_MS);
    assert_eq!(scene.open().windows(), windows);
    scene.check(windows[0].to.time_ms);
}
