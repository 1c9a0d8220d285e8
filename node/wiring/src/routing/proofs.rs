//! Answers the batches of gets and the scans that ask for a proof, on the leader's core.

use std::rc::Rc;

use krita_node_request::responder::Responder;
use krita_node_request::validated::{KeyOperation, Scan};
use krita_node_shard::handles::Prover;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::pages::{page_for_proof, reserve_page_memory};
use krita_node_shard::replica::proofs::Scope;
use krita_node_shard::replica::reads::results_of;
use krita_node_shard::replica::source::{ReadSource, ShardView};
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{Instant, TaskClass};

use crate::event_loop::Core;

pub(super) fn serve_gets(
    core: Rc<Core>,
    replica: &Replica,
    gets: Vec<KeyOperation>,
    deadline: Instant,
    responder: Responder,
) {
    let (shard, served_by) = (replica.shard(), Some(replica.group().served_by()));
    core.runtime.clone().spawn(TaskClass::Foreground, "prove-gets", async move {
        let read = async |source: &Rc<ReadSource>, view: &ShardView| {
            results_of(source, &view.time, &gets, &responder).await
        };
        let proven = prover(&core, shard, Scope::Gets(&gets), deadline).run(read).await;
        responder.result(proven.map(|(results, proof)| v1::BatchReply {
            results,
            served_by,
            proof: Some(proof),
            ..Default::default()
        }));
    });
}

pub(super) fn serve_scan(
    core: Rc<Core>,
    replica: &Replica,
    scan: Box<Scan>,
    deadline: Instant,
    responder: Responder,
) {
    let (shard, served_by) = (replica.shard(), Some(replica.group().served_by()));
    let source = replica.source().clone();
    core.runtime.clone().spawn(TaskClass::Foreground, "prove-scan", async move {
        // Reserve once. Pages that hold memory while they wait for more could block each other.
        let _share = match reserve_page_memory(&source, &scan, &responder).await {
            Ok(share) => share,
            Err(failure) => return responder.fail(&failure),
        };
        let range = scan.range();
        let read = async |source: &Rc<ReadSource>, view: &ShardView| {
            page_for_proof(source, &scan, view, &responder).await
        };
        let proven = prover(&core, shard, Scope::Range(&range), deadline).run(read).await;
        responder.result(proven.map(|(page, proof)| v1::ScanReply { served_by, proof: Some(proof), ..page }));
    });
}

fn prover<'a>(core: &'a Core, shard: ShardNumber, scope: Scope<'a>, deadline: Instant) -> Prover<'a> {
    Prover { runtime: &core.runtime, replicas: &core.replicas, meta: &core.meta, shard, scope, deadline }
}
