//! Serves `Transfer` requests on a shard's leader: it proposes the steps that the driver and the source send, and
//! reports the shard's state.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::transfer::{TransferAction, TransferId};
use krita_node_machine::ownership::Stage;
use krita_node_machine::spaces::{CLAIMS, HISTORY};
use krita_node_machine::{Machine, Outcome};
use krita_node_metadata::node_of;
use krita_node_request::responder::Responder;
use krita_node_request::validated::transfer::TransferRequest;
use krita_node_shard::handles::leader_handle::deposed;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::idempotency_records::record_bytes;
use krita_node_shard::replica::transfer::Drain;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::transfer::Transfers;
use crate::transfer::cursor::Cursor;
use crate::transfer::leader::Leader;
use crate::transfer::remote::poll_duration;

/// How often a waiting request checks the shard.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a target rejects range locks and freezes after a request to drain, and how long that request waits for
/// the existing ones. The source's journal grows meanwhile.
const DRAIN_DURATION: Duration = Duration::from_millis(500);
const DRAIN_WAIT_MAX: Duration = Duration::from_millis(50);

impl Transfers {
    /// Responds to a request for a shard that this core leads.
    pub async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        request: TransferRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        responder.result(self.execute(shard, request, deadline).await);
    }

    pub(super) async fn execute(
        self: &Rc<Self>,
        shard: ShardNumber,
        request: TransferRequest,
        deadline: Instant,
    ) -> Result<v1::TransferReply, Failure> {
        let leader = self.replicas.inspect(shard, |replica| Leader::new(self.clone(), replica));
        let leader = leader.ok_or_else(deposed)?;
        // This also waits until a new leader has applied its log.
        leader.confirm(deadline).await?;
        match request {
            TransferRequest::Inspect => {}
            TransferRequest::Propose(command) => propose(&leader, &command, deadline).await?,
            TransferRequest::AwaitTakeOver(id) => {
                let until = leader.now() + poll_duration(deadline.since(leader.now()));
                let has_taken_over = |machine: &Machine| {
                    let ownership = machine.ownership();
                    ownership.last_transfer() == id && *ownership.stage() == Stage::TakenOver
                };
                wait_for(&leader, until, has_taken_over).await?;
            }
            TransferRequest::Drain(id) => drain(&leader, id).await?,
            // The last chunk ends this term, so its sender gets an error, and sees the seed in the next report.
            TransferRequest::Seed(chunk) => self.seeds.receive(shard, chunk).await?,
        }
        leader.inspect(|replica, machine| self.report(replica, machine))
    }

    fn report(&self, replica: &Replica, machine: &Machine) -> v1::TransferReply {
        let transactions = machine.transactions();
        v1::TransferReply {
            ownership: machine.ownership().encode().unwrap_or_default(),
            ready_indexes: ready_indexes(machine).collect(),
            stored_bytes: copied_bytes(replica) + replica.state().index_bytes(),
            free_bytes: self.free_bytes(replica),
            in_use: transactions.decided().next().is_some()
                || replica.source().views.has_snapshot_of(replica.shard()),
            progress: replica.transfer.progress(),
            hash_tags: Some(replica.tag_report(self.runtime.now())),
        }
    }

    /// The space that a copy may take on the fullest disk that has a replica of the shard; 0 only if that is full.
    fn free_bytes(&self, replica: &Replica) -> u64 {
        let free_bytes = replica.raft().configuration().members().into_iter().map(|id| {
            let space = match id == replica.id() {
                true => self.peers.own_space(),
                false => self.peers.space_of(node_of(id).0, replica.shard()),
            };
            if space.is_full() { 0 } else { space.free_bytes }
        });
        let free_bytes = free_bytes.min().unwrap_or(0).saturating_sub(self.node.config().disk_reserve_bytes);
        // Peers do not report what their merges need, so this core's figure stands in for theirs.
        free_bytes.saturating_sub(self.disk_space.pending_bytes()).max(free_bytes.min(1))
    }
}

/// The ids of the indexes that queries can use. A unique one must also be enforced, which a take-over requires.
pub(super) fn ready_indexes(machine: &Machine) -> impl Iterator<Item = u64> + '_ {
    let built =
        machine.indexes().live().iter().filter(|index| !index.is_building()).map(|index| &index.definition);
    built
        .filter(|index| !index.is_unique() || machine.unique().get(index.id).is_some())
        .map(|index| index.id.0)
}

/// The approximate size of what a transfer of the whole shard would send. It is an overestimate, because the disk space
/// check uses it.
pub(super) fn copied_bytes(replica: &Replica) -> u64 {
    let (store, shard) = (replica.store(), replica.engine_shard());
    store.data_bytes_high(shard)
        + store.space_bytes(shard, HISTORY)
        + store.space_bytes(shard, CLAIMS)
        + record_bytes(replica.state())
}

async fn propose(leader: &Leader, command: &Bytes, deadline: Instant) -> Result<(), Failure> {
    let command = WriteCommand::decode(command).and_then(|command| command.verify_values().map(|()| command));
    let command = command.map_err(|error| Failure::invalid(error.to_string()))?;
    let step = command.transfer().filter(|step| step.shard == leader.shard());
    let step = step.ok_or_else(|| Failure::invalid("the command must be a transfer step for this shard"))?;
    check_disk_space(leader, &step.action)?;
    let is_take_over = matches!(step.action, TransferAction::TakeOver(_));
    if is_take_over {
        drain(leader, step.id).await?;
        if leader
            .inspect(|replica, machine| leader.transfers.has_corrupt_copy(replica, machine.ownership()))?
        {
            return Err(Failure::unavailable("the new shard's copy is corrupt"));
        }
    }
    let outcome = leader.commit_with(step.clone(), command.operations().to_vec(), deadline).await?;
    if outcome != Outcome::Finished {
        tracing::debug!(?outcome, "a transfer step was rejected");
        return Err(Failure::unavailable("the shard cannot apply this transfer step now"));
    }
    if is_take_over {
        leader.change(|replica| replica.transfer.set_drain(None))?;
        checkpoint_if_alone(leader)?;
    }
    Ok(())
}

/// Starts a checkpoint on a sole voter. If its files are corrupt at the next start, only the checkpoint can show that
/// they are the only copy of a range.
fn checkpoint_if_alone(leader: &Leader) -> Result<(), Failure> {
    let alone =
        leader.inspect(|it, _| it.group().is_alone().then(|| (it.store().clone(), it.engine_shard())))?;
    if let Some((store, shard)) = alone {
        let checkpointer = leader.transfers.checkpointer.clone();
        leader.transfers.runtime.spawn(
            krita_runtime::TaskClass::Foreground,
            "checkpoint-take-over",
            async move {
                // The checkpointer logs a failure.
                let _ = checkpointer.checkpoint_now(&store, shard).await;
            },
        );
    }
    Ok(())
}

/// Rejects an import like any put while disks are full. After the seal, the range is unavailable until the few
/// remaining imports are committed, so those may use the reserve.
fn check_disk_space(leader: &Leader, action: &TransferAction) -> Result<(), Failure> {
    let TransferAction::Import(import) = action else { return Ok(()) };
    if Cursor::decode(&import.cursor).is_some_and(|cursor| cursor.is_sealed) {
        return Ok(());
    }
    leader.inspect(|replica, _| leader.transfers.disk_space.rejection_of_values(replica))?.map_or(Ok(()), Err)
}

/// Rejects new range locks and freezes on a target, and waits briefly for the existing ones to end.
async fn drain(leader: &Leader, id: TransferId) -> Result<(), Failure> {
    let is_importing = leader.inspect(|_, machine| {
        let ownership = machine.ownership();
        ownership.last_transfer() == id && matches!(ownership.stage(), Stage::Importing(_))
    })?;
    if !is_importing {
        return Ok(());
    }
    let now = leader.now();
    leader.change(|replica| {
        replica.transfer.set_drain(Some(Drain { keys: None, until: now + DRAIN_DURATION }))
    })?;
    let is_drained = |machine: &Machine| {
        let (mut prepared, locks) = (machine.transactions().prepared(), machine.transactions().locks());
        !prepared.any(|id| locks.holds_ranges(&id) || locks.is_frozen_by(&id))
    };
    wait_for(leader, now + DRAIN_WAIT_MAX, is_drained)
        .await?
        .ok_or_else(|| Failure::unavailable("the shard has a range lock or is frozen"))
}

/// Waits for a condition. Returns whether it held in time.
async fn wait_for(
    leader: &Leader,
    until: Instant,
    condition: impl Fn(&Machine) -> bool,
) -> Result<bool, Failure> {
    loop {
        let holds = leader.inspect(|_, machine| condition(machine))?;
        if holds || leader.now() >= until {
            return Ok(holds);
        }
        leader.rest(POLL_INTERVAL).await;
    }
}
