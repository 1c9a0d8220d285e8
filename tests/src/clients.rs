//! Selects the clients to test, and builds the programs of the Go and Java clients.

#![allow(clippy::disallowed_methods, reason = "it runs real compilers")]

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::machine::TestDirectory;
use crate::python::run;
use crate::source::root;

/// The names of all clients.
pub const NAMES: [&str; 6] = ["rust", "python", "asyncio", "typescript", "go", "java"];

const TOOL_MAX: Duration = Duration::from_secs(500);

/// Options with which a short Java program needs less CPU time.
const JVM_OPTIONS: (&str, &str) = ("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC");

/// Whether `KRITA_CLIENTS`, a list with commas, is unset or names this client.
///
/// # Panics
/// If it names an unknown client.
pub fn is_selected(client: &str) -> bool {
    let Ok(names) = env::var("KRITA_CLIENTS") else { return true };
    assert!(names.split(',').all(|name| NAMES.contains(&name)), "KRITA_CLIENTS must name some of {NAMES:?}");
    names.split(',').any(|name| name == client)
}

/// Returns a command that runs `program` in the directory of the Go or Java client. `KRITA_CLIENTS_DIRECTORY` replaces
/// `clients`. If the program is not installed, prints `SKIP` and returns `None`.
pub fn tool(client: &str, program: &str) -> Option<Command> {
    if !env::split_paths(&env::var_os("PATH").unwrap_or_default())
        .any(|folder| folder.join(program).is_file())
    {
        println!("SKIP: the tests of clients/{client} need {program}");
        return None;
    }
    let clients =
        env::var_os("KRITA_CLIENTS_DIRECTORY").map_or_else(|| root().join("clients"), PathBuf::from);
    let mut command = Command::new(program);
    // conda-forge's Go would look for that distribution's C compiler.
    command.env("CC", env::var_os("CC").unwrap_or_else(|| "cc".into()));
    command.current_dir(clients.join(client)).envs([JVM_OPTIONS, ("GOTOOLCHAIN", "local")]);
    Some(command)
}

/// Runs a tool, and returns its output.
///
/// # Panics
/// If it fails.
pub fn succeed(command: &mut Command) -> String {
    let directory = TestDirectory::new("tool");
    run(command, &directory.path().join("log"), TOOL_MAX).unwrap_or_else(|error| panic!("{error}"))
}

/// Builds a package of the Go client in the directory `output`, and returns its command, or `None` without Go.
///
/// # Panics
/// If it does not compile.
pub fn go_program(package: &str, output: &Path) -> Option<Command> {
    let program = output.join("go-program");
    succeed(tool("go", "go")?.args(["build", "-buildvcs=false", "-o"]).arg(&program).arg(package));
    Some(Command::new(program))
}

/// Compiles a class in `folder` of the Java client into the directory `output`, and returns its command, or `None`
/// without a JDK or Jackson.
///
/// # Panics
/// If it does not compile.
pub fn java_program(folder: &str, class: &str, output: &Path) -> Option<Command> {
    let jars = ["core", "databind", "annotations"].map(|name| format!("/usr/share/java/jackson-{name}.jar"));
    if !jars.iter().all(|jar| Path::new(jar).exists()) {
        println!("SKIP: the tests of clients/java need the package libjackson2-databind-java");
        return None;
    }
    let classes = format!("{}:{}", output.display(), jars.join(":"));
    let mut javac = tool("java", "javac")?;
    javac.args(["--release", "17", "-sourcepath", "src/main/java", "-cp", &classes, "-d"]).arg(output);
    succeed(javac.arg(format!("{folder}/{class}.java")));
    let mut java = tool("java", "java")?;
    java.args(["-cp", &classes, class]);
    Some(java)
}
