//! Gets of keys whose transaction is decided, while the log has not committed its finish.

use krita_node_machine::versions::version_at;

use super::*;

fn increment(key: &'static str) -> KeyOperation {
    operation(key, Action::Add { addition: Addition::new(1, None, None), return_value: false, ttl_ms: None })
}

impl Fixture {
    fn propose_to_stalled_log(&self, operations: Vec<Operation>, step: Step) {
        self.log.set(Log::Stalled);
        let stamp = self.stamp();
        drop(self.replica(|it| {
            it.proposer().propose_step(stamp, ClientRequest::default(), operations, step, stamp.now + TIMEOUT)
        }));
    }

    /// Returns the commit version.
    pub(crate) fn learn_commit(&self, transaction: TransactionId) -> u64 {
        let version = version_at(self.now_ms() + 10);
        let writes = self.replica(|it| it.machine().transactions()?.prepared_writes(&transaction));
        let step = Step::Finish { transaction, decision: Decision::Commit { version } };
        self.propose_to_stalled_log(writes.unwrap(), step);
        version
    }

    fn transaction_in_escrow(&self, number: u64) -> TransactionId {
        TransactionId { escrow: true, ..self.transaction(number) }
    }

    pub(super) async fn reserve_increment(&self, number: u64, key: &'static str) -> TransactionId {
        self.log.set(Log::Running);
        let transaction = self.transaction_in_escrow(number);
        let outcome = self.step(ADMITTED.convert([increment(key)]), Step::Prepare(transaction)).await;
        assert!(matches!(outcome, Outcome::Prepared { .. }), "{outcome:?}");
        transaction
    }

    async fn get_waits(&self, key: &'static str) -> bool {
        let mut get = self.send_get(key);
        self.pass(50).await;
        get.is_waiting()
    }
}

#[test]
fn waiting_get_returns_the_committed_put_before_it_is_applied() {
    run(async |shard| {
        let transaction = shard.prepare(1, put("a")).await;
        let mut get = shard.send_get("a");
        shard.pass(50).await;
        assert!(get.is_waiting());
        let version = shard.learn_commit(transaction);
        let early: v1::GetReply = get.result().await.unwrap();
        assert_eq!((&early.value[..], early.version), (&b"1"[..], version));
        assert!(shard.replica(|it| it.machine().is_written(b"a")));

        shard.log.set(Log::Running);
        shard.write(at_version(version, put("a"))).await;
    });
}

#[test]
fn batch_combines_a_committed_put_with_an_aborted_one_and_a_stored_key() {
    run(async |shard| {
        let stored = shard.write(put("c")).await.version;
        let aborted = shard.prepare(1, put("a")).await;
        let version = shard.learn_commit(shard.prepare(2, put("b")).await);
        shard.propose_to_stalled_log(
            Vec::new(),
            Step::Finish { transaction: aborted, decision: Decision::Abort },
        );
        let (responder, gets) = shard.responder();
        let operations = ["a", "b", "c"].map(|key| operation(key, Action::Get)).to_vec();
        let request_id = v1::RequestId::default();
        let write = Write { operations, request_id, is_batch: true, transaction: 0, fingerprint: None };
        shard.replica(|it| it.replier().reply_to_gets(write, responder));
        let results = gets.result::<v1::BatchReply>().await.unwrap().results;
        assert_eq!(results.iter().map(|it| it.version).collect::<Vec<_>>(), [0, version, stored]);
    });
}

#[test]
fn get_waits_for_the_deadline_of_a_committed_put() {
    run(async |shard| {
        shard.learn_commit(shard.prepare(1, put_for("a", HOUR_MS)).await);
        assert!(shard.get_waits("a").await);
    });
}

#[test]
fn sum_is_returned_early_only_if_no_other_add_can_get_a_lower_version() {
    run(async |shard| {
        shard.learn_commit(shard.reserve_increment(1, "a").await);
        assert!(shard.get_waits("a").await, "without a ceiling, the next leader could admit one");

        let version = shard.learn_commit(shard.reserve_increment(2, "a").await);
        let early = shard.get("a").await;
        assert_eq!((&early.value[..], early.version), (&b"2"[..], version));

        let first = shard.reserve_increment(3, "b").await;
        shard.reserve_increment(4, "b").await;
        shard.learn_commit(first);
        assert!(shard.get_waits("b").await, "one is reserved");

        let first = shard.reserve_increment(5, "c").await;
        let prepare = Step::Prepare(shard.transaction_in_escrow(6));
        shard.propose_to_stalled_log(ADMITTED.convert([increment("c")]), prepare);
        shard.learn_commit(first);
        assert!(shard.get_waits("c").await, "one is proposed");
    });
}

#[test]
fn only_proposals_that_write_a_key_delay_its_lock() {
    run(async |shard| {
        let operations = ADMITTED.convert([put("a"), at_version(0, operation("b", Action::Check))]);
        shard.propose_to_stalled_log(operations, Step::Prepare(shard.transaction(1)));
        let is_written =
            |wanted: &str| shard.replica(|it| it.has_proposed_write(&|key| key == wanted.as_bytes()));
        assert_eq!(["a", "b", "c"].map(is_written), [true, false, false]);
    });
}

#[test]
fn waiting_scan_precedes_the_next_holder_of_a_decided_key() {
    run(async |shard| {
        shard.learn_commit(shard.prepare(1, put("a")).await);
        assert!(shard.replica(|it| it.releases_early(b"a")));
        let _scan = shard.send_scan(v1::Scan::default());
        shard.pass(30).await;
        assert!(!shard.replica(|it| it.releases_early(b"a")));
    });
}
