//! A workload that only the checks of queries keep correct. At most one seat may be taken. A clerk that finds none
//! takes one without a condition, so two clerks that miss each other's seat would cause write skew.

use std::cell::Cell;
use std::fmt;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Aggregation, Error, parse_filter, parse_path};

use super::money::transact;
use super::workload::Worker;

pub(crate) const PREFIX: &[u8] = b"seat/";

const SEATS: usize = 8;

/// Counts of the transactions on seats.
#[derive(Default)]
pub(crate) struct Seats {
    committed: Cell<u64>,
    overtaken: Cell<u64>,
}

impl fmt::Display for Seats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seats checked {}, overtaken {}", self.committed.get(), self.overtaken.get())
    }
}

impl Seats {
    /// Finds the taken seats by a query, a count or an aggregation, and then takes or frees one.
    pub(crate) async fn work(&self, worker: &mut Worker, shards: u32) {
        let request = Request::Query(Box::new(taken_seats(worker.lane.random.index(4))));
        let shard = 1 + worker.lane.random.index(shards as usize) as u32;
        let Ok(Response::Query(page)) = worker.lane.run(CallKind::Read, shard, request).await else { return };
        let Some(check) = page.check else {
            worker.scene.violation("a query for a transaction returned no check".to_owned());
            return;
        };
        let any_seat = Bytes::from(format!("seat/{}", worker.lane.random.index(SEATS)));
        let key = page.items.first().map_or(any_seat, |item| item.key.clone());
        let value = format!(r#"{{"taken":{},"n":1}}"#, page.count == 0).into();
        let put = Wire::Put(v1::OperationPut { key: key.clone(), value, condition: None });
        match transact(worker, shards, vec![(key, put), (Bytes::new(), Wire::CheckRange(check))]).await {
            Ok(()) if page.count > 1 => {
                worker.scene.violation(format!("{} seats are taken at once", page.count));
            }
            Ok(()) => self.committed.update(|count| count + 1),
            Err(Error::ConditionFailed { .. }) => self.overtaken.update(|count| count + 1),
            Err(_) => {}
        }
    }
}

fn taken_seats(variant: usize) -> v1::Query {
    let query = v1::Query {
        prefix: Bytes::from_static(PREFIX),
        filter: Some(parse_filter("taken = true").expect("the filter is valid").to_wire()),
        for_check: true,
        ..Default::default()
    };
    let sum = Aggregation::default().sum(parse_path("n").expect("the path is valid"));
    let output = v1::QueryOutput::Count.into();
    match variant {
        0 => query,
        1 => v1::Query { items_max: 2, reverse: true, ..query },
        2 => v1::Query { output, ..query },
        _ => v1::Query { output, aggregation: Some(sum.to_wire()), ..query },
    }
}
