//! The commands against a node whose advertised address cannot be reached, as through an SSH tunnel or NAT.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, command_path, run};

#[test]
fn commands_work_when_the_advertised_address_times_out() {
    // This listener accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let advertised = silent.local_addr().expect("it is bound").to_string();
    let cluster = Cluster::start_empty_with(1, 1, 4, &[("KRITA_ADVERTISED_ADDRESS", &advertised)]);
    let status = cluster.control(1, &["status"]).expect(0);
    assert!(String::from_utf8_lossy(&status.stdout).contains(&advertised), "{status:?}");

    cluster.client(1, &["put", "k", "v"]).expect(0);
    assert_eq!(cluster.client(1, &["list-keys"]).expect(0).stdout, b"k\n");
    let directory = TestDirectory::new("tunnel");
    let backups = directory.path().join("backups");
    cluster.control(1, &["backup", "create", backups.to_str().expect("the path is UTF-8")]).expect(0);
    cluster.control(1, &["scrub", "--all"]).expect(0);

    let mut bench = Command::new(command_path("krita-bench"));
    bench.args(["--host", "127.0.0.1", "--port", &cluster.port(1).to_string()]);
    bench.args(["--cluster-name", cluster.cluster_name(), "--token", cluster.token()]);
    bench.args("get --clients 1 --keys 100 --seconds 1 --warm-up 0".split(' '));
    let measured = run(bench.env("KRITA_TLS_CERT_PATH", cluster.certificates()), &[]).expect(0);
    assert!(measured.stderr.contains(&advertised), "it warns about forwarding: {measured:?}");
}

#[test]
fn connect_repeats_a_shed_handshake_but_not_one_with_the_wrong_server() {
    use std::io::Write as _;

    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let mut options = Cluster::start_automatic(1).client_options().timeout(Duration::from_secs(60));
    options.nodes = vec![listener.local_addr().unwrap().to_string()];
    options.connect_timeout = options.timeout;
    let server = std::thread::spawn(move || {
        let mut stream = listener.incoming().nth(3).unwrap().unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        stream
    });
    let result = kritaclient::blocking::Client::connect(options).map(drop);
    assert!(matches!(result, Err(kritaclient::Error::Configuration(_))), "{result:?}");
    server.join().unwrap();
}
