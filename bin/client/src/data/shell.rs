//! `shell`: runs commands over one connection, from a pipe or from a prompt with history and completion.

use std::io::{self, BufRead, BufReader, IsTerminal};
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use krita_proto::paths::check_local;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::decode::{NOT_UTF8, Text};
use super::{Command, execute};
use crate::connection::Target;
use crate::failure::{Failure, Result, refused, tell};
use crate::note;
use crate::output::{Output, Printer};
use crate::start::try_matches;

/// The most lines in the history.
const HISTORY_MAX: usize = 10_000;

/// A line of the shell: a command without the name of the program.
#[derive(Parser, Debug)]
#[command(
    name = "kritaclient",
    no_binary_name = true,
    disable_version_flag = true,
    help_template = "{subcommands}\n\n{options}\n\nType help COMMAND for details, and exit or Ctrl-D to quit.\n"
)]
struct Line {
    /// Set the output format.
    #[arg(short, long, global = true, value_enum)]
    output: Option<Output>,
    #[command(subcommand)]
    command: LineCommand,
}

impl Line {
    fn from_words(words: Vec<String>) -> Result<Self, clap::Error> {
        Self::from_arg_matches(&try_matches(&mut Self::command(), words)?)
    }
}

#[derive(Subcommand, Debug)]
enum LineCommand {
    #[command(flatten)]
    Data(Box<Command>),
    /// Exit the shell.
    #[command(alias = "quit")]
    Exit,
}

/// Whether the shell continues after a line.
enum Next {
    More,
    Exit,
}

/// Runs the shell.
pub(super) fn run(target: &Target, print: &mut Printer<'_>) -> Result {
    let output = print.output();
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        return at_a_prompt(target, output, print);
    }
    let refused = |error: io::Error| refused!("stdin: {error}");
    // Stdin is not locked for the whole loop: if it is a terminal, a command may prompt or read from it.
    let lines = Text::of_lines(BufReader::new(io::stdin())).and_then(Text::into_lines).map_err(refused)?;
    let mut is_stdout_open = true;
    for (number, line) in (1_u64..).zip(lines.split(b'\n')) {
        let line = String::from_utf8(line.map_err(refused)?)
            .map_err(|_| refused!("line {number}: {NOT_UTF8}; the line was not run"))?;
        if !is_stdout_open && has_command(&line) {
            return Err(refused!("stdout was closed: line {number} and all later lines were not run"));
        }
        let ended = match run_line(&line, target, output, print) {
            Ok(Next::More) => print.flush().map_err(Failure::from),
            Ok(Next::Exit) => break,
            Err(failure) => Err(failure),
        };
        match ended {
            Ok(()) => {}
            // A closed stdout is an error only if another command follows.
            Err(failure) if failure.is_broken_pipe() => is_stdout_open = false,
            Err(failure) => return Err(Failure::OfLine { number, failure: Box::new(failure) }),
        }
    }
    Ok(())
}

fn has_command(line: &str) -> bool {
    let line = line.trim();
    !line.is_empty() && !line.starts_with('#') && !["exit", "quit"].contains(&line)
}

fn at_a_prompt(target: &Target, output: Output, print: &mut Printer<'_>) -> Result {
    let unusable = |error: ReadlineError| refused!("cannot use the terminal: {error}");
    let config = Config::builder()
        .max_history_size(HISTORY_MAX)
        .map_err(unusable)?
        .history_ignore_dups(true)
        .map_err(unusable)?
        .history_ignore_space(true)
        .auto_add_history(true)
        .build();
    let mut editor: Editor<Words, FileHistory> = Editor::with_config(config).map_err(unusable)?;
    editor.set_helper(Some(Words::of_commands()));
    let history = history_file();
    if let Some(file) = &history {
        // The file does not exist on the first run.
        let _absent = editor.load_history(file);
    }
    let prompt = format!("{}> ", target.options()?.cluster_name);
    loop {
        print.flush()?;
        let line = match editor.readline(&prompt) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(unusable(error)),
        };
        match run_line(&line, target, output, print) {
            Ok(Next::More) => {}
            Ok(Next::Exit) => break,
            Err(failure) => {
                print.flush()?;
                tell("kritaclient", &failure);
            }
        }
    }
    if let Some(file) = &history
        && let Err(error) = editor.save_history(file)
    {
        return Err(refused!("cannot save the history to {}: {error}", file.display()));
    }
    Ok(())
}

fn run_line(line: &str, target: &Target, output: Output, print: &mut Printer<'_>) -> Result<Next> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(Next::More);
    }
    let words = shlex::split(line).ok_or_else(|| Failure::Usage("missing closing quote".to_owned()))?;
    let line = match Line::from_words(words) {
        Ok(line) => line,
        Err(error) if !error.use_stderr() => {
            print.bytes(error.to_string().as_bytes())?;
            return Ok(Next::More);
        }
        Err(error) => return Err(Failure::Usage(one_line(&error))),
    };
    if let LineCommand::Data(command) = &line.command
        && command.reads_stdin()
    {
        if !io::stdin().is_terminal() {
            let reason = "stdin is already used for commands: specify a file (put KEY --file FILE)";
            return Err(Failure::Usage(reason.to_owned()));
        }
        note::say("note: reading from the terminal; press Ctrl-D on an empty line to finish");
    }
    print.set_output(line.output.unwrap_or(output));
    let result = match line.command {
        LineCommand::Data(command) => execute(&command, target, print).map(|()| Next::More),
        LineCommand::Exit => Ok(Next::Exit),
    };
    print.set_output(output);
    result
}

/// Joins clap's error message and its tips into one line.
fn one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let message = lines.take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"));
    let parts: Vec<&str> = message.map(|line| line.trim_start_matches("error: ")).collect();
    parts.join("; ")
}

/// The history file, `$XDG_STATE_HOME/krita/history`. Only its owner can read it.
fn history_file() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let state = set("XDG_STATE_HOME").or_else(|| set("HOME").map(|home| home.join(".local/state")))?;
    check_local(&state).ok()?;
    let folder = state.join("krita");
    std::fs::create_dir_all(&folder).ok()?;
    Some(folder.join("history"))
}

/// Completes the names of commands.
struct Words(Vec<String>);

impl Words {
    fn of_commands() -> Self {
        let line = Line::command();
        let names = line.get_subcommands().map(|command| command.get_name().to_owned());
        let hidden = ["shell", "lock", "proto", "completions", "manual"];
        let mut words: Vec<String> = names.filter(|name| !hidden.contains(&name.as_str())).collect();
        words.push("help".to_owned());
        Self(words)
    }
}

impl Completer for Words {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _context: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let typed = &line[..position];
        let is_command = !typed.contains(char::is_whitespace) || typed.trim_start().starts_with("help ");
        let start = typed.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let fitting = self.0.iter().filter(|word| is_command && word.starts_with(&typed[start..]));
        Ok((start, fitting.cloned().collect()))
    }
}

impl Hinter for Words {
    type Hint = String;
}
impl Highlighter for Words {}
impl Validator for Words {}
impl Helper for Words {}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Result<Line, clap::Error> {
        Line::from_words(shlex::split(line).unwrap())
    }

    #[test]
    fn lines_parse_without_the_program_name() {
        Line::command().debug_assert();
        for line in ["put 'a b' c", "get a -o json", "delete --prefix x --dry-run", "exit", "quit"] {
            assert!(words(line).is_ok(), "{line}: {:?}", words(line).err());
        }
    }

    #[test]
    fn invalid_command_yields_a_one_line_error_with_a_suggestion() {
        let message = one_line(&words("list-kyes a").unwrap_err());
        assert!(
            message.starts_with("unrecognized subcommand 'list-kyes'") && message.contains("'list-keys'"),
            "{message}"
        );
        assert!(!message.contains('\n'));
        let help = words("help").unwrap_err();
        assert!(!help.use_stderr() && help.to_string().contains("list-keys"));
    }

    #[test]
    fn shell_lines_are_validated_like_command_lines() {
        assert!(one_line(&words("export s3://bucket/x").unwrap_err()).contains("not a URL"));
        assert!(one_line(&words("SET a 1").unwrap_err()).contains("use 'put'"));
    }

    #[test]
    fn names_of_commands_are_completed() {
        let helper = Words::of_commands();
        let history = FileHistory::new();
        let complete = |line: &str| helper.complete(line, line.len(), &Context::new(&history)).unwrap();
        assert_eq!(complete("li"), (0, vec!["list-keys".to_owned()]));
        assert_eq!(complete("help sc"), (5, vec!["scan".to_owned()]));
        assert_eq!(complete("get li").1, Vec::<String>::new());
    }
}
