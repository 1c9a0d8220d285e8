//! The interface through which cores verify JSON Web Tokens. The program that runs the node implements it, because the
//! issuers' keys come from files and HTTPS servers.

use std::fmt;
use std::sync::Weak;

use krita_proto::error::ErrorCode;
use serde_json::Value;

use crate::failure::Failure;

/// Verifies JWTs for all cores of a node. No method waits for I/O.
pub trait JwtVerifier: fmt::Debug + Send + Sync {
    /// Checks the signature, the issuer and the audience. The caller checks the times, by log time.
    fn verify(&self, jwt: &str) -> Result<VerifiedJwt, JwtError>;

    /// Counts a client whose JWT was rejected.
    fn count_rejection(&self);

    /// The values of the metrics.
    fn counts(&self) -> JwtCounts;
}

/// A JWT that a configured issuer has signed for this cluster.
#[derive(Debug)]
pub struct VerifiedJwt {
    /// Its payload.
    pub claims: Value,
    /// Has a strong reference for as long as the node trusts the signing key.
    pub trust: Weak<()>,
}

/// Why a JWT is rejected. No message quotes the JWT.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JwtError {
    /// A retry would fail too.
    #[error("the JWT {0}")]
    Invalid(&'static str),
    /// The node is fetching the issuer's keys again.
    #[error("the JWT is not signed with a known key of its issuer")]
    UnknownKey,
    /// Another node may have the keys.
    #[error("this node has not loaded the keys of the JWT's issuer yet")]
    NoKeys,
    /// The token may be too new for this core.
    #[error("the JWT matches no token; create one with `kritactl token create --issuer`")]
    Unbound,
}

impl From<JwtError> for Failure {
    fn from(error: JwtError) -> Self {
        match error {
            JwtError::NoKeys => Self::not_ready(error.to_string()),
            JwtError::Invalid(_) | JwtError::UnknownKey | JwtError::Unbound => {
                Self::new(ErrorCode::Unauthenticated, error.to_string())
            }
        }
    }
}

/// What a node's metrics report about JWTs.
#[derive(Clone, Copy, Default, Debug)]
pub struct JwtCounts {
    /// Signature checks.
    pub verifications: u64,
    /// Rejected authentications.
    pub rejections: u64,
    /// The issuers whose keys could not be loaded at the last attempt.
    pub issuers_failing: u64,
}

/// Whether `text` has the three parts of a JWT.
pub fn has_form(text: &str) -> bool {
    text.split('.').count() == 3
}
