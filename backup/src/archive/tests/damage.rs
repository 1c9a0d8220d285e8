//! Damage to a location is reported and repaired, and never makes a restore fall back to older data.

use super::*;
use crate::{Listed, choose};

/// A timeline with one base, to which only damage adds another. An older backup precedes it.
fn archived() -> (Scene, Timeline) {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.world.borrow_mut().base_interval = Some(Duration::MAX);
    back_up(&scene.location, START_MS - 60_000, None);
    scene.archive(12, World::write);
    let timeline = scene.open().timelines.remove(0);
    (scene, timeline)
}

fn listed(scene: &Scene) -> Vec<Window> {
    let items = scene.open().list().unwrap().into_iter();
    items.filter_map(|item| if let Listed::Window(window) = item { Some(window) } else { None }).collect()
}

#[test]
fn archiver_takes_one_new_base_after_any_needed_file_is_lost_or_corrupted() {
    for (file, is_lost) in (0..5).flat_map(|file| [(file, true), (file, false)]) {
        let (scene, timeline) = archived();
        let (backup, chunk) = (timeline.backup_of(&timeline.bases[0]), scene.chunks().remove(3));
        let (folder, name) = &[
            (backup.clone(), PART.to_owned()),
            (backup, MANIFEST.to_owned()),
            (chunk.folder(&timeline.folder), chunk.stored.file),
            (timeline.folder.clone(), timeline.bases[0].file()),
            (timeline.folder.clone(), String::new()),
        ][file];
        let once = std::sync::Once::new();
        scene.archive(45, |world| {
            if world.now_ms > START_MS + 15_000 {
                once.call_once(|| {
                    // Each start of the archiver adds a copy of the metadata.
                    let metadata = scene.open().timelines.remove(0).metadata.pop().unwrap().1.file;
                    let name = if name.is_empty() { metadata } else { name.clone() };
                    if is_lost { folder.remove(vec![name]) } else { folder.replace(&name, "dada".into()) }
                        .unwrap();
                });
            }
        });
        let latest = scene.open().latest().unwrap().unwrap().point();
        assert_eq!(scene.open().timelines[0].bases.len(), 2, "{name} {is_lost}");
        assert!(scene.world.borrow().withdrawals > 0);
        assert_eq!(scene.world.borrow().reported.recovery_point_ms, latest.time_ms);
        scene.check(latest.time_ms);
    }
}

#[test]
fn lost_copy_of_the_metadata_is_not_replaced_by_another() {
    for lost in 0..3 {
        let scene = Scene::new(in_memory(Keys::default()));
        scene.archive(26, |world| world.setting = (world.now_ms.saturating_sub(START_MS) / 9_000).min(2));
        let Timeline { folder, mut metadata, .. } = scene.open().timelines.remove(0);
        let times: Vec<u64> = metadata.iter().map(|(from_ms, _)| *from_ms).collect();
        folder.remove(vec![metadata.remove(lost).1.file]).unwrap();
        let timeline = scene.open().timelines.remove(0);
        let errors: Vec<bool> =
            times.into_iter().map(|time| timeline.check_metadata(time).is_err()).collect();
        assert_eq!(errors, [0, 1, 2].map(|copy| copy == lost));
    }
}

#[test]
fn restarted_archiver_repairs_known_damage_at_once() {
    let (scene, timeline) = archived();
    timeline.backup_of(&timeline.bases[0]).replace(PART, "dada".into()).unwrap();
    crate::listing::mark_damaged(&scene.location).unwrap();
    scene.archive(12, World::write);
    assert_eq!(scene.open().timelines[0].bases.len(), 2);
}

#[test]
fn intact_archive_gets_no_further_base() {
    let (scene, _) = archived();
    scene.archive(45, World::write);
    assert_eq!((scene.open().timelines[0].bases.len(), scene.world.borrow().withdrawals), (1, 0));
    assert_eq!(listed(&scene), scene.open().windows());
}

#[test]
fn list_divides_a_window_at_a_lost_chunk() {
    let (scene, timeline) = archived();
    let chunks = scene.chunks();
    chunks[3].folder(&timeline.folder).remove(vec![chunks[3].stored.file.clone()]).unwrap();
    scene.archive(8, World::write);
    let [first, second] = &listed(&scene)[..] else { panic!("two windows") };
    assert_eq!(first.to, chunks[2].end);
    [first.to, second.from, second.to].into_iter().for_each(|end| scene.check(end.time_ms));
}

#[test]
fn lost_base_is_an_error_although_an_older_backup_remains() {
    for loses_record in [false, true] {
        let (scene, timeline) = archived();
        let base = &timeline.bases[0];
        match loses_record {
            true => timeline.folder.remove(vec![base.file()]).unwrap(),
            false => {
                timeline.backup_of(base).remove([PART, MANIFEST, SUMS].map(String::from).to_vec()).unwrap()
            }
        }
        assert!(choose(&scene.location, None, OnDoubt::Refuse).is_err());
        assert_eq!((scene.problems(), listed(&scene)), (vec![ErrorKind::NotFound], vec![]));
    }
}

#[test]
fn unreadable_backup_after_the_window_is_an_error() {
    let (scene, _) = archived();
    scene
        .location
        .child(&back_up(&scene.location, MUCH_LATER_MS, None))
        .replace(MANIFEST, "{}".into())
        .unwrap();
    assert!(choose(&scene.location, None, OnDoubt::Refuse).is_err());
}

#[test]
fn earlier_base_gives_the_same_point() {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(30, World::write);
    let mut recovery = scene.open().latest().unwrap().unwrap();
    let (point, base) = (recovery.point(), recovery.base().name());
    assert!(recovery.use_earlier_base() && !recovery.use_earlier_base());
    assert!(recovery.point() == point && recovery.base().name() < base && recovery.verify().is_ok());
}
