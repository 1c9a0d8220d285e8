//! Generates and prints the secrets of tokens, and runs `kritactl token rotate`.
//!
//! A rotation may end the secret with which the command runs, so that it cannot be repeated. The command therefore
//! chooses the new secret itself and sends only its digest: a lost response loses no secret.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use krita_proto::v1::ClusterRotation;
use krita_proto::v1::cluster_change::Change;
use kritaclient::ErrorCode;
use kritaclient::blocking::Client;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;

use super::access::format_time;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::{Output, Printer};

/// Returns a new secret, in the form that nodes generate.
pub(super) fn generate() -> Result<String, String> {
    let mut random = [0; 32];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| "cannot get random numbers from the operating system")?;
    Ok(format!("krita_{}", URL_SAFE_NO_PAD.encode(random)))
}

/// Gives a token a new secret, and a new lifetime if one is given. The old secret stays valid for `keep`.
pub(super) fn rotate(
    client: &Client,
    name: &str,
    keep: Duration,
    lifetime: Option<Duration>,
    print: &mut Printer<'_>,
) -> Result {
    // Read first, because the rotation may end this command's own secret.
    let state = client.read_cluster(true)?;
    let token = state.tokens.iter().find(|token| token.name == name);
    // A token for JWTs has no secret. If the token is unknown here, the cluster decides.
    let own = token
        .filter(|token| token.jwt.is_none())
        .map(|_| generate())
        .transpose()
        .map_err(Failure::Refused)?;
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let digest_of = |secret: &String| Bytes::copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    let rotation = ClusterRotation {
        name: name.to_owned(),
        digest: own.as_ref().map(digest_of).unwrap_or_default(),
        keep_ms: milliseconds(keep),
        lifetime_ms: lifetime.map_or(0, |lifetime| milliseconds(lifetime).max(1)),
    };
    let (secret, doubt) = match (client.change_cluster(Change::RotateToken(rotation)), own) {
        (Ok(reply), own) => (own.unwrap_or(reply.secret), None),
        (Err(error), Some(own)) if error.code() == ErrorCode::UnknownOutcome => (own, Some(error)),
        (Err(error), _) => return Err(error.into()),
    };
    match show(name, &secret, print) {
        // No other secret is valid, so stderr is the only way not to lose the token.
        Err(Failure::Io(error)) if keep.is_zero() && !secret.is_empty() => {
            return Err(refused!("cannot print the new secret of token {name}: {error}; it is {secret}"));
        }
        shown => shown?,
    }
    if let Some(error) = doubt {
        let done = "keep both the printed secret and the old one until you know which is valid".to_owned();
        return Err(Failure::Interrupted { error, done });
    }
    let end = token.filter(|_| lifetime.is_none()).and_then(|token| format_time(token.expires_ms));
    if let Some(end) = end.filter(|_| print.output() == Output::Text) {
        note::say(format_args!("the token still expires at {end}; --expires renews it"));
    }
    Ok(())
}

/// Prints only the secret to stdout, so that it can be redirected to a file.
pub(super) fn show(name: &str, secret: &str, print: &mut Printer<'_>) -> Result {
    if secret.is_empty() {
        return print.line(
            format_args!("token {name} accepts JWTs, and has no secret"),
            json!({ "token": name, "secret": null }),
        );
    }
    print.result(|out| writeln!(out, "{secret}"), || json!({ "token": name, "secret": secret }))?;
    print.flush()?;
    if print.output() == Output::Text {
        note::say(format_args!("this is the secret of token {name}; it is not shown again"));
    }
    Ok(())
}
