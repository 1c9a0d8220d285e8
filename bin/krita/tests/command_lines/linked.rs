//! What `kritad` links: the two client commands, which launchers start, but not the simulator.

#![allow(clippy::disallowed_methods, reason = "it copies and runs real programs")]

use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

#[test]
fn server_contains_no_simulator() {
    // Every assertion that is linked stores the path of its source file.
    let contains = |text| {
        Command::new("grep").args(["-qF", text, env!("CARGO_BIN_EXE_kritad")]).status().unwrap().success()
    };
    assert!(contains("runtime/src/glommio/"));
    assert!(!contains("runtime/src/sim/"));
}

#[test]
fn launchers_and_links_run_the_client_commands() {
    for name in ["kritaclient", "kritactl"] {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("launcher-{name}"));
        let _absent = fs::remove_dir_all(&folder);
        fs::create_dir_all(folder.join("links")).unwrap();
        // The test profile builds no launchers.
        let launcher = folder.join(name);
        let mut rustc = Command::new("rustc");
        rustc.args(["--edition=2024", "-Cdebug-assertions=off", &format!("src/{name}.rs"), "-o"]);
        assert!(rustc.arg(&launcher).status().unwrap().success());

        let alone = Command::new(&launcher).arg("--version").output().unwrap();
        assert_eq!(alone.status.code(), Some(127));
        assert!(String::from_utf8_lossy(&alone.stderr).starts_with(&format!("{name}: cannot run kritad")));

        let alias = folder.join("links/alias");
        let link = folder.join(format!("links/{name}-new"));
        symlink(env!("CARGO_BIN_EXE_kritad"), folder.join("kritad")).unwrap();
        symlink(env!("CARGO_BIN_EXE_kritad"), &link).unwrap();
        symlink(&launcher, &alias).unwrap();
        for program in [launcher, alias, link] {
            let mut child = Command::new(&program).arg("--version").stdout(Stdio::piped()).spawn().unwrap();
            let mut version = String::new();
            child.stdout.take().unwrap().read_to_string(&mut version).unwrap();
            // A process keeps its name until it is waited for.
            let process_name = fs::read_to_string(format!("/proc/{}/comm", child.id())).unwrap();
            assert!(child.wait().unwrap().success());
            assert!(version.starts_with(&format!("{name} ")), "{}: {version}", program.display());
            assert_eq!(process_name.trim(), name);
        }
    }
}
