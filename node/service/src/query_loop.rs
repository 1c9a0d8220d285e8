//! A front end's loop over the pages of a query. It follows the cursor and the automatic snapshot as a native client
//! would, and closes that snapshot if it is dropped before the last page.

use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use crate::chain::{RETRY_INTERVAL, Scope};
use crate::gateway::Gateway;
use crate::snapshots;

/// The pages of one query. They show one point in time if the query has `auto_snapshot` or a snapshot, or is a count.
pub(crate) struct QueryLoop {
    gateway: Rc<Gateway>,
    caller: Caller,
    /// The request for the next page.
    pub query: v1::Query,
    /// The loop began without a cursor and without a snapshot, so its client has seen no earlier page.
    may_restart: bool,
    /// This loop has opened `query.snapshot`, and neither the node nor the client will close it.
    owns_snapshot: bool,
    scope: Scope<'static>,
}

impl QueryLoop {
    pub(crate) fn new(gateway: &Rc<Gateway>, caller: Caller, query: v1::Query) -> Self {
        let may_restart = query.cursor.is_empty() && query.snapshot.is_none();
        Self {
            gateway: gateway.clone(),
            caller,
            query,
            may_restart,
            owns_snapshot: false,
            scope: Scope::MainPart,
        }
    }

    /// The loop of a count or an aggregation. Their cursor alone would keep the snapshot, but the loop could then not
    /// close it after an error, or if its client leaves.
    pub(crate) fn of_total(gateway: &Rc<Gateway>, caller: Caller, query: v1::Query) -> Self {
        let auto_snapshot = query.snapshot.is_none() && !query.for_check;
        Self::new(gateway, caller, v1::Query { auto_snapshot, last_page: false, ..query })
    }

    /// Reads the next page, and waits no longer than `limit`. Must not be called after the last page.
    pub(crate) async fn next(&mut self, limit: Option<Duration>) -> Result<v1::QueryReply, Failure> {
        let scope = std::mem::replace(&mut self.scope, Scope::Part);
        let mut page = self.gateway.execute_part(&self.caller, &self.query, limit, scope).await?;
        self.query.cursor.clone_from(&page.cursor);
        if let Some(opened) = page.snapshot.take() {
            (self.query.snapshot, self.owns_snapshot) = (Some(opened), true);
        }
        let is_full = page.items.len() == self.query.items_max as usize;
        if page.cursor.is_empty() || (self.query.last_page && is_full) {
            self.owns_snapshot = false;
        }
        Ok(page)
    }

    /// Returns to the first page if `failure` is the end of the loop's own snapshot. The caller must then discard the
    /// pages that it has read.
    pub(crate) async fn restart_after(&mut self, failure: &Failure) -> bool {
        let restarts = self.may_restart && failure.code == ErrorCode::SnapshotEnded;
        if restarts {
            self.close();
            (self.query.cursor, self.query.snapshot) = (String::new(), None);
            self.gateway.runtime().sleep(RETRY_INTERVAL).await;
        }
        restarts
    }

    /// Leaves the snapshot that this loop has opened to the client, and returns its token.
    pub(crate) fn hand_over(&mut self) -> Result<Option<String>, Failure> {
        let opened = self.query.snapshot.as_ref().filter(|_| self.owns_snapshot);
        let token =
            opened.map(|it| snapshots::automatic_token(&self.gateway, &self.query, it)).transpose()?;
        self.owns_snapshot = false;
        Ok(token)
    }

    /// Leaves the snapshot that this loop has opened to the client, which has it in the cursor of its count.
    pub(crate) fn leave_open(mut self) {
        self.owns_snapshot = false;
    }

    fn close(&mut self) {
        if let (true, Some(snapshot)) = (std::mem::take(&mut self.owns_snapshot), &self.query.snapshot) {
            self.gateway.close_snapshot(snapshot);
        }
    }
}

impl Drop for QueryLoop {
    fn drop(&mut self) {
        self.close();
    }
}
