//! After a wrong clock, a time gives the state of that time or an error.

use super::*;

const HOUR_MS: i64 = 3_600_000;

fn archived() -> Scene {
    let scene = Scene::new(in_memory(Keys::default()));
    scene.archive(10, World::write);
    scene
}

/// Moves the cluster's clock, and archives for 10 s.
fn jump(scene: &Scene, by_ms: i64, skew_ms: i64) {
    let now_ms = scene.world.borrow().now_ms.saturating_add_signed(by_ms);
    scene.world.borrow_mut().now_ms = now_ms;
    scene.world.borrow_mut().skew_ms = skew_ms;
    scene.archive(10, World::write);
}

fn version_at(scene: &Scene, seconds: u64, on_doubt: OnDoubt) -> Option<u64> {
    Some(scene.open().at_time(START_MS + seconds * 1_000, on_doubt).ok()?.ok()?.point().version)
}

#[test]
fn times_around_an_error_of_the_clusters_clock_are_restored_and_those_inside_are_refused() {
    for error_ms in [HOUR_MS, -HOUR_MS] {
        let scene = archived();
        jump(&scene, error_ms, error_ms);
        let last_wrong = scene.world.borrow().clock;
        jump(&scene, -error_ms, 0);
        scene.check(START_MS + 5_000);
        assert!(version_at(&scene, 26, OnDoubt::Refuse).unwrap() > last_wrong);
        assert_eq!([15, 60, 3_615].map(|seconds| version_at(&scene, seconds, OnDoubt::Refuse)), [None; 3]);
    }
}

#[test]
fn wrong_clock_of_the_archiver_leaves_one_window_that_the_operator_can_trust() {
    let scene = archived();
    jump(&scene, 0, HOUR_MS);
    jump(&scene, 0, 0);
    assert_eq!((scene.open().windows().len(), version_at(&scene, 15, OnDoubt::Refuse)), (1, None));
    assert_eq!(version_at(&scene, 15, OnDoubt::TrustCluster).unwrap() / VERSIONS_PER_MS, START_MS + 15_000);
    scene.check(START_MS + 25_000);
}

#[test]
fn time_that_both_clocks_have_shown_twice_is_refused() {
    let scene = archived();
    jump(&scene, -10_000, 0);
    assert_eq!((scene.open().windows().len(), version_at(&scene, 6, OnDoubt::Refuse)), (2, None));
}

#[test]
fn outage_is_refused_only_if_versions_have_run_ahead_meanwhile() {
    for is_ahead in [false, true] {
        let scene = archived();
        scene.world.borrow_mut().clock += u64::from(is_ahead) * 3_600_000 * VERSIONS_PER_MS;
        jump(&scene, 60_000, 0);
        assert_eq!(version_at(&scene, 40, OnDoubt::Refuse).is_none(), is_ahead);
    }
}

#[test]
fn clock_that_is_ahead_shortens_the_retention_by_an_hour_at_most() {
    let location = in_memory(Keys::default());
    back_up(&location, START_MS, None);
    let start_ms = |now_ms| prune::retention_start_ms(&location, Duration::from_secs(7_200), now_ms).unwrap();
    assert_eq!([START_MS, 2 * START_MS].map(start_ms), [START_MS - 7_200_000, START_MS - 3_600_000]);
}

#[test]
fn corrupt_records_of_a_doubt_and_an_older_base_block_no_restore_and_are_rewritten() {
    let scene = archived();
    jump(&scene, 0, HOUR_MS);
    jump(&scene, 0, 0);
    let Timeline { folder, bases, doubts, .. } = scene.open().timelines.remove(0);
    let once = std::sync::Once::new();
    scene.archive(25, |world| {
        if world.now_ms > START_MS + 35_000 {
            once.call_once(|| {
                let end = scene.open().windows()[0].to;
                for file in [bases[0].file(), format!("doubt-{:015}.json", doubts[0].from_ms)] {
                    folder.replace(&file, "dada".into()).unwrap();
                }
                assert_eq!(scene.problems().len(), 2);
                assert_eq!(scene.open().latest().unwrap().unwrap().point(), end);
            });
        }
    });
    assert!(once.is_completed() && scene.problems().is_empty());
    [5_000, 25_000].into_iter().for_each(|time_ms| scene.check(START_MS + time_ms));
}
