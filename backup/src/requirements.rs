//! Applies the settings `require_encryption` and `require_audit` to backups and restores.

use krita_proto::admin::{REQUIRE_AUDIT, REQUIRE_ENCRYPTION};
use krita_proto::feature::Feature;
use krita_proto::safeguards::{Safeguard, Safeguards};
use krita_proto::v1::cluster_change::Change as Planned;
use kritaclient::blocking::Client;
use kritaclient::v1::cluster_change::Change;
use kritaclient::{Error, v1};

use crate::BackupError;
use crate::metadata::Plan;
use crate::storage::Folder;

/// Fails if the cluster requires encryption, and the location would get plaintext.
pub(crate) fn check_location(location: &Folder, state: &v1::MetaSnapshot) -> Result<(), BackupError> {
    let is_required = state.settings.iter().any(|it| it.setting == REQUIRE_ENCRYPTION && it.value == 1);
    if is_required && !location.keys().encrypts() { Err(plaintext_refused()) } else { Ok(()) }
}

/// Like [`check_location`], but also fails if the cluster has yet to turn the requirement on by itself.
pub(crate) fn check_start(
    location: &Folder,
    state: &v1::MetaSnapshot,
    client: &Client,
) -> Result<(), BackupError> {
    let is_undecided = state.feature >= Feature::DefaultProtections.version()
        && state.settings.iter().all(|it| it.setting != REQUIRE_ENCRYPTION);
    if is_undecided && !location.keys().encrypts() {
        // A member that does not respond delays the requirement, and so must not excuse the backup.
        let statuses = client.health()?.into_iter().filter_map(|member| member.status.ok());
        let missing = statuses.filter_map(|it| Safeguards::missing_in(it.diagnostics.as_ref()));
        if missing.map(|it| it.contains(Safeguard::Encryption)).max() == Some(false) {
            return Err(plaintext_refused());
        }
    }
    check_location(location, state)
}

fn plaintext_refused() -> BackupError {
    let message = "cannot write an unencrypted backup: the cluster has require_encryption; pass --recipient or \
                   --recipients-file";
    BackupError::Refused(message.to_owned())
}

/// Removes from a restore each requirement that some node of the target does not meet, which makes the restore
/// incomplete. So the data reaches such a cluster only if the operator insists.
pub(crate) fn skip_unmet(plan: &mut Plan, client: &Client) -> Result<(), BackupError> {
    for setting in [REQUIRE_ENCRYPTION, REQUIRE_AUDIT].map(|setting| v1::ClusterSetting { setting, value: 1 })
    {
        let Some(at) = plan.changes.iter().position(|it| *it == Planned::Setting(setting)) else { continue };
        let trial = v1::ClusterTrial { change: Some(v1::cluster_trial::Change::Setting(setting)) };
        let reason = match client.change_cluster(Change::Trial(trial)) {
            Ok(reply) if reply.findings.is_empty() => continue,
            Ok(reply) => reply.findings.join("; "),
            Err(error @ Error::InvalidRequest(_)) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        plan.changes.remove(at);
        plan.skipped.push(format!("a requirement of the backup's cluster is not restored: {reason}"));
        plan.is_incomplete = true;
    }
    Ok(())
}
