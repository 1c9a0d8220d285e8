//! `kritactl index`: secondary indexes on fields of the JSON values under a prefix.

use std::io::{self, Write};
use std::time::Duration;

use clap::{Args, Subcommand};
use kritaclient::blocking::Client;
use kritaclient::{Error, Index, IndexDefinition, Path};
use serde_json::{Value, json};

use super::access::end_list;
use super::feeds::label;
use crate::confirm::{Consent, parse_prefix};
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::hangup::until_hangup;
use crate::output::{Printer, with_bytes};
use crate::progress::Progress;

/// Manage indexes.
#[derive(Subcommand, Debug)]
pub enum IndexCommand {
    /// Create an index, and wait until it is built. Requires admin permission on the prefix.
    #[command(after_help = "\
Reads and writes continue during the build. If the command is interrupted, the build continues; run the same command \
again to wait for it.

Examples:
  kritactl index create by_email --prefix acct/ --field email
  kritactl index create by_city --prefix acct/ --field address.city --no-wait
  kritactl index create open_by_date --prefix order/ --fields status,created
  kritactl index create by_sku --prefix order/ --field 'lines[].sku'")]
    Create(CreateArguments),
    /// List the indexes and their states.
    List,
    /// Show the definition of an index, and the progress of its build.
    Show {
        /// The name of the index.
        name: String,
    },
    /// Drop an index. Filters on its field then examine every key, and ordering by it fails.
    #[command(after_help = "Examples:\n  kritactl index drop by_email --yes")]
    Drop {
        /// The name of the index.
        name: String,
        /// The confirmation flags.
        #[command(flatten)]
        consent: Consent,
    },
}

/// The definition of an index.
#[derive(Args, Debug)]
pub struct CreateArguments {
    /// The name of the index: letters, digits, '_', '-' and '.'.
    name: String,
    /// Index the keys with this prefix; :all: means all keys.
    #[arg(long, value_parser = parse_prefix)]
    prefix: String,
    /// Index this field of the JSON values, such as email, address.city or `tags[]`.
    #[arg(long, required_unless_present = "fields", conflicts_with = "fields")]
    field: Option<String>,
    /// Index up to 8 fields, separated by commas. The index sorts by them in this order.
    #[arg(long)]
    fields: Option<String>,
    /// Reject a write that would give two keys the same values in the fields.
    #[arg(long)]
    unique: bool,
    /// Speed up only queries inside one hash tag, which costs less. With --unique, compare only keys with the same tag.
    #[arg(long)]
    per_tag: bool,
    /// Return at once, while the build continues.
    #[arg(long, conflicts_with = "unique")]
    no_wait: bool,
}

/// Runs a `kritactl index` command.
pub(super) fn run(target: &Target, command: &IndexCommand, print: &mut Printer<'_>) -> Result {
    match command {
        IndexCommand::Create(arguments) => create(target, arguments, print),
        IndexCommand::List => {
            let indexes = target.client()?.list_indexes()?;
            for index in &indexes {
                print.item(|out| write_line(out, index), || to_json(index))?;
            }
            end_list(indexes.is_empty(), "no indexes", print)
        }
        IndexCommand::Show { name } => {
            let index = existing(target.client()?, name)?;
            Ok(print.result(|out| write_details(out, &index), || to_json(&index))?)
        }
        IndexCommand::Drop { name, consent } => {
            let dry_run = consent.dry_run;
            let client = target.client()?;
            let index = existing(client, name)?;
            let what =
                format!("drop index {name} on {} of {}", fields(&index).join(","), label(&index.prefix));
            consent.ask(&what)?;
            if !dry_run {
                client.drop_index(name)?;
            }
            let line = if dry_run { format!("would {what}") } else { format!("{what}: done") };
            print.line(line, json!({ "name": name, "dry_run": dry_run }))
        }
    }
}

fn create(target: &Target, arguments: &CreateArguments, print: &mut Printer<'_>) -> Result {
    let CreateArguments { name, prefix, field, fields, unique, per_tag, no_wait } = arguments;
    let fields = match (field, fields.as_deref().unwrap_or_default()) {
        (Some(field), _) => {
            vec![Path::parse(field).map_err(|error| Failure::syntax("--field", field, &error))?]
        }
        (None, list) => Path::parse_list(list).map_err(|error| Failure::syntax("--fields", list, &error))?,
    };
    let mut definition = IndexDefinition::new(prefix.clone(), fields);
    definition.is_unique = *unique;
    definition.is_per_tag = *per_tag;
    let client = target.client()?;
    match client.declare_index(name, definition) {
        // The name is taken. The usual advice for this code, to read the key again, does not apply.
        Err(Error::ConditionFailed { detail, .. }) => return Err(Failure::Refused(detail.message)),
        created => created?,
    }
    let index = if *no_wait { existing(client, name)? } else { wait(client, name)? };
    Ok(print.result(|out| write_line(out, &index), || to_json(&index))?)
}

fn wait(client: &Client, name: &str) -> Result<Index> {
    let progress = Progress::of_per_mille("building");
    let show = |index: &Index| {
        progress.at(index.progress_per_mille.into());
        progress.describe(format!("{} keys, {}", index.keys_built, shards(index)));
    };
    let done = format!("the index was created; follow its build with `kritactl index show {name}`");
    match until_hangup(client, || client.wait_for_index_with(name, Duration::MAX, show)) {
        None => Err(refused!("stdout was closed; {done}")),
        Some(Err(error @ Error::Unavailable(_))) => Err(Failure::Interrupted { error, done }),
        // The usual advice for this code concerns a write.
        Some(Err(error @ Error::IndexBuildFailed { .. })) => Err(Failure::Refused(error.to_string())),
        Some(result) => Ok(result?),
    }
}

fn existing(client: &Client, name: &str) -> Result<Index> {
    let missing = || refused!("there is no index {name:?}; `kritactl index list` shows them");
    client.index(name)?.ok_or_else(missing)
}

/// Returns "building" only if a reachable shard is still building. If the only unfinished shards are unreachable, the
/// state is "unknown", because they may have finished.
fn state(index: &Index) -> &'static str {
    let building =
        index.shards_total.saturating_sub(index.shards_ready) as usize > index.unreachable_shards.len();
    match (index.is_ready, building) {
        _ if index.has_failed => "failed",
        (true, _) => "ready",
        (false, true) => "building",
        (false, false) => "unknown",
    }
}

fn fields(index: &Index) -> Vec<String> {
    index.fields.iter().map(Path::to_string).collect()
}

fn shards(index: &Index) -> String {
    let ready = format!("{} of {} shards ready", index.shards_ready, index.shards_total);
    match index.unreachable_shards.len() {
        0 => ready,
        unreachable => format!("{ready}, {unreachable} unreachable"),
    }
}

fn write_line(out: &mut dyn Write, index: &Index) -> io::Result<()> {
    write!(out, "{}  {}  {}  {}", index.name, label(&index.prefix), fields(index).join(","), state(index))?;
    if index.is_unique {
        write!(out, "  unique{}", if index.is_per_tag { " per tag" } else { "" })?;
    } else if index.is_per_tag {
        write!(out, "  per tag")?;
    }
    if !index.is_ready && !index.has_failed {
        write!(out, "  {} %, {}", index.progress_per_mille / 10, shards(index))?;
    }
    writeln!(out)
}

fn write_details(out: &mut dyn Write, index: &Index) -> io::Result<()> {
    writeln!(
        out,
        "name: {}\nprefix: {}\nfield: {}",
        index.name,
        label(&index.prefix),
        fields(index).join(",")
    )?;
    if index.is_unique {
        writeln!(out, "unique: {}", if index.is_per_tag { "per tag" } else { "yes" })?;
    } else if index.is_per_tag {
        writeln!(out, "per tag: yes")?;
    }
    writeln!(out, "state: {}, {}", state(index), shards(index))?;
    writeln!(out, "build: {} %, {} keys examined", index.progress_per_mille / 10, index.keys_built)?;
    for (key, other) in &index.duplicates {
        match other.is_empty() {
            true => writeln!(out, "too many values or no hash tag: {}", label(key))?,
            false => writeln!(out, "same value: {} and {}", label(key), label(other))?,
        }
    }
    if !index.unreachable_shards.is_empty() {
        writeln!(out, "unreachable shards: {:?}", index.unreachable_shards)?;
    }
    Ok(())
}

fn to_json(index: &Index) -> Value {
    let mut value = json!({
        "name": index.name, "field": index.field.to_string(), "fields": fields(index),
        "unique": index.is_unique, "per_tag": index.is_per_tag, "state": state(index),
        "shards_total": index.shards_total, "shards_ready": index.shards_ready,
        "unreachable_shards": index.unreachable_shards,
        "keys_built": index.keys_built, "progress_per_mille": index.progress_per_mille,
    });
    if index.has_failed {
        let pairs = index
            .duplicates
            .iter()
            .map(|(key, other)| with_bytes(with_bytes(json!({}), "key", key), "other_key", other));
        value["duplicates"] = pairs.collect();
    }
    with_bytes(value, "prefix", &index.prefix)
}
