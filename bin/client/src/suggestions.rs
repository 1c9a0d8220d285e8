//! Corrects the tips for an unknown command or flag.
//!
//! clap suggests any similar name, such as `get` for `set` or `drain` for `undrain`. This module suggests the
//! equivalent Krita command for a command of Redis or etcdctl. Any other name gets a suggestion only if it is a
//! misspelling.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};

/// A space-separated list of other tools' command names, and an example of the equivalent Krita command.
type Equivalent = (&'static str, &'static str);

const DATA: [Equivalent; 20] = [
    ("set write", "put KEY VALUE"),
    ("setex psetex", "put KEY VALUE --ttl 60s"),
    ("setnx", "put KEY VALUE --if-absent"),
    ("read cat exists", "get KEY"),
    ("ttl pttl expiretime", "get KEY -o json"),
    ("del rm remove unlink", "delete KEY"),
    ("ls list keys", "list-keys PREFIX"),
    ("count dbsize", "list-keys --count"),
    ("incr incrby increment", "add KEY 1"),
    ("decr decrby decrement", "add KEY -1"),
    ("expire pexpire", "touch KEY --ttl 60s"),
    ("persist", "touch KEY --persist"),
    ("mget", "batch FILE"),
    ("mset msetnx multi exec txn", "batch --atomic FILE"),
    ("hset hmset json.merge", "patch KEY '{\"FIELD\": \"VALUE\"}'"),
    ("hget hmget hgetall json.get", "get KEY"),
    ("find search", "query PREFIX --where FILTER"),
    ("elect", "lock NAME -- COMMAND"),
    ("ping endpoint", "health-check"),
    ("info status", "health-check --all"),
];

const CONTROL: [Equivalent; 6] = [
    ("member", "node list"),
    ("endpoint health info ping alarm", "status"),
    ("snapshot save bgsave", "backup create DIRECTORY"),
    ("defrag", "compact"),
    ("move-leader", "shard transfer-leader 1 --to NODE"),
    ("user acl", "token list"),
];

/// Common synonyms of the flags for conditions, bounds and filters, and the flag itself.
const FLAGS: [(&str, &str); 9] = [
    ("version expected-version if-match cas revision", "if-version"),
    ("expected-value prev-value", "if-value"),
    ("nx if-not-exists if-none-match create-only", "if-absent"),
    ("xx must-exist", "if-exists"),
    ("min minimum floor", "at-least"),
    ("max maximum ceiling", "at-most"),
    ("filter match", "where"),
    ("from begin", "start"),
    ("to until before", "end"),
];

/// Replaces the misleading tips of an error from parsing `words`.
pub(crate) fn correct(mut error: Error, program: &Command, words: &[OsString]) -> Error {
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg).cloned() {
        retain_misspellings(&mut error, ContextKind::SuggestedArg, &typed);
        if error.kind() == ErrorKind::UnknownArgument
            && let Some(flag) = equivalent_flag(program, words, &typed)
        {
            error.remove(ContextKind::Suggested);
            error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{flag}")));
        }
    }
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return error;
    };
    let mut before = words.iter().take_while(|word| **word != *typed);
    let is_nested = before.any(|word| word != "help" && program.find_subcommand(word).is_some());
    match tip(program, &typed).filter(|_| !is_nested) {
        Some(tip) => {
            error.remove(ContextKind::SuggestedSubcommand);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        None => retain_misspellings(&mut error, ContextKind::SuggestedSubcommand, &typed),
    }
    error
}

/// Returns the flag of which `typed` is a synonym, if the command in `words` has it.
fn equivalent_flag(program: &Command, words: &[OsString], typed: &str) -> Option<&'static str> {
    let typed = typed.strip_prefix("--")?;
    let (_, flag) = FLAGS.into_iter().find(|(names, _)| names.split(' ').any(|name| name == typed))?;
    let command =
        words.iter().fold(program, |command, word| command.find_subcommand(word).unwrap_or(command));
    command.get_arguments().any(|argument| argument.get_long() == Some(flag)).then_some(flag)
}

/// Returns a tip that names the Krita equivalent of another tool's top-level command.
fn tip(program: &Command, typed: &str) -> Option<String> {
    let name = typed.to_lowercase();
    if name != typed && program.find_subcommand(&name).is_some() {
        return Some(format!("use '{name}', in lower case"));
    }
    let find = |table: &[Equivalent]| {
        table
            .iter()
            .find(|(names, _)| names.split(' ').any(|other| other == name))
            .map(|(_, example)| *example)
    };
    let example = match program.get_name() {
        "kritaclient" => find(&DATA)?,
        "kritactl" if ["get", "put", "set", "del", "delete", "watch", "lock", "txn"].contains(&&*name) => {
            return Some("keys are read and written with kritaclient".to_owned());
        }
        "kritactl" => find(&CONTROL)?,
        _ => return None,
    };
    Some(format!("use '{}', as in: {example}", example.split(' ').next()?))
}

fn retain_misspellings(error: &mut Error, kind: ContextKind, typed: &str) {
    let mut names = match error.remove(kind) {
        Some(ContextValue::String(name)) => vec![name],
        Some(ContextValue::Strings(names)) => names,
        Some(_) | None => return,
    };
    names.retain(|name| is_misspelling(typed.trim_start_matches('-'), name.trim_start_matches('-')));
    if !names.is_empty() {
        error.insert(kind, ContextValue::Strings(names));
    }
}

/// Whether `typed` is a prefix of `name`, or a typo of it. A different first letter usually means another word, as in
/// `sadd`.
fn is_misspelling(typed: &str, name: &str) -> bool {
    let slips_max = if typed.len() < 7 { 1 } else { 2 };
    name.starts_with(typed)
        || (typed.chars().next() == name.chars().next() && strsim::osa_distance(typed, name) <= slips_max)
}

#[cfg(all(test, feature = "control"))]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::start::try_matches;
    use crate::{control, data};

    fn parse(line: &str) -> Result<(), String> {
        let words = shlex::split(line).unwrap();
        let mut program =
            if words[0] == "kritactl" { control::Arguments::command() } else { data::Arguments::command() };
        try_matches(&mut program, words).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn every_suggested_example_command_parses() {
        for (program, table) in [("kritaclient", &DATA[..]), ("kritactl", &CONTROL)] {
            for (_, example) in table {
                assert_eq!(parse(&format!("{program} {example}")), Ok(()));
            }
        }
    }

    #[test]
    fn unknown_command_suggests_the_equivalent_command() {
        for (line, tip) in [
            ("kritaclient set a 1", "use 'put', as in: put KEY VALUE"),
            ("kritaclient --port 1 SET a 1", "use 'put'"),
            ("kritaclient help del", "use 'delete'"),
            ("kritaclient expire a 5", "use 'touch'"),
            ("kritaclient mget a b", "use 'batch'"),
            ("kritaclient GET a", "use 'get'"),
            ("kritaclient improt f", "'import'"),
            ("kritaclient put a 1 --if-absnet", "'--if-absent'"),
            ("kritactl member list", "use 'node'"),
            ("kritactl set a 1", "kritaclient"),
            ("kritactl node drian n", "'drain'"),
        ] {
            let message = parse(line).unwrap_err();
            assert!(message.contains(tip) && message.matches("tip:").count() <= 2, "{line}: {message}");
        }
    }

    #[test]
    fn similar_name_with_another_meaning_is_not_suggested() {
        for line in [
            "kritaclient set a 1",
            "kritaclient sadd a 1",
            "kritaclient getdel a",
            "kritaclient unlock a",
            "kritaclient get a --prefix",
            "kritactl node undrain n",
            "kritactl node info",
        ] {
            let message = parse(line).unwrap_err();
            assert!(!message.contains("similar") && !message.contains("'status'"), "{line}: {message}");
        }
    }
}
