//! CPUs and disks whose work takes time.

use std::path::Path;
use std::time::Duration;

use futures_util::io::AsyncWriteExt as _;
use krita_runtime::sim::{CpuCosts, CpuUsage, Latency, Simulation, SimulationOptions};
use krita_runtime::{BLOCK_SIZE, Mesh, OpenOptions, Runtime, TaskClass};

const MILLISECOND: Duration = Duration::from_millis(1);

fn simulation() -> Simulation {
    Simulation::new(1, SimulationOptions { poll_time: Latency::ZERO, ..SimulationOptions::default() })
}

#[test]
fn only_a_host_with_costs_pays_for_its_work() {
    let simulation = simulation();
    let [slow, fast] = ["slow", "fast"].map(|name| simulation.add_host(name));
    let time_of_slices = |host| {
        let began = simulation.now();
        simulation.block_on(host, async |runtime: Runtime| {
            for _ in 0..10 {
                runtime.pause().await;
            }
        });
        simulation.now() - began
    };
    simulation.set_cpu_costs(
        slow,
        Some(CpuCosts { poll: MILLISECOND, slice: 2 * MILLISECOND, ..CpuCosts::default() }),
    );
    assert_eq!([slow, fast].map(time_of_slices), [30 * MILLISECOND, Duration::ZERO]);
    assert_eq!(simulation.runtime(slow).take_queueing_delay(), 31 * MILLISECOND);
    simulation.set_cpu_costs(slow, None);
    simulation.run_for(MILLISECOND);
    assert_eq!(time_of_slices(slow), Duration::ZERO);
}

#[test]
fn bytes_take_time_but_padding_does_not() {
    let simulation = simulation();
    let host = simulation.add_host("node");
    let costs = CpuCosts { network_byte: MILLISECOND, disk_byte: 10 * MILLISECOND, ..CpuCosts::default() };
    simulation.set_cpu_costs(host, Some(costs));
    simulation.disk(host).slow_per_byte(Duration::from_secs(1));
    simulation.block_on(host, async |runtime: Runtime| {
        let _listener = runtime.listen("0.0.0.0:80".parse().unwrap()).await.unwrap();
        let mut stream = runtime.connect("node:80", 100 * MILLISECOND).await.unwrap();
        stream.write_all(b"ping").await.unwrap();
        let options = OpenOptions { write: true, create: true, durable_writes: true };
        let file = runtime.open(Path::new("/log"), options).await.unwrap();
        let mut buffer = file.buffer(BLOCK_SIZE);
        buffer.fill(0);
        buffer[..64].fill(1);
        file.write_at(buffer, 0).await.unwrap();
    });
    assert_eq!(simulation.runtime(host).core_statistics().cpu_time, 644 * MILLISECOND);
    assert_eq!(simulation.now().as_secs_f64().round(), 64.0);
}

#[test]
fn node_pays_for_rounds_sends_flushes_entries_and_keys() {
    let simulation = simulation();
    let host = simulation.add_host("node");
    let [round, send, flush, entry, key] = [1, 10, 100, 1_000, 10_000].map(|it| it * MILLISECOND);
    let costs = CpuCosts { round, send, flush, entry, key, ..CpuCosts::default() };
    simulation.set_cpu_costs(host, Some(costs));
    simulation.boot(host, 1, |runtime: Runtime, _: Mesh<()>| async move {
        let _listener = runtime.listen("0.0.0.0:80".parse().unwrap()).await.unwrap();
        let mut stream = runtime.connect("node:80", 100 * MILLISECOND).await.unwrap();
        stream.write_all(b"p").await.unwrap();
        stream.write_all(b"q").await.unwrap();
        let options = OpenOptions { write: true, create: true, durable_writes: true };
        let file = runtime.open(Path::new("/log"), options).await.unwrap();
        file.write_at(file.buffer(BLOCK_SIZE), 0).await.unwrap();
        runtime.count_entry(3);
        std::future::pending::<()>().await;
    });
    simulation.run_for(Duration::from_secs(60));
    let [usage] = simulation.cpu_usage(host)[..] else { panic!("the node has one core") };
    assert!(matches!(usage, CpuUsage { sends: 2, flushes: 1, entries: 1, keys: 3, .. }), "{usage:?}");
    assert!(usage.rounds > 1 && usage.rounds == usage.polls, "one task has a round for each poll: {usage:?}");
    assert_eq!(costs.of(usage), (31_120 + usage.rounds as u32) * MILLISECOND);
}

#[test]
fn running_tasks_are_listed_with_their_start() {
    let simulation = simulation();
    let host = simulation.add_host("node");
    simulation.run_for(MILLISECOND);
    simulation.runtime(host).spawn(TaskClass::Foreground, "ends", async {});
    simulation.runtime(host).spawn(TaskClass::Foreground, "stays", std::future::pending());
    simulation.run_for(MILLISECOND);
    assert_eq!(simulation.tasks(host), [("stays", MILLISECOND)]);
}
