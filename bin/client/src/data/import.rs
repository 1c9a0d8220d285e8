//! `import`: puts the keys and values of a file, piece by piece.
//!
//! A file is read twice: first all of it is checked, then it is put. How far that is stands in `FILE.import-state`
//! after each piece, so that an interrupted import goes on there; a piece that was put twice is put once.
//!
//! A key that comes more than once has its last value in the end. In a table that is mostly a wrong column, and is
//! refused.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufReader};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use clap::ValueEnum;
use kritaclient::Error;
use kritaclient::blocking::Client;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};

use super::arguments::AgainArguments;
use super::export::beside;
use super::forms::Columns;
use super::lines::Line;
use super::order::Order;
use super::source::Source;
use super::spaces::Spaces;
use super::write::open;
use crate::connection::{OnTimeout, Target};
use crate::failure::Failure;
use crate::note;
use crate::output::{Printer, shown};
use crate::pieces::{self, PIECE_BYTES, PIECE_KEYS};
use crate::progress::Progress;

/// Checks a file, and counts.
pub(super) fn check(file: &Path, columns: &Columns, print: &mut Printer<'_>) -> Result<(), Failure> {
    let found = if file == Path::new("-") {
        check_and_warn(Source::open(io::stdin().lock(), columns, "stdin")?, None)?
    } else {
        let progress = Progress::of_bytes("checking", length(file)?);
        let source = Source::open(BufReader::new(open(file)?), columns, &file.display().to_string())?;
        check_and_warn(source, Some(progress))?
    };
    report(print, file, &found, true)
}

/// Imports a file, or stdin.
pub(super) fn run(
    file: &Path,
    columns: &Columns,
    again: AgainArguments,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result<(), Failure> {
    if file == Path::new("-") {
        if again.resume {
            return Err(Failure::Usage("--resume needs a file: stdin cannot be read twice".to_owned()));
        }
        let mut import = Import::new(target.client()?, target.on_timeout());
        let mut source = Source::open(io::stdin().lock(), columns, "stdin")?;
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
    let new = State {
        cluster_name: target.options()?.cluster_name,
        cluster_id: Some(cluster_of(target)?),
        columns: columns.clone(),
        bytes,
        ..State::default()
    };
    let client = target.client()?;
    let state = match begun(&state_file, again)? {
        Some(begun) if !begun.may_go_on_as(&new) => return Err(changed(&name)),
        Some(begun) => {
            if begun.cluster_id.is_none() {
                say_that_a_name_decides(&state_file);
            }
            check_that_it_is_there(client, &begun, &name)?;
            State { cluster_id: new.cluster_id, ..begun }
        }
        None => new,
    };
    let source = || Source::open(BufReader::new(open(file)?), columns, &name);
    let found = check_and_warn(source()?, Some(Progress::of_bytes("checking", bytes)))?;
    let (mut import, mut source) = (Import::new(client, target.on_timeout()), source()?);
    import.skip_imported(&state, &mut source, &name)?;
    import.put_file(&mut source, state, &state_file, &name)?;
    if import.keys != found.pairs {
        return Err(Failure::Refused(format!(
            "{name} changed during the import: {} keys were written, but it had {}; start over with --restart",
            import.keys, found.pairs
        )));
    }
    remove(&state_file)?;
    report(print, file, &found, false)
}

/// What an earlier attempt put may have been deleted since, by somebody who wanted to begin anew.
fn check_that_it_is_there(client: &Client, begun: &State, name: &str) -> Result<(), Failure> {
    let Some(last) = &begun.last_key else { return Ok(()) };
    match client.get(last.clone()) {
        // Who may only write cannot look.
        Ok(Some(_)) | Err(Error::Denied(_)) => Ok(()),
        Ok(None) => Err(Failure::Refused(format!(
            "cannot resume: the key {} was imported from {name} but has since been deleted; start over with --restart",
            shown(last)
        ))),
        Err(error) => Err(error.into()),
    }
}

fn changed(name: &str) -> Failure {
    Failure::Refused(format!(
        "cannot resume: {name}, the flags or the cluster changed since the import started; start over with --restart"
    ))
}

fn report(print: &mut Printer<'_>, file: &Path, found: &Order, dry_run: bool) -> Result<(), Failure> {
    let (name, keys) = (file.display().to_string(), found.keys());
    match found.keys_again() {
        0 => {}
        1 => note::say(format_args!("note: one key appears more than once in {name}; its last value wins")),
        again => note::say(format_args!(
            "note: {again} keys appear more than once in {name}; the last value of each wins"
        )),
    }
    let verb = if dry_run { "would import" } else { "imported" };
    print.result(
        |out| writeln!(out, "{verb} {keys} keys from {name}"),
        || json!({ "file": name, "keys": keys, "dry_run": dry_run }),
    )?;
    Ok(())
}

fn length(file: &Path) -> Result<u64, Failure> {
    match open(file)?.metadata() {
        Ok(found) if found.is_file() => Ok(found.len()),
        Ok(found) if found.is_dir() => {
            Err(Failure::Refused(format!("{} is a directory: specify a file", file.display())))
        }
        Ok(_) => Err(Failure::Refused(format!(
            "{} is not a regular file: read it from stdin with `import - < {0}`",
            file.display()
        ))),
        Err(error) => Err(Failure::Refused(format!("cannot read {}: {error}", file.display()))),
    }
}

/// What an interrupted import left, if it shall be gone on with.
fn begun(state_file: &Path, again: AgainArguments) -> Result<Option<State>, Failure> {
    let name = state_file.display();
    match (again.resume, again.restart, state_file.exists()) {
        (true, _, true) => State::read(state_file).map(Some),
        (true, _, false) => {
            Err(Failure::Refused(format!("cannot resume: {name} does not exist; omit --resume")))
        }
        (false, true, _) => remove(state_file).map(|()| None),
        (false, false, false) => Ok(None),
        (false, false, true) => Err(Failure::Refused(format!(
            "an interrupted import left {name}: continue with --resume, or start over with --restart"
        ))),
    }
}

/// The id of the cluster, by which it differs from others of the same name. Every token may ask for it.
pub(super) fn cluster_of(target: &Target) -> Result<String, Failure> {
    Ok(hex::encode(&target.client()?.cluster_id()?))
}

/// Warns before a file is gone on with that an earlier release has begun, which did not note the cluster's id.
pub(super) fn say_that_a_name_decides(begun: &Path) {
    note::say(format_args!(
        "note: {} was written by an older release and has no cluster ID; if this is a different cluster with the \
         same name, stop now and start over with --restart",
        begun.display()
    ));
}

fn remove(state_file: &Path) -> Result<(), Failure> {
    match fs::remove_file(state_file) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Failure::Refused(format!("cannot remove {}: {error}", state_file.display()))),
    }
}

/// Validates a whole file and prints its warnings, before anything is written.
fn check_and_warn(mut source: Source<'_>, progress: Option<Progress>) -> Result<Order, Failure> {
    let found = source.check(|offset| progress.iter().for_each(|progress| progress.at(offset)))?;
    drop(progress);
    source.print_warnings();
    Ok(found)
}

/// Pairs that are put together.
#[derive(Default)]
struct Piece {
    /// A key that comes again has its last value and deadline.
    pairs: BTreeMap<Bytes, (Bytes, u64)>,
    /// On so many lines.
    lines: u64,
    bytes: usize,
}

impl Piece {
    fn is_full(&self) -> bool {
        self.pairs.len() >= PIECE_KEYS || self.bytes >= PIECE_BYTES
    }
}

/// How far an import is after a piece.
struct Done {
    /// All lines before this byte are put.
    offset: u64,
    keys: u64,
    /// Of these lines.
    digest: String,
    /// The last key of the piece that does not expire.
    last_key: Option<Bytes>,
}

struct Import<'c> {
    client: &'c Client,
    on_timeout: OnTimeout,
    /// Acknowledged, those before this attempt included; one that comes again counts again.
    keys: u64,
    piece: Piece,
    /// Of all lines before the one that was read last.
    digest: Context,
}

impl<'c> Import<'c> {
    fn new(client: &'c Client, on_timeout: OnTimeout) -> Self {
        Self { client, on_timeout, keys: 0, piece: Piece::default(), digest: Context::new(&SHA256) }
    }

    fn digest_so_far(&self) -> String {
        hex::encode(self.digest.clone().finish().as_ref())
    }

    /// Skips the lines that an earlier attempt has imported.
    fn skip_imported(&mut self, state: &State, source: &mut Source<'_>, name: &str) -> Result<(), Failure> {
        self.keys = state.keys;
        while source.offset() < state.offset && source.next(0)?.is_some() {
            self.digest.update(source.last());
        }
        // Earlier releases noted no digest.
        let is_same = state.digest.as_ref().is_none_or(|digest| *digest == self.digest_so_far());
        if source.offset() == state.offset && is_same { Ok(()) } else { Err(changed(name)) }
    }

    /// Puts what is left of a file, and notes how far it is: first that it begins, for where that cannot be written
    /// nothing shall be put.
    fn put_file(
        &mut self,
        source: &mut Source<'_>,
        mut state: State,
        state_file: &Path,
        name: &str,
    ) -> Result<(), Failure> {
        let unwritable = |error: io::Error, then: String| {
            Failure::Refused(format!("cannot write {}: {error}; {then}", state_file.display()))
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
        let put = self.put_all(source, &mut Order::of_checked(state.keys), name, |done| {
            let Done { offset, keys, digest, last_key } = done;
            progress.at(offset);
            state = State { offset, keys, digest: Some(digest), last_key, ..state.clone() };
            let then = || format!("{keys} keys were imported; rerun with --resume to continue");
            state.write(state_file).map_err(|error| unwritable(error, then()))
        });
        if put.is_err() && self.keys == 0 {
            // There is nothing to go on with. The first error counts.
            let _ = remove(state_file);
        }
        put
    }

    /// Puts all that is left. After each piece `at` is told how far it is.
    fn put_all(
        &mut self,
        source: &mut Source<'_>,
        order: &mut Order,
        name: &str,
        mut at: impl FnMut(Done) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let offset = source.offset();
        loop {
            let before = source.offset();
            let line = source.next(self.keys)?;
            if (line.is_none() || self.piece.is_full()) && !self.piece.pairs.is_empty() {
                let last = self.piece.pairs.iter().rfind(|(_, (_, deadline_ms))| *deadline_ms == 0);
                let last_key = last.map(|(key, _)| key.clone());
                self.put_piece()?;
                at(Done { offset: before, keys: self.keys, digest: self.digest_so_far(), last_key })?;
            }
            let Some(line) = line else { break };
            self.digest.update(source.last());
            // From elsewhere, a file has neither first nor last line; what was checked before is in order.
            source.check_order(order, &line, self.keys)?;
            if let Line::Pair(key, value, deadline_ms) = line {
                self.piece.bytes += key.len() + value.len();
                self.piece.lines += 1;
                self.piece.pairs.insert(key, (value, deadline_ms));
            }
        }
        let is_whole = offset > 0 || order.end().is_ok();
        if is_whole {
            return Ok(());
        }
        Err(Failure::Refused(format!("{name} is truncated; the {} keys in it were imported", self.keys)))
    }

    fn put_piece(&mut self) -> Result<(), Failure> {
        let piece = std::mem::take(&mut self.piece);
        let puts = piece
            .pairs
            .into_iter()
            .map(|(key, (value, deadline_ms))| (key, value, pieces::expiry_at(deadline_ms)));
        if let Err(error) = pieces::put(self.client, puts.collect(), self.on_timeout) {
            let done = match self.keys {
                0 => "some keys may have been written; run the import again".to_owned(),
                keys => format!(
                    "{keys} keys were imported; rerun with --resume to continue (from stdin, start over)"
                ),
            };
            return Err(Failure::Interrupted { error, done });
        }
        self.keys += piece.lines;
        Ok(())
    }
}

/// How far an import is: the contents of its state file.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct State {
    cluster_name: String,
    /// Names are often alike. `None` in what an earlier release wrote.
    cluster_id: Option<String>,
    columns: Columns,
    /// The length of the file, by which another one is told from it.
    bytes: u64,
    /// All lines before this byte are put; of a table, the lines that are made of it.
    offset: u64,
    keys: u64,
    /// Of these lines.
    digest: Option<String>,
    /// One of the keys that were put last.
    last_key: Option<Bytes>,
}

impl State {
    /// Whether it is of the same file, flags and cluster, as far as it says.
    fn may_go_on_as(&self, new: &Self) -> bool {
        (self.cluster_id.is_none() || self.cluster_id == new.cluster_id)
            && (&self.cluster_name, &self.columns, self.bytes) == (&new.cluster_name, &new.columns, new.bytes)
    }

    fn read(path: &Path) -> Result<Self, Failure> {
        let unreadable = |reason: String| {
            Failure::Refused(format!("cannot read {}: {reason}; start over with --restart", path.display()))
        };
        let text = fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
        let value: Value = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
        let number = |name: &str| {
            value[name].as_u64().ok_or_else(|| unreadable(format!("the field {name} is missing")))
        };
        let text = |name: &str| value[name].as_str().map(str::to_owned);
        if value.get("cluster_id").is_some_and(Value::is_null) {
            return Err(unreadable("it has no cluster ID".to_owned()));
        }
        Ok(Self {
            cluster_name: text("cluster_name").unwrap_or_default(),
            cluster_id: text("cluster_id"),
            columns: Columns {
                key_column: text("key_column"),
                value_column: text("value_column"),
                // Earlier releases did not write these.
                whole_row: value["whole_row"].as_bool().unwrap_or_default(),
                key_prefix: text("key_prefix").unwrap_or_default(),
                spaces: text("spaces")
                    .and_then(|name| Spaces::from_str(&name, false).ok())
                    .unwrap_or_default(),
                last_wins: value["last_wins"].as_bool().unwrap_or_default(),
            },
            bytes: number("bytes")?,
            offset: number("offset")?,
            keys: number("keys")?,
            digest: text("digest"),
            last_key: text("last_key").and_then(|key| BASE64_STANDARD.decode(key).ok()).map(Bytes::from),
        })
    }

    /// Replaces it whole, so that it can be read at any moment.
    fn write(&self, path: &Path) -> io::Result<()> {
        let text = json!({
            "cluster_name": self.cluster_name,
            "cluster_id": self.cluster_id,
            "key_column": self.columns.key_column,
            "value_column": self.columns.value_column,
            "whole_row": self.columns.whole_row,
            "key_prefix": self.columns.key_prefix,
            "spaces": self.columns.spaces.to_possible_value().map(|value| value.get_name().to_owned()),
            "last_wins": self.columns.last_wins,
            "bytes": self.bytes,
            "offset": self.offset,
            "keys": self.keys,
            "digest": self.digest,
            "last_key": self.last_key.as_ref().map(|key| BASE64_STANDARD.encode(key)),
        });
        let new = beside(path, ".new");
        fs::write(&new, format!("{text}\n"))?;
        fs::rename(&new, path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::lines::{Header, end_line, pair_line};

    /// How many keys there are, and how many of them come more than once.
    fn check_text(text: &str, columns: &Columns) -> Result<(u64, u64), String> {
        let found = Source::open(text.as_bytes(), columns, "f")
            .and_then(|mut source| source.check(|_| ()))
            .map_err(|error| error.message().unwrap())?;
        Ok((found.keys(), found.keys_again()))
    }

    fn check_lines(lines: &[String]) -> Result<(u64, u64), String> {
        check_text(&(lines.join("\n") + "\n"), &Columns::default())
    }

    #[test]
    fn a_file_is_whole_or_refused() {
        let header = Header { cluster_name: "c".to_owned(), cluster_id: None, prefix: Bytes::new() }.line();
        let pair = |key: &str| pair_line(key.as_bytes(), b"v", 1);
        let whole = vec![header.clone(), pair("a"), pair("b"), end_line(2)];
        assert_eq!(check_lines(&whole), Ok((2, 0)));
        assert_eq!(check_lines(&whole[1..3]), Ok((2, 0)), "a list from elsewhere needs no ends");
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
    fn a_table_has_no_key_twice_unless_the_last_shall_win() {
        let column = Columns { key_column: Some("country".to_owned()), ..Columns::default() };
        let table = "id,country\n1,DE\n2,FR\n3,DE\n4,DE\n5,FR\n6,IT\n";
        let error = check_text(table, &column).expect_err("two rows would be lost");
        assert!(error.starts_with("f, line 4: duplicate key \"DE\" (first on line 2)"), "{error}");
        assert!(error.contains("--last-wins") && error.ends_with("nothing was imported"), "{error}");
        assert_eq!(check_text(table, &Columns { last_wins: true, ..column.clone() }), Ok((3, 2)));
        for text in
            ["[{\"country\":\"DE\"},{\"country\":\"DE\"}]", "{\"country\":\"DE\"}\n{\"country\":\"DE\"}"]
        {
            assert_eq!(check_text(text, &column), Ok((1, 1)), "{text}");
        }
    }

    #[test]
    fn an_import_goes_on_in_its_own_cluster_alone() {
        let of = |name: &str, id: Option<&str>| State {
            cluster_name: name.to_owned(),
            cluster_id: id.map(str::to_owned),
            ..State::default()
        };
        let here = of("c", Some("1"));
        assert!(here.may_go_on_as(&here) && !of("c", Some("2")).may_go_on_as(&here));
        // An earlier release knew its cluster by the name alone.
        assert!(of("c", None).may_go_on_as(&here) && !of("d", None).may_go_on_as(&here));
    }

    #[test]
    fn a_state_reads_back() {
        let path = std::env::temp_dir().join(format!("krita-import-{}", std::process::id()));
        let columns = Columns {
            key_column: Some("id".to_owned()),
            value_column: None,
            whole_row: true,
            key_prefix: "p/".to_owned(),
            last_wins: true,
            spaces: Spaces::Keep,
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
