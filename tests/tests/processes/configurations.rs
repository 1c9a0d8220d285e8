//! Compares the output of `kritactl config check` for invalid files with `tests/golden/configurations.txt`. To
//! regenerate that file, run this command and review the diff:
//! `KRITA_BLESS=1 cargo test -p krita-tests --test processes configurations::`.

#![allow(clippy::disallowed_methods, reason = "this test writes files and runs a command on them")]

use std::fmt::Write;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{CommandResult, TestDirectory, command_path, end, free_ports, run, wait_until};
use serde_json::Value;

/// A valid configuration of four lines.
const VALID: &str = "cluster_name: bank\nnode_id: node1\ndata_directory: data\ntoken: secret\n";

/// Common mistakes, each with the lines that are appended to [`VALID`].
const MISTAKES: [(&str, &str); 30] = [
    ("a misspelt key", "prot: 8080"),
    ("a key as other programs have it", "electionTimeoutMs: 750"),
    ("a key as the variable is called", "KRITA_PORT: 8080"),
    ("a key that is nothing like ours", "my_setting: 1"),
    ("a key that is there twice", "port: 8080\nzone: east\nport: 8081"),
    ("keys within another one", "network:\n  port: 8080\n  bind_address: 127.0.0.1"),
    ("a list where a number is wanted", "port: [8080]"),
    ("a word where a number is wanted", "port: http"),
    ("a number that is too large", "port: 80800"),
    ("a unit that sizes do not have", "segment_bytes: 64MB"),
    ("a unit where there is none", "request_timeout_ms: 5s"),
    ("a number where a name is wanted", "zone: 1.10"),
    ("a name with a space", "zone: East 1"),
    ("another word for true", "insecure: yes"),
    ("a level that the log does not have", "log_level: inof"),
    ("a lease that outlasts an election", "election_timeout_ms: 500\nleader_lease_ms: 500"),
    ("heartbeats too rare for the time-out", "heartbeat_interval_ms: 500"),
    ("peers without a dash", "peers:\n  address: \"node1.example:8080\""),
    ("a peer without its port", "peers: [\"node1.example:8080\", \"node2.example\"]"),
    ("no peer is this node", "peers: [\"node1.example:8080\"]\nport: 8081"),
    ("to form a cluster and to join one", "peers: [\"node1.example:8080\"]\njoin: [\"node2.example:8080\"]"),
    // This address is reserved for documentation, so no machine has it.
    ("an address that members elsewhere cannot reach", "join: [\"192.0.2.1:8080\"]"),
    ("a tab", "peers:\n\t- address: \"node1.example:8080\""),
    ("a line that is indented", " port: 8080"),
    ("no space behind the colon", "port:8080\nzone: east"),
    ("a quotation mark that is not closed", "zone: \"east\nport: 8080"),
    ("a bracket that is not closed", "peers: [\"node1.example:8080\"\nport: 8080"),
    ("a backslash in double quotes", "log_file: \"C:\\krita.log\""),
    ("a second document", "---\nport: 8080"),
    ("several mistakes", "prot: 8080\nshards: 0\ncores: many\nheartbeat_interval_ms: 500"),
];

/// Files that are invalid as a whole, and do not start with [`VALID`].
fn files() -> Vec<(&'static str, Vec<u8>)> {
    let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let old = [VALID.as_bytes(), b"zone: Z\xfcrich\n"].concat();
    vec![
        ("an empty file", Vec::new()),
        ("settings as an .ini file has them", b"cluster_name = bank\nport = 8080\n".to_vec()),
        ("a misspelt key in UTF-16", wide(&format!("\u{feff}{VALID}prot: 8080\n").replace('\n', "\r\n"))),
        ("UTF-16 that was cut off", [wide(&format!("\u{feff}{VALID}")), vec![b'p']].concat()),
        ("Windows-1252", old),
        ("a compressed file", b"\x1f\x8b\x08\0".to_vec()),
    ]
}

fn check(folder: &Path, content: &[u8], format: &str) -> CommandResult {
    fs::write(folder.join("krita.yaml"), content).expect("the test's directory is writable");
    let mut command = Command::new(command_path("kritactl"));
    run(command.current_dir(folder).args(["config", "check", "krita.yaml", "-o", format]), &[])
}

#[test]
fn config_check_explains_each_invalid_configuration() {
    let folder = TestDirectory::new("configurations");
    let mut transcript =
        format!("Each file begins with these lines, unless it is wrong as a whole:\n\n{VALID}");
    let lines = MISTAKES.map(|(what, lines)| (what, format!("{VALID}{lines}\n").into_bytes()));
    for (what, content) in lines.into_iter().chain(files()) {
        let answer = check(folder.path(), &content, "text").expect(1);
        assert_eq!(answer.stderr, "kritactl: krita.yaml is refused\n", "{what}: {}", answer.text());
        let shown = content.strip_prefix(VALID.as_bytes()).and_then(|rest| std::str::from_utf8(rest).ok());
        write!(transcript, "\n# {what}\n").expect("writing to a String succeeds");
        for line in shown.unwrap_or_default().lines() {
            writeln!(transcript, "    {}", line.replace('\t', "<tab>"))
                .expect("writing to a String succeeds");
        }
        writeln!(transcript, "{}", answer.text().trim_end()).expect("writing to a String succeeds");
        // The JSON output reports the same problems and positions.
        let found: Value =
            serde_json::from_str(&check(folder.path(), &content, "json").expect(1).text()).unwrap();
        let found = found["found"].as_array().expect("a list");
        assert_eq!(found.len(), answer.text().lines().count(), "{what}");
        for (problem, line) in found.iter().zip(answer.text().lines()) {
            let message = problem["message"].as_str().expect("a text");
            let placed = format!("krita.yaml:{}:{}: {message}", problem["line"], problem["column"]);
            assert!(line == placed || (problem["line"].is_null() && line == message), "{problem}");
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/configurations.txt");
    if std::env::var_os("KRITA_BLESS").is_some() {
        fs::write(&path, &transcript).expect("the golden file can be written");
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(transcript, expected, "KRITA_BLESS=1 regenerates the golden file");
}

/// Builds a command that takes all its settings from a directory created by `init`.
fn command(folder: &TestDirectory, name: &str) -> Command {
    let mut command = Command::new(command_path(name));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("KRITA_")) {
        command.env_remove(name);
    }
    command.current_dir(folder.path());
    command
}

#[test]
fn node_and_clients_accept_utf16_files_with_crlf() {
    let folder = TestDirectory::new("windows");
    let port = free_ports(1).to_string();
    run(command(&folder, "kritad").args(["init", "--no-examples", "--port", &port]), b"").expect(0);
    for name in ["krita.yaml", "admin.token", "certs/ca.crt", "certs/node.crt", "certs/node.key"] {
        let path = folder.path().join(name);
        let text = format!("\u{feff}{}", fs::read_to_string(&path).unwrap().replace('\n', "\r\n"));
        fs::write(path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
    }
    let mut node = command(&folder, "kritad").stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let put = wait_until("the node takes a write", Duration::from_secs(60), || {
        let answer = run(command(&folder, "kritaclient").args(["put", "a", "b"]), b"");
        (answer.code == Some(0)).then_some(())
    });
    let checked = run(command(&folder, "kritactl").args(["cert", "show"]), b"");
    end(&mut node);
    put.unwrap_or_else(|error| panic!("{error}: {checked:?}"));
    assert!(checked.expect(0).text().contains("for localhost"));
}

#[test]
fn second_init_reports_options_that_it_ignores() {
    let folder = TestDirectory::new("init-again");
    let init = |port: &str| {
        run(command(&folder, "kritad").args(["init", "--no-examples", "--port", port]), b"").expect(0)
    };
    let note = "port is still 9100: edit the file to change it to 9200";
    assert!(!init("9100").text().contains("is still"));
    assert!(!init("9100").text().contains("is still"));
    assert!(init("9200").text().contains(note));
}

#[test]
fn only_the_first_init_allows_a_node_to_form_a_cluster() {
    let folder = TestDirectory::new("init-grant");
    let init = || run(command(&folder, "kritad").args(["init", "--no-examples"]), b"").expect(0);
    let grant = folder.path().join("first-start");
    fs::write(folder.path().join("krita.yaml"), "cluster_name: c\nnode_id: n\ndata_directory: d\n").unwrap();
    init();
    assert!(grant.join("granted").exists());
    fs::write(grant.join("used"), "").unwrap();
    init();
    assert!(grant.join("used").exists());
    // Earlier releases have written no grant.
    fs::remove_dir_all(&grant).unwrap();
    init();
    assert!(!grant.exists());
}

#[test]
fn second_init_completes_an_interrupted_init() {
    let folder = TestDirectory::new("init-interrupted");
    let port = free_ports(1).to_string();
    let init = |more: &[&str]| run(command(&folder, "kritad").arg("init").args(more), b"");
    init(&["--no-examples", "--port", &port]).expect(0);
    let unfinished = folder.path().join("examples.unfinished");
    fs::write(&unfinished, "").unwrap();
    // The second run uses the existing krita.yaml.
    assert!(init(&[]).expect(0).text().contains("loaded    1000 example keys"));
    assert!(!unfinished.exists() && !init(&[]).expect(0).text().contains("loaded"));

    fs::write(folder.path().join("admin.token"), "").unwrap();
    assert!(init(&[]).expect(1).stderr.contains("admin.token is empty"));
}

#[test]
fn second_init_restores_missing_host_certificates() {
    let folder = TestDirectory::new("init-hosts");
    let init =
        || run(command(&folder, "kritad").args(["init", "--hosts", "a.example,b.example"]), b"").expect(0);
    init();
    fs::remove_dir_all(folder.path().join("node1/certs")).unwrap();
    init();
    for name in ["ca.crt", "node.crt", "node.key"] {
        let read = |node: &str| fs::read(folder.path().join(node).join("certs").join(name)).unwrap();
        assert_eq!(read("node1"), read("node2"), "{name}");
    }
}

#[test]
fn unavailable_bind_address_fails_with_advice() {
    let folder = TestDirectory::new("no-such-address");
    let port = free_ports(1).to_string();
    run(command(&folder, "kritad").args(["init", "--no-examples", "--port", &port]), b"").expect(0);
    let mut node = command(&folder, "kritad");
    // This address is reserved for documentation. Nothing connects to it, because the node advertises another.
    node.env("KRITA_BIND_ADDRESS", "192.0.2.1").env("KRITA_ADVERTISED_ADDRESS", format!("127.0.0.1:{port}"));
    let refused = run(&mut node, b"").expect(1);
    assert!(refused.stderr.contains("no such address: set bind_address"), "{}", refused.stderr);
}

#[test]
fn node_advertised_by_name_listens_on_ipv4_and_ipv6() {
    let folder = TestDirectory::new("both-families");
    let port = free_ports(1);
    run(command(&folder, "kritad").args(["init", "--no-examples", "--port", &port.to_string()]), b"")
        .expect(0);
    let mut node = command(&folder, "kritad");
    node.env("KRITA_ADVERTISED_ADDRESS", format!("node1.example:{port}"));
    let mut node = node.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    // Some machines have no IPv6.
    let hosts = ["127.0.0.1", "::1"].into_iter().filter(|host| TcpListener::bind((*host, 0)).is_ok());
    let hosts: Vec<&str> = hosts.collect();
    let reached = wait_until("the node listens", Duration::from_secs(60), || {
        hosts.iter().all(|host| TcpStream::connect((*host, port)).is_ok()).then_some(())
    });
    end(&mut node);
    reached.unwrap_or_else(|error| panic!("{error}: {hosts:?}"));
}
