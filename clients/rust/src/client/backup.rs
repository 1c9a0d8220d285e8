//! The requests that only Krita's own backups, restores and standby clusters send. They are not part of the API.

use krita_proto::ring::slice_at;
use krita_proto::v1::{self, backup_step::Step};

use crate::cluster::unexpected;
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};
use crate::{Client, KeyPlacement, Result};

impl Client {
    /// Executes a step. `standby_epoch` is 0 unless the caller has taken over the standby record.
    #[doc(hidden)]
    pub async fn backup_step(&self, step: Step, standby_epoch: u64) -> Result<v1::BackupStepReply> {
        let request =
            Request::BackupStep(v1::BackupStep { step: Some(step), standby_epoch, ..Default::default() });
        let position = request.route().position(KeyPlacement::WholeKey).unwrap_or(0);
        let mut call = self.call(CallKind::Read, None);
        let slice =
            self.cluster().with_topology(&mut call, |it| slice_at(position, it.slice_count())).await?;
        match self.cluster().run(call, CallKind::Read, slice, request).await? {
            Response::BackupStep(reply) => Ok(*reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Commits one or more writes atomically on a standby, as its follower. A put with a TTL creates a lease.
    #[doc(hidden)]
    pub async fn write_to_standby(&self, operations: Vec<v1::Operation>, standby_epoch: u64) -> Result<()> {
        let kind = CallKind::Write { condition_is_remembered: true };
        let (mut call, key) = (self.call(kind, None), operations.iter().find_map(v1::Operation::key));
        // A transaction may be much larger if its coordinator has all its keys.
        let anchor = self.cluster().with_topology(&mut call, |topology| {
            let position = key.map_or(0, |key| topology.ring().position(key));
            (slice_at(position, topology.slice_count()), Some(position))
        });
        let (shard, position) = anchor.await?;
        let request = v1::Transact {
            shard,
            position,
            operations,
            standby_epoch,
            copies_leases: true,
            ..Default::default()
        };
        match self.cluster().run(call, kind, shard, Request::Transact(request)).await? {
            Response::Transact(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}
