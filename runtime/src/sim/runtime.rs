//! The simulator's [`Backend`]: a handle to one core of one simulated process.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;

use super::disk::DiskAccess;
use super::executor::Core;
use super::host::{Host, Process};
use super::random::nanoseconds;
use super::storage::normalize;
use super::world::{Event, TimerState, World};
use crate::{
    Backend, Clock, CoreId, CoreStatistics, Disk, File, Handoff, Instant, Listener, Network, OpenOptions,
    OwnedFuture, Rng, Runtime, Spawn, Stream, TaskClass, WallTime,
};

/// One core of one process on a simulated host. Once that process has died, calls to this handle have no effect.
#[derive(Clone)]
pub(crate) struct SimRuntime {
    inner: Rc<Inner>,
}

struct Inner {
    world: Rc<World>,
    process: Rc<Process>,
    core: Rc<Core>,
}

impl SimRuntime {
    pub(crate) fn new(world: &Rc<World>, core: &Rc<Core>) -> Self {
        let process = Rc::clone(&core.process);
        Self { inner: Rc::new(Inner { world: Rc::clone(world), process, core: Rc::clone(core) }) }
    }

    /// Whether the core that this belongs to still exists.
    pub(crate) fn is_alive(&self) -> bool {
        self.inner.core.is_alive()
    }

    fn disk(&self) -> DiskAccess {
        DiskAccess { world: Rc::clone(&self.inner.world), process: Rc::clone(&self.inner.process) }
    }
}

impl Backend for SimRuntime {
    fn core(&self) -> CoreId {
        self.inner.core.id
    }

    fn core_statistics(&self) -> CoreStatistics {
        // Without CPU costs, there is nothing to measure.
        let busy = self.inner.core.cpu.borrow().busy();
        CoreStatistics { busy, cpu_time: busy, ..CoreStatistics::default() }
    }

    fn count_entry(&self, keys: u64) {
        let mut usage = self.inner.world.executor.usage.borrow_mut();
        usage.entries += 1;
        usage.keys += keys;
    }

    fn io_choice(&self) -> Option<crate::IoChoice> {
        None
    }

    fn resident_bytes(&self) -> Option<u64> {
        None
    }
}

impl Clock for SimRuntime {
    fn now(&self) -> Instant {
        self.inner.process.monotonic(self.inner.world.now())
    }

    fn wall_clock(&self) -> WallTime {
        self.inner.process.host.wall_clock(self.inner.world.now())
    }

    fn sleep(&self, duration: Duration) -> OwnedFuture<()> {
        Box::pin(self.inner.world.sleep(&self.inner.process.host, duration))
    }
}

impl Rng for SimRuntime {
    fn random_u64(&self) -> u64 {
        self.inner.process.random.next()
    }
}

impl Spawn for SimRuntime {
    fn spawn_boxed(&self, class: TaskClass, name: &'static str, future: OwnedFuture<()>) {
        self.inner.world.spawn(&self.inner.core, class, name, future);
    }

    fn pause(&self) -> OwnedFuture<()> {
        self.inner.world.executor.usage.borrow_mut().slices = 1;
        Box::pin(Pause { paused: false })
    }

    fn class(&self) -> TaskClass {
        self.inner.core.class.get()
    }

    fn set_class(&self, class: TaskClass) {
        self.inner.core.class.set(class);
    }

    fn set_maintenance_share(&self, share: u32) {
        self.inner.core.shares.borrow_mut().set_maintenance(share);
        self.inner.core.cpu.borrow_mut().rounds.shares.set_maintenance(share);
    }

    fn take_queueing_delay(&self) -> Duration {
        let core = &self.inner.core;
        core.queueing_delay.take().max(core.cpu.borrow_mut().rounds.take_queueing_delay())
    }
}

#[async_trait(?Send)]
impl Disk for SimRuntime {
    async fn open(&self, path: &Path, options: OpenOptions) -> io::Result<File> {
        Ok(Rc::new(self.disk().open(normalize(path), options).await?))
    }

    async fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.disk().create_directory(normalize(path)).await
    }

    async fn list_directory(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk().list_directory(normalize(path)).await
    }

    async fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.disk().sync_directory(normalize(path)).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk().rename(normalize(from), normalize(to)).await
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk().remove_file(normalize(path)).await
    }

    async fn read_small_file(&self, path: &Path, length_max: usize) -> io::Result<Vec<u8>> {
        self.disk().read_small_file(normalize(path), length_max).await
    }

    async fn replace_small_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.disk().replace_small_file(normalize(path), content.to_vec()).await
    }

    async fn lock_directory(&self, path: &Path) -> io::Result<()> {
        self.disk().lock_directory(normalize(path)).await
    }

    async fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk().available_bytes(normalize(path)).await
    }
}

#[async_trait(?Send)]
impl Network for SimRuntime {
    async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        Ok(Box::new(self.inner.world.listen(&self.inner.core, address)?))
    }

    async fn connect(&self, address: &str, timeout: Duration) -> io::Result<Stream> {
        let Inner { world, core, .. } = &*self.inner;
        let (host, began) = (&core.process.host, self.now());
        let target = match host.name_server.get() == super::NameServer::default() {
            // A lookup that takes no time needs no timer.
            true => {
                let target = world.resolve(host, address)?;
                host.names.record(address, Ok(vec![target]));
                target
            }
            false => {
                let runtime = Runtime::new(self.clone());
                let lookup = host.names.resolve(&runtime, address, || world.start_lookup(host, address));
                crate::timeout(&runtime, timeout, lookup).await.map_err(|_| io::ErrorKind::TimedOut)??[0]
            }
        };
        let left = timeout.saturating_sub(self.now().since(began));
        Ok(Box::new(Rc::clone(world).connect(Rc::clone(core), target, left).await?))
    }

    fn attach(&self, handoff: Handoff) -> io::Result<Stream> {
        Ok(Box::new(self.inner.world.attach(&self.inner.core, handoff.into_inner())?))
    }
}

impl World {
    /// Completes once the host's clock has advanced by `duration`.
    pub(crate) fn sleep(self: &Rc<Self>, host: &Rc<Host>, duration: Duration) -> Sleep {
        let lateness = self.random.latency(self.options.timer_lateness);
        let deadline = self.now() + host.true_duration(nanoseconds(duration)) + lateness;
        let stopped_for = host.stopped_for.get();
        Sleep { world: Rc::clone(self), host: Rc::clone(host), stopped_for, deadline, timer: None }
    }
}

/// A timer, registered at its first poll.
pub(crate) struct Sleep {
    world: Rc<World>,
    host: Rc<Host>,
    /// The part of [`Host::stopped_for`] that `deadline` allows for.
    stopped_for: u64,
    deadline: u64,
    timer: Option<Rc<TimerState>>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let newly_stopped = self.host.stopped_for.get() - self.stopped_for;
        if newly_stopped > 0 {
            self.cancel();
            self.stopped_for += newly_stopped;
            self.deadline += newly_stopped;
        }
        let registered = match &self.timer {
            Some(timer) => Rc::clone(timer),
            None if self.deadline <= self.world.now() => return Poll::Ready(()),
            None => {
                let timer = Rc::new(TimerState::default());
                self.world.schedule(self.deadline, Event::Timer(Rc::clone(&timer)));
                self.timer = Some(Rc::clone(&timer));
                timer
            }
        };
        if registered.fired.get() {
            return Poll::Ready(());
        }
        let mut waker = registered.waker.borrow_mut();
        match &mut *waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => *waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl Sleep {
    fn cancel(&mut self) {
        if let Some(timer) = self.timer.take()
            && !timer.fired.get()
        {
            timer.cancelled.set(true);
            timer.waker.borrow_mut().take();
            self.world.events.record_cancelled();
        }
    }
}

struct Pause {
    paused: bool,
}

impl Future for Pause {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.paused, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
