//! Writes the audit log, one record per line. A dedicated thread receives the records of all cores, so that no core
//! waits for the disk. Files are rotated by size; a stream, such as `/dev/stdout` or a pipe, is never rotated.
//!
//! Records that do not fit the queue or cannot be written are dropped. The next line of the log reports their number.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_node::audit::{AuditLog, AuditRecord, AuditSink};
use krita_node::config::Audit;

use crate::{Failure, streams};

/// Limits on the number and total size of queued records.
const RECORDS_MAX: usize = 8192;
const BYTES_MAX: usize = 32 << 20;

/// How long the process waits at exit for the last records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static WRITER: OnceLock<SyncSender<Message>> = OnceLock::new();

enum Message {
    Record(Box<AuditRecord>),
    /// Switch to this file; `None` disables the log.
    SwitchTo(Option<RotatingFile>),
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
pub(crate) fn prepare(settings: &Audit) -> Result<impl FnOnce(), Failure> {
    let file = open(settings)?;
    Ok(move || {
        if let Some(writer) = WRITER.get() {
            // The writer thread runs until the process exits, so this cannot fail.
            let _taken = writer.send(Message::SwitchTo(file));
        }
    })
}

/// Waits until all queued records are written, for at most `FLUSH_TIMEOUT`.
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

fn write_records(messages: &Receiver<Message>, mut file: Option<RotatingFile>, counts: &Counts) {
    let (mut reported, mut is_failing) = (0, false);
    for message in messages {
        let record = match message {
            Message::Record(record) => record,
            Message::SwitchTo(next) => {
                file = next;
                continue;
            }
            Message::Flush(done) => {
                // Records are not buffered, so there is nothing to flush. The caller may have timed out.
                let _notified = done.try_send(());
                continue;
            }
        };
        counts.waiting.fetch_sub(record.bytes(), Ordering::Relaxed);
        let Some(file) = &mut file else { continue };
        let at = UNIX_EPOCH + Duration::from_millis(record.at.0);
        let written = report_dropped(file, counts, &mut reported)
            .and_then(|()| file.write(&record.to_json(&text_of(at))));
        if let Err(error) = &written {
            counts.dropped.fetch_add(1, Ordering::Relaxed);
            if !is_failing {
                tracing::error!(%error, file = %file.path.display(), "cannot write the audit log");
            }
        }
        is_failing = written.is_err();
    }
}

/// Writes a line with the number of records dropped since the last such line, if there are any.
fn report_dropped(file: &mut RotatingFile, counts: &Counts, reported: &mut u64) -> io::Result<()> {
    let dropped = counts.dropped.load(Ordering::Relaxed);
    if dropped > *reported {
        let time = text_of(SystemTime::now());
        file.write(&format!(
            "{{\"time\":\"{time}\",\"what\":\"records dropped\",\"count\":{}}}",
            dropped - *reported
        ))?;
        *reported = dropped;
    }
    Ok(())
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

    fn rotate(&mut self) -> io::Result<()> {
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
    use krita_node::audit::AuditEvent;
    use krita_runtime::WallTime;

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
        assert!(lines[0].ends_with(r#""what":"records dropped","count":3}"#), "{text}");
        assert!(lines[1].starts_with(r#"{"time":"1970-01-01T00:00:00.000Z","who":"admin""#), "{text}");
        assert_eq!(lines.len(), 3, "{text}");
        fs::remove_dir_all(folder).expect("it can be removed");
    }
}
