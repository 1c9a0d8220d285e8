//! Authenticates tokens and authorizes requests. Each core has one authorizer, which checks every client request once,
//! whatever its front end.
//!
//! The configured admin token grants every permission, and a node without one allows everything. Other tokens are
//! stored in the cluster's metadata (`krita_node_metadata::access`). Permissions are looked up for each request, so a
//! change also affects open connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::change_access::{AccessChange, USE_RECORD_INTERVAL_MS};
use krita_node_metadata::permissions::{Access, KnownSecret, Permissions};
use krita_node_metadata::{MetaState, Rights};
use krita_node_security::auth::{TOKEN_BYTES_MAX, TokenDigest};
use krita_node_security::cursor_key::CursorKey;
use krita_node_security::jwt::{JwtError, JwtVerifier, has_form};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::v1;

use crate::access::checks::{check_access, check_everywhere, check_operation};
use crate::access::jwt::{self, JwtCache, Match};
use crate::access::rules::Rules;
use crate::access::{Caller, Guard, JwtCaller, guards, restore};
use crate::message::Message;
use crate::operation::{KeyAccess, OperationKind};
use crate::validated::{ShardOperation, ShardRequest};

const MISSING: &str = "no token given";
const UNKNOWN: &str = "the token is not recognized";
const ENDED: &str = "the token has been revoked, or has expired";

/// An authenticated caller.
pub enum Principal {
    /// Any client of a node that has no admin token.
    Anyone,
    /// The holder of the configured admin token.
    Admin,
    Token(KnownSecret),
}

/// One core's copy of the tokens and their permissions.
pub struct Authorizer {
    /// The log time in milliseconds, by which tokens expire.
    now_ms: Box<dyn Fn() -> u64>,
    /// The configured admin token. `None`: everything is allowed, as with `insecure: true`.
    admin: Cell<Option<TokenDigest>>,
    tokens: RefCell<Access>,
    /// The tokens as they were before the last change. The audit log needs them to name a client that has just revoked
    /// its own token.
    previous_tokens: RefCell<Access>,
    /// The newest metadata, which contains the roles and tokens that `tokens` was built from.
    state: RefCell<Option<Arc<MetaState>>>,
    /// The names of recently used tokens whose time of last use must be updated in the metadata.
    used: RefCell<BTreeSet<Rc<str>>>,
    jwts: RefCell<JwtCache>,
    /// Whether any of `tokens` has a rate.
    has_rates: Cell<bool>,
    /// Whether the cluster is a standby that hides its incomplete data even from admins.
    hides_keys: Cell<bool>,
    /// The key for cursors while the metadata has none; see [`Self::start_cursors`].
    early_cursor_key: RefCell<Result<Option<CursorKey>, Failure>>,
}

impl Authorizer {
    /// `admin` is the digest of the configured admin token, and `now_ms` reads the log clock.
    pub fn new(admin: Option<TokenDigest>, now_ms: impl Fn() -> u64 + 'static) -> Self {
        Self {
            now_ms: Box::new(now_ms),
            admin: Cell::new(admin),
            tokens: RefCell::default(),
            previous_tokens: RefCell::default(),
            state: RefCell::new(None),
            used: RefCell::default(),
            jwts: RefCell::default(),
            has_rates: Cell::new(false),
            hides_keys: Cell::new(false),
            early_cursor_key: RefCell::new(Ok(None)),
        }
    }

    /// Sets the verifier without which all JWTs are rejected.
    pub fn accept_jwts(&self, verifier: Option<Arc<dyn JwtVerifier>>) {
        self.jwts.replace(JwtCache::new(verifier));
    }

    /// Why this core rejects a JWT now, if it does.
    pub fn jwt_error(&self, token: &str) -> Option<JwtError> {
        let state = self.state.borrow().clone().filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
        self.jwts.borrow_mut().resolve(token, &state, (self.now_ms)()).err()
    }

    /// Whether a rejected token was really issued, such as one that has expired. Its sender is then not guessing.
    pub fn is_genuine(&self, token: &str) -> bool {
        // At time 0, no secret has expired.
        self.jwts.borrow().contains(token) || self.tokens.borrow().find(&TokenDigest::of(token), 0).is_some()
    }

    /// The sender of a rejected token, only for the audit log. That can still name an expired token, and the holder of
    /// a correctly signed JWT.
    pub fn rejected(&self, token: &str) -> Caller {
        let holder = self.jwts.borrow().rejected(token);
        holder.map_or_else(|| Caller::Token(TokenDigest::of(token)), |holder| Caller::Jwt(Rc::new(holder)))
    }

    /// Checks the caller's expiry as of now for the rest of a batch. Otherwise only its later parts would fail, and a
    /// client replaces its token only if a whole request fails. `caller` must belong to one request, not a connection.
    pub fn begin_batch(&self, caller: &Caller) {
        if let Caller::Remote(remote) = caller {
            remote.batch_began_ms.set(Some((self.now_ms)()));
        }
    }

    /// Sets the node's `saved` copy of the key for cursors. `is_required` if the cluster has never issued plain ones.
    pub fn start_cursors(&self, saved: Option<CursorKey>, is_required: bool) {
        *self.early_cursor_key.borrow_mut() = match saved {
            None if is_required => Err(Failure::not_ready("this node does not have the key for cursors yet")),
            saved => Ok(saved),
        };
    }

    /// The key that encrypts cursors. `None` during an upgrade, and `NotReady` until a new cluster has its key.
    pub fn cursor_key(&self) -> Result<Option<CursorKey>, Failure> {
        match self.state.borrow().as_ref().and_then(|state| state.cursor_key) {
            Some(key) => Ok(Some(key)),
            None => self.early_cursor_key.borrow().clone(),
        }
    }

    /// Whether a client without a token is rejected.
    pub fn requires_token(&self) -> bool {
        self.admin.get().is_some()
    }

    /// Replaces the admin token. The previous one stops working at once, also on open connections.
    pub fn replace_admin(&self, admin: Option<TokenDigest>) {
        self.admin.set(admin);
        self.jwts.borrow_mut().unbind();
    }

    /// Loads the roles and tokens of new metadata.
    pub fn follow(&self, state: &Arc<MetaState>) {
        let is_same =
            |known: &Arc<MetaState>| known.roles() == state.roles() && known.tokens() == state.tokens();
        if !self.state.borrow().as_ref().is_some_and(is_same) {
            self.previous_tokens.replace(self.tokens.replace(Access::of(state)));
            self.has_rates.set(state.rates().next().is_some());
            self.jwts.borrow_mut().unbind();
        }
        self.hides_keys.set(state.standby.hides_keys());
        // Replace the state even if the tokens are unchanged, so that the old state can be freed.
        *self.state.borrow_mut() = Some(state.clone());
    }

    /// Identifies the holder of a token.
    ///
    /// # Errors
    /// `Unauthenticated`, or `NotReady` while this core has not loaded the cluster's tokens.
    pub fn authenticate(&self, token: &str) -> Result<Caller, Failure> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(unauthenticated(UNKNOWN));
        }
        if token.is_empty() && self.admin.get().is_some() {
            return Err(unauthenticated(MISSING));
        }
        if let Some(caller) = self.jwts.borrow().get(token, &self.now_ms) {
            return Ok(Caller::Jwt(caller));
        }
        let digest = TokenDigest::of(token);
        if self.is_admin(&digest) {
            Ok(Caller::Admin(digest))
        } else if self.tokens.borrow().find(&digest, (self.now_ms)()).is_some_and(|it| !it.is_for_jwts) {
            Ok(Caller::Token(digest))
        } else if let Some(state) = self.state.borrow().as_deref().filter(|_| has_form(token)) {
            self.jwts
                .borrow_mut()
                .resolve(token, state, (self.now_ms)())
                .map(Caller::Jwt)
                .map_err(Failure::from)
        } else if self.state.borrow().is_none() {
            Err(Failure::not_ready("this node has not loaded the cluster's tokens yet"))
        } else {
            Err(unauthenticated(UNKNOWN))
        }
    }

    /// Authorizes a request to a shard. A read of the metadata is restricted to what the caller may see.
    ///
    /// # Errors
    /// `PermissionDenied`, or `Unauthenticated` if the caller's token is no longer valid. `NotReady` while this node
    /// cannot tell whether the caller's JWT is valid. The other `authorize_*` methods return the same errors.
    #[inline]
    pub fn authorize(&self, caller: &Caller, request: &mut ShardRequest) -> Result<(), Failure> {
        if self.hides_keys.get() {
            restore::admit_while_hidden(self.state.borrow().as_deref(), caller, &request.operation)?;
        }
        match caller {
            // Handle the common callers inline, without a function call or a clock read.
            Caller::Node => Ok(()),
            Caller::Admin(digest) if self.is_admin(digest) => Ok(()),
            Caller::Admin(_) | Caller::Token(_) | Caller::Jwt(_) | Caller::Anonymous | Caller::Remote(_) => {
                self.check(caller, |permissions| {
                    let managing = jwt::check_token_change(caller.jwt(), permissions, &request.operation)?;
                    let permissions = managing.as_deref().unwrap_or(permissions);
                    self.check_rate_escape(caller, permissions, request)?;
                    let state = self.state.borrow();
                    let state = state.as_deref();
                    Rules { permissions, state, now_ms: &*self.now_ms }.check(request)?;
                    match &request.operation {
                        ShardOperation::MetaRead { .. } | ShardOperation::MetaChange(_) => Ok(()),
                        ShardOperation::Backup(step) if restore::is_about_record(step) => Ok(()),
                        _ => restore::admit(state, permissions),
                    }
                })
            }
        }
    }

    /// Refuses what only an operator's tool may do, whatever the token. Call it after the request is authorized.
    pub fn guard(&self, guard: Guard, message: &Message) -> Result<(), Failure> {
        let state = self.state.borrow();
        match (guard, message, state.as_deref()) {
            (Guard::Off, ..) => Ok(()),
            (Guard::All, Message::ClusterChange(request), Some(state)) => {
                guards::check_setting(state, request.change.as_ref())
            }
            (Guard::Keys | Guard::All, _, state) => guards::check_keys(state, message),
        }
    }

    /// Authorizes a request that concerns the node instead of a shard.
    pub fn authorize_node_request(&self, caller: &Caller, kind: FrameKind) -> Result<(), Failure> {
        let required =
            OperationKind::of_frame(kind).map_or(Some(Rights::ADMINISTER), OperationKind::permission);
        required.map_or(Ok(()), |required| self.authorize_everywhere(caller, required))
    }

    /// Authorizes a batch over many shards, before any shard is contacted. An error names the denied operation.
    pub fn authorize_batch(&self, caller: &Caller, batch: &[v1::Operation]) -> Result<(), Failure> {
        self.check(caller, |permissions| {
            // Operations on jobs are authorized by their keys, once their transaction is validated.
            let mut accesses = batch
                .iter()
                .enumerate()
                .filter(|(_, it)| !it.is_on_job())
                .filter_map(|(at, it)| Some((at, KeyAccess::of_wire(it)?)));
            accesses.try_for_each(|(index, access)| check_operation(permissions, index, access))?;
            restore::admit(self.state.borrow().as_deref(), permissions)
        })
    }

    /// Authorizes one operation that spans all shards, such as a scan, before any shard is contacted.
    pub fn authorize_access(&self, caller: &Caller, access: KeyAccess<'_>) -> Result<(), Failure> {
        if self.hides_keys.get() && access.kind.permission() == Some(Rights::READ) {
            return Err(restore::incomplete());
        }
        self.check(caller, |permissions| {
            check_access(permissions, access)?;
            restore::admit(self.state.borrow().as_deref(), permissions)
        })
    }

    /// Requires a permission on all keys.
    pub fn authorize_everywhere(&self, caller: &Caller, required: Rights) -> Result<(), Failure> {
        self.check(caller, |permissions| check_everywhere(permissions, required))
    }

    /// Whether the caller may see the keys of other clients' requests.
    pub fn sees_all_keys(&self, caller: &Caller) -> bool {
        self.authorize_everywhere(caller, Rights::READ).is_ok()
    }

    /// Like [`Self::sees_all_keys`], for a request that another core or node may have authorized.
    pub fn tenant_sees_all_keys(&self, tenant: Tenant) -> bool {
        let state = self.state.borrow();
        let tokens = state.iter().flat_map(|state| state.tokens().values());
        let mut digests = tokens.map(|token| TokenDigest::from_bytes(token.terms.digest));
        tenant == Tenant::ADMIN
            || digests.any(|it| Tenant::of_token(&it) == tenant && self.sees_all_keys(&Caller::Token(it)))
    }

    /// Returns a predicate that tells whether the caller may see an index, given the index's prefix. The caller needs
    /// read or admin permission on that prefix.
    pub fn index_visibility(&self, caller: &Caller) -> Result<impl Fn(&[u8]) -> bool + use<>, Failure> {
        let permissions = self.permissions(caller)?;
        Ok(move |prefix: &[u8]| {
            permissions.as_ref().is_none_or(|permissions| {
                permissions.may(Rights::READ, prefix) || permissions.may(Rights::ADMINISTER, prefix)
            })
        })
    }

    /// Returns the caller's identity, or `None` if it has no valid token.
    pub fn principal(&self, caller: &Caller) -> Option<Principal> {
        match caller {
            Caller::Node | Caller::Admin(_) if self.admin.get().is_none() => Some(Principal::Anyone),
            Caller::Node => Some(Principal::Admin),
            Caller::Admin(digest) => self.is_admin(digest).then_some(Principal::Admin),
            Caller::Token(digest) => {
                self.tokens.borrow().find(digest, (self.now_ms)()).cloned().map(Principal::Token)
            }
            Caller::Jwt(jwt) => {
                let now_ms = (self.now_ms)();
                let permissions = self.tokens_of(jwt, now_ms).ok()?.permissions.clone();
                let mut known = self.tokens.borrow().find(&jwt.digest(), now_ms)?.clone();
                known.permissions = permissions;
                if !(1..jwt.expires_ms).contains(&known.until_ms) {
                    known.until_ms = jwt.expires_ms;
                }
                Some(Principal::Token(known))
            }
            Caller::Anonymous => None,
            Caller::Remote(remote) => self.principal(&remote.caller),
        }
    }

    /// The name and the rate of the caller's token, if that has a rate.
    #[inline]
    pub fn rate_of(&self, caller: &Caller) -> Option<(Rc<str>, u32)> {
        if !self.has_rates.get() {
            return None;
        }
        // Authorization rejects an expired secret, so this needs no clock.
        let tokens = self.tokens.borrow();
        let with_rate = |digest: &TokenDigest| tokens.find(digest, 0).filter(|known| known.rate != 0);
        let known = match caller.jwt() {
            // Otherwise a second token would let the holder use the first one's permissions without its rate.
            Some(jwt) => jwt.last_match().digests.iter().find_map(with_rate)?,
            None => with_rate(&caller.token_digest()?)?,
        };
        Some((known.token.clone(), known.rate))
    }

    /// The caller's name in the audit log.
    pub fn name_of(&self, caller: &Caller) -> String {
        match caller {
            Caller::Node | Caller::Admin(_) if self.admin.get().is_none() => "anyone".to_owned(),
            Caller::Node => "admin".to_owned(),
            Caller::Admin(digest) if self.is_admin(digest) => "admin".to_owned(),
            Caller::Token(digest) => {
                let (tokens, previous) = (self.tokens.borrow(), self.previous_tokens.borrow());
                // At time 0, no secret has expired.
                let known = tokens.find(digest, 0).or_else(|| previous.find(digest, 0));
                known.map_or_else(|| "unknown".to_owned(), |known| format!("token:{}", known.token))
            }
            Caller::Admin(_) | Caller::Anonymous => "unknown".to_owned(),
            Caller::Remote(remote) => self.name_of(&remote.caller),
            Caller::Jwt(jwt) => self.name_of(&Caller::Token(jwt.digest())),
        }
    }

    /// Removes and returns the names of the tokens whose time of last use must be updated in the metadata.
    pub fn take_used(&self) -> BTreeSet<Rc<str>> {
        self.used.take()
    }

    fn is_admin(&self, digest: &TokenDigest) -> bool {
        self.admin.get().is_none_or(|admin| admin == *digest)
    }

    /// Runs `check` on the caller's permissions. Skips it for a caller that has unrestricted access.
    fn check(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Permissions) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.permissions(caller)?.map_or(Ok(()), |permissions| check(&permissions))
    }

    /// The caller's current permissions. `None`: the caller may do everything.
    pub fn permissions(&self, caller: &Caller) -> Result<Option<Rc<Permissions>>, Failure> {
        self.permissions_at(caller, None)
    }

    fn permissions_at(
        &self,
        caller: &Caller,
        time_ms: Option<u64>,
    ) -> Result<Option<Rc<Permissions>>, Failure> {
        let now_ms = || time_ms.unwrap_or_else(&self.now_ms);
        match caller {
            Caller::Node => Ok(None),
            Caller::Admin(digest) if self.is_admin(digest) => Ok(None),
            Caller::Admin(_) => Err(unauthenticated("the administrator's token has been replaced")),
            Caller::Token(digest) => self.use_token(digest, now_ms()).map(Some),
            Caller::Jwt(jwt) => {
                let now_ms = now_ms();
                let matched = self.tokens_of(jwt, now_ms)?;
                matched.digests.iter().try_for_each(|digest| self.use_token(digest, now_ms).map(drop))?;
                Ok(Some(matched.permissions.clone()))
            }
            Caller::Anonymous => Err(unauthenticated(MISSING)),
            Caller::Remote(remote) => self.permissions_at(&remote.caller, remote.batch_began_ms.get()),
        }
    }

    /// Returns a token's permissions, and notes that it is in use.
    fn use_token(&self, digest: &TokenDigest, now_ms: u64) -> Result<Rc<Permissions>, Failure> {
        let tokens = self.tokens.borrow();
        let known = tokens.find(digest, now_ms).ok_or_else(|| unauthenticated(ENDED))?;
        if now_ms >= known.last_used_ms.saturating_add(USE_RECORD_INTERVAL_MS)
            && !self.used.borrow().contains(&known.token)
        {
            self.used.borrow_mut().insert(known.token.clone());
        }
        Ok(known.permissions.clone())
    }

    /// Checks a JWT again, and returns its tokens.
    fn tokens_of(&self, jwt: &JwtCaller, now_ms: u64) -> Result<Rc<Match>, Failure> {
        let state = self.state.borrow();
        let state = state.as_deref().ok_or(JwtError::TokensNotCurrent)?;
        self.jwts.borrow_mut().check(jwt, state, now_ms).map_err(|error| match error {
            JwtError::Unbound(_) => unauthenticated(ENDED),
            error => error.into(),
        })
    }

    /// Rejects the changes with which a tenant could escape its rate: raising it, or obtaining another token's secret.
    #[inline]
    fn check_rate_escape(
        &self,
        caller: &Caller,
        permissions: &Permissions,
        request: &ShardRequest,
    ) -> Result<(), Failure> {
        let ShardOperation::MetaChange(request) = &request.operation else { return Ok(()) };
        let name = match &request.change {
            MetaChange::Access(AccessChange::SetRate(..)) => {
                return check_everywhere(permissions, Rights::ADMINISTER);
            }
            MetaChange::Access(AccessChange::CreateToken(name, ..) | AccessChange::Rotate(name, ..)) => name,
            _ => return Ok(()),
        };
        match self.rate_of(caller) {
            Some((own, _)) if *own != **name && !permissions.may_everywhere(Rights::ADMINISTER) => {
                let message = "this token may not create or rotate other tokens, because it has a rate";
                Err(Failure::new(ErrorCode::PermissionDenied, message))
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn unauthenticated(message: &str) -> Failure {
    Failure::new(ErrorCode::Unauthenticated, message)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_proto::v1::operation::Operation;

    use super::*;
    use crate::access::testing::{shard_request, state_with_tokens, with_rate};

    const DENIED: Result<(), ErrorCode> = Err(ErrorCode::PermissionDenied);

    fn authorizer() -> Authorizer {
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || USE_RECORD_INTERVAL_MS * 2);
        authorizer.follow(&state_with_tokens(&[
            ("reader", "shop/", Rights::READ),
            ("writer", "shop/", Rights::WRITE),
            ("creator", "shop/", Rights::CREATE.and(Rights::READ)),
            ("owner", "shop/", Rights::ADMINISTER),
            ("monitor", "", Rights::MONITOR),
        ]));
        authorizer
    }

    fn code<T>(result: Result<T, Failure>) -> Result<(), ErrorCode> {
        result.map(drop).map_err(|failure| failure.code)
    }

    fn authorize(token: &str, message: &(impl Clone + Into<Message>)) -> Result<(), ErrorCode> {
        let authorizer = authorizer();
        let caller = authorizer.authenticate(token).unwrap();
        code(authorizer.authorize(&caller, &mut shard_request(message)))
    }

    #[test]
    fn cursors_of_a_new_or_restarted_node_are_never_plain() {
        let (authorizer, key) = (Authorizer::new(None, || 0), CursorKey([1; 64]));
        authorizer.start_cursors(None, false);
        assert_eq!(authorizer.cursor_key().unwrap(), None);
        authorizer.start_cursors(Some(key), false);
        assert_eq!(authorizer.cursor_key().unwrap(), Some(key));
        authorizer.start_cursors(None, true);
        let mut state = crate::access::testing::state_with_tokens(&[]);
        authorizer.follow(&state);
        assert_eq!(authorizer.cursor_key().unwrap_err().code, ErrorCode::NotReady);
        Arc::make_mut(&mut state).cursor_key = Some(key);
        authorizer.follow(&state);
        assert_eq!(authorizer.cursor_key().unwrap(), Some(key));
    }

    #[test]
    fn create_permission_allows_only_a_permanent_put_of_an_absent_key() {
        let version = |it| Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(it)) });
        let put = |key: &'static str, condition| {
            Operation::Put(v1::OperationPut { key: key.into(), value: "v".into(), condition })
        };
        let key = || Bytes::from("shop/1");
        let expiry = Some(v1::Expiry { expiry: Some(v1::expiry::Expiry::TtlMs(1000)) });
        let expiring =
            v1::OperationPutExpiring { key: key(), condition: version(0), expiry, ..Default::default() };
        let add = v1::OperationAdd { key: key(), condition: version(0), ..Default::default() };
        for (operation, expected) in [
            (put("shop/1", version(0)), Ok(())),
            (put("other", version(0)), DENIED),
            (put("shop/1", version(7)), DENIED),
            (put("shop/1", None), DENIED),
            (Operation::PutExpiring(expiring), DENIED),
            (Operation::Add(add), DENIED),
            (Operation::Delete(v1::OperationDelete { key: key(), condition: version(0) }), DENIED),
        ] {
            let operations = vec![v1::Operation { operation: Some(operation) }];
            let authorizer = authorizer();
            let caller = authorizer.authenticate("creator").unwrap();
            assert_eq!(code(authorizer.authorize_batch(&caller, &operations)), expected, "{operations:?}");
            assert_eq!(authorize("creator", &v1::Batch { operations, ..Default::default() }), expected);
        }
    }

    #[test]
    fn permissions_apply_to_their_prefix_and_operation() {
        let get = |key: &'static str| v1::Get { key: key.into(), ..Default::default() };
        let put = v1::Put { key: "shop/1".into(), ..Default::default() };
        assert_eq!(authorize("reader", &get("shop/1")), Ok(()));
        assert_eq!(authorize("reader", &get("bank/1")), DENIED);
        assert_eq!(authorize("reader", &put), DENIED);
        assert_eq!(authorize("writer", &put), Ok(()));
        assert_eq!(authorize("writer", &get("shop/1")), DENIED);
    }

    #[test]
    fn only_a_token_that_sees_all_keys_lists_lost_ranges() {
        let list = v1::ShardOrder { shard: 1, drop_lost: Some(0), ..Default::default() };
        for token in ["reader", "writer", "owner", "monitor"] {
            assert_eq!(authorize(token, &list), DENIED);
        }
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || USE_RECORD_INTERVAL_MS * 2);
        authorizer.follow(&state_with_tokens(&[("operator", "", Rights::ADMINISTER)]));
        let operator = authorizer.authenticate("operator").unwrap();
        assert_eq!(code(authorizer.authorize(&operator, &mut shard_request(&list))), Ok(()));
        assert!(authorizer.sees_all_keys(&operator));
    }

    #[test]
    fn lock_with_a_filter_requires_read_permission() {
        let range = v1::LockRange { start: "shop/a".into(), end: "shop/b".into() };
        let v1::LockRange { start, end } = range.clone();
        let check = v1::OperationCheckRange { start, end, query: "query".into(), ..Default::default() };
        let lock = Some(v1::LockRequest { ranges: vec![range], ..Default::default() });
        let mut batch = v1::Batch { shard: 1, lock, ..Default::default() };
        assert_eq!(authorize("writer", &batch), Ok(()));
        batch.operations.push(v1::Operation { operation: Some(Operation::CheckRange(check)) });
        assert_eq!(authorize("writer", &batch), DENIED);
        assert_eq!(authorize("owner", &batch), Ok(()));
    }

    #[test]
    fn value_condition_requires_read_permission() {
        let condition =
            Some(v1::Condition { condition: Some(v1::condition::Condition::IfValue("1".into())) });
        let put = v1::Put { key: "shop/1".into(), condition, ..Default::default() };
        assert_eq!(authorize("writer", &put), DENIED);
        assert_eq!(authorize("owner", &put), Ok(()));
    }

    #[test]
    fn patch_requires_read_and_write_permission() {
        let patch = v1::OperationPatch { key: "shop/1".into(), patch: "{}".into(), condition: None };
        let operations = vec![v1::Operation { operation: Some(Operation::Patch(patch)) }];
        let batch = v1::Batch { shard: 1, operations, ..Default::default() };
        let authorizer = authorizer();
        for (token, expected) in [("reader", DENIED), ("writer", DENIED), ("owner", Ok(()))] {
            assert_eq!(authorize(token, &batch), expected);
            let by_gateway =
                authorizer.authorize_batch(&authorizer.authenticate(token).unwrap(), &batch.operations);
            assert_eq!(by_gateway.map_err(|failure| failure.code), expected);
        }
    }

    #[test]
    fn scan_must_stay_within_readable_prefixes() {
        let scan = |end: &'static str| v1::Scan {
            shard: 1,
            start: "shop/".into(),
            end: end.into(),
            ..Default::default()
        };
        assert_eq!(authorize("reader", &scan("shop0")), Ok(()));
        assert_eq!(authorize("reader", &scan("")), DENIED);
    }

    #[test]
    fn snapshot_for_keys_is_authorized_when_they_are_read() {
        let open = |coverage: v1::SnapshotCoverage| v1::Moment {
            shard: 1,
            coverage: coverage.into(),
            ..Default::default()
        };
        assert_eq!(authorize("reader", &open(v1::SnapshotCoverage::Keys)), Ok(()));
        assert_eq!(authorize("reader", &open(v1::SnapshotCoverage::Available)), DENIED);
        let read = |keys: [&'static str; 2]| v1::Scan {
            shard: 1,
            keys: keys.map(Bytes::from).into(),
            of_moment: true,
            applied_index: 1,
            ..Default::default()
        };
        assert_eq!(authorize("reader", &read(["shop/1", "shop/2"])), Ok(()));
        assert_eq!(authorize("reader", &read(["bank/1", "shop/2"])), DENIED);
    }

    #[test]
    fn batch_denial_identifies_the_denied_operation() {
        let get = |key: &'static str| v1::Operation {
            operation: Some(Operation::Get(v1::OperationGet { key: key.into(), shared: false })),
        };
        let authorizer = authorizer();
        let reader = authorizer.authenticate("reader").unwrap();
        let failure = authorizer.authorize_batch(&reader, &[get("shop/1"), get("bank/1")]).unwrap_err();
        assert_eq!((failure.code, failure.operation), (ErrorCode::PermissionDenied, 1));
    }

    #[test]
    fn denial_names_the_keys_and_the_missing_permission() {
        let authorizer = authorizer();
        let reader = authorizer.authenticate("reader").unwrap();
        let message = |access| authorizer.authorize_access(&reader, access).unwrap_err().message;
        let [bank, shop] = ["bank/1", "shop/1"].map(Bytes::from);
        for (access, expected) in [
            (KeyAccess::key(OperationKind::Get, &bank), r#"read permission on "bank/1""#),
            (KeyAccess::key(OperationKind::Lock, &shop), r#"write permission on "shop/1""#),
            (
                KeyAccess::range(OperationKind::Scan, &bank, &shop),
                r#"read permission on the keys from "bank/1" to "shop/1""#,
            ),
        ] {
            assert!(message(access).ends_with(expected), "{expected}");
        }
    }

    #[test]
    fn node_requests_require_the_permission_in_the_operation_table() {
        let authorizer = authorizer();
        let monitor = authorizer.authenticate("monitor").unwrap();
        let authorize = |caller, kind| code(authorizer.authorize_node_request(caller, kind));
        assert_eq!(authorize(&Caller::Anonymous, FrameKind::ClusterStatus), Ok(()));
        assert_eq!(authorize(&monitor, FrameKind::NodeStatus), Ok(()));
        assert_eq!(authorize(&monitor, FrameKind::Scrub), DENIED);
        assert_eq!(authorize(&monitor, FrameKind::Join), DENIED, "it has no row");
    }

    #[test]
    fn managing_an_index_requires_admin_permission_on_its_prefix() {
        use v1::cluster_change::Change;
        for (token, prefix, expected) in
            [("owner", "shop/a/", Ok(())), ("owner", "sho", DENIED), ("writer", "shop/", DENIED)]
        {
            let index = v1::MetaIndex {
                id: 0,
                name: "a".into(),
                prefix: prefix.into(),
                field: vec!["f".into()],
                ..Default::default()
            };
            let trial =
                v1::ClusterTrial { change: Some(v1::cluster_trial::Change::CreateIndex(index.clone())) };
            for change in [Change::CreateIndex(index.clone()), Change::DropIndex(index), Change::Trial(trial)]
            {
                assert_eq!(
                    authorize(token, &v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None }),
                    expected
                );
            }
        }
    }

    #[test]
    fn index_of_a_prefix_admin_is_forwarded_with_the_limits_of_a_tenant() {
        use v1::cluster_change::Change;
        let index = |by_tenant| {
            let (name, fields) = ("a".to_owned(), vec!["f".to_owned()]);
            let index =
                v1::MetaIndex { name, prefix: "shop/".into(), fields, by_tenant, ..Default::default() };
            v1::ClusterChange { change: Some(Change::CreateIndex(index)), timeout_ms: 0, id: None }
        };
        let (authorizer, mut request) = (authorizer(), shard_request(&index(false)));
        authorizer.authorize(&authorizer.authenticate("owner").unwrap(), &mut request).unwrap();
        assert_eq!(request.message(), Message::from(index(true)));
    }

    #[test]
    fn tenant_cannot_escape_its_rate() {
        use v1::cluster_change::Change;
        let authorizer = authorizer();
        let limited = with_rate(authorizer.state.borrow().as_ref().unwrap(), "owner", 10);
        let authorize = |change: &Change| {
            let mut request =
                shard_request(&v1::ClusterChange { change: Some(change.clone()), timeout_ms: 0, id: None });
            code(authorizer.authorize(&authorizer.authenticate("owner").unwrap(), &mut request))
        };
        let rotate =
            |name: &str| Change::RotateToken(v1::ClusterRotation { name: name.into(), ..Default::default() });
        let grants = vec![v1::MetaGrant { key_prefix: "shop/".into(), rights: 1 }];
        let changes = [
            Change::SetTokenRate(v1::ClusterTokenRate { name: "owner".into(), rate: 0 }),
            Change::CreateToken(v1::ClusterToken { name: "new".into(), grants, ..Default::default() }),
            rotate("reader"),
            rotate("owner"),
        ];
        assert_eq!(changes.each_ref().map(authorize), [DENIED, Ok(()), Ok(()), Ok(())]);
        authorizer.follow(&limited);
        assert_eq!(changes.each_ref().map(authorize), [DENIED, DENIED, DENIED, Ok(())]);
    }

    #[test]
    fn resharding_requires_admin_permission_on_all_keys() {
        use v1::cluster_change::Change;
        for change in [Change::Split(v1::ClusterSplit::default()), Change::Merge(v1::ClusterMerge::default())]
        {
            assert_eq!(
                authorize("owner", &v1::ClusterChange { change: Some(change), timeout_ms: 0, id: None }),
                DENIED
            );
        }
    }

    #[test]
    fn verifying_an_index_requires_admin_permission_on_its_prefix() {
        let authorizer = authorizer();
        let mut state = MetaState::clone(authorizer.state.borrow().as_ref().unwrap());
        for name in ["shop", "bank"] {
            let index = v1::MetaIndex {
                id: 0,
                name: name.into(),
                prefix: format!("{name}/").into(),
                field: vec!["f".into()],
                ..Default::default()
            };
            state.indexes.create(&krita_node_metadata::NamedIndex::from_wire(index).unwrap()).unwrap();
        }
        authorizer.follow(&Arc::new(state));
        let verify = |token, name: &str| {
            let mut request =
                shard_request(&v1::VerifyIndex { shard: 1, name: name.into(), ..Default::default() });
            code(authorizer.authorize(&authorizer.authenticate(token).unwrap(), &mut request))
        };
        assert_eq!([verify("owner", "shop"), verify("reader", "shop")], [Ok(()), DENIED]);
        assert_eq!([verify("owner", "bank"), verify("owner", "unknown")], [DENIED; 2]);
    }

    #[test]
    fn prefix_admin_sees_only_the_roles_and_tokens_of_its_prefix() {
        let authorizer = authorizer();
        let mut request = shard_request(&v1::ClusterRead::default());
        authorizer.authorize(&authorizer.authenticate("owner").unwrap(), &mut request).unwrap();
        let Message::ClusterRead(read) = request.message() else { panic!("not a read") };
        assert_eq!(read.access_view.unwrap().key_prefixes, ["shop/"]);
    }

    #[test]
    fn revoked_token_is_rejected_on_open_connections_but_keeps_its_name() {
        let authorizer = authorizer();
        let caller = authorizer.authenticate("monitor").unwrap();
        authorizer.follow(&state_with_tokens(&[]));
        assert_eq!(
            code(authorizer.authorize_everywhere(&caller, Rights::MONITOR)),
            Err(ErrorCode::Unauthenticated)
        );
        assert_eq!(authorizer.name_of(&caller), "token:monitor");
    }

    #[test]
    fn replaced_admin_token_is_rejected_on_open_connections() {
        for before in [Some(TokenDigest::of("old")), None] {
            let authorizer = Authorizer::new(before, || 0);
            let caller = authorizer.authenticate("old").unwrap();
            let authorize = || code(authorizer.authorize_everywhere(&caller, Rights::ADMINISTER));
            assert_eq!(authorize(), Ok(()));
            authorizer.replace_admin(Some(TokenDigest::of("new")));
            assert_eq!(authorize(), Err(ErrorCode::Unauthenticated));
            assert_eq!(authorizer.name_of(&caller), "unknown");
            assert!(authorizer.authenticate("new").is_ok());
        }
    }

    #[test]
    fn unknown_token_gets_a_retryable_error_until_the_tokens_are_loaded() {
        let authorizer = Authorizer::new(Some(TokenDigest::of("good")), || 0);
        assert_eq!(code(authorizer.authenticate("")), Err(ErrorCode::Unauthenticated));
        assert_eq!(code(authorizer.authenticate("goo")), Err(ErrorCode::NotReady));
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        for token in ["", "admi", &"x".repeat(TOKEN_BYTES_MAX + 1)] {
            assert_eq!(code(authorizer().authenticate(token)), Err(ErrorCode::Unauthenticated), "{token:?}");
        }
        let empty_admin = Authorizer::new(Some(TokenDigest::of("")), || 0);
        assert_eq!(code(empty_admin.authenticate("")), Err(ErrorCode::Unauthenticated));
    }

    #[test]
    fn take_used_returns_each_used_token_once() {
        let authorizer = authorizer();
        assert!(!authorizer.sees_all_keys(&authorizer.authenticate("reader").unwrap()));
        assert_eq!(authorizer.take_used(), BTreeSet::from(["reader".into()]));
        assert!(authorizer.take_used().is_empty());
    }
}
