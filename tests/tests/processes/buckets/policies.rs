//! Rules that a bucket or its server imposes on uploads. The proxy adds those that MinIO lacks.

use krita_tests::process::run;
use krita_tests::s3::{Fault, KMS_KEY_ID};

use super::{DENIED, FAILED, OK, World, assert_says, needs};

pub(super) fn checksums_are_sent_only_if_the_server_needs_them(world: &World) {
    for is_required in [true, false] {
        let location = world.location(&format!("checksums/{is_required}"));
        world.proxy.set_rule(move |it| {
            let names = ["x-amz-checksum-sha256", "x-amz-sdk-checksum-algorithm"];
            let is_wrong =
                names.iter().any(|name| it.header(name).is_empty() == (is_required && it.method == "PUT"));
            if is_wrong { Fault::Error(400, "InvalidRequest") } else { Fault::None }
        });
        world.create(&location, &[]);
        world.backup(&["verify", &location]).expect(OK);
    }
}

pub(super) fn etags_lose_their_quotes_if_the_server_needs_that(world: &World) {
    let location = world.location("etags");
    world.proxy.set_rule(|it| {
        if it.header("if-match").contains('"') {
            Fault::Error(412, "PreconditionFailed")
        } else {
            Fault::None
        }
    });
    assert_eq!([(); 2].map(|()| needs(&world.create(&location, &[]))), [0, 1]);
}

pub(super) fn uploads_request_server_side_encryption(world: &World) {
    let location = world.location("kms");
    world.proxy.set_rule(|it| {
        let has_key = it.header("x-amz-server-side-encryption-aws-kms-key-id") == KMS_KEY_ID;
        if it.method == "PUT" && !has_key { Fault::Error(403, "AccessDenied") } else { Fault::None }
    });
    let create =
        |variables: &[(&str, &str)]| run(world.command(&["create", &location]).envs(variables.to_vec()), &[]);
    let (key, method) = (("AWS_SSE_KMS_KEY_ID", KMS_KEY_ID), "AWS_SERVER_SIDE_ENCRYPTION");
    assert_says(&create(&[]).expect(DENIED), "server-side encryption");
    assert_says(&create(&[(method, "kms")]).expect(FAILED), "must be AES256, aws:kms or");
    assert_says(&create(&[(method, "AES256"), key]).expect(FAILED), "must be aws:kms");
    create(&[key]).expect(OK);
    world.assert_restores(&[&location]);
}
