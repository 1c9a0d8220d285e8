//! Runs the Python and the TypeScript service of `examples/shop` on one cluster, and kills a node while customers use
//! both. The services have the same API and the same keys, so each must understand what the other has written.

#![allow(clippy::disallowed_methods, reason = "this test drives real processes")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use krita_tests::npm::typescript_program;
use krita_tests::process::{Cluster, TestDirectory, end, wait_until};
use krita_tests::python::{with_cluster, with_package};
use krita_tests::source::root;
use kritaclient::ScanOptions;
use kritaclient::blocking::Client;
use serde_json::{Value, json};

const WAIT: Duration = Duration::from_secs(90);
const CUSTOMERS: usize = 6;

/// The number of lamps that the services start with. An order takes two.
const STOCK: usize = 100;

/// A running service. Dropping it kills the process.
struct Service {
    process: Child,
    output: PathBuf,
    address: String,
}

impl Service {
    fn start(command: &mut Command, cluster: &Cluster, output: PathBuf) -> Self {
        with_cluster(command, cluster).env("PORT", "0").stdin(Stdio::null());
        let process = command.stdout(File::create(&output).unwrap()).spawn().unwrap();
        let mut service = Self { process, output, address: String::new() };
        let address = wait_until("the service listens", WAIT, || {
            assert_eq!(service.process.try_wait().unwrap(), None, "{command:?} has ended");
            service.printed("listening on http://").pop()
        });
        service.address = address.unwrap();
        service
    }

    /// Returns the rest of each complete line of output that starts with `prefix`.
    fn printed(&self, prefix: &str) -> Vec<String> {
        let output = fs::read_to_string(&self.output).unwrap();
        let lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        lines.filter_map(|line| line.strip_prefix(prefix)).map(str::to_owned).collect()
    }

    /// Sends a request such as `GET /orders`, and repeats it after a 503, as the README says.
    fn call(&self, request: &str, session: &str, body: &Value) -> (u16, Value) {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let headers = format!("Authorization: Bearer {session}\r\nContent-Length: {}", body.len());
        let response = wait_until("the service is available", WAIT, || {
            let mut stream = TcpStream::connect(&self.address).unwrap();
            stream.set_read_timeout(Some(WAIT)).unwrap();
            stream.write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            let (head, json) = response.split_once("\r\n\r\n").expect("the response has a body");
            let status: u16 = head.split(' ').nth(1).unwrap().parse().unwrap();
            (status != 503).then(|| (status, serde_json::from_str::<Value>(json).unwrap()))
        });
        response.unwrap()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

#[test]
fn shop_keeps_its_invariants_while_a_node_is_killed() {
    let Some(python) = with_package() else { return };
    let Some(mut typescript) = typescript_program("examples/shop/typescript/shop.ts") else { return };
    let mut python = Command::new(python);
    python.arg(root().join("examples/shop/python/shop.py"));
    let (mut cluster, directory) = (Cluster::start_automatic(3), TestDirectory::new("shop"));
    let services = [
        Service::start(&mut python, &cluster, directory.path().join("python.log")),
        Service::start(&mut typescript, &cluster, directory.path().join("typescript.log")),
    ];
    let client = Client::connect(cluster.client_options().timeout(WAIT)).unwrap();

    let sessions: Vec<String> = (0..CUSTOMERS).map(|customer| sign_up(&services, customer)).collect();
    for service in &services {
        bad_requests_are_rejected(service, &sessions[0]);
    }

    let placed = AtomicUsize::new(0);
    thread::scope(|scope| {
        for session in &sessions {
            let (services, placed) = (&services, &placed);
            scope.spawn(move || buy_until_sold_out(services, session, placed));
        }
        let has_begun = || (placed.load(Ordering::Relaxed) >= CUSTOMERS).then_some(());
        wait_until("orders are placed", WAIT, has_begun).unwrap();
        // The services were given only this node's address.
        cluster.kill(1);
    });

    let orders = STOCK / 2;
    assert_eq!(placed.into_inner(), orders);
    assert_eq!(client.scan(ScanOptions::prefix("shop/order/")).map(Result::unwrap).count(), orders);
    assert_eq!(client.scan(ScanOptions::prefix("shop/user/")).map(Result::unwrap).count(), CUSTOMERS);
    for (customer, service) in services.iter().enumerate() {
        assert_eq!(service.call("GET /stock/lamp", "", &Value::Null), (200, json!({"stock": 0})));
        assert_eq!(service.call("GET /fees", "", &Value::Null), (200, json!({"cents": 30 * orders})));
        log_in_and_expire(service, &services, &client, customer);
    }

    // An e-mail may be printed twice, but it is counted once.
    let emails = CUSTOMERS + orders + services.len();
    let is_empty = || (client.queue("shop/emails").info().ok()?.counts?.depth() == 0).then_some(());
    wait_until("all e-mails are sent", WAIT, is_empty).unwrap();
    assert_eq!(client.get("shop/emails-sent").unwrap().unwrap().value, emails.to_string());
    let printed: BTreeSet<String> = services.iter().flat_map(|service| service.printed("mail to ")).collect();
    assert_eq!(printed.len(), emails, "{printed:#?}");
}

fn address_of(customer: usize) -> String {
    format!("customer{customer}@example.com")
}

/// Signs up at both services at once, and returns the session from the one that succeeds.
fn sign_up(services: &[Service; 2], customer: usize) -> String {
    let post = |service: &Service, email: String| service.call("POST /users", "", &json!({"email": email}));
    let mut responses = thread::scope(|scope| {
        let second = scope.spawn(|| post(&services[1], address_of(customer).to_uppercase()));
        [post(&services[0], address_of(customer)), second.join().unwrap()]
    });
    responses.sort_by_key(|(status, _)| *status);
    assert_eq!((responses[0].0, &responses[1]), (201, &(409, json!({"error": "email is taken"}))));
    responses[0].1["session"].as_str().unwrap().to_owned()
}

fn bad_requests_are_rejected(service: &Service, session: &str) {
    for (request, session, body, status) in [
        ("POST /users", "", json!({"email": "no address"}), 400),
        ("POST /users", "", json!([]), 400),
        ("PUT /orders/1", session, json!({"item": "lamp", "quantity": -1}), 400),
        ("PUT /orders/1", session, json!({"item": "sofa", "quantity": 1}), 404),
        ("PUT /orders/1", "guessed", json!({"item": "lamp", "quantity": 1}), 401),
        ("GET /nothing", "", Value::Null, 404),
    ] {
        assert_eq!(service.call(request, session, &body).0, status, "{request} {body}");
    }
}

/// Sends each order to one service, and repeats it at the other.
fn buy_until_sold_out(services: &[Service; 2], session: &str, placed: &AtomicUsize) {
    let (body, mut orders) = (json!({"item": "lamp", "quantity": 2}), Vec::new());
    for number in 0..=STOCK {
        let request = format!("PUT /orders/{number:03}");
        let (status, order) = services[number % 2].call(&request, session, &body);
        if status != 200 {
            assert_eq!((status, order), (409, json!({"error": "sold out"})));
            break;
        }
        placed.fetch_add(1, Ordering::Relaxed);
        let other = &services[1 - number % 2];
        assert_eq!(other.call(&request, session, &body), (200, order.clone()));
        assert_eq!(other.call(&request, session, &json!({"item": "lamp", "quantity": 1})).0, 409);
        orders.push(order);
    }
    for service in services {
        assert_eq!(service.call("GET /orders", session, &Value::Null), (200, json!({"orders": orders})));
    }
}

fn log_in_and_expire(service: &Service, services: &[Service; 2], client: &Client, customer: usize) {
    let email = address_of(customer);
    assert_eq!(service.call("POST /sessions", "", &json!({"email": email})).0, 202);
    let prefix = format!("mail to {email}: your session is ");
    let mailed = || services.iter().find_map(|service| service.printed(&prefix).pop());
    let session = wait_until("the session is mailed", WAIT, mailed).unwrap();
    let status = || service.call("GET /orders", &session, &Value::Null).0;
    assert_eq!(status(), 200);

    let key = format!("shop/session/{session}");
    assert!(client.get_record(key.clone()).unwrap().unwrap().expires_in().is_some());
    assert!(client.touch(key, Duration::from_millis(100)).unwrap());
    wait_until("the session expires", WAIT, || (status() == 401).then_some(())).unwrap();
}
