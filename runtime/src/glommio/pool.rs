//! The file operations of one core without io_uring: blocking system calls on bounded thread pools.
//!
//! Each [`Lane`] has its own pool, so that a log write never queues behind reads or a long flush. As in a ring, the
//! callers bound the number of waiting operations: rejecting a write here would fail its log.

use std::cell::RefCell;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::thread;

use futures_channel::oneshot;
use rustix::fs::{Mode, OFlags};
use rustix::io::{pread, pwrite, retry_on_intr};

use super::os;
use crate::Buffer;

/// The file operations that share a pool.
#[derive(Clone, Copy, Debug)]
enum Lane {
    /// Writes to logs and manifests, which commits wait for.
    DurableWrite,
    Read,
    /// Other writes, flushes, opens and closes.
    Other,
}

impl Lane {
    /// In the order of their discriminants.
    const ALL: [Self; 3] = [Self::DurableWrite, Self::Read, Self::Other];

    fn thread_name(self) -> &'static str {
        match self {
            Self::DurableWrite => "krita-io-log",
            Self::Read => "krita-io-read",
            Self::Other => "krita-io-other",
        }
    }

    fn threads_max(self) -> usize {
        match self {
            Self::DurableWrite | Self::Other => 4,
            Self::Read => 8,
        }
    }
}

/// The thread pools of one core.
pub(crate) struct FilePools {
    /// One for each lane; empty once the core has ended.
    pools: RefCell<Vec<Pool>>,
}

impl FilePools {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { pools: RefCell::new(Lane::ALL.into_iter().map(Pool::new).collect::<io::Result<_>>()?) })
    }

    /// Passes the queued operations to the threads. Until then none can complete, so a task that awaits one yields.
    pub(crate) fn submit(&self) {
        self.pools.borrow_mut().iter_mut().for_each(Pool::submit);
    }

    /// Lets the threads end once they have run what is queued.
    pub(crate) fn close(&self) {
        self.pools.take().iter_mut().for_each(Pool::submit);
    }

    pub(crate) async fn open(&self, path: CString, flags: OFlags) -> io::Result<OwnedFd> {
        let open = move || rustix::fs::open(&path, flags, Mode::from_raw_mode(0o666));
        self.run(Lane::Other, move || Ok(retry_on_intr(open)?)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.queue(lane, work).await.map_err(|_| io::Error::other("the core has ended"))?
    }

    /// Queues `work`, which runs even if the receiver is dropped. After the end of the core, it is dropped instead.
    fn queue<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        if let Some(pool) = self.pools.borrow_mut().get_mut(lane as usize) {
            let unfinished = Arc::clone(&pool.unfinished);
            pool.queued.push(Box::new(move || {
                let result = work();
                // Finish before replying, so that the caller's next operation does not start another thread.
                drop(unfinished);
                let _ = sender.send(result);
            }));
        }
        receiver
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// The threads of one lane. It starts with one, and grows while all are busy.
struct Pool {
    lane: Lane,
    /// The jobs since the last submission.
    queued: Vec<Job>,
    sender: flume::Sender<Job>,
    receiver: flume::Receiver<Job>,
    /// Each unfinished job holds a clone.
    unfinished: Arc<()>,
    /// `1 <= threads <= threads_max`.
    threads: usize,
    threads_max: usize,
}

impl Pool {
    fn new(lane: Lane) -> io::Result<Self> {
        let (sender, receiver) = flume::unbounded();
        let threads_max = lane.threads_max();
        let mut pool = Self {
            lane,
            queued: Vec::new(),
            sender,
            receiver,
            unfinished: Arc::new(()),
            threads: 0,
            threads_max,
        };
        pool.add_thread()?;
        Ok(pool)
    }

    fn submit(&mut self) {
        for job in self.queued.drain(..) {
            self.sender.send(job).expect("the pool holds a receiver");
        }
        while self.threads < self.threads_max.min(Arc::strong_count(&self.unfinished) - 1) {
            if let Err(error) = self.add_thread() {
                tracing::warn!(%error, "cannot start another I/O thread: raise the limit on processes (TasksMax)");
                self.threads_max = self.threads;
            }
        }
    }

    fn add_thread(&mut self) -> io::Result<()> {
        let jobs = self.receiver.clone();
        thread::Builder::new().name(self.lane.thread_name().into()).spawn(move || {
            os::unpin_thread();
            jobs.iter().for_each(|job| job());
        })?;
        self.threads += 1;
        Ok(())
    }
}

/// A [`super::reactor::Descriptor`] whose operations run on the pools.
pub(crate) struct PooledFile {
    pools: Rc<FilePools>,
    file: Arc<File>,
    write_lane: Lane,
}

impl PooledFile {
    /// `flags` are those with which the file was opened.
    pub(crate) fn new(pools: &Rc<FilePools>, file: OwnedFd, flags: OFlags) -> Self {
        let write_lane = if flags.contains(os::DURABLE_WRITES) { Lane::DurableWrite } else { Lane::Other };
        Self { pools: Rc::clone(pools), file: Arc::new(file.into()), write_lane }
    }

    pub(crate) async fn read(&self, mut buffer: Buffer, position: u64) -> io::Result<(usize, Buffer)> {
        let file = Arc::clone(&self.file);
        let read = move || Ok((retry_on_intr(|| pread(&file, &mut buffer[..], position))?, buffer));
        self.pools.run(Lane::Read, read).await
    }

    pub(crate) async fn write(&self, buffer: Buffer, position: u64) -> io::Result<usize> {
        let (file, lane) = (Arc::clone(&self.file), self.write_lane);
        let write = move || {
            let written = retry_on_intr(|| pwrite(&file, &buffer, position))?;
            if matches!(lane, Lane::DurableWrite) {
                os::finish_durable_write(&file)?;
            }
            Ok(written)
        };
        self.pools.run(lane, write).await
    }

    pub(crate) async fn sync_data(&self) -> io::Result<()> {
        let file = Arc::clone(&self.file);
        self.pools.run(Lane::Other, move || file.sync_data()).await
    }
}

impl AsRawFd for PooledFile {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        // Closing a deleted file frees its blocks, which may wait for the disk. The job is submitted only after this
        // value is gone, so a pool thread drops the last reference.
        let file = Arc::clone(&self.file);
        drop(self.pools.queue(Lane::Other, move || drop(file)));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn blocked_lanes_use_bounded_threads_and_do_not_delay_durable_writes() {
        let pools = FilePools::new().unwrap();
        let (_release, blocked) = flume::bounded::<()>(0);
        for lane in [Lane::Read, Lane::Other].repeat(50) {
            let blocked = blocked.clone();
            drop(pools.queue(lane, move || blocked.recv()));
            pools.submit();
        }
        let (done, is_done) = flume::bounded(1);
        drop(pools.queue(Lane::DurableWrite, move || done.send(())));
        pools.submit();
        is_done.recv_timeout(Duration::from_secs(60)).unwrap();
        let threads: Vec<usize> = pools.pools.borrow().iter().map(|pool| pool.threads).collect();
        assert_eq!(threads, [1, Lane::Read.threads_max(), Lane::Other.threads_max()]);
    }
}
