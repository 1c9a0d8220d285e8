//! The thread for blocking file system calls, which starts on first use.

use std::io;
use std::sync::OnceLock;
use std::thread;

use futures_channel::oneshot;

use super::os;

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
            os::unpin_thread();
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
