//! Orders from the leader of the meta group to the leaders of shards.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1::OrderOutcome;
use krita_runtime::Runtime;

use crate::base::failure::Failure;
use crate::core::Core;
use crate::core::callers::Caller;
use crate::meta::ShardNumber;
use crate::meta::driver::{ShardOrder, ShardView};
use crate::meta::order::{Order, to_wire, view_of};

impl<R: Runtime> Core<R> {
    /// Asks the leader of a shard who is in its group, wherever it is.
    pub(crate) async fn look_at_shard(
        self: &Rc<Self>,
        shard: ShardNumber,
        limit: Duration,
    ) -> Result<ShardView, Failure> {
        self.send_order(shard, Order::Look, limit).await.map(|(view, _, _)| view)
    }

    /// Sends an order to the leader of its shard, wherever that is: what it says of its group then, how the order
    /// ended, and why. A failure changes nothing that sending the order again would not set right.
    pub(crate) async fn order_shard(
        self: &Rc<Self>,
        order: &ShardOrder,
        limit: Duration,
    ) -> Result<(ShardView, OrderOutcome, String), Failure> {
        let ShardOrder { shard, configuration_index, action } = *order;
        self.send_order(shard, Order::Act { configuration_index, action }, limit).await
    }

    async fn send_order(
        self: &Rc<Self>,
        shard: ShardNumber,
        order: Order,
        limit: Duration,
    ) -> Result<(ShardView, OrderOutcome, String), Failure> {
        let answer = self.ask(&Caller::Node, &to_wire(shard, order, limit)).await?;
        let unknown =
            || Failure::unavailable("the shard leader sent a response that this version does not understand");
        let view = view_of(&answer).ok_or_else(unknown)?;
        Ok((view, answer.outcome(), answer.reason))
    }
}
