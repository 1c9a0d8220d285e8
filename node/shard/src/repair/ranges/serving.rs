//! Serves the repair task of another replica: with this replica's progress, a copy of a range, or a Raft snapshot.

use std::rc::Rc;

use krita_engine::KeyRange;
use krita_node_failure::Failure;
use krita_node_request::responder::Responder;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_raft::{Index, ReplicaId};
use krita_runtime::TaskClass;

use super::{RangeRepairer, Target, failed, keys_from_wire, unusable};
use crate::replica::Replica;
use crate::replica::damage::{Stall, range_to_wire};
use crate::replication::snapshot_receiver::space_from_wire;
use crate::replication::snapshot_sender::item_to_wire;

impl RangeRepairer {
    pub(in crate::repair) fn serve(
        self: &Rc<Self>,
        shard: ShardNumber,
        request: v1::RepairRequest,
        responder: Responder,
    ) {
        if request.sender != 0 {
            let (sender, now) = (ReplicaId(request.sender), self.runtime.now());
            self.replicas.with_replica(shard, |it| {
                it.group_mut().reports_mut().record(sender, request.is_sender_damaged, now);
            });
        }
        let found = self.replicas.inspect(shard, |replica| {
            let lifecycle = replica.lifecycle();
            (self.target(replica), lifecycle.lacks_state() && !lifecycle.has_provisional_mark())
        });
        let Some((target, lacks_state)) = found else { return responder.fail(&unusable()) };
        self.runtime.spawn(TaskClass::Foreground, "serve-repair", async move {
            let reply = match lacks_state {
                true => Ok(v1::RepairReply { is_stalled: true, ..Default::default() }),
                false => target.serve(request).await,
            };
            responder
                .result(reply.map(|reply| v1::FetchValueReply { repair: Some(reply), ..Default::default() }));
        });
    }
}

impl Target {
    async fn serve(&self, request: v1::RepairRequest) -> Result<v1::RepairReply, Failure> {
        if request.snapshot_for != 0 {
            self.send_snapshot(ReplicaId(request.snapshot_for), Index(request.index_min)).await?;
        }
        let progress = self.inspect(|it| v1::RepairReply {
            applied_index: it.applied().0,
            last_index: it.raft().last_index().0,
            has_damage: !self.damaged().is_empty(),
            is_stalled: it.health().long_stall().is_some(),
            needs_lost_block: it.health().stall() == Some(Stall::Corrupt)
                && self.checkpoint_index() == it.applied().0,
            ..Default::default()
        })?;
        let Some(range) = &request.range else { return Ok(progress) };
        let space = space_from_wire(range.space);
        let to_wire = |keys: &KeyRange| Some(range_to_wire(self.shard, space, keys));
        let mut keys = keys_from_wire(range);
        for own in self.damaged().iter().filter(|own| own.space == space && !request.is_salvage) {
            match own.keys.intersection(&keys) {
                Some(both) if both.start == keys.start => {
                    return Ok(v1::RepairReply { range: to_wire(&both), is_unreadable: true, ..progress });
                }
                Some(both) => keys.end = Some(both.start),
                None => {}
            }
        }
        let suitable = request.index_min..=request.index_max;
        if !suitable.contains(&self.checkpoint_index()) && suitable.contains(&progress.applied_index) {
            self.checkpoint().await?;
        }
        if !suitable.contains(&self.inspect(|_| self.checkpoint_index())?) {
            return Ok(progress);
        }
        let copy = match request.is_salvage {
            true => self.store.salvage_range(self.engine_shard(), space, keys, &request.filter).await,
            false => self.store.copy_range(self.engine_shard(), space, keys, &request.filter).await,
        };
        let copy = copy.map_err(failed)?;
        let items = copy.items.into_iter().map(item_to_wire).collect();
        Ok(v1::RepairReply { range: to_wire(&copy.keys), index: copy.index.0, items, ..progress })
    }

    async fn send_snapshot(&self, to: ReplicaId, index_min: Index) -> Result<(), Failure> {
        let snapshots = &self.repairer.snapshots;
        if snapshots.is_sending(self.shard, to) {
            return Ok(());
        }
        self.check_turn(to)?;
        let leads = |it: &Replica| it.is_leader() && it.raft().configuration().members().contains(&to);
        if !self.inspect(leads)? || !self.has_applied(index_min).await {
            return Err(Failure::unavailable(
                "this replica does not lead, or has not applied the follower's log",
            ));
        }
        if self.checkpoint_index() < index_min.0 {
            self.checkpoint().await?;
        }
        // Another follower may have waited for the same checkpoint.
        self.check_turn(to)?;
        self.inspect(|replica| snapshots.send(replica, to))
    }

    /// A follower appends nothing while it receives a snapshot, so damaged voters take turns to preserve the quorum.
    fn check_turn(&self, to: ReplicaId) -> Result<(), Failure> {
        let RangeRepairer { snapshots, .. } = &*self.repairer;
        let is_busy = self.inspect(|it| {
            let mut others = it.raft().configuration().all_voters().filter(|id| *id != to);
            others.any(|id| it.group().reports().is_unfit(id) && snapshots.is_sending(self.shard, id))
        })?;
        match is_busy {
            true => Err(Failure::unavailable("another damaged voter is receiving a snapshot")),
            false => Ok(()),
        }
    }
}
