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

use krita_tests::desk::{Workstation, fences};
use krita_tests::manual::Manual;
use krita_tests::process::{await_closed_beside, end, wait_until};
use krita_tests::python::with_package;
use krita_tests::seeds::is_long;

use crate::grpc::python_packages;

const README: &str = "README.md";
const QUICK_START: &str = "docs/start/quick_start.md";
const BACKUP: &str = "docs/operate/backup_and_restore.md";

/// The pages that continue the tutorial.
const GUIDE: [&str; 2] = ["docs/develop/", "tests/examples.md"];

/// How long one command may take on a busy machine.
const COMMAND_MAX: Duration = Duration::from_secs(120);

/// The port of the first node in the manual.
const PORT: u16 = 8080;

/// How many times a command is retried after `UNAVAILABLE`.
const TRIES: usize = 10;

/// The numbers after these words differ between runs: versions, leader counts and durations.
const VARYING: [&str; 4] = ["version ", "\"version\":", "leads ", "after "];

/// The wildcard that the manual uses for output that differs between runs.
const ANYTHING: &str = "...";

/// A stub that replaces `cargo` and `pip`.
const INSTALLER: &str = "#!/bin/bash
[ \"$1\" = install ] || { echo \"unsupported command: $0 $*\" >&2; exit 127; }
";

/// A private network namespace, which exists until this value is dropped.
struct Namespace(Child);

impl Namespace {
    /// Creates the namespace, and makes the workstation's commands run in it.
    fn enter(desk: &mut Workstation) -> Result<Self, String> {
        let is_root = fs::metadata("/proc/self").is_ok_and(|it| it.uid() == 0);
        let (make, enter): (&[&str], &[&str]) = match is_root {
            true => (&["--net"], &["--net"]),
            false => (&["--map-root-user", "--net"], &["--user", "--preserve-credentials", "--net"]),
        };
        let mut holder = Command::new("unshare");
        holder.args(make).args(["bash", "-c", "ip link set lo up && echo up && exec sleep infinity"]);
        let holder = holder.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn();
        let mut namespace = Self(holder.map_err(|error| format!("unshare: {error}"))?);
        let mut printed = String::new();
        let mut stdout = BufReader::new(namespace.0.stdout.take().expect("stdout was piped"));
        stdout.read_line(&mut printed).map_err(|error| error.to_string())?;
        if printed.trim() != "up" {
            return Err("cannot create a network namespace: see above".to_owned());
        }
        let words = ["nsenter", "--target", &namespace.0.id().to_string()].map(str::to_owned);
        desk.command_prefix = words.into_iter().chain(enter.iter().map(|it| (*it).to_owned())).collect();
        Ok(namespace)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        end(&mut self.0);
    }
}

/// A shell whose output can be read while it runs.
struct Terminal {
    shell: Child,
    printed: PathBuf,
    /// The number of output bytes already consumed.
    seen: usize,
}

impl Terminal {
    /// Opens a shell, or runs only `command` if one is given.
    fn open(desk: &Workstation, name: &str, command: Option<&str>) -> Self {
        let printed = desk.folder.path().join(name);
        let file = File::create(&printed).expect("the test's directory is writable");
        let mut shell = match command {
            None => desk.command(&["bash", "-O", "expand_aliases"]),
            Some(command) => desk.command(&["bash", "-c", &format!("exec {command}")]),
        };
        shell.stdin(Stdio::piped()).stderr(file.try_clone().expect("a file can be shared")).stdout(file);
        // Use a separate process group, as a terminal does, so that Ctrl-C reaches all its processes.
        let shell = shell.process_group(0).spawn().expect("there is bash");
        Self { shell, printed, seen: 0 }
    }

    fn unseen(&self) -> String {
        let all = fs::read(&self.printed).expect("the test's own file is there");
        String::from_utf8_lossy(&all[self.seen..]).into_owned()
    }

    /// Types a command, waits for it to finish, and returns its output.
    fn type_in(&mut self, command: &str) -> String {
        const PROMPT: &str = "\n=== next ===\n";
        let stdin = self.shell.stdin.as_mut().expect("stdin was piped");
        write!(stdin, "{command}\nprintf '\\n=== next ===\\n'\n").expect("the shell reads");
        let ended =
            wait_until("the command ends", COMMAND_MAX, || self.unseen().ends_with(PROMPT).then_some(()));
        let printed = self.unseen();
        ended.unwrap_or_else(|error| panic!("{error}: {command}\n{printed}"));
        self.seen += printed.len();
        printed.strip_suffix(PROMPT).expect("it was seen").to_owned()
    }

    fn signal(&self, signal: &str) {
        let group = format!("-{}", self.shell.id());
        // The processes may already have exited.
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

/// A command from the manual, and its expected output.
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

/// Whether an output line matches the expected one, in which `...` matches any text.
fn fits(shown: &str, printed: &str) -> bool {
    let (shown, printed) = (without_varying(shown), without_varying(printed));
    let parts: Vec<&str> = shown.split(ANYTHING).collect();
    let [first, middle @ .., last] = &parts[..] else { return shown == printed };
    let Some(mut rest) = printed.strip_prefix(first) else { return false };
    for part in middle {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

/// Whether all output lines match in order. An expected line of `...` matches any number of lines.
fn all_fit(shown: &[String], printed: &[&str]) -> bool {
    match (shown, printed) {
        ([], printed) => printed.is_empty(),
        ([line, shown @ ..], printed) if line.as_str() == ANYTHING => {
            (0..=printed.len()).any(|skipped| all_fit(shown, &printed[skipped..]))
        }
        ([line, shown @ ..], [first, printed @ ..]) => fits(line, first) && all_fit(shown, printed),
        (_, []) => false,
    }
}

fn output_matches(step: &Step, printed: &str) -> bool {
    all_fit(&step.shown, &printed.trim_end().lines().collect::<Vec<_>>())
}

/// Whether the command runs until Ctrl-C.
fn is_server(command: &str) -> bool {
    command == "kritad" || command.starts_with("kritad demo")
}

/// Whether the command needs the running server's ports. The manual tells the reader to stop that server first.
fn needs_ports(command: &str) -> bool {
    is_server(command) || command.starts_with("kritad init")
}

/// Whether the command checks health. Such a command is repeated, as a user would repeat it while nodes start or stop.
fn is_health_check(command: &str) -> bool {
    command.starts_with("kritaclient health-check") || command.ends_with("/readyz")
}

/// Runs a step. Returns the matching output, or else the output of the last attempt.
fn take(step: &Step, desk: &Workstation, first: &mut Option<Terminal>, second: &mut Terminal) -> String {
    if let Some(mut before) = first.take_if(|_| needs_ports(&step.command)) {
        before.press_control_c();
        await_closed_beside(second.shell.id(), PORT);
    }
    let fitting = |printed: String| Some(printed).filter(|printed| output_matches(step, printed));
    if is_server(&step.command) {
        let server = first.insert(Terminal::open(desk, "first", Some(&step.command)));
        // A server does not exit, and may print more lines than the manual shows.
        let printed = wait_until("the server is ready", COMMAND_MAX, || {
            let printed = server.unseen();
            let ends = printed.match_indices('\n').map(|(end, _)| end).chain([printed.len()]);
            ends.map(|end| printed[..end].to_owned()).find_map(fitting)
        });
        return printed.unwrap_or_else(|_| server.unseen());
    }
    if is_health_check(&step.command) {
        let printed = wait_until("it is as shown", COMMAND_MAX, || fitting(second.type_in(&step.command)));
        return printed.unwrap_or_else(|_| second.type_in(&step.command));
    }
    let mut printed = second.type_in(&step.command);
    for _ in 0..TRIES {
        // `UNAVAILABLE` means that nothing was applied, for example during a leader change.
        if !printed.contains("\"UNAVAILABLE\"") || output_matches(step, &printed) {
            break;
        }
        printed = second.type_in(&step.command);
    }
    printed
}

/// A user who follows the manual. The terminals are dropped before their network and directory.
struct Reader {
    first: Option<Terminal>,
    second: Terminal,
    _namespace: Namespace,
    desk: Workstation,
}

impl Reader {
    /// `None` if this machine cannot create a network namespace; the reason is printed.
    fn new() -> Option<Self> {
        let mut desk = Workstation::new("document");
        desk.tool("cargo", INSTALLER);
        desk.tool("pip", INSTALLER);
        let namespace = Namespace::enter(&mut desk).inspect_err(|reason| println!("SKIP: {reason}")).ok()?;
        Some(Self { first: None, second: Terminal::open(&desk, "second", None), _namespace: namespace, desk })
    }

    /// Creates a reader whose `python3` has Krita's client, and the packages in `extra`.
    fn with_python(extra: Option<PathBuf>) -> Option<Self> {
        let (python, reader) = (with_package()?, Self::new()?);
        let (python, extra) = (python.display(), extra.unwrap_or_default());
        let script = format!("#!/bin/bash\nPYTHONPATH='{}' exec '{python}' \"$@\"\n", extra.display());
        reader.desk.tool("python3", &script);
        Some(reader)
    }

    /// Runs every `console` and `python` block of a page.
    fn follow(&mut self, manual: &Manual, path: &str) {
        for (mark, block) in fences(&manual.page(path)) {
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
            let printed = take(&step, &self.desk, &mut self.first, &mut self.second);
            println!("{printed}");
            assert!(
                output_matches(&step, &printed),
                "{path}: {}\nexpected:\n{}\nactual:\n{printed}",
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
        let printed =
            self.second.type_in("python3 example.py 2>example.err || { echo failed; cat example.err; }");
        assert_eq!(printed.lines().collect::<Vec<_>>(), expected, "{path}:\n{program}\n{printed}");
    }

    /// Stops the server with Ctrl-C.
    fn finish(mut self) {
        self.first.as_mut().expect("every page needs a server").press_control_c();
    }
}

/// Follows a page that starts its own server.
fn follow_alone(reader: Option<Reader>, manual: &Manual, path: &str) {
    let Some(mut reader) = reader else { return };
    reader.follow(manual, path);
    reader.finish();
}

/// Follows the tutorial, and then these pages or folders, on one demo.
fn follow_tutorial(manual: &Manual, paths: &[&str]) {
    let Ok(grpc) = python_packages().inspect_err(|reason| println!("SKIP: {reason}")) else { return };
    let Some(mut reader) = Reader::with_python(Some(grpc)) else { return };
    reader.run_commands("the demo", "$ kritad demo\n...\nready\n...\n");
    reader.follow(manual, "docs/start/tutorial.md");
    for page in paths.iter().flat_map(|path| manual.pages(path)) {
        reader.follow(manual, &page);
    }
    reader.finish();
}

#[test]
fn readme_examples_print_the_documented_output() {
    follow_alone(Reader::with_python(None), &Manual::CURRENT, README);
}

#[test]
fn quick_start_examples_print_the_documented_output() {
    follow_alone(Reader::new(), &Manual::CURRENT, QUICK_START);
}

#[test]
fn backup_and_restore_run_as_shown() {
    follow_alone(Reader::new(), &Manual::CURRENT, BACKUP);
}

/// The ordinary suite runs only the tutorial.
#[test]
fn developer_guide_examples_print_the_documented_output() {
    follow_tutorial(&Manual::CURRENT, if is_long() { &GUIDE[..] } else { &[] });
}

#[test]
fn first_steps_of_the_previous_release_still_work() {
    for path in [README, QUICK_START, BACKUP] {
        if let Some(manual) = Manual::previous_if_changed(&[path], &["console", "python"]) {
            follow_alone(Reader::with_python(None), &manual, path);
        }
    }
}

/// It skips no unchanged page, because later pages use the keys of earlier ones.
#[test]
fn developer_guide_of_the_previous_release_still_works() {
    let Some(manual) = Manual::previous() else { return };
    follow_tutorial(&manual, if is_long() { &GUIDE[..] } else { &GUIDE[..1] });
}

#[test]
fn a_quoted_argument_can_span_lines() {
    let step = &steps("$ a '{\n    b}'\nc\n")[0];
    assert_eq!((step.command.as_str(), &step.shown[..]), ("a '{\n    b}'", &["c".to_owned()][..]));
}

#[test]
fn output_matching_ignores_only_wildcards_and_varying_numbers() {
    let step = |shown: &str| steps(&format!("$ x\n{shown}\n")).remove(0);
    assert!(output_matches(&step("OK version 1798246914000000"), "OK version 17\n"));
    assert!(!output_matches(&step("loaded 1000 keys"), "loaded 999 keys\n"));
    assert!(output_matches(&step("{\"a\":1,...}"), "{\"a\":1,\"b\":2}"));
    assert!(!output_matches(&step("{\"a\":1,...}"), "{\"a\":2,\"b\":2}"));
    assert!(output_matches(&step("one\n...\nfour"), "one\ntwo\nthree\nfour"));
    assert!(!output_matches(&step("one\n...\nfour"), "one\ntwo\nfour\nfive"));
    assert!(!output_matches(&step("one"), "one\nan error"));
    let long = &steps("$ a \\\n    b\nc\n")[0];
    assert_eq!((long.command.as_str(), &long.shown[..]), ("a \\\n    b", &["c".to_owned()][..]));
}
