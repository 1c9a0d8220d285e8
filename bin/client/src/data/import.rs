//! `import`: writes the keys and values in a file to the cluster, in chunks.
//!
//! A file is read twice: first to validate all of it, then to write it. The progress is saved in `FILE.import-state`
//! after each chunk, so that an interrupted import can resume. Writing a chunk twice is harmless. `--infer-types` reads
//! the input once more, before the other passes.
//!
//! Spread counters are written [last](krita_toolkit::counters), so a resumed import collects the cells that it skips.
//!
//! Nothing is lost without a flag: a duplicate key needs `--last-wins`, and replacing a value needs
//! `--overwrite`. A file is compared with the cluster before its first write, and stdin before each chunk. The puts are
//! conditional too: on the key's absence, or, with `--last-wins`, on the version at which it held one of the input's
//! rows.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Cursor, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use clap::ValueEnum;
use krita_toolkit::chunks::{self, CHUNK_BYTES, CHUNK_KEYS, OnTimeout};
use krita_toolkit::counters::{self, Counters};
use kritaclient::Error;
use kritaclient::blocking::Client;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};

use super::arguments::AgainArguments;
use super::column_types::ColumnTypes;
use super::dialect::Dialect;
use super::export::beside;
use super::extended_json::ExtendedJson;
use super::forms::Columns;
use super::inference::infer;
use super::lines::Line;
use super::overwrites::{self, OwnRows, Pairs, Stored};
use super::rows::Separator;
use super::sequence::SequenceCheck;
use super::source::ImportReader;
use super::spaces::Spaces;
use super::write::open;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::{Printer, shown};
use crate::progress::Progress;

/// The most input from stdin that `--infer-types` keeps in memory.
const INFERRED_STDIN_BYTES_MAX: u64 = 256 << 20;

/// Validates the input and counts its keys, for a dry run that cannot compare it with a cluster.
fn check(file: &Path, columns: &Columns, print: &mut Printer<'_>) -> Result {
    let found = if file == Path::new("-") {
        check_and_warn(open_stdin(columns)?, None)?
    } else {
        let (bytes, name) = (length(file)?, file.display().to_string());
        let columns = with_inferred_types(BufReader::new(open(file)?), columns, &name);
        let source = ImportReader::open(BufReader::new(open(file)?), &columns, &name)?;
        check_and_warn(source, Some(Progress::of_bytes("checking", bytes)))?
    };
    note::say(format_args!("note: existing keys were not checked: that needs a file and a cluster"));
    report(print, file, &found, true)
}

/// Imports a file, or stdin. A dry run stops before the first write, and leaves the state file alone.
pub(super) fn run(
    file: &Path,
    columns: &Columns,
    again: AgainArguments,
    overwrite: bool,
    dry_run: bool,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    if dry_run && (file == Path::new("-") || target.options().is_err()) {
        return check(file, columns, print);
    }
    if file == Path::new("-") {
        if again.resume {
            return Err(Failure::Usage("--resume needs a file: stdin cannot be read twice".to_owned()));
        }
        let mut import = Import {
            checks_chunks: !overwrite,
            records_rows: !overwrite && columns.last_wins,
            ..Import::new(target.client()?, target.on_timeout(), overwrite)
        };
        let mut source = open_stdin(columns)?;
        let mut order = source.order();
        let put = import.put_all(&mut source, &mut order, "stdin", |_| Ok(()));
        if put.is_ok() || import.keys > 0 {
            source.print_warnings();
        }
        put?;
        return report(print, file, &order, false);
    }
    let name = file.display().to_string();
    let bytes = length(file)?;
    let state_file = beside(file, ".import-state");
    let mut new = State {
        cluster_name: target.options()?.cluster_name,
        cluster_id: Some(cluster_id_of(target)?),
        columns: columns.clone(),
        bytes,
        ..State::default()
    };
    let client = target.client()?;
    let begun = if dry_run && again.restart { None } else { begun(&state_file, again)? };
    // Release 0.2.0 converted nothing, and the rest of its import must get keys of the same form.
    if let Some(begun) = begun.as_ref().filter(|_| columns.extended_json == ExtendedJson::Auto) {
        new.columns.extended_json = begun.columns.extended_json;
    }
    let columns = &new.columns.clone();
    let state = match begun {
        Some(begun) if !begun.can_resume_as(&new) => return Err(changed(&name)),
        Some(begun) => {
            if begun.cluster_id.is_none() {
                warn_about_missing_cluster_id(&state_file);
            }
            check_last_key_exists(client, &begun, &name)?;
            State { cluster_id: new.cluster_id, ..begun }
        }
        None => new,
    };
    let columns = with_inferred_types(BufReader::new(open(file)?), columns, &name);
    let source = || ImportReader::open(BufReader::new(open(file)?), &columns, &name);
    let found = check_and_warn(source()?, Some(Progress::of_bytes("checking", bytes)))?;
    let (mut import, mut rest) = (Import::new(client, target.on_timeout(), overwrite), source()?);
    import.skip_imported(&state, &mut rest, &name)?;
    // Conditional puts protect the rest of a resumed import by themselves.
    if !overwrite && (!again.resume || columns.last_wins) {
        let resumed_at = again.resume.then_some(state.offset);
        import.own = overwrites::check_file(client, source()?, columns.last_wins, resumed_at, state.keys)?;
    }
    if dry_run {
        return report(print, file, &found, true);
    }
    import.put_file(&mut rest, state, &state_file, &name)?;
    if import.keys != found.pairs {
        return Err(refused!(
            "{name} changed during the import: {} keys were written, but it had {}; start over with --restart",
            import.keys,
            found.pairs
        ));
    }
    remove(&state_file)?;
    report(print, file, &found, false)
}

/// Opens stdin. To infer types, it reads all of it first, because the last row can change the type of a column.
fn open_stdin(columns: &Columns) -> Result<ImportReader<'static>> {
    if !columns.types.infer_types {
        return ImportReader::open(io::stdin().lock(), columns, "stdin");
    }
    let mut input = Vec::new();
    let read = io::stdin().lock().take(INFERRED_STDIN_BYTES_MAX + 1).read_to_end(&mut input);
    read.map_err(|error| refused!("cannot read stdin: {error}; nothing was imported"))?;
    if input.len() as u64 > INFERRED_STDIN_BYTES_MAX {
        return Err(refused!(
            "cannot infer types from more than {} MiB of stdin: import a file, or declare the types with --type; \
             nothing was imported",
            INFERRED_STDIN_BYTES_MAX >> 20
        ));
    }
    let columns = with_inferred_types(input.as_slice(), columns, "stdin");
    ImportReader::open(Cursor::new(input), &columns, "stdin")
}

/// With `--infer-types`, reads the input, prints its types, and adds them to `columns`.
fn with_inferred_types(from: impl BufRead, columns: &Columns, name: &str) -> Columns {
    if !columns.types.infer_types {
        return columns.clone();
    }
    let (columns, notes) = infer(from, columns);
    notes.iter().for_each(|text| note::say(format_args!("note: {name}: {text}")));
    columns
}

/// Checks that the last imported key still exists. The user may have deleted the imported keys in order to start over.
fn check_last_key_exists(client: &Client, begun: &State, name: &str) -> Result {
    let Some(last) = &begun.last_key else { return Ok(()) };
    match client.get(last.clone()) {
        // A write-only token cannot read the key, so the check is skipped.
        Ok(Some(_)) | Err(Error::Denied(_)) => Ok(()),
        Ok(None) => Err(refused!(
            "cannot resume: the key {} was imported from {name} but has since been deleted; start over with --restart",
            shown(last)
        )),
        Err(error) => Err(error.into()),
    }
}

fn changed(name: &str) -> Failure {
    refused!(
        "cannot resume: {name}, the flags or the cluster changed since the import started; start over with --restart"
    )
}

fn report(print: &mut Printer<'_>, file: &Path, found: &SequenceCheck, dry_run: bool) -> Result {
    let (name, keys) = (file.display().to_string(), found.keys().saturating_sub(found.skipped));
    match found.duplicate_keys() {
        0 => {}
        1 => note::say(format_args!("note: one key appears more than once in {name}; its last value wins")),
        again => note::say(format_args!(
            "note: {again} keys appear more than once in {name}; the last value of each wins"
        )),
    }
    let verb = if dry_run { "would import" } else { "imported" };
    print.line(
        format_args!("{verb} {keys} keys from {name}"),
        json!({ "file": name, "keys": keys, "dry_run": dry_run }),
    )
}

fn length(file: &Path) -> Result<u64> {
    match open(file)?.metadata() {
        Ok(found) if found.is_file() => Ok(found.len()),
        Ok(found) if found.is_dir() => Err(refused!("{} is a directory: specify a file", file.display())),
        Ok(_) => Err(refused!(
            "{} is not a regular file: read it from stdin with `import - < {0}`",
            file.display()
        )),
        Err(error) => Err(refused!("cannot read {}: {error}", file.display())),
    }
}

/// Returns the state of an interrupted import if `--resume` is given. With `--restart`, removes that state.
fn begun(state_file: &Path, again: AgainArguments) -> Result<Option<State>> {
    let name = state_file.display();
    match (again.resume, again.restart, state_file.exists()) {
        (true, _, true) => State::read(state_file).map(Some),
        (true, _, false) => Err(refused!("cannot resume: {name} does not exist; omit --resume")),
        (false, true, _) => remove(state_file).map(|()| None),
        (false, false, false) => Ok(None),
        (false, false, true) => Err(refused!(
            "an interrupted import left {name}: continue with --resume, or start over with --restart"
        )),
    }
}

/// The cluster's ID, which distinguishes clusters with the same name. Any token may read it.
pub(super) fn cluster_id_of(target: &Target) -> Result<String> {
    Ok(hex::encode(&target.client()?.cluster_id()?))
}

/// Warns before resuming a file from an older release, which did not record the cluster's ID.
pub(super) fn warn_about_missing_cluster_id(begun: &Path) {
    note::say(format_args!(
        "note: {} was written by an older release and has no cluster ID; if this is a different cluster with the \
         same name, stop now and start over with --restart",
        begun.display()
    ));
}

fn remove(state_file: &Path) -> Result {
    match fs::remove_file(state_file) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(refused!("cannot remove {}: {error}", state_file.display())),
    }
}

/// Validates a whole file and prints its warnings, before anything is written.
fn check_and_warn(mut source: ImportReader<'_>, progress: Option<Progress>) -> Result<SequenceCheck> {
    let found = source.check(|offset| progress.iter().for_each(|progress| progress.at(offset)))?;
    drop(progress);
    source.print_warnings();
    Ok(found)
}

/// Pairs that are written in one batch.
#[derive(Default)]
struct Chunk {
    pairs: Pairs,
    /// The number of input lines, including duplicate keys.
    lines: u64,
    bytes: usize,
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.pairs.len() >= CHUNK_KEYS || self.bytes >= CHUNK_BYTES
    }
}

/// The progress of an import after a chunk.
struct ImportProgress {
    /// All lines before this offset have been written.
    offset: u64,
    keys: u64,
    /// The SHA-256 of the lines before `offset`.
    digest: String,
    /// The last key in the chunk that has no deadline.
    last_key: Option<Bytes>,
}

struct Import<'c> {
    client: &'c Client,
    on_timeout: OnTimeout,
    /// Whether each chunk is checked for values that it would replace.
    checks_chunks: bool,
    /// Whether the puts are unconditional.
    overwrite: bool,
    own: OwnRows,
    /// Whether each chunk is added to `own`. A file's rows are known in advance.
    records_rows: bool,
    /// The number of acknowledged pairs, including duplicates and those of earlier attempts.
    keys: u64,
    chunk: Chunk,
    counters: Counters,
    /// The running SHA-256 of all lines before the current one.
    digest: Context,
}

impl<'c> Import<'c> {
    fn new(client: &'c Client, on_timeout: OnTimeout, overwrite: bool) -> Self {
        Self {
            client,
            on_timeout,
            checks_chunks: false,
            overwrite,
            own: OwnRows::new(),
            records_rows: false,
            keys: 0,
            chunk: Chunk::default(),
            counters: Counters::default(),
            digest: Context::new(&SHA256),
        }
    }

    fn digest_so_far(&self) -> String {
        hex::encode(self.digest.clone().finish().as_ref())
    }

    /// Skips the lines that an earlier attempt has imported.
    fn skip_imported(&mut self, state: &State, source: &mut ImportReader<'_>, name: &str) -> Result {
        self.keys = state.keys;
        while source.offset() < state.offset
            && let Some(line) = source.next(0)?
        {
            source.hold_back(&mut self.counters, &line, self.keys)?;
            self.digest.update(source.last());
        }
        // Older releases recorded no digest.
        let is_same = state.digest.as_ref().is_none_or(|digest| *digest == self.digest_so_far());
        if source.offset() == state.offset && is_same { Ok(()) } else { Err(changed(name)) }
    }

    /// Imports the rest of a file, and saves the progress. The state file is written first, so that nothing is imported
    /// if the state file cannot be written.
    fn put_file(
        &mut self,
        source: &mut ImportReader<'_>,
        mut state: State,
        state_file: &Path,
        name: &str,
    ) -> Result {
        let unwritable = |error: io::Error, then: String| {
            refused!("cannot write {}: {error}; {then}", state_file.display())
        };
        state.digest = Some(self.digest_so_far());
        state.write(state_file).map_err(|error| {
            let nothing = if state.keys == 0 { "nothing" } else { "nothing more" };
            unwritable(
                error,
                format!("{nothing} was imported. To import without a state file, run `import - < {name}`"),
            )
        })?;
        let progress = Progress::of_bytes("importing", state.bytes);
        let put = self.put_all(source, &mut SequenceCheck::of_checked(state.keys), name, |done| {
            let ImportProgress { offset, keys, digest, last_key } = done;
            progress.at(offset);
            state = State { offset, keys, digest: Some(digest), last_key, ..state.clone() };
            let then = || format!("{keys} keys were imported; rerun with --resume to continue");
            state.write(state_file).map_err(|error| unwritable(error, then()))
        });
        if put.is_err() && self.keys == 0 {
            // Remove the state file, because there is nothing to resume. A failure to remove it must not hide the first
            // error.
            let _ = remove(state_file);
        }
        put
    }

    /// Writes all remaining pairs. Calls `on_progress` after each chunk.
    fn put_all(
        &mut self,
        source: &mut ImportReader<'_>,
        order: &mut SequenceCheck,
        name: &str,
        mut on_progress: impl FnMut(ImportProgress) -> Result,
    ) -> Result {
        let offset = source.offset();
        loop {
            let before = source.offset();
            let line = source.next(self.keys)?;
            if (line.is_none() || self.chunk.is_full()) && self.chunk.lines > 0 {
                let last = self.chunk.pairs.iter().rfind(|(_, (_, deadline_ms))| *deadline_ms == 0);
                let last_key = last.map(|(key, _)| key.clone());
                self.put_chunk()?;
                on_progress(ImportProgress {
                    offset: before,
                    keys: self.keys,
                    digest: self.digest_so_far(),
                    last_key,
                })?;
            }
            let Some(line) = line else { break };
            self.digest.update(source.last());
            // Only exports have a header and an end marker. The skipped part of a resumed file has already been
            // validated.
            source.check_order(order, &line, self.keys)?;
            self.chunk.lines += u64::from(matches!(line, Line::Pair(..)));
            if !source.hold_back(&mut self.counters, &line, self.keys)?
                && let Line::Pair(key, value, deadline_ms) = line
            {
                self.chunk.bytes += key.len() + value.len();
                self.chunk.pairs.insert(key, (value, deadline_ms));
            }
        }
        let is_complete = offset > 0 || order.end().is_ok();
        if !is_complete {
            let except =
                if self.counters.iter().next().is_some() { ", except for spread counters" } else { "" };
            return Err(refused!("{name} is truncated; the {} keys in it were imported{except}", self.keys));
        }
        self.counters.check_selected_by(source.exported_prefix()).map_err(Failure::Refused)?;
        if !self.overwrite {
            overwrites::check_counters(self.client, &self.counters, self.keys)?;
        }
        counters::replace(self.client, self.counters.iter(), self.overwrite, self.on_timeout).map_err(|error| {
            let done = "all keys were imported except for some spread counters, which also need read permission; \
                        rerun with --resume to continue (from stdin, start over)";
            Failure::Interrupted { error, done: done.to_owned() }
        })
    }

    fn put_chunk(&mut self) -> Result {
        let chunk = std::mem::take(&mut self.chunk);
        let (mut pairs, mut compares) = (chunk.pairs, self.checks_chunks);
        if self.records_rows {
            self.own.extend(pairs.iter().map(|(key, state)| overwrites::digest(key, state)));
        }
        for _ in 0..chunks::ATTEMPTS {
            let replaced =
                if compares { overwrites::remove_stored(self.client, &mut pairs)? } else { BTreeMap::new() };
            let foreign = replaced.iter().find(|(_, stored)| !self.own.contains(&stored.digest));
            overwrites::refuse(foreign.map(|(key, _)| key), self.keys)?;
            if self.write(&pairs, &replaced)? {
                self.keys += chunk.lines;
                return Ok(());
            }
            // A key exists. That is harmless only if it has an imported value.
            compares = true;
        }
        Err(Failure::Refused(
            "cannot continue: another client keeps writing the imported keys; stop it".to_owned(),
        ))
    }

    /// Returns false if a condition may have failed.
    fn write(&self, pairs: &Pairs, replaced: &BTreeMap<Bytes, Stored>) -> Result<bool> {
        let puts =
            pairs.iter().map(|(key, (value, at_ms))| (key.clone(), value.clone(), chunks::expiry_at(*at_ms)));
        let version = |key: &Bytes| replaced.get(key).map_or(0, |stored| stored.version);
        let written = match self.overwrite {
            false => chunks::put_if(self.client, puts.collect(), version, self.on_timeout),
            true => chunks::put(self.client, puts.collect(), self.on_timeout).map(|()| true),
        };
        written.map_err(|error| {
            let done = match self.keys {
                0 => "some keys may have been written; run the import again".to_owned(),
                keys => format!(
                    "{keys} keys were imported; rerun with --resume to continue (from stdin, start over)"
                ),
            };
            Failure::Interrupted { error, done }
        })
    }
}

/// The progress of an import: the contents of its state file.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct State {
    cluster_name: String,
    /// The cluster's ID, which distinguishes clusters with the same name. `None` if an older release wrote the state.
    cluster_id: Option<String>,
    columns: Columns,
    /// The input's length, to detect a changed file.
    bytes: u64,
    /// All lines before this offset have been written. For a table, it is an offset in the converted lines.
    offset: u64,
    keys: u64,
    /// The SHA-256 of the lines before `offset`.
    digest: Option<String>,
    /// A key of the last chunk.
    last_key: Option<Bytes>,
}

impl State {
    /// Whether the recorded file length, flags and cluster match `new`.
    fn can_resume_as(&self, new: &Self) -> bool {
        (self.cluster_id.is_none() || self.cluster_id == new.cluster_id)
            && (&self.cluster_name, &self.columns, self.bytes) == (&new.cluster_name, &new.columns, new.bytes)
    }

    fn read(path: &Path) -> Result<Self> {
        let unreadable =
            |reason: String| refused!("cannot read {}: {reason}; start over with --restart", path.display());
        let text = fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
        let value: Value = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
        let number = |name: &str| {
            value[name].as_u64().ok_or_else(|| unreadable(format!("the field {name} is missing")))
        };
        let text = |name: &str| value[name].as_str().map(str::to_owned);
        let texts = |name: &str| -> Vec<String> {
            value[name]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect()
        };
        let types = ColumnTypes {
            declared: texts("types")
                .iter()
                .map(|text| text.parse())
                .collect::<Result<_, String>>()
                .map_err(unreadable)?,
            infer_types: value["infer_types"].as_bool().unwrap_or_default(),
            null_texts: texts("null_texts"),
        };
        if value.get("cluster_id").is_some_and(Value::is_null) {
            return Err(unreadable("it has no cluster ID".to_owned()));
        }
        Ok(Self {
            cluster_name: text("cluster_name").unwrap_or_default(),
            cluster_id: text("cluster_id"),
            columns: Columns {
                key_column: text("key_column"),
                key_template: text("key_template"),
                value_column: text("value_column"),
                // Earlier releases did not write these fields.
                whole_row: value["whole_row"].as_bool().unwrap_or_default(),
                key_prefix: text("key_prefix").filter(|prefix| !prefix.is_empty()),
                separator: text("separator").and_then(|name| Separator::from_str(&name, false).ok()),
                spaces: text("spaces")
                    .and_then(|name| Spaces::from_str(&name, false).ok())
                    .unwrap_or_default(),
                dialect: text("dialect")
                    .and_then(|name| Dialect::from_str(&name, false).ok())
                    .unwrap_or_default(),
                extended_json: text("extended_json")
                    .and_then(|name| ExtendedJson::from_str(&name, false).ok())
                    .unwrap_or(ExtendedJson::Keep),
                last_wins: value["last_wins"].as_bool().unwrap_or_default(),
                skip_queues: value["skip_queues"].as_bool().unwrap_or_default(),
                keep_totals: value["keep_totals"].as_bool().unwrap_or_default(),
                types,
            },
            bytes: number("bytes")?,
            offset: number("offset")?,
            keys: number("keys")?,
            digest: text("digest"),
            last_key: text("last_key").and_then(|key| BASE64_STANDARD.decode(key).ok()).map(Bytes::from),
        })
    }

    /// Replaces the file atomically, so that an interruption leaves it readable.
    fn write(&self, path: &Path) -> io::Result<()> {
        let text = json!({
            "cluster_name": self.cluster_name,
            "cluster_id": self.cluster_id,
            "key_column": self.columns.key_column,
            "key_template": self.columns.key_template,
            "skip_queues": self.columns.skip_queues,
            "keep_totals": self.columns.keep_totals,
            "value_column": self.columns.value_column,
            "whole_row": self.columns.whole_row,
            "key_prefix": self.columns.key_prefix,
            "separator": self.columns.separator.and_then(|it| Some(it.to_possible_value()?.get_name().to_owned())),
            "spaces": self.columns.spaces.to_possible_value().map(|value| value.get_name().to_owned()),
            "extended_json": self.columns.extended_json.to_possible_value().map(|it| it.get_name().to_owned()),
            "dialect": self.columns.dialect.to_possible_value().map(|it| it.get_name().to_owned()),
            "last_wins": self.columns.last_wins,
            "types": self.columns.types.declared.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "infer_types": self.columns.types.infer_types,
            "null_texts": self.columns.types.null_texts,
            "bytes": self.bytes,
            "offset": self.offset,
            "keys": self.keys,
            "digest": self.digest,
            "last_key": self.last_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
        });
        crate::save::replace(path, &format!("{text}\n"), crate::save::Secrecy::Secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::lines::{Header, end_line, pair_line};

    /// Returns the number of distinct keys, and the number of keys that appear more than once.
    fn check_text(text: &str, columns: &Columns) -> Result<(u64, u64), String> {
        let found = ImportReader::open(text.as_bytes(), columns, "f")
            .and_then(|mut source| source.check(|_| ()))
            .map_err(|error| error.message().unwrap())?;
        Ok((found.keys(), found.duplicate_keys()))
    }

    #[test]
    fn validation_refuses_only_an_export_whose_prefix_divides_a_counter() {
        let export = |prefix: &str| {
            let header = json!({ "krita_export": 1, "prefix": prefix });
            let cell = json!({ "key": "fees{~12}", "value": "5" });
            format!("{header}\n{cell}\n{}\n", end_line(1))
        };
        for key_prefix in ["", "copy/"] {
            let columns = Columns { key_prefix: Some(key_prefix.to_owned()), ..Columns::default() };
            assert_eq!(check_text(&export("fees"), &columns), Ok((1, 0)));
            let refusal = check_text(&export("fees{~1"), &columns).unwrap_err();
            assert!(
                refusal.contains("only some cells") && refusal.ends_with("nothing was imported"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn keys_of_a_queue_are_refused_or_skipped() {
        let job = [&krita_proto::queue::partition_prefix("mail", 0)[..], b"ready/1.kq"].concat();
        let file = format!("{}\n{}\n", pair_line(b"a", b"v", 1), pair_line(&job, b"v", 1));
        for key_prefix in [None, Some("copy/".to_owned())] {
            let columns = Columns { key_prefix, ..Columns::default() };
            assert!(check_text(&file, &columns).unwrap_err().contains("--skip-queues"));
            let mut source =
                ImportReader::open(file.as_bytes(), &Columns { skip_queues: true, ..columns }, "f").unwrap();
            assert_eq!(source.check(|_| ()).unwrap().skipped, 1);
        }
    }

    fn check_lines(lines: &[String]) -> Result<(u64, u64), String> {
        check_text(&(lines.join("\n") + "\n"), &Columns::default())
    }

    #[test]
    fn truncated_or_malformed_export_is_rejected() {
        let header = Header { cluster_name: "c".to_owned(), cluster_id: None, prefix: Bytes::new() }.line();
        let pair = |key: &str| pair_line(key.as_bytes(), b"v", 1);
        let whole = vec![header.clone(), pair("a"), pair("b"), end_line(2)];
        assert_eq!(check_lines(&whole), Ok((2, 0)));
        assert_eq!(check_lines(&whole[1..3]), Ok((2, 0)), "plain pairs need no header or end marker");
        for (lines, reason) in [
            (whole[..3].to_vec(), "truncated"),
            (vec![header.clone(), pair("a"), end_line(2)], "line 3: the export's end marker counts 2 keys"),
            ([&whole[..], &[pair("c")]].concat(), "line 5: unexpected data"),
            (vec![pair("a"), header.clone()], "unexpected export header"),
            (vec![header, "{\"key\":\"a\"}".to_owned()], "line 2: missing field \"value\""),
        ] {
            let error = check_lines(&lines).unwrap_err();
            assert!(error.contains(reason) && error.contains("nothing was imported"), "{error}");
        }
    }

    #[test]
    fn duplicate_keys_require_the_last_wins_flag() {
        let column = Columns { key_column: Some("country".to_owned()), ..Columns::default() };
        let table = "id,country\n1,DE\n2,FR\n3,DE\n4,DE\n5,FR\n6,IT\n";
        let error = check_text(table, &column).expect_err("two rows would be lost");
        assert!(error.starts_with("f, line 4: duplicate key \"DE\" (first on line 2)"), "{error}");
        assert!(error.contains("--last-wins") && error.ends_with("nothing was imported"), "{error}");
        assert_eq!(check_text(table, &Columns { last_wins: true, ..column.clone() }), Ok((3, 2)));
        for text in
            ["[{\"country\":\"DE\"},{\"country\":\"DE\"}]", "{\"country\":\"DE\"}\n{\"country\":\"DE\"}"]
        {
            assert!(check_text(text, &column).unwrap_err().contains("--key-template"), "{text}");
        }
    }

    #[test]
    fn import_resumes_only_in_the_same_cluster() {
        let of = |name: &str, id: Option<&str>| State {
            cluster_name: name.to_owned(),
            cluster_id: id.map(str::to_owned),
            ..State::default()
        };
        let here = of("c", Some("1"));
        assert!(here.can_resume_as(&here) && !of("c", Some("2")).can_resume_as(&here));
        // An older release recorded only the cluster's name.
        assert!(of("c", None).can_resume_as(&here) && !of("d", None).can_resume_as(&here));
    }

    #[test]
    fn state_file_round_trips() {
        let path = std::env::temp_dir().join(format!("krita-import-{}", std::process::id()));
        let columns = Columns {
            extended_json: ExtendedJson::Convert,
            key_column: Some("id".to_owned()),
            key_template: Some("<#>".to_owned()),
            keep_totals: true,
            skip_queues: true,
            value_column: None,
            whole_row: true,
            key_prefix: Some("p/".to_owned()),
            last_wins: true,
            separator: Some(Separator::Tab),
            spaces: Spaces::Keep,
            dialect: Dialect::PostgresCsv,
            types: ColumnTypes {
                declared: vec!["a=b=number-comma".parse().unwrap()],
                infer_types: true,
                null_texts: vec!["NA".to_owned()],
            },
        };
        let (cluster_name, cluster_id) = ("c".to_owned(), Some("1".to_owned()));
        let (digest, last_key) = (Some("d".to_owned()), Some(Bytes::from_static(&[0, 255])));
        let state =
            State { cluster_name, cluster_id, columns, bytes: 10, offset: 70, keys: 3, digest, last_key };
        state.write(&path).unwrap();
        assert_eq!(State::read(&path).unwrap(), state);
        let unknown = "{\"bytes\":1,\"offset\":1,\"keys\":1,\"cluster_id\":null}";
        for text in ["{\"bytes\":1,\"offset\":2}", unknown] {
            fs::write(&path, text).unwrap();
            assert!(matches!(State::read(&path), Err(Failure::Refused(_))), "{text}");
        }
        fs::remove_file(&path).unwrap();
    }
}
