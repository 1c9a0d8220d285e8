//! Writes the audit log, one record per line. A dedicated thread receives the records of all cores, so that no core
//! waits for the disk. Files are rotated by size; a stream, such as `/dev/stdout` or a pipe, is never rotated.
//!
//! Records that do not fit the queue or cannot be written are dropped. The next line of the log reports their number.
//! Records are numbered across rotations and restarts, so a loss leaves a gap, or a `start` without a `stop` before it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use krita_node::audit::{AuditEvent, AuditLog, AuditRecord, AuditSink};
use krita_node::config::{Audit, Config};
use krita_runtime::WallTime;

use crate::{Failure, streams};

/// Limits on the number and total size of queued records.
const RECORDS_MAX: usize = 8192;
const BYTES_MAX: usize = 32 << 20;

/// How long the process waits at exit for the last records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a written record may stay unsynced.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The file in the data directory with the number of the last record.
pub(crate) const SEQUENCE_FILE: &str = "audit-sequence";

/// Precedes a record's number. A key cannot imitate it, because its quotes would be escaped.
const SEQUENCE_FIELD: &str = ",\"sequence\":";

/// How much of a file's end is searched for the last number.
const TAIL_BYTES: u64 = 64 << 10;

static WRITER: OnceLock<SyncSender<Message>> = OnceLock::new();

enum Message {
    Record(Box<AuditRecord>),
    /// The node now owns the directory of this [`SEQUENCE_FILE`].
    Start(PathBuf, AuditEvent),
    /// Switch to this file, and record the reload that caused it. No file disables the log.
    SwitchTo(Option<RotatingFile>, Option<AuditEvent>),
    Flush(SyncSender<()>),
}

/// Counters that the cores share with the writer thread.
#[derive(Default)]
struct Counts {
    /// The size of the queued records, in bytes.
    waiting: AtomicUsize,
    /// The total number of dropped records.
    dropped: AtomicU64,
}

struct Sink {
    records: SyncSender<Message>,
    counts: Arc<Counts>,
}

impl AuditSink for Sink {
    fn take(&self, record: AuditRecord) {
        let Counts { waiting, dropped } = &*self.counts;
        let bytes = record.bytes();
        let fits = waiting.fetch_add(bytes, Ordering::Relaxed) + bytes <= BYTES_MAX;
        if !fits || self.records.try_send(Message::Record(Box::new(record))).is_err() {
            waiting.fetch_sub(bytes, Ordering::Relaxed);
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn dropped(&self) -> u64 {
        self.counts.dropped.load(Ordering::Relaxed)
    }
}

/// Starts the audit log of this process.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn start(settings: &Audit) -> Result<AuditLog, Failure> {
    let file = open(settings)?;
    let (records, receiver) = sync_channel(RECORDS_MAX);
    let counts = Arc::new(Counts::default());
    let shared = counts.clone();
    std::thread::Builder::new()
        .name("krita-audit".to_owned())
        .spawn(move || write_records(&receiver, file, &shared))
        .map_err(|error| Failure::new(format!("cannot start a thread for the audit log: {error}")))?;
    WRITER.get_or_init(|| records.clone());
    Ok(AuditLog::new(Sink { records, counts }))
}

/// Opens or reopens the file that these settings name. Calling the returned function switches the log to that file.
///
/// # Errors
/// As for [`start`].
pub(crate) fn prepare(settings: &Audit) -> Result<impl FnOnce(Option<AuditEvent>), Failure> {
    let file = open(settings)?;
    Ok(move |event: Option<AuditEvent>| {
        if let Some(writer) = WRITER.get() {
            // The writer thread runs until the process exits, so this cannot fail.
            let _taken = writer.send(Message::SwitchTo(file, event));
        }
    })
}

/// Records the node's start. The node must own its data directory, so that an accidental second start records nothing.
pub(crate) fn record_start(config: &Config, version: &str) {
    let details = format!("{}, version {version}; {}", config.node_id, describe(&config.audit));
    let start = Message::Start(config.data_directory.join(SEQUENCE_FILE), AuditEvent::new("start", details));
    if let Some(writer) = WRITER.get() {
        // No request has been served, so the queue has space.
        let _taken = writer.try_send(start);
    }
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
    let Some(writer) = WRITER.get() else { return };
    let (done, wait) = sync_channel(1);
    if writer.try_send(Message::Flush(done)).is_ok() {
        let _written_or_late = wait.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn open(settings: &Audit) -> Result<Option<RotatingFile>, Failure> {
    let Some(path) = &settings.file else { return Ok(None) };
    let opened = RotatingFile::open(path, settings.file_bytes, settings.files);
    opened.map(Some).map_err(|error| {
        Failure::new(format!(
            "cannot open the audit log {}: {error}; check the audit_file setting",
            path.display()
        ))
    })
}

fn write_records(messages: &Receiver<Message>, file: Option<RotatingFile>, counts: &Counts) {
    let mut writer = Writer {
        file,
        counts,
        sequence: Sequence::default(),
        reported: 0,
        is_started: false,
        is_failing: false,
        sync_at: None,
    };
    loop {
        let message = messages.try_recv().or_else(|_| {
            let saved = writer.sequence.save();
            writer.report_error(saved);
            match writer.sync_at {
                Some(at) => messages.recv_timeout(at.saturating_duration_since(Instant::now())),
                None => messages.recv().map_err(RecvTimeoutError::from),
            }
        });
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
    file: Option<RotatingFile>,
    counts: &'a Counts,
    sequence: Sequence,
    /// How many of the dropped records the log has reported.
    reported: u64,
    /// Whether the node has started, and has not stopped.
    is_started: bool,
    /// Whether an error has been logged since the last successful sync.
    is_failing: bool,
    /// When to sync. `None`: everything is synced, and all dropped records are reported.
    sync_at: Option<Instant>,
}

impl Writer<'_> {
    fn handle(&mut self, message: Message) {
        match message {
            Message::Record(record) => {
                self.counts.waiting.fetch_sub(record.bytes(), Ordering::Relaxed);
                self.write(&record);
            }
            Message::Start(sequence_file, event) => {
                self.is_started = true;
                self.sequence.load(sequence_file);
                self.resume();
                self.write_event(event);
            }
            Message::SwitchTo(next, event) => {
                // A log that ends says why.
                if self.file.as_ref().map(|it| &it.path) != next.as_ref().map(|it| &it.path)
                    && let Some(event) = &event
                {
                    self.write_event(event.clone());
                }
                self.sync();
                self.file = next;
                self.resume();
                if let Some(event) = event {
                    self.write_event(event);
                }
            }
            Message::Flush(done) => {
                if std::mem::take(&mut self.is_started) {
                    self.write_event(AuditEvent::new("stop", ""));
                }
                self.sync();
                // The caller may have timed out.
                let _notified = done.try_send(());
            }
        }
    }

    /// Continues after the file's last record, which after a crash can be newer than the saved number.
    fn resume(&mut self) {
        let Some(file) = &mut self.file else { return };
        let resumed = file.resume().map(|last| self.sequence.last = self.sequence.last.max(last));
        self.report_error(resumed);
    }

    fn write_event(&mut self, event: AuditEvent) {
        let now = WallTime(krita_toolkit::unix_time().as_millis() as u64);
        self.write(&AuditRecord::internal(now, "node", event));
    }

    fn write(&mut self, record: &AuditRecord) {
        let time = text_of(UNIX_EPOCH + Duration::from_millis(record.at.0));
        let written = self.report_dropped().and_then(|()| self.append(&record.to_json(&time)));
        if written.is_err() {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
        self.report_error(written);
    }

    /// Writes a line with the number of records dropped since the last such line, if there are any.
    fn report_dropped(&mut self) -> io::Result<()> {
        let dropped = self.counts.dropped.load(Ordering::Relaxed);
        self.sequence.skip_dropped(dropped);
        if dropped > self.reported && self.file.is_some() {
            let time = text_of(SystemTime::now());
            let count = dropped - self.reported;
            self.append(&format!(r#"{{"time":"{time}","what":"records dropped","count":{count}}}"#))?;
            self.reported = dropped;
        }
        Ok(())
    }

    /// Writes a JSON object, with the next number as its last field.
    fn append(&mut self, object: &str) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        self.sync_at.get_or_insert_with(|| Instant::now() + SYNC_INTERVAL);
        let fields = object.strip_suffix('}').expect("a record is an object");
        let number = self.sequence.last.saturating_add(1);
        file.write(&format!("{fields}{SEQUENCE_FIELD}{number}}}"))?;
        self.sequence.last = number;
        Ok(())
    }

    fn sync(&mut self) {
        // Cleared first, so that a report that fails is tried again.
        self.sync_at = None;
        let reported = self.report_dropped();
        let synced =
            reported.and(self.file.as_ref().map_or(Ok(()), RotatingFile::sync)).and(self.sequence.sync());
        self.is_failing &= synced.is_err();
        self.report_error(synced);
    }

    fn report_error(&mut self, result: io::Result<()>) {
        if let (Err(error), Some(file)) = (result, &self.file)
            && !std::mem::replace(&mut self.is_failing, true)
        {
            tracing::error!(%error, file = %file.path.display(), "cannot write the audit log");
        }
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

/// A log file that is rotated when it reaches its size limit.
struct RotatingFile {
    path: PathBuf,
    file: File,
    /// `None` for a stream, which is neither rotated nor truncated.
    length: Option<u64>,
    bytes_max: u64,
    files_max: u32,
}

impl RotatingFile {
    fn open(path: &Path, bytes_max: u64, files_max: u32) -> io::Result<Self> {
        let (file, length) = match streams::standard_stream(path) {
            Some(stream) => (stream, None),
            None => {
                let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
                let metadata = file.metadata()?;
                (file, (metadata.is_file() && !streams::is_descriptor(path)).then_some(metadata.len()))
            }
        };
        Ok(Self { path: path.to_owned(), file, length, bytes_max, files_max })
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        let line = format!("{line}\n");
        if self.length.is_some_and(|length| length > 0 && length + line.len() as u64 > self.bytes_max) {
            self.rotate()?;
        }
        let Some(length) = self.length else { return streams::write_all(&mut self.file, line.as_bytes()) };
        if let Err(error) = self.file.write_all(line.as_bytes()) {
            // Remove a partially written line, which would corrupt the next one. If the truncation fails, the next
            // write will probably fail too.
            let _cut_off = self.file.set_len(length);
            return Err(error);
        }
        self.length = Some(length + line.len() as u64);
        Ok(())
    }

    /// Returns the number of the last record, or 0. Ends a torn last line, which would corrupt the next one.
    fn resume(&mut self) -> io::Result<u64> {
        if self.length.is_none() {
            return Ok(0);
        }
        // Queued records may have been appended since the file was opened.
        let length = self.file.metadata()?.len();
        self.length = Some(length);
        let mut tail = vec![0u8; length.min(TAIL_BYTES) as usize];
        File::open(&self.path)?.read_exact_at(&mut tail, length.saturating_sub(TAIL_BYTES))?;
        if tail.last().is_some_and(|byte| *byte != b'\n') {
            self.file.write_all(b"\n")?;
            self.length = Some(length + 1);
        }
        let number = |line: &str| line.rsplit_once(SEQUENCE_FIELD)?.1.strip_suffix('}')?.parse::<u64>().ok();
        Ok(String::from_utf8_lossy(&tail).lines().rev().find_map(number).unwrap_or(0))
    }

    fn sync(&self) -> io::Result<()> {
        if self.length.is_some() { self.file.sync_all() } else { Ok(()) }
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.sync()?;
        // An earlier attempt may have renamed the file, and then failed to create the new one.
        if self.path.try_exists()? {
            self.shift()?;
        }
        *self = Self::open(&self.path, self.bytes_max, self.files_max)?;
        Ok(())
    }

    fn shift(&self) -> io::Result<()> {
        let numbered = |number: u32| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        let ignore_missing = |result: io::Result<()>| match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        };
        for number in (1..self.files_max.saturating_sub(1)).rev() {
            ignore_missing(fs::rename(numbered(number), numbered(number + 1)))?;
        }
        match self.files_max {
            0 | 1 => ignore_missing(fs::remove_file(&self.path))?,
            _ => ignore_missing(fs::rename(&self.path, numbered(1)))?,
        }
        // Remove the files that are numbered above the limit. They exist if the limit has been lowered.
        for number in self.files_max.max(1).. {
            if fs::remove_file(numbered(number)).is_err() {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    fn folder(name: &str) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("krita-audit-{name}-{}", std::process::id()));
        let _absent = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).expect("it can be made");
        folder
    }

    fn names(folder: &Path) -> Vec<String> {
        let found = fs::read_dir(folder).expect("it is readable").flatten();
        let mut names: Vec<String> =
            found.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_deletes_the_oldest_files() {
        let folder = folder("rotation");
        let path = folder.join("audit.log");
        let mut rotated = RotatingFile::open(&path, 20, 3).expect("it can be opened");
        for number in 10..20 {
            rotated.write(&format!("line {number}")).expect("it can be written");
        }
        assert_eq!(names(&folder), ["audit.log", "audit.log.1", "audit.log.2"]);
        let read = |name: &str| fs::read_to_string(folder.join(name)).expect("it is readable");
        assert_eq!(read("audit.log"), "line 18\nline 19\n");
        assert_eq!(read("audit.log.2"), "line 14\nline 15\n");
        // Reopening appends to the file. A lower limit removes the extra files at the next rotation.
        let mut rotated = RotatingFile::open(&path, 20, 1).expect("it can be opened");
        rotated.write("line 20").expect("it can be written");
        assert_eq!(
            (names(&folder), read("audit.log")),
            (vec!["audit.log".to_owned()], "line 20\n".to_owned())
        );
        fs::remove_dir_all(folder).expect("it can be removed");
    }

    #[test]
    fn numbers_continue_after_a_restart_even_if_one_file_is_lost() {
        let folder = folder("sequence");
        let path = folder.join("audit.log");
        let start_and_stop = || {
            let (sender, receiver) = sync_channel(2);
            let start = Message::Start(folder.join(SEQUENCE_FILE), AuditEvent::new("start", ""));
            for message in [start, Message::Flush(sync_channel(1).0)] {
                assert!(sender.send(message).is_ok());
            }
            drop(sender);
            write_records(&receiver, RotatingFile::open(&path, 1 << 20, 2).ok(), &Counts::default());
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
    fn pipe_is_never_rotated() {
        let folder = folder("pipe");
        let (reader, writer) = io::pipe().expect("a pipe can be created");
        let path = folder.join("audit.log");
        std::os::unix::fs::symlink(format!("/dev/fd/{}", writer.as_raw_fd()), &path).expect("it is writable");
        let mut rotated = RotatingFile::open(&path, 20, 3).expect("it can be opened");
        (0..10).for_each(|_| rotated.write("a record").expect("it can be written"));
        drop((rotated, writer));
        assert_eq!(io::read_to_string(reader).expect("it is readable"), "a record\n".repeat(10));
        assert_eq!(names(&folder), ["audit.log"]);
        fs::remove_dir_all(folder).expect("it can be removed");
    }

    #[test]
    fn inherited_descriptor_is_never_rotated() {
        let folder = folder("descriptor");
        let file = File::create(folder.join("output")).expect("it is writable");
        let path = PathBuf::from(format!("/dev/fd/{}", file.as_raw_fd()));
        let mut rotated = RotatingFile::open(&path, 20, 3).expect("it can be opened");
        (0..10).for_each(|_| rotated.write("a record").expect("it can be written"));
        assert_eq!(fs::read_to_string(folder.join("output")).expect("it is readable").lines().count(), 10);
        fs::remove_dir_all(folder).expect("it can be removed");
    }

    #[test]
    fn dropped_records_are_counted_and_reported() {
        let folder = folder("dropped");
        let (records, receiver) = sync_channel(2);
        let counts = Arc::new(Counts::default());
        let sink = Sink { records: records.clone(), counts: counts.clone() };
        let record = |key: &str| AuditRecord {
            at: WallTime(0),
            who: "admin".to_owned(),
            address: None,
            door: "native",
            event: AuditEvent { keys: vec![("put", key.as_bytes().to_vec())], ..AuditEvent::new("put", "") },
            outcome: "OK",
            reason: String::new(),
        };
        // The writer is not running yet, so the queue fills.
        for key in ["a", "b", "c", "d", "e"] {
            sink.take(record(key));
        }
        assert_eq!(sink.dropped(), 3);
        drop((sink, records));
        let path = folder.join("audit.log");
        let file = RotatingFile::open(&path, 1 << 20, 2).expect("it can be opened");
        write_records(&receiver, Some(file), &counts);
        assert_eq!(counts.waiting.load(Ordering::Relaxed), 0);
        let text = fs::read_to_string(&path).expect("it is readable");
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].ends_with(r#""what":"records dropped","count":3,"sequence":4}"#), "{text}");
        assert!(lines[1].starts_with(r#"{"time":"1970-01-01T00:00:00.000Z","who":"admin""#), "{text}");
        assert_eq!(lines.len(), 3, "{text}");
        fs::remove_dir_all(folder).expect("it can be removed");
    }
}
