//! Reserves a read-only cluster's roles, tokens, feeds, indexes, quotas and mirrored settings for its follower, which
//! would silently revert any other change. The leader of shard 0 checks this before it proposes a command.

use krita_node_failure::Failure;
use krita_proto::restore::{MIRRORED_SETTINGS, is_site_local};

use crate::change::MetaChange;
use crate::change_access::{AccessChange, put_role};
use crate::quotas::QuotaCommand;
use crate::{Command, MetaState, Version};

/// Checks a change that does not come from the follower.
pub(crate) fn admit(state: &MetaState, change: &MetaChange) -> Result<(), Failure> {
    if !state.standby.is_guarded() || !is_mirrored(state, change) {
        return Ok(());
    }
    state.standby.admit(0, 0).map_err(|failure| {
        let advice = match change {
            MetaChange::Access(_) => "; only roles and tokens named standby-... can be changed here",
            _ => "",
        };
        let message = format!("{}, or repeat the change after a promotion{advice}", failure.message);
        Failure { read_only: true, ..Failure::new(failure.code, message) }
    })
}

/// The command for a change of the follower. A role or a token is replaced in one step, so its clients keep working.
pub(crate) fn command(
    state: &MetaState,
    epoch: u64,
    change: &MetaChange,
    now_ms: u64,
) -> Result<Option<Command>, Failure> {
    state.standby.admit(epoch, 0)?;
    let is_revocation = matches!(change, MetaChange::Access(AccessChange::RevokeToken(_)));
    if epoch == 0 || !(is_revocation || is_mirrored(state, change)) {
        return Err(Failure::invalid("a follower must name its epoch, and change only mirrored metadata"));
    }
    match change {
        MetaChange::Access(AccessChange::CreateRole(name, grants)) => {
            Ok(Some(put_role(state, name, grants.clone())))
        }
        MetaChange::RestoreToken(name, terms) => {
            let expected = state.token(name).map_or(Version(0), |token| token.version);
            Ok(Some(Command::PutToken { name: name.clone(), expected, terms: terms.clone() }))
        }
        other => other.admitted_command(state, now_ms),
    }
}

fn is_mirrored(state: &MetaState, change: &MetaChange) -> bool {
    use AccessChange::{CreateRole, CreateToken, DeleteRole, Grant, Revoke, RevokeToken, Rotate, SetRate};
    match change {
        MetaChange::Access(CreateRole(name, _) | Grant(name, _) | Revoke(name, _) | DeleteRole(name)) => {
            !is_site_local(name, &[])
        }
        MetaChange::Access(CreateToken(name, terms, _)) | MetaChange::RestoreToken(name, terms) => {
            !is_site_local(name, &terms.roles)
        }
        MetaChange::Access(Rotate(name, ..) | SetRate(name, _) | RevokeToken(name)) => {
            !is_site_local(name, state.token(name).map_or(&[], |token| &token.terms.roles))
        }
        MetaChange::Setting(setting, _) => MIRRORED_SETTINGS.contains(&setting.name()),
        MetaChange::Feed(_)
        | MetaChange::Index(_)
        | MetaChange::Quota(QuotaCommand::Set { .. } | QuotaCommand::Delete { .. }) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::v1::{self, ClusterMode};

    use super::*;
    use crate::testing::{apply, formed, raise_feature};
    use crate::{Grant, Rights};

    fn cluster(mode: ClusterMode, guarded: bool) -> MetaState {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        let record =
            v1::MetaStandby { mode: mode.into(), revision: 1, epoch: 7, guarded, ..Default::default() };
        apply(&mut state, &Command::Standby(record)).unwrap();
        state
    }

    fn role(name: &str, rights: Rights) -> MetaChange {
        let grant = Grant { key_prefix: "a/".into(), rights };
        MetaChange::Access(AccessChange::CreateRole(name.to_owned(), vec![grant]))
    }

    #[test]
    fn read_only_cluster_admits_only_local_changes_unless_its_follower_is_older() {
        let shared = role("clerk", Rights::READ);
        for mode in [ClusterMode::Demoted, ClusterMode::Loading, ClusterMode::Following] {
            assert!(shared.command(&cluster(mode, true), 0).unwrap_err().read_only);
            assert!(role("standby-clerk", Rights::READ).command(&cluster(mode, true), 0).is_ok());
            assert!(shared.command(&cluster(mode, false), 0).is_ok());
        }
        assert!(shared.command(&cluster(ClusterMode::Primary, true), 0).is_ok());
    }

    #[test]
    fn only_the_current_follower_replaces_a_role() {
        let mirror = |epoch, rights| MetaChange::Mirror { epoch, change: role("clerk", rights).into() };
        let mut state = cluster(ClusterMode::Following, true);
        for rights in [Rights::READ, Rights::WRITE] {
            let command = mirror(7, rights).command(&state, 0).unwrap().unwrap();
            apply(&mut state, &command).unwrap();
            assert_eq!(state.role("clerk").unwrap().grants[0].rights, rights);
        }
        assert!(mirror(6, Rights::READ).command(&state, 0).is_err());
        assert!(mirror(7, Rights::READ).command(&cluster(ClusterMode::Primary, true), 0).is_err());
    }
}
