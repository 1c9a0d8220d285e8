//! `kritaclient`: the commands that read and write keys. [`arguments`] defines the command line.

mod aggregate;
mod amount;
pub mod arguments;
pub(crate) mod batch;
mod batch_jobs;
pub(crate) mod column_types;
mod converted;
mod counters;
mod decode;
mod delete;
mod destination;
mod dialect;
mod elements;
mod expiry;
mod export;
mod extended_json;
pub(crate) mod forms;
mod formula;
mod idempotency;
mod import;
mod inference;
mod key_template;
pub(crate) mod keys;
mod lines;
mod lock;
mod overwrites;
mod part;
mod patch;
mod postgres;
mod proto;
mod query;
mod queue;
mod rows;
mod sequence;
mod shell;
pub(crate) mod source;
mod spaces;
mod table;
mod warnings;
mod watch;
pub(crate) mod write;

use clap::CommandFactory;
use kritaclient::{Consistency, Detail, Error, ErrorCode, ReadOptions, RecordRead};

use crate::connection::Target;
use crate::documents;
use crate::failure::{Failure, Result};
use crate::health;
use crate::note;
use crate::output::Printer;
use crate::print::{self, ValueForm};

pub use arguments::{Arguments, Command};
use arguments::{GetArguments, key_bytes};

/// Runs the parsed command.
///
/// # Errors
/// The command failed. The failure determines the exit code.
pub fn run(arguments: &Arguments, print: &mut Printer<'_>) -> Result {
    match &arguments.command {
        Command::Completions { shell } => documents::completions(Arguments::command(), *shell, print),
        Command::Manual { directory } => documents::manual(Arguments::command(), directory, print),
        Command::Proto { directory } => proto::write(directory, print),
        Command::Shell => shell::run(&arguments.connection.target()?, print),
        Command::Lock(lock) => lock::run(lock, &arguments.connection.target()?),
        // This clears an unfinished restore.
        Command::Delete(delete) if delete.key.is_none() => {
            delete::range(delete, &arguments.connection.target()?.unguarded(), print)
        }
        command => execute(command, &arguments.connection.target()?, print),
    }
}

/// Runs one command. The shell calls this repeatedly, and reuses the connection in `target`.
fn execute(command: &Command, target: &Target, print: &mut Printer<'_>) -> Result {
    match command {
        Command::Put(put) => write::put(put, target, print),
        Command::Add(add) => write::add(add, target, print),
        Command::AddSpread(add) => counters::add(add, target, print),
        Command::GetTotal(counter) => counters::get_total(counter, target, print),
        Command::MoveTotal(arguments) => counters::move_total(arguments, target, print),
        Command::Touch(touch) => expiry::touch(touch, target, print),
        Command::Get(wanted) => get(wanted, target, print),
        Command::Patch(patch) => patch::run(patch, target, print),
        Command::Delete(delete) if delete.key.is_some() => write::delete(delete, target, print),
        Command::Delete(delete) => delete::range(delete, target, print),
        Command::Query(arguments) => query::run(arguments, target, print),
        Command::ListKeys(range) => keys::list(range, keys::Listing::Keys, target, print),
        Command::Scan(range) => keys::list(range, keys::Listing::Values, target, print),
        Command::Watch(arguments) => watch::watch(arguments, target, print),
        Command::Queue(command) => queue::run(command, target, print),
        Command::Wait(arguments) => watch::wait(arguments, target, print),
        Command::Batch { file, atomic, idempotency, dry_run } => {
            let atomicity = if *atomic { batch::Atomicity::Transaction } else { batch::Atomicity::PerSlice };
            batch::run(file, atomicity, idempotency.key(), *dry_run, target, print)
        }
        Command::Export { file, prefix, csv, by_shard, again } => {
            let consistency = if *by_shard { Consistency::PerKey } else { Consistency::Linearizable };
            match csv {
                true => table::export(file, prefix, again.restart, consistency, target, print),
                false => export::run(file, prefix, *again, consistency, target, print),
            }
        }
        Command::Import { file, columns, again, overwrite, dry_run } => {
            import::run(file, columns, *again, *overwrite, *dry_run, target, print)
        }
        Command::HealthCheck { all } => health::check(target, *all, print),
        Command::Shell
        | Command::Lock(_)
        | Command::Proto { .. }
        | Command::Completions { .. }
        | Command::Manual { .. } => Err(Failure::Usage(
            "this command is not available in the shell; exit with Ctrl-D and run it directly".to_owned(),
        )),
    }
}

fn get(wanted: &GetArguments, target: &Target, print: &mut Printer<'_>) -> Result {
    let key = key_bytes(&wanted.key, wanted.base64)?;
    let options = ReadOptions { consistency: wanted.consistency.consistency(), timeout: None };
    let RecordRead { record, stale_at } = target.client()?.read_record_with(key, options)?;
    if let Some(applied_index) = stale_at {
        note::say(format_args!(
            "note: this result may be stale: no quorum confirmed it (the replica is at log index {applied_index})"
        ));
    }
    let version = record.as_ref().map_or(0, |record| record.version);
    if let Some(expected) = wanted.if_version.filter(|expected| *expected != version) {
        return Err(condition_failed(format!("the key has version {version}, not {expected}"), version));
    }
    let form = if wanted.as_json { ValueForm::Json } else { ValueForm::Bytes };
    Ok(print::entry(print, &record.ok_or(Failure::Absent)?, form)?)
}

/// The error for a failed condition that this command evaluated locally.
fn condition_failed(message: String, current_version: u64) -> Failure {
    let detail = Detail::new(ErrorCode::ConditionFailed, message);
    Error::ConditionFailed { current_version, operation: 0, detail }.into()
}
