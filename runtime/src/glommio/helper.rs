//! The thread for blocking file system calls, which starts on first use, and the CPU affinity of all threads.

use std::io;
use std::sync::OnceLock;
use std::thread;

use futures_channel::oneshot;

type Job = Box<dyn FnOnce() + Send>;

/// Maximum number of queued jobs. A full queue means that the disk hangs, so further jobs fail.
const JOBS_MAX: usize = 1024;

static FILES: OnceLock<Helper> = OnceLock::new();

struct Helper {
    jobs: flume::Sender<Job>,
}

impl Helper {
    fn start(name: &str) -> Self {
        let (jobs, receiver) = flume::bounded::<Job>(JOBS_MAX);
        let spawned = thread::Builder::new().name(name.into()).spawn(move || {
            unpin_thread();
            while let Ok(job) = receiver.recv() {
                job();
            }
        });
        // If the thread could not start, the receiver is gone, and every job fails with an error.
        if let Err(error) = spawned {
            tracing::error!(name, %error, "cannot start a helper thread");
        }
        Self { jobs }
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move || {
            // Skip the work if the caller has dropped its future.
            if !sender.is_canceled() {
                let _ = sender.send(work());
            }
        });
        self.jobs.try_send(job).map_err(|_| io::Error::other("too many blocking calls are waiting"))?;
        receiver.await.map_err(|_| io::Error::other("a blocking call ended without a result"))?
    }
}

/// Runs a blocking file system call off the core. Dropping the future before the call has started skips it.
pub(crate) async fn files<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    FILES.get_or_init(|| Helper::start("krita-files")).run(work).await
}

/// The process's CPU affinity, recorded before any executor is pinned.
static PROCESSORS: OnceLock<libc::cpu_set_t> = OnceLock::new();

/// Records the calling thread's CPU affinity for the helper threads. Call it before pinning.
pub(crate) fn record_affinity() {
    PROCESSORS.get_or_init(|| {
        // SAFETY: `cpu_set_t` is a plain bit set, for which all zeroes is a valid value, and the kernel fills it
        // within the given size. On failure it stays empty, which `unpin_thread` takes as "change nothing".
        unsafe {
            let mut set: libc::cpu_set_t = std::mem::zeroed();
            libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &mut set);
            set
        }
    });
}

/// Gives the calling thread the process's CPU affinity. Every thread that a core starts must call this, or it would
/// compete for the CPU of that core.
pub fn unpin_thread() {
    if let Some(set) = PROCESSORS.get() {
        // SAFETY: the kernel reads the set within its size. It rejects an empty or outdated set, and the thread's
        // affinity is then unchanged.
        unsafe {
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), set);
        }
    }
}

/// Restricts the calling thread to one CPU.
pub(crate) fn pin_thread(cpu: usize) -> io::Result<()> {
    if cpu >= 8 * size_of::<libc::cpu_set_t>() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: all zeroes is a valid `cpu_set_t`, the CPU's bit is within it, and the kernel reads it within its size.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
