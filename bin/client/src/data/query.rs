//! Implements `query`, and the reverse scans and counts of `scan` and `list-keys`. The servers select the keys, and
//! pages are printed as they arrive.

use std::io::{self, Write};

use clap::Args;
use kritaclient::blocking::Client;
use kritaclient::{Direction, Explanation, Filter, Path, Query, Record};
use serde_json::{Map, Value, json};

use super::aggregate::{self, AggregateArguments};
use super::arguments::{Freshness, key_bytes};
use super::keys::{Listing, narrowed, note_if_empty};
use crate::confirm::{ALL_KEYS, parse_prefix};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;
use crate::output::{Document, Output, Printer, insert_bytes};
use crate::print::{self, ValueForm};

pub(super) const QUERY_HELP: &str = "\
A filter compares fields with JSON constants: =, !=, <, <=, >, >=, `in (...)`, `starts_with`, `contains` and \
`exists FIELD`, combined with `and`, `or`, `not` and parentheses. Nested fields are written a.b, and `lines[].sku` \
tests any element of an array. A constant such as `time \"2026-01-31T12:00:00Z\"` compares by instant. \
Values that are not JSON match nothing.

With -o json or -o yaml, a JSON value is printed in the field \"json\", with exact numbers. The other formats print \
one column per selected field. The explanation and the cursor go to stderr.

Examples:
  kritaclient query pay/ --where 'status = \"open\" and amount >= 100' --select payer,amount -o table
  kritaclient query acct/ --where 'email = \"ann@example.org\"' --explain
  kritaclient query order/ --where 'tags contains \"gift\" and created >= time \"2026-01-31T00:00:00+01:00\"'
  kritaclient query pay/ --order-by amount --reverse --limit 10
  kritaclient query pay/ --where 'status in (\"open\", \"late\")' --count
  kritaclient query pay/ --group-by status --sum amount --max created -o table";

/// The arguments of `query`.
#[derive(Args, Debug)]
pub struct QueryArguments {
    /// The key prefix.
    #[arg(default_value = ALL_KEYS, value_parser = parse_prefix)]
    prefix: String,
    /// Return only the JSON values that match this filter.
    #[arg(long = "where", value_name = "FILTER")]
    filter: Option<String>,
    /// Return only these fields, separated by commas.
    #[arg(long, value_name = "FIELDS")]
    select: Option<String>,
    /// Order by this field instead of the key. It needs an index; see `kritactl index create`.
    #[arg(long, value_name = "FIELD")]
    order_by: Option<String>,
    /// Print in descending order.
    #[arg(long)]
    reverse: bool,
    /// Print at most this many results, and the cursor after them.
    #[arg(long, value_name = "NUMBER")]
    limit: Option<u64>,
    /// Continue after this cursor, which the same query has printed.
    #[arg(long, allow_hyphen_values = true)]
    cursor: Option<String>,
    /// Print only the keys.
    #[arg(long, conflicts_with = "select")]
    keys_only: bool,
    /// Print only the number of matches.
    #[arg(long, conflicts_with_all = ["select", "order_by", "reverse", "limit", "cursor", "keys_only"])]
    count: bool,
    #[command(flatten)]
    aggregates: AggregateArguments,
    /// Show which index was used and why, how many keys were examined, and which index would help.
    #[arg(long)]
    explain: bool,
    /// Examine every key, even if an index could be used.
    #[arg(long, conflicts_with = "order_by")]
    without_index: bool,
    /// Use this index, instead of letting each shard choose.
    #[arg(long, value_name = "NAME", conflicts_with = "without_index")]
    index: Option<String>,
    /// Start at this key (inclusive).
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// Stop before this key (exclusive).
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Decode the prefix and the range bounds from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
    /// Set the read consistency level.
    #[arg(long, value_enum, default_value_t = Freshness::Linearizable)]
    consistency: Freshness,
}

impl QueryArguments {
    fn to_query(&self) -> Result<Query> {
        let decode = |text: &str| key_bytes(text, self.base64);
        let range = narrowed(&self.prefix, [&self.start, &self.end], decode)?;
        note_if_empty(&range);
        let mut query = Query::from(range);
        query.includes_queues = false;
        query.prefix = decode(&self.prefix)?;
        query.filter = parsed("--where", &self.filter, Filter::parse)?;
        query.select = parsed("--select", &self.select, Path::parse_list)?.unwrap_or_default();
        query.order_by = parsed("--order-by", &self.order_by, Path::parse)?;
        query.direction = if self.reverse { Direction::Reverse } else { Direction::Forward };
        (query.limit, query.cursor) = (self.limit, self.cursor.clone());
        (query.keys_only, query.without_index) = (self.keys_only, self.without_index);
        (query.index, query.check_types) = (self.index.clone(), query.filter.is_some());
        query.consistency = self.consistency.consistency();
        Ok(query)
    }
}

/// Runs `kritaclient query`.
pub(super) fn run(arguments: &QueryArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let (query, aggregation) = (arguments.to_query()?, arguments.aggregates.to_aggregation()?);
    let client = target.client()?;
    let explanation = match aggregation {
        Some(aggregation) => aggregate::run(client, query, &aggregation, print).inspect(warn_if_stale)?,
        None if arguments.count => count(client, query, print)?,
        None => list(client, query, print)?,
    };
    if let Some(mismatch) = &explanation.type_mismatch {
        print.flush()?;
        note::say(format_args!("note: nothing matched: {mismatch}"));
    }
    if arguments.explain {
        print.flush()?;
        note::say(explained(&explanation));
    }
    Ok(())
}

/// Prints the number of matches.
pub(super) fn count(client: &Client, query: Query, print: &mut Printer<'_>) -> Result<Explanation> {
    let (count, explanation) = client.count_explained(query)?;
    print.result(|out| writeln!(out, "{count}"), || json!({ "count": count }))?;
    warn_if_stale(&explanation);
    Ok(explanation)
}

/// Prints a range in descending order, in the same output format as a forward scan.
pub(super) fn scan_reverse(client: &Client, query: Query, what: Listing, print: &mut Printer<'_>) -> Result {
    let mut results = client.query(query.reverse());
    while let Some((key, record)) = results.next_record().transpose()? {
        print::scanned(print, &key, &record, what.value_form())?;
    }
    warn_if_stale(results.explanation());
    Ok(print.end_list()?)
}

fn list(client: &Client, query: Query, print: &mut Printer<'_>) -> Result<Explanation> {
    let columns = Columns::new(&query.select);
    let form = (!query.keys_only).then_some(ValueForm::Json);
    let has_columns = !query.select.is_empty() && !matches!(print.output(), Output::Json | Output::Yaml);
    if has_columns {
        print.order_columns(columns.names());
    }
    let mut results = client.query(query);
    while let Some(page) = results.next_page() {
        let page = page.map_err(|error| match results.cursor() {
            Some(cursor) if !cursor.is_empty() && matches!(error, kritaclient::Error::Unavailable(_)) => {
                Failure::Interrupted { error, done: format!("continue with --cursor {cursor}") }
            }
            Some(_) | None => error.into(),
        })?;
        for (key, record) in &page.items {
            match has_columns {
                true => columns.print(key, record, print)?,
                false => print::scanned(print, key, record, form)?,
            }
        }
    }
    print.end_list()?;
    print.flush()?;
    warn_if_stale(results.explanation());
    if let Some(cursor) = results.cursor().filter(|cursor| !cursor.is_empty()) {
        note::say(format_args!("note: more results may follow; continue with --cursor {cursor}"));
    }
    Ok(results.explanation().clone())
}

/// The selected fields, with the names of their columns.
struct Columns(Vec<(String, Path)>);

impl Columns {
    fn new(select: &[Path]) -> Self {
        let column = |path: &Path| match path.to_string() {
            // Quote the field's name, so that its column differs from the key's column. The quoted form denotes the
            // same path.
            name if name == "key" || name == "key_base64" => (format!("\"{name}\""), path.clone()),
            name => (name, path.clone()),
        };
        Self(select.iter().map(column).collect())
    }

    fn names(&self) -> Vec<String> {
        let key = ["key", "key_base64"].map(str::to_owned);
        key.into_iter().chain(self.0.iter().map(|(name, _)| name.clone())).collect()
    }

    /// Prints the key and one cell per field, which is empty if the field is missing.
    fn print(&self, key: &[u8], record: &Record, print: &mut Printer<'_>) -> io::Result<()> {
        let document = Document::new(&record.value);
        let cell = |path| document?.field(path).map(Document::cell);
        let cells: Vec<String> = self.0.iter().map(|(_, path)| cell(path).unwrap_or_default()).collect();
        if print.output() == Output::Raw {
            return print.raw_fields(std::iter::once(key).chain(cells.iter().map(String::as_bytes)));
        }
        let style = print.style();
        let text = |out: &mut dyn Write| {
            print::bytes(out, key, style)?;
            // Escape the cells, because a tab or a line feed in a string would shift the columns.
            cells.iter().try_for_each(|cell| write!(out, "\t{}", crate::output::shown(cell.as_bytes())))?;
            writeln!(out)
        };
        print.item(text, || {
            let mut row = Map::new();
            insert_bytes(&mut row, "key", key);
            row.extend(
                self.0.iter().zip(&cells).map(|((name, _), cell)| (name.clone(), Value::from(&**cell))),
            );
            row.into()
        })
    }
}

/// Parses a flag's value, if it was given. The error has a caret under the mistake.
fn parsed<T>(
    flag: &str,
    text: &Option<String>,
    parse: fn(&str) -> Result<T, kritaclient::json::Error>,
) -> Result<Option<T>> {
    text.as_deref().map(|text| parse(text).map_err(|error| Failure::syntax(flag, text, &error))).transpose()
}

fn explained(explanation: &Explanation) -> String {
    let Explanation { index, examined, shards_scanned, plan, suggested_index, .. } = explanation;
    let index = index.as_deref().unwrap_or("none");
    let mut lines = vec![format!(
        "index: {index}; examined: {examined}; shards scanned without an index: {shards_scanned}"
    )];
    lines.extend(plan.iter().map(|plan| format!("plan: {plan}")));
    lines.extend(suggested_index.iter().map(|command| format!("this index would help: {command}")));
    lines.join("\n")
}

fn warn_if_stale(explanation: &Explanation) {
    if explanation.is_stale {
        note::say("note: the results may be stale: no quorum confirmed some shards");
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::data::{Arguments, Command};
    use crate::output::Style;

    fn query(words: &[&str]) -> Result<Query> {
        let arguments = Arguments::parse_from([&["kritaclient", "query"], words].concat());
        let Command::Query(arguments) = arguments.command else { panic!("{words:?}") };
        arguments.to_query()
    }

    #[test]
    fn query_syntax_error_is_a_usage_error_with_a_caret() {
        let failure = query(&["--where", "a = 1 and b ? 2"]).unwrap_err();
        let message = failure.message().unwrap();
        assert!(message.starts_with("invalid --where: column 13"), "{message}");
        assert!(message.ends_with("\n  a = 1 and b ? 2\n              ^"), "{message}");
        assert_eq!(failure.exit_code(), 2);
    }

    #[test]
    fn each_selected_field_is_a_column_in_the_order_of_selection() {
        let columns = Columns::new(&query(&["--select", "payer,key,amount.net,gone"]).unwrap().select);
        let record = Record::new(r#"{"payer":"a\tb","key":7,"amount":{"net":0.10}}"#.into(), 1);
        for (output, expected) in [
            (
                Output::Table,
                "KEY    PAYER    \"KEY\"    AMOUNT.NET    GONE\nk      a\\tb     7        0.10\n",
            ),
            (Output::Text, "k\ta\\tb\t7\t0.10\t\n"),
            (Output::Raw, "k\0a\tb\x007\x000.10\0\0"),
        ] {
            let mut out = Vec::new();
            let mut print = Printer::new(&mut out, output, Style::PLAIN);
            print.order_columns(columns.names());
            columns.print(b"k", &record, &mut print).unwrap();
            print.end_list().unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }
}
