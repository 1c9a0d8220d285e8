//! The documents, indexes, fees and queue of the workloads `order`, `query` and `jobs`. Each phase has its own. The
//! main thread creates, audits and removes them with the client library, whichever protocol is measured.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kritaclient::{Client, IndexDefinition, NewJob, Query, v1};

use crate::Failure;
use crate::audit::{Bounds, SETTLE_PAUSE, SETTLE_READS_MAX};
use crate::shop::krita::path;
use crate::shop::order::Order;
use crate::target::{Effect, Request};
use crate::workload::Workload;

/// The timeout of a call. The cluster may still be recovering from overload.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// The number of merchants among the loaded orders.
pub(crate) const MERCHANTS: u64 = 10;

const LOAD_BATCH: u64 = 500;
const JOB_BODY: Bytes = Bytes::from_static(&[b'.'; 100]);

/// The names of one phase's data, and what its queue must hold.
#[derive(Debug)]
pub struct Store {
    workload: Workload,
    /// The number of orders or jobs to load.
    size: u64,
    /// The name of the queue. It also starts the keys of the orders and the names of the indexes.
    name: String,
    next_order: AtomicU64,
    /// The change of the number of jobs since the load.
    pub(crate) jobs: Bounds,
}

impl Store {
    pub(crate) fn new(workload: Workload, size: u64, run: u32) -> Self {
        let name = format!("bench_{run:08x}");
        Self { workload, size, name, next_order: AtomicU64::new(0), jobs: Bounds::default() }
    }

    pub(crate) fn queue(&self) -> String {
        self.name.clone()
    }

    pub(crate) fn new_job(&self) -> Effect {
        Effect::Send { queue: self.queue(), body: JOB_BODY }
    }

    /// Each order adds 1 to one spread counter.
    pub(crate) fn new_fee(&self) -> Effect {
        Effect::AddSpread { key: self.fees().into(), delta: 1 }
    }

    pub(crate) fn new_order(&self, user: u64, merchant: u64) -> Effect {
        let (key, value) = self.order(self.next_order.fetch_add(1, Ordering::Relaxed), user, merchant);
        Effect::Insert { key, value }
    }

    /// Returns the request for a page of the count of a merchant's orders.
    pub(crate) fn count(&self, merchant: u64, cursor: String) -> Request {
        Request::Count { prefix: self.prefix(), filter: format!("merchant = {merchant}"), cursor }
    }

    /// The number of a merchant's loaded orders.
    pub(crate) fn orders_of(&self, merchant: u64) -> u64 {
        self.size.saturating_sub(merchant).div_ceil(MERCHANTS)
    }

    pub(crate) async fn create(&self, client: &Client) -> Result<(), Failure> {
        for (name, definition) in self.indexes() {
            client.create_index_with(&name, definition).await?;
        }
        for (name, _) in self.indexes() {
            client.wait_for_index(&name, TIMEOUT).await?;
        }
        for first in (0..self.size).step_by(LOAD_BATCH as usize) {
            let batch = first..self.size.min(first + LOAD_BATCH);
            if self.workload == Workload::Query {
                let orders = batch.map(|id| self.order(id, id, id % MERCHANTS)).collect();
                client.put_many(orders).await.into_iter().try_for_each(|result| result.map(drop))?;
            } else if self.workload == Workload::Jobs {
                client.queue(self.queue()).send_many(batch.map(|_| NewJob::new(JOB_BODY)).collect()).await?;
            }
        }
        Ok(())
    }

    /// Checks the numbers of jobs, orders and fees. If they are wrong, the data stays for inspection.
    pub(crate) async fn audit_and_remove(&self, client: &Client) -> Result<(), Failure> {
        let mut reads = 1;
        while let Err(failure) = self.audit(client).await {
            if self.jobs.is_exact() || reads == SETTLE_READS_MAX {
                return Err(failure);
            }
            reads += 1;
            tokio::time::sleep(SETTLE_PAUSE).await;
        }
        for (name, _) in self.indexes() {
            client.drop_index(&name).await?;
        }
        client.queue(self.queue()).purge(v1::PurgeScope::Queue).await?;
        client.delete_prefix(self.prefix()).await?;
        client.delete_prefix(self.fees()).await?;
        Ok(())
    }

    async fn audit(&self, client: &Client) -> Result<(), Failure> {
        let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } =
            client.queue(self.queue()).info().await?.counts.unwrap_or_default();
        let jobs = ready + delayed + blocked + in_flight + dead;
        if self.workload == Workload::Order {
            let orders = client.count(Query::prefix(self.prefix())).await?;
            if orders != jobs {
                return Err(Failure::new(format!("each order must have a job, but {orders} have {jobs}")));
            }
            let fees = client.get_total(self.fees()).await?;
            if fees != orders.cast_signed() {
                return Err(Failure::new(format!("each order must have a fee, but {orders} have {fees}")));
            }
        }
        let loaded = if self.workload == Workload::Jobs { self.size } else { 0 };
        let change = jobs.cast_signed() - loaded.cast_signed();
        self.jobs.check(format_args!("the number of jobs in {}", self.name), change).map_err(Failure::new)
    }

    fn prefix(&self) -> String {
        format!("{}_order/", self.name)
    }

    fn fees(&self) -> String {
        format!("{}_fees", self.name)
    }

    fn order(&self, id: u64, user: u64, merchant: u64) -> (Bytes, Bytes) {
        (format!("{}{{{user}}}/{id:09}", self.prefix()).into(), Order::new(id, user, merchant).json().into())
    }

    /// The indexes of the [shop](crate::shop), if the workload places orders.
    fn indexes(&self) -> Vec<(String, IndexDefinition)> {
        if self.workload != Workload::Order {
            return Vec::new();
        }
        let by = |field| IndexDefinition::new(self.prefix(), [path(field)]).per_tag();
        let name = |field| format!("{}_{field}", self.name);
        vec![(name("reference"), by("reference").unique_per_tag()), (name("created"), by("created"))]
    }
}
