//! `pin_cpus` pins the threads of a node's cores, and no other thread.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;
use std::time::Duration;

use krita_proto::pinning::parse_cpus;
use krita_tests::process::Cluster;

const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn only_the_threads_of_cores_are_pinned_and_only_on_request() {
    let all = allowed_cpus(&fs::read_to_string("/proc/self/status").unwrap());
    let online = parse_cpus(&fs::read_to_string("/sys/devices/system/cpu/online").unwrap()).unwrap();
    let cpu = *all.iter().rfind(|cpu| online.contains(cpu)).expect("this test runs on a CPU");
    let listed = cpu.to_string();
    let mut cluster =
        Cluster::start_empty_with(1, 1, 1, &[("KRITA_CORES", "1"), ("KRITA_PIN_CPUS", &listed)]);
    let threads = affinities(&cluster);
    let core = ("krita-0".to_owned(), vec![cpu]);
    assert!(threads.contains(&core), "{threads:?}");
    // A core starts this helper thread, which must not inherit that core's CPU.
    assert!(threads.iter().any(|(name, _)| name == "krita-files"), "{threads:?}");
    let usable = all.iter().filter(|cpu| online.contains(cpu)).count();
    let pinned = |threads: Vec<Thread>| -> Vec<Thread> {
        // The kernel places the workers of io_uring itself.
        threads.into_iter().filter(|(name, cpus)| cpus.len() < usable && !name.starts_with("iou-")).collect()
    };
    assert_eq!(pinned(threads), Vec::from_iter((usable > 1).then_some(core)));

    cluster.kill(1);
    cluster.unset("KRITA_PIN_CPUS");
    cluster.unset("KRITA_CORES");
    cluster.start_node(1);
    cluster.await_health(LIMIT);
    assert_eq!(
        pinned(affinities(&cluster)),
        Vec::<Thread>::new(),
        "a node on loopback is not pinned by default"
    );
}

/// A thread's name, and the CPUs that it may use.
type Thread = (String, Vec<usize>);

fn affinities(cluster: &Cluster) -> Vec<Thread> {
    let tasks = fs::read_dir(format!("/proc/{}/task", cluster.process_id(1))).unwrap();
    let thread = |task: fs::DirEntry| {
        // A thread may have ended meanwhile.
        let status = fs::read_to_string(task.path().join("status")).ok()?;
        let name = status.lines().find_map(|line| line.strip_prefix("Name:"))?.trim().to_owned();
        Some((name, allowed_cpus(&status)))
    };
    tasks.flatten().filter_map(thread).collect()
}

fn allowed_cpus(status: &str) -> Vec<usize> {
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    list.and_then(parse_cpus).expect("a status lists the allowed CPUs")
}
