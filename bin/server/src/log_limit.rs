//! Limits repeated warnings and errors in the log, for all threads of the process.
//!
//! A statement in the source code opens a window of one minute when it logs. Within the window it may log a few lines.
//! The others are counted, and the log's thread reports the count when the window ends. A statement that logs
//! cluster events has a window for each kind of event.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const WINDOW: Duration = Duration::from_secs(60);

/// The most lines of one statement in a window, and the most that are identical.
const LINES_MAX: usize = 10;
const IDENTICAL_LINES_MAX: usize = 3;

/// The name and the limit of the statements that report lost data. Each of their lines says what must be restored.
const DATA_LOSS: &str = "data_loss";
const DATA_LOSS_LINES_MAX: usize = 5_000;

static WINDOWS: Mutex<Windows> = Mutex::new(Windows(BTreeMap::new()));

/// The layer that suppresses a line, for all other layers too.
pub(crate) struct LogLimit;

impl<S: Subscriber> Layer<S> for LogLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || metadata.target() == module_path!() {
            return true;
        }
        let mut line = Line { reports_loss: metadata.name() == DATA_LOSS, ..Line::default() };
        event.record(&mut line);
        windows().admit((metadata.target(), metadata.line()), line, Instant::now())
    }
}

/// Logs the counts of the windows that have ended, and returns the time until the next one ends.
pub(crate) fn report_ended() -> Option<Duration> {
    let now = Instant::now();
    report(now);
    windows().0.values().map(|window| window.ends_at.saturating_duration_since(now)).min()
}

/// Logs the counts of all windows, before the process exits.
pub(crate) fn report_all() {
    report(Instant::now() + WINDOW);
}

fn report(now: Instant) {
    let ended = windows().close(now);
    for (((target, line), event), Window { suppressed, message, .. }) in ended {
        let source = format!("{target}:{}", line.unwrap_or_default());
        tracing::warn!(suppressed, source, event, "suppressed more lines like: {message}");
    }
}

fn windows() -> MutexGuard<'static, Windows> {
    WINDOWS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The target and the line number of a statement.
type Statement = (&'static str, Option<u32>);

/// A statement, and the kind of its cluster event.
type Key = (Statement, Option<String>);

/// The open windows. The program's statements and kinds of events bound their number.
struct Windows(BTreeMap<Key, Window>);

struct Window {
    ends_at: Instant,
    /// When `logged` is cleared. A window outlasts its end while the log's thread is blocked in a write, and the
    /// in-memory log must still get lines then.
    renews_at: Instant,
    /// The hashes of the lines that were logged.
    logged: Vec<u64>,
    suppressed: u64,
    /// The message of the last suppressed line.
    message: String,
}

impl Windows {
    /// Returns whether the line may be logged.
    fn admit(&mut self, statement: Statement, line: Line, now: Instant) -> bool {
        let ends_at = now + WINDOW;
        let new = || Window {
            ends_at,
            renews_at: ends_at,
            logged: Vec::new(),
            suppressed: 0,
            message: String::new(),
        };
        let (window, hash) =
            (self.0.entry((statement, line.event)).or_insert_with(new), line.hasher.finish());
        if now >= window.renews_at {
            window.renews_at = ends_at;
            window.logged.clear();
        }
        let identical = window.logged.iter().filter(|logged| **logged == hash).count();
        let lines_max = if line.reports_loss { DATA_LOSS_LINES_MAX } else { LINES_MAX };
        if window.logged.len() < lines_max && identical < IDENTICAL_LINES_MAX {
            window.logged.push(hash);
            return true;
        }
        window.suppressed += 1;
        window.message = line.message;
        false
    }

    /// Removes the windows that have ended, and returns those that suppressed lines.
    fn close(&mut self, now: Instant) -> Vec<(Key, Window)> {
        let ended = self.0.extract_if(.., |_, window| window.ends_at <= now);
        ended.filter(|(_, window)| window.suppressed > 0).collect()
    }
}

/// The message of a line, and a hash of all its fields.
#[derive(Default)]
struct Line {
    message: String,
    /// The field `event`: the kind of a cluster event.
    event: Option<String>,
    hasher: DefaultHasher,
    reports_loss: bool,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let mut text = String::new();
        // A value that cannot be formatted is only hashed in part.
        let _formatted = write!(text, "{value:?}");
        text.hash(&mut self.hasher);
        match field.name() {
            "message" => self.message = text,
            "event" => self.event = Some(text.trim_matches('"').to_owned()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> Line {
        let mut line = Line { message: text.to_owned(), ..Line::default() };
        text.hash(&mut line.hasher);
        line
    }

    #[test]
    fn every_lost_key_is_named() {
        let (mut windows, now) = (Windows(BTreeMap::new()), Instant::now());
        let lost = |key: u32| Line { reports_loss: true, ..line(&key.to_string()) };
        assert!((0..200).all(|key| windows.admit(("scrub", Some(1)), lost(key), now)));
    }

    #[test]
    fn frequent_event_does_not_hide_another_kind() {
        let (mut windows, now) = (Windows(BTreeMap::new()), Instant::now());
        let mut admit = |kind: &str, node: u32| {
            let line = Line { event: Some(kind.to_owned()), ..line(&node.to_string()) };
            windows.admit(("events", Some(1)), line, now)
        };
        assert_eq!((0..50).filter(|node| admit("down", *node)).count(), LINES_MAX);
        assert!(admit("full", 50));
    }

    #[test]
    fn limit_is_renewed_while_the_writer_is_blocked() {
        let (mut windows, start) = (Windows(BTreeMap::new()), Instant::now());
        for now in [start, start + WINDOW] {
            let admitted = (0..5).filter(|_| windows.admit(("same", Some(1)), line("a"), now)).count();
            assert_eq!(admitted, IDENTICAL_LINES_MAX);
        }
        assert_eq!(windows.close(start + WINDOW)[0].1.suppressed, 4);
    }

    #[test]
    fn lines_beyond_the_limits_are_counted_until_the_window_ends() {
        let (mut windows, start) = (Windows(BTreeMap::new()), Instant::now());
        let mut admitted = |target, text: fn(u32) -> String| {
            (0..50).filter(|number| windows.admit((target, Some(1)), line(&text(*number)), start)).count()
        };
        assert_eq!(admitted("same", |_| "a".to_owned()), IDENTICAL_LINES_MAX);
        assert_eq!(admitted("different", |number| number.to_string()), LINES_MAX);
        assert!(windows.admit(("same", Some(1)), line("b"), start), "a repeated line does not hide another");
        assert!(windows.admit(("once", Some(1)), line("a"), start));
        assert!(windows.close(start + WINDOW / 2).is_empty());
        let ended = windows.close(start + WINDOW);
        let counts: Vec<_> =
            ended.iter().map(|(((target, _), _), it)| (*target, it.suppressed, &it.message[..])).collect();
        assert_eq!(counts, [("different", 40, "49"), ("same", 47, "a")]);
        assert!(windows.0.is_empty() && windows.admit(("same", Some(1)), line("a"), start + WINDOW));
    }
}
