//! The changes to roles and tokens that an admin can request, and their translation into commands.

use std::num::NonZeroU64;

use krita_node_failure::Failure;
use krita_proto::admin::RIGHTS;
use krita_proto::error::ErrorCode;
use krita_proto::ordering::SortCold as _;
use krita_proto::v1;

use crate::access::{Grant, PREVIOUS_MAX, PreviousSecret, Rights, TokenTerms};
use crate::command::Command;
use crate::permissions::Permissions;
use crate::state::MetaState;
use crate::types::Version;
use crate::wire::{digest_from_wire, grant_from_wire};

/// The minimum interval between updates of a token's last-use time.
pub const USE_RECORD_INTERVAL_MS: u64 = 3_600_000;

/// A placeholder for the digest of a secret that has not been generated yet.
const NO_DIGEST: [u8; 32] = [0; 32];

/// A validated change to a role or a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessChange {
    /// Creates a role.
    CreateRole(String, Vec<Grant>),
    /// Adds grants to a role.
    Grant(String, Vec<Grant>),
    /// Removes grants from a role.
    Revoke(String, Vec<Grant>),
    /// Removes a role.
    DeleteRole(String),
    /// Creates a token with a lifetime in milliseconds; 0 = no expiry.
    CreateToken(String, TokenTerms, u64),
    /// Gives a token a new secret. The previous secret stays valid for the given number of milliseconds. The
    /// last field is a new lifetime, which is all that changes for a token that is bound to JWTs.
    Rotate(String, [u8; 32], u64, Option<NonZeroU64>),
    /// Sets the rate of a token; 0 = no limit.
    SetRate(String, u32),
    /// Removes a token.
    RevokeToken(String),
    /// Records that a token was used.
    Used(String),
}

impl AccessChange {
    /// Decodes a request that names a role and grants into the given variant.
    pub(crate) fn of_role(
        variant: fn(String, Vec<Grant>) -> Self,
        wire: v1::ClusterRole,
    ) -> Result<Self, Failure> {
        Ok(variant(wire.name, grants_from_wire(wire.grants)?))
    }

    /// Decodes a request to create a token, and sorts and deduplicates its roles.
    pub fn create_token(wire: v1::ClusterToken) -> Result<Self, Failure> {
        let v1::ClusterToken { name, digest, mut roles, grants, lifetime_ms, rate, jwt } = wire;
        let mut jwt = jwt.map(Box::new);
        if let Some(binding) = &mut jwt {
            if !digest.is_empty() {
                return Err(Failure::invalid("a token for JWTs must not have a secret"));
            }
            binding.claims.sort_cold_by(|a, b| (&a.name, &a.value).cmp(&(&b.name, &b.value)));
            binding.claims.dedup();
        }
        roles.sort();
        roles.dedup();
        let digest = digest_or_none(&digest)?;
        let terms = TokenTerms {
            digest,
            roles,
            grants: grants_from_wire(grants)?,
            rate,
            jwt,
            ..TokenTerms::default()
        };
        Ok(Self::CreateToken(name, terms, lifetime_ms))
    }

    pub(crate) fn rotate(wire: v1::ClusterRotation) -> Result<Self, Failure> {
        Ok(Self::Rotate(
            wire.name,
            digest_or_none(&wire.digest)?,
            wire.keep_ms,
            NonZeroU64::new(wire.lifetime_ms),
        ))
    }

    /// The digest that the server must fill in, if the client asked the server to generate the secret.
    pub fn missing_digest(&mut self) -> Option<&mut [u8; 32]> {
        let digest = match self {
            Self::CreateToken(_, terms, _) => &mut terms.digest,
            Self::Rotate(_, digest, ..) => digest,
            _ => return None,
        };
        (*digest == NO_DIGEST).then_some(digest)
    }

    /// Whether the change creates or renews a token that is bound to JWTs, and thus has no secret to return.
    pub fn is_for_jwts(&self, state: &MetaState) -> bool {
        match self {
            Self::CreateToken(_, terms, _) => terms.jwt.is_some(),
            Self::Rotate(name, ..) => state.token(name).is_some_and(|token| token.terms.jwt.is_some()),
            _ => false,
        }
    }

    /// Whether only nodes may request the change.
    pub fn is_between_nodes(&self) -> bool {
        matches!(self, Self::Used(_))
    }

    /// All grants of the role or token, before and after the change. The caller must be an admin of each grant's
    /// prefix. `None` if the grants are unknown, because the change names a role or token that is missing from this
    /// state but may exist on the leader.
    pub fn affected_grants(&self, state: &MetaState) -> Option<Vec<Grant>> {
        let (roles, mut grants) = match self {
            Self::CreateRole(_, grants) => (Vec::new(), grants.clone()),
            Self::Grant(name, grants) | Self::Revoke(name, grants) => (vec![name.clone()], grants.clone()),
            Self::DeleteRole(name) => (vec![name.clone()], Vec::new()),
            Self::CreateToken(_, terms, _) => (terms.roles.clone(), terms.grants.clone()),
            Self::Rotate(name, ..) | Self::SetRate(name, _) | Self::RevokeToken(name) | Self::Used(name) => {
                let terms = &state.token(name)?.terms;
                (terms.roles.clone(), terms.grants.clone())
            }
        };
        for name in &roles {
            grants.extend(state.role(name)?.grants.iter().cloned());
        }
        Some(grants)
    }

    /// The command that makes the change, or `None` if there is nothing to change. `now_ms` is log time.
    pub fn command(&self, state: &MetaState, now_ms: u64) -> Result<Option<Command>, Failure> {
        match self {
            Self::CreateRole(name, grants) => match state.role(name) {
                None => Ok(Some(put_role(state, name, grants.clone()))),
                Some(role) if role.grants == *grants => Ok(None),
                Some(_) => Err(taken("role", name)),
            },
            Self::Grant(name, grants) => {
                let before = grants_of(state, name)?;
                let after = Permissions::of(before.iter().chain(grants)).grants();
                Ok((after != *before).then(|| put_role(state, name, after)))
            }
            Self::Revoke(name, revoked) => {
                let before = grants_of(state, name)?;
                let after = without(before, revoked);
                check_revoked(name, &after, revoked)?;
                if after.is_empty() {
                    let message =
                        format!("cannot revoke the last grant of role {name:?}: delete the role instead");
                    return Err(Failure::invalid(message));
                }
                Ok((after != *before).then(|| put_role(state, name, after)))
            }
            Self::DeleteRole(name) => {
                let expected = state.role(name).ok_or_else(|| no_role(name))?.version;
                Ok(Some(Command::DeleteRole { name: name.clone(), expected }))
            }
            Self::CreateToken(name, terms, lifetime_ms) => {
                if let Some(token) = state.token(name) {
                    // The same digest means that this is a retry after a lost response.
                    return match token.terms.digest == terms.digest {
                        true => Ok(None),
                        false => Err(taken("token", name)),
                    };
                }
                if let Some(role) = terms.roles.iter().find(|role| state.role(role).is_none()) {
                    return Err(no_role(role));
                }
                let expires_ms = match lifetime_ms {
                    0 => 0,
                    lifetime => now_ms.saturating_add(*lifetime),
                };
                let terms = TokenTerms { created_ms: now_ms, expires_ms, ..terms.clone() };
                Ok(Some(Command::PutToken { name: name.clone(), expected: Version(0), terms }))
            }
            Self::Rotate(name, digest, keep_ms, lifetime_ms) => {
                let token = state.token(name).ok_or_else(|| no_token(name))?;
                if token.terms.digest == *digest {
                    return Ok(None);
                }
                let refuse =
                    |reason: &str| Failure::invalid(format!("cannot rotate token {name:?}: {reason}"));
                let mut terms = match (&token.terms.jwt, lifetime_ms) {
                    (Some(_), None) => return Err(refuse("it is bound to JWTs, and has no secret")),
                    (Some(_), Some(_)) => token.terms.clone(),
                    (None, None) if (1..=now_ms).contains(&token.terms.expires_ms) => {
                        return Err(refuse("it has expired; give it a new lifetime (--expires)"));
                    }
                    (None, _) => rotated(&token.terms, *digest, *keep_ms, now_ms),
                };
                if let Some(lifetime_ms) = lifetime_ms {
                    terms.expires_ms = now_ms.saturating_add(lifetime_ms.get());
                }
                Ok(Some(Command::PutToken { name: name.clone(), expected: token.version, terms }))
            }
            Self::SetRate(name, rate) => {
                let token = state.token(name).ok_or_else(|| no_token(name))?;
                let terms = TokenTerms { rate: *rate, ..token.terms.clone() };
                let command = Command::PutToken { name: name.clone(), expected: token.version, terms };
                Ok((token.terms.rate != *rate).then_some(command))
            }
            Self::RevokeToken(name) => {
                let expected = state.token(name).ok_or_else(|| no_token(name))?.version;
                Ok(Some(Command::DeleteToken { name: name.clone(), expected }))
            }
            Self::Used(name) => {
                let is_due = |token: &&crate::Token| {
                    now_ms >= token.last_used_ms.saturating_add(USE_RECORD_INTERVAL_MS)
                };
                let token = state.token(name).filter(is_due);
                Ok(token.map(|token| Command::UseToken {
                    name: name.clone(),
                    expected: token.version,
                    at_ms: now_ms,
                }))
            }
        }
    }
}

/// The terms of a token after a rotation.
fn rotated(old: &TokenTerms, digest: [u8; 32], keep_ms: u64, now_ms: u64) -> TokenTerms {
    let latest = PreviousSecret { digest: old.digest, until_ms: now_ms.saturating_add(keep_ms) };
    let most = if keep_ms == 0 { 0 } else { PREVIOUS_MAX };
    // A renewal must neither extend nor revive an old secret.
    let end_ms = NonZeroU64::new(old.expires_ms).map_or(u64::MAX, NonZeroU64::get);
    // Earlier secrets keep their grace periods, in case a client rotates again because it lost the new secret.
    let previous = std::iter::once(latest)
        .chain(old.previous.iter().copied())
        .map(|secret| PreviousSecret { until_ms: secret.until_ms.min(end_ms), ..secret })
        .filter(|secret| secret.until_ms > now_ms);
    TokenTerms { digest, previous: previous.take(most).collect(), ..old.clone() }
}

fn digest_or_none(digest: &[u8]) -> Result<[u8; 32], Failure> {
    match digest {
        [] => Ok(NO_DIGEST),
        digest => digest_from_wire(digest).map_err(|error| Failure::invalid(error.to_string())),
    }
}

/// Decodes grants, and merges those with the same prefix.
fn grants_from_wire(grants: Vec<v1::MetaGrant>) -> Result<Vec<Grant>, Failure> {
    let grants: Result<Vec<Grant>, _> = grants.into_iter().map(grant_from_wire).collect();
    let unknown = |_| {
        Failure::invalid("permissions must be one or more of read, write, admin, monitor, backup and create")
    };
    Ok(Permissions::of(&grants.map_err(unknown)?).grants())
}

pub(crate) fn put_role(state: &MetaState, name: &str, grants: Vec<Grant>) -> Command {
    let expected = state.role(name).map_or(Version(0), |role| role.version);
    Command::PutRole { name: name.to_owned(), expected, grants }
}

fn grants_of<'a>(state: &'a MetaState, name: &str) -> Result<&'a Vec<Grant>, Failure> {
    state.role(name).map(|role| &role.grants).ok_or_else(|| no_role(name))
}

fn without(grants: &[Grant], revoked: &[Grant]) -> Vec<Grant> {
    let left = |grant: &Grant| {
        let revoked = revoked.iter().find(|revoked| revoked.key_prefix == grant.key_prefix);
        let rights = match revoked {
            Some(revoked) => grant.rights.without(revoked.rights)?,
            None => grant.rights,
        };
        Some(Grant { rights, ..grant.clone() })
    };
    grants.iter().filter_map(left).collect()
}

/// Fails if the `remaining` grants of a role still give a revoked permission on any revoked key.
///
/// Overlapping grants are not removed implicitly. A wider grant cannot exclude a prefix, and a narrower one may be
/// meant to stay.
fn check_revoked(name: &str, remaining: &[Grant], revoked: &[Grant]) -> Result<(), Failure> {
    for revoked in revoked {
        for (permission, bit) in RIGHTS.into_iter().filter(|(_, bit)| revoked.rights.bits() & bit != 0) {
            let wanted = Rights::from_bits(bit).expect("the table has valid permissions");
            let overlaps = |prefix: &[u8]| match wanted.lists(Rights::MONITOR.and(Rights::BACKUP)) {
                // Only a grant on all keys allows monitoring and backups.
                true => prefix.is_empty(),
                false => prefix.starts_with(&revoked.key_prefix) || revoked.key_prefix.starts_with(prefix),
            };
            let allows = |grant: &&Grant| grant.rights.include(wanted) && overlaps(&grant.key_prefix);
            let Some(grant) = remaining.iter().find(allows) else { continue };
            let held = match grant.rights {
                rights if rights.lists(wanted) => permission,
                rights if rights.lists(Rights::ADMINISTER) => "admin",
                _ if wanted == Rights::CREATE => "write",
                _ => "backup",
            };
            return Err(Failure::invalid(format!(
                "cannot revoke {} from role {name:?}: the role would still allow it through its grant of {}; nothing \
                 was changed. Revoke that grant too, then grant what the role should keep",
                describe(permission, revoked),
                describe(held, grant),
            )));
        }
    }
    Ok(())
}

fn describe(permission: &str, grant: &Grant) -> String {
    match grant.key_prefix.is_empty() {
        true => format!("{permission} on all keys"),
        false => format!("{permission} on prefix {:?}", String::from_utf8_lossy(&grant.key_prefix)),
    }
}

fn taken(what: &str, name: &str) -> Failure {
    Failure::new(ErrorCode::ConditionFailed, format!("another {what} named {name:?} already exists"))
}

fn no_role(name: &str) -> Failure {
    Failure::invalid(format!("role {name:?} does not exist"))
}

fn no_token(name: &str) -> Failure {
    Failure::invalid(format!("token {name:?} does not exist"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, formed, raise_feature};

    const HOUR_MS: u64 = 3_600_000;

    /// A state at the newest feature version.
    fn state() -> MetaState {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        state
    }

    fn execute(state: &mut MetaState, change: &AccessChange, now_ms: u64) -> Result<bool, String> {
        let command = change.command(state, now_ms).map_err(|failure| failure.message)?;
        let Some(command) = command else { return Ok(false) };
        let bytes = command.encode();
        assert_eq!(Command::decode(&bytes).as_ref(), Ok(&command));
        apply(state, &command).expect("the command is accepted");
        assert_eq!(MetaState::decode(&state.encode()).as_ref(), Ok(&*state));
        Ok(true)
    }

    fn grant(key_prefix: &'static str, rights: Rights) -> Grant {
        Grant { key_prefix: key_prefix.into(), rights }
    }

    /// Released versions of `kritactl` match this message to detect a node that does not support a change.
    #[test]
    fn released_message_for_an_unknown_change_is_unchanged() {
        let unknown = crate::change::MetaChange::from_wire(v1::ClusterChange::default());
        assert_eq!(
            unknown.expect_err("it is empty").message,
            "the change is empty or not known to this node"
        );
    }

    #[test]
    fn role_grants_can_be_added_and_revoked() {
        let mut state = state();
        let role = |grants: &[Grant]| ("shop".to_owned(), grants.to_vec());
        let read = grant("a/", Rights::READ);
        let create = |grants: &[Grant]| AccessChange::CreateRole("shop".to_owned(), grants.to_vec());
        assert_eq!(execute(&mut state, &create(std::slice::from_ref(&read)), 0), Ok(true));
        assert_eq!(
            execute(&mut state, &create(std::slice::from_ref(&read)), 0),
            Ok(false),
            "the role already exists"
        );
        assert!(execute(&mut state, &create(&[grant("b/", Rights::READ)]), 0).is_err());
        let (name, more) = role(&[grant("a/", Rights::WRITE), grant("", Rights::MONITOR)]);
        assert_eq!(execute(&mut state, &AccessChange::Grant(name.clone(), more.clone()), 0), Ok(true));
        let both = grant("a/", Rights::READ.and(Rights::WRITE));
        let grants = |state: &MetaState| state.role("shop").map(|role| role.grants.clone());
        assert_eq!(grants(&state), Some(vec![grant("", Rights::MONITOR), both]));
        assert_eq!(execute(&mut state, &AccessChange::Revoke(name.clone(), more), 0), Ok(true));
        assert_eq!(grants(&state), Some(vec![read.clone()]));
        assert!(
            execute(&mut state, &AccessChange::Revoke(name.clone(), vec![read]), 0).is_err(),
            "nothing is left"
        );
        assert_eq!(execute(&mut state, &AccessChange::DeleteRole(name.clone()), 0), Ok(true));
        assert!(execute(&mut state, &AccessChange::DeleteRole(name), 0).is_err());
    }

    /// Creates a role with `granted` and one unrelated grant, and then revokes `revoked` from it.
    fn revoke(granted: &[Grant], revoked: &[Grant]) -> Result<bool, String> {
        let mut state = state();
        let granted = Permissions::of(granted.iter().chain([&grant("z/", Rights::WRITE)])).grants();
        execute(&mut state, &AccessChange::CreateRole("shop".to_owned(), granted), 0).expect("created");
        execute(&mut state, &AccessChange::Revoke("shop".to_owned(), revoked.to_vec()), 0)
    }

    #[test]
    fn revoke_fails_while_another_grant_gives_the_permission() {
        let read = |prefix| grant(prefix, Rights::READ);
        let admin = |prefix| grant(prefix, Rights::ADMINISTER);
        for (granted, revoked, remaining) in [
            (vec![read("a/")], read("a/b/"), r#"read on prefix "a/""#),
            (vec![read("a/b/")], read("a/"), r#"read on prefix "a/b/""#),
            (vec![read("a/b/")], read(""), r#"read on prefix "a/b/""#),
            (vec![read(""), read("a/")], read("a/"), "read on all keys"),
            (vec![read("a/"), read("a/b/")], read("a/"), r#"read on prefix "a/b/""#),
            (vec![admin("a/")], read("a/"), r#"admin on prefix "a/""#),
            (vec![admin("")], grant("", Rights::MONITOR), "admin on all keys"),
            (vec![grant("", Rights::BACKUP)], grant("a/", Rights::READ), "backup on all keys"),
            (vec![read("a/")], grant("a/b/", Rights::READ.and(Rights::WRITE)), r#"read on prefix "a/""#),
        ] {
            let message = revoke(&granted, &[revoked]).expect_err("the role keeps the permission");
            assert!(message.contains(&format!("its grant of {remaining};")), "{message}");
        }
    }

    #[test]
    fn revoke_succeeds_once_no_other_grant_gives_the_permission() {
        let nested = [grant("a/", Rights::READ), grant("a/b/", Rights::READ)];
        assert_eq!(revoke(&nested, &nested), Ok(true));
        let admin = [grant("a/", Rights::ADMINISTER)];
        assert_eq!(revoke(&[&admin[..], &nested].concat(), &admin), Ok(true), "read is not admin");
        let monitor = [grant("", Rights::MONITOR)];
        assert_eq!(revoke(&[&admin[..], &monitor].concat(), &monitor), Ok(true), "admin on a prefix");
        assert_eq!(revoke(&nested, &[grant("b/", Rights::READ)]), Ok(false), "it was never granted");
    }

    #[test]
    fn token_is_created_used_rotated_and_revoked() {
        let mut state = state();
        let terms = |digest: u8| TokenTerms {
            digest: [digest; 32],
            grants: vec![grant("a/", Rights::READ)],
            ..TokenTerms::default()
        };
        let create = |digest| AccessChange::CreateToken("till".to_owned(), terms(digest), HOUR_MS);
        assert_eq!(execute(&mut state, &create(1), 7), Ok(true));
        assert_eq!(execute(&mut state, &create(1), 8), Ok(false), "a retry after a lost response");
        assert!(execute(&mut state, &create(2), 8).is_err());
        let token = |state: &MetaState| state.token("till").cloned().expect("a token");
        assert_eq!((token(&state).terms.created_ms, token(&state).terms.expires_ms), (7, HOUR_MS + 7));
        let used = AccessChange::Used("till".to_owned());
        assert_eq!(execute(&mut state, &used, 2 * HOUR_MS), Ok(true));
        assert_eq!(execute(&mut state, &used, 3 * HOUR_MS - 1), Ok(false), "recorded at most once an hour");
        let rotate = |digest, keep_ms| AccessChange::Rotate("till".to_owned(), [digest; 32], keep_ms, None);
        assert_eq!(execute(&mut state, &rotate(3, 50), 100), Ok(true));
        let first = PreviousSecret { digest: [1; 32], until_ms: 150 };
        assert_eq!(token(&state).terms.previous, [first]);
        assert_eq!(token(&state).last_used_ms, 2 * HOUR_MS);
        // The client lost the new secret and rotates again. The first secret keeps its grace period.
        assert_eq!(execute(&mut state, &rotate(5, 60), 110), Ok(true));
        assert_eq!(token(&state).terms.previous, [PreviousSecret { digest: [3; 32], until_ms: 170 }, first]);
        assert_eq!(execute(&mut state, &rotate(6, 60), 150), Ok(true));
        assert!(!token(&state).terms.previous.contains(&first), "its grace period has ended");
        assert_eq!(execute(&mut state, &rotate(4, 0), 150), Ok(true));
        assert_eq!(token(&state).terms.previous, []);
        let late = execute(&mut state, &rotate(7, 60), 3 * HOUR_MS);
        assert!(late.is_err_and(|reason| reason.contains("has expired")));
        assert_eq!(execute(&mut state, &AccessChange::RevokeToken("till".to_owned()), 0), Ok(true));
        assert!(execute(&mut state, &AccessChange::RevokeToken("till".to_owned()), 0).is_err());
    }

    #[test]
    fn renewal_extends_only_the_new_secret() {
        let mut state = state();
        let grants = vec![grant("a/", Rights::CREATE)];
        let terms = TokenTerms { digest: [1; 32], grants, ..TokenTerms::default() };
        execute(&mut state, &AccessChange::CreateToken("till".to_owned(), terms, 100), 0).unwrap();
        let first = PreviousSecret { digest: [1; 32], until_ms: 100 };
        for (digest, now_ms, previous) in [(2, 50, vec![first]), (3, 900, Vec::new())] {
            let renew = AccessChange::Rotate("till".to_owned(), [digest; 32], HOUR_MS, NonZeroU64::new(200));
            execute(&mut state, &renew, now_ms).unwrap();
            let terms = &state.token("till").unwrap().terms;
            assert_eq!((terms.expires_ms, &terms.previous), (now_ms + 200, &previous));
        }
    }

    #[test]
    fn affected_grants_are_unknown_for_a_missing_role_or_token() {
        let mut state = state();
        let terms = |roles: &[&str]| TokenTerms {
            roles: roles.iter().map(|name| (*name).to_owned()).collect(),
            grants: vec![grant("a/", Rights::READ)],
            ..TokenTerms::default()
        };
        let create = |roles| AccessChange::CreateToken("till".to_owned(), terms(roles), 0);
        assert_eq!(create(&["chief"]).affected_grants(&state), None, "the role may have just been created");
        assert_eq!(AccessChange::Rotate("till".to_owned(), [1; 32], 0, None).affected_grants(&state), None);
        assert_eq!(create(&[]).affected_grants(&state), Some(vec![grant("a/", Rights::READ)]));
        let chief = vec![grant("", Rights::ADMINISTER)];
        execute(&mut state, &AccessChange::CreateRole("chief".to_owned(), chief), 0).expect("accepted");
        assert_eq!(create(&["chief"]).affected_grants(&state).map(|grants| grants.len()), Some(2));
    }
}
