//! Counts the keys that a checkout and its job write, and the blocks that they and a listing read, on the leader and on
//! both followers. The orders exceed the memtables and the block cache.

use std::time::Duration;

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::Rest;
use kritaclient::blocking::Client;
use kritaclient::{Add, Bytes, Condition, IndexDefinition, JobUpdate, Path, Query, ReceiveOptions};

const LIMIT: Duration = Duration::from_secs(120);
const USERS: u64 = 500;
const ORDERS: u64 = 20_000;
const ROUNDS: u64 = 200;

/// A queue deletes its spent leases after 2 s.
const CLEANS_UP_WITHIN: Duration = Duration::from_secs(3);

const KEYS: &str = "krita_keys_written_total";
const BLOCKS: &str = r#"krita_block_cache_requests_total{result="miss"}"#;

struct Shop {
    cluster: Cluster,
    client: Client,
}

fn order(id: u64) -> (Bytes, Bytes) {
    let reference = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let json = format!(r#"{{"reference":"{reference:x}","created":{id},"note":"{}"}}"#, ".".repeat(500));
    (format!("order/{{{}}}/{reference:016x}", id * 7 % USERS).into(), json.into())
}

impl Shop {
    fn open() -> Self {
        let memory =
            ["KRITA_MEMTABLE_BYTES", "KRITA_BLOCK_CACHE_BYTES", "KRITA_FILTER_BYTES"].map(|it| (it, "2MiB"));
        let cluster = Cluster::start_empty_with(3, 3, 1, &[&memory[..], &[("KRITA_CORES", "1")]].concat());
        let client = Client::connect(cluster.client_options().timeout(LIMIT)).unwrap();
        for ids in Vec::from_iter(0..ORDERS).chunks(500) {
            assert!(client.put_many(ids.iter().map(|id| order(*id)).collect()).iter().all(Result::is_ok));
        }
        let by = |field| IndexDefinition::new("order/", [Path::parse(field).unwrap()]).per_tag();
        for (name, definition) in [("reference", by("reference").unique()), ("created", by("created"))] {
            client.create_index_with(name, definition).unwrap();
            client.wait_for_index(name, LIMIT).unwrap();
        }
        client.put("balance/{0}", "1000000").unwrap();
        cluster.control(1, &["compact"]).expect(0);
        Self { cluster, client }
    }

    fn metric(&self, name: &str) -> [f64; 3] {
        self.cluster.await_equal_replicas(&self.client, LIMIT);
        [1, 2, 3].map(|node| {
            let text =
                String::from_utf8(Rest::of(&self.cluster, node).get("/metrics").expect(200).body).unwrap();
            text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
        })
    }

    /// The keys written and the blocks read per round, on each node.
    fn measure(&self, work: impl FnOnce()) -> [[f64; 3]; 2] {
        let before = [KEYS, BLOCKS].map(|name| self.metric(name));
        work();
        let after = [KEYS, BLOCKS].map(|name| self.metric(name));
        [0, 1]
            .map(|metric| [0, 1, 2].map(|node| (after[metric][node] - before[metric][node]) / ROUNDS as f64))
    }

    /// Waits until the nodes have stopped writing, so that a clean-up does not count toward the next work.
    fn await_clean_up(&self) {
        let is_quiet = |_| {
            let before = self.metric(KEYS);
            wait_until("a write", CLEANS_UP_WITHIN, || (self.metric(KEYS) != before).then_some(())).is_err()
        };
        assert!((0..100).any(is_quiet), "the nodes keep writing");
    }

    fn check_out(&self, id: u64) {
        let queue = self.client.queue("mail");
        let committed = self.client.transact(|transaction| {
            let (key, value) = order(id);
            transaction.put_if(key, value, Condition::IfVersion(0));
            transaction.add_with(Add::new("balance/{0}", -100).at_least(0));
            transaction.add("balance/{merchant}", 98);
            transaction.add_spread("fees", 2);
            queue.within(transaction).send(id.to_string());
            Ok(())
        });
        committed.unwrap();
    }
}

fn assert_at_most(what: &str, counts: [f64; 3], limit: f64) {
    println!("{what}: {counts:?}");
    assert!(
        counts.iter().all(|count| *count <= limit),
        "{what}: {counts:?} on the three nodes, above {limit}"
    );
}

#[test]
fn checkout_job_and_listing_write_and_read_no_more_than_they_need() {
    let shop = Shop::open();
    let [keys, blocks] = shop.measure(|| (ORDERS..ORDERS + ROUNDS).for_each(|id| shop.check_out(id)));
    // The order, its two entries, three balances and the job.
    assert!(keys.iter().all(|keys| *keys >= 7.0), "{keys:?}");
    assert_at_most("keys per checkout", keys, 7.1);
    assert_at_most("blocks per checkout", blocks, 0.15);
    assert_eq!(shop.metric("krita_unique_claims_registered_total"), [0.0; 3]);

    let [keys, blocks] = shop.measure(|| {
        let queue = shop.client.queue("mail");
        let (mut receiver, mut done) = (queue.receive(ReceiveOptions::default()), 0);
        for _ in 0..ROUNDS {
            let receipts =
                Vec::from_iter(receiver.next_batch(100, LIMIT).unwrap().into_iter().map(|job| job.receipt));
            assert!(queue.update_many(&receipts, &JobUpdate::Ack).iter().all(Result::is_ok));
            done += receipts.len() as u64;
            if done == ROUNDS {
                return;
            }
        }
        panic!("only {done} jobs have arrived");
    });
    // The job's delete, and its share of a lease.
    assert_at_most("keys per receive and ack", keys, 1.2);
    assert_at_most("blocks per receive and ack", blocks, 0.1);
    shop.await_clean_up();

    let [keys, mut blocks] = shop.measure(|| {
        for user in 0..ROUNDS {
            let newest = Query::prefix(format!("order/{{{user}}}/"))
                .order_by(Path::parse("created").unwrap())
                .reverse();
            let page = shop.client.query_page(newest.limit(20)).unwrap();
            assert_eq!(page.items.len(), 20);
        }
    });
    assert_at_most("keys per listing", keys, 0.0);
    // A user's 40 orders fill three or four blocks. Only the leader reads them.
    assert_at_most("blocks per listing", blocks, 5.0);
    blocks.sort_by(f64::total_cmp);
    assert!(blocks[1] < 0.1 && blocks[2] > 1.0, "{blocks:?}");
}
