//! Where credentials, the region and the endpoint come from. The proxy stands in for the services that issue
//! credentials, and the real server checks the signatures that are made with them.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use krita_tests::process::{CommandResult, run};
use krita_tests::s3::{ACCESS_KEY_ID, Fault, SECRET_ACCESS_KEY, isolate};

use super::{DENIED, OK, UNAVAILABLE, World, assert_says};

/// Lists a location with these variables, and without the usual credentials.
fn list(world: &World, location: &str, variables: &[(&str, &str)]) -> CommandResult {
    let mut command = world.command(&["list", location]);
    command.env("AWS_ACCESS_KEY_ID", "").env("AWS_SECRET_ACCESS_KEY", "");
    run(command.envs(variables.iter().copied()), &[])
}

fn credentials_json(id: &str) -> String {
    let rest = r#""Version": 1, "Code": "Success", "Token": "", "Expiration": "2999-01-01T00:00:00Z""#;
    format!(r#"{{"AccessKeyId": "{id}", "SecretAccessKey": "{SECRET_ACCESS_KEY}", {rest}}}"#)
}

pub(super) fn come_from_profiles_and_roles(world: &World) {
    let (location, mock) = (world.location("credentials"), world.proxy.endpoint());
    let config = format!(
        "[profile keys]\nendpoint_url = {}\n[profile process]\ncredential_process = cat \"the key.json\"\n\
         [profile role]\nrole_arn = arn:aws:iam::123456789012:role/backup\nsource_profile = keys\n",
        world.server.endpoint()
    );
    let keys = format!(
        "[keys]\r\naws_access_key_id={ACCESS_KEY_ID}\r\naws_secret_access_key={SECRET_ACCESS_KEY}\r\n"
    );
    let json = credentials_json(ACCESS_KEY_ID);
    for (name, text) in
        [("config", &*config), ("credentials", &keys), ("the key.json", &json), ("token", "a+b\n")]
    {
        fs::write(world.directory.path().join(name), text).expect("the test's directory is writable");
    }
    world.proxy.set_rule(move |request| {
        let (form, has_session) = (String::from_utf8_lossy(&request.body), request.header("x-aws-ec2-metadata-token"));
        let body = match request.target.strip_prefix("/latest/meta-data/iam/security-credentials/") {
            Some("") if has_session == "session" => "backup".to_owned(),
            Some("backup") if has_session == "session" => json.clone(),
            None if request.is("PUT", "/latest/api/token") => "session".to_owned(),
            None if request.is("GET", "/pod") && request.header("authorization") == "a+b" => json.clone(),
            None if form.contains("&RoleArn=web&WebIdentityToken=a%2Bb&") => format!(
                "<Response><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{ACCESS_KEY_ID}</AccessKeyId>\
                 <SecretAccessKey>{SECRET_ACCESS_KEY}</SecretAccessKey><Expiration>2999-01-01T00:00:00Z</Expiration>\
                 </Credentials></AssumeRoleWithWebIdentityResult></Response>"
            ),
            Some(_) | None => return Fault::None,
        };
        Fault::Respond(200, body)
    });
    let (files, pod) = (
        [("AWS_CONFIG_FILE", "config"), ("AWS_SHARED_CREDENTIALS_FILE", "credentials")],
        mock.clone() + "/pod",
    );
    for variables in [
        &[("AWS_PROFILE", "keys")][..],
        &[("AWS_PROFILE", "process")],
        &[("AWS_PROFILE", "role")],
        &[("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), ("AWS_ROLE_ARN", "web")],
        &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &pod), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "token")],
        &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &mock), ("AWS_EC2_METADATA_DISABLED", "false")],
    ] {
        let listed = list(world, &location, &[&files, variables].concat());
        assert_eq!(
            (listed.code, &*listed.text()),
            (Some(OK), "no backups"),
            "{variables:?}: {}",
            listed.stderr
        );
    }
}

pub(super) fn are_fetched_again_when_they_expire(world: &World) {
    let (location, was_asked) = (world.location("credentials"), AtomicBool::new(false));
    world.proxy.set_rule(move |request| match request.is("GET", "/pod") {
        true if was_asked.swap(true, Ordering::Relaxed) => {
            Fault::Respond(200, credentials_json(ACCESS_KEY_ID))
        }
        true => Fault::Respond(200, credentials_json("stale")),
        false if request.header("authorization").contains("stale") => Fault::Error(400, "ExpiredToken"),
        false => Fault::None,
    });
    list(world, &location, &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &(world.proxy.endpoint() + "/pod"))])
        .expect(OK);
}

pub(super) fn missing_ones_are_reported_at_once(world: &World) {
    let (location, mock) = (world.location("credentials"), world.proxy.endpoint());
    world.proxy.set_rule(|_| Fault::CutRequest);
    for (is_disabled, requests) in [("true", 0), ("false", 2)] {
        world.proxy.take_requests();
        let variables =
            [("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*mock), ("AWS_EC2_METADATA_DISABLED", is_disabled)];
        assert_says(&list(world, &location, &variables).expect(DENIED), "no AWS credentials were found");
        assert_eq!(world.proxy.take_requests().len(), requests);
    }
    let mut closed_port = world.command(&["list", &location]);
    assert_says(&run(isolate(&mut closed_port), &[]).expect(UNAVAILABLE), "no response from 127.0.0.1");
}

pub(super) fn region_is_followed_and_tls_is_verified(world: &World) {
    let (location, ca_file) = (world.location("credentials"), world.directory.path().join("ca.crt"));
    let proxy = world.server.tls_proxy(&ca_file);
    proxy.set_rule(|request| match request.header("authorization").contains("/eu-north-1/") {
        true => Fault::None,
        false => Fault::Respond(400, "<Error><Region>eu-north-1</Region></Error>".to_owned()),
    });
    let mut command = world.command(&["list", &location]);
    run(command.env("AWS_ENDPOINT_URL", proxy.endpoint()).env("AWS_CA_BUNDLE", &ca_file), &[]).expect(OK);
    let other_ca = world.cluster.certificates().join("ca.crt");
    assert_says(&run(command.env("AWS_CA_BUNDLE", other_ca), &[]).expect(UNAVAILABLE), "certificate");
}
