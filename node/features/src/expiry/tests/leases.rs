//! Grants, renewals and the end of leases.

use krita_node_machine::command::{DueKey, Sweep, WriteCommand};
use krita_node_request::raft_wire::Payload;

use super::*;

fn grant(ttl_ms: u32) -> KeyOperation {
    at_version(0, put_with("lock", Expiry::Lease { ttl_ms }))
}

fn renew(version: u64, ttl_ms: u32) -> KeyOperation {
    at_version(version, operation("lock", Action::Renew { ttl_ms }))
}

#[test]
fn renewed_lease_keeps_its_version_and_ends_promptly_afterwards() {
    run(async |shard| {
        shard.start_sweeper();
        let version = shard.write(grant(1_000)).await.version;
        for _ in 0..5 {
            shard.checkpoint().await;
            shard.pass(700).await;
            assert_eq!(shard.write(renew(version, 1_000)).await.version, version);
        }
        shard.pass(950).await;
        assert_eq!(shard.fail_condition(grant(1_000)).await, version);
        shard.pass(250).await;
        assert_eq!(shard.fail_condition(renew(version, 1_000)).await, 0);
        assert!(shard.write(grant(1_000)).await.version > version);
    });
}

#[test]
fn renewal_between_the_check_and_the_sweep_keeps_the_lease() {
    run(async |shard| {
        let version = shard.write(grant(100)).await.version;
        shard.pass(200).await;
        let checked_ms = shard.now_ms();
        shard.write(renew(version, 100)).await;
        // By the time the sweep is applied, the renewed deadline has also passed.
        shard.set_clock(checked_ms + HOUR_MS);
        let keys = vec![DueKey { key: "lock".into(), remaining_ms: 0 }];
        shard
            .step(
                Vec::new(),
                Step::Expire(Sweep {
                    queue: Queue::Leases,
                    checked_ms,
                    below: Bytes::new(),
                    keys,
                    ..Sweep::default()
                }),
            )
            .await;
        assert_eq!(shard.get("lock").await.version, version);
    });
}

#[test]
fn clock_jump_does_not_end_a_lease_early() {
    run(async |shard| {
        shard.start_sweeper();
        let version = shard.write(grant(5_000)).await.version;
        shard.set_clock(shard.now_ms() + HOUR_MS);
        shard.pass(3_000).await;
        let deadline = shard.get("lock").await.deadline.unwrap();
        assert!((1_900..=2_030).contains(&deadline.remaining_ms), "{deadline:?}");
        assert!(deadline.at_ms.abs_diff(shard.now_ms() + deadline.remaining_ms) < 10, "{deadline:?}");
        shard.pass(1_900).await;
        assert_eq!(
            (shard.get("lock").await.version, shard.fail_condition(grant(100)).await),
            (version, version)
        );
        shard.pass(400).await;
        assert!(!shard.get("lock").await.found);
    });
}

#[test]
fn lease_of_an_earlier_leader_ends_while_log_time_is_ahead_of_the_clock() {
    run(async |shard| {
        shard.start_sweeper();
        let operations = ADMITTED.convert([grant(1_000)]);
        let command = WriteCommand::new(shard.now_ms() + HOUR_MS, Default::default(), operations).unwrap();
        let now = raft_time(shard.context.runtime.now());
        shard.replica(|replica| replica.raft_mut().propose(now, Payload(command.encode()))).unwrap();
        shard.pass(900).await;
        assert!(shard.get("lock").await.found);
        shard.pass(1_600).await;
        assert!(!shard.get("lock").await.found, "log time runs at half speed");
    });
}

#[test]
fn renewal_never_shortens_a_lease() {
    run(async |shard| {
        shard.start_sweeper();
        let version = shard.write(grant(5_000)).await.version;
        shard.write(renew(version, 100)).await;
        shard.pass(4_900).await;
        assert!(shard.get("lock").await.deadline.is_some_and(|deadline| deadline.lease));
    });
}

#[test]
fn only_a_lease_can_be_renewed() {
    run(async |shard| {
        assert_eq!(shard.fail_condition(renew(0, 100)).await, 0);
        let version = shard.write(put_with("lock", Expiry::After { ttl_ms: 5_000 })).await.version;
        assert_eq!(shard.fail_condition(renew(version, 100)).await, version);
    });
}

#[test]
fn fenced_transaction_delays_the_end_of_a_lease_but_no_renewal() {
    run(async |shard| {
        shard.start_sweeper();
        let version = shard.write(grant(500)).await.version;
        let fenced = shard.prepare(1, at_version(version, operation("lock", Action::Check))).await;
        shard.write(renew(version, 500)).await;
        shard.pass(2_000).await;
        assert!(shard.get("lock").await.found);
        shard.commit(fenced).await;
        shard.pass(250).await;
        assert!(!shard.get("lock").await.found);
    });
}

#[test]
fn backlog_of_expired_keys_does_not_delay_a_lease() {
    run(async |shard| {
        shard.fill(20_000, Expiry::At { at_ms: 1 }).await;
        shard.write(grant(100)).await;
        shard.pass(200).await;
        shard.start_sweeper();
        shard.pass(150).await;
        assert!(!shard.get("lock").await.found);
        assert!(shard.stored().await > 0, "the backlog remains");
    });
}

#[test]
fn overdue_lease_cannot_be_locked_until_it_is_swept() {
    run(async |shard| {
        let refuses = |operations: &[KeyOperation], ranges: &[KeyRange]| {
            shard.replica(|replica| {
                replica.state().deadlines().has_ending_lease(operations, ranges, shard.context.runtime.now())
            })
        };
        shard.start_sweeper();
        let version = shard.write(grant(500)).await.version;
        let fence = [at_version(version, operation("lock", Action::Check))];
        let fenced = shard.prepare(1, fence[0].clone()).await;
        assert!(!refuses(&fence, &[KeyRange::default()]));
        shard.pass(3_000).await;
        assert!(refuses(&fence, &[]) && refuses(&[], &[KeyRange::default()]));
        assert!(!refuses(&[put("other")], &[KeyRange { start: "a".into(), end: "lock".into() }]));
        shard.commit(fenced).await;
        shard.pass(250).await;
        assert!(!shard.get("lock").await.found && !refuses(&fence, &[KeyRange::default()]));
    });
}

#[test]
fn jump_of_log_time_does_not_shorten_the_hold_after_a_promotion() {
    use krita_node_metadata::testing::{apply, raise_feature};
    use krita_node_metadata::{Command, MetaState};
    run(async |shard| {
        let enter = |mode: v1::ClusterMode, revision| {
            let record =
                v1::MetaStandby { mode: mode.into(), revision, epoch: shard.now_ms(), ..Default::default() };
            let mut state = MetaState::clone(shard.context.meta.state().as_ref().unwrap());
            if state.feature().0 < FEATURE_MAX {
                raise_feature(&mut state);
            }
            assert!(apply(&mut state, &Command::Standby(record)).is_ok());
            shard.context.meta.set(state.into());
        };
        shard.write(put_with("lock", Expiry::Lease { ttl_ms: 2_000 })).await;
        enter(v1::ClusterMode::Following, 1);
        shard.start_sweeper();
        shard.pass(5_000).await;
        enter(v1::ClusterMode::Primary, 2);
        shard.set_clock(shard.now_ms() + HOUR_MS);
        shard.pass(1_800).await;
        assert!(shard.get("lock").await.found);
        shard.pass(700).await;
        assert!(!shard.get("lock").await.found);
    });
}
