//! Tests of the governor, in simulated time.

use std::cell::Cell;

use krita_runtime::sim::{CpuCosts, Simulation, SimulationOptions};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(10);

struct FastStorage;

impl Storage for FastStorage {
    fn hold(&self, _: ShardNumber, _: usize) -> Option<Duration> {
        None
    }

    fn bottleneck(&self, _: ShardNumber) -> Resource {
        Resource::Disk
    }
}

/// Sends one kind of request, which stays open until the test completes it.
struct Sender {
    governor: Rc<Governor>,
    work: Work,
    open: RefCell<Vec<Permit>>,
    rejected: Cell<usize>,
}

impl Sender {
    fn new(governor: &Rc<Governor>, token: u64, shard: u32, kind: Kind) -> Rc<Self> {
        let lane = Lane { shard: ShardNumber(shard), kind };
        let work = Work { tenant: Tenant::from_wire(token), lane, units: 1, bytes: 0, has_begun: false };
        Rc::new(Self { governor: governor.clone(), work, open: RefCell::default(), rejected: Cell::new(0) })
    }

    fn send(self: &Rc<Self>, count: usize, timeout: Duration) {
        for _ in 0..count {
            let sender = self.clone();
            let resume = move |admitted: Result<Permit, &Failure>| match admitted {
                Ok(permit) => sender.open.borrow_mut().push(permit),
                Err(_) => sender.rejected.update(|count| count + 1),
            };
            match self.governor.try_admit(&self.work) {
                Some(permit) => resume(Ok(permit)),
                None => self.governor.enqueue(self.work, timeout, resume),
            }
        }
    }

    fn open(&self) -> usize {
        self.open.borrow().len()
    }

    /// Completes up to `count` of the oldest requests, and returns how many there were.
    fn complete(&self, count: usize) -> usize {
        let count = count.min(self.open());
        self.open.borrow_mut().drain(..count).for_each(|permit| permit.finish(Ending::Served));
        count
    }
}

fn run(test: impl AsyncFnOnce(Rc<Governor>) + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    simulation.block_on(simulation.add_host("node"), move |runtime| async move {
        let governor = Governor::new(runtime, 100_000);
        governor.start(Rc::new(FastStorage));
        test(governor).await;
    });
}

async fn sleep_ms(governor: &Governor, milliseconds: u64) {
    governor.runtime.sleep(Duration::from_millis(milliseconds)).await;
}

#[test]
fn burst_over_a_long_distance_is_not_rejected() {
    run(async |governor| {
        let import = Sender::new(&governor, 2, 1, Kind::Write);
        import.send(10_000, TIMEOUT);
        let mut completed = 0;
        for _ in 0..12 {
            sleep_ms(&governor, 80).await;
            completed += import.complete(usize::MAX);
        }
        assert_eq!((completed, import.rejected.get()), (10_000, 0));
        assert_eq!(governor.statistics().in_flight, 0);
    });
}

#[test]
fn slow_shard_stays_busy_and_its_excess_is_rejected_and_reported() {
    run(async |governor| {
        let flood = Sender::new(&governor, 2, 1, Kind::Write);
        for round in 0..400 {
            flood.send(200, TIMEOUT);
            sleep_ms(&governor, 10).await;
            assert!(flood.complete(50) == 50 || round < 10);
        }
        assert!(flood.open() < 100 * 50, "less than a second of work has started: {}", flood.open());
        let Statistics { waiting, pressure, .. } = governor.statistics();
        assert!(waiting < 25 * 200, "{waiting}");
        assert_eq!(pressure.map(|it| (it.resource, it.tenant)), Some((Resource::Disk, flood.work.tenant)));

        sleep_ms(&governor, 6_000).await;
        assert_eq!((governor.statistics().waiting, governor.statistics().pressure), (0, None));
    });
}

#[test]
fn full_lane_has_a_bounded_reserve_for_other_tokens() {
    run(async |governor| {
        let senders = [2, 3, 4, 5].map(|token| Sender::new(&governor, token, 1, Kind::Write));
        senders.iter().for_each(|sender| sender.send(100, TIMEOUT));
        assert_eq!(senders.each_ref().map(|sender| sender.open()), [12, 3, 3, 0]);
    });
}

#[test]
fn only_a_backlog_on_a_busy_core_calls_for_pushback() {
    for (poll_ms, kind, pushes_back) in
        [(0, Kind::Write, false), (4, Kind::Write, true), (4, Kind::Lock, false)]
    {
        let simulation = Simulation::new(1, SimulationOptions::default());
        let host = simulation.add_host("node");
        simulation.set_cpu_costs(
            host,
            Some(CpuCosts { poll: Duration::from_millis(poll_ms), ..CpuCosts::default() }),
        );
        simulation.block_on(host, move |runtime| async move {
            let governor = Governor::new(runtime, 100_000);
            governor.start(Rc::new(FastStorage));
            let [flood, quiet] = [2, 3].map(|token| Sender::new(&governor, token, 1, kind));
            flood.send(1_000, TIMEOUT);
            quiet.send(1, TIMEOUT);
            assert!(!governor.is_overloaded_by(flood.work.tenant));
            for _ in 0..40 {
                sleep_ms(&governor, 5).await;
            }
            assert_eq!(
                [flood, quiet].map(|it| governor.is_overloaded_by(it.work.tenant)),
                [pushes_back, false]
            );
        });
    }
}

#[test]
fn full_connection_is_reported_only_without_another_cause() {
    run(async |governor| {
        for resource in [Resource::Connection, Resource::Connection, Resource::Disk] {
            governor.record_rejection(resource, Tenant::ADMIN);
            assert_eq!(governor.statistics().pressure.map(|it| it.resource), Some(resource));
        }
    });
}

#[test]
fn overload_does_not_become_a_burst_when_its_queue_empties() {
    run(async |governor| {
        let flood = Sender::new(&governor, 2, 1, Kind::Write);
        for wait_ms in [1_200, 400] {
            flood.send(1_000, TIMEOUT);
            sleep_ms(&governor, wait_ms).await;
            assert_eq!(governor.statistics().waiting, 0);
        }
    });
}

#[test]
fn stalled_shard_does_not_delay_another() {
    run(async |governor| {
        let [stalled, healthy] = [1, 2].map(|shard| Sender::new(&governor, 2, shard, Kind::Write));
        stalled.send(10_000, TIMEOUT);
        sleep_ms(&governor, 200).await;
        healthy.send(10, TIMEOUT);
        assert_eq!(healthy.open(), 10);
    });
}

#[test]
fn requests_that_were_overtaken_do_not_block_their_lane() {
    run(async |governor| {
        let [locked, free] = [(); 2].map(|()| Sender::new(&governor, 2, 1, Kind::Write));
        locked.send(10_000, TIMEOUT);
        sleep_ms(&governor, 2_000).await;
        free.send(6, TIMEOUT);
        sleep_ms(&governor, 260).await;
        let probes = free.complete(usize::MAX);
        assert!((1..=2).contains(&probes), "{probes}");
        sleep_ms(&governor, 10).await;
        assert_eq!(probes + free.open(), 6);
    });
}

#[test]
fn quiet_token_and_essential_work_pass_a_full_core() {
    run(async |governor| {
        let floods: Vec<_> = (1..100).map(|shard| Sender::new(&governor, 2, shard, Kind::Write)).collect();
        floods.iter().for_each(|flood| flood.send(100, TIMEOUT));
        let started = [(2, Kind::Read), (3, Kind::Read), (2, Kind::Essential)].map(|(token, kind)| {
            let sender = Sender::new(&governor, token, 1, kind);
            sender.send(1, TIMEOUT);
            sender.open()
        });
        assert_eq!(started, [0, 1, 1]);
    });
}

#[test]
fn request_is_rejected_after_half_of_its_timeout() {
    run(async |governor| {
        let [patient, hasty] = [(); 2].map(|()| Sender::new(&governor, 2, 1, Kind::Write));
        patient.send(10_000, TIMEOUT);
        hasty.send(1, Duration::from_millis(100));
        sleep_ms(&governor, 80).await;
        assert_eq!((patient.rejected.get(), hasty.rejected.get()), (0, 1));
    });
}

#[test]
fn flood_leaves_space_in_the_queue_for_another_token() {
    run(async |governor| {
        let [flood, other] = [2, 3].map(|token| Sender::new(&governor, token, 1, Kind::Write));
        flood.send(100_000, TIMEOUT);
        assert_eq!(governor.statistics().waiting, 50_000);
        other.send(10_000, TIMEOUT);
        assert_eq!(other.rejected.get(), 0);
    });
}

#[test]
fn large_writes_wait_long_only_until_one_is_rejected() {
    run(async |governor| {
        let import = Sender::new(&governor, 2, 1, Kind::LargeWrite);
        import.send(100, TIMEOUT);
        sleep_ms(&governor, 1_900).await;
        assert_eq!(import.rejected.get(), 0);
        import.send(100, TIMEOUT);
        sleep_ms(&governor, 300).await;
        assert_eq!(import.open() + import.rejected.get(), 200);
    });
}
