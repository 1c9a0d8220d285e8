//! `watch` and `wait`: print changes as they happen, and block until a key changes.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use kritaclient::blocking::Watch;
use kritaclient::{Change, Error, ErrorCode, Filter, Pause, WatchFrom, WatchOptions, WatchPage};
use serde_json::{Value, json};

use super::arguments::key_bytes;
use super::expiry::parse_duration;
use super::keys;
use crate::confirm::{ALL_KEYS, parse_prefix};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::hangup::until_hangup;
use crate::note;
use crate::output::{Output, Printer, with_bytes};
use crate::print;

pub(super) const WATCH_HELP: &str = "\
Each change is printed once, in version order, until Ctrl-C. Text output has the kind (put, delete or expire), the key \
and the value. A value above 64 KiB that has since been overwritten has the kind \"omitted\". JSON output also has the \
version, the transaction, and a cursor for --after, which an idle watch renews in lines of the kind \"progress\".

With --where, only the changes of values that match before or after the change are printed, and a value that stops \
matching has the kind \"leave\". --previous adds the previous value as a fourth field.

The watch continues after node failures without a gap, and reports pauses on stderr. It also waits for a cluster \
that is unavailable at the start, unless --timeout is given. It ends when its output is closed.

Examples:
  kritaclient watch flag/
  kritaclient watch flag/ --initial -o json
  kritaclient watch pay/ --since 10m --until-now
  kritaclient watch pay/ --where 'amount >= 100' --previous -o json
  kritaclient watch --key config --limit 1";

pub(super) const WAIT_HELP: &str = "\
The exit code is 3 if the key was deleted, and 5 if it has not changed within --timeout. With --forever, the command \
waits through any outage.

Examples:
  kritaclient wait job/17/result --timeout 5m
  kritaclient wait config --after-version 41 --forever -o json";

/// What to watch.
#[derive(Args, Debug)]
pub struct WatchArguments {
    /// The key prefix.
    #[arg(default_value = ALL_KEYS, value_parser = parse_prefix)]
    prefix: String,
    /// Watch only this key.
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<String>,
    /// Start the range at this key (inclusive).
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// End the range before this key (exclusive).
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Decode the prefix, the key and the range bounds from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
    /// Print only the changes of JSON values that match this filter, or that stop matching it.
    #[arg(long = "where", value_name = "FILTER")]
    filter: Option<String>,
    /// Also print each key's previous value.
    #[arg(long)]
    previous: bool,
    /// Print the current keys first, then every later change.
    #[arg(long, group = "from")]
    initial: bool,
    /// Start with the changes of this past period, such as 90s or 10m. They must have been recorded.
    #[arg(long, group = "from", value_name = "DURATION", value_parser = parse_duration)]
    since: Option<Duration>,
    /// Resume after this cursor, which a watch of the same range printed.
    #[arg(long, group = "from", value_name = "CURSOR", allow_hyphen_values = true)]
    after: Option<String>,
    /// Start with the first change whose version is greater than this.
    #[arg(long, group = "from", value_name = "VERSION")]
    after_version: Option<u64>,
    /// Exit after this many changes.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Exit once every earlier write has been printed, instead of waiting for more.
    #[arg(long)]
    until_now: bool,
    /// Also print the cursor, with the kind "progress", after each batch of changes and while the watch is idle.
    #[arg(long)]
    progress: bool,
}

/// What to wait for.
#[derive(Args, Debug)]
pub struct WaitArguments {
    /// The key.
    key: String,
    /// Wait until the key's version differs from this one; 0 waits until the key exists.
    #[arg(long, value_name = "VERSION", default_value_t = 0)]
    after_version: u64,
    /// Keep waiting after --timeout.
    #[arg(long)]
    forever: bool,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
}

impl WatchArguments {
    fn options(&self) -> Result<WatchOptions> {
        let mut options = match &self.key {
            Some(key) => WatchOptions::key(key_bytes(key, self.base64)?),
            None => {
                let range = keys::narrowed(&self.prefix, [&self.start, &self.end], |text| {
                    key_bytes(text, self.base64)
                })?;
                WatchOptions::range(range.start, range.end)
            }
        };
        let starts = [
            self.initial.then_some(WatchFrom::Initial),
            self.since.map(WatchFrom::Since),
            self.after.clone().map(WatchFrom::Cursor),
            self.after_version.map(WatchFrom::AfterVersion),
        ];
        options.from = starts.into_iter().flatten().next().unwrap_or_default();
        let parse =
            |text: &str| Filter::parse(text).map_err(|error| Failure::syntax("--where", text, &error));
        (options.filter, options.previous) = (self.filter.as_deref().map(parse).transpose()?, self.previous);
        Ok(options)
    }
}

/// Prints changes until the limit is reached or the watch fails.
pub(super) fn watch(arguments: &WatchArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let mut options = arguments.options()?;
    options.timeout = target.explicit_timeout();
    let client = target.waiting_client()?;
    let follow = || print_changes(client.watch(options).map_err(with_advice)?, arguments, print);
    until_hangup(client, follow).ok_or_else(broken_pipe)?
}

fn print_changes(mut watch: Watch, arguments: &WatchArguments, print: &mut Printer<'_>) -> Result {
    if io::stderr().is_terminal() && arguments.limit.is_none() && !arguments.until_now {
        note::say("note: watching; press Ctrl-C to stop");
    }
    let until = arguments.until_now.then(|| watch.current_version(None::<Duration>)).transpose()?;
    let mut remaining = arguments.limit.unwrap_or(u64::MAX);
    let mut reported = None;
    let mut is_first = true;
    loop {
        let page = watch.next_page().map_err(with_advice)?;
        for change in &page.changes {
            print_change(print, change, arguments)?;
            remaining -= 1;
            if remaining == 0 {
                return Ok(print.end_list()?);
            }
        }
        // A reader of JSON may save cursors, and that of the last change expires with the history.
        let is_idle = !std::mem::take(&mut is_first) && page.changes.is_empty() && page.pause.is_none();
        let is_last = until.is_some_and(|until| page.resolved_version >= until);
        if arguments.progress || ((is_idle || is_last) && print.output() == Output::Json) {
            print_progress(print, &page, arguments)?;
        }
        if is_last {
            return Ok(print.end_list()?);
        }
        print.flush()?;
        if let Some(notice) = pause_notice(reported.as_ref(), page.pause.as_ref()) {
            note::say(notice);
        }
        reported = page.pause;
    }
}

/// Prints a key once its version has changed.
pub(super) fn wait(arguments: &WaitArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&arguments.key, arguments.base64)?;
    let timeout = if arguments.forever { Duration::MAX } else { target.options()?.timeout };
    let client = target.waiting_client()?;
    let wait = || client.wait(key, arguments.after_version, timeout);
    let record = until_hangup(client, wait).ok_or_else(broken_pipe)??;
    if record.as_ref().map_or(0, |record| record.version) == arguments.after_version {
        let message = format!("the key did not change within {}", humantime::format_duration(timeout));
        let error = Error::new(ErrorCode::DeadlineExceeded, message);
        return Err(Failure::Interrupted { error, done: "raise --timeout, or pass --forever".to_owned() });
    }
    let record = record.ok_or(Failure::Absent)?;
    Ok(print::entry(print, &record, print::ValueForm::Bytes)?)
}

fn broken_pipe() -> Failure {
    Failure::Io(io::ErrorKind::BrokenPipe.into())
}

fn with_advice(error: Error) -> Failure {
    if matches!(error, Error::HistoryGone(_)) {
        return Failure::Interrupted { error, done: "run the command with --initial instead".to_owned() };
    }
    error.into()
}

/// Returns the notice to print when a watch pauses or resumes, or when a paused watch starts waiting for additional
/// shards.
fn pause_notice(before: Option<&Pause>, now: Option<&Pause>) -> Option<String> {
    match (before, now) {
        (None, None) | (Some(Pause::Nodes(_)), Some(Pause::Nodes(_))) => None,
        (Some(_), None) => Some("note: the watch has resumed".to_owned()),
        (Some(Pause::Shards(before)), Some(Pause::Shards(now)))
            if now.iter().all(|shard| before.contains(shard)) =>
        {
            None
        }
        (_, Some(pause)) => Some(format!("note: the watch is paused: {pause}")),
    }
}

fn print_change(print: &mut Printer<'_>, change: &Change, arguments: &WatchArguments) -> io::Result<()> {
    let (kind, value) = change.value().map_or(("omitted", None), |value| (change.kind_name(), value));
    let value = value.map(|value| &value[..]);
    let previous =
        arguments.previous.then(|| change.previous().ok().flatten().map_or(&[][..], |value| &value[..]));
    if print.output() == Output::Raw {
        return print_raw(print, [kind.as_bytes(), &change.key, value.unwrap_or_default()], previous);
    }
    // The previous value is always the fourth field.
    let value = value.or(previous.map(|_| &[][..]));
    let style = print.style();
    let text = |out: &mut dyn Write| {
        out.write_all(kind.as_bytes())?;
        for field in [Some(&change.key[..]), value, previous].into_iter().flatten() {
            out.write_all(b"\t")?;
            print::bytes(out, field, style)?;
        }
        out.write_all(b"\n")
    };
    print.item(text, || change_value(change, arguments))
}

fn change_value(change: &Change, arguments: &WatchArguments) -> Value {
    // The transaction's ID is a string, because JavaScript would round a number.
    let mut object = json!({
        "kind": change.kind_name(), "version": change.version, "cursor": change.cursor.as_str(),
        "transaction": format!("{:016x}", change.transaction), "ends_transaction": change.ends_transaction,
        "initial": change.initial,
    });
    match change.value() {
        Ok(Some(value)) => object = with_bytes(object, "value", value),
        Ok(None) => {}
        Err(_) => object["value_omitted"] = true.into(),
    }
    match change.previous() {
        Ok(Some(previous)) => object = with_bytes(object, "previous", previous),
        Err(_) if arguments.previous => object["previous_omitted"] = true.into(),
        Ok(None) | Err(_) => {}
    }
    if let Some(deadline) = change.deadline {
        object["expires_at_ms"] = deadline.at_ms().into();
    }
    with_bytes(object, "key", &change.key)
}

fn print_progress(print: &mut Printer<'_>, page: &WatchPage, arguments: &WatchArguments) -> io::Result<()> {
    if print.output() == Output::Raw {
        return print_raw(
            print,
            [b"progress", b"", page.cursor.as_bytes()],
            arguments.previous.then_some(&[][..]),
        );
    }
    print.item(
        |out| writeln!(out, "progress\t{}", page.cursor),
        || json!({ "kind": "progress", "cursor": page.cursor, "resolved_version": page.resolved_version }),
    )
}

fn print_raw(print: &mut Printer<'_>, fields: [&[u8]; 3], previous: Option<&[u8]>) -> io::Result<()> {
    print.raw_fields(fields.into_iter().chain(previous))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::data::{Arguments, Command};

    fn options(line: &str) -> Option<WatchOptions> {
        let words = ["kritaclient", "watch"].into_iter().chain(line.split_whitespace());
        let Command::Watch(watch) = Arguments::try_parse_from(words).ok()?.command else { panic!("{line}") };
        watch.options().ok()
    }

    #[test]
    fn watch_flags_select_the_key_range_and_the_starting_point() {
        for (line, expected) in [
            ("", Some(WatchOptions::prefix(""))),
            ("a/ --since 10m", Some(WatchOptions::prefix("a/").since(Duration::from_secs(600)))),
            ("--key a --initial", Some(WatchOptions::key("a").initial())),
            ("b --start b5 --end z --after -x", Some(WatchOptions::range("b5", "c").after("-x"))),
            ("YQ== --base64 --after-version 7", Some(WatchOptions::prefix("a").after_version(7))),
            (
                "a --where n=1 --previous",
                Some(WatchOptions::prefix("a").filter(Filter::parse("n=1").unwrap()).with_previous()),
            ),
            ("a --where n=", None),
            ("a/ --key b", None),
            ("a/ --initial --since 1m", None),
            ("a/ --since soon", None),
        ] {
            assert_eq!(options(line), expected, "{line}");
        }
    }

    #[test]
    fn paused_watch_is_reported_once_with_the_shards_that_it_waits_for() {
        let pause = Pause::Shards(vec![3, 4, 7, 8, 9]);
        let notice = pause_notice(None, Some(&pause));
        assert_eq!(notice.as_deref(), Some("note: the watch is paused: shards 3, 4, 7 to 9 are unavailable"));
        assert_eq!(pause_notice(Some(&pause), Some(&pause)), None);
        assert_eq!(pause_notice(Some(&pause), None).as_deref(), Some("note: the watch has resumed"));
    }
}
