//! The operations on the [store](crate::store): queries, and the two sides of a queue.

use super::Thread;
use crate::ledger::Verdict;
use crate::store::MERCHANTS;
use crate::target::{Caller, Effect, Problem, Reply, Request, Target};

impl<T: Target> Thread<T> {
    pub(super) async fn query(&self, caller: Caller) -> Result<(), Problem> {
        let merchant = self.random.borrow_mut().below(MERCHANTS);
        let mut request = self.plan.store.count(merchant, String::new());
        let mut total = 0;
        loop {
            let Reply::Counted { count, cursor } = self.send(caller, request).await? else {
                return Err(Problem::unexpected_response());
            };
            total += count;
            if cursor.is_empty() {
                break;
            }
            request = self.plan.store.count(merchant, cursor);
        }
        self.plan.tally.lock().record_verdict(match total.cmp(&self.plan.store.orders_of(merchant)) {
            std::cmp::Ordering::Less => Verdict::Missing,
            std::cmp::Ordering::Equal => Verdict::Correct,
            std::cmp::Ordering::Greater => Verdict::NeverWritten,
        });
        Ok(())
    }

    pub(super) async fn send_job(&self, caller: Caller) -> Result<(), Problem> {
        let sent = self.send(caller, Request::Commit(vec![self.plan.store.new_job()])).await;
        self.plan.store.jobs.record(1, &sent);
        sent.map(drop)
    }

    pub(super) async fn complete_job(&self, caller: Caller) -> Result<(), Problem> {
        let queue = self.plan.store.queue();
        let Reply::Receipt(receipt) = self.send(caller, Request::Receive { queue: queue.clone() }).await?
        else {
            return Err(Problem::unexpected_response());
        };
        // An empty receive is cheap, and must not count as throughput.
        let receipt = receipt.ok_or_else(|| Problem::refused("NO_JOB"))?;
        let acknowledged = self.send(caller, Request::Commit(vec![Effect::Ack { queue, receipt }])).await;
        self.plan.store.jobs.record(-1, &acknowledged);
        acknowledged.map(drop)
    }
}
