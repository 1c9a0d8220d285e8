//! An operator's commands to one node: create a cluster, join one, or shut down and erase the data directory.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_proto::v1;
use krita_proto::v1::node_order::Order;
use krita_runtime::TaskClass;

use super::{Bootstrap, Phase};
use crate::host::Startup;

/// How often a waiting node checks whether it must stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The status of a node with `wait_for_order`.
pub(super) const WAITING: &str =
    "waiting for a command to create or join a cluster: run kritactl cluster create or kritactl node join";

/// The cluster that an empty node is to be part of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Target {
    /// A new cluster, formed with the peers at these addresses.
    Create(Vec<String>),
    /// An existing cluster, which has members at these addresses.
    Join(Vec<String>),
}

impl Bootstrap {
    /// Validates a command and starts to execute it.
    pub fn execute(
        self: &Rc<Self>,
        command: v1::NodeOrder,
        host: impl Startup + 'static,
    ) -> Result<(), Failure> {
        match command.order {
            Some(Order::Create(peers)) if peers.addresses.is_empty() => {
                self.start_by_command(Target::Create(self.node.config().peers.clone()), host)
            }
            Some(Order::Create(peers)) => self.start_by_command(Target::Create(peers.addresses), host),
            Some(Order::Join(members)) if members.addresses.is_empty() => {
                Err(Failure::invalid("a join command must name at least one cluster member"))
            }
            Some(Order::Join(members)) => self.start_by_command(Target::Join(members.addresses), host),
            Some(Order::Erase(erase)) => {
                let name = &self.node.config().cluster_name;
                let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
                if erase.cluster_name != *name || erase.cluster_id != cluster.record.cluster_id.to_bytes() {
                    return Err(Failure::invalid(format!(
                        "this node belongs to a different cluster, \"{name}\""
                    )));
                }
                tracing::warn!("shutting down and erasing the data directory, as requested by an operator");
                self.node.input().stop.stop_and_erase();
                Ok(())
            }
            Some(Order::Compact(_) | Order::Erasure(_)) => {
                unreachable!("the core that receives a compaction serves it")
            }
            None => Err(Failure::invalid("the admin command is empty or not supported by this node")),
        }
    }

    /// Enters [`Phase::AwaitingCommand`], and reports `state` during it.
    pub(super) fn await_command(self: &Rc<Self>, state: String) {
        *self.phase.borrow_mut() = Phase::AwaitingCommand;
        self.publish_status(state, Vec::new());
        self.shut_down_on_request(Self::is_awaiting_command);
    }

    /// Follows the stop signal for as long as `is_idle` says that no other task does.
    pub(super) fn shut_down_on_request(self: &Rc<Self>, is_idle: fn(&Self) -> bool) {
        let bootstrap = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "await-command", async move {
            while is_idle(&bootstrap) {
                if bootstrap.lifecycle.is_stopping() {
                    return bootstrap.shut_down();
                }
                bootstrap.runtime.sleep(STOP_POLL_INTERVAL).await;
            }
        });
    }

    pub(super) fn is_awaiting_command(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::AwaitingCommand)
    }

    fn start_by_command(
        self: &Rc<Self>,
        target: Target,
        host: impl Startup + 'static,
    ) -> Result<(), Failure> {
        let in_progress = self.command.borrow().clone().filter(|_| !self.replicas.is_serving());
        if in_progress.as_ref() == Some(&target) {
            return Ok(());
        }
        if !self.is_awaiting_command() {
            let state = self.replicas.status().state.clone();
            let advice = match in_progress {
                Some(_) => "; it is already creating or joining a cluster with other addresses",
                None if self.replicas.is_serving() => "",
                None => "; if the cluster that it has found is lost, restart the node and repeat the command",
            };
            return Err(Failure::invalid(format!(
                "the node is not waiting for a create or join command; its state: {state}{advice}"
            )));
        }
        // A member that connected long ago may have lost its disk since. One that is alive connects again.
        self.connected_member.take();
        let plan = self.prepare(target).map_err(|failure| Failure::invalid(failure.0))?;
        self.spawn(plan, host);
        Ok(())
    }
}
