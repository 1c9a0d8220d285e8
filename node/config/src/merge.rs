//! From texts to checked values: reads `krita.yaml`, lays variables and flags over it, and judges every value
//! by the table of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Sources;
use super::document::entries;
use super::keys::{KEYS, Key, Kind, nearest};
use super::syntax::explained;

/// Prefix of the variables.
const VARIABLE_PREFIX: &str = "KRITA_";

/// Variables that are the client's and mean nothing to a node.
const VARIABLES_OF_CLIENTS: [&str; 3] = ["KRITA_HOST", "KRITA_OUTPUT", "KRITA_TIMEOUT_MS"];

/// Keys that an empty variable unsets. For all others it counts as not set, since compose files and units hand on what
/// nobody typed: no node shall lose its peers or its token by that.
const UNSET_BY_EMPTY_VARIABLES: [&str; 2] = ["KRITA_LOG_FILE", "KRITA_ZONE"];

/// Larger files are no configuration.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// The text of a value, and what a path in it is relative to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Given {
    pub(super) text: String,
    pub(super) relative_to: Option<PathBuf>,
    /// The place in the file, the variable or the flag that it comes from; empty: a default.
    pub(super) at: String,
}

/// Every key that has a value, checked by the table.
pub(super) struct Merged {
    pub(super) values: BTreeMap<&'static str, Given>,
    pub(super) warnings: Vec<String>,
    /// What is wrong so far.
    pub(super) errors: Vec<String>,
    /// The keys whose values are wrong or missing; what stands for them in `values` is a default, or empty.
    pub(super) faulty: BTreeSet<&'static str>,
}

/// Lays the sources over one another. Fails only if the file cannot be read at all.
pub(super) fn merge(sources: Sources<'_>) -> Result<Merged, Vec<String>> {
    let folder = sources.file.and_then(|(path, _)| path.parent()).map(Path::to_owned);
    let mut values = BTreeMap::new();
    for key in &KEYS {
        if let Some(default) = key.default {
            let given = Given { text: default.to_owned(), relative_to: folder.clone(), at: String::new() };
            values.insert(key.name, given);
        }
    }
    let mut merger = Merger { values, ..Merger::default() };
    for (name, text) in sources.fallbacks {
        merger.give_by_name(name, text, &format!("{name} from admin.token"));
    }
    if let Some((path, text)) = sources.file {
        merger.give_file(path, text, folder.as_deref())?;
    }
    merger.give_environment(sources.environment);
    for (flag, text) in sources.flags {
        let name = flag.trim_start_matches('-').replace('-', "_");
        if let Some((key, error)) = merger.wrong_variables.remove_entry(name.as_str()) {
            merger.warnings.push(format!("{error}; ignored because --{} is set", key.replace('_', "-")));
        }
        merger.give_by_name(&name, text, &format!("--{}", name.replace('_', "-")));
    }
    Ok(merger.finish(sources.file.map(|(path, _)| path)))
}

#[derive(Default)]
struct Merger {
    values: BTreeMap<&'static str, Given>,
    errors: Vec<String>,
    /// Of keys whose variable is wrong; a flag mends that.
    wrong_variables: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
    faulty: BTreeSet<&'static str>,
}

impl Merger {
    fn give_file(&mut self, path: &Path, text: &str, folder: Option<&Path>) -> Result<(), Vec<String>> {
        let shown = path.display();
        if text.len() > FILE_BYTES_MAX {
            return Err(vec![format!(
                "{shown} is too large for a configuration file: the limit is {FILE_BYTES_MAX} bytes"
            )]);
        }
        let found = entries(text).map_err(|error| {
            let (place, reason) = explained(text, &error);
            let place = place.map_or(String::new(), |(line, column)| format!(":{line}:{column}"));
            vec![format!("{shown}{place}: invalid YAML: {reason}")]
        })?;
        let Some(found) = found else {
            return Err(vec![format!(
                "{shown}:1:1: the file must consist of key: value lines, such as port: 8080"
            )]);
        };
        let mut seen = BTreeMap::new();
        for (name, value) in &found {
            let at = format!("{shown}:{}:{}", name.referenced.line(), name.referenced.column());
            let Value::String(name) = &name.value else {
                self.errors.push(format!("{at}: a key must be a string, such as port"));
                continue;
            };
            if let Some(first) = seen.insert(name, at.clone()) {
                self.errors
                    .push(format!("{at}: duplicate key {name}, first set at {first}: remove one of them"));
                continue;
            }
            let Some(key) = Key::by_name(name) else {
                let hint = keys_within(value).unwrap_or_else(|| hint(name));
                self.errors.push(format!("{at}: unknown key {name}{hint}"));
                continue;
            };
            match text_of(key, value) {
                Ok(text) => {
                    self.give(key, &text, &at, folder).unwrap_or_else(|error| self.errors.push(error))
                }
                Err(wanted) => {
                    self.errors.push(format!("{at}: {name} has the wrong type: expected {wanted}"));
                    self.spoil(key);
                }
            }
        }
        Ok(())
    }

    fn give_environment(&mut self, environment: &[(String, String)]) {
        let mut links = Vec::new();
        for (variable, text) in environment {
            let Some(name) = variable.strip_prefix(VARIABLE_PREFIX) else { continue };
            let is_idle = text.trim().is_empty() && !UNSET_BY_EMPTY_VARIABLES.contains(&variable.as_str());
            if VARIABLES_OF_CLIENTS.contains(&variable.as_str()) || is_idle {
                continue;
            }
            if is_service_link(name, text) {
                links.push(variable.as_str());
                continue;
            }
            match Key::by_name(&name.to_ascii_lowercase()) {
                Some(key) => match self.give(key, text, variable, None) {
                    Ok(()) => {}
                    Err(error) => drop(self.wrong_variables.insert(key.name, error)),
                },
                // Other programs may have variables of this prefix, so this is no error.
                None => self.warnings.push(format!(
                    "ignoring {variable}, which is not a Krita configuration key{}",
                    hint(name)
                )),
            }
        }
        if !links.is_empty() {
            self.warnings.push(format!(
                "ignoring variables that Kubernetes or Docker set for a service named krita: {}; set \
                 enableServiceLinks: false in the pod spec to remove them",
                links.join(", ")
            ));
        }
    }

    fn give_by_name(&mut self, name: &str, text: &str, at: &str) {
        match Key::by_name(name) {
            Some(key) => self.give(key, text, at, None).unwrap_or_else(|error| self.errors.push(error)),
            None => self.errors.push(format!("{at}: unknown key {name}{}", hint(name))),
        }
    }

    /// Takes a value in place of what was there. The error is for people.
    fn give(&mut self, key: &'static Key, text: &str, at: &str, folder: Option<&Path>) -> Result<(), String> {
        let text = text.trim();
        match key.check(text) {
            Ok(()) => {
                let relative_to = folder.map(Path::to_owned);
                let given = Given { text: text.to_owned(), relative_to, at: at.to_owned() };
                self.values.insert(key.name, given);
                self.faulty.remove(key.name);
                Ok(())
            }
            Err(wanted) => {
                let shown = match key.kind {
                    Kind::Secret | Kind::Digest => "malformed".to_owned(),
                    _ => format!("\"{}\"", text.escape_debug()),
                };
                self.spoil(key);
                Err(format!("{at}: {} is {shown}: expected {wanted}", key.name))
            }
        }
    }

    /// Notes that a key was given, though not in a way that counts: so it is not called missing too.
    fn spoil(&mut self, key: &'static Key) {
        self.faulty.insert(key.name);
        self.values.entry(key.name).or_default();
    }

    fn finish(mut self, file: Option<&Path>) -> Merged {
        self.errors.extend(self.wrong_variables.into_values());
        for key in KEYS.iter().filter(|key| key.default.is_none() && !key.optional) {
            if !self.values.contains_key(key.name) {
                let place = file.map_or("krita.yaml".to_owned(), |path| path.display().to_string());
                self.errors.push(format!(
                    "{} is missing: set it in {place} or as {VARIABLE_PREFIX}{}; `init` writes a complete file",
                    key.name,
                    key.name.to_ascii_uppercase()
                ));
                self.faulty.insert(key.name);
                self.values.insert(key.name, Given::default());
            }
        }
        let Self { values, errors, warnings, faulty, .. } = self;
        Merged { values, warnings, errors, faulty }
    }
}

/// Whether Docker or Kubernetes has set a variable (here without its prefix), as both do beside a service whose name
/// begins with `krita`: `KRITA_PORT=tcp://10.0.0.7:8080`, `KRITA_PORT_8080_TCP_ADDR`, `KRITA_SERVICE_HOST` and more.
fn is_service_link(name: &str, text: &str) -> bool {
    let is_port = name.ends_with("PORT") && text.contains("://");
    let is_part_of_port =
        name.split_once("PORT_").is_some_and(|(_, rest)| rest.starts_with(|it: char| it.is_ascii_digit()));
    is_port || is_part_of_port || name.contains("SERVICE_HOST") || name.contains("SERVICE_PORT")
}

fn hint(name: &str) -> String {
    match nearest(name) {
        Some(near) => format!("; did you mean {near}?"),
        None => "; see docs/reference/configuration.md for all keys".to_owned(),
    }
}

/// What to do about keys that stand within another one, as other programs have them.
fn keys_within(value: &Value) -> Option<String> {
    let names = value.as_object()?.keys().map(String::as_str);
    let known: Vec<&str> = names.filter(|name| Key::by_name(name).is_some()).collect();
    match known[..] {
        [] => None,
        [one] => Some(format!("; {one} must be a top-level key, without indentation")),
        _ => Some(format!("; {} must be top-level keys, without indentation", known.join(" and "))),
    }
}

/// A YAML value as the text that a variable would hold; the error is what is wanted.
fn text_of(key: &Key, value: &Value) -> Result<String, String> {
    let quoted = |taken_for| format!("a string; quote the value, because YAML reads it as {taken_for}");
    let lines = || "a list with items of the form - address: \"host:port\"".to_owned();
    match (key.kind, value) {
        (Kind::Addresses, Value::Array(items)) => {
            let texts: Option<Vec<&str>> = items.iter().map(address_of).collect();
            let texts = texts.filter(|texts| texts.iter().all(|text| !text.contains(',')));
            texts.map(|texts| texts.join(",")).ok_or_else(lines)
        }
        (Kind::Addresses, Value::Object(_)) => Err(lines()),
        (Kind::Origins, Value::Array(items)) => {
            let texts: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
            texts.map(|texts| texts.join(",")).ok_or_else(|| key.wanted())
        }
        (Kind::Addresses | Kind::Origins, Value::Null) => Ok(String::new()),
        (_, Value::String(text)) => Ok(text.clone()),
        // A name such as 1.10 or 007 would silently become another one.
        (Kind::Name | Kind::Secret | Kind::Digest | Kind::LogLevel | Kind::Path, Value::Number(number)) => {
            if number.is_u64() && matches!(key.kind, Kind::Name) {
                Ok(number.to_string())
            } else {
                Err(quoted("a number"))
            }
        }
        (Kind::Name | Kind::Secret | Kind::Digest | Kind::LogLevel | Kind::Path, Value::Bool(_)) => {
            Err(quoted("a boolean"))
        }
        (_, Value::Number(number)) => Ok(number.to_string()),
        (_, Value::Bool(boolean)) => Ok(boolean.to_string()),
        (_, Value::Null) if key.optional => Ok(String::new()),
        (_, Value::Null | Value::Array(_) | Value::Object(_)) => Err(key.wanted()),
    }
}

/// `address: "host:port"`, or the text alone.
fn address_of(item: &Value) -> Option<&str> {
    match item {
        Value::String(text) => Some(text),
        Value::Object(mapping) if mapping.len() == 1 => mapping.get("address")?.as_str(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_rejects_a_url_from_every_source() {
        for key in KEYS.iter().filter(|key| key.kind == Kind::Path) {
            let file = format!("{}: s3://bucket/x\n", key.name);
            let flags = [(key.name.to_owned(), "s3://bucket/x".to_owned())];
            let environment = [(format!("KRITA_{}", key.name.to_uppercase()), flags[0].1.clone())];
            for sources in [
                Sources { file: Some((Path::new("krita.yaml"), &file)), ..Sources::default() },
                Sources { flags: &flags, ..Sources::default() },
                Sources { environment: &environment, ..Sources::default() },
            ] {
                let errors = merge(sources).map(|merged| merged.errors).unwrap();
                assert!(errors.iter().any(|error| error.contains("not a URL")), "{}: {errors:?}", key.name);
            }
        }
    }

    #[test]
    fn an_empty_variable_unsets_what_a_node_can_do_without() {
        let file =
            "log_file: krita.log\nzone: east\ntoken: krita_x\npeers: [\"a:1\"]\naudit_file: audit.log\n";
        let names = ["LOG_FILE", "ZONE", "TOKEN", "PEERS", "AUDIT_FILE"];
        let environment = names.map(|name| (format!("KRITA_{name}"), " ".to_owned()));
        let file = Some((Path::new("krita.yaml"), file));
        let merged = merge(Sources { file, environment: &environment, ..Sources::default() });
        let values = merged.unwrap_or_else(|errors| panic!("{errors:?}")).values;
        let text = |name: &str| values[name].text.as_str();
        assert_eq!(["log_file", "zone"].map(text), [""; 2]);
        assert_eq!(["token", "peers", "audit_file"].map(text), ["krita_x", "a:1", "audit.log"]);
    }
}
