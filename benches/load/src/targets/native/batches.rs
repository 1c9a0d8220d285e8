//! Reads and writes many keys over the native protocol. The client library plans the requests, so they are those of an
//! application's `get_many` and `put_many`.

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use kritaclient::Operation;
use kritaclient::protocol::batch::{Bundle, Group, bundles, plan_chunks_in};
use kritaclient::protocol::message::{Request as Wire, Response};

use super::{Native, problem};
use crate::target::{Caller, Problem, Reply};
use crate::targets::retries::Outcome;

const LINEARIZABLE: i32 = v1::Consistency::Linearizable as i32;

impl Native {
    pub(super) async fn get_many(&self, caller: Caller, keys: &[Bytes]) -> Result<Reply, Problem> {
        let gets: Vec<Operation> = keys.iter().cloned().map(Operation::get).collect();
        let bundles = self.plan(&gets)?;
        let replies = join_all(bundles.iter().map(|bundle| self.read_bundle(caller, bundle))).await;
        let mut values = vec![None; keys.len()];
        for (bundle, reply) in bundles.iter().zip(replies) {
            let positions = bundle.groups().iter().flat_map(|group| &group.positions);
            for (position, result) in positions.zip(reply?) {
                values[*position] = result.existed.then_some(result.value);
            }
        }
        Ok(Reply::Values(values))
    }

    /// Waits for all requests, even if one fails.
    pub(super) async fn put_many(&self, caller: Caller, pairs: &[(Bytes, Bytes)]) -> Result<Reply, Problem> {
        let puts: Vec<Operation> =
            pairs.iter().cloned().map(|(key, value)| Operation::put(key, value)).collect();
        // A bundle of such writes has one group.
        let groups: Vec<Group> = self.plan(&puts)?.into_iter().flat_map(Bundle::into_groups).collect();
        let write =
            |group: &Group| self.write(caller, group.shard, Wire::Batch(group.to_request(LINEARIZABLE)));
        let outcomes = join_all(groups.iter().map(write)).await;
        outcomes.into_iter().try_for_each(|outcome| batch_reply(outcome).map(drop))?;
        Ok(Reply::Done)
    }

    fn plan(&self, operations: &[Operation]) -> Result<Vec<Bundle>, Problem> {
        let ring = self.ring();
        let plan = plan_chunks_in(operations, &ring);
        match plan.refused.is_empty() {
            true => Ok(bundles(plan.groups, &ring)),
            false => Err(Problem::refused(ErrorCode::InvalidArgument.name())),
        }
    }

    /// Returns the results of all groups, in order. A group that the bundle cannot read is sent again alone.
    async fn read_bundle(
        &self,
        caller: Caller,
        bundle: &Bundle,
    ) -> Result<Vec<v1::OperationResult>, Problem> {
        let mut parts = Vec::new();
        if bundle.groups().len() > 1 {
            let request = Wire::Batch(bundle.to_request(std::iter::repeat(None), LINEARIZABLE));
            match batch_reply(self.read(caller, bundle.slice(), request).await) {
                Ok(reply) => parts = bundle.results(reply),
                // The values do not fit in one response.
                Err(problem) if problem.name == ErrorCode::InvalidArgument.name() => {}
                Err(problem) => return Err(problem),
            }
        }
        let (mut parts, mut results) = (parts.into_iter(), Vec::new());
        for group in bundle.groups() {
            let reply = match parts.next() {
                Some(Ok(reply)) => reply,
                Some(Err(_)) | None => {
                    let request = Wire::Batch(group.to_request(LINEARIZABLE));
                    batch_reply(self.read(caller, group.shard, request).await)?
                }
            };
            results.extend(reply.results);
        }
        Ok(results)
    }
}

fn batch_reply(outcome: Outcome) -> Result<v1::BatchReply, Problem> {
    match outcome? {
        Ok(Response::Batch(reply)) => Ok(reply),
        Ok(_) => Err(Problem::unexpected_response()),
        Err(error) => Err(problem(&error)),
    }
}
