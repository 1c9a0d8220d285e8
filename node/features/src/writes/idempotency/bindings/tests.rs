//! Writes whose keys the leader binds, on a real replica. Its shard stores all bindings, so a put carries its own.

use krita_node_metadata::testing::apply;
use krita_node_metadata::{Command, Version};
use krita_node_request::validated::{Action, Write};
use krita_proto::error::ErrorCode;
use krita_proto::v1::IdempotencyClaim;
use krita_runtime::join_all;

use super::*;
use crate::expiry::testing::{TIMEOUT, operation};
use crate::writes::idempotency::tests::fingerprint;
use crate::writes::testing::{Leader, batch_of, run};

type Results = (Vec<Result<u64, ErrorCode>>, u64);

impl Leader {
    /// Puts keys concurrently. Each has the number of its idempotency key, and its digest. Returns the versions and the
    /// number of log entries.
    async fn put(&self, puts: &[(&'static str, usize, u64)]) -> Results {
        let applied = || self.shard.replica(|replica| replica.applied().0);
        let before = applied();
        let replies = puts.iter().map(|&(key, number, digest)| {
            let fingerprint = Some(Box::new(fingerprint(number, digest, 60_000)));
            let write = Write {
                fingerprint,
                is_batch: false,
                ..batch_of(vec![operation(key, Action::Put("1".into()))])
            };
            let reply = self.submit(write, IdempotencyClaim::Unclaimed).result::<v1::WriteReply>();
            async { reply.await.map(|reply| reply.version).map_err(|error| error.error_code()) }
        });
        (join_all(replies).await, applied() - before)
    }

    /// Binds keys concurrently, as writes do that cannot carry their bindings. A success has version 0.
    async fn bind(&self, keys: &[(usize, u64)]) -> Results {
        let applied = || self.shard.replica(|replica| replica.applied().0);
        let (before, deadline) = (applied(), self.shard.stamp().now + TIMEOUT);
        let bindings = keys.iter().map(|&(number, digest)| async move {
            let (host, fingerprint) = (&self.transactions.host, fingerprint(number, digest, 60_000));
            let bound = self.stages.records.bind_anywhere(host, fingerprint, deadline).await;
            bound.map(|()| 0).map_err(|failure| failure.code)
        });
        (join_all(bindings).await, applied() - before)
    }
}

const REUSED: Result<u64, ErrorCode> = Err(ErrorCode::InvalidArgument);

#[test]
fn write_and_its_binding_take_one_entry_and_a_retry_takes_none() {
    run(async |leader| {
        let (first, entries) = leader.put(&[("a", 1, 1)]).await;
        assert!(
            first[0].is_ok() && entries == 1 && leader.bindings_sent.borrow().is_empty(),
            "{first:?} {entries}"
        );
        assert_eq!(
            leader.put(&[("a", 1, 1), ("a", 1, 2), ("b", 1, 3)]).await,
            (vec![first[0], REUSED, REUSED], 0)
        );
        let counted = [Binding::New, Binding::Repeated, Binding::Reused]
            .map(|it| leader.stages.records.metrics.idempotency.bindings(it));
        assert_eq!(counted, [1, 1, 2]);
    });
}

#[test]
fn concurrent_writes_that_carry_the_same_binding_exclude_each_other() {
    run(async |leader| {
        let (results, _) = leader.put(&[("a", 1, 1), ("b", 1, 2), ("a", 1, 1)]).await;
        assert!(results[0].is_ok());
        assert_eq!(results[1..], [REUSED, results[0]]);
    });
}

#[test]
fn concurrent_bindings_share_one_request_and_one_entry() {
    run(async |leader| {
        let keys: Vec<_> = (0..20).map(|number| (number, 1)).collect();
        let (results, entries) = leader.bind(&keys).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!((entries, leader.bindings_sent.take()), (1, vec![20]));
    });
}

#[test]
fn key_that_a_shared_entry_does_not_bind_is_bound_alone() {
    run(async |leader| {
        leader.bind(&[(1, 1)]).await;
        let (results, _) = leader.bind(&[(1, 2), (2, 1), (3, 1), (3, 2)]).await;
        assert!(results[0] == REUSED && results[1].is_ok(), "{results:?}");
        assert!(results[2..].contains(&REUSED) && results[2..].iter().any(Result::is_ok), "{results:?}");
        assert_eq!(leader.bindings_sent.take(), [1, 4, 1, 1]);
        assert_eq!(leader.bind(&[(1, 2), (2, 2)]).await, (vec![REUSED, REUSED], 0));
    });
}

#[test]
fn concurrent_writes_do_not_bind_keys_beyond_the_limit() {
    run(async |leader| {
        let limit =
            Command::SetSetting { setting: Setting::IdempotencyRecordsMax, value: 3, expected: Version(0) };
        leader.change_metadata(|state| assert!(apply(state, &limit).is_ok()));
        let (results, _) = leader.put(&[("a", 1, 1), ("b", 2, 1), ("c", 3, 1), ("d", 4, 1)]).await;
        let rejected = results.iter().filter(|result| **result == Err(ErrorCode::ResourceExhausted));
        assert_eq!(rejected.count(), 2, "the first write has two records: {results:?}");
    });
}
