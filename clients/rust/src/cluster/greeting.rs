//! A client's first connection. It waits for a node that sheds handshakes, and fails at once for any other reason.

use std::sync::atomic::Ordering;
use std::time::Duration;

use krita_proto::error::ErrorCode;
use tokio::time::Instant;

use super::{Cluster, more_actionable};
use crate::error::{Error, Result};
use crate::staggered::{HEAD_START, first_success};

impl Cluster {
    /// Connects to a seed node, unless this client has already reached the cluster.
    pub(crate) async fn greet_first(&self, timeout: Duration) -> Result<()> {
        let is_new = self.state().topology.is_none() && !self.has_greeted.load(Ordering::Relaxed);
        if is_new { self.greet(timeout).await } else { Ok(()) }
    }

    /// Connects to the first seed node that responds. Retries for up to `timeout` while one of them is overloaded.
    pub(crate) async fn greet(&self, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        let mut greeted = self.greet_once().await;
        while let Err(errors) = greeted {
            let is_busy = errors.iter().any(advises_retry);
            let best = errors.into_iter().fold(None, |best, error| Some(more_actionable(best, error)));
            let best = best.expect("there is at least one node");
            let left = timeout.saturating_sub(began.elapsed());
            if !is_busy || !matches!(best, Error::Unavailable(_)) || left.is_zero() {
                return Err(best);
            }
            // The pool backs off before it repeats a handshake.
            greeted = tokio::time::timeout(left, self.greet_once()).await.map_err(|_| best)?;
        }
        Ok(())
    }

    /// Tries each seed node once. A slow node does not delay the others.
    async fn greet_once(&self) -> Result<(), Vec<Error>> {
        let greeted = first_success(self.options.nodes.clone(), HEAD_START, |address| {
            let pool = self.pool.clone();
            async move { pool.link(&address, None).await }
        });
        let link = greeted.await?;
        self.learn_log_time(link.take_log_time());
        self.has_greeted.store(true, Ordering::Relaxed);
        Ok(())
    }
}

fn advises_retry(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Overloaded)
        && error.detail().retry_after.is_some()
}
