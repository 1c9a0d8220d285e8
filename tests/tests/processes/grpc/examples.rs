//! Runs the programs in `examples/`, and a client that is generated from the OpenAPI document.
//!
//! The Go examples run only with `KRITA_LONG=1`. They need `go`, and Debian's [`GO_PACKAGES`].

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use krita_tests::process::Cluster;
use krita_tests::rest::Rest;
use krita_tests::source::root;

use super::{PROTO_FILES, cached_directory, drive, names, pip_install, run, tools};

const GENERATOR: &str = "openapi-python-client==0.29.1";

const GO_PACKAGES: &str = "golang-google-grpc-dev golang-github-golang-protobuf-1-5-dev protoc-gen-go \
                           protoc-gen-go-grpc";

/// Where Debian installs Go libraries.
const GO_LIBRARIES: &str = "/usr/share/gocode";

/// How long an example may run on a busy machine, as an argument of `timeout`.
const TIME_MAX: &str = "90s";

/// A running watch example, which is stopped when this value is dropped.
struct Watch(Child);

impl Drop for Watch {
    fn drop(&mut self) {
        // `timeout` forwards the signal to all processes of the example.
        drop(run(Command::new("kill").arg(self.0.id().to_string())));
        drop(self.0.wait());
    }
}

#[test]
fn every_example_has_fewer_than_30_lines() {
    let mut paths = ["curl", "node", "go"].map(|folder| root().join("examples").join(folder)).to_vec();
    while let Some(path) = paths.pop() {
        match fs::read_dir(&path) {
            Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => assert!(fs::read_to_string(&path).unwrap().lines().count() < 30, "{}", path.display()),
        }
    }
}

/// Runs the examples of each language. `node_packages` contains grpc-js, if it is available.
pub(super) fn examples_transfer_and_watch(cluster: &Cluster, node_packages: Option<&Path>) {
    let examples = root().join("examples");
    let command = |interpreter: &str, program: PathBuf| {
        let mut command = Command::new("timeout");
        command.args([TIME_MAX, interpreter]).arg(program);
        command
            .env("KRITA_ADDRESS", format!("localhost:{}", cluster.port(2)))
            .env("KRITA_TOKEN", cluster.token());
        command.env("KRITA_PROTOS", root().join("proto/proto"));
        command.envs(node_packages.map(|packages| ("NODE_PATH", packages)));
        for name in ["CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"] {
            command.env(name, cluster.certificates().join("ca.crt"));
        }
        command
    };
    let mut pairs = vec![("bash", examples.join("curl"), ["transfer.sh", "watch.sh"])];
    if node_packages.is_some() {
        pairs.push(("node", examples.join("node"), ["transfer_grpc.cjs", "watch_grpc.cjs"]));
    }
    if std::env::var_os("KRITA_LONG").is_some() {
        pairs.extend(build_go().map(|programs| ("env", programs, ["transfer", "watch"])));
    }
    let rest = Rest::of(cluster, 1);
    for (interpreter, folder, [transfer, watch]) in pairs {
        let mut payment = command(interpreter, folder.join(transfer));
        transfer_is_applied_once_and_seen(
            &rest,
            payment.arg(transfer),
            command(interpreter, folder.join(watch)),
        );
    }
}

fn transfer_is_applied_once_and_seen(rest: &Rest, transfer: &mut Command, mut watch: Command) {
    rest.put("/v1/kv/account/ann", &[], b"100").expect(200);
    rest.put("/v1/kv/account/bob", &[], b"20").expect(200);
    let mut running =
        Watch(watch.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("timeout starts"));
    let mut lines = BufReader::new(running.0.stdout.take().expect("it is piped")).lines();
    let mut await_balance = |balance: u32| {
        let (text, json) = (format!("account/bob {balance}"), format!(r#""value":"{balance}""#));
        let is_seen = lines.by_ref().map(Result::unwrap).any(|line| line == text || line.contains(&json));
        assert!(is_seen, "{watch:?} has ended without printing {balance}");
    };
    await_balance(20);
    for _ in 0..2 {
        run(transfer).unwrap_or_else(|error| panic!("{error}"));
    }
    await_balance(25);
    assert_eq!(rest.get("/v1/kv/account/ann").expect(200).body, b"95", "{transfer:?}");
}

/// Generates the Go stubs, builds the examples, and returns the folder of the programs.
fn build_go() -> Option<PathBuf> {
    let has_grpc = Path::new(GO_LIBRARIES).join("src/google.golang.org/grpc").exists();
    if !has_grpc || run(Command::new("go").arg("version")).is_err() {
        println!("SKIP: the Go examples need go, and the packages {GO_PACKAGES}");
        return None;
    }
    let (workspace, programs) = (tools().join("go"), tools().join("go/bin"));
    let source = workspace.join("src/example");
    fs::create_dir_all(&source).expect("target is writable");
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(root().join("examples/go/.")).arg(".");
    let mut protoc = Command::new("protoc");
    protoc
        .arg("-I")
        .arg(root().join("proto/proto"))
        .args(["--go_out=.", "--go-grpc_out=."])
        .args(PROTO_FILES);
    let mut build = Command::new("go");
    build.env("GO111MODULE", "off").env("GOPATH", format!("{}:{GO_LIBRARIES}", workspace.display()));
    build.env("GOBIN", &programs).args(["install", "./transfer", "./watch"]);
    for command in [&mut copy, &mut protoc, &mut build] {
        run(command.current_dir(&source)).unwrap_or_else(|error| panic!("{error}"));
    }
    Some(programs)
}

/// openapi-python-client generates a client without a warning, and that client works.
pub(super) fn generated_python_client_works(cluster: &mut Cluster) {
    let packages = match cached_directory("openapi", |folder| pip_install(folder, &[GENERATOR])) {
        Ok(packages) => packages,
        Err(reason) => return println!("SKIP: {GENERATOR} is unavailable: {reason}"),
    };
    let mut client = Command::new("python3");
    client.env("PYTHONPATH", packages).arg(root().join("tests/python/openapi_client.py"));
    client.args(&names(cluster)[..2]).arg(cluster.address(1));
    drive(cluster, client);
}
