//! Orders of an operator to one node: form a cluster, join one, or end and erase the data.
//!
//! Nodes form and join clusters as their configuration says. With `wait_for_order` a new node waits for an order
//! first, and again after a restart until it is done.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::node_order::Order;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::Failure;
use crate::core::Core;

/// How often a waiting node checks whether it must stop.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a waiting node.
const WAITING: &str =
    "waiting for a command to create or join a cluster: run kritactl cluster create or kritactl node join";

impl<R: Runtime> Core<R> {
    /// Core 0 only: starts to wait for an order.
    pub(crate) fn wait_for_order(self: &Rc<Self>) {
        self.first.waits_for_order.set(true);
        self.publish_forming(WAITING.to_owned(), Vec::new());
        tracing::info!("{WAITING}");
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "wait-for-order", async move {
            while core.first.waits_for_order.get() {
                if core.lifecycle.is_stopping() {
                    return core.stop_before_serving();
                }
                core.runtime.sleep(LOOK_INTERVAL).await;
            }
        });
    }

    /// Core 0 only: carries out an order, or begins to.
    pub(crate) fn obey(self: &Rc<Self>, order: v1::NodeOrder) -> Result<(), Failure> {
        match order.order {
            Some(Order::Create(peers)) => self.begin_by_order(peers.addresses, Vec::new()),
            Some(Order::Join(members)) if members.addresses.is_empty() => {
                Err(Failure::invalid("a join command must name at least one cluster member"))
            }
            Some(Order::Join(members)) => self.begin_by_order(Vec::new(), members.addresses),
            Some(Order::Erase(erase)) => {
                let own = &self.node.config().cluster_name;
                let guard = self.replicas.serving();
                let cluster = guard.as_ref().ok_or_else(|| self.replicas.not_serving())?.cluster.clone();
                if erase.cluster_name != *own || erase.cluster_id != cluster.record.cluster_id.to_bytes() {
                    return Err(Failure::invalid(format!(
                        "this node belongs to a different cluster, \"{own}\""
                    )));
                }
                tracing::warn!("shutting down and erasing the data directory, as requested by an operator");
                self.node.input().stop.stop_and_erase();
                Ok(())
            }
            Some(Order::Compact(_)) => unreachable!("the core that receives a compaction serves it"),
            None => Err(Failure::invalid("the admin command is empty or not supported by this node")),
        }
    }

    fn begin_by_order(self: &Rc<Self>, peers: Vec<String>, join: Vec<String>) -> Result<(), Failure> {
        let order = (peers, join);
        let is_repeated = self.first.ordered.borrow().as_ref() == Some(&order);
        if is_repeated && !self.replicas.is_serving() {
            return Ok(());
        }
        if !self.first.waits_for_order.get() {
            let state = self.replicas.status().state.clone();
            let another = match self.first.ordered.borrow().is_some() && !self.replicas.is_serving() {
                true => "; it is carrying out an earlier command: restart it to send a different one",
                false => "",
            };
            return Err(Failure::invalid(format!(
                "the node is not waiting for a create or join command; its state: {state}{another}"
            )));
        }
        let begun = self.begin_with(None, order.0.clone(), order.1.clone());
        begun.map_err(|failure| Failure::invalid(failure.0))?;
        *self.first.ordered.borrow_mut() = Some(order);
        self.first.waits_for_order.set(false);
        Ok(())
    }
}
