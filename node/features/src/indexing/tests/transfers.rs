//! Indexes with keys that the shard stores but does not own.

use bytes::Bytes;
use krita_engine::{Deadline, Headroom};
use krita_node_machine::Outcome;
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{
    Import, KeyState, Purge, TransferAction, TransferId, TransferStep,
};
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;

use super::{Fixture, SECOND, SHARD, key, put, run};

async fn transfer(fixture: &Fixture, action: TransferAction, puts: Vec<Operation>) {
    let step = TransferStep { id: TransferId(1), shard: SHARD, slice_count: 2, action };
    assert_eq!(fixture.step(puts, Step::Transfer(step)).await, Outcome::Finished);
}

#[test]
fn imported_keys_are_indexed_and_purging_them_removes_their_entries_on_a_full_disk() {
    run(async |fixture| {
        let range = HashRange::of_slice(2, 2);
        let numbers = || (0..200).filter(|number| range.contains(ring_position(&key(*number))));
        fixture.create_and_build("f").await;
        transfer(&fixture, TransferAction::Accept(range), Vec::new()).await;
        let states = numbers().map(|_| KeyState { version: 1, deadline: Deadline::NONE }).collect();
        let puts = numbers().map(|number| put(number, 1)).collect();
        transfer(&fixture, TransferAction::Import(Import { states, ..Import::default() }), puts).await;
        fixture.create_and_build("g").await;
        assert_eq!(fixture.missing_and_stale().await, (0, 0));

        fixture.set_disk(Headroom::Full);
        transfer(&fixture, TransferAction::Abandon, Vec::new()).await;
        let round = fixture.replica(|replica| Some(replica.machine().data()?.ownership().leftovers()?.round));
        let purge = Purge { round: round.unwrap(), next: Bytes::new(), keys: numbers().map(key).collect() };
        transfer(&fixture, TransferAction::Purge(purge), Vec::new()).await;
        fixture.assert_exact_after(2 * SECOND).await;
    });
}
