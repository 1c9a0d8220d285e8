//! Exports the spans of traced requests to an OpenTelemetry collector, by OTLP over HTTP.
//!
//! A dedicated thread polls the node's [`SpanQueue`], so no core waits for the collector or wakes the thread. The
//! thread starts when `trace_endpoint` is first set. `otlp` encodes the spans, and `collector` sends them.

mod collector;
mod otlp;

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use krita_node::config::{Config, Traces};
use krita_node::spans::{SpanQueue, SpanRecord};
use rustix::time::{ClockId, clock_gettime};

use self::collector::Collector;
pub(crate) use self::collector::root_cause;
use self::otlp::Encoder;
use crate::Failure;

/// How long the thread waits after it has emptied the queue. The wait doubles with each failed attempt.
const INTERVAL: Duration = Duration::from_millis(250);

/// The most records in one request, which then has less than 500 kB.
const BATCH_RECORDS_MAX: usize = 512;

/// A batch is dropped after this many attempts.
const ATTEMPTS_MAX: u32 = 4;

/// How long the process waits at exit for the last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static NODE: OnceLock<(SpanQueue, Arc<Encoder>)> = OnceLock::new();
static THREAD: OnceLock<Sender<Message>> = OnceLock::new();

enum Message {
    /// Export to this collector; `None` stops the export.
    SwitchTo(Option<Collector>),
    /// Export what is queued, and then drop the sender.
    Flush(Sender<()>),
}

/// Returns the span queue of this process, and starts its export if that is configured.
///
/// # Errors
/// The HTTP client or its thread cannot be set up. An unreachable collector is not an error.
pub(crate) fn start(config: &Config, version: &str) -> Result<SpanQueue, Failure> {
    let encoder = Arc::new(Encoder::new(&config.cluster_name, &config.node_id, version));
    let (queue, _) = NODE.get_or_init(|| (SpanQueue::default(), encoder));
    prepare(&config.traces)?();
    Ok(queue.clone())
}

/// Prepares the export that these settings describe. Calling the returned function switches to it.
///
/// # Errors
/// As for [`start`].
pub(crate) fn prepare(settings: &Traces) -> Result<impl FnOnce() + use<>, Failure> {
    let cannot = |reason: String| Failure::new(format!("cannot export traces to trace_endpoint: {reason}"));
    let collector = settings.endpoint.as_ref().map(|endpoint| Collector::new(endpoint, &settings.headers.0));
    let collector = collector.transpose().map_err(cannot)?;
    if let (Some(_), Some((queue, encoder)), None) = (&collector, NODE.get(), THREAD.get()) {
        let thread = spawn(queue.clone(), encoder.clone()).map_err(|error| cannot(error.to_string()))?;
        THREAD.get_or_init(|| thread);
    }
    let (rate, names_keys) =
        (collector.as_ref().map_or(0, |_| settings.requests_per_second_max), settings.keys);
    Ok(move || {
        if let (Some((queue, _)), Some(thread)) = (NODE.get(), THREAD.get()) {
            // The thread runs until the process exits, so this cannot fail.
            let _taken = thread.send(Message::SwitchTo(collector));
            queue.configure(rate, names_keys);
        }
    })
}

/// Waits until the queued spans are exported, for at most `FLUSH_TIMEOUT`.
pub(crate) fn flush() {
    let (done, wait) = channel();
    if THREAD.get().is_some_and(|thread| thread.send(Message::Flush(done)).is_ok()) {
        let _exported_or_late = wait.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn spawn(queue: SpanQueue, encoder: Arc<Encoder>) -> std::io::Result<Sender<Message>> {
    // The runtime's only blocking task is to resolve the collector's name.
    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(2).enable_all().build()?;
    let exporter = Exporter {
        queue,
        encoder,
        runtime,
        collector: None,
        batch: Vec::new(),
        attempts: 0,
        is_failing: false,
    };
    let (sender, messages) = channel();
    std::thread::Builder::new().name("krita-traces".to_owned()).spawn(move || exporter.run(&messages))?;
    Ok(sender)
}

/// The state of the thread.
struct Exporter {
    queue: SpanQueue,
    encoder: Arc<Encoder>,
    runtime: tokio::runtime::Runtime,
    collector: Option<Collector>,
    /// The records that await another attempt, and the number of their failed attempts.
    batch: Vec<SpanRecord>,
    attempts: u32,
    /// True from a dropped batch until the next successful export, so that an outage is logged once.
    is_failing: bool,
}

impl Exporter {
    fn run(mut self, messages: &Receiver<Message>) {
        let mut pause = INTERVAL;
        loop {
            match messages.recv_timeout(pause) {
                Ok(Message::SwitchTo(collector)) => self.collector = collector,
                Ok(Message::Flush(_done)) => while self.export_batch().is_zero() {},
                Err(RecvTimeoutError::Timeout) => pause = self.export_batch(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Makes one attempt to export the oldest records. Returns how long to wait before the next.
    fn export_batch(&mut self) -> Duration {
        if self.batch.is_empty() {
            (self.batch, self.attempts) = (self.queue.take(BATCH_RECORDS_MAX), 0);
        }
        let spans: u64 = self.batch.iter().map(SpanRecord::span_count).sum();
        let mut exported = 0;
        if let Some(collector) = self.collector.as_ref().filter(|_| spans > 0) {
            self.attempts += 1;
            match collector.export(&self.runtime, self.encoder.encode(&self.batch, boot_time())) {
                Ok(rejected) => {
                    exported = spans.saturating_sub(rejected);
                    if std::mem::take(&mut self.is_failing) {
                        tracing::info!("the export of traces has resumed");
                    }
                }
                Err(error) if error.is_transient && self.attempts < ATTEMPTS_MAX => {
                    return INTERVAL * (1 << self.attempts);
                }
                Err(error) => {
                    if !std::mem::replace(&mut self.is_failing, true) {
                        tracing::warn!(cause = error.cause, "cannot export traces; check trace_endpoint");
                    }
                }
            }
        }
        self.queue.count_export(exported, spans - exported);
        let was_full = std::mem::take(&mut self.batch).len() == BATCH_RECORDS_MAX;
        if was_full { Duration::ZERO } else { INTERVAL }
    }
}

/// The time since 1970 at which the clock of the cores started. It follows changes of the wall clock.
fn boot_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(target_os = "macos")]
    let clock = ClockId::Monotonic;
    let since_boot = Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    krita_toolkit::unix_time().saturating_sub(since_boot)
}
