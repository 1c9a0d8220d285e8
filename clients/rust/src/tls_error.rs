//! Turns a failed TLS handshake into a client error, based on rustls' typed errors.
//!
//! A failure that the client's operator must fix (the wrong CA, TLS against a plaintext port) is `WRONG_CLUSTER`. A
//! certificate outside its validity period is a fault of one node or of a clock: it is `UNAVAILABLE`, so the client
//! tries other nodes and recovers when the certificate is renewed.

use std::time::Duration;

use krita_proto::error::ErrorCode;
use rustls::CertificateError;
use rustls_pki_types::UnixTime;

use crate::error::{Detail, Error};

/// An overloaded node sheds a handshake by closing the connection, so it cannot suggest a delay itself.
const SHED_DELAY: Duration = Duration::from_millis(10);

/// The error for a TLS handshake with `address` that failed.
pub(crate) fn handshake_error(address: &str, error: &std::io::Error) -> Error {
    let (code, reason) = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(reason)) => certificate_problem(reason),
        Some(rustls::Error::InvalidMessage(_)) => (
            ErrorCode::WrongCluster,
            "the node does not use TLS; check whether it runs with --insecure".to_owned(),
        ),
        Some(other) => (ErrorCode::WrongCluster, format!("the TLS handshake failed: {other}")),
        None => {
            let message = format!("cannot connect to {address}: the TLS handshake was interrupted: {error}");
            return Error::from_detail(Detail {
                retry_after: Some(SHED_DELAY),
                ..Detail::new(ErrorCode::Unavailable, message)
            });
        }
    };
    Error::new(code, format!("cannot connect to {address}: {reason}"))
}

fn certificate_problem(reason: &CertificateError) -> (ErrorCode, String) {
    let expired = |when: &str| {
        let advice = "renew it (kritactl cert renew), or check this machine's clock";
        (
            ErrorCode::Unavailable,
            format!("the node's TLS certificate or its issuer's has expired{when}; {advice}"),
        )
    };
    let early = |when: &str| {
        let advice = "check the clocks of this machine and of the machine that issued it";
        (
            ErrorCode::Unavailable,
            format!("the node's TLS certificate or its issuer's is not yet valid{when}; {advice}"),
        )
    };
    let rejected = |problem: &str| (ErrorCode::WrongCluster, format!("the node's TLS certificate {problem}"));
    match reason {
        CertificateError::Expired => expired(""),
        CertificateError::ExpiredContext { time, not_after } => {
            expired(&format!(" ({} ago)", interval(*not_after, *time)))
        }
        CertificateError::NotValidYet => early(""),
        CertificateError::NotValidYetContext { time, not_before } => {
            early(&format!(" (it becomes valid in {})", interval(*time, *not_before)))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => rejected(
            "is not signed by the configured CA; check that the address and ca.crt belong to the same cluster, and \
             that the node sends its intermediate certificates",
        ),
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            rejected(&format!(
                "does not include the name *.{}; check that the address is a Krita node, or reissue the certificate",
                krita_proto::routing::CORE_DOMAIN
            ))
        }
        other => rejected(&format!("was rejected: {other}")),
    }
}

/// The time between two instants, rounded down to a convenient unit.
fn interval(from: UnixTime, to: UnixTime) -> String {
    let seconds = to.as_secs().saturating_sub(from.as_secs());
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (length, name) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {name}", seconds / length)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    fn reported(reason: CertificateError) -> Error {
        let error = std::io::Error::new(ErrorKind::InvalidData, rustls::Error::InvalidCertificate(reason));
        handshake_error("n:1", &error)
    }

    #[test]
    fn certificate_outside_its_validity_period_is_not_reported_as_wrong_cluster() {
        for (reason, text) in [
            (CertificateError::Expired, "has expired;"),
            (
                CertificateError::ExpiredContext { time: at(300_000), not_after: at(0) },
                "expired (3 days ago)",
            ),
            (CertificateError::NotValidYet, "not yet valid;"),
            (CertificateError::NotValidYetContext { time: at(0), not_before: at(90) }, "valid in 90 s"),
        ] {
            let error = reported(reason);
            assert_eq!(error.code(), ErrorCode::Unavailable, "{error}");
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn untrusted_certificate_is_a_configuration_error() {
        use CertificateError::{BadSignature, InvalidPurpose, NotValidForName, UnknownIssuer};
        for reason in [UnknownIssuer, BadSignature, NotValidForName, InvalidPurpose] {
            assert_eq!(reported(reason).code(), ErrorCode::WrongCluster);
        }
    }

    #[test]
    fn interrupted_handshake_is_retryable() {
        let error = handshake_error("n:1", &ErrorKind::ConnectionReset.into());
        assert_eq!(error.code(), ErrorCode::Unavailable);
    }
}
