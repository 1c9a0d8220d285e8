//! Tells the cluster which tokens are in use, so that those that nobody needs any more can be found.

use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::Runtime;

use crate::core::Core;
use crate::core::callers::Caller;

/// How often the cluster is told. What it knows already, to the hour, is not told again.
const TELL_INTERVAL: Duration = Duration::from_secs(10);

impl<R: Runtime> Core<R> {
    /// Runs on every core for as long as it lives.
    pub(crate) async fn tell_token_uses(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(TELL_INTERVAL).await;
            for token in self.callers.take_used() {
                let change = Some(Change::TokenUsed(token.to_string()));
                let change = v1::ClusterChange { change, ..Default::default() };
                if let Err(failure) = self.ask(&Caller::Node, &change).await {
                    tracing::debug!(
                        reason = failure.message,
                        "cannot record a token's last use; retrying at its next use"
                    );
                }
            }
        }
    }
}
