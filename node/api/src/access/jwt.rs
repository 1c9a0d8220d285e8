//! Maps JWTs to the tokens that are bound to them. Each core verifies a JWT once and caches the result, because REST
//! and gRPC clients send it with every request.
//!
//! The holder of a JWT acts as its token, so permissions, rates and idempotency keys outlast any one JWT.
//!
//! Clients treat `UNAUTHENTICATED` as final, so a cached result may admit a request, but never deny one. A connection
//! or a stream therefore keeps its JWT. Every request checks its expiry, verifies it again if the issuers or their keys
//! have changed, and matches it again if its token is gone. So access both ends and returns without a reconnection.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use krita_node_base::auth::TokenDigest;
use krita_node_base::failure::Failure;
use krita_node_base::jwt::{JwtError, JwtVerifier, time_ms};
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

/// The holder of a JWT that was valid when it arrived.
#[derive(Debug)]
pub struct JwtCaller {
    text: Rc<str>,
    pub(super) subject: Option<String>,
    /// When the JWT expires. Its token may expire earlier, unless it is renewed.
    pub(super) expires_ms: u64,
    /// The verifier's generation in which the JWT was last verified.
    generation: Cell<u64>,
    token: Cell<MatchedToken>,
}

/// The token of a JWT, as of the last match.
#[derive(Clone, Copy, Debug)]
struct MatchedToken {
    /// A later token of the same name has another digest.
    digest: TokenDigest,
    expires_ms: u64,
    manages_tokens: bool,
}

impl JwtCaller {
    /// Identifies the token that the JWT has last matched.
    pub(super) fn digest(&self) -> TokenDigest {
        self.token.get().digest
    }
}

/// The JWTs that one core has verified.
#[derive(Default)]
pub(super) struct JwtCache {
    verifier: Option<Arc<dyn JwtVerifier>>,
    /// The verifier's generation in which the entries were verified.
    generation: u64,
    /// Keyed by checksum, which costs far less than SHA-256. A hit also requires the same text.
    entries: BTreeMap<u32, Entry>,
    /// At least the total length of the entries' texts.
    bytes: usize,
}

struct Entry {
    text: Rc<str>,
    claims: Value,
    /// `None` until the JWT has been matched with the current tokens.
    caller: Option<Rc<JwtCaller>>,
}

impl JwtCache {
    pub(super) fn new(verifier: Option<Arc<dyn JwtVerifier>>) -> Self {
        Self { verifier, ..Self::default() }
    }

    /// The holder of a JWT that was accepted before and is still valid.
    pub(super) fn get(&self, text: &str, now_ms: impl FnOnce() -> u64) -> Option<Rc<JwtCaller>> {
        let caller = self.find(text)?.caller.clone()?;
        (now_ms() < caller.expires_ms.min(caller.token.get().expires_ms)).then_some(caller)
    }

    /// Whether the JWT is known to have a valid signature. It may have expired.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.find(text).is_some()
    }

    /// Verifies a JWT unless it is cached, and finds its token.
    pub(super) fn resolve(
        &mut self,
        text: &str,
        state: &MetaState,
        now_ms: u64,
    ) -> Result<Rc<JwtCaller>, JwtError> {
        let (entry, generation) = self.verify(text, now_ms)?;
        let expires_ms = check_times(&entry.claims, now_ms)?;
        let caller = Rc::new(JwtCaller {
            text: entry.text.clone(),
            token: Cell::new(find_token(&entry.claims, state, now_ms)?),
            subject: entry.claims["sub"].as_str().map(|it| it.chars().take(SUBJECT_CHARS_MAX).collect()),
            expires_ms,
            generation: Cell::new(generation),
        });
        entry.caller = Some(caller.clone());
        Ok(caller)
    }

    /// Fails while the caller's JWT is not valid.
    pub(super) fn check(&mut self, caller: &JwtCaller, now_ms: u64) -> Result<(), JwtError> {
        if now_ms >= caller.expires_ms {
            return Err(JwtError::EXPIRED);
        }
        if caller.generation.get() != self.current_generation() {
            let (_, generation) = self.verify(&caller.text, now_ms)?;
            caller.generation.set(generation);
        }
        Ok(())
    }

    /// Moves a caller whose token is gone to the token that its JWT matches now, if there is one.
    pub(super) fn rebind(&mut self, caller: &JwtCaller, state: &MetaState, now_ms: u64) {
        if let Ok(current) = self.resolve(&caller.text, state, now_ms) {
            caller.token.set(current.token.get());
        }
    }

    /// Forgets which tokens the JWTs have matched, but not that their signatures are valid.
    pub(super) fn unbind(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.caller = None);
    }

    fn current_generation(&self) -> u64 {
        self.verifier.as_ref().map_or(0, |verifier| verifier.generation())
    }

    fn find(&self, text: &str) -> Option<&Entry> {
        if self.entries.is_empty() || self.generation != self.current_generation() {
            return None;
        }
        self.entries.get(&crc32fast::hash(text.as_bytes())).filter(|entry| entry.is_for(text))
    }

    /// Verifies a JWT unless it is cached. Returns its entry, and the generation for which that holds.
    fn verify(&mut self, text: &str, now_ms: u64) -> Result<(&mut Entry, u64), JwtError> {
        let checksum = crc32fast::hash(text.as_bytes());
        if !self.contains(text) {
            let verifier = self.verifier.as_ref().ok_or(JwtError::Invalid("is not accepted by this node"))?;
            // The generation is read first, so that a key that is withdrawn meanwhile causes another verification.
            let generation = verifier.generation();
            let claims = verifier.verify(text, now_ms)?;
            if generation != self.generation || self.bytes + text.len() > CACHE_BYTES_MAX {
                self.entries.clear();
                self.bytes = 0;
                self.generation = generation;
            }
            self.bytes += text.len();
            self.entries.insert(checksum, Entry { text: text.into(), claims, caller: None });
        }
        Ok((self.entries.get_mut(&checksum).expect("the entry was found or inserted"), self.generation))
    }
}

impl Entry {
    /// Compares in constant time: a checksum is easy to forge, and an early exit would reveal the cached JWT.
    fn is_for(&self, text: &str) -> bool {
        let pairs = self.text.as_bytes().iter().zip(text.as_bytes());
        let difference = pairs.fold(0u8, |sum, (a, b)| sum | (a ^ b));
        self.text.len() == text.len() && std::hint::black_box(difference) == 0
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
        ShardOperation::MetaChange(request) => &request.change,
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
            if caller.is_some_and(|caller| !caller.token.get().manages_tokens) =>
        {
            "this JWT may not create, rotate or restore tokens: its token lacks --manage-tokens"
        }
        _ => return Ok(()),
    };
    Err(Failure::new(ErrorCode::PermissionDenied, message))
}

/// Checks the times of a JWT, and returns its expiry.
fn check_times(claims: &Value, now_ms: u64) -> Result<u64, JwtError> {
    let expires_ms = time_ms(&claims["exp"]).ok_or(JwtError::Invalid("has no expiry"))?;
    if now_ms >= expires_ms {
        return Err(JwtError::EXPIRED);
    }
    let start_ms = claims.get("nbf").map_or(Some(0), time_ms);
    if start_ms.is_none_or(|start_ms| start_ms > now_ms.saturating_add(CLOCK_SKEW_MS_MAX)) {
        return Err(JwtError::Invalid("is not valid yet"));
    }
    Ok(expires_ms)
}

/// Finds the only token that a JWT matches.
fn find_token(claims: &Value, state: &MetaState, now_ms: u64) -> Result<MatchedToken, JwtError> {
    let mut matching = state.tokens().values().filter_map(|token| {
        let binding = token.terms.jwt.as_deref()?;
        let expires_ms = if token.terms.expires_ms == 0 { u64::MAX } else { token.terms.expires_ms };
        (now_ms < expires_ms && is_match(binding, claims)).then(|| MatchedToken {
            digest: TokenDigest::from_bytes(token.terms.digest),
            expires_ms,
            manages_tokens: binding.manage_tokens,
        })
    });
    let token = matching.next().ok_or(JwtError::Unbound)?;
    match matching.next() {
        None => Ok(token),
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
    use super::*;
    use crate::access::testing::{FakeVerifier, state_with_jwt_tokens, state_with_tokens};
    use crate::access::{Authorizer, Caller};

    const JWT: &str = r#"..{"iss":"i","sub":"pay","exp":1}"#;

    fn authorizer(clock: Rc<Cell<u64>>) -> (Authorizer, Arc<FakeVerifier>) {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), move || clock.get());
        let verifier = FakeVerifier::install(&authorizer);
        let tokens = [("pay", "sub", "pay"), ("ops", "groups", "ops"), ("true", "/a/b", "true")];
        authorizer.follow(&state_with_jwt_tokens(&tokens));
        (authorizer, verifier)
    }

    /// The error codes of a request on the open connection of `caller`, and of a new connection.
    fn errors(authorizer: &Authorizer, caller: &Caller) -> [Option<ErrorCode>; 2] {
        let failures = [authorizer.permissions(caller).err(), authorizer.authenticate(JWT).err()];
        failures.map(|failure| failure.map(|failure| failure.code))
    }

    #[test]
    fn jwt_must_match_exactly_one_token() {
        let (authorizer, _) = authorizer(Rc::default());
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
        for cause in ["expiry", "key", "token"] {
            let clock = Rc::new(Cell::new(999));
            let (authorizer, verifier) = authorizer(clock.clone());
            let caller = authorizer.authenticate(JWT).unwrap();
            assert!(authorizer.sees_all_keys(&caller));
            match cause {
                "expiry" => clock.set(1000),
                "key" => verifier.change(Some(JwtError::NoKey("has no key"))),
                _ => authorizer.follow(&state_with_tokens(&[])),
            }
            assert_eq!(errors(&authorizer, &caller), [Some(ErrorCode::Unauthenticated); 2], "{cause}");
            assert!(authorizer.principal(&caller).is_none(), "{cause}");
            assert_eq!(authorizer.is_genuine(JWT), cause != "key");
        }
    }

    #[test]
    fn open_connection_gets_the_same_verdict_as_a_new_one() {
        let (authorizer, verifier) = authorizer(Rc::default());
        let caller = authorizer.authenticate(JWT).unwrap();
        for (error, expected) in [
            (None, None),
            (Some(JwtError::KeysNotCurrent), Some(ErrorCode::NotReady)),
            (Some(JwtError::NoKey("has no key")), Some(ErrorCode::Unauthenticated)),
            (Some(JwtError::Invalid("has an unknown issuer")), Some(ErrorCode::Unauthenticated)),
            (None, None),
        ] {
            verifier.change(error);
            assert_eq!(errors(&authorizer, &caller), [expected; 2], "{error:?}");
        }
    }

    #[test]
    fn change_of_the_keys_costs_one_verification_per_jwt() {
        let (authorizer, verifier) = authorizer(Rc::default());
        let first = authorizer.authenticate(JWT).unwrap();
        verifier.change(None);
        let second = authorizer.authenticate(JWT).unwrap();
        for caller in [&first, &second, &first] {
            assert_eq!(errors(&authorizer, caller), [None; 2]);
        }
        assert_eq!(verifier.counts().verifications, 2);
    }

    #[test]
    fn open_connection_moves_to_the_token_that_replaces_its_own() {
        let (authorizer, _) = authorizer(Rc::default());
        let caller = authorizer.authenticate(JWT).unwrap();
        authorizer.follow(&state_with_tokens(&[]));
        assert!(!authorizer.sees_all_keys(&caller));
        assert_eq!(authorizer.name_of(&caller), "token:pay");
        authorizer.follow(&state_with_jwt_tokens(&[("successor", "sub", "pay")]));
        assert!(authorizer.sees_all_keys(&caller));
        assert_eq!(authorizer.name_of(&caller), "token:successor");
    }

    #[test]
    fn batch_that_has_begun_outlasts_an_expiry_but_not_a_revocation() {
        let clock = Rc::new(Cell::new(999));
        let (authorizer, _) = authorizer(clock.clone());
        let holder = authorizer.authenticate(JWT).unwrap();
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
