//! A reader that asks the leaders for proofs and validates them itself, as a native client does.
//!
//! It sends its requests one after another, and often holds one back until two more writes have ended. To the leaders,
//! that is a slow link with the worst possible delay.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::keys::successor;
use krita_proto::marks::{ATTEMPTS_MAX, Marks};
use krita_proto::ring::Ring;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use kritaclient::ErrorCode;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::page_in;

use super::Shop;
use super::history::Action;
use super::model::{Answer, Selection, Value};
use super::readers::{TIMEOUT_MS, get, gets, value_of};
use crate::scenario::client::Client;

const HELD_BACK_MAX: Duration = Duration::from_millis(120);

/// One request of an attempt.
struct Part {
    slice: u32,
    request: Request,
    /// The keys of a batch of gets.
    keys: Vec<usize>,
}

pub(super) async fn work(shop: Rc<Shop>, mut client: Client) {
    let mut marks = Marks::default();
    while !shop.is_closed.get() {
        client.pause(1, 10).await;
        let Some(ring) = client.worker.lane.ring() else {
            // Any call fetches the shard map.
            get(&shop, &mut client, 0).await;
            continue;
        };
        let keys = Selection::draw_keys(client.random());
        let mut parts = match client.random().chance(0.5) {
            true => plan_scans(&shop, &ring, &keys),
            false => plan_gets(&shop, &ring, keys.clone()),
        };
        for number in 0..ATTEMPTS_MAX {
            let (began, turn) = (client.now(), client.random().index(parts.len()));
            parts.rotate_left(turn);
            let Some(items) = attempt(&shop, &mut client, &mut marks, &ring, &parts).await else {
                client.count("unproved attempts");
                continue;
            };
            let name = if number == 0 { "reads proved at once" } else { "reads proved later" };
            let read = Action::Read(Selection::all(keys), Answer::Items(items));
            shop.record(&client, name, began..client.now(), read);
            break;
        }
    }
}

fn plan_scans(shop: &Shop, ring: &Ring, keys: &Range<usize>) -> Vec<Part> {
    let (start, end) = (shop.keys.name(keys.start), successor(&shop.keys.name(keys.end - 1)));
    let scan = v1::Scan { start, end, prove: true, ..Default::default() };
    let scans = ring.shards().map(|(_, range)| page_in(range, ring.slice_count(), &scan));
    scans.map(|scan| Part { slice: scan.shard, request: Request::Scan(scan), keys: Vec::new() }).collect()
}

fn plan_gets(shop: &Shop, ring: &Ring, keys: Range<usize>) -> Vec<Part> {
    let mut groups = BTreeMap::<(u32, u32), Vec<usize>>::new();
    for key in keys {
        let name = shop.keys.name(key);
        groups.entry((ring.slice_of(&name), ring.shard_of(&name))).or_default().push(key);
    }
    let part = |((slice, _), keys): ((u32, u32), Vec<usize>)| {
        let operations = gets(shop, keys.iter().copied());
        let batch = v1::Batch { shard: slice, operations, prove: true, ..Default::default() };
        Part { slice, request: Request::Batch(batch), keys }
    };
    groups.into_iter().map(part).collect()
}

/// Returns the items in key order, if their proofs hold.
async fn attempt(
    shop: &Shop,
    client: &mut Client,
    marks: &mut Marks,
    ring: &Ring,
    parts: &[Part],
) -> Option<Vec<(usize, Value)>> {
    let mut attempt = marks.begin(ring.shards().map(|(shard, _)| ShardNumber(shard)));
    let (mut items, steps) = (Vec::new(), shop.steps.get());
    let held_back = client.random().chance(0.5).then(|| parts.len() - 1).filter(|last| *last > 0);
    for (position, part) in parts.iter().enumerate() {
        if held_back == Some(position) {
            await_two_steps(shop, client).await;
        }
        let request = part.request.clone();
        match client.worker.lane.run_within(CallKind::Read, part.slice, request, TIMEOUT_MS).await {
            Ok(Response::Scan(page)) if page.more => return None,
            Ok(Response::Scan(page)) => {
                attempt.observe(page.proof);
                items.extend(page.items.iter().map(|item| shop.keys.item(&item.key, &item.value)));
            }
            Ok(Response::Batch(reply)) => {
                attempt.observe(reply.proof);
                let results = part.keys.iter().zip(&reply.results);
                items.extend(results.filter_map(|(key, result)| Some((*key, value_of(result)?))));
            }
            Ok(other) => panic!("unexpected response to a read: {other:?}"),
            Err(error) if error.code() == ErrorCode::RangeMoved => return None,
            Err(error) => {
                client.classify(&error);
                return None;
            }
        }
    }
    marks.remember(&attempt);
    let is_consistent = attempt.is_consistent();
    client.add("reads proved beside writes", (is_consistent && shop.steps.get() > steps).into());
    items.sort_unstable();
    is_consistent.then_some(items)
}

async fn await_two_steps(shop: &Shop, client: &Client) {
    let (wanted, deadline) = (shop.steps.get() + 2, client.now() + HELD_BACK_MAX);
    while shop.steps.get() < wanted && client.now() < deadline {
        client.pause(1, 4).await;
    }
}
