//! Access control during a restore of all keys: applications must neither read nor write incomplete data.

use krita_node_failure::Failure;
use krita_node_metadata::change::MetaChange;
use krita_node_metadata::permissions::Permissions;
use krita_node_metadata::{MetaState, Rights};
use krita_proto::v1::ClusterMode;

use crate::access::Caller;
use crate::validated::ShardOperation;
use crate::validated::backup::{BackupRequest, ShardStep};

/// The permission on all keys that a step requires.
pub(super) fn required_for(request: &BackupRequest) -> Rights {
    match request {
        BackupRequest::State(None) => Rights::MONITOR,
        BackupRequest::Shard(_, ShardStep::ReadRecords | ShardStep::ReadLeases(_)) => Rights::READ,
        BackupRequest::State(Some(MetaChange::Restore(next))) if next.keys_only => Rights::WRITE,
        BackupRequest::State(Some(MetaChange::RecordSlices(_)))
        | BackupRequest::Shard(
            _,
            ShardStep::WriteRecords { epoch: 0, .. } | ShardStep::DeleteRecords { epoch: 0 },
        ) => Rights::WRITE,
        BackupRequest::State(Some(_)) | BackupRequest::Shard(..) => Rights::ADMINISTER,
    }
}

/// Whether a step only reads or changes the restore record, which has its own rules.
pub(super) fn is_about_record(request: &BackupRequest) -> bool {
    matches!(request, BackupRequest::State(None | Some(MetaChange::Restore(_))))
}

/// Rejects an access to keys while a restore is unfinished, unless the token could be that of the restore.
#[inline]
pub(super) fn admit(state: Option<&MetaState>, permissions: &Permissions) -> Result<(), Failure> {
    let required = |state: &MetaState| match state.standby.mode() == ClusterMode::Loading {
        true => Some(Rights::ADMINISTER),
        false => state.restore.required_rights(),
    };
    match state.and_then(required) {
        Some(required) if !permissions.may_everywhere(required) => Err(incomplete()),
        Some(_) | None => Ok(()),
    }
}

/// Rejects the reads of keys on a standby that hides them from every caller. The follower's requests pass.
#[cold]
pub(super) fn admit_while_hidden(
    state: Option<&MetaState>,
    caller: &Caller,
    operation: &ShardOperation,
) -> Result<(), Failure> {
    let reads_keys = match operation {
        // These are checked again if they were forwarded, because the first node may not know the mode yet.
        ShardOperation::Snapshot(_) => true,
        ShardOperation::Transact(transaction) => !transaction.changes_data(),
        // The coordinator of the follower's transaction reads unique values, and probes shards.
        _ if matches!(caller, Caller::Node) => false,
        ShardOperation::Get { .. } | ShardOperation::Lock(_) => true,
        // A write is rejected later, with the error of a read-only cluster.
        ShardOperation::Write(write) => !write.changes_data(),
        ShardOperation::Scan(scan) => !scan.release && state.is_some_and(|it| !it.standby.admits_scans()),
        _ => false,
    };
    if reads_keys { Err(incomplete()) } else { Ok(()) }
}

/// Rejects an attempt to read at one point in time on a standby that hides its keys, regardless of the caller.
pub fn admit_point_in_time(state: Option<&MetaState>) -> Result<(), Failure> {
    if state.is_some_and(|state| state.standby.hides_keys()) { Err(incomplete()) } else { Ok(()) }
}

pub(super) fn incomplete() -> Failure {
    Failure::not_ready("the cluster is being restored from a backup; retry once that has finished")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krita_node_metadata::testing::apply;
    use krita_node_metadata::{Command, Rights};
    use krita_node_security::auth::TokenDigest;
    use krita_proto::error::ErrorCode;
    use krita_proto::restore::Phase;
    use krita_proto::v1;

    use crate::access::Authorizer;
    use crate::access::testing::{shard_request, state_with_tokens};
    use crate::message::Message;
    use crate::operation::{KeyAccess, OperationKind};

    fn restoring(keys_only: bool) -> Authorizer {
        let mut state = state_with_tokens(&[
            ("tenant", "a/", Rights::ADMINISTER),
            ("writer", "", Rights::READ.and(Rights::WRITE)),
            ("operator", "", Rights::ADMINISTER),
        ]);
        let begin = v1::MetaRestore { phase: Phase::Keys as u32, keys_only, ..Default::default() };
        apply(Arc::make_mut(&mut state), &Command::Restore(begin)).unwrap();
        let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
        authorizer.follow(&state);
        authorizer
    }

    fn allowed(authorizer: &Authorizer, message: &(impl Clone + Into<Message>)) -> [bool; 3] {
        let callers = ["tenant", "writer", "operator"].map(|token| authorizer.authenticate(token).unwrap());
        callers.map(|caller| authorizer.authorize(&caller, &mut shard_request(message)).is_ok())
    }

    #[test]
    fn keys_are_accessible_only_with_the_permissions_of_the_restore() {
        let (get, authorizer) = (v1::Get { key: "a/1".into(), ..Default::default() }, restoring(false));
        assert_eq!(allowed(&authorizer, &get), [false, false, true]);
        assert_eq!(allowed(&restoring(true), &get), [false, true, true]);
        let (tenant, access) =
            (authorizer.authenticate("tenant").unwrap(), KeyAccess::key(OperationKind::Get, &get.key));
        for result in [authorizer.authorize_access(&tenant, access), authorizer.authorize_batch(&tenant, &[])]
        {
            assert_eq!(result.unwrap_err().code, ErrorCode::NotReady);
        }
    }

    #[test]
    fn guarded_standby_hides_incomplete_data_from_admins() {
        for (guarded, admits_scans) in [(false, false), (true, false), (true, true)] {
            let mut state = state_with_tokens(&[]);
            let mode = v1::ClusterMode::Loading.into();
            let record = v1::MetaStandby { mode, revision: 1, guarded, admits_scans, ..Default::default() };
            apply(Arc::make_mut(&mut state), &Command::Standby(record)).unwrap();
            let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
            authorizer.follow(&state);
            let admin = authorizer.authenticate("admin").unwrap();
            let mut get = shard_request(&v1::Get { key: "a".into(), ..Default::default() });
            assert_eq!(authorizer.authorize(&admin, &mut get).is_ok(), !guarded);
            assert!(authorizer.authorize(&super::Caller::Node, &mut get).is_ok());
            let unbounded = bytes::Bytes::new();
            let query = KeyAccess::range(OperationKind::Query, &unbounded, &unbounded);
            assert_eq!(authorizer.authorize_access(&admin, query).is_ok(), !guarded);
            let mut scan = shard_request(&v1::Scan { shard: 1, ..Default::default() });
            assert_eq!(authorizer.authorize(&admin, &mut scan).is_ok(), !guarded || admits_scans);
        }
    }

    #[test]
    fn record_is_changed_only_with_a_permission_on_all_keys() {
        for keys_only in [false, true] {
            let next = v1::MetaRestore { phase: Phase::Finished as u32, keys_only, ..Default::default() };
            let change =
                v1::BackupStep { step: Some(v1::backup_step::Step::Restore(next)), ..Default::default() };
            assert_eq!(allowed(&restoring(false), &change), [false, keys_only, true]);
        }
    }
}
