//! Loads a node's certificate set and decides what its defects mean at start, on reload and for `--check`.
//!
//! [`verify`] finds the defects. The policy is:
//!
//! - At start, a defect is fatal only if the node has peers and waiting cannot fix it, because such a node could never
//!   join its peers. Other defects are only logged: a single node may serve REST clients with a certificate that peers
//!   would reject, and a renewal or a clock correction fixes wrong dates without a restart.
//! - On reload, a set is refused if it has a defect that the running set does not have, or if a new `node.crt` has the
//!   wrong dates.
//! - A problem that only other TLS libraries reject is always a warning.

use std::mem::discriminant;
use std::path::PathBuf;

use krita_net::tls::{
    CA_CERTIFICATE_FILE, Defect, Holder, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, PemFiles, Verification,
    timestamp, verify,
};
use krita_node::Certificates;
use krita_node::config::Config;
use kritaclient::node_file::read_pem;

use crate::Failure;

const HOUR_S: u64 = 60 * 60;
const DAY_S: u64 = 24 * HOUR_S;

/// A warning is logged daily, starting this long before a certificate expires.
const WARN_BEFORE_S: u64 = 30 * DAY_S;

/// Why a certificate set cannot be loaded.
pub(crate) enum LoadError {
    /// A file is missing or not readable.
    Unreadable(String),
    /// A file is malformed, or the key does not belong to the certificate.
    Invalid(String),
}

impl From<LoadError> for Failure {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Unreadable(reason) | LoadError::Invalid(reason) => Self(reason),
        }
    }
}

/// A certificate set with the result of its verification.
#[derive(Clone)]
pub(crate) struct VerifiedSet {
    /// Where `node.crt` is, for messages.
    path: PathBuf,
    files: Certificates,
    verification: Verification,
}

impl VerifiedSet {
    /// Reads and verifies the set that the configuration names; `None` if TLS is disabled.
    pub(crate) fn load(config: &Config, now: u64) -> Result<Option<Self>, LoadError> {
        let Some(folder) = &config.tls_cert_path else { return Ok(None) };
        let read = |name: &str| {
            let path = folder.join(name);
            read_pem(&path).map_err(|error| {
                LoadError::Unreadable(format!(
                    "cannot read the certificate file {}: {error}. Run `kritad init` to create certificates, or set \
                     tls_cert_path (KRITA_TLS_CERT_PATH) to the directory with ca.crt, node.crt and node.key. For \
                     tests on one machine, --insecure disables TLS",
                    path.display()
                ))
            })
        };
        let (certificate, ca, key) =
            (read(NODE_CERTIFICATE_FILE)?, read(CA_CERTIFICATE_FILE)?, read(NODE_KEY_FILE)?);
        let pem = PemFiles { ca: &ca, certificate: &certificate, key: Some(&key) };
        let verification =
            verify(pem, Holder::Node { cores: crate::node::cores(config) }, now).map_err(|error| {
                LoadError::Invalid(format!("cannot use the certificates in {}: {error}", folder.display()))
            })?;
        let files = Certificates { ca, certificate, key, expiry: Some(verification.expiry.at) };
        Ok(Some(Self { path: folder.join(NODE_CERTIFICATE_FILE), files, verification }))
    }

    /// Returns the contents of the certificate files, in the form that the node expects.
    pub(crate) fn files(&self) -> Certificates {
        self.files.clone()
    }

    /// Each defect with its message.
    pub(crate) fn defects(&self) -> impl Iterator<Item = (&Defect, String)> {
        self.verification.defects.iter().map(|defect| (defect, format!("{} {defect}", self.path.display())))
    }

    /// Why clients with other TLS libraries would reject the set.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = String> {
        self.verification.incompatibilities.iter().map(|found| format!("{} {found}", self.path.display()))
    }

    /// Fails if a node with this configuration must not start with the set.
    pub(crate) fn check_start(&self, config: &Config) -> Result<(), Failure> {
        self.refuse(|defect| has_peers(config) && !defect.is_about_time())
    }

    /// Fails if a reload must not replace the running certificate set with this one.
    pub(crate) fn check_reload(&self, running: Option<&Self>) -> Result<(), Failure> {
        let is_tolerated = |defect: &Defect, running: &Self| match defect.is_about_time() {
            // An expired certificate must not block other changes, such as the first step of a CA replacement.
            true => running.files.certificate == self.files.certificate,
            false => running.verification.defects.iter().any(|old| discriminant(old) == discriminant(defect)),
        };
        self.refuse(|defect| !running.is_some_and(|running| is_tolerated(defect, running)))
    }

    fn refuse(&self, is_fatal: impl Fn(&Defect) -> bool) -> Result<(), Failure> {
        let fatal: Vec<String> =
            self.defects().filter(|(defect, _)| is_fatal(defect)).map(|(_, message)| message).collect();
        if fatal.is_empty() { Ok(()) } else { Err(Failure::new(fatal.join("; "))) }
    }

    /// If the set is not valid yet, returns when it becomes valid, in seconds since 1970.
    pub(crate) fn valid_from(&self) -> Option<u64> {
        self.verification
            .defects
            .iter()
            .find_map(|defect| if let Defect::NotYetValid(from) = defect { Some(*from) } else { None })
    }

    /// Logs the defects and warnings of a set that the node uses anyway. [`Self::log_expiry`] logs the expiry.
    pub(crate) fn log_defects(&self) {
        let defects = self.defects().filter(|(defect, _)| !matches!(defect, Defect::Expired(_)));
        for message in defects.map(|(_, message)| message).chain(self.warnings()) {
            tracing::warn!("{message}");
        }
    }

    /// Logs that the set has expired or will soon. Returns when to call this again, in seconds since 1970.
    pub(crate) fn log_expiry(&self, now: u64) -> u64 {
        let (path, expiry) = (self.path.display(), &self.verification.expiry);
        match expiry.at.saturating_sub(now) {
            0 => {
                tracing::error!("{path} {}", Defect::Expired(expiry.clone()));
                now + HOUR_S
            }
            1..=WARN_BEFORE_S => {
                let (subject, at) = (&expiry.subject, timestamp(expiry.at));
                tracing::warn!("{path} must be renewed soon: \"{subject}\" expires at {at}");
                expiry.at.min(now + DAY_S)
            }
            _ => expiry.at - WARN_BEFORE_S,
        }
    }
}

/// Whether the configuration names other nodes.
pub(crate) fn has_peers(config: &Config) -> bool {
    config.peers.len() > 1 || !config.join.is_empty()
}

/// The current time, in seconds since 1970.
pub(crate) fn now() -> u64 {
    krita_toolkit::unix_time().as_secs()
}

#[cfg(test)]
mod tests {
    use krita_net::tls::Expiry;

    use super::*;

    const EXPIRES_AT: u64 = 100 * DAY_S;

    fn set(certificate: &str, defects: &[Defect]) -> VerifiedSet {
        let expiry = Expiry { subject: "CN=node".into(), at: EXPIRES_AT };
        VerifiedSet {
            path: "certs/node.crt".into(),
            files: Certificates { ca: vec![], certificate: certificate.into(), key: vec![], expiry: None },
            verification: Verification { defects: defects.to_vec(), incompatibilities: Vec::new(), expiry },
        }
    }

    #[test]
    fn reload_rejects_only_defects_that_the_running_certificates_lack() {
        let running = set("old", &[Defect::NoClientAuth]);
        assert!(set("new", &[Defect::NoClientAuth]).check_reload(Some(&running)).is_ok());
        assert!(set("new", &[Defect::BadSignature]).check_reload(Some(&running)).is_err());
        assert!(set("new", &[Defect::NoClientAuth]).check_reload(Some(&set("old", &[]))).is_err());
    }

    #[test]
    fn reload_refuses_wrong_dates_only_in_a_new_certificate() {
        let running = set("old", &[]);
        for defect in [Defect::Expired(running.verification.expiry.clone()), Defect::NotYetValid(7)] {
            let defects = [defect];
            assert!(set("old", &defects).check_reload(Some(&running)).is_ok());
            assert!(set("new", &defects).check_reload(Some(&set("old", &defects))).is_err());
        }
        assert_eq!(set("new", &[Defect::NotYetValid(7)]).valid_from(), Some(7));
    }

    #[test]
    fn warning_is_logged_daily_before_expiry_and_hourly_after_expiry() {
        let next = |now| set("any", &[]).log_expiry(now);
        assert_eq!([0, 70 * DAY_S, EXPIRES_AT - 1].map(next), [70 * DAY_S, 71 * DAY_S, EXPIRES_AT]);
        assert_eq!(next(EXPIRES_AT), EXPIRES_AT + HOUR_S);
    }
}
