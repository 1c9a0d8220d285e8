//! Scenarios for ordinary networks and files: load balancers, proxies, names, and profiles that were saved on Windows.
//!
//! Each session writes a profile, which is all that its client is given. The drivers run on a [`Machine`] that is
//! configured with a web proxy.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use krita_tests::process::TestDirectory;
use krita_tests::proxy::Messages;
use krita_tests::rest::Rest;
use serde_json::{Value, json};

use super::{Phase, Scenarios, Session};

pub(super) const PHASES: &[Phase] = &[Phase::Calm, Phase::Losing(Messages::Requests), Phase::Healed];

pub(super) const ALL: Scenarios = &[
    ("saved_files", saved_files),
    ("name_with_a_dead_address", name_with_a_dead_address),
    ("refusing_proxy", refusing_proxy),
    ("hidden_members", hidden_members),
];

/// Only the last address of this name leads to a node.
const HOSTS: &str =
    "127.0.0.1 localhost\n127.0.0.4 db.krita.test\n127.0.0.5 db.krita.test\n127.0.0.6 db.krita.test\n";

/// The surroundings of the drivers.
pub(super) struct Machine {
    directory: TestDirectory,
    web_proxy: Server,
    web_proxy_uses: Arc<AtomicU32>,
}

impl Machine {
    pub(super) fn new() -> Self {
        let (directory, web_proxy_uses) = (TestDirectory::new("machine"), Arc::new(AtomicU32::new(0)));
        fs::write(directory.path().join("hosts"), HOSTS).unwrap();
        let uses = Arc::clone(&web_proxy_uses);
        let web_proxy = Server::start("127.0.0.1", move |_| {
            uses.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        Self { directory, web_proxy, web_proxy_uses }
    }

    /// Returns a command that runs `driver` here, without any of Krita's variables.
    pub(super) fn host(&self, driver: &Command) -> Command {
        let mut command = Command::new("env");
        if may_replace_hosts() {
            command.args(["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#]);
            command.arg(self.directory.path().join("hosts"));
        }
        command.arg(driver.get_program());
        let port = self.web_proxy.address.port();
        if driver.get_program() == "java" {
            for scheme in ["http", "https"] {
                command.args([
                    format!("-D{scheme}.proxyHost=127.0.0.1"),
                    format!("-D{scheme}.proxyPort={port}"),
                ]);
            }
            command.arg("-Dhttp.nonProxyHosts=");
        }
        command
            .args(driver.get_args())
            .current_dir(driver.get_current_dir().unwrap_or(self.directory.path()));
        let inherited = driver.get_envs().filter(|(name, _)| !name.to_string_lossy().starts_with("KRITA_"));
        command.envs(inherited.filter_map(|(name, value)| Some((name, value?))));
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"] {
            command.env(name, format!("http://127.0.0.1:{port}"));
        }
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        command
    }

    pub(super) fn assert_web_proxy_is_unused(&self) {
        assert_eq!(self.web_proxy_uses.load(Ordering::SeqCst), 0, "a client has used the web proxy");
    }
}

fn may_replace_hosts() -> bool {
    Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|output| output.status.success())
}

/// The files of a profile work in every form in which editors and shells save them.
fn saved_files(s: &Session<'_>) {
    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }
    let saves: [fn(&str) -> Vec<u8>; 4] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
        |text| utf16(&format!("\u{feff}{}", text.replace('\n', "\r\n")), u16::to_le_bytes),
        |text| utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        |text| text.lines().map(|line| format!("  {line}\n")).collect::<String>().into_bytes(),
    ];
    for (number, save) in (1..).zip(saves) {
        connect(s, &format!("peers:\n  - address: \"127.0.0.1:{}\"\n", s.rest.port()), save);
        assert_eq!(s.call(add(s)), number.to_string());
    }
}

/// The client moves on from an address that refuses connections, and from one whose node hangs.
fn name_with_a_dead_address(s: &Session<'_>) {
    // The Rust driver shares this process's hosts file. Python runs the same code.
    if s.driver.name == "rust" {
        return;
    }
    if !may_replace_hosts() {
        return println!("SKIP: a name with several addresses needs a mount namespace");
    }
    let balancer = Balancer::start("127.0.0.6", s.rest.port());
    let port = balancer.server.address.port();
    let _hanging = TcpListener::bind(("127.0.0.5", port)).unwrap();
    connect(s, &format!("peers: [\"db.krita.test:{port}\"]\n"), as_utf8);
    assert_eq!(s.call(add(s)), "1");
}

/// A request that a proxy refuses is sent once, and is known not to be applied. One that it may have forwarded is
/// retried.
fn refusing_proxy(s: &Session<'_>) {
    // The native protocol cannot pass an HTTP proxy.
    if ["rust", "python", "asyncio"].contains(&s.driver.name) {
        return;
    }
    let (statuses, node) = (Arc::new(Mutex::new(Vec::new())), s.rest.with_token(""));
    let script = Arc::clone(&statuses);
    let proxy = Server::start("127.0.0.1", move |client| serve_http(&client, &node, &script));
    connect(s, &format!("insecure: true\npeers: [\"{}\"]\n", proxy.address), as_utf8);
    for status in [413, 400, 403, 404] {
        *statuses.lock().unwrap() = vec![status; 2];
        let error = s.start(add(s)).fails(&["ConfigurationError"]);
        assert!(error["message"].as_str().unwrap().contains(&status.to_string()), "{error}");
        assert_eq!(*statuses.lock().unwrap(), [status]);
    }
    *statuses.lock().unwrap() = vec![502];
    assert_eq!(s.call(add(s)), "1");
}

/// A client that reaches only a load balancer loses no call when the node behind its connections crashes.
fn hidden_members(s: &Session<'_>) {
    s.enter(Phase::Losing(Messages::Requests));
    let balancer = Balancer::start("127.0.0.1", s.rest.port());
    connect(s, &format!("peers: [\"{}\"]\n", balancer.server.address), as_utf8);
    // Meanwhile, the client can find out that the members' own addresses do not respond.
    let wait = s.start(json!({"op": "wait", "key": s.key("counter")}));
    wait.still_runs_after(Duration::from_secs(3));
    for sum in ["1", "2"] {
        balancer.crash();
        let mut command = add(s);
        command["timeout"] = json!(8);
        assert_eq!(s.call(command), sum);
    }
    assert!(wait.result().is_string());
}

fn add(s: &Session<'_>) -> Value {
    json!({"op": "add", "key": s.key("counter"), "delta": 1})
}

fn as_utf8(text: &str) -> Vec<u8> {
    text.into()
}

/// Connects with a profile that has these settings, and whose files are encoded by `save`.
fn connect(s: &Session<'_>, settings: &str, save: fn(&str) -> Vec<u8>) {
    let (cluster, profile): (PathBuf, _) =
        (s.token_file.with_file_name(""), s.token_file.with_extension("profile"));
    let name = &s.rest.get("/v1/cluster").json()["cluster_name"];
    fs::create_dir_all(profile.join("certs")).unwrap();
    fs::write(profile.join("krita.yaml"), save(&format!("cluster_name: {name}\n{settings}"))).unwrap();
    fs::write(profile.join("admin.token"), save(&format!("{}\n", s.rest.token()))).unwrap();
    if !settings.contains("insecure") {
        let ca = fs::read_to_string(cluster.join("certs/ca.crt")).unwrap();
        fs::write(profile.join("certs/ca.crt"), save(&ca)).unwrap();
    }
    s.connect_by(&json!({"op": "connect", "timeout": 30, "profile": profile}));
}

/// Serves each connection in a thread, until it is dropped.
struct Server {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl Server {
    fn start(host: &str, serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> Self {
        let listener = TcpListener::bind((host, 0)).unwrap();
        let server = Self { address: listener.local_addr().unwrap(), is_stopped: Arc::default() };
        let is_stopped = Arc::clone(&server.is_stopped);
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| !is_stopped.load(Ordering::SeqCst)).flatten() {
                let serve = serve.clone();
                thread::spawn(move || serve(client));
            }
        });
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // A connection wakes the listener's thread.
        drop(TcpStream::connect(self.address));
    }
}

/// Passes connections through to a node.
struct Balancer {
    server: Server,
    state: Arc<Mutex<Connections>>,
}

#[derive(Default)]
struct Connections {
    open: Vec<TcpStream>,
    /// The next connection still goes to the node that has crashed.
    fails_next: bool,
}

impl Balancer {
    fn start(host: &str, port: u16) -> Self {
        let state = Arc::new(Mutex::new(Connections::default()));
        let shared = Arc::clone(&state);
        let server = Server::start(host, move |client| {
            let mut connections = shared.lock().unwrap();
            if std::mem::take(&mut connections.fails_next) {
                return Ok(());
            }
            connections.open.push(client.try_clone()?);
            drop(connections);
            let node = TcpStream::connect(("127.0.0.1", port))?;
            let forward = |mut from: &TcpStream, mut to: &TcpStream| {
                drop(io::copy(&mut from, &mut to));
                drop(to.shutdown(Shutdown::Both));
            };
            thread::scope(|scope| {
                scope.spawn(|| forward(&node, &client));
                forward(&client, &node);
            });
            Ok(())
        });
        Self { server, state }
    }

    fn crash(&self) {
        let mut connections = self.state.lock().unwrap();
        connections.fails_next = true;
        connections.open.drain(..).for_each(|client| drop(client.shutdown(Shutdown::Both)));
    }
}

/// Forwards one plain HTTP request. A write gets the next of `statuses`, after forwarding only if that is 502.
fn serve_http(mut client: &TcpStream, node: &Rest, statuses: &Mutex<Vec<u16>>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let mut words = head.first().ok_or(io::ErrorKind::UnexpectedEof)?.split(' ');
    let (method, target) = (words.next().unwrap(), words.next().unwrap());
    let is = |name: &str, wanted: &str| name.eq_ignore_ascii_case(wanted);
    let mut headers: Vec<(&str, &str)> = head[1..].iter().filter_map(|line| line.split_once(": ")).collect();
    let length =
        headers.iter().find(|(name, _)| is(name, "content-length")).map(|(_, it)| it.parse().unwrap());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    headers.retain(|(name, _)| !is(name, "content-length") && !is(name, "host"));

    let own = if method == "GET" { None } else { statuses.lock().unwrap().pop() };
    let forwarded =
        own.is_none_or(|status| status == 502).then(|| node.call(method, target, &headers, &body));
    let (status, headers, body) = match (own, forwarded) {
        (None, Some(response)) => (response.status, response.headers, response.body),
        (status, _) => (status.unwrap(), Vec::new(), b"<html></html>".to_vec()),
    };
    write!(client, "HTTP/1.1 {status} Status\r\nconnection: close\r\ncontent-length: {}\r\n", body.len())?;
    let is_own = |name: &str| ["connection", "content-length", "transfer-encoding"].contains(&name);
    for (name, value) in headers.iter().filter(|(name, _)| !is_own(name)) {
        write!(client, "{name}: {value}\r\n")?;
    }
    client.write_all(&[b"\r\n", &body[..]].concat())
}
