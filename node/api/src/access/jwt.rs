//! Maps JWTs to the tokens that are bound to them. Each core verifies a JWT once and caches the result, because REST
//! and gRPC clients send it with every request.
//!
//! The holder of a JWT acts as its token, so permissions, rates and idempotency keys outlast any one JWT. Every request
//! checks the JWT's expiry and the trust in its key again, so both also end access on open connections.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use krita_node_base::auth::TokenDigest;
use krita_node_base::failure::Failure;
use krita_node_base::jwt::{JwtError, JwtVerifier, VerifiedJwt};
use krita_node_meta::change::MetaChange;
use krita_node_meta::change_access::AccessChange;
use krita_node_meta::permissions::Permissions;
use krita_node_meta::{MetaState, Rights};
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use serde_json::Value;

use crate::request::ShardOperation;
use crate::request::backup::BackupRequest;

/// The cache is emptied when its JWTs are longer than this in total.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// How far an issuer's clock may be ahead of log time.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// OpenID Connect's limit on a subject. A longer one is truncated for display.
const SUBJECT_CHARS_MAX: usize = 255;

/// The holder of a valid JWT.
#[derive(Debug)]
pub struct JwtCaller {
    /// Identifies the token. A later token of the same name has another digest.
    pub(super) digest: TokenDigest,
    pub(super) subject: Option<String>,
    /// When the JWT expires. Its token may expire earlier, unless it is renewed.
    pub(super) expires_ms: u64,
    /// When the token expires, as of the last match.
    token_expires_ms: u64,
    manages_tokens: bool,
    trust: Weak<()>,
}

impl JwtCaller {
    /// Fails once the JWT is no longer valid.
    pub(super) fn check(&self, now_ms: u64) -> Result<(), JwtError> {
        if now_ms >= self.expires_ms {
            Err(JwtError::Invalid("has expired"))
        } else if self.trust.strong_count() == 0 {
            Err(JwtError::UnknownKey)
        } else {
            Ok(())
        }
    }
}

/// The JWTs that one core has verified.
#[derive(Default)]
pub(super) struct JwtCache {
    verifier: Option<Arc<dyn JwtVerifier>>,
    /// Keyed by checksum, which costs far less than SHA-256. A hit also requires the same text.
    entries: BTreeMap<u32, Entry>,
    /// At least the total length of the entries' texts.
    bytes: usize,
}

struct Entry {
    text: Box<str>,
    jwt: VerifiedJwt,
    /// `None` until the JWT has been matched with the current tokens.
    caller: Option<Rc<JwtCaller>>,
}

impl JwtCache {
    pub(super) fn new(verifier: Option<Arc<dyn JwtVerifier>>) -> Self {
        Self { verifier, ..Self::default() }
    }

    /// The holder of a JWT that was accepted before and is still valid.
    pub(super) fn get(&self, text: &str, now_ms: impl FnOnce() -> u64) -> Option<Rc<JwtCaller>> {
        if self.entries.is_empty() {
            return None;
        }
        let entry = self.entries.get(&crc32fast::hash(text.as_bytes())).filter(|it| it.is_for(text))?;
        let now_ms = now_ms();
        entry.caller.clone().filter(|caller| now_ms < caller.token_expires_ms && caller.check(now_ms).is_ok())
    }

    /// Whether the JWT is known to have a valid signature. It may have expired.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.entries.get(&crc32fast::hash(text.as_bytes())).is_some_and(|entry| entry.is_for(text))
    }

    /// Verifies a JWT unless it is cached, and finds its token.
    pub(super) fn resolve(
        &mut self,
        text: &str,
        state: &MetaState,
        now_ms: u64,
    ) -> Result<Rc<JwtCaller>, JwtError> {
        let checksum = crc32fast::hash(text.as_bytes());
        if !self.contains(text) {
            let verifier = self.verifier.as_ref().ok_or(JwtError::Invalid("is not accepted by this node"))?;
            let jwt = verifier.verify(text)?;
            if self.bytes + text.len() > CACHE_BYTES_MAX {
                self.entries.clear();
                self.bytes = 0;
            }
            self.bytes += text.len();
            self.entries.insert(checksum, Entry { text: text.into(), jwt, caller: None });
        }
        let entry = self.entries.get_mut(&checksum).expect("the entry was found or inserted");
        let caller = Rc::new(bind(&entry.jwt, state, now_ms)?);
        entry.caller = Some(caller.clone());
        Ok(caller)
    }

    /// Forgets which tokens the JWTs have matched, but not that their signatures are valid.
    pub(super) fn unbind(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.caller = None);
    }
}

impl Entry {
    /// Compares in constant time: a checksum is easy to forge, and an early exit would reveal the cached JWT.
    fn is_for(&self, text: &str) -> bool {
        let pairs = self.text.as_bytes().iter().zip(text.as_bytes());
        let difference = pairs.fold(0u8, |sum, (a, b)| sum | (a ^ b));
        self.text.len() == text.len()
            && std::hint::black_box(difference) == 0
            && self.jwt.trust.strong_count() > 0
    }
}

/// Keeps the holder of a JWT from obtaining a credential that outlives it. Also keeps the admin of a prefix from
/// binding JWTs, because a second match would lock out another tenant.
#[inline]
pub(super) fn check_token_change(
    caller: Option<&JwtCaller>,
    permissions: &Permissions,
    operation: &ShardOperation,
) -> Result<(), Failure> {
    let change: &MetaChange = match operation {
        ShardOperation::MetaChange(change) => change,
        ShardOperation::Backup(step) => {
            let BackupRequest::State(Some(change)) = &**step else { return Ok(()) };
            change
        }
        _ => return Ok(()),
    };
    let message = match change {
        MetaChange::Access(AccessChange::CreateToken(_, terms, _))
            if terms.jwt.is_some() && !permissions.may_everywhere(Rights::ADMINISTER) =>
        {
            "this token may not create a token for JWTs: it lacks the admin permission on all keys"
        }
        MetaChange::Access(AccessChange::CreateToken(..) | AccessChange::Rotate(..))
        | MetaChange::RestoreToken(..)
        | MetaChange::Mirror { .. }
            if caller.is_some_and(|caller| !caller.manages_tokens) =>
        {
            "this JWT may not create, rotate or restore tokens: its token lacks --manage-tokens"
        }
        _ => return Ok(()),
    };
    Err(Failure::new(ErrorCode::PermissionDenied, message))
}

/// Checks the times of a JWT, and finds the only token that it matches.
fn bind(jwt: &VerifiedJwt, state: &MetaState, now_ms: u64) -> Result<JwtCaller, JwtError> {
    let claims = &jwt.claims;
    let milliseconds = |time: &Value| time.as_f64().map(|seconds| (seconds * 1000.0) as u64);
    let expires_ms = milliseconds(&claims["exp"]).ok_or(JwtError::Invalid("has no expiry"))?;
    if now_ms >= expires_ms {
        return Err(JwtError::Invalid("has expired"));
    }
    let start_ms = claims.get("nbf").map_or(Some(0), milliseconds);
    if start_ms.is_none_or(|start_ms| start_ms > now_ms.saturating_add(CLOCK_SKEW_MS_MAX)) {
        return Err(JwtError::Invalid("is not valid yet"));
    }
    let mut matching = state.tokens().values().filter_map(|token| {
        let binding = token.terms.jwt.as_deref()?;
        let end_ms = if token.terms.expires_ms == 0 { u64::MAX } else { token.terms.expires_ms };
        (now_ms < end_ms && is_match(binding, claims)).then(|| JwtCaller {
            digest: TokenDigest::from_bytes(token.terms.digest),
            subject: claims["sub"].as_str().map(|it| it.chars().take(SUBJECT_CHARS_MAX).collect()),
            expires_ms,
            token_expires_ms: end_ms,
            manages_tokens: binding.manage_tokens,
            trust: jwt.trust.clone(),
        })
    });
    let caller = matching.next().ok_or(JwtError::Unbound)?;
    match matching.next() {
        None => Ok(caller),
        Some(_) => Err(JwtError::Invalid("matches more than one token; see `kritactl token list`")),
    }
}

fn is_match(binding: &v1::JwtBinding, claims: &Value) -> bool {
    claims["iss"].as_str() == Some(binding.issuer.as_str())
        && binding.claims.iter().all(|v1::JwtClaim { name, value }| {
            let claim = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
            claim.is_some_and(|claim| has_value(claim, value))
        })
}

fn has_value(claim: &Value, wanted: &str) -> bool {
    match claim {
        Value::String(text) => text == wanted,
        Value::Array(items) => items.iter().any(|item| has_value(item, wanted)),
        Value::Bool(_) | Value::Number(_) => wanted.parse::<Value>().is_ok_and(|wanted| wanted == *claim),
        Value::Null | Value::Object(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use krita_node_base::jwt::JwtCounts;
    use krita_node_meta::testing::apply;

    use super::*;
    use crate::access::Authorizer;
    use crate::access::testing::state_with_tokens;

    /// Accepts `..` followed by the claims.
    #[derive(Debug)]
    struct Unsigned(Weak<()>);

    impl JwtVerifier for Unsigned {
        fn verify(&self, jwt: &str) -> Result<VerifiedJwt, JwtError> {
            self.0.upgrade().ok_or(JwtError::UnknownKey)?;
            Ok(VerifiedJwt { claims: jwt[2..].parse().unwrap(), trust: self.0.clone() })
        }

        fn count_rejection(&self) {}

        fn counts(&self) -> JwtCounts {
            JwtCounts::default()
        }
    }

    fn authorizer(key: &Arc<()>, clock: Rc<Cell<u64>>) -> Authorizer {
        let mut state = state_with_tokens(&[]);
        for (name, value) in [("sub", "pay"), ("groups", "ops"), ("/a/b", "true")] {
            let claims = vec![v1::JwtClaim { name: name.into(), value: value.into() }];
            let token = v1::ClusterToken {
                name: value.into(),
                grants: vec![v1::MetaGrant { rights: 1, ..Default::default() }],
                jwt: Some(v1::JwtBinding { issuer: "i".into(), claims, manage_tokens: false }),
                ..Default::default()
            };
            let mut change = AccessChange::create_token(token).unwrap();
            *change.missing_digest().unwrap() = TokenDigest::of(value).to_bytes();
            let command = change.command(&state, 0).unwrap().unwrap();
            apply(Arc::make_mut(&mut state), &command).unwrap();
        }
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), move || clock.get());
        authorizer.accept_jwts(Some(Arc::new(Unsigned(Arc::downgrade(key)))));
        authorizer.follow(&state);
        authorizer
    }

    #[test]
    fn jwt_must_match_exactly_one_token() {
        let key = Arc::new(());
        let authorizer = authorizer(&key, Rc::default());
        for (claims, expected) in [
            (r#""iss":"i","sub":"pay","nbf":60"#, "token:pay"),
            (r#""iss":"i","groups":["dev","ops"]"#, "token:ops"),
            (r#""iss":"i","a":{"b":true}"#, "token:true"),
            (r#""iss":"j","sub":"pay""#, "no token"),
            (r#""iss":"i","sub":"payroll""#, "no token"),
            (r#""iss":"i","sub":"pay","groups":"ops""#, "more than one"),
            (r#""iss":"i","sub":"pay","nbf":61"#, "not valid yet"),
            (r#""iss":"i","sub":"pay","nbf":"0""#, "not valid yet"),
        ] {
            let result = authorizer.authenticate(&format!(r#"..{{"exp":99,{claims}}}"#));
            let found = result.map_or_else(|failure| failure.message, |caller| authorizer.name_of(&caller));
            assert!(found.contains(expected), "{claims}: {found}");
        }
        assert!(authorizer.authenticate("pay").is_err(), "a bound token has no secret");
    }

    #[test]
    fn access_ends_with_the_jwt_its_key_or_its_token() {
        let jwt = r#"..{"iss":"i","sub":"pay","exp":1}"#;
        for cause in ["expiry", "key", "token"] {
            let key = Arc::new(());
            let clock = Rc::new(Cell::new(999));
            let authorizer = authorizer(&key, clock.clone());
            let caller = authorizer.authenticate(jwt).unwrap();
            assert!(authorizer.sees_all_keys(&caller));
            match cause {
                "expiry" => clock.set(1000),
                "key" => drop(key),
                _ => authorizer.follow(&state_with_tokens(&[])),
            }
            assert_eq!(authorizer.permissions(&caller).unwrap_err().code, ErrorCode::Unauthenticated);
            assert!(authorizer.authenticate(jwt).is_err(), "{cause}");
            assert_eq!(authorizer.is_genuine(jwt), cause != "key");
        }
    }

    #[test]
    fn batch_that_has_begun_outlasts_an_expiry_but_not_a_revocation() {
        let key = Arc::new(());
        let clock = Rc::new(Cell::new(999));
        let authorizer = authorizer(&key, clock.clone());
        let holder = authorizer.authenticate(r#"..{"iss":"i","sub":"pay","exp":1}"#).unwrap();
        let [early, late] = [(); 2].map(|()| holder.clone().at(crate::access::Origin::native(None)));
        authorizer.begin_batch(&early);
        clock.set(1000);
        authorizer.begin_batch(&late);
        assert!(authorizer.sees_all_keys(&early));
        assert!(!authorizer.sees_all_keys(&late));
        authorizer.follow(&state_with_tokens(&[]));
        assert!(!authorizer.sees_all_keys(&early));
    }
}
