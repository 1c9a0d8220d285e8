//! The clients of the shop.

use std::cell::RefCell;
use std::rc::Rc;

use krita_proto::counter::Addition;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, PARTITIONS, Receipt, for_routing};
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::json::Uniqueness;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, Path};

use super::books::{BALANCE_MIN, Books, ORDERS, Order, Outcome, PREFIX, shipments_of};
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, put, wrap};
use crate::sharding::send;

const QUEUE: &str = "shipping";

/// The buyers send at multiples of this time, so that their requests overlap.
const PERIOD_MS: u64 = 600;

/// Builds the indexes, and lets the queue retry a job at once, and more often than a run has time for.
pub(super) async fn set_up(mut client: Client) {
    loop {
        let listed = client.read(1, Request::ListIndexes(v1::ListIndexes::default())).await;
        if matches!(listed, Ok(Response::ListIndexes(it)) if it.indexes.iter().filter(|it| it.ready).count() == 2)
        {
            break;
        }
        for (name, uniqueness) in [("reference", Uniqueness::PerTag), ("coupon", Uniqueness::Global)] {
            let fields = uniqueness.declare(&[Path::new([name]).expect("the name is valid")]);
            let index = v1::MetaIndex { name: name.to_owned(), prefix: ORDERS.into(), ..fields };
            send(&mut client.worker.lane, Change::CreateIndex(index)).await;
        }
        client.pause(500, 600).await;
    }
    let settings = v1::QueueSettings { max_attempts: Some(1_000), backoff_ms: Some(0), ..Default::default() };
    let change = Some(v1::change_queue::Change::Configure(settings));
    let request = Request::ChangeQueue(v1::ChangeQueue { queue: QUEUE.into(), change, ..Default::default() });
    while client.read(1, request.clone()).await.is_err() {
        client.pause(100, 200).await;
    }
}

pub(super) async fn buy(books: Rc<RefCell<Books>>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        let rest_ms = PERIOD_MS - client.now().as_millis() as u64 % PERIOD_MS;
        client.pause(rest_ms, rest_ms + 3).await;
        // The orders of one burst, and of its neighbors, compete for a few users, references and coupons.
        let (random, burst) = (client.random(), client.now().as_millis() as u64 / PERIOD_MS);
        let order = Order {
            number: books.borrow().orders.len(),
            user: burst / 2 + random.below(4),
            amount: random.between(2, 40).cast_signed(),
            reference: burst + random.below(3),
            coupon: random.chance(0.4).then(|| burst + random.below(2)),
        };
        books.borrow_mut().orders.push((order, Outcome::Unknown));
        let operations = operations_of(&client, &order);
        let (event, outcome) = match transact(&mut client, operations).await {
            Ok(_) => ("checkouts", Outcome::Applied(client.now())),
            Err(Error::UniqueViolation { .. }) => ("duplicates", Outcome::Duplicate(client.now())),
            Err(error) => match client.classify(&error) {
                Failure::Unknown => ("unknown outcomes", Outcome::Unknown),
                Failure::Add(_) => ("overdrafts", Outcome::NotApplied),
                Failure::NotApplied => ("failed checkouts", Outcome::NotApplied),
                Failure::Condition(_) => return client.violation(format!("{order:?} fails with {error}")),
            },
        };
        client.count(event);
        books.borrow_mut().orders[order.number].1 = outcome;
    }
}

pub(super) async fn work(mut client: Client) {
    while client.phase() < Phase::Quiet {
        ship(&mut client).await;
        client.pause(100, 600).await;
    }
}

pub(super) async fn audit(books: Rc<RefCell<Books>>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        client.pause(6 * PERIOD_MS, 7 * PERIOD_MS).await;
        check(&books, &mut client).await;
    }
}

pub(super) async fn ship_the_rest(books: Rc<RefCell<Books>>, mut client: Client) {
    while ship(&mut client).await > 0 || check(&books, &mut client).await != Some(0) {
        client.pause(50, 100).await;
    }
}

fn operations_of(client: &Client, order: &Order) -> Vec<Wire> {
    let (start, end) = (format!("ban/{{{}}}/", order.user).into(), format!("ban/{{{}}}0", order.user).into());
    let bans = Wire::CheckRange(v1::OperationCheckRange { start, end, ..Default::default() });
    let id = JobIds::new(client.now().as_millis() as u64, client.random().next()).next_id();
    let job =
        Wire::Send(v1::OperationSend { queue: QUEUE.into(), body: order.key(), id, ..Default::default() });
    let add = |(key, delta)| Wire::Add(Addition::new(delta, Some(BALANCE_MIN), None).to_wire(key));
    let operations =
        client.random().chance(0.25).then_some(bans).into_iter().chain(order.postings().map(add));
    operations.chain([put(&order.key(), order.value(), None, None), job]).collect()
}

/// Processes some jobs, and returns how many it has received.
async fn ship(client: &mut Client) -> usize {
    let request = v1::ReceiveJobs {
        queue: QUEUE.into(),
        jobs_max: 8,
        visibility_ms: 2_000,
        wait_ms: 500,
        ..Default::default()
    };
    let Ok(Response::ReceiveJobs(reply)) = client.read(1, Request::ReceiveJobs(request)).await else {
        return 0;
    };
    for job in &reply.jobs {
        let is_local = Receipt::parse(&job.receipt).is_ok_and(|receipt| receipt.partition >= PARTITIONS);
        client.add("jobs from local partitions", u64::from(is_local));
        let shipment = Wire::Add(Addition::new(1, None, None).to_wire(shipments_of(&job.body)));
        let ack = Wire::Ack(v1::OperationAck { queue: QUEUE.into(), receipt: job.receipt.clone() });
        let shipped = transact(client, vec![shipment, ack]).await;
        client.add("shipments", u64::from(shipped.is_ok()));
    }
    reply.jobs.len()
}

/// Returns the number of orders that are left to ship; `None` if no snapshot could be read.
async fn check(books: &RefCell<Books>, client: &mut Client) -> Option<usize> {
    let began = client.now();
    let snapshot = client.take_snapshot(PREFIX).await?;
    let items = client.read_snapshot(&snapshot, PREFIX).await?;
    client.count("audits");
    Some(books.borrow().check(items, began).map_err(|violation| client.violation(violation)).unwrap_or(0))
}

/// Lets a random participant coordinate.
async fn transact(client: &mut Client, operations: Vec<Wire>) -> Result<Response, Error> {
    let operations = wrap(operations);
    let (shard, position) = {
        let routed = for_routing(&operations).expect("the operations are valid");
        let key =
            coordinator_key(&routed[client.random().index(routed.len())..]).expect("the last has a key");
        (client.shard_of(key), Some(KeyPlacement::HashTag.position(key)))
    };
    let request = Request::Transact(v1::Transact { shard, position, operations, ..Default::default() });
    client.worker.lane.run(CallKind::Write { condition_is_remembered: true }, shard, request).await
}
