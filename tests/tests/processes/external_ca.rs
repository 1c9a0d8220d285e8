//! Certificates from an external CA, which these tests issue with `openssl`. Every command, and the node itself, must
//! accept or reject them as a peer would.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::process::Command;

use krita_tests::process::run;
use serde_json::Value;

use crate::service::Service;

const EC: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const BOTH: &str = "serverAuth,clientAuth";
const NAMES: &str = "DNS:localhost,IP:127.0.0.1,DNS:*.node.krita.internal";

/// A service directory with a root CA and an intermediate; `None` if OpenSSL 3 is not installed.
fn with_ca(name: &str, nodes: u16) -> Option<Service> {
    if !Command::new("openssl").arg("version").output().is_ok_and(|it| it.stdout.starts_with(b"OpenSSL 3")) {
        println!("SKIP: this needs OpenSSL 3");
        return None;
    }
    let service = Service::new(name, nodes);
    create(&service, "root", &format!("{EC} -days 900"));
    create(&service, "issuing", &format!("{EC} -days 800 -CA root.crt -CAkey root.key"));
    service.write("certs/ca.crt", &service.read("root.crt"));
    issue(&service, "issuing", BOTH, NAMES);
    Some(service)
}

fn openssl(service: &Service, arguments: &str) {
    run(Command::new("openssl").args(arguments.split_whitespace()).current_dir(service.path("")), b"")
        .expect(0);
}

/// Creates `NAME.crt` and `NAME.key`.
fn create(service: &Service, name: &str, options: &str) {
    let files = format!("-keyout {name}.key -out {name}.crt");
    openssl(service, &format!("req -x509 -nodes -subj /DC=com/DC=corp/CN={name} {files} {options}"));
}

/// Installs a new node certificate, followed by the CA that issued it.
fn issue(service: &Service, ca: &str, usages: &str, names: &str) {
    let extensions = format!("-addext extendedKeyUsage={usages} -addext subjectAltName={names}");
    let signer = format!("-CA {ca}.crt -CAkey {ca}.key -addext basicConstraints=CA:FALSE");
    create(service, "leaf", &format!("{EC} -days 365 {signer} {extensions}"));
    service.write("certs/node.key", &service.read("leaf.key"));
    service.write("certs/node.crt", &(service.read("leaf.crt") + &service.read(&format!("{ca}.crt"))));
}

/// Installs one defective set of certificates after another, and calls `check` with a part of the expected message.
fn for_each_defect(service: &Service, check: impl Fn(&str)) {
    issue(service, "issuing", "serverAuth", NAMES);
    check("does not allow clientAuth");
    issue(service, "issuing", BOTH, "DNS:localhost");
    check("DNS:*.node.krita.internal");
    issue(service, "issuing", BOTH, NAMES);
    service.write("certs/node.crt", &service.read("leaf.crt"));
    check("CN=issuing\" is unknown");
    create(
        service,
        "p521",
        "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -days 800 -CA root.crt -CAkey root.key",
    );
    issue(service, "p521", BOTH, NAMES);
    check("the algorithm is not supported");
}

#[test]
fn commands_and_node_startup_reject_certificates_that_peers_would_reject() {
    let Some(service) = with_ca("external-commands", 3) else { return };
    service.run("kritactl config check node1/krita.yaml").expect(0);
    service.run("kritactl cert show").expect(0);
    for_each_defect(&service, |message| {
        for (line, code) in [
            ("kritactl config check node1/krita.yaml", 1),
            ("kritactl cert show", 10),
            ("kritad --config node1/krita.yaml", 1),
        ] {
            let answer = service.run(line).expect(code);
            assert!((answer.text() + &answer.stderr).contains(message), "{line}: {answer:?}");
        }
    });
}

#[test]
fn reload_and_doctor_reject_certificates_that_peers_would_reject() {
    let Some(mut service) = with_ca("external-reload", 1) else { return };
    service.start("");
    for_each_defect(&service, |message| {
        assert!(service.reload().expect(1).stderr.contains(message), "{message}");
        service.await_put("with-the-old-certificate");
        assert!(service.run("kritactl doctor").expect(10).text().contains(message), "{message}");
    });
    issue(&service, "issuing", BOTH, NAMES);
    service.reload().expect(0);
}

#[test]
fn certificates_that_only_openssl_rejects_are_used_with_a_warning() {
    const WARNING: &str = "CN=issuing\" is not a root CA";
    let Some(mut service) = with_ca("external-openssl", 1) else { return };
    service.write("certs/ca.crt", &service.read("issuing.crt"));
    for line in ["kritactl config check krita.yaml", "kritactl cert show"] {
        assert!(service.run(line).expect(0).text().contains(WARNING), "{line}");
    }
    service.start("");
    let text = service.run("kritactl doctor").text();
    assert!(text.lines().any(|line| line.starts_with("warning") && line.contains(WARNING)), "{text}");
}

#[test]
fn single_node_accepts_a_certificate_that_lacks_the_client_auth_usage() {
    let Some(mut service) = with_ca("external-single", 1) else { return };
    issue(&service, "issuing", "serverAuth", NAMES);
    assert!(service.run("kritactl config check krita.yaml").expect(0).text().contains("warning: "));
    service.start("");
    issue(&service, "issuing", "serverAuth", NAMES);
    service.reload().expect(0);
    service.await_put("key");
}

#[test]
fn doctor_warns_if_an_intermediate_ca_expires_before_the_node_certificate() {
    let Some(service) = with_ca("external-expiry", 1) else { return };
    create(&service, "short", &format!("{EC} -days 2 -CA root.crt -CAkey root.key"));
    issue(&service, "short", BOTH, NAMES);
    let text = service.run("kritactl doctor").text();
    assert!(text.lines().any(|line| line.starts_with("warning") && line.contains("CN=short")), "{text}");
}

#[test]
fn expired_certificate_is_logged_and_fails_the_health_check() {
    let mut service = Service::new("expired", 1);
    // Only the CA expires. Krita's own client does not check the CA's expiry, so it can still request the node's
    // health.
    let long = service.read("certs/ca.crt");
    if Command::new("openssl").arg("version").output().is_err() {
        return println!("SKIP: this needs OpenSSL");
    }
    openssl(&service, "x509 -in certs/ca.crt -signkey certs/ca.key -days 0 -out certs/ca.crt");
    service.start("");
    service.await_put("key");
    assert!(service.run("kritaclient health-check --all").expect(10).text().contains("has expired"));
    service.await_that("the expiry is logged", || service.read("stderr").contains("expired at"));
    service.write("certs/ca.crt", &long);
    service.reload().expect(0);
    service
        .await_that("the node is healthy", || service.run("kritaclient health-check --all").code == Some(0));
}

#[test]
fn ca_with_repeated_subject_attributes_can_sign_with_a_key_in_any_format() {
    let Some(service) = with_ca("external-signing", 1) else { return };
    for (kind, label) in [(EC, "BEGIN EC PRIVATE KEY"), ("-newkey rsa:2048", "BEGIN RSA PRIVATE KEY")] {
        create(&service, "ca", &format!("{kind} -days 900"));
        service.write("certs/ca.crt", &service.read("ca.crt"));
        openssl(&service, "pkey -traditional -in ca.key -out certs/ca.key");
        assert!(service.read("certs/ca.key").contains(label));
        service.run("kritactl cert renew --yes").expect(0);
        openssl(&service, "verify -purpose sslserver -CAfile certs/ca.crt certs/node.crt");
        service.run("kritactl cert show").expect(0);
    }
}

#[test]
fn certificate_that_violates_the_ca_name_constraints_is_not_issued() {
    let Some(service) = with_ca("external-constraints", 1) else { return };
    create(&service, "ca", &format!("{EC} -days 900 -addext nameConstraints=permitted;DNS:corp.example"));
    let refused = service.run("kritactl cert node new --host a.corp.example --authority .").expect(1);
    assert!(refused.stderr.contains("NameConstraintViolation"), "{refused:?}");
    assert!(!service.path("new").exists());
}

#[test]
fn renewal_does_not_inherit_the_short_validity_of_the_old_ca() {
    let service = Service::new("short-ca", 1);
    for line in [
        "authority short --expires 10d",
        "node short --authority short --host a.example",
        "authority short --add --yes",
        "renew short --yes",
    ] {
        service.run(&format!("kritactl cert {line}")).expect(0);
    }
    let shown = service.run("kritactl cert show short/node.crt -o json").expect(0).text();
    assert!(serde_json::from_str::<Value>(&shown).unwrap()["days_left"].as_u64() > Some(365), "{shown}");
}
