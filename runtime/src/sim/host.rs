//! Hosts and their processes: clocks, how processes start, and how they die.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::rc::Rc;

use super::HostId;
use super::control::NameServer;
use super::cpu::CpuCosts;
use super::disk::DiskState;
use super::executor::Core;
use super::network::ListenerEntry;
use super::options::CrashOptions;
use super::random::{Random, nanoseconds};
use super::world::World;
use crate::names::Names;
use crate::{CoreId, Instant, WallTime};

/// The wall time at which every simulation begins: 2026-01-01 UTC, in milliseconds.
const WALL_CLOCK_START: u64 = 1_767_225_600_000;

/// A machine.
pub(crate) struct Host {
    pub(crate) id: HostId,
    pub(crate) name: String,
    pub(crate) address: Cell<IpAddr>,
    pub(crate) paused: Cell<bool>,
    /// False after a crash, until a process is started again.
    pub(crate) powered: Cell<bool>,
    pub(crate) processes: RefCell<Vec<Rc<Process>>>,
    pub(crate) listeners: RefCell<Vec<ListenerEntry>>,
    pub(crate) next_port: Cell<u16>,
    /// They outlive the host's processes, as the file of a real node does.
    pub(crate) names: Names,
    pub(crate) name_server: Cell<NameServer>,
    pub(crate) disk: Rc<DiskState>,
    pub(crate) crash_options: Cell<CrashOptions>,
    pub(crate) cpu_costs: Cell<Option<CpuCosts>>,
    clock: Cell<HostClock>,
    /// The true time for which the clocks have stood still, without a stop that has not ended.
    pub(crate) stopped_for: Cell<u64>,
    wall_clock_error_ms: Cell<i64>,
    random: Random,
}

/// A clock with its own rate. It shows the local time `local` at the true time `at`.
#[derive(Clone, Copy)]
struct HostClock {
    at: u64,
    local: u64,
    ppm: i64,
    /// Whether it has stood still since `at`.
    is_stopped: bool,
}

impl HostClock {
    fn read(self, now: u64) -> u64 {
        if self.is_stopped { self.local } else { self.local + scale(now - self.at, self.ppm) }
    }
}

fn scale(duration: u64, ppm: i64) -> u64 {
    (i128::from(duration) * (1_000_000 + i128::from(ppm)) / 1_000_000) as u64
}

/// The purpose of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProcessKind {
    /// Started by `Simulation::boot`.
    Node,
    /// The host's process for the test's own tasks.
    Script,
}

/// A process on a host. All its cores and tasks end when it dies.
pub(crate) struct Process {
    pub(crate) id: u64,
    pub(crate) kind: ProcessKind,
    pub(crate) host: Rc<Host>,
    pub(crate) alive: Cell<bool>,
    pub(crate) random: Random,
    pub(crate) cores: RefCell<Vec<Rc<Core>>>,
    /// The ports assigned to listeners on port 0. The n-th such listener of every core shares the n-th port.
    pub(crate) ephemeral_ports: RefCell<Vec<u16>>,
    /// The reading of the process's monotonic clock when it started. `started_local` is the host's local time at that
    /// point.
    origin: u64,
    started_local: u64,
}

impl Process {
    /// The monotonic clock of this process.
    pub(crate) fn monotonic(&self, now: u64) -> Instant {
        let local = self.host.clock.get().read(now);
        Instant::from_nanoseconds(self.origin + (local - self.started_local))
    }
}

impl Host {
    pub(crate) fn new(world: &World, id: HostId, name: &str) -> Self {
        let random = world.random.fork(u64::from(id.0));
        let drift = i64::from(world.options.clock_drift_ppm_max);
        let error = nanoseconds(world.options.wall_clock_error_max) / 1_000_000;
        let [_, _, high, low] = (u32::from(id.0) + 1).to_be_bytes();
        Self {
            id,
            name: name.to_owned(),
            address: Cell::new(IpAddr::from([10, 0, high, low])),
            paused: Cell::new(false),
            powered: Cell::new(true),
            processes: RefCell::default(),
            listeners: RefCell::default(),
            next_port: Cell::new(32_768),
            names: Names::default(),
            name_server: Cell::default(),
            disk: Rc::new(DiskState::new(random.fork(1), world.options.disk.clone())),
            crash_options: Cell::new(world.options.crash),
            cpu_costs: Cell::new(None),
            clock: Cell::new(HostClock {
                at: 0,
                local: 0,
                ppm: random.between(0, 2 * drift as u64) as i64 - drift,
                is_stopped: false,
            }),
            stopped_for: Cell::new(0),
            wall_clock_error_ms: Cell::new(random.between(0, 2 * error) as i64 - error as i64),
            random,
        }
    }

    pub(crate) fn wall_clock(&self, now: u64) -> WallTime {
        let shown = WALL_CLOCK_START + self.clock.get().read(now) / 1_000_000;
        WallTime(shown.saturating_add_signed(self.wall_clock_error_ms.get()))
    }

    pub(crate) fn step_wall_clock(&self, milliseconds: i64) {
        self.wall_clock_error_ms.set(self.wall_clock_error_ms.get() + milliseconds);
    }

    pub(crate) fn set_drift(&self, now: u64, ppm: i32) {
        assert!(ppm.abs() < 500_000, "clock drift must be less than 50%");
        self.change_clock(now, |clock| clock.ppm = i64::from(ppm));
    }

    /// Pauses the host, and stops its clocks.
    pub(crate) fn pause_with_clocks(&self, now: u64) {
        self.paused.set(true);
        self.change_clock(now, |clock| clock.is_stopped = true);
    }

    /// Ends a pause of either kind.
    fn unpause(&self, now: u64) {
        self.paused.set(false);
        if self.clock.get().is_stopped {
            self.change_clock(now, |clock| clock.is_stopped = false);
        }
    }

    /// Changes how the clock runs from `now` on.
    fn change_clock(&self, now: u64, change: impl FnOnce(&mut HostClock)) {
        let before = self.clock.get();
        if before.is_stopped {
            self.stopped_for.update(|stopped| stopped + (now - before.at));
        }
        let mut clock = HostClock { at: now, local: before.read(now), ..before };
        change(&mut clock);
        self.clock.set(clock);
    }

    /// Returns how much true time must pass for this host's clocks to advance by at least `duration`.
    pub(crate) fn true_duration(&self, duration: u64) -> u64 {
        let rate = 1_000_000 + i128::from(self.clock.get().ppm);
        let exact = i128::from(duration) * 1_000_000 / rate + 2;
        u64::try_from(exact).unwrap_or(u64::MAX / 4).min(u64::MAX / 4)
    }

    /// The core with this id of the host's node, if it runs.
    pub(crate) fn node_core(&self, id: CoreId) -> Option<Rc<Core>> {
        let processes = self.processes.borrow();
        let node = processes.iter().find(|process| process.kind == ProcessKind::Node)?;
        node.cores.borrow().get(usize::from(id.0)).cloned()
    }

    /// The script process, if it is alive.
    pub(crate) fn script(&self) -> Option<Rc<Process>> {
        let processes = self.processes.borrow();
        processes.iter().find(|process| process.kind == ProcessKind::Script).cloned()
    }
}

impl World {
    /// Creates a process with `cores` cores and no tasks, and powers the host on.
    pub(crate) fn start_process(
        self: &Rc<Self>,
        host: &Rc<Host>,
        kind: ProcessKind,
        cores: u16,
    ) -> Rc<Process> {
        assert!(cores > 0, "a process must have at least one core");
        let was_off = !host.powered.replace(true);
        let process = Rc::new(Process {
            id: self.next_identifier(),
            kind,
            host: Rc::clone(host),
            alive: Cell::new(true),
            random: host.random.fork(2),
            cores: RefCell::default(),
            ephemeral_ports: RefCell::default(),
            origin: host.random.between(1_000_000_000, 1 << 44),
            started_local: host.clock.get().read(self.now()),
        });
        *process.cores.borrow_mut() =
            (0..cores).map(|core| Rc::new(Core::new(Rc::clone(&process), CoreId(core)))).collect();
        host.processes.borrow_mut().push(Rc::clone(&process));
        if was_off {
            // A peer that is still sending on a connection from before the crash must now receive a reset.
            self.network_changed();
        }
        process
    }

    /// Ends a core whose main future has returned. The process ends with its last core.
    pub(crate) fn end_core(self: &Rc<Self>, core: &Rc<Core>) {
        let process = &core.process;
        core.running.set(false);
        self.executor.drop_tasks(|other| std::ptr::eq(other, &**core));
        if process.cores.borrow().iter().all(|core| !core.running.get()) && process.alive.get() {
            self.close_connections(process);
            self.reap(process);
        }
    }

    /// Kills all processes of a host. The kernel keeps running, and closes their connections.
    pub(crate) fn kill_host(self: &Rc<Self>, host: &Rc<Host>) {
        self.count(|statistics| statistics.kills += 1);
        let processes = host.processes.borrow().clone();
        for process in &processes {
            self.close_connections(process);
            self.reap(process);
        }
        self.executor.drop_tasks(|core| Rc::ptr_eq(&core.process.host, host) && !core.process.alive.get());
        host.unpause(self.now());
    }

    /// The host loses power.
    pub(crate) fn crash_host(self: &Rc<Self>, host: &Rc<Host>) {
        self.count(|statistics| statistics.crashes += 1);
        let options = host.crash_options.get();
        let processes = host.processes.borrow().clone();
        host.powered.set(false);
        for process in &processes {
            self.abandon_connections(process, options.reset_chance);
            self.reap(process);
        }
        host.disk.crash(self, options);
        self.executor.drop_tasks(|core| Rc::ptr_eq(&core.process.host, host));
        host.unpause(self.now());
    }

    /// Marks a process as dead and frees its resources on the host. Its tasks may briefly still exist, but have no
    /// effect.
    fn reap(&self, process: &Rc<Process>) {
        let host = &process.host;
        process.alive.set(false);
        host.processes.borrow_mut().retain(|other| !Rc::ptr_eq(other, process));
        host.listeners.borrow_mut().retain(|entry| entry.process != process.id);
        host.disk.unlock(process.id);
        // Cores and process refer to each other, so break the cycle.
        process.cores.borrow_mut().clear();
    }

    /// Resumes a paused host, like SIGCONT.
    pub(crate) fn resume_host(&self, host: &Host) {
        host.unpause(self.now());
        for process in host.processes.borrow().iter() {
            for core in process.cores.borrow().iter() {
                core.paused.set(false);
                self.schedule_core(core);
            }
        }
    }
}
