//! The interface through which cores verify JSON Web Tokens. The program that runs the node implements it, because the
//! issuers' keys come from files and HTTPS servers.

use std::fmt;

use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use serde_json::Value;

/// Verifies JWTs for all cores of a node. No method waits for I/O.
pub trait JwtVerifier: fmt::Debug + Send + Sync {
    /// Checks the signature and the issuer, and returns the claims. The caller checks their times. Only a JWT that no
    /// key verifies is checked against `now_ms`, because no later key can make an expired JWT valid.
    fn verify(&self, jwt: &str, now_ms: u64) -> Result<SignedJwt, JwtError>;

    /// A number that grows after each change of the issuers or their keys. A verification holds for the generation that
    /// was read before it.
    fn generation(&self) -> u64;

    /// Counts a client whose JWT was rejected.
    fn count_rejection(&self);

    /// The values of the metrics.
    fn counts(&self) -> JwtCounts;
}

/// A JWT that a configured issuer has signed. The audit log can trust its claims, even if it is rejected.
#[derive(Debug, Default)]
pub struct SignedJwt {
    /// Its claims.
    pub claims: Value,
    /// The name of its holder, if it has one besides the subject.
    pub name: Option<String>,
    /// Why the issuer's configuration does not accept it, as the predicate of a sentence.
    pub defect: Option<&'static str>,
    /// The most time that it may have left.
    pub lifetime_ms_max: Option<u64>,
}

/// Why a JWT is rejected. No message quotes the JWT, except for an issuer that the node knows.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JwtError {
    /// A retry would fail too.
    #[error("the JWT {0}")]
    Invalid(&'static str),
    /// The issuer has just listed its keys, and none of them verifies the JWT.
    #[error("the JWT {0}")]
    NoKey(&'static str),
    /// No known key verifies the JWT, but the issuer may have one that does.
    #[error("cannot verify the JWT yet: this node has not loaded the current keys of its issuer")]
    KeysNotCurrent,
    /// The token may be too new for this core.
    #[error("the JWT matches no token; create one with `kritactl token create --issuer {0}`")]
    Unbound(String),
    /// A configured issuer differs from the JWT's only by a final slash.
    #[error(
        "the JWT has the issuer {found:?}, but jwt_issuers has {configured:?}; the two must be identical"
    )]
    Misspelled {
        /// The claim `iss`.
        found: String,
        /// The issuer in the configuration.
        configured: String,
    },
    /// No known token matches the JWT, but the cluster may have one that does.
    #[error("cannot find the JWT's token yet: this node has not loaded the cluster's current tokens")]
    TokensNotCurrent,
}

impl JwtError {
    /// The JWT's `exp` has passed.
    pub const EXPIRED: Self = Self::Invalid("has expired");
}

impl From<JwtError> for Failure {
    fn from(error: JwtError) -> Self {
        match error {
            JwtError::KeysNotCurrent | JwtError::TokensNotCurrent => Self::not_ready(error.to_string()),
            JwtError::Invalid(_)
            | JwtError::NoKey(_)
            | JwtError::Unbound(_)
            | JwtError::Misspelled { .. } => Self::new(ErrorCode::Unauthenticated, error.to_string()),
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

/// Converts a claim such as `exp` to milliseconds since 1970.
pub fn time_ms(claim: &Value) -> Option<u64> {
    claim.as_f64().map(|seconds| (seconds * 1000.0) as u64)
}

/// Whether `text` has the three parts of a JWT.
pub fn has_form(text: &str) -> bool {
    text.split('.').count() == 3
}
