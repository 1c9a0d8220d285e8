//! A tracing layer that keeps recent log records for `kritactl support-bundle`, and redacts them before it stores them.
//!
//! Text is withheld unless it is known to be harmless, so a new log statement cannot leak anything by accident:
//!
//! - Of a message, only the literal parts of its format string are kept, except in [`HARMLESS_MODULES`].
//! - A field is kept if it is a number or a boolean, or if its name is in [`HARMLESS`].
//! - The fields in [`MAY_NAME_KEYS`] are kept for callers that ask for keys. Any other text is never stored.

use std::fmt::{self, Debug, Write as _};
use std::ops::Range;
use std::sync::LazyLock;

use krita_node::recent_log::{RecentLog, Record};
use kritaclient::v1;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The names of the text fields that never hold a key, a value or a secret.
const HARMLESS: &str = "address aside cause client cluster code core corruption data directory event file from hashes \
                        index job kernel limit log lost_nodes members missing node path peer phase problem range \
                        replica segment shard shards source state taken target task to unfit version \
                        waiting_for_restart why";

/// The names of the text fields that may hold a key or a part of one, but no value or secret.
const MAY_NAME_KEYS: &str = "error key prefix reason";

/// The modules, with their submodules, whose texts are about files, connections and the state of the cluster, and never
/// quote a key, a value or a secret. Their whole messages are harmless, and so are their fields `error` and `reason`.
const HARMLESS_MODULES: [&str; 9] = [
    "krita_engine",
    "krita_net",
    "krita_node_cluster::bootstrap",
    "krita_node_cluster::events",
    "krita_node_cluster::meta_leader",
    "krita_node_cluster::status_log",
    "krita_node_shard::replica::suspect",
    "krita_node_shard::replication::node_removal",
    "krita_server::certificates",
];

/// Every address, so that no part of a text is withheld.
const ANYWHERE: Range<usize> = 0..usize::MAX;

/// Replaces text that is withheld.
const WITHHELD: &str = "…";

/// A longer text is truncated.
const TEXT_BYTES_MAX: usize = 1024;

static RECORDS: LazyLock<RecentLog> = LazyLock::new(RecentLog::default);

/// The records of this process.
pub(crate) fn records() -> RecentLog {
    RECORDS.clone()
}

/// Stores the records of level `info` and above.
pub(crate) struct RecentLogLayer {
    records: RecentLog,
    /// The addresses of the program's string literals.
    literals: Range<usize>,
}

impl RecentLogLayer {
    pub(crate) fn new(records: RecentLog) -> Self {
        // If the literals cannot be located, all of every message is withheld.
        Self { records, literals: literal_addresses().unwrap_or_default() }
    }
}

impl<S: Subscriber> Layer<S> for RecentLogLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO {
            return;
        }
        let module = metadata.module_path().unwrap_or_default();
        let record = v1::LogRecord {
            time_ms: krita_toolkit::unix_time().as_millis() as u64,
            level: metadata.level().to_string(),
            source: format!("{module}:{}", metadata.line().unwrap_or(0)),
            ..Default::default()
        };
        let is_within = |parent: &&str| {
            module.strip_prefix(*parent).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
        };
        let is_harmless_module = HARMLESS_MODULES.iter().any(is_within);
        let mut fields =
            Fields { literals: &self.literals, is_harmless_module, record, with_keys: Vec::new() };
        event.record(&mut fields);
        let Fields { record: redacted, with_keys: fields, .. } = fields;
        let with_keys = (fields != redacted.fields).then(|| v1::LogRecord { fields, ..redacted.clone() });
        self.records.add(Record { redacted, with_keys, is_warning: *metadata.level() <= Level::WARN });
    }
}

/// Collects the fields of one event.
struct Fields<'a> {
    literals: &'a Range<usize>,
    is_harmless_module: bool,
    record: v1::LogRecord,
    with_keys: Vec<v1::NamedValue>,
}

impl Fields<'_> {
    fn add(&mut self, field: &Field, is_text: bool, value: &dyn Debug) {
        let is_in = |names: &str| names.split(' ').any(|name| name == field.name());
        let may_name_keys = is_in(MAY_NAME_KEYS);
        let is_harmless = match may_name_keys {
            true => self.is_harmless_module && is_in("error reason"),
            false => !is_text || is_in(HARMLESS),
        };
        let named = |is_shown: bool| v1::NamedValue {
            name: field.name().to_owned(),
            value: if is_shown { format(value, &ANYWHERE) } else { WITHHELD.to_owned() },
        };
        self.record.fields.push(named(is_harmless));
        self.with_keys.push(named(is_harmless || may_name_keys));
    }
}

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" if self.is_harmless_module => self.record.message = format(value, &ANYWHERE),
            "message" => self.record.message = format(value, self.literals),
            _ => self.add(field, true, value),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, false, &value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, false, &value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, false, &value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, false, &value);
    }
}

/// Formats a value, and withholds the parts of the text that are stored outside of `shown`. A formatter passes on each
/// literal part of a format string as it is stored in the program, whereas data is on the heap or on a stack.
fn format(value: &dyn Debug, shown: &Range<usize>) -> String {
    struct Text<'a>(String, &'a Range<usize>);

    impl fmt::Write for Text<'_> {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            let Self(text, shown) = self;
            if shown.contains(&part.as_ptr().addr()) {
                let space = TEXT_BYTES_MAX.saturating_sub(text.len());
                text.extend(part.char_indices().take_while(|(at, _)| *at < space).map(|(_, letter)| letter));
            } else if !part.is_empty() && !text.ends_with(WITHHELD) {
                text.push_str(WITHHELD);
            }
            Ok(())
        }
    }

    let mut text = Text(String::new(), shown);
    // If a value fails to format itself, the text so far is still useful.
    let _formatted = write!(text, "{value:?}");
    text.0
}

/// The read-only mapping of the executable that contains its string literals.
fn literal_addresses() -> Option<Range<usize>> {
    let mappings = std::fs::read_to_string("/proc/self/maps").ok()?;
    mappings.lines().find_map(|line| {
        let mut columns = line.split(' ');
        let ((start, end), permissions) = (columns.next()?.split_once('-')?, columns.next()?);
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        (range.contains(&HARMLESS.as_ptr().addr()) && !permissions.contains('w')).then_some(range)
    })
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns what `log` leaves in the buffer, without and with keys.
    fn logged(log: impl FnOnce()) -> [String; 2] {
        let records = RecentLog::default();
        let subscriber = tracing_subscriber::registry().with(RecentLogLayer::new(records.clone()));
        tracing::subscriber::with_default(subscriber, log);
        let line = |record: v1::LogRecord| {
            record.fields.iter().fold(record.message, |line, it| format!("{line} {}={}", it.name, it.value))
        };
        [false, true].map(|with_keys| records.read(with_keys).into_iter().map(line).collect())
    }

    #[test]
    fn only_listed_fields_are_kept_and_keys_only_on_request() {
        let (key, secret) = ("acct/ann".to_owned(), "hunter2".to_owned());
        let [redacted, with_keys] = logged(|| {
            tracing::warn!(count = 3, node = "n1", key, error = %key, novel = secret, "cannot read");
            tracing::debug!(node = "n2", "too detailed");
        });
        assert_eq!(redacted, "cannot read count=3 node=n1 key=… error=… novel=…");
        assert_eq!(with_keys, "cannot read count=3 node=n1 key=acct/ann error=acct/ann novel=…");
    }

    #[test]
    fn arguments_of_a_message_are_withheld() {
        let key = "acct/ann".to_owned();
        let lines = logged(|| tracing::info!("key {key} or {} is lost", key.as_bytes().escape_ascii()));
        assert_eq!(lines, ["key … or … is lost"; 2]);
    }

    #[test]
    fn long_text_is_truncated_between_characters() {
        let [line, _] = logged(|| tracing::info!(node = "é".repeat(5_000), "long"));
        assert_eq!(line.len(), "long node=".len() + TEXT_BYTES_MAX);
    }
}
