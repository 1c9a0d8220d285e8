//! Sends batches as the client library does: one bundle per shard, and then alone each group that its bundle could not
//! execute. A lane sends one request at a time.

use krita_proto::ring::Ring;
use krita_proto::v1;
use kritaclient::Error;
use kritaclient::protocol::batch::{Bundle, Group, PartResult, Plan, bundles};
use kritaclient::protocol::call::{Attempt, Call, CallKind};
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::session::Ticket;

use super::Lane;

const LINEARIZABLE: i32 = v1::Consistency::Linearizable as i32;

/// The results of a group's operations.
pub(crate) type GroupResult = Result<Vec<v1::OperationResult>, Error>;

impl Lane {
    /// Returns the bundles of the plan that `plan` makes for the client's ring. The plan must refuse no operation.
    pub(crate) async fn plan_bundles(
        &mut self,
        plan: impl FnOnce(&Ring) -> Plan,
    ) -> Result<Vec<Bundle>, Error> {
        let mut call = self.new_call(CallKind::Read);
        self.learn_topology(&mut call).await?;
        let shared = self.shared.borrow();
        let topology = shared.topology.as_ref().expect("the map has been fetched");
        let Plan { groups, refused } = plan(topology.ring());
        assert!(refused.is_empty(), "{refused:?}");
        Ok(bundles(groups, topology.ring()))
    }

    /// Returns the result of each group. A group whose keys now belong to several shards fails.
    pub(crate) async fn run_bundle(&mut self, bundle: &Bundle) -> Vec<GroupResult> {
        if let [group] = bundle.groups() {
            return vec![
                self.run_call(group.kind(), self.new_call(group.kind()), group.shard, alone(group))
                    .await
                    .map(results_of),
            ];
        }
        let (mut call, mut tickets) = (self.new_call(bundle.kind()), Vec::new());
        for group in bundle.groups() {
            let ticket = match group.has_writes {
                true => self.begin_write(group.shard, &alone(group), &call).await.map(Some),
                false => Ok(None),
            };
            match ticket {
                Ok(ticket) => tickets.push(ticket),
                Err(error) => {
                    tickets.iter().flatten().for_each(|ticket| self.shared.borrow_mut().sessions.end(ticket));
                    return vec![Err(error); bundle.groups().len()];
                }
            }
        }
        let id_of = |ticket: &Ticket| self.shared.borrow().sessions.request_id(ticket);
        let request_ids: Vec<_> = tickets.iter().map(|ticket| ticket.as_ref().map(id_of)).collect();
        let mut request = Request::Batch(bundle.to_request(request_ids, LINEARIZABLE));
        let parts = match self.run_attempts(&mut call, bundle.slice(), &mut request, &mut None).await {
            Ok(Response::Batch(reply)) => bundle.results(reply),
            Ok(other) => panic!("unexpected response to a batch: {other:?}"),
            Err(_) => Vec::new(),
        };
        let (mut parts, mut results) = (parts.into_iter(), Vec::new());
        for (group, mut ticket) in bundle.groups().iter().zip(tickets) {
            let result =
                self.finish_part(call.for_part(group.kind()), group, parts.next(), &mut ticket).await;
            if let Some(ticket) = &ticket {
                let mut shared = self.shared.borrow_mut();
                match &result {
                    Ok(_) => shared.sessions.succeeded(ticket),
                    Err(Error::UnknownOutcome(_)) => shared.sessions.leave(ticket),
                    Err(_) => {}
                }
                shared.sessions.end(ticket);
            }
            results.push(result);
        }
        results
    }

    async fn finish_part(
        &mut self,
        mut call: Call,
        group: &Group,
        part: Option<PartResult>,
        ticket: &mut Option<Ticket>,
    ) -> GroupResult {
        let mut request = alone(group);
        match part {
            Some(Ok(reply)) => return Ok(reply.results),
            Some(Err(error)) => {
                self.prepare_retry(&mut call, Attempt::Refused(error), group.shard, &request, ticket).await?;
            }
            None if call.is_exhausted() => return Err(call.abort(self.now())),
            None => {}
        }
        self.run_attempts(&mut call, group.shard, &mut request, ticket).await.map(results_of)
    }

    pub(crate) fn new_call(&self, kind: CallKind) -> Call {
        let timeout_ms = u64::try_from(self.options.timeout.as_millis()).unwrap_or(u64::MAX);
        Call::new(kind, self.options.policy, self.now(), timeout_ms)
    }
}

fn alone(group: &Group) -> Request {
    Request::Batch(group.to_request(LINEARIZABLE))
}

fn results_of(response: Response) -> Vec<v1::OperationResult> {
    match response {
        Response::Batch(reply) => reply.results,
        other => panic!("unexpected response to a batch: {other:?}"),
    }
}
