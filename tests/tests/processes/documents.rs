//! Runs the examples of the README and the manual as a new user would: in order, as written, in an empty directory.
//! The output of a `console` block is compared with the lines shown, and that of a `python` block with its `# prints`
//! comments.
//!
//! Like the reader, the test has two terminals. A server (`kritad` or `kritad demo`) runs in the first, after Ctrl-C
//! has stopped the previous one; all other commands run in the second. Both are in a private network namespace, so the
//! documented ports are free. `cargo install` and `pip install` are stubs, because their packages are already built.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krita_tests::process::{end, wait_until};
use krita_tests::python::with_package;
use krita_tests::source::files;

use crate::desk::{Desk, document, fences};
use crate::grpc::python_packages;

/// How long one command may take on a busy machine.
const COMMAND_MAX: Duration = Duration::from_secs(120);

/// How often a command is typed again that was told to come back.
const TRIES: usize = 10;

/// Numbers behind these words differ from run to run: versions follow the log, leaders are elected, time passes.
const VARYING: [&str; 4] = ["version ", "\"version\":", "leads ", "after "];

/// Text that differs from run to run, as documents write it.
const ANYTHING: &str = "...";

/// Stands in for `cargo` and `pip`.
const INSTALLER: &str = "#!/bin/bash
[ \"$1\" = install ] || { echo \"unsupported command: $0 $*\" >&2; exit 127; }
";

/// A network of its own, in which nothing but the desk's programs listens. It lasts as long as this process.
struct Quiet(Child);

impl Quiet {
    /// Takes the desk there.
    fn enter(desk: &mut Desk) -> Result<Self, String> {
        let is_root = fs::metadata("/proc/self").is_ok_and(|it| it.uid() == 0);
        let (make, enter): (&[&str], &[&str]) = match is_root {
            true => (&["--net"], &["--net"]),
            false => (&["--map-root-user", "--net"], &["--user", "--preserve-credentials", "--net"]),
        };
        let mut holder = Command::new("unshare");
        holder.args(make).args(["bash", "-c", "ip link set lo up && echo up && exec sleep infinity"]);
        let holder = holder.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn();
        let mut quiet = Self(holder.map_err(|error| format!("unshare: {error}"))?);
        let mut said = String::new();
        let mut stdout = BufReader::new(quiet.0.stdout.take().expect("stdout was piped"));
        stdout.read_line(&mut said).map_err(|error| error.to_string())?;
        if said.trim() != "up" {
            return Err("no network of its own can be made: see above".to_owned());
        }
        let words = ["nsenter", "--target", &quiet.0.id().to_string()].map(str::to_owned);
        desk.way_in = words.into_iter().chain(enter.iter().map(|it| (*it).to_owned())).collect();
        Ok(quiet)
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        end(&mut self.0);
    }
}

/// A shell whose output can be looked at while it runs.
struct Terminal {
    shell: Child,
    said: PathBuf,
    /// How much of it has been looked at.
    seen: usize,
}

impl Terminal {
    /// With a command, the terminal is that command's alone.
    fn open(desk: &Desk, name: &str, command: Option<&str>) -> Self {
        let said = desk.folder.path().join(name);
        let file = File::create(&said).expect("the test's directory is writable");
        let mut shell = match command {
            None => desk.command(&["bash", "-O", "expand_aliases"]),
            Some(command) => desk.command(&["bash", "-c", &format!("exec {command}")]),
        };
        shell.stdin(Stdio::piped()).stderr(file.try_clone().expect("a file can be shared")).stdout(file);
        // A group of its own, as a terminal gives it, which Ctrl-C reaches.
        let shell = shell.process_group(0).spawn().expect("there is bash");
        Self { shell, said, seen: 0 }
    }

    fn unseen(&self) -> String {
        let all = fs::read(&self.said).expect("the test's own file is there");
        String::from_utf8_lossy(&all[self.seen..]).into_owned()
    }

    /// Types a command, waits for its end, and returns what it said.
    fn type_in(&mut self, command: &str) -> String {
        const PROMPT: &str = "\n=== next ===\n";
        let stdin = self.shell.stdin.as_mut().expect("stdin was piped");
        write!(stdin, "{command}\nprintf '\\n=== next ===\\n'\n").expect("the shell reads");
        let ended =
            wait_until("the command ends", COMMAND_MAX, || self.unseen().ends_with(PROMPT).then_some(()));
        let said = self.unseen();
        ended.unwrap_or_else(|error| panic!("{error}: {command}\n{said}"));
        self.seen += said.len();
        said.strip_suffix(PROMPT).expect("it was seen").to_owned()
    }

    fn signal(&self, signal: &str) {
        let group = format!("-{}", self.shell.id());
        // All of it may have ended by itself.
        let _ = Command::new("kill").args([signal, "--", &group]).stderr(Stdio::null()).status();
    }

    fn press_control_c(&mut self) {
        self.signal("-INT");
        let ended = wait_until("Ctrl-C ends it", COMMAND_MAX, || self.shell.try_wait().ok().flatten());
        ended.unwrap_or_else(|error| panic!("{error}: {}", self.unseen()));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.signal("-KILL");
        end(&mut self.shell);
    }
}

/// A command as a document shows it, and what it says.
struct Step {
    command: String,
    shown: Vec<String>,
}

/// Whether a command continues on the next line: it ends with a backslash, or inside single quotes.
fn is_incomplete(command: &str) -> bool {
    command.ends_with('\\') || command.matches('\'').count() % 2 == 1
}

/// Splits a `console` block into commands, each of which starts with a prompt.
fn steps(block: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines() {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push(Step { command: command.to_owned(), shown: Vec::new() }),
            (None, Some(step)) if step.shown.is_empty() && is_incomplete(&step.command) => {
                step.command = format!("{}\n{line}", step.command);
            }
            (None, Some(step)) => step.shown.push(line.to_owned()),
            (None, None) => panic!("a block begins with a command: {line}"),
        }
    }
    steps
}

/// A line without the numbers that differ from run to run.
fn without_varying(line: &str) -> String {
    VARYING.iter().fold(line.to_owned(), |line, word| {
        let mut parts = line.split(word);
        let first = parts.next().unwrap_or_default().to_owned();
        let rest = parts.map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.'));
        rest.fold(first, |line, part| format!("{line}{word}{part}"))
    })
}

/// Whether a line says what is shown, in which `...` stands for anything.
fn fits(shown: &str, said: &str) -> bool {
    let (shown, said) = (without_varying(shown), without_varying(said));
    let parts: Vec<&str> = shown.split(ANYTHING).collect();
    let [first, middle @ .., last] = &parts[..] else { return shown == said };
    let Some(mut rest) = said.strip_prefix(first) else { return false };
    for part in middle {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

/// Whether all lines are there in order, a line of `...` standing for any number of them.
fn all_fit(shown: &[String], said: &[&str]) -> bool {
    match (shown, said) {
        ([], said) => said.is_empty(),
        ([line, shown @ ..], said) if line.as_str() == ANYTHING => {
            (0..=said.len()).any(|skipped| all_fit(shown, &said[skipped..]))
        }
        ([line, shown @ ..], [first, said @ ..]) => fits(line, first) && all_fit(shown, said),
        (_, []) => false,
    }
}

fn says_what_is_shown(step: &Step, said: &str) -> bool {
    all_fit(&step.shown, &said.trim_end().lines().collect::<Vec<_>>())
}

/// A command that goes on until Ctrl-C.
fn serves(command: &str) -> bool {
    command == "kritad" || command.starts_with("kritad demo")
}

/// One that wants the ports of whatever serves: the documents tell the reader to end that.
fn wants_ports(command: &str) -> bool {
    serves(command) || command.starts_with("kritad init")
}

/// Nodes come and go within seconds: people look again.
fn is_a_look(command: &str) -> bool {
    command.starts_with("kritaclient health-check") || command.ends_with("/readyz")
}

/// Does a step, and returns what it said: what is shown, or what came last.
fn take(step: &Step, desk: &Desk, first: &mut Option<Terminal>, second: &mut Terminal) -> String {
    if let Some(mut before) = first.take_if(|_| wants_ports(&step.command)) {
        before.press_control_c();
    }
    let fitting = |said: String| Some(said).filter(|said| says_what_is_shown(step, said));
    if serves(&step.command) {
        let server = first.insert(Terminal::open(desk, "first", Some(&step.command)));
        // It never ends by itself, and may say more before anybody looks.
        let said = wait_until("it serves", COMMAND_MAX, || {
            let said = server.unseen();
            let ends = said.match_indices('\n').map(|(end, _)| end).chain([said.len()]);
            ends.map(|end| said[..end].to_owned()).find_map(fitting)
        });
        return said.unwrap_or_else(|_| server.unseen());
    }
    if is_a_look(&step.command) {
        let said = wait_until("it is as shown", COMMAND_MAX, || fitting(second.type_in(&step.command)));
        return said.unwrap_or_else(|_| second.type_in(&step.command));
    }
    let mut said = second.type_in(&step.command);
    for _ in 0..TRIES {
        // Nothing was done: a shard may just be led by another node.
        if !said.contains("\"UNAVAILABLE\"") || says_what_is_shown(step, &said) {
            break;
        }
        said = second.type_in(&step.command);
    }
    said
}

/// A user who follows the manual. The terminals are dropped before their network and directory.
struct Reader {
    first: Option<Terminal>,
    second: Terminal,
    _quiet: Quiet,
    desk: Desk,
}

impl Reader {
    /// `None` if this machine cannot create a network namespace; the reason is printed.
    fn new() -> Option<Self> {
        let mut desk = Desk::new("document");
        desk.tool("cargo", INSTALLER);
        desk.tool("pip", INSTALLER);
        let quiet = Quiet::enter(&mut desk).inspect_err(|reason| println!("SKIP: {reason}")).ok()?;
        Some(Self { first: None, second: Terminal::open(&desk, "second", None), _quiet: quiet, desk })
    }

    /// A reader whose `python3` has Krita's client, and the packages in `extra`.
    fn with_python(extra: Option<PathBuf>) -> Option<Self> {
        let (python, reader) = (with_package()?, Self::new()?);
        let (python, extra) = (python.display(), extra.unwrap_or_default());
        let script = format!("#!/bin/bash\nPYTHONPATH='{}' exec '{python}' \"$@\"\n", extra.display());
        reader.desk.tool("python3", &script);
        Some(reader)
    }

    /// Runs every `console` and `python` block of a page.
    fn follow(&mut self, path: &str) {
        for (mark, block) in fences(&document(path)) {
            match mark {
                "console" => self.run_commands(path, block),
                "python" => self.run_python(path, block),
                _ => {}
            }
        }
    }

    fn run_commands(&mut self, path: &str, block: &str) {
        for step in steps(block) {
            println!("$ {}", step.command);
            let said = take(&step, &self.desk, &mut self.first, &mut self.second);
            println!("{said}");
            assert!(
                says_what_is_shown(&step, &said),
                "{path}: {}\nexpected:\n{}\nactual:\n{said}",
                step.command,
                step.shown.join("\n")
            );
        }
    }

    fn run_python(&mut self, path: &str, program: &str) {
        let expected: Vec<&str> = program.lines().filter_map(|line| line.strip_prefix("# prints ")).collect();
        assert!(!expected.is_empty(), "{path}: an example must show its output with `# prints`:\n{program}");
        fs::write(self.desk.folder.path().join("desk/example.py"), program)
            .expect("the directory is writable");
        let said =
            self.second.type_in("python3 example.py 2>example.err || { echo failed; cat example.err; }");
        assert_eq!(said.lines().collect::<Vec<_>>(), expected, "{path}:\n{program}\n{said}");
    }

    /// Stops the server with Ctrl-C.
    fn finish(mut self) {
        self.first.as_mut().expect("every page needs a server").press_control_c();
    }
}

#[test]
fn the_readme_runs_as_shown() {
    let Some(mut reader) = Reader::with_python(None) else { return };
    reader.follow("README.md");
    reader.finish();
}

#[test]
fn the_quick_start_runs_as_shown() {
    let Some(mut reader) = Reader::new() else { return };
    reader.follow("docs/start/quick_start.md");
    reader.finish();
}

#[test]
fn the_develop_pages_run_as_shown() {
    let Ok(grpc) = python_packages().inspect_err(|reason| println!("SKIP: {reason}")) else { return };
    let Some(mut reader) = Reader::with_python(Some(grpc)) else { return };
    reader.run_commands("the demo", "$ kritad demo\n...\nready\n...\n");
    let pages: Vec<_> =
        files(&[".md"]).into_iter().filter(|file| file.path.starts_with("docs/develop/")).collect();
    assert!(pages.len() >= 11, "the Develop pages were not found");
    for page in pages {
        reader.follow(&page.path);
    }
    reader.finish();
}

#[test]
fn backup_and_restore_run_as_shown() {
    let Some(mut reader) = Reader::new() else { return };
    reader.follow("docs/operate/backup_and_restore.md");
    reader.finish();
}

#[test]
fn a_quoted_argument_can_span_lines() {
    let step = &steps("$ a '{\n    b}'\nc\n")[0];
    assert_eq!((step.command.as_str(), &step.shown[..]), ("a '{\n    b}'", &["c".to_owned()][..]));
}

#[test]
fn only_what_differs_from_run_to_run_may_differ() {
    let step = |shown: &str| steps(&format!("$ x\n{shown}\n")).remove(0);
    assert!(says_what_is_shown(&step("OK version 1798246914000000"), "OK version 17\n"));
    assert!(!says_what_is_shown(&step("loaded 1000 keys"), "loaded 999 keys\n"));
    assert!(says_what_is_shown(&step("{\"a\":1,...}"), "{\"a\":1,\"b\":2}"));
    assert!(!says_what_is_shown(&step("{\"a\":1,...}"), "{\"a\":2,\"b\":2}"));
    assert!(says_what_is_shown(&step("one\n...\nfour"), "one\ntwo\nthree\nfour"));
    assert!(!says_what_is_shown(&step("one\n...\nfour"), "one\ntwo\nfour\nfive"));
    assert!(!says_what_is_shown(&step("one"), "one\nan error"));
    let long = &steps("$ a \\\n    b\nc\n")[0];
    assert_eq!((long.command.as_str(), &long.shown[..]), ("a \\\n    b", &["c".to_owned()][..]));
}
