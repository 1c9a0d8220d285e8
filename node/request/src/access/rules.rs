//! The permissions that each request to a shard requires. The authorizer looks up those that the caller has, and
//! `checks` compares the two. These functions keep no state.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::versions::is_far_ahead;
use krita_node_metadata::change::{ChangeRequest, MetaChange};
use krita_node_metadata::change_ids::Standing;
use krita_node_metadata::permissions::Permissions;
use krita_node_metadata::{MetaState, Rights};
use krita_proto::feature::Feature;
use krita_proto::v1;

use crate::access::checks::{
    check_access, check_everywhere, check_operation, check_range, check_somewhere, denied,
};
use crate::access::{demotion, restore};
use crate::message::Message;
use crate::operation::{KeyAccess, OperationKind};
use crate::validated::index::IndexRequest;
use crate::validated::transaction::ScannedRange;
use crate::validated::{KeyOperationExt as _, ShardOperation, ShardRequest};

/// What one request of a caller with restricted access is checked against.
#[derive(Clone, Copy)]
pub(super) struct Rules<'a> {
    pub(super) permissions: &'a Permissions,
    pub(super) state: Option<&'a MetaState>,
    /// Reads the log time in milliseconds.
    pub(super) now_ms: &'a dyn Fn() -> u64,
}

impl Rules<'_> {
    /// Checks a request. A request to the metadata may also be restricted to what the caller administers.
    pub(super) fn check(self, request: &mut ShardRequest) -> Result<(), Failure> {
        let Self { permissions, state, .. } = self;
        // A node of 0.4.0 ignores the keys of a scan that is forwarded to it, and returns the whole range.
        let all_nodes_look_up_keys =
            || state.is_some_and(|it| it.feature >= Feature::ConsistentReads.version());
        let on_key = |kind, key| check_access(permissions, KeyAccess::key(kind, key));
        let on_range = |kind, start, end| check_access(permissions, KeyAccess::range(kind, start, end));
        let on_all_keys = |kind: OperationKind| {
            kind.permission().map_or(Ok(()), |required| check_everywhere(permissions, required))
        };
        match &request.operation {
            ShardOperation::Get { key } => on_key(OperationKind::Get, key),
            ShardOperation::Write(write) => {
                let mut operations = write.operations.iter().enumerate();
                operations.try_for_each(|(index, operation)| {
                    check_operation(permissions, index, operation.access())
                })
            }
            // Releasing a scan's view reads no keys, so it requires no permission.
            ShardOperation::Scan(scan) if scan.release => Ok(()),
            ShardOperation::Scan(scan) if !scan.keys.is_empty() && all_nodes_look_up_keys() => {
                scan.keys.iter().try_for_each(|key| on_key(OperationKind::Get, key))
            }
            ShardOperation::Scan(scan) => on_range(OperationKind::Scan, &scan.start, &scan.end),
            ShardOperation::Snapshot(snapshot) => {
                // A snapshot uses resources of every shard, so even an empty range requires read permission somewhere.
                check_somewhere(permissions, Rights::READ, "take a snapshot")?;
                match snapshot.coverage == v1::SnapshotCoverage::Keys {
                    true => Ok(()),
                    false => on_range(OperationKind::Snapshot, &snapshot.range.start, &snapshot.range.end),
                }
            }
            ShardOperation::MetaRead { .. } => restrict_meta_read(permissions, request),
            ShardOperation::MetaChange(change) => {
                self.check_meta_change(&change.change, change.id)?;
                apply_tenant_limits(permissions, request)
            }
            // The session ID cannot be guessed, so any client that knows it and has some write permission may settle
            // the write.
            ShardOperation::Settle(settle) if settle.key.is_empty() => {
                check_somewhere(permissions, Rights::CREATE, "settle a write")
            }
            ShardOperation::Settle(settle) if permissions.may(Rights::CREATE, &settle.key) => Ok(()),
            ShardOperation::Settle(settle) => on_key(OperationKind::Settle, &settle.key),
            ShardOperation::Backup(request) => match restore::required_for(request) {
                Rights::MONITOR if permissions.may_everywhere(Rights::READ) => Ok(()),
                required @ (Rights::READ | Rights::WRITE) => check_range(permissions, required, &[], &[]),
                _ if demotion::is_self_demotion(state, request) => {
                    check_everywhere(permissions, Rights::BACKUP)
                }
                required => check_everywhere(permissions, required),
            },
            ShardOperation::Transact(transaction) => {
                if transaction.standby_epoch != 0 {
                    check_everywhere(permissions, Rights::ADMINISTER)?;
                }
                // The response to a repeat reveals the marker's value.
                if let Some((once, key)) = transaction.marker() {
                    check_operation(permissions, once.position, KeyAccess::key(OperationKind::Get, key))?;
                }
                for (at, (index, operation)) in transaction.operations.iter().enumerate() {
                    // The check that guards a job's write needs no read permission.
                    if operation.is_write() || !transaction.is_part_of_next(at) {
                        check_operation(permissions, *index, operation.access())?;
                    }
                }
                for (index, access) in transaction.counters.accesses() {
                    check_operation(permissions, index, access)?;
                }
                transaction.ranges.iter().try_for_each(|(index, ScannedRange { range, .. })| {
                    let access = KeyAccess::range(OperationKind::Scan, &range.start, &range.end);
                    check_operation(permissions, *index, access)
                })
            }
            ShardOperation::Lock(lock) => {
                let keys = lock.keys.iter().map(|(key, _)| KeyAccess {
                    reveals_value: true,
                    ..KeyAccess::key(OperationKind::Lock, key)
                });
                let ranges = lock.ranges.iter().zip(&lock.queries);
                let ranges = ranges
                    .map(|(range, query)| KeyAccess::range_lock(&range.start, &range.end, !query.is_empty()));
                assert_eq!(lock.ranges.len(), lock.queries.len(), "every range is checked");
                keys.chain(ranges)
                    .enumerate()
                    .try_for_each(|(index, access)| check_operation(permissions, index, access))
            }
            ShardOperation::Verify => on_all_keys(OperationKind::Verify),
            ShardOperation::Index(request) => self.check_index_request(request),
            ShardOperation::Order(_) | ShardOperation::Recover(_) => on_all_keys(OperationKind::ShardOrder),
            ShardOperation::Step(_)
            | ShardOperation::Round(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Binding(_) => check_everywhere(permissions, Rights::ADMINISTER),
        }
    }

    /// Authorizes an index request. An unknown index name gets the same denial as an index that the caller may not
    /// access.
    fn check_index_request(self, request: &IndexRequest) -> Result<(), Failure> {
        let Self { permissions, state, .. } = self;
        let IndexRequest::Verify { name, .. } = request else {
            return check_everywhere(permissions, Rights::ADMINISTER);
        };
        let index = state.and_then(|state| state.indexes().named(name));
        permissions
            .may(Rights::ADMINISTER, index.map_or(&[], |index| &index.definition.prefix))
            .ok_or_else(|| denied("verify this index", permissions, Rights::ADMINISTER))
    }

    fn check_meta_change(self, change: &MetaChange, id: Option<v1::ChangeId>) -> Result<(), Failure> {
        let Self { permissions, state, now_ms } = self;
        match change {
            MetaChange::Access(change) => {
                let affected = state.and_then(|state| change.affected_grants(state));
                let is_admin_somewhere = permissions.with(Rights::ADMINISTER).next().is_some();
                let is_admin_of_affected = affected.is_some_and(|grants| permissions.govern(grants.iter()));
                // A retry of a removal finds nothing to compare the permissions with, and will change nothing.
                let standing = state.zip(id).map(|(state, id)| state.change_ids.standing(id));
                let is_applied = matches!(standing, Some(Standing::Applied(_)));
                match is_admin_somewhere
                    && (is_admin_of_affected || is_applied || permissions.may_everywhere(Rights::ADMINISTER))
                {
                    true => Ok(()),
                    false => Err(denied("manage this role or token", permissions, Rights::ADMINISTER)),
                }
            }
            MetaChange::Feed(change) => permissions
                .may(Rights::ADMINISTER, change.prefix())
                .ok_or_else(|| denied("manage a feed with this prefix", permissions, Rights::ADMINISTER)),
            MetaChange::Index(change) => permissions
                .may(Rights::ADMINISTER, change.prefix())
                .ok_or_else(|| denied("manage an index with this prefix", permissions, Rights::ADMINISTER)),
            MetaChange::Trial(change) => self.check_meta_change(change, None),
            // A retention of 0 disables continuous backup and its alert, which only an admin may do.
            MetaChange::SetArchive(1..) | MetaChange::ReportArchive(_) => {
                check_everywhere(permissions, Rights::BACKUP)
            }
            MetaChange::RecordBackup => check_range(permissions, Rights::READ, &[], &[]),
            MetaChange::RecordRestore(_) => check_range(permissions, Rights::WRITE, &[], &[]),

            MetaChange::AdvanceVersions(floor) if !is_far_ahead(*floor, now_ms()) => permissions
                .may_everywhere(Rights::WRITE)
                .ok_or_else(|| denied("advance the versions of all keys", permissions, Rights::WRITE)),
            // All other changes, including any that are added later, require admin permission on all keys.
            _ => check_everywhere(permissions, Rights::ADMINISTER),
        }
    }
}

/// Restricts a read of the metadata to the roles and tokens that the caller administers. The caller must administer
/// some prefix, or have the monitor permission, unless it reads only the storage quotas. A backup reads everything.
fn restrict_meta_read(permissions: &Permissions, request: &mut ShardRequest) -> Result<(), Failure> {
    if permissions.may_everywhere(Rights::BACKUP) {
        return Ok(());
    }
    let Message::ClusterRead(mut read) = request.message() else {
        unreachable!("no other message reads the metadata")
    };
    let key_prefixes: Vec<Bytes> = permissions.with(Rights::ADMINISTER).cloned().collect();
    if let (true, Some(required)) =
        (key_prefixes.is_empty() && !read.only_quotas, OperationKind::ClusterRead.permission())
    {
        check_everywhere(permissions, required)?;
    }
    if read.with_digests {
        check_everywhere(permissions, Rights::BACKUP)?;
    }
    // The monitor permission is a grant on the empty prefix, so it shows all quotas.
    let quota_prefixes = permissions.by_prefix().map(|(prefix, _)| Bytes::copy_from_slice(prefix)).collect();
    read.access_view = Some(v1::AccessView { key_prefixes, quota_prefixes });
    request.set_message(Message::ClusterRead(read.clone()));
    request.operation = ShardOperation::MetaRead { read };
    Ok(())
}

/// Marks a request to create an index if the caller administers only some prefixes, so that the leader of shard 0
/// applies the limits of a tenant.
fn apply_tenant_limits(permissions: &Permissions, request: &mut ShardRequest) -> Result<(), Failure> {
    use v1::cluster_change::Change;
    use v1::cluster_trial::Change as Trial;

    if permissions.may_everywhere(Rights::ADMINISTER) {
        return Ok(());
    }
    let Message::ClusterChange(mut wire) = request.message() else {
        unreachable!("no other message changes the metadata")
    };
    if let Some(
        Change::CreateIndex(index)
        | Change::Trial(v1::ClusterTrial { change: Some(Trial::CreateIndex(index)) }),
    ) = &mut wire.change
    {
        index.by_tenant = true;
        request.set_message(Message::ClusterChange(wire.clone()));
        request.operation = ShardOperation::MetaChange(Box::new(ChangeRequest::from_wire(*wire)?));
    }
    Ok(())
}
