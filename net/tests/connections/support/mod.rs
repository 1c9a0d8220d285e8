//! One simulated host without delays or faults, so that tests can assert exact times.

use std::future::Future;
use std::ops::Deref;
use std::time::Duration;

use krita_runtime::sim::{HostId, Latency, NetworkOptions, Simulation, SimulationOptions};
use krita_runtime::{Runtime, Stream};

/// The simulated host. It dereferences to its runtime.
#[derive(Clone)]
pub(crate) struct World {
    simulation: Simulation,
    runtime: Runtime,
}

/// How streams behave.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    /// Bytes that may be in flight in one direction.
    pub(crate) capacity: usize,
    /// The maximum number of bytes that one read or write transfers.
    pub(crate) chunk: usize,
}

impl Default for World {
    fn default() -> Self {
        Self::with_link(Link { capacity: 256 * 1024, chunk: usize::MAX })
    }
}

impl Deref for World {
    type Target = Runtime;

    fn deref(&self) -> &Runtime {
        &self.runtime
    }
}

impl World {
    /// Creates a world whose streams behave as `link` specifies.
    pub(crate) fn with_link(link: Link) -> Self {
        let network = NetworkOptions {
            loopback_latency: Latency::ZERO,
            nanoseconds_per_byte: 0,
            window_bytes_min: link.capacity,
            window_bytes_max: link.capacity,
            transfer_bytes_max: link.chunk,
            short_write_chance: 0.0,
            short_read_chance: 0.0,
            loss_chance: 0.0,
            ..NetworkOptions::default()
        };
        let options = SimulationOptions {
            poll_time: Latency::ZERO,
            timer_lateness: Latency::ZERO,
            clock_drift_ppm_max: 0,
            wall_clock_error_max: Duration::ZERO,
            // A whole flood of requests takes no time.
            events_per_instant_max: 100_000_000,
            network,
            ..SimulationOptions::default()
        };
        let simulation = Simulation::new(1, options);
        let runtime = simulation.runtime(simulation.add_host("host"));
        Self { simulation, runtime }
    }

    /// Runs until `future` completes. Time passes only when nothing can run.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.simulation.drive(future)
    }

    /// Like [`Self::block_on`], but the test takes turns with the other tasks.
    pub(crate) fn run_as_task(&self, test: impl AsyncFnOnce(Runtime) + 'static) {
        self.simulation.block_on(HostId(0), |runtime| test(runtime));
    }

    /// Two connected streams.
    pub(crate) fn pair(&self) -> (Stream, Stream) {
        const ADDRESS: &str = "127.0.0.1:1";
        self.block_on(async {
            let listener = self.listen(ADDRESS.parse().unwrap()).await.unwrap();
            let near = self.connect(ADDRESS, Duration::from_secs(1)).await.unwrap();
            (near, listener.accept().await.unwrap())
        })
    }

    /// How many writes all streams have made.
    pub(crate) fn writes(&self) -> u64 {
        self.simulation.statistics().segments
    }

    /// The time that has passed, in whole milliseconds: the network orders its segments by nanoseconds.
    pub(crate) fn passed(&self) -> Duration {
        Duration::from_millis(self.simulation.now().as_millis() as u64)
    }

    /// Lets ready tasks run, so that listeners start to listen.
    pub(crate) async fn let_tasks_run(&self) {
        self.sleep(Duration::from_millis(1)).await;
    }
}
