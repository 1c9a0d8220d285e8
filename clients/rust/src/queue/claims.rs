//! Lets a client's workers see that a handler has acknowledged or nacked its own job, alone or in a transaction. The
//! cluster cannot show that, because it rejects a used receipt and a lost one alike.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use krita_proto::v1::operation::Operation as Wire;
use tokio::sync::Notify;

use crate::protocol::message::Request;

/// The claims of the running handlers, by receipt.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Arc<Notify>>>);

/// Tracks a claim until it is dropped.
pub(super) struct Claim<'a> {
    claims: &'a Claims,
    receipt: String,
    used: Arc<Notify>,
}

impl Claims {
    pub(super) fn track(&self, receipt: &str) -> Claim<'_> {
        let used = self.held().entry(receipt.to_owned()).or_default().clone();
        Claim { claims: self, receipt: receipt.to_owned(), used }
    }

    /// Returns what to notify if the request commits.
    pub(crate) fn ended_by(&self, request: &Request) -> Vec<Arc<Notify>> {
        let Request::Transact(transact) = request else { return Vec::new() };
        let receipts = transact.operations.iter().filter_map(|operation| match &operation.operation {
            Some(Wire::Ack(ack)) => Some(&ack.receipt),
            Some(Wire::Nack(nack)) => Some(&nack.receipt),
            Some(_) | None => None,
        });
        receipts.filter_map(|receipt| self.held().get(receipt).cloned()).collect()
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Notify>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Claim<'_> {
    /// Waits until this client has committed an ack or a nack of the job.
    pub(super) async fn used(&self) {
        self.used.notified().await;
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.claims.held().remove(&self.receipt);
    }
}
