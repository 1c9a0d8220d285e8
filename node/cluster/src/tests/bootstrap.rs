//! Forming, joining and the operator's commands.

use std::rc::Rc;

use krita_node_metadata::identity;
use krita_node_metadata::identity::{ClusterRecord, Joined, NodeUuid, Origin};
use krita_node_request::core_messages::CoreMessage;
use krita_node_shard::handles::testing::Responses;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::node_order::Order;

use super::{Fixture, run, run_with_config};
use crate::bootstrap::Bootstrap;
use crate::duplicates::DuplicateDetector;
use crate::gossip::GossipService;
use crate::promise::Promises;

const WAIT: &str = "wait_for_order: true";
const JOIN: &str = "advertised_address: node1:8080\njoin: [\"node2:8080\"]";

fn bootstrap(fixture: &Fixture) -> Rc<Bootstrap> {
    let handles = fixture.handles();
    let (duplicates, gossip) = (DuplicateDetector::new(&handles), GossipService::new(&handles));
    Rc::new(Bootstrap::new(&handles, Rc::new(duplicates), Rc::new(gossip), Rc::new(Promises::new(&handles))))
}

async fn start(fixture: &Fixture) -> Rc<Bootstrap> {
    let bootstrap = bootstrap(fixture);
    bootstrap.start(fixture.host.clone()).await.unwrap();
    fixture.pass_seconds(5).await;
    bootstrap
}

/// Starts an empty node, which has no grant, and tells it to form a cluster.
async fn create(fixture: &Fixture) -> Rc<Bootstrap> {
    let bootstrap = start(fixture).await;
    assert!(fixture.host.serve.borrow().is_none());
    assert_eq!(bootstrap.identify().unwrap_err().code, ErrorCode::NotReady);
    assert_eq!(execute(fixture, &bootstrap, Order::Create(addresses(&[]))), Ok(()));
    fixture.pass_seconds(5).await;
    bootstrap
}

fn execute(fixture: &Fixture, bootstrap: &Rc<Bootstrap>, order: Order) -> Result<(), ErrorCode> {
    let command = v1::NodeOrder { order: Some(order) };
    bootstrap.execute(command, fixture.host.clone()).map_err(|failure| failure.code)
}

fn addresses(addresses: &[&str]) -> v1::NodeAddresses {
    v1::NodeAddresses { addresses: addresses.iter().map(|address| (*address).to_owned()).collect() }
}

/// Records that this node joined the cluster `cluster_name` as node 4.
async fn store_admission(fixture: &Fixture, cluster_name: &str) {
    let mut record =
        ClusterRecord { cluster_name: cluster_name.to_owned(), ..fixture.cluster(3).record.clone() };
    record.members[0].node_uuid = NodeUuid([9; 16]);
    let directory = &fixture.node.config().data_directory;
    identity::store_joined(&fixture.runtime, directory, &Joined { number: 4, record }).await.unwrap();
}

#[test]
fn a_node_without_peers_forms_a_durable_cluster_and_starts_all_cores() {
    run(async |fixture| {
        let bootstrap = create(&fixture).await;
        let serve = fixture.host.serve.take().expect("core 0 serves");
        assert_eq!((serve.cluster.node_number, serve.cluster.record.members.len()), (1, 1));
        let stored = identity::load_cluster(&fixture.runtime, &fixture.node.config().data_directory).await;
        let Some(Origin::Founder(state)) = stored.unwrap() else { panic!("the node is a founder") };
        assert!(state.formed && state.record == serve.cluster.record);
        assert!(bootstrap.identify().unwrap().formed);
        while !matches!(fixture.other_core.receive().await, CoreMessage::Serve(_)) {}
    });
}

#[test]
fn a_restarted_founder_resumes_its_cluster() {
    run(async |fixture| {
        create(&fixture).await;
        let first = fixture.host.serve.take().unwrap();
        start(&fixture).await;
        assert_eq!(fixture.host.serve.take().unwrap().cluster.record, first.cluster.record);
    });
}

#[test]
fn a_restarted_member_serves_without_joining_again() {
    run(async |fixture| {
        store_admission(&fixture, "test").await;
        let bootstrap = start(&fixture).await;
        assert_eq!(fixture.host.serve.take().unwrap().cluster.node_number, 4);
        assert_eq!(bootstrap.identify().unwrap().node.unwrap().node_number, 4);
    });
}

#[test]
fn a_data_directory_of_another_cluster_is_rejected() {
    run(async |fixture| {
        store_admission(&fixture, "other").await;
        assert!(bootstrap(&fixture).start(fixture.host.clone()).await.is_err());
    });
}

#[test]
fn a_waiting_node_forms_a_cluster_only_on_command() {
    run_with_config(WAIT, async |fixture| {
        create(&fixture).await;
        assert!(fixture.host.serve.borrow().is_some());
    });
}

#[test]
fn a_create_command_without_addresses_uses_the_configured_peers() {
    run_with_config(
        "advertised_address: node1:8080\npeers: [\"node1:8080\", \"node2:8080\"]",
        async |fixture| {
            assert_eq!(
                create(&fixture).await.identify().unwrap().initial_peers,
                ["node1:8080", "node2:8080"]
            );
            assert!(fixture.host.serve.borrow().is_none());
        },
    );
}

#[test]
fn bootstrap_command_can_be_repeated_but_not_replaced_by_another() {
    run_with_config(WAIT, async |fixture| {
        let bootstrap = start(&fixture).await;
        let join = |address| execute(&fixture, &bootstrap, Order::Join(addresses(&[address])));
        assert_eq!(join("node2:8080"), Ok(()));
        assert_eq!(join("node2:8080"), Ok(()));
        assert_eq!(join("node3:8080"), Err(ErrorCode::InvalidArgument));
    });
}

#[test]
fn a_node_keeps_waiting_after_an_invalid_command() {
    run_with_config(WAIT, async |fixture| {
        let bootstrap = start(&fixture).await;
        let without_this_node = Order::Create(addresses(&["node2:8080", "node3:8080"]));
        for invalid in [without_this_node, Order::Join(addresses(&[]))] {
            assert_eq!(execute(&fixture, &bootstrap, invalid), Err(ErrorCode::InvalidArgument));
        }
        assert_eq!(execute(&fixture, &bootstrap, Order::Create(addresses(&[]))), Ok(()));
    });
}

#[test]
fn a_waiting_node_can_be_stopped() {
    for settings in [WAIT, ""] {
        run_with_config(settings, async |fixture| {
            start(&fixture).await;
            fixture.node.input().stop.stop();
            assert!(fixture.lifecycle.ended().await.is_ok());
            while !matches!(fixture.other_core.receive().await, CoreMessage::Finish) {}
        });
    }
}

#[test]
fn a_joining_node_reports_unreachable_members_until_it_is_stopped() {
    run_with_config(JOIN, async |fixture| {
        start(&fixture).await;
        fixture.pass_seconds(10).await;
        assert_eq!(fixture.replicas.status().problems.len(), 1);
        fixture.node.input().stop.stop();
        assert!(fixture.lifecycle.ended().await.is_ok());
        assert!(fixture.host.serve.borrow().is_none());
    });
}

#[test]
fn a_joining_node_takes_no_part_in_forming() {
    run_with_config(JOIN, async |fixture| {
        let (bootstrap, responses) = (start(&fixture).await, Rc::new(Responses::default()));
        bootstrap.answer_form(v1::NodeIdentity::default(), v1::Form::default(), responses.responder());
        assert!(responses.take::<v1::Error>().is_some());
    });
}

#[test]
fn an_erase_must_name_the_cluster_and_its_id() {
    run(async |fixture| {
        fixture.serve(1).await;
        let (bootstrap, id) = (bootstrap(&fixture), fixture.cluster(1).record.cluster_id.to_bytes());
        let erase = |name: &str, cluster_id| {
            execute(
                &fixture,
                &bootstrap,
                Order::Erase(v1::NodeErase { cluster_name: name.to_owned(), cluster_id }),
            )
        };
        assert_eq!(erase("other", id.clone()), Err(ErrorCode::InvalidArgument));
        assert_eq!(erase("test", vec![0; 16].into()), Err(ErrorCode::InvalidArgument));
        assert!(!fixture.lifecycle.is_stopping());
        assert_eq!(erase("test", id), Ok(()));
        assert!(fixture.node.input().stop.erases());
    });
}
