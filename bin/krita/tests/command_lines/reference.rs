//! Generates `docs/reference/cli.md` from the clap definitions, and checks that the page is current.

#![allow(clippy::disallowed_methods, reason = "this test reads and writes a document")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};
use krita_cli::connection::PROFILE_HELP;
use krita_cli::failure::EXIT_CODES;

const REGENERATE: &str = "KRITA_BLESS=1 cargo test -p krita --test command_lines";

/// A Markdown page that shows each paragraph of help text only once.
#[derive(Default)]
struct Page {
    text: String,
    seen: BTreeSet<String>,
}

impl Page {
    fn block(&mut self, text: &str) {
        if !text.is_empty() {
            self.text.push_str(text);
            self.text.push_str("\n\n");
        }
    }

    /// Adds the paragraphs of a help text that the page does not have yet, without its examples. Indented lines become
    /// code blocks.
    fn prose(&mut self, help: &str) {
        for paragraph in help.split("\n\n").filter(|paragraph| !paragraph.starts_with("Examples:")) {
            if !self.seen.insert(paragraph.to_owned()) {
                continue;
            }
            let lines: Vec<&str> = paragraph.lines().collect();
            for run in lines.chunk_by(|a, b| a.starts_with(' ') == b.starts_with(' ')) {
                match run[0].starts_with(' ') {
                    true => self.block(&format!("```text\n{}\n```", run.join("\n"))),
                    false => self.block(&escaped(&run.join(" "))),
                }
            }
        }
    }

    fn arguments<'a>(&mut self, arguments: impl Iterator<Item = &'a Arg>) {
        let items: Vec<String> = arguments.map(|argument| self.item(argument)).collect();
        self.block(&items.join("\n"));
    }

    fn item(&mut self, argument: &Arg) -> String {
        let mut names = vec![synopsis(argument)];
        names.extend(argument.get_short().map(|short| format!("-{short}")));
        names.extend(argument.get_visible_aliases().into_iter().flatten().map(|alias| format!("--{alias}")));
        let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string);
        let mut item = format!("- `{}`: {}", names.join("`, `"), sentence(&help.unwrap_or_default()));
        if let Some(variable) = argument.get_env() {
            item += &format!(" Environment: `{}`.", variable.display());
        }
        if !argument.get_action().takes_values() {
            return item;
        }
        if let ([default], false) = (argument.get_default_values(), argument.is_hide_default_value_set()) {
            item += &format!(" Default: `{}`.", default.display());
        }
        let values = argument.get_possible_values();
        let described = values.iter().filter_map(|value| {
            Some(format!("\n  - `{}`: {}", value.get_name(), sentence(&value.get_help()?.to_string())))
        });
        let described: String = described.collect();
        if !described.is_empty() && self.seen.insert(described.clone()) {
            item += &described;
        } else if !values.is_empty() {
            let names: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
            item += &format!(" One of `{}`.", names.join("`, `"));
        }
        item
    }

    /// Adds a section for `command` and for each command below it. `path` is what a user types to run it.
    fn command(&mut self, path: &str, command: &Command) {
        let is_program = !path.contains(' ');
        let own = || {
            command.get_arguments().filter(|argument| !argument.is_global_set() && !argument.is_hide_set())
        };
        let positionals: String =
            own().filter(|it| it.is_positional()).map(|it| format!(" {}", synopsis(it))).collect();
        let level = "#".repeat(path.split(' ').count() + 1);
        self.block(&if is_program {
            format!("{level} {path}")
        } else {
            format!("{level} `{path}{positionals}`")
        });
        let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
        let aliases: String =
            command.get_visible_aliases().map(|alias| format!(" Alias: `{alias}`.")).collect();
        self.block(&(sentence(&about.unwrap_or_default()) + &aliases));
        self.arguments(own());
        self.prose(&command.get_after_help().map(ToString::to_string).unwrap_or_default());
        for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
            self.command(&format!("{path} {}", below.get_name()), below);
        }
    }
}

/// How an argument is typed: `KEY`, `[PREFIX]`, `--yes` or `--limit NUMBER`.
fn synopsis(argument: &Arg) -> String {
    let name = argument.get_value_names().and_then(<[_]>::first).map(ToString::to_string).unwrap_or_default();
    let is_list = matches!(argument.get_action(), clap::ArgAction::Append);
    let repeats = if is_list && !name.ends_with("...") { "..." } else { "" };
    match argument.get_long() {
        Some(long) if argument.get_action().takes_values() => format!("--{long} {name}{repeats}"),
        Some(long) => format!("--{long}"),
        None if argument.is_required_set() => format!("{name}{repeats}"),
        None => format!("[{name}{repeats}]"),
    }
}

/// Formats a help text as one line, and restores the final period that clap removes.
fn sentence(help: &str) -> String {
    let words: Vec<&str> = help.split_whitespace().collect();
    format!("{}.", escaped(&words.join(" ")).trim_end_matches('.'))
}

/// Escapes what Markdown would interpret, outside code spans.
fn escaped(text: &str) -> String {
    let escape = |text: &str| text.replace('*', "\\*").replace('<', "\\<").replace('~', "\\~");
    let parts = text
        .split('`')
        .enumerate()
        .map(|(at, part)| if at % 2 == 0 { escape(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}

fn global_options(program: &Command) -> impl Iterator<Item = &Arg> {
    program.get_arguments().filter(|argument| argument.is_global_set())
}

fn reference() -> String {
    let server = krita_server::arguments::Arguments::command();
    let (client, control) = (krita_cli::data::Arguments::command(), krita_cli::control::Arguments::command());
    let [of_client, of_control] = [&client, &control].map(|program| {
        global_options(program).map(|argument| Page::default().item(argument)).collect::<Vec<_>>()
    });
    assert_eq!(of_client, of_control, "the page lists the global options once for both programs");
    let mut page = Page::default();
    page.block("# Command-line reference");
    page.block(&format!("<!-- Generated from the clap definitions by `{REGENERATE}`. Do not edit. -->"));
    page.block(
        "[`kritad`](#kritad) runs a node, [`kritaclient`](#kritaclient) reads and writes data, and \
         [`kritactl`](#kritactl) administers a cluster. Add `--help` to a command for examples, or `--version` to a \
         program for its version. For the load generator, see `krita-bench --help`.",
    );
    page.block("## Global options");
    page.block("`kritaclient` and `kritactl` accept these options before or after the command.");
    page.arguments(global_options(&client));
    page.prose(PROFILE_HELP);
    page.block("## Exit codes");
    page.prose(EXIT_CODES);
    page.block("`kritad` uses only 0, 1 and 2.");
    for program in [server, client, control] {
        page.command(program.get_name(), &program);
    }
    format!("{}\n", page.text.trim_end())
}

#[test]
fn cli_reference_is_current() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference");
    let (path, expected) = (directory.join("cli.md"), reference());
    if std::env::var_os("KRITA_BLESS").is_some() {
        fs::create_dir_all(&directory).and_then(|()| fs::write(&path, &expected)).expect("docs are writable");
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    assert!(found == expected, "docs/reference/cli.md is out of date: run {REGENERATE}");
}
