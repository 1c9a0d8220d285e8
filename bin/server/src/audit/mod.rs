//! Writes the audit log, one record per line. A dedicated thread receives the records of all cores, so that no core
//! waits for the disk. Administrative records also go to a second file, from which no flood of requests rotates them.
//!
//! The thread keeps the records that it cannot write and tries again, while the cores reject new requests. Only denials
//! that do not fit the queue are dropped, and the next line of the log reports their number.
//! Records are numbered across rotations and restarts, so a loss leaves a gap, or a `start` without a `stop` before it.

mod file;

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use krita_node::audit::{AuditEvent, AuditLog, AuditRecord, AuditSink};
use krita_node::config::{Audit, Config};
use krita_runtime::WallTime;

use self::file::{RotatingFile, SEQUENCE_FIELD};
use crate::Failure;

/// The log counts as failing from this size of the queued records, or once one write or sync has taken this long.
const BEHIND_BYTES: usize = 16 << 20;
const STALLED_MS: u64 = 5_000;

/// Beyond this size, denials are dropped.
const BYTES_MAX: usize = 2 * BEHIND_BYTES;

/// Follows the log's name in that of the file with the administrative records.
const ADMINISTRATIVE_SUFFIX: &str = ".admin";

/// How long the process waits at exit for the last records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a written record may stay unsynced, and how often a failed write is repeated.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The file in the data directory with the number of the last record.
pub(crate) const SEQUENCE_FILE: &str = "audit-sequence";

/// The file in the data directory with the records that the log could not write before the node stopped.
pub(crate) const UNWRITTEN_FILE: &str = "audit-unwritten";

static WRITER: OnceLock<Sender<Message>> = OnceLock::new();

enum Message {
    Record(Box<AuditRecord>),
    /// The node now owns the directory of this [`SEQUENCE_FILE`].
    Start(PathBuf, AuditEvent),
    /// Switch to this target, and record the reload that caused it.
    SwitchTo(Target, Option<AuditEvent>),
    Flush(SyncSender<()>),
}

/// Where and how records are written. The default disables the log.
#[derive(Default)]
struct Target {
    file: Option<RotatingFile>,
    administrative: Option<RotatingFile>,
}

/// The state that the cores share with the writer thread.
#[derive(Default)]
struct Shared {
    /// The size of the records that are not written yet, in bytes. It bounds the channel.
    waiting: AtomicUsize,
    /// The total number of dropped records.
    dropped: AtomicU64,
    /// The first error since the last successful sync, and whether there is one.
    error: Mutex<Option<String>>,
    has_error: AtomicBool,
    /// When the writer began its current step, by [`clock_ms`]; 0 while it waits for a message.
    busy_since_ms: AtomicU64,
}

/// A monotonic time above 0.
fn clock_ms() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    1 + START.get_or_init(Instant::now).elapsed().as_millis() as u64
}

struct Sink {
    records: Sender<Message>,
    shared: Arc<Shared>,
}

impl AuditSink for Sink {
    fn take(&self, record: AuditRecord) {
        let Shared { waiting, dropped, .. } = &*self.shared;
        // Only a denial has a reason. The other records are bounded, because the cores admit no more requests.
        let bytes_max = if record.reason.is_empty() { usize::MAX } else { BYTES_MAX };
        let bytes = record.bytes();
        let fits = waiting.fetch_add(bytes, Ordering::Relaxed) + bytes <= bytes_max;
        if !fits || self.records.send(Message::Record(Box::new(record))).is_err() {
            waiting.fetch_sub(bytes, Ordering::Relaxed);
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    fn is_failing(&self) -> bool {
        let busy_since_ms = self.shared.busy_since_ms.load(Ordering::Relaxed);
        self.shared.has_error.load(Ordering::Relaxed)
            || self.shared.waiting.load(Ordering::Relaxed) >= BEHIND_BYTES
            || (busy_since_ms != 0 && clock_ms() >= busy_since_ms + STALLED_MS)
    }

    fn problem(&self) -> Option<String> {
        let error = self.shared.error.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let cause = error.or_else(|| self.is_failing().then(|| "it is stalled or far behind".to_owned()))?;
        Some(format!("cannot write the audit log, so audited requests are rejected: {cause}"))
    }
}

/// Starts the audit log of this process.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn start(settings: &Audit) -> Result<AuditLog, Failure> {
    let target = open(settings)?;
    let (records, receiver) = channel();
    let shared = Arc::new(Shared::default());
    let of_writer = shared.clone();
    std::thread::Builder::new()
        .name("krita-audit".to_owned())
        .spawn(move || write_records(&receiver, target, &of_writer))
        .map_err(|error| Failure::new(format!("cannot start a thread for the audit log: {error}")))?;
    WRITER.get_or_init(|| records.clone());
    Ok(AuditLog::new(Sink { records, shared }))
}

/// Opens or reopens the file that these settings name. Calling the returned function switches the log to that file.
///
/// # Errors
/// As for [`start`].
pub(crate) fn prepare(settings: &Audit) -> Result<impl FnOnce(Option<AuditEvent>), Failure> {
    let target = open(settings)?;
    Ok(move |event: Option<AuditEvent>| send(Message::SwitchTo(target, event)))
}

fn send(message: Message) {
    // The writer thread runs until the process exits, so this cannot fail.
    let _taken = WRITER.get().is_some_and(|writer| writer.send(message).is_ok());
}

/// Records the node's start. The node must own its data directory, so that an accidental second start records nothing.
pub(crate) fn record_start(config: &Config, version: &str) {
    let details = format!("{}, version {version}; {}", config.node_id, describe(&config.audit));
    send(Message::Start(config.data_directory.join(SEQUENCE_FILE), AuditEvent::new("start", details)));
}

/// The event of a reload. It has the values of only the audit settings, because others may be secret.
pub(crate) fn reload_event(changed: &[&str], settings: &Audit) -> AuditEvent {
    let changed = if changed.is_empty() { "nothing".to_owned() } else { changed.join(", ") };
    AuditEvent::new("reload", format!("changed {changed}; {}", describe(settings)))
}

fn describe(settings: &Audit) -> String {
    let Audit { file, writes, reads, file_bytes, files } = settings;
    let Some(file) = file else { return "audit log off".to_owned() };
    let file = file.display();
    format!("audit log {file}, {files} files of {file_bytes} bytes, writes {writes}, reads {reads:?}")
}

/// Records that the node stops, and waits until all records are synced, for at most `FLUSH_TIMEOUT`.
pub(crate) fn flush() {
    let (done, wait) = sync_channel(1);
    send(Message::Flush(done));
    let _written_or_late = wait.recv_timeout(FLUSH_TIMEOUT);
}

fn open(settings: &Audit) -> Result<Target, Failure> {
    let Some(path) = &settings.file else { return Ok(Target::default()) };
    let file = RotatingFile::open(path, settings.file_bytes, settings.files).map_err(|error| {
        Failure::new(format!(
            "cannot open the audit log {}: {error}; check the audit_file setting",
            path.display()
        ))
    })?;
    // The node may be allowed to append to the log, but not to create files in its directory.
    let administrative = file.open_beside(ADMINISTRATIVE_SUFFIX).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot open the second file for administrative audit records");
        None
    });
    Ok(Target { file: Some(file), administrative })
}

fn write_records(messages: &Receiver<Message>, target: Target, shared: &Shared) {
    let (sequence, unwritten) = (Sequence::default(), VecDeque::new());
    let mut writer =
        Writer { target, shared, sequence, unwritten, reported: 0, is_started: false, sync_at: None };
    loop {
        let message = messages.try_recv().or_else(|_| {
            let saved = writer.sequence.save();
            writer.report_error(saved);
            shared.busy_since_ms.store(0, Ordering::Relaxed);
            match writer.sync_at {
                Some(at) => messages.recv_timeout(at.saturating_duration_since(Instant::now())),
                None => messages.recv().map_err(RecvTimeoutError::from),
            }
        });
        shared.busy_since_ms.store(clock_ms(), Ordering::Relaxed);
        match message {
            Ok(message) => writer.handle(message),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if writer.sync_at.is_some_and(|at| Instant::now() >= at) {
            writer.sync();
        }
    }
}

/// The state of the writer thread.
struct Writer<'a> {
    target: Target,
    shared: &'a Shared,
    sequence: Sequence,
    /// The record that the log has failed to write, and those that followed it.
    unwritten: VecDeque<Box<AuditRecord>>,
    /// How many of the dropped records the log has reported.
    reported: u64,
    /// Whether the node has started, and has not stopped.
    is_started: bool,
    /// When to sync. `None`: everything is written and synced, and all dropped records are reported.
    sync_at: Option<Instant>,
}

impl Writer<'_> {
    fn handle(&mut self, message: Message) {
        match message {
            Message::Record(record) => self.write(record),
            Message::Start(sequence_file, event) => {
                self.is_started = true;
                self.sequence.load(sequence_file);
                self.resume();
                self.write_event(event);
            }
            Message::SwitchTo(next, event) => {
                // A log that ends says why.
                if self.target.file.as_ref().map(|it| &it.path) != next.file.as_ref().map(|it| &it.path)
                    && let Some(event) = &event
                {
                    self.write_event(event.clone());
                }
                self.sync();
                self.target = next;
                self.resume();
                event.into_iter().for_each(|event| self.write_event(event));
                self.sync();
            }
            Message::Flush(done) => {
                if std::mem::take(&mut self.is_started) {
                    self.write_event(AuditEvent::new("stop", ""));
                }
                self.sync();
                // The process ends, so the records that the log still holds go to the data directory instead.
                if let Some(path) = self.sequence.path.as_ref().filter(|_| !self.unwritten.is_empty()) {
                    let file = RotatingFile::open(&path.with_file_name(UNWRITTEN_FILE), u64::MAX, 1);
                    self.target = Target { file: file.ok(), ..Target::default() };
                    self.sync();
                }
                // The caller may have timed out.
                let _notified = done.try_send(());
            }
        }
    }

    fn files(&mut self) -> impl Iterator<Item = &mut RotatingFile> {
        self.target.file.iter_mut().chain(&mut self.target.administrative)
    }

    /// Continues after the last record of the files, which after a crash can be newer than the saved number.
    fn resume(&mut self) {
        let last = self.files().try_fold(0, |last, file| Ok(file.resume()?.max(last)));
        let resumed = last.map(|last| self.sequence.last = self.sequence.last.max(last));
        self.report_error(resumed);
    }

    fn write_event(&mut self, event: AuditEvent) {
        let record =
            AuditRecord::internal(WallTime(krita_toolkit::unix_time().as_millis() as u64), "node", event);
        self.shared.waiting.fetch_add(record.bytes(), Ordering::Relaxed);
        self.write(Box::new(record));
    }

    fn write(&mut self, record: Box<AuditRecord>) {
        self.unwritten.push_back(record);
        // Otherwise the next sync tries again.
        if self.unwritten.len() == 1 {
            let written = self.write_unwritten();
            self.report_error(written);
        }
    }

    fn write_unwritten(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        while let Some(record) = self.unwritten.pop_front() {
            let json = record.to_json(&text_of(UNIX_EPOCH + Duration::from_millis(record.at.0)));
            match (self.report_dropped().and_then(|()| self.append(&json)), &mut self.target.administrative) {
                (Ok(line), Some(file)) if record.event.is_administrative => {
                    result = result.and(file.write(&line))
                }
                (Ok(_), _) => {}
                (Err(error), _) => {
                    self.unwritten.push_front(record);
                    return Err(error);
                }
            }
            self.shared.waiting.fetch_sub(record.bytes(), Ordering::Relaxed);
        }
        result
    }

    /// Writes a line with the number of records dropped since the last such line, if there are any.
    fn report_dropped(&mut self) -> io::Result<()> {
        let dropped = self.shared.dropped.load(Ordering::Relaxed);
        self.sequence.skip_dropped(dropped);
        if dropped > self.reported && self.target.file.is_some() {
            let time = text_of(SystemTime::now());
            let count = dropped - self.reported;
            self.append(&format!(r#"{{"time":"{time}","what":"records dropped","count":{count}}}"#))?;
            self.reported = dropped;
        }
        Ok(())
    }

    /// Writes a JSON object, with the next number as its last field, and returns that line.
    fn append(&mut self, object: &str) -> io::Result<String> {
        let Some(file) = &mut self.target.file else { return Ok(String::new()) };
        if self.sync_at.is_none() {
            self.sync_at = Some(Instant::now() + SYNC_INTERVAL);
            file.reopen_if_deleted()?;
        }
        let fields = object.strip_suffix('}').expect("a record is an object");
        let number = self.sequence.last.saturating_add(1);
        let line = format!("{fields}{SEQUENCE_FIELD}{number}}}");
        file.write(&line)?;
        self.sequence.last = number;
        Ok(line)
    }

    fn sync(&mut self) {
        self.sync_at = None;
        let reopened = self.files().try_for_each(RotatingFile::reopen_if_deleted);
        let written = reopened.and_then(|()| self.write_unwritten()).and_then(|()| self.report_dropped());
        let synced = self.files().try_for_each(|file| file.sync());
        match written.and(synced).and(self.sequence.sync()) {
            Ok(()) => self.set_error(None),
            Err(error) => self.report_error(Err(error)),
        }
    }

    /// Logs only the first error of an outage, and arranges another attempt.
    fn report_error(&mut self, result: io::Result<()>) {
        let (Err(error), Some(file)) = (result, &self.target.file) else { return };
        self.sync_at.get_or_insert_with(|| Instant::now() + SYNC_INTERVAL);
        if !self.shared.has_error.load(Ordering::Relaxed) {
            tracing::error!(%error, file = %file.path.display(), "cannot write the audit log");
            self.set_error(Some(format!("{}: {error}", file.path.display())));
        }
    }

    fn set_error(&self, error: Option<String>) {
        self.shared.has_error.store(error.is_some(), Ordering::Relaxed);
        *self.shared.error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }
}

/// Numbers the records. The last number is also kept in the data directory, because the log itself may be a stream, or
/// may be rotated or cut short while the node is down.
#[derive(Default)]
struct Sequence {
    last: u64,
    saved: u64,
    /// How many numbers have been skipped for dropped records.
    skipped: u64,
    /// `None` until the node owns its data directory.
    path: Option<PathBuf>,
    /// Stays open, so that the last record does not recreate it in an erased directory.
    file: Option<File>,
}

impl Sequence {
    fn load(&mut self, path: PathBuf) {
        self.saved = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        self.last = self.last.max(self.saved);
        self.path = Some(path);
    }

    /// Leaves a gap for the records that were dropped since the last call. `dropped` is the total.
    fn skip_dropped(&mut self, dropped: u64) {
        self.last = self.last.saturating_add(dropped - self.skipped);
        self.skipped = dropped;
    }

    fn save(&mut self) -> io::Result<()> {
        let Some(path) = self.path.as_ref().filter(|_| self.saved != self.last) else { return Ok(()) };
        let file = match self.file.take() {
            Some(file) => file,
            None => OpenOptions::new().create(true).write(true).truncate(false).mode(0o600).open(path)?,
        };
        // A fixed length within one sector, so that a crash cannot tear it.
        self.file.insert(file).write_all_at(format!("{:020}\n", self.last).as_bytes(), 0)?;
        self.saved = self.last;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.save()?;
        self.file.as_ref().map_or(Ok(()), File::sync_data)
    }
}

fn text_of(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn folder(name: &str) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("krita-audit-{name}-{}", std::process::id()));
        let _absent = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).expect("it can be made");
        folder
    }

    fn target(path: &std::path::Path) -> Target {
        let file = Some(path.to_owned());
        open(&Audit { file, writes: true, reads: Vec::new(), file_bytes: 4096, files: 2 }).unwrap()
    }

    fn record(what: &str, bytes: usize) -> AuditRecord {
        let event =
            AuditEvent { is_administrative: what != "get", ..AuditEvent::new(what, "x".repeat(bytes)) };
        AuditRecord { event, ..AuditRecord::internal(WallTime(0), "admin", AuditEvent::default()) }
    }

    fn sink() -> (Sink, Receiver<Message>) {
        let (records, receiver) = channel();
        (Sink { records, shared: Arc::default() }, receiver)
    }

    /// Runs the writer until the queue is empty.
    fn drain(sink: Sink, receiver: &Receiver<Message>, target: Target) -> Sink {
        let Sink { records, shared } = sink;
        drop(records);
        write_records(receiver, target, &shared);
        Sink { records: channel().0, shared }
    }

    #[test]
    fn numbers_continue_after_a_restart_even_if_one_file_is_lost() {
        let folder = folder("sequence");
        let path = folder.join("audit.log");
        let start_and_stop = || {
            let (sender, receiver) = channel();
            let start = Message::Start(folder.join(SEQUENCE_FILE), AuditEvent::new("start", ""));
            for message in [start, Message::Flush(sync_channel(1).0)] {
                assert!(sender.send(message).is_ok());
            }
            drop(sender);
            write_records(&receiver, Target { administrative: None, ..target(&path) }, &Shared::default());
            fs::read_to_string(&path).expect("it is readable")
        };
        assert!(start_and_stop().ends_with("\"stop\",\"outcome\":\"OK\",\"sequence\":2}\n"));
        fs::remove_file(&path).expect("it exists");
        let text = start_and_stop();
        assert!(text.ends_with(":4}\n"), "{text}");
        fs::remove_file(folder.join(SEQUENCE_FILE)).expect("it exists");
        fs::write(&path, text + "{\"torn").expect("it is writable");
        let text = start_and_stop();
        assert!(text.contains("torn\n{") && text.ends_with(":6}\n"), "{text}");
        fs::remove_dir_all(folder).expect("it can be removed");
    }

    #[test]
    fn full_queue_drops_and_reports_only_denials() {
        let folder = folder("dropped");
        let (path, (sink, receiver)) = (folder.join("audit.log"), sink());
        sink.shared.waiting.store(BYTES_MAX, Ordering::Relaxed);
        (0..3).for_each(|_| sink.take(AuditRecord { reason: "denied".to_owned(), ..record("get", 0) }));
        sink.take(record("get", 0));
        assert!(sink.dropped() == 3 && sink.problem().unwrap().contains("far behind"));
        sink.shared.waiting.fetch_sub(BYTES_MAX, Ordering::Relaxed);
        let sink = drain(sink, &receiver, target(&path));
        assert_eq!((sink.shared.waiting.load(Ordering::Relaxed), sink.problem()), (0, None));
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].ends_with(r#""what":"records dropped","count":3,"sequence":4}"#), "{text}");
        assert!(lines[1].contains("get") && lines.len() == 2, "{text}");
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn flood_of_reads_does_not_rotate_an_administrative_record_away() {
        let folder = folder("flood");
        let (path, (sink, receiver)) = (folder.join("audit.log"), sink());
        sink.take(record("token create", 0));
        (0..100).for_each(|_| sink.take(record("get", 1000)));
        drain(sink, &receiver, target(&path));
        let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
        assert!(!(read("audit.log") + &read("audit.log.1")).contains("token create"));
        assert_eq!(read("audit.log.admin").matches("token create").count(), 1);
        assert_eq!(read("audit.log.admin").lines().count(), 1);
        fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn log_keeps_its_records_until_it_can_write_them() {
        for is_repaired in [false, true] {
            let folder = folder("strict");
            let (path, (sink, receiver)) = (folder.join("audit.log"), sink());
            (0..3).for_each(|_| sink.take(record("get", 0)));
            if is_repaired {
                assert!(sink.records.send(Message::SwitchTo(target(&path), None)).is_ok());
            }
            let sink = drain(sink, &receiver, target("/dev/full".as_ref()));
            assert_eq!((sink.is_failing(), sink.dropped()), (!is_repaired, 0));
            let written = fs::read_to_string(&path).unwrap_or_default().matches(r#""get""#).count();
            assert_eq!(written, if is_repaired { 3 } else { 0 });
            fs::remove_dir_all(folder).unwrap();
        }
    }
}
