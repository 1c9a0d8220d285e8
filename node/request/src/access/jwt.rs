//! Maps JWTs to the tokens that are bound to them. Each core verifies a JWT once and caches the result, because REST
//! and gRPC clients send it with every request.
//!
//! The holder of a JWT has the permissions of all tokens that it matches. It acts as the oldest of them, so its
//! idempotency keys outlast any one JWT, and a new token takes nothing away.
//!
//! Clients treat `UNAUTHENTICATED` as final, so a cached result may admit a request, but never deny one. A connection
//! or a stream therefore keeps its JWT. Every request checks its expiry, verifies it again if the issuers or their keys
//! have changed, and matches it again if the tokens have. So access both ends and returns without a reconnection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use krita_node_failure::Failure;
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::change_access::AccessChange;
use krita_node_metadata::permissions::Permissions;
use krita_node_metadata::{MetaState, Rights, TokenTerms};
use krita_node_security::auth::TokenDigest;
use krita_node_security::jwt::{JwtError, JwtVerifier, SignedJwt, time_ms};
use krita_proto::error::ErrorCode;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;
use serde_json::Value;

use crate::validated::ShardOperation;
use crate::validated::backup::BackupRequest;

/// The cache is emptied when its JWTs are longer than this in total.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// How far an issuer's clock may be ahead of log time.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// OpenID Connect's limit on a subject. A longer one is truncated for display.
const SUBJECT_CHARS_MAX: usize = 255;

/// The holder of a correctly signed JWT.
#[derive(Debug)]
pub struct JwtCaller {
    text: Rc<str>,
    pub(super) subject: Option<String>,
    pub(super) name: Option<String>,
    /// When the JWT expires. Its tokens may expire earlier, unless they are renewed.
    pub(super) expires_ms: u64,
    /// The verifier's generation in which the JWT was last verified.
    generation: Cell<u64>,
    matched: RefCell<Rc<Match>>,
}

/// The tokens of a JWT.
#[derive(Debug, Default)]
pub(super) struct Match {
    /// Oldest first. A later token of the same name has another digest.
    pub(super) digests: Vec<TokenDigest>,
    pub(super) permissions: Rc<Permissions>,
    /// The permissions of those with `manage_tokens`, if there are any. Another token's must not extend them.
    managing: Option<Rc<Permissions>>,
    /// When the first of them expires.
    expires_ms: u64,
    /// [`JwtCache::tokens_generation`] at the time.
    tokens_generation: u64,
}

impl JwtCaller {
    fn new(entry: &Entry, expires_ms: u64, generation: u64, matched: Match) -> Self {
        let shortened = |text: &str| text.chars().take(SUBJECT_CHARS_MAX).collect();
        Self {
            text: entry.text.clone(),
            subject: entry.jwt.claims["sub"].as_str().map(shortened),
            name: entry.jwt.name.as_deref().map(shortened),
            expires_ms,
            generation: Cell::new(generation),
            matched: RefCell::new(Rc::new(matched)),
        }
    }

    pub(super) fn last_match(&self) -> Rc<Match> {
        self.matched.borrow().clone()
    }

    /// Identifies the token as which the JWT has last acted. If it has never matched one, no token has this digest.
    pub(super) fn digest(&self) -> TokenDigest {
        self.matched.borrow().digests.first().copied().unwrap_or(TokenDigest::from_bytes([0; 32]))
    }
}

/// The JWTs that one core has verified.
#[derive(Default)]
pub(super) struct JwtCache {
    verifier: Option<Arc<dyn JwtVerifier>>,
    /// The verifier's generation in which the entries were verified.
    generation: u64,
    /// Grows with each change of the tokens or roles.
    tokens_generation: u64,
    /// Keyed by checksum, which costs far less than SHA-256. A hit also requires the same text.
    entries: BTreeMap<u32, Entry>,
    /// At least the total length of the entries' texts.
    bytes: usize,
}

struct Entry {
    text: Rc<str>,
    jwt: SignedJwt,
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
        let expires_ms = caller.expires_ms.min(caller.matched.borrow().expires_ms);
        (now_ms() < expires_ms).then_some(caller)
    }

    /// Whether the JWT is known to have a valid signature. It may have expired.
    pub(super) fn contains(&self, text: &str) -> bool {
        self.find(text).is_some()
    }

    /// Verifies a JWT unless it is cached, and finds its tokens.
    pub(super) fn resolve(
        &mut self,
        text: &str,
        state: &MetaState,
        now_ms: u64,
    ) -> Result<Rc<JwtCaller>, JwtError> {
        let tokens_generation = self.tokens_generation;
        let (entry, generation) = self.verify(text, now_ms)?;
        let expires_ms = check_claims(&entry.jwt, now_ms)?;
        let matched = Match { tokens_generation, ..find_tokens(&entry.jwt.claims, state, now_ms)? };
        let caller = Rc::new(JwtCaller::new(entry, expires_ms, generation, matched));
        entry.caller = Some(caller.clone());
        Ok(caller)
    }

    /// The holder of a correctly signed JWT that was rejected, only for the audit log. It has no permissions.
    pub(super) fn rejected(&self, text: &str) -> Option<JwtCaller> {
        Some(JwtCaller::new(self.find(text)?, 0, 0, Match::default()))
    }

    /// The tokens of a caller that was accepted before. Fails while its JWT is not valid, or matches none.
    pub(super) fn check(
        &mut self,
        caller: &JwtCaller,
        state: &MetaState,
        now_ms: u64,
    ) -> Result<Rc<Match>, JwtError> {
        if now_ms >= caller.expires_ms {
            return Err(JwtError::EXPIRED);
        }
        let matched = caller.matched.borrow().clone();
        if (caller.generation.get(), matched.tokens_generation)
            == (self.current_generation(), self.tokens_generation)
            && now_ms < matched.expires_ms
        {
            return Ok(matched);
        }
        let current = self
            .get(&caller.text, || now_ms)
            .map_or_else(|| self.resolve(&caller.text, state, now_ms), Ok)?;
        let matched = current.matched.borrow().clone();
        caller.generation.set(current.generation.get());
        caller.matched.replace(matched.clone());
        Ok(matched)
    }

    /// Forgets which tokens the JWTs have matched, but not that their signatures are valid.
    pub(super) fn unbind(&mut self) {
        self.tokens_generation += 1;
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
            let jwt = verifier.verify(text, now_ms)?;
            if generation != self.generation || self.bytes + text.len() > CACHE_BYTES_MAX {
                self.entries.clear();
                self.bytes = 0;
                self.generation = generation;
            }
            self.bytes += text.len();
            self.entries.insert(checksum, Entry { text: text.into(), jwt, caller: None });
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
/// binding JWTs, which would change the rate and the idempotency keys of another tenant once its own token is replaced.
/// Returns the permissions with which the operation must be authorized instead, if there are any.
#[inline]
pub(super) fn check_token_change(
    caller: Option<&JwtCaller>,
    permissions: &Permissions,
    operation: &ShardOperation,
) -> Result<Option<Rc<Permissions>>, Failure> {
    let change: &MetaChange = match operation {
        ShardOperation::MetaChange(request) => &request.change,
        ShardOperation::Backup(step) => {
            let BackupRequest::State(Some(change)) = &**step else { return Ok(None) };
            change
        }
        _ => return Ok(None),
    };
    let binds_jwts = match change {
        MetaChange::Access(AccessChange::CreateToken(_, terms, _)) => terms.jwt.is_some(),
        MetaChange::Access(AccessChange::Rotate(..))
        | MetaChange::RestoreToken(..)
        | MetaChange::Mirror { .. } => false,
        _ => return Ok(None),
    };
    let denied = |message: &str| Failure::new(ErrorCode::PermissionDenied, message);
    let managing = caller.map(|caller| {
        let managing = caller.matched.borrow().managing.clone();
        managing.ok_or_else(|| {
            denied("this JWT may not create, rotate or restore tokens: its token lacks --manage-tokens")
        })
    });
    let managing = managing.transpose()?;
    if binds_jwts && !managing.as_deref().unwrap_or(permissions).may_everywhere(Rights::ADMINISTER) {
        return Err(denied(
            "this token may not create a token for JWTs: it lacks the admin permission on all keys",
        ));
    }
    Ok(managing)
}

/// Checks everything but the signature and the tokens of a JWT, and returns its expiry.
fn check_claims(jwt: &SignedJwt, now_ms: u64) -> Result<u64, JwtError> {
    jwt.defect.map_or(Ok(()), |defect| Err(JwtError::Invalid(defect)))?;
    let expires_ms = time_ms(&jwt.claims["exp"]).ok_or(JwtError::Invalid("has no expiry"))?;
    if now_ms >= expires_ms {
        return Err(JwtError::EXPIRED);
    }
    let latest_ms = now_ms.saturating_add(CLOCK_SKEW_MS_MAX);
    if jwt.claims.get("nbf").map_or(Some(0), time_ms).is_none_or(|start_ms| start_ms > latest_ms) {
        return Err(JwtError::Invalid("is not valid yet"));
    }
    if jwt.lifetime_ms_max.is_some_and(|limit| expires_ms > latest_ms.saturating_add(limit)) {
        return Err(JwtError::Invalid("lasts longer than the lifetime_seconds_max of its issuer"));
    }
    Ok(expires_ms)
}

fn find_tokens(claims: &Value, state: &MetaState, now_ms: u64) -> Result<Match, JwtError> {
    let end_of = |terms: &TokenTerms| if terms.expires_ms == 0 { u64::MAX } else { terms.expires_ms };
    let mut tokens = Vec::from_iter(state.tokens().values().map(|token| &token.terms).filter(|terms| {
        now_ms < end_of(terms) && terms.jwt.as_deref().is_some_and(|binding| is_match(binding, claims))
    }));
    tokens.sort_cold_by_key(|terms| terms.created_ms);
    let Some(expires_ms) = tokens.iter().map(|terms| end_of(terms)).min() else {
        return Err(JwtError::Unbound(claims["iss"].as_str().unwrap_or_default().to_owned()));
    };
    let managers =
        tokens.iter().copied().filter(|terms| terms.jwt.as_ref().is_some_and(|it| it.manage_tokens));
    let managers = Vec::from_iter(managers);
    Ok(Match {
        digests: tokens.iter().map(|terms| TokenDigest::from_bytes(terms.digest)).collect(),
        permissions: Rc::new(Permissions::of_tokens(state, tokens)),
        managing: (!managers.is_empty()).then(|| Rc::new(Permissions::of_tokens(state, managers))),
        expires_ms,
        tokens_generation: 0,
    })
}

fn is_match(binding: &v1::JwtBinding, claims: &Value) -> bool {
    claims["iss"].as_str() == Some(binding.issuer.as_str())
        && binding.claims.iter().all(|v1::JwtClaim { name, value }| {
            let claim = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
            // RFC 9068 separates scopes by spaces, and Microsoft Entra ID does so under the name `scp`.
            let is_scope = matches!(name.trim_start_matches('/'), "scope" | "scp");
            let scopes = claim.and_then(Value::as_str).filter(|_| is_scope);
            claim.is_some_and(|claim| has_value(claim, value))
                || scopes.is_some_and(|scopes| scopes.split(' ').any(|scope| scope == value))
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
    use krita_proto::v1::cluster_change::Change;

    use super::*;
    use crate::access::testing::{
        FakeVerifier, add_jwt_token, shard_request, state_with_jwt_tokens, state_with_tokens,
    };
    use crate::access::{Authorizer, Caller};

    const JWT: &str = r#"..{"iss":"i","sub":"pay","exp":1}"#;

    fn authorizer(clock: Rc<Cell<u64>>) -> (Authorizer, Arc<FakeVerifier>) {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), move || clock.get());
        let verifier = FakeVerifier::install(&authorizer);
        let tokens =
            [("pay", "sub", "pay"), ("ops", "groups", "ops"), ("true", "/a/b", "true"), ("r", "scope", "r")];
        authorizer.follow(&state_with_jwt_tokens(&tokens));
        (authorizer, verifier)
    }

    /// The error codes of a request on the open connection of `caller`, and of a new connection.
    fn errors(authorizer: &Authorizer, caller: &Caller) -> [Option<ErrorCode>; 2] {
        let failures = [authorizer.permissions(caller).err(), authorizer.authenticate(JWT).err()];
        failures.map(|failure| failure.map(|failure| failure.code))
    }

    #[test]
    fn jwt_acts_as_the_oldest_token_that_it_matches() {
        let (authorizer, _) = authorizer(Rc::default());
        for (claims, expected) in [
            (r#""iss":"i","sub":"pay","nbf":60"#, "token:pay"),
            (r#""iss":"i","groups":["dev","ops"]"#, "token:ops"),
            (r#""iss":"i","a":{"b":true}"#, "token:true"),
            (r#""iss":"j","sub":"pay""#, "no token"),
            (r#""iss":"i","sub":"payroll""#, "no token"),
            (r#""iss":"i","sub":"pay","groups":"ops""#, "token:pay"),
            (r#""iss":"i","scope":"openid r""#, "token:r"),
            (r#""iss":"i","scope":"openid rw","groups":"dev ops""#, "no token"),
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
    fn new_token_adds_permissions_to_an_open_connection_but_not_the_right_to_manage_them() {
        let (authorizer, _) = authorizer(Rc::default());
        let mut state = state_with_tokens(&[]);
        add_jwt_token(&mut state, ("staff", "sub", "pay"), Rights::READ, true);
        authorizer.follow(&state);
        let caller = authorizer.authenticate(JWT).unwrap();
        let authorize = |change| {
            let request = v1::ClusterChange { change: Some(change), ..Default::default() };
            authorizer.authorize(&caller, &mut shard_request(&request)).is_ok()
        };
        assert!(!authorize(Change::Drain(1)));
        add_jwt_token(&mut state, ("admins", "iss", "i"), Rights::ADMINISTER, false);
        authorizer.follow(&state);
        assert!(authorize(Change::Drain(1)));
        assert_eq!(authorizer.name_of(&caller), "token:staff");
        let grants = vec![v1::MetaGrant { rights: Rights::ADMINISTER.bits(), ..Default::default() }];
        assert!(!authorize(Change::CreateToken(v1::ClusterToken {
            name: "t".into(),
            grants,
            ..Default::default()
        })));
    }

    #[test]
    fn rejected_jwt_names_its_holder_only_if_its_signature_is_valid() {
        let (authorizer, verifier) = authorizer(Rc::default());
        let unbound = r#"..{"iss":"i","sub":"mallory","exp":1}"#;
        for (error, expected) in [(None, Some("mallory")), (Some(JwtError::NoKey("has no key")), None)] {
            verifier.change(error);
            assert!(authorizer.authenticate(unbound).is_err());
            let caller = authorizer.rejected(unbound);
            assert_eq!((caller.subject(), &*authorizer.name_of(&caller)), (expected, "unknown"));
            assert!(authorizer.permissions(&caller).is_err());
        }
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
            verifier.change(error.clone());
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
