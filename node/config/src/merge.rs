//! Merges `krita.yaml`, variables and flags in order of precedence, and validates each value against the key table.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Sources;
use super::document::entries;
use super::keys::{KEYS, Key, Kind, nearest};
use super::syntax::explained;

/// The prefix of the environment variables.
const VARIABLE_PREFIX: &str = "KRITA_";

/// Client variables, which a node ignores.
const VARIABLES_OF_CLIENTS: [&str; 5] =
    ["KRITA_HOST", "KRITA_OUTPUT", "KRITA_PROFILE", "KRITA_TIMEOUT_MS", "KRITA_TOKEN_FILE"];

/// The variables that unset their key if they are empty. Any other empty variable is ignored: Compose files and systemd
/// units pass undefined variables as empty, and that must not clear a node's peers or token.
const UNSET_BY_EMPTY_VARIABLES: [&str; 2] = ["KRITA_LOG_FILE", "KRITA_ZONE"];

/// The maximum size of a configuration file.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// A value as text, with the directory against which a relative path in the value is resolved.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct RawValue {
    pub(super) text: String,
    pub(super) relative_to: Option<PathBuf>,
    /// Where the value was set: a position in the file, a variable or a flag. Empty for a default.
    pub(super) at: String,
}

/// The merged values, each validated against the key table.
pub(super) struct Merged {
    pub(super) values: BTreeMap<&'static str, RawValue>,
    pub(super) warnings: Vec<String>,
    /// The errors so far.
    pub(super) errors: Vec<String>,
    /// The keys whose values are invalid or missing. Their entries in `values` are placeholders.
    pub(super) invalid_keys: BTreeSet<&'static str>,
}

/// Merges the sources. Fails only if the file cannot be parsed at all.
pub(super) fn merge(sources: Sources<'_>) -> Result<Merged, Vec<String>> {
    let folder = sources.file.and_then(|(path, _)| path.parent()).map(Path::to_owned);
    let mut values = BTreeMap::new();
    for key in &KEYS {
        if let Some(default) = key.default {
            let given = RawValue { text: default.to_owned(), relative_to: folder.clone(), at: String::new() };
            values.insert(key.name, given);
        }
    }
    let mut merger = Merger { values, ..Merger::default() };
    for (name, text) in sources.fallbacks {
        merger.set_by_name(name, text, &format!("{name} from admin.token"));
    }
    if let Some((path, text)) = sources.file {
        merger.merge_file(path, text, folder.as_deref())?;
    }
    merger.merge_environment(sources.environment);
    for (flag, text) in sources.flags {
        let name = flag.trim_start_matches('-').replace('-', "_");
        if let Some((key, error)) = merger.invalid_variables.remove_entry(name.as_str()) {
            merger.warnings.push(format!("{error}; ignored because --{} is set", key.replace('_', "-")));
        }
        merger.set_by_name(&name, text, &format!("--{}", name.replace('_', "-")));
    }
    Ok(merger.finish(sources.file.map(|(path, _)| path)))
}

#[derive(Default)]
struct Merger {
    values: BTreeMap<&'static str, RawValue>,
    errors: Vec<String>,
    /// The errors of invalid variables, by key. A flag for the same key turns the error into a warning.
    invalid_variables: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
    invalid_keys: BTreeSet<&'static str>,
}

impl Merger {
    fn merge_file(&mut self, path: &Path, text: &str, folder: Option<&Path>) -> Result<(), Vec<String>> {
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
                Ok(text) => self.set(key, &text, &at, folder).unwrap_or_else(|error| self.errors.push(error)),
                Err(wanted) => {
                    self.errors.push(format!("{at}: {name} has the wrong type: expected {wanted}"));
                    self.mark_invalid(key);
                }
            }
        }
        Ok(())
    }

    fn merge_environment(&mut self, environment: &[(String, String)]) {
        let mut links = Vec::new();
        let has_digest = self.values.get("token_sha256").is_some_and(|digest| !digest.text.is_empty());
        for (variable, text) in environment {
            let Some(name) = variable.strip_prefix(VARIABLE_PREFIX) else { continue };
            // An empty source of the master key overrides nothing, but is an error if there is no other.
            let counts_empty = UNSET_BY_EMPTY_VARIABLES.contains(&variable.as_str())
                || (name.starts_with("ENCRYPTION_KEY_") && !self.values.contains_key(&*name.to_lowercase()));
            let is_idle = text.trim().is_empty() && !counts_empty;
            if VARIABLES_OF_CLIENTS.contains(&variable.as_str()) || is_idle {
                continue;
            }
            // Every program reads the first itself. Beside a digest in the file, a token is that of a client.
            if name == "CORE_DUMPS" || (name == "TOKEN" && has_digest) {
                continue;
            }
            if is_service_link(name, text) {
                links.push(variable.as_str());
                continue;
            }
            match Key::by_name(&name.to_ascii_lowercase()) {
                Some(key) => match self.set(key, text, variable, None) {
                    Ok(()) => {}
                    Err(error) => drop(self.invalid_variables.insert(key.name, error)),
                },
                // Other programs may use the same prefix, so this is only a warning.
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

    fn set_by_name(&mut self, name: &str, text: &str, at: &str) {
        match Key::by_name(name) {
            Some(key) => self.set(key, text, at, None).unwrap_or_else(|error| self.errors.push(error)),
            None => self.errors.push(format!("{at}: unknown key {name}{}", hint(name))),
        }
    }

    /// Validates a value and overrides the previous one. The error is a message for the operator.
    fn set(&mut self, key: &'static Key, text: &str, at: &str, folder: Option<&Path>) -> Result<(), String> {
        let text = text.trim();
        match key.check(text) {
            Ok(()) => {
                let relative_to = folder.map(Path::to_owned);
                let given = RawValue { text: text.to_owned(), relative_to, at: at.to_owned() };
                self.values.insert(key.name, given);
                self.invalid_keys.remove(key.name);
                Ok(())
            }
            Err(wanted) => {
                let shown = match key.kind {
                    // A URL is invalid if it contains a password.
                    Kind::Secret | Kind::Digest | Kind::Url | Kind::Issuers => "malformed".to_owned(),
                    _ => format!("\"{}\"", text.escape_debug()),
                };
                self.mark_invalid(key);
                Err(format!("{at}: {} is {shown}: expected {wanted}", key.name))
            }
        }
    }

    /// Marks a key as invalid, so that it is not also reported as missing.
    fn mark_invalid(&mut self, key: &'static Key) {
        self.invalid_keys.insert(key.name);
        self.values.entry(key.name).or_default();
    }

    fn finish(mut self, file: Option<&Path>) -> Merged {
        self.errors.extend(self.invalid_variables.into_values());
        for key in KEYS.iter().filter(|key| key.default.is_none() && !key.optional) {
            if !self.values.contains_key(key.name) {
                let place = file.map_or("krita.yaml".to_owned(), |path| path.display().to_string());
                self.errors.push(format!(
                    "{} is missing: set it in {place} or as {VARIABLE_PREFIX}{}; `init` writes a complete file",
                    key.name,
                    key.name.to_ascii_uppercase()
                ));
                self.invalid_keys.insert(key.name);
                self.values.insert(key.name, RawValue::default());
            }
        }
        let Self { values, errors, warnings, invalid_keys, .. } = self;
        Merged { values, warnings, errors, invalid_keys }
    }
}

/// Whether Docker or Kubernetes set this variable; `name` lacks the prefix `KRITA_`. Both set such variables if a
/// service's name begins with `krita`: `KRITA_PORT=tcp://10.0.0.7:8080`, `KRITA_PORT_8080_TCP_ADDR`,
/// `KRITA_SERVICE_HOST` and more.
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

/// Returns a hint if the value contains known keys, which the user has nested as is common in other programs.
fn keys_within(value: &Value) -> Option<String> {
    let names = value.as_object()?.keys().map(String::as_str);
    let known: Vec<&str> = names.filter(|name| Key::by_name(name).is_some()).collect();
    match known[..] {
        [] => None,
        [one] => Some(format!("; {one} must be a top-level key, without indentation")),
        _ => Some(format!("; {} must be top-level keys, without indentation", known.join(" and "))),
    }
}

/// Converts a YAML value to the text that a variable would hold. The error describes what is expected.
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
        (Kind::Prefixes, Value::Array(items)) => {
            // The empty prefix would vanish from a list that commas separate.
            let texts: Option<Vec<&str>> = items
                .iter()
                .map(|item| item.as_str().filter(|text| !text.contains(',') && text.trim() == *text))
                .map(|text| if text == Some("") { Some("*") } else { text })
                .collect();
            texts.map(|texts| texts.join(",")).ok_or_else(|| key.wanted())
        }
        (Kind::Addresses | Kind::Origins | Kind::Prefixes, Value::Null) => Ok(String::new()),
        (Kind::Issuers, Value::Array(_)) => Ok(value.to_string()),
        (Kind::Issuers, Value::Null) => Ok(String::new()),
        (_, Value::String(text)) => Ok(text.clone()),
        // YAML would silently change a name such as 1.10 or 007.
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

/// Accepts `address: "host:port"`, or a plain string.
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
    fn path_keys_reject_a_url_from_any_configuration_source() {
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
    fn empty_variable_unsets_only_log_file_and_zone() {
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
