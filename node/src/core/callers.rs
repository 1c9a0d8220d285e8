//! Who asks, and whether they may. Every request of a client is judged here once, whatever door it came by, on the core
//! that decodes it.
//!
//! The admin token of the configuration opens everything, and so does a cluster without one. Other tokens are those
//! that the cluster keeps (`meta::access`). What either may do is looked up for each request, so that a change counts
//! for connections that are open, too.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use krita_proto::error::ErrorCode;
use krita_proto::v1;
use prost::Message as _;

use crate::base::auth::{TOKEN_BYTES_MAX, TokenDigest};
use crate::base::failure::Failure;
use crate::core::auditing::Guest;
use crate::machine::versions::is_far_ahead;
use crate::meta::change::MetaChange;
use crate::meta::change_access::USE_NOTED_EVERY_MS;
use crate::meta::permissions::{Access, Permissions};
use crate::meta::{MetaState, Rights};
use crate::operation::{KeyAccess, OperationKind};
use crate::replica::request::{ShardOperation, ShardRequest};
use crate::replica::transaction::ScannedRange;

const MISSING: &str = "no token given";
const UNKNOWN: &str = "the token is not recognized";

/// Who asks.
#[derive(Clone, Debug)]
pub(crate) enum Caller {
    /// This node or another one, for its own ends.
    Node,
    /// Who has shown the configuration's admin token, as long as it is that; or anybody where it has none.
    Admin(TokenDigest),
    /// Who holds a token that the cluster keeps.
    Holder(TokenDigest),
    /// Who has shown no token. There are pages for everybody; this one may do nothing else.
    Stranger,
    /// One of these, and from where.
    Guest(Rc<Guest>),
}

/// What one core knows of callers.
pub(crate) struct Callers {
    /// The configuration's token. `None`: everyone may do everything, as `insecure: true` allows.
    admin: Cell<Option<TokenDigest>>,
    access: RefCell<Rc<Access>>,
    /// The one before it: who has just revoked a token of their own is still known by name.
    access_before: RefCell<Rc<Access>>,
    /// The newest state; `access` was made from it, or from one with the same roles and tokens.
    known: RefCell<Option<Arc<MetaState>>>,
    /// Tokens whose use the cluster does not know of yet.
    used: RefCell<BTreeSet<Rc<str>>>,
}

impl Callers {
    /// `admin` is the digest of the configuration's token, if it has one.
    pub(crate) fn new(admin: Option<TokenDigest>) -> Self {
        Self {
            admin: Cell::new(admin),
            access: RefCell::default(),
            access_before: RefCell::default(),
            known: RefCell::new(None),
            used: RefCell::default(),
        }
    }

    /// Takes another admin token. The one before counts no more, whoever has shown it.
    pub(crate) fn replace_admin(&self, admin: Option<TokenDigest>) {
        self.admin.set(admin);
    }

    /// Whether this is the digest of the admin token, or none is needed.
    pub(crate) fn is_admin(&self, shown: &TokenDigest) -> bool {
        self.admin.get().is_none_or(|admin| admin == *shown)
    }

    /// Follows the cluster's state.
    pub(crate) fn follow(&self, state: &Arc<MetaState>) {
        let same =
            |known: &Arc<MetaState>| known.roles() == state.roles() && known.tokens() == state.tokens();
        if !self.known.borrow().as_ref().is_some_and(same) {
            let before = self.access.replace(Rc::new(Access::of(state)));
            self.access_before.replace(before);
        }
        // Also if they are the same: an old state would stay in memory.
        *self.known.borrow_mut() = Some(state.clone());
    }

    /// Lets in whoever shows a good token.
    ///
    /// # Errors
    /// The token is none that is known. While this core does not know the cluster's tokens yet, that is no last word.
    pub(crate) fn admit(&self, token: &str, now_ms: u64) -> Result<Caller, Failure> {
        let refused = |message: &str| Err(Failure::new(ErrorCode::Unauthenticated, message));
        if token.len() > TOKEN_BYTES_MAX {
            return refused(UNKNOWN);
        }
        if token.is_empty() && self.admin.get().is_some() {
            return refused(MISSING);
        }
        let digest = TokenDigest::of(token);
        if self.is_admin(&digest) {
            Ok(Caller::Admin(digest))
        } else if self.access.borrow().find(&digest, now_ms).is_some() {
            Ok(Caller::Holder(digest))
        } else if self.known.borrow().is_none() {
            Err(Failure::not_ready("this node has not loaded the cluster's tokens yet"))
        } else {
            refused(UNKNOWN)
        }
    }

    /// What the caller may do; `None`: everything.
    fn permissions(&self, caller: &Caller, now_ms: u64) -> Result<Option<Rc<Permissions>>, Failure> {
        let digest = match caller {
            Caller::Node => return Ok(None),
            Caller::Admin(digest) if self.is_admin(digest) => return Ok(None),
            Caller::Admin(_) => {
                let message = "the administrator's token has been replaced";
                return Err(Failure::new(ErrorCode::Unauthenticated, message));
            }
            Caller::Holder(digest) => digest,
            Caller::Guest(guest) => return self.permissions(&guest.caller, now_ms),
            Caller::Stranger => {
                return Err(Failure::new(ErrorCode::Unauthenticated, MISSING));
            }
        };
        let access = self.access.borrow();
        let Some(known) = access.find(digest, now_ms) else {
            let message = "the token has been revoked, or has expired";
            return Err(Failure::new(ErrorCode::Unauthenticated, message));
        };
        if now_ms >= known.last_used_ms.saturating_add(USE_NOTED_EVERY_MS)
            && !self.used.borrow().contains(&known.token)
        {
            self.used.borrow_mut().insert(known.token.clone());
        }
        Ok(Some(known.permissions.clone()))
    }

    /// Who it is, for the audit log.
    pub(crate) fn name_of(&self, caller: &Caller, now_ms: u64) -> String {
        match caller {
            Caller::Node | Caller::Admin(_) if self.admin.get().is_none() => "anyone".to_owned(),
            Caller::Node => "admin".to_owned(),
            Caller::Admin(digest) if self.is_admin(digest) => "admin".to_owned(),
            Caller::Holder(digest) => {
                let (access, before) = (self.access.borrow(), self.access_before.borrow());
                let known = access.find(digest, now_ms).or_else(|| before.find(digest, now_ms));
                known.map_or_else(|| "unknown".to_owned(), |known| format!("token:{}", known.token))
            }
            Caller::Admin(_) | Caller::Stranger => "unknown".to_owned(),
            Caller::Guest(guest) => self.name_of(&guest.caller, now_ms),
        }
    }

    /// Checks a request, and narrows it to what the caller may see.
    ///
    /// # Errors
    /// The caller may not, or is nobody any more.
    pub(crate) fn allow(
        &self,
        caller: &Caller,
        request: &mut ShardRequest,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let Some(permissions) = self.permissions(caller, now_ms)? else { return Ok(()) };
        match &request.operation {
            ShardOperation::Get { key } => {
                check_access(&permissions, KeyAccess::key(OperationKind::Get, key))?
            }
            ShardOperation::Write(write) => {
                for (place, operation) in (0..).zip(&write.operations) {
                    check_access(&permissions, operation.access())
                        .map_err(|failure| Failure { operation: place, ..failure })?;
                }
            }
            // It reads nothing: see `Core::answer_unconfirmed`.
            ShardOperation::Scan(scan) if scan.release => {}
            ShardOperation::Scan(scan) => {
                check_access(&permissions, KeyAccess::range(OperationKind::Scan, &scan.start, &scan.end))?
            }
            // All writers wait for it: who may read nothing has no use for one.
            ShardOperation::Moment(_) if permissions.with(Rights::READ).next().is_none() => {
                return Err(denied("take a snapshot", &permissions, Rights::READ));
            }
            ShardOperation::Moment(range) => check_access(
                &permissions,
                KeyAccess::range(OperationKind::Snapshot, &range.start, &range.end),
            )?,
            ShardOperation::MetaRead { .. } => return narrow(request, &permissions),
            ShardOperation::MetaChange(change) => match &**change {
                MetaChange::Access(change) => {
                    let state = self.known.borrow().clone();
                    let at_stake = state.and_then(|state| change.grants_at_stake(&state));
                    let may_govern = permissions.with(Rights::ADMINISTER).next().is_some();
                    let governs = at_stake.is_some_and(|grants| permissions.govern(grants.iter()));
                    if !may_govern || !(governs || permissions.may_everywhere(Rights::ADMINISTER)) {
                        return Err(denied("manage this role or token", &permissions, Rights::ADMINISTER));
                    }
                }
                MetaChange::RecordBackup => check_range(&permissions, &[], &[])?,
                MetaChange::AdvanceVersions(floor) if is_far_ahead(*floor, now_ms) => {
                    check_everywhere(&permissions, Rights::ADMINISTER)?;
                }
                MetaChange::AdvanceVersions(_) if permissions.may_everywhere(Rights::WRITE) => {}
                MetaChange::AdvanceVersions(_) => {
                    return Err(denied("advance the versions of all keys", &permissions, Rights::WRITE));
                }
                _ => check_everywhere(&permissions, Rights::ADMINISTER)?,
            },
            // Whoever may write and knows the session may; its number cannot be guessed.
            ShardOperation::Settle(settle) if settle.key.is_empty() => {
                if permissions.with(Rights::WRITE).next().is_none() {
                    return Err(denied("settle a write", &permissions, Rights::WRITE));
                }
            }
            ShardOperation::Settle(settle) => {
                check_access(&permissions, KeyAccess::key(OperationKind::Settle, &settle.key))?
            }
            ShardOperation::Transact(transaction) => {
                let at = |place: &usize| {
                    let operation = u32::try_from(*place).unwrap_or(u32::MAX);
                    move |failure| Failure { operation, ..failure }
                };
                for (place, operation) in &transaction.operations {
                    check_access(&permissions, operation.access()).map_err(at(place))?;
                }
                for (place, ScannedRange { range, .. }) in &transaction.ranges {
                    check_range(&permissions, &range.start, &range.end).map_err(at(place))?;
                }
            }
            ShardOperation::Step(_)
            | ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_) => {
                check_everywhere(&permissions, Rights::ADMINISTER)?;
            }
        }
        Ok(())
    }

    /// Checks a batch over many shards before any of them is asked.
    ///
    /// # Errors
    /// One of the operations is not allowed; it is named.
    pub(crate) fn allow_operations(
        &self,
        caller: &Caller,
        operations: &[v1::Operation],
        now_ms: u64,
    ) -> Result<(), Failure> {
        let Some(permissions) = self.permissions(caller, now_ms)? else { return Ok(()) };
        for (place, operation) in (0..).zip(operations) {
            let Some(access) = KeyAccess::of_wire(operation) else { continue };
            check_access(&permissions, access).map_err(|failure| Failure { operation: place, ..failure })?;
        }
        Ok(())
    }

    /// Checks a scan over all shards before any of them is asked.
    ///
    /// # Errors
    /// Some of the range is not the caller's to read.
    pub(crate) fn allow_scan(
        &self,
        caller: &Caller,
        start: &[u8],
        end: &[u8],
        now_ms: u64,
    ) -> Result<(), Failure> {
        self.permissions(caller, now_ms)?.map_or(Ok(()), |permissions| check_range(&permissions, start, end))
    }

    /// Checks what concerns no keys.
    ///
    /// # Errors
    /// The caller does not have the right on all keys.
    pub(crate) fn allow_everywhere(
        &self,
        caller: &Caller,
        wanted: Rights,
        now_ms: u64,
    ) -> Result<(), Failure> {
        self.permissions(caller, now_ms)?.map_or(Ok(()), |permissions| check_everywhere(&permissions, wanted))
    }

    /// Whether the caller may see the keys that others ask for.
    pub(crate) fn sees_all_keys(&self, caller: &Caller, now_ms: u64) -> bool {
        self.allow_everywhere(caller, Rights::READ, now_ms).is_ok()
    }

    /// Takes the names of the tokens whose use the cluster is to be told of.
    pub(crate) fn take_used(&self) -> BTreeSet<Rc<str>> {
        std::mem::take(&mut self.used.borrow_mut())
    }
}

fn check_access(permissions: &Permissions, access: KeyAccess<'_>) -> Result<(), Failure> {
    let KeyAccess { kind, key, range_end, reveals_value } = access;
    match (range_end, kind.permission()) {
        (Some(end), _) => check_range(permissions, key, end)?,
        (None, Some(wanted)) => check_key(permissions, wanted, key)?,
        (None, None) => {}
    }
    if reveals_value { check_key(permissions, Rights::READ, key) } else { Ok(()) }
}

fn check_key(permissions: &Permissions, wanted: Rights, key: &[u8]) -> Result<(), Failure> {
    match permissions.may(wanted, key) {
        true => Ok(()),
        false => Err(denied(
            if wanted == Rights::READ { "read this key" } else { "write this key" },
            permissions,
            wanted,
        )),
    }
}

fn check_range(permissions: &Permissions, start: &[u8], end: &[u8]) -> Result<(), Failure> {
    match permissions.may_range(Rights::READ, start, end) {
        true => Ok(()),
        false => Err(denied("list all of these keys", permissions, Rights::READ)),
    }
}

fn check_everywhere(permissions: &Permissions, wanted: Rights) -> Result<(), Failure> {
    if permissions.may_everywhere(wanted) {
        return Ok(());
    }
    let message = match wanted {
        Rights::MONITOR => "this token may not view the cluster's status: it lacks the monitor permission",
        _ => "this token may not run this command: it lacks the admin permission on all keys",
    };
    Err(Failure::new(ErrorCode::PermissionDenied, message))
}

fn denied(what: &str, permissions: &Permissions, wanted: Rights) -> Failure {
    let right = match wanted {
        Rights::READ => "read",
        Rights::WRITE => "write",
        _ => "administer",
    };
    let message = format!("this token may not {what}: it may {right} {}", permissions.describe(wanted));
    Failure::new(ErrorCode::PermissionDenied, message)
}

/// Who may not see all roles and tokens is told of those that it administers. Others than admins must have the right to
/// monitor, or administer something.
fn narrow(request: &mut ShardRequest, permissions: &Permissions) -> Result<(), Failure> {
    if permissions.may_everywhere(Rights::ADMINISTER) {
        return Ok(());
    }
    let key_prefixes: Vec<bytes::Bytes> = permissions.with(Rights::ADMINISTER).cloned().collect();
    if key_prefixes.is_empty() {
        check_everywhere(permissions, Rights::MONITOR)?;
    }
    let read = v1::ClusterRead::decode(request.body.clone())
        .map_err(|error| Failure::invalid(format!("cannot decode the request: {error}")))?;
    if read.with_digests {
        check_everywhere(permissions, Rights::ADMINISTER)?;
    }
    let read = v1::ClusterRead { access_view: Some(v1::AccessView { key_prefixes }), ..read };
    request.body = read.encode_to_vec().into();
    request.operation = ShardOperation::MetaRead { read: Box::new(read) };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal<T>(judgement: Result<T, Failure>) -> ErrorCode {
        judgement.err().expect("it is refused").code
    }

    #[test]
    fn a_replaced_admin_token_counts_no_more_on_open_connections() {
        for before in [Some(TokenDigest::of("old")), None] {
            let callers = Callers::new(before);
            let caller = callers.admit("old", 0).expect("it is good, or none is needed");
            let may = || callers.allow_everywhere(&caller, Rights::ADMINISTER, 0);
            assert!(may().is_ok());
            callers.replace_admin(Some(TokenDigest::of("new")));
            assert_eq!(
                (refusal(may()), callers.name_of(&caller, 0)),
                (ErrorCode::Unauthenticated, "unknown".to_owned())
            );
            assert!(callers.admit("new", 0).is_ok());
        }
    }

    #[test]
    fn who_shows_no_good_token_is_not_let_in() {
        let callers = Callers::new(Some(TokenDigest::of("good")));
        let admitted = |token: &str| refusal(callers.admit(token, 0));
        assert_eq!([admitted(""), admitted("goo")], [ErrorCode::Unauthenticated, ErrorCode::NotReady]);
        callers.follow(&Arc::new(crate::meta::tests::formed(1, 1, 1)));
        for wrong in ["", "goo", &"x".repeat(TOKEN_BYTES_MAX + 1)] {
            assert_eq!(admitted(wrong), ErrorCode::Unauthenticated, "{wrong:?}");
        }
        let of_nothing = Callers::new(Some(TokenDigest::of("")));
        assert_eq!(refusal(of_nothing.admit("", 0)), ErrorCode::Unauthenticated);
    }
}
